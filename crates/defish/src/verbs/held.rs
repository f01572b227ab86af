//! `defish ls` and `defish store`: which files there are, and which nodes hold them.

use std::collections::BTreeSet;
use std::io::{Write as _, stdout};

use anyhow::{Context as _, Result, bail};
use defish_core::limits::RECORDS;
use defish_core::model::{Buckets, List, Listed, Listing, Part, Path, Question, UploadOf, Why};

use super::{printable, remote::bare_name};
use crate::health::{Health, NONE_STARTED, StoreHealth};
use crate::index::{IndexClient, IndexError, part_ids};

/// `defish ls`: prints the buckets, the names in a bucket or a folder, or the holders of a file.
pub async fn ls(index: &IndexClient, remote: &str) -> Result<()> {
    let remote = bare_name(remote);
    let (bucket, key) = remote.split_once('/').unwrap_or((remote, ""));
    if remote.is_empty() {
        let Buckets { buckets } = index.query(Question::Buckets(())).await?;
        return buckets.keys().try_for_each(|it| print_name(it, ""));
    }
    if !key.is_empty() && !key.ends_with('/') {
        return print_holders(index, bucket, key).await;
    }
    let print = async |page: Listing| {
        let files = page.files.into_iter().map(|it| it.key);
        let names = BTreeSet::from_iter(files.chain(page.prefixes));
        names.iter().try_for_each(|it| print_name(bucket, it))
    };
    let mut list = List::default();
    (list.prefix, list.delimiter) = (key.into(), "/".into());
    for_each_page(index, bucket, list, print).await
}

fn print_name(bucket: &str, key: &str) -> Result<()> {
    Ok(writeln!(stdout(), "{bucket}/{}", printable(key))?)
}

/// Lists the files or the uploads of a bucket, as S3 does.
async fn for_each_page(
    index: &IndexClient,
    bucket: &str,
    mut list: List,
    mut each: impl AsyncFnMut(Listing) -> Result<()>,
) -> Result<()> {
    (list.bucket, list.most) = (bucket.into(), RECORDS as u32);
    loop {
        let page: Listing = index.query(Question::List(list.clone())).await?;
        let has_more = page.more;
        list.after.clone_from(&page.last);
        list.after_upload = match page.skipped_upload {
            0 => page.files.last().map_or(0, |it| it.file.id),
            skipped => skipped,
        };
        each(page).await?;
        if !has_more {
            return Ok(());
        }
    }
}

/// Prints the nodes that have a copy of a file. A file consists of *parts*. The *holders* of a part are the ids of the *stores* (one
/// folder on each node) that have it. There is one line for each distinct set of holders.
async fn print_holders(index: &IndexClient, bucket: &str, key: &str) -> Result<()> {
    let ids = part_ids(index.find(bucket, key).await?);
    let ids = ids.with_context(|| format!("there is no file {key:?} in the bucket {bucket:?}. The name of a folder ends with a slash"))?;
    let (stores, parts) = (Health::query(index).await?.stores, index.parts(ids).await?);
    if parts.values().any(|it| it.damaged) {
        output::complain("this file may have no good copy left: `defish status` says what to do");
    }
    let (count, holders) = (parts.len(), parts.into_values().map(|it| it.holders));
    let groups: BTreeSet<BTreeSet<u64>> = holders.map(BTreeSet::from_iter).collect();
    let holds = |it: &&StoreHealth| groups.iter().any(|group| group.contains(&it.store));
    let away = stores.iter().filter(holds).filter(|it| it.is_away);
    let away = Vec::from_iter(away.map(|it| &*it.node)).join(", ");
    if !away.is_empty() {
        output::complain(format_args!("holders that do not answer: {away}"));
    }
    let mut out = stdout();
    match groups.len() {
        // A small file has no parts: its bytes are in the Raft log.
        0 => writeln!(out, "all nodes: it is small, and in the log")?,
        1 => {}
        _ => writeln!(out, "{count} parts, each on one of these groups of nodes:")?,
    }
    let name = |holder: u64| match stores.iter().find(|it| it.store == holder) {
        Some(store) => store.node.clone(),
        None => format!("a store that is gone ({holder:016x})"),
    };
    for group in groups {
        let names: Vec<String> = group.into_iter().map(name).collect();
        writeln!(out, "{}", names.join(", "))?;
    }
    Ok(())
}

/// `defish store`: prints the files of which the node with this name has at least one part on its disk. A *store* is a node's
/// folder of parts, and the index knows it by an id.
pub async fn print_files(index: &IndexClient, node: &str) -> Result<()> {
    let stores = index.stores().await?;
    let store_ids = Vec::from_iter(stores.iter().filter(|it| it.node == node).map(|it| it.id));
    if store_ids.is_empty() {
        let known = Vec::from_iter(stores.iter().map(|it| &*it.node)).join(", ");
        bail!("no node {node:?} has a store. There are: {known}");
    }
    let is_held = |part: &Part| store_ids.iter().any(|it| part.is_on(*it));
    let print = async |at: &Path, files| print_page(index, &at.bucket, files, is_held).await;
    for_all_buckets(index, List::default(), print).await
}

/// `defish ls --in-one-zone`: prints the files with a part whose holders that answer are in fewer than two zones.
pub async fn print_in_one_zone(index: &IndexClient) -> Result<()> {
    let stores = Health::query(index).await?.stores;
    let is_in_one = |part: &Part| {
        let holders = stores
            .iter()
            .filter(|it| !it.is_away && part.is_on(it.store));
        BTreeSet::from_iter(holders.map(|it| &it.zone)).len() < 2
    };
    let print = async |at: &Path, files| print_page(index, &at.bucket, files, is_in_one).await;
    for_all_buckets(index, List::default(), print).await
}

/// `defish ls --damaged` and `--unreadable`: prints the files with a part that `is_wanted`, and warns of open uploads that have lost a
/// part. A store that leaves stays on the list until the [lost](Health::is_lost) files are deleted or written again.
pub async fn print_bad_files(
    index: &IndexClient,
    is_wanted: fn(&Health, &Part) -> bool,
) -> Result<()> {
    let health = Health::query(index).await?;
    if health.warns(NONE_STARTED) {
        output::complain(NONE_STARTED);
    }
    // Most of the time the counts show that all parts can be read, so nobody need search the files.
    if !health.may_have_lost_parts() {
        return Ok(());
    }
    let is_wanted = |part: &Part| is_wanted(&health, part);
    let print = async |at: &Path, files| print_page(index, &at.bucket, files, is_wanted).await;
    for_all_buckets(index, List::default(), print).await?;
    let uploads = List {
        uploads: true,
        ..List::default()
    };
    let warn = async |at: &Path, page| warn_of_uploads(index, &health, at, page).await;
    for_all_buckets(index, uploads, warn).await
}

/// Names those of the open `uploads` that have lost a part. They are not on standard output: a file with the same name may be good.
async fn warn_of_uploads(
    index: &IndexClient,
    health: &Health,
    at: &Path,
    uploads: Vec<Listed>,
) -> Result<()> {
    let bucket = &at.bucket;
    for Listed { key, file } in uploads {
        let (path, upload) = (Path::new(bucket, at.created, &key), file.id);
        let parts = match index.parts_of_upload(UploadOf { path, upload }).await {
            Err(error) if error.is(Why::NoSuchUpload) => continue,
            parts => parts?,
        };
        if let Some(lost) = health.describe_lost(index, &parts.parts).await? {
            output::complain(format_args!(
                "in the open upload {upload} to {bucket}/{}, {lost}: run `aws s3api abort-multipart-upload`, and upload the file again",
                printable(&key)
            ));
        }
    }
    Ok(())
}

/// Calls `each` with the path of a bucket and one page of its `list`, for all pages of all buckets.
async fn for_all_buckets(
    index: &IndexClient,
    list: List,
    each: impl AsyncFn(&Path, Vec<Listed>) -> Result<()>,
) -> Result<()> {
    let Buckets { buckets } = index.query(Question::Buckets(())).await?;
    let is_bucket_gone = |error: &IndexError| error.is(Why::NoSuchBucket);
    for (name, bucket) in buckets {
        let path = Path::new(&name, bucket.created, "");
        let each = async |page: Listing| each(&path, page.files).await;
        match for_each_page(index, &name, list.clone(), each).await {
            // Somebody has deleted it meanwhile.
            Err(error) if error.downcast_ref().is_some_and(is_bucket_gone) => {}
            listed => listed?,
        }
    }
    Ok(())
}

/// Prints those of `files` that have a `wanted` part.
async fn print_page(
    index: &IndexClient,
    bucket: &str,
    files: Vec<Listed>,
    wanted: impl Fn(&Part) -> bool,
) -> Result<()> {
    // A file from a single PUT has `parts` 0, and at most one part, with the id of the file. One question finds all these.
    let single = files.iter().filter(|it| it.file.parts == 0);
    let single_parts = index.parts(single.map(|it| it.file.id).collect()).await?;
    for Listed { key, file } in files {
        let is_wanted = if file.parts == 0 {
            single_parts.get(&file.id).is_some_and(&wanted)
        } else {
            // One file at a time: the parts of a whole page could need gigabytes of memory.
            let ids = part_ids(index.find(bucket, &key).await?).unwrap_or_default();
            index.parts(ids).await?.values().any(&wanted)
        };
        if is_wanted {
            print_name(bucket, &key)?;
        }
    }
    Ok(())
}

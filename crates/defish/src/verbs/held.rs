//! `defish ls` and `defish store`: which files there are, and which nodes hold them.

use std::collections::BTreeSet;
use std::io::{Write as _, stdout};

use anyhow::{Context as _, Result, bail};
use defish_core::limits::RECORDS;
use defish_core::model::{Buckets, List, Listed, Listing, Part, Question, Why};

use super::{printable, remote::bare_name};
use crate::health::{Health, NONE_STARTED};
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
    for_each_page(index, bucket, key, "/", print).await
}

fn print_name(bucket: &str, key: &str) -> Result<()> {
    Ok(writeln!(stdout(), "{bucket}/{}", printable(key))?)
}

/// Lists the names with this prefix, as S3 does.
async fn for_each_page(
    index: &IndexClient,
    bucket: &str,
    prefix: &str,
    delimiter: &str,
    mut each: impl AsyncFnMut(Listing) -> Result<()>,
) -> Result<()> {
    let mut list = List::default();
    (list.bucket, list.most) = (bucket.into(), RECORDS as u32);
    (list.prefix, list.delimiter) = (prefix.into(), delimiter.into());
    loop {
        let page: Listing = index.query(Question::List(list.clone())).await?;
        let has_more = page.more;
        list.after.clone_from(&page.last);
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
    let (stores, parts) = (index.stores().await?, index.parts(ids).await?);
    if parts.values().any(|it| it.damaged) {
        output::complain("this file may have no good copy left: `defish status` says what to do");
    }
    let (count, holders) = (parts.len(), parts.into_values().map(|it| it.holders));
    let groups: BTreeSet<BTreeSet<u64>> = holders.map(BTreeSet::from_iter).collect();
    let mut out = stdout();
    match groups.len() {
        // A small file has no parts: its bytes are in the Raft log.
        0 => writeln!(out, "all nodes: it is small, and in the log")?,
        1 => {}
        _ => writeln!(out, "{count} parts, each on one of these groups of nodes:")?,
    }
    let name = |holder: u64| match stores.iter().find(|it| it.id == holder) {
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
    print_files_with(index, |part| store_ids.iter().any(|it| part.is_on(*it))).await
}

/// `defish ls --damaged`: prints the files with a part that is damaged, or whose holders are all gone for good: off the list of
/// stores, or away and told to leave. Such a store stays on the list until these files are deleted or written again.
pub async fn print_damaged(index: &IndexClient) -> Result<()> {
    let health = Health::query(index).await?;
    if health.warns(NONE_STARTED) {
        output::complain(NONE_STARTED);
    }
    let mut stores = health.stores;
    stores.retain(|it| !(it.is_away && it.is_leaving));
    let has_holder = |part: &Part| stores.iter().any(|it| part.is_on(it.store));
    print_files_with(index, |part| part.damaged || !has_holder(part)).await
}

/// Prints `BUCKET/NAME` for each file that has a `wanted` part. It lists all files of all buckets from the index, page by page.
async fn print_files_with(index: &IndexClient, wanted: impl Fn(&Part) -> bool) -> Result<()> {
    let Buckets { buckets } = index.query(Question::Buckets(())).await?;
    let is_bucket_gone = |error: &IndexError| error.is(Why::NoSuchBucket);
    for bucket in buckets.into_keys() {
        let print = async |page: Listing| print_page(index, &bucket, page.files, &wanted).await;
        match for_each_page(index, &bucket, "", "", print).await {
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

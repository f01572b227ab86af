//! Finds the copies on the disks, and sorts them into files by their labels.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use bytes::Bytes;

use super::joining::{Part, Parts, blocks};
use super::say;
use crate::disk::{id_aside, is_of_file_manager};
use crate::label::{Label, RENAMED, label_of};

/// Files by bucket and name. One name can have several versions, each with its id. The newest is the last.
type Files = BTreeMap<(String, String), Vec<(u64, Parts)>>;

/// Parts by their id, and by their label without its date.
type Found = BTreeMap<(u64, Bytes), Part>;

/// The folder of the store. `disk` may be the node's data directory, or the folder `files` in it.
pub fn store_in(disk: &Path) -> Result<PathBuf> {
    let mut folders = [disk.join("files"), disk.to_owned()].into_iter();
    let folder = folders.find(|it| it.join("parts").is_dir());
    let wrong = "is neither the data directory of a node nor the folder `files` in it, or you may not read it";
    folder.with_context(|| format!("{} {wrong}", disk.display()))
}

/// The copies of parts on the `disks`, each with its id. Counts in `unreadable` the folders that cannot be read to their end.
///
/// A running node may move a copy from `parts` to `aside`. So `aside` is listed only when the caller is done with `parts`.
pub fn find_copies(
    disks: &[PathBuf],
    unreadable: &mut u64,
) -> Result<impl Iterator<Item = (u64, PathBuf)>> {
    let stores: Vec<PathBuf> = disks.iter().map(|it| store_in(it)).collect::<Result<_>>()?;
    // `aside` has the parts that were moved away, for example after the index was restored from a backup. It may be missing.
    let folders = stores
        .into_iter()
        .flat_map(|it| [it.join("parts"), it.join("aside")]);
    Ok(folders.flat_map(move |folder| {
        let mut copies = Vec::new();
        let listed = fs::read_dir(&folder).and_then(|entries| {
            for entry in entries {
                let path = entry?.path();
                if !path.file_name().is_some_and(is_of_file_manager) {
                    copies.push((id_of(&path), path));
                }
            }
            Ok(())
        });
        if let Some(error) = listed.err().filter(|it| it.kind() != io::ErrorKind::NotFound) {
            *unreadable += 1;
            let advice = "If you can mend that, rescue again into an empty folder: older versions may get the names now";
            let folder = folder.display();
            say(format!("{folder} cannot be read: {error}. {advice}"));
        }
        copies
    }))
}

/// For recovery without a cluster: reads the *label* (trailer) of each *part* (piece of a file) on the `disks`, and groups the parts by
/// bucket and name, then by version, then by part number. Also returns how many parts and folders are left out.
pub fn find_files(disks: &[PathBuf]) -> Result<(Files, u64)> {
    let (mut found, mut unlabelled, mut damaged) = (Found::new(), Vec::new(), 0);
    for (id, path) in find_copies(disks, &mut damaged)? {
        let mut label = match label_of(&path) {
            Ok(label) => label,
            // The node runs, and has deleted or moved it meanwhile.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            Err(error) => {
                unlabelled.push((id, [path], error));
                continue;
            }
        };
        // Copies that an older node has made have no date.
        let date = std::mem::take(&mut label.date);
        let part = found.entry((id, label.ending()));
        let (paths, label) = part.or_insert((Vec::new(), label));
        label.date = label.date.max(date);
        paths.push(path);
    }
    join_substitutes(&mut found);
    let mut files = Files::new();
    // A copy without a label may have good blocks that the others lack. Its id alone does not tell whose copy it is, because each
    // cluster that has used a disk may have given that id. So one of its blocks must fit the label of another copy.
    for (id, copy, error) in unlabelled {
        let mut parts = with_id(&mut found, id);
        let readable = File::open(&copy[0]).and_then(|it| it.metadata()).ok();
        let size = readable.filter(|it| it.is_file()).map_or(0, |it| it.len());
        let path = copy[0].display();
        match parts.find(|(_, label)| blocks(&copy, 0, label).any(|it| it.is_some())) {
            Some((paths, _)) => paths.extend(copy),
            None if size == 0 => {
                damaged += 1;
                say(format!("{path} cannot be read, and is left out: {error}"));
            }
            None => {
                say(format!("the name of {path} cannot be read: {error}"));
                // Without checksums, all its bytes count as damaged.
                let label = Label {
                    size,
                    ..Label::default()
                };
                add_without_name(&mut files, id, (copy.into(), label));
            }
        }
    }
    // The oldest first. Among equal dates and ids, those in `aside` are older.
    let mut found = Vec::from_iter(found);
    found.sort_by_cached_key(|((id, _), (paths, label))| (label.date, *id, paths[0].clone()));
    for ((id, _), part) in found {
        add_to_its_file(&mut files, id, part);
    }
    Ok((files, damaged))
}

/// The parts with this id. There are several if more than one cluster has used a disk.
fn with_id(found: &mut Found, id: u64) -> impl Iterator<Item = &mut Part> {
    let from_id = found.range_mut((id, Bytes::new())..);
    from_id.map_while(move |(key, part)| (key.0 == id).then_some(part))
}

/// Adds each copy with a [substitute label](Label::substitute) to the copies of its part that still have their name, if there are any.
fn join_substitutes(found: &mut Found) {
    let all = std::mem::take(found).into_iter();
    let substitutes: Found;
    (substitutes, *found) = all.partition(|(_, (_, label))| label.bucket == RENAMED);
    for (key, (copies, label)) in substitutes {
        let named = with_id(found, key.0).find(|(_, it)| it.is_of(label.size, &label.sums));
        match named {
            Some((paths, _)) => paths.extend(copies),
            None => _ = found.insert(key, (copies, label)),
        }
    }
}

/// Adds a part that is newer than all in `files`.
fn add_to_its_file(files: &mut Files, id: u64, (mut paths, label): Part) {
    let name = (label.bucket.clone(), label.key.clone());
    let versions = files.entry(name.clone()).or_default();
    // A file has the id of its multipart upload. Without one (0), it has the id of its only part, whose number is 0.
    let is_its_upload = |it: &(u64, Parts)| it.0 == label.upload && !it.1.contains_key(&0);
    let (id, begun) = match label.upload {
        0 => (id, None),
        upload => (upload, versions.iter().rposition(is_its_upload)),
    };
    let mut parts = begun.map_or_else(Parts::new, |at| versions.remove(at).1);
    match parts.remove(&label.number) {
        None => {}
        Some((copies, earlier)) if earlier.is_of(label.size, &label.sums) => paths.extend(copies),
        // The cluster may have refused the later attempt, so the earlier one is rescued too.
        Some(earlier) => {
            let ((bucket, key), number) = (&name, label.number);
            let earlier_id = id_of(&earlier.0[0]);
            say(format!(
                "part {number} of {bucket}/{key} came twice, with different bytes. The later one is used, and the earlier one is {RENAMED}/{earlier_id}"
            ));
            add_without_name(files, earlier_id, earlier);
        }
    }
    parts.insert(label.number, (paths, label));
    files.entry(name).or_default().push((id, parts));
}

/// Adds a part as a file of its own, which is named by its id.
fn add_without_name(files: &mut Files, id: u64, part: Part) {
    let versions = files.entry((RENAMED.into(), id.to_string())).or_default();
    versions.push((id, Parts::from([(0, part)])));
}

/// The id of the part of which this is a copy. 0: its name does not tell.
fn id_of(copy: &Path) -> u64 {
    copy.file_name().and_then(id_aside).unwrap_or(0)
}

//! `defish rescue`: files from a disk that is left of a cluster.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{Read as _, Write as _, stdout};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use defish_core::limits::BLOCK_BYTES;

use super::{printable, status::files_counted};
use crate::disk::{Label, id_of, label_of};

/// The parts of one file, by their numbers.
type Parts = BTreeMap<u32, (PathBuf, Label)>;

/// The id of a file, and the plus signs at the end of its part's file name. A store adds one when it moves a part to `aside`, and
/// finds a part of another cluster with the same id there.
type Version = (u64, String);

/// Files by bucket and name. One name can have several versions, of which the newest is the highest.
type Files = BTreeMap<(String, String), BTreeMap<Version, Parts>>;

/// `defish rescue`: recovers the files from the disk of one node, without a cluster, and writes them to `out/BUCKET/NAME`. A file that
/// is damaged or lacks parts is reported, and makes the command fail at its end.
///
/// The disk may have several versions of one name. The newest gets the name, and the older ones get their id as an extension. They are
/// kept because the newest may be an upload that never finished.
pub fn run(disk: &Path, out: &Path) -> Result<()> {
    // `disk` may be the node's data directory, or the folder `files` in it.
    let folders = [disk.join("files"), disk.to_owned()];
    let folder = folders.iter().find(|it| it.join("parts").is_dir());
    let wrong = "is no data directory of a node, and no folder of a store";
    let folder = folder.with_context(|| format!("{} {wrong}", disk.display()))?;
    let (files, mut failed) = find_files(folder)?;
    let mut written = 0;
    for ((bucket, key), versions) in files {
        for (newer_versions, ((id, signs), parts)) in versions.into_iter().rev().enumerate() {
            let id = format!("{id}{signs}");
            let mut target = target(out, &bucket, &key);
            if newer_versions > 0 {
                target.add_extension(&id);
            }
            let name = format!("{bucket}/{}", printable(&key));
            // S3 allows longer names than a disk does, and a file `a` beside a file `a/b`. And nothing is overwritten: it may be
            // a newer version from another disk. No bucket is called `_renamed`.
            if target.symlink_metadata().is_ok() || create_unfinished(&target).is_err() {
                target = out.join(format!("_renamed/{id}"));
                while target.symlink_metadata().is_ok() {
                    target.as_mut_os_string().push("+");
                }
                let place = target.display();
                writeln!(stdout(), "{name} cannot have its name here, and is {place}")?;
            }
            match write(&target, &parts) {
                Ok(()) => written += 1,
                Err(error) => {
                    failed += 1;
                    writeln!(stdout(), "{name}: {error:#}")?;
                }
            }
            // Warn about a file from a multipart upload (`upload` is not 0): nothing on the disk says how many parts it had, so its
            // end may be missing.
            if let Some((last, (_, label))) = parts.last_key_value()
                && label.upload != 0
            {
                let doubt = "One disk cannot tell whether later ones are missing";
                writeln!(
                    stdout(),
                    "{name} came in parts, and the last one here is part {last}. {doubt}"
                )?;
            }
        }
    }
    let note = "Files of up to 1 KiB are in the log, and not on this disk";
    let written = files_counted(written);
    writeln!(stdout(), "rescued to {}: {written}. {note}", out.display())?;
    let failed_files = files_counted(failed);
    anyhow::ensure!(failed == 0, "{failed_files} could not be rescued whole");
    Ok(())
}

/// For recovery without a cluster: reads the *label* (trailer) of each *part* (piece of a file) in a node's `folder`, and groups the
/// parts by bucket and name, then by the id of the file's version, then by part number. Also returns how many parts have no
/// readable label.
fn find_files(folder: &Path) -> Result<(Files, u64)> {
    // `aside` has the parts that were moved away, for example after the index was restored from a backup. It may be missing.
    let aside = fs::read_dir(folder.join("aside")).into_iter().flatten();
    let entries = fs::read_dir(folder.join("parts"))?.chain(aside);
    let mut entries: Vec<_> = entries.collect::<Result<_, _>>()?;
    // A part's file name is its id, and ids grow. So if a part number was uploaded twice, the higher id replaces the lower below.
    // Among equal ids, those in `aside` are older, and come first.
    let version_in = |entry: &fs::DirEntry| version_of(&entry.file_name().to_string_lossy());
    entries.sort_by_cached_key(|entry| (version_in(entry).0, entry.path()));
    let (mut files, mut damaged) = (Files::new(), 0);
    for entry in entries {
        let path = entry.path();
        match label_of(&path) {
            Ok(label) => {
                // A file has the id of its multipart upload. Without one (0), it has the id of its only part.
                let mut version = match label.upload {
                    0 => version_in(&entry),
                    upload => (upload, String::new()),
                };
                let name = (label.bucket.clone(), label.key.clone());
                let versions = files.entry(name).or_default();
                // Two clusters may have given the same id, to a part in `aside` and to one in `parts`. Only a whole file has part 0.
                let is_other_file = |parts: &Parts| label.upload == 0 || parts.contains_key(&0);
                while versions.get(&version).is_some_and(is_other_file) {
                    version.1.push('+');
                }
                let parts = versions.entry(version).or_default();
                parts.insert(label.number, (path, label));
            }
            Err(error) => {
                damaged += 1;
                let path = path.display();
                writeln!(stdout(), "{path} is damaged, and left out: {error}")?;
            }
        }
    }
    Ok((files, damaged))
}

/// Splits the name of a part's file into the id and the plus signs.
fn version_of(name: &str) -> Version {
    let (id, signs) = name.split_at(name.trim_end_matches('+').len());
    (id_of(id.as_ref()).unwrap_or(0), signs.to_owned())
}

/// Where a file goes. A name that would lead out of the folder is written in another way.
fn target(out: &Path, bucket: &str, key: &str) -> PathBuf {
    let mut target = out.join(bucket);
    for word in key.split('/') {
        target.push(match word {
            "" => "%2F".to_owned(),
            "." | ".." => word.replace('.', "%2E"),
            word => word.to_owned(),
        });
    }
    target
}

/// Makes the empty file `target.unfinished`, and its folders.
fn create_unfinished(target: &Path) -> Result<(File, PathBuf)> {
    fs::create_dir_all(target.parent().unwrap_or(target))?;
    let unfinished = target.with_added_extension("unfinished");
    Ok((File::create(&unfinished)?, unfinished))
}

/// Recovers one file: concatenates its `parts` into `target`. Each part is a file on disk with the data and then a *label*, a trailer
/// with the size and a checksum for each block.
///
/// The bytes go to `target.unfinished`, which is renamed at the end. If a block is damaged or a part number is missing, an error is
/// returned, and that file stays with what was written, so that the operator can still use it.
fn write(target: &Path, parts: &Parts) -> Result<()> {
    let (mut file, unfinished) = create_unfinished(target)?;
    for (path, label) in parts.values() {
        // The label follows the bytes.
        let mut part = File::open(path)?.take(label.size);
        for sum in &label.sums {
            let mut block = Vec::new();
            part.by_ref().take(BLOCK_BYTES).read_to_end(&mut block)?;
            anyhow::ensure!(
                crc32c::crc32c(&block) == *sum,
                "part {} is damaged: {} is as far as it is good",
                path.display(),
                unfinished.display()
            );
            file.write_all(&block)?;
        }
    }
    file.sync_all()?;
    let missing = missing_numbers(parts);
    anyhow::ensure!(
        missing.is_empty(),
        "these parts are not on this disk, or were never written: {}. The others are joined in {}",
        missing.join(", "),
        unfinished.display()
    );
    Ok(fs::rename(unfinished, target)?)
}

/// The gaps in the numbers of the parts, like `1` and `3 to 5`. Those of an upload begin at 1; the only part of a PUT has 0.
fn missing_numbers(parts: &Parts) -> Vec<String> {
    let (mut gaps, mut previous) = (Vec::new(), 0);
    for &number in parts.keys() {
        match number - previous {
            0 | 1 => {}
            2 => gaps.push((previous + 1).to_string()),
            _ => gaps.push(format!("{} to {}", previous + 1, number - 1)),
        }
        previous = number;
    }
    gaps
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_file_with_a_gap_does_not_get_its_name() {
        let folder = tempfile::tempdir().unwrap();
        let [part, target] = ["part", "cat"].map(|it| folder.path().join(it));
        File::create(&part).unwrap();
        let parts = |numbers: [u32; 2]| {
            numbers
                .map(|it| (it, (part.clone(), Label::default())))
                .into()
        };
        let error = write(&target, &parts([2, 6])).unwrap_err().to_string();
        assert!(error.contains("never written: 1, 3 to 5."), "{error}");
        assert!(!target.exists() && target.with_extension("unfinished").exists());
        write(&target, &parts([1, 2])).unwrap();
        assert!(target.exists());
    }

    #[test]
    fn every_file_is_rescued_and_keeps_its_name_if_the_disk_allows_it() {
        let folder = tempfile::tempdir().unwrap();
        let [parts, out] = ["parts", "out"].map(|it| folder.path().join(it));
        fs::create_dir(&parts).unwrap();
        let long = "x".repeat(300);
        let names = ["Grüße/猫 50%.jpg", "a", "a/b", &long, "%2E", "."];
        for (id, key) in names.iter().enumerate() {
            let mut label = Label::default();
            (label.bucket, label.key) = ("b".to_owned(), key.to_string());
            label.add(key.as_bytes());
            let bytes = [key.as_bytes(), &label.ending()].concat();
            fs::write(parts.join(id.to_string()), bytes).unwrap();
        }
        run(folder.path(), &out).unwrap();
        let places = [
            "b/Grüße/猫 50%.jpg",
            "b/a",
            "_renamed/2",
            "_renamed/3",
            "b/%2E",
            "_renamed/5",
        ];
        let found = places.map(|it| fs::read_to_string(out.join(it)).unwrap_or_default());
        assert_eq!(found, names);

        fs::write(parts.join("9"), "no label").unwrap();
        fs::write(out.join("_renamed/2"), "of another cluster").unwrap();
        let error = run(folder.path(), &out).unwrap_err();
        let found = ["2", "2+"].map(|it| fs::read_to_string(out.join("_renamed").join(it)).ok());
        assert_eq!(found.map(Option::unwrap), ["of another cluster", "a/b"]);
        assert_eq!(error.to_string(), "1 file could not be rescued whole");
    }

    #[test]
    fn parts_of_several_clusters_with_the_same_id_are_all_rescued() {
        let folder = tempfile::tempdir().unwrap();
        let [parts, aside, out] = ["parts", "aside", "out"].map(|it| folder.path().join(it));
        fs::create_dir(&parts).unwrap();
        fs::create_dir(&aside).unwrap();
        let names = ["5", "5+", "5 in parts", "9+"];
        let paths = [
            aside.join("5"),
            aside.join("5+"),
            parts.join("5"),
            aside.join("9+"),
        ];
        for (name, path) in names.iter().zip(paths) {
            let mut label = Label::default();
            (label.bucket, label.key) = ("b".to_owned(), "cat".to_owned());
            label.add(name.as_bytes());
            fs::write(path, [name.as_bytes(), &label.ending()].concat()).unwrap();
        }
        run(folder.path(), &out).unwrap();
        let read = |it| fs::read_to_string(out.join(it)).unwrap_or_default();
        assert_eq!(
            ["b/cat.5", "b/cat.5+", "b/cat.5++", "b/cat"].map(read),
            names
        );
    }

    #[test]
    fn no_name_leads_out_of_the_folder() {
        let target = |key| target(Path::new("out"), "b", key).display().to_string();
        assert_eq!(target("a/b.txt"), "out/b/a/b.txt");
        assert_eq!(
            target("../../etc//passwd"),
            "out/b/%2E%2E/%2E%2E/etc/%2F/passwd"
        );
        assert_eq!(target("/"), "out/b/%2F/%2F");
    }
}

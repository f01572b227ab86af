//! `defish rescue`: files from the disks that are left of a cluster.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write as _, stdout};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use bytes::Bytes;
use defish_core::limits::BLOCK_BYTES;

use super::{printable, status::files_counted, transfer::unfinished};
use crate::disk::id_aside;
use crate::label::{Label, RENAMED, label_of};

/// So many files with the same id can be in the folder `_renamed`. Each cluster that has used a disk may have given that id.
const SAME_IDS_MAX: usize = 100;

/// The parts of one file, by their numbers: the copies of each, and their label.
type Parts = BTreeMap<u32, (Vec<PathBuf>, Label)>;

/// Files by bucket and name. One name can have several versions, each with its id. The newest is the last.
type Files = BTreeMap<(String, String), Vec<(u64, Parts)>>;

/// `defish rescue`: recovers the files from the disks of nodes, without a cluster, and writes them to `out/BUCKET/NAME`. A file that
/// is damaged or lacks parts is reported, and makes the command fail at its end.
///
/// The disks may have several versions of one name. The newest gets the name, and the older ones get their id as an extension. They are
/// kept because the newest may be an upload that never finished.
pub fn run(disks: &[PathBuf], out: &Path) -> Result<()> {
    // If the user forgets the last argument, `out` is one of the disks.
    let refusal = "belongs to a node, and nothing was written: name a folder for the files last";
    let is_store = store_in(out).is_ok_and(|it| it.join("mark").is_file());
    anyhow::ensure!(!is_store, "{} {refusal}", out.display());
    let (files, mut failed) = find_files(disks)?;
    let mut written = 0;
    for ((bucket, key), versions) in files {
        let (name, named) = (format!("{bucket}/{key}"), target(out, &bucket, &key));
        for (newer_versions, (id, parts)) in versions.iter().rev().enumerate() {
            let places = [named.clone(), named.with_added_extension(id.to_string())];
            // S3 allows longer names than a disk does, and a file `a` beside a file `a/b`.
            let renamed = |signs| out.join(format!("{RENAMED}/{id}{}", "+".repeat(signs)));
            let places = places.into_iter().skip(newer_versions.min(1));
            let result = rescue(parts, places.chain((0..SAME_IDS_MAX).map(renamed)));
            written += u64::from(result.is_ok());
            failed += u64::from(result.is_err());
            match result {
                Ok(place) if place == named => {}
                Ok(place) => say(format!("a version of {name} is {}", place.display())),
                Err(error) => say(format!("{name}: {error:#}")),
            }
            // Only the parts of a multipart upload have numbers. Nothing on the disks says how many there were.
            if let Some(last @ 1..) = parts.keys().next_back() {
                let doubt = "The disks do not tell whether it was completed, or had more parts";
                say(format!("{name} came in parts, up to part {last}. {doubt}"));
            }
        }
    }
    let note = "Files of up to 1 KiB are in the log, and not on the disks";
    let written = files_counted(written);
    say(format!("rescued to {}: {written}. {note}", out.display()));
    let failed_files = files_counted(failed);
    anyhow::ensure!(failed == 0, "{failed_files} could not be rescued whole");
    Ok(())
}

/// Prints a line. The rescue goes on if nobody reads it.
fn say(line: String) {
    let _ = writeln!(stdout(), "{}", printable(&line));
}

/// The folder of the store. `disk` may be the node's data directory, or the folder `files` in it.
fn store_in(disk: &Path) -> Result<PathBuf> {
    let mut folders = [disk.join("files"), disk.to_owned()].into_iter();
    let folder = folders.find(|it| it.join("parts").is_dir());
    let wrong = "is no data directory of a node, and no folder of a store";
    folder.with_context(|| format!("{} {wrong}", disk.display()))
}

/// The copies of parts on the `disks`, each with its id. Also returns how many folders cannot be read to their end.
fn find_copies(disks: &[PathBuf]) -> Result<(Vec<(u64, PathBuf)>, u64)> {
    let (mut copies, mut failed) = (Vec::new(), 0);
    for disk in disks {
        // `aside` has the parts that were moved away, for example after the index was restored from a backup. It may be missing.
        let store = store_in(disk)?;
        for folder in ["parts", "aside"].map(|it| store.join(it)) {
            let listed = fs::read_dir(&folder).and_then(|entries| {
                for entry in entries {
                    let (name, path) = entry.map(|it| (it.file_name(), it.path()))?;
                    copies.push((id_aside(&name).unwrap_or(0), path));
                }
                Ok(())
            });
            if let Some(error) = listed
                .err()
                .filter(|it| it.kind() != io::ErrorKind::NotFound)
            {
                failed += 1;
                let advice = "If you can mend that, rescue again into an empty folder: older versions may get the names now";
                let folder = folder.display();
                say(format!("{folder} cannot be read: {error}. {advice}"));
            }
        }
    }
    Ok((copies, failed))
}

/// For recovery without a cluster: reads the *label* (trailer) of each *part* (piece of a file) on the `disks`, and groups the parts by
/// bucket and name, then by version, then by part number. Also returns how many parts and folders are left out.
fn find_files(disks: &[PathBuf]) -> Result<(Files, u64)> {
    let (copies, mut damaged) = find_copies(disks)?;
    let (mut found, mut unlabelled) = (BTreeMap::new(), Vec::new());
    for (id, path) in copies {
        let mut label = match label_of(&path) {
            Ok(label) => label,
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
    // A copy without a label may have good blocks that the others lack. Its id alone does not tell whose copy it is, because each
    // cluster that has used a disk may have given that id. So one of its blocks must fit the label of another copy.
    for (id, copy, error) in unlabelled {
        let same_id = found.range_mut((id, Bytes::new())..);
        let mut parts = same_id.map_while(|(key, part)| (key.0 == id).then_some(part));
        match parts.find(|(_, label)| blocks(&copy, 0, label).any(|it| it.is_some())) {
            Some((paths, _)) => paths.extend(copy),
            None => {
                damaged += 1;
                let path = copy[0].display();
                say(format!("{path} is damaged, and left out: {error}"));
            }
        }
    }
    // The oldest first. Among equal dates and ids, those in `aside` are older.
    let mut found = Vec::from_iter(found);
    found.sort_by_cached_key(|((id, _), (paths, label))| (label.date, *id, paths[0].clone()));
    let mut files = Files::new();
    for ((id, _), (paths, label)) in found {
        let name = (label.bucket.clone(), label.key.clone());
        let versions = files.entry(name).or_default();
        // A file has the id of its multipart upload. Without one (0), it has the id of its only part, whose number is 0.
        let id = if label.upload == 0 { id } else { label.upload };
        let is_its_upload = |it: &(u64, Parts)| it.0 == label.upload && !it.1.contains_key(&0);
        let begun = versions.iter().position(is_its_upload);
        let mut parts = begun.map_or_else(Parts::new, |at| versions.remove(at).1);
        // A part that was uploaded again replaces the earlier one.
        parts.insert(label.number, (paths, label));
        versions.push((id, parts));
    }
    Ok((files, damaged))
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

/// Recovers one file to the first of `places` that is free and that the disk allows, and returns that place. Nothing is overwritten: it
/// may be a newer version from another disk. If an earlier run has written the same bytes, it is not written again.
fn rescue(parts: &Parts, places: impl Iterator<Item = PathBuf>) -> Result<PathBuf> {
    let mut refusal = io::Error::from(io::ErrorKind::AlreadyExists);
    for place in places {
        let folder = fs::create_dir_all(place.parent().unwrap_or(&place));
        let unfinished = unfinished(&place);
        let created = match folder.and_then(|()| place.symlink_metadata()) {
            Ok(_) if has_bytes_of(&place, parts) => return Ok(place),
            Ok(_) => continue,
            Err(error) if error.kind() == io::ErrorKind::NotFound => File::create_new(&unfinished),
            Err(error) => Err(error),
        };
        match created {
            Ok(file) => {
                let rest = || format!("{} has what could be rescued", unfinished.display());
                write(file, parts).with_context(rest)?;
                return Ok(fs::rename(unfinished, &place).map(|()| place)?);
            }
            Err(error) => refusal = error,
        }
    }
    Err(refusal).context("it cannot be written")
}

/// Whether the file at `place` has the bytes of all parts of a file. Where all copies of a block are damaged, only its checksum is compared.
fn has_bytes_of(place: &Path, parts: &Parts) -> bool {
    let (mut is_same, mut size) = (missing_numbers(parts).is_empty(), 0);
    let place = [place.to_owned()];
    for (copies, label) in parts.values() {
        let mut pairs = blocks(&place, size, label).zip(blocks(copies, 0, label));
        is_same = is_same && pairs.all(|(old, new)| old.is_some() && (new.is_none() || old == new));
        size += label.size;
    }
    is_same && place[0].metadata().is_ok_and(|it| it.len() == size)
}

/// Joins the `parts` of a file. After an error, `file` has what comes before the first damaged block, or all parts that the disks have.
fn write(mut file: File, parts: &Parts) -> Result<()> {
    for (copies, label) in parts.values() {
        for block in blocks(copies, 0, label) {
            let damage = || format!("it ends at damage to {}", copies[0].display());
            file.write_all(&block.with_context(damage)?)?;
        }
    }
    file.sync_all()?;
    let missing = missing_numbers(parts).join(", ");
    anyhow::ensure!(
        missing.is_empty(),
        "these parts are on none of these disks, or were never written: {missing}"
    );
    Ok(())
}

/// Reads the blocks of a part that begins at the byte `start`, each from the first of its `copies` that has the checksum of the label.
/// `None` stands for a block that no copy has.
fn blocks(copies: &[PathBuf], start: u64, label: &Label) -> impl Iterator<Item = Option<Vec<u8>>> {
    let begins = (0..label.size).step_by(BLOCK_BYTES as usize);
    begins.zip(&label.sums).map(move |(begin, sum)| {
        copies.iter().find_map(|path| {
            let mut block = vec![0; BLOCK_BYTES.min(label.size - begin) as usize];
            File::open(path)
                .ok()?
                .read_exact_at(&mut block, start + begin)
                .ok()?;
            (crc32c::crc32c(&block) == *sum).then_some(block)
        })
    })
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

    /// A folder for tests, with the disk of a store and the folder `out` in it.
    struct Folder(tempfile::TempDir);

    impl Folder {
        fn new() -> Folder {
            let folder = tempfile::tempdir().unwrap();
            for name in ["parts", "aside"] {
                fs::create_dir(folder.path().join(name)).unwrap();
            }
            Folder(folder)
        }

        fn path(&self, name: &str) -> PathBuf {
            self.0.path().join(name)
        }

        /// Stores `text` as a part of the file `key` in the bucket `b`.
        fn store(&self, part: &str, key: &str, text: &str, mut label: Label) {
            (label.bucket, label.key) = ("b".to_owned(), key.to_owned());
            label.add(text.as_bytes());
            fs::write(self.path(part), [text.as_bytes(), &label.ending()].concat()).unwrap();
        }

        fn rescue(&self) -> Result<()> {
            run(&[self.path("")], &self.path("out"))
        }

        fn read(&self, rescued: &str) -> String {
            fs::read_to_string(self.path("out").join(rescued)).unwrap_or_default()
        }

        fn names_in(&self, folder: &str) -> Vec<String> {
            let files = fs::read_dir(self.path("out").join(folder)).unwrap();
            let mut names =
                Vec::from_iter(files.map(|it| it.unwrap().file_name().into_string().unwrap()));
            names.sort();
            names
        }
    }

    fn dated(date: u64, upload: u64, number: u32) -> Label {
        Label {
            date,
            upload,
            number,
            ..Label::default()
        }
    }

    #[test]
    fn a_file_with_a_gap_or_with_damage_does_not_get_its_name() {
        let folder = Folder::new();
        folder.store("parts/2", "cat", "two ", dated(0, 9, 2));
        folder.store("parts/6", "cat", "six", dated(0, 9, 6));
        folder.store("parts/7", "dog", "bark", Label::default());
        let mut damaged = fs::read(folder.path("parts/7")).unwrap();
        damaged[0] = b'p';
        fs::write(folder.path("parts/7"), damaged).unwrap();
        let error = folder.rescue().unwrap_err().to_string();
        assert_eq!(error, "2 files could not be rescued whole");
        let names = folder.names_in("b");
        assert!(names.iter().all(|it| it.ends_with(".unfinished")));
        assert_eq!(folder.read(&format!("b/{}", names[0])), "two six");
        let (files, _) = find_files(&[folder.path("")]).unwrap();
        let (_, parts) = &files.values().next().unwrap()[0];
        assert_eq!(missing_numbers(parts), ["1", "3 to 5"]);

        for number in [1, 3, 4, 5] {
            folder.store(&format!("parts/{number}"), "cat", "- ", dated(0, 9, number));
        }
        assert!(folder.rescue().is_err());
        assert_eq!(folder.read("b/cat"), "- two - - - six");
    }

    #[test]
    fn every_file_is_rescued_and_keeps_its_name_if_the_disk_allows_it() {
        let (folder, long) = (Folder::new(), "x".repeat(300));
        let names = ["Grüße/猫 50%.jpg", "a", "a/b", &long, "%2E", "."];
        for (id, key) in names.iter().enumerate() {
            folder.store(&format!("parts/{id}"), key, key, Label::default());
        }
        folder.rescue().unwrap();
        let places = [
            "b/Grüße/猫 50%.jpg",
            "b/a",
            "_renamed/2",
            "_renamed/3",
            "b/%2E",
            "b/%2E.5",
        ];
        assert_eq!(places.map(|it| folder.read(it)), names);

        fs::write(folder.path("parts/9"), "no label").unwrap();
        fs::write(folder.path("out/_renamed/2"), "c/d").unwrap();
        let error = folder.rescue().unwrap_err();
        assert_eq!(error.to_string(), "1 file could not be rescued whole");
        let found = ["_renamed/2", "_renamed/2+"].map(|it| folder.read(it));
        assert_eq!(found, ["c/d", "a/b"]);
        // What was there is not written again.
        assert_eq!(folder.names_in("_renamed"), ["2", "2+", "3"]);
        assert_eq!(folder.names_in("b"), ["%2E", "%2E.5", "Grüße", "a"]);
    }

    #[test]
    fn what_was_written_last_gets_the_name_whatever_its_id() {
        let folder = Folder::new();
        folder.store("parts/8", "cat", "old", dated(1, 0, 0));
        folder.store("parts/7", "cat", "new", dated(2, 0, 0));
        folder.store("parts/6", "dog", "first attempt", dated(1, 3, 1));
        folder.store("parts/5", "dog", "second attempt", dated(2, 3, 1));
        folder.rescue().unwrap();
        let found = ["b/cat", "b/cat.8", "b/dog"].map(|it| folder.read(it));
        assert_eq!(found, ["new", "old", "second attempt"]);
    }

    #[test]
    fn two_versions_with_the_same_checksum_are_both_rescued_under_a_long_name() {
        let (folder, name) = (Folder::new(), "ü".repeat(125));
        let texts = ["vrsvxkqp", "edknxurb"];
        let [first, second] = texts.map(|it| crc32c::crc32c(it.as_bytes()));
        assert_eq!(first, second);
        // As if they were on two disks.
        for text in texts {
            folder.store("parts/1", &name, text, Label::default());
            folder.rescue().unwrap();
        }
        let found = [format!("b/{name}"), format!("b/{name}.1")].map(|it| folder.read(&it));
        assert_eq!(found, texts);
    }

    #[test]
    fn several_disks_give_a_file_that_none_has_whole() {
        let [one, other] = [Folder::new(), Folder::new()];
        one.store("parts/1", "cat", "one ", dated(1, 9, 1));
        other.store("parts/2", "cat", "two ", dated(2, 9, 2));
        // Each disk has both of these parts, and another one damaged.
        for (disk, damaged) in [(&one, "parts/3"), (&other, "parts/4")] {
            disk.store("parts/3", "cat", "three", dated(3, 9, 3));
            disk.store("parts/4", "dog", "bark", dated(4, 0, 0));
            let file = File::options().write(true).open(disk.path(damaged));
            file.unwrap().write_all(b"?").unwrap();
        }
        // One copy has lost its label, and one its date.
        let copy = File::options().write(true).open(one.path("parts/4"));
        copy.unwrap().set_len(4).unwrap();
        other.store("parts/3", "cat", "three", dated(0, 9, 3));
        let disks = [one.path(""), other.path("")];
        run(&disks, &one.path("out")).unwrap();
        assert_eq!(one.names_in("b"), ["cat", "dog"]);
        assert_eq!(
            ["b/cat", "b/dog"].map(|it| one.read(it)),
            ["one two three", "bark"]
        );

        fs::remove_dir(other.path("aside")).unwrap();
        fs::write(other.path("aside"), "no folder").unwrap();
        assert!(run(&disks, &one.path("out/again")).is_err());
        assert_eq!(one.read("again/b/dog"), "bark");

        fs::write(other.path("mark"), "").unwrap();
        let error = run(&disks[..1], &disks[1]).unwrap_err().to_string();
        assert!(error.contains("belongs to a node"), "{error}");
    }

    #[test]
    fn parts_of_several_clusters_with_the_same_id_are_all_rescued() {
        let folder = Folder::new();
        let parts = ["aside/5", "aside/5+", "parts/5", "aside/9+"];
        for part in parts {
            folder.store(part, "cat", part, Label::default());
        }
        folder.rescue().unwrap();
        let places = ["_renamed/5+", "_renamed/5", "b/cat.5", "b/cat"];
        assert_eq!(places.map(|it| folder.read(it)), parts);

        // This is no copy of another part with its id, so it is lost.
        fs::write(folder.path("aside/5++"), "it has lost its label").unwrap();
        assert!(folder.rescue().is_err());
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

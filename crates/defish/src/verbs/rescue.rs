//! `defish rescue`: files from the disks that are left of a cluster.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write as _, stdout};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use bytes::Bytes;
use defish_core::limits::BLOCK_BYTES;

use super::{
    printable, remote::bare_name, status::copies, status::files_counted, transfer::unfinished,
};
use crate::disk::{id_aside, sync_whole_disk};
use crate::label::{Label, RENAMED, label_of};

/// So many files with the same id can be in the folder `_renamed`. Each cluster that has used a disk may have given that id.
const SAME_IDS_MAX: usize = 100;

/// Damaged blocks are read in pieces of this size, so that one bad sector does not fail the read of the whole block.
const SECTOR_BYTES: usize = 4096;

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

/// `defish rescue --copies-of`: saves the copies of the files whose names start with one of `prefixes`, unchanged. [`run`] reads the new
/// folder `out` like a disk. Copies that have lost their names are saved too, because they may be the wanted ones.
pub fn save_copies(disks: &[PathBuf], out: &Path, prefixes: &[String]) -> Result<()> {
    let refusal = "name one disk, and a folder that does not exist yet. Nothing was written";
    anyhow::ensure!(disks.len() == 1 && !out.exists(), refusal);
    let (store, (found, mut failed)) = (store_in(&disks[0])?, find_copies(disks)?);
    for folder in ["parts", "aside"].map(|it| out.join(it)) {
        let made = fs::create_dir_all(&folder);
        made.with_context(|| {
            format!("{} cannot be made, and nothing was saved", folder.display())
        })?;
    }
    // If the user later forgets the last argument of `defish rescue saved/*`, this file keeps `run` from writing here.
    File::create(out.join("mark")).context("nothing was saved")?;
    let is_wanted = |name: String| prefixes.iter().any(|it| name.starts_with(bare_name(it)));
    let (mut named, mut unnamed) = (0, 0);
    for (_, path) in found {
        let count = match label_of(&path) {
            Ok(it) if is_wanted(format!("{}/{}", it.bucket, it.key)) => &mut named,
            Ok(it) if it.bucket != RENAMED => continue,
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            _ => &mut unnamed,
        };
        let saved = out.join(path.strip_prefix(&store)?);
        match fs::copy(&path, &saved).and_then(|_| File::open(&saved)?.sync_all()) {
            Ok(()) => *count += 1,
            Err(error) => {
                failed += 1;
                say(format!("{} was not saved whole: {error}", path.display()));
            }
        }
    }
    // The bytes are synced. This syncs the names of the new files and folders.
    sync_whole_disk(&File::open(out)?).context("the saved copies may not be on the disk")?;
    if named == 0 {
        say("no copy with such a name was saved. If all nodes say so, check the spelling".into());
    }
    let (named, out) = (copies(named), out.display());
    say(format!(
        "saved to {out}: {named} with such a name, and {unnamed} without a name"
    ));
    let advice = "not all copies were saved: do not delete the files. Remove the cause, and save them to a new folder. If it is a bad sector, copy that file with `ddrescue`";
    anyhow::ensure!(failed == 0, advice);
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
    let wrong = "is no data directory of a node, and no folder of a store, or you may not read it";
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
            // The node runs, and has deleted it meanwhile.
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
    let mut files = Files::new();
    // A copy without a label may have good blocks that the others lack. Its id alone does not tell whose copy it is, because each
    // cluster that has used a disk may have given that id. So one of its blocks must fit the label of another copy.
    for (id, copy, error) in unlabelled {
        let same_id = found.range_mut((id, Bytes::new())..);
        let mut parts = same_id.map_while(|(key, part)| (key.0 == id).then_some(part));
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
                let versions = files.entry((RENAMED.into(), id.to_string())).or_default();
                versions.push((id, Parts::from([(0, (copy.into(), label))])));
            }
        }
    }
    // The oldest first. Among equal dates and ids, those in `aside` are older.
    let mut found = Vec::from_iter(found);
    found.sort_by_cached_key(|((id, _), (paths, label))| (label.date, *id, paths[0].clone()));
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
                let path = unfinished.display();
                let advice = || {
                    format!("{path} was not written to its end: keep the disks, and rescue again")
                };
                let faults = write(file, parts).with_context(advice)?;
                anyhow::ensure!(
                    faults.is_empty(),
                    "{path} has what could be rescued: {faults}"
                );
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

/// Joins the `parts` of a file. It goes on after damage and missing parts, and returns a text that names them: empty if the file is whole.
fn write(mut file: File, parts: &Parts) -> io::Result<String> {
    let (mut size, mut damaged) = (0, Vec::<Range<u64>>::new());
    for (copies, label) in parts.values() {
        for (range, block) in block_ranges(label).zip(blocks(copies, 0, label)) {
            let block = block.unwrap_or_else(|| merge_damaged(copies, &range));
            let sum = label.sums.get((range.start / BLOCK_BYTES) as usize);
            match damaged.last_mut() {
                _ if sum == Some(&crc32c::crc32c(&block)) => {}
                Some(last) if last.end == size + range.start => last.end = size + range.end,
                _ => damaged.push(size + range.start..size + range.end),
            }
            file.write_all(&block)?;
        }
        size += label.size;
    }
    file.sync_all()?;
    let in_words = |it: &Range<u64>| format!("{} to {}", it.start, it.end - 1);
    let damaged = Vec::from_iter(damaged.iter().map(in_words));
    let missing =
        "these parts are on none of these disks, have lost their names, or were never written";
    let faults = [
        ("these bytes may be wrong", damaged),
        (missing, missing_numbers(parts)),
    ];
    let faults = faults.iter().filter(|(_, list)| !list.is_empty());
    let faults = Vec::from_iter(faults.map(|(what, list)| format!("{what}: {}", list.join(", "))));
    Ok(faults.join("; "))
}

/// Which bytes of a part each of its blocks has.
fn block_ranges(label: &Label) -> impl Iterator<Item = Range<u64>> {
    let begins = (0..label.size).step_by(BLOCK_BYTES as usize);
    begins.map(|begin| begin..label.size.min(begin + BLOCK_BYTES))
}

/// Reads the blocks of a part that begins at the byte `start`, each from the first of its `copies` that has the checksum of the label.
/// `None` stands for a block that no copy has.
fn blocks(copies: &[PathBuf], start: u64, label: &Label) -> impl Iterator<Item = Option<Vec<u8>>> {
    block_ranges(label).enumerate().map(move |(number, range)| {
        let sum = *label.sums.get(number)?;
        copies.iter().find_map(|path| {
            let mut block = vec![0; (range.end - range.start) as usize];
            let file = File::open(path).ok()?;
            file.read_exact_at(&mut block, start + range.start).ok()?;
            (crc32c::crc32c(&block) == sum).then_some(block)
        })
    })
}

/// Guesses a block that is damaged in all `copies`: each byte is the one that most of them have. Zeros count less, because they are
/// what a disk, or a tool that copies it, gives for lost bytes. A sector that no copy gives becomes zeros here, too.
fn merge_damaged(copies: &[PathBuf], range: &Range<u64>) -> Vec<u8> {
    let files = Vec::from_iter(copies.iter().flat_map(File::open));
    let mut block = Vec::new();
    for begin in range.clone().step_by(SECTOR_BYTES) {
        let read = |file: &File| {
            let mut sector = vec![0; SECTOR_BYTES];
            let length = file.read_at(&mut sector, begin).ok()?;
            sector.truncate(length);
            sector.iter().any(|it| *it != 0).then_some(sector)
        };
        let sectors = Vec::from_iter(files.iter().filter_map(read));
        block.extend(
            (0..SECTOR_BYTES.min((range.end - begin) as usize)).map(|at| {
                let bytes = || sectors.iter().filter_map(|it| it.get(at).copied());
                let votes = |byte: &u8| (bytes().filter(|it| it == byte).count(), *byte != 0);
                // In reverse, so that the first copy wins a tie.
                bytes().rev().max_by_key(votes).unwrap_or(0)
            }),
        );
    }
    block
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

        fn damage(&self, part: &str, at: u64, bytes: &[u8]) {
            let file = File::options().write(true).open(self.path(part));
            file.unwrap().write_all_at(bytes, at).unwrap();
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
        folder.damage("parts/7", 0, b"p");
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
    fn a_damaged_file_is_written_to_its_end_and_its_damage_is_named() {
        let ([one, other], text) = ([Folder::new(), Folder::new()], "x".repeat(4 << 20));
        one.store("parts/1", "cat", "one", dated(0, 9, 1));
        one.store("parts/4", "cat", "four", dated(0, 9, 4));
        let mut expected = format!("one{text}four").into_bytes();
        for disk in [&one, &other] {
            disk.store("parts/2", "cat", &text, dated(0, 9, 2));
            for at in [0, 1 << 20, 3 << 20] {
                disk.damage("parts/2", at, b"?");
                expected[3 + at as usize] = b'?';
            }
        }
        one.damage("parts/2", 4096, &[0; 4096]);
        other.damage("parts/2", 8192, &[0; 4096]);
        let (files, _) = find_files(&[one.path(""), other.path("")]).unwrap();
        let (_, parts) = &files.values().next().unwrap()[0];
        let faults = write(File::create(one.path("cat")).unwrap(), parts).unwrap();
        assert!(fs::read(one.path("cat")).unwrap() == expected);
        assert_eq!(
            faults,
            "these bytes may be wrong: 3 to 2097154, 3145731 to 4194306; these parts are on none of these disks, have lost their names, or were never written: 3"
        );
    }

    #[test]
    fn copies_with_different_damage_in_one_block_give_the_whole_file() {
        for damaged in [&["?ark", "b?rk", "ba?k"][..], &["\0ark", "b\0rk"]] {
            let disks = Vec::from_iter(damaged.iter().map(|text| {
                let disk = Folder::new();
                disk.store("parts/1", "dog", "bark", Label::default());
                disk.damage("parts/1", 0, text.as_bytes());
                disk
            }));
            let paths = Vec::from_iter(disks.iter().map(|it| it.path("")));
            run(&paths, &disks[0].path("out")).unwrap();
            assert_eq!(disks[0].read("b/dog"), "bark");
        }
    }

    #[test]
    fn the_saved_copies_of_a_file_are_rescued_like_their_disks() {
        let [one, other] = [Folder::new(), Folder::new()];
        one.store("parts/1", "cat", "one ", dated(0, 9, 1));
        other.store("aside/2", "cat", "two", dated(0, 9, 2));
        other.store("parts/3", "dog", "bark", Label::default());
        fs::write(other.path("parts/4"), "its end is cut of").unwrap();
        // As if a node that runs had deleted it just now.
        std::os::unix::fs::symlink("gone", one.path("parts/5")).unwrap();
        run(&[one.path("")], &one.path("beside")).unwrap();
        let save = |disk: &Folder, out| {
            save_copies(&[disk.path("")], &disk.path(out), &["s3://b/c".into()])
        };
        save(&one, "saved").unwrap();
        save(&other, "saved").unwrap();
        let error = run(&[one.path("saved"), other.path("saved")], &one.path("out")).unwrap_err();
        assert_eq!(error.to_string(), "1 file could not be rescued whole");
        assert_eq!(one.names_in("b"), ["cat"]);
        assert_eq!(one.read("b/cat"), "one two");
        let name = one.names_in("_renamed").concat();
        assert!(name.starts_with("4.") && name.ends_with(".unfinished"));
        assert_eq!(one.read(&format!("_renamed/{name}")), "its end is cut of");

        assert!(run(&[one.path("saved")], &other.path("saved")).is_err());
        assert!(save(&one, "out").is_err(), "the folder is not new");
        fs::create_dir(one.path("parts/6")).unwrap();
        assert!(save(&one, "again").is_err(), "one copy cannot be read");
        assert!(one.path("again/parts/1").exists());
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

        fs::write(folder.path("parts/9"), "").unwrap();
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
            disk.damage(damaged, 0, b"?");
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

        // This is no copy of another part with its id, so nothing can verify it.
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

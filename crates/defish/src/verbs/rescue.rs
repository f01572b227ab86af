//! `defish rescue`: files from the disks that are left of a cluster.

mod finding;
mod joining;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write as _, stdout};
use std::iter::repeat;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use rustix::fs::{CWD, RenameFlags, renameat_with};

use self::finding::{find_copies, find_files, store_in};
use self::joining::{Parts, has_bytes_of, write};
use super::{
    printable, remote::bare_name, status::copies, status::files_counted, transfer::unfinished,
};
use crate::disk::sync_whole_disk;
use crate::label::{RENAMED, label_of};

/// So many files with the same id can be in the folder `_renamed`. Each cluster that has used a disk may have given that id.
const SAME_IDS_MAX: usize = 100;

/// `defish rescue`: recovers the files from the disks of nodes, without a cluster, and writes them to `out/BUCKET/NAME`. A file that
/// is damaged or lacks parts is reported, and makes the command fail at its end.
///
/// The disks may have several versions of one name. The newest gets the name, and the older ones get their id as an extension. They are
/// kept because the newest may be an upload that never finished.
pub fn run(disks: &[PathBuf], out: &Path) -> Result<()> {
    check_destination(out)?;
    let (files, mut failed) = find_files(disks)?;
    let mut written = 0;
    // One folder of each file system that got a file. A link or a mount in `out` can lead to another one.
    let mut to_sync = BTreeMap::new();
    let mut sync_later = |folder: &Path| {
        let device = folder.metadata().map(|it| it.dev()).ok();
        to_sync.insert(device, folder.to_owned());
    };
    // The newest versions come first, or an old version of `log` could take the name of the file `log.7`.
    let versions = files
        .iter()
        .flat_map(|(name, all)| all.iter().rev().enumerate().zip(repeat(name)));
    let mut versions = Vec::from_iter(versions);
    versions.sort_by_key(|((newer_versions, _), _)| *newer_versions > 0);
    for ((newer_versions, (id, parts)), (bucket, key)) in versions {
        let name = format!("{bucket}/{key}");
        let named = target(out, &name);
        let places = [named.clone(), named.with_added_extension(id.to_string())];
        // S3 allows longer names than a disk does, and a file `a` beside a file `a/b`.
        let renamed = |signs| out.join(format!("{RENAMED}/{id}{}", "+".repeat(signs)));
        let places = places.into_iter().skip(newer_versions.min(1));
        let result = rescue(parts, places.chain((0..SAME_IDS_MAX).map(renamed)));
        written += u64::from(result.is_ok());
        failed += u64::from(result.is_err());
        if let Some(folder) = result.as_ref().ok().and_then(|it| it.parent()) {
            sync_later(folder);
        }
        match &result {
            Ok(place) if *place == out.join(&name) => {}
            Ok(place) => say(format!("a version of {name} is {}", place.display())),
            Err(error) => say(format!("{name}: {error:#}")),
        }
        // Only the parts of a multipart upload have numbers. Nothing on the disks says how many there were.
        if let Some(last @ 1..) = parts.keys().next_back() {
            let doubt = "The disks do not tell whether it was completed, or had more parts";
            let file = result.map_or(name.clone(), |place| place.display().to_string());
            say(format!("{file} came in parts, up to part {last}. {doubt}"));
        }
    }
    if out.is_dir() {
        sync_later(out);
    }
    to_sync.values().try_for_each(|it| sync_names(it))?;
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
    let refusal = "name one disk, and a folder that does not exist yet. Nothing was written. Keep the folders that you have saved before";
    anyhow::ensure!(disks.len() == 1 && !out.exists(), refusal);
    check_destination(out)?;
    let store = store_in(&disks[0])?;
    for folder in ["parts", "aside"].map(|it| out.join(it)) {
        let made = fs::create_dir_all(&folder);
        made.with_context(|| {
            format!("{} cannot be made, and nothing was saved", folder.display())
        })?;
    }
    // If the user later forgets the last argument of `defish rescue saved/*`, this file keeps `run` from writing here.
    File::create(out.join("mark")).context("nothing was saved")?;
    let mut not_found = prefixes.to_vec();
    let mut note_if_wanted = |name: String| {
        not_found.retain(|it| !name.starts_with(bare_name(it)));
        prefixes.iter().any(|it| name.starts_with(bare_name(it)))
    };
    let (mut named, mut unnamed, mut failed, mut unreadable) = (0, 0, 0, 0);
    for (_, path) in find_copies(disks, &mut unreadable)? {
        let count = match label_of(&path) {
            Ok(it) if note_if_wanted(format!("{}/{}", it.bucket, it.key)) => &mut named,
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
    sync_names(out)?;
    // This is no error: in a cluster of more than three nodes, some have no copy of a file.
    for prefix in not_found {
        let hint = "no copy with such a name was saved. If all nodes say so, check the spelling";
        say(format!("{prefix}: {hint}"));
    }
    let (named, out) = (copies(named), out.display());
    say(format!(
        "saved to {out}: {named} with such a name, and {unnamed} without a name"
    ));
    let advice = "not all copies were saved: do not delete the files. Remove the cause, and save them to a new folder. If it is a bad sector, copy that file with `ddrescue`";
    anyhow::ensure!(failed + unreadable == 0, advice);
    Ok(())
}

/// Refuses a place for the result that is a file, a disk, or inside the folder `aside` of a disk.
fn check_destination(out: &Path) -> Result<()> {
    // If the user forgets the last argument, `out` is one of the disks.
    let is_store = store_in(out).is_ok_and(|it| it.join("mark").is_file());
    // The user empties that folder after the rescue.
    let is_aside = |it: &Path| it.ends_with("aside") && it.with_file_name("mark").is_file();
    let absolute = std::path::absolute(out)?;
    let existing = absolute.ancestors().find_map(|it| it.canonicalize().ok());
    let is_of_node = is_store || existing.is_some_and(|it| it.ancestors().any(is_aside));
    let name = out.display();
    let advice = "nothing was written: name a folder for the files last";
    anyhow::ensure!(!is_of_node, "{name} belongs to a node, and {advice}");
    anyhow::ensure!(!out.is_file(), "{name} is a file, and {advice}");
    Ok(())
}

/// Syncs the names on the file system of `out`. The bytes of the new files are synced already. The user may wipe the old disks next.
fn sync_names(out: &Path) -> Result<()> {
    match File::open(out).and_then(|folder| sync_whole_disk(&folder)) {
        // Some network file systems have no `fsync` for folders.
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(()),
        synced => synced.context("the new files may not be on the disk: keep the old disks"),
    }
}

/// Prints a line. The rescue goes on if nobody reads it.
fn say(line: String) {
    let _ = writeln!(stdout(), "{}", printable(&line));
}

/// Where the file `BUCKET/NAME` goes. A name that would lead out of the folder, or to another file, is written in another way.
fn target(out: &Path, name: &str) -> PathBuf {
    let mut target = out.to_owned();
    for word in name.split('/') {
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
                // On a full disk, the beginning of this file would take the room of the next ones.
                let written = write(file, parts).inspect_err(|_| _ = fs::remove_file(&unfinished));
                let faults =
                    written.context("it cannot be written: keep the disks, and rescue again")?;
                let path = unfinished.display();
                anyhow::ensure!(
                    faults.is_empty(),
                    "{path} has what could be rescued: {faults}"
                );
                if rename_if_free(&unfinished, &place)? {
                    return Ok(place);
                }
                fs::remove_file(unfinished)?;
                if has_bytes_of(&place, parts) {
                    return Ok(place);
                }
            }
            Err(error) => refusal = error,
        }
    }
    Err(refusal).context("it cannot be written")
}

/// Renames a file, unless the new name is taken, for example by another rescue that runs at the same time. Returns whether it has.
fn rename_if_free(from: &Path, to: &Path) -> io::Result<bool> {
    match renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE) {
        Ok(()) => Ok(true),
        Err(_) if to.symlink_metadata().is_ok() => Ok(false),
        // Some file systems, such as NFS, do not know that flag.
        Err(_) => fs::rename(from, to).map(|()| true),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::os::unix::fs::FileExt as _;

    use super::{joining::missing_numbers, *};
    use crate::label::Label;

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
    fn what_a_file_manager_leaves_is_not_taken_for_a_part() {
        let folder = Folder::new();
        folder.store("parts/1", "cat", "meow", Label::default());
        fs::write(folder.path("parts/.DS_Store"), "icons").unwrap();
        fs::create_dir(folder.path("aside/@eaDir")).unwrap();
        folder.rescue().unwrap();
        assert_eq!(folder.names_in(""), ["b"]);
        fs::create_dir(folder.path("aside/saved")).unwrap();
        assert!(folder.rescue().is_err(), "it may hold parts");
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
    fn two_rescues_into_one_folder_keep_both_versions_of_a_file() {
        let (disks, out) = ([Folder::new(), Folder::new()], Folder::new());
        let texts = ["a", "b"].map(|it| it.repeat(16 << 20));
        for (disk, text) in disks.iter().zip(&texts) {
            disk.store("parts/1", "cat", text, Label::default());
        }
        std::thread::scope(|scope| {
            for disk in &disks {
                scope.spawn(|| run(&[disk.path("")], &out.path("out")).unwrap());
            }
        });
        assert_eq!(out.names_in("b"), ["cat", "cat.1"]);
        let rescued = [out.read("b/cat"), out.read("b/cat.1")];
        assert!(texts.iter().all(|it| rescued.contains(it)));
    }

    #[test]
    fn nothing_is_rescued_into_the_folder_that_is_emptied_next() {
        let (disk, other) = (Folder::new(), Folder::new());
        disk.store("aside/1", "cat", "meow", Label::default());
        fs::write(disk.path("mark"), "1 c1").unwrap();
        std::os::unix::fs::symlink(disk.path("aside"), other.path("link")).unwrap();
        let disks = [disk.path("")];
        for out in [disk.path("aside/new/out"), other.path("link/out")] {
            for refused in [run(&disks, &out), save_copies(&disks, &out, &["b/".into()])] {
                assert!(
                    refused
                        .unwrap_err()
                        .to_string()
                        .contains("belongs to a node")
                );
            }
        }
        let refused = run(&disks, &disk.path("mark")).unwrap_err();
        assert!(refused.to_string().contains("is a file"), "{refused}");
        run(&disks, &other.path("aside/out")).unwrap();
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
    fn a_copy_is_found_that_a_running_node_moves_aside() {
        let folder = Folder::new();
        folder.store("parts/1", "cat", "meow", Label::default());
        let (disks, mut unreadable) = ([folder.path("")], 0);
        let mut copies = find_copies(&disks, &mut unreadable).unwrap();
        fs::rename(copies.next().unwrap().1, folder.path("aside/1")).unwrap();
        assert_eq!(copies.next(), Some((1, folder.path("aside/1"))));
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
    fn a_damaged_block_comes_from_a_copy_with_a_substitute_label() {
        let folder = Folder::new();
        folder.store("parts/1", "dog", "bark", Label::default());
        folder.damage("parts/1", 0, b"p");
        // The second one is of another cluster.
        for (part, text) in [("aside/1", b"bark"), ("aside/1+", b"meow")] {
            let mut label = Label::substitute(1, &Default::default());
            label.add(text);
            fs::write(folder.path(part), [&text[..], &label.ending()].concat()).unwrap();
        }
        folder.rescue().unwrap();
        assert_eq!(folder.names_in("_renamed"), ["1"]);
        let found = ["b/dog", "_renamed/1"].map(|it| folder.read(it));
        assert_eq!(found, ["bark", "meow"]);
    }

    #[test]
    fn no_attempt_to_upload_a_part_is_left_out() {
        let folder = Folder::new();
        for (id, text) in [(1, "purr"), (2, "meow"), (3, "meow")] {
            folder.store(&format!("parts/{id}"), "cat", text, dated(id, 9, 1));
        }
        folder.damage("parts/3", 0, b"?");
        folder.rescue().unwrap();
        assert_eq!(folder.names_in("_renamed"), ["1"]);
        let found = ["b/cat", "_renamed/1"].map(|it| folder.read(it));
        assert_eq!(found, ["meow", "purr"]);
    }

    #[test]
    fn an_old_version_does_not_take_the_name_of_another_file() {
        let folder = Folder::new();
        folder.store("parts/7", "log", "old", dated(1, 0, 0));
        folder.store("parts/8", "log", "new", dated(2, 0, 0));
        folder.store("parts/9", "log.7", "other", dated(3, 0, 0));
        folder.rescue().unwrap();
        let found = ["b/log", "b/log.7", "_renamed/7"].map(|it| folder.read(it));
        assert_eq!(found, ["new", "other", "old"]);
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
        let out = Path::new("out");
        assert_eq!(target(out, "/x/k"), out.join("%2F/x/k"), "a wrong bucket");
        let target = |key| target(out, &format!("b/{key}")).display().to_string();
        assert_eq!(target("a/b.txt"), "out/b/a/b.txt");
        assert_eq!(
            target("../../etc//passwd"),
            "out/b/%2E%2E/%2E%2E/etc/%2F/passwd"
        );
        assert_eq!(target("/"), "out/b/%2F/%2F");
    }
}

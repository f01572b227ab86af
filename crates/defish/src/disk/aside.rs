//! The folder `aside`, from which only a person deletes. It has parts that the log does not know, or whose repair could not be synced.

use std::ffi::OsStr;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use defish_core::model::Part;

use super::syncing::sync_path;
use super::{Disk, id_of};
use crate::label::label_of;
use crate::locked;

impl Disk {
    /// Puts a part where nobody deletes it. Also succeeds if a person has removed the file of the part.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn set_aside(&self, id: u64) -> io::Result<()> {
        if let Err(error) = move_aside(&self.folder, format!("{id:016x}").as_ref()) {
            // On a disk that is not mounted, the file looks removed, too. So the folder of the store must be in place.
            let is_gone = matches!(fs::exists(self.path(id)), Ok(false));
            if !is_gone || self.check_in_place().is_err() {
                self.log_failure("move to files/aside the part", &self.path(id), &error);
                return Err(error);
            }
        }
        locked(&self.ids).remove(&id);
        Ok(())
    }

    /// Whether any part may be in `aside`. This reads only the first names.
    pub fn has_aside(&self) -> bool {
        let aside = self.folder.join("aside");
        match fs::read_dir(&aside) {
            Ok(mut files) => {
                files.any(|it| !it.is_ok_and(|it| is_of_file_manager(&it.file_name())))
            }
            Err(error) if error.kind() == ErrorKind::NotFound => false,
            Err(error) => {
                self.log_failure("read", &aside, &error);
                true
            }
        }
    }

    /// The parts in `aside`, each with its id.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn list_aside(&self) -> io::Result<Vec<(u64, PathBuf)>> {
        let files = fs::read_dir(self.folder.join("aside"))?;
        let parts = files.map(|file| file.map(|it| Some((id_aside(&it.file_name())?, it.path()))));
        parts.filter_map(Result::transpose).collect()
    }

    /// Takes a file of [`Disk::list_aside`] back if it has the size and the checksums of `part`, and this store has no such copy.
    /// Another part with its id, or a copy that cannot be read, is set aside. Returns whether it took the file. Then the caller
    /// syncs the folders, before the store serves.
    ///
    /// # Errors
    /// When the disk fails, the label of the file is damaged, or the file is marked by [`Disk::note_suspect`].
    pub fn bring_back(&self, id: u64, part: &Part, from: &Path) -> io::Result<bool> {
        let fits = |path: &Path| label_of(path).map(|it| it.is_of(part.size, &part.checksums));
        if fits(&self.path(id)).unwrap_or(false) || !fits(from)? {
            return Ok(false);
        }
        // A copy whose repair could not be synced would end the process again.
        if fs::metadata(from)?.modified()? == SystemTime::UNIX_EPOCH {
            return Err(io::Error::other("it may be damaged"));
        }
        if fs::exists(self.path(id))? {
            self.set_aside(id)?;
        }
        fs::rename(from, self.path(id))?;
        locked(&self.ids).insert(id, None);
        Ok(true)
    }

    /// Syncs which parts are in `parts`, and which in `aside`.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn sync_names(&self) -> io::Result<()> {
        sync_names(&self.folder)
    }
}

/// Moves a file of a store from `parts` to `aside`. Two clusters may have given the same id, so a name that is taken gets a `+`.
pub fn move_aside(folder: &Path, name: &OsStr) -> io::Result<()> {
    // A person may have removed `aside`.
    fs::create_dir_all(folder.join("aside"))?;
    let mut to = folder.join("aside").join(name);
    while fs::exists(&to)? {
        to.as_mut_os_string().push("+");
    }
    fs::rename(folder.join("parts").join(name), to)
}

/// See [`Disk::sync_names`].
pub fn sync_names(folder: &Path) -> io::Result<()> {
    for name in ["aside", "parts"] {
        // A person may have removed `aside`.
        fs::create_dir_all(folder.join(name))?;
        sync_path(&folder.join(name))?;
    }
    Ok(())
}

/// Whether a desktop or a NAS makes this name in every folder that it shows. Any other name may be that of parts which a person has saved.
pub fn is_of_file_manager(name: &OsStr) -> bool {
    const NAMES: [&str; 7] = [
        ".DS_Store",
        ".AppleDouble",
        ".directory",
        ".@__thumb",
        "@eaDir",
        "Thumbs.db",
        "desktop.ini",
    ];
    // macOS keeps the attributes of the file `NAME` in `._NAME`.
    name.as_encoded_bytes().starts_with(b"._") || NAMES.iter().any(|it| name == *it)
}

/// The id of a part in `aside`, whose name may end with plus signs: see [`move_aside`].
pub fn id_aside(name: &OsStr) -> Option<u64> {
    id_of(name.to_str()?.trim_end_matches('+').as_ref())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::collections::BTreeSet;
    use std::sync::Arc;

    use super::*;
    use crate::disk::prepare;
    use crate::disk::tests::{label, store};

    #[test]
    fn what_a_file_manager_leaves_does_not_lie_aside() {
        let folder = tempfile::tempdir().unwrap();
        let disk = Disk::open(folder.path()).unwrap();
        let has_aside_with = |name| {
            fs::create_dir(folder.path().join("aside").join(name)).unwrap();
            disk.has_aside()
        };
        assert_eq!(
            ["@eaDir", "._x", "saved"].map(has_aside_with),
            [false, false, true]
        );
    }

    #[tokio::test]
    async fn no_part_replaces_another_that_lies_aside() {
        let folder = tempfile::tempdir().unwrap();
        let disk = Arc::new(Disk::open(folder.path()).unwrap());
        // As a person may do who has saved its files.
        fs::remove_dir(folder.path().join("aside")).unwrap();
        for bytes in [b"a", b"b"] {
            store(&disk, 1, bytes).await.unwrap();
            disk.set_aside(1).unwrap();
        }
        store(&disk, 1, b"c").await.unwrap();
        fs::remove_file(folder.path().join("mark")).unwrap();
        prepare(folder.path()).unwrap();
        let aside = fs::read_dir(folder.path().join("aside")).unwrap();
        let kept = aside.map(|it| fs::read(it.unwrap().path()).unwrap()[0]);
        assert_eq!(BTreeSet::from_iter(kept), BTreeSet::from(*b"abc"));
    }

    #[tokio::test]
    async fn a_part_that_cannot_be_set_aside_stays_listed_until_its_file_is_removed() {
        let folder = tempfile::tempdir().unwrap();
        let disk = Arc::new(Disk::open(folder.path()).unwrap());
        let [parts, aside, away] = ["parts", "aside", "away"].map(|it| folder.path().join(it));
        store(&disk, 1, b"a").await.unwrap();
        let attempt = || (disk.set_aside(1).is_ok(), locked(&disk.ids).len());
        fs::remove_dir(&aside).unwrap();
        fs::write(&aside, "no folder").unwrap();
        assert_eq!(attempt(), (false, 1));
        fs::rename(&parts, &away).unwrap();
        assert_eq!(attempt(), (false, 1));
        fs::create_dir(&parts).unwrap();
        assert_eq!(attempt(), (false, 1));
        fs::rename(&away, &parts).unwrap();
        fs::remove_file(disk.path(1)).unwrap();
        assert_eq!(attempt(), (true, 0));
    }

    #[tokio::test]
    async fn only_the_part_that_the_log_means_is_brought_back() {
        let folder = tempfile::tempdir().unwrap();
        let disk = Arc::new(Disk::open(folder.path()).unwrap());
        // Four clusters have used one id.
        for bytes in [b"a", b"b", b"c"] {
            store(&disk, 1, bytes).await.unwrap();
            if bytes == b"c" {
                disk.note_suspect(1).unwrap();
            }
            disk.set_aside(1).unwrap();
        }
        store(&disk, 1, b"d").await.unwrap();
        for (wanted, found) in [(b"x", b"d"), (b"c", b"d"), (b"b", b"b"), (b"d", b"d")] {
            let mut part = Part::default();
            (part.size, part.checksums) = (1, label(wanted).sums);
            for (id, path) in disk.list_aside().unwrap() {
                let _ = disk.bring_back(id, &part, &path);
            }
            assert_eq!(disk.read(1, 0, 1).unwrap(), &found[..]);
            assert_eq!(disk.list_aside().unwrap().len(), 3);
        }
        let unreadable = folder.path().join("loop");
        std::os::unix::fs::symlink("loop", &unreadable).unwrap();
        assert!(disk.bring_back(1, &Part::default(), &unreadable).is_err());
    }
}

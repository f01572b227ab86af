//! The file `mark`, which says who a store is and to which cluster its parts belong. It has the store's id, a space, and the cluster's
//! id, both in hexadecimal. The cluster's id is empty in a new store.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;
use std::time::Instant;

use anyhow::Context as _;
use defish_core::limits::ID_ON_DISK_MAX;
use defish_core::model::{MIXED, Started, may_have_parts_of};

use super::Disk;
use super::aside::{move_aside, sync_names};
use super::syncing::sync_path;
use crate::{hex, locked};

/// What a person hears about a file `mark` that is empty or damaged.
pub const NO_MARK: &str = "is no mark of a store. Put it back from a copy of this folder, or remove it: then the store begins as a new \
    one, and keeps its parts";

/// The name that the mark gets when two clusters have used the folder. No store starts until a person has removed this file.
const SHARED_MARK: &str = "mark.shared";

impl Disk {
    /// The highest id in `parts`, or 0.
    fn highest_in_parts(&self) -> u64 {
        let ids = locked(&self.ids);
        ids.range(..ID_ON_DISK_MAX)
            .next_back()
            .map_or(0, |it| *it.0)
    }

    /// The highest id in `parts` or `aside` that `cluster` may have given, or 0. A store can serve without `aside`, so an error there is
    /// ignored.
    pub fn highest_id(&self, cluster: &[u8]) -> u64 {
        if !may_have_parts_of(&self.cluster, cluster) {
            return 0;
        }
        let aside = self.list_aside().unwrap_or_default();
        aside
            .iter()
            .map(|it| it.0)
            .filter(|id| *id < ID_ON_DISK_MAX)
            .fold(self.highest_in_parts(), u64::max)
    }

    /// Writes the mark before this store takes any part, as [`Started::mark`] decides. Returns the cluster that the mark names now.
    ///
    /// # Errors
    /// Those of [`Disk::enter_cluster`].
    pub fn start_in_cluster(&self, started: &Started) -> anyhow::Result<Vec<u8>> {
        let cluster = &*started.index.cluster;
        let marked = started.mark(&self.cluster, self.highest_in_parts());
        if self.cluster == cluster {
            if marked == cluster {
                return Ok(marked.to_vec());
            }
            tracing::error!(
                "this disk has newer files than the log: were the nodes set back to older copies? These files move to files/aside: \
                 see \"After a restore\" in crates/defish/BACKUP.md"
            );
        }
        // `enter_cluster` checks this, too, but its error would get the advice to make the disk writable.
        self.check_in_place()?;
        let folder = self.folder.display();
        self.enter_cluster(marked).with_context(|| format!(
            "the file store has not started, because it must write {folder}/mark in a new or restored cluster: \
             make the disk writable, or free some room"
        ))?;
        Ok(marked.to_vec())
    }

    /// From now on the parts belong to this cluster. That counts from the next start on.
    ///
    /// # Errors
    /// When the disk fails, or the folder was replaced: the mark of another store must not be overwritten.
    pub fn enter_cluster(&self, cluster: &[u8]) -> io::Result<()> {
        self.check_in_place()?;
        *locked(&self.expected_mark) = None;
        let mark = write_mark(&self.folder, self.id, &hex(cluster))?;
        *locked(&self.expected_mark) = Some((mark, Instant::now()));
        sync_path(&self.folder)
    }

    /// Makes an empty file in `parts`, with a random id that no log gives. Returns the id.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn make_test_part(&self) -> io::Result<u64> {
        let id = rand::random_range(ID_ON_DISK_MAX..=u64::MAX);
        File::create_new(self.path(id)).map(|_| id)
    }

    /// Checks that nobody else has written a mark. The probe reads it, so this is a few seconds late.
    ///
    /// If another cluster has taken the folder, renames the mark to [`SHARED_MARK`], so that both stores end and neither starts again. This
    /// store may have written parts that the other one has not seen, and would delete as garbage at its next start.
    ///
    /// # Errors
    /// The mark names another store or cluster now. One that is too damaged to name any is no error.
    pub(super) fn check_mark(&self) -> io::Result<()> {
        let mark = self.folder.join("mark");
        let what = "was changed, perhaps by another node that uses this folder, too: the file store begins again";
        let changed = || Err(io::Error::other(format!("{} {what}", mark.display())));
        // This store may have written its mark again just after the other one had renamed it.
        if fs::exists(self.folder.join(SHARED_MARK)).unwrap_or(false) {
            return changed();
        }
        let expected = locked(&self.expected_mark).clone();
        if let Some((expected, since)) = expected
            && let Some(found) = self.probe.text_read_after(since)
            && found != expected
            && let Some((id, _)) = ids_in_mark(&found, true)
        {
            // Another cluster keeps the store's id, and writes a whole line. A mark without a line feed is only damaged.
            if id == self.id && found.ends_with('\n') {
                fs::rename(&mark, self.folder.join(SHARED_MARK))?;
                sync_path(&self.folder)?;
            }
            return changed();
        }
        Ok(())
    }

    /// Removes the mark. From its next start on, this is a new store: see [`prepare`].
    ///
    /// # Errors
    /// Those of [`Disk::enter_cluster`].
    pub fn give_up_id(&self) -> io::Result<()> {
        self.check_in_place()?;
        fs::remove_file(self.folder.join("mark"))
    }
}

/// Makes what is missing of the folder of a store, which the caller syncs. The file `mark` says which store the folder is. Parts that
/// are there without it may be of any time: they go to `aside`, and the store begins empty, with a new id.
pub fn prepare(folder: &Path) -> io::Result<()> {
    if folder.is_symlink() && !fs::exists(folder)? {
        let sentence = "it is a link that leads nowhere: mount the disk. If the disk is new, make the folder on it";
        return Err(io::Error::other(sentence));
    }
    if fs::exists(folder.join(SHARED_MARK))? {
        // Without a mark, the next store that starts here moves all parts to `aside`, and so deletes none of the other cluster.
        let _ = fs::remove_file(folder.join("mark"));
        return Err(io::Error::other(format!(
            "nodes of two clusters seem to have used it at the same time. Stop one of them, and give it a copy of the folder. Then \
             remove {SHARED_MARK} from both folders: each node takes back its parts, and moves the others to `aside`"
        )));
    }
    for name in ["incoming", "parts"] {
        fs::create_dir_all(folder.join(name))?;
    }
    // A person may have removed it, and a store on a read-only disk can serve without it.
    let _ = fs::create_dir(folder.join("aside"));
    if !fs::exists(folder.join("mark"))? {
        for part in fs::read_dir(folder.join("parts"))? {
            move_aside(folder, &part?.file_name())?;
        }
        write_mark(folder, rand::random_range(1..=u64::MAX), "")?;
    }
    Ok(())
}

/// The ids of the store and of its cluster. `None`: the text is no mark.
pub fn ids_in_mark(mark: &str, has_parts: bool) -> Option<(u64, Vec<u8>)> {
    let (id, cluster) = mark.trim().split_once(' ').unwrap_or((mark.trim(), ""));
    let id = u64::from_str_radix(id, 16).ok()?;
    // If the mark is damaged or cut off, the parts may belong to any cluster. So none may delete them as its garbage.
    let cluster = hex_simd::decode_to_vec(cluster).ok();
    let cluster = cluster.filter(|it| !it.is_empty() || !has_parts);
    Some((id, cluster.unwrap_or(MIXED.to_vec())))
}

/// Writes a mark in the place of the old one, and returns its text. The caller syncs the folder.
fn write_mark(folder: &Path, id: u64, cluster: &str) -> io::Result<String> {
    // A part that was moved aside must not come back after a power failure: under the new mark it would be deleted as garbage.
    sync_names(folder)?;
    let new = folder.join("incoming/mark");
    let mut file = File::create(&new)?;
    let mark = format!("{id:016x} {cluster}\n");
    file.write_all(mark.as_bytes())?;
    file.sync_all()?;
    fs::rename(new, folder.join("mark"))?;
    // Some file systems ignore the sync of a folder, and commit the new name only now.
    file.sync_all().map(|()| mark)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::sync::Arc;
    use std::time::Duration;

    use super::*;
    use crate::disk::tests::{arriving, store};

    #[tokio::test]
    async fn the_mark_says_which_store_it_is() {
        let folder = tempfile::tempdir().unwrap();
        let disk = Arc::new(Disk::open(folder.path()).unwrap());
        let mark = disk.id;
        store(&disk, 1, b"kept").await.unwrap();
        fs::write(folder.path().join("incoming/1"), "half").unwrap();
        assert_eq!(arriving(folder.path()), 1);
        disk.enter_cluster(b"first").unwrap();
        assert!(Disk::open(folder.path()).is_err(), "it is in use");
        disk.lock.unlock().unwrap();
        let again = Disk::open(folder.path()).unwrap();
        again.clear_incoming().unwrap();
        assert_eq!((again.id, arriving(folder.path())), (mark, 0));
        assert_eq!(again.list(0..=u64::MAX, 9).len(), 1);
        drop(again);
        fs::remove_file(folder.path().join("mark")).unwrap();
        let new = Disk::open(folder.path()).unwrap();
        assert_ne!(new.id, mark);
        assert!(
            new.list(0..=u64::MAX, 9).is_empty(),
            "the old parts are aside"
        );
        assert!(folder.path().join("aside/0000000000000001").exists());
        assert_eq!(
            [new.highest_id(&new.cluster), new.highest_id(b"other")],
            [1, 0]
        );
    }

    #[test]
    fn a_store_ends_when_somebody_else_has_written_a_mark() {
        let folder = tempfile::tempdir().unwrap();
        let disk = Disk::open(folder.path()).unwrap();
        let is_in_place_after_next_read = || {
            let begun = Instant::now();
            while disk.probe.text_read_after(begun).is_none() {
                assert!(begun.elapsed() < Duration::from_secs(60));
                std::thread::sleep(Duration::from_millis(50));
            }
            disk.check_in_place().is_ok()
        };
        assert!(is_in_place_after_next_read());
        disk.enter_cluster(&[7]).unwrap();
        // The probe still has the old text.
        assert!(disk.check_in_place().is_ok() && is_in_place_after_next_read());
        let of_other_cluster = format!("{:016x} 08\n", disk.id);
        for (mark, is_in_place) in [
            ("damaged", true),
            ("2a 07\n", false),
            (&of_other_cluster[..17], false),
            (&of_other_cluster, false),
        ] {
            fs::write(folder.path().join("mark"), mark).unwrap();
            assert_eq!(is_in_place_after_next_read(), is_in_place, "{mark}");
            assert_eq!(prepare(folder.path()).is_err(), mark == of_other_cluster);
        }
        // The other store writes its mark once more.
        fs::write(folder.path().join("mark"), "damaged").unwrap();
        assert!(!is_in_place_after_next_read() && prepare(folder.path()).is_err());
        // A person lets one node go on, which then trusts none of the parts.
        fs::write(disk.path(7), "of the other cluster").unwrap();
        fs::remove_file(folder.path().join(SHARED_MARK)).unwrap();
        prepare(folder.path()).unwrap();
        assert_eq!(disk.list_aside().unwrap().len(), 1);
    }

    #[test]
    fn a_stray_name_does_not_hide_the_highest_id() {
        let folder = tempfile::tempdir().unwrap();
        drop(Disk::open(folder.path()).unwrap());
        for name in [
            "parts/0000000000000007",
            "parts/ffffffffffffffff",
            "aside/20270110120000",
        ] {
            fs::write(folder.path().join(name), "").unwrap();
        }
        assert_eq!(Disk::open(folder.path()).unwrap().highest_id(b"any"), 7);
    }

    fn started_in(cluster: &[u8]) -> Started {
        let mut started = Started::default();
        (started.start, started.index.cluster) = (1, cluster.to_vec().into());
        started
    }

    #[test]
    fn a_store_that_has_started_in_another_cluster_is_a_stranger_in_its_old_one() {
        let folder = tempfile::tempdir().unwrap();
        // Returns the cluster that the mark has named before.
        let start_in = |cluster: &[u8]| {
            let disk = Disk::open(folder.path()).unwrap();
            disk.start_in_cluster(&started_in(cluster)).unwrap();
            disk.cluster
        };
        let marks = [b"old", b"old", b"new", b"old", b"new"].map(|it| start_in(it));
        assert_eq!(marks, [b"", &b"old"[..], b"old", MIXED, MIXED]);
        // Also root cannot write a folder as if it were a file.
        fs::create_dir(folder.path().join("incoming/mark")).unwrap();
        let refused = Disk::open(folder.path())
            .unwrap()
            .start_in_cluster(&started_in(b"new"));
        let refused = refused.unwrap_err().to_string();
        assert!(refused.contains("make the disk writable"), "{refused}");
    }

    #[test]
    fn parts_under_a_damaged_mark_belong_to_no_cluster() {
        let folder = tempfile::tempdir().unwrap();
        fs::write(Disk::open(folder.path()).unwrap().path(1), "meow").unwrap();
        for mark in ["07 6f6c6", "07 6f6x64\n", "07 ", "07"] {
            fs::write(folder.path().join("mark"), mark).unwrap();
            assert_eq!(Disk::open(folder.path()).unwrap().cluster, MIXED, "{mark}");
        }
    }

    #[test]
    fn a_link_to_a_disk_that_is_not_mounted_is_explained() {
        let data = tempfile::tempdir().unwrap();
        let (link, folder) = (data.path().join("files"), data.path().join("disk"));
        std::os::unix::fs::symlink(&folder, &link).unwrap();
        let refused = Disk::open(&link).err().unwrap();
        assert!(format!("{refused:#}").contains("mount the disk"));
        fs::create_dir(&folder).unwrap();
        Disk::open(&link).unwrap();
    }
}

//! A disk that watches who uses it.

use std::io;
use std::sync::{OnceLock, Weak};

use raft_disk::DiskFile;

use super::*;

/// Passes all operations on, and looks whether the store is locked meanwhile.
#[derive(Clone, Debug)]
struct Watched {
    disk: SimDisk,
    seen: Arc<Seen>,
}

#[derive(Debug, Default)]
struct Seen {
    store: OnceLock<Weak<Stored>>,
    operations: AtomicU64,
    /// Where the last read began, and how many reads began before the one that came before them.
    last_read: AtomicU64,
    steps_back: AtomicU64,
}

#[derive(Debug)]
struct WatchedFile(Watched, Arc<dyn DiskFile>);

impl Watched {
    fn new() -> Self {
        Self {
            disk: SimDisk::new(1),
            seen: Arc::default(),
        }
    }

    fn store(&self, part_bytes: u64) -> Arc<Stored> {
        let disk = Arc::new(self.clone());
        Arc::new(Stored::on(disk, Words, part_bytes, None).unwrap())
    }

    fn look(&self) -> &SimDisk {
        self.seen.operations.fetch_add(1, Ordering::Relaxed);
        if let Some(store) = self.seen.store.get().and_then(Weak::upgrade) {
            let is_free = store.state.try_lock().is_ok();
            assert!(is_free, "batches and reads wait for the disk");
        }
        &self.disk
    }

    fn file(&self, file: io::Result<Arc<dyn DiskFile>>) -> io::Result<Arc<dyn DiskFile>> {
        Ok(Arc::new(WatchedFile(self.clone(), file?)))
    }
}

impl Disk for Watched {
    fn list(&self) -> io::Result<Vec<String>> {
        self.look().list()
    }
    fn create(&self, name: &str, bytes: u64) -> io::Result<Arc<dyn DiskFile>> {
        self.file(self.look().create(name, bytes))
    }
    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        self.file(self.look().open(name))
    }
    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.look().rename(from, to)
    }
    fn remove(&self, name: &str) -> io::Result<()> {
        self.look().remove(name)
    }
    fn sync_dir(&self) -> io::Result<()> {
        self.look().sync_dir()
    }
    fn random(&self) -> io::Result<u64> {
        self.look().random()
    }
    fn path(&self, name: &str) -> String {
        self.disk.path(name)
    }
}

impl DiskFile for WatchedFile {
    fn len(&self) -> io::Result<u64> {
        self.0.look();
        self.1.len()
    }
    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<usize> {
        self.0.look();
        if offset < self.0.seen.last_read.swap(offset, Ordering::Relaxed) {
            self.0.seen.steps_back.fetch_add(1, Ordering::Relaxed);
        }
        self.1.read_at(offset, into)
    }
    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.0.look();
        self.1.write_at(offset, bytes)
    }
    fn sync(&self) -> io::Result<()> {
        self.0.look();
        self.1.sync()
    }
    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.0.look();
        self.1.set_len(bytes)
    }
}

#[test]
fn neither_batches_nor_reads_wait_for_the_disk() {
    let disk = Watched::new();
    let store = disk.store(64);
    disk.seen.store.set(Arc::downgrade(&store)).unwrap();
    for index in 1..=100 {
        commit(&store, index, &format!("PUT key-{} {index}", index % 5));
        sync(&store).unwrap();
    }
    let first = disk.disk.contents("part-1");
    assert!(
        first.is_none(),
        "no file was removed, and this shows little"
    );
    let expected = whole(&store);
    let bytes = snapshot_of(&expected.0);
    let mut finish = |open: &mut dyn Transaction| {
        open.put_record(0, &expected.1[&0])?;
        Ok(Finish::Commit)
    };
    let imported = store.import(FORMAT, &mut &bytes[..], &mut finish);
    imported.unwrap();
    assert_eq!(whole(&store), expected);
}

#[test]
fn only_small_values_stay_in_memory_after_a_read() {
    for (bytes, reads_of_each) in [(256, 1), (257, 3)] {
        let disk = Watched::new();
        let store = disk.store(1_000_000);
        // More values than the cache has slots, and all of the same length.
        let value = |index: u64| format!("{index:0bytes$}");
        for index in 1..=200 {
            commit(&store, index, &format!("PUT {index} {}", value(index)));
        }
        store.sync().unwrap();
        let before = disk.seen.operations.load(Ordering::Relaxed);
        for index in (1..=200u64).flat_map(|it| [it; 3]) {
            let key = index.to_string();
            let read = store.reader().read(|state| state.get(key.as_bytes()));
            assert_eq!(read.unwrap().unwrap(), value(index));
        }
        let reads = disk.seen.operations.load(Ordering::Relaxed) - before;
        assert_eq!(reads, 200 * reads_of_each);
    }
}

/// A disk that turns needs 10 ms to find each value, if they are in any order.
#[test]
fn a_snapshot_reads_values_in_the_order_that_they_have_in_the_files() {
    let disk = Watched::new();
    let store = disk.store(1_000_000);
    for index in 1..=1000 {
        commit(
            &store,
            index,
            &format!("PUT key-{} {index}", index * 7 % 1000),
        );
    }
    store.sync().unwrap();
    assert_eq!(whole(&store).0.len(), 1000);
    let steps_back = disk.seen.steps_back.load(Ordering::Relaxed);
    assert!(steps_back < 10, "{steps_back}");
}

/// A disk that turns needs 10 ms to find each piece.
#[test]
fn a_start_reads_each_file_in_one_piece() {
    let disk = Watched::new();
    let store = disk.store(100_000);
    for index in 1..=10_000 {
        commit(&store, index, &format!("PUT key-{index} {index}"));
    }
    sync(&store).unwrap();
    let (expected, files) = (whole(&store), parts(&disk.disk).len() as u64);
    drop(store);
    let before = disk.seen.operations.load(Ordering::Relaxed);
    let store = disk.store(100_000);
    let operations = disk.seen.operations.load(Ordering::Relaxed) - before;
    assert!(files > 2 && operations < 10 * files, "{operations}");
    assert_eq!(whole(&store), expected);
}

//! Notices a disk that hangs. Its store answers from memory, so without this nobody would replace its copies.
//!
//! Only a read that does not end counts, and a file system that is gone. A disk that refuses writes, or some reads, still has copies
//! that others may need.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use rustix::fs::{Advice, fadvise, statvfs};

use crate::locked;

/// A disk hangs if one read takes longer.
const READ_TIME_MAX: Duration = Duration::from_secs(15);

/// The time between two reads.
const PAUSE: Duration = Duration::from_secs(2);

/// The pause after a read that was slow and has failed. A disk may need minutes for each attempt to read a bad place.
const PAUSE_AFTER_BAD_PLACE: Duration = Duration::from_secs(600);

/// Reads one small file again and again, on a thread of its own, until it is dropped.
pub struct Probe {
    /// The present read; `None` in a pause.
    read: Arc<Mutex<Option<Read>>>,
    /// When the last successful read began, and what the file had.
    text: Arc<Mutex<Option<(Instant, String)>>>,
}

struct Read {
    begun: Instant,
    /// Whether the error about this read was logged already.
    is_logged: bool,
}

impl Probe {
    /// Begins to read this file, which must be synced.
    pub fn start(file: PathBuf) -> Probe {
        let read = Arc::new(Mutex::new(None));
        let text = Arc::new(Mutex::default());
        let (shared, last_text) = (Arc::downgrade(&read), text.clone());
        std::thread::spawn(move || {
            while let Some(read) = shared.upgrade() {
                let (begun, is_logged) = (Instant::now(), false);
                *locked(&read) = Some(Read { begun, is_logged });
                let result =
                    read_from_disk(&file).map(|text| *locked(&last_text) = Some((begun, text)));
                let is_bad_place = result.is_err() && begun.elapsed() > PAUSE;
                // A mount that has lost its server fails each call at once. The keeper cannot report then, so the read stays unanswered.
                while file.parent().is_some_and(|it| statvfs(it).is_err())
                    && shared.strong_count() > 1
                {
                    std::thread::sleep(PAUSE);
                }
                *locked(&read) = None;
                std::thread::sleep(if is_bad_place {
                    PAUSE_AFTER_BAD_PLACE
                } else {
                    PAUSE
                });
            }
        });
        Probe { read, text }
    }

    /// What the file had when it was last read, if that read began after `time`.
    pub fn text_read_after(&self, time: Instant) -> Option<String> {
        let last = locked(&self.text).clone();
        last.filter(|it| it.0 > time).map(|it| it.1)
    }

    /// Whether the disk hangs now. Logs an error once for each read that hangs.
    pub fn hangs(&self) -> bool {
        let mut read = locked(&self.read);
        let Some(read) = read
            .as_mut()
            .filter(|it| it.begun.elapsed() > READ_TIME_MAX)
        else {
            return false;
        };
        if !std::mem::replace(&mut read.is_logged, true) {
            tracing::error!(
                "check this disk: it has not answered a read for {READ_TIME_MAX:?}. Until it does, this store counts as away. \
                 Stop this node, or it takes files again when the disk answers"
            );
        }
        true
    }
}

/// Asks the system to drop its copy of a file from memory, and reads the file. ZFS and btrfs may answer from caches of their own.
fn read_from_disk(path: &Path) -> io::Result<String> {
    let file = File::open(path)?;
    fadvise(&file, 0, None, Advice::DontNeed)?;
    io::read_to_string(file)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_file_system_that_fails_each_call_counts_as_hanging_until_it_is_back() {
        let data = tempfile::tempdir().unwrap();
        let folder = data.path().join("files");
        std::os::unix::fs::symlink(&folder, &folder).unwrap();
        let probe = Probe::start(folder.join("mark"));
        let wait_for = |hangs| {
            let begun = Instant::now();
            while probe.hangs() != hangs {
                assert!(begun.elapsed() < 4 * READ_TIME_MAX, "{hangs}");
                std::thread::sleep(PAUSE / 20);
            }
        };
        wait_for(true);
        std::fs::remove_file(&folder).unwrap();
        std::fs::create_dir(&folder).unwrap();
        wait_for(false);
    }
}

//! What commands share that move files: their progress, the standard streams, and names for unfinished files.

use std::io::{self, IsTerminal as _, Write as _, stderr};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use tokio::fs::File;

/// Takes the place of what a terminal was shown before; empty: clears it. Other readers need no progress.
pub fn show_progress(line: &str) {
    if stderr().is_terminal() {
        let _ = write!(stderr(), "\r{line}\x1b[K");
    }
}

/// Tells a terminal how far a long transfer is, once in a second.
pub struct Progress {
    /// 0: nobody knows how many bytes will come.
    all: u64,
    /// The bytes that were transferred. `put` lowers this when it sends a part again.
    pub done: u64,
    begun: Instant,
    /// The second, since the beginning, in which it last showed something; 0: never.
    shown_at: u64,
}

impl Progress {
    pub fn of(all: u64) -> Progress {
        Progress {
            all,
            done: 0,
            begun: Instant::now(),
            shown_at: 0,
        }
    }

    pub fn add(&mut self, piece: &[u8]) {
        self.done += piece.len() as u64;
        let time = self.begun.elapsed();
        if time.as_secs() > self.shown_at {
            self.shown_at = time.as_secs();
            show_progress(&self.line(time));
        }
    }

    /// What there is to say after so long.
    fn line(&self, time: Duration) -> String {
        if self.all == 0 {
            return format!("{} MiB", self.done >> 20);
        }
        let rate = (self.done as f64 / time.as_secs_f64()).max(1.0);
        let left = self.all.saturating_sub(self.done) as f64 / rate;
        let percent = self.done * 100 / self.all;
        let (all, rate) = (self.all >> 20, rate / f64::from(1 << 20));
        format!("{percent} % of {all} MiB, {rate:.1} MiB/s, {left:.0} s left")
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if self.shown_at > 0 {
            show_progress("");
        }
    }
}

/// Returns `stream`, which is standard input or output, if `local` is `-` or one of `names`. It is not opened by name: that would lose
/// the position in a redirected file, and fails for a socket.
pub fn standard_stream(
    stream: impl AsFd,
    names: [&str; 2],
    local: &Path,
) -> io::Result<Option<File>> {
    let is_meant = local == "-" || names.iter().any(|it| local == *it);
    let stream = is_meant.then(|| stream.as_fd().try_clone_to_owned());
    Ok(stream.transpose()?.map(|it| File::from_std(it.into())))
}

/// The name that a file has until it is whole. It is random, because several processes may write a file with the same name. A long
/// name is cut, since a disk allows only 255 bytes.
pub fn unfinished(path: &Path) -> PathBuf {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let name = &name[..name.floor_char_boundary(200)];
    path.with_file_name(format!("{name}.{:x}.unfinished", rand::random::<u32>()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_transfer_says_when_it_ends() {
        let mut progress = Progress::of(300 << 20);
        progress.done = 100 << 20;
        let line = progress.line(Duration::from_secs(10));
        assert_eq!(line, "33 % of 300 MiB, 10.0 MiB/s, 20 s left");
    }
}

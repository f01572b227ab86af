//! `defish get` and `delete`, and how far a transfer is.

use std::fs::Permissions;
use std::io::{self, IsTerminal as _, Write as _, stderr};
use std::os::fd::AsFd;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, fchown};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use axum::body::Body;
use axum::http::{HeaderMap, Method, Response, StatusCode};
use futures_util::StreamExt as _;
use raft_client::is_special_file;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::{iterator::Signals, low_level::emulate_default_handler};
use tokio::fs::{self, File};
use tokio::{io::AsyncWriteExt as _, time::timeout};

use super::remote::{Remote, SILENCE, expect, split_name};
use super::retry::retry;
use crate::checksum::{CHECKSUM_NAMES, CHECKSUM_PREFIX, Sum};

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

/// `defish get`: downloads the file `remote`, which is `BUCKET/NAME`, by S3. If `local` is a folder, the file gets its own name in it.
///
/// The bytes go to a new file beside `local`, which is synced and then renamed to `local`, or removed after a failure. But standard
/// output, a device or a pipe must not be replaced: it is written directly.
pub async fn get(s3: &Remote, remote: &str, local: &Path) -> Result<()> {
    let (bucket, key) = split_name(remote)?;
    let mut direct = standard_stream(io::stdout(), ["/dev/stdout", "/dev/fd/1"], local)?;
    let local = match Path::new(key).file_name() {
        Some(name) if local.is_dir() => &local.join(name),
        _ => local,
    };
    ensure!(
        local.is_dir() || !local.to_string_lossy().ends_with('/'),
        "{local:?} is no folder, and nothing was written: make it first"
    );
    let ask = async || {
        let request = s3.request(Method::GET, &format!("{bucket}/{key}"), "");
        let request = request.header("x-amz-checksum-mode", "ENABLED");
        expect(StatusCode::OK, s3.send(request, 0, Body::empty()).await?).await
    };
    let answer = retry(ask).await?;
    let not_written = || format!("{} was not written", local.display());
    if direct.is_none() && is_special_file(local) {
        let opened = File::options().append(true).open(local).await;
        direct = Some(opened.with_context(not_written)?);
    }
    if let Some(mut file) = direct {
        let written = write(answer, &mut file).await;
        return written.with_context(|| format!("{} did not get the whole file", local.display()));
    }
    // A link stays, and the file behind it is replaced.
    let local = &local.canonicalize().unwrap_or_else(|_| local.to_owned());
    let why = "it is a link that leads nowhere. Mount its disk, or remove the link";
    ensure!(!local.is_symlink(), "{}: {why}", not_written());
    let unfinished = unfinished(local);
    remove_at_signal(unfinished.clone())?;
    let written = replace(answer, &unfinished, local).await;
    if written.is_err() {
        let _ = fs::remove_file(&unfinished).await;
    }
    written.with_context(not_written)
}

/// Catches the signals that tell this process to end: Ctrl-C, `kill`, and a terminal that closes. Those that it was told to ignore, as
/// by `nohup`, stay ignored.
pub fn ending_signals() -> io::Result<Signals> {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let ignored = status.lines().find_map(|it| it.strip_prefix("SigIgn:\t"));
    // One bit for each signal, and the first signal has the number 1. If that is not known, `nohup` may have been used.
    let ignored = ignored.and_then(|it| u128::from_str_radix(it, 16).ok());
    let is_heeded = |it: &i32| ignored.map_or(*it != SIGHUP, |bits| bits >> (it - 1) & 1 == 0);
    Signals::new([SIGHUP, SIGINT, SIGTERM].into_iter().filter(is_heeded))
}

/// Removes a file when the process is told to end. The signal still ends the process: only then does Ctrl-C stop a loop of the shell.
fn remove_at_signal(file: PathBuf) -> io::Result<()> {
    let mut signals = ending_signals()?;
    std::thread::spawn(move || {
        for signal in &mut signals {
            let _ = std::fs::remove_file(&file);
            let _ = emulate_default_handler(signal);
        }
    });
    Ok(())
}

/// The name that a file has until it is whole. It is random, because several processes may write a file with the same name. A long
/// name is cut, since a disk allows only 255 bytes.
pub fn unfinished(path: &Path) -> PathBuf {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let name = &name[..name.floor_char_boundary(200)];
    path.with_file_name(format!("{name}.{:x}.unfinished", rand::random::<u32>()))
}

/// Writes the body of an answer to the new file `unfinished`, which then gets the name, owner and permissions of `local`.
async fn replace(answer: Response<Body>, unfinished: &Path, local: &Path) -> Result<()> {
    let old = local.metadata().ok();
    let mode = old.as_ref().map_or(0o666, |it| it.mode() & 0o777);
    let mut options = File::options();
    let mut file = options
        .write(true)
        .create_new(true)
        .mode(mode)
        .open(unfinished)
        .await?;
    if let Some(old) = old {
        // The umask may have taken permissions away. Only root can give a file to another user, and some disks have no users.
        let _ = file.set_permissions(Permissions::from_mode(mode)).await;
        let _ = fchown(&file, None, Some(old.gid()));
        let _ = fchown(&file, Some(old.uid()), None);
    }
    write(answer, &mut file).await?;
    file.sync_all().await?;
    Ok(std::fs::rename(unfinished, local)?)
}

/// What to compute from the bytes of a download, and what must come out. `None`: the file has come in parts, and has no checksum of
/// all its bytes.
fn promised_checksum(headers: &HeaderMap) -> Option<(Sum, String)> {
    let sums = CHECKSUM_NAMES.map(|name| (format!("{CHECKSUM_PREFIX}{name}"), Sum::new(name)));
    let etag = ("etag".to_owned(), Sum::ETag(Default::default()));
    sums.into_iter().chain([etag]).find_map(|(header, sum)| {
        let promised = headers.get(header)?.to_str().ok()?;
        // A longer one ends with the number of parts, and is a checksum of their checksums.
        (promised.len() == sum.text().len()).then(|| (sum, promised.to_owned()))
    })
}

/// Writes the body of an answer to a file, and verifies its checksum.
async fn write(answer: Response<Body>, file: &mut File) -> Result<()> {
    let size = answer.headers().get("content-length");
    let size = size.and_then(|it| it.to_str().ok()?.parse().ok());
    let mut progress = Progress::of(size.unwrap_or(0));
    let mut checksum = promised_checksum(answer.headers());
    let mut body = answer.into_body().into_data_stream();
    let broke_off = "the download broke off, and the node's log may say why. If it happens again, the file may be damaged \
        (see \"Damaged files\" in the guide of DeFiSh)";
    while let Some(piece) = timeout(SILENCE, body.next()).await.context(broke_off)? {
        let piece = piece
            .map_err(|it| anyhow::Error::from_boxed(it.into_inner()))
            .context(broke_off)?;
        progress.add(&piece);
        checksum.iter_mut().for_each(|(sum, _)| sum.add(&piece));
        file.write_all(&piece).await?;
    }
    ensure!(
        checksum.is_none_or(|(sum, promised)| sum.text() == promised),
        "the bytes were damaged on their way, and have another checksum: try again, or try another node"
    );
    // Only this reports a failure of the last write.
    Ok(file.flush().await?)
}

/// Removes a file.
pub async fn delete(s3: &Remote, remote: &str) -> Result<()> {
    let (bucket, key) = split_name(remote)?;
    let path = format!("{bucket}/{key}");
    let ask = || s3.ask(Method::DELETE, &path, "");
    retry(async || expect(StatusCode::NO_CONTENT, ask().await?).await.map(drop)).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_checksum_of_all_bytes_is_verified() -> Result<()> {
        for (header, value, is_right) in [
            ("etag", "\"25f9e794323b453885f5181f1b624d0b\"", Some(true)),
            ("etag", "\"00000000000000000000000000000000\"", Some(false)),
            ("etag", "\"25f9e794323b453885f5181f1b624d0b-2\"", None),
            ("x-amz-checksum-crc64nvme", "rosUhgp5mIg=", Some(true)),
            ("x-amz-checksum-crc32", "y/Q5Jg==-2", None),
        ] {
            let headers = HeaderMap::from_iter([(header.parse()?, value.parse()?)]);
            let found = promised_checksum(&headers).map(|(mut sum, promised)| {
                sum.add(b"123456789");
                sum.text() == promised
            });
            assert_eq!(found, is_right, "{value}");
        }
        Ok(())
    }

    #[test]
    fn a_long_transfer_says_when_it_ends() {
        let mut progress = Progress::of(300 << 20);
        progress.done = 100 << 20;
        let line = progress.line(Duration::from_secs(10));
        assert_eq!(line, "33 % of 300 MiB, 10.0 MiB/s, 20 s left");
    }
}

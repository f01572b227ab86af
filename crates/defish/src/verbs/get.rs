//! `defish get`: downloads a file, and goes on where it was if the connection breaks.

use std::fs::Permissions;
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, fchown};
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use axum::body::{Body, BodyDataStream};
use axum::http::{HeaderMap, Method, Response, StatusCode};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use futures_util::StreamExt as _;
use raft_client::is_special_file;
use raft_client::signals::remove_at_signal;
use rustix::fs::{XattrFlags, fremovexattr, fsetxattr, getxattr};
use tokio::fs::{self, File};
use tokio::{io::AsyncWriteExt as _, time::timeout};

use super::remote::{Remote, SILENCE, expect, split_name};
use super::retry::{retry, retry_idempotent};
use super::transfer::{Progress, show_progress, standard_stream, unfinished};
use crate::checksum::{CHECKSUM_PREFIX, Sum, checksum_names};

/// The limit of Linux.
const ACCESS_LIST_BYTES_MAX: usize = 64 << 10;

/// An ETag of another length is no MD5: a proxy may have made it.
const MD5_BYTES: usize = 16;

/// A download whose first answer has come.
struct Download<'a> {
    s3: &'a Remote,
    /// `BUCKET/NAME`
    path: &'a str,
    answer: Response<Body>,
}

/// Downloads the file `remote`, which is `BUCKET/NAME`, by S3. If `local` is a folder, the file gets its own name in it.
///
/// The bytes go to a new file beside `local`, which is synced and then renamed to `local`, or removed after a failure. But standard
/// output, a device or a pipe must not be replaced: it is written directly.
pub async fn run(s3: &Remote, remote: &str, local: &Path) -> Result<()> {
    let (bucket, key) = split_name(remote)?;
    let mut direct = standard_stream(io::stdout(), ["/dev/stdout", "/dev/fd/1"], local)?;
    // Some clients mark a folder with an empty file whose name ends with a slash. A real file with such a name can go to a pipe.
    ensure!(
        !key.ends_with('/') || direct.is_some(),
        "{remote:?} is a folder, and nothing was written: use `aws s3 cp --recursive`"
    );
    let local = match Path::new(key).file_name() {
        Some(name) if local.is_dir() => &local.join(name),
        _ => local,
    };
    ensure!(
        !local.is_dir(),
        "{local:?} is a folder, and nothing was written: give the name of a file"
    );
    ensure!(
        !local.to_string_lossy().ends_with('/'),
        "{local:?} is no folder, and nothing was written: make it first"
    );
    let path = &format!("{bucket}/{key}");
    let ask = async || {
        let request = s3.request(Method::GET, path, "");
        let request = request.header("x-amz-checksum-mode", "ENABLED");
        expect(StatusCode::OK, s3.send(request, 0, Body::empty()).await?).await
    };
    let answer = retry(ask).await?;
    let download = Download { s3, path, answer };
    let not_written = || format!("{} was not written", local.display());
    if direct.is_none() && is_special_file(local) {
        let opened = File::options().append(true).open(local).await;
        direct = Some(opened.with_context(not_written)?);
    }
    if let Some(mut file) = direct {
        let written = write(download, &mut file).await;
        return written.with_context(|| format!("{local:?} did not get the whole file"));
    }
    // A link stays, and the file behind it is replaced.
    let local = &local.canonicalize().unwrap_or_else(|_| local.to_owned());
    let why = "it is a link that leads nowhere. Mount its disk, or remove the link";
    ensure!(!local.is_symlink(), "{}: {why}", not_written());
    let unfinished = unfinished(local);
    remove_at_signal(unfinished.clone())?;
    let written = replace(download, &unfinished, local).await;
    if written.is_err() {
        let _ = fs::remove_file(&unfinished).await;
    }
    written.with_context(not_written)
}

/// Writes a download to the new file `unfinished`, which then gets the name, owner and permissions of `local`.
async fn replace(download: Download<'_>, unfinished: &Path, local: &Path) -> Result<()> {
    let old = local.metadata().ok();
    let mode = old
        .as_ref()
        .map_or(0o666, |it| mode_for_other_group(it.mode()));
    let mut options = File::options();
    options.write(true).create_new(true).mode(mode);
    let mut file = options.open(unfinished).await?;
    if let Some(old) = old {
        let (group, old_mode) = (old.gid(), old.mode() & 0o777);
        // Only root can give a file to any user or group, and some disks have no users.
        let _ = fchown(&file, None, Some(group));
        let keeps_group = file.metadata().await?.gid() == group;
        let mode = if keeps_group { old_mode } else { mode };
        if mode != old_mode {
            output::complain(format_args!(
                "{local:?} cannot keep its group {group}, so it gets the mode {mode:o} instead of {old_mode:o}"
            ));
        }
        copy_access_list(local, &file, keeps_group)
            .context("its access control list cannot be copied: download to another name")?;
        // The umask may have taken permissions away.
        let _ = file.set_permissions(Permissions::from_mode(mode)).await;
        let _ = fchown(&file, Some(old.uid()), None);
    }
    write(download, &mut file).await?;
    file.sync_all().await?;
    std::fs::rename(unfinished, local)?;
    // Makes the new name durable where that is possible: the user may not be allowed to read the folder, and some file systems
    // cannot sync one.
    if let Ok(folder) = File::open(local.with_file_name(".")).await
        && let Err(error) = folder.sync_all().await
        && error.kind() != io::ErrorKind::InvalidInput
    {
        output::complain(format_args!(
            "{local:?} is written, but a power cut can undo that: {error}"
        ));
    }
    Ok(())
}

/// Gives `new` the access control list of `old`, or none. If a file has one, the group bits of its mode are the limit for the list's
/// entries, and may allow more than its group may do.
fn copy_access_list(old: &Path, new: &File, keeps_group: bool) -> io::Result<()> {
    let (name, mut list) = ("system.posix_acl_access", vec![0; ACCESS_LIST_BYTES_MAX]);
    match getxattr(old, name, &mut list) {
        Ok(length) if keeps_group => fsetxattr(new, name, &list[..length], XattrFlags::empty())?,
        found => {
            if found.is_ok() {
                output::complain(format_args!("{old:?} loses its access control list"));
            }
            // The folder may have given it one.
            let _ = fremovexattr(new, name);
        }
    }
    Ok(())
}

/// The permissions of a file whose group changes: the new group gets no more than everybody had.
fn mode_for_other_group(mode: u32) -> u32 {
    let everybody = mode & 0o007;
    mode & (0o707 | (everybody << 3))
}

/// What to compute from the bytes of a download, and what must come out. `None`: the file has come in parts, and has no checksum of
/// all its bytes.
fn promised_checksum(headers: &HeaderMap) -> Option<(Sum, String)> {
    let header = |name: &str| headers.get(name)?.to_str().ok();
    // A checksum or an ETag that ends with a hyphen and the number of parts is made of the checksums of these parts.
    let promised =
        |name| header(&format!("{CHECKSUM_PREFIX}{name}")).filter(|it| !it.contains('-'));
    let found = checksum_names().find_map(|name| Some((Sum::new(name)?, promised(name)?.into())));
    found.or_else(|| {
        let md5 = hex_simd::decode_to_vec(header("etag")?.strip_circumfix('"', '"')?).ok()?;
        Sum::new("md5").zip((md5.len() == MD5_BYTES).then(|| BASE64_STANDARD.encode(md5)))
    })
}

/// Writes a download to a file, and verifies its checksum.
async fn write(Download { s3, path, answer }: Download<'_>, file: &mut File) -> Result<()> {
    let (head, body) = answer.into_parts();
    let header = |name| head.headers.get(name).and_then(|it| it.to_str().ok());
    let size = header("content-length").and_then(|it| it.parse().ok());
    let mut progress = Progress::of(size.unwrap_or(0));
    let mut checksum = promised_checksum(&head.headers);
    let (mut body, mut broke_at) = (body.into_data_stream(), None);
    let broke_off = "the download broke off, and the node's log may say why. If it happens again, the file may be damaged \
        (see \"Damaged files\" in crates/defish/RESCUE.md)";
    while let Some(piece) = timeout(SILENCE, body.next()).await.context(broke_off)? {
        let piece = match (piece, header("etag")) {
            (Ok(piece), _) => piece,
            // Ask for the rest, unless the last request for it has brought no byte.
            (Err(_), Some(etag)) if broke_at.replace(progress.done) != Some(progress.done) => {
                body = rest_of_file(s3, path, etag, progress.done).await?;
                continue;
            }
            (Err(error), _) => {
                return Err(anyhow::Error::from_boxed(error.into_inner()).context(broke_off));
            }
        };
        progress.add(&piece);
        checksum.iter_mut().for_each(|(sum, _)| sum.add(&piece));
        file.write_all(&piece).await?;
    }
    ensure!(size.is_none_or(|it| it == progress.done), "{broke_off}");
    ensure!(
        checksum.is_none_or(|(sum, promised)| sum.into_text() == promised),
        "the bytes were damaged on their way, and have another checksum: try again, or try another node"
    );
    // Only this reports a failure of the last write.
    Ok(file.flush().await?)
}

/// Asks for the bytes of a file from the offset `from` on. The `etag` makes sure that they are not those of a newer file.
async fn rest_of_file(s3: &Remote, path: &str, etag: &str, from: u64) -> Result<BodyDataStream> {
    show_progress("");
    output::complain(format_args!(
        "the connection broke after {from} bytes: asking for the rest"
    ));
    let ask = async || {
        let request = s3.request(Method::GET, path, "").header("if-match", etag);
        let request = request.header("range", format!("bytes={from}-"));
        let answer = s3.send(request, 0, Body::empty()).await?;
        let is_replaced = answer.status() == StatusCode::PRECONDITION_FAILED;
        ensure!(!is_replaced, "somebody has replaced the file: try again");
        expect(StatusCode::PARTIAL_CONTENT, answer).await
    };
    let answer = retry_idempotent(ask)
        .await
        .context("the download broke off")?;
    // A cache in front of the node may answer with other bytes, and not every file has a checksum that would show it.
    let header = |name| answer.headers().get(name).and_then(|it| it.to_str().ok());
    let begins_right =
        header("content-range").is_some_and(|it| it.starts_with(&format!("bytes {from}-")));
    ensure!(
        begins_right && header("etag") == Some(etag),
        "the download broke off. The request for the rest got the wrong bytes, perhaps from a cache: try again"
    );
    Ok(answer.into_body().into_data_stream())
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
                sum.into_text() == promised
            });
            assert_eq!(found, is_right, "{value}");
        }
        Ok(())
    }

    #[test]
    fn another_group_gains_no_access() {
        let modes = [0o640, 0o664, 0o604, 0o4755].map(mode_for_other_group);
        assert_eq!(modes, [0o600, 0o644, 0o604, 0o755]);
    }
}

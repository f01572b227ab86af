//! `defish put`: sends a file by one request, or in parts if it is large.

use std::io::{ErrorKind::UnexpectedEof, SeekFrom};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use axum::body::Body;
use axum::http::{Method, Response, StatusCode, request::Builder};
use bytes::Bytes;
use defish_core::limits::{FILE_BYTES, LEAST_PART_BYTES, PART_BYTES, PARTS};
use futures_util::{FutureExt as _, StreamExt as _, stream};
use raft_client::signals::{emulate_default_handler, ending_signals};
use tokio::io::{AsyncReadExt as _, AsyncSeekExt as _};
use tokio::{fs::File, time::timeout};
use wire::task::spawn_blocking;

use super::remote::{
    self, ConditionFailed, Remote, bare_name, element, expect, read_xml, split_name,
};
use super::retry::{Temporary, retry, retry_idempotent};
use super::transfer::{Progress, standard_stream};
use crate::locked;

/// How much of a file is read and sent at once.
const PIECE_BYTES: u64 = 256 << 10;

/// A part of what comes through a pipe. It is in memory, because a request begins with its length.
const PIPE_PART_BYTES: u64 = 64 << 20;

/// How long the node may take to drop the parts of an upload that has failed.
const ABORT_DEADLINE: Duration = Duration::from_secs(15);

/// This is only a warning, because people also send logs that grow.
const FILE_CHANGED: &str = "the local file has changed while it was sent. Unless it has only grown, send it again: the stored file may \
    mix old and new bytes";

#[derive(Debug, clap::Args)]
pub struct Put {
    /// The file on this machine; - or /dev/stdin reads standard input
    local: PathBuf,
    /// Its bucket, which is made if it is missing, and its name there; after a slash at the end comes the local name
    remote: String,
    /// Only if there is no such file: of several callers one succeeds
    #[arg(long)]
    new: bool,
    /// Send what is larger than this in parts of this size [default: 5120, and 64 for a pipe]
    #[arg(long, value_name = "MIB")]
    #[arg(value_parser = clap::value_parser!(u64).range(LEAST_PART_BYTES >> 20..=PART_BYTES >> 20))]
    part_size: Option<u64>,
    #[command(flatten)]
    s3: remote::Options,
}

/// The name of a local file, without its folder. A pipe such as `-` or `/dev/fd/63` has none.
fn own_name(local: &Path) -> Option<&str> {
    let pipes = ["-", "/dev/stdin", "/dev/fd", "/proc/self/fd"];
    let is_pipe = pipes.iter().any(|it| local.starts_with(it));
    local.file_name()?.to_str().filter(|_| !is_pipe)
}

impl Put {
    /// Uploads the file. If `remote` ends with a slash, the name of the local file is appended.
    pub async fn run(self) -> Result<()> {
        let advice = "use `aws s3 cp --recursive`, or send the output of `tar`";
        ensure!(
            !self.local.is_dir(),
            "{:?} is a folder, and nothing was stored: {advice}",
            self.local
        );
        match self.upload().await {
            Err(error) if error.is::<ConditionFailed>() => {
                Err(error.context("the name exists already, and --new replaces no file"))
            }
            result => result,
        }
    }

    async fn upload(&self) -> Result<()> {
        let s3 = &self.s3.clone().open()?;
        let mut remote = self.remote.clone();
        // People write `photos/.` for a folder, as they do with `cp`.
        if remote.ends_with("/.") {
            remote.pop();
        }
        if remote.ends_with('/') {
            let problem = "has no name in UTF-8 that the stored file could get";
            let advice = || format!("{:?} {problem}: write a name after {remote}", self.local);
            let name = own_name(&self.local).with_context(advice)?;
            remote += name;
        }
        let ((bucket, _), path) = (split_name(&remote)?, bare_name(&remote).to_owned());
        let unreadable = || format!("cannot read {}", self.local.display());
        let source = Source::open(&self.local, self.part_size).await;
        let mut source = source.with_context(unreadable)?;
        source.next_part().await.with_context(unreadable)?;
        if source.has_ended {
            let put = async || {
                make_missing_bucket(s3, bucket).await?;
                let request = self.with_condition(s3.request(Method::PUT, &path, ""));
                source.send_part(s3, request).await.map(drop)
            };
            return retry(put).await;
        }
        let begin = async || {
            make_missing_bucket(s3, bucket).await?;
            let answer = s3.ask(Method::POST, &path, "uploads=").await?;
            expect(StatusCode::OK, answer).await
        };
        let begun = retry(begin).await?;
        let mut signals = ending_signals()?;
        let mut interruption = spawn_blocking(move || signals.forever().next()).fuse();
        let begun = read_xml(begun).await;
        let id = element(&begun, "UploadId").context("no upload has begun: try again")?;
        let upload = format!("uploadId={id}");
        let (error, signal) = tokio::select! {
            sent = self.send_parts(s3, &path, &upload, source) => match sent {
                Ok(()) => return Ok(()),
                Err(error) => (error, None),
            },
            signal = &mut interruption => (anyhow!("interrupted"), signal?),
        };
        // This changes nothing if the upload has become a file after all.
        let aborted = timeout(ABORT_DEADLINE, s3.ask(Method::DELETE, &path, &upload)).await;
        let error = error.context(match aborted {
            Ok(Ok(it)) if it.status().is_success() => "nothing was stored",
            _ => "the upload failed: `defish ls` says whether the file is there. Parts that are left end in seven days",
        });
        // The signal still ends the process: only then does Ctrl-C stop the script that has called it. It may have come just now.
        if let Some(signal) = signal.or_else(|| interruption.now_or_never()?.ok()?) {
            output::complain(format_args!("{error:#}"));
            output::flush();
            emulate_default_handler(signal)?;
        }
        Err(error)
    }

    /// Sends the present part of `source` and all that follow it, and then makes a file of them. `upload` is the parameter that
    /// names the upload.
    async fn send_parts(
        &self,
        s3: &Remote,
        path: &str,
        upload: &str,
        mut source: Source,
    ) -> Result<()> {
        let mut list = String::new();
        for number in 1.. {
            ensure!(
                number <= PARTS,
                "a file has at most {PARTS} parts: raise --part-size"
            );
            let query = format!("partNumber={number}&{upload}");
            let request = || s3.request(Method::PUT, path, &query);
            let answer = retry_idempotent(async || source.send_part(s3, request()).await).await?;
            let etag = answer.headers().get("etag").context("a part got no ETag")?;
            let etag = etag.to_str()?;
            list += &format!("<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>");
            if source.has_ended {
                break;
            }
            source.next_part().await?;
            // A pipe may end exactly behind a part.
            if source.part.is_empty() {
                break;
            }
        }
        let list = format!("<CompleteMultipartUpload>{list}</CompleteMultipartUpload>");
        // The log keeps its answer to this request for a day, so a second attempt does not find its own file in the way.
        let complete = async || {
            let request = self.with_condition(s3.request(Method::POST, path, upload));
            let answer = s3.send(request, list.len() as u64, list.clone().into());
            expect(StatusCode::OK, answer.await?).await.map(drop)
        };
        retry_idempotent(complete).await
    }

    /// Adds the condition of `--new` to the request that gives the file its name.
    fn with_condition(&self, request: Builder) -> Builder {
        match self.new {
            true => request.header("if-none-match", "*"),
            false => request,
        }
    }
}

/// Makes the bucket if it is missing. `put` calls this before it sends the file, so that it sends no large body in vain.
async fn make_missing_bucket(s3: &Remote, bucket: &str) -> Result<()> {
    let status = s3.ask(Method::HEAD, bucket, "").await?.status();
    // The answer to HEAD has no message.
    if status == StatusCode::SERVICE_UNAVAILABLE {
        let sentence = "the node is busy, or the log does not answer. Nothing was changed: try again. raft-client status shows the nodes";
        bail!(Temporary::Unavailable(sentence.to_owned()));
    }
    if status == StatusCode::NOT_FOUND {
        let made = expect(StatusCode::OK, s3.ask(Method::PUT, bucket, "").await?).await;
        made.with_context(|| format!("the bucket {bucket:?} could not be made"))?;
        // The name may have been mistyped, or meant as a local folder.
        output::complain(format_args!("made the new bucket {bucket:?}"));
    }
    Ok(())
}

/// Reads the piece of `file` that begins at `from`, and ends at `end` at the latest. It does not use the position in the file, because
/// an attempt that has failed may still be reading.
fn read_piece(file: &std::fs::File, from: u64, end: u64) -> Result<Vec<u8>> {
    let mut piece = vec![0; PIECE_BYTES.min(end - from) as usize];
    match file.read_exact_at(&mut piece, from) {
        Err(error) if error.kind() == UnexpectedEof => bail!("it is shorter than its size said"),
        read => Ok(read.map(|()| piece)?),
    }
}

/// The local file, which is read part by part.
struct Source {
    file: File,
    /// When the file was last changed before it was opened.
    modified: SystemTime,
    part_bytes: u64,
    /// The bytes that are in no part yet. `None`: the system does not know the size, as with a pipe.
    left: Option<u64>,
    /// The present part, counted from the first byte that is sent.
    part: Range<u64>,
    /// The offset in the file at which `part` ends. It is above `part.end` if somebody has read the beginning of standard input.
    position: u64,
    /// The bytes of `part`, if they come from a pipe.
    piped: Bytes,
    /// It is certain that no further part has bytes.
    has_ended: bool,
    progress: Arc<Mutex<Progress>>,
}

impl Source {
    async fn open(local: &Path, part_mib: Option<u64>) -> Result<Source> {
        let mut file = match standard_stream(std::io::stdin(), ["/dev/stdin", "/dev/fd/0"], local)?
        {
            Some(input) => input,
            None => File::open(local).await?,
        };
        let (about, skipped) = (file.metadata().await?, file.stream_position().await);
        // The files in /proc have the size 0, whatever is in them.
        let left = skipped.ok().and_then(|it| about.len().checked_sub(it));
        let left = left.filter(|left| about.is_file() && *left > 0);
        let size = left.unwrap_or(0);
        ensure!(
            size <= FILE_BYTES,
            "a file has at most 5 TiB. Nothing was stored"
        );
        let usual = left.map_or(PIPE_PART_BYTES, |_| PART_BYTES);
        let wanted = part_mib.map_or(usual, |mib| mib << 20);
        Ok(Source {
            file,
            modified: about.modified()?,
            part_bytes: wanted.max(size.div_ceil(PARTS.into())),
            left,
            part: 0..0,
            position: 0,
            piped: Bytes::new(),
            has_ended: false,
            progress: Arc::new(Mutex::new(Progress::of(size))),
        })
    }

    /// Goes on to the next part, which is empty at the end.
    async fn next_part(&mut self) -> Result<()> {
        let length = if let Some(left) = &mut self.left {
            let length = self.part_bytes.min(*left);
            *left -= length;
            self.has_ended = *left == 0;
            self.position = self.file.seek(SeekFrom::Current(length as i64)).await?;
            length
        } else {
            // Free the memory of the last part first.
            self.piped = Bytes::new();
            let mut bytes = Vec::new();
            let reserved = bytes.try_reserve_exact(self.part_bytes as usize);
            reserved.context("one part does not fit into memory: lower --part-size")?;
            let mut part = (&mut self.file).take(self.part_bytes);
            let length = part.read_to_end(&mut bytes).await? as u64;
            self.has_ended = length < self.part_bytes;
            locked(&self.progress).add(&bytes);
            self.piped = bytes.into();
            length
        };
        self.part = self.part.end..self.part.end + length;
        Ok(())
    }

    /// Sends the present part as the body of `request`. This can be done more than once.
    async fn send_part(&self, s3: &Remote, request: Builder) -> Result<Response<Body>> {
        let length = self.part.end - self.part.start;
        let body = match self.left {
            Some(_) => self.read_part(length).await?,
            None => in_pieces(self.piped.clone()),
        };
        let answer = expect(StatusCode::OK, s3.upload(request, length, body).await?).await?;
        if self.left == Some(0)
            && let Ok(about) = self.file.metadata().await
            && about.modified().is_ok_and(|it| it != self.modified)
        {
            output::complain(FILE_CHANGED);
        }
        Ok(answer)
    }

    /// A body that reads the present part, of this `length`, from the file.
    async fn read_part(&self, length: u64) -> Result<Body> {
        let file = Arc::new(self.file.try_clone().await?.into_std().await);
        let (end, progress) = (self.position, self.progress.clone());
        locked(&progress).done = self.part.start;
        let offsets = stream::iter((end - length..end).step_by(PIECE_BYTES as usize));
        Ok(Body::from_stream(offsets.then(move |from| {
            let (file, progress) = (file.clone(), progress.clone());
            async move {
                let piece = spawn_blocking(move || read_piece(&file, from, end)).await?;
                piece.inspect(|piece| locked(&progress).add(piece))
            }
        })))
    }
}

/// A body with these bytes. The deadline of an upload begins anew with each piece, so one large piece would miss it on a slow link.
fn in_pieces(bytes: Bytes) -> Body {
    let offsets = (0..bytes.len()).step_by(PIECE_BYTES as usize);
    let piece = move |from| bytes.slice(from..bytes.len().min(from + PIECE_BYTES as usize));
    Body::from_stream(stream::iter(offsets).map(piece).map(anyhow::Ok))
}

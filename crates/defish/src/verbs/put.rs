//! `defish put`: sends a file by one request, or in parts if it is large.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use axum::body::Body;
use axum::http::{Method, StatusCode, request::Builder};
use defish_core::limits::{FILE_BYTES, LEAST_PART_BYTES, PART_BYTES, PARTS};
use futures_util::{TryStreamExt as _, stream};
use tokio::io::{AsyncReadExt as _, AsyncSeekExt as _, Take};
use tokio::{fs::File, time::timeout};
use wire::task::spawn_blocking;

use super::remote::{self, Remote, bare_name, element, expect, read_xml, split_name};
use super::transfer::{Progress, ending_signals, standard_stream};
use crate::locked;

/// How much of a file is read at once.
const PIECE_BYTES: usize = 256 << 10;

/// A part of what comes through a pipe. It is in memory, because a request begins with its length.
const PIPE_PART_BYTES: u64 = 64 << 20;

/// How long the node may take to drop the parts of an upload that has failed.
const ABORT_DEADLINE: Duration = Duration::from_secs(15);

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

impl Put {
    /// Uploads the file. If `remote` ends with a slash, the name of the local file is appended.
    pub async fn run(self) -> Result<()> {
        let s3 = &self.s3.clone().open()?;
        let mut path = bare_name(&self.remote).to_owned();
        if path.ends_with('/') {
            ensure!(self.local != Path::new("-"), "write a name after {path}");
            path += &self.local.file_name().unwrap_or_default().to_string_lossy();
        }
        let (bucket, _) = split_name(&path)?;
        let unreadable = || format!("cannot read {}", self.local.display());
        let source = Source::open(&self.local, self.part_size).await;
        let mut source = source.with_context(unreadable)?;
        let first = source.next_part().await.with_context(unreadable)?;
        make_missing_bucket(s3, bucket).await?;
        if source.has_ended {
            let request = self.with_condition(s3.request(Method::PUT, &path, ""));
            let answer = s3.upload(request, first.0, first.1).await?;
            return expect(StatusCode::OK, answer).await.map(drop);
        }
        let mut signals = ending_signals()?;
        let interruption = spawn_blocking(move || signals.forever().next());
        let begun = s3.ask(Method::POST, &path, "uploads=").await?;
        let begun = read_xml(expect(StatusCode::OK, begun).await?).await;
        let id = element(&begun, "UploadId").context("no upload has begun: try again")?;
        let upload = format!("uploadId={id}");
        let error = tokio::select! {
            sent = self.send_parts(s3, &path, &upload, first, source) => match sent {
                Ok(()) => return Ok(()),
                Err(error) => error,
            },
            _ = interruption => anyhow!("interrupted"),
        };
        // This changes nothing if the upload has become a file after all.
        let aborted = timeout(ABORT_DEADLINE, s3.ask(Method::DELETE, &path, &upload)).await;
        Err(error.context(match aborted {
            Ok(Ok(it)) if it.status().is_success() => "nothing was stored",
            _ => "the upload failed: `defish ls` says whether the file is there. Parts that are left end in seven days",
        }))
    }

    /// Sends `part` and all that follow it, and then makes a file of them. `upload` is the parameter that names the upload.
    async fn send_parts(
        &self,
        s3: &Remote,
        path: &str,
        upload: &str,
        mut part: Part,
        mut source: Source,
    ) -> Result<()> {
        let mut list = String::new();
        for number in 1.. {
            ensure!(
                number <= PARTS,
                "a file has at most {PARTS} parts: raise --part-size"
            );
            let request = s3.request(Method::PUT, path, &format!("partNumber={number}&{upload}"));
            let answer = expect(StatusCode::OK, s3.upload(request, part.0, part.1).await?).await?;
            let etag = answer.headers().get("etag").context("a part got no ETag")?;
            let etag = etag.to_str()?;
            list += &format!("<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>");
            if source.has_ended {
                break;
            }
            part = source.next_part().await?;
            // A pipe may end exactly behind a part.
            if part.0 == 0 {
                break;
            }
        }
        let list = format!("<CompleteMultipartUpload>{list}</CompleteMultipartUpload>");
        let request = self.with_condition(s3.request(Method::POST, path, upload));
        let answer = s3.send(request, list.len() as u64, list.into()).await?;
        expect(StatusCode::OK, answer).await.map(drop)
    }

    /// Adds the condition of `--new` to the request that gives the file its name.
    fn with_condition(&self, request: Builder) -> Builder {
        match self.new {
            true => request.header("if-none-match", "*"),
            false => request,
        }
    }
}

/// This comes first, because the body of a PUT cannot be sent a second time.
async fn make_missing_bucket(s3: &Remote, bucket: &str) -> Result<()> {
    if s3.ask(Method::HEAD, bucket, "").await?.status() == StatusCode::NOT_FOUND {
        let made = expect(StatusCode::OK, s3.ask(Method::PUT, bucket, "").await?).await;
        made.with_context(|| format!("the bucket {bucket:?} could not be made"))?;
    }
    Ok(())
}

/// The next piece of a part, and what is left of it. `None` at its end.
async fn read_piece(mut left: Take<File>) -> Result<Option<(Vec<u8>, Take<File>)>> {
    let mut piece = Vec::with_capacity(PIECE_BYTES);
    let has_more = left.read_buf(&mut piece).await? > 0;
    let is_short = !has_more && left.limit() > 0;
    ensure!(!is_short, "it is shorter than its size said");
    Ok(has_more.then_some((piece, left)))
}

/// The length of a part, and its bytes.
type Part = (u64, Body);

/// The local file, which is read part by part.
struct Source {
    file: File,
    part_bytes: u64,
    /// The bytes that are in no part yet. `None`: the system does not know the size, as with a pipe.
    left: Option<u64>,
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
            part_bytes: wanted.max(size.div_ceil(PARTS.into())),
            left,
            has_ended: false,
            progress: Arc::new(Mutex::new(Progress::of(size))),
        })
    }

    /// The next part; an empty one at the end. The part before must have been sent, since all share the position in the file.
    async fn next_part(&mut self) -> Result<Part> {
        let (file, progress) = (self.file.try_clone().await?, self.progress.clone());
        let Some(left) = self.left else {
            let mut bytes = Vec::with_capacity(self.part_bytes as usize);
            let length = file.take(self.part_bytes).read_to_end(&mut bytes).await? as u64;
            self.has_ended = length < self.part_bytes;
            locked(&progress).add(&bytes);
            return Ok((length, bytes.into()));
        };
        let length = left.min(self.part_bytes);
        (self.left, self.has_ended) = (Some(left - length), length == left);
        let pieces = stream::try_unfold(file.take(length), read_piece);
        let pieces = pieces.inspect_ok(move |piece| locked(&progress).add(piece));
        Ok((length, Body::from_stream(pieces)))
    }
}

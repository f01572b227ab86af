//! Keeps the chunks of an upload small.
//!
//! Clients may send a body as `aws-chunked`: chunks that each begin with a line `SIZE` or `SIZE;chunk-signature=...`, then one of size
//! 0, then trailers. The SDK for Go sends a whole file as one chunk, and the S3 library misreads a size of 4 GiB or more. It also holds
//! each signed chunk in memory until it is whole, even if the request has announced fewer bytes.

use anyhow::{Result, ensure};
use axum::body::Body;
use bytes::{Buf as _, Bytes};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};

/// The largest chunk with a signature, which cannot be cut. Clients send 64 KiB to 1 MiB.
const SIGNED_CHUNK_BYTES_MAX: u64 = 16 << 20;

/// The longest line before a chunk.
const LINE_BYTES_MAX: usize = 256;

/// What ends each line, and each chunk.
const END: Bytes = Bytes::from_static(b"\r\n");

/// The same body, but each piece of an unsigned chunk that comes from the network is a chunk of its own. It ends with an error if its
/// chunks have more bytes than the request has `announced`: a request that announces few does not wait for its turn.
pub fn cut_chunks(body: Body, announced: u64) -> Body {
    let mut cutter = Cutter {
        announced,
        ..Cutter::default()
    };
    // The first line follows no chunk.
    cutter.line.extend(END);
    let cut = body.into_data_stream().map(move |it| cutter.cut(it?));
    let cut = cut.map_ok(|pieces| stream::iter(pieces).map(anyhow::Ok));
    Body::from_stream(cut.try_flatten())
}

#[derive(Default)]
struct Cutter {
    /// What has come since the last byte of a chunk: its end, and the line before the next one.
    line: Vec<u8>,
    /// The bytes of the present chunk that have not come yet.
    left: u64,
    /// How many bytes the later chunks may have together.
    announced: u64,
    is_signed: bool,
    /// Only trailers follow.
    has_ended: bool,
}

impl Cutter {
    /// What the library gets for the next piece of the body.
    fn cut(&mut self, mut piece: Bytes) -> Result<Vec<Bytes>> {
        let mut pieces = Vec::new();
        while !piece.is_empty() && !self.has_ended {
            if self.left == 0 {
                pieces.extend(self.add_to_line(piece.get_u8())?);
                continue;
            }
            let data = piece.split_to(self.left.min(piece.len() as u64) as usize);
            self.left -= data.len() as u64;
            pieces.extend((!self.is_signed).then(|| format!("{:x}\r\n", data.len()).into()));
            pieces.push(data);
            pieces.extend((!self.is_signed || self.left == 0).then_some(END));
        }
        pieces.push(piece);
        Ok(pieces)
    }

    /// Takes a byte between two chunks. Returns the line when it is whole, if its chunk is passed on as it is.
    fn add_to_line(&mut self, byte: u8) -> Result<Option<Bytes>> {
        ensure!(self.line.len() < LINE_BYTES_MAX, "a chunk has no size");
        self.line.push(byte);
        if self.line.len() <= END.len() || byte != b'\n' {
            return Ok(None);
        }
        let line = Bytes::from(std::mem::take(&mut self.line));
        ensure!(line.starts_with(&END), "a chunk is longer than its size");
        let size = str::from_utf8(&line)?.trim().split(';').next();
        self.left = u64::from_str_radix(size.unwrap_or_default(), 16)?;
        (self.is_signed, self.has_ended) = (line.contains(&b';'), self.left == 0);
        let fits = !self.is_signed || self.left <= SIGNED_CHUNK_BYTES_MAX;
        ensure!(fits, "a signed chunk has at most 16 MiB");
        ensure!(
            self.left <= self.announced,
            "more bytes come than were announced"
        );
        self.announced -= self.left;
        Ok((self.is_signed || self.has_ended).then(|| line.slice(END.len()..)))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    /// What the library gets if `body` comes in pieces of this size.
    async fn cut(body: &str, size: usize) -> Result<String> {
        let pieces = body.as_bytes().chunks(size).map(Bytes::copy_from_slice);
        let pieces = stream::iter(Vec::from_iter(pieces.map(anyhow::Ok)));
        let cut = cut_chunks(Body::from_stream(pieces), 5 << 30);
        let cut = axum::body::to_bytes(cut, usize::MAX);
        Ok(String::from_utf8(cut.await?.into())?)
    }

    #[tokio::test]
    async fn an_unsigned_chunk_is_passed_on_while_it_comes() {
        let end = "0\r\nx-amz-checksum-crc32:AAAAAA==\r\n\r\n";
        let body = format!("a\r\n0\r\n3456789\r\n{end}");
        let expected = format!("5\r\n0\r\n34\r\n5\r\n56789\r\n{end}");
        assert_eq!(cut(&body, 8).await.unwrap(), expected);
        let five_gib = "140000000\r\nfirst";
        assert_eq!(cut(five_gib, 99).await.unwrap(), "5\r\nfirst\r\n");
    }

    #[tokio::test]
    async fn signed_chunks_stay_as_they_are() {
        let body = "3;chunk-signature=a\r\n\n;\r\r\n1;chunk-signature=b\r\nx\r\n0;chunk-signature=c\r\n\r\n";
        for size in 1..body.len() {
            assert_eq!(cut(body, size).await.unwrap(), body, "pieces of {size}");
        }
    }

    #[tokio::test]
    async fn what_is_no_chunk_or_would_fill_the_memory_is_refused() {
        let long = "1".repeat(LINE_BYTES_MAX);
        for body in [
            "1000001;chunk-signature=a\r\n",
            "1\r\nab1\r\n",
            "size\r\n",
            "1\r\na\r\n140000000\r\n",
            &long,
        ] {
            assert!(cut(body, 7).await.is_err(), "{body}");
        }
    }
}

//! Takes the bytes of a request, checks them, has them stored, and then names them in the log.

use axum::http::StatusCode;
use defish_core::limits::{INLINE_BYTES, PART_BYTES, check_name_and_headers};
use defish_core::model::{
    Condition, File, Holder, Named, Order, Path, PutFile, PutPart, UploadOf, UploadPart,
};
use futures_util::TryStreamExt as _;
use s3s::stream::upload_stream::UploadStreamError;
use s3s::{Body, S3Error, S3ErrorCode, S3Result, s3_error};
use wire::listen::BODY_STOPPED;

use super::checks::{Checks, as_header};
use super::replication::Replication;
use crate::{index::IndexError, node::Node};

/// The largest piece of a body that is read from the network at once. Each piece costs calls to the system, and wakes other tasks.
pub const PIECE_BYTES: usize = 256 << 10;

/// A body up to this size is read to its end before any store is called. Then each store gets it in one piece, with its label.
const COLLECTED_BYTES_MAX: u64 = 32 << 10;
const _: () = assert!(COLLECTED_BYTES_MAX >= INLINE_BYTES as u64);

/// A file, or a part of an upload, that a request writes.
#[derive(Default)]
pub struct Put {
    pub path: Path,
    /// The upload to which the part belongs; 0: it is a whole file.
    pub upload: u64,
    /// The number of the part in that upload.
    pub number: u32,
    /// A part has none.
    pub condition: Condition,
    /// Of a part, only size and ETag count.
    pub file: File,
}

impl Put {
    /// After the bytes of a PUT are stored, builds the Raft command (an [`Order`]) that records them in the file index: as a whole
    /// file if `upload` is 0, or else as a part of the multipart upload with that id.
    ///
    /// `checksum` is the S3 checksum for clients, or empty. `checksums` are the internal checksums of the blocks, and
    /// `holders` are the nodes that have the bytes.
    fn into_order(self, checksum: &str, checksums: Vec<u32>, holders: Vec<Holder>) -> Order {
        let (path, upload, mut file) = (self.path, self.upload, self.file);
        if upload == 0 {
            file.headers.extend(as_header(checksum));
            return Order::PutFile(PutFile {
                path,
                condition: self.condition,
                file,
                checksums,
                holders,
            });
        }
        let part = UploadPart {
            number: self.number,
            size: file.size,
            etag: file.etag,
            checksum: checksum.to_owned(),
            ..UploadPart::default()
        };
        Order::PutPart(PutPart {
            of: UploadOf { path, upload },
            part,
            checksums,
            holders,
        })
    }
}

impl Node {
    /// Writes a file, or a part of a multipart upload, in two steps: stores the bytes of `body` on several nodes, and then commits a
    /// Raft command that records them in the file index. `put` has the destination and the size; `checks` verifies the client's
    /// checksums. Returns the id, ETag and date of what was written, and its S3 checksum, like `crc32=...`, which is empty if the
    /// client wants none.
    pub async fn store(
        &self,
        mut put: Put,
        body: Body,
        checks: Checks,
    ) -> S3Result<(Named, String)> {
        check_name_and_headers(&put.path.key, &put.file).map_err(IndexError::from)?;
        // A ticket is the idempotency key of the command, and also the id of the bytes on the disks.
        let mut ticket = self.index.ticket().await?;
        let (checksum, replication) = tokio::select! {
            stored = self.store_bytes(ticket.id, &mut put, body, checks) => stored?,
            // Keeps the ticket from expiring during a long upload. This branch never completes.
            never = ticket.renew() => match never {},
        };
        let (mut block_sums, mut holders) = (Vec::new(), Vec::new());
        if let Some(replication) = replication {
            // From here on, stores keep the bytes.
            ticket.close_unless_used();
            (block_sums, holders) = replication.finish().await?;
        }
        let order = put.into_order(&checksum, block_sums, holders);
        Ok((ticket.append(order).await?, checksum))
    }

    /// Streams the body of a PUT to the disks of several nodes, as the *part* (piece of a file) `id`, and verifies its length and the
    /// client's checksums. A small whole file is not sent to the nodes: its bytes go into `put`, and so into the Raft log (`inline`).
    ///
    /// Notes the ETag in `put`. Returns the S3 checksum of the bytes, and the streams to the nodes, which the caller must finish.
    async fn store_bytes(
        &self,
        id: u64,
        put: &mut Put,
        mut body: Body,
        mut checks: Checks,
    ) -> S3Result<(String, Option<Replication>)> {
        // `upload` is the id of the multipart upload, or 0 if there is none.
        let (size, is_whole_file) = (put.file.size, put.upload == 0);
        if size > PART_BYTES {
            let sentence = "one request brings at most 5 GiB: send the file in parts";
            return Err(s3_error!(EntityTooLarge, "{sentence}"));
        }
        let mut replication = match size <= COLLECTED_BYTES_MAX {
            true => None,
            false => Some(Replication::begin(self, id, put, Vec::new()).await?),
        };
        let (mut collected, mut received) = (Vec::new(), 0);
        while let Some(piece) = body.try_next().await.map_err(body_broke_off)? {
            received += piece.len() as u64;
            if received > size {
                return Err(wrong_length(size));
            }
            checks.add(&piece);
            match &mut replication {
                Some(replication) => replication.add(piece).await?,
                None => collected.extend_from_slice(&piece),
            }
        }
        if received != size {
            return Err(wrong_length(size));
        }
        // Verify before `replication.finish()`: after a mismatch the nodes never get the end of the part, and discard it.
        let (etag, checksum) = checks.finish()?;
        put.file.etag = etag;
        if size <= INLINE_BYTES as u64 && is_whole_file {
            put.file.inline = Some(collected.into());
        } else if replication.is_none() {
            replication = Some(Replication::begin(self, id, put, collected).await?);
        }
        Ok((checksum, replication))
    }
}

fn wrong_length(size: u64) -> S3Error {
    let why = format!("{size} bytes were announced, and another number came");
    s3_error!(IncompleteBody, "{why}. Nothing was stored")
}

/// The answer when the body of a request cannot be read to its end.
pub fn body_broke_off(error: impl std::fmt::Display) -> S3Error {
    let error = error.to_string();
    // Clients try again after this code, and give up the whole upload after the others.
    if error.contains(BODY_STOPPED) {
        return s3_error!(RequestTimeout, "{BODY_STOPPED}. Try again");
    }
    if error == UploadStreamError::Sha256Mismatch.to_string() {
        let code = S3ErrorCode::Custom("XAmzContentSHA256Mismatch".into());
        let sentence = "the body does not have the signed x-amz-content-sha256. Nothing was stored";
        let mut error = S3Error::with_message(code, sentence);
        error.set_status_code(StatusCode::BAD_REQUEST);
        return error;
    }
    s3_error!(
        IncompleteBody,
        "the request broke off: {error}. Nothing was stored"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_that_has_stalled_gets_a_code_after_which_it_tries_again() {
        let stalled = body_broke_off(format!("Underlying: message: {BODY_STOPPED:?}"));
        assert_eq!(stalled.code().as_str(), "RequestTimeout");
        let malformed = body_broke_off("a chunk has no size");
        assert_eq!(malformed.code().as_str(), "IncompleteBody");
    }
}

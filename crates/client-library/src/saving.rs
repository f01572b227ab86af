//! Saves a snapshot from any node. When a transfer breaks off, it begins again at another node.

use std::time::Duration;

use raft_core::{ClusterId, Position};
use raft_disk::{SaveError, Saving, SnapshotError, SnapshotInfo, SnapshotOffer};
use tokio::time::{Instant, sleep, timeout_at};
use wire::raft::SnapshotPart;

use crate::basics::{printable, until};
use crate::client::{Client, wrong_reply_kind};
use crate::error::ClientError;
use crate::failure::CallFailure;
use crate::request::{Reply, Request, SavedParts};

/// The next part must arrive within this time, or the transfer ends. The node also waits no longer for us.
const PART_DEADLINE: Duration = Duration::from_secs(10);

/// The pause after a transfer that broke off.
const PAUSE: Duration = Duration::from_millis(100);

/// Why a transfer failed.
enum TransferError {
    /// The node or the connection has failed. Another node may do better.
    OfNode(String),
    /// The file cannot be written.
    OfFile(SaveError),
}

impl From<SaveError> for TransferError {
    fn from(error: SaveError) -> TransferError {
        match error {
            SaveError::Snapshot(
                error @ (SnapshotError::NotAsOffered(_) | SnapshotError::Incomplete { .. }),
            ) => TransferError::OfNode(error.to_string()),
            other => TransferError::OfFile(other),
        }
    }
}

impl Client {
    /// Downloads a snapshot from any node into the file of `saving`. If a transfer breaks off, starts again at another node. The
    /// snapshot contains every write that was acknowledged before this call. With `stale` it is the node's local state, which may
    /// be older.
    ///
    /// The file gets its final name only after it is complete, verified and on disk. This function blocks while it writes to the
    /// disk.
    ///
    /// # Errors
    /// [`ClientError::NoSnapshot`] when no complete snapshot arrived in time; [`ClientError::InTheWay`] and
    /// [`ClientError::Io`] when the file cannot be written. Nothing was saved then.
    pub async fn save_snapshot(
        &mut self,
        saving: &mut Saving,
        stale: bool,
    ) -> Result<SnapshotInfo, ClientError> {
        let deadline = self.deadline();
        let mut previous_failure: Option<String> = None;
        loop {
            let request = Request::SaveSnapshot { stale };
            let parts = match self.perform(&request, deadline).await {
                Ok(Reply::SaveSnapshot(parts)) => *parts,
                Ok(_) => return Err(wrong_reply_kind()),
                Err(error @ ClientError::OtherCluster(_)) => return Err(error),
                // If an earlier transfer broke off, report that: this later error may only say that the time is up.
                Err(error) => return Err(previous_failure.map_or(error, ClientError::NoSnapshot)),
            };
            let mut reason = match receive(parts, saving, deadline).await {
                Ok(info) => return Ok(info),
                // A problem of the local file: another node would not help.
                Err(TransferError::OfFile(error)) => return Err(error.into()),
                Err(TransferError::OfNode(reason)) => reason,
            };
            // `last_answered` is the node that sent the parts.
            if let Some(address) = self.last_answered.take() {
                reason = format!("the transfer from {address} was cut: {reason}");
                self.shared.connections.close(address, None);
                self.leader = None;
                self.avoid(address);
            }
            let time_left = until(deadline);
            if time_left <= PAUSE {
                // If the timeout ended this transfer, the previous failure may be why the time was too short.
                if let Some(earlier) = previous_failure.filter(|_| time_left.is_zero()) {
                    reason = format!("{reason}; before that, {earlier}");
                }
                return Err(ClientError::NoSnapshot(reason));
            }
            previous_failure = Some(reason);
            sleep(PAUSE).await;
        }
    }
}

/// Receives a whole snapshot from one node, and writes it to the file of `saving`. The parts must come in order, without gaps,
/// and in time. At the end the file is checked against what the first part has announced, and gets its final name.
async fn receive(
    parts: SavedParts,
    saving: &mut Saving,
    deadline: Instant,
) -> Result<SnapshotInfo, TransferError> {
    let SavedParts { first, mut rest } = parts;
    // The first part also describes the whole snapshot (`offer`), for example its size.
    let (offer, cluster_id) = offered(&first).map_err(TransferError::OfNode)?;
    // Discards what an earlier, failed transfer has written.
    saving.begin_again()?;
    let mut part = first;
    loop {
        let written = saving.written();
        let bytes_left = offer.file_bytes.saturating_sub(written);
        let length = part.data.len() as u64;
        if part.offset != written || length == 0 || length > bytes_left {
            let reason = "it sent an empty part, or one of another place";
            return Err(TransferError::OfNode(reason.to_owned()));
        }
        saving.append(&part.data)?;
        if length == bytes_left {
            return Ok(saving.finish(&offer, cluster_id)?);
        }
        let part_deadline = deadline.min(Instant::now() + PART_DEADLINE);
        // Waits for the next part. If none comes, `why` is the first half of the error sentence.
        let why = match timeout_at(part_deadline, rest.message()).await {
            Ok(Ok(Some(next))) => {
                part = next;
                continue;
            }
            Ok(Ok(None)) => "it ended".to_owned(),
            Ok(Err(status)) => CallFailure::from_status(&status).reason() + ",",
            Err(_) => "no more came in time,".to_owned(),
        };
        let (received, total) = (written + length, offer.file_bytes);
        let reason = format!("{why} after {received} of {total} bytes");
        return Err(TransferError::OfNode(reason));
    }
}

/// Reads what the first part announces of the whole snapshot: its last entry, size and checksum, and its cluster. The error is
/// a sentence about the node that has sent the part.
fn offered(first: &SnapshotPart) -> Result<(SnapshotOffer, ClusterId), String> {
    let Some(wire::raft::Position { index, term }) = first.position else {
        return Err("it does not say which snapshot it sends".to_owned());
    };
    let cluster_id = wire::id_from_bytes("cluster_id", &first.cluster_id);
    let cluster_id = cluster_id.map_err(|error| printable(&error.to_string()))?;
    let offer = SnapshotOffer {
        position: Position { index, term },
        file_bytes: first.file_bytes,
        checksum: first.checksum,
    };
    Ok((offer, ClusterId(cluster_id)))
}

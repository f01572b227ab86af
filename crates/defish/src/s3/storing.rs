//! Takes the bytes of a request, brings them to several stores at once while they come, and then names them in the log.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use defish_core::limits::{
    COPIES, FULL_FOR_UPLOADS, INLINE_BYTES, LEAST_COPIES, PART_BYTES, has_room,
};
use defish_core::model::{
    Condition, File, Holder, Named, Order, Path, PutFile, PutPart, Store, UploadOf, UploadPart,
};
use defish_core::placing::preferred_stores;
use futures_util::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use s3s::{Body, S3Error, S3Result, s3_error};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};
use wire::listen::BODY_STOPPED;

use super::checks::{Checks, as_header};
use crate::disk::{NotStored, WRITE_DEADLINE};
use crate::label::Label;
use crate::node::{Node, StoreState};

/// The largest piece of a body that is read from the network at once. Each piece costs calls to the system, and wakes other tasks.
pub const PIECE_BYTES: usize = 256 << 10;

/// A body up to this size is read to its end before any store is called. Then each store gets it in one piece, with its label.
const COLLECTED_BYTES_MAX: u64 = 32 << 10;
const _: () = assert!(COLLECTED_BYTES_MAX >= INLINE_BYTES as u64);

/// How many pieces may wait for one store.
const PIECES_WAITING: usize = 8;

/// A store that takes no more bytes for so long is left out. So is a silent store that has all bytes, and does not acknowledge them.
const STORE_PAUSE: Duration = Duration::from_secs(10);

/// The same for a store that is known to be silent, if the part can do without it.
const SILENT_STORE_PAUSE: Duration = Duration::from_millis(250);

/// So many parts may still be on their way to a slow store when their clients have an answer. Each needs a connection.
static LATE_COPIES: Semaphore = Semaphore::const_new(256);

/// How long a store may take to check and sync a part, once all bytes are sent.
const SYNC_DEADLINE: Duration = Duration::from_secs(60);

/// When enough stores have a part, the others have so long to be named with them, or as long as the first have taken: a part that is
/// named later costs more work.
const WAIT_FOR_EXTRA_COPIES: Duration = Duration::from_millis(20);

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

    /// Streams one copy of an uploaded *part* (piece of a file) to the *store* (a node's folder of parts) `to`: directly if it is this
    /// node's own, or else by HTTP. `pieces` brings the `size` bytes, and then a trailer with their checksums.
    ///
    /// Returns when the copy is synced, with the store's id and the incarnation number of its process (`start`). With that number, the
    /// index can ignore the acknowledgement if the store has restarted since.
    async fn send_copy(
        self,
        to: Store,
        id: u64,
        size: u64,
        mut pieces: mpsc::Receiver<Bytes>,
    ) -> anyhow::Result<Holder> {
        let pieces = stream::poll_fn(move |context| pieces.poll_recv(context));
        let (store, pieces) = (to.id, pieces.map(Ok::<_, Infallible>));
        let incarnation = if store == self.disk.id {
            let stored = self.disk.store(id, size, pieces, WRITE_DEADLINE).await;
            let stored = stored.map(|()| self.start);
            stored.map_err(|error| anyhow::anyhow!("{}: {error}", to.address))
        } else {
            let body = axum::body::Body::from_stream(pieces);
            self.peers.store(&to.address, id, size, body).await
        };
        // After a failure, reads and writes prefer other stores for a while.
        if incarnation
            .as_ref()
            .is_err_and(|it| !is_not_whole(&it.to_string()))
        {
            self.note_failure(store);
        }
        incarnation.map(|start| Holder { store, start })
    }
}

/// Whether this error of a store says that the part was incomplete. A healthy store says so if the gateway has ended the stream early.
fn is_not_whole(error: &str) -> bool {
    error.contains(&NotStored::NotWhole.to_string())
}

/// A part on its way to several stores. If this is dropped before [`Replication::finish`], no store keeps it.
struct Replication {
    node: Node,
    /// Of the bytes until now.
    label: Label,
    /// All bytes of a small part, which are sent together with the label. Empty if they come by [`Replication::add`].
    collected: Vec<u8>,
    /// It is stored when so many stores have it.
    needed: usize,
    /// The stores that still take pieces, by their ids.
    senders: Vec<(u64, mpsc::Sender<Bytes>)>,
    /// The answer of each store, with its id.
    answers: JoinSet<(u64, anyhow::Result<Holder>)>,
}

impl Replication {
    /// Begins to replicate the uploaded *part* (piece of a file) `id`: chooses up to `COPIES` *stores* (one folder of parts on each
    /// node), and starts a task for each that streams the bytes to it. Full stores are left out. The others are ordered by their
    /// [`StoreState`], and then by consistent hashing.
    async fn begin(node: &Node, id: u64, put: &Put, collected: Vec<u8>) -> S3Result<Replication> {
        let stores = node.index.stores().await?;
        // How many copies must succeed. With a single store, try one copy: the index decides later whether this cluster allows that.
        let needed = stores.len().clamp(1, LEAST_COPIES);
        let mut chosen = Vec::from_iter(stores.iter().filter(|it| !it.leaving));
        let listed = chosen.len();
        chosen.retain(|it| it.start >= node.first_start);
        if chosen.len() < needed.min(listed) {
            let sentence = "too few nodes have started since the restore or recovery. Nothing was stored: start the others, or add a node";
            return Err(s3_error!(ServiceUnavailable, "{sentence}"));
        }
        chosen.retain(|it| has_room(it.bytes, it.free, FULL_FOR_UPLOADS));
        let mut by_state = BTreeMap::<StoreState, Vec<&Store>>::new();
        for store in chosen {
            by_state
                .entry(node.state_of(store.id))
                .or_default()
                .push(store);
        }
        let ordered = by_state
            .into_values()
            .flat_map(|it| preferred_stores(id, it));
        let chosen = Vec::from_iter(ordered);
        if chosen.len() < needed {
            return Err(s3_error!(
                ServiceUnavailable,
                "too few nodes have a disk that works, and is less than {FULL_FOR_UPLOADS} % full: the cluster has {}, and a file needs \
                 {needed}. Nothing was stored: `defish status` says what to do",
                chosen.len()
            ));
        }
        let (mut senders, mut answers) = (Vec::new(), JoinSet::new());
        for store in chosen.into_iter().take(COPIES) {
            let (sender, pieces) = mpsc::channel(PIECES_WAITING);
            senders.push((store.id, sender));
            let (node, store, store_id) = (node.clone(), store.clone(), store.id);
            let copy = node.send_copy(store, id, put.file.size, pieces);
            answers.spawn(copy.map(move |answer| (store_id, answer)));
        }
        // The label is a trailer after the bytes on each disk. It names their file, so that files can be rescued without the index.
        let label = Label {
            bucket: put.path.bucket.clone(),
            key: put.path.key.clone(),
            upload: put.upload,
            number: put.number,
            ..Label::default()
        };
        Ok(Replication {
            node: node.clone(),
            label,
            collected,
            needed,
            senders,
            answers,
        })
    }

    /// Sends the next bytes of the part.
    async fn add(&mut self, piece: Bytes) -> S3Result<()> {
        self.label.add(&piece);
        self.send(piece).await
    }

    /// Sends a piece to each store, and leaves out those that have failed or take no more. It is an error if too few are left.
    async fn send(&mut self, piece: Bytes) -> S3Result<()> {
        let mut next = 0;
        while let Some((store, sender)) = self.senders.get(next) {
            let is_silent = self.node.state_of(*store) == StoreState::Silent;
            let is_spare = self.senders.len() > self.needed && is_silent;
            let pause = if is_spare {
                SILENT_STORE_PAUSE
            } else {
                STORE_PAUSE
            };
            // Most of the time there is room, and nobody waits.
            let waits_since = (sender.capacity() == 0).then(Instant::now);
            let sent = timeout(pause, sender.send(piece.clone())).await;
            if let Some(since) = waits_since {
                self.node.note_upload_wait(*store, since.elapsed());
            }
            if sent.is_err() && !is_spare {
                tracing::warn!("store {store:016x} has delayed an upload for {pause:?}");
                self.node.note_failure(*store);
            }
            match sent {
                Ok(Ok(())) => next += 1,
                _ => drop(self.senders.swap_remove(next)),
            }
        }
        if self.senders.len() < self.needed {
            // This fails, with the reasons of those that have failed.
            self.await_holders(WAIT_FOR_EXTRA_COPIES).await?;
        }
        Ok(())
    }

    /// Ends the part, and waits until enough stores have it on disk. Returns the checksums of its blocks, and who has it. After an error
    /// some stores may have it: no file has that part, and they delete it.
    async fn finish(mut self) -> S3Result<(Vec<u32>, Vec<Holder>)> {
        self.label.date = wire::unix_ms();
        self.label.add(&self.collected);
        let last = [&self.collected[..], &self.label.ending()].concat();
        self.send(last.into()).await?;
        let holders = self.await_holders(SYNC_DEADLINE).await?;
        // The others need not hurry: their keeper tells the log that they have the part, too.
        if !self.answers.is_empty()
            && let Ok(permit) = LATE_COPIES.try_acquire()
        {
            let late = timeout(SYNC_DEADLINE, self.answers.join_all());
            wire::task::spawn(late.map(|_| drop(permit)));
        }
        Ok((self.label.sums, holders))
    }

    /// Ends the streams of an upload to the *stores* (one folder of file bytes on each node), and waits up to `patience` for
    /// `self.needed` acknowledgements, and then a while for the others. Returns the stores that have the bytes. If they are too few,
    /// returns an error with the failures of the other stores.
    async fn await_holders(&mut self, patience: Duration) -> S3Result<Vec<Holder>> {
        // Dropping the senders ends the streams. If too few are left, that happens in the middle of the part.
        let is_cut_short = self.senders.len() < self.needed;
        let asked = Vec::from_iter(self.senders.drain(..).map(|(store, _)| store));
        // A store may have begun to leave during the upload. The index would not count it, so wait for the others.
        let stores = self.node.index.stores().await.unwrap_or_default();
        let is_leaving = |store| stores.iter().any(|it| it.id == store && it.leaving);
        let (mut holders, mut reasons, begun) = (Vec::new(), Vec::new(), Instant::now());
        let (mut deadline, mut awaited) = (begun + patience, asked.clone());
        loop {
            let next_check = deadline.min(Instant::now() + STORE_PAUSE);
            let Ok(answer) = timeout_at(next_check, self.answers.join_next()).await else {
                if next_check == deadline {
                    break;
                }
                // Keep waiting for slow stores, but not for silent ones: the client tries again, and then other stores are chosen.
                let may_answer = |store: &&u64| self.node.state_of(**store) != StoreState::Silent;
                if holders.len() + awaited.iter().filter(may_answer).count() < self.needed {
                    reasons.push("the other nodes seem to hang or to be off".to_owned());
                    break;
                }
                continue;
            };
            let answer = match answer {
                Some(Ok((store, answer))) => {
                    awaited.retain(|it| *it != store);
                    answer
                }
                Some(Err(panicked)) => Err(panicked.into()),
                None => break,
            };
            match answer {
                Ok(it) if is_leaving(it.store) => {
                    reasons.push("a node has begun to leave, so try again".to_owned())
                }
                Ok(holder) => holders.push(holder),
                Err(reason) => reasons.push(format!("{reason:#}")),
            }
            if holders.len() == self.needed {
                // There are enough copies, so a slow store must not delay the client much. Wait as long again as it took so far, and
                // at least `WAIT_FOR_EXTRA_COPIES`: a copy that is acknowledged now saves the work of recording it later.
                deadline = Instant::now() + begun.elapsed().max(WAIT_FOR_EXTRA_COPIES);
            }
        }
        if holders.len() >= self.needed {
            return Ok(holders);
        }
        // Avoid these stores in the client's next attempt. If a disk hangs only on writes, its store still answers all questions.
        let has_stored = |store: &u64| holders.iter().any(|it| it.store == *store);
        for store in asked.iter().filter(|it| !is_cut_short && !has_stored(it)) {
            self.node.note_failure(*store);
        }
        reasons.retain(|it| !is_cut_short || !is_not_whole(it));
        reasons.dedup();
        if reasons.is_empty() {
            reasons.push("the others have not answered in time".to_owned());
        }
        let (have, needed, reasons) = (holders.len(), self.needed, reasons.join("; "));
        let why = format!(
            "only {have} of the {needed} stores that are needed have taken the bytes: {reasons}"
        );
        tracing::warn!("an upload was refused: {why}");
        Err(s3_error!(ServiceUnavailable, "{why}. Nothing was stored"))
    }
}

fn wrong_length(size: u64) -> S3Error {
    let why = format!("{size} bytes were announced, and another number came");
    s3_error!(IncompleteBody, "{why}. Nothing was stored")
}

/// The answer when the body of a request cannot be read to its end.
pub fn body_broke_off(error: impl std::fmt::Display) -> S3Error {
    // Clients try again after this code, and give up the whole upload after the other one.
    if error.to_string().contains(BODY_STOPPED) {
        return s3_error!(RequestTimeout, "{BODY_STOPPED}. Try again");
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

//! Brings the bytes of a part to several stores at once, while they come from the client.

use std::convert::Infallible;
use std::mem::DropGuard;
use std::time::Duration;

use bytes::Bytes;
use defish_core::limits::{COPIES, FULL_FOR_UPLOADS, LEAST_COPIES, has_room};
use defish_core::model::{Holder, Store};
use defish_core::placing::preferred_stores;
use futures_util::{FutureExt as _, StreamExt as _, stream};
use s3s::{S3Error, S3Result, s3_error};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, timeout, timeout_at};

use super::storing::Put;
use crate::disk::WRITE_DEADLINE;
use crate::label::Label;
use crate::node::{Node, StoreState};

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

/// A part on its way to several stores. If this is dropped before [`Replication::finish`], no store keeps it.
pub struct Replication {
    node: Node,
    /// Of the bytes until now.
    label: Label,
    /// All bytes of a small part, which are sent together with the label. Empty if they come by [`Replication::add`].
    collected: Vec<u8>,
    /// It is stored when so many stores have it.
    needed: usize,
    /// The stores that still take pieces.
    targets: Vec<Target>,
    /// The answer of each store, with its id.
    answers: JoinSet<(u64, anyhow::Result<Holder>)>,
}

/// A store that takes the pieces of a part.
struct Target {
    store: u64,
    /// What people call its node.
    name: String,
    pieces: mpsc::Sender<Bytes>,
    /// The task that sends them. Abort it to leave the store out: if its pieces only end, a healthy store fails, and is blamed.
    task: AbortHandle,
}

impl Replication {
    /// Begins to replicate the uploaded *part* (piece of a file) `id`: chooses up to `COPIES` *stores* (one folder of parts on each
    /// node), and starts a task for each that streams the bytes to it.
    pub async fn begin(
        node: &Node,
        id: u64,
        put: &Put,
        collected: Vec<u8>,
    ) -> S3Result<Replication> {
        let stores = node.index.stores().await?;
        // How many copies must succeed. With a single store, try one copy: the index decides later whether this cluster allows that.
        let needed = stores.len().clamp(1, LEAST_COPIES);
        let (mut targets, mut answers) = (Vec::new(), JoinSet::new());
        for to in node.choose_stores(&stores, id, needed)? {
            let (store, (pieces, waiting)) = (to.id, mpsc::channel(PIECES_WAITING));
            let copy = node
                .clone()
                .send_copy(to.clone(), id, put.file.size, waiting);
            let task = answers.spawn(copy.map(move |answer| (store, answer)));
            targets.push(Target {
                store,
                name: to.node.clone(),
                pieces,
                task,
            });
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
            targets,
            answers,
        })
    }

    /// Sends the next bytes of the part.
    pub async fn add(&mut self, piece: Bytes) -> S3Result<()> {
        self.label.add(&piece);
        self.send(piece).await
    }

    /// Returns whether the store has taken the piece in time.
    async fn send_to(&self, target: &Target, piece: Bytes) -> bool {
        let store = target.store;
        let is_spare = self.targets.len() > self.needed && self.is_silent(store);
        let pause = match is_spare {
            true => SILENT_STORE_PAUSE,
            false => STORE_PAUSE,
        };
        // Most of the time there is room, and nobody waits.
        let waits_since = (target.pieces.capacity() == 0).then(Instant::now);
        let sent = timeout(pause, target.pieces.send(piece)).await;
        if let Some(since) = waits_since {
            self.node.note_upload_wait(store, since.elapsed());
        }
        if sent.is_err() {
            target.task.abort();
            if !is_spare {
                tracing::warn!("{} has delayed an upload for {pause:?}", target.name);
                self.node.note_failure(store);
            }
        }
        // If the channel is closed, the store has failed, and its task will say why.
        matches!(sent, Ok(Ok(())))
    }

    /// Sends a piece to each store, and leaves out those that have failed or take no more. It is an error if too few are left.
    async fn send(&mut self, piece: Bytes) -> S3Result<()> {
        let mut next = 0;
        while let Some(target) = self.targets.get(next) {
            match self.send_to(target, piece.clone()).await {
                true => next += 1,
                false => drop(self.targets.swap_remove(next)),
            }
        }
        let left = self.targets.len();
        if left < self.needed {
            self.targets.drain(..).for_each(|it| it.task.abort());
            let (_, reasons) = self.await_holders(Vec::new(), WAIT_FOR_EXTRA_COPIES).await;
            return Err(self.refusal(left, reasons));
        }
        Ok(())
    }

    /// Ends the part, and waits until enough stores have it on disk. Returns the checksums of its blocks, and who has it. After an error
    /// some stores may have it: no file has that part, and they delete it.
    pub async fn finish(mut self) -> S3Result<(Vec<u32>, Vec<Holder>)> {
        self.label.date = wire::unix_ms();
        self.label.add(&self.collected);
        let last = [&self.collected[..], &self.label.ending()].concat();
        self.send(last.into()).await?;
        // This drops the senders, and so ends the streams.
        let asked = Vec::from_iter(self.targets.drain(..).map(|it| it.store));
        let (holders, reasons) = self.await_holders(asked, SYNC_DEADLINE).await;
        if holders.len() < self.needed {
            return Err(self.refusal(holders.len(), reasons));
        }
        // The others need not hurry: their keeper tells the log that they have the part, too.
        if !self.answers.is_empty()
            && let Ok(permit) = LATE_COPIES.try_acquire()
        {
            // `join_all` would panic at a task that was aborted.
            let mut answers = self.answers;
            let ended = async move { while answers.join_next().await.is_some() {} };
            let late = timeout(SYNC_DEADLINE, ended);
            wire::task::spawn(late.map(|_| drop(permit)));
        }
        Ok((self.label.sums, holders))
    }

    /// Waits up to `patience` until enough of the `awaited` stores have the part, and then a while for the others. Returns the stores that
    /// have it, and why others do not.
    async fn await_holders(
        &mut self,
        awaited: Vec<u64>,
        patience: Duration,
    ) -> (Vec<Holder>, Vec<String>) {
        // A store may have begun to leave during the upload. The index would not count it, so wait for the others.
        let stores = self.node.index.stores().await.unwrap_or_default();
        let is_leaving = |store| stores.iter().any(|it| it.id == store && it.leaving);
        let (mut holders, mut reasons, begun) = (Vec::new(), Vec::new(), Instant::now());
        let mut deadline = begun + patience;
        // If the upload ends without these stores after a long wait, they count as failed, so the client's next attempt goes to others.
        // That also happens if the client gives up first.
        let node = &self.node;
        let mut awaited = DropGuard::new(awaited, |stores| {
            if begun.elapsed() >= STORE_PAUSE {
                stores.into_iter().for_each(|it| node.note_failure(it));
            }
        });
        loop {
            let next_check = deadline.min(Instant::now() + STORE_PAUSE);
            match timeout_at(next_check, self.answers.join_next()).await {
                Ok(Some(Ok((store, answer)))) => {
                    awaited.retain(|it| *it != store);
                    match answer {
                        Ok(_) if is_leaving(store) => {
                            reasons.push("a node has begun to leave, so try again".to_owned())
                        }
                        Ok(holder) => holders.push(holder),
                        Err(reason) => reasons.push(format!("{reason:#}")),
                    }
                    if holders.len() == self.needed {
                        awaited.clear();
                        // There are enough copies, so a slow store must not delay the client much. Wait as long again as it took so
                        // far: a copy that is acknowledged now saves the work of recording it later.
                        deadline = Instant::now() + begun.elapsed().max(WAIT_FOR_EXTRA_COPIES);
                    }
                }
                Ok(Some(Err(ended))) => reasons.extend(ended.is_panic().then(|| ended.to_string())),
                Ok(None) => break,
                Err(_) if next_check == deadline => break,
                // Keep waiting for slow stores, but not for silent ones: the client tries again, and then other stores are chosen.
                Err(_) => {
                    let may_answer = awaited.iter().filter(|it| !self.is_silent(**it));
                    if holders.len() + may_answer.count() < self.needed {
                        reasons.push("the other nodes seem to hang or to be off".to_owned());
                        break;
                    }
                }
            }
        }
        (holders, reasons)
    }

    fn is_silent(&self, store: u64) -> bool {
        self.node.state_of(store) == StoreState::Silent
    }

    /// The answer to the client when only `count` stores have taken the bytes. `reasons` are the failures of the others.
    fn refusal(&self, count: usize, mut reasons: Vec<String>) -> S3Error {
        reasons.dedup();
        if reasons.is_empty() {
            reasons.push("the others have not answered in time".to_owned());
        }
        let (needed, reasons) = (self.needed, reasons.join("; "));
        let why = format!(
            "only {count} of the {needed} stores that are needed have taken the bytes: {reasons}"
        );
        tracing::warn!("an upload was refused: {why}");
        s3_error!(ServiceUnavailable, "{why}. Nothing was stored")
    }
}

impl Node {
    /// Chooses up to `COPIES` of the `stores` for part `id`: by their [`StoreState`], and then by consistent hashing. Full stores are left
    /// out. It is an error if fewer than `needed` are left.
    fn choose_stores<'s>(
        &self,
        stores: &'s [Store],
        id: u64,
        needed: usize,
    ) -> S3Result<Vec<&'s Store>> {
        let mut usable = Vec::from_iter(stores.iter().filter(|it| !it.leaving));
        let listed = usable.len();
        usable.retain(|it| it.start >= self.first_start);
        if usable.len() < needed.min(listed) {
            let sentence = "too few nodes have started since the restore or recovery. Nothing was stored: start the others, or add a node";
            return Err(s3_error!(ServiceUnavailable, "{sentence}"));
        }
        usable.retain(|it| has_room(it.bytes, it.free, FULL_FOR_UPLOADS));
        if usable.len() < needed {
            return Err(s3_error!(
                ServiceUnavailable,
                "too few nodes have a disk that works, and is less than {FULL_FOR_UPLOADS} % full: the cluster has {}, and a file needs \
                 {needed}. Nothing was stored: `defish status` says what to do",
                usable.len()
            ));
        }
        let mut by_state = Vec::from_iter(usable.into_iter().map(|it| (self.state_of(it.id), it)));
        by_state.sort_by_key(|(state, _)| *state);
        let groups = by_state.chunk_by(|(one, _), (other, _)| one == other);
        let ordered =
            groups.flat_map(|group| preferred_stores(id, group.iter().map(|(_, it)| *it)));
        Ok(ordered.take(COPIES).collect())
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
            let stored = stored.map(|()| self.index.owner.start);
            stored.map_err(|error| anyhow::anyhow!("{}: {error}", to.address))
        } else {
            let body = axum::body::Body::from_stream(pieces);
            self.peers.store(&to.address, id, size, body).await
        };
        // After a failure, reads and writes prefer other stores for a while.
        if incarnation.is_err() {
            self.note_failure(store);
        }
        incarnation.map(|start| Holder { store, start })
    }
}

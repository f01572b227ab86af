//! Sends and receives snapshots over gRPC, with their time limits.

use std::cell::Cell;

use tokio::runtime::Handle;
use tokio::sync::{OwnedMutexGuard, mpsc, watch};
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};
use tracing::{info, warn};
use wire::state_machine as proto;
use wire::task::spawn_blocking;

use crate::chunks::Chunk;
use crate::engine::{self, Engine, Restore};
use crate::limits::{SNAPSHOT_TURN_WAIT, SNAPSHOT_WAITING_CHUNKS, TURN_WAIT};
use crate::refusal::Refusal;
use crate::service::{Service, guarded};

/// One item of the stream that answers a Snapshot call.
type ChunkOrError = Result<proto::SnapshotChunk, Status>;

impl Service {
    /// Answers the Raft daemon's request for a snapshot: starts a task that writes the state into the returned stream. Only one
    /// snapshot is sent at a time. If it fails later, the error is the last item of the stream. `epoch` is the number of the daemon's
    /// connection, and must be the latest.
    pub(crate) async fn send_snapshot(
        &self,
        call: proto::SnapshotRequest,
    ) -> Result<ReceiverStream<ChunkOrError>, Status> {
        self.check_not_failed()?;
        // A machine may read several formats, but writes only the first.
        match self.shared.machine.snapshot_formats().first() {
            None => return Err(Refusal::NoSnapshots.into()),
            Some(written) if *written == call.format => {}
            Some(written) => return Err(Refusal::format(&call.format, &[written]).into()),
        }
        self.check_epoch(call.epoch)?;
        // Wait for the previous snapshot. Do that before locking the engine, which would block the application of log entries.
        let sending = self.shared.sending.clone().acquire_owned();
        let Ok(Ok(sending)) = timeout(SNAPSHOT_TURN_WAIT, sending).await else {
            return Err(Refusal::SnapshotUnderWay.into());
        };
        let engine = self.lock_engine(TURN_WAIT).await?;
        // Check again: the daemon may have reconnected during the waits.
        engine.check_epoch(call.epoch)?;

        let (sender, receiver) = mpsc::channel(SNAPSHOT_WAITING_CHUNKS + 1);
        // Reserve a slot for the error, so that it can be sent even when the channel is full.
        let Ok(slot_for_error) = sender.clone().reserve_owned().await else {
            return Err(Refusal::HungUp.into());
        };
        let service = self.clone();
        wire::task::spawn(async move {
            // Released when this task ends.
            let _sending = sending;
            match service.send_all(engine, call.epoch, &sender).await {
                Ok(index) => info!("[STATEMACHINE] [SNAPSHOT] as of entry {index} was sent"),
                Err(status) => {
                    warn!("[STATEMACHINE] [SNAPSHOT-X] {}", status.message());
                    slot_for_error.send(Err(status));
                }
            }
        });
        Ok(ReceiverStream::new(receiver))
    }

    /// Writes a snapshot of the state to `sender` in chunks, and returns its log index. `epoch` is the number of the Raft daemon's
    /// connection; the transfer ends if there is a newer one.
    async fn send_all(
        &self,
        engine: OwnedMutexGuard<Engine>,
        epoch: u64,
        sender: &mpsc::Sender<ChunkOrError>,
    ) -> Result<u64, Status> {
        let (service, chunks) = (self.clone(), sender.clone());
        let exported = spawn_blocking(move || service.export(engine, epoch, &chunks)).await;
        let last = exported.map_err(|error| Refusal::SnapshotFailed(error.to_string()))??;
        // After the last chunk the daemon may compact its log. So sync the state first: an older state after a crash would need this
        // snapshot installed. A full disk is ignored, because the snapshot is valid anyway. The thread of `export` must not wait for
        // this: the sync needs a thread, too, and the system may allow no further one.
        let _no_room = self.sync().await;
        self.check_not_failed()?;
        let index = last.index;
        self.send_chunk(epoch, sender, last).await?;
        Ok(index)
    }

    /// Sends all chunks but the last one, which it returns. Blocks this thread.
    ///
    /// The lock `engine` stops new log entries from being applied. It is released after the first chunk: by then the machine has
    /// opened a view of its state that does not change.
    fn export(
        &self,
        engine: OwnedMutexGuard<Engine>,
        epoch: u64,
        sender: &mpsc::Sender<ChunkOrError>,
    ) -> Result<Chunk, Status> {
        // In a `Cell`, so that `send`, which is an `Fn`, can drop the lock.
        let (runtime, engine) = (Handle::current(), Cell::new(Some(engine)));
        let last = Cell::new(None);
        let send = |chunk: Chunk| {
            if chunk.last {
                last.set(Some(chunk));
                return Ok(());
            }
            let sent = runtime.block_on(self.send_chunk(epoch, sender, chunk));
            // Releases the engine's lock after the first chunk. Later there is nothing to take.
            drop(engine.take());
            sent
        };
        // A panic becomes a storage error (`guarded`), and a storage error marks the machine as failed (`status`). If the lock is
        // still held, that happens before it is released, so no batch runs in between.
        guarded(|| engine::export(&*self.shared.machine, &send)).map_err(|why| self.status(why))?;
        Ok(last
            .take()
            .expect("an export that succeeds has a last chunk"))
    }

    /// Sends one chunk of a snapshot to the Raft daemon. Gives up if the daemon does not read within `chunk_wait`, if it has closed
    /// the stream, if it has opened a newer connection than the one with the number `epoch`, or if this process shuts down.
    async fn send_chunk(
        &self,
        epoch: u64,
        sender: &mpsc::Sender<ChunkOrError>,
        chunk: Chunk,
    ) -> Result<(), Refusal> {
        let chunk = proto::SnapshotChunk {
            index: chunk.index,
            term: chunk.term,
            chunk: chunk.number,
            data: chunk.data,
            crc32c: chunk.crc32c,
            last: chunk.last,
        };
        let waited = self.shared.limits.chunk_wait;
        tokio::select! {
            biased;
            refusal = self.epoch_ends(epoch) => Err(refusal),
            sent = timeout(waited, sender.send(Ok(chunk))) => match sent {
                Ok(sent) => sent.map_err(|_| Refusal::HungUp),
                Err(_) => Err(Refusal::Slow { what: "it took no chunk of the snapshot", waited }),
            },
        }
    }

    /// Installs the snapshot that the Raft daemon sends in `stream`, in the place of the present state. The first chunk also has the
    /// snapshot's index, term and format, and the number of the daemon's connection (`epoch`). The engine, which applies log entries,
    /// stays locked until the snapshot is installed, and reads the chunks on a blocking thread.
    pub(crate) async fn receive_snapshot(
        &self,
        mut stream: Streaming<proto::RestoreChunk>,
    ) -> Result<proto::RestoreReply, Status> {
        self.check_not_failed()?;
        if self.shared.machine.snapshot_formats().is_empty() {
            return Err(Refusal::NoSnapshots.into());
        }
        let first = self.next_chunk(&mut stream).await?.ok_or_else(|| {
            Refusal::BadSnapshot("the stream ended before its first chunk".to_owned())
        })?;
        let call = read_restore(&first)?;
        let engine = self.lock_engine(TURN_WAIT).await?;
        let (service, runtime) = (self.clone(), Handle::current());
        let work = move |engine: &mut Engine| {
            let mut first = Some(first);
            // The engine calls this for each chunk, beginning with the one that was received above.
            let mut next = || {
                let chunk = match first.take() {
                    Some(first) => Some(first),
                    None => runtime.block_on(async {
                        tokio::select! {
                            biased;
                            // Give up if the handshake of a newer connection is waiting for the engine's lock.
                            refusal = service.later_epoch(call.epoch, &service.shared.wanted_epoch) => Err(refusal),
                            chunk = service.next_chunk(&mut stream) => chunk,
                        }
                    })?,
                };
                chunk.map(|chunk| read_chunk(&call, chunk)).transpose()
            };
            engine.restore(&call, &mut next)?;
            let (index, term) = (engine.header().applied_index, engine.header().applied_term);
            info!("[STATEMACHINE] [RESTORE] the state is as of entry {index} in term {term}");
            Ok(proto::RestoreReply {
                applied_index: index,
                // When the next timer of the new state is due; 0 means that it has none.
                wake_at_log_time_ms: engine.timer_ms().unwrap_or(0),
            })
        };
        self.with_engine(engine, work).await
    }

    /// Receives one chunk of a snapshot, but does not wait for ever. `None`: the stream has ended.
    async fn next_chunk(
        &self,
        stream: &mut Streaming<proto::RestoreChunk>,
    ) -> Result<Option<proto::RestoreChunk>, Refusal> {
        let (what, waited) = (
            "no chunk of the snapshot came",
            self.shared.limits.chunk_wait,
        );
        let chunk = timeout(waited, stream.message()).await;
        let chunk = chunk.map_err(|_| Refusal::Slow { what, waited })?;
        chunk
            .map_err(|error| Refusal::BadSnapshot(format!("the stream broke: {}", error.message())))
    }

    /// Waits until nothing more may be sent in this epoch, and returns the reason.
    pub(crate) async fn epoch_ends(&self, epoch: u64) -> Refusal {
        self.later_epoch(epoch, &self.shared.epoch).await
    }

    /// Waits until there is a later epoch, or this process is about to end.
    async fn later_epoch(&self, given: u64, epochs: &watch::Sender<u64>) -> Refusal {
        let mut epochs = epochs.subscribe();
        tokio::select! {
            // `wait_for` cannot fail, because the sender lives as long as `self`.
            Ok(latest) = epochs.wait_for(|latest| *latest > given) => {
                Refusal::StaleEpoch { given, latest: *latest }
            }
            refusal = self.stopping() => refusal,
        }
    }

    /// Waits until this process is about to end, and returns the reason.
    pub(crate) async fn stopping(&self) -> Refusal {
        let mut ending = self.shared.ending.subscribe();
        tokio::select! {
            _ = ending.wait_for(|ending| *ending) => {
                Refusal::Stopping("it was told to".to_owned())
            }
            error = self.failure() => Refusal::Stopping(error.to_string()),
        }
    }
}

/// Reads the first chunk of a restore, and refuses invalid fields.
fn read_restore(first: &proto::RestoreChunk) -> Result<Restore, Refusal> {
    if first.index == 0 || first.term == 0 {
        let sentence = "a snapshot has index or term 0: both begin at 1";
        return Err(Refusal::Malformed(sentence.to_owned()));
    }
    Ok(Restore {
        epoch: first.epoch,
        format: first.format.clone(),
        index: first.index,
        term: first.term,
    })
}

/// Converts a received chunk of a snapshot from protobuf. `call` has the fields of the first chunk: index, term, format, and `epoch`,
/// the number of the Raft daemon's connection. Later chunks may omit these fields, as 0 or empty. An epoch or a format that is given
/// must be the same as in `call`. Index, term and checksum are verified later, in [`crate::chunks`].
fn read_chunk(call: &Restore, chunk: proto::RestoreChunk) -> Result<Chunk, Refusal> {
    if chunk.epoch != call.epoch && chunk.epoch != 0 {
        let (given, latest) = (chunk.epoch, call.epoch);
        return Err(Refusal::StaleEpoch { given, latest });
    }
    let number = chunk.chunk;
    if chunk.format != call.format && !chunk.format.is_empty() {
        return Err(Refusal::BadSnapshot(format!(
            "chunk {number} is of another format than the first one"
        )));
    }
    let (index, term) = match (chunk.index, chunk.term) {
        (0, 0) => (call.index, call.term),
        named => named,
    };
    Ok(Chunk {
        index,
        term,
        number,
        data: chunk.data,
        crc32c: chunk.crc32c,
        last: chunk.last,
    })
}

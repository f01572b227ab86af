//! Snapshots of the state machine (§7; rule: one index per snapshot). They are taken here, fetched from other nodes,
//! sent to them, given back to the state machine, and saved by clients. [`raft_node::commits`] decides when to take
//! one, and whether another node's snapshot is useful.
//!
//! All parts of a snapshot are as of one index: the state machine's bytes, the session table, the configuration and the
//! log's time. The state machine begins it between two batches of digest_commits. As soon as it has named the index,
//! digest_commits continues, while the bytes are still being written. When the snapshot is complete and on the disk,
//! the core is told, and may cut off the log.
//!
//! Snapshots do not delay anything else. Peers fetch them over connections of their own, and disk work runs on threads
//! that may block. The number of transfers and the memory for them are limited.

mod pull;
mod restore;
mod save;
mod serve;
mod state;

use std::future::pending;
use std::io::ErrorKind;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use raft_core::apply_state::ApplyState;
use raft_core::{Index, Input, Position, SnapshotMeta, Time};
use raft_disk::{SnapshotError, SnapshotInfo, SnapshotStore};
use raft_node::commits::{self, FULL_LOG_PAUSE, Log, LogRoom, Newest, SNAPSHOT_BACKOFF, Taking};
use tokio::sync::{Notify, Semaphore, mpsc, watch};
use tokio::time::Instant;
use tonic::Streaming;
use wire::state_machine as machine;
use wire::task::spawn_blocking;

use crate::joined;
use crate::limits::{
    MAX_SAVES, MAX_SNAPSHOT_CHUNK_BYTES, MAX_SNAPSHOT_STREAMS, SNAPSHOT_CHUNK_DEADLINE,
    SNAPSHOT_CLEANUP_INTERVAL, SNAPSHOT_PARTS,
};
use crate::locked;
use crate::net::status_line;
use crate::node::disk::Disk;
use crate::say;
use crate::shared::DaemonState;
use save::Unread;
use serve::Served;

pub use save::{SavedParts, Saver};
pub use state::StateRequest;

/// Names of alarms.
const TAKE_ALARM: &str = "snapshot";
const DAMAGE_ALARM: &str = "snapshot-damaged";

/// The snapshots of this node. A clone is another handle to the same ones.
#[derive(Clone)]
pub struct Snapshots {
    store: SnapshotStore,
    shared: Arc<DaemonState>,
    disk: Disk,
    state: Arc<Coordination>,
}

struct Coordination {
    /// [`Time`] counts from here.
    began: Instant,
    schedule: Mutex<Taking>,
    /// Tells digest_commits to check whether a snapshot is due.
    wake_applier: Notify,
    /// One snapshot is fetched at a time.
    download_permit: Arc<Semaphore>,
    recently_served: Mutex<Served>,
    /// Held while old snapshots are chosen and removed, and while a peer's download begins. Otherwise a download could begin with a
    /// file that is about to be removed, and could not be resumed. Only threads that may block take it.
    removal: Mutex<()>,
    /// Limits the number of snapshots that are sent.
    upload_permits: Arc<Semaphore>,
    /// Limits how many of them go to clients.
    backup_permits: Arc<Semaphore>,
    recent_backup_clients: Arc<Mutex<Unread>>,
    /// Changes after each attempt to take a snapshot. If the attempt failed, this holds the reason.
    last_attempt_error: watch::Sender<Option<String>>,
    /// The request of a client or a recovery that waits for the present state.
    dump_request: Mutex<Option<StateRequest>>,
    temp_folder_permit: Arc<Semaphore>,
}

/// What becomes one snapshot.
pub struct Taken {
    /// What the core needs to know of it.
    pub meta: SnapshotMeta,
    /// The format of the state machine's bytes, by its own name.
    pub format: String,
    /// The session table as of the same index.
    pub sessions: Bytes,
    /// The first chunk, which has named the index.
    pub first: machine::SnapshotChunk,
    /// All other chunks.
    pub rest: Streaming<machine::SnapshotChunk>,
}

impl Snapshots {
    /// Creates the handle through which all tasks take, download and send the snapshots in `store`. Raises an alarm if one of them is
    /// damaged.
    ///
    /// `store` must be in the folder of the log: the log removes entries only if it finds a snapshot there that covers them.
    pub fn new(store: SnapshotStore, shared: Arc<DaemonState>, disk: Disk) -> Snapshots {
        for damaged in store.damaged() {
            shared.alarm(DAMAGE_ALARM, Some(damaged.to_string()));
        }
        let config = &shared.config;
        // A crash during a backup may have left a copy of the whole state. If it cannot be removed now, the next backup tries again.
        let _ = std::fs::remove_dir_all(config.data_dir.join(state::STATE_FOLDER));
        let state = Coordination {
            began: Instant::now(),
            // Decides when the next snapshot is due.
            schedule: Mutex::new(Taking::new(config.snapshot_bytes, config.snapshot_entries)),
            // Wakes the task that applies entries, which also starts snapshots.
            wake_applier: Notify::new(),
            download_permit: Arc::new(Semaphore::new(1)),
            // Snapshots that peers have downloaded lately, and that must not be deleted yet.
            recently_served: Mutex::default(),
            removal: Mutex::default(),
            upload_permits: Arc::new(Semaphore::new(MAX_SNAPSHOT_STREAMS)),
            // A backup is an upload to a client, and needs both permits.
            backup_permits: Arc::new(Semaphore::new(MAX_SAVES)),
            // If an old client asks again just after a backup, it could not read the format.
            recent_backup_clients: Arc::default(),
            last_attempt_error: watch::Sender::new(None),
            // A request to dump the current state into a file, which is written in a temporary folder.
            dump_request: Mutex::default(),
            temp_folder_permit: Arc::new(Semaphore::new(1)),
        };
        Snapshots {
            store,
            shared,
            disk,
            state: Arc::new(state),
        }
    }

    pub fn newest(&self) -> Option<SnapshotInfo> {
        self.store.newest()
    }

    /// The present time, for [`raft_node::commits`].
    pub fn now(&self) -> Time {
        Time(0) + self.state.began.elapsed()
    }

    /// Resolves at that time.
    pub async fn wait_until(&self, time: Time) {
        tokio::time::sleep_until(self.state.began + time.since(Time(0))).await;
    }

    /// Where digest_commits continues after a snapshot.
    pub async fn apply_state_behind(&self, position: Position) -> Result<ApplyState, String> {
        let snapshots = self.clone();
        let read = spawn_blocking(move || {
            let reader = snapshots.store.reader(position);
            let reader = reader.map_err(|error| snapshots.note_unreadable(position, &error))?;
            commits::apply_state_behind(reader.meta(), reader.sessions())
        });
        joined(read).await
    }

    /// Handles an `error` from reading the snapshot at `position`, and returns it as text. If the error means that the file is
    /// damaged, the snapshot is no longer used, and an alarm is raised.
    fn note_unreadable(&self, position: Position, error: &SnapshotError) -> String {
        let sentence = error.to_string();
        if is_damage(error) {
            self.store.give_up(position, sentence.clone());
            // The task that applies entries then takes or downloads a replacement.
            self.state.wake_applier.notify_one();
            say!(warn, "SNAPSHOT-X", "{sentence}");
            let advice = "This snapshot is not used any more. If you put a good copy back, restart this node";
            self.shared
                .alarm(DAMAGE_ALARM, Some(format!("{sentence}. {advice}")));
        }
        sentence
    }

    // ---- taking ----

    /// Resolves when a snapshot may be due although nothing was applied: after a failure, because one is damaged, or the log is full.
    pub async fn may_be_due(&self) {
        self.state.wake_applier.notified().await;
    }

    /// Whether a snapshot is to be taken now. If so, [`Snapshots::write`] or [`Snapshots::note_failed_attempt`] must follow.
    pub fn begin_if_due(&self, applied: Index) -> bool {
        let (now, room) = (self.now(), self.log_room());
        let is_state_in_doubt = self.shared.replay_differed();
        let mut schedule = locked(&self.state.schedule);
        schedule.is_state_in_doubt = is_state_in_doubt;
        let begins = schedule.begin(now, applied, self, room);
        // A failed snapshot is not tried again if only a backup needed it. So its alarm also ends when no snapshot is due.
        if schedule.is_idle(now) {
            self.shared.alarm(TAKE_ALARM, None);
        }
        begins
    }

    fn log_room(&self) -> LogRoom {
        let snapshot_bytes = self.newest().map_or(0, |newest| newest.file_bytes);
        let largest_entry = self.shared.config.max_entry_bytes as u64;
        self.disk.space.log_room(snapshot_bytes, largest_entry)
    }

    /// Lets the task that applies entries check after this pause whether a snapshot is due.
    fn check_again_after(&self, pause: Duration) {
        let state = self.state.clone();
        wire::task::spawn(async move {
            tokio::time::sleep(pause).await;
            state.wake_applier.notify_one();
        });
    }

    /// Writes a snapshot to the disk in a background task. `taken` has its metadata and the stream of chunks that the state machine
    /// has begun to send. On failure, `note_failed_attempt` raises an alarm and schedules another attempt.
    pub fn write(&self, taken: Taken) {
        let snapshots = self.clone();
        wire::task::spawn(async move {
            let (Position { index, term }, began) = (taken.meta.position, Instant::now());
            match snapshots
                .write_all(taken, &snapshots.store, pending())
                .await
            {
                Ok(info) => {
                    let (bytes, ms) = (info.file_bytes, began.elapsed().as_millis());
                    say!(
                        info,
                        "SNAPSHOT",
                        "taken as of {index} [TERM={term}]: {bytes} bytes in {ms} ms"
                    );
                    // A good snapshot exists now, so clear the alarms about failed and damaged ones.
                    snapshots.shared.alarm(TAKE_ALARM, None);
                    snapshots.shared.alarm(DAMAGE_ALARM, None);
                    // Deletes older snapshots, and lets the Raft core compact the log.
                    snapshots.announce_to_core(info.meta, bytes).await;
                    // Mark this attempt as finished before waking anybody, because a woken task may ask for another snapshot at once.
                    locked(&snapshots.state.schedule).taken(snapshots.now());
                    snapshots.check_again_after(FULL_LOG_PAUSE);
                    // Wake the task that starts snapshots, and the clients that wait for one (`None`: no error).
                    snapshots.state.wake_applier.notify_one();
                    snapshots.state.last_attempt_error.send_replace(None);
                }
                Err(reason) => snapshots.note_failed_attempt(&reason),
            }
        });
    }

    /// No snapshot could be taken. The log is kept, there is an alarm, and later there will be another attempt.
    pub fn note_failed_attempt(&self, reason: &str) {
        locked(&self.state.schedule).not_taken(self.now());
        self.check_again_after(SNAPSHOT_BACKOFF);
        let sentence = format!("no snapshot could be taken, so the log grows on: {reason}");
        self.shared.alarm(TAKE_ALARM, Some(sentence));
        self.state
            .last_attempt_error
            .send_replace(Some(reason.to_owned()));
    }

    /// See [`Taking::note_reconnect`].
    pub fn note_reconnect(&self) {
        locked(&self.state.schedule).note_reconnect();
    }

    /// Removes unused files for as long as the daemon runs. That cannot wait for the next snapshot, which may need their room.
    pub async fn clean_up(self) {
        loop {
            tokio::time::sleep(SNAPSHOT_CLEANUP_INTERVAL).await;
            // A pause that `note_reconnect` has made longer may be over.
            self.state.wake_applier.notify_one();
            self.remove_older().await;
            self.remove_useless_download().await;
        }
    }

    /// Removes all snapshots but the newest, except those that a peer is still fetching.
    async fn remove_older(&self) {
        let snapshots = self.clone();
        let removed = spawn_blocking(move || {
            let _removal = locked(&snapshots.state.removal);
            let mut keep = locked(&snapshots.state.recently_served).wanted();
            if snapshots.shared.machine.borrow().quarantine.is_some() {
                keep.clear(); // They may hold the wrong state, so no peer may resume its download later.
            }
            snapshots.store.retain(&keep)
        });
        if let Ok(Err(failure)) = removed.await {
            say!(warn, "SNAPSHOT-X", "an old snapshot stays: {failure}");
        }
        // A damaged file that was older than the newest snapshot is gone now, and nothing has to replace it.
        if self.store.damaged().is_empty() {
            self.shared.alarm(DAMAGE_ALARM, None);
        }
    }

    /// Removes older snapshots, and tells the core that it may shorten the log.
    async fn announce_to_core(&self, snapshot: Arc<SnapshotMeta>, file_bytes: u64) {
        self.remove_older().await;
        let is_fetching = !locked(&self.state.recently_served).wanted().is_empty();
        // What the log keeps now stays until the next snapshot. The log, the state and that snapshot each need about this size till then.
        let has_room = self.disk.space.check_disk(3 * file_bytes).is_ok();
        let kept_bytes = locked(&self.state.schedule).kept_bytes(
            file_bytes,
            is_fetching && has_room,
            self.log_room(),
        );
        let keep_from = self.disk.reader.index_within(kept_bytes);
        let taken = Input::SnapshotTaken {
            snapshot,
            keep_from,
        };
        self.shared.send_to_core(taken).await;
    }

    /// Writes a snapshot into `store`, while the state machine streams its chunks (`taken`). `receive_chunks` receives and checks the
    /// chunks, and sends them through a channel to a blocking thread, which writes the file. The file is finished only if both sides
    /// have succeeded. When `given_up` resolves, no more chunks are received.
    async fn write_all(
        &self,
        taken: Taken,
        store: &SnapshotStore,
        given_up: impl Future<Output = ()>,
    ) -> Result<SnapshotInfo, String> {
        let position = taken.meta.position;
        let (store, space) = (store.clone(), self.disk.space.clone());
        // Fail early if not even the size of the last snapshot is free. The real size is unknown, so each chunk is checked again.
        space.check_disk(self.newest().map_or(0, |newest| newest.file_bytes))?;
        let (sender, mut chunks) = mpsc::channel::<Bytes>(SNAPSHOT_PARTS);
        let writing = spawn_blocking(move || {
            let begun = store.begin(Arc::new(taken.meta), taken.format, taken.sessions);
            let mut writer = begun.map_err(|error| error.to_string())?;
            while let Some(chunk) = chunks.blocking_recv() {
                space.admit_to_disk(chunk.len() as u64)?;
                writer.append(&chunk).map_err(|error| error.to_string())?;
            }
            Ok::<_, String>(writer)
        });
        let received = tokio::select! {
            received = receive_chunks(position, taken.first, taken.rest, sender) => received,
            () = given_up => Err("nobody waits for the snapshot any more".to_owned()),
        };
        // `receive_chunks` has dropped the sender, so the thread ends. Wait for it before returning any error.
        let writer = joined(writing).await;
        // After an error, dropping the writer removes the file. That can take seconds, so it must not delay heartbeats on this thread.
        let finish = move || received.and(writer)?.finish().map_err(|it| it.to_string());
        joined(spawn_blocking(finish)).await
    }
}

impl Log for Snapshots {
    fn range(&self) -> (Index, Index) {
        (self.disk.reader.first(), self.disk.reader.last())
    }

    fn bytes_from(&self, index: Index) -> u64 {
        self.disk.reader.bytes_from(index)
    }

    fn newest(&self) -> Option<Newest> {
        self.store.newest().map(|newest| Newest {
            position: newest.meta.position,
            bytes: newest.file_bytes,
            format: newest.format,
        })
    }

    fn next_skipped(&self, index: Index) -> Option<(Index, Index)> {
        let skips = self.shared.core().skips;
        skips.range(index..).next().map(|(named, at)| (*named, *at))
    }
}

/// Receives the chunks of a snapshot from the state machine: first `chunk`, and then the stream `rest`, up to the chunk marked `last`.
/// Checks each one (log `position`, sequence number, size, checksum), and sends its data through `sender` to the thread that writes
/// the file.
async fn receive_chunks(
    position: Position,
    mut chunk: machine::SnapshotChunk,
    mut rest: Streaming<machine::SnapshotChunk>,
    sender: mpsc::Sender<Bytes>,
) -> Result<(), String> {
    let mut number = 0;
    loop {
        check_chunk(&chunk, position, number)?;
        let is_last = chunk.last;
        // A closed channel means that the writing thread has failed. The caller gets that error from the thread, so `Ok` is right
        // here.
        if sender.send(chunk.data).await.is_err() || is_last {
            return Ok(());
        }
        let next = tokio::time::timeout(SNAPSHOT_CHUNK_DEADLINE, rest.message()).await;
        let next = next.map_err(|_| "the state machine took too long over a chunk")?;
        let next = next.map_err(|status| status_line(&status))?;
        chunk = next.ok_or("the state machine ended before its last chunk")?;
        number += 1;
    }
}

/// Checks a chunk of the state machine's snapshot: it must be as of `position`, have this `number`, not be too large, and match its
/// checksum.
fn check_chunk(
    chunk: &machine::SnapshotChunk,
    position: Position,
    number: u64,
) -> Result<(), String> {
    let length = chunk.data.len();
    let what = if (chunk.index, chunk.term) != (position.index, position.term) {
        "the state machine's chunks are of different states"
    } else if length > MAX_SNAPSHOT_CHUNK_BYTES {
        return Err(format!(
            "a chunk of the state machine has {length} bytes; the most is {MAX_SNAPSHOT_CHUNK_BYTES}"
        ));
    } else if chunk.chunk != number {
        "the state machine's chunks are out of order"
    } else if crc32c::crc32c(&chunk.data) != chunk.crc32c {
        "a chunk of the state machine fails its checksum"
    } else {
        return Ok(());
    };
    Err(what.to_owned())
}

/// Whether an error from reading a snapshot means that its file is of no use. An I/O error does, unless it only means a lack of
/// resources, such as too many open files, or that the disk has become read-only.
fn is_damage(error: &SnapshotError) -> bool {
    match error {
        SnapshotError::Damaged { .. } => true,
        SnapshotError::Disk(failure) => {
            let harmless = [ErrorKind::OutOfMemory, ErrorKind::ReadOnlyFilesystem];
            !failure.is_for_want_of_room() && !harmless.contains(&failure.reason.kind())
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_that_says_nothing_about_the_file_is_no_damage() {
        for kind in [
            ErrorKind::UnexpectedEof,
            ErrorKind::OutOfMemory,
            ErrorKind::ReadOnlyFilesystem,
        ] {
            let error = SnapshotError::Disk(raft_disk::DiskError {
                action: "open",
                path: "snapshot".to_owned(),
                reason: kind.into(),
            });
            assert_eq!(
                is_damage(&error),
                kind == ErrorKind::UnexpectedEof,
                "{kind}"
            );
        }
    }
}

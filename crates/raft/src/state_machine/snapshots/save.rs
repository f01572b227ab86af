//! A client saves a snapshot of this node as a file. It contains everything that was acknowledged before the request.
//!
//! The client checks the whole file before it gives it a name. A released client refuses a configuration of a format that
//! is newer than itself, and asks again at once. So a client that asks again, and does not say which formats it reads, gets
//! the same snapshot in an older format ([`Unread`]).

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use raft_core::{Calendar, Configuration, Index, OLDEST_FORMAT, Position, SnapshotMeta};
use raft_disk::{SnapshotError, SnapshotReader};
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::time::{Instant, timeout_at};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use wire::raft::{self as pb, ErrorKind};
use wire::task::spawn_blocking;

use super::serve::send_parts;
use super::{Snapshots, is_damage};
use crate::convert;
use crate::limits::{MAX_SAVES, MAX_SNAPSHOT_STREAMS, SNAPSHOT_PARTS};
use crate::locked;
use crate::shared::CallError;
use crate::state_machine::connection::machine_in_use;

/// A client that could not read a snapshot asks again after a tenth of a second, or after it has tried the other nodes.
const ASKS_AGAIN: Duration = Duration::from_secs(3);

/// The largest number of clients in [`Unread`].
const MAX_UNREAD: usize = 64;

/// A client that saves a snapshot.
#[derive(Clone, Copy, Debug)]
pub struct Saver {
    address: Option<IpAddr>,
    /// It may be one that asks again: it knows the cluster, which only a node can have told it, and is of a time when clients did
    /// not say which formats they read.
    may_ask_again: bool,
}

impl Saver {
    /// The client that has sent this request.
    pub fn of(request: &tonic::Request<pb::SaveSnapshotRequest>) -> Saver {
        let message = request.get_ref();
        Saver {
            address: request.remote_addr().map(|from| from.ip()),
            may_ask_again: !message.cluster_id.is_empty() && message.log_format == 0,
        }
    }
}

/// Clients that were sent a whole snapshot lately.
#[derive(Default)]
pub(super) struct Unread(Vec<(IpAddr, Instant)>);

impl Unread {
    /// A whole snapshot was sent.
    fn sent(&mut self, to: Saver) {
        let Some(address) = to.address else {
            return;
        };
        self.0
            .retain(|(other, at)| *other != address && at.elapsed() < ASKS_AGAIN);
        if self.0.len() >= MAX_UNREAD {
            self.0.remove(0);
        }
        self.0.push((address, Instant::now()));
    }

    /// Whether this client asks again, because it could not read what it got. It is told once: other programs at the same
    /// address may read everything.
    fn take(&mut self, client: Saver) -> bool {
        let known = self.0.len();
        if client.may_ask_again {
            self.0.retain(|(address, at)| {
                client.address != Some(*address) || at.elapsed() >= ASKS_AGAIN
            });
        }
        self.0.len() < known
    }
}

/// What a client is sent, part by part.
pub type SavedParts = ReceiverStream<Result<pb::SnapshotPart, Status>>;

/// A permit for one of the snapshots that clients save, and for one of all that are sent. A thread that reads the file has a clone, because
/// it goes on when the client has gone.
type Permits = Arc<(OwnedSemaphorePermit, OwnedSemaphorePermit)>;

impl Snapshots {
    /// Serves a client that saves a backup. Returns a stream with the file of a snapshot that covers the log at least up to `index`:
    /// the newest one, or one that is taken now. The whole file is verified before the first part is sent.
    ///
    /// # Errors
    ///
    /// OVERLOADED; UNSUPPORTED if the state machine has no snapshots; STATE_MACHINE_DOWN; NO_SNAPSHOT if none could be
    /// taken before `deadline`.
    pub async fn save(
        &self,
        client: Saver,
        index: Index,
        deadline: Instant,
    ) -> Result<SavedParts, CallError> {
        // Limits the number of concurrent transfers.
        let permits = self.permits()?;
        // If the snapshot turns out to be damaged or deleted, wait for the next one. After damage, do that only once: on a failing
        // disk, all further ones would be damaged, too.
        let mut was_damaged = false;
        let mut reader = loop {
            let position = self.wait_for_snapshot(index, deadline).await?;
            let error = match self.open_verified(position, permits.clone()).await? {
                Ok(reader) => break reader,
                Err(SnapshotError::Missing(_)) => continue,
                Err(error) => error,
            };
            // Takes a damaged snapshot out of use, raises an alarm, and has it replaced.
            let sentence = self.note_unreadable(position, &error);
            if !is_damage(&error) || std::mem::replace(&mut was_damaged, true) {
                return Err((ErrorKind::NoSnapshot, sentence));
            }
        };
        let recent_clients = self.state.recent_backup_clients.clone();
        // An old client cannot say which formats it reads. If it asks again just after it got a whole file (`take` finds and removes
        // that note), it could not read that file. Then send it a temporary copy in an older format.
        if locked(&recent_clients).take(client)
            && let Some(meta) = for_older_clients(reader.meta())
        {
            let copied = self.copy_in_temp_folder(reader, meta, deadline).await;
            reader = copied.map_err(|reason| (ErrorKind::NoSnapshot, reason))?;
        }
        // The closure runs when the whole file was sent, and notes this client for the check above.
        Ok(send(reader, permits, move || {
            locked(&recent_clients).sent(client)
        }))
    }

    /// Sends the present state of this node's state machine, without a confirmation by a leader. If the other nodes are
    /// lost, this is the best that is left.
    pub async fn save_stale(&self, deadline: Instant) -> Result<SavedParts, CallError> {
        let permits = self.permits()?;
        self.check_quarantine()?;
        // Any state with at least one entry will do, and the file needs no name.
        match timeout_at(deadline, self.take_state(1, None)).await {
            Ok(Ok(reader)) => Ok(send(reader, permits, || ())),
            Ok(Err(reason)) => Err((ErrorKind::NoSnapshot, reason)),
            Err(_) => {
                self.check_machine(Instant::now()).await?;
                let sentence =
                    "the state machine did not write down its state in time, or has none";
                Err((ErrorKind::NoSnapshot, sentence.to_owned()))
            }
        }
    }

    /// Takes the permits for one more client.
    fn permits(&self) -> Result<Permits, CallError> {
        let overloaded = |most: usize, what: &str| {
            let sentence = format!("{most} snapshots are being {what} here: ask another node");
            move |_| (ErrorKind::Overloaded, sentence)
        };
        let saving = self.state.backup_permits.clone().try_acquire_owned();
        let saving = saving.map_err(overloaded(MAX_SAVES, "saved"))?;
        let sending = self.state.upload_permits.clone().try_acquire_owned();
        let sending = sending.map_err(overloaded(MAX_SNAPSHOT_STREAMS, "sent"))?;
        Ok(Arc::new((saving, sending)))
    }

    /// A state that differs from that of the other nodes is not given to clients.
    fn check_quarantine(&self) -> Result<(), CallError> {
        let reason = self.shared.machine.borrow().quarantine.clone();
        reason.map_or(Ok(()), |it| Err((ErrorKind::StateMachineDown, it)))
    }

    /// For a client that saves a backup: waits until this node has a snapshot that covers the log at least up to `index`, and returns
    /// its position. Requests a new snapshot if necessary. Fails if taking it fails, or at `deadline`.
    async fn wait_for_snapshot(
        &self,
        index: Index,
        deadline: Instant,
    ) -> Result<Position, CallError> {
        // This changes after each attempt to take a snapshot, and holds the error if the attempt has failed.
        let mut attempts = self.state.last_attempt_error.subscribe();
        // A timeout must not hide that the disk fails.
        let damage = self.store.damaged().pop();
        let damage = damage.map_or(String::new(), |it| format!(": {}", it.what));
        loop {
            // A state that differs from that of the other nodes is not given to clients.
            self.check_quarantine()?;
            if self.shared.replay_differed() {
                let sentence = "this node's state may be wrong, as `raft-client status` explains. Ask another node. With --stale you \
                                get this state anyway";
                return Err((ErrorKind::StateMachineDown, sentence.to_owned()));
            }
            let newest = self.newest().map(|newest| newest.meta.position);
            if let Some(position) = newest.filter(|position| position.index >= index) {
                return Ok(position);
            }
            let room = self.shared.check_room_for(index);
            room.map_err(|it| (ErrorKind::NoSnapshot, it))?;
            // The state machine must be connected, and support snapshots.
            self.check_machine(deadline).await?;
            // Asks the task that applies entries to take one.
            locked(&self.state.schedule).want_backup(index);
            self.state.wake_applier.notify_one();
            let attempted = timeout_at(deadline, attempts.changed()).await;
            if !matches!(attempted, Ok(Ok(()))) {
                let sentence = format!("no snapshot as of entry {index} was there in time{damage}");
                return Err((ErrorKind::NoSnapshot, sentence));
            }
            if let Some(reason) = &*attempts.borrow_and_update() {
                let sentence = format!("no snapshot could be taken: {reason}");
                return Err((ErrorKind::NoSnapshot, sentence));
            }
        }
    }

    /// Checks that there is a state machine, and that it offers snapshots.
    pub async fn check_machine(&self, deadline: Instant) -> Result<(), CallError> {
        let machine = machine_in_use(&self.shared, deadline).await?;
        if machine.borrow().takes_snapshots {
            return Ok(());
        }
        let sentence =
            "the state machine beside this node has no snapshots: its state cannot be saved";
        Err((ErrorKind::Unsupported, sentence.to_owned()))
    }

    /// Opens the snapshot at `position` for a client's backup, and reads the whole file once to verify its checksums. The inner
    /// error says why the file is of no use.
    async fn open_verified(
        &self,
        position: Position,
        permits: Permits,
    ) -> Result<Result<SnapshotReader, SnapshotError>, CallError> {
        let store = self.store.clone();
        let read = spawn_blocking(move || {
            let _permits = permits;
            let reader = store.reader(position)?;
            reader.verify()?;
            Ok::<_, SnapshotError>(reader)
        });
        read.await
            .map_err(|error| (ErrorKind::NoSnapshot, error.to_string()))
    }
}

/// Returns a copy of a snapshot's metadata without the newer fields that old clients cannot read, for a backup. Returns `None` if
/// there is nothing to remove. A configuration is encoded in the oldest format that can hold its non-default fields.
fn for_older_clients(meta: &SnapshotMeta) -> Option<SnapshotMeta> {
    // `read_by_all` (the format that all daemons can read) is always removed.
    let partly_cleared = Configuration {
        read_by_all: 0,
        ..(*meta.configuration).clone()
    };
    // Also without the state machine's version and the date. A cluster that is created from the backup finds both again.
    let fully_cleared = Configuration {
        newer_version: 0,
        calendar: Calendar::default(),
        ..partly_cleared.clone()
    };
    // Remove those two only if that reaches the oldest format. If other fields, such as revoked credentials, need a newer format
    // anyway, both stay.
    let configuration = match fully_cleared.format() {
        OLDEST_FORMAT => fully_cleared,
        _ => partly_cleared,
    };
    (configuration != *meta.configuration).then(|| SnapshotMeta {
        configuration: Arc::new(configuration),
        ..meta.clone()
    })
}

/// Sends the whole file, and then calls `sent`.
fn send(
    reader: SnapshotReader,
    permits: Permits,
    sent: impl FnOnce() + Send + 'static,
) -> SavedParts {
    let (sender, parts) = mpsc::channel(SNAPSHOT_PARTS);
    spawn_blocking(move || {
        if matches!(send_parts(&reader, first_part(&reader), &sender), Ok(true)) {
            sent();
        }
        drop(permits);
    });
    ReceiverStream::new(parts)
}

/// Describes the file, in the first part.
fn first_part(reader: &SnapshotReader) -> pb::SnapshotPart {
    let offer = reader.info().offer();
    pb::SnapshotPart {
        position: convert::position(offer.position),
        file_bytes: offer.file_bytes,
        checksum: offer.checksum,
        cluster_id: wire::id_bytes(reader.meta().cluster_id.0),
        ..pb::SnapshotPart::default()
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use bytes::Bytes;
    use raft_core::{Agreement, ClusterId, FORMAT, Format};

    use super::*;

    /// What programs of 162ad46 read. Those knew secure clusters, which have an agreement.
    const RELEASED: Format = 6;

    #[test]
    fn released_clients_also_read_the_state_of_a_secure_cluster() {
        let agreement = Agreement {
            number: 1,
            content: Bytes::from_static(b"shop is out"),
            format: 0,
        };
        let configuration = Configuration {
            read_by_all: FORMAT,
            calendar: Calendar {
                begins_ms: 1,
                earliest_ms: 0,
            },
            agreement,
            ..Configuration::default()
        };
        let meta = SnapshotMeta {
            position: Position { index: 9, term: 1 },
            cluster_id: ClusterId(1),
            log_time_ms: 0,
            configuration_index: 1,
            configuration: Arc::new(configuration),
        };
        let older = for_older_clients(&meta).map(|older| older.configuration);
        assert!(older.is_some_and(|older| older.format() <= RELEASED
            && older.agreement == meta.configuration.agreement
            && older.calendar == meta.configuration.calendar));
    }

    /// A program that has written something before names the cluster from its first request on.
    #[test]
    fn who_asks_again_could_not_read_it_also_if_it_knew_the_cluster() {
        let client = Saver {
            address: Some(Ipv4Addr::LOCALHOST.into()),
            may_ask_again: true,
        };
        let mut unread = Unread::default();
        assert!(!unread.take(client));
        unread.sent(client);
        let present = Saver {
            may_ask_again: false,
            ..client
        };
        assert!(!unread.take(present), "it reads everything");
        assert!(unread.take(client));
        assert!(!unread.take(client), "it is told once");
    }
}

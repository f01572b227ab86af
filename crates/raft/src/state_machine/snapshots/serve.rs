//! Sends this node's snapshots to peers that need entries which are no longer in the log.

use raft_core::{Index, Position};
use raft_disk::{SnapshotError, SnapshotOffer, SnapshotReader};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use wire::raft as pb;
use wire::task::spawn_blocking;

use super::Snapshots;
use crate::limits::{
    MAX_SNAPSHOT_STREAMS, SNAPSHOT_PART_BYTES, SNAPSHOT_PART_DEADLINE, SNAPSHOT_PARTS,
    SNAPSHOT_SERVED,
};
use crate::locked;
use crate::state_machine::quarantine;

impl Snapshots {
    /// Describes the snapshot that a peer can download: the one at `position` if it is still readable, or else the newest. Returns
    /// `None` if there is none.
    ///
    /// The peer needs a snapshot that covers the index `at_least`. If there is none yet, this arranges one for the peer's next
    /// attempt, because an idle cluster would never take one by itself.
    pub fn offer(&self, position: Option<Position>, at_least: Index) -> Option<SnapshotOffer> {
        if self.shared.machine.borrow().quarantine.is_some() {
            return None; // This node's state differs from that of the majority, and must not spread.
        }
        let newest = self.newest();
        let covered = newest.as_ref().map_or(0, |it| it.meta.position.index);
        // The core may have offered a snapshot that is lost by now, or that is yet to be taken.
        self.arrange_snapshot(covered, at_least.max(position.map_or(0, |it| it.index)));
        let newest = newest?;
        if let Some(position) = position.filter(|position| *position != newest.meta.position) {
            match self.store.reader(position) {
                Ok(reader) => return Some(reader.info().offer()),
                // If the file is damaged, this takes it out of use. The newest snapshot is offered instead.
                Err(error) => drop(self.note_unreadable(position, &error)),
            }
        }
        Some(newest.offer())
    }

    /// A peer needs a snapshot that covers the index `at_least`, and the newest one here covers `covered`. Arranges a newer one if
    /// that is needed and possible.
    fn arrange_snapshot(&self, covered: Index, at_least: Index) {
        let committed = self.shared.core().commit;
        if covered < at_least && at_least <= committed {
            // Have a new snapshot taken.
            locked(&self.state.schedule).want(at_least);
            self.state.wake_applier.notify_one();
        }
        quarantine::append_if_awaited(&self.shared, at_least);
    }

    /// Serves a peer's download of the snapshot at `position`. Starts a thread that reads the file from the byte `offset` on, and
    /// returns the stream of its parts. `checksum` must be that of the file, so that a resumed download cannot mix two different
    /// files.
    ///
    /// # Errors
    ///
    /// The snapshot is no longer there, or too many are being sent.
    pub fn parts(
        &self,
        position: Position,
        checksum: u32,
        offset: u64,
    ) -> Result<ReceiverStream<Result<pb::SnapshotPart, Status>>, Status> {
        let Ok(permit) = self.state.upload_permits.clone().try_acquire_owned() else {
            let sentence = "too many snapshots are being sent: come back shortly";
            return Err(Status::resource_exhausted(sentence));
        };
        let gone = || {
            Status::not_found(format!(
                "there is no snapshot as of entry {} of term {} here any more: ask for the newest",
                position.index, position.term
            ))
        };
        let (sender, receiver) = mpsc::channel(SNAPSHOT_PARTS);
        let removal = locked(&self.state.removal);
        let reader = self.store.reader(position).map_err(|error| {
            // If the file is damaged, this takes it out of use, and raises an alarm.
            self.note_unreadable(position, &error);
            gone()
        })?;
        if reader.info().checksum != checksum {
            return Err(gone());
        }
        // `begin` protects the file from deletion. It returns true if the whole file was sent before and a download starts at byte 0
        // again: the peer may have found it damaged. Then check the file in the background.
        let must_verify = locked(&self.state.recently_served).begin(position, offset);
        drop(removal);
        if must_verify {
            self.verify(position);
        }
        let snapshots = self.clone();
        spawn_blocking(move || {
            // Tells `send_parts` where to begin.
            let first = pb::SnapshotPart {
                offset,
                ..pb::SnapshotPart::default()
            };
            let sent_whole = send_parts(&reader, first, &sender).unwrap_or_else(|error| {
                snapshots.note_unreadable(position, &error);
                false
            });
            drop(permit);
            // Ends what `begin` began. The file is kept a little longer, so that the peer can resume.
            locked(&snapshots.state.recently_served).end(position, sent_whole);
        });
        Ok(ReceiverStream::new(receiver))
    }

    /// Checks the file of this snapshot for damage. If it is damaged, it no longer counts, an alarm is raised, and
    /// another snapshot is taken or fetched.
    fn verify(&self, position: Position) {
        let snapshots = self.clone();
        spawn_blocking(move || {
            let read = snapshots.store.reader(position);
            if let Err(error) = read.and_then(|reader| reader.verify()) {
                snapshots.note_unreadable(position, &error);
            }
        });
    }
}

/// Snapshots that peers have fetched lately. They are kept for a while, so that the peers can resume.
#[derive(Default)]
pub(super) struct Served(Vec<Serving>);

struct Serving {
    position: Position,
    at: Instant,
    /// The number of streams that send it.
    active: usize,
    /// All of it was sent to a peer, and no peer has begun it anew since.
    sent_whole: bool,
}

impl Serving {
    fn is_wanted(&self) -> bool {
        self.active > 0 || self.at.elapsed() < SNAPSHOT_SERVED
    }
}

impl Served {
    /// Records that a peer begins or resumes, at the byte `offset`, a download of the snapshot at `position`. Snapshots in this list
    /// are kept during a download and for a while after it, so that it can be resumed.
    ///
    /// Returns true if the caller should check the file for damage: it was sent completely before, and now a download starts at byte 0
    /// again. The peer may have rejected the first copy.
    fn begin(&mut self, position: Position, offset: u64) -> bool {
        // Forget the snapshots that nobody has downloaded lately.
        self.0.retain(Serving::is_wanted);
        let known = self.0.iter_mut().find(|known| known.position == position);
        if let Some(served) = known {
            served.at = Instant::now();
            served.active += 1;
            // `take` resets the flag, so that one complete transfer causes at most one check.
            return offset == 0 && std::mem::take(&mut served.sent_whole);
        }
        // Keep the list short: if it is full, drop a snapshot without a running download.
        let idle = self.0.iter().position(|served| served.active == 0);
        if self.0.len() >= MAX_SNAPSHOT_STREAMS
            && let Some(idle) = idle
        {
            self.0.remove(idle);
        }
        self.0.push(Serving {
            position,
            at: Instant::now(),
            active: 1,
            sent_whole: false,
        });
        false
    }

    /// A stream has ended.
    fn end(&mut self, position: Position, sent_whole: bool) {
        let known = self.0.iter_mut().find(|known| known.position == position);
        if let Some(served) = known {
            served.at = Instant::now();
            served.active -= 1;
            served.sent_whole |= sent_whole;
        }
    }

    /// These must not be removed yet.
    pub(super) fn wanted(&self) -> Vec<Position> {
        let wanted = self.0.iter().filter(|served| served.is_wanted());
        wanted.map(|served| served.position).collect()
    }
}

/// Sends the file of a snapshot to a peer or a client, part by part, from the byte `first.offset` on. The other fields of `first` go
/// only with the first part: `take` leaves defaults for the later ones. Returns whether the whole file was sent. Blocks the thread.
///
/// # Errors
/// The file cannot be read. The receiver hears that, too.
pub(super) fn send_parts(
    reader: &SnapshotReader,
    mut first: pb::SnapshotPart,
    sender: &mpsc::Sender<Result<pb::SnapshotPart, Status>>,
) -> Result<bool, SnapshotError> {
    // The timeout keeps a stalled receiver from occupying one of the few transfer slots for ever.
    let send = |part| {
        let sent = Handle::current().block_on(timeout(SNAPSHOT_PART_DEADLINE, sender.send(part)));
        matches!(sent, Ok(Ok(())))
    };
    let mut offset = first.offset;
    while offset < reader.info().file_bytes {
        let data = reader.read_raw(offset, SNAPSHOT_PART_BYTES);
        let data = data.inspect_err(|error| _ = send(Err(Status::data_loss(error.to_string()))))?;
        let length = data.len() as u64;
        let part = pb::SnapshotPart {
            offset,
            data,
            ..std::mem::take(&mut first)
        };
        // Without bytes, the file is shorter than expected.
        if length == 0 || !send(Ok(part)) {
            return Ok(false);
        }
        offset += length;
    }
    Ok(true)
}

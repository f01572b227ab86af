//! Sends this node's snapshots to peers that need entries which are no longer in the log.

use raft_core::{Index, Position};
use raft_disk::{SnapshotOffer, SnapshotReader};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use wire::raft as pb;

use super::Snapshots;
use crate::limits::{
    END_PATIENCE, MAX_SNAPSHOT_STREAMS, SNAPSHOT_PART_BYTES, SNAPSHOT_PART_DEADLINE,
    SNAPSHOT_PARTS, SNAPSHOT_SERVED,
};
use crate::locked;
use crate::state_machine::sessions;

impl Snapshots {
    /// Describes the snapshot that a peer can fetch: the one at `position` if it can be read, or else the newest. `None` if this node has
    /// none, or if its own state is in doubt (quarantine).
    ///
    /// If the peer needs one as of `at_least`, and all are older, a new one is taken for its next attempt: when nobody writes, none would
    /// ever be due. A peer whose state is wrong needs one that goes beyond all that is committed (rule: deviating state). For that, a
    /// leader appends an entry without any effect.
    pub fn offer(&self, position: Option<Position>, at_least: Index) -> Option<SnapshotOffer> {
        if self.shared.machine.borrow().quarantine.is_some() {
            return None; // Its state differs from that of the other nodes.
        }
        let newest = self.newest();
        let covered = newest.as_ref().map_or(0, |it| it.meta.position.index);
        let committed = self.shared.core().commit;
        if covered < at_least && at_least <= committed {
            self.want(at_least);
        } else if at_least == committed + 1 && self.shared.leads() {
            // The entry ends session 0, which does not exist.
            sessions::end(vec![(0, 0)], &self.shared, END_PATIENCE);
        }
        let newest = newest?;
        if let Some(position) = position.filter(|position| *position != newest.meta.position) {
            match self.store.reader(position) {
                Ok(reader) => return Some(reader.info().offer()),
                Err(error) => drop(self.note_unreadable(position, &error)),
            }
        }
        Some(newest.offer())
    }

    /// Starts a thread that sends a peer the file of the snapshot at `position`, from the byte `offset` on, and returns the stream of its
    /// parts. `checksum` must be that of the file, so that a transfer that is resumed cannot mix two files. The file is kept meanwhile.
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
        let Ok(permit) = self.state.sending.clone().try_acquire_owned() else {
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
        let reader = self.store.reader(position).map_err(|error| {
            self.note_unreadable(position, &error);
            gone()
        })?;
        if reader.info().checksum != checksum {
            return Err(gone());
        }
        // A peer that has had the whole file and begins anew may have found it damaged.
        let must_verify = locked(&self.state.served).begin(position, offset);
        if must_verify {
            self.verify(position);
        }
        let state = self.state.clone();
        spawn_blocking(move || {
            let first = pb::SnapshotPart {
                offset,
                ..pb::SnapshotPart::default()
            };
            let sent_whole = send_parts(&reader, first, &sender);
            drop(permit);
            locked(&state.served).end(position, sent_whole);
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
    /// A peer begins to fetch this snapshot, or resumes. Notes it, so that the file is kept for a while. Forgets those
    /// that nobody has fetched lately, and if there are still too many, one that is not being sent now.
    ///
    /// Returns whether the file must be checked for damage. It must if all of it was sent before, and a peer begins it
    /// anew: that may be the same peer, which received it and found it damaged.
    fn begin(&mut self, position: Position, offset: u64) -> bool {
        self.0.retain(Serving::is_wanted);
        let known = self.0.iter_mut().find(|known| known.position == position);
        if let Some(served) = known {
            served.at = Instant::now();
            served.active += 1;
            return offset == 0 && std::mem::take(&mut served.sent_whole);
        }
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

/// Sends the file of a snapshot part by part, from `first.offset` on. The other fields of `first` are sent with the first part only. If
/// the file cannot be read, the receiver gets that error. Returns whether everything was sent. Blocks the thread.
pub(super) fn send_parts(
    reader: &SnapshotReader,
    mut first: pb::SnapshotPart,
    sender: &mpsc::Sender<Result<pb::SnapshotPart, Status>>,
) -> bool {
    let runtime = Handle::current();
    let mut offset = first.offset;
    while offset < reader.info().file_bytes {
        let part = match reader.read_raw(offset, SNAPSHOT_PART_BYTES) {
            Ok(data) if data.is_empty() => return false,
            Ok(data) => Ok(pb::SnapshotPart {
                offset,
                data,
                ..std::mem::take(&mut first)
            }),
            Err(error) => Err(Status::data_loss(error.to_string())),
        };
        let length = part.as_ref().map_or(0, |part| part.data.len() as u64);
        // A receiver that takes nothing for so long loses its place to others.
        let sent = runtime.block_on(timeout(SNAPSHOT_PART_DEADLINE, sender.send(part)));
        if length == 0 || !matches!(sent, Ok(Ok(()))) {
            return false;
        }
        offset += length;
    }
    true
}

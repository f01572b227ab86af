//! # Log, hard state, snapshots and identity on a disk that is real or simulated
//!
//! A power cut must not make a node forget what it has promised: its term, its vote, and the entries that it
//! acknowledged. If the disk loses them nevertheless, the node must notice. This crate does both for one node. It
//! knows nothing of networks, elections or majorities.
//!
//! ## In short
//!
//! ```no_run
//! # use std::sync::Arc;
//! # use raft_disk::{Disk, DirectoryLock, DiskThread, Identity, LogStore, Options, RealDisk};
//! # use raft_disk::{SnapshotOptions, SnapshotStore};
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let (data, member) = (std::path::Path::new("/data"), None);
//! # let (rows, format, sessions) = (vec![b"row"], String::new(), bytes::Bytes::new());
//! let disk = RealDisk::open(data.join("raft"))?;            // makes the directory
//! let lock = DirectoryLock::acquire(disk.directory())?;     // one daemon for one directory
//! let disk: Arc<dyn Disk> = Arc::new(disk);
//! let mut identity = Identity::open_or_create(disk.clone(), member)?;   // before the log
//! let snapshots = SnapshotStore::open(disk.clone(), SnapshotOptions::default())?;
//! let (store, recovered) = LogStore::open(disk, Options::default())?;   // finds the newest itself
//! identity.settle(recovered.cluster_id)?;                   // identity and log belong together
//! let boot = identity.next_boot()?;
//! let (reader, used) = (store.reader(), store.usage());     // for peers that are behind; for limits
//! let thread = DiskThread::spawn(store, |report| { /* Input::Persisted */ })?;
//! // thread.submit(write)?; reader.read(from, to, max_bytes)?; identity.bind(cluster_id)?;
//!
//! # let Some(meta) = recovered.snapshot else { return Ok(()) };
//! let mut writer = snapshots.begin(meta, format, sessions)?;            // on any thread
//! for row in rows { writer.append(row)?; }
//! let info = writer.finish()?;          // durable: Write::compact_to may name its last entry
//! snapshots.retain(&[])?;               // older ones go
//! # Ok(()) }
//! ```
//!
//! | | |
//! |---|---|
//! | [`Disk`], [`DiskFile`] | one directory of files: [`RealDisk`], [`SimDisk`] |
//! | [`LogStore`] | `open`, `write` (a group, one sync), `reader`, `bytes_used` |
//! | [`LogReader`] | `read(from, to, max_bytes)` from any thread, while the log is written to; `first`, `last`, `bytes_from`, `index_within` |
//! | [`DiskThread`] | group commit: `submit` never waits; a report for each group; `shutdown` |
//! | [`SnapshotStore`] | `begin`, `newest`, `reader`, `receive`, `retain`, from any thread |
//! | [`SnapshotWriter`], [`SnapshotReader`] | a state machine's bytes in, and out again, chunk by chunk |
//! | [`SnapshotReceiver`] | another node's file, with cuts in between |
//! | [`DamagedLog`] | what a damaged log lacks, and how it is put back |
//! | [`Saving`], [`restore`] | a snapshot's file outside of any node; a node that begins with one |
//! | [`recovery`], [`stopped`] | what a node has promised to a recovery, when most machines of a cluster are gone; the log of one that does not run |
//! | [`addresses`] | where the nodes were last seen |
//! | [`Identity`] | node id, cluster, boot counter |
//! | [`receipts`] | what this node has told others of its disk, and they have told it |
//! | [`witness`] | how far a node has voted and acknowledged, written down outside of its folder |
//! | [`DirectoryLock`], [`retired`] | one daemon per directory; how a node changes its id |
//!
//! ## The log
//!
//! The log is a list of files, the *segments*: `log-0000000000000001` and so on. A segment is created full of
//! zeros. Then *batches* are written into it, one after the other. Everything that waits for the disk is written as
//! one batch with one sync ([`store`](LogStore)). A batch contains hard states, truncations and entries as records,
//! in the order in which the core asked for them.
//!
//! The zeros are written in advance, because a sync is faster if the file does not grow: 50 % more batches per
//! second. A thread of its own writes them, because writing a whole segment takes long enough to cause an election.
//! If that thread is late, the room for the next segment is reserved without writing zeros.
//!
//! A new segment is first written under a temporary name: its header, which repeats the hard state, and its first
//! batch. After a sync the file gets its name, and the directory is synced. So each file with the name of a segment
//! has a durable header and a durable first batch, and all earlier segments are durable to their end. When the log
//! is opened, files with temporary names are removed.
//!
//! ## Snapshots
//!
//! A snapshot is one file beside the log, `snapshot-<index>-<term>`. It has what Raft must know instead of the
//! entries up to that index ([`raft_core::SnapshotMeta`]), the session table, the bytes of the state machine in
//! chunks, and a footer. Each checksum in the file depends on all bytes before it. The file is written under a
//! temporary name, and gets its own name when it is durable. It is synced in small steps while it grows, because the
//! log on the same disk must not wait for gigabytes. When a node starts, it checks head and footer of each snapshot.
//! It checks the chunks when it reads them.
//!
//! **Compaction** (§7). When a snapshot covers all entries of the oldest segments, these segments are removed after
//! the write that asks for it ([`raft_core::Write::compact_to`]). The header of the first remaining segment has what
//! is still needed of them: the hard state, and the last entry before that segment, the *base*. The oldest segment is
//! removed first, so a crash never leaves a gap. Before removing anything, the log checks that the file of the
//! snapshot exists. If a segment cannot be removed, [`LogReader::surplus`] says why, and the next compaction tries
//! again.
//!
//! **Install** (rule: installed snapshot). If a node receives a snapshot of entries that its log lacks, the snapshot
//! replaces the whole log. One batch does this: it begins a new segment with a *reset* record, and has the latest
//! hard state and the entries after the snapshot. If a crash comes after the snapshot got its name and before the
//! reset is durable, the next opening sees that the log lacks the snapshot's last entry, and writes the reset.
//!
//! **When a log is refused.** If a log begins after a base, and no snapshot covers the base, it cannot be opened:
//! [`OpenError::WithoutSnapshot`] says what is missing. A damaged snapshot that the log does not need is ignored, and
//! listed by [`SnapshotStore::damaged`]. Log and snapshots must belong to the same cluster.
//!
//! **Sending and receiving.** A node sends the file as it is. First it sends the *offer*: position, length and
//! checksum. They identify the file, because another node's snapshot of the same entries may have other bytes. The
//! receiver writes to a temporary file whose name contains the offer. So it can resume the transfer even after a
//! power cut. Then it checks which chunks are intact, and writes them again, because the bytes that it reads may
//! never have reached the disk. Another offer begins with an empty file. The whole file is checked before it gets its
//! name.
//!
//! **Save and restore** (rule: skipped entry). A saved snapshot is the same file at another place ([`Saving`]). It
//! cannot bring a lost cluster back, but a new cluster can begin with its state: [`restore`].
//!
//! ## Torn tail or damage
//!
//! After a power cut, a part of the last batch may be missing: a *torn tail*. That is no loss, because the node has
//! not reported this batch to anybody, so the batch is dropped. If a batch is bad that the node has reported, that is
//! *damage*. If the node started nevertheless, it could vote for a leader that lacks a committed entry. In both cases
//! a checksum is wrong. This is how they are told apart (rule: torn tail or damage):
//!
//! * Each batch says how much of the segment was durable before it was written. Bad bytes in that part are damage. So
//!   are a bad header or first batch of a segment, bad bytes in any segment but the last, a segment that is missing in
//!   the middle, and segments that are missing at the beginning if no snapshot covers them.
//! * All other bad bytes are a torn tail. They are overwritten with zeros before anything is appended, so that nobody
//!   takes them for a batch later.
//! * Each batch has the random number of its segment, its own offset, and the checksum of the batch before it. So old
//!   bytes in a reused block, or an entry whose content looks like a batch, are not taken for a batch.
//!
//! If the log is damaged, it is not opened, and no file is changed. The error says in which file the damage is, and
//! where the intact part of the log ends ([`OpenError::Damaged`]).
//!
//! ## Repair
//!
//! The intact part after the damage is still useful (rule: damaged log). Each batch and each header of a segment
//! repeats the state before it: the last entry, the term and the vote. So the first intact one after the damage
//! shows what was lost.
//!
//! * Often no entry is lost: the damaged batch had only a hard state, or entries that were truncated later or that a
//!   snapshot covers. Then the log opens as usual.
//! * Otherwise a [`DamagedLog`] says which entries are missing, and names an *anchor*: the index and term of the last
//!   missing entry, or of a later one. [`raft_core::repair`] says how peers help. The log cannot be opened before the
//!   repair.
//! * [`DamagedLog::mend`] writes the missing entries again, as one batch of the same length as the damaged bytes. The bytes
//!   after it are not changed, so this batch also has the checksum that the next batch expects. After a crash in the
//!   middle, the same part is damaged as before.
//! * [`DamagedLog::truncate_before_damage`] appends a batch that truncates the log before the damage, and adds committed entries instead.
//!   The log has both changes or none.
//!
//! If the term changed within the damage, the lost part may contain a truncation, so entries before the damage may be
//! out of date. A peer that has the anchor shows which of them are right.
//!
//! Some damage cannot be repaired: a damaged header of a segment, damage with nothing intact after it in a segment
//! that must have more, and missing entries after a truncation that reached into them. What the node remembers of its
//! peers (rule: rolled-back disk) is as old as the last hard state before the damage.
//!
//! ### What cannot be noticed
//!
//! * Damage to the very last batch looks like a torn tail, so the batch is dropped although the node has reported it.
//!   [`LogStore::mark`] makes this rare: when nothing was written for [`IDLE_MARK`], and at the end, [`DiskThread`]
//!   appends an empty batch, which says that the last one was durable. Damage is still missed if it happens within
//!   the last second before a crash, or to a sector that has both the end of one batch and the beginning of the last.
//! * If the last segments are missing, or an older copy of the disk was put back, the log is shorter, and intact. The
//!   node's [`witness`], in another folder, shows this. If that folder is old as well, the peers remember what this
//!   node has reported (rule: rolled-back disk).
//! * If a disk reports a successful sync and loses the bytes, this is noticed only if something after them survived.
//!
//! ## When the disk fails
//!
//! After a failed sync, the same file is never synced again (rule: failed sync): the operating system may have
//! forgotten that the bytes are not on the disk, and a second sync would succeed without storing them. So every later
//! write returns the first error, and the daemon must open the log again. What the opening reads may also be in
//! memory only. So it writes the last batches once more and syncs them, before it reports what the log has.
//!
//! A full disk is less serious, and so are too many open files. Such an error comes when a segment is created (or, on
//! some file systems, when a batch is written), before anything depends on the new bytes. The answer is
//! [`WriteError::Full`], and the same write may be tried again. [`DiskThread`] does that every [`FULL_RETRY`], one
//! write at a time, because a vote may still fit where a large group does not. A snapshot that finds no room leaves
//! no file, and may be taken again.
//!
//! ## Reading
//!
//! A [`LogReader`] finds entries by an index in memory, which has one place for every 64 KiB of log. It returns
//! durable entries only, and checks the checksum of each. Afterwards it looks at the index again, so that it never
//! returns an entry that was truncated meanwhile. While the log is open, the bytes of a segment never change, so
//! readers and writer share only the index. A segment is removed from the index before its file is removed. A reader
//! that has opened the file can finish. A reader that comes too late looks at the index again, and finds that the log
//! begins later.
//!
//! ## Limits
//!
//! A group of writes has at most 1 GiB. If it is larger than a segment, it gets a segment of its own size.
//! [`MAX_QUEUED_WRITES`] and [`MAX_QUEUED_BYTES`] limit what may wait for the disk, and [`MAX_GROUP_BYTES`] limits a
//! group, except for its last write. The memory in use is the largest recent group, the index, and, while the log is
//! opened, one piece of 1 MiB or one whole batch.
//!
//! A snapshot has chunks of at most [`SNAPSHOT_CHUNK_BYTES`], one of which is in memory at a time, and a head of at
//! most [`MAX_SNAPSHOT_HEAD_BYTES`], all of which is in memory. The caller limits the length of a received file.
//!
//! ## What this crate does not do
//!
//! The daemon decides when to take a snapshot, how much log to keep for slow peers, and which snapshots to keep.
//! Without snapshots the whole log is kept (rule: without snapshots), and [`LogStore::bytes_used`] says how much that
//! is. Damage in the middle of a snapshot is noticed only when somebody reads it. A snapshot is always sent as a
//! whole, even to a node that has an older one.

pub mod addresses;
mod catalog;
mod damaged_log;
mod disk;
pub mod ended;
mod fields;
mod format;
mod identity;
mod lock;
mod reader;
mod real;
pub mod receipts;
mod recover;
pub mod recovery;
mod replay;
pub mod restore;
pub mod retired;
mod segment;
mod segment_list;
pub mod sim;
mod snapshot;
pub mod stopped;
mod store;
pub mod taken_out;
mod thread;
pub mod witness;

pub use damaged_log::{DamagedLog, RepairError};
pub use disk::{Disk, DiskError, DiskFile, is_full, read_small, replace};
pub use identity::{IDENTITY_FILE, Identity, IdentityError};
pub use lock::{DirectoryLock, LOCK_FILE, LockError};
pub use reader::{LogReader, ReadError};
pub use real::RealDisk;
pub use recover::OpenError;
pub use sim::SimDisk;
pub use snapshot::{
    DamagedSnapshot, MAX_FORMAT_BYTES, MAX_SNAPSHOT_HEAD_BYTES, PART_SUFFIX, SNAPSHOT_CHUNK_BYTES,
    SNAPSHOT_SYNC_BYTES, SaveError, Saving, SnapshotError, SnapshotInfo, SnapshotOffer,
    SnapshotOptions, SnapshotReader, SnapshotReceiver, SnapshotStore, SnapshotWriter,
};
pub use store::{LogStore, MIN_SEGMENT_BYTES, Options, SEGMENT_BYTES, WriteError};
pub use thread::{
    DiskThread, FULL_RETRY, IDLE_MARK, MAX_GROUP_BYTES, MAX_QUEUED_BYTES, MAX_QUEUED_WRITES,
    SubmitError,
};

/// This file is in the folder of the log while the node's state differs from that of the others, and moves aside with it when the node
/// takes another id. It names the cluster, and the last entry whose outcome may be wrong.
pub const QUARANTINE_FILE: &str = "astray";

/// Like [`QUARANTINE_FILE`], while a replay has given other results than the first run, and no other node has confirmed the new state.
pub const REPLAY_FILE: &str = "replay-differs";

/// The end of each message that tells an operator to empty or delete a data directory. The folder `files` may have the last copy of a file.
/// The log and the state come back from other nodes, but a node cannot always know whether any other one has them.
pub const KEEP_FILES: &str = "Whenever you empty a data directory, keep the folder `files` of the file store. Move the rest elsewhere, and \
    delete it only when the cluster serves your data: it may be the last copy. In a secure cluster, also keep the folder `secure`, or \
    give the node a new join token";

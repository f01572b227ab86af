//! Reading the log when it is opened, and deciding whether bad bytes are damage or a torn tail.
//!
//! Only at the end of the last segment may a batch be half written (rule: torn tail or damage). There bad bytes
//! are a torn tail, which is dropped, unless a batch after them states that they were durable. Bad bytes
//! anywhere else are damage: all other batches were durable before the next one was written.

mod survey;

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use raft_core::{ClusterId, Index, Position, SnapshotMeta, test_injects_bug};

use crate::KEEP_FILES;
use crate::damaged_log::DamagedLog;
use crate::disk::{Disk, DiskError, Doing, NamedFile, names, sync_name};
use crate::format::{self, BATCH_HEADER_BYTES, BatchHeader, Flaw, Item, LogState, SegmentHeader};
use crate::replay::{Damage, Lost, Replay};
use crate::segment::{OpenSegment, is_temporary_segment, segment_name, segment_number};
use crate::snapshot::{self, Survey};
use crate::witness::{MemoryLost, Witness, end_is_missing};
use survey::{NextIntact, Window, survey};

/// Files are read in pieces of at least this many bytes.
const READ_BYTES: usize = 1 << 20;

/// The first bytes of a segment, which contain the length of its header.
const HEADER_START_BYTES: usize = 16;

/// The other way out of a log that cannot be opened.
const JOIN_ANEW: &str = "Or, if the other nodes have a leader, remove the node's data directory and let it join as a new node. If they have \
    no leader, keep the directory: it may have the last copy of acknowledged writes";

/// Why a log cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// Something that was durable is no longer what was written. Nothing was changed.
    #[error(
        "the log is damaged at byte {offset} of {path}: {what}. Its entries up to {} are intact. A \
         node must not start on a log that has lost what it promised: restore this file. \
         {JOIN_ANEW}. {KEEP_FILES}", intact.index
    )]
    Damaged {
        /// The file.
        path: String,
        /// Where in it the first bad record begins.
        offset: u64,
        /// What is wrong with it.
        what: String,
        /// The last entry before the damage (rule: damaged log).
        intact: Position,
        /// What is lost, so that it can be fetched from peers. None if nothing after the damage shows it.
        damaged_log: Option<Box<DamagedLog>>,
    },
    /// A whole segment is gone. Nothing was changed.
    #[error(
        "{path} is missing, although the log goes on after it. Restore it. If you have copied this \
         directory over an older copy, copy it again into an empty one. {JOIN_ANEW}. {KEEP_FILES}"
    )]
    Missing {
        /// The file.
        path: String,
    },
    /// The log begins after entries that only a snapshot can stand for, and there is none that does.
    /// Nothing was changed.
    #[error(
        "the log begins behind entry {base}, with {path}, and no complete snapshot covers what is \
         missing: {found}. Restore a file snapshot-* of this node that covers entry {base} beside it \
         (or the missing segments of the log). {JOIN_ANEW}. {KEEP_FILES}"
    )]
    WithoutSnapshot {
        /// The log's first segment.
        path: String,
        /// The last entry that must be covered.
        base: Index,
        /// What snapshots there are, for people.
        found: String,
    },
    /// Snapshots, or a snapshot and the log, are of different clusters. Nothing was changed.
    #[error(
        "{path} is a snapshot of cluster {snapshot}, but the log (or another snapshot) beside it is of \
         cluster {ours}. Put back the files that belong together"
    )]
    OtherCluster {
        /// The snapshot's file.
        path: String,
        /// Its cluster.
        snapshot: ClusterId,
        /// The other one.
        ours: ClusterId,
    },
    /// The bytes are intact, but of a kind that this version does not know. Nothing was changed.
    #[error("{path} was written by another version of the program (at byte {offset}: {what})")]
    Unknown {
        /// The file.
        path: String,
        /// Where.
        offset: u64,
        /// What is not known.
        what: String,
    },
    /// The log is whole, and ends before what this node has promised (rule: older copy put back). Nothing was
    /// changed.
    #[error(transparent)]
    MemoryLost(Box<MemoryLost>),
    /// The disk refused.
    #[error(transparent)]
    Disk(#[from] DiskError),
}

/// What to do with a log that lacks entries in its middle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WithLost {
    Refuse,
    /// Read it, in order to truncate it before the missing entries.
    Accept,
}

/// Reads the Raft log at startup, by replaying its segment files in order. Checks it against the snapshots in the same folder,
/// and against the `witness`, a file in another folder that records how far the log once reached. If a check fails, no file is
/// changed. Otherwise removes temporary files, and makes the end of the log durable.
///
/// Returns the replayed state and the newest snapshot. `with_lost` says whether damaged entries in the middle of the log are an
/// error; only a repair accepts them.
pub(crate) fn recover(
    disk: &dyn Disk,
    with_lost: WithLost,
    witness: Option<&Witness>,
) -> Result<(Replay, Option<Arc<SnapshotMeta>>), OpenError> {
    let names = names(disk, "log")?;
    let mut numbers: Vec<u64> = names.iter().filter_map(|n| segment_number(n)).collect();
    numbers.sort_unstable();
    let snapshots = snapshot::survey(disk, &names)?;
    // The first segment may have any number. Whether a snapshot covers the ones before it is checked below.
    let first = numbers.first().copied().unwrap_or(1);
    // After the last intact batch, a power cut may have left a torn write, up to the offset `dirty_end`.
    let (mut replay, dirty_end) = replay_segments(disk, first, numbers)?;
    // The base is the entry just before the log's first one. Its term can be unknown after a truncation and a compaction.
    replay.advance_base_if_term_unknown();
    let snapshot = check_snapshots(disk, &mut replay, &snapshots, first)?;
    if let Some(snapshot) = &snapshot {
        replay.drop_damage_covered_by(snapshot.position);
        if !replay.holds(snapshot.position) {
            // The log lacks the snapshot's last entry, so the snapshot will replace the whole log. No damage matters then.
            // There is one exception: a repair has left out entries after this snapshot, because a newer snapshot covered them. That
            // one is gone now. The log must then be refused and not replaced, because it may end with acknowledged entries.
            let needs_newer = |it: &Lost| it.damage.is_none() && it.last > snapshot.position.index;
            replay.lost.retain(needs_newer);
        }
    }
    // Check the witness before reporting damage. The report leads to a repair, which may reset the witness. After that, nothing
    // would show that the log is an older copy.
    let (term, last) = (replay.hard_state.current_term, replay.terms.end());
    if let Some(lost) = witness.and_then(|witness| end_is_missing(disk, witness, term, last)) {
        return Err(OpenError::MemoryLost(Box::new(lost)));
    }
    if let Some(error) = error_for_lost_entries(disk, &replay, snapshot.as_deref())
        && with_lost == WithLost::Refuse
    {
        return Err(error);
    }
    for name in names.iter().filter(|name| is_temporary_segment(name)) {
        disk.remove(name).doing("remove", disk, name)?;
    }
    // Nothing on the disk says whether the sync of a repair has succeeded.
    for (segment, bytes) in &replay.repaired {
        let file = NamedFile::open(disk, &segment_name(*segment))?;
        write_again(&file, bytes.clone())?;
        file.sync()?;
    }
    if let Some(current) = &mut replay.current {
        make_end_durable(disk, current, dirty_end)?;
        current.synced = current.end;
        // Only tests read this range of bytes, which are written from now on and confirmed as durable.
        current.vouched = current.end..current.end;
    }
    Ok((replay, snapshot))
}

/// Replays the log's segment files at startup. Their sorted `numbers` must count up from `first` without a gap. Returns the state
/// of the log, and the offset in the last file up to which a power cut may have left a torn write.
fn replay_segments(
    disk: &dyn Disk,
    first: u64,
    numbers: Vec<u64>,
) -> Result<(Replay, u64), OpenError> {
    let mut replay = Replay::default();
    // The segment that is open and not yet replayed.
    let mut pending: Option<(SegmentHeader, OpenSegment)> = None;
    for (expected, number) in (first..).zip(numbers) {
        if number != expected {
            let path = disk.path(&segment_name(expected));
            return Err(OpenError::Missing { path });
        }
        // Open this segment before replaying the previous one, because its header says where that one ends.
        let mut next = open_segment(disk, number);
        if let Some((header, segment)) = &mut pending {
            let next_header = next.as_ref().ok().map(|(header, _)| header);
            replay_segment(header, segment, next_header, &mut replay)?;
        }
        if let Err(OpenError::Damaged { intact, .. }) = &mut next {
            *intact = replay.last_intact();
        }
        pending = Some(next?);
    }
    let mut dirty_end = 0;
    if let Some((header, mut last)) = pending {
        dirty_end = replay_segment(&header, &mut last, None, &mut replay)?;
        // New batches will be appended to the last segment.
        replay.current = Some(last);
    }
    Ok((replay, dirty_end))
}

/// Builds the error that refuses to open a log in which damaged bytes have destroyed entries. `replay` is the result of reading
/// the log. The error names the first damaged place and the last intact entry before it. Its `damaged_log` describes what to
/// fetch from peers. `None` if no entry is lost.
fn error_for_lost_entries(
    disk: &dyn Disk,
    replay: &Replay,
    snapshot: Option<&SnapshotMeta>,
) -> Option<OpenError> {
    let lost = replay.lost.first()?;
    let left_out = "entries are needed that an earlier repair has left out. If a file snapshot-* is missing or damaged, put that back";
    let (path, offset, what) = match &lost.damage {
        Some((damage, _)) => (disk.path(&damage.name), damage.start, damage.what),
        // An earlier repair has left these entries out, because they were not needed then. No bytes are damaged now, so the
        // error names the log as a whole.
        None => (disk.path("log"), 0, left_out),
    };
    Some(OpenError::Damaged {
        path,
        offset,
        what: what.to_owned(),
        intact: replay.entry_at(lost.first - 1),
        damaged_log: DamagedLog::new(lost, &replay.terms, snapshot).map(Box::new),
    })
}

/// Part of opening the log. `replay` is the result of reading the log, and `survey` lists the snapshot files in its folder,
/// oldest first. Checks that the log and all snapshots belong to one cluster, and stores that cluster's id in `replay`. Also
/// checks that the newest snapshot covers all entries that were compacted away (rule: one index per snapshot). Returns that
/// snapshot. `first_segment`, the number of the log's first file, is only used in an error.
fn check_snapshots(
    disk: &dyn Disk,
    replay: &mut Replay,
    survey: &Survey,
    first_segment: u64,
) -> Result<Option<Arc<SnapshotMeta>>, OpenError> {
    let newest = survey.complete.last().map(|newest| newest.meta.clone());
    let of_newest = newest.as_ref().map(|newest| newest.cluster_id);
    // A compacted log no longer has the first entry, which names the cluster. Then the newest snapshot decides.
    let ours = replay.facts.cluster_id.or(of_newest);
    for other in &survey.complete {
        if let Some(ours) = ours
            && other.meta.cluster_id != ours
        {
            return Err(OpenError::OtherCluster {
                path: disk.path(&snapshot::snapshot_name(other.meta.position)),
                snapshot: other.meta.cluster_id,
                ours,
            });
        }
    }
    replay.facts.cluster_id = ours;
    // The index just before the log's first entry; 0 if nothing was compacted.
    let base = replay.terms.base.index;
    let covered = newest.as_ref().map_or(0, |newest| newest.position.index);
    if covered < base {
        let mut found: Vec<String> = survey.damaged.iter().map(|d| d.to_string()).collect();
        found.push(match covered {
            0 => "there is no intact one".to_owned(),
            covered => format!("the newest intact one ends with entry {covered}"),
        });
        return Err(OpenError::WithoutSnapshot {
            path: disk.path(&segment_name(first_segment)),
            base,
            found: found.join("; "),
        });
    }
    Ok(newest)
}

/// Opens the segment file with this number, and reads and checks its header. An error does not say yet how far the log is intact.
fn open_segment(disk: &dyn Disk, number: u64) -> Result<(SegmentHeader, OpenSegment), OpenError> {
    let name = segment_name(number);
    let error = |flaw| open_error(disk.path(&name), 0, Position::ZERO, flaw);
    let file = NamedFile::open(disk, &name)?;
    let file_bytes = file.length()?;
    // The header's length varies, and is stored in its first bytes.
    let start = file.read(0, HEADER_START_BYTES)?;
    let header_bytes = SegmentHeader::length(&start).map_err(error)?;
    let bytes = file.read(0, header_bytes as usize)?;
    let (header, checksum) = SegmentHeader::decode(&bytes).map_err(error)?;
    if header.number != number {
        let what = "it is another segment under this one's name";
        return Err(error(Flaw::Damaged(what)));
    }
    let segment = OpenSegment::new(file, &header, file_bytes, header_bytes, checksum);
    Ok((header, segment))
}

fn open_error(path: String, offset: u64, intact: Position, flaw: Flaw) -> OpenError {
    match flaw {
        Flaw::Damaged(what) => OpenError::Damaged {
            path,
            offset,
            what: what.to_owned(),
            intact,
            damaged_log: None,
        },
        Flaw::Unknown(what) => OpenError::Unknown { path, offset, what },
    }
}

/// Reads the batches of one segment file, applies their records to `replay`, and moves `segment.end` past them. `next` is the
/// header of the next segment, if there is one: it says where this one must end.
///
/// Bad bytes at the end of the last segment are a *torn tail*, a write that a power cut has interrupted, unless they are in
/// its first batch, or a later batch says that they were durable. All other bad bytes are damage. If intact bytes follow and show
/// which entries are lost, these are noted, and reading goes on; otherwise it is an error.
///
/// Returns where the torn tail ends, which the caller overwrites with zeros; without one, where the batches end.
fn replay_segment(
    header: &SegmentHeader,
    segment: &mut OpenSegment,
    next: Option<&SegmentHeader>,
    replay: &mut Replay,
) -> Result<u64, OpenError> {
    // Only the header was read so far, so `segment.end` is where the first batch begins.
    let (first_batch_offset, path) = (segment.end, segment.file.path.clone());
    let error = |replay: &Replay, offset, flaw| {
        open_error(path.to_string(), offset, replay.last_intact(), flaw)
    };
    let begun = replay.begin_segment(header, segment.bytes);
    begun.map_err(|flaw| error(replay, 0, flaw))?;
    // A read buffer over the file.
    let mut window = Window::new(&segment.file, segment.bytes);
    loop {
        let offset = segment.end;
        // The end that the next segment's header names is reached. Offset and checksum must match it exactly.
        if let Some(next) = next.filter(|next| offset >= next.previous_end) {
            if (offset, segment.checksum) != (next.previous_end, next.previous_checksum) {
                let what = "the next segment continues another end";
                return Err(error(replay, offset, Flaw::Damaged(what)));
            }
            return Ok(offset);
        }
        match read_batch(&mut window, segment)? {
            Ok((batch, checksum, body)) => {
                replay_batch(
                    header.number,
                    offset == first_batch_offset,
                    &batch,
                    &body,
                    replay,
                )
                .map_err(|(offset, flaw)| error(replay, offset, flaw))?;
                segment.end = batch.end();
                segment.synced = batch.synced;
                // An empty batch (a mark) only states that the bytes before it are durable.
                segment.marked = batch.count == 0;
                // Each batch repeats the checksum of the one before. A batch that a repair has written has a new checksum, so
                // it carries the original one in `following`.
                segment.checksum = batch.following.unwrap_or(checksum);
            }
            Err(what) => {
                // No intact batch begins here. Search the rest of the file for later batches.
                let rest = survey(&mut window, header.generation, offset, next)?;
                // A power cut cannot tear these batches: a segment gets its name only after its first batch is durable, and the
                // next segment begins only after all batches of this one are durable.
                let must_be_intact = next.is_some() || offset == first_batch_offset;
                // Whether a later batch proves that the bad bytes were durable. In tests, an injected bug overlooks that proof.
                let proven_durable =
                    || rest.was_durable && !test_injects_bug!(DamageTakenForTornTail);
                if !must_be_intact && !proven_durable() {
                    // A torn tail.
                    return Ok(rest.dirty_end);
                }
                // Damage. Record it for a repair, and continue at the next intact place.
                let Some(intact) = rest.next_intact else {
                    return Err(error(replay, offset, Flaw::Damaged(what)));
                };
                let damage = describe_damage(segment, &intact, replay, what);
                let skipped = replay.skip_damage(damage, &intact.log_state);
                skipped.map_err(|_| error(replay, offset, Flaw::Damaged(what)))?;
                (segment.end, segment.checksum) = (intact.offset, intact.previous);
            }
        }
    }
}

type Batch = (BatchHeader, u32, Bytes);

/// Describes, for a later repair, the damaged bytes from `segment.end` up to the next `intact` place. `replay` is the state of
/// the log before them, and `what` says what is wrong with them.
fn describe_damage(
    segment: &OpenSegment,
    intact: &NextIntact,
    replay: &Replay,
    what: &'static str,
) -> Damage {
    Damage {
        name: segment.file.name.clone(),
        generation: segment.generation, // The segment's random id, which each of its batches carries.
        start: segment.end,
        end: intact.offset,
        // Batches form a chain: each stores the checksum of the one before it. These are the two loose ends: the checksum of the last
        // good batch before the damage, and the checksum that the first good batch after it expects of its predecessor.
        previous: segment.checksum,
        following: intact.previous,
        before: LogState::new(replay.terms.end(), &replay.hard_state),
        what,
    }
}

/// Reads and checks the batch of log records at the offset `segment.end`, through the read buffer `window`. Returns its header,
/// the checksum of that header, and the bytes of its records. The inner error says why no intact batch begins there; the outer
/// error is an I/O error. `test_injects_bug!` is false except in tests that switch a check off on purpose.
fn read_batch(
    window: &mut Window,
    segment: &OpenSegment,
) -> Result<Result<Batch, &'static str>, DiskError> {
    let offset = segment.end;
    let bytes = window.read(offset, BATCH_HEADER_BYTES as u64)?;
    let Some((header, checksum)) = BatchHeader::decode(&bytes) else {
        return Ok(Err("there is no intact header of a batch"));
    };
    // Segment files are reused, so old batches may still lie here. A true batch has this segment's random id (`generation`) and
    // its own offset.
    let is_of_segment = header.generation == segment.generation;
    let is_of_segment = is_of_segment || test_injects_bug!(BatchOfAnySegmentTaken);
    if !is_of_segment || header.offset != offset {
        return Ok(Err("the batch belongs to another segment or place"));
    }
    // It also repeats the checksum of the header before it. `synced` is the offset up to which the file was durable before the
    // batch was written, so it cannot be greater than the batch's offset.
    let continues = header.previous == segment.checksum;
    let continues = continues || test_injects_bug!(BatchOfAnySegmentTaken);
    if !continues || header.synced > offset {
        return Ok(Err("the batch does not continue the one before"));
    }
    let body = window.body_of(&header)?;
    let is_intact = crc32c::crc32c(&body) == header.body_crc;
    let is_intact = is_intact || test_injects_bug!(ChecksumIgnored);
    if body.len() != header.body_bytes as usize || !is_intact {
        return Ok(Err("the batch fails its checksum"));
    }
    Ok(Ok((header, checksum, body)))
}

/// Part of reading the log at startup: applies each record in the `body` of one batch to `replay`, the state of the log that is
/// being rebuilt. `segment` is the number of the batch's file, and `is_first` says that it is the first batch of that file. An
/// error comes with the offset of the bad bytes in the file.
fn replay_batch(
    segment: u64,
    is_first: bool,
    header: &BatchHeader,
    body: &Bytes,
    replay: &mut Replay,
) -> Result<(), (u64, Flaw)> {
    // The header repeats the last entry, the term and the vote before this batch. They must match what was replayed so far.
    let begun = replay.begin_batch(&header.log_state);
    begun.map_err(|flaw| (header.offset, flaw))?;
    // Where the next record begins in `body`.
    let mut in_body = 0;
    for _ in 0..header.count {
        let start = header.offset + (BATCH_HEADER_BYTES + in_body) as u64;
        let with_offset = |flaw| (start, flaw);
        let Item::Record(record, length) = format::item(body, in_body).map_err(with_offset)? else {
            let what = "the batch has fewer records than it says";
            return Err(with_offset(Flaw::Damaged(what)));
        };
        // A record that resets the log is valid only as the first record of a segment.
        let begins_segment = is_first && in_body == 0;
        let applied = replay.apply(
            record,
            begins_segment,
            segment,
            start,
            start + length as u64,
        );
        applied.map_err(with_offset)?;
        in_body += length;
    }
    // Only a batch that a repair has written over damaged bytes has `following`. It lacks any change of term or vote that those
    // bytes held, so this flag makes the replay take both from the next batch's header.
    replay.follows_repaired_batch = header.following.is_some();
    if replay.follows_repaired_batch {
        replay.repaired.push((segment, header.offset..header.end()));
    }
    Ok(())
}

/// The last step of reading the log at startup: makes what was read durable, before the node relies on it. `last` is the last
/// segment file. Its intact batches end at `last.end`, and a torn write may follow up to `dirty_end`. `test_injects_bug!` is
/// false except in tests that switch a step off on purpose.
fn make_end_durable(disk: &dyn Disk, last: &OpenSegment, dirty_end: u64) -> Result<(), DiskError> {
    let (file, end) = (&last.file, last.end);
    // Overwrite the torn write with zeros, so that none of its bytes is taken for a batch later.
    let zeros = vec![0; chunk_length(end, dirty_end)];
    if !test_injects_bug!(TornTailKept) {
        for offset in (end..dirty_end).step_by(READ_BYTES) {
            file.write(offset, &zeros[..chunk_length(offset, dirty_end)])?;
        }
    }
    if !test_injects_bug!(CacheBelieved) {
        write_again(file, last.synced..end)?;
    }
    file.sync()?;
    // Sync the directory, too: the previous process may have died just after naming a segment or a snapshot.
    sync_name(disk, &file.name)
}

/// Prepares a sync of bytes that may be in the page cache only. After a failed fsync the kernel may regard them as clean, so that
/// another fsync stores nothing (rule: failed sync).
fn write_again(file: &NamedFile, mut left: Range<u64>) -> Result<(), DiskError> {
    while !left.is_empty() {
        let bytes = file.read(left.start, chunk_length(left.start, left.end))?;
        if bytes.is_empty() {
            return Err(file.too_short());
        }
        file.write(left.start, &bytes)?;
        left.start += bytes.len() as u64;
    }
    Ok(())
}

/// How many of the bytes between two offsets are read or written in one call.
fn chunk_length(from: u64, to: u64) -> usize {
    (to - from).min(READ_BYTES as u64) as usize
}

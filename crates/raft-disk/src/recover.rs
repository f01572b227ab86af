//! Reading the log when it is opened, and deciding whether bad bytes are damage or a torn tail.
//!
//! Only at the end of the last segment may a batch be half written (rule: torn tail or damage). There bad bytes
//! are a torn tail, which is dropped, unless a batch after them states that they were durable. Bad bytes
//! anywhere else are damage: all other batches were durable before the next one was written.

mod survey;

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use raft_core::{ClusterId, Index, Position, SnapshotMeta, mutant};

use crate::damaged_log::DamagedLog;
use crate::disk::{Disk, DiskError, Doing, NamedFile, names, sync_name};
use crate::format::{self, BATCH_HEADER_BYTES, BatchHeader, Flaw, Item, LogState, SegmentHeader};
use crate::replay::{Damage, Replay};
use crate::segment::{is_half_made, segment_name, segment_number};
use crate::snapshot::{self, Survey};
use crate::witness::{MemoryLost, Witness, end_is_missing};
use survey::{Window, survey};

/// Files are read in pieces of at least this many bytes.
const READ_BYTES: usize = 1 << 20;

/// The first bytes of a segment, which contain the length of its header.
const HEADER_START_BYTES: usize = 16;

/// Why a log cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// Something that was durable is no longer what was written. Nothing was changed.
    #[error(
        "the log is damaged at byte {offset} of {path}: {what}. Its entries up to {} are intact. A \
         node must not start on a log that has lost what it promised: restore this file, or remove \
         the node's data directory and let it join as a new node", intact.index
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
        "{path} is missing, although the log goes on after it. Restore it, or remove the node's data \
         directory and let it join as a new node"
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
         (or the missing segments of the log), or remove the node's data directory and let it join as \
         a new node"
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

/// A segment, as far as it was read or written.
#[derive(Debug)]
pub(crate) struct OpenSegment {
    pub file: NamedFile,
    pub number: u64,
    pub generation: u64,
    /// Size of the file.
    pub bytes: u64,
    /// Where the next batch goes.
    pub end: u64,
    /// Everything below this is durable.
    pub synced: u64,
    /// The last batch is a mark ([`crate::LogStore::mark`]).
    pub marked: bool,
    /// Checksum of the last header.
    pub checksum: u32,
    /// The bytes that were written since the opening, and of which a later batch says that they are durable.
    pub vouched: Range<u64>,
}

struct Segment {
    file: NamedFile,
    length: u64,
    header: SegmentHeader,
    header_bytes: u64,
    checksum: u32,
}

/// What to do with a log that lacks entries in its middle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WithLost {
    Refuse,
    /// Read it, in order to truncate it before the missing entries.
    Accept,
}

/// Reads a log, compares it with the snapshots beside it and with the node's witness, and cleans its end.
/// Nothing is changed if anything is wrong. Also returns the newest snapshot.
pub(crate) fn recover(
    shared: &Arc<dyn Disk>,
    with_lost: WithLost,
    witness: Option<&Witness>,
) -> Result<(Replay, Option<Arc<SnapshotMeta>>), OpenError> {
    let disk = &**shared;
    let names = names(disk, "log")?;
    let mut numbers: Vec<u64> = names.iter().filter_map(|n| segment_number(n)).collect();
    numbers.sort_unstable();
    let survey = snapshot::survey(disk, &names)?;
    let mut replay = Replay::default();
    let mut segment: Option<Segment> = None;
    // The first segment may have any number. Whether a snapshot covers the ones before it is checked below.
    let first = numbers.first().copied().unwrap_or(1);
    for (expected, number) in (first..).zip(numbers) {
        if number != expected {
            return Err(OpenError::Missing {
                path: disk.path(&segment_name(expected)),
            });
        }
        // Open the next segment first, because its header says where this one ends.
        let next = open_segment(disk, number, replay.terms.end())?;
        if let Some(segment) = &segment {
            replay_segment(segment, Some(&next.header), &mut replay)?;
        }
        segment = Some(next);
    }
    let end = segment.map(|last| replay_segment(&last, None, &mut replay));
    let end = end.transpose()?;
    replay.settle_base();
    let snapshot = check_snapshots(disk, &mut replay, &survey, first)?;
    if let Some(snapshot) = &snapshot {
        replay.cover(snapshot.position);
        if !replay.holds(snapshot.position) {
            // The snapshot will replace the whole log, so no lost entry matters.
            replay.lost.clear();
        }
    }
    // Before the damage is reported: a repair makes the witness forget the end of the log, and then nothing would show
    // that the log is an older copy.
    let (term, ends) = (replay.hard_state.current_term, replay.terms.end());
    if let Some(lost) = witness.and_then(|witness| end_is_missing(disk, witness, term, ends)) {
        return Err(OpenError::MemoryLost(Box::new(lost)));
    }
    if let Some(refusal) = refuse_lost(disk, &replay, snapshot.as_deref())
        && with_lost == WithLost::Refuse
    {
        return Err(refusal);
    }
    for name in names.iter().filter(|name| is_half_made(name)) {
        disk.remove(name).doing("remove", disk, name)?;
    }
    if let Some((mut current, dirty_end)) = end {
        make_end_durable(disk, &current, dirty_end)?;
        current.synced = current.end;
        current.vouched = current.end..current.end;
        replay.current = Some(current);
    }
    Ok((replay, snapshot))
}

/// The error if the log lacks entries in its middle; `None` if it lacks none.
fn refuse_lost(
    disk: &dyn Disk,
    replay: &Replay,
    snapshot: Option<&SnapshotMeta>,
) -> Option<OpenError> {
    let lost = replay.lost.first()?;
    let (path, offset, what) = match &lost.damage {
        Some((damage, _)) => (disk.path(&damage.name), damage.start, damage.what),
        None => (
            disk.path("log"),
            0,
            "entries are needed that an earlier repair has left out",
        ),
    };
    let index = lost.first - 1;
    let term = replay.terms.term_at(index).unwrap_or(0);
    Some(OpenError::Damaged {
        path,
        offset,
        what: what.to_owned(),
        intact: Position { index, term },
        damaged_log: DamagedLog::new(lost, &replay.terms, snapshot).map(Box::new),
    })
}

/// Checks that log and snapshots are of one cluster, and that no entry is missing between them (rule: one index
/// per snapshot). Returns the newest snapshot.
fn check_snapshots(
    disk: &dyn Disk,
    replay: &mut Replay,
    survey: &Survey,
    first_segment: u64,
) -> Result<Option<Arc<SnapshotMeta>>, OpenError> {
    let newest = survey.complete.last().map(|newest| newest.meta.clone());
    let of_newest = newest.as_ref().map(|newest| newest.cluster_id);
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

/// Opens a segment and reads its header. `intact` is where the log that was read so far ends.
fn open_segment(disk: &dyn Disk, number: u64, intact: Position) -> Result<Segment, OpenError> {
    let name = segment_name(number);
    let wrong = |flaw| open_error(disk.path(&name), 0, intact, flaw);
    let file = NamedFile::open(disk, &name)?;
    let length = file.length()?;
    let start = file.read(0, HEADER_START_BYTES)?;
    let header_bytes = SegmentHeader::length(&start).map_err(wrong)?;
    let bytes = file.read(0, header_bytes as usize)?;
    let (header, checksum) = SegmentHeader::decode(&bytes).map_err(wrong)?;
    if header.number != number {
        return Err(wrong(Flaw::Damaged(
            "it is another segment under this one's name",
        )));
    }
    Ok(Segment {
        file,
        length,
        header,
        header_bytes,
        checksum,
    })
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

/// Replays all batches of a segment, and returns where they end. From there up to the second number there may be bytes
/// that look like a batch. `next`: the header of the next segment, if there is one. It says where this segment must end.
/// If bytes in the middle are damaged, notes which entries are lost, and goes on after them.
fn replay_segment(
    segment: &Segment,
    next: Option<&SegmentHeader>,
    replay: &mut Replay,
) -> Result<(OpenSegment, u64), OpenError> {
    let header = &segment.header;
    let first = segment.header_bytes;
    let wrong = |replay: &Replay, offset, flaw| {
        let path = segment.file.path.to_string();
        open_error(path, offset, replay.terms.end(), flaw)
    };
    let begun = replay.begin_segment(header, segment.length);
    begun.map_err(|flaw| wrong(replay, 0, flaw))?;
    let mut window = Window::new(&segment.file, segment.length);
    let mut current = OpenSegment {
        file: segment.file.clone(),
        number: header.number,
        generation: header.generation,
        bytes: segment.length,
        end: first,
        synced: first,
        marked: false,
        checksum: segment.checksum,
        vouched: 0..0,
    };
    loop {
        let end = current.end;
        // The header of the next segment says where this one ends.
        if let Some(next) = next
            && end >= next.previous_end
        {
            if (end, current.checksum) != (next.previous_end, next.previous_checksum) {
                let what = "the next segment continues another end";
                return Err(wrong(replay, end, Flaw::Damaged(what)));
            }
            return Ok((current, end));
        }
        match read_batch(&mut window, &current)? {
            Ok((batch, checksum, body)) => {
                let begun = replay.begin_batch(&batch.log_state);
                begun.map_err(|flaw| wrong(replay, end, flaw))?;
                replay_batch(header.number, end == first, &batch, &body, replay)
                    .map_err(|(at, flaw)| wrong(replay, at, flaw))?;
                current.end = batch.end();
                current.synced = batch.synced;
                current.marked = batch.count == 0;
                current.checksum = batch.following.unwrap_or(checksum);
                replay.mended = batch.following.is_some();
            }
            Err(what) => {
                // No intact batch begins here. What comes after it shows whether this is the torn end of the
                // log, or damage in its middle.
                let rest = survey(&mut window, header.generation, end, next)?;
                // A segment gets its name when its first batch is durable. The next segment is begun when all
                // batches of this one are durable.
                let must_be_intact = next.is_some() || end == first;
                if !must_be_intact && (!rest.was_durable || mutant!(DamageTakenForTornTail)) {
                    // A torn tail. It is overwritten with zeros later.
                    return Ok((current, rest.dirty_end));
                }
                let Some(behind) = rest.behind else {
                    return Err(wrong(replay, end, Flaw::Damaged(what)));
                };
                let damage = Damage {
                    name: segment.file.name.clone(),
                    generation: header.generation,
                    start: end,
                    end: behind.at,
                    previous: current.checksum,
                    following: behind.previous,
                    before: LogState::new(replay.terms.end(), &replay.hard_state),
                    what,
                };
                // The log goes on after the damage. Which entries are missing is noted for the repair.
                let skipped = replay.skip_damage(damage, &behind.log_state);
                skipped.map_err(|_| wrong(replay, end, Flaw::Damaged(what)))?;
                (current.end, current.checksum) = (behind.at, behind.previous);
            }
        }
    }
}

type Batch = (BatchHeader, u32, Bytes);

/// The batch at the current end, with its checksum and its records; or what is wrong there. The outer error: the disk
/// refused.
fn read_batch(
    window: &mut Window,
    current: &OpenSegment,
) -> Result<Result<Batch, &'static str>, DiskError> {
    let offset = current.end;
    let bytes = window.read(offset, BATCH_HEADER_BYTES as u64)?;
    let Some((header, checksum)) = BatchHeader::decode(&bytes) else {
        return Ok(Err("there is no intact header of a batch"));
    };
    let ours = header.generation == current.generation || mutant!(BatchOfAnySegmentTaken);
    if !ours || header.offset != offset {
        return Ok(Err("the batch belongs to another segment or place"));
    }
    let continues = header.previous == current.checksum || mutant!(BatchOfAnySegmentTaken);
    if !continues || header.synced > offset {
        return Ok(Err("the batch does not continue the one before"));
    }
    let body_at = offset + BATCH_HEADER_BYTES as u64;
    let body = window.read(body_at, u64::from(header.body_bytes))?;
    let sound = crc32c::crc32c(&body) == header.body_crc || mutant!(ChecksumIgnored);
    if body.len() != header.body_bytes as usize || !sound {
        return Ok(Err("the batch fails its checksum"));
    }
    Ok(Ok((header, checksum, body)))
}

/// Replays the records of one batch. `is_first`: no batch of the segment comes before it. An error comes with the
/// place of the bad record in the file.
fn replay_batch(
    segment: u64,
    is_first: bool,
    header: &BatchHeader,
    body: &Bytes,
    replay: &mut Replay,
) -> Result<(), (u64, Flaw)> {
    let body_start = header.offset + BATCH_HEADER_BYTES as u64;
    // Where the next record begins in `body`.
    let mut at = 0;
    for _ in 0..header.count {
        let start = body_start + at as u64;
        let wrong = |flaw| (start, flaw);
        let Item::Record(record, length) = format::item(body, at).map_err(wrong)? else {
            let what = "the batch has fewer records than it says";
            return Err(wrong(Flaw::Damaged(what)));
        };
        let begins_segment = is_first && at == 0;
        at += length;
        let end = body_start + at as u64;
        replay
            .apply(record, begins_segment, segment, start, end)
            .map_err(wrong)?;
    }
    Ok(())
}

/// Makes the end of the log durable as it was read, before anybody relies on it.
///
/// * A torn tail is overwritten with zeros: none of its bytes may look like a batch later on.
/// * Batches are written once more if no later batch says that they are durable. If an earlier process died, or its
///   sync failed, they may be in the system's memory only, and the system may believe that they are on the disk.
///   Then a sync alone would store nothing (rule: failed sync).
/// * The names of segments and snapshots are synced as well, in case an earlier process died before it did so.
///   (If there is no segment, there is no snapshot either, or the log is reset next, and that syncs the names, too.)
fn make_end_durable(disk: &dyn Disk, last: &OpenSegment, dirty_end: u64) -> Result<(), DiskError> {
    let (file, end) = (&last.file, last.end);
    let zeros = vec![0; (dirty_end - end).min(READ_BYTES as u64) as usize];
    let mut at = end;
    while at < dirty_end && !mutant!(TornTailKept) {
        let chunk = (dirty_end - at).min(READ_BYTES as u64);
        file.write(at, &zeros[..chunk as usize])?;
        at += chunk;
    }
    let mut at = last.synced;
    while at < end && !mutant!(CacheBelieved) {
        let bytes = file.read(at, (end - at).min(READ_BYTES as u64) as usize)?;
        if bytes.is_empty() {
            return Err(file.too_short());
        }
        file.write(at, &bytes)?;
        at += bytes.len() as u64;
    }
    file.sync()?;
    sync_name(disk, &file.name)
}

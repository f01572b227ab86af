//! The bytes of a segment. Pure: nothing here touches a disk.
//!
//! ```text
//! segment  = header batch* rest        (zeros, or old content)
//! header   = magic version length generation number last_index last_term
//!            previous_end previous_checksum hard_state_length hard_state crc        (padded to 8)
//! batch    = magic length generation offset synced previous count body_crc
//!            flags following last_index last_term current_term voted_for crc
//!            record{count}                                                          (padded to 8)
//! record   = kind length crc content
//! ```
//!
//! All numbers are big-endian. What each check is for:
//!
//! * `crc` of a record: a reader may start in the middle of a batch, and can still check each record.
//! * `body_crc`: the whole batch is there. One [`raft_core::Write`] is never divided between two batches, so the log
//!   has all of it or nothing.
//! * `generation` is a random number of the segment, and `offset` is the place of the batch in it. They differ for
//!   bytes that only look like a batch: old content of a reused block, or an entry of a client.
//! * `previous` is the checksum of the header before this one. So no batch can be left out or exchanged.
//! * `synced`: everything in the segment below this offset was durable before this batch was written. If bytes below
//!   it are bad, the disk has lost something that the node had reported (rule: torn tail or damage).
//! * `last_index`, `last_term`, `current_term`, `voted_for`: the state of the log before this batch. It is needed if
//!   the bytes before the batch are damaged (rule: damaged log).
//! * `following` is set in a batch that a repair has written over damaged ones. The next batch is an old one, and its
//!   `previous` is the checksum of the damaged batch before it. This field repeats that checksum.

use bytes::{Buf, BufMut, Bytes};
use raft_core::{Entry, HardState, Index, NodeId, Payload, Position, Term};

/// The format that this version writes, and the only one that it reads.
pub(crate) const VERSION: u32 = 2;

/// Batches begin at multiples of this.
pub(crate) const ALIGNMENT: u64 = 8;

/// Length of a batch's header.
pub(crate) const BATCH_HEADER_BYTES: usize = 96;

/// The longest batch: its length must fit its field with room to spare, and a reader's memory.
pub(crate) const MAX_BATCH_BYTES: usize = 1 << 30;

/// The longest header of a segment. It contains the hard state, which grows with each voter that the node has ever
/// met.
pub(crate) const MAX_SEGMENT_HEADER_BYTES: u64 = 16 << 20;

const SEGMENT_MAGIC: u64 = u64::from_be_bytes(*b"leekyLog");
const SEGMENT_FIXED_BYTES: usize = 72;
/// Its first byte differs from all kinds of records, and from the zero of padding. So a reader always knows
/// what comes next.
const BATCH_MAGIC: u32 = u32::from_be_bytes([BATCH, b'b', b'a', b't']);
const BATCH: u8 = 0xB7;
const PADDING: u8 = 0;
const HARD_STATE: u8 = 1;
const TRUNCATE: u8 = 2;
const ENTRY: u8 = 3;
const RESET: u8 = 4;
const LOST: u8 = 5;
const RECORD_HEADER_BYTES: usize = 9;
const ENTRY_FIXED_BYTES: usize = 24;
/// The term, whether the node has voted, for whom, and the number of peers.
const HARD_STATE_FIXED_BYTES: usize = 8 + 1 + 16 + 4;
/// A peer's id, how often it has started, and its term.
const PEER_BYTES: usize = 16 + 8 + 8;
const RESET_BYTES: usize = 24;
const LOST_BYTES: usize = 24;
const HAS_VOTED: u32 = 1;
const IS_REPAIR: u32 = 2;

/// What is wrong with some bytes, for people.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Flaw {
    /// They are not what was written.
    #[error("{0}")]
    Damaged(&'static str),
    /// They are intact, and this version cannot read them.
    #[error("{0}")]
    Unknown(String),
}

/// Log segments and snapshot files both begin with 16 bytes: a magic number, a format version, and the length of their header.
/// `start` holds the first bytes of such a file. Checks the magic number and the version, and returns the length. `cut_off` is
/// the error text if `start` is too short, and `foreign` if the magic number is wrong.
pub(crate) fn head_length(
    start: &[u8],
    (our_magic, our_version): (u64, u32),
    cut_off: &'static str,
    foreign: &'static str,
) -> Result<u64, Flaw> {
    let mut fields = start.get(..16).ok_or(Flaw::Damaged(cut_off))?;
    let (magic, version, length) = (fields.get_u64(), fields.get_u32(), fields.get_u32());
    if magic != our_magic {
        return Err(Flaw::Damaged(foreign));
    }
    // The caller verifies the header's checksum only afterwards, because another version may store it in another place.
    if version != our_version {
        return Err(Flaw::Unknown(format!(
            "format {version} is not the one that this version reads, {our_version}. If no other version has run here, the head of \
             this file is damaged"
        )));
    }
    Ok(u64::from(length))
}

pub(crate) fn put_position(out: &mut impl BufMut, position: Position) {
    out.put_u64(position.index);
    out.put_u64(position.term);
}

pub(crate) fn get_position(fields: &mut impl Buf) -> Position {
    Position {
        index: fields.get_u64(),
        term: fields.get_u64(),
    }
}

pub(crate) fn align(offset: u64) -> u64 {
    offset.next_multiple_of(ALIGNMENT)
}

/// The first record of a segment. A segment has its name only once this and its first batch are
/// durable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SegmentHeader {
    pub generation: u64,
    pub number: u64,
    /// Where the log ended when the segment began.
    pub last: Position,
    /// Where the data of the segment before ends, and its last checksum.
    pub previous_end: u64,
    pub previous_checksum: u32,
    /// Repeated in each segment, so that no earlier segment is needed.
    pub hard_state: HardState,
}

impl SegmentHeader {
    /// Appends the header of a segment file to `out`: fields of fixed size, the hard state, zeros up to an aligned length, and a
    /// checksum of all that in the last 4 bytes. Returns this checksum, which the header of the segment's first batch repeats.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) -> u32 {
        let start = out.len();
        let hard_state_bytes = hard_state_len(&self.hard_state);
        let length = align((SEGMENT_FIXED_BYTES + hard_state_bytes + 4) as u64);
        out.put_u64(SEGMENT_MAGIC);
        out.put_u32(VERSION);
        out.put_u32(u32::try_from(length).unwrap_or(u32::MAX));
        // A random id of this segment, and its sequence number in the log.
        out.put_u64(self.generation);
        out.put_u64(self.number);
        // The last entry before this segment; then the end offset and the last checksum of the previous segment.
        put_position(out, self.last);
        out.put_u64(self.previous_end);
        out.put_u32(self.previous_checksum);
        out.put_u32(u32::try_from(hard_state_bytes).unwrap_or(u32::MAX));
        // Unused.
        out.put_u64(0);
        put_hard_state(out, &self.hard_state);
        out.resize(start + length as usize - 4, 0);
        let checksum = crc32c::crc32c(&out[start..]);
        out.put_u32(checksum);
        checksum
    }

    /// The length of the header, which is in its first 16 bytes.
    pub(crate) fn length(start: &[u8]) -> Result<u64, Flaw> {
        let cut_off = "the header of the segment is cut off";
        let foreign = "this is no segment of a log";
        let length = head_length(start, (SEGMENT_MAGIC, VERSION), cut_off, foreign)?;
        if length % ALIGNMENT != 0
            || !(SEGMENT_FIXED_BYTES as u64 + 4..=MAX_SEGMENT_HEADER_BYTES).contains(&length)
        {
            return Err(Flaw::Damaged(
                "the length of the segment's header is impossible",
            ));
        }
        Ok(length)
    }

    /// Reads and checks the whole header of a segment file: fields of fixed size, the hard state, padding, and a checksum of all
    /// that in the last 4 bytes. Also returns this checksum, which the header of the segment's first batch repeats.
    pub(crate) fn decode(bytes: &[u8]) -> Result<(SegmentHeader, u32), Flaw> {
        const DAMAGED: Flaw = Flaw::Damaged("the header of the segment fails its checksum");
        let content = bytes.len().checked_sub(4).ok_or(DAMAGED)?;
        let (content, mut tail) = bytes.split_at(content);
        let checksum = tail.try_get_u32().map_err(|_| DAMAGED)?;
        if content.len() < SEGMENT_FIXED_BYTES || crc32c::crc32c(content) != checksum {
            return Err(DAMAGED);
        }
        let (mut fixed, hard_state) = content.split_at(SEGMENT_FIXED_BYTES);
        // `SegmentHeader::length` has read the magic number, the version and the length.
        fixed.advance(16);
        let header = SegmentHeader {
            // A random id of this segment, and its sequence number in the log.
            generation: fixed.get_u64(),
            number: fixed.get_u64(),
            // The last entry before this segment; then the end offset and the last checksum of the previous segment.
            last: get_position(&mut fixed),
            previous_end: fixed.get_u64(),
            previous_checksum: fixed.get_u32(),
            hard_state: {
                let length = fixed.get_u32() as usize;
                take_hard_state(hard_state.get(..length).ok_or(DAMAGED)?)?
            },
        };
        Ok((header, checksum))
    }
}

/// For tests that damage a disk on purpose: where the last batch in the bytes of a segment ends. What lies behind belongs to no log.
pub fn end_of_batches(segment: &[u8]) -> usize {
    let Ok(header_bytes) = SegmentHeader::length(segment) else {
        return 0;
    };
    let generation = segment.get(16..24);
    let mut end = header_bytes as usize;
    while let Some((header, _)) = segment.get(end..).and_then(BatchHeader::decode)
        && generation == Some(&header.generation.to_be_bytes())
    {
        end = header.end() as usize;
    }
    end
}

/// The state of the log at one place: what must be known if the bytes before are damaged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LogState {
    /// Where the log ends.
    pub last: Position,
    /// The node's promises (figure 2).
    pub current_term: Term,
    pub voted_for: Option<NodeId>,
}

impl LogState {
    pub(crate) fn new(last: Position, hard_state: &HardState) -> LogState {
        LogState {
            last,
            current_term: hard_state.current_term,
            voted_for: hard_state.voted_for,
        }
    }
}

/// What comes before the records of a batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct BatchHeader {
    /// Length of the body in bytes, padding included.
    pub body_bytes: u32,
    pub generation: u64,
    /// Where in the segment the batch begins.
    pub offset: u64,
    /// Everything in the segment below this was durable before the batch was written.
    pub synced: u64,
    /// The checksum of the batch's header before this one; for the first batch that of the segment's header.
    pub previous: u32,
    pub count: u32,
    pub body_crc: u32,
    /// Set if a repair has written this batch over damaged ones: the next batch has this checksum as `previous`.
    pub following: Option<u32>,
    /// The state of the log before the batch.
    pub log_state: LogState,
}

impl BatchHeader {
    /// Writes the header of a batch of records to the start of `out`. Its last 4 bytes are a checksum of the others. Returns this
    /// checksum, which the header of the next batch repeats as `previous`.
    pub(crate) fn encode(&self, out: &mut [u8]) -> u32 {
        let mut header = [0; BATCH_HEADER_BYTES];
        let mut fields = &mut header[..];
        fields.put_u32(BATCH_MAGIC);
        fields.put_u32(self.body_bytes);
        // The random id of the segment file, the batch's offset in it, and the offset up to which the file was durable before.
        fields.put_u64(self.generation);
        fields.put_u64(self.offset);
        fields.put_u64(self.synced);
        fields.put_u32(self.previous);
        fields.put_u32(self.count);
        fields.put_u32(self.body_crc);
        // Flags say which of two optional fields have a value; an absent one is written as 0. One is the vote. The other is
        // `following`, set only in a batch that a repair writes over damaged bytes: the `previous` that the next batch expects.
        let voted_for = self.log_state.voted_for;
        let has_voted = if voted_for.is_some() { HAS_VOTED } else { 0 };
        let is_repair = if self.following.is_some() {
            IS_REPAIR
        } else {
            0
        };
        fields.put_u32(has_voted | is_repair);
        fields.put_u32(self.following.unwrap_or(0));
        // The last entry, the term and the vote before this batch. Recovery needs them if earlier bytes are damaged.
        put_position(&mut fields, self.log_state.last);
        fields.put_u64(self.log_state.current_term);
        fields.put_u128(voted_for.map_or(0, |node| node.0));
        let checksum = crc32c::crc32c(&header[..BATCH_HEADER_BYTES - 4]);
        header[BATCH_HEADER_BYTES - 4..].copy_from_slice(&checksum.to_be_bytes());
        out[..BATCH_HEADER_BYTES].copy_from_slice(&header);
        checksum
    }

    /// Writes the header of a batch whose body is complete, and returns its checksum.
    pub(crate) fn seal(mut self, batch: &mut [u8]) -> u32 {
        let body = &batch[BATCH_HEADER_BYTES..];
        // Bounded by MAX_BATCH_BYTES, which is checked before anything is encoded.
        self.body_bytes = u32::try_from(body.len()).unwrap_or(u32::MAX);
        self.body_crc = crc32c::crc32c(body);
        self.encode(batch)
    }

    /// Reads the header of a batch of records from the start of `bytes`. Also returns its checksum, which is in its last 4 bytes.
    /// `None` if these bytes are no intact header.
    pub(crate) fn decode(bytes: &[u8]) -> Option<(BatchHeader, u32)> {
        let bytes = bytes.get(..BATCH_HEADER_BYTES)?;
        let (mut fields, mut tail) = bytes.split_at(BATCH_HEADER_BYTES - 4);
        if fields.get_u32() != BATCH_MAGIC {
            return None;
        }
        let checksum = tail.get_u32();
        if crc32c::crc32c(&bytes[..BATCH_HEADER_BYTES - 4]) != checksum {
            return None;
        }
        let mut header = BatchHeader {
            body_bytes: fields.get_u32(),
            // The random id of the segment file, the batch's offset in it, and the offset up to which the file was durable
            // before.
            generation: fields.get_u64(),
            offset: fields.get_u64(),
            synced: fields.get_u64(),
            // The checksum of the previous header, which chains the batches.
            previous: fields.get_u32(),
            count: fields.get_u32(),
            body_crc: fields.get_u32(),
            ..BatchHeader::default()
        };
        // Flags say which of two optional fields have a value. One is the vote. The other is `following`, set only in a batch
        // that a repair has written over damaged bytes: the `previous` that the next batch expects.
        let flags = fields.get_u32();
        let following = fields.get_u32();
        header.following = (flags & IS_REPAIR != 0).then_some(following);
        // The state of the log before this batch.
        header.log_state = LogState {
            last: get_position(&mut fields),
            current_term: fields.get_u64(),
            voted_for: (flags & HAS_VOTED != 0).then_some(NodeId(fields.get_u128())),
        };
        Some((header, checksum))
    }

    /// Where the next batch begins.
    pub(crate) fn end(&self) -> u64 {
        self.offset
            .saturating_add(BATCH_HEADER_BYTES as u64 + u64::from(self.body_bytes))
    }
}

/// One record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Record {
    HardState(HardState),
    /// All entries from this index on are dropped.
    Truncate(Index),
    Entry(Entry),
    /// All entries before are dropped, and the log goes on after a snapshot that ends with `base` (§7). Always
    /// the first record of its segment.
    Reset {
        base: Position,
        log_time_ms: u64,
    },
    /// The entries from `first` to `last` were damaged, and the log goes on after `last`. They are not needed:
    /// a snapshot covers them, or a later record truncates them (rule: damaged log).
    Lost {
        first: Index,
        last: Position,
    },
}

/// What is at one place of a segment.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Item {
    /// Zeros up to the next aligned offset.
    Padding,
    /// The header of a batch; its records follow.
    Batch,
    /// A record, and its length.
    Record(Record, usize),
}

/// Length of an entry's record.
pub(crate) fn entry_len(payload: &Payload) -> usize {
    RECORD_HEADER_BYTES + ENTRY_FIXED_BYTES + payload.encoded_len()
}

fn hard_state_len(hard_state: &HardState) -> usize {
    HARD_STATE_FIXED_BYTES + PEER_BYTES * hard_state.peers.len()
}

/// Upper bound of the length of a write's records.
pub(crate) fn write_len(write: &raft_core::Write) -> usize {
    let hard_state = write.hard_state.as_ref();
    let hard_state = hard_state.map_or(0, |it| RECORD_HEADER_BYTES + hard_state_len(it));
    let truncate = RECORD_HEADER_BYTES + 8;
    let reset = RECORD_HEADER_BYTES + RESET_BYTES;
    let entries = write.entries.iter().map(|entry| entry_len(&entry.payload));
    entries.fold(hard_state + truncate + reset, usize::saturating_add)
}

pub(crate) fn put_hard_state_record(out: &mut Vec<u8>, hard_state: &HardState) {
    put_record(out, HARD_STATE, |out| put_hard_state(out, hard_state));
}

pub(crate) fn put_truncate_record(out: &mut Vec<u8>, from: Index) {
    put_record(out, TRUNCATE, |out| out.put_u64(from));
}

pub(crate) fn put_reset_record(out: &mut Vec<u8>, base: Position, log_time_ms: u64) {
    put_record(out, RESET, |out| {
        put_position(out, base);
        out.put_u64(log_time_ms);
    });
}

pub(crate) fn put_lost_record(out: &mut Vec<u8>, first: Index, last: Position) {
    put_record(out, LOST, |out| {
        out.put_u64(first);
        put_position(out, last);
    });
}

pub(crate) fn put_entry_record(out: &mut Vec<u8>, entry: &Entry) {
    put_record(out, ENTRY, |out| {
        put_position(out, entry.position());
        out.put_u64(entry.log_time_ms);
        entry.payload.encode(out);
    });
}

/// Appends a record, whose content `put` writes. Its length and its checksum are known only then.
fn put_record(out: &mut Vec<u8>, kind: u8, put: impl FnOnce(&mut Vec<u8>)) {
    let start = out.len();
    out.put_u8(kind);
    out.put_u64(0);
    put(out);
    let length = out.len() - start - RECORD_HEADER_BYTES;
    // Bounded by MAX_BATCH_BYTES, which is checked before anything is encoded.
    let length = u32::try_from(length).unwrap_or(u32::MAX);
    out[start + 1..start + 5].copy_from_slice(&length.to_be_bytes());
    let crc = record_crc(&out[start..start + 5], &out[start + RECORD_HEADER_BYTES..]);
    out[start + 5..start + 9].copy_from_slice(&crc.to_be_bytes());
}

fn record_crc(head: &[u8], content: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(head), content)
}

/// Reads what begins at `offset` in these bytes of a segment. Its first byte says what it is: padding, the header of a batch,
/// or a record. A record has a kind (1 byte), the length of its content (4), a checksum of those two and the content (4), and
/// the content. The payload of an entry is a slice of `bytes`, not a copy.
pub(crate) fn item(bytes: &Bytes, offset: usize) -> Result<Item, Flaw> {
    const SHORT: Flaw = Flaw::Damaged("a record is cut off");
    let rest = bytes.get(offset..).ok_or(SHORT)?;
    match rest.first() {
        None => return Err(SHORT),
        Some(&PADDING) => return Ok(Item::Padding),
        Some(&BATCH) => {
            return match BatchHeader::decode(rest) {
                Some(_) => Ok(Item::Batch),
                None => Err(Flaw::Damaged("the header of a batch fails its checksum")),
            };
        }
        Some(_) => {}
    }
    let (head, rest) = rest.split_at_checked(RECORD_HEADER_BYTES).ok_or(SHORT)?;
    let mut fields = head;
    let kind = fields.get_u8();
    let length = fields.get_u32() as usize;
    let crc = fields.get_u32();
    let content = rest.get(..length).ok_or(SHORT)?;
    if record_crc(&head[..5], content) != crc {
        return Err(Flaw::Damaged("a record fails its checksum"));
    }
    let start = offset + RECORD_HEADER_BYTES;
    let mut fields = content;
    let record = match kind {
        HARD_STATE => Record::HardState(take_hard_state(content)?),
        TRUNCATE if length == 8 => Record::Truncate(fields.get_u64()),
        // A snapshot that ends at `base` has replaced all earlier entries.
        RESET if length == RESET_BYTES => Record::Reset {
            base: get_position(&mut fields),
            log_time_ms: fields.get_u64(),
        },
        // A repair has left out these damaged entries, because they were no longer needed.
        LOST if length == LOST_BYTES => Record::Lost {
            first: fields.get_u64(),
            last: get_position(&mut fields),
        },
        ENTRY if length >= ENTRY_FIXED_BYTES => {
            let payload = bytes.slice(start + ENTRY_FIXED_BYTES..start + length);
            Record::Entry(Entry {
                index: fields.get_u64(),
                term: fields.get_u64(),
                log_time_ms: fields.get_u64(),
                payload: Payload::decode(payload)
                    .map_err(|bad| Flaw::Unknown(format!("an entry cannot be read: {bad}")))?,
            })
        }
        // The checksum is right, so this is no damage: another version of the program has written the record.
        other => return Err(Flaw::Unknown(format!("a record of unknown kind {other}"))),
    };
    Ok(Item::Record(record, RECORD_HEADER_BYTES + length))
}

fn put_hard_state(out: &mut Vec<u8>, hard_state: &HardState) {
    out.put_u64(hard_state.current_term);
    out.put_u8(u8::from(hard_state.voted_for.is_some()));
    out.put_u128(hard_state.voted_for.map_or(0, |node| node.0));
    out.put_u32(u32::try_from(hard_state.peers.len()).unwrap_or(u32::MAX));
    for (node, (boot, term)) in &hard_state.peers {
        out.put_u128(node.0);
        out.put_u64(*boot);
        out.put_u64(*term);
    }
}

/// Decodes Raft's hard state: the current term, the vote, and a table of peers. For each peer, the table has the highest count
/// of starts and the highest term that the peer has reported. Lower numbers later on show that the peer's disk was rolled back.
fn take_hard_state(mut bytes: &[u8]) -> Result<HardState, Flaw> {
    const BAD: Flaw = Flaw::Damaged("a hard state has the wrong length");
    if bytes.remaining() < HARD_STATE_FIXED_BYTES {
        return Err(BAD);
    }
    let current_term = bytes.get_u64();
    let voted = bytes.get_u8() != 0;
    // This field is present even without a vote.
    let candidate = NodeId(bytes.get_u128());
    let count = bytes.get_u32() as usize;
    if bytes.remaining() != count.saturating_mul(PEER_BYTES) {
        return Err(BAD);
    }
    let peers = (0..count)
        .map(|_| (NodeId(bytes.get_u128()), (bytes.get_u64(), bytes.get_u64())))
        .collect();
    Ok(HardState {
        current_term,
        voted_for: voted.then_some(candidate),
        peers,
    })
}

#[cfg(test)]
mod tests;

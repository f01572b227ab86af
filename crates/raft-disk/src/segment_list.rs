//! The list of segments on the disk, and the removal of the oldest.
//!
//! The oldest segment is removed first. So after a crash at any point no segment is missing in the middle, and
//! the log just begins earlier than it must. That does no harm: after a compaction it has entries that the
//! snapshot covers, too; after a reset it has old entries, which the reset after them drops again. A segment
//! that is missing in the middle would count as lost data.

use std::collections::VecDeque;
use std::sync::atomic::Ordering;

use raft_core::Index;

use crate::disk::DiskError;
use crate::format::SegmentHeader;
use crate::reader::SharedLog;
use crate::segment::{Supplier, segment_name};

/// A segment on the disk.
#[derive(Clone, Copy, Debug)]
struct HeldSegment {
    pub number: u64,
    /// Index of the log's last entry when the segment was begun.
    pub last: Index,
    /// Length of the file.
    pub bytes: u64,
}

/// All segments, in order.
#[derive(Debug, Default)]
pub(crate) struct SegmentList {
    held: VecDeque<HeldSegment>,
    /// The log needs no segment before this one.
    keep_from: u64,
}

impl SegmentList {
    /// Adds the segment with this header, whose file has so many bytes.
    pub(crate) fn push(&mut self, header: &SegmentHeader, bytes: u64) {
        self.held.push_back(HeldSegment {
            number: header.number,
            last: header.last.index,
            bytes,
        });
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.held.is_empty()
    }

    /// The size of all files together.
    pub(crate) fn bytes(&self) -> u64 {
        self.held.iter().map(|held| held.bytes).sum()
    }

    /// The log needs no segment before `segment` any more.
    pub(crate) fn keep_from(&mut self, segment: u64) {
        self.keep_from = self.keep_from.max(segment);
    }

    /// The segment that the log begins with.
    pub(crate) fn first_kept(&self) -> u64 {
        self.keep_from
    }

    /// Whether there are segments that the log does not need.
    pub(crate) fn has_surplus(&self) -> bool {
        self.held
            .front()
            .is_some_and(|held| held.number < self.keep_from)
    }

    /// The segment with which the log can begin if a snapshot covers all entries up to `index`. `None` if that is the
    /// present first one.
    ///
    /// When a segment was begun, the log ended at `last`. So all earlier segments hold only entries up to
    /// `last`, and others that were truncated. If `last` is covered, the earlier segments are not needed. A
    /// later truncation cannot change this, because covered entries are committed.
    pub(crate) fn first_segment_behind(&self, index: Index) -> Option<u64> {
        // `last` may be lower in a later segment, so search from the end.
        let covered = |held: &&HeldSegment| held.last <= index && held.number > self.keep_from;
        let begin = self.held.iter().skip(1).rev().find(covered)?;
        Some(begin.number)
    }

    /// Removes the segments that the log does not need, or lets the `supplier` have them. Stops at the first file that cannot be
    /// removed, so that none is missing in the middle.
    pub(crate) fn remove_surplus(
        &mut self,
        shared: &SharedLog,
        supplier: &mut Supplier,
    ) -> Result<(), DiskError> {
        while let Some(held) = self.held.front()
            && held.number < self.keep_from
        {
            supplier.give_back(&segment_name(held.number), held.bytes)?;
            shared.bytes_used.fetch_sub(held.bytes, Ordering::Relaxed);
            self.held.pop_front();
        }
        Ok(())
    }
}

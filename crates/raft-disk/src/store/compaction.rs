//! Which segments may be removed, and which snapshot may replace the log.

use raft_core::{Index, Position, SnapshotMeta, Write};

use super::{LogStore, WriteError};
use crate::disk::names;
use crate::snapshot::{newest_named, snapshot_name};

impl LogStore {
    /// Removes segments whose entries are covered by a snapshot, as the group says, or dropped by an install.
    pub(super) fn compact(&mut self, writes: &[Write]) {
        let covered = writes.iter().filter_map(|write| write.compact_to).max();
        if let Some(covered) = covered
            && self.segments.first_segment_behind(covered).is_some()
        {
            match names(&*self.shared.disk, "log") {
                Ok(names) => self.begin_behind(covered.min(newest_named(&names))),
                Err(failure) => self.shared.note_surplus(Some(failure.to_string())),
            }
        }
        if covered.is_some() || writes.iter().any(|write| write.install.is_some()) {
            self.remove_surplus();
        }
    }

    /// Lets the log begin with the last segment that still has all entries after `covered`.
    fn begin_behind(&mut self, covered: Index) {
        let Some(begin) = self.segments.first_segment_behind(covered) else {
            return;
        };
        self.segments.keep_from(begin);
        let mut catalog = self.shared.catalog();
        let first = catalog.first_in(begin).unwrap_or(self.terms.last + 1);
        // Readers must not find the entries any more when their segments are removed.
        catalog.compact(first - 1);
        self.terms.compact(first - 1);
    }

    /// Removes the segments before the first one that the log needs.
    pub(super) fn remove_surplus(&mut self) {
        if self.segments.has_surplus() {
            self.shared.forget_before(self.segments.first_kept());
            let removed = self
                .segments
                .remove_surplus(&self.shared, &mut self.supplier);
            self.shared
                .note_surplus(removed.err().map(|failure| failure.to_string()));
        }
    }

    /// Checks that the snapshot `meta` may be installed in place of the whole log. `base` is the index just before the log's
    /// first entry. The snapshot must end after `base`, belong to the same cluster, and have its file on this disk.
    pub(super) fn check_install(&self, meta: &SnapshotMeta, base: Index) -> Result<(), WriteError> {
        let Position { index, .. } = meta.position;
        // No entry could follow the maximum index.
        if index <= base || index == Index::MAX {
            let what = format!("a snapshot up to entry {index} in a log that begins behind {base}");
            return Err(WriteError::Invalid(what));
        }
        if let Some(ours) = self.cluster_id
            && ours != meta.cluster_id
        {
            let theirs = meta.cluster_id;
            let what = format!("a snapshot of cluster {theirs} in a log of cluster {ours}");
            return Err(WriteError::Invalid(what));
        }
        // Without the file the log could never be opened again.
        let name = snapshot_name(meta.position);
        match self.shared.disk.open(&name) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                let path = self.shared.disk.path(&name);
                Err(WriteError::Invalid(format!("there is no {path}")))
            }
            // Other errors, such as too many open files, do not show that the file is missing.
            _ => Ok(()),
        }
    }
}

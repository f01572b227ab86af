//! Marker files: a node must not do certain things while such a file is in its data directory.

use std::path::Path;

/// False only if there is surely no such file. [`Path::exists`] is also false when the disk fails, and would then allow what the file
/// forbids.
pub fn may_exist(marker: &Path) -> bool {
    marker.try_exists().unwrap_or(true)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn an_error_is_not_taken_for_a_missing_file() {
        let folder = tempfile::tempdir().unwrap();
        let marker = folder.path().join("marker");
        assert!(!may_exist(&marker));
        // Also root cannot follow a link to itself.
        std::os::unix::fs::symlink(&marker, &marker).unwrap();
        assert!(may_exist(&marker));
    }
}

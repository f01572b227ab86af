//! Tells the command lines which of the paths that a user names must not be replaced by a new file.

use std::path::{Path, PathBuf};

/// Linux follows no more links than this.
const LINKS_MAX: usize = 40;

/// Whether `path` leads to a device, a pipe, a socket, a folder, or an open file of a process. `/dev/stdout` is such an open file,
/// although it looks like a regular one if the shell has redirected it.
pub fn is_special_file(path: &Path) -> bool {
    let follow = |link: &PathBuf| Some(link.parent()?.join(link.read_link().ok()?));
    let is_descriptor = std::iter::successors(Some(path.to_owned()), follow)
        .take(LINKS_MAX)
        .filter_map(|name| name.parent()?.canonicalize().ok())
        .any(|folder| folder.starts_with("/proc") && folder.ends_with("fd"));
    is_descriptor || path.metadata().is_ok_and(|it| !it.is_file())
}

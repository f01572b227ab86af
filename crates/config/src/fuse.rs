//! Notices a data folder on FUSE, the kind of file system that a program provides: mergerfs, gocryptfs or ntfs-3g, for example.

use std::path::Path;

/// The number by which `statfs` names FUSE, on Linux.
pub const FUSE: u32 = 0x6573_5546;

/// A warning for the log, if `folder` is on FUSE, or will be when it is made.
pub fn warning_about_fuse(folder: &Path) -> Option<String> {
    let absolute = std::path::absolute(folder).ok()?;
    let about = absolute
        .ancestors()
        .find_map(|it| rustix::fs::statfs(it).ok())?;
    (about.f_type as u32 == FUSE).then(|| {
        format!(
            "{} is on a FUSE file system. Many of those ignore syncs or permissions: then a power cut can lose acknowledged \
             writes, or other users can read the data. Move it to ext4, XFS or btrfs",
            folder.display()
        )
    })
}

//! Notices a data folder on a file system that may not keep what was synced.

use std::path::Path;

/// The number by which `statfs` names FUSE on Linux: file systems that a program provides, such as mergerfs, gocryptfs or ntfs-3g.
pub const FUSE: u32 = 0x6573_5546;

/// The same for tmpfs and ramfs.
const IN_MEMORY: [u32; 2] = [0x0102_1994, 0x8584_58f6];

/// A warning for the log, if `folder` is on such a file system, or will be when it is made.
pub fn warning_about_file_system(folder: &Path) -> Option<String> {
    let absolute = std::path::absolute(folder).ok()?;
    let about = absolute
        .ancestors()
        .find_map(|it| rustix::fs::statfs(it).ok())?;
    let danger = match about.f_type as u32 {
        FUSE => {
            "is on a FUSE file system. Many of those ignore syncs or permissions: then a power cut can lose acknowledged writes, or \
             other users can read the data"
        }
        kind if IN_MEMORY.contains(&kind) => {
            "is in memory (tmpfs or ramfs), so a restart of this machine loses all of it"
        }
        _ => return None,
    };
    let folder = folder.display();
    Some(format!("{folder} {danger}. Move it to ext4, XFS or btrfs"))
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn a_folder_that_will_be_in_memory_gets_a_warning() {
        let warning = warning_about_file_system("/dev/shm/not/made/yet".as_ref());
        assert!(warning.is_some_and(|it| it.starts_with("/dev/shm/not/made/yet is in memory")));
        assert_eq!(warning_about_file_system("/proc".as_ref()), None);
    }
}

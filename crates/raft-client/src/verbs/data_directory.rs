//! Files that a command writes into the data directory of a node, perhaps as another user than that of the node.

use std::fs::{File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, fchown};
use std::path::Path;

use rustix::fs::{Mode, OFlags};

/// Lets exactly those use the file `name` who may write to the data directory: the user of the node is among them.
///
/// # Errors
/// The file is missing, or its file system has no permissions. If that matters, the node says so when it starts.
pub fn give_to_node(data: &Path, name: &str) -> io::Result<()> {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let file = File::from(rustix::fs::open(data.join(name), flags, Mode::empty())?);
    let folder = data.metadata()?;
    // Only root can give a file away.
    let _ = fchown(&file, Some(folder.uid()), None);
    let _ = fchown(&file, None, Some(folder.gid()));
    // The bits that let the group and all others write. The bit before each lets them read.
    let writers = folder.mode() & 0o022;
    file.set_permissions(Permissions::from_mode(0o600 | writers | writers << 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_those_who_may_write_to_the_directory_get_the_file() -> io::Result<()> {
        let data = tempfile::tempdir()?;
        let file = File::create(data.path().join("file"))?;
        // This works only for root.
        let _ = std::os::unix::fs::chown(&data, Some(1234), Some(5678));
        for (of_folder, of_file) in [(0o755, 0o600), (0o2775, 0o660), (0o777, 0o666)] {
            std::fs::set_permissions(&data, Permissions::from_mode(of_folder))?;
            give_to_node(data.path(), "file")?;
            let (file, folder) = (file.metadata()?, data.path().metadata()?);
            assert_eq!(file.mode() & 0o777, of_file);
            assert_eq!((file.uid(), file.gid()), (folder.uid(), folder.gid()));
        }
        Ok(())
    }
}

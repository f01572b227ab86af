//! Files that a command writes into the data directory of a node, perhaps as another user than that of the node.

use std::fs::{File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, fchown};
use std::path::Path;

use raft_disk::restore::{FOLDERS, RESTORE_FILE};
use raft_disk::{LOCK_FILE, recovery::RECOVERY_FILE, witness::WITNESS_FILE};
use rustix::fs::{Mode, OFlags};

/// Lets the user of the node use all that a restore or a recovery may have written. Call it also after a refusal, which may have
/// made locks. Errors are ignored: most of these files are missing, and the node says at its start if it cannot use one.
pub fn give_files_to_node(data: &Path) {
    let locks = FOLDERS.map(|it| format!("{it}/{LOCK_FILE}"));
    let others = [
        RESTORE_FILE.to_owned(),
        RECOVERY_FILE.to_owned(),
        format!("member/{WITNESS_FILE}"),
    ];
    for name in locks.iter().chain(&others) {
        let _ = give_to_node(data, name);
    }
}

/// If the file `name` belongs to this user, lets only those use it who may write to the data directory. The node is among them.
fn give_to_node(data: &Path, name: &str) -> io::Result<()> {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let file = File::from(rustix::fs::open(data.join(name), flags, Mode::empty())?);
    if file.metadata()?.uid() != rustix::process::geteuid().as_raw() {
        return Ok(());
    }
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
        // This works only for root.
        let _ = std::os::unix::fs::chown(&data, Some(1234), Some(5678));
        for (of_folder, of_file) in [(0o755, 0o600), (0o2775, 0o660), (0o777, 0o666)] {
            std::fs::set_permissions(&data, Permissions::from_mode(of_folder))?;
            let name = format!("file-{of_folder}");
            let file = File::create(data.path().join(&name))?;
            give_to_node(data.path(), &name)?;
            let (file, folder) = (file.metadata()?, data.path().metadata()?);
            assert_eq!(file.mode() & 0o777, of_file);
            assert_eq!((file.uid(), file.gid()), (folder.uid(), folder.gid()));
        }
        Ok(())
    }
}

//! Files that a command writes into the data directory of a node, perhaps as another user than that of the node.

use std::fs::{File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, fchown};
use std::path::Path;

use raft_disk::restore::{FOLDERS, RESTORE_FILE};
use raft_disk::{LOCK_FILE, recovery::RECOVERY_FILE, witness::WITNESS_FILE};
use rustix::fs::{Mode, OFlags, XattrFlags, fsetxattr, getxattr};

/// The extended attribute in which Linux keeps the access control list of a file, and its largest size.
const ACCESS_LIST: &str = "system.posix_acl_access";
const ACCESS_LIST_BYTES_MAX: usize = 64 << 10;

/// Two kinds of entries in that list.
const NAMED_USER: u8 = 2;
const OWNING_GROUP: u8 = 4;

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
    // With an access control list, the group bits of the mode do not say what the group may do.
    if copy_writers(data, &file).is_ok() {
        return Ok(());
    }
    // The bits that let the group and all others write. The bit before each lets them read.
    let writers = folder.mode() & 0o022;
    file.set_permissions(Permissions::from_mode(0o600 | writers | writers << 1))
}

/// Gives `file` the access control list of `folder`. Those who may write there may read and write the file, and others nothing.
fn copy_writers(folder: &Path, file: &File) -> io::Result<()> {
    let mut list = vec![0; ACCESS_LIST_BYTES_MAX];
    let length = getxattr(folder, ACCESS_LIST, &mut list)?;
    list.truncate(length);
    let (of_folder, of_file) = (folder.metadata()?, file.metadata()?);
    // A header of four bytes is followed by entries of eight. Byte 0 is the kind, and byte 2 has the bits to read (4) and write (2).
    for entry in list[4..].as_chunks_mut::<8>().0 {
        let is_other_group = entry[0] == OWNING_GROUP && of_file.gid() != of_folder.gid();
        entry[2] = if entry[2] & 2 == 0 || is_other_group {
            0
        } else {
            6
        };
    }
    // The first entry applies to the owner of the file. If another user owns the folder, add an entry for that user after it.
    if of_file.uid() != of_folder.uid() {
        let entry = [[NAMED_USER, 0, 6, 0], of_folder.uid().to_le_bytes()];
        list.splice(12..12, entry.concat());
    }
    Ok(fsetxattr(file, ACCESS_LIST, &list, XattrFlags::empty())?)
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

    #[test]
    fn an_access_list_says_who_may_write_to_the_directory() -> io::Result<()> {
        // The permissions of the owner, of user 1234 and of the group; the limit for the last two; those of all others.
        let list = |permissions: [u8; 5]| {
            let kinds = [(1, !0), (2, 1234u32), (4, !0), (16, !0), (32, !0)];
            let mut list = vec![2, 0, 0, 0];
            for ((kind, id), permissions) in kinds.into_iter().zip(permissions) {
                list.extend([[kind, 0, permissions, 0], id.to_le_bytes()].concat());
            }
            list
        };
        let (data, flags) = (tempfile::tempdir()?, XattrFlags::empty());
        if fsetxattr(
            File::open(&data)?,
            ACCESS_LIST,
            &list([7, 7, 5, 7, 0]),
            flags,
        )
        .is_err()
        {
            eprintln!("SKIPPED: this file system has no access control lists");
            return Ok(());
        }
        File::create(data.path().join("file"))?;
        give_to_node(data.path(), "file")?;
        let mut found = list([0; 5]);
        getxattr(data.path().join("file"), ACCESS_LIST, &mut found)?;
        assert_eq!(found, list([6, 6, 0, 6, 0]));

        // As for a user who can give the file neither to the owner nor to the group of the directory. Only root can prepare this.
        if std::os::unix::fs::chown(&data, Some(77), Some(88)).is_ok() {
            let all_write = list([7, 7, 7, 7, 0]);
            fsetxattr(File::open(&data)?, ACCESS_LIST, &all_write, flags)?;
            copy_writers(data.path(), &File::open(data.path().join("file"))?)?;
            let mut expected = list([6, 6, 0, 6, 0]);
            expected.splice(12..12, [2, 0, 6, 0, 77, 0, 0, 0]);
            let mut found = vec![0; expected.len()];
            getxattr(data.path().join("file"), ACCESS_LIST, &mut found)?;
            assert_eq!(found, expected);
        }
        Ok(())
    }
}

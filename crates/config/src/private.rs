//! Keeps the files of a node from the other users of its machine.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use rustix::fs::Mode;

/// What this process creates from now on belongs to its user alone: folders with mode 0700, and files with 0600.
pub fn create_only_private_files() {
    rustix::process::umask(Mode::RWXG | Mode::RWXO);
}

/// As [`create_only_private_files`]. All others also lose their permissions for the data directory and everything in it: an
/// earlier version let them read it.
///
/// # Errors
/// Some file or folder belongs to another user. The others were changed. Whatever else is wrong, such as a read-only file
/// system, is no error here: the process finds that out when it writes, and says so once.
pub fn keep_private(data_dir: &Path) -> io::Result<()> {
    create_only_private_files();
    // With a slash at its end, a link to a folder is followed, and a file or a device such as `/dev/null` is not found.
    make_private(&data_dir.join("")).or_else(|error| match error.kind() {
        io::ErrorKind::PermissionDenied => Err(error),
        _ => Ok(()),
    })
}

/// Takes all permissions from group and others, for `path` and everything below it. After an error for one file, it
/// goes on with the rest, and returns an error at the end. Symbolic links are left alone. A file that does not exist,
/// or has vanished meanwhile, needs no change.
fn make_private(path: &Path) -> io::Result<()> {
    let metadata = match fs::symlink_metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        metadata => metadata?,
    };
    // The `lost+found` of a mount point belongs to root.
    if metadata.is_symlink() || path.ends_with("lost+found") {
        return Ok(());
    }
    let mode = metadata.permissions().mode();
    // 0o077 are the bits of group and others, and 0o700 those of the owner.
    let mut result = match mode & 0o077 {
        0 => Ok(()),
        _ => fs::set_permissions(path, Permissions::from_mode(mode & 0o700)),
    };
    if metadata.is_dir() {
        for entry in fs::read_dir(path)? {
            result = make_private(&entry?.path()).and(result);
        }
    }
    result
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn nobody_else_may_read_what_an_earlier_version_has_written() {
        let directory = tempfile::tempdir().unwrap();
        let data = directory.path().join("data");
        let (folder, file) = (data.join("raft"), data.join("raft/log"));
        fs::create_dir_all(&folder).unwrap();
        fs::write(&file, b"secret").unwrap();
        for path in [&data, &folder] {
            fs::set_permissions(path, Permissions::from_mode(0o755)).unwrap();
        }
        fs::set_permissions(&file, Permissions::from_mode(0o644)).unwrap();
        make_private(&data).unwrap();
        let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
        assert_eq!(
            [mode(&data), mode(&folder), mode(&file)],
            [0o700, 0o700, 0o600]
        );
        make_private(&data.join("missing")).unwrap();
    }

    #[test]
    fn the_data_directory_may_be_a_link_but_not_a_file() {
        let directory = tempfile::tempdir().unwrap();
        let (file, link) = (directory.path().join("file"), directory.path().join("link"));
        fs::write(&file, b"secret").unwrap();
        fs::set_permissions(&file, Permissions::from_mode(0o644)).unwrap();
        std::os::unix::fs::symlink(".", &link).unwrap();
        let modes = [&file, &link].map(|data_dir| {
            keep_private(data_dir).unwrap();
            fs::metadata(&file).unwrap().permissions().mode() & 0o777
        });
        assert_eq!(modes, [0o644, 0o600]);
    }

    #[test]
    fn the_folder_that_the_file_system_keeps_for_itself_is_left_alone() {
        let data = tempfile::tempdir().unwrap();
        let folder = data.path().join("lost+found");
        fs::create_dir(&folder).unwrap();
        fs::set_permissions(&folder, Permissions::from_mode(0o750)).unwrap();
        make_private(data.path()).unwrap();
        assert_eq!(
            fs::metadata(folder).unwrap().permissions().mode() & 0o777,
            0o750
        );
    }
}

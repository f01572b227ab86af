//! Keeps the files of a node from the other users of its machine.

use std::fs::{self, Metadata, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use rustix::fs::Mode;
use rustix::io::Errno;

use crate::aside::{BEING_REMOVED, is_aside};

/// What the programs of a node keep at the top of the data directory. If a name is missing here, a directory that others may read stays so,
/// with a warning.
const NAMES_OF_NODE: [&str; 14] = [
    "member",
    "raft",
    "state-machine",
    "state-machine-answers",
    "state-machine-run",
    "state-on-its-way",
    "files",
    "secure",
    "secured",
    "new-authority.pem",
    "restore.snapshot",
    "retired",
    "taken-out",
    "deviation.txt",
];

/// What may follow such a name.
const ENDINGS: [&str; 4] = ["", ".part", ".socket", BEING_REMOVED];

/// What this process creates from now on belongs to its user alone: folders with mode 0700, and files with 0600.
pub fn create_only_private_files() {
    rustix::process::umask(Mode::RWXG | Mode::RWXO);
}

/// As [`create_only_private_files`]. All others also lose their permissions for what a node keeps in the data directory: an earlier
/// version let them read it. They lose those for the directory itself only if it holds nothing else, because it may be `/var/lib`, or a
/// person's home. Returns the name of such another file, if others may still read the directory because of it.
///
/// # Errors
/// Some file or folder belongs to another user. The others were changed. Whatever else is wrong, such as a read-only file
/// system, is no error here: the process finds that out when it writes, and says so once.
pub fn keep_private(data_dir: &Path) -> io::Result<Option<String>> {
    create_only_private_files();
    close_data_dir(data_dir).or_else(|error| match error.kind() {
        io::ErrorKind::PermissionDenied => Err(error),
        _ => Ok(None),
    })
}

/// Returns the `error` with which a daemon ends. If that says "permission denied" for a file in `data_dir`, adds advice on `chown`.
pub fn with_advice_on_owner(error: String, data_dir: &Path) -> String {
    let data = data_dir.display().to_string();
    if !error.contains(&data) || !error.contains(&io::Error::from(Errno::ACCESS).to_string()) {
        return error;
    }
    format!(
        "{error}. This process runs as user {}, who must own all files of the node in {data}. After a start as another user, as with \
         sudo, or on a new disk, use `chown -R`",
        rustix::process::geteuid().as_raw()
    )
}

fn close_data_dir(data_dir: &Path) -> io::Result<Option<String>> {
    let (mut result, mut foreign) = (Ok(()), None);
    for entry in fs::read_dir(data_dir)? {
        let entry = entry?;
        match entry.file_name().to_string_lossy().as_ref() {
            // That of a mount point belongs to root.
            "lost+found" => {}
            name if belongs_to_node(name) => result = close_tree(&entry.path()).and(result),
            name => foreign = Some(name.to_owned()),
        }
    }
    let metadata = fs::metadata(data_dir)?;
    if is_open(&metadata) && foreign.is_none() {
        close(data_dir, &metadata)?;
    }
    result.map(|()| foreign.filter(|_| is_open(&metadata)))
}

fn belongs_to_node(name: &str) -> bool {
    let has_ending = |own: &str| {
        name.strip_prefix(own)
            .is_some_and(|it| ENDINGS.contains(&it))
    };
    let mut names = NAMES_OF_NODE.into_iter();
    names.any(|own| has_ending(own) || is_aside(name, own))
}

/// Takes all permissions from group and others, for `path` and everything below it. A folder is changed last, and one that is private
/// already is not entered: it hides its files, and may have millions. After an error for one file, it goes on with the rest, and returns
/// an error at the end. Symbolic links are left alone. A file that has vanished meanwhile needs no change.
fn close_tree(path: &Path) -> io::Result<()> {
    let metadata = match fs::symlink_metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        metadata => metadata?,
    };
    if metadata.is_symlink() || path.ends_with("lost+found") || !is_open(&metadata) {
        return Ok(());
    }
    let mut result = Ok(());
    if metadata.is_dir() {
        for entry in fs::read_dir(path)? {
            result = close_tree(&entry?.path()).and(result);
        }
    }
    close(path, &metadata).and(result)
}

/// Whether the group or others have any permission.
fn is_open(metadata: &Metadata) -> bool {
    metadata.permissions().mode() & 0o077 != 0
}

/// Leaves only the permissions of the owner.
fn close(path: &Path, metadata: &Metadata) -> io::Result<()> {
    let mode = metadata.permissions().mode() & 0o700;
    let named = |error: io::Error| {
        let sentence = format!(
            "cannot change the permissions of {}: {error}",
            path.display()
        );
        io::Error::new(error.kind(), sentence)
    };
    fs::set_permissions(path, Permissions::from_mode(mode)).map_err(named)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    /// Makes these files in `top`, and lets everybody read them and their folders.
    fn write_for_all(top: &Path, files: &[&str]) {
        for file in files {
            let path = top.join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(&path, b"secret").unwrap();
            for path in path.ancestors().take_while(|it| it.starts_with(top)) {
                fs::set_permissions(path, Permissions::from_mode(0o755)).unwrap();
            }
        }
    }

    fn mode(path: &Path) -> u32 {
        fs::metadata(path).unwrap().permissions().mode() & 0o777
    }

    #[test]
    fn only_a_refused_file_of_the_node_brings_advice_on_its_owner() {
        let is_advised = |(path, error): (&str, Errno)| {
            let error = format!("cannot open {path}: {}", io::Error::from(error));
            with_advice_on_owner(error, "/data".as_ref()).contains("chown -R")
        };
        let errors = [
            ("/data/raft", Errno::ACCESS),
            ("/data/raft", Errno::IO),
            ("port 80", Errno::ACCESS),
        ];
        assert_eq!(errors.map(is_advised), [true, false, false]);
    }

    #[test]
    fn nobody_else_may_read_what_an_earlier_version_has_written() {
        let directory = tempfile::tempdir().unwrap();
        let data = directory.path();
        write_for_all(
            data,
            &[
                "raft/log",
                "member.retired-1/identity",
                "restore.snapshot.part",
            ],
        );
        keep_private(data).unwrap();
        for name in ["", "raft", "raft/log", "member.retired-1/identity"] {
            assert_eq!(mode(&data.join(name)), 0o700, "{name}");
        }
        keep_private(&data.join("missing")).unwrap();
    }

    #[test]
    fn other_files_in_the_data_directory_keep_their_permissions() {
        let directory = tempfile::tempdir().unwrap();
        let data = directory.path();
        write_for_all(data, &["raft/log", "www/index.html"]);
        assert_eq!(keep_private(data).unwrap().unwrap(), "www");
        let modes = ["", "www", "www/index.html", "raft"].map(|it| mode(&data.join(it)));
        assert_eq!(modes, [0o755, 0o755, 0o755, 0o700]);
        // They may be those of the node's own program.
        fs::set_permissions(data, Permissions::from_mode(0o700)).unwrap();
        assert_eq!(keep_private(data).unwrap(), None);
    }

    #[test]
    fn the_data_directory_may_be_a_link_but_not_a_file() {
        let directory = tempfile::tempdir().unwrap();
        let (file, link) = (
            directory.path().join("data/retired"),
            directory.path().join("link"),
        );
        write_for_all(directory.path(), &["data/retired"]);
        std::os::unix::fs::symlink("data", &link).unwrap();
        let modes = [&file, &link].map(|data_dir| {
            keep_private(data_dir).unwrap();
            [mode(&file), mode(&link)]
        });
        assert_eq!(modes, [[0o755; 2], [0o700; 2]]);
    }

    #[test]
    fn a_failure_names_the_file_and_keeps_its_kind() {
        let data = tempfile::tempdir().unwrap();
        let metadata = fs::metadata(data.path()).unwrap();
        let error = close(&data.path().join("files"), &metadata).unwrap_err();
        assert!(error.to_string().contains("/files: "), "{error}");
        assert_eq!(error.kind(), io::ErrorKind::NotFound);
    }

    #[test]
    fn the_folder_that_the_file_system_keeps_for_itself_is_left_alone() {
        let data = tempfile::tempdir().unwrap();
        write_for_all(data.path(), &["lost+found/1", "files/lost+found/1"]);
        keep_private(data.path()).unwrap();
        let modes = ["", "lost+found", "files/lost+found"].map(|it| mode(&data.path().join(it)));
        assert_eq!(modes, [0o700, 0o755, 0o755]);
    }
}

//! Old data folders. When a node has to take another id, each daemon renames its folder and begins an empty one.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

/// The file by which a daemon locks its folder.
const LOCK_FILE: &str = "lock";

/// A folder gets a name with this ending before it is removed. Otherwise a recovery might try to read one that is half gone.
pub(crate) const BEING_REMOVED: &str = ".being-removed";

/// How many numbers are tried to find a free name. Usually the first one is free.
const MOST_FOLDERS: u32 = 1000;

/// Renames the data folder of one daemon, `data_dir/program`, so that the daemon can begin again with an empty folder. This is
/// needed when a node must take a new id. Returns the new path: `data_dir/new_name`, with a number appended if that name is
/// taken.
///
/// A folder that is a mount point cannot be renamed. Then its files move into a new subfolder instead. `identity_file`, which
/// says which node owns the folder, moves last, so after a crash the next start still finds it, and moves the rest.
///
/// # Errors
/// The disk refused. The folder, or the file `identity_file` in it, is where it was.
pub fn move_aside(
    data_dir: &Path,
    program: &str,
    new_name: &str,
    identity_file: &str,
) -> io::Result<PathBuf> {
    let from = data_dir.join(program);
    let to = free_name(data_dir, new_name, Path::exists)?;
    match fs::rename(&from, &to) {
        // The folder is a mount point.
        Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {
            return move_contents(&from, program, new_name, identity_file);
        }
        renamed => renamed?,
    }
    sync(data_dir)?; // Makes the rename durable.
    Ok(to)
}

fn free_name(within: &Path, name: &str, is_taken: impl Fn(&Path) -> bool) -> io::Result<PathBuf> {
    let names = (1..=MOST_FOLDERS).map(|number| match number {
        1 => within.join(name),
        _ => within.join(format!("{name}-{number}")),
    });
    let mut free = names.filter(|name| !is_taken(name));
    free.next().ok_or(io::ErrorKind::AlreadyExists.into())
}

fn sync(folder: &Path) -> io::Result<()> {
    File::open(folder)?.sync_all()
}

/// Empties the data `folder` of the daemon `program`, when the folder is a mount point and cannot be renamed. Moves its files
/// into a new subfolder `new_name` (with a number appended if that name is taken), and returns the subfolder.
///
/// `identity_file` says which node owns the folder. It moves last, when all other moves are durable. So after a crash in the
/// middle, the next start still finds it, and moves the remaining files into the same subfolder.
fn move_contents(
    folder: &Path,
    program: &str,
    new_name: &str,
    identity_file: &str,
) -> io::Result<PathBuf> {
    let to = free_name(folder, new_name, |it| it.join(identity_file).exists())?;
    fs::create_dir_all(&to)?;
    let files = fs::read_dir(folder)?;
    let names: io::Result<Vec<_>> = files.map(|file| Ok(file?.file_name())).collect();
    let (moved_last, others): (Vec<_>, Vec<_>) =
        names?.into_iter().partition(|file| file == identity_file);
    // The daemon locks the folder by the lock file, and `lost+found` belongs to the file system.
    let stays = [
        LOCK_FILE,
        "lost+found",
        &format!("{program}{BEING_REMOVED}"),
    ];
    for files in [others, moved_last] {
        for file in files {
            let text = file.to_string_lossy();
            // `is_aside` recognises the subfolders that earlier moves have made, and this one. They stay, too.
            if !stays.contains(&&*text) && !is_aside(&text, program) {
                fs::rename(folder.join(&file), to.join(&file))?;
            }
        }
        sync(&to)?;
        sync(folder)?;
    }
    Ok(to)
}

/// Whether a folder of that name was moved aside for `program`.
pub(crate) fn is_aside(name: &str, program: &str) -> bool {
    // `raft` uses the first form, and the other programs the second.
    let rest = name.strip_prefix(program);
    rest.is_some_and(|rest| rest.starts_with("-retired-") || rest.starts_with(".retired-"))
}

/// Removes the folders of `program` that were moved aside before `newest`, and lie beside it, so that repeated moves
/// do not fill the disk. `newest` stays for people who want to recover data from it. Returns the removed folders.
///
/// # Errors
/// A folder cannot be removed. Some of its files may be gone; the next call tries again.
pub fn remove_older_aside(program: &str, newest: &Path) -> io::Result<Vec<PathBuf>> {
    let being_removed = newest.with_file_name(format!("{program}{BEING_REMOVED}"));
    if being_removed.exists() {
        fs::remove_dir_all(&being_removed)?;
    }
    let mut removed = Vec::new();
    for entry in fs::read_dir(newest.parent().unwrap_or(newest))? {
        let entry = entry?;
        let is_aside = is_aside(&entry.file_name().to_string_lossy(), program);
        if is_aside && entry.path() != newest && entry.file_type()?.is_dir() {
            fs::rename(entry.path(), &being_removed)?;
            fs::remove_dir_all(&being_removed)?;
            removed.push(entry.path());
        }
    }
    Ok(removed)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn only_the_newest_folder_of_the_program_stays() {
        let data = tempfile::tempdir().unwrap();
        let path = |name: &str| data.path().join(name);
        let all = [
            "raft",
            "raft-retired-1",
            "raft-retired-2",
            "raft-retired-3",
            "member.retired-1",
        ];
        for name in all {
            fs::create_dir_all(path(name).join("inside")).unwrap();
        }
        fs::write(path("raft-retired-notes"), "a file of somebody's").unwrap();
        let mut removed = remove_older_aside("raft", &path(all[2])).unwrap();
        removed.sort();
        assert_eq!(removed, [path(all[1]), path(all[3])]);
        for name in [
            "raft",
            "raft-retired-2",
            "member.retired-1",
            "raft-retired-notes",
        ] {
            assert!(path(name).exists(), "{name}");
        }
    }

    #[test]
    fn a_folder_moves_aside_once_under_a_free_name() {
        let data = tempfile::tempdir().unwrap();
        let data = data.path();
        let moved = || move_aside(data, "raft", "raft-retired-7", "identity");
        assert!(moved().is_err(), "there is none");
        for round in ["1", "2"] {
            fs::create_dir(data.join("raft")).unwrap();
            fs::write(data.join("raft/x"), round).unwrap();
            assert_eq!(
                fs::read_to_string(moved().unwrap().join("x")).unwrap(),
                round
            );
            assert!(!data.join("raft").exists());
        }
    }

    #[test]
    fn the_folder_of_a_volume_stays_and_what_is_in_it_moves() {
        let folder = tempfile::tempdir().unwrap();
        let folder = folder.path();
        for round in ["1", "2"] {
            for name in [LOCK_FILE, "identity", "log"] {
                fs::write(folder.join(name), round).unwrap();
            }
            let to = move_contents(folder, "raft", "raft-retired-7", "identity").unwrap();
            for name in ["identity", "log"] {
                assert_eq!(fs::read_to_string(to.join(name)).unwrap(), round);
                assert!(!folder.join(name).exists());
            }
            assert!(folder.join(LOCK_FILE).exists());
            let removed = remove_older_aside("raft", &to).unwrap();
            assert_eq!(removed.len(), usize::from(round == "2"));
        }
    }

    #[test]
    fn a_move_that_was_interrupted_goes_on_in_the_same_folder() {
        let folder = tempfile::tempdir().unwrap();
        let folder = folder.path();
        fs::create_dir(folder.join("raft-retired-7")).unwrap();
        for name in ["raft-retired-7/log-1", "log-2", "identity"] {
            fs::write(folder.join(name), "").unwrap();
        }
        let to = move_contents(folder, "raft", "raft-retired-7", "identity").unwrap();
        remove_older_aside("raft", &to).unwrap();
        for name in ["log-1", "log-2", "identity"] {
            assert!(to.join(name).exists(), "{name}");
        }
    }

    #[test]
    fn a_removal_that_was_interrupted_is_finished() {
        let data = tempfile::tempdir().unwrap();
        for name in ["raft.being-removed/log", "raft-retired-1", "raft-retired-2"] {
            fs::create_dir_all(data.path().join(name)).unwrap();
        }
        remove_older_aside("raft", &data.path().join("raft-retired-2")).unwrap();
        assert_eq!(fs::read_dir(data.path()).unwrap().count(), 1);
    }
}

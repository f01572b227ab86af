//! `raft-client snapshot save|inspect|restore`

use std::fmt::Write;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use raft_disk::KEEP_FILES;
use raft_disk::restore::{self, RESTORE_FILE};
use raft_disk::{RealDisk, Saving, SnapshotInfo, SnapshotReader};
use serde::Serialize;

use super::{data_directory::give_files_to_node, output::Output};
use crate::signals::remove_at_signal;
use crate::{Client, ClientError, is_special_file};

/// Saves the replicated state to a file, checks such a file, or begins a new cluster with it
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  raft-client snapshot save pizza.snapshot
  raft-client snapshot inspect pizza.snapshot
  raft-client snapshot restore pizza.snapshot --data /var/lib/raft-1

`raft-client snapshot restore --help` says how a lost cluster comes back.")]
pub struct Snapshot {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    Save(Save),
    Inspect(Inspect),
    Restore(Restore),
}

/// Saves a snapshot from any node; it contains all writes that were acknowledged before
#[derive(Debug, Args)]
#[command(after_help = "\
The node that answers takes a snapshot now, unless its newest one holds everything already. The file \
is checked as a whole before it gets its name; while it grows it is called FILE.part. A transfer that \
is cut begins again, at another node if there is one. All of it has to be done within --timeout: give \
a large state more than the 5 seconds.

Of a file store, the snapshot has the names and the keys, but no bytes of files larger than 1 KiB. \
Back those up with a client of S3.

Without a majority nobody can say what was acknowledged. --stale saves what one node has, and says as \
of which entry: acknowledged writes may be missing from it.

Examples:
  raft-client snapshot save pizza.snapshot --timeout 60s
  raft-client --endpoints 127.77.0.1 snapshot save pizza.snapshot --stale")]
struct Save {
    /// The new file; it must not exist yet
    file: PathBuf,

    /// Replace FILE, once the new one is complete. Only your user can read it. A link is replaced, not followed; a device or a pipe
    /// is refused
    #[arg(long)]
    force: bool,

    /// Save the state of the first node that answers, which may be old; works without a majority
    #[arg(long)]
    stale: bool,
}

/// Checks every byte of a saved snapshot, and describes it; needs no running node
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  raft-client snapshot inspect pizza.snapshot
  raft-client snapshot inspect pizza.snapshot --json")]
struct Inspect {
    /// The saved snapshot
    file: PathBuf,

    /// Print one JSON object
    #[arg(long)]
    json: bool,
}

/// Prepares the data directory of a new node, so that it begins a new cluster with the snapshot; needs no running
/// node
#[derive(Debug, Args)]
#[command(after_help = "\
For a cluster that is lost for good: as long as a majority of its voters can be started again, start \
them instead, and nothing is lost.

What comes back is the state, as the beginning of a new cluster: it has another cluster_id, and nobody \
is in it but the node that restores. What was written behind the snapshot is gone. All sessions have \
expired. Nothing of the old cluster may be started beside it. Credentials, join tokens and keys of the \
file store that were revoked after the snapshot are valid again: revoke them again.

1. raft-client snapshot restore FILE --data DIR, for the node that is the first of Introducers (or \
   has FoundAlone). DIR is its DataDir, and must hold nothing of any node. Its processes must be \
   allowed to read and remove what is put there. If the old cluster was secure, copy secure/authority.pem \
   of one of its nodes into the data directory of each node, or make a new one (raft-client secure init).
2. Start this node first: member, raft, state-machine. It takes entries at once.
3. Start the others with empty data directories. They join as in any cluster.

Whenever you empty a data directory, keep the folder `files` of the file store.

Example:
  raft-client snapshot restore pizza.snapshot --data /var/lib/raft-1")]
struct Restore {
    /// The saved snapshot
    file: PathBuf,

    /// The data directory of the node; created if it is missing
    #[arg(long, value_name = "DIR")]
    data: PathBuf,
}

impl Snapshot {
    pub(super) async fn run(&self, client: &mut Client) -> Result<Output, ClientError> {
        match &self.action {
            Action::Save(save) => save.run(client).await,
            Action::Inspect(inspect) => inspect.run(),
            Action::Restore(restore) => restore.run(),
        }
    }
}

impl Save {
    /// Saves a snapshot to a file, and says which state it contains.
    async fn run(&self, client: &mut Client) -> Result<Output, ClientError> {
        let mut saving = begin_private(&self.file, self.force)?;
        let info = client.save_snapshot(&mut saving, self.stale).await?;
        let (state, bytes, file) = (as_of(&info), info.file_bytes, self.file.display());
        let mut sentence = format!("Saved the state {state}: {bytes} bytes in {file}");
        if self.stale {
            sentence += &format!(
                "\nThis is what one node has as of entry {}, confirmed by no majority: acknowledged writes may be \
                 missing. The log of that node may have later entries, so keep its data directory",
                info.meta.position.index
            );
        }
        Ok(Output::line(sentence.as_bytes()))
    }
}

/// Begins a file that only its owner may read: it will have everything that the cluster knows. Ctrl-C removes it.
fn begin_private(file: &Path, force: bool) -> Result<Saving, ClientError> {
    // The snapshot would take the name of a device or a pipe, whose reader would get nothing.
    if force && is_special_file(file) {
        let why = "is not a regular file. Nothing was written: name a file";
        return Err(ClientError::Io(format!("{} {why}", file.display())));
    }
    // This process makes no other files.
    config::create_only_private_files();
    let saving = Saving::begin(file, force)?;
    // One that an earlier attempt has left is used again, and is empty now.
    let part = saving.temporary_path();
    std::fs::set_permissions(part, Permissions::from_mode(0o600))
        .and_then(|()| remove_at_signal(part.to_owned()))
        .map_err(|error| ClientError::Io(format!("{}: {error}", part.display())))?;
    Ok(saving)
}

impl Inspect {
    fn run(&self) -> Result<Output, ClientError> {
        let description = SnapshotDescription::in_file(&self.file)?;
        match self.json {
            true => Output::json(&description),
            false => Ok(Output::text(description.lines())),
        }
    }
}

impl Restore {
    fn run(&self) -> Result<Output, ClientError> {
        // The folders above the data directory get the usual permissions. If they cannot be made, `place` says why.
        let _ = self.data.parent().map(RealDisk::open);
        config::create_only_private_files();
        let placed = restore::place(&self.file, &self.data);
        give_files_to_node(&self.data);
        let info = placed?;
        let sentence = format!(
            "The state {} waits in {}\n\
             1. Start this node first, as the first introducer or with FoundAlone: it begins a new cluster, without the old sessions. \
             In a secure cluster it needs secure/authority.pem: if it has none, copy that of a former voter.\n\
             2. Start the others with empty data directories: they join. {KEEP_FILES}.\n\
             3. Save a new snapshot: a second restore of this one would give out the same lock tokens again.",
            as_of(&info),
            self.data.join(RESTORE_FILE).display()
        );
        Ok(Output::line(sentence.as_bytes()))
    }
}

fn as_of(info: &SnapshotInfo) -> String {
    format!(
        "as of entry {} (term {}) of cluster {}",
        info.meta.position.index, info.meta.position.term, info.meta.cluster_id
    )
}

/// The description of an intact snapshot.
#[derive(Serialize)]
struct SnapshotDescription {
    index: u64,
    term: u64,
    cluster_id: String,
    log_time_ms: u64,
    /// The date of the last entry, in milliseconds since 1970; 0: it has none.
    unix_time_ms: u64,
    format: String,
    file_bytes: u64,
    state_bytes: u64,
    chunks: u64,
    checksum: String,
    sessions: usize,
    configuration_index: u64,
    voters: Vec<String>,
    outgoing: Vec<String>,
    learners: Vec<String>,
    removed: Vec<String>,
    reason: String,
}

impl SnapshotDescription {
    /// Verifies every checksum of a saved snapshot file, and collects from it what `raft-client snapshot inspect` shows.
    fn in_file(path: &Path) -> Result<SnapshotDescription, ClientError> {
        let reader = SnapshotReader::of_file(path)?;
        reader.verify()?;
        let sessions = reader.session_count().map_err(|error| {
            ClientError::Damaged(format!("the snapshot {}: {error}", path.display()))
        })?;
        let (info, meta) = (reader.info(), reader.meta());
        let configuration = &meta.configuration;
        let ids = |nodes: &std::collections::BTreeSet<raft_core::NodeId>| {
            nodes.iter().map(ToString::to_string).collect()
        };
        Ok(SnapshotDescription {
            index: meta.position.index,
            term: meta.position.term,
            cluster_id: meta.cluster_id.to_string(),
            log_time_ms: meta.log_time_ms,
            // Log time is the cluster's own clock in the entries. The calendar converts it to a date.
            unix_time_ms: configuration.calendar.date_ms(meta.log_time_ms),
            format: info.format.clone(),
            file_bytes: info.file_bytes,
            state_bytes: info.application_bytes,
            chunks: reader.chunk_count(),
            checksum: format!("{:08x}", info.checksum),
            sessions,
            configuration_index: meta.configuration_index,
            voters: ids(&configuration.voters),
            // The old voters, during a joint-consensus change.
            outgoing: ids(&configuration.outgoing),
            learners: ids(&configuration.learners),
            removed: ids(&configuration.removed),
            // Why the configuration was last changed.
            reason: configuration.reason.clone(),
        })
    }

    /// Formats what `raft-client snapshot inspect` prints about a snapshot: one line for each fact, with its name on the left.
    fn lines(&self) -> String {
        let mut text = String::new();
        let mut line = |name: &str, value: &dyn std::fmt::Display| {
            // Writing to a String cannot fail.
            let _ = writeln!(text, "{name:<14} {value}");
        };
        line("index", &self.index);
        line("term", &self.term);
        line("cluster", &self.cluster_id);
        line("log time", &format_args!("{} ms", self.log_time_ms));
        // 0: the date is not known.
        if self.unix_time_ms != 0 {
            line("date", &wire::date(self.unix_time_ms));
        }
        line("format", &self.format);
        let (file, state) = (self.file_bytes, self.state_bytes);
        line("bytes", &format_args!("{file}, {state} of the state"));
        line("chunks", &self.chunks);
        line("checksum", &self.checksum);
        line("sessions", &self.sessions);
        let (at, why) = (self.configuration_index, &self.reason);
        line("configuration", &format_args!("of entry {at}: {why}"));
        for (standing, nodes) in [
            ("voter", &self.voters),
            ("outgoing voter", &self.outgoing),
            ("learner", &self.learners),
            ("removed", &self.removed),
        ] {
            for node in nodes {
                line(standing, node);
            }
        }
        text
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn only_its_owner_may_read_a_backup_from_the_first_byte_on() {
        let folder = tempfile::tempdir().unwrap();
        let part = folder.path().join("backup.part");
        for left in [false, true] {
            if left {
                std::fs::write(&part, "half of it").unwrap();
                std::fs::set_permissions(&part, Permissions::from_mode(0o644)).unwrap();
            }
            let saving = begin_private(&folder.path().join("backup"), false).unwrap();
            let about = std::fs::metadata(&part).unwrap();
            assert_eq!(
                (about.permissions().mode() & 0o777, about.len()),
                (0o600, 0)
            );
            drop(saving);
        }
    }

    #[test]
    fn a_saved_snapshot_replaces_nothing_but_a_file() {
        use std::os::fd::AsRawFd as _;
        use std::os::unix::{fs::symlink, net::UnixListener};

        let folder = tempfile::tempdir().unwrap();
        let path = |name| folder.path().join(name);
        let open = std::fs::File::create(path("file")).unwrap();
        UnixListener::bind(path("socket")).unwrap();
        symlink(".", path("link to a folder")).unwrap();
        // As /dev/stdout, when the shell has redirected it to a file.
        symlink(format!("/dev/fd/{}", open.as_raw_fd()), path("stdout")).unwrap();
        symlink("stdout", path("link to stdout")).unwrap();
        for name in ["socket", "link to a folder", "stdout", "link to stdout"] {
            let refused = begin_private(&path(name), true).unwrap_err().to_string();
            assert!(refused.contains("not a regular file"), "{refused}");
        }
        std::fs::write(path("missing.part"), "mine").unwrap();
        begin_private(&path("missing/"), false).unwrap_err();
        begin_private(&path("missing/."), false).unwrap_err();
        assert_eq!(std::fs::read(path("missing.part")).unwrap(), b"mine");
        symlink("elsewhere", path("new.part")).unwrap();
        let refused = begin_private(&path("new"), true);
        assert!(matches!(refused, Err(ClientError::InTheWay(_))) && !path("elsewhere").exists());
        symlink("file", path("latest")).unwrap();
        begin_private(&path("latest"), true).unwrap();
    }
}

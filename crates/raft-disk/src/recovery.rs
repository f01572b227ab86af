//! What a node has promised to a recovery, and what became of it (rule: promised to one recovery).
//!
//! A recovery begins a new cluster with the log of one survivor. Before it does, every survivor that can be
//! reached writes down in its data directory, as [`RECOVERY_FILE`], that it belongs to this one recovery, and
//! takes no part in the old cluster from then on. The file lies beside the folders of the node's processes: the
//! survivor whose log it is takes a new id, its folders are moved aside, and the file stays, and tells what was
//! done.
//!
//! 1. promised: it may be withdrawn
//! 2. begun, at the one whose log it is: the state machine applies the log to its end, and writes its state down
//!    as [`crate::restore::RESTORE_FILE`]. Then the old id is [`crate::retired`]
//! 3. done: the node has begun the new cluster with that state ([`crate::restore::Restore`])
//!
//! Each step is durable before the next, and a node that starts in between goes on with it.
//!
//! A node that was switched off meanwhile finds the new cluster when it returns (rule: old nodes after a
//! recovery). It writes that down in the same file: the new cluster may not answer at its next start, and the
//! old one must not go on then.

use raft_core::{ClusterId, NodeId};

use crate::disk::{Disk, DiskError, remove, replace, sync_name};
use crate::fields::{self, Fields, sealed};

/// Name of the file in the data directory.
pub const RECOVERY_FILE: &str = "recovery";

const TITLE: &str = "leeky-raft recovery 1";

/// The longest note, in characters.
const MAX_NOTE_CHARACTERS: usize = 8000;

/// How far a recovery has come, as one node knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// The new cluster exists, and the node was not asked: it was away. It takes no part in the old one. A
    /// person can withdraw this.
    Replaced,
    /// The node takes part in this recovery, and no longer in the old cluster. A person can withdraw this.
    Promised,
    /// The new cluster begins with this node's log: there is no way back.
    Begun,
    /// The new cluster has begun with this node's state.
    Done,
}

impl Stage {
    const ALL: [Stage; 4] = [Stage::Replaced, Stage::Promised, Stage::Begun, Stage::Done];

    /// As it stands in the file.
    fn name(self) -> &'static str {
        match self {
            Stage::Replaced => "replaced",
            Stage::Promised => "promised",
            Stage::Begun => "begun",
            Stage::Done => "done",
        }
    }
}

/// What one node knows of a recovery, as it is stored in [`RECOVERY_FILE`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recovery {
    /// The node that promised itself.
    pub node: NodeId,
    /// The old cluster, which is lost.
    pub cluster_id: ClusterId,
    /// The new cluster, which takes its place. Each recovery draws a new random id for it, so this id also tells
    /// one recovery from another.
    pub successor: ClusterId,
    /// The node with whose log the new cluster begins. For [`Stage::Replaced`]: the node of the new cluster from
    /// which this node heard of it.
    pub source: NodeId,
    /// How far the recovery has come.
    pub stage: Stage,
    /// One line for people: what was known when the recovery began.
    pub note: String,
}

/// The file is of no use.
#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    /// It is not what was written.
    #[error(
        "{path} is damaged: it says to which recovery of a lost cluster this node has promised itself, if it has. \
         Remove it only if no recovery was ever begun here, or the old cluster goes on"
    )]
    Damaged {
        /// The file.
        path: String,
    },
    /// The disk refused.
    #[error(transparent)]
    Disk(#[from] DiskError),
}

impl Recovery {
    /// What the data directory says, if anything.
    ///
    /// # Errors
    /// [`RecoveryError`]. A promise that cannot be read may have been given.
    pub fn read(data: &dyn Disk) -> Result<Option<Recovery>, RecoveryError> {
        let damaged = |path| RecoveryError::Damaged { path };
        fields::read(
            data,
            RECOVERY_FILE,
            Recovery::parse,
            Recovery::to_text,
            damaged,
        )
    }

    /// Writes it down, durably.
    ///
    /// # Errors
    /// The disk refused. The file is whole, with the old content or the new one.
    pub fn write(&self, data: &dyn Disk) -> Result<(), DiskError> {
        replace(data, RECOVERY_FILE, self.to_text().as_bytes())
    }

    /// Withdraws a promise, durably.
    ///
    /// # Errors
    /// The disk refused.
    pub fn withdraw(data: &dyn Disk) -> Result<(), DiskError> {
        remove(data, RECOVERY_FILE)?;
        sync_name(data, RECOVERY_FILE)
    }

    /// Whether the promise still holds for a node that now has this id and this cluster. It ends when the recovery
    /// is done, or when the node has got a new id or another cluster.
    pub fn binds(&self, node: NodeId, cluster_id: Option<ClusterId>) -> bool {
        self.node == node && Some(self.cluster_id) == cluster_id && self.stage != Stage::Done
    }

    /// The content of the file: a line for each field, and a checksum.
    fn to_text(&self) -> String {
        // A line break in the note would end its line.
        let without_controls = |c: char| if c.is_control() { ' ' } else { c };
        let note = self.note.chars().map(without_controls);
        sealed(format!(
            "{TITLE}\nnode {}\ncluster {}\nsuccessor {}\nsource {}\nstage {}\nnote {}\n",
            self.node,
            self.cluster_id,
            self.successor,
            self.source,
            self.stage.name(),
            note.take(MAX_NOTE_CHARACTERS).collect::<String>()
        ))
    }

    fn parse(fields: &mut Fields<'_>) -> Option<Recovery> {
        Some(Recovery {
            node: fields.next("node")?,
            cluster_id: fields.next("cluster")?,
            successor: fields.next("successor")?,
            source: fields.next("source")?,
            stage: {
                let name: String = fields.next("stage")?;
                Stage::ALL.into_iter().find(|stage| stage.name() == name)?
            },
            note: fields.next("note")?,
        })
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::sim::SimDisk;

    #[test]
    fn a_promise_outlives_a_power_cut_and_is_never_taken_for_none() {
        let disk = SimDisk::new(1);
        assert_eq!(Recovery::read(&disk).unwrap(), None);
        let mut recovery = Recovery {
            node: NodeId(1),
            cluster_id: ClusterId(2),
            successor: ClusterId(3),
            source: NodeId(4),
            stage: Stage::Promised,
            note: "node-2 was not seen".to_owned(),
        };
        for stage in [Stage::Replaced, Stage::Promised, Stage::Begun, Stage::Done] {
            recovery.stage = stage;
            recovery.write(&disk).unwrap();
            disk.crash_losing_all_unsynced();
            assert_eq!(Recovery::read(&disk).unwrap().as_ref(), Some(&recovery));
            let binds = recovery.binds(NodeId(1), Some(ClusterId(2)));
            assert_eq!(binds, stage != Stage::Done);
            assert!(
                !recovery.binds(NodeId(5), Some(ClusterId(2))),
                "it has a new id"
            );
        }
        let bytes = disk.contents(RECOVERY_FILE).unwrap();
        for place in [0, 40, bytes.len() - 3] {
            disk.flip(RECOVERY_FILE, place as u64, 1);
            assert!(matches!(
                Recovery::read(&disk),
                Err(RecoveryError::Damaged { .. })
            ));
            disk.flip(RECOVERY_FILE, place as u64, 1);
        }
        Recovery::withdraw(&disk).unwrap();
        disk.crash_losing_all_unsynced();
        assert_eq!(Recovery::read(&disk).unwrap(), None);
    }
}

//! The node's id, its cluster, and how often it has started.
//!
//! The file `identity` is replaced as a whole, so that a crash leaves the old one or the new one. It is text
//! that people can read, and its last line is a checksum.
//!
//! Identity and log belong together (rule: rolled-back disk). A node without its log has forgotten its votes
//! and acknowledgements, and could break its promises under its old id ([`crate::witness`] says what happens
//! then). For a log without an identity, nobody knows which node made those promises. Both are refused here.

use std::sync::Arc;

use raft_core::{Boot, ClusterId, NodeId, test_injects_bug};

use crate::KEEP_FILES;
use crate::disk::{Disk, DiskError, names, replace};
use crate::fields::{self, Fields, sealed};
use crate::segment::has_log;
use crate::snapshot::newest_named;

/// Name of the file.
pub const IDENTITY_FILE: &str = "identity";

const TITLE: &str = "leeky-raft identity 1";

/// A node's identity, as it is on the disk.
#[derive(Clone, Debug)]
pub struct Identity {
    disk: Arc<dyn Disk>,
    content: Content,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Content {
    pub node_id: NodeId,
    pub cluster_id: Option<ClusterId>,
    /// How often the node has started.
    pub boot: Boot,
}

/// Why the identity of a node cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// `member` and `raft` hold different ids: their folders do not belong together.
    #[error(
        "member says that this node is {member}, but {path} says {ours}: the two folders are of \
         different nodes. Put back the one that belongs here, or empty the data directory to \
         begin as a new node. {KEEP_FILES}"
    )]
    OtherNode {
        /// The identity file.
        path: String,
        /// The id in it.
        ours: NodeId,
        /// The id that `member` reports.
        member: NodeId,
    },
    /// The log is gone, and with it everything that the node promised.
    #[error(
        "{path} says that this node belongs to cluster {cluster_id}, but its log is gone, and with it \
         what it promised. Restore the log beside it, or empty the data directory to begin as a \
         new node. {KEEP_FILES}"
    )]
    WithoutLog {
        /// The identity file.
        path: String,
        /// The cluster.
        cluster_id: ClusterId,
    },
    /// There is a log, and no identity.
    #[error(
        "{path} is missing, although there is a log beside it. Restore the file, or empty the \
         data directory to begin as a new node. {KEEP_FILES}"
    )]
    LogWithoutIdentity {
        /// The identity file.
        path: String,
    },
    /// The log is that of another cluster.
    #[error(
        "{path} says that this node belongs to cluster {ours}, but the log (or whoever asks) says \
         {other}. Put back the files that belong together"
    )]
    OtherCluster {
        /// The identity file.
        path: String,
        /// The cluster in the identity.
        ours: ClusterId,
        /// The other one.
        other: ClusterId,
    },
    /// At the first start `member` must give the node its id, and it does not answer.
    #[error(
        "{path} does not exist yet: a new node learns its id from member, which does not answer"
    )]
    Unknown {
        /// The identity file.
        path: String,
    },
    /// The file is not what was written.
    #[error(
        "{path} is damaged: {}. Restore it, or empty the data directory to begin as a new node. {KEEP_FILES}",
        fields::DAMAGED
    )]
    Damaged {
        /// The identity file.
        path: String,
    },
    /// The disk refused.
    #[error(transparent)]
    Disk(#[from] DiskError),
}

impl Identity {
    /// Opens the identity file, which has the node's id, its cluster id and the count of its starts. On an empty disk, creates
    /// the file. Call this before the Raft log is created in the same folder, so that there never is a log without an identity.
    ///
    /// `member` is the node id that this node's gossip daemon reports, or `None` if that daemon does not answer. A new file
    /// takes its id from `member`. An existing file must agree with it.
    ///
    /// # Errors
    /// [`IdentityError`]; nothing was changed.
    pub fn open_or_create(
        disk: Arc<dyn Disk>,
        member: Option<NodeId>,
    ) -> Result<Identity, IdentityError> {
        let path = disk.path(IDENTITY_FILE);
        let names = names(&*disk, IDENTITY_FILE)?;
        let Some(content) = read(&*disk)? else {
            // There is a log or a snapshot, but nothing says which node has written it.
            let has_snapshot = newest_named(&names) > 0;
            if has_log(&names) || has_snapshot {
                return Err(IdentityError::LogWithoutIdentity { path });
            }
            let Some(node_id) = member else {
                return Err(IdentityError::Unknown { path });
            };
            let content = Content {
                node_id,
                cluster_id: None,
                boot: 0,
            };
            replace(&*disk, IDENTITY_FILE, content.to_text().as_bytes())?;
            return Ok(Identity { disk, content });
        };
        if let Some(member) = member
            && member != content.node_id
        {
            return Err(IdentityError::OtherNode {
                path,
                ours: content.node_id,
                member,
            });
        }
        // A cluster member without its log has forgotten its votes and entries, and must not start under its old id.
        // (Only in tests, an injected bug switches this check off.)
        if let Some(cluster_id) = content.cluster_id
            && !has_log(&names)
            && !test_injects_bug!(StartsWithoutLog)
        {
            return Err(IdentityError::WithoutLog { path, cluster_id });
        }
        Ok(Identity { disk, content })
    }

    /// The id in the identity file, if there is one: enough to find out whether this node is the
    /// one that [`crate::retired`] names.
    ///
    /// # Errors
    /// The file cannot be read, or is damaged.
    pub fn node_id_on(disk: &dyn Disk) -> Result<Option<NodeId>, IdentityError> {
        Ok(read(disk)?.map(|content| content.node_id))
    }

    /// Whether the node of this folder belongs to no cluster, and there is no log: it has promised
    /// nothing to anybody.
    ///
    /// # Errors
    /// The file cannot be read, or is damaged.
    pub fn is_empty_on(disk: &dyn Disk) -> Result<bool, IdentityError> {
        let bound = read(disk)?.and_then(|content| content.cluster_id);
        Ok(bound.is_none() && !has_log(&names(disk, IDENTITY_FILE)?))
    }

    /// The node.
    pub fn node_id(&self) -> NodeId {
        self.content.node_id
    }

    /// The cluster that it belongs to; `None` for an empty node.
    pub fn cluster_id(&self) -> Option<ClusterId> {
        self.content.cluster_id
    }

    /// How often it has started: 0 before the first [`Identity::next_boot`].
    pub fn boot(&self) -> Boot {
        self.content.boot
    }

    /// Compares the identity with the cluster that the opened log names
    /// ([`raft_core::Recovered::cluster_id`]). A node that crashed between the founding entry and
    /// [`Identity::bind`] is bound now.
    ///
    /// # Errors
    /// They do not belong together, or the disk refused.
    pub fn settle(&mut self, log: Option<ClusterId>) -> Result<(), IdentityError> {
        match (self.content.cluster_id, log) {
            (_, Some(cluster_id)) => self.bind(cluster_id),
            (Some(_), None) if test_injects_bug!(StartsWithoutLog) => Ok(()),
            (Some(cluster_id), None) => {
                let path = self.disk.path(IDENTITY_FILE);
                Err(IdentityError::WithoutLog { path, cluster_id })
            }
            (None, None) => Ok(()),
        }
    }

    /// Writes into the node's identity file, durably, which cluster the node belongs to. Call this once the cluster's first log
    /// entry is durable on this node (rule: bound to a cluster). Repeating the call with the same cluster changes nothing.
    ///
    /// # Errors
    /// The file names another cluster. Or an I/O error: then the node must stop, because it is unknown whether the file has
    /// changed.
    pub fn bind(&mut self, cluster_id: ClusterId) -> Result<(), IdentityError> {
        match self.content.cluster_id {
            Some(ours) if ours == cluster_id => Ok(()),
            // `test_injects_bug!` is false except in tests that switch this check off on purpose.
            Some(ours) if !test_injects_bug!(IdentityBoundAnew) => {
                let path = self.disk.path(IDENTITY_FILE);
                Err(IdentityError::OtherCluster {
                    path,
                    ours,
                    other: cluster_id,
                })
            }
            // The normal case: the file names no cluster yet.
            _ => self.store(Content {
                cluster_id: Some(cluster_id),
                ..self.content
            }),
        }
    }

    /// Counts this start, durably, and returns its number, from 1.
    ///
    /// # Errors
    /// The disk refused: the node must stop.
    pub fn next_boot(&mut self) -> Result<Boot, IdentityError> {
        let boot = match test_injects_bug!(BootNotCounted) {
            true => 1,
            false => self.content.boot.saturating_add(1),
        };
        self.store(Content {
            boot,
            ..self.content
        })?;
        Ok(boot)
    }

    fn store(&mut self, content: Content) -> Result<(), IdentityError> {
        replace(&*self.disk, IDENTITY_FILE, content.to_text().as_bytes())?;
        self.content = content;
        Ok(())
    }
}

/// What the identity file says, if there is one.
pub(crate) fn read(disk: &dyn Disk) -> Result<Option<Content>, IdentityError> {
    let damaged = |path| IdentityError::Damaged { path };
    let to_text = |content: &Content| content.to_text();
    fields::read(disk, IDENTITY_FILE, Content::parse, to_text, damaged)
}

impl Content {
    fn to_text(self) -> String {
        let (node, boot) = (self.node_id, self.boot);
        let cluster = self.cluster_id.map(|cluster_id| cluster_id.to_string());
        let cluster = cluster.unwrap_or("none".to_owned());
        sealed(format!(
            "{TITLE}\nnode {node}\ncluster {cluster}\nboot {boot}\n"
        ))
    }

    fn parse(fields: &mut Fields<'_>) -> Option<Content> {
        Some(Content {
            node_id: fields.next("node")?,
            cluster_id: fields.next::<String>("cluster")?.parse().ok(),
            boot: fields.next("boot")?,
        })
    }
}

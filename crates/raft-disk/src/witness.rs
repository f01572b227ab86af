//! The *witness*: a file outside of the log's folder that says up to which entry a node has made promises. A promise
//! is here a vote or an acknowledgement. (What a node promises to a recovery is in another file.)
//!
//! Somebody may delete the folder of `raft` and keep the others, forget to mount its volume, or put back an older
//! copy. Then the node would begin with an empty log or an old one, although it has voted and acknowledged entries
//! under its id. Nothing in that folder can show this. So there is a file in the folder of `member`, which says: this
//! node has made promises in this cluster, up to this entry (rules: missing folder; older copy put back).
//!
//! `raft` writes the witness, always after it has synced the log: first before it reports the first write of the log,
//! so before it has promised anything, and then from time to time ([`WitnessKeeper`]). So the witness never names an
//! entry that an undamaged log does not have yet.
//!
//! **Up to which entry** ([`Promised`]): the witness has the term that the node knew, and the last entry of exactly
//! this term in its log. In an undamaged log this pair never becomes smaller: only a leader of a later term can
//! remove an entry of this term, and then the later term is on the disk first. Entries of earlier terms do not count,
//! because the present leader may replace them. That is enough, because a leader commits nothing before an entry of
//! its own term (§5.4.2).
//!
//! **What others have shown**: if the whole data directory is put back to an older state, the witness is old, too. But the
//! others show the node what it has told them ([`raft_core::receipts`]). The node writes that into the witness
//! ([`WitnessKeeper::remember`]) and starts again, and the witness is no longer too old.
//!
//! **What is missing** is found by [`missing`], before the log is read, and by
//! [`crate::LogStore::open_witnessed`], before anything is changed in it. A node that has lost data
//! ([`MemoryLost`]) neither votes nor acknowledges. It waits until the folder is back, or until the others have
//! a leader without it ([`MemoryLost::may_begin_anew`]).
//!
//! **What the witness does not show**: promises that the node made after the last change of the file, and the loss of
//! data if the folder of `member` is old or missing, too. Then only the peers can notice, because they remember what the
//! node has reported (rules: receipts; rolled-back disk). A data directory of an earlier version has no witness until the log is
//! opened for the first time.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use raft_core::receipts::Receipts;
use raft_core::{Boot, ClusterId, Index, NodeId, Position, Term, test_injects_bug};

use crate::disk::{Disk, DiskError, locked, names, replace};
use crate::fields::{self, Fields, sealed};
use crate::identity::{self, IDENTITY_FILE, IdentityError};
use crate::segment::has_log;
use crate::store::LogStore;

/// Name of the file in the folder of `member`.
pub const WITNESS_FILE: &str = "witness";

const TITLE: &str = "leeky-raft witness 1";

/// Up to where a node has made promises. See the module for why it never falls.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Promised {
    /// The latest term that the node knew.
    pub term: Term,
    /// The last entry of that very term in the node's log; 0: there is none.
    pub index: Index,
}

impl Promised {
    /// The promises of a node with this term, and with a log that ends with `last`.
    pub fn by(term: Term, last: Position) -> Promised {
        let term = term.max(last.term);
        let index = if last.term == term { last.index } else { 0 };
        Promised { term, index }
    }

    /// Whether a node with this term, and with a log that ends with `last`, may still have everything that it
    /// promised.
    pub fn is_kept_by(self, term: Term, last: Position) -> bool {
        (term.max(last.term), last.index) >= (self.term, self.index)
    }
}

/// How far a node has made promises. See the module.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Witness {
    /// The node.
    pub node_id: NodeId,
    /// Its cluster.
    pub cluster_id: ClusterId,
    /// How far it has made promises, at least.
    pub promised: Promised,
    /// How often it has started, at least. 0, unless others have shown the node that its disk has forgotten starts (rule:
    /// receipts).
    pub boot: Boot,
}

/// Why a witness cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum WitnessError {
    /// The file is not what was written.
    #[error(
        "{path} is damaged: {}. It says how far the log beside it must reach at least. If nobody has \
         removed or replaced files of this node, remove this one: it is made again",
        fields::DAMAGED
    )]
    Damaged {
        /// The file.
        path: String,
    },
    /// The disk refused.
    #[error(transparent)]
    Disk(#[from] DiskError),
}

impl Witness {
    /// Reads the witness in the folder of `member`. `None` if there is no such file or folder.
    ///
    /// # Errors
    /// It is damaged, or the disk refused.
    pub fn read(folder: &dyn Disk) -> Result<Option<Witness>, WitnessError> {
        let damaged = |path| WitnessError::Damaged { path };
        let to_text = |witness: &Witness| witness.to_text();
        fields::read(folder, WITNESS_FILE, Witness::parse, to_text, damaged)
    }

    /// A repair is about to drop the end of the log, which was never committed (rule: damaged log). Changes the
    /// witness in `folder` so that it accepts a shorter log of the same term. When the log is
    /// opened again, the index is written again, too.
    ///
    /// # Errors
    /// As [`Witness::read`].
    pub fn forget_end(folder: &dyn Disk) -> Result<(), WitnessError> {
        Witness::lower(folder, |found| found.promised.index = 0)
    }

    /// A person has put an older log in place. Changes the witness in `folder` so that it accepts any log.
    ///
    /// # Errors
    /// As [`Witness::read`].
    pub fn forget_promises(folder: &dyn Disk) -> Result<(), WitnessError> {
        Witness::lower(folder, |found| {
            (found.promised, found.boot) = Default::default();
        })
    }

    fn lower(folder: &dyn Disk, lower: impl FnOnce(&mut Witness)) -> Result<(), WitnessError> {
        if let Some(mut witness) = Witness::read(folder)? {
            lower(&mut witness);
            replace(folder, WITNESS_FILE, witness.to_text().as_bytes())?;
        }
        Ok(())
    }

    fn to_text(self) -> String {
        let Promised { term, index } = self.promised;
        let (node, cluster) = (self.node_id, self.cluster_id);
        let mut text =
            format!("{TITLE}\nnode {node}\ncluster {cluster}\nterm {term}\nindex {index}\n");
        if self.boot > 0 {
            text += &format!("boot {}\n", self.boot);
        }
        sealed(text)
    }

    fn parse(fields: &mut Fields<'_>) -> Option<Witness> {
        Some(Witness {
            node_id: fields.next("node")?,
            cluster_id: fields.next("cluster")?,
            promised: Promised {
                term: fields.next("term")?,
                index: fields.next("index")?,
            },
            boot: fields.next("boot").unwrap_or(0),
        })
    }
}

/// A node has made promises, and its log is gone or older than they are. Such a node must not vote,
/// acknowledge, campaign or found a cluster, and must change nothing on its disk.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", sentence(folder, missing))]
pub struct MemoryLost {
    /// The node.
    pub node_id: NodeId,
    /// Its cluster.
    pub cluster_id: ClusterId,
    /// The folder of `raft`, for people.
    pub folder: String,
    /// What is missing there.
    pub missing: Missing,
}

/// What is missing of a node that has made promises.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Missing {
    /// Everything: there is no folder, or nothing of the node in it.
    Folder,
    /// The log. The node's identity is there.
    Log,
    /// The end of the log.
    End {
        /// The node's term and last entry, as far as they are there.
        held: (Term, Index),
        /// How far it has made promises.
        promised: Promised,
    },
    /// Starts of the node, and so perhaps votes and the end of the log.
    Starts {
        /// How many the disk has counted.
        held: Boot,
        /// How many the node has told others of.
        told: Boot,
    },
}

fn sentence(folder: &str, missing: &Missing) -> String {
    match missing {
        Missing::Folder => format!("the folder {folder} is missing or empty"),
        Missing::Log => format!("the log in the folder {folder} is missing"),
        Missing::End { held, promised } => {
            let reached = match *promised {
                // The node had no entry of this term. "Entry 0" would hide that it may have had many earlier ones.
                Promised { term, index: 0 } => format!("has heard of term {term}"),
                Promised { term, index } => format!("has come to entry {index} in term {term}"),
            };
            format!(
                "the folder {folder} is an older copy, or its log has lost its end: it ends with entry {} in term {}, and this node \
                 {reached}",
                held.1, held.0
            )
        }
        Missing::Starts { held, told } => format!(
            "the folder {folder} is an older copy: it says that this node has started {held} times, and others know of \
             {told} times"
        ),
    }
}

/// The answer of another node to the question whether the cluster works without this one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Answer {
    /// The cluster of the node that answers; `None` if it has none.
    pub cluster_id: Option<ClusterId>,
    /// A leader has confirmed, after the question, that a majority of the voters follows it.
    pub is_led: bool,
    /// Former clusters whose nodes should join this one: it has replaced them in a recovery (rule: old nodes
    /// after a recovery), or the node that answers was in one that ended (rule: when a cluster may dissolve).
    pub past: Vec<ClusterId>,
    /// A person took the node that asks out of `cluster_id` (rule: an order names one node).
    pub is_taken_out: bool,
}

impl MemoryLost {
    /// Whether the node that answers belongs to this node's cluster, or to one that took its place. Only such nodes know
    /// how this one stands.
    pub fn concerns(&self, answer: &Answer) -> bool {
        answer.cluster_id == Some(self.cluster_id) || answer.past.contains(&self.cluster_id)
    }

    /// Whether the node may give up its id, and join its cluster as a newcomer (rule: lost memory). It is
    /// silent meanwhile. So if a majority follows a leader now, that majority works without this node, and has
    /// all committed entries. If there is no such majority, the others may need the data that is missing here,
    /// which may come back: perhaps a volume is just mounted late.
    ///
    /// If its cluster has ended, the node joins the cluster that replaced it. A node with an older copy of the
    /// log keeps that and waits for a person, like all nodes that return after a recovery.
    pub fn may_begin_anew(&self, answer: Option<&Answer>) -> bool {
        let has_nothing = matches!(self.missing, Missing::Folder | Missing::Log);
        let led = answer.is_some_and(|answer| {
            let is_over = has_nothing && answer.past.contains(&self.cluster_id);
            answer.is_led && (is_over || answer.cluster_id == Some(self.cluster_id))
        });
        led || test_injects_bug!(NewIdUnasked)
    }

    /// Whether a person took this node out while it was away. Then it does not join again by itself (rule: an
    /// order names one node).
    pub fn stays_out(&self, answer: &Answer) -> bool {
        answer.is_taken_out && answer.cluster_id == Some(self.cluster_id)
    }
}

/// Checks at startup, before the log is read, whether a cluster member has lost its Raft data and so must not vote. There are
/// three cases: its `folder` is empty, the log in it is gone, or the folder is an older copy that has counted too few starts.
/// The `witness` is a file outside of that folder, which records the node's id, its cluster, and a lower bound for its count of
/// starts (`boot`). `None` if nothing is missing, or the node is new.
///
/// The length of the log is checked later, when it is opened. `test_injects_bug!` is false except in tests that switch a check
/// off on purpose.
///
/// # Errors
/// The identity file in `folder` cannot be read, or names another node than the witness does.
pub fn missing(
    folder: &dyn Disk,
    witness: Option<&Witness>,
) -> Result<Option<MemoryLost>, IdentityError> {
    let has_log = match names(folder, IDENTITY_FILE) {
        Err(failure) if failure.reason.kind() == io::ErrorKind::NotFound => false,
        names => has_log(&names?),
    };
    let identity = identity::read(folder)?;
    if let (Some(identity), Some(witness)) = (identity, witness)
        && identity.node_id != witness.node_id
    {
        return Err(IdentityError::OtherNode {
            path: folder.path(IDENTITY_FILE),
            ours: identity.node_id,
            member: witness.node_id,
        });
    }
    let witness = witness.filter(|_| !test_injects_bug!(WitnessIgnored));
    let told = witness.map_or(0, |witness| witness.boot);
    // What is missing, provided that the node was a member of a cluster.
    let missing = match identity.map(|identity| identity.boot) {
        // An older copy: its identity file has counted fewer starts (`held`) than the node has reported to peers (`told`).
        Some(held) if has_log && held < told => Missing::Starts { held, told },
        // The normal case.
        _ if has_log => return Ok(None),
        Some(_) if test_injects_bug!(StartsWithoutLog) => return Ok(None),
        // There is an identity file, but no log.
        Some(_) => Missing::Log,
        None => Missing::Folder,
    };
    // If neither the witness nor the identity file names a cluster, the node is new, and had nothing to lose.
    let by_witness = witness.map(|witness| (witness.node_id, witness.cluster_id));
    let by_identity = identity.and_then(|it| Some((it.node_id, it.cluster_id?)));
    let member = by_witness.or(by_identity);
    Ok(member.map(|(node_id, cluster_id)| MemoryLost {
        node_id,
        cluster_id,
        folder: folder_of(folder),
        missing,
    }))
}

/// The directory itself, for people.
fn folder_of(disk: &dyn Disk) -> String {
    disk.path("").trim_end_matches('/').to_owned()
}

/// Checks whether the log in `folder` is an older copy, or has lost its end. The `witness`, a file outside of that folder,
/// records the term and the entry up to which this node has voted and acknowledged (`promised`). `term` and `last` are the
/// current term and the last entry on the disk now. Returns a description of the loss if they are lower, and otherwise `None`.
pub(crate) fn end_is_missing(
    folder: &dyn Disk,
    witness: &Witness,
    term: Term,
    last: Position,
) -> Option<MemoryLost> {
    let promised = witness.promised;
    let log_is_complete = promised.is_kept_by(term, last);
    // Only in tests: injected bugs switch this check off. The first two let a node start without a log, so this check must then
    // accept an empty log, or it would hide the bug from the test.
    let bug_accepts_empty_log =
        test_injects_bug!(WitnessIgnored) || test_injects_bug!(StartsWithoutLog);
    let log_is_complete = log_is_complete
        || test_injects_bug!(OlderCopyTaken)
        || (last == Position::ZERO && bug_accepts_empty_log);
    (!log_is_complete).then(|| MemoryLost {
        node_id: witness.node_id,
        cluster_id: witness.cluster_id,
        folder: folder_of(folder),
        missing: Missing::End {
            // What the disk still has. The term of the last entry counts if it is higher than the stored term.
            held: (term.max(last.term), last.index),
            promised,
        },
    })
}

/// The cluster and the promises of a log. Other threads read this while the log is being written. `None` while
/// the log has no founding entry.
pub(crate) type Promises = Arc<Mutex<Option<(ClusterId, Promised)>>>;

/// Keeps the witness up to date while the node runs.
#[derive(Debug)]
pub struct WitnessKeeper {
    folder: Arc<dyn Disk>,
    node_id: NodeId,
    durable_progress: Promises,
    /// The content of the file, if it is of this node.
    written: Mutex<Option<Witness>>,
    /// What the disk lacks of what the node has told others.
    proofs_of_loss: Mutex<Receipts>,
    /// There is a witness. An atomic, because the thread of the log must not wait while the file is written.
    file_exists: AtomicBool,
}

impl WitnessKeeper {
    /// Creates the object that keeps the *witness* file up to date. That file lies in `folder`, outside of the log's folder,
    /// and records how far the `log` has reached, so that a later start notices an older copy of the log. `found` is the file's
    /// content at startup, if it existed. Nothing is written yet.
    pub fn new(
        folder: Arc<dyn Disk>,
        node_id: NodeId,
        log: &LogStore,
        found: Option<Witness>,
    ) -> WitnessKeeper {
        // A file of another node id counts as absent, and will be overwritten.
        let found = found.filter(|found| found.node_id == node_id);
        WitnessKeeper {
            folder,
            node_id,
            // A shared cell in which the log keeps its durable term and last entry.
            durable_progress: log.promises(),
            // The log's thread reads this without waiting for the lock on `written`.
            file_exists: AtomicBool::new(found.is_some()),
            written: Mutex::new(found),
            // Set later if peers prove that this node's disk has lost data.
            proofs_of_loss: Mutex::default(),
        }
    }

    /// The disk lacks this, which the node itself has told others (rule: receipts). The next [`WitnessKeeper::renew`] writes it
    /// into the witness, and the next start finds that it is missing.
    pub fn remember(&self, lost: Receipts) {
        *locked(&self.proofs_of_loss) = lost;
    }

    /// Makes sure that there is a witness on the disk. Call this after each write of the log, and before the write is
    /// reported, so that the witness exists before the node makes its first promise.
    ///
    /// # Errors
    /// The disk refused: the node must stop.
    pub fn begin(&self) -> Result<(), DiskError> {
        match self.file_exists.load(Ordering::Acquire) {
            true => Ok(()),
            false => self.renew(),
        }
    }

    /// Updates the *witness* file, which lies outside of the log's folder and records the term and entry up to which the log is
    /// durable (`promised`). A later start that finds a shorter log then knows that data was lost.
    ///
    /// # Errors
    /// The disk refused. What was written before is still valid, and the caller may try again.
    pub fn renew(&self) -> Result<(), DiskError> {
        let mut written = locked(&self.written);
        let Some((cluster_id, mut promised)) = *locked(&self.durable_progress) else {
            return Ok(()); // The log is empty.
        };
        // Peers keep receipts of what this node has told them (rule: receipts). If a receipt proves more than the disk has now,
        // record its higher numbers, so that the next start notices the loss. Usually there is no such proof, and all are 0.
        // The receipt `start` says (count of starts, term), and the receipt `entry` says (term, index).
        let Receipts { start, entry } = *locked(&self.proofs_of_loss);
        let (boot, term_at_start) = start.says;
        // `start` proves no entry, so its index is 0.
        for (term, index) in [(term_at_start, 0), entry.says] {
            promised = promised.max(Promised { term, index });
        }
        let witness = Witness {
            node_id: self.node_id,
            cluster_id,
            promised,
            boot,
        };
        // Write only if the content has changed, or if somebody has deleted the file.
        if *written != Some(witness) || self.folder.open(WITNESS_FILE).is_err() {
            replace(&*self.folder, WITNESS_FILE, witness.to_text().as_bytes())?;
            *written = Some(witness);
            self.file_exists.store(true, Ordering::Release);
        }
        Ok(())
    }
}

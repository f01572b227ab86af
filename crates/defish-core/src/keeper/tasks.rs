//! What the keeper asks of its host, and what the host answers.

use std::{collections::BTreeSet, time::Duration};

use crate::model::{Index, Part, Question, Reply, Report, Store};

/// What the host is to do.
#[derive(Debug, Clone, PartialEq)]
pub enum Task {
    /// Tell how things are: [`Done::Around`].
    LookAround,
    /// Ask the log: a linearizable query, whose answer is [`Done::Answer`].
    Ask(Question),
    /// List the parts on the disk from the first to the second id, both included, in order, and no more than the third number:
    /// [`Done::Disk`]. Only names that are synced count. What is not in the list is reported as lost.
    List(u64, u64, usize),
    /// Do these jobs in order, or [in groups](super::in_groups): at least the first, and as many as there is time for. [`Done::Worked`].
    Work(Vec<Job>),
    /// Put this into the log: [`Done::Answer`]. If nobody knows whether it got there: [`Done::Failed`].
    Send(Report),
    /// Write the cluster's id into the mark of the store: all that is from another cluster lies aside now. [`Done::Nothing`].
    EnterCluster,
    /// Wait for so long: [`Done::Nothing`].
    Rest(Duration),
    /// The store has started again elsewhere, or was taken off the list. Send another `StoreStarted`, and make a new keeper.
    StartAgain,
}

/// What came of a task.
#[derive(Debug, Clone, PartialEq)]
pub enum Done {
    /// Nothing to tell. The loop also begins with this.
    Nothing,
    /// How things are.
    Around(Around),
    /// The answer of the log.
    Answer(Reply),
    /// Parts on the disk.
    Disk(Vec<OnDisk>),
    /// For each job that was begun, whether it was done.
    Worked(Vec<bool>),
    /// It failed, or nobody knows.
    Failed,
}

/// How things are.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Around {
    /// The counts of parts and their holders.
    pub index: Index,
    /// All stores of the log, this one included.
    pub stores: Vec<Store>,
    /// Those that can be reached, by their ids.
    pub reachable: BTreeSet<u64>,
    /// The size of this store's disk, and what is free.
    pub disk: (u64, u64),
    /// The disk has not finished a write for a long time. It counts as full meanwhile, whatever `disk` says.
    pub do_writes_hang: bool,
    /// Parts that have arrived since the last time.
    pub arrived: Vec<u64>,
    /// Since the last time, a reader has found a copy on this disk damaged or gone.
    pub has_new_damage: bool,
    /// The folder `aside` is not empty.
    pub has_aside: bool,
}

/// A part on the disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OnDisk {
    /// Its id.
    pub id: u64,
    /// How long ago it was written, or last read whole and found good. For a copy that may be damaged: the time since 1970.
    pub unread: Duration,
    /// The size of its file, with the label.
    pub bytes: u64,
}

/// Something to do with one part.
#[derive(Debug, Clone, PartialEq)]
pub enum Job {
    /// Copy it from one of these stores: from the next one if that fails, or if a checksum differs. It is done when file and folder
    /// are synced.
    Copy(u64, Part, Vec<u64>),
    /// Read it whole and compare the checksums. Overwrite each damaged block with a good one from any other store. It is done if all
    /// are right afterwards. A damaged copy is never deleted for that: it may have the last good copy of another block.
    Check(u64, Part),
    /// As [`Job::Check`], for the third copy of what a client has just written. This must be as fast as the clients are.
    CheckArrived(u64, Part),
    /// Delete it.
    Delete(u64),
    /// Move it out of the way, to where people can find it. But if the log has a part with this id, and the copy has its size and
    /// checksums, the copy stays. In both cases the job is done.
    Aside(u64, Option<Part>),
    /// The log names this store as a holder, but another cluster may have used the same id. If the label of the copy shows another size
    /// or other checksums, move the copy aside, and fail. A copy whose label cannot be read stays, and the job is done.
    Identify(u64, Part),
}

impl Job {
    /// The id of its part.
    pub(super) fn id(&self) -> u64 {
        match *self {
            Job::Copy(id, ..) | Job::Check(id, _) | Job::CheckArrived(id, _) => id,
            Job::Delete(id) | Job::Aside(id, _) | Job::Identify(id, _) => id,
        }
    }
}

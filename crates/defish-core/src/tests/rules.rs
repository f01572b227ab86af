//! Takes out one rule at a time, to see whether a test notices.

use std::cell::Cell;

/// A rule, or a part of one. `RULES.md` has what each is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// Stores answer before the bytes are synced.
    BytesBeforeNames,
    /// Stores do not believe the log that they hold a part.
    HoldersRecorded,
    /// A store that has just started counts as one that has what it should.
    HoldersCompared,
    /// Also the last holder is struck out.
    LastHolderStays,
    /// The bytes of an open ticket count as garbage.
    OpenTicketsKeep,
    /// A node that gives up its identity loses the bytes, too.
    OwnFolder,
    /// A second attempt writes the same file as the first.
    OwnAttempt,
    /// What a store answered before its latest start counts.
    StartsCount,
    /// The copy of a new part counts also on a store that leaves.
    NewHoldersStay,
    /// A report that comes late is obeyed.
    ReportsInOrder,
    /// A command runs again when its entry comes again.
    TicketsOnce,
    /// DELETE removes whatever is there.
    DeleteById,
    /// A copy uses the part of its source.
    OwnParts,
    /// While there is one store, one copy is enough for any cluster.
    TwoHolders,
    /// The parts of an upload are garbage when their tickets have ended.
    PartsOfUploads,
    /// An upload is completed with whatever parts it has.
    PartsByETag,
    /// All that is due ends with one entry.
    LittleAtOnce,
    /// A bucket that was made anew counts as the old one.
    BucketsByCreation,
    /// A restored state gives the ids again that its lost log has given.
    IdsLeap,
    /// After a restore, what the log does not know is deleted.
    StrangersAside,
    /// A disk that is newer than the log counts as one of this cluster.
    NewerAside,
    /// A log that was set back gives the ids again that are on the disks.
    NewerIdsSkipped,
    /// Two set-backs to the same copy leap to the same ids.
    RandomLeap,
    /// Stores fill their disks to the end.
    RoomIsLeft,
    /// What cannot be read counts as not there.
    UnreadableIsNoAbsence,
}

thread_local! {
    static OUT: Cell<Option<Rule>> = const { Cell::new(None) };
}

/// Whether this rule is out of force in this test.
pub fn is_out(this: Rule) -> bool {
    OUT.get() == Some(this)
}

/// Does something while this rule is out of force.
pub fn without<T>(this: Rule, work: impl FnOnce() -> T) -> T {
    OUT.set(Some(this));
    let result = work();
    OUT.set(None);
    result
}

/// The schedule must go well, and must not without the rule.
pub fn prove(this: Rule, schedule: impl Fn() -> Result<(), String>) {
    assert_eq!(schedule(), Ok(()), "with all rules");
    let noticed = without(this, &schedule);
    assert!(noticed.is_err(), "nothing notices that {this:?} is out");
}

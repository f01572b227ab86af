//! The check of the checks: this core with one rule taken out, so that a test or the simulator can show
//! that it would notice.
//!
//! Compiled only with the feature `mutants`, which no other crate turns on by default and nothing that is
//! shipped is built with. One build holds all mutants; which of them rules is chosen at run time, for the
//! whole process, by [`choose`]. In the code a rule is taken out by `test_injects_bug!(Name)`, which is plainly
//! `false` without the feature. The libraries that build on this one use the same macro, and have a
//! feature of the same name that turns on this one's.

use std::sync::atomic::{AtomicUsize, Ordering};

/// Is in every program that was built with the feature, and in no other: that is how a test knows
/// what must not be shipped.
pub const MARKER: &str = "leeky-raft-was-built-with-mutants";

/// 0: none, and all rules are in force. Else one more than the mutant's place in [`Mutant::ALL`].
static CHOSEN: AtomicUsize = AtomicUsize::new(0);

/// From now on, everywhere in this process, this rule is out of force; with `None` all rules are in
/// force. Not to be called while a core or a disk is at work.
pub fn choose(mutant: Option<Mutant>) {
    let number = mutant.map_or(0, |mutant| mutant as usize + 1);
    CHOSEN.store(number, Ordering::Relaxed);
}

/// The one that [`choose`] was told.
pub fn chosen() -> Option<Mutant> {
    let number = CHOSEN.load(Ordering::Relaxed);
    assert!(number <= Mutant::ALL.len(), "{MARKER}: no such mutant");
    Some(Mutant::ALL[number.checked_sub(1)?])
}

/// Whether this mutant is the chosen one. To be asked through `test_injects_bug!`.
#[inline]
pub fn is_on(mutant: Mutant) -> bool {
    chosen() == Some(mutant)
}

macro_rules! mutants {
    ($($rule:literal { $(#[doc = $broken:literal] $name:ident,)+ })+) => {
        /// What can be broken, in the order of the rules. A name that begins with a rule's takes out that
        /// rule or a part of it; the others are the Raft paper's own.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Mutant {
            $($(#[doc = $broken] $name,)+)+
        }

        impl Mutant {
            /// Every mutant.
            pub const ALL: &[Mutant] = &[$($(Mutant::$name,)+)+];

            /// The name, as it is in the code and is given on a command line.
            pub fn name(self) -> &'static str {
                match self {
                    $($(Mutant::$name => stringify!($name),)+)+
                }
            }

            /// The rule that is out of force: one of the safety rules, or a section of the paper.
            pub fn rule(self) -> &'static str {
                match self {
                    $($(Mutant::$name => $rule,)+)+
                }
            }

            /// What is broken, in a sentence.
            pub fn what(self) -> &'static str {
                match self {
                    $($(Mutant::$name => $broken,)+)+
                }.trim()
            }
        }
    };
}

impl Mutant {
    /// The mutant of that name.
    pub fn parse(name: &str) -> Option<Mutant> {
        Mutant::ALL
            .iter()
            .copied()
            .find(|mutant| mutant.name() == name)
    }
}

mutants! {
    "§5.1" {
        /// A leader, candidate or follower goes on in its term when it hears of a higher one.
        HigherTermIgnored,
        /// A message of an earlier term is taken like one of the present term.
        StaleTermObeyed,
        /// A crash forgets the term.
        TermForgottenByCrash,
    }
    "§5.2" {
        /// A voter gives its vote to everyone who asks.
        VoteTwice,
        /// A crash forgets whom this node voted for.
        VoteForgottenByCrash,
        /// A node that gives up its role within a term forgets its vote.
        VoteForgottenByStepDown,
        /// Votes and everything said in a new term leave before they are on the disk.
        SpeakBeforeDurable,
        /// Half of the voters, rounded down, count as a majority.
        QuorumOfHalf,
        /// Voters who do not answer a candidate are left out of the count.
        QuorumOfTheLiving,
        /// The vote of an earlier election counts in this one.
        StaleVoteCounts,
        /// A pre-vote counts as a vote.
        PreVoteCounts,
        /// Refusals are counted as votes.
        RefusalCounts,
    }
    "§5.3" {
        /// A follower takes entries behind one of another term, if only the index is there.
        LogMatchingByIndex,
        /// An entry that conflicts with the leader's is kept.
        ConflictKept,
        /// A follower drops what follows an entry that it has already.
        TruncateWithoutConflict,
        /// A follower acknowledges what is not yet on its disk.
        AckBeforeDurable,
        /// A follower acknowledges its whole log, whether the leader's is the same or not.
        AckUnverified,
        /// A follower commits what it holds, whether the leader's log is the same or not.
        CommitUnverified,
        /// A leader counts its own copy before its disk has it.
        OwnCopyBeforeDurable,
        /// A new leader believes that all others have what it has.
        MatchAssumed,
        /// What was sent and lost is never sent again.
        LostAppendNotRepeated,
        /// A leader takes a refused AppendEntries for an acknowledgement.
        ConflictAcknowledges,
    }
    "§5.4.1" {
        /// A voter does not compare the logs.
        UpToDateIgnored,
        /// The longer log is the newer one, whatever its last term.
        UpToDateByIndex,
        /// Logs that end in the same term are equally new, however long.
        UpToDateByTerm,
    }
    "§5.4.2" {
        /// A leader commits an entry of an earlier term by counting its copies.
        CommitOfEarlierTerm,
        /// A new leader appends no entry of its own.
        NoopLeftOut,
    }
    "§6" {
        /// A joint configuration needs the majority of the new voters only.
        JointNewHalfOnly,
        /// A joint configuration needs the majority of the old voters only.
        JointOldHalfOnly,
        /// The voters change at once, without a joint configuration.
        JointLeftOut,
        /// Copies of learners count like those of voters.
        LearnersCount,
        /// The configuration stays when its entry is truncated.
        ConfigurationNotRolledBack,
    }
    "§7" {
        /// A snapshot names the present term as that of its last entry.
        SnapshotOfPresentTerm,
        /// A snapshot names the latest configuration, though it stands behind what it covers.
        SnapshotOfLatestConfiguration,
    }
    "§9.6" {
        /// A candidate asks nobody beforehand: whoever returns raises the term.
        PreVoteLeftOut,
    }
    "order of succession" {
        /// All successors campaign at once.
        NoOrderOfSuccession,
        /// A voter campaigns right after it has granted a vote.
        VoterNotQuiet,
    }
    "lost leader" {
        /// A leader is lost as soon as its stream ends, unasked.
        LeaderLostUnasked,
        /// A word of the leader does not end the succession.
        LossNotCleared,
        /// A leader may be lost as often as its stream ends.
        LostWithoutLimit,
        /// An answer about another leader, boot or term decides a probe.
        AnyAnswerToProbe,
    }
    "entries that do not arrive" {
        /// A leader whose heartbeats arrive stays the leader, although its entries reach no majority.
        BlockedLeaderLeadsOn,
    }
    "leader still heard" {
        /// A voter that hears a leader grants votes all the same.
        NoRefusalBesideLeader,
        /// A voter that refuses for the leader's sake takes the candidate's term all the same.
        TermBeforeRefusal,
        /// A leader gives way to a token that it never gave out.
        AnyTransferToken,
        /// A leader leads on though a majority does not answer.
        NoCheckQuorum,
        /// A lower-term leader is not told of the higher term.
        HigherTermNotTold,
        /// A node outside of the configuration deposes a leader by its term.
        StrangerDeposes,
    }
    "cold start" {
        /// A node that starts waits like one that has lost its leader.
        NoColdStart,
        /// A node that starts refuses candidates as if it had heard a leader.
        StartHearsLeader,
    }
    "fit successor" {
        /// A leader that cannot serve leads on, though others can.
        UnfitLeadsOn,
        /// A leader hands over to the first node in the order, whatever that node reports.
        AnySuccessorTakesOver,
    }
    "pause between hand-overs" {
        /// A leader hands over again at once for the same reason.
        HandOverWithoutPause,
        /// A new leader does not know why its predecessor handed over.
        HandOverForgotten,
    }
    "reads of a new leader" {
        /// A leader answers reads before an entry of its term is committed.
        ReadBeforeOwnTerm,
    }
    "confirmed reads" {
        /// A read joins the round that is under way.
        ReadJoinsRound,
        /// A read on a follower joins the question that is under way.
        ReadJoinsAsk,
        /// A leader answers reads without asking whether it leads.
        ReadWithoutRound,
        /// A leader answers a follower's question at once, also if the two are no majority.
        AskConfirmsAlone,
        /// The answer to an earlier question serves the present one.
        AnyAnswerToRead,
        /// Questions of a follower bear the same number, again and again.
        ReadAsksReused,
    }
    "epoch of a state machine" {
        /// An epoch goes on though a snapshot has taken the place of the log that it needs.
        EpochOutlivesLog,
    }
    "founding" {
        /// A founder takes entries before a second node has entered its configuration.
        AloneTakesEntries,
    }
    "giving way" {
        /// A leader ends a cluster that holds clients' entries.
        ContentGivesWay,
        /// Entries are accepted behind a Dissolve.
        AcceptsAfterDissolve,
    }
    "bound to a cluster" {
        /// The founding entry is replaced by another leader's.
        FoundingReplaced,
        /// An identity that has bound a cluster is bound to another.
        IdentityBoundAnew,
    }
    "when a cluster may dissolve" {
        /// A Dissolve behind clients' entries is stored and obeyed.
        DissolveBehindContentObeyed,
        /// A node that was down leaves its cluster when a single node says that the cluster has ended.
        EndedByOneWord,
    }
    "to whom a cluster gives way" {
        /// A cluster gives way to a disk that holds clients' entries, though nobody leads there.
        GivesWayToDisk,
    }
    "best log for a recovery" {
        /// A recovery begins with the longest log, whatever its last term.
        LongestLogIsBest,
        /// A recovery begins though a majority can be reached.
        RecoveryBesideMajority,
    }
    "promised to one recovery" {
        /// A node that has promised itself to a recovery votes and acknowledges as before.
        PromisedTakesPart,
        /// A node that has promised itself to a recovery promises itself to another one, too.
        PromisesTwice,
    }
    "no number given twice" {
        /// A new cluster goes on with the indices of the one whose state it has.
        IndicesGoOn,
    }
    "graceful leave" {
        /// Graceful leaves go below MinVoters.
        LeavesBelowMinVoters,
        /// Each leave is a change of its own, at once.
        LeavesNotGathered,
        /// A leader hands over to a node that is leaving or stopping.
        LeaverInherits,
        /// A node that is about to end campaigns.
        StoppingCampaigns,
    }
    "odd number of voters" {
        /// Voters need not be odd.
        EvenVoters,
    }
    "replay beside a snapshot" {
        /// A new snapshot lets a node forget which entries are commands, although a replay still needs that.
        ReplayForgetsCommands,
    }
    "removed for good" {
        /// A removed id is added again.
        RemovedReturns,
        /// A change forgets the ids that earlier ones removed.
        TombstonesForgotten,
        /// A snapshot forgets the ids that were removed.
        SnapshotWithoutTombstones,
    }
    "word of one peer" {
        /// A node gives up its id as soon as one other node refuses it.
        OneRefusalIsEnough,
        /// Refusals of nodes that no member has named count, too.
        AnybodyRefuses,
        /// A node whose secret was drawn late believes one leader alone for as long as it runs.
        OneTrustedForEver,
        /// A leader with an older program, which cannot prove what it says, is not believed alone.
        OlderNotBelieved,
    }
    "dead voter" {
        /// A change is made though no majority of old and new voters answers.
        NoHealthyMajority,
        /// A replaced voter is removed for good.
        ReplacedIsRemoved,
        /// A voter is dead after a short silence.
        VoterDeadAtOnce,
        /// Automatic changes have no limit.
        ChangesWithoutBudget,
    }
    "one change at a time" {
        /// Nobody ends a joint configuration.
        JointNotEnded,
        /// The next change begins before the last is committed.
        TwoChanges,
        /// A new leader changes the configuration before an entry of its own term is committed.
        ChangeBeforeOwnTerm,
        /// A leader outside of the new configuration leads on.
        OutsiderLeads,
        /// A node that is no voter campaigns.
        OutsiderCampaigns,
        /// A voter grants only those whom its own configuration names.
        OwnConfigurationDecides,
    }
    "promoted learner" {
        /// A learner is promoted without having acknowledged anything to this leader.
        PromotedUnproven,
    }
    "votes follow zones" {
        /// Votes stay where they are, also if one zone has all of them.
        ZonesIgnored,
    }
    "a stop removes nobody" {
        /// A stop that shrinks the configuration removes who stops.
        StopRemoves,
        /// Newcomers get a place though all are taken, and nobody goes for them.
        NoRoomForNewcomers,
        /// Two nodes that are left of three go on with one vote, once one of them has restarted.
        TwoGoOnWithOneVote,
    }
    "stops that shrink the voters" {
        /// The voters stay the same whoever stops.
        StopsChangeNothing,
        /// The voters become fewer though nothing is gained by it.
        ShrinksForNothing,
        /// Each stop is a change of its own, at once.
        StopsNotGathered,
        /// A node that was heard shortly before the others stopped counts as one that stays, dead or not.
        StaleContactCounts,
        /// One node goes on alone while another one restarts.
        AloneWhileAnotherRestarts,
    }
    "late news of a stop" {
        /// The word that a node stops counts though that node runs again.
        LateStopCounts,
        /// The word that a node stops counts for ever.
        GraceOfStopIgnored,
    }
    "an order names one node" {
        /// Nobody remembers that it was a person who took a node out.
        ExpulsionForgotten,
    }
    "durable before applied" {
        /// Committed entries go to the state machine before they are on this node's disk.
        AppliedBeforeDurable,
    }
    "late reports of the disk" {
        /// A late report of the disk counts for entries that came after a truncation.
        LateReportCounts,
        /// A truncation does not lower what is known to be durable.
        DurableNotLowered,
    }
    "torn tail or damage" {
        /// A bad record that a later batch vouches for is taken for a torn tail.
        DamageTakenForTornTail,
        /// A batch is taken though its checksum is wrong.
        ChecksumIgnored,
        /// A batch of another segment, or of an older life of its blocks, is taken.
        BatchOfAnySegmentTaken,
        /// A torn tail is left in the file.
        TornTailKept,
    }
    "sick disk" {
        /// A leader whose disk hangs leads on.
        SickLeads,
        /// A node whose disk hangs never campaigns.
        SickNeverCampaigns,
        /// A node whose disk hangs campaigns like the others.
        SickInNoHurry,
        /// A disk that was sick once never heals.
        SickNeverHeals,
    }
    "rolled-back disk" {
        /// A peer that reports less than before is believed.
        RollbackUnnoticed,
        /// What peers reported is forgotten by a crash.
        PeerMarksForgotten,
        /// A peer whose disk may have gone back votes and acknowledges meanwhile.
        SuspectCounts,
        /// A late word of a peer condemns it, unasked.
        CondemnedUnasked,
        /// A peer that was condemned is never asked again.
        CondemnedForEver,
        /// The starts of a node are not counted.
        BootNotCounted,
        /// An identity that has bound a cluster starts without its log.
        StartsWithoutLog,
    }
    "receipts" {
        /// The receipt of a start also names the end of the log, which a leader may shorten.
        ReceiptOfDurableIndex,
        /// A leader sends no receipts of its own log.
        LeaderWithoutReceipts,
        /// Of a node's two receipts only the newer one is kept.
        NewestReceiptOnly,
        /// A node believes a receipt that it has not sealed.
        ForeignReceiptBelieved,
        /// The receipts of acknowledged entries are written down, and outlive a power cut.
        AcknowledgementsWrittenDown,
    }
    "damaged log" {
        /// The promises behind the damage in a log are forgotten: term and vote.
        VoteForgottenByRepair,
        /// What is missing is taken from a peer whose log need not be this one's.
        UnverifiedEntries,
        /// What a peer has in the place of what is missing counts as committed.
        UncommittedBelieved,
    }
    "failed sync" {
        /// A group counts as stored without a sync.
        GroupNotSynced,
        /// A failed sync is tried again on the same file, and believed.
        SyncTriedAgain,
        /// The directory is not synced when a segment has got its name.
        SegmentDirectoryNotSynced,
        /// An old segment is written again before it has lost its name for good.
        OldSegmentLost,
        /// A segment gets its name before its content is on the disk.
        NamedBeforeDurable,
        /// What an opening reads is believed to be on the disk.
        CacheBelieved,
        /// A new segment does not repeat term and vote.
        HardStateNotRepeated,
    }
    "missing folder" {
        /// A node whose folder is gone begins anew under the id that has made promises.
        WitnessIgnored,
    }
    "older copy put back" {
        /// An older copy of a node's log is taken for the log.
        OlderCopyTaken,
    }
    "lost memory" {
        /// A node that has lost its memory takes a new id before anybody can do without it.
        NewIdUnasked,
    }
    "agreed one after the other" {
        /// An agreement takes the place of one that its author did not know.
        AgreementNotCompared,
        /// A change of the voters forgets what the nodes have agreed on.
        AgreementForgotten,
    }
    "asked before taken in" {
        /// Any number of nodes is taken in.
        LearnersWithoutLimit,
    }
    "kept outcomes" {
        /// A state machine does not keep the outcomes above the floor.
        OutcomesNotKept,
        /// The applied index is not stored together with the state.
        IndexNotWithState,
    }
    "exactly once" {
        /// A retry in an expired session is run as if it were new.
        ExpiredRuns,
        /// A retry is run again.
        RetryRuns,
        /// Only the last sequence is remembered: what is lower counts as run.
        LastSequenceOnly,
        /// A sequence that the client has acknowledged is run again.
        StaleSequenceRuns,
        /// A retry in the batch that is being executed does not wait for its outcome.
        SameBatchNotAwaited,
        /// What the window lets go counts as new.
        SessionWindowForgets,
        /// A leader takes in more sessions than the table has places, and the idlest ends for it.
        SessionsPushedOut,
    }
    "window of a session" {
        /// A sequence is appended although one that was never applied falls out of its session for it.
        OpenNumbersPushedOut,
    }
    "one command for each number" {
        /// A command counts as a retry if its session and sequence were used, whatever the command is.
        NumberAloneDecides,
    }
    "idle sessions" {
        /// A new leader's log time begins anew.
        LogTimeBeginsAnew,
        /// A session ends though it was active meanwhile.
        ExpiresTheActive,
    }
    "log time does not jump" {
        /// The time during which a leader did not run counts as log time at once.
        LogTimeJumps,
    }
    "dates" {
        /// The date is that of the leader's own clock, whatever the clocks of the others show.
        LeadersClockCounts,
        /// When most clocks go back, the date goes back, too.
        DateGoesBack,
        /// A new leader appends entries of clients before it knows the date.
        EntriesBeforeDate,
    }
    "timers" {
        /// If nobody writes, no state machine is called.
        NobodyTicks,
        /// If nobody writes, each change of leader sets log time back to the last entry, however old that is.
        IdleTimeForgotten,
        /// A state machine is called only before the first entry of a batch, and each node has other batches.
        TimerOfBatch,
    }
    "ends by the log" {
        /// A snapshot forgets when keys end.
        SnapshotWithoutEnds,
    }
    "a paused holder" {
        /// A lock is renewed or given back with any token.
        AnyTokenRenews,
    }
    "one index per snapshot" {
        /// A snapshot has no sessions.
        SnapshotWithoutSessions,
        /// The log is cut off beyond the snapshot.
        CutBeyondSnapshot,
        /// A snapshot counts as complete before it is on the disk.
        SnapshotNotSynced,
        /// The directory is not synced when a snapshot has got its name.
        SnapshotDirectoryNotSynced,
        /// A snapshot that was received is not checked.
        ReceivedSnapshotUnchecked,
        /// A snapshot is taken though the outcomes of some entries are not known yet.
        SnapshotWhileOpen,
    }
    "in order and once" {
        /// A state machine applies entries with a gap before them.
        AppliedInAnyOrder,
        /// A state machine runs entries that it has applied already.
        AppliedAgain,
        /// A state machine obeys an earlier connection.
        AnyEpochObeyed,
        /// What a state machine has lost is not sent to it again.
        LostNotSentAgain,
        /// A retry goes to the state machine as a command.
        RetryIsSent,
        /// The last entry of a batch is sent once more with the next batch.
        BatchesOverlap,
    }
    "state ahead of the log" {
        /// A state machine that has more than this node's log is taken as it is.
        StateAheadIsTaken,
        /// A state machine that lacks what the log holds no more is taken as it is.
        StateBehindIsTaken,
        /// A state machine whose last entry has another term in the log is taken as it is.
        OtherHistoryTaken,
    }
    "deviating state" {
        /// The word of a minority decides which outcome was right.
        MinorityDecides,
        /// Nodes are wrong although the others are no majority.
        MostAreAstray,
        /// A hash of the state is compared with that of another program.
        StatesOfAnyProgram,
        /// Nobody notices that a state machine wants to be called at another time than the others.
        TimersNotCompared,
        /// A state machine whose state is wrong gets further entries, and no snapshot of another node.
        AstrayGoesOn,
        /// A state that is wrong again and again is replaced each time at once.
        ReplacedWithoutPause,
    }
    "skipped entry" {
        /// An entry that an operator has skipped is run.
        SkippedRuns,
    }
    "programs of different versions" {
        /// A leader writes what older programs cannot read, without asking whether all read it.
        FormatsNotAsked,
    }
    "version in force" {
        /// A leader puts a version into force that its own state machine can run, without asking the others.
        VersionsNotAsked,
        /// All entries of a batch run under the version of its first entry, and each node has other batches.
        VersionOfBatch,
        /// Behind a snapshot, entries run under the first version.
        SnapshotWithoutVersion,
        /// A state machine gets entries of a version that it cannot run.
        OldProgramRuns,
    }
    "answered by position" {
        /// A request is answered for another entry that took the index of its own.
        WokenByIndex,
    }
    "installed snapshot" {
        /// An older snapshot takes the place of a newer log.
        OlderSnapshotInstalled,
        /// A snapshot that ends with what is committed here, or before, is fetched all the same.
        OlderOfferTaken,
        /// A log that contradicts a snapshot stays.
        ConflictingLogStays,
        /// The configuration of the log stays when a snapshot takes its place.
        ConfigurationSurvivesInstall,
        /// An install forgets the vote.
        VoteForgottenByInstall,
        /// What a crash left between a snapshot and the reset of its log is not made up for.
        HalfInstallLeft,
    }
    "heartbeats beside bulk" {
        /// A refused AppendEntries is no word of the leader.
        RefusedAppendIsNoWord,
        /// Heartbeats go with the bulk.
        HeartbeatsAreBulk,
        /// What is not acknowledged for two heartbeats is sent again, though the link be slow.
        SlowIsLost,
        /// A large entry that its client repeats is replicated once more.
        RetryIsCopied,
    }
    "batches of entries" {
        /// A batch is appended twice.
        BatchAppendedTwice,
        /// An entry is appended though its client had given up before.
        AppendedForNobody,
        /// An entry is appended though the log may not grow.
        FullLogGrows,
    }
    "notices of commits" {
        /// What is committed is told only by the next entries and heartbeats.
        NoticeForgotten,
    }
    "§3.10" {
        /// The successor is told to take over before it has everything.
        TransferBeforeCaughtUp,
        /// A leader takes entries while it hands over.
        TransferTakesEntries,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mutant_is_chosen_by_its_name() {
        let before = chosen();
        for mutant in Mutant::ALL {
            assert_eq!(Mutant::parse(mutant.name()), Some(*mutant));
            choose(Some(*mutant));
            assert_eq!(chosen(), Some(*mutant));
            assert!(is_on(*mutant));
        }
        choose(None);
        assert_eq!(chosen(), None);
        choose(before);
        assert_eq!(Mutant::parse("NoSuchRule"), None);
    }
}

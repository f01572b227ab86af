//! What programs of different versions can read (rule: programs of different versions).
//!
//! A cluster is upgraded one node at a time, so old and new programs work side by side for a while. The
//! formats are numbered. A node announces the highest one that its program reads
//! ([`Options::format`](crate::Options::format)) with every answer to a heartbeat; a program from before the
//! announcement says nothing, which means [`OLDEST_FORMAT`]. A leader writes something of a newer format into the
//! log only when [`Raft::everyone_reads`] it: an older program refuses what it cannot read, so without this rule two
//! followers would fall out as soon as the first node that was upgraded leads.
//!
//! From the first such entry on there is no way back to a program that reads only older formats: it cannot
//! open this log any more. [`Raft::log_format`] says so.
//!
//! | format | what is new in it |
//! |---|---|
//! | 1 | |
//! | 2 | a configuration may name `predecessors` and `expelled` nodes |
//! | 3 | a configuration may say which version of the state machine is in force |
//! | 4 | a configuration may have a calendar (rule: dates) |
//! | 5 | a configuration may have an agreement (rule: agreed one after the other) |
//! | 6 | an agreement may say that it has something for newer programs ([`Agreement::format`](crate::Agreement::format)) |
//! | 7 | a configuration may say what all programs read ([`Configuration::read_by_all`]). Then the sessions in snapshots have hashes of commands |
//!
//! The versions of a state machine are announced in the same way (rule: version in force). A state machine is a program
//! of its own, and its author counts the versions of its behaviour, from [`FIRST_VERSION`]. When all can run a newer one,
//! the leader appends a configuration that names it and changes nothing else. So the version in force is known wherever
//! the configuration is: as of every entry, after a truncation, and in snapshots.

use std::time::Duration;

use crate::configuration::Configuration;
use crate::dates::Calendar;
use crate::progress::Progress;
use crate::raft::Raft;

/// The number of a format.
pub type Format = u32;

/// The number of a version of a state machine's behaviour.
pub type Version = u32;

/// The version in force in every new cluster, and the only one of a state machine that names none.
pub const FIRST_VERSION: Version = 1;

/// The versions that a state machine can run. By default none: it has not served yet, or its `raft` is older.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Versions {
    /// The lowest.
    pub lowest: Version,
    /// The highest; it can run all between them.
    pub highest: Version,
}

impl Versions {
    /// Whether this version is among them.
    pub fn include(&self, version: Version) -> bool {
        (self.lowest..=self.highest).contains(&version)
    }
}

/// What every program reads.
pub const OLDEST_FORMAT: Format = 1;

/// The highest format that this program reads and writes.
pub const FORMAT: Format = 7;

/// Since this format, the sessions in snapshots may have hashes of commands (rule: one command for each number).
pub(crate) const COMMAND_HASHES: Format = 7;

/// The leader waits at most so long for a member that is away before a newer version of the state machine comes into force.
const VERSION_PATIENCE: Duration = Duration::from_secs(10);

/// The leader waits at most so long for a member that is away before it writes something of a newer format that nobody has
/// asked for. A member that comes back later with its old program cannot take part any more.
pub(crate) const FORMAT_PATIENCE: Duration = Duration::from_secs(3600);

impl Raft {
    /// Whether this node leads and may write something of this format into the log. All members that are in
    /// contact with the leader must have announced in this term that their programs read the format, and so
    /// must a majority of the voters. The leader does not wait for members that are away.
    pub fn everyone_reads(&self, format: Format) -> bool {
        if !self.is_leader() || self.options.format < format {
            return false;
        }
        if test_injects_bug!(FormatsNotAsked) {
            return true;
        }
        let patience = self.options.elect_timeout_max;
        self.all_members_can(
            |peer| peer.answered && self.now.since(peer.last_contact) < patience,
            |peer| peer.format >= format,
        )
    }

    /// For rolling upgrades: the version of the state machine's behaviour that this leader can activate now (rule: version in
    /// force). It is the highest version that the leader and all its peers support. `None` unless that is higher than the
    /// active version in `configuration`.
    ///
    /// A peer that has been unreachable for less than `max_silence` still counts: it may come back with its old software, and
    /// could then apply nothing. A peer that has not reported its versions yet has 0 as its highest, and so prevents the
    /// upgrade.
    pub(crate) fn newer_version(&self, configuration: &Configuration) -> Option<Version> {
        let leading = self.leading()?;
        // The range of versions that this node's state machine supports.
        let own = self.program.versions;
        // Wait no longer than for a dead server or `VERSION_PATIENCE`, but at least for one election timeout.
        let max_silence = self.options.dead_server_timeout.min(VERSION_PATIENCE);
        let max_silence = max_silence.max(self.options.elect_timeout_max);
        // Whether the peer was heard recently enough to count.
        let is_recent = |peer: &Progress| self.now.since(peer.last_contact) < max_silence;
        let peers = leading.progress.values().filter(|peer| is_recent(peer));
        let highest_of_all_peers = peers.map(|peer| peer.health.versions.highest).min();
        // If no peer counts, this node's own highest version is the candidate.
        let version = match highest_of_all_peers {
            Some(highest) if !test_injects_bug!(VersionsNotAsked) => highest.min(own.highest),
            _ => own.highest,
        };
        // The highest versions have given a candidate. A node supports only a range, so the candidate may be too old for it.
        let can_run = |peer: &Progress| {
            peer.health.versions.include(version) || test_injects_bug!(VersionsNotAsked)
        };
        let is_newer = version > configuration.version() && own.include(version);
        // Every peer that counts, and a majority of the voters, must support the version.
        (is_newer && self.all_members_can(is_recent, can_run)).then_some(version)
    }

    /// The same configuration, and it says that all programs read the format of this one, if that is news. This comes after the
    /// first calendar, and waits for the same: the second member of a new cluster, and up to an hour for members that are away.
    pub(crate) fn announcement(&self, configuration: &Configuration) -> Option<Configuration> {
        let format = self.options.format;
        let is_news = format >= COMMAND_HASHES && configuration.read_by_all < format;
        let has_dates = configuration.calendar != Calendar::default();
        let is_due = is_news && has_dates && self.may_use_format(format, FORMAT_PATIENCE);
        is_due.then(|| Configuration {
            read_by_all: format,
            reason: format!("all programs read format {format}"),
            ..configuration.clone()
        })
    }

    /// Whether this leader may begin to write something of a newer format. Unlike [`Raft::everyone_reads`], it also waits for
    /// the first report of each member, and for those that are away: so long after it last heard them.
    pub(crate) fn may_use_format(&self, format: Format, max_silence: Duration) -> bool {
        let may_be_there = |peer: &Progress| self.now.since(peer.last_contact) < max_silence;
        self.options.format >= format
            && self.all_members_can(may_be_there, |peer| peer.format >= format)
    }

    /// Whether all members that count, and a majority of the voters, `can` do something by their reports in this term.
    /// This node can.
    fn all_members_can(
        &self,
        counts: impl Fn(&Progress) -> bool,
        can: impl Fn(&Progress) -> bool,
    ) -> bool {
        let Some(leading) = self.leading() else {
            return false;
        };
        let mut counted = leading.progress.values().filter(|peer| counts(peer));
        let reports = |node| {
            let peer = leading.progress.get(&node);
            node == self.id || peer.is_some_and(|peer| peer.answered && can(peer))
        };
        counted.all(&can) && self.majority_of(reports)
    }
}

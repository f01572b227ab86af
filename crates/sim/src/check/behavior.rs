//! Checks when a node may campaign, refuse a vote, give up its leader, answer a read or hand over (§3.10;
//! rules: elections; reads).
//!
//! The checks use only what the node was told, what it sends, and the time on its own clock. They never ask
//! the core for its own opinion.

use std::collections::BTreeMap;

use raft_core::message::AppendOutcome;
use raft_core::{
    Boot, Configuration, Event, FORMAT, Format, Health, Index, Input, Message, NodeId,
    OLDEST_FORMAT, Raft, RequestId, RoleName, Term, Time,
};

use super::ledger::Ledger;
use super::{CheckResult, ensure, fail};
use crate::node::InputSummary;
use crate::node::message::{Leadership, probed};
use crate::world::Micros;

/// ElectTimeoutMin and ElectTimeoutMax, which are the same in all runs.
const ELECT_TIMEOUT_MIN: Micros = 750_000;
const ELECT_TIMEOUT_MAX: Micros = 1_500_000;

/// How much longer each successor waits than the one before it (rule: order of succession).
const PLACE_DELAY: Micros = 20_000;

/// How long a node that has granted a vote may not campaign as a successor (rule: order of succession).
const PAUSE_AFTER_VOTE: Micros = 50_000;

/// How often a node may campaign as a successor after the loss of one leader (rule: order of succession).
const MAX_EARLY_CAMPAIGNS: u32 = 4;

/// If a leader does not answer within this time whether it still leads, it counts as lost (rule: lost
/// leader).
pub(crate) const PROBE_PATIENCE: Micros = 30_000;

/// How long a leader collects requests to leave before it changes the configuration (rule: graceful leave).
const GATHERING: Micros = 300_000;

/// How many times longer a node with a sick disk waits before it campaigns (rule: sick disk).
const SICK_FACTOR: Micros = 4;

/// The reason that a core gives when it refuses a vote because it hears a leader (rule: leader still heard).
const HEARS_LEADER: &str = "a leader is heard";

/// The reason that a core gives when it refuses the pre-vote of a later successor (rule: order of succession).
const NOT_ITS_TURN: &str = "it is not its turn";

/// All reasons for which a core may refuse a vote (§5.1, §5.2, §5.4.1; rules: leader still heard; rolled-back
/// disk; order of succession).
const REASONS: [&str; 6] = [
    NOT_ITS_TURN,
    "its term is behind",
    HEARS_LEADER,
    "its disk may have lost promises",
    "its log is behind",
    "voted for another",
];

/// What is remembered of each node's running process.
#[derive(Clone, Default)]
pub(super) struct BehaviorChecker {
    nodes: BTreeMap<NodeId, ProcessRecord>,
}

/// What is remembered of one process.
#[derive(Clone, Default)]
struct ProcessRecord {
    /// The time on its clock at its last step. `None`: it has taken no step yet.
    now: Option<Micros>,
    /// If a vote was asked for in that step: the term that this node led, and the token ([`InputSummary::AsksVote`]).
    vote_request: Option<(Option<Term>, u64)>,
    /// When it last heard a leader.
    heard_leader_at: Option<Micros>,
    /// The leader that it follows, and since when.
    follows: Option<(NodeId, Micros)>,
    /// When it last granted a vote or pre-vote.
    vote_granted_at: Option<Micros>,
    /// The open question to its leader whether that still leads.
    probe: Option<Probe>,
    /// The last question that was answered "no". `late_answer` repeats that answer when another question is
    /// open.
    last_no: Option<Leadership>,
    late: Option<Leadership>,
    /// Set when the node has lost its leader, until it hears a leader again.
    loss: Option<Loss>,
    last_loss: Option<Micros>,
    /// Since when its disk hangs, and since when it leads.
    sick_since: Option<Micros>,
    leads_since: Option<Micros>,
    /// Since this time it hears no leader and could campaign. If that lasts too long, it is an error.
    leaderless_since: Micros,
    /// A leader of this term has shown that its log and this node's log are equal up to this index.
    matched: (Term, Index),
    /// The last token with which it told a node to take over, and the term.
    sent_transfer_token: Option<(Term, u64)>,
    /// It is handing over: its term, and the index at which its log ended when that began.
    transfer_start: Option<(Term, Index)>,
    /// Reads that wait for an answer, each with the commit index of the cluster at its arrival.
    reads: BTreeMap<RequestId, Index>,
    /// Requests to leave that wait: the node that leaves, the time of the request, and whether an operator
    /// removes the node.
    leaves: BTreeMap<RequestId, (NodeId, Micros, bool)>,
    /// Nodes that have announced their stop: which start of the node, and until when the announcement counts.
    stops: BTreeMap<NodeId, (Boot, Micros)>,
    /// Announcements of stops that were not answered yet, with the time of their arrival.
    open_stops: BTreeMap<RequestId, Micros>,
    /// The highest boot number that each peer has named, and when it first did.
    boots: BTreeMap<NodeId, (Boot, Micros)>,
    /// The last answer of each peer since this node leads.
    answers: BTreeMap<NodeId, LastAnswer>,
    /// The newest log format that its program can read.
    format: Format,
    /// It takes no part in its cluster, because it has promised itself to a recovery.
    is_frozen_for_recovery: bool,
    /// A person has ordered it to set the date (rule: dates).
    operator_asked_for_date: bool,
}

/// The last answer of a peer: its time, and what the peer said of itself.
#[derive(Clone, Copy)]
struct LastAnswer {
    at: Micros,
    health: Health,
    format: Format,
    /// When it said so of itself.
    reported_at: Micros,
}

/// A follower's question whether its leader still leads.
#[derive(Clone, Copy)]
struct Probe {
    leadership: Leadership,
    asked_at: Micros,
    /// The answer has come, and is "no".
    is_denied: bool,
}

/// A follower has given up its leader. `place` is its position in the order in which the followers may campaign.
#[derive(Clone, Copy)]
struct Loss {
    at: Micros,
    place: u64,
    attempts: u32,
}

/// The leader reads the clocks some milliseconds before it appends the calendar, and all times are rounded.
const TOLERANCE_MS: u64 = 20;

impl BehaviorChecker {
    /// A process starts. Its program reads log formats up to `format`.
    pub fn begins(&mut self, id: NodeId, format: Format) {
        let begins = ProcessRecord {
            format,
            ..ProcessRecord::default()
        };
        self.nodes.insert(id, begins);
    }

    /// The simulator calls this for each input that the Raft core of node `id` gets. Records the input, so that later checks can
    /// judge whether the node may campaign, refuse a vote, or change the configuration. Checks nothing itself. `now` is the time
    /// on the node's own clock, and `committed` is the commit index of the whole cluster.
    pub fn record(&mut self, id: NodeId, now: Micros, summary: InputSummary, committed: Index) {
        let node = self.nodes.entry(id).or_default();
        if node.now.is_none() {
            node.leaderless_since = now; // This is the first step of its process.
        }
        // A vote request is remembered only for the step in which it arrives.
        (node.now, node.vote_request) = (Some(now), None);
        match summary {
            // A message of its leader. It may prove that both logs are equal up to an index.
            InputSummary::Leader {
                matches_up_to,
                term,
            } => {
                node.heard_leader_at = Some(now);
                node.leaderless_since = now;
                // The leader is alive: forget that it was considered lost, and any open question whether it still leads.
                (node.loss, node.probe) = (None, None);
                node.note_match(term, matches_up_to.unwrap_or(0));
            }
            // A snapshot proves the same up to its index.
            InputSummary::Snapshot { index, term } => node.note_match(term, index),
            // `leads`: the term that this node leads, if any. `token`: the candidate's proof of a leadership transfer.
            InputSummary::AsksVote { leads, token } => node.vote_request = Some((leads, token)),
            InputSummary::Input(input) => node.record(now, input, committed),
            // This node leads, and a follower replies. Only some replies report the follower's health and the log format that it
            // can read. Until the first report, assume the defaults.
            InputSummary::Answer { from, report } => {
                let answers = node.answers.entry(from).or_insert(LastAnswer {
                    at: now,
                    health: Health::default(),
                    format: OLDEST_FORMAT,
                    reported_at: now,
                });
                answers.at = now;
                if let Some((health, format)) = report {
                    (answers.health, answers.format, answers.reported_at) = (health, format, now);
                }
            }
            InputSummary::Other => {}
        }
    }

    /// Whether this leader has received an answer from that node recently.
    pub fn hears(&self, id: NodeId, from: NodeId) -> bool {
        let node = self.nodes.get(&id);
        let answer = node.and_then(|node| Some((node.now?, node.answers.get(&from)?.at)));
        answer.is_some_and(|(now, at)| now < at + ELECT_TIMEOUT_MAX)
    }

    /// A check of the simulator for rolling upgrades. The leader `id` appends the configuration `new` after `old`. Followers
    /// report in their replies (`answers`) which log formats and which versions of the state machine they support.
    ///
    /// A newer log format needs the support of every member that has replied recently, and of a majority of the voters (rule:
    /// programs of different versions). So does another version of the state machine (rule: version in force).
    pub fn check_versions(
        &self,
        id: NodeId,
        old: &Configuration,
        new: &Configuration,
    ) -> CheckResult {
        let Some(node) = self.nodes.get(&id) else {
            return Ok(());
        };
        let can_read = |peer: NodeId, format| match node.answers.get(&peer) {
            _ if peer == id => node.format >= format,
            answers => answers.is_some_and(|it| it.format >= format),
        };
        // Whether `supports` holds for all members that answer, and for a majority of the voters.
        let is_supported = |supports: &dyn Fn(NodeId) -> bool| {
            let mut members = old.members().into_iter();
            members.all(|peer| supports(peer) || !self.hears(id, peer)) && old.is_quorum(supports)
        };
        // 1. The log format.
        let format = new.format();
        let error = format_args!(
            "{id} writes format {format}, which not all have announced to read (rule: programs of different versions)"
        );
        let is_not_new = format <= old.format();
        let all_read = |peer| can_read(peer, format);
        ensure(is_not_new || is_supported(&all_read), "formats", error)?;
        // 2. The version of the state machine.
        let version = new.version();
        let can_run = |peer: NodeId| {
            let answers = node.answers.get(&peer);
            peer == id || answers.is_some_and(|it| it.health.versions.include(version))
        };
        let error = format_args!(
            "{id} puts version {version} into force, which not all can run (rule: version in force)"
        );
        let is_not_new = version == old.version();
        ensure(is_not_new || is_supported(&can_run), "versions", error)?;
        // 3. A forced removal must be recorded, if the log format allows that.
        Self::check_forced_removals(id, node, can_read, old, new)
    }

    /// A check of the simulator for the configuration `new`, which the leader `id` appends after `old`. `node` is the record of
    /// that leader. A node that an operator removes by force must be listed in `expelled`, so that it does not join again (rule:
    /// an order names one node). The oldest log format lacks that list, so this is checked only if all nodes can read the newest
    /// format, `FORMAT`.
    fn check_forced_removals(
        id: NodeId,
        node: &ProcessRecord,
        can_read: impl Fn(NodeId, Format) -> bool,
        old: &Configuration,
        new: &Configuration,
    ) -> CheckResult {
        let mut known_nodes = old.members();
        known_nodes.extend(node.answers.keys());
        let all_read_newest_format = known_nodes.into_iter().all(|peer| can_read(peer, FORMAT));
        let forced_removals = node.leaves.values().filter(|(.., by_force)| *by_force);
        let forgotten = forced_removals.map(|(who, ..)| who).find(|who| {
            let is_removed_now = new.removed.contains(who) && !old.removed.contains(who);
            all_read_newest_format && is_removed_now && !new.expelled.contains(who)
        });
        let error = format_args!(
            "{id} forgets that a person takes {forgotten:?} out (rule: an order names one node)"
        );
        ensure(forgotten.is_none(), "configuration", error)
    }

    /// A check of the simulator for the configuration `new`, which the leader `id` appends after `old`. Each entry has a time
    /// stamp (`log_time_ms`). The `calendar` of a configuration converts it to wall-clock time, the "date", so that all state
    /// machines see the same date. If the calendar changes, the clocks of a majority of the voters must have reached the new
    /// date. And the date may go back only if an operator has asked to set it (rule: dates).
    pub fn check_date(
        &mut self,
        (id, raft): (NodeId, &Raft),
        old: &Configuration,
        new: &Configuration,
    ) -> CheckResult {
        let (Some(node), Some(log_time_ms)) = (self.nodes.get_mut(&id), raft.log_time_ms()) else {
            return Ok(());
        };
        if new.calendar == old.calendar {
            return Ok(());
        }
        // The new date as the clocks give it. Unlike `date_ms()`, this ignores the lower bound `earliest_ms` of the calendar.
        let date_ms = new.calendar.by_clocks_ms(log_time_ms);
        let now = node.now.unwrap_or(0);
        // The clock of a follower now, in ms: what it last reported, plus the time since then (from microseconds), plus a
        // tolerance.
        let estimated_clock_ms =
            |it: &LastAnswer| it.health.clock_ms + (now - it.reported_at) / 1_000 + TOLERANCE_MS;
        let has_reached_date = |peer| {
            let clock = node.answers.get(&peer).map(estimated_clock_ms);
            peer == id || clock.is_some_and(|clock| clock >= date_ms)
        };
        let old_date_ms = old.calendar.date_ms(log_time_ms);
        // An operator's request permits one change only.
        let operator_has_asked = std::mem::take(&mut node.operator_asked_for_date);
        // `earliest_ms` is the lowest date that the new calendar can give.
        let error = if !old.is_quorum(has_reached_date) {
            "which most clocks have not reached"
        } else if new.calendar.earliest_ms < old_date_ms && !operator_has_asked {
            "which may go back, and nobody has ordered that"
        } else {
            return Ok(());
        };
        let error = format_args!(
            "{id} sets the date to {date_ms}, {error} (rule: dates): {new:?} behind {old:?}"
        );
        fail("dates", error)
    }

    /// The node asks its leader whether that still leads.
    pub fn probes(&mut self, id: NodeId, of: Leadership) {
        if let Some(node) = self.nodes.get_mut(&id) {
            node.probe = Some(Probe {
                leadership: of,
                asked_at: node.now.unwrap_or(0),
                is_denied: false,
            });
            node.late = node.last_no.filter(|last| *last != of);
        }
    }

    /// See [`super::Checker::late_answer`].
    pub fn late_answer(&mut self, id: NodeId) -> Option<Input> {
        let late = self.nodes.get_mut(&id)?.late.take()?;
        Some(probed(late, false))
    }

    /// The time on the node's clock at its last step.
    pub fn clock(&self, id: NodeId) -> Micros {
        let node = self.nodes.get(&id);
        node.and_then(|node| node.now).unwrap_or(0)
    }

    /// Whether that node has announced its stop to this leader, and the announcement still counts (rule: late
    /// news of a stop). `with_news`: also by what the leader has heard in the present event.
    pub fn stops(&self, id: NodeId, who: NodeId, with_news: bool) -> bool {
        let stops = |node: &ProcessRecord| {
            let ((boot, until), now) = (node.stops.get(&who)?, node.now?);
            let heard = |(heard, at): &(Boot, Micros)| heard > boot && (with_news || *at < now);
            Some(!node.boots.get(&who).is_some_and(heard) && now < *until)
        };
        self.nodes.get(&id).and_then(stops).unwrap_or(false)
    }

    /// The announcement of a stop was answered.
    pub fn stop_decided(&mut self, id: NodeId, request: RequestId) {
        if let Some(node) = self.nodes.get_mut(&id) {
            node.open_stops.remove(&request);
        }
    }

    /// A request to leave was carried out or refused.
    pub fn leave_decided(&mut self, id: NodeId, request: RequestId) {
        if let Some(node) = self.nodes.get_mut(&id) {
            node.leaves.remove(&request);
        }
    }

    /// Checks a read that the node answers with the state at `index`: everything that was committed when the
    /// read arrived must be in it (rule: confirmed reads). `None` means that the read fails, which is always
    /// allowed.
    pub fn reads(&mut self, id: NodeId, request: RequestId, index: Option<Index>) -> CheckResult {
        let node = self.nodes.get_mut(&id);
        let committed = node.and_then(|node| node.reads.remove(&request));
        let error = format_args!(
            "{id} reads as of {index:?}, and {committed:?} was committed when it was asked (rule: confirmed reads)"
        );
        ensure(index.is_none() || index >= committed, "reads", error)
    }

    /// A check of the simulator for a message that node `id` sends to the node `to`.
    ///
    /// A node that is frozen, so that a disaster recovery can use its log, must send nothing. A follower may acknowledge only
    /// entries that a leader has shown to be equal in both logs (`matched`). A leader may transfer leadership (TimeoutNow) only
    /// to a node that has its whole log, and that is not leaving the cluster or shutting down.
    ///
    /// `ledger` is the simulator's record of all disks. `can_check_log` is false if the log of `to` may have been cut since it
    /// was acknowledged, by an injected fault or by a later leader.
    pub fn check_sent(
        &mut self,
        (id, raft): (NodeId, &Raft),
        to: NodeId,
        message: &Message,
        can_check_log: bool,
        ledger: &Ledger,
    ) -> CheckResult {
        let Some(node) = self.nodes.get_mut(&id) else {
            return Ok(());
        };
        let error = format_args!(
            "{id} takes no part in its cluster, and says {message:?} (rule: promised to one recovery)"
        );
        ensure(!node.is_frozen_for_recovery, "recovery", error)?;
        match message {
            Message::AppendEntriesReply(reply) => match reply.outcome {
                AppendOutcome::Durable { index } => {
                    let (acknowledged, matched) = ((reply.term, index), node.matched);
                    let error = format_args!(
                        "{id} acknowledges {acknowledged:?}, and was shown {matched:?} (term, index)"
                    );
                    // The pairs compare by term first. So an acknowledgement of an earlier term, which had to wait for the disk,
                    // passes.
                    ensure(acknowledged <= matched, "durable-promises", error)
                }
                AppendOutcome::Conflict { .. } => Ok(()),
            },
            Message::TimeoutNow { term, token, .. } => {
                // Remembered for a later check: the successor must show this token when it asks this node for its vote.
                node.sent_transfer_token = Some((*term, *token));
                let error = if can_check_log && !ledger.holds(to, raft.last()) {
                    "lacks entries"
                } else if node.leaves.values().any(|(who, ..)| *who == to) {
                    "is leaving (rule: graceful leave)"
                } else if node.answers.get(&to).is_some_and(|it| it.health.stopping) {
                    "is about to end (rule: graceful leave)"
                } else {
                    return Ok(());
                };
                let error = format_args!("{id} hands over to {to}, which {error}");
                fail("hand-over", error)
            }
            _ => Ok(()),
        }
    }

    /// The simulator calls this for each event that the Raft core of node `id` reports. Checks that campaigns, votes and changes
    /// of the configuration come neither too early nor without a reason, and records what later checks need. Each arm gives a
    /// description of the violation, or `None`. `raft` is the core, if its process still runs. "manners" is the name of this
    /// checker in reports.
    pub fn event(&mut self, id: NodeId, raft: Option<&Raft>, event: &Event) -> CheckResult {
        let Some(node) = self.nodes.get_mut(&id) else {
            return Ok(());
        };
        let now = node.now.unwrap_or(0);
        let violation = match event {
            Event::Election {
                pre_vote, hinted, ..
            } => {
                node.leaderless_since = now;
                // A campaign begins with its pre-vote, so only that is checked. `hinted`: it begins before the election timeout,
                // because the node has found that its leader is gone.
                match (*pre_vote, *hinted) {
                    (true, true) => node.check_early_campaign(now),
                    (true, false) => node.check_timed_campaign(now),
                    _ => None,
                }
            }
            Event::Vote {
                granted,
                reason,
                pre_vote,
                ..
            } => node.check_vote(now, (*granted, *pre_vote), reason, raft),
            // A follower has found that its leader is gone. `place` is its rank in the order in which the followers may campaign.
            Event::LeaderLost { leader, place } => node.check_loss(now, *leader, *place as u64),
            Event::BecameFollower { leader, .. } => {
                node.follows = leader.map(|leader| (leader, now));
                None
            }
            Event::BecameLeader { .. } => {
                // A new leader misses no leader any more, and has no replies of followers yet.
                (node.loss, node.leads_since) = (None, Some(now));
                node.answers.clear();
                None
            }
            Event::SteppedDown { .. } => {
                // Its leadership transfer is void now, and so are the requests of nodes to leave the cluster or to shut down.
                (node.leads_since, node.transfer_start) = (None, None);
                node.leaderless_since = now;
                node.leaves.clear();
                node.stops.clear();
                node.open_stops.clear();
                None
            }
            Event::DiskHealth { sick } => {
                node.sick_since = sick.then_some(now); // "Sick": its disk hangs.
                None
            }
            Event::Transfer { outcome, .. } => {
                // A leadership transfer begins at this term and last index. It goes on after TimeoutNow was sent to the successor
                // ("heir"), and after a request that names no voter. Every other outcome ends it.
                match *outcome {
                    "begun" => node.transfer_start = raft.map(|it| (it.term(), it.last().index)),
                    "the heir was told" | "no such voter" => {}
                    _ => node.transfer_start = None,
                }
                None
            }
            // Only the first half of a change is checked. The entry that ends a joint configuration may come
            // from another leader.
            Event::ConfigurationAppended {
                reason,
                joint: true,
                ..
            } => node.check_change(now, reason),
            _ => None,
        };
        violation.map_or(Ok(()), |error| {
            fail("manners", format_args!("{id} {error}"))
        })
    }

    /// The simulator calls this after each step of node `id`. It checks three duties, by the node's own clock. A voter that hears
    /// no leader must campaign in time; the limit is `SICK_FACTOR` election timeouts, because a node with a hanging ("sick") disk
    /// waits that long. A leader whose disk began to hang during its leadership must step down within an election timeout. A
    /// leader must append no entries during a leadership transfer. "manners" is the name of this checker in reports.
    pub fn check_deadlines(&mut self, id: NodeId, raft: &Raft, is_voter: bool) -> CheckResult {
        let Some(node) = self.nodes.get_mut(&id) else {
            return Ok(());
        };
        let Some(now) = node.now else { return Ok(()) };
        let leads = raft.role() == RoleName::Leader;
        // A leader, a learner, a node that shuts down, and a frozen node need not campaign. Their waiting time begins anew.
        if leads || !is_voter || raft.health().stopping || node.is_frozen_for_recovery {
            node.leaderless_since = now;
        }
        let last = raft.last().index;
        let sick_as_leader = node
            .sick_since
            .filter(|sick| node.leads_since.is_some_and(|since| *sick > since));
        let error = if now > node.leaderless_since + SICK_FACTOR * ELECT_TIMEOUT_MAX {
            let since = node.leaderless_since;
            format!("{id} has heard nobody since {since}, and does not campaign (rule: sick disk)")
        } else if let Some(since) = sick_as_leader
            && leads
            && now > since + ELECT_TIMEOUT_MAX
        {
            format!("{id} leads on, and its disk hangs since {since} (rule: sick disk)")
        } else if let Some((term, old_last)) = node.transfer_start
            && leads
            && raft.term() == term
            && last > old_last
        {
            format!(
                "{id} takes entry {last} while it hands over a log that ends at {old_last} (§3.10)"
            )
        } else {
            return Ok(());
        };
        fail("manners", format_args!("at {now}: {error}"))
    }
}

impl ProcessRecord {
    /// Records an input of this node's Raft core that is not a Raft message, so that the simulator can later check how the node
    /// reacts. `now` is the time on the node's clock, and `committed` is the commit index of the whole cluster. A `boot` is the
    /// number of times that a node has started.
    fn record(&mut self, now: Micros, input: Input, committed: Index) {
        match input {
            // The node stops taking part in its cluster, or takes part again.
            Input::StandAside(is_frozen) => self.is_frozen_for_recovery = is_frozen,
            // An operator asks to set the cluster's wall-clock time, which may then go back.
            Input::SetDate { .. } => self.operator_asked_for_date = true,
            // This follower has asked `peer` whether it still leads (a "probe"), and this is the answer.
            Input::Probed {
                peer,
                boot,
                term,
                leads,
            } => {
                let leadership = (peer, boot, term);
                if let Some(probe) = self.probe.as_mut().filter(|it| it.leadership == leadership) {
                    probe.is_denied = !leads;
                }
                if !leads {
                    self.last_no = Some(leadership); // The simulator delivers this "no" again later, as a stale answer.
                }
            }
            Input::ReadIndex { request, .. } => {
                self.reads.insert(request, committed); // The answer must include at least this entry.
            }
            // Requests to remove a node. The last field is true if an operator removes it by force.
            Input::Leave { request, node } => {
                self.leaves.insert(request, (node, now, false));
            }
            Input::Expel { request, node } => {
                self.leaves.insert(request, (node, now, true));
            }
            Input::Stop {
                request,
                node,
                boot,
                grace,
            } => {
                // A node announces that it shuts down, and the announcement is valid for `grace`. The one with the highest `boot`
                // counts, because one from before a restart may arrive late.
                let announcement = (boot, (Time(now) + grace).0);
                let known = self.stops.entry(node).or_insert(announcement);
                *known = announcement.max(*known);
                self.open_stops.insert(request, now);
            }
            // A peer has connected. Remember when a restart of it was first seen: that cancels its announced shutdown.
            Input::Hello { peer, boot, .. } => {
                let known = self.boots.entry(peer).or_default();
                let (highest_boot, _) = *known;
                if boot > highest_boot {
                    *known = (boot, now);
                }
            }
            _ => {}
        }
    }

    fn note_match(&mut self, term: Term, index: Index) {
        if term > self.matched.0 {
            self.matched = (term, index);
        } else if term == self.matched.0 {
            self.matched.1 = self.matched.1.max(index);
        }
    }

    fn hears_leader(&self, now: Micros) -> bool {
        let lately = |heard: Micros| now < heard + ELECT_TIMEOUT_MIN;
        self.loss.is_none() && self.heard_leader_at.is_some_and(lately)
    }

    /// A check of the simulator. A follower that has found its leader to be gone (`self.loss`) may campaign before its election
    /// timeout. This follower begins such a campaign now. Returns a description of the rule that it breaks, or `None`.
    fn check_early_campaign(&mut self, now: Micros) -> Option<String> {
        let Some(loss) = &mut self.loss else {
            let error = "campaigns as a successor, and no leader is lost (rule: lost leader)";
            return Some(error.to_owned());
        };
        loss.attempts += 1;
        if loss.attempts > MAX_EARLY_CAMPAIGNS {
            return Some(format!(
                "campaigns as a successor {} times (rule: order of succession)",
                loss.attempts
            ));
        }
        // The leader had ranked its followers (`place`). To avoid split votes, each waits `PLACE_DELAY` longer than the one
        // before it.
        if now < loss.at + loss.place * PLACE_DELAY {
            let Loss { at, place, .. } = *loss;
            return Some(format!(
                "campaigns at {now}, in place {place} behind a loss at {at} (rule: order of succession)"
            ));
        }
        // After granting a vote or pre-vote, it must leave that candidate the time `PAUSE_AFTER_VOTE` to win.
        // Without such a recent vote, `?` returns `None`: no rule is broken.
        let granted_at = self
            .vote_granted_at
            .filter(|granted_at| now < granted_at + PAUSE_AFTER_VOTE)?;
        Some(format!(
            "campaigns at {now}, and granted somebody at {granted_at} (rule: order of succession)"
        ))
    }

    fn check_timed_campaign(&self, now: Micros) -> Option<String> {
        let heard = self.heard_leader_at?;
        let sick = self.sick_since.is_some_and(|since| since < heard);
        let wait = ELECT_TIMEOUT_MIN * if sick { SICK_FACTOR } else { 1 };
        let sickness = if sick {
            ", and is sick (rule: sick disk)"
        } else {
            ""
        };
        (now < heard + wait)
            .then(|| format!("campaigns at {now}, and heard its leader at {heard}{sickness} (rule: heartbeats beside bulk)"))
    }

    /// Checks that a leader which changes the configuration because nodes stop or leave has first waited for more such
    /// requests. Returns what is wrong.
    fn check_change(&self, now: Micros, reason: &str) -> Option<String> {
        let has_waited = |since: &Micros| now >= since + GATHERING;
        let error = if reason.contains(" stop:")
            && !self.open_stops.values().min().is_none_or(has_waited)
        {
            "carries out a stop before it has gathered others (rule: stops that shrink the voters)"
        } else if reason.contains("asked to leave")
            && !self.leaves.values().any(|(_, since, _)| has_waited(since))
        {
            "carries out a leave before it has gathered others (rule: graceful leave)"
        } else {
            return None;
        };
        Some(error.to_owned())
    }

    /// A check of the simulator for this node's reply to a request for a vote or pre-vote. `reason` is the text that the node
    /// gives for its decision, and `raft` is its core after the reply. Also records when it granted a vote. Returns a description
    /// of the rule that the node breaks, or `None`.
    fn check_vote(
        &mut self,
        now: Micros,
        (granted, pre_vote): (bool, bool),
        reason: &str,
        raft: Option<&Raft>,
    ) -> Option<String> {
        // The term that this node led when the request came, if any, and the token in the request.
        let (led_term, token) = self.vote_request?;
        if granted {
            self.vote_granted_at = Some(now);
            // A real vote restarts the election timer.
            self.leaderless_since = if pre_vote { self.leaderless_since } else { now };
        }
        // A leader may adopt a candidate's higher term only in a leadership transfer. The request must then carry the token that
        // this leader sent in its TimeoutNow.
        if let Some(term) = led_term
            && raft.is_some_and(|raft| raft.term() > term)
            && self.sent_transfer_token != Some((term, token))
        {
            return Some(format!(
                "led term {term}, and gives way to the token {token}; the one that it gave out is {:?} (rule: leader still heard)",
                self.sent_transfer_token
            ));
        }
        // A refusal needs one of the known reasons.
        if !granted && !REASONS.contains(&reason) {
            return Some(format!(
                "refuses a vote for no reason that is one: {reason}"
            ));
        }
        let campaigns =
            |raft: &Raft| matches!(raft.role(), RoleName::PreCandidate | RoleName::Candidate);
        if reason == NOT_ITS_TURN
            && !(pre_vote && self.last_loss.is_some() && raft.is_none_or(campaigns))
        {
            return Some("claims its turn against a real vote, or outside of an election after a lost leader (rule: order of succession)".to_owned());
        }
        // A node that refuses because a leader is alive must be that leader, or must have heard from one recently.
        let is_false_reason =
            reason == HEARS_LEADER && led_term.is_none() && !self.hears_leader(now);
        is_false_reason.then(|| {
            let heard = self.heard_leader_at;
            format!("refuses at {now} because of a leader, and heard one at {heard:?} (rule: leader still heard)")
        })
    }

    /// A check of the simulator. This follower declares its `leader` lost before the election timeout, and will campaign early.
    /// `place` is its rank in the order in which the followers may campaign. Records the loss, and returns a description of the
    /// rule that the follower breaks, or `None`.
    ///
    /// It must have asked the leader whether it still leads (a "probe"), and got a "no" or a timeout. To keep elections rare, it
    /// must also have followed this leader for a whole election timeout, and have declared no leader lost during the last
    /// election timeout.
    fn check_loss(&mut self, now: Micros, leader: NodeId, place: u64) -> Option<String> {
        let probe_failed = self.probe.take().is_some_and(|probe| {
            let (peer, ..) = probe.leadership;
            peer == leader && (probe.is_denied || now >= probe.asked_at + PROBE_PATIENCE)
        });
        let is_long_ago = |since: Micros| now >= since + ELECT_TIMEOUT_MAX;
        let followed_for_long = self
            .follows
            .is_some_and(|(whom, since)| whom == leader && is_long_ago(since));
        let no_recent_loss = self.last_loss.is_none_or(is_long_ago);
        self.last_loss = Some(now);
        self.loss = Some(Loss {
            at: now,
            place,
            attempts: 0,
        });
        let error = if !probe_failed {
            "and nobody has said so"
        } else if !followed_for_long {
            "which it has not followed for long"
        } else if !no_recent_loss {
            "and another was lost just before"
        } else {
            return None;
        };
        Some(format!(
            "loses {leader} at {now}, {error} (rule: lost leader)"
        ))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    const ME: NodeId = NodeId(1);
    const LEADER: NodeId = NodeId(2);
    const QUESTION: Leadership = (LEADER, 1, 1);

    fn word() -> InputSummary {
        let (matches_up_to, term) = (None, 1);
        InputSummary::Leader {
            matches_up_to,
            term,
        }
    }

    /// A node that has heard its leader at time 0 and has followed it since.
    fn follower() -> BehaviorChecker {
        let mut behavior = BehaviorChecker::default();
        behavior.begins(ME, FORMAT);
        behavior.record(ME, 0, word(), 0);
        let leader = Some(LEADER);
        let follows = Event::BecameFollower { term: 1, leader };
        behavior.event(ME, None, &follows).unwrap();
        behavior
    }

    /// The node asks its leader at time `now` whether it leads, and the answer is "no".
    fn asks(behavior: &mut BehaviorChecker, now: Micros, of: Leadership) {
        behavior.record(ME, now, InputSummary::Other, 0);
        behavior.probes(ME, QUESTION);
        behavior.record(ME, now, InputSummary::Input(probed(of, false)), 0);
    }

    fn loses(behavior: &mut BehaviorChecker, place: usize) -> CheckResult {
        let leader = LEADER;
        behavior.event(ME, None, &Event::LeaderLost { leader, place })
    }

    fn campaigns(behavior: &mut BehaviorChecker, now: Micros, hinted: bool) -> CheckResult {
        behavior.record(ME, now, InputSummary::Other, 0);
        let (term, pre_vote) = (2, true);
        let election = Event::Election {
            term,
            pre_vote,
            hinted,
        };
        behavior.event(ME, None, &election)
    }

    fn answers(behavior: &mut BehaviorChecker, now: Micros, granted: bool) -> CheckResult {
        let (leads, token) = (None, 0);
        behavior.record(ME, now, InputSummary::AsksVote { leads, token }, 0);
        let reason = if granted { "up to date" } else { HEARS_LEADER };
        let vote = Event::Vote {
            candidate: NodeId(3),
            term: 2,
            pre_vote: true,
            granted,
            reason,
        };
        behavior.event(ME, None, &vote)
    }

    #[test]
    fn a_leader_is_lost_when_it_says_so_and_has_led_for_long() {
        let lost = |led_for, of| {
            let mut behavior = follower();
            asks(&mut behavior, led_for, of);
            loses(&mut behavior, 0)
        };
        assert!(lost(ELECT_TIMEOUT_MAX, QUESTION).is_ok());
        assert!(lost(ELECT_TIMEOUT_MAX - 1, QUESTION).is_err());
        assert!(lost(ELECT_TIMEOUT_MAX, (LEADER, 2, 1)).is_err());
        let mut behavior = follower();
        assert!(loses(&mut behavior, 0).is_err(), "nobody was asked");
        let mut behavior = follower();
        for (now, once) in [(2_000_000, true), (3_499_999, false), (5_000_000, true)] {
            asks(&mut behavior, now, QUESTION);
            assert_eq!(loses(&mut behavior, 0).is_ok(), once, "{now}");
        }
    }

    #[test]
    fn heirs_wait_for_their_turn() {
        let lost = 2_000_000;
        let successor = |place| {
            let mut behavior = follower();
            asks(&mut behavior, lost, QUESTION);
            loses(&mut behavior, place).unwrap();
            behavior
        };
        assert!(campaigns(&mut successor(2), lost + 39_999, true).is_err());
        let mut third = successor(2);
        for attempt in 1..=5 {
            let held = campaigns(&mut third, lost + 40_000 * attempt, true);
            assert_eq!(held.is_ok(), attempt < 5, "attempt {attempt}");
        }
        let mut heard = successor(0);
        heard.record(ME, lost + 10, word(), 0);
        assert!(campaigns(&mut heard, lost + 20, true).is_err());
        for (wait, held) in [(PAUSE_AFTER_VOTE - 1, false), (PAUSE_AFTER_VOTE, true)] {
            let mut granted = successor(0);
            answers(&mut granted, lost + 1, true).unwrap();
            let ended = campaigns(&mut granted, lost + 1 + wait, true);
            assert_eq!(ended.is_ok(), held, "{wait}");
        }
    }

    #[test]
    fn timers_are_waited_for() {
        let wait = ELECT_TIMEOUT_MIN;
        assert!(campaigns(&mut follower(), wait - 1, false).is_err());
        assert!(campaigns(&mut follower(), wait, false).is_ok());
        let mut sick = follower();
        sick.event(ME, None, &Event::DiskHealth { sick: true })
            .unwrap();
        sick.record(ME, 10, word(), 0);
        assert!(campaigns(&mut sick, 10 + 4 * wait - 1, false).is_err());
        assert!(answers(&mut follower(), wait - 1, false).is_ok());
        assert!(answers(&mut follower(), wait, false).is_err());
    }

    #[test]
    fn a_read_misses_nothing_and_a_leave_waits_for_others() {
        for (index, held) in [(4, false), (5, true)] {
            let mut behavior = follower();
            let (request, deadline) = (7, Time::NEVER);
            let read = Input::ReadIndex { request, deadline };
            behavior.record(ME, 1, InputSummary::Input(read), 5);
            assert_eq!(behavior.reads(ME, 7, Some(index)).is_ok(), held);
        }
        for (waited, held) in [(GATHERING - 1, false), (GATHERING, true)] {
            let mut behavior = follower();
            let (request, node) = (7, NodeId(3));
            let leave = Input::Leave { request, node };
            behavior.record(ME, 1, InputSummary::Input(leave), 0);
            behavior.record(ME, 1 + waited, InputSummary::Other, 0);
            let appended = Event::ConfigurationAppended {
                index: 9,
                reason: "1 node(s) asked to leave".to_owned(),
                joint: true,
                voters: 3,
                learners: 0,
            };
            assert_eq!(behavior.event(ME, None, &appended).is_ok(), held);
        }
    }

    #[test]
    fn an_answer_counts_for_a_while_and_in_its_time_as_leader() {
        let mut behavior = follower();
        let from = NodeId(3);
        let answers = |behavior: &mut BehaviorChecker, now| {
            let report = Some((Health::default(), FORMAT));
            behavior.record(ME, now, InputSummary::Answer { from, report }, 0);
        };
        assert!(!behavior.hears(ME, from), "never");
        answers(&mut behavior, 10);
        for (wait, heard) in [(ELECT_TIMEOUT_MAX - 1, true), (ELECT_TIMEOUT_MAX, false)] {
            behavior.record(ME, 10 + wait, InputSummary::Other, 0);
            assert_eq!(behavior.hears(ME, from), heard, "{wait}");
        }
        answers(&mut behavior, 2_000_000);
        let leads = Event::BecameLeader { term: 9 };
        behavior.event(ME, None, &leads).unwrap();
        assert!(!behavior.hears(ME, from), "that was another leadership");
    }

    #[test]
    fn who_is_about_to_end_takes_nothing_over() {
        let raft = Raft::new(ME, 1, Default::default(), Default::default(), Time(1), 1);
        let (term, token) = (1, 7);
        for (stopping, held) in [(false, true), (true, false)] {
            let mut behavior = follower();
            let health = Health {
                stopping,
                ..Health::default()
            };
            let (from, report) = (LEADER, Some((health, FORMAT)));
            behavior.record(ME, 10, InputSummary::Answer { from, report }, 0);
            let word = Message::TimeoutNow {
                term,
                token,
                hand_overs: Vec::new(),
            };
            let ledger = Ledger::default();
            let said = behavior.check_sent((ME, &raft), from, &word, false, &ledger);
            assert_eq!(said.is_ok(), held);
        }
    }
}

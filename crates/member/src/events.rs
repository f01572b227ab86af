//! Writes a log line for each event, under the names that people search for.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use member_core::{DecodeError, Event, Incarnation, Metadata, NodeId, Record};
use tracing::{debug, error, info, warn};

/// How many lines about refused packets are written per [`REFUSAL_WINDOW`]. Anybody can cause such lines, so the
/// others are only counted.
const MAX_REFUSAL_LINES: u32 = 20;
const REFUSAL_WINDOW: Duration = Duration::from_secs(10);

/// How long the alarm about a clone of this node lasts after the last log line about it. While the clone runs, this node writes such a
/// line about once per [`REFUSAL_WINDOW`], so the alarm stays.
const COLLISION_ALARM: Duration = Duration::from_secs(30);

const STOP_THE_CLONE: &str =
    "Stop the clone, and move its data directory elsewhere. Keep that of the original";

/// How many requests to join, and answers to them, are remembered: see [`EventLog::is_repeated_join`].
const MAX_JOINS_REMEMBERED: usize = 4096;

/// Writes log lines, and limits those that anybody can cause.
pub(crate) struct EventLog {
    window_began: Instant,
    refusals: u32,
    /// When this node has last logged that a clone runs under its id, and the address of the clone.
    collision: Option<(Instant, SocketAddr)>,
    /// The senders of the requests to join that were logged, and (without an incarnation) of the answers.
    joins: BTreeSet<(NodeId, Option<Incarnation>, SocketAddr)>,
}

/// A member, as the log names it.
fn who(record: &Record) -> String {
    let Metadata { name, address, .. } = &record.metadata;
    format!("{name} [PID={}] at {address}", record.pid())
}

impl EventLog {
    pub(crate) fn new() -> Self {
        Self {
            window_began: Instant::now(),
            refusals: 0,
            collision: None,
            joins: BTreeSet::new(),
        }
    }

    /// Whether the event is a request to join, or its answer, and was logged before. Members keep asking each address of an introducer
    /// that no member advertises, because another cluster may be there. A machine with several addresses then answers for ever.
    fn is_repeated_join(&mut self, event: &Event) -> bool {
        if self.joins.len() >= MAX_JOINS_REMEMBERED || matches!(event, Event::Orphaned) {
            self.joins.clear();
        }
        let join = match event {
            Event::Join { record, from, .. } => (record.node_id, Some(record.incarnation), *from),
            Event::JoinReply { node_id, from, .. } => (*node_id, None, *from),
            _ => return false,
        };
        !self.joins.insert(join)
    }

    fn may_write_refusal(&mut self) -> bool {
        if self.window_began.elapsed() >= REFUSAL_WINDOW {
            if self.refusals > MAX_REFUSAL_LINES {
                let silenced = self.refusals - MAX_REFUSAL_LINES;
                warn!("[MEMBER] {silenced} more packets were refused without a line each");
            }
            self.window_began = Instant::now();
            self.refusals = 0;
        }
        self.refusals = self.refusals.saturating_add(1);
        self.refusals <= MAX_REFUSAL_LINES
    }

    /// Writes one event of the SWIM-style gossip protocol to the log. A *boot epoch* is the count of a node's starts, and `who`
    /// formats a member's name and address.
    pub(crate) fn write(&mut self, event: &Event) {
        if self.is_repeated_join(event) {
            return;
        }
        match event {
            Event::JoinSent { addresses } => {
                debug!("[MEMBER] [JOIN] asked {addresses} addresses to let this node in");
            }
            Event::Join {
                record,
                from,
                rejoin,
            } => {
                let who = who(record);
                info!("[MEMBER] [JOIN] {who} asks to be let in from {from}");
                if *rejoin {
                    info!("[MEMBER] [JOIN] Identified as rejoin: {who}");
                }
                info!("[MEMBER] [JOINREPLY] sent to {who}");
            }
            Event::JoinReply {
                node_id,
                from,
                rejoin,
            } => {
                info!("[MEMBER] [JOINREPLY] received from node {node_id} at {from}");
                if *rejoin {
                    info!("[MEMBER] [REJOIN] this node was known there from an earlier boot");
                }
            }
            Event::Orphaned => {
                warn!("[MEMBER] [ORPHANED] no other member answers; asking to be let in again");
            }
            Event::Moved { from, to } => info!(
                "[MEMBER] [MOVED] this node is reached at {to} from now on, and no longer at {from}"
            ),
            Event::Learned(record) => info!("[MEMBER] [ONLINE] {}", who(record)),
            Event::Changed(record) => {
                let (who, incarnation) = (who(record), record.incarnation);
                info!("[MEMBER] [UPDATE] {who} is now at incarnation {incarnation}");
            }
            Event::Heartbeat(node_id) => debug!("[MEMBER] [HEARTBEAT] from node {node_id}"),
            Event::Suspected { record, accuser } => {
                let who = who(record);
                info!("[MEMBER] [SUSPECT] {who} is suspected by node {accuser}");
            }
            Event::Revived(record) => info!("[MEMBER] [REVIVED] {}", who(record)),
            Event::Failure(record) => warn!("[MEMBER] [FAILURE] {} is dead", who(record)),
            Event::FailureClean(record) => {
                info!("[MEMBER] [FAILURECLEAN] {} is no longer shown", who(record));
            }
            Event::Forgotten(node_id) => debug!("[MEMBER] [FORGOTTEN] node {node_id}"),
            Event::Leave(record) => info!("[MEMBER] [LEAVE] {} left", who(record)),
            Event::LeaveDone { acknowledged } => {
                info!("[MEMBER] [LEAVE] this node left; {acknowledged} members acknowledged it");
            }
            // Gossip had a wrong record of this node, such as a suspicion. This node has overridden it with a higher
            // incarnation number.
            Event::Refuted(incarnation) => {
                info!("[MEMBER] [REFUTED] this node was accused; it is now at {incarnation}");
            }
            Event::BootEpochRaised(epoch) => warn!(
                "[MEMBER] [REJOIN] the others remember a later boot of this node, as after a \
                 restored disk image; going on with boot epoch {epoch}"
            ),
            // A second process at `other` uses this node's id. `superseded`: that process started later, so it takes
            // precedence over this one.
            Event::Collision {
                node_id,
                other,
                superseded,
            } => self.write_collision(*node_id, *other, *superseded),
            Event::CollisionOver => {
                // Reset the rate limit of `write_collision`, so that a new collision is logged at once.
                self.collision = None;
                warn!("[MEMBER] [COLLISION] over: this node speaks again");
            }
            Event::Paused { late_ms } => warn!(
                "[MEMBER] [PAUSED] this process stood still for {late_ms} ms; it accuses nobody \
                 for what it missed"
            ),
            // This is normal for a while after a node has taken a new id, so it does not count for the warning about refused packets.
            // Nothing limits these lines, which only the level `debug` shows.
            Event::OtherTarget { from, target } => {
                debug!("[MEMBER] refused a packet from {from}: it is meant for node {target}");
            }
            // All other events are about refused packets. Anybody can send such packets, so these lines are rate-limited.
            refusal => {
                if self.may_write_refusal() {
                    Self::write_refusal(refusal);
                }
            }
        }
    }

    /// Logs that a second process runs under this node's id, at the address `other`. `superseded`: that one started
    /// later. Each of its packets is an event, so only one line is written per [`REFUSAL_WINDOW`].
    fn write_collision(&mut self, node_id: NodeId, other: SocketAddr, superseded: bool) {
        let is_recent = |(at, _): (Instant, _)| at.elapsed() < REFUSAL_WINDOW;
        if self.collision.is_some_and(is_recent) {
            return;
        }
        self.collision = Some((Instant::now(), other));
        let which = match superseded {
            true => "a later boot epoch; this one is silent until that one is gone",
            false => "an earlier boot epoch; it is told to be silent",
        };
        error!(
            "[MEMBER] [COLLISION] another process runs under this node's id {node_id} at {other}, \
             with {which}. Both log this line. {STOP_THE_CLONE}"
        );
    }

    /// The alarm for `status` while a second process runs under this node's id.
    pub(crate) fn collision_alarm(&self) -> Option<String> {
        let (at, other) = self.collision?;
        (at.elapsed() < COLLISION_ALARM).then(|| {
            format!(
                "another node with the id of this one runs at {}. {STOP_THE_CLONE}",
                other.ip()
            )
        })
    }

    /// Logs why the gossip protocol has refused a packet, or a member's record in a packet. The caller limits the rate of these
    /// lines.
    fn write_refusal(event: &Event) {
        match event {
            Event::Malformed { from, error } => match error {
                DecodeError::UnknownType(_) => info!("[MEMBER] [NOACTION] {error} from {from}"),
                _ => info!("[MEMBER] [NOACTION] refused a datagram from {from}: {error}"),
            },
            Event::OtherCluster { from, theirs, ours } => warn!(
                "[MEMBER] refused a packet from {from}: it is of cluster {theirs}, this node is of \
                 cluster {ours}"
            ),
            // The sender's count of starts (boot epoch) is lower than the one known for its node id.
            Event::StaleBoot { node_id, from } => info!(
                "[MEMBER] [COLLISION] refused a packet from {from}: of an earlier boot of node \
                 {node_id}, late or of a second process under its id"
            ),
            // The claimed count of starts is so far above the known one that it is probably forged or damaged.
            Event::EpochLeap { node_id, claimed } => warn!(
                "[MEMBER] refused a claim that node {node_id} is at incarnation {claimed}: that is \
                 too far above what is known of it to be true"
            ),
            Event::Full(node_id) => {
                warn!("[MEMBER] node {node_id} was refused: too many members are known")
            }
            other => debug!("[MEMBER] {other:?}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_to_a_join_is_logged_once_until_the_node_is_orphaned() {
        let reply = |node| Event::JoinReply {
            node_id: NodeId(node),
            from: ([10, 0, 0, 1], 6000).into(),
            rejoin: false,
        };
        let mut log = EventLog::new();
        let events = [reply(1), reply(1), reply(2), Event::Orphaned, reply(1)];
        let repeated = events.map(|it| log.is_repeated_join(&it));
        assert_eq!(repeated, [false, true, false, false, false]);
    }
}

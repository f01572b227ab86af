//! Which of the core's events people see on the page for browsers, and in which words.

use raft_core::{Configuration, Event, NodeId};

use crate::shared::DaemonState;

/// Reports an event of the core, if it is about who leads.
pub fn report_event(shared: &DaemonState, event: &Event) {
    let name = |node: &NodeId| shared.name_of(*node);
    let does = match event {
        // There may be a hundred learners, and they would push all other events out.
        Event::LeaderLost { .. } if !shared.core().latest.is_voter(shared.id) => return,
        Event::LeaderLost { leader, .. } => {
            format!("has lost its leader, {}", name(leader))
        }
        Event::Election { pre_vote, .. } if !pre_vote => "asks for votes".into(),
        Event::Vote {
            candidate,
            pre_vote: false,
            granted: true,
            ..
        } => format!("votes for {}", name(candidate)),
        Event::BecameLeader { term } => format!("has won the election, and leads term {term}"),
        Event::SteppedDown { reason, .. } => format!("leads no more: {reason}"),
        Event::Transfer {
            to,
            outcome: "begun",
        } => format!("hands the leadership over to {}", name(to)),
        Event::CannotServe { .. } => {
            "cannot serve well, because of its disk or its state machine. Look at its log".into()
        }
        _ => return,
    };
    shared.report(format!("{} {does}.", name(&shared.id)));
}

/// Reports each node whose part in the `new` configuration is another one than in the published one.
pub fn report_members(shared: &DaemonState, new: &Configuration) {
    let old = &shared.core().latest;
    for &node in old.members().union(&new.members()) {
        let part_in = |it: &Configuration| (it.contains(node), it.is_voter(node));
        let what = match (part_in(old), part_in(new)) {
            (before, now) if before == now => continue,
            (_, (false, _)) => "has left the cluster for good",
            (_, (_, true)) => "votes from now on",
            ((false, _), _) => "has joined, and gets the log",
            _ => "has no vote any more",
        };
        report_member(shared, node, what);
    }
}

/// Reports a member that was there a moment ago, if it is gone. `health` is what gossip says of it now.
pub fn report_health(shared: &DaemonState, node: NodeId, health: &str) {
    match health {
        "dead" => report_member(shared, node, "is dead. Start it, or check the network"),
        "left" => report_member(shared, node, "was stopped"),
        _ => {}
    }
}

/// The sentence has the id, too: a node that has lost its data comes back under its name, as another node.
fn report_member(shared: &DaemonState, node: NodeId, what: &str) {
    let (name, id) = (shared.name_of(node), node.to_string());
    shared.report(format!("{name} ({id:.8}) {what}."));
}

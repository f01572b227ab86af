//! Before a node stops, it tells the leader, and waits for the answer (rules: a stop removes nobody; stops that shrink
//! the voters).
//!
//! The core decides what the stop means for the votes: see `raft_core::reconciler::plan_stops`. This is a call of its
//! own, and not a field of `Leave`, because an older leader would ignore the field and remove the node for good. An
//! older leader does not know this call, and then the node stays a voter.

use std::time::Duration;

use raft_core::{Boot, NodeId, RoleName};
use tokio::time::Instant;
use tonic::{Code, Status};
use wire::raft::{StopReply, StopRequest};

use crate::convert;
use crate::limits::{CONNECT_DEADLINE, FORWARD_RETRY, STOP_GRACE};
use crate::net::status_line;
use crate::node::links::connect;
use crate::shared::DaemonState;
use crate::shared::inbox::Ask;

/// Called during a graceful shutdown. Tells the leader that this node is about to stop, and waits until the cluster is ready for that,
/// but no longer than [`STOP_GRACE`], and not beyond `deadline`. After an error or a change of the leader it asks again. Returns a text for
/// the log: the leader's decision, or why there is none.
pub async fn tell_leader(shared: &DaemonState, deadline: Instant) -> String {
    let deadline = deadline.min(Instant::now() + STOP_GRACE);
    // Long enough for a running election to finish. If there is no leader after that, give up.
    let election_wait = shared.config.elect_timeout_max * 2;
    let mut core = shared.core.subscribe();
    let mut last_failure = "nobody leads".to_owned();
    loop {
        let leader_known = core.wait_for(|view| view.leader.is_some());
        let leader_known =
            tokio::time::timeout_at(deadline.min(Instant::now() + election_wait), leader_known);
        // Copy the core's state at the moment when it knows a leader. `None`: the wait has timed out, or the core is gone.
        let Some(view) = leader_known
            .await
            .ok()
            .and_then(Result::ok)
            .map(|view| view.clone())
        else {
            return format!("not told to any leader: {last_failure}");
        };
        let grace = deadline.saturating_duration_since(Instant::now());
        let decision = async {
            match view.leader {
                Some(leader) if view.role != RoleName::Leader => {
                    tell_other_node(shared, leader, grace).await
                }
                // This node is the leader. It asks its own Raft core, which transfers the leadership first.
                _ => decide(shared, shared.id, shared.boot, grace).await,
            }
        };
        let leader_changed = async {
            let mut core = shared.core.subscribe();
            let _ = core.wait_for(|later| later.leader != view.leader).await;
        };
        last_failure = tokio::select! {
            decision = decision => match decision {
                Ok(sentence) => return sentence,
                Err(reason) => reason,
            },
            // The old leader may never answer.
            () = leader_changed => "the leader changed".to_owned(),
            () = tokio::time::sleep_until(deadline) => return "not decided in time".to_owned(),
        };
        tokio::time::sleep(FORWARD_RETRY).await;
    }
}

/// Tells the remote `leader` that this node is about to stop, and can wait for at most `grace`. The leader replies when the cluster is
/// ready for the stop; it may first take this node's vote away. Returns the leader's decision as a text for the log.
async fn tell_other_node(
    shared: &DaemonState,
    leader: NodeId,
    grace: Duration,
) -> Result<String, String> {
    let mut client = connect(shared, leader, CONNECT_DEADLINE).await?;
    let request = StopRequest {
        cluster_id: shared.cluster_bytes(),
        node_id: wire::id_bytes(leader.0),
        from: wire::id_bytes(shared.id.0),
        // `boot` is this daemon's restart counter, and `word` a secret token. The leader verifies both by calling this node back
        // (rule: asked back).
        boot: shared.boot,
        grace_ms: convert::millis_u32(grace),
        word: shared.word_for(leader),
    };
    match client.stop(request).await {
        Ok(reply) => Ok(reply.into_inner().sentence),
        // An old leader does not have this RPC. That counts as a decision, because a retry would not help.
        Err(status) if status.code() == Code::Unimplemented => {
            Ok("the leader is of an older version: this node stays a voter".to_owned())
        }
        Err(status) => Err(status_line(&status)),
    }
}

/// Another node says that it stops. Returns the decision of the core.
///
/// # Errors
///
/// This node does not lead, or has lost the leadership meanwhile.
pub async fn answer(
    shared: &DaemonState,
    node: NodeId,
    request: &StopRequest,
) -> Result<StopReply, Status> {
    let grace = Duration::from_millis(request.grace_ms.into()).min(STOP_GRACE);
    let decided = tokio::time::timeout(grace, decide(shared, node, request.boot, grace)).await;
    match decided {
        Ok(Ok(sentence)) => Ok(StopReply { sentence }),
        Ok(Err(reason)) => Err(Status::failed_precondition(reason)),
        Err(_) => Err(Status::deadline_exceeded("not decided in time")),
    }
}

async fn decide(
    shared: &DaemonState,
    node: NodeId,
    boot: Boot,
    grace: Duration,
) -> Result<String, String> {
    let stops = |reply| Ask::NodeStops {
        node,
        boot,
        grace,
        reply,
    };
    let decided = shared.ask_driver(stops).await;
    decided.ok_or_else(|| "the node that was asked does not lead".to_owned())
}

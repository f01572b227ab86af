//! The life of an entry: its steps from the arrival to the answer, with their times.

use std::time::Duration;

use raft_core::{Index, NodeId};
use tokio::time::{sleep, timeout};
use wire::raft::reports_client::ReportsClient;
use wire::raft::{StoryRequest, StoryStep};

use crate::shared::DaemonState;
use crate::shared::timeline::Step;

/// A client has its answer when a majority has the entry. For the story, the leader waits so long for the other members.
const SYNCS_WAIT: Duration = Duration::from_millis(250);

/// Meanwhile it looks so often. If it were woken instead, each write would pay for that.
const LOOK_PAUSE: Duration = Duration::from_millis(10);

/// A follower waits so long for the leader's part of the story.
const LEADER_DEADLINE: Duration = Duration::from_secs(2);

/// One step of a story: microseconds since the arrival, its kind as in `raft.proto`, and where it happened.
type Told = (u64, String, NodeId);

/// The story of an entry that this node has answered. `None`: its times are not known.
pub async fn tell(shared: &DaemonState, index: Index) -> Option<Vec<StoryStep>> {
    let timeline = &shared.metrics.stages.timeline;
    let (arrived, mut steps) = timeline.steps_of(index)?;
    let mut story: Vec<Told> = vec![(0, "arrived".into(), shared.id)];
    // A node that has only forwarded the entry knows no step but its answer.
    if let [(Step::Answered { .. }, total)] = steps[..] {
        let of_leader = timeout(LEADER_DEADLINE, ask_leader(shared, index, total));
        story.extend(of_leader.await.ok()??);
    } else {
        let followers = shared.core().latest.members().len().saturating_sub(1);
        let is_sync = |(step, _): &&(Step, u64)| matches!(step, Step::SyncedBy(_));
        while steps.iter().filter(is_sync).count() < followers && arrived.elapsed() < SYNCS_WAIT {
            sleep(LOOK_PAUSE).await;
            steps = timeline.steps_of(index).map_or(steps, |(_, newer)| newer);
        }
    }
    for (step, micros) in steps {
        let (kind, node) = match step {
            Step::Here(kind) => (kind, shared.id),
            Step::SyncedBy(follower) => ("synced", follower),
            Step::Answered { .. } => ("answered", shared.id),
        };
        story.push((micros, kind.into(), node));
    }
    story.sort_by_key(|(micros, ..)| *micros);
    let with_sentence = |(micros, kind, node): Told| StoryStep {
        sentence: format!("{} {}", shared.name_of(node), words_for(&kind, index)),
        node_id: wire::id_bytes(node.0),
        micros,
        kind,
    };
    Some(story.into_iter().map(with_sentence).collect())
}

/// The leader's part of the story, in the times of this follower, which has answered the client after `total` microseconds.
async fn ask_leader(shared: &DaemonState, index: Index, total: u64) -> Option<Vec<Told>> {
    // A node that has become the leader since then would ask itself for ever.
    let leader = shared.leader().filter(|leader| *leader != shared.id)?;
    let addresses = shared.addresses.all_of(leader);
    let channel = shared.connect(Some(leader), &addresses, LEADER_DEADLINE);
    let mut reports = ReportsClient::new(channel.await.ok()?);
    let reply = reports.story(StoryRequest { index }).await.ok()?;
    let steps = reply.into_inner().steps;
    // The clocks of two machines cannot be compared so finely. So the way to the leader and the way back count as equally long.
    let at_leader = steps.iter().find(|step| step.kind == "answered")?.micros;
    let one_way = total.saturating_sub(at_leader) / 2;
    let seen_from_here = |step: StoryStep| {
        // The leader took this follower for the client.
        let kind = match step.kind.as_str() {
            "arrived" => "forwarded",
            "answered" => "returned",
            other => other,
        };
        let node = NodeId(wire::id_from_bytes("node_id", &step.node_id).ok()?);
        Some((step.micros.saturating_add(one_way), kind.into(), node))
    };
    steps.into_iter().map(seen_from_here).collect()
}

/// What a node does in a step of this kind.
fn words_for(kind: &str, index: Index) -> String {
    match kind {
        "arrived" => "receives the entry from the client".into(),
        "forwarded" => "is the leader, so the entry is passed on to it".into(),
        "appended" => format!("appends it to the log as entry {index}, and sends it on"),
        "synced" => "has it on its disk".into(),
        "committed" => "counts a majority, itself included: it is committed".into(),
        "applied" => "has applied it to the state machine".into(),
        "returned" => "sends the result back".into(),
        "answered" => "answers the client".into(),
        // A newer leader may know more steps.
        other => other.into(),
    }
}

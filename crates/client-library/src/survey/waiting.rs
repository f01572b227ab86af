//! Repeats a survey until the cluster is ready: until new nodes vote, or until keys can expire.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use wire::raft::StatusReply;

use super::{Answers, LEADER_PAUSE, status_in};
use crate::around::ROUNDS_MAX;
use crate::basics::printable;
use crate::client::Client;
use crate::error::ClientError;
use crate::names::display_name;
use crate::verdict::CONTACT_NOW_MS;

/// How long to wait until all nodes support keys that expire. A new leader waits for about so long for members that are away.
const EXPIRY_PATIENCE: Duration = Duration::from_secs(12);

/// How long to wait before new nodes are asked again whether they vote.
const VOTE_PAUSE: Duration = Duration::from_millis(500);

/// How long to try to ask the leader whether new voters have caught up: longer than an election takes.
const LEADER_PATIENCE: Duration = Duration::from_secs(5);

impl Client {
    /// Waits until the key-value store of this cluster supports keys that expire (SETEX, TTL, locks). They need version 2 of the
    /// store. The cluster activates a version only when a majority of the voters, and every member that has answered lately, can
    /// run it (rule: version in force). A new cluster needs a moment for that. During a rolling upgrade it normally happens after
    /// the last node is upgraded.
    ///
    /// # Errors
    /// [`ClientError::Rejected`] when version 2 is not active in time; the errors of [`Client::status`].
    #[doc(hidden)]
    pub async fn wait_for_expiry_support(&mut self) -> Result<(), ClientError> {
        let deadline = self.deadline();
        let give_up_at = deadline.min(Instant::now() + EXPIRY_PATIENCE);
        let mut found = self.survey_with_retries(ROUNDS_MAX, deadline).await?;
        // One node with version 2 active is enough, because the activation is committed. And if no node runs an old key-value store,
        // the cluster has another state machine, so there is nothing to wait for.
        while !found.all().any(|it| it.machine_version >= 2) && found.all().any(has_old_store) {
            if Instant::now() + LEADER_PAUSE >= give_up_at {
                return Err(ClientError::Rejected(
                    "Keys that end are not in force yet: a node has an older key-value store, or none that runs. Nothing was \
                     written: upgrade the programs of all nodes, and try again some seconds later"
                        .to_owned(),
                ));
            }
            sleep(LEADER_PAUSE).await;
            // This survey may fail only because the time is up. Then the one before has the better reason.
            if let Ok(newer) = self.survey_with_retries(ROUNDS_MAX, deadline).await {
                found = newer;
            }
        }
        Ok(())
    }

    /// Waits until the node at every endpoint serves requests, is a voter, and has caught up with the leader. The goal for
    /// catching up is the leader's commit index when it is first asked. A new node serves as a learner before it votes, and adds
    /// no fault tolerance until then.
    ///
    /// Only the leader knows who has caught up. If it gives this client no answer for some seconds while the endpoints serve, that
    /// check is left out: the client may have no route to the leader, or no credential for it.
    ///
    /// # Errors
    /// [`ClientError::NotServing`] when one does not vote within the timeout, [`ClientError::NoNodeAnswered`] when none answers.
    pub async fn wait_for_votes(&mut self) -> Result<(), ClientError> {
        self.wait_for_standing(&["voter"]).await
    }

    /// Like [`Client::wait_for_votes`], but an endpoint may also be a *spare*: a learner that has caught up, while the cluster has at
    /// least three voters, and all of them answer the leader and have caught up. Only the leader can confirm that.
    ///
    /// # Errors
    /// As [`Client::wait_for_votes`].
    pub async fn wait_for_votes_or_spares(&mut self) -> Result<(), ClientError> {
        self.wait_for_standing(&["voter", "learner"]).await
    }

    /// Waits until every endpoint serves, has one of the `wanted` standings, and has caught up.
    async fn wait_for_standing(&mut self, wanted: &[&str]) -> Result<(), ClientError> {
        let (begun, deadline) = (Instant::now(), self.deadline());
        // These keep their values from poll to poll. The first lag check that reaches the leader sets `goal_index`.
        let (mut goal_index, mut lag_sentence, mut why_waiting) = (None, None, None);
        // Since when all endpoints have served and voted.
        let mut voting_since = Instant::now();
        let patience = LEADER_PATIENCE.min(self.options.timeout / 4);
        loop {
            // 1: asks only the endpoints for their status. `error` is returned if there is no time for another poll.
            let error = match self.survey(1, deadline).await {
                Ok(found) => {
                    // First condition: every endpoint serves and votes. Only then the second one is checked: none of them lags.
                    why_waiting = found.without_standing(wanted);
                    if why_waiting.is_none() {
                        let lag_check =
                            self.lagging_node(&found, &mut goal_index, begun.elapsed(), deadline);
                        // If the leader does not answer now, what it said before still counts.
                        lag_sentence = lag_check.await.unwrap_or(lag_sentence);
                        why_waiting.clone_from(&lag_sentence);
                        let needs_leader = found.has_spare() || voting_since.elapsed() < patience;
                        if goal_index.is_none() && needs_leader {
                            why_waiting =
                                Some("the leader has not said who has caught up".to_owned());
                        }
                    } else {
                        voting_since = Instant::now();
                    }
                    match &why_waiting {
                        Some(sentence) => ClientError::NotServing(sentence.clone()),
                        None => return Ok(()),
                    }
                }
                // This poll may have failed only because the time is up. Then the reason from the previous poll is the better
                // error.
                Err(error) => {
                    voting_since = Instant::now();
                    why_waiting.take().map_or(error, ClientError::NotServing)
                }
            };
            if Instant::now() + VOTE_PAUSE >= deadline {
                return Err(error);
            }
            sleep(VOTE_PAUSE).await;
        }
    }

    /// Asks the leader whether one of the nodes in `endpoints` has not stored the log up to the index `goal_index`, as happens with
    /// a full disk. The first call sets `goal_index` to the leader's commit index, so that the goal does not move. If one of them is a
    /// spare, all voters are checked too: the leader must have heard each just now, and within the time that this client has `waited`.
    ///
    /// Returns `Some(Some(sentence))` about the first such node, `Some(None)` if there is none, and `None` if no leader answered.
    async fn lagging_node(
        &mut self,
        endpoints: &Answers,
        goal_index: &mut Option<u64>,
        waited: Duration,
        deadline: Instant,
    ) -> Option<Option<String>> {
        // The leader may be none of the endpoints, so all known nodes are asked for their status.
        let found = self.survey(ROUNDS_MAX, deadline).await.ok()?;
        let (_, leader) = found.leader()?;
        let goal_index = *goal_index.get_or_insert(leader.commit_index);
        let leader_id = leader.node.as_ref().map(|node| &node.node_id);
        let lagging = endpoints.answers.iter().find_map(|(address, answer)| {
            let node = answer.node.as_ref()?;
            // The leader's match index for this node. The leader itself never counts as lagging.
            let stored = status_in(Some(leader), &node.node_id)?.match_index;
            let lags = leader_id != Some(&node.node_id) && stored < goal_index;
            let name = display_name(node);
            lags.then(|| format!("{name} at {address} has stored {stored} of {goal_index} entries"))
        });
        let recently = waited.min(Duration::from_millis(CONTACT_NOW_MS));
        let missing = missing_voter(leader, goal_index, recently);
        Some(lagging.or(missing.filter(|_| endpoints.has_spare())))
    }
}

impl Answers {
    /// Whether one of the endpoints, which all serve, has no vote.
    fn has_spare(&self) -> bool {
        self.without_standing(&["voter"]).is_some()
    }

    /// Which endpoint gave no answer, does not serve, or has none of the `wanted` standings.
    fn without_standing(&self, wanted: &[&str]) -> Option<String> {
        let unanswered = self.unanswered.keys();
        let unanswered = unanswered.map(|address| format!("{address} does not answer"));
        let unresolved = self.unresolved.iter();
        let unresolved = unresolved.map(|endpoint| format!("there is no node at {endpoint}"));
        let answers = self.answers.iter().filter_map(|(address, answer)| {
            let node = answer.node.as_ref()?;
            let own = status_in(Some(answer), &node.node_id);
            let is_wanted = own.is_some_and(|it| wanted.contains(&&*it.standing));
            let why = match answer.not_serving.as_str() {
                _ if !is_wanted || answer.joint => "does not vote yet".to_owned(),
                "" => return None,
                reason => format!("does not serve: {}", printable(reason)),
            };
            Some(format!("{} at {address} {why}", display_name(node)))
        });
        unanswered.chain(unresolved).chain(answers).next()
    }
}

/// Why the voters in the status of the `leader` may not survive a further loss: they are too few, or one has not stored `goal_index`,
/// or was not heard within the time `recently`.
fn missing_voter(leader: &StatusReply, goal_index: u64, recently: Duration) -> Option<String> {
    let mut voters = leader.nodes.iter().filter(|it| it.standing == "voter");
    if leader.joint || voters.clone().count() < 3 {
        return Some("the voters are changing, or are fewer than three".to_owned());
    }
    let leader_id = leader.node.as_ref().map(|node| &node.node_id);
    voters.find_map(|it| {
        let node = it
            .node
            .as_ref()
            .filter(|node| Some(&node.node_id) != leader_id)?;
        let is_heard = !it.is_unheard && Duration::from_millis(it.contact_ms_ago) < recently;
        let is_missing = !is_heard || it.match_index < goal_index;
        is_missing.then(|| format!("the voter {} is silent, or behind", display_name(node)))
    })
}

/// Whether this node has a key-value store that refuses keys that expire. They came with its version 2.
fn has_old_store(status: &StatusReply) -> bool {
    status.state_machine.starts_with("key-value ") && status.machine_version < 2
}

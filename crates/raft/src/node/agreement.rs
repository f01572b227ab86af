//! Reads and changes what all nodes have agreed on (rule: agreed one after the other).

use prost::Message as _;
use raft_core::{Agreement, Format, Position, Refusal};
use tokio::time::{Instant, sleep, timeout_at};
use wire::raft::{self as pb, ErrorKind};

use crate::limits::AGREE_RETRY;
use crate::shared::inbox::{Ask, kind_of};
use crate::shared::{CallError, DaemonState};

/// A program that reads only older formats of the log would forget the keys of gossip.
const FORMAT_WITH_GOSSIP_KEYS: Format = 6;

/// On the leader: the committed agreement.
///
/// # Errors
/// This node does not lead, does not learn in time what is committed, or cannot read the agreement.
pub async fn read(shared: &DaemonState, deadline: Instant) -> Result<pb::Agreement, CallError> {
    shared.decode_agreement(&last_committed(shared, deadline).await?)
}

/// On any node: the present agreement, by a linearizable read. `None`: this node has not caught up with a leader by the `deadline`.
pub async fn confirmed(shared: &DaemonState, deadline: Instant) -> Option<pb::Agreement> {
    let committed = shared.read_index(deadline).await?.ok()?;
    while Instant::now() < deadline {
        if shared.core().commit >= committed
            && let Some(agreement) = shared.settled_agreement()
        {
            return Some(agreement);
        }
        sleep(AGREE_RETRY).await;
    }
    None
}

/// Waits until this leader has committed an entry of its own term. Before that, its commit index may be behind changes that were
/// already acknowledged (Raft dissertation, §6.4).
async fn last_committed(shared: &DaemonState, deadline: Instant) -> Result<Agreement, CallError> {
    while shared.leads() {
        let known = shared.read_core(|raft, _| {
            let is_current = raft.term_at(raft.commit_index()) == Some(raft.term());
            is_current.then(|| raft.committed_configuration().1.agreement.clone())
        });
        match known.await {
            Some(Some(agreement)) => return Ok(agreement),
            Some(None) if Instant::now() + AGREE_RETRY < deadline => sleep(AGREE_RETRY).await,
            Some(None) => {
                let sentence =
                    "the new leader has not committed an entry yet: try again. Nothing was changed";
                return Err((ErrorKind::Overloaded, sentence.to_owned()));
            }
            None => return Err((ErrorKind::NoLeader, "this node is stopping".to_owned())),
        }
    }
    Err((ErrorKind::NotLeader, "this node does not lead".to_owned()))
}

/// On the leader, changes the agreement: the security settings (join tokens, credentials, keys) that all nodes share through the log.
/// This function only checks that the node has a TLS certificate, and [`change_also_if_open`] does the work.
///
/// The closure `change` edits the current agreement. It is called again after a conflict with another change, and only its last call
/// counts. Its result is returned once the new agreement is committed. If it returns an error, nothing is changed.
///
/// # Errors
/// The error of `change`, or why the new agreement was not committed. After `OUTCOME_UNKNOWN` it may still be committed.
pub async fn change<T>(
    shared: &DaemonState,
    deadline: Instant,
    change: impl FnMut(&mut pb::Agreement) -> Result<T, CallError>,
) -> Result<T, CallError> {
    // `identity` is this node's TLS certificate.
    if shared.identity().is_none() {
        // `None`: the cluster runs without TLS (it is "open"). `Some`: it is in the middle of switching to TLS.
        let sentence = match shared.securing_progress() {
            None => {
                "this cluster is open, and has no join tokens, credentials or keys: see raft-client secure init --help"
            }
            Some(_) => "the leader has no certificate yet: try again soon",
        };
        let sentence = format!("{sentence}. Nothing was changed");
        return Err((ErrorKind::Unsupported, sentence));
    }
    change_also_if_open(shared, deadline, change).await
}

/// On the leader, changes the agreement: the security settings that all nodes share through the log. Unlike [`change`], this also
/// works in an "open" cluster, which has no TLS certificates.
///
/// It is a compare-and-swap. The closure `edit` changes the committed agreement, and the Raft core appends the result only if no other
/// agreement was appended meanwhile. Otherwise this tries again until `deadline`. Returns the closure's result once the entry is
/// committed.
///
/// # Errors
/// See [`change`].
pub async fn change_also_if_open<T>(
    shared: &DaemonState,
    deadline: Instant,
    mut edit: impl FnMut(&mut pb::Agreement) -> Result<T, CallError>,
) -> Result<T, CallError> {
    let failed = |kind, sentence: &str| Err((kind, sentence.to_owned()));
    let began = Instant::now();
    loop {
        // Start from the committed agreement. An uncommitted one could be replaced by another with the same version number, and the
        // compare-and-swap would not notice that.
        let committed = last_committed(shared, deadline).await?;
        let mut next = shared.decode_agreement(&committed)?;
        let result = edit(&mut next)?;
        // `closed` means that the cluster refuses connections without TLS for good. `authority_key`, the public key of the CA, is set
        // only during the switch to TLS, while both kinds of connections are allowed. An open cluster has no such key either, but
        // is not closed by this: its only edit is the one that begins the switch, and that sets the key.
        next.closed = next.authority_key.is_empty();
        // The log format that all daemons must know, so that none drops a field of this agreement. 0: no special demand.
        let required_format = match next.gossip_keys.is_empty() {
            true => 0,
            false => FORMAT_WITH_GOSSIP_KEYS,
        };
        // The driver is the task that owns the Raft core.
        let appended = shared.ask_driver(|reply| Ask::Agree {
            // The "compare": the version number that the agreement must still have.
            after: committed.number,
            content: (next.encode_to_vec().into(), required_format),
            reply,
        });
        let refusal = match appended.await {
            Some(Ok(position)) => {
                return match is_committed(shared, position, deadline).await {
                    true => Ok(result),
                    false => failed(
                        ErrorKind::OutcomeUnknown,
                        "a majority of the voters did not store this in time, and may yet: ask again",
                    ),
                };
            }
            // An agreement has a size limit, and the revoked credential names in it are never dropped.
            Some(Err(Refusal::TooLarge { .. })) => {
                return failed(
                    ErrorKind::Unsupported,
                    "there is no room for more revoked names: nothing was changed. Make a new authority (raft-client secure \
                     init) and new credentials: with it, no node accepts the old ones, and the list begins anew",
                );
            }
            Some(Err(refusal)) => refusal,
            None => return failed(ErrorKind::NoLeader, "this node is stopping"),
        };
        let is_temporary = match refusal {
            // For example, the configuration is changing, or another agreement was appended first.
            Refusal::NotNow | Refusal::Overtaken => true,
            // Not every daemon is known to read `required_format`. A new leader does not know their versions yet, so wait a
            // little.
            Refusal::NotRead => began.elapsed() < shared.config.elect_timeout_max,
            _ => false,
        };
        if !is_temporary || Instant::now() + AGREE_RETRY >= deadline {
            return Err((kind_of(&refusal), refusal.to_string()));
        }
        sleep(AGREE_RETRY).await;
    }
}

/// Waits until the entry at `position`, which this node has appended, is committed. False: it is not, or not in time.
async fn is_committed(shared: &DaemonState, position: Position, deadline: Instant) -> bool {
    let mut core = shared.core.subscribe();
    // This is woken by each committed configuration.
    let decided = core.wait_for(|core| core.commit >= position.index || core.term != position.term);
    let _ = timeout_at(deadline, decided).await;
    let committed = shared.read_core(move |raft, _| {
        raft.commit_index() >= position.index && raft.term_at(position.index) == Some(position.term)
    });
    committed.await.unwrap_or_default()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use raft_core::{ClusterId, Input, Options, Raft, Recovered, Time};
    use tokio::sync::mpsc;

    use super::*;
    use crate::shared::invalid;
    use crate::shared::tests::new_node;

    #[tokio::test]
    async fn a_leader_that_has_committed_nothing_does_not_judge_by_its_agreement() {
        let (mut shared, now) = (new_node(), Time(1));
        let mut raft = Raft::new(
            shared.id,
            1,
            Options::default(),
            Recovered::default(),
            now,
            1,
        );
        // Its disk never reports, so it commits nothing.
        let (cluster_id, alone) = (ClusterId(1), true);
        let _effects = raft.step(now, Input::Found { cluster_id, alone });
        shared
            .core
            .send_modify(|core| core.role = raft_core::RoleName::Leader);
        let (inbox, mut asks) = mpsc::channel(1);
        shared.inbox = inbox;
        tokio::spawn(async move {
            while let Some(Ask::ReadCore(read)) = asks.recv().await {
                read(&raft, now);
            }
        });
        let refuse = |_: &mut pb::Agreement| Err::<(), _>(invalid("there is no such token"));
        let changed = change_also_if_open(&shared, Instant::now(), refuse).await;
        assert_eq!(changed.unwrap_err().0, ErrorKind::Overloaded);
        let listed = read(&shared, Instant::now()).await;
        assert_eq!(listed.unwrap_err().0, ErrorKind::Overloaded);
    }
}

//! Changes what all nodes have agreed on (rule: agreed one after the other).

use prost::Message as _;
use raft_core::{Format, Position, Refusal};
use tokio::time::{Instant, sleep, timeout_at};
use wire::raft::{self as pb, ErrorKind};

use crate::limits::AGREE_RETRY;
use crate::shared::inbox::{Ask, kind_of};
use crate::shared::{CallError, DaemonState};

/// A program that reads only older formats of the log would forget the keys of gossip.
const FORMAT_WITH_GOSSIP_KEYS: Format = 6;

/// Changes the agreement (the security settings that all nodes share through the log), and returns what `change` has returned once
/// that is committed. This node must lead, and must have a certificate.
///
/// `change` edits the present agreement. It is called again if the configuration is changing, or if somebody else was faster, and then
/// only its last call counts. If it returns an error, nothing is changed.
///
/// # Errors
/// The error of `change`, or why the log does not have the new agreement. `OUTCOME_UNKNOWN`: it may have it.
pub async fn change<T>(
    shared: &DaemonState,
    deadline: Instant,
    change: impl FnMut(&mut pb::Agreement) -> Result<T, CallError>,
) -> Result<T, CallError> {
    if shared.identity().is_none() {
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

/// Changes the agreement (the security settings that all nodes share through the log), also in a cluster without certificates. This
/// node must lead. It is a compare-and-swap: `change` edits the committed agreement, and the core appends the result only if no other
/// one came between. Otherwise this tries again until `deadline`. Returns what `change` has returned, once the entry is committed.
///
/// # Errors
/// See [`change`].
pub async fn change_also_if_open<T>(
    shared: &DaemonState,
    deadline: Instant,
    mut change: impl FnMut(&mut pb::Agreement) -> Result<T, CallError>,
) -> Result<T, CallError> {
    let failed = |kind, sentence: &str| Err((kind, sentence.to_owned()));
    let began = Instant::now();
    loop {
        if !shared.leads() {
            return failed(ErrorKind::NotLeader, "this node does not lead");
        }
        // One that is not committed may be taken back, and then another one gets its number.
        let present =
            shared.read_core(|raft, _| raft.committed_configuration().1.agreement.clone());
        let present = present.await.unwrap_or_default();
        let mut next = shared.decode_agreement(&present)?;
        let result = change(&mut next)?;
        // The authority's key is named only while an open cluster becomes secure. Without it, plain text has ended for good.
        next.closed = next.authority_key.is_empty();
        // The oldest format of the log whose programs keep all of this agreement; 0: any.
        let format = match next.gossip_keys.is_empty() {
            true => 0,
            false => FORMAT_WITH_GOSSIP_KEYS,
        };
        let asked = shared.ask_driver(|reply| Ask::Agree {
            after: present.number,
            content: (next.encode_to_vec().into(), format),
            reply,
        });
        let refusal = match asked.await {
            Some(Ok(position)) => {
                return match is_committed(shared, position, deadline).await {
                    true => Ok(result),
                    false => failed(
                        ErrorKind::OutcomeUnknown,
                        "a majority of the voters did not store this in time, and may yet: ask again",
                    ),
                };
            }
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
            Refusal::NotNow | Refusal::Overtaken => true,
            // A new leader does not know yet what the programs of the others can read.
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

//! Queries: reads from the state machine, without an entry in the log.
//!
//! A linearizable query needs an index that contains everything acknowledged before it (rules: reads of a new leader;
//! confirmed reads). The core provides this index. When the state machine has applied it, the state machine is asked.
//! If its epoch ends meanwhile, the query is repeated in the next epoch (rule: epoch of a state machine).

use std::sync::Arc;
use std::time::Duration;

use raft_core::{Index, Refusal};
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};
use tonic::{Code, Status};
use wire::raft::{ErrorKind, QueryRequest};
use wire::state_machine as pb;

use crate::limits::MAX_WAITING_READS;
use crate::net;
use crate::reports::readiness::Facts;
use crate::shared::queries::Queries;
use crate::shared::{CallError, DaemonState};
use crate::state_machine::connection::machine_in_use;

/// The pause before a query is repeated.
const QUERY_RETRY: Duration = Duration::from_millis(20);

/// So much of the state machine's last error goes to the client. gRPC sends it in a header, which must be small.
const ERROR_CHARS_MAX: usize = 300;

pub struct Reads {
    shared: Arc<DaemonState>,
    permits: Semaphore,
}

impl Reads {
    pub fn new(shared: Arc<DaemonState>) -> Reads {
        Reads {
            shared,
            permits: Semaphore::new(MAX_WAITING_READS),
        }
    }

    /// Answers a client's query from this node's state machine, which is a separate process. For a linearizable read, gets the commit
    /// index from the leader (ReadIndex), and waits until that is applied. A `stale` read skips this. If the connection to the state
    /// machine (called an epoch) breaks, the query is retried until `deadline`. With `only_wait`, the state machine is not asked.
    pub async fn query(
        &self,
        request: &QueryRequest,
        deadline: Instant,
    ) -> Result<pb::QueryReply, CallError> {
        let Ok(_permit) = self.permits.try_acquire() else {
            let sentence = "too many reads wait here: try again shortly";
            return Err((ErrorKind::Overloaded, sentence.to_owned()));
        };
        let index = match request.stale {
            // Index 0 is always applied.
            true => 0,
            false => self.read_index(deadline).await?,
        };
        let mut last_error = None;
        loop {
            let asked = match self.wait_until_applied(index, deadline).await? {
                Some(_) if request.only_wait => Ok(pb::QueryReply {
                    kind: pb::OutcomeKind::Ok.into(),
                    applied_index: index,
                    ..pb::QueryReply::default()
                }),
                Some(queries) => {
                    let asked = queries.ask(request.query.clone(), index);
                    timeout_at(deadline, asked)
                        .await
                        .map_err(|_| machine_timeout(last_error.as_deref()))?
                }
                None => Err(Status::unavailable("the epoch is over")),
            };
            match asked {
                // A state machine whose state differs from that of the other nodes is put in quarantine. If that has happened during
                // the query, the reply is dropped (rule: deviating state).
                Ok(reply) if self.shared.machine.borrow().quarantine.is_none() => {
                    return Ok(reply);
                }
                // In quarantine: drop the reply.
                Ok(_) => {}
                Err(status) if status.code() == Code::InvalidArgument => {
                    return Err((ErrorKind::Invalid, net::status_line(&status)));
                }
                // Also after a panic: that may have come from another query in the same call.
                Err(status) => {
                    let error = last_error.insert(net::status_line(&status));
                    tracing::debug!("a query is asked again: {error}");
                }
            }
            // No usable reply. Pause and retry, if there is time for that.
            if Instant::now() + QUERY_RETRY >= deadline {
                return Err(machine_timeout(last_error.as_deref()));
            }
            tokio::time::sleep(QUERY_RETRY).await;
        }
    }

    /// Asks the leader for an index that contains everything acknowledged before this call (rule: confirmed
    /// reads).
    pub async fn read_index(&self, deadline: Instant) -> Result<Index, CallError> {
        match self.shared.read_index(deadline).await {
            Some(Ok(index)) => Ok(index),
            Some(Err(refusal)) => Err(self.explain_refusal(&refusal).await),
            None => Err((ErrorKind::NoLeader, "this node is stopping".to_owned())),
        }
    }

    /// Waits until this node's log has all that the cluster has committed by now, or says why it has not. Only the leader can tell a
    /// follower how far behind it is: its own commit index ends where its log ends.
    pub async fn wait_for_log(&self, deadline: Instant) -> Result<(), String> {
        let index = self.read_index(deadline).await.map_err(|it| it.1)?;
        self.shared.check_room_for(index)?;
        let mut core = self.shared.core.subscribe();
        let _ = timeout_at(deadline, core.wait_for(|it| it.commit >= index)).await;
        match core.borrow().commit {
            own if own >= index => Ok(()),
            own => Err(format!(
                "this node is behind its leader: it has come to entry {own} of {index}"
            )),
        }
    }

    /// The Raft core has refused to confirm a linearizable read (ReadIndex). Makes the error for the client. `NoQuorum` is returned
    /// only if this node leads and really does not reach a majority. Otherwise, if a leader is known, its confirmation was just too
    /// late.
    async fn explain_refusal(&self, refusal: &Refusal) -> CallError {
        let leader = self.shared.leader();
        match (refusal, leader) {
            (Refusal::Overloaded, _) => (ErrorKind::Overloaded, refusal.to_string()),
            (Refusal::Founding, _) => (ErrorKind::Founding, refusal.to_string()),
            (Refusal::NotLeader { .. }, _) | (_, None) => (
                ErrorKind::NoLeader,
                "no leader is known here: the read cannot be confirmed".to_owned(),
            ),
            (_, Some(leader)) => {
                let facts = Facts::gather(&self.shared, self.shared.inspect_core().await.as_ref());
                // `facts.voters` is `Some` only on the leader.
                if let Some((answering, voters, is_majority)) = facts.voters
                    && !is_majority
                {
                    let sentence = format!(
                        "the read cannot be confirmed: {answering} of {voters} voters answer the leader, and a \
                         majority must"
                    );
                    return (ErrorKind::NoQuorum, sentence);
                }
                let sentence = match leader == self.shared.id {
                    true => {
                        "the other voters did not confirm in time that this node leads".to_owned()
                    }
                    // A follower whose disk hangs cannot store a new term, and sends nothing until it has.
                    false => format!(
                        "the leader, {}, did not confirm the read in time: {refusal}. If other nodes serve reads, check the disk and \
                         the network of this node",
                        self.shared.name_of(leader)
                    ),
                };
                (ErrorKind::OutcomeUnknown, sentence)
            }
        }
    }

    /// Waits until the state machine has applied the entry at `index`, and returns the handle for sending it queries. `None`: the
    /// connection to it has ended before that, and the caller may try again.
    async fn wait_until_applied(
        &self,
        index: Index,
        deadline: Instant,
    ) -> Result<Option<Queries>, CallError> {
        let room = self.shared.check_room_for(index);
        room.map_err(|it| (ErrorKind::StateMachineDown, it))?;
        // First wait briefly for a state machine that is just restarting. Then `machine` is a watch channel with its status.
        let mut machine = machine_in_use(&self.shared, deadline).await?;
        // Stop waiting, too, if it disconnects (no `queries`), or if its disk is full (`lacks_room`).
        let ready = machine.wait_for(|m| m.queries.is_none() || m.applied >= index || m.lacks_room);
        let sentence = match timeout_at(deadline, ready).await {
            Ok(Ok(machine)) if machine.lacks_room && machine.applied < index => format!(
                "the disk of the state machine beside this node is full, and it cannot apply entry {index}, \
                 which this read must see: ask another node, or read with --stale"
            ),
            Ok(Ok(machine)) => return Ok(machine.queries.clone()),
            _ => format!("the state machine has not applied entry {index} in time"),
        };
        Err((ErrorKind::StateMachineDown, sentence))
    }
}

fn machine_timeout(last_error: Option<&str>) -> CallError {
    let mut sentence = "the state machine did not answer in time".to_owned();
    if let Some(error) = last_error {
        sentence += &format!("; its last error: {error:.ERROR_CHARS_MAX$}");
    }
    (ErrorKind::StateMachineDown, sentence)
}

//! Queries: reads from the state machine, without an entry in the log.
//!
//! A linearizable query needs an index that contains everything acknowledged before it (rules: reads of a new leader;
//! confirmed reads). The core provides this index. When the state machine has applied it, the state machine is asked.
//! If its epoch ends meanwhile, the query is repeated in the next epoch (rule: epoch of a state machine).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raft_core::{Index, Refusal};
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};
use tonic::{Code, Status};
use wire::raft::ErrorKind;
use wire::state_machine as pb;

use crate::limits::MAX_WAITING_READS;
use crate::net;
use crate::reports::readiness::Facts;
use crate::shared::queries::Queries;
use crate::shared::{ClientError, DaemonState};
use crate::state_machine::connection::machine_in_use;

/// The pause before a query is repeated.
const QUERY_RETRY: Duration = Duration::from_millis(20);

pub struct Reads {
    shared: Arc<DaemonState>,
    places: Semaphore,
}

impl Reads {
    pub fn new(shared: Arc<DaemonState>) -> Reads {
        Reads {
            shared,
            places: Semaphore::new(MAX_WAITING_READS),
        }
    }

    /// Answers a client's query from the state machine. `stale`: the leader need not confirm that the answer
    /// is up to date.
    pub async fn query(
        &self,
        query: Bytes,
        stale: bool,
        deadline: Instant,
    ) -> Result<pb::QueryReply, ClientError> {
        let _place = self.places.try_acquire().map_err(|_| {
            (
                ErrorKind::Overloaded,
                "too many reads wait here: try again shortly".to_owned(),
            )
        })?;
        let index = match stale {
            true => 0,
            false => self.read_index(deadline).await?,
        };
        loop {
            let asked = match self.queries_at(index, deadline).await? {
                Some(queries) => {
                    let asked = queries.ask(query.clone(), index);
                    timeout_at(deadline, asked).await.map_err(|_| late())?
                }
                None => Err(Status::unavailable("the epoch is over")),
            };
            match asked {
                // Its state may have been found to be wrong meanwhile (rule: deviating state).
                Ok(reply) if self.shared.machine.borrow().quarantine.is_none() => {
                    return Ok(reply);
                }
                Ok(_) => {}
                Err(status) if status.code() == Code::InvalidArgument => {
                    return Err((ErrorKind::Invalid, net::status_line(&status)));
                }
                Err(status) => {
                    tracing::debug!("a query is asked again: {}", net::status_line(&status));
                }
            }
            // The epoch has ended, or another instance answered.
            if Instant::now() + QUERY_RETRY >= deadline {
                return Err(late());
            }
            tokio::time::sleep(QUERY_RETRY).await;
        }
    }

    /// Asks the leader for an index that contains everything acknowledged before this call (rule: confirmed
    /// reads).
    pub async fn read_index(&self, deadline: Instant) -> Result<Index, ClientError> {
        match self.shared.read_index(deadline).await {
            Some(Ok(index)) => Ok(index),
            Some(Err(refusal)) => Err(self.refused(&refusal).await),
            None => Err((ErrorKind::NoLeader, "this node is stopping".to_owned())),
        }
    }

    /// Explains why a read was not confirmed. "No majority" is said only if the leader does not reach one.
    async fn refused(&self, refusal: &Refusal) -> ClientError {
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
                if let Some((answering, voters, false)) = facts.voters {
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
                    false => format!(
                        "the leader, {}, did not confirm the read in time: {refusal}",
                        self.shared.name_of(leader)
                    ),
                };
                (ErrorKind::OutcomeUnknown, sentence)
            }
        }
    }

    /// Waits until the current epoch has acknowledged `index`. `None`: it ended before.
    async fn queries_at(
        &self,
        index: Index,
        deadline: Instant,
    ) -> Result<Option<Queries>, ClientError> {
        let mut machine = machine_in_use(&self.shared, deadline).await?;
        let ready = machine.wait_for(|m| m.queries.is_none() || m.applied >= index || m.lacks_room);
        match timeout_at(deadline, ready).await {
            Ok(Ok(machine)) if machine.lacks_room && machine.applied < index => Err((
                ErrorKind::StateMachineDown,
                format!(
                    "the disk of the state machine beside this node is full, and it cannot apply entry {index}, \
                     which this read must see: ask another node, or read with --stale"
                ),
            )),
            Ok(Ok(machine)) => Ok(machine.queries.clone()),
            _ => Err((
                ErrorKind::StateMachineDown,
                format!("the state machine has not applied entry {index} in time"),
            )),
        }
    }
}

fn late() -> ClientError {
    (
        ErrorKind::StateMachineDown,
        "the state machine did not answer in time".to_owned(),
    )
}

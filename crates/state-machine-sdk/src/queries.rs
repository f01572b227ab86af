//! Answers queries from the state, while batches are applied.

use std::iter::Enumerate;
use std::sync::{Arc, Mutex};
use std::{mem, vec};

use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt};
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::timeout;
use tonic::Status;
use wire::state_machine as proto;

use crate::DurableStateMachine;
use crate::engine::{self, Failure};
use crate::limits::{ANSWERS_BYTES, MAX_QUERIES, MAX_WAITING_QUERIES, QUERY_WAIT, SLOW_QUERY};
use crate::panics::locked;
use crate::refusal::Refusal;
use crate::service::{Service, outcome_fields};

/// The answers to the queries of one call. When this is dropped, no further query begins.
pub(crate) struct Answers {
    service: Service,
    epoch: u64,
    queries: Arc<Mutex<Queries>>,
    /// Each of them answers one query after another.
    threads: FuturesUnordered<BoxFuture<'static, Result<(), Status>>>,
    /// Counts these queries against [`MAX_WAITING_QUERIES`].
    _permit: OwnedSemaphorePermit,
}

/// The queries of one call and their replies, which its threads share.
#[derive(Default)]
struct Queries {
    /// Those that were not begun yet, with their numbers.
    left: Enumerate<vec::IntoIter<Bytes>>,
    /// What was not sent yet.
    replies: Vec<proto::QueryReply>,
    reply_bytes: usize,
    /// Why a query has no reply.
    refusal: Option<Refusal>,
}

impl Service {
    /// Starts to answer a group of read-only queries from the Raft daemon. It waits until the state has applied the log up to
    /// `min_index`, and then starts one worker thread. The caller takes the answers from the returned value, which starts more threads
    /// if needed.
    ///
    /// Refuses if the storage has failed, if too many queries are pending, if `min_index` is not reached in time, or if `epoch`, the
    /// number of the daemon's connection, is not the latest.
    pub(crate) async fn answers(
        &self,
        epoch: u64,
        min_index: u64,
        queries: Vec<Bytes>,
    ) -> Result<Answers, Refusal> {
        self.check_not_failed()?;
        let count = u32::try_from(queries.len()).unwrap_or(u32::MAX);
        let admitted = self.shared.queries_admitted.clone();
        // One permit for each query, held until the returned value is dropped.
        let permit = admitted.try_acquire_many_owned(count);
        let permit = permit.map_err(|_| Refusal::Overloaded(MAX_WAITING_QUERIES))?;
        self.wait_until_applied(epoch, min_index).await?;
        let shared = Queries {
            replies: Vec::with_capacity(queries.len()),
            // The queries that no thread has taken yet, each with its position in the request.
            left: queries.into_iter().enumerate(),
            ..Queries::default()
        };
        let answers = Answers {
            service: self.clone(),
            epoch,
            queries: Arc::new(Mutex::new(shared)),
            threads: FuturesUnordered::new(),
            _permit: permit,
        };
        answers.start_threads(1);
        Ok(answers)
    }

    /// Waits until `min_index` is applied, but not longer than [`QUERY_WAIT`], and only while `epoch` is the latest.
    async fn wait_until_applied(&self, epoch: u64, min_index: u64) -> Result<(), Refusal> {
        let mut progress = self.shared.progress.subscribe();
        let reached = progress.wait_for(|now| now.epoch != epoch || now.applied_index >= min_index);
        let is_late = timeout(QUERY_WAIT, reached).await.is_err();
        self.check_epoch(epoch)?;
        if is_late {
            let applied = self.shared.progress.borrow().applied_index;
            return Err(Refusal::Behind { min_index, applied });
        }
        Ok(())
    }
}

impl Answers {
    /// Waits for the next answers to a group of queries, which worker threads compute, and returns all that are ready. `None`: the
    /// end.
    ///
    /// Usually one thread answers all queries. Whenever no thread has ended for [`SLOW_QUERY`], the number of threads is doubled and
    /// the answers so far are returned, so that a slow query does not delay the others. `start_threads` starts none if no query is
    /// left.
    pub async fn next(&mut self) -> Option<Result<Vec<proto::QueryReply>, Status>> {
        loop {
            let thread_result = timeout(SLOW_QUERY, self.threads.next()).await;
            self.start_threads(match thread_result {
                // A thread has ended, or none was running. Threads stop early when many answers wait, so start one for the queries
                // that may be left. (If the thread has failed, the error is returned below.)
                Ok(_) => 1,
                // Timeout: double the threads.
                Err(_) => self.threads.len(),
            });
            let replies = locked(&self.queries).take_replies();
            match thread_result {
                // A thread has ended because the storage has failed.
                Ok(Some(Err(status))) => return Some(Err(status)),
                // `epoch` numbers the Raft daemon's connections. If there is a newer one, answer with an error: the daemon asks again.
                _ if !replies.is_empty() => {
                    let checked = self.service.check_epoch(self.epoch);
                    return Some(checked.map(|()| replies).map_err(Status::from));
                }
                // No thread was running, and no answer waits (see the arm above). No query is left either: the last thread to end
                // would have been replaced. If a query has failed, its error is the last item.
                Ok(None) => {
                    let refusal = locked(&self.queries).refusal.take();
                    return refusal.map(|refusal| Err(refusal.into()));
                }
                // No answer is ready yet.
                _ => {}
            }
        }
    }

    /// Starts so many more threads, if queries are left for them.
    fn start_threads(&self, threads: usize) {
        let left = locked(&self.queries).left.len();
        let room = MAX_QUERIES - self.threads.len();
        for _ in 0..threads.min(left).min(room) {
            self.threads.push(self.thread());
        }
    }

    /// Answers queries on a thread that may block, as soon as fewer than [`MAX_QUERIES`] such threads run for callers that wait.
    fn thread(&self) -> BoxFuture<'static, Result<(), Status>> {
        let (service, epoch, queries) = (self.service.clone(), self.epoch, self.queries.clone());
        let thread = async move {
            let _running = service.shared.queries_running.acquire().await;
            let permit = service.shared.query_threads.clone().acquire_owned().await;
            service.check_not_failed()?;
            let (machine, nonce) = (service.shared.machine.clone(), service.nonce());
            let answer = move || {
                // The thread keeps the permit, because it goes on when the call is given up.
                let _permit = permit;
                answer_queries(&*machine, &queries, epoch, nonce)
            };
            service.blocking(answer).await
        };
        thread.boxed()
    }
}

/// The body of a worker thread: takes one query after another from the shared `queries`, runs it on `machine`, and adds the reply to
/// `queries`. Ends when no query is left, or when many bytes of replies wait to be sent.
///
/// Each reply carries `epoch`, the number of the Raft daemon's connection, and `nonce`, a random id of this process by which the
/// daemon notices a restart. `number` is the position of the query in its request.
fn answer_queries(
    machine: &dyn DurableStateMachine,
    queries: &Mutex<Queries>,
    epoch: u64,
    nonce: u64,
) -> Result<(), Failure> {
    // A closure, so that the lock is released before the query runs. It also gives `None` when many bytes of replies wait.
    let next = || locked(queries).next();
    while let Some((number, query)) = next() {
        let answer = engine::query(machine, &query);
        let mut queries = locked(queries);
        match answer {
            Ok((applied_index, outcome)) => {
                let (kind, data) = outcome_fields(outcome);
                queries.reply_bytes += data.len();
                queries.replies.push(proto::QueryReply {
                    epoch,
                    nonce,
                    applied_index,
                    kind: kind.into(),
                    data,
                    number,
                });
            }
            // This query has panicked. Keep the error for the end of the replies, and go on. A storage failure ends the thread.
            Err(Failure::Refused(refusal)) => queries.refusal = Some(refusal),
            Err(failure) => return Err(failure),
        }
    }
    Ok(())
}

impl Drop for Answers {
    /// Leaves no query to the threads. A thread cannot be stopped while it answers one.
    fn drop(&mut self) {
        *locked(&self.queries) = Queries::default();
    }
}

impl Queries {
    /// The next query for a thread, with its number.
    fn next(&mut self) -> Option<(u32, Bytes)> {
        if self.reply_bytes >= ANSWERS_BYTES {
            return None;
        }
        let (number, query) = self.left.next()?;
        Some((u32::try_from(number).ok()?, query))
    }

    fn take_replies(&mut self) -> Vec<proto::QueryReply> {
        self.reply_bytes = 0;
        mem::take(&mut self.replies)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::sync::mpsc;

    use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
    use tonic::Request;
    use wire::state_machine::state_machine_server::StateMachine as _;

    use super::*;
    use crate::limits::MAX_QUERY_THREADS;
    use crate::{Entry, Limits, Outcome, StateMachine, Volatile};

    /// Reports when a query begins. Each of them takes until the other end of `gate` is dropped.
    struct Slow {
        begun: UnboundedSender<()>,
        gate: Mutex<mpsc::Receiver<()>>,
    }

    impl StateMachine for Slow {
        fn name(&self) -> &str {
            "slow"
        }

        fn execute(&mut self, _: &Entry, _: &[u8]) -> Outcome {
            Outcome::ok("")
        }

        fn query(&self, _: &[u8]) -> Outcome {
            let _ = self.begun.send(());
            let _ = locked(&self.gate).recv();
            Outcome::ok("")
        }
    }

    #[tokio::test]
    async fn no_query_begins_after_its_call_was_given_up() {
        let (sender, mut begun) = unbounded_channel();
        let (gate, closed) = mpsc::channel();
        let slow = Slow {
            begun: sender,
            gate: Mutex::new(closed),
        };
        let service = Service::open(Arc::new(Volatile::new(slow)), Limits::default()).unwrap();
        let hello = proto::HandshakeRequest {
            protocol_min: 1,
            protocol_max: 1,
            cluster_id: wire::id_bytes(1),
            node_id: wire::id_bytes(1),
            epoch: 1,
        };
        service.handshake(Request::new(hello)).await.unwrap();
        let queries = vec![Bytes::new(); 100];
        let mut answers = service.answers(1, 0, queries).await.unwrap();
        for _ in 0..2 {
            tokio::select! {
                _ = answers.next() => panic!("no query can have an answer yet"),
                _ = begun.recv() => {}
            }
        }
        drop(answers);
        let free = service.shared.query_threads.available_permits();
        assert!(free <= MAX_QUERY_THREADS - 2, "their threads still count");
        drop((service, gate));
        // The last thread drops the machine, and `sender` with it.
        let mut others = 0;
        while timeout(QUERY_WAIT * 10, begun.recv())
            .await
            .unwrap()
            .is_some()
        {
            others += 1;
        }
        assert!(others < MAX_QUERIES, "{others} others have begun");
    }
}

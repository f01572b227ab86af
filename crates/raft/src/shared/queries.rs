//! Queries to the state machine. Those that wait at the same time share a call, if the state machine offers that
//! (`QueryMany` in `state_machine.proto`).

use std::future::poll_fn;
use std::sync::{Arc, Mutex};
use std::task::Poll;

use bytes::Bytes;
use raft_core::Index;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::task::yield_now;
use tokio::time::sleep;
use tonic::Status;
use tonic::transport::Channel;
use wire::state_machine as pb;
use wire::state_machine::state_machine_client::StateMachineClient;

use crate::limits::{ANSWERED_AT_ONCE, MAX_QUERIES, QUERIES_BYTES, QUERIES_END, QUEUED_QUERIES};
use crate::locked;

/// The way for queries to the state machine, in one epoch.
#[derive(Clone, Debug)]
pub struct Queries(mpsc::Sender<Query>);

#[derive(Debug)]
struct Query {
    query: Bytes,
    min_index: Index,
    caller: Caller,
}

type Caller = oneshot::Sender<Result<pb::QueryReply, Status>>;

/// The callers of one call, by the numbers of their queries. `None`: it has its reply.
type Callers = Mutex<Vec<Option<Caller>>>;

impl Queries {
    /// Queries in the epoch that began with this handshake.
    pub fn new(
        client: StateMachineClient<Channel>,
        epoch: u64,
        hello: &pb::HandshakeReply,
    ) -> Queries {
        let (sender, queue) = mpsc::channel(QUEUED_QUERIES);
        let epoch = Epoch {
            client,
            epoch,
            nonce: hello.nonce,
            batch_max: hello.max_queries as usize,
        };
        wire::task::spawn(epoch.run(queue));
        Queries(sender)
    }

    /// Asks for an answer as of `min_index` or later, which this epoch must have acknowledged. There is no deadline: who
    /// no longer wants the answer drops the future.
    ///
    /// # Errors
    /// The state machine has refused the query, or gave no answer. Unless the code is INVALID_ARGUMENT, the query may
    /// be asked again.
    pub async fn ask(&self, query: Bytes, min_index: Index) -> Result<pb::QueryReply, Status> {
        let (caller, reply) = oneshot::channel();
        let asked = Query {
            query,
            min_index,
            caller,
        };
        // If the task has ended, it has dropped the caller.
        let _ = self.0.send(asked).await;
        let over = |_| Err(Status::unavailable("the epoch is over"));
        reply.await.unwrap_or_else(over)
    }
}

/// An epoch of the state machine, and how it takes queries.
#[derive(Clone)]
struct Epoch {
    client: StateMachineClient<Channel>,
    epoch: u64,
    nonce: u64,
    /// Most queries in one call. 0: the state machine does not know `QueryMany`.
    batch_max: usize,
}

impl Epoch {
    /// Takes clients' queries from the queue and sends them to the state machine, until all senders are gone. Queries that wait at the
    /// same time share one call, up to a number and a size. At most [`MAX_QUERIES`] calls run at a time, each in a task of its own.
    async fn run(self, mut queue: mpsc::Receiver<Query>) {
        let permits = Arc::new(Semaphore::new(MAX_QUERIES));
        // Get the permit first: while all calls are busy, queries pile up in the queue, and form a larger batch.
        while let Ok(permit) = permits.clone().acquire_owned().await
            && let Some(first) = queue.recv().await
        {
            let mut bytes = first.query.len();
            let mut batch = vec![first];
            while batch.len() < self.batch_max
                && bytes < QUERIES_BYTES
                && let Ok(next) = queue.try_recv()
            {
                bytes += next.query.len();
                batch.push(next);
            }
            // Skip the queries whose clients have given up.
            batch.retain(|query| !query.caller.is_closed());
            if batch.is_empty() {
                continue;
            }
            let connection = self.clone();
            wire::task::spawn(async move {
                connection.ask(batch).await;
                drop(permit);
            });
        }
    }

    /// Sends a batch of client queries to the state machine in one call. Each query names the log index that must be applied before it
    /// is answered (`min_index`), so the call asks for the highest of them. The call is cancelled when no client waits any more.
    async fn ask(mut self, batch: Vec<Query>) {
        let min_index = batch.iter().map(|item| item.min_index).max();
        let min_index = min_index.unwrap_or_default();
        let parts = batch.into_iter();
        // `call` takes a client's reply channel out of its `Option` when it delivers the reply.
        let parts = parts.map(|item| (item.query, Some(item.caller)));
        let (queries, callers) = parts.unzip();
        let callers = Mutex::new(callers);
        let result = tokio::select! {
            biased;
            result = self.call(min_index, queries, &callers) => result,
            () = nobody_waits(&callers) => return,
        };
        // Clients whose channel is still there have got no reply. Send them the call's error, or a general one.
        let error = result.err();
        let error = error.unwrap_or_else(|| Status::unavailable("it gave no answer"));
        for caller in locked(&callers).drain(..).flatten() {
            let _ = caller.send(Err(error.clone()));
        }
    }

    /// Sends `queries` to the state machine, which must have applied the log up to `min_index`. Passes each reply, as it arrives, to
    /// the waiting client in `callers`.
    async fn call(
        &mut self,
        min_index: Index,
        mut queries: Vec<Bytes>,
        callers: &Callers,
    ) -> Result<(), Status> {
        // The number of this connection. The state machine refuses calls of earlier connections.
        let epoch = self.epoch;
        // This state machine does not support `QueryMany`. Then a batch has only one query, which is sent with `Query`.
        if self.batch_max == 0 {
            let request = pb::QueryRequest {
                epoch,
                min_index,
                query: queries.pop().unwrap_or_default(),
            };
            let reply = self.client.query(request).await?.into_inner();
            return self.deliver(reply, callers);
        }
        let request = pb::QueryManyRequest {
            epoch,
            min_index,
            queries,
        };
        let mut messages = self.client.query_many(request).await?.into_inner();
        while let Some(message) = messages.message().await? {
            for (delivered, reply) in (1..).zip(message.replies) {
                self.deliver(reply, callers)?;
                // Yield now and then, so that the first replies are sent to their clients while the rest is delivered.
                if delivered % ANSWERED_AT_ONCE == 0 {
                    yield_now().await;
                }
            }
        }
        Ok(())
    }

    /// Passes one reply of the state machine to the client that waits for it. `reply.number` is the position of the query in its
    /// batch, and so of the client's channel in `callers`. Returning an error makes the caller of this function cancel the rest of the
    /// batch.
    fn deliver(&self, mut reply: pb::QueryReply, callers: &Callers) -> Result<(), Status> {
        // `epoch` numbers the connections to the state machine, and `nonce` identifies its process. A reply from another connection or
        // process may come from another state (rule: epoch of a state machine).
        if (reply.epoch, reply.nonce) != (self.epoch, self.nonce) {
            return Err(Status::aborted("the answer is of another epoch"));
        }
        // `data` shares the buffer of a message with many replies. Copy it, so that a slow client does not keep all of that in memory.
        reply.data = Bytes::copy_from_slice(&reply.data);
        let number = reply.number as usize;
        let caller = locked(callers).get_mut(number).and_then(Option::take);
        if let Some(caller) = caller
            && caller.send(Ok(reply)).is_err()
            && most_have_gone(callers)
        {
            // This client has given up, and so have most others. The remaining ones retry, instead of waiting for replies nobody
            // wants.
            return Err(Status::unavailable("most of the callers have gone"));
        }
        Ok(())
    }
}

/// Whether most of those who have no reply yet do not wait for it any more.
fn most_have_gone(callers: &Callers) -> bool {
    let callers = locked(callers);
    let left = callers.iter().flatten();
    let gone = left.clone().filter(|caller| caller.is_closed());
    gone.count() > left.count() / 2
}

/// Returns [`QUERIES_END`] after each caller has its reply or has gone.
async fn nobody_waits(callers: &Callers) {
    poll_fn(|cx| {
        let mut callers = locked(callers);
        let mut waiting = callers.iter_mut().flatten();
        match waiting.all(|caller| caller.poll_closed(cx).is_ready()) {
            true => Poll::Ready(()),
            false => Poll::Pending,
        }
    })
    .await;
    sleep(QUERIES_END).await;
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::sync::mpsc::{Receiver, channel};
    use std::time::Duration;

    use futures_util::FutureExt;
    use futures_util::future::join_all;
    use state_machine_sdk::{
        Entry, Limits, Listen, MANY_QUERIES, MAX_WAITING_QUERIES, Outcome, StateMachine, Volatile,
        serve,
    };
    use tokio::net::UnixStream;
    use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
    use tokio::time::timeout;

    use super::*;
    use crate::limits::WINDOW_BYTES;
    use crate::net;

    const PATIENCE: Duration = Duration::from_secs(20);

    // Otherwise a state machine would refuse full calls while each of the others waits for one slow query.
    const _: () = assert!(MAX_QUERIES * MANY_QUERIES as usize <= MAX_WAITING_QUERIES);

    /// Repeats each query, and reports it before that.
    struct Echo {
        begun: UnboundedSender<Vec<u8>>,
        /// The query "slow" takes until the other end is dropped.
        gate: Mutex<Receiver<()>>,
    }

    impl StateMachine for Echo {
        fn name(&self) -> &str {
            "echo"
        }

        fn execute(&mut self, _: &Entry, _: &[u8]) -> Outcome {
            Outcome::ok("")
        }

        fn query(&self, query: &[u8]) -> Outcome {
            let _ = self.begun.send(query.to_vec());
            if query == b"slow" {
                let _ = locked(&self.gate).recv();
            }
            Outcome::ok(query.to_vec())
        }
    }

    struct Served {
        client: StateMachineClient<Channel>,
        hello: pb::HandshakeReply,
        begun: UnboundedReceiver<Vec<u8>>,
        /// Dropped: all slow queries end.
        _gate: std::sync::mpsc::Sender<()>,
    }

    impl Served {
        async fn new() -> Served {
            let folder = tempfile::tempdir().unwrap();
            let socket = folder.path().join("socket");
            let listen = Listen::Unix(socket.clone());
            let (sender, begun) = unbounded_channel();
            let (gate, closed) = channel();
            let machine = Volatile::new(Echo {
                begun: sender,
                gate: Mutex::new(closed),
            });
            let never = std::future::pending();
            tokio::spawn(serve(machine, listen, Limits::default(), never));
            let stream = loop {
                match UnixStream::connect(&socket).await {
                    Ok(stream) => break stream,
                    Err(_) => yield_now().await,
                }
            };
            let (channel, _) = net::watched_channel(stream, WINDOW_BYTES).await.unwrap();
            let mut client = StateMachineClient::new(channel);
            let hello = pb::HandshakeRequest {
                protocol_min: 1,
                protocol_max: 1,
                cluster_id: wire::id_bytes(1),
                node_id: wire::id_bytes(1),
                epoch: 7,
            };
            let hello = client.handshake(hello).await.unwrap().into_inner();
            Served {
                client,
                hello,
                begun,
                _gate: gate,
            }
        }

        fn queries(&self) -> Queries {
            Queries::new(self.client.clone(), 7, &self.hello)
        }

        /// Asks many queries at the same time.
        async fn ask(&self) -> Vec<Result<Bytes, tonic::Code>> {
            let queries = self.queries();
            let asked = (0..1000).map(|number: u32| queries.ask(number.to_string().into(), 0));
            let replies = timeout(PATIENCE, join_all(asked)).await.unwrap();
            let replies = replies.into_iter();
            replies
                .map(|reply| reply.map(|it| it.data).map_err(|status| status.code()))
                .collect()
        }
    }

    #[tokio::test]
    async fn each_caller_gets_its_own_reply_and_only_from_this_epoch() {
        let mut served = Served::new().await;
        let expected = (0..1000).map(|number| Ok(Bytes::from(number.to_string())));
        let expected = expected.collect::<Vec<_>>();
        let answers = served.ask().await;
        assert_eq!(answers, expected);
        let mut answers = answers.iter().flatten();
        assert!(answers.all(Bytes::is_unique), "it keeps others in memory");
        // A state machine without QueryMany gets one query in each call.
        served.hello.max_queries = 0;
        assert_eq!(served.ask().await, expected);
        served.hello.nonce ^= 1;
        assert_eq!(served.ask().await, vec![Err(tonic::Code::Aborted); 1000]);
    }

    #[tokio::test]
    async fn callers_that_have_gone_are_in_nobodys_way() {
        let mut served = Served::new().await;
        let queries = served.queries();
        let mut slow = Vec::new();
        for _ in 0..MAX_QUERIES {
            let mut asked = Box::pin(queries.ask("slow".into(), 0));
            tokio::select! {
                _ = &mut asked => panic!("it cannot have an answer yet"),
                begun = served.begun.recv() => assert_eq!(begun.unwrap(), b"slow"),
            }
            slow.push(asked);
        }
        // Every call is taken, so this one waits, and goes.
        assert!(queries.ask("gone".into(), 0).now_or_never().is_none());
        drop(slow);
        let reply = timeout(PATIENCE, queries.ask("a".into(), 0)).await;
        assert_eq!(reply.unwrap().unwrap().data, "a");
        assert_eq!(served.begun.recv().await.unwrap(), b"a");
    }

    #[tokio::test]
    async fn who_waits_does_not_wait_behind_many_who_have_gone() {
        let served = Served::new().await;
        let epoch = Epoch {
            client: served.client.clone(),
            epoch: 7,
            nonce: served.hello.nonce,
            batch_max: 10,
        };
        let ask = |query: &'static str| {
            let (caller, reply) = oneshot::channel();
            let asked = Query {
                query: query.into(),
                min_index: 0,
                caller,
            };
            (asked, reply)
        };
        // The last one has no answer while the test runs.
        let (waits, reply) = ask("slow");
        let mut batch = Vec::from([(); 9].map(|()| ask("gone").0));
        batch.push(waits);
        epoch.ask(batch).await;
        let reply = timeout(PATIENCE, reply).await.unwrap().unwrap();
        assert_eq!(reply.unwrap_err().code(), tonic::Code::Unavailable);
    }
}

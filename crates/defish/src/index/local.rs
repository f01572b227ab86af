//! Reads this node's own copy of the index, which is in this process.

use std::net::SocketAddr;
use std::sync::{Arc, Once};
use std::time::Duration;

use defish_core::model::{Ids, Key, NotDone, Query, Question};
use raft_client::{Credentials, connect};
use state_machine_sdk::stored::Reader;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::timeout;
use wire::raft::{QueryRequest, raft_client::RaftClient};
use wire::{calls::Calls, task::spawn_blocking};

use super::{IndexError, IndexResult};

/// How long `raft` may take to bring the state of this node up to date, before others are asked.
const CONFIRMATION_DEADLINE: Duration = Duration::from_secs(1);

/// How many wait for that at the same time. Others wait until there is room.
const CONFIRMED_AT_ONCE: usize = 1024;

/// A *page* is an answer that needs many records. Each of the two queues reads so many at the same time, each on a thread of its own.
const PAGES_AT_ONCE: usize = 16;

/// The most threads that read pages.
pub const PAGE_THREADS: usize = 2 * PAGES_AT_ONCE;

/// How long another page waits for one of these threads. Several clients wait only 30 s for an answer.
const PAGE_WAIT: Duration = Duration::from_secs(20);

/// See the module.
pub struct LocalState {
    state: Reader,
    /// To [`confirm_reads`].
    waiting: mpsc::Sender<oneshot::Sender<()>>,
    /// Lists of names have a queue of their own, so that they hold up neither repairs nor the completion of uploads.
    lists: Arc<Semaphore>,
    other_pages: Arc<Semaphore>,
}

impl LocalState {
    /// `raft` is where that of this node listens.
    pub fn new(state: Reader, credentials: Credentials, raft: SocketAddr) -> LocalState {
        let (waiting, callers) = mpsc::channel(CONFIRMED_AT_ONCE);
        wire::task::spawn(confirm_reads(credentials, raft, callers));
        LocalState {
            state,
            waiting,
            lists: Arc::new(Semaphore::new(PAGES_AT_ONCE)),
            other_pages: Arc::new(Semaphore::new(PAGES_AT_ONCE)),
        }
    }

    /// Whether `raft` confirms that this state has everything now that was acknowledged before the call.
    pub(super) async fn is_confirmed(&self) -> bool {
        let (caller, confirmed) = oneshot::channel();
        self.waiting.send(caller).await.is_ok() && confirmed.await.is_ok()
    }

    pub(super) fn key(&self, id: &str) -> Option<Key> {
        self.state.read(|it| defish_core::key_of(it, id))
    }

    /// The records are on disk, and large files push them out of the system's cache. Then a page of a thousand can take seconds, and
    /// must not hold up a thread that serves requests. For a few records, waking another thread would cost more than reading them.
    pub(super) async fn query(&self, ask: Question) -> IndexResult {
        let Some(queue) = self.queue_for(&ask) else {
            return read_answer(&self.state, ask);
        };
        let permit = timeout(PAGE_WAIT, queue.clone().acquire_owned()).await;
        let busy = "this node is busy reading its index, or its disk hangs. Nothing was changed: try again, or try another node";
        let permit = permit.map_err(|_| IndexError::NoAnswer(busy.to_owned()))?;
        // The read itself has no deadline. With one, a slow disk would never finish a list or a repair.
        let state = self.state.clone();
        let answer = spawn_blocking(move || {
            let _permit = permit;
            read_answer(&state, ask)
        });
        let panicked = |error| IndexError::NoAnswer(format!("the index was not read: {error}"));
        answer.await.map_err(panicked)?
    }

    /// `None`: the answer needs only a few records.
    fn queue_for(&self, ask: &Question) -> Option<&Arc<Semaphore>> {
        match ask {
            Question::List(_) | Question::Buckets(()) => Some(&self.lists),
            Question::PartsFrom(_) | Question::MayDelete(_) => Some(&self.other_pages),
            Question::Parts(Ids { ids }) => (ids.len() > 1).then_some(&self.other_pages),
            Question::UploadParts(list) => (list.most > 1).then_some(&self.other_pages),
            Question::Find(_) | Question::Keys(_) => None,
            Question::Status(()) | Question::Stores(()) => None,
        }
    }
}

/// Answers a question from the state of this node. It may wait for the disk.
fn read_answer(state: &Reader, ask: Question) -> IndexResult {
    Ok(state.read(|keys| defish_core::answer(keys, ask))?)
}

impl From<NotDone> for IndexError {
    fn from(why: NotDone) -> IndexError {
        match why {
            NotDone::Refused(refusal) => IndexError::Refused(refusal),
            // The state machine ends with this error at the next entry of the log. Its advice is for the operator, not for clients.
            NotDone::Storage(error) => {
                static LOGGED: Once = Once::new();
                LOGGED.call_once(|| tracing::error!("this node cannot read its state: {error}"));
                let sentence = "this node cannot read its state, and its log says why. Nothing was changed: try another node";
                IndexError::NoAnswer(sentence.to_owned())
            }
        }
    }
}

/// A background task that makes reads of this node's local state linearizable, like Raft's ReadIndex. Each reader sends a channel
/// through `waiting`, and reads when it gets a signal on that channel.
///
/// For all readers that wait, the task sends one linearizable query to this node's Raft daemon at the address `raft`. The answer
/// proves that the local state has every write that was acknowledged before.
///
/// The daemon only waits until it has seen its state machine apply these writes. That state machine must be this process, and not an
/// earlier one that had applied more: `await_cluster` makes sure of that before anybody reads.
async fn confirm_reads(
    credentials: Credentials,
    raft: SocketAddr,
    mut waiting: mpsc::Receiver<oneshot::Sender<()>>,
) {
    let (mut callers, mut connection) = (Vec::new(), None);
    while waiting.recv_many(&mut callers, CONFIRMED_AT_ONCE).await > 0 {
        if connection.is_none() {
            let opened = connect(&credentials, raft, CONFIRMATION_DEADLINE).await;
            connection = opened.ok().map(RaftClient::new).map(Calls::new);
        }
        // An older daemon carries out the query, so it is a cheap one: for an empty list of parts.
        let request = QueryRequest {
            query: Query::bytes(Question::Parts(Ids::default())).into(),
            timeout_ms: CONFIRMATION_DEADLINE.as_millis() as u32,
            only_wait: true,
            ..QueryRequest::default()
        };
        if let Some(raft) = &mut connection
            && let Ok(Ok(_)) = timeout(CONFIRMATION_DEADLINE, raft.query(request)).await
        {
            // Sending fails only if the reader has given up.
            callers.drain(..).for_each(|it| _ = it.send(()));
        } else {
            // Connect anew next time. The readers see their channels close, and send their own queries through Raft.
            connection = None;
            callers.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::assert_matches;
    use std::pin::pin;

    use defish_core::Defish;
    use defish_core::model::{List, Path, Why};
    use futures_util::FutureExt as _;
    use state_machine_sdk::stored::Stored;

    use super::*;

    #[test]
    fn a_page_that_waits_for_the_disk_holds_up_no_other_request() {
        let data = tempfile::tempdir().unwrap();
        let stored = Stored::of_node(data.path(), Defish).unwrap();
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_time().max_blocking_threads(1).build();
        runtime.unwrap().block_on(async {
            // Nothing is sent to this address.
            let raft = ([127, 0, 0, 1], 0).into();
            let local = LocalState::new(stored.reader(), Credentials::default(), raft);
            // The only thread that may wait for the disk is busy.
            let (hangs, awaited) = std::sync::mpsc::channel::<()>();
            spawn_blocking(move || awaited.recv());
            let list = || local.query(Question::List(List::default()));
            let mut waiting = pin!(list());
            assert!(waiting.as_mut().now_or_never().is_none());
            // The pages of callers who have given up still count.
            assert!((0..2 * PAGES_AT_ONCE).all(|_| list().now_or_never().is_none()));
            assert_eq!(local.lists.available_permits(), 0);
            let for_repair = local.queue_for(&Question::PartsFrom(0)).unwrap();
            assert_eq!(for_repair.available_permits(), PAGES_AT_ONCE);

            let file = local.query(Question::Find(Path::new("photos", 0, "cat.jpg")));
            assert_matches!(file.now_or_never(), Some(Err(it)) if it.is(Why::NoSuchBucket));
            drop(hangs);
            assert_matches!(waiting.await, Err(it) if it.is(Why::NoSuchBucket));
            assert_matches!(list().await, Err(it) if it.is(Why::NoSuchBucket));
        });
    }
}

//! A watch that continues at another node when its node fails: each change arrives once and in order.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep, sleep_until};
use tonic::{Status, Streaming};
use wire::calls::Calls;
use wire::raft::{ErrorKind, WatchReply, WatchRequest};

use crate::basics::until;
use crate::client::Client;
use crate::endpoints::resolve;
use crate::error::ClientError;
use crate::failure::CallFailure;
use crate::notice::Notice;
use crate::retry::{PAUSE_MAX, PAUSE_MIN, Round, back_off};

/// How long one node may take to open a watch.
const OPEN_DEADLINE: Duration = Duration::from_secs(2);

/// A watch that delivered something, or stayed open for so long, was a success: the time to find another node
/// begins anew with its end. A node that knows no leader keeps a watch for 3 s before it says so; this
/// is more, so that a cluster without a majority does not look like one that has nothing to tell.
const SETTLED: Duration = Duration::from_secs(10);

/// A stream that delivers nothing, and ends before [`SETTLED`], uses up at most the timeout divided by this number. Otherwise a quiet
/// watch would have no time left to find another node when its node restarts.
const QUIET_STREAMS: u32 = 4;

/// The changes of one log entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Changes {
    /// The entry's index. All watched changes up to this index were delivered: a later watch can begin at the next
    /// index.
    pub index: u64,
    /// The changes in order, in the format of the state machine. Empty: only the index has advanced.
    pub events: Vec<Bytes>,
}

/// A watch. The client cannot make other calls until the watch is dropped, which ends it.
pub struct Watch<'a> {
    client: &'a mut Client,
    query: Bytes,
    /// The first index that was not delivered yet; 0: the watch begins at the present.
    next_index: u64,
    open: Option<OpenStream>,
    /// The node that served the watch last.
    last_node: Option<SocketAddr>,
    /// The node that was asked last. The search goes on behind it, also if the caller has dropped [`Watch::next`] meanwhile.
    last_asked: Option<SocketAddr>,
    /// Why `last_node` no longer serves the watch.
    last_failure: Option<CallFailure>,
    /// When the search for a node ends. It is set when the search begins, and stays until a node delivers something.
    give_up_at: Option<Instant>,
    /// The pause before the next attempt; it grows when nodes accept the watch and end it without any change.
    reopen_pause: Duration,
    /// When that pause ends.
    reopen_at: Instant,
}

struct OpenStream {
    replies: Streaming<WatchReply>,
    address: SocketAddr,
    since: Instant,
}

impl Client {
    /// Watches the changes that `query` selects, in the format of the state machine, from index `from` on; 0: from
    /// now on. The watch is opened by the first [`Watch::next`].
    pub fn watch(&mut self, query: Bytes, from: u64) -> Watch<'_> {
        Watch {
            client: self,
            query,
            next_index: from,
            open: None,
            last_node: None,
            last_asked: None,
            last_failure: None,
            give_up_at: None,
            reopen_pause: Duration::ZERO,
            reopen_at: Instant::now(),
        }
    }
}

impl Watch<'_> {
    /// Waits for the next result of this watch: the changes of one log entry, or only the news that the log index has advanced.
    /// If there is no open stream, or the stream fails, opens one at some node, starting after the last index that was delivered.
    /// No change is lost if you drop the returned future and call again. That breaks off an attempt to open the stream, so give each call
    /// about a second. The timeout for finding a node also runs between two calls. After an error, it begins anew.
    ///
    /// # Errors
    /// [`ClientError::Compacted`] when no node keeps the changes from the next index on; any other error when no node
    /// accepted the watch within the client's timeout.
    pub async fn next(&mut self) -> Result<Changes, ClientError> {
        loop {
            let Some(open) = &mut self.open else {
                // Opens a stream. The node's first reply may have new changes already.
                let found = self.find_node().await;
                if let Some(first) = found.inspect_err(|_| self.reset_retries())? {
                    return Ok(first);
                }
                continue;
            };
            match open.replies.message().await {
                Ok(Some(reply)) => {
                    // After a reconnect a node may repeat changes. Those are skipped.
                    if let Some(changes) = self.new_changes(reply) {
                        self.reset_retries();
                        return Ok(changes);
                    }
                }
                // `note_failure` closes the stream, so the next turn of the loop looks for a node.
                Ok(None) => self.note_failure(CallFailure::Broken("it ended the watch".to_owned())),
                Err(status) => self.note_failure(CallFailure::from_status(&status)),
            }
        }
    }

    /// The index from which the watch would continue; 0 when a watch from now on was not answered yet.
    pub fn next_index(&self) -> u64 {
        self.next_index
    }

    /// Returns the changes of a reply, unless they were returned before. Another node may repeat some.
    fn new_changes(&mut self, reply: WatchReply) -> Option<Changes> {
        let WatchReply { index, events, .. } = reply;
        if index < self.next_index {
            return None;
        }
        self.next_index = index.saturating_add(1);
        Some(Changes { index, events })
    }

    /// The stream has ended. Unless the node itself has refused, its connection is closed, too.
    fn note_failure(&mut self, failure: CallFailure) {
        if let Some(open) = self.open.take() {
            if failure.refusal().is_none() {
                self.client.shared.connections.close(open.address, None);
            }
            if open.since.elapsed() >= SETTLED {
                self.reset_retries();
            } else if let Some(deadline) = &mut self.give_up_at {
                let counted = self.client.options.timeout / QUIET_STREAMS;
                *deadline += open.since.elapsed().saturating_sub(counted);
                self.reopen_pause = (self.reopen_pause * 2).clamp(PAUSE_MIN, PAUSE_MAX);
                self.reopen_at = Instant::now() + self.reopen_pause;
            }
        }
        self.last_failure = Some(failure);
    }

    fn reset_retries(&mut self) {
        self.give_up_at = None;
        self.reopen_pause = Duration::ZERO;
    }

    /// Opens the watch at some node. Tries all addresses round after round, with a growing pause, until a node accepts it or the
    /// time is up. Returns the changes in that node's first reply, if they are new.
    ///
    /// A node refuses a watch as *compacted* if it no longer keeps the changes from the next index on. If all nodes do, the
    /// search ends at once.
    async fn find_node(&mut self) -> Result<Option<Changes>, ClientError> {
        let begun = Instant::now();
        let new_deadline = self.client.deadline();
        // Nodes may accept the watch and end it at once, again and again. So the deadline and `self.reopen_pause` carry over from the
        // previous call, until the watch has delivered something or has stayed open for a while.
        let deadline = *self.give_up_at.get_or_insert(new_deadline);
        sleep_until(self.reopen_at).await;
        // If that deadline has passed already, reports why the last stream ended.
        if let (Some(failure), Some(address)) = (&self.last_failure, self.last_node)
            && Instant::now() >= deadline
        {
            return Err(failure.clone().into_error(address));
        }
        let (mut round_pause, mut best_compacted) = (PAUSE_MIN, None);
        loop {
            // Checks that the endpoints belong to one cluster. A start index (0 means "from now on") also needs the cluster id.
            let has_start_index = self.next_index != 0;
            let resolved = match self.client.first_contact(deadline, has_start_index).await? {
                Some(resolved) => resolved,
                None => resolve(&self.client.options.endpoints, until(deadline)).await,
            };
            let mut round = Round {
                unresolved: resolved.unresolved,
                ..Round::default()
            };
            let mut addresses = resolved.addresses;
            // Begins after the node that was asked last. That node, and those that the client avoids, come at the end.
            if let Some(last) = addresses.iter().position(|it| Some(*it) == self.last_asked) {
                addresses.rotate_left(last + 1);
            }
            addresses.sort_by_cached_key(|it| {
                (Some(*it) == self.last_asked, self.client.avoided_since(*it))
            });
            for (tried, &address) in addresses.iter().enumerate() {
                let addresses_left = addresses.len() - tried;
                match self.attempt(address, deadline, addresses_left).await {
                    Ok(changes) => return Ok(changes),
                    Err(failure) if failure.is_final() => return Err(failure.into_error(address)),
                    Err(failure) => round.failures.push((address, failure)),
                }
            }
            // Remembers the refusal of the node with the longest history: in a later round the time may be up before it answers.
            best_compacted = least_compacted(&round).or(best_compacted);
            self.client.shared.connections.double_deadline_after(&round);
            let wait = back_off(&mut round_pause);
            let next_attempt = Instant::now() + wait;
            // Gives up after about a second if no node has ever served this watch, and in this round every address has refused
            // the connection, denied access, or is no Raft daemon.
            let is_hopeless = self.last_node.is_none() && round.is_hopeless(begun, next_attempt);
            if all_compacted(&round) || is_hopeless || next_attempt >= deadline {
                // "Compacted" is the failure that the caller can act on, so it comes before all others.
                let most_informative = round.failures.iter().max_by_key(|(_, it)| it.weight());
                let reported = best_compacted.or(most_informative.cloned());
                return Err(round.error(&self.client.options.endpoints, reported));
            }
            sleep(wait).await;
        }
    }

    /// Asks one node to open the stream of a watch, and waits for the first reply. `candidates` is the number of addresses that
    /// are still to try: they share the time for connecting. If the node accepts, stores the stream, and returns the changes in
    /// the first reply unless they were delivered before.
    async fn attempt(
        &mut self,
        address: SocketAddr,
        deadline: Instant,
        candidates: usize,
    ) -> Result<Option<Changes>, CallFailure> {
        self.last_asked = Some(address);
        let client = &mut *self.client;
        let request = WatchRequest {
            query: self.query.clone(),
            from_index: self.next_index,
            cluster_id: client.cluster_id(),
        };
        let open = |mut connection: Calls, _| async move {
            let mut replies = connection.watch(request).await?.into_inner();
            let first = replies.message().await?;
            let first = first.ok_or_else(|| Status::unavailable("it ended the watch at once"))?;
            Ok::<_, Status>((first, replies))
        };
        let opened = client.call(address, deadline, candidates, OPEN_DEADLINE, open);
        let (first, replies) = opened.await?;
        // Fails if the node belongs to another cluster than the earlier answers.
        client.pin_cluster(address, &first.cluster_id)?;

        self.open = Some(OpenStream {
            replies,
            address,
            since: Instant::now(),
        });
        self.last_node = Some(address);
        // If an earlier stream has failed, tell the user where the watch continues, and why.
        if let Some(failure) = self.last_failure.take() {
            let (from, reason) = (self.next_index, failure.reason());
            self.client.notify(Notice::WatchMoved {
                address,
                from,
                reason,
            });
        }
        Ok(self.new_changes(first))
    }
}

/// Of the nodes that refused the watch as compacted in this round, the one that keeps the oldest changes.
fn least_compacted(round: &Round) -> Option<(SocketAddr, CallFailure)> {
    let failures = round.failures.iter();
    let compacted = failures.filter(|(_, it)| first_kept(it).is_some());
    compacted.min_by_key(|(_, it)| first_kept(it)).cloned()
}

/// Whether every endpoint refused the watch as compacted. A node that is away for a moment may still have the changes.
fn all_compacted(round: &Round) -> bool {
    let mut failures = round.failures.iter();
    round.unresolved.is_empty()
        && !round.failures.is_empty()
        && failures.all(|(_, it)| first_kept(it).is_some())
}

/// The first index that a node still keeps, if it refused the watch as compacted.
fn first_kept(failure: &CallFailure) -> Option<u64> {
    let refusal = failure.refusal()?;
    (refusal.kind == ErrorKind::WatchCompacted).then_some(refusal.index)
}

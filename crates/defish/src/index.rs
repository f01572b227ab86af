//! Asks and changes the index of files, which is in the log: as any other client, through the `raft` of this node.

mod local;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use defish_core::limits::{PARTS, RECORDS, TICKETS};
use defish_core::model::{
    Command, Found, Holder, Ids, Key, ListParts, Order, Part, Parts, Path, Query, Question,
    Refusal, Reply, Store, Stores, UploadOf, UploadParts, Why,
};
use raft_client::{Client, ClientError, Credentials, Endpoint, Options, parse_endpoints};
use tokio::sync::Notify;
use tokio::time::timeout;
use wire::raft::ResultKind;

pub use self::local::{LocalState, PAGE_THREADS};
use crate::locked;

/// How long one call to the index may take.
const CALL_DEADLINE: Duration = Duration::from_secs(10);

/// How long an entry is repeated whose outcome is not known.
const DOUBT_DEADLINE: Duration = Duration::from_secs(30);

/// How long a gateway tries to close a ticket.
const CLOSING_DEADLINE: Duration = Duration::from_secs(600);

/// The pause before an entry with an unknown outcome is sent again.
const DOUBT_PAUSE: Duration = Duration::from_millis(200);

/// A ticket that nobody has taken for so long is left to end: the log forgets it an hour after it was opened.
const TICKET_KEPT: Duration = Duration::from_secs(30 * 60);

/// How often the ticket of a long upload is renewed.
const RENEWAL: Duration = Duration::from_secs(10 * 60);

/// The list of stores is asked for again after this time.
const STORES_KEPT: Duration = Duration::from_secs(1);

/// Why there is no answer of the index.
#[derive(Debug, thiserror::Error)]
pub enum IndexError {
    /// The index has refused. Nothing was changed.
    #[error("{}", .0.sentence)]
    Refused(Refusal),
    /// No answer, and nothing was changed.
    #[error("{0}")]
    NoAnswer(String),
    /// Nobody knows whether it was done.
    #[error("whether it was done is not known: {0}. Look before you repeat it")]
    Unknown(String),
}

impl IndexError {
    /// Whether the index has refused for this reason.
    pub fn is(&self, why: Why) -> bool {
        matches!(self, IndexError::Refused(refusal) if refusal.why() == why)
    }
}

impl From<ClientError> for IndexError {
    /// Leaves out advice about `--timeout` and sessions: neither users of `defish` nor clients of S3 have those.
    fn from(error: ClientError) -> IndexError {
        match error {
            ClientError::TimedOut(why) | ClientError::Overloaded(why) => Self::NoAnswer(format!(
                "No answer in time: {why}. Nothing was changed: try again. raft-client status shows the nodes"
            )),
            ClientError::OutcomeUnknown(why) => {
                Self::Unknown(why.replace(wire::status::ASK_AGAIN, ""))
            }
            other => Self::NoAnswer(other.to_string()),
        }
    }
}

/// An answer of the index, or why there is none.
pub type IndexResult<T = Reply> = Result<T, IndexError>;

/// A client of the log at these nodes.
///
/// # Errors
/// When `endpoints` are no addresses.
pub fn raft_client(endpoints: &str, credentials: Credentials) -> Result<Client, ClientError> {
    Ok(Client::new(Options {
        endpoints: parse_endpoints(endpoints)?,
        timeout: CALL_DEADLINE,
        credentials,
    }))
}

/// See the module. All its functions fail with an [`IndexError`].
pub struct IndexClient {
    /// Each call is made by a clone.
    client: Mutex<Client>,
    /// Interrupts the calls that are on their way: see [`IndexClient::fail_over`].
    failed_over: Notify,
    /// The store in whose name tickets are opened. It must be set before the first one is needed.
    pub owner: Holder,
    /// The command line has none.
    local: Option<LocalState>,
    /// Tickets that nobody has taken, and when they were opened. It stays locked while a caller asks for more.
    tickets: tokio::sync::Mutex<Option<(Range<u64>, Instant)>>,
    stores: Mutex<Option<(Instant, Arc<Vec<Store>>)>>,
}

/// The ids of the parts that a file has on disks. `None`: there is no such file.
pub fn part_ids(found: Found) -> Option<Vec<u64>> {
    found.file.map(|file| match found.manifest {
        Some(manifest) => manifest.ids,
        None if file.inline.is_some() => Vec::new(),
        None => vec![file.id],
    })
}

impl IndexClient {
    pub fn new(client: Client, local: Option<LocalState>) -> IndexClient {
        IndexClient {
            client: Mutex::new(client),
            failed_over: Notify::new(),
            owner: Holder::default(),
            local,
            tickets: tokio::sync::Mutex::default(),
            stores: Mutex::default(),
        }
    }

    /// From now on, also calls `raft` at these addresses. A node that stops ends its own `raft` first, and the open requests still need
    /// their answers. Entries that are on their way get an unknown outcome, so those with a ticket are sent again.
    pub fn fail_over(&self, others: impl Iterator<Item = SocketAddr>) {
        let others = others.map(Endpoint::from);
        locked(&self.client).options.endpoints.extend(others);
        self.failed_over.notify_waiters();
    }

    /// The state of this node, if `raft` confirms that it has everything now that was acknowledged before.
    pub async fn confirmed_state(&self) -> Option<&LocalState> {
        let local = self.local.as_ref()?;
        local.is_confirmed().await.then_some(local)
    }

    /// A linearizable query: it sees everything that was acknowledged before.
    pub async fn query<T: TryFrom<Reply>>(&self, ask: Question) -> IndexResult<T> {
        expect_kind(match self.confirmed_state().await {
            Some(local) => local.query(ask).await?,
            None => self.query_raft(ask, false).await?,
        })
    }

    /// Asks for the state of this node, which may be a moment old.
    pub async fn query_stale<T: TryFrom<Reply>>(&self, ask: Question) -> IndexResult<T> {
        expect_kind(match &self.local {
            Some(local) => local.query(ask).await?,
            None => self.query_raft(ask, true).await?,
        })
    }

    /// An access key with its secret, from the state of this node, which may be a moment old.
    pub fn local_key(&self, id: &str) -> Option<Key> {
        self.local.as_ref()?.key(id)
    }

    async fn query_raft(&self, ask: Question, is_stale: bool) -> IndexResult {
        let (failed_over, query) = (self.failed_over.notified(), Query::bytes(ask));
        let send = || async {
            let mut client = locked(&self.client).clone();
            client.query(query.clone().into(), is_stale).await
        };
        let reply = tokio::select! {
            reply = send() => reply?,
            () = failed_over => send().await?,
        };
        let mut answer = decode(reply.kind(), &reply.data)?;
        // A restored index learns of its new cluster only when the first store starts. Until then, all its ids are of the old one.
        if let Reply::Status(index) = &mut answer
            && !index.cluster.is_empty()
            && index.cluster != reply.cluster_id
        {
            index.first = index.next;
        }
        Ok(answer)
    }

    /// Appends a command that does no harm if it runs twice.
    pub async fn append(&self, order: Order) -> IndexResult {
        self.put_entry(0, order).await
    }

    /// Appends a command that must run only once, with a new ticket.
    pub async fn append_once<T: TryFrom<Reply>>(self: &Arc<Self>, order: Order) -> IndexResult<T> {
        self.ticket().await?.append(order).await
    }

    async fn put_entry(&self, ticket: u64, order: Order) -> IndexResult {
        let failed_over = self.failed_over.notified();
        let mut client = locked(&self.client).clone();
        let entry = Command::entry(ticket, order);
        let reply = tokio::select! {
            reply = client.put_entry(entry.into()) => reply?,
            () = failed_over => return Err(IndexError::Unknown("this node is stopping".into())),
        };
        match reply.kind() {
            ResultKind::AlreadyApplied => {
                Err(IndexError::Unknown("its answer is no longer kept".into()))
            }
            kind => decode(kind, &reply.data),
        }
    }

    /// A ticket that nobody has used.
    pub async fn ticket(self: &Arc<Self>) -> IndexResult<Ticket> {
        let ticket = |id| Ticket {
            id,
            index: self.clone(),
            must_be_closed: false,
        };
        // Without this deadline, each caller would wait for the attempts of all callers before it while the log does not answer.
        let kept = timeout(CALL_DEADLINE, self.tickets.lock()).await;
        let mut kept = kept.map_err(|_| no_ticket())?;
        if let Some((tickets, opened)) = &mut *kept
            && let Some(id) = tickets.next().filter(|_| opened.elapsed() < TICKET_KEPT)
        {
            return Ok(ticket(id));
        }
        let opened = Instant::now();
        let first: u64 = match self.append(Order::OpenTickets(self.owner)).await {
            // Only the request for tickets is in doubt. The caller's own command was never sent.
            Err(IndexError::Unknown(_)) => return Err(no_ticket()),
            answer => expect_kind(answer?)?,
        };
        *kept = Some((first + 1..first + TICKETS, opened));
        Ok(ticket(first))
    }

    /// What is at a path, with everything that was acknowledged before. It is refused if there is no such bucket.
    pub async fn find(&self, bucket: &str, key: &str) -> IndexResult<Found> {
        self.query(Question::Find(Path::new(bucket, 0, key))).await
    }

    /// An open upload with all its parts, with everything that was acknowledged before.
    pub async fn parts_of_upload(&self, of: UploadOf) -> IndexResult<UploadParts> {
        let (after, most) = (0, PARTS);
        self.query(Question::UploadParts(ListParts { of, after, most }))
            .await
    }

    /// The records of parts by their ids, with everything that was acknowledged before.
    pub async fn parts(&self, mut ids: Vec<u64>) -> IndexResult<BTreeMap<u64, Part>> {
        ids.sort_unstable();
        let mut found = BTreeMap::new();
        // The index answers page by page.
        while !ids.is_empty() {
            let asked = ids.iter().copied().take(RECORDS).collect();
            let page: Parts = self.query(Question::Parts(Ids { ids: asked })).await?;
            found.extend(page.parts.into_iter().map(|it| (it.id, it.part)));
            ids.retain(|id| *id > page.to);
        }
        Ok(found)
    }

    /// All stores, as they were a moment ago.
    pub async fn stores(&self) -> IndexResult<Arc<Vec<Store>>> {
        if let Some((asked, stores)) = &*locked(&self.stores)
            && asked.elapsed() < STORES_KEPT
        {
            return Ok(stores.clone());
        }
        let Stores { stores } = self.query_stale(Question::Stores(())).await?;
        let stores = Arc::new(stores);
        *locked(&self.stores) = Some((Instant::now(), stores.clone()));
        Ok(stores)
    }
}

/// The right to make one file, part or upload, whose id it becomes. While it is open in the log, no store deletes bytes with that id.
///
/// If it is dropped while it `must_be_closed`, that is done in the background. Then a late entry with it cannot change what others have
/// written since, and the stores delete the bytes of the failed upload.
pub struct Ticket {
    pub id: u64,
    /// True from the moment when a store may keep bytes with this id, or an entry with it is sent, until the log has used it up. A
    /// request that fails earlier lets its ticket expire, so that refused requests do not fill the log.
    must_be_closed: bool,
    index: Arc<IndexClient>,
}

impl Ticket {
    /// From now on, dropping the unused ticket closes it in the log. Call this before a store may keep bytes with its id.
    pub fn close_unless_used(&mut self) {
        self.must_be_closed = true;
    }

    /// Appends the command that uses up this ticket. An entry whose outcome is unknown is sent again: the ticket makes sure that it
    /// runs once.
    pub async fn append<T: TryFrom<Reply>>(mut self, order: Order) -> IndexResult<T> {
        self.close_unless_used();
        let send = || self.index.put_entry(self.id, order.clone());
        let answer = until_known(DOUBT_DEADLINE, None, send).await;
        self.note_answer(&answer);
        expect_kind(answer?)
    }

    fn note_answer(&mut self, answer: &IndexResult) {
        self.must_be_closed = match answer {
            Err(IndexError::Refused(refusal)) => !refusal.uses_up_ticket(),
            other => other.is_err(),
        };
        // The kept tickets have probably ended, too: the clock of a machine stands still while it is suspended.
        if answer.as_ref().is_err_and(|it| it.is(Why::TicketEnded))
            && let Ok(mut kept) = self.index.tickets.try_lock()
        {
            *kept = None;
        }
    }

    /// Renews the ticket now and then, as long as somebody waits for this: beside a long upload.
    pub async fn renew(&self) -> Infallible {
        loop {
            tokio::time::sleep(RENEWAL).await;
            let renewal = Order::RenewTickets(Ids { ids: vec![self.id] });
            if let Err(error) = self.index.append(renewal).await {
                tracing::warn!("the ticket of an upload was not renewed: {error}");
            }
        }
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        if !self.must_be_closed {
            return;
        }
        let (index, id) = (self.index.clone(), self.id);
        // New tickets come from the log. So while it does not answer, these tasks cannot become many.
        wire::task::spawn(async move {
            let close = || index.put_entry(id, Order::CloseTicket(()));
            until_known(CLOSING_DEADLINE, Some(String::new()), close).await
        });
    }
}

/// Retries `send`, which appends a command to the Raft log, until it is known whether the command was executed, or until the time
/// `patience` has passed. The command must be safe to repeat. `doubt` says why an earlier attempt has an unknown outcome, if there
/// is one that may still be committed.
async fn until_known<F: Future<Output = IndexResult>>(
    patience: Duration,
    mut doubt: Option<String>,
    send: impl Fn() -> F,
) -> IndexResult {
    let begun = Instant::now();
    loop {
        let reason = match (send().await, doubt) {
            (Err(IndexError::Unknown(reason)), _) => reason,
            // `NoAnswer` means that this attempt surely changed nothing. But an earlier one may have, so the outcome is still unknown.
            (Err(IndexError::NoAnswer(_)), Some(reason)) => reason,
            // The log has forgotten the ticket, and with it the answer to the earlier attempt. Or this refusal has left the ticket open,
            // so the earlier attempt may still succeed.
            (Err(IndexError::Refused(it)), Some(reason))
                if it.why() == Why::TicketEnded || !it.uses_up_ticket() =>
            {
                return Err(IndexError::Unknown(reason));
            }
            (answer, _) => return answer,
        };
        if begun.elapsed() >= patience {
            return Err(IndexError::Unknown(reason));
        }
        doubt = Some(reason);
        tokio::time::sleep(DOUBT_PAUSE).await;
    }
}

fn decode(kind: ResultKind, data: &[u8]) -> IndexResult {
    match kind {
        ResultKind::Ok => Reply::open(data).map_err(IndexError::Refused),
        _ => Err(refused(&String::from_utf8_lossy(data))),
    }
}

/// An answer of the kind that a question or a command has.
///
/// # Errors
/// It is of another one. That would be a mistake in the index.
pub fn expect_kind<T: TryFrom<Reply>>(reply: Reply) -> IndexResult<T> {
    let sentence = "the index gave an answer of another kind: run the same version on all nodes";
    reply.try_into().map_err(|_| refused(sentence))
}

/// The error for a change that could not begin. Clients of S3 try again after it.
fn no_ticket() -> IndexError {
    let sentence = "the log takes no changes now. Nothing was changed: try again. raft-client status shows the nodes";
    IndexError::Refused(Refusal::new(Why::TicketEnded, sentence))
}

fn refused(sentence: &str) -> IndexError {
    IndexError::Refused(Refusal::new(Why::Other, sentence))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::assert_matches;
    use std::cell::RefCell;
    use std::future::ready;

    use super::*;

    /// What a caller hears whose attempts have these outcomes, the last one first.
    async fn heard(outcomes: Vec<Result<Reply, IndexError>>) -> (Result<Reply, IndexError>, usize) {
        let left = RefCell::new(outcomes);
        let answer = until_known(DOUBT_DEADLINE, None, || {
            ready(left.borrow_mut().pop().unwrap())
        })
        .await;
        (answer, left.into_inner().len())
    }

    fn unwritten() -> Result<Reply, IndexError> {
        let why = "an election".to_owned();
        Err(ClientError::NoLeader(why).into())
    }

    #[tokio::test]
    async fn kept_tickets_are_dropped_when_one_has_ended() {
        // Nothing is sent.
        let client = raft_client("127.0.0.1", Credentials::default()).unwrap();
        let index = Arc::new(IndexClient::new(client, None));
        *index.tickets.lock().await = Some((1..TICKETS, Instant::now()));
        for (why, are_kept) in [(Why::Other, true), (Why::TicketEnded, false)] {
            let mut ticket = index.ticket().await.unwrap();
            ticket.note_answer(&Err(IndexError::Refused(Refusal::new(why, ""))));
            ticket.must_be_closed = false;
            assert_eq!(index.tickets.lock().await.is_some(), are_kept);
        }
    }

    #[tokio::test]
    async fn an_entry_on_its_way_has_an_unknown_outcome_after_a_fail_over() {
        let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = silent.local_addr().unwrap().to_string();
        let index = IndexClient::new(raft_client(&address, Credentials::default()).unwrap(), None);
        let stop = async {
            let connection = silent.accept().await;
            index.fail_over(std::iter::empty());
            connection
        };
        let (answer, _) = tokio::join!(index.put_entry(1, Order::CloseTicket(())), stop);
        assert_matches!(answer, Err(IndexError::Unknown(why)) if why.contains("stopping"));
    }

    #[test]
    fn no_error_advises_a_flag_of_another_program() {
        for error in [ClientError::TimedOut, ClientError::Overloaded] {
            let error = IndexError::from(error("it is busy".to_owned()));
            // As the command line prints it, with all its causes.
            let text = format!("{:#}", anyhow::Error::from(error));
            assert!(text.contains("busy") && !text.contains("--"), "{text}");
        }
    }

    #[tokio::test]
    async fn an_unknown_outcome_does_not_say_that_nothing_was_written() {
        let doubt = Some("no answer came".to_owned());
        let answer = until_known(Duration::ZERO, doubt, || ready(unwritten())).await;
        assert_matches!(answer, Err(IndexError::Unknown(why)) if why == "no answer came");
    }

    #[tokio::test]
    async fn an_attempt_that_has_failed_says_nothing_of_an_earlier_one() {
        let unknown = || Err(IndexError::Unknown("no answer came".to_owned()));
        let (answer, left) = heard(vec![Ok(Reply::Made(7)), unwritten(), unknown()]).await;
        assert_eq!((answer.unwrap(), left), (Reply::Made(7), 0));
        let (answer, left) = heard(vec![Ok(Reply::Made(7)), unwritten()]).await;
        assert_matches!(answer, Err(IndexError::NoAnswer(_)));
        assert_eq!(left, 1, "nothing was written, so the caller decides");
        for why in [Why::TicketEnded, Why::TooFewHolders] {
            let refusal = Err(IndexError::Refused(Refusal::new(why, "")));
            let (answer, _) = heard(vec![refusal, unknown()]).await;
            assert_matches!(answer, Err(IndexError::Unknown(_)));
        }
    }
}

//! Executes the commands of the log.
//!
//! Each function first checks everything, and then writes: what is refused has changed nothing.

use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use state_machine_sdk::StorageError;

use crate::limits::{DIGEST_BYTES, KEY_ID_BYTES, RECORDS, TICKET_TIME, check_most};
use crate::model::{Answer, DONE, Holder, Ids, IndexResult, NotDone, Order, Reply};
use crate::records::{self, Transaction, numbered};

/// From this version on, a command is refused if its ETag, checksum or secret is over [`DIGEST_BYTES`].
const DIGESTS_LIMITED: u32 = 1005;
const _: () = assert!(DIGESTS_LIMITED <= crate::VERSION);

/// The bytes that a client gets.
pub fn encode_answer(result: IndexResult) -> Result<Bytes, StorageError> {
    let reply = match result {
        Ok(reply) => reply,
        Err(NotDone::Refused(refusal)) => Reply::Refused(refusal),
        Err(NotDone::Storage(error)) => return Err(error),
    };
    Ok(Answer { reply: Some(reply) }.encode_to_vec().into())
}

impl Transaction<'_> {
    /// Executes one command of the Raft log (`order`) on the file index, and returns the encoded answer.
    ///
    /// A *ticket* is an idempotency key that the index has issued, and that expires. The answer is stored under the ticket: if the
    /// same command comes again, it gets the stored answer and changes nothing. Ticket 0 means none, for commands that may run twice.
    pub fn execute(&mut self, ticket: u64, order: Order) -> Result<Bytes, StorageError> {
        if ticket == 0 && needs_ticket(&order) {
            let sentence = "this command needs a ticket, and nothing was changed";
            return encode_answer(refuse!(TicketEnded, "{sentence}"));
        }
        if ticket == 0 {
            return encode_answer(self.perform(0, order));
        }
        let answer_key = numbered(records::USED, ticket);
        // Production always makes these two checks. One test leaves them out, to show that a command would then run twice.
        if !test_removes_rule!(TicketsOnce) {
            if let Some(earlier_answer) = self.state.get(&answer_key)? {
                return Ok(earlier_answer);
            }
            // The ticket has expired, or was never issued.
            if !records::is_open(self.state, &self.index, ticket)? {
                let sentence = "the ticket has ended, and nothing was changed now: ask what is there, and begin again";
                return encode_answer(refuse!(TicketEnded, "{sentence}"));
            }
        }
        let result = self.perform(ticket, order);
        if matches!(&result, Err(NotDone::Refused(it)) if !it.uses_up_ticket()) {
            return encode_answer(result);
        }
        let answer = encode_answer(result)?;
        self.state.put(&answer_key, &answer)?;
        // The stored answer expires with the ticket. Extend a ticket that has under half of its time left, so that retries find it.
        self.renew_if_ending(ticket, TICKET_TIME / 2);
        Ok(answer)
    }

    /// Keeps a ticket, and the answer to its command, for another [`TICKET_TIME`] if it would end within `within`.
    fn renew_if_ending(&mut self, ticket: u64, within: Duration) {
        let key = records::tickets(ticket);
        let end = self.state.timer(&key);
        if end.is_some_and(|end| end <= self.now + within) {
            self.expire_in(&key, TICKET_TIME);
        }
    }

    /// Dispatches one command of the Raft log (`order`) to the function that applies it to the file index.
    ///
    /// `ticket` is the command's idempotency key. It is unique, so it is also the id of what the command creates: a file, a part, a
    /// multipart upload or a bucket. But a file that is made of a multipart upload keeps the id of that upload. A *store* is the
    /// folder of file bytes on one node. `check_most` refuses a number above a limit.
    fn perform(&mut self, ticket: u64, order: Order) -> IndexResult {
        if self.version >= DIGESTS_LIMITED {
            check_digests(&order)?;
        }
        match order {
            Order::StoreStarted(started) => self.store_started(started),
            Order::Report(report) => self.report(report),
            // An operator drains a store, takes that back, or removes the store.
            Order::StoreGoes(goes) => self.store_goes(goes),
            // Issues a batch of new tickets.
            Order::OpenTickets(requester) => self.open_tickets(requester),
            Order::RenewTickets(Ids { ids }) => {
                check_most("tickets to renew", ids.len() as u64, RECORDS as u64)?;
                for renewed in ids {
                    self.renew_if_ending(renewed, TICKET_TIME);
                }
                Ok(DONE)
            }
            // Cancels a command with an unknown outcome: `execute` marks the ticket as used, so that a late command does nothing.
            Order::CloseTicket(()) => Ok(DONE),
            Order::PutFile(put) => self.put_file(ticket, put),
            Order::ReplaceHeaders(new) => self.replace_headers(new),
            Order::Delete(delete) => self.delete(delete),
            Order::MakeBucket(name) => self.make_bucket(ticket, &name),
            Order::RemoveBucket(bucket) => self.remove_bucket(&bucket),
            Order::BeginUpload(begin) => self.begin_upload(ticket, begin),
            Order::PutPart(put) => self.put_part(ticket, put),
            Order::Complete(complete) => self.complete(&complete),
            Order::Abort(upload) => self.abort(&upload),
            // The access keys with which S3 clients sign their requests.
            Order::MakeKey(key) => {
                check_most("bytes of a key's id", key.id.len() as u64, KEY_ID_BYTES)?;
                self.put(&records::named(records::KEY, &key.id), &key)?;
                Ok(DONE)
            }
            Order::RevokeKey(id) => {
                check_most("bytes of a key's id", id.len() as u64, KEY_ID_BYTES)?;
                self.state.delete(&records::named(records::KEY, &id))?;
                Ok(DONE)
            }
        }
    }

    /// Tickets are for a store that has started in this cluster: so the ids have leapt ahead before the first one after a restore.
    fn open_tickets(&mut self, by: Holder) -> IndexResult {
        self.check_start(by)?;
        let first = self.take_ids();
        self.expire_in(&records::tickets(first), TICKET_TIME);
        Ok(Reply::Tickets(first))
    }
}

fn check_digests(order: &Order) -> IndexResult<()> {
    let bytes = match order {
        Order::StoreStarted(it) => it.cluster.len() + it.secret.len(),
        Order::PutFile(it) => it.file.etag.len(),
        Order::BeginUpload(it) => it.file.etag.len(),
        Order::PutPart(it) => it.part.etag.len() + it.part.checksum.len(),
        Order::Complete(it) => it.etag.len(),
        _ => 0,
    };
    check_most(
        "bytes of ETag, checksum or secret",
        bytes as u64,
        DIGEST_BYTES,
    )
}

/// Whether an order would do harm if its entry came a second time, long after the first.
fn needs_ticket(order: &Order) -> bool {
    matches!(
        order,
        Order::CloseTicket(())
            | Order::PutFile(_)
            | Order::ReplaceHeaders(_)
            | Order::MakeBucket(_)
            | Order::BeginUpload(_)
            | Order::PutPart(_)
            | Order::Complete(_)
            | Order::MakeKey(_)
    )
}

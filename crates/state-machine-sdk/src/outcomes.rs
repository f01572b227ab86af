//! Stores outcomes as records. The outcomes of consecutive indices share a record under the last of those indices,
//! because a record for each outcome would cost as much as the command itself.

use bytes::{Buf, BufMut as _, Bytes};

use crate::limits::OUTCOMES_RECORD_BYTES;
use crate::{Outcome, Snapshot, StorageError, Transaction};

/// In a record, the term, kind and length come before the bytes of each outcome.
const PREFIX_BYTES: usize = 8 + 1 + 4;

/// Collects the outcomes of one transaction, whose indices are consecutive.
#[derive(Default)]
pub(crate) struct OutcomeWriter {
    last: u64,
    bytes: Vec<u8>,
}

impl OutcomeWriter {
    /// Adds the outcome of the log entry `index` to a buffer. Outcomes are stored so that an entry which is sent again gets the same
    /// answer, and the outcomes of consecutive entries share one record. If the buffer would exceed [`OUTCOMES_RECORD_BYTES`], it is
    /// first written to `transaction` as a record, and emptied.
    pub fn push(
        &mut self,
        (index, term): (u64, u64),
        outcome: &Outcome,
        transaction: &mut dyn Transaction,
    ) -> Result<(), StorageError> {
        let data = outcome.data();
        let length = u32::try_from(data.len()).map_err(StorageError::new)?;
        // `PREFIX_BYTES` is the size of term, kind and length.
        let new_length = self.bytes.len().saturating_add(PREFIX_BYTES + data.len());
        if new_length > OUTCOMES_RECORD_BYTES {
            self.store(transaction)?;
        }
        let kind = match outcome {
            Outcome::Ok(_) => 1,
            Outcome::Rejected(_) => 2,
            Outcome::NotFound(_) => 3,
        };
        self.bytes.put_u64(term);
        self.bytes.put_u8(kind);
        self.bytes.put_u32(length);
        self.bytes.put_slice(data);
        // The last index in a record becomes its key.
        self.last = index;
        Ok(())
    }

    /// Stores the collected outcomes, if there are any.
    pub fn store(&mut self, transaction: &mut dyn Transaction) -> Result<(), StorageError> {
        if !self.bytes.is_empty() {
            transaction.put_record(self.last, &self.bytes)?;
            self.bytes.clear();
        }
        Ok(())
    }
}

/// Looks up outcomes in one snapshot, in ascending order, and reads each record once.
pub(crate) struct Recall<'a> {
    snapshot: &'a dyn Snapshot,
    held: Option<Record>,
}

impl<'a> Recall<'a> {
    pub fn new(snapshot: &'a dyn Snapshot) -> Self {
        Self {
            snapshot,
            held: None,
        }
    }

    /// The outcome and term of the entry at `index`, if kept. Each call must name a larger index than the one before,
    /// and never 0, which is the key of the header.
    pub fn outcome(&mut self, index: u64) -> Result<Option<(u64, Outcome)>, StorageError> {
        // The record in memory is the first one at or after an earlier index. So if it reaches `index`, it is the
        // right one.
        if self.held.as_ref().is_none_or(|held| held.last < index) {
            self.held = match self.snapshot.record_from(index)? {
                Some((last, bytes)) => Some(Record::decode(last, bytes)?),
                None => None,
            };
        }
        Ok(self.held.as_ref().and_then(|held| held.outcome(index)))
    }
}

/// The outcomes of the indices up to `last`, with the terms of their entries.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Record {
    last: u64,
    outcomes: Vec<(u64, Outcome)>,
}

impl Record {
    /// Reads a record that [`OutcomeWriter`] stored under the key `last`.
    ///
    /// # Errors
    /// When the record is damaged.
    pub fn decode(last: u64, bytes: Vec<u8>) -> Result<Self, StorageError> {
        let damaged = || StorageError::new(format!("the outcomes up to entry {last} are damaged"));
        let mut bytes = Bytes::from(bytes);
        let mut outcomes = Vec::new();
        // A record without outcomes, or with more outcomes than indices, is damaged.
        while outcomes.is_empty() || !bytes.is_empty() {
            outcomes.push(next_outcome(&mut bytes).ok_or_else(damaged)?);
        }
        if outcomes.len() as u64 > last {
            return Err(damaged());
        }
        Ok(Self { last, outcomes })
    }

    fn outcome(&self, index: u64) -> Option<(u64, Outcome)> {
        // The key is the last index, so count from the end.
        let back = usize::try_from(self.last.checked_sub(index)?).ok()?;
        let position = self.outcomes.len().checked_sub(back.checked_add(1)?)?;
        self.outcomes.get(position).cloned()
    }
}

/// Decodes the stored outcome of one log entry from the front of `bytes`, and advances `bytes` past it. The encoding is: the entry's
/// term, the kind of outcome, the length, and the data. Returns the term and the outcome, or `None` if the bytes are damaged.
fn next_outcome(bytes: &mut Bytes) -> Option<(u64, Outcome)> {
    let term = bytes.try_get_u64().ok()?;
    let kind = bytes.try_get_u8().ok()?;
    let length = usize::try_from(bytes.try_get_u32().ok()?).ok()?;
    if length > bytes.len() {
        return None;
    }
    let data = bytes.split_to(length);
    let message = |data: Bytes| String::from_utf8(data.into()).ok();
    let outcome = match kind {
        1 => Outcome::Ok(data),
        2 => Outcome::Rejected(message(data)?),
        3 => Outcome::NotFound(message(data)?),
        _ => return None,
    };
    Some((term, outcome))
}

//! A transaction collects the changes of one batch in a frame. The program sees them on top of the state before the batch.

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::ops::{Bound, Range};
use std::time::Duration;

use bytes::Bytes;

use super::frame::{self, CHANGE_BYTES, Frame};
use super::part::Location;
use super::state::{StoredState, TIMER, VALUE, file_key, keys_in, record_key};
use crate::stored::timers::Timers;
use crate::stored::tree::Tree;
use crate::stored::{Changes, Keys, Program, check_lengths, stored_time};
use crate::{Entry, Event, Outcome, StorageError, Transaction};

/// So many bytes of replaced changes may always stay in a frame: to drop them would cost more than it saves.
const REPLACED_BYTES_KEPT: usize = 4 << 20;

/// An open transaction. Only one is open at a time, so the state before it is that of the store.
pub(super) struct OpenTransaction<'s> {
    program: &'s dyn Program,
    before: StoredState,
    frame: Frame,
    /// Where the new values are in the frame, by their keys; `None` stands for a removed one.
    changed: BTreeMap<Box<[u8]>, Option<Range<usize>>>,
    /// How many bytes of the frame are changes that a later change of the same key has replaced.
    replaced_bytes: usize,
    timers: Timers,
    /// All keys with the changes. Their locations mean nothing. It is made when the program first looks for the next key, since most
    /// commands do not.
    keys: OnceCell<Tree<Location>>,
    /// The events since the last call of `take_events`.
    events: Vec<Event>,
}

impl<'s> OpenTransaction<'s> {
    pub fn after(before: StoredState, frame: Frame, program: &'s dyn Program) -> Self {
        Self {
            program,
            timers: before.timers.clone(),
            before,
            frame,
            changed: BTreeMap::new(),
            replaced_bytes: 0,
            keys: OnceCell::new(),
            events: Vec::new(),
        }
    }

    fn change(&mut self, key: Box<[u8]>, value: Option<&[u8]>) {
        let range = self.frame.push(&key, value);
        if let Some(keys) = self.keys.get_mut() {
            keys.set(&key, value.map(|_| Location::default()));
        }
        let beside_value = CHANGE_BYTES as usize + key.len();
        if let Some(earlier) = self.changed.insert(key, value.map(|_| range)) {
            self.replaced_bytes += beside_value + earlier.map_or(0, |range| range.len());
            if self.replaced_bytes > REPLACED_BYTES_KEPT.max(self.frame.len() / 2) {
                self.drop_replaced_changes();
            }
        }
    }

    /// Makes the frame anew, with only the last change of each key. A batch may write one large value a thousand times.
    fn drop_replaced_changes(&mut self) {
        let old = std::mem::replace(&mut self.frame, Frame::new());
        for (key, range) in &mut self.changed {
            let value = range.take().map(|range| old.value(range));
            let moved = self.frame.push(key, value);
            *range = value.map(|_| moved);
        }
        self.replaced_bytes = 0;
    }

    /// The changes, and the buffer in which they were collected. The state before them is given back, because a commit has to copy
    /// what others hold.
    pub fn finish(mut self) -> Result<(Option<Bytes>, Vec<u8>), StorageError> {
        if self.frame.len() > frame::MAX_BYTES {
            self.drop_replaced_changes();
        }
        let changes = self.frame.seal()?;
        Ok((changes, self.frame.into_buffer()))
    }
}

impl Keys for OpenTransaction<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        let key = file_key(VALUE, key);
        match self.changed.get(&key) {
            Some(Some(range)) => Ok(Some(self.frame.value(range.clone()).to_vec().into())),
            Some(None) => Ok(None),
            None => self.before.value(&key),
        }
    }

    fn next(&self, from: Bound<&[u8]>) -> Option<&[u8]> {
        let keys = self.keys.get_or_init(|| {
            let mut keys = self.before.entries.clone();
            for (key, range) in &self.changed {
                keys.set(key, range.as_ref().map(|_| Location::default()));
            }
            keys
        });
        keys_in(keys, from).next().map(|(key, _)| key)
    }

    fn timer(&self, key: &[u8]) -> Option<Duration> {
        self.timers.of(key).map(Duration::from_millis)
    }

    fn first_timer(&self) -> Option<(Duration, &[u8])> {
        self.timers.first()
    }

    fn timer_count(&self) -> usize {
        self.timers.count
    }

    fn timer_bytes(&self) -> usize {
        self.timers.bytes
    }
}

impl Changes for OpenTransaction<'_> {
    fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), StorageError> {
        check_lengths(key, value);
        self.change(file_key(VALUE, key), Some(value));
        Ok(())
    }

    fn delete(&mut self, key: &[u8]) -> Result<bool, StorageError> {
        self.set_timer(key, None);
        let key = file_key(VALUE, key);
        let found = match self.changed.get(&key) {
            Some(range) => range.is_some(),
            None => self.before.has(&key),
        };
        if found {
            self.change(key, None);
        }
        Ok(found)
    }

    fn set_timer(&mut self, key: &[u8], at: Option<Duration>) {
        let at = at.map(stored_time);
        if at == self.timers.of(key) {
            return;
        }
        check_lengths(key, b"");
        self.timers.set(key, at);
        let at = at.map(u64::to_be_bytes);
        self.change(file_key(TIMER, key), at.as_ref().map(|at| &at[..]));
    }

    fn emit(&mut self, event: Event) {
        self.events.push(event);
    }
}

impl Transaction for OpenTransaction<'_> {
    fn execute(&mut self, entry: &Entry, command: &[u8]) -> Result<Outcome, StorageError> {
        let program = self.program;
        let outcome = program.execute(self, entry, command)?;
        // Do not wait for the end of the batch: its other commands could fill the memory.
        self.frame.check_length(self.replaced_bytes)?;
        Ok(outcome)
    }

    fn timer(&self) -> Option<Duration> {
        Some(self.timers.first()?.0)
    }

    fn wake(&mut self, entry: &Entry) -> Result<(), StorageError> {
        let program = self.program;
        program.wake(self, entry)?;
        self.frame.check_length(self.replaced_bytes)
    }

    fn take_events(&mut self) -> Vec<Event> {
        std::mem::take(&mut self.events)
    }

    fn put_record(&mut self, key: u64, value: &[u8]) -> Result<(), StorageError> {
        self.change(record_key(key), Some(value));
        Ok(())
    }

    fn remove_records(&mut self, first: u64, last: u64) -> Result<(), StorageError> {
        // The range of a map panics if it ends before it begins.
        if first <= last {
            let before = self.before.records(first..=last);
            let mut keys = before.map(|(key, _)| key.into()).collect::<Vec<_>>();
            let new = self.changed.range(record_key(first)..=record_key(last));
            keys.extend(new.map(|(key, _)| key.clone()));
            for key in keys {
                self.change(key, None);
            }
        }
        Ok(())
    }
}

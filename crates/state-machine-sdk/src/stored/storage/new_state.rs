//! A whole state in new files, which takes the place of the present one in one step.

use std::mem::replace;
use std::sync::Arc;

use super::check_room;
use super::files::Files;
use super::frame::Frame;
use super::part::{PIECE_BYTES, Part};
use super::state::{StoredState, TIMER, VALUE, file_key, record_key};
use crate::StorageError;
use crate::stored::Item;

/// The new state. Until it takes the place of the present one, a crash leaves only files that the next start removes.
pub(super) struct NewState<'f> {
    files: &'f mut Files,
    pub state: StoredState,
    frame: Frame,
}

impl<'f> NewState<'f> {
    /// Begins with no keys. No other state may have a part with the number `first_part` or a higher one.
    pub fn begin(files: &'f mut Files, first_part: u32, part_bytes: u64) -> Self {
        let part = Part::new(files.disk.clone(), first_part);
        Self {
            files,
            state: StoredState::new(vec![Arc::new(part)], part_bytes),
            frame: Frame::new(),
        }
    }

    /// Adds something.
    ///
    /// # Errors
    /// When the files cannot be written, or the disk is full.
    pub fn put(&mut self, item: Item<'_>) -> Result<(), StorageError> {
        match item {
            Item::Value(key, value) => self.frame.push(&file_key(VALUE, key), Some(value)),
            Item::Timer(key, ms) => self
                .frame
                .push(&file_key(TIMER, key), Some(&ms.to_be_bytes())),
            Item::Record(key, record) => self.frame.push(&record_key(key), Some(record)),
        };
        if self.frame.len() < PIECE_BYTES {
            return Ok(());
        }
        self.write()
    }

    /// Writes what was added.
    ///
    /// # Errors
    /// As [`NewState::put`].
    pub fn write(&mut self) -> Result<(), StorageError> {
        if let Some(frame) = replace(&mut self.frame, Frame::new()).seal()? {
            check_room(&*self.files.disk, frame.len() as u64).map_err(StorageError::new)?;
            self.state.commit(frame)?;
        }
        self.files.write(&self.state.parts)?;
        Ok(())
    }

    /// Puts the complete state in the place of the present one.
    ///
    /// # Errors
    /// As [`NewState::put`].
    pub fn install(mut self) -> Result<StoredState, StorageError> {
        self.write()?;
        self.files.save(&self.state.parts)?;
        Ok(self.state.clone())
    }
}

impl Drop for NewState<'_> {
    /// Gives the disk its room back, if the files were not needed.
    fn drop(&mut self) {
        // The present state may have a file that is not in the list yet, because a sync has found the disk full. That one must stay.
        // What cannot be removed now is removed by the next start.
        let _ = self.files.remove_others(self.state.parts[0].number);
    }
}

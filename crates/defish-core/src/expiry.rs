//! What happens by itself when the timer of a record is due.

use std::collections::BTreeSet;
use std::time::Duration;

use state_machine_sdk::StorageError;

use crate::limits::{READING_TIME, RECORDS, TICKETS};
use crate::model::{Manifest, Upload, UploadPart};
use crate::records::{self, Transaction, numbered};

impl Transaction<'_> {
    /// Ends what is due: tickets, uploads, and the parts of deleted files: about a thousand records, and the rest at the next entry.
    pub fn expire_due(&mut self) -> Result<(), StorageError> {
        let mut left = if test_removes_rule!(LittleAtOnce) {
            usize::MAX
        } else {
            RECORDS
        };
        while left > 0
            && let Some((due, key)) = self.state.first_timer()
            && due <= self.now
        {
            let key = key.to_vec();
            left = left.saturating_sub(self.expire(&key, left)?.max(1));
        }
        Ok(())
    }

    /// Deletes the record of the file index at `key`, whose expiry timer is due, with the records that depend on it. Returns how many
    /// records it has handled, so that the caller can limit the work of one log entry.
    ///
    /// Of a list of parts, at most `most` are handled: the timer stays due, and a later call does the rest. The first byte of a key is
    /// the kind of the record, and the last eight are its id.
    fn expire(&mut self, key: &[u8], most: usize) -> Result<usize, StorageError> {
        let id = records::number(key);
        match key[0] {
            // The list of the parts of a deleted file.
            records::MANIFEST => return self.expire_parts_of_file(id, most),
            // The list of the parts of a multipart upload that has ended.
            records::UPLOAD_PART => return self.expire_parts_of_upload(id, most),
            // A batch of `TICKETS` idempotency keys that begins at `id`. The answers that were stored for retries are deleted with it.
            records::TICKETS_OPEN => {
                for ticket in id..id + TICKETS {
                    self.state.delete(&numbered(records::USED, ticket))?;
                }
                self.state.delete(key)?;
                return Ok(TICKETS as usize);
            }
            // The uploads of a removed bucket: one ends in each call. After the last one, this timer ends.
            records::UPLOAD if key == numbered(records::UPLOAD, id) => {
                let first = records::under(self.state, key, key)
                    .next()
                    .map(<[u8]>::to_vec);
                if let Some(upload) = first {
                    return self.expire(&upload, most);
                }
            }
            records::UPLOAD => {
                let upload: Option<Upload> = records::get(self.state, key)?;
                // The multipart upload was never completed, so the list of its parts expires too.
                if upload.is_some_and(|upload| upload.done.is_none()) {
                    self.retire_upload_parts(id);
                }
            }
            // No other record depends on this one.
            _ => {}
        }
        self.state.delete(key)?;
        Ok(1)
    }

    /// Lets a part expire after this time. From now on its copies are not counted, and nobody repairs them.
    pub fn retire_part(&mut self, id: u64, after: Duration) -> Result<(), StorageError> {
        if let Some(part) = self.live_part(id)? {
            self.count_copies(&part, -1);
            self.expire_in(&numbered(records::PART, id), after);
        }
        Ok(())
    }

    /// Lets the list of the parts of an upload expire now.
    pub fn retire_upload_parts(&mut self, upload: u64) {
        self.expire_in(&numbered(records::UPLOAD_PART, upload), Duration::ZERO);
    }

    /// Cleans up after a multipart upload that was completed, aborted or abandoned: deletes up to `most` rows from the list of its
    /// uploaded parts, and returns how many. If the upload became a file, the *manifest* lists the parts of that file. Those parts
    /// stay, and the other parts expire.
    fn expire_parts_of_upload(&mut self, upload: u64, most: usize) -> Result<usize, StorageError> {
        let list_prefix = numbered(records::UPLOAD_PART, upload);
        let manifest = numbered(records::MANIFEST, upload);
        // An upload that never became a file has no manifest, so all its parts expire.
        let manifest: Manifest = records::get(self.state, &manifest)?.unwrap_or_default();
        let parts_in_file: BTreeSet<u64> = manifest.ids.into_iter().collect();
        // The keys with the prefix `list_prefix`, from part number 0 on. They are copied, because the loop changes the state.
        let rows = records::under(self.state, &list_prefix, &records::upload_part(upload, 0));
        let rows: Vec<Vec<u8>> = rows.take(most).map(<[u8]>::to_vec).collect();
        for row in &rows {
            let part: UploadPart = records::get(self.state, row)?.unwrap_or_default();
            if !parts_in_file.contains(&part.id) {
                // No file has this part, so no download needs it: it expires without delay.
                self.retire_part(part.id, Duration::ZERO)?;
            }
            self.state.delete(row)?;
        }
        if rows.len() < most {
            // The list is empty, so cancel its timer. While rows are left, the timer stays due and this function is called again.
            self.state.set_timer(&list_prefix, None);
        }
        Ok(rows.len())
    }

    /// A file of many parts was deleted: takes up to `most` parts off the end of its manifest, and returns how many. They expire when
    /// running downloads have had their time. The manifest stays, with its timer, until it is empty.
    fn expire_parts_of_file(&mut self, file: u64, most: usize) -> Result<usize, StorageError> {
        let key = numbered(records::MANIFEST, file);
        let mut manifest: Manifest = records::get(self.state, &key)?.unwrap_or_default();
        let left = manifest.ids.len().saturating_sub(most);
        let taken = manifest.ids.split_off(left);
        for part in &taken {
            self.retire_part(*part, READING_TIME)?;
        }
        match left {
            0 => drop(self.state.delete(&key)?),
            _ => self.put(&key, &manifest)?,
        }
        Ok(taken.len())
    }
}

//! Commands about buckets, files and uploads.

use std::time::Duration;

use crate::limits::{
    BLOCK_BYTES, BUCKETS, COMPLETE_TIME, FILE_BYTES, INLINE_BYTES, LEAST_PART_BYTES, PART_BYTES,
    PARTS, READING_TIME, RECORDS, UPLOAD_TIME, check_bucket_name, check_headers, check_most,
    check_name_and_headers,
};
use crate::model::{
    BeginUpload, Bucket, Complete, Condition, DONE, Delete, Deleted, File, Holder, IndexResult,
    Manifest, Named, Part, Path, PutFile, PutPart, ReplaceHeaders, Reply, Upload, UploadOf,
    UploadPart,
};
use crate::records::{self, BUCKET, FILE, Transaction, numbered};

/// From this version on, a command is refused if its [`Path::signer`] was revoked. Earlier programs do not know that field.
const SIGNERS_CHECKED: u32 = 1001;
const _: () = assert!(SIGNERS_CHECKED <= crate::VERSION);

/// From this version on, the index records [`File::continues`], and heeds [`Condition::date`] and the date of a deletion.
const RACES_NOTICED: u32 = 1003;
const _: () = assert!(RACES_NOTICED <= crate::VERSION);

/// From this version on, the open uploads of a bucket end when it is removed. Before, they ended after [`UPLOAD_TIME`].
const UPLOADS_END_WITH_BUCKET: u32 = 1010;
const _: () = assert!(UPLOADS_END_WITH_BUCKET <= crate::VERSION);

impl Transaction<'_> {
    pub fn make_bucket(&mut self, ticket: u64, name: &str) -> IndexResult {
        check_bucket_name(name)?;
        let key = records::named(BUCKET, name);
        if self.state.get(&key)?.is_some() {
            return refuse!(BucketExists, "there is a bucket {name} already");
        }
        let buckets = records::under(self.state, &[BUCKET], &[BUCKET]).count();
        check_most("buckets", buckets as u64 + 1, BUCKETS as u64)?;
        let (created, date) = (ticket, self.date);
        self.put(&key, &Bucket { created, date })?;
        Ok(Reply::Made(created))
    }

    /// Removes a bucket without files. Its uploads end, because nobody could list or abort them any more.
    pub fn remove_bucket(&mut self, path: &Path) -> IndexResult {
        self.check_path(path)?;
        let (name, files) = (&path.bucket, numbered(FILE, path.created));
        if records::under(self.state, &files, &files).next().is_some() {
            return refuse!(BucketNotEmpty, "there are files in the bucket {name}");
        }
        self.state.delete(&records::named(BUCKET, name))?;
        if self.version >= UPLOADS_END_WITH_BUCKET {
            self.expire_in(&numbered(records::UPLOAD, path.created), Duration::ZERO);
        }
        Ok(DONE)
    }

    /// Checks that the client's key still exists, and that the bucket is still the one that its request has found.
    fn check_path(&self, path: &Path) -> IndexResult<()> {
        if self.version >= SIGNERS_CHECKED {
            records::check_signer(self.state, path)?;
        }
        let name = &path.bucket;
        let created = records::get_bucket(self.state, name)?.created;
        if created == path.created || test_removes_rule!(BucketsByCreation) {
            return Ok(());
        }
        refuse!(
            Outdated,
            "the bucket {name} was removed and made anew meanwhile, and nothing was changed: try again"
        )
    }

    /// Applies an S3 PUT to the file index: if its If-Match and If-None-Match conditions hold, the new file replaces the one at its
    /// path.
    ///
    /// A small file has its bytes in the log entry (`inline`). The bytes of any other file are already on the disks of the nodes
    /// `put.holders`, as one *part*. `ticket`, the unique idempotency key of the command, becomes the id of the file and of the part.
    pub fn put_file(&mut self, ticket: u64, mut put: PutFile) -> IndexResult {
        self.check_new_file(&put.path, &put.file)?;
        let (key, replaced) = self.find_under_condition(&put.path, &put.condition)?;
        let size = put.file.size;
        match put.file.inline.as_ref().map(|bytes| bytes.len()) {
            None => {
                let mut part = Part::default();
                (part.size, part.checksums) = (size, put.checksums);
                self.record_part(ticket, part, &put.holders)?;
            }
            // Inline bytes are stored with the file's record, so only their length is checked.
            Some(bytes) if bytes <= INLINE_BYTES && bytes as u64 == size => {}
            Some(bytes) => refuse!(
                TooLarge,
                "{bytes} bytes are in the entry of a file of {size}; at most {INLINE_BYTES} may be"
            )?,
        }
        // `parts` is 0 unless the file came by a multipart upload.
        (put.file.id, put.file.date, put.file.parts) = (ticket, self.date, 0);
        self.replace_file(&key, replaced, &put.condition, &mut put.file)?;
        // The answer has the id, the ETag and the date of the new file.
        Ok(Reply::Named(named(&put.file)))
    }

    /// Gives a file new headers, and keeps its bytes. `new.id` is the file that the client's request has found: if
    /// somebody has written another one since, that stays as it is.
    pub fn replace_headers(&mut self, new: ReplaceHeaders) -> IndexResult {
        self.check_path(&new.path)?;
        let (key, file) = self.find_under_condition(&new.path, &new.condition)?;
        let Some(mut file) = file.filter(|file| file.id == new.id) else {
            let sentence = "another file is there now, and nothing was changed";
            return refuse!(Precondition, "{sentence}");
        };
        (file.headers, file.date) = (new.headers, self.date);
        check_headers(&file)?;
        self.put(&key, &file)?;
        Ok(Reply::Named(named(&file)))
    }

    /// Applies an S3 DELETE of one or more files to the file index. The sender has looked up the id of each file before, and a file is
    /// removed only if it still has that id: a delayed DELETE must not remove a newer file of the same name.
    pub fn delete(&mut self, delete: Delete) -> IndexResult {
        self.check_path(&delete.bucket)?;
        check_most("files to delete", delete.files.len() as u64, RECORDS as u64)?;
        let mut answer = Deleted::default();
        for (position, deletion) in (0..).zip(delete.files) {
            // `created` is the id of the bucket.
            let key = records::in_bucket(FILE, delete.bucket.created, &deletion.key);
            // The switch is false in production. A test sets it, to delete by name alone.
            let is_same_file =
                |file: &File| file.id == deletion.id || test_removes_rule!(DeleteById);
            match records::get::<File>(self.state, &key)? {
                Some(file) if is_same_file(&file) && self.has_date(&file, deletion.date) => {
                    self.state.delete(&key)?;
                    // Its bytes stay on the disks for a while, for running downloads.
                    self.retire_file(&file)?;
                }
                other => {
                    answer.not_removed.push(position);
                    if other.is_some_and(|it| it.continues != 0 && it.continues == deletion.origin)
                    {
                        answer.conflicts.push(position);
                    }
                }
            }
        }
        Ok(Reply::Deleted(answer))
    }

    pub fn begin_upload(&mut self, ticket: u64, begin: BeginUpload) -> IndexResult {
        let (path, mut file) = (begin.path, begin.file);
        self.check_new_file(&path, &file)?;
        (file.id, file.date) = (ticket, self.date);
        let upload = ticket;
        let (key, named) = (records::upload(&UploadOf { path, upload }), named(&file));
        self.put(&key, &Upload { file, done: None })?;
        self.expire_in(&key, UPLOAD_TIME);
        Ok(Reply::Named(named))
    }

    /// Applies an S3 UploadPart to the file index: adds a part to a multipart upload. The bytes are already on the disks of the nodes
    /// `put.holders`. `ticket`, the unique idempotency key of the command, becomes the id of the part.
    ///
    /// Two records are written: one says where the bytes are, for reads and repairs; the other lists the part in its upload.
    pub fn put_part(&mut self, ticket: u64, put: PutPart) -> IndexResult {
        let (target, mut part) = (put.of, put.part);
        self.check_upload_is_open(&target)?;
        if !(1..=PARTS).contains(&part.number) {
            return refuse!(InvalidPart, "parts have numbers from 1 to {PARTS}");
        }
        let part_record = Part {
            size: part.size,
            checksums: put.checksums,
            upload: target.upload,
            checksum: part.checksum.clone(),
            ..Part::default()
        };
        self.record_part(ticket, part_record, &put.holders)?;
        let key_in_upload = records::upload_part(target.upload, part.number);
        // An earlier part with the same number is replaced. No file has it, so it expires without delay.
        if let Some(replaced) = records::get::<UploadPart>(self.state, &key_in_upload)? {
            self.retire_part(replaced.id, Duration::ZERO)?;
        }
        (part.id, part.date) = (ticket, self.date);
        self.put(&key_in_upload, &part)?;
        // An idle upload expires. Each new part restarts that timer.
        self.expire_in(&records::upload(&target), UPLOAD_TIME);
        let UploadPart { id, etag, date, .. } = part;
        Ok(Reply::Named(Named { id, etag, date }))
    }

    /// Applies an S3 CompleteMultipartUpload to the file index: makes a file of the parts that the client lists, if its If-Match and
    /// If-None-Match conditions hold. The answer (id, ETag and date of the file) stays in the upload's record for [`COMPLETE_TIME`],
    /// so that a client that retries gets the same answer.
    pub fn complete(&mut self, complete: &Complete) -> IndexResult {
        let target = &complete.of;
        let mut upload = self.get_upload(target)?;
        if let Some(earlier_answer) = upload.done {
            return Ok(Reply::Named(earlier_answer));
        }
        // The manifest is the checked list of the ids and sizes of the file's parts.
        let manifest = self.manifest(target.upload, &complete.parts)?;
        let size = manifest.sizes.iter().sum();
        check_most("bytes of the file", size, FILE_BYTES)?;
        let (file_key, replaced) = self.find_under_condition(&target.path, &complete.condition)?;
        // The id and the first headers of the file were set when the upload began.
        let mut file = File {
            size,
            etag: complete.etag.clone(),
            date: self.date,
            parts: complete.parts.len() as u32,
            inline: None,
            ..upload.file.clone()
        };
        file.headers.extend(complete.headers.clone());
        check_headers(&file)?;

        self.put(&numbered(records::MANIFEST, target.upload), &manifest)?;
        self.replace_file(&file_key, replaced, &complete.condition, &mut file)?;
        upload.done = Some(named(&file));
        let upload_key = records::upload(target);
        self.put(&upload_key, &upload)?;
        self.expire_in(&upload_key, COMPLETE_TIME);
        // Starts the cleanup of the uploaded parts: those in the manifest stay, and the others are deleted.
        self.retire_upload_parts(target.upload);
        Ok(Reply::Named(named(&file)))
    }

    pub fn abort(&mut self, of: &UploadOf) -> IndexResult {
        self.check_upload_is_open(of)?;
        self.state.delete(&records::upload(of))?;
        self.retire_upload_parts(of.upload);
        Ok(DONE)
    }

    fn check_new_file(&self, path: &Path, file: &File) -> IndexResult<()> {
        self.check_path(path)?;
        check_name_and_headers(&path.key, file)
    }

    fn get_upload(&self, of: &UploadOf) -> IndexResult<Upload> {
        self.check_path(&of.path)?;
        match records::get(self.state, &records::upload(of))? {
            Some(upload) => Ok(upload),
            None => refuse!(NoSuchUpload, "there is no such upload, or it has ended"),
        }
    }

    fn check_upload_is_open(&self, of: &UploadOf) -> IndexResult<()> {
        match self.get_upload(of)?.done {
            Some(_) => refuse!(NoSuchUpload, "the upload is complete"),
            None => Ok(()),
        }
    }

    /// Checks the list of parts with which a client completes the multipart upload `upload`, and returns the *manifest* of the new
    /// file: the ids and sizes of its parts. As in S3, the part numbers must ascend, each part must have been uploaded with the ETag
    /// that the client names, and each part but the last must have the minimum size.
    fn manifest(&self, upload: u64, wanted_parts: &[UploadPart]) -> IndexResult<Manifest> {
        if wanted_parts.is_empty() {
            return refuse!(InvalidPart, "a file needs at least one part");
        }
        let (mut manifest, mut previous) = (Manifest::default(), 0);
        for wanted in wanted_parts {
            let number = wanted.number;
            if number <= previous {
                return refuse!(
                    InvalidPartOrder,
                    "part {number} comes after part {previous}"
                );
            }
            previous = number;
            let found = records::get(self.state, &records::upload_part(upload, number))?;
            // The switch is false in production. A test sets it, to accept any ETag.
            let has_wanted_etag =
                |part: &UploadPart| part.etag == wanted.etag || test_removes_rule!(PartsByETag);
            let Some(UploadPart { id, size, .. }) = found.filter(has_wanted_etag) else {
                return refuse!(
                    InvalidPart,
                    "part {number} has not come, or has another ETag"
                );
            };
            manifest.ids.push(id);
            manifest.sizes.push(size);
            let is_last = manifest.ids.len() == wanted_parts.len();
            if size < LEAST_PART_BYTES && !is_last {
                return refuse!(
                    PartTooSmall,
                    "part {number} has {size} bytes; all but the last need {LEAST_PART_BYTES}"
                );
            }
        }
        Ok(manifest)
    }

    /// Records a part under this id, if it has one checksum for each block. Its holders are those of the `claimed` ones that count.
    fn record_part(&mut self, id: u64, mut part: Part, claimed: &[Holder]) -> IndexResult<()> {
        let (sums, size) = (part.checksums.len() as u64, part.size);
        check_most("bytes in one part", size, PART_BYTES)?;
        let blocks = size.div_ceil(BLOCK_BYTES);
        if sums != blocks {
            return refuse!(
                Other,
                "{sums} checksums came for {size} bytes, which need {blocks}"
            );
        }
        part.holders = self.valid_holders(claimed)?;
        self.count_copies(&part, 1);
        Ok(self.put(&numbered(records::PART, id), &part)?)
    }

    /// Checks the condition of an S3 write against the file that is at `path` now. Returns the key of that path in the index, and the
    /// present file, if any.
    ///
    /// `condition.is` is If-Match, and `condition.is_not` is If-None-Match. Each is an ETag, `*` for any file, or empty if not given.
    fn find_under_condition(
        &self,
        path: &Path,
        condition: &Condition,
    ) -> IndexResult<(Vec<u8>, Option<File>)> {
        // `created` is the id of the bucket.
        let key = records::in_bucket(FILE, path.created, &path.key);
        let file: Option<File> = records::get(self.state, &key)?;
        let file_matches = |etag: &str| {
            file.as_ref()
                .is_some_and(|it| etag == "*" || etag == it.etag)
        };
        let has_date = file.iter().all(|it| self.has_date(it, condition.date));
        let is_the_named_file = file_matches(&condition.is) && has_date;
        if !condition.is.is_empty() && !is_the_named_file {
            let sentence =
                "the file that the condition names is not there, and nothing was changed";
            return match file {
                Some(_) => refuse!(Precondition, "{sentence}"),
                None => refuse!(NoSuchFile, "{sentence}"),
            };
        }
        if !condition.is_not.is_empty() && file_matches(&condition.is_not) {
            let sentence = "there is a file, against the condition, and nothing was changed";
            return refuse!(Precondition, "{sentence}");
        }
        Ok((key, file))
    }

    /// See [`Condition::date`].
    fn has_date(&self, file: &File, date: u64) -> bool {
        date == 0 || date == file.date || self.version < RACES_NOTICED
    }

    /// Puts the file `new`, which was written under `condition`, in the place of `old`.
    fn replace_file(
        &mut self,
        key: &[u8],
        old: Option<File>,
        condition: &Condition,
        new: &mut File,
    ) -> IndexResult<()> {
        let needs_old = !condition.is.is_empty() && self.version >= RACES_NOTICED;
        new.continues = old.as_ref().filter(|_| needs_old).map_or(0, File::origin);
        if let Some(old) = old {
            self.retire_file(&old)?;
        }
        self.index.files += 1;
        self.index.bytes += new.size;
        Ok(self.put(key, new)?)
    }

    /// A file was deleted or replaced. Somebody may still be reading it, so its parts stay for a while.
    fn retire_file(&mut self, file: &File) -> IndexResult<()> {
        self.index.files = self.index.files.saturating_sub(1);
        self.index.bytes = self.index.bytes.saturating_sub(file.size);
        if file.parts > 0 {
            // They may be too many for one entry.
            self.expire_in(&numbered(records::MANIFEST, file.id), Duration::ZERO);
        } else if file.inline.is_none() {
            self.retire_part(file.id, READING_TIME)?;
        }
        Ok(())
    }
}

/// What the writer of a file is told.
fn named(file: &File) -> Named {
    let (id, etag, date) = (file.id, file.etag.clone(), file.date);
    Named { id, etag, date }
}

//! Everything that is written into the log and into the state, and every question and answer.
//!
//! All of it must open in every later version. So a field keeps its tag and its meaning for ever, a new one gets a new tag, and
//! one that is missing (it is 0, false or empty) must mean what was right before the field existed, or the careful choice.
//!
//! **Ids.** One counter in the log gives numbers to tickets, uploads, buckets and starts of stores; none is given twice. A file
//! has the id of the ticket or of the upload that made it, and a part that of the ticket with which it came.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::{Enumeration, Message, Oneof};
use state_machine_sdk::StorageError;

use crate::limits::COPIES;

/// Headers of HTTP, by their names in lower case.
pub type Headers = BTreeMap<String, Vec<u8>>;

/// Messages, a line for each field: its name, its type, and how `prost` writes it.
macro_rules! messages {
    ($($(#[$about:meta])* $name:ident { $($(#[$doc:meta])* $field:ident: $type:ty = [$($wire:tt)+],)* })+) => {$(
        $(#[$about])*
        #[derive(Clone, PartialEq, Message)]
        pub struct $name { $($(#[$doc])* #[prost($($wire)+)] pub $field: $type,)* }
    )+};
}

/// The same for what is one of several things.
macro_rules! choices {
    ($($(#[$about:meta])* $name:ident { $($(#[$doc:meta])* $choice:ident($type:ty) = [$($wire:tt)+],)+ })+) => {$(
        $(#[$about])*
        #[derive(Clone, PartialEq, Oneof)]
        pub enum $name { $($(#[$doc])* #[prost($($wire)+)] $choice($type),)+ }
    )+};
}

// Records: what the state consists of.

messages! {
    /// What there is to know of the store as a whole.
    Index {
        /// The next id that is free.
        next: u64 = [uint64, tag = "1"],
        /// The cluster to whose log this state belongs.
        cluster: Bytes = [bytes = "bytes", tag = "2"],
        /// The first id that was given in this cluster. Smaller ones are from before the state was restored from a backup.
        first: u64 = [uint64, tag = "3"],
        /// The cluster was founded to have a single node, so one copy is enough while there is one store.
        alone: bool = [bool, tag = "4"],
        /// With this the stores know each other.
        secret: Bytes = [bytes = "bytes", tag = "5"],
        /// How many files there are.
        files: u64 = [uint64, tag = "6"],
        /// The sizes of all files together.
        bytes: u64 = [uint64, tag = "7"],
        /// Parts that a single store holds.
        on_one: u64 = [uint64, tag = "8"],
        /// Parts that two stores hold.
        on_two: u64 = [uint64, tag = "9"],
        /// How many parts each store holds, by its id. A store that leaves and is not here can be switched off.
        held: BTreeMap<u64, u64> = [btree_map = "uint64, uint64", tag = "10"],
        /// How many parts are [`Part::damaged`].
        damaged: u64 = [uint64, tag = "11"],
        /// The ranges of ids that were skipped because a disk was newer than the log: the first id of each, and the first one after it.
        skipped: BTreeMap<u64, u64> = [btree_map = "uint64, uint64", tag = "12"],
    }

    /// A bucket.
    Bucket {
        /// The id of its creation. A bucket that was removed and made anew has another one.
        created: u64 = [uint64, tag = "1"],
        /// When it was made, in milliseconds since 1970.
        date: u64 = [uint64, tag = "2"],
    }

    /// A file, without its bytes, unless they are few.
    File {
        /// Set by the log: the ticket or the upload that made the file.
        id: u64 = [uint64, tag = "1"],
        /// How many bytes it has.
        size: u64 = [uint64, tag = "2"],
        /// Without quotation marks.
        etag: String = [string, tag = "3"],
        /// Set by the log: when it was written, in milliseconds since 1970.
        date: u64 = [uint64, tag = "4"],
        /// Headers that readers get back as they came, by names in lower case: `content-type`, `x-amz-checksum-sha256`, and what the
        /// writer says about the file, `x-amz-meta-...`.
        headers: Headers = [btree_map = "string, bytes", tag = "5"],
        /// All bytes, if they are few. Such a file has no parts. In an open upload: the encoded [`Condition`] that it began with.
        inline: Option<Bytes> = [bytes = "bytes", optional, tag = "7"],
        /// Set by the log: how many parts an upload had ([`Manifest`]). 0: the file came by one PUT, and its one part has the file's id.
        parts: u32 = [uint32, tag = "8"],
        /// Set by the log if the file has replaced another one under `If-Match`: the [`File::origin`] of that one. Otherwise 0, and
        /// always 0 before version 1003.
        continues: u64 = [uint64, tag = "9"],
    }

    /// The parts of a file that came by an upload, in order.
    Manifest {
        /// Their ids.
        ids: Vec<u64> = [uint64, repeated, tag = "1"],
        /// Their sizes.
        sizes: Vec<u64> = [uint64, repeated, tag = "2"],
    }

    /// The bytes of one PUT, or of one part of an upload: a file on the disk of each holder.
    Part {
        /// How many bytes it has.
        size: u64 = [uint64, tag = "1"],
        /// A CRC-32C for each MiB, and one for the rest.
        checksums: Vec<u32> = [fixed32, repeated, tag = "2"],
        /// The stores that have it, by their ids.
        holders: Vec<u64> = [uint64, repeated, tag = "3"],
        /// The upload that it came with; 0: none.
        upload: u64 = [uint64, tag = "4"],
        /// As [`UploadPart::checksum`].
        checksum: String = [string, tag = "5"],
        /// Its last holder has reported that it has no good copy. This informs people: nothing is deleted or refused because of it.
        damaged: bool = [bool, tag = "6"],
    }

    /// An upload in parts, which is not a file yet, or has lately become one.
    Upload {
        /// What the file will be. Its id is the upload's, and its date that of the beginning. Until then the gateway keeps the
        /// upload's condition in `inline`, and its kind of checksum in `etag`.
        file: File = [message, required, tag = "1"],
        /// The upload has become a file, and this was the answer.
        done: Option<Named> = [message, optional, tag = "2"],
    }

    /// A part of an upload that is not complete.
    UploadPart {
        /// Its place, from 1 on, as the client counts.
        number: u32 = [uint32, tag = "1"],
        /// Set by the log: the ticket with which it came.
        id: u64 = [uint64, tag = "2"],
        /// How many bytes it has.
        size: u64 = [uint64, tag = "3"],
        /// Without quotation marks.
        etag: String = [string, tag = "4"],
        /// Set by the log: when it came, in milliseconds since 1970.
        date: u64 = [uint64, tag = "5"],
        /// The S3 checksum of the part, if the client sent one, with its name in front: `crc32=...`.
        checksum: String = [string, tag = "6"],
    }

    /// A folder of bytes on a disk of a node.
    Store {
        /// From the mark in the folder: a random number, never 0.
        id: u64 = [uint64, tag = "1"],
        /// Set by the log: the number of its latest start.
        start: u64 = [uint64, tag = "2"],
        /// A random number for each start, so that a repeated [`StoreStarted`] is no second one.
        process: u64 = [uint64, tag = "3"],
        /// The id of its node in the map of `member`. A node has one store: a new one ends the one before.
        node_id: Bytes = [bytes = "bytes", tag = "4"],
        /// What people call the node.
        node: String = [string, tag = "5"],
        /// Where other stores reach it: host and port.
        address: String = [string, tag = "6"],
        /// Copies go to different zones if possible: a room, a rack. Empty: one that all such stores share.
        zone: String = [string, tag = "7"],
        /// The size of its disk.
        bytes: u64 = [uint64, tag = "8"],
        /// How many bytes of it were free at the last report.
        free: u64 = [uint64, tag = "9"],
        /// Set by the log: the number of its last report.
        turn: u64 = [uint64, tag = "10"],
        /// Others take over what it holds.
        leaving: bool = [bool, tag = "11"],
        /// Since its latest start it has compared its whole disk with the log. Until then it may lack what it should hold.
        compared: bool = [bool, tag = "12"],
        /// The stores that it could not reach at its last report.
        missing: Vec<u64> = [uint64, repeated, tag = "13"],
        /// When it begins to replace their copies, in milliseconds since 1970.
        repair: u64 = [uint64, tag = "14"],
        /// Set by the log: when it last started or reported, in milliseconds since 1970.
        heard: u64 = [uint64, tag = "15"],
        /// Its repairs fail again and again. Always false before version 1004.
        failing: bool = [bool, tag = "16"],
        /// Its folder `aside` is not empty, or a part has yet to be moved there. Always false before version 1009.
        has_aside: bool = [bool, tag = "17"],
        /// Set by the log: the date of the first report with the present list `missing`. 0 if that is empty, and before version 1012.
        missing_since: u64 = [uint64, tag = "18"],
    }

    /// With a key a client signs its requests.
    Key {
        /// The public half.
        id: String = [string, tag = "1"],
        /// The secret half.
        secret: String = [string, tag = "2"],
        /// For people.
        name: String = [string, tag = "3"],
        /// What it allows.
        role: i32 = [enumeration = "Role", tag = "4"],
        /// It is for this bucket alone; empty: for all.
        bucket: String = [string, tag = "5"],
    }
}

/// What a key allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Enumeration)]
#[repr(i32)]
pub enum Role {
    /// Nothing: a later version has given it a role that is unknown here.
    Nothing = 0,
    /// To read and to list.
    Reader = 1,
    /// And to write and to delete.
    Writer = 2,
    /// And to make and to remove buckets.
    Admin = 3,
}

// Commands: what the log is asked to do.

messages! {
    /// One entry of the log.
    Command {
        /// The ticket that this command uses up. If the entry comes again, it changes nothing, and has the same answer. 0: none, for
        /// commands that may come twice.
        ticket: u64 = [uint64, tag = "1"],
        /// What is to be done.
        order: Option<Order> = [oneof = "Order", tags = "2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16, 17, 18"],
    }
}

choices! {
    /// What is to be done. Those marked with (T) need a ticket.
    Order {
        /// A store has started. Answer: [`Reply::Started`].
        StoreStarted(StoreStarted) = [message, tag = "2"],
        /// What a store has room for, has taken over, and lacks. Answer: [`Reply::Done`].
        Report(Report) = [message, tag = "3"],
        /// A store is to leave, to stay after all, or to be forgotten. Answer: [`Reply::Done`].
        StoreGoes(StoreGoes) = [message, tag = "4"],
        /// A gateway needs tickets. Answer: [`Reply::Tickets`], the first of 64 that follow each other.
        OpenTickets(Holder) = [message, tag = "5"],
        /// These tickets, and the others of their 64, are still needed. Answer: [`Reply::Done`].
        RenewTickets(Ids) = [message, tag = "6"],
        /// (T) The ticket is to do nothing any more. Answer: what it has done before, or else [`Reply::Done`].
        CloseTicket(()) = [message, tag = "7"],
        /// (T) Names a file whose bytes are on disks. Answer: [`Reply::Named`].
        PutFile(PutFile) = [message, tag = "8"],
        /// Removes files. Answer: [`Reply::Deleted`].
        Delete(Delete) = [message, tag = "9"],
        /// (T) Makes the bucket with this name. Answer: [`Reply::Made`].
        MakeBucket(String) = [string, tag = "10"],
        /// Removes an empty bucket; `key` is empty. Answer: [`Reply::Done`].
        RemoveBucket(Path) = [message, tag = "11"],
        /// (T) Begins an upload in parts. Answer: [`Reply::Named`] with the upload's id.
        BeginUpload(BeginUpload) = [message, tag = "12"],
        /// (T) Names a part of an upload whose bytes are on disks. Answer: [`Reply::Named`].
        PutPart(PutPart) = [message, tag = "13"],
        /// (T) Makes a file of an upload. Answer: [`Reply::Named`].
        Complete(Complete) = [message, tag = "14"],
        /// Gives up an upload that is not complete. Answer: [`Reply::Done`].
        Abort(UploadOf) = [message, tag = "15"],
        /// (T) Makes a key, or replaces the one with this id. Answer: [`Reply::Done`].
        MakeKey(Key) = [message, tag = "16"],
        /// Takes away the key with this id. Answer: [`Reply::Done`].
        RevokeKey(String) = [string, tag = "17"],
        /// (T) Gives a file other headers, and a new date. Answer: [`Reply::Named`].
        ReplaceHeaders(ReplaceHeaders) = [message, tag = "18"],
    }
}

messages! {
    /// Some ids.
    Ids {
        /// In any order.
        ids: Vec<u64> = [uint64, repeated, tag = "1"],
    }

    /// Names a file.
    Path {
        /// The name of the bucket.
        bucket: String = [string, tag = "1"],
        /// The bucket's creation, as it was when the client's request arrived.
        created: u64 = [uint64, tag = "2"],
        /// The name of the file.
        key: String = [string, tag = "3"],
        /// The id of the [`Key`] that has signed the client's request. If that was revoked, the index refuses. Empty: none is needed.
        signer: String = [string, tag = "4"],
    }

    /// A store that answered that it has the bytes.
    #[derive(Copy)]
    Holder {
        /// The store.
        store: u64 = [uint64, tag = "1"],
        /// The start in which it answered.
        start: u64 = [uint64, tag = "2"],
    }

    /// What a store says when it starts.
    StoreStarted {
        /// What there is to know of it.
        store: Store = [message, required, tag = "1"],
        /// The cluster of its `raft`.
        cluster: Bytes = [bytes = "bytes", tag = "2"],
        /// Its node was told to found a cluster of a single node.
        alone: bool = [bool, tag = "3"],
        /// 32 random bytes. Those of the first store become [`Index::secret`].
        secret: Bytes = [bytes = "bytes", tag = "4"],
        /// The highest id of a part on its disk, also of those that lie aside. 0 if it has none, or if the disk is of another
        /// cluster: see [`may_have_parts_of`].
        highest_id: u64 = [uint64, tag = "5"],
    }

    /// What a store says from time to time. `keeper` writes it.
    Report {
        /// Who speaks.
        by: Holder = [message, required, tag = "1"],
        /// Higher than in each earlier report of this start. What comes late with a lower one is refused.
        turn: u64 = [uint64, tag = "2"],
        /// As [`Store::bytes`].
        bytes: u64 = [uint64, tag = "3"],
        /// As [`Store::free`].
        free: u64 = [uint64, tag = "4"],
        /// It has checked and synced copies of these parts, and would hold them.
        takes: Vec<Take> = [message, repeated, tag = "5"],
        /// It is recorded as a holder of these parts, and has no good copy.
        lacks: Vec<u64> = [uint64, repeated, tag = "6"],
        /// As [`Store::compared`].
        compared: bool = [bool, tag = "7"],
        /// As [`Store::missing`].
        missing: Vec<u64> = [uint64, repeated, tag = "8"],
        /// In how many milliseconds it begins to replace their copies.
        repair_in: u64 = [uint64, tag = "9"],
        /// As [`Store::failing`].
        failing: bool = [bool, tag = "10"],
        /// As [`Store::has_aside`].
        has_aside: bool = [bool, tag = "11"],
    }

    /// A store would hold a part.
    Take {
        /// The part.
        part: u64 = [uint64, tag = "1"],
        /// The holders on which this wish was based. If they have changed, nothing happens.
        holders: Vec<u64> = [uint64, repeated, tag = "2"],
        /// The holder whose place it takes; 0: it comes in addition, because there are too few.
        instead_of: u64 = [uint64, tag = "3"],
    }

    /// What becomes of a store.
    StoreGoes {
        /// The store.
        store: u64 = [uint64, tag = "1"],
        /// Where to.
        going: i32 = [enumeration = "Going", tag = "2"],
    }
}

/// What becomes of a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Enumeration)]
#[repr(i32)]
pub enum Going {
    /// It stays.
    Stays = 0,
    /// Others take over what it holds.
    Leaves = 1,
    /// It is gone for ever, and leaves the list.
    Forgotten = 2,
}

messages! {
    /// A condition on what is at a path now.
    Condition {
        /// `If-Match`: an ETag without quotation marks, or `*` for any file. Empty: no condition.
        is: String = [string, tag = "1"],
        /// `If-None-Match` likewise.
        is_not: String = [string, tag = "2"],
        /// With `is`: the file must also have this date. New headers give it a new date, but no new ETag. 0: any date. While the
        /// date of the log stands still, because clocks were set back, this notices nothing.
        date: u64 = [uint64, tag = "3"],
    }

    /// A file whose bytes are on disks, or in it.
    PutFile {
        /// Where it goes.
        path: Path = [message, required, tag = "1"],
        /// Judged when the entry is executed.
        condition: Condition = [message, required, tag = "2"],
        /// The file.
        file: File = [message, required, tag = "3"],
        /// As [`Part::checksums`].
        checksums: Vec<u32> = [fixed32, repeated, tag = "4"],
        /// The stores that have it.
        holders: Vec<Holder> = [message, repeated, tag = "5"],
    }

    /// Other headers for a file that stays.
    ReplaceHeaders {
        /// Where it is.
        path: Path = [message, required, tag = "1"],
        /// Judged when the entry is executed.
        condition: Condition = [message, required, tag = "2"],
        /// The file that was there when the client's request arrived. If another one is there now, that one stays as it is.
        id: u64 = [uint64, tag = "3"],
        /// As [`File::headers`].
        headers: Headers = [btree_map = "string, bytes", tag = "4"],
    }

    /// Files to be removed.
    Delete {
        /// The bucket; `key` is empty.
        bucket: Path = [message, required, tag = "1"],
        /// At most 1,000.
        files: Vec<Deletion> = [message, repeated, tag = "2"],
    }

    /// A file to be removed.
    Deletion {
        /// Its name.
        key: String = [string, tag = "1"],
        /// The file that was there when the client's request arrived. If another one is there now, it stays.
        id: u64 = [uint64, tag = "2"],
        /// The [`File::origin`] of that file. 0: the sender does not ask for [`Deleted::conflicts`].
        origin: u64 = [uint64, tag = "3"],
        /// As [`Condition::date`].
        date: u64 = [uint64, tag = "4"],
    }

    /// An upload in parts begins.
    BeginUpload {
        /// Where the file will be.
        path: Path = [message, required, tag = "1"],
        /// Its headers.
        file: File = [message, required, tag = "2"],
    }

    /// An upload, by its path and id.
    UploadOf {
        /// Where the file will be.
        path: Path = [message, required, tag = "1"],
        /// The upload.
        upload: u64 = [uint64, tag = "2"],
    }

    /// A part whose bytes are on disks.
    PutPart {
        /// The upload to which it belongs.
        of: UploadOf = [message, required, tag = "1"],
        /// The part. One that came before with the same number is replaced.
        part: UploadPart = [message, required, tag = "2"],
        /// As [`Part::checksums`].
        checksums: Vec<u32> = [fixed32, repeated, tag = "3"],
        /// The stores that have it.
        holders: Vec<Holder> = [message, repeated, tag = "4"],
    }

    /// An upload becomes a file.
    Complete {
        /// The upload.
        of: UploadOf = [message, required, tag = "1"],
        /// Judged when the entry is executed.
        condition: Condition = [message, required, tag = "2"],
        /// Numbers and ETags of the parts that the client wants, in order. The others are dropped.
        parts: Vec<UploadPart> = [message, repeated, tag = "3"],
        /// The ETag of the file.
        etag: String = [string, tag = "4"],
        /// Headers that come to those of the beginning, such as a checksum of the whole.
        headers: Headers = [btree_map = "string, bytes", tag = "5"],
    }
}

// Queries.

messages! {
    /// A question about the state.
    Query {
        /// What is asked.
        ask: Option<Question> = [oneof = "Question", tags = "1, 2, 3, 4, 5, 6, 7, 8, 9, 10"],
    }
}

choices! {
    /// What is asked.
    Question {
        /// What is at a path? `created` may be 0: the bucket as it is now. Answer: [`Reply::Found`].
        Find(Path) = [message, tag = "1"],
        /// Which files, or uploads, are in a bucket? Answer: [`Reply::Listing`].
        List(List) = [message, tag = "2"],
        /// These parts, as a reader needs them who goes through a large file. Answer: [`Reply::Parts`].
        Parts(Ids) = [message, tag = "3"],
        /// A page of all parts, from this id on. Answer: [`Reply::Parts`].
        PartsFrom(u64) = [uint64, tag = "4"],
        /// May a store delete what it has on its disk? Answer: [`Reply::Disposals`].
        MayDelete(MayDelete) = [message, tag = "5"],
        /// All buckets. Answer: [`Reply::Buckets`].
        Buckets(()) = [message, tag = "6"],
        /// The parts of an upload. Answer: [`Reply::UploadParts`].
        UploadParts(ListParts) = [message, tag = "7"],
        /// All stores. Answer: [`Reply::Stores`].
        Stores(()) = [message, tag = "8"],
        /// Whether the key with this id exists, or all keys if the id is empty. No secret is told. Answer: [`Reply::Keys`].
        Keys(String) = [string, tag = "9"],
        /// How much there is. Answer: [`Reply::Status`], without its secret.
        Status(()) = [message, tag = "10"],
    }
}

messages! {
    /// A page of names in the order of their bytes.
    List {
        /// The name of the bucket.
        bucket: String = [string, tag = "1"],
        /// Only names that begin so.
        prefix: String = [string, tag = "2"],
        /// Names that are the same up to the first of these behind the prefix count as one common prefix. Empty: none do.
        delimiter: String = [string, tag = "3"],
        /// Only names and common prefixes after this one.
        after: String = [string, tag = "4"],
        /// At most so many names and common prefixes; never more than 1,000.
        most: u32 = [uint32, tag = "5"],
        /// Uploads that are not complete, and no files.
        uploads: bool = [bool, tag = "6"],
        /// With `uploads`: also those of the name `after` that have a higher id than this; 0: none of them.
        after_upload: u64 = [uint64, tag = "7"],
    }

    /// What a store found on its disk.
    MayDelete {
        /// The store.
        store: u64 = [uint64, tag = "1"],
        /// The ids of the parts. The disk must have been read before this question is asked.
        parts: Vec<u64> = [uint64, repeated, tag = "2"],
    }

    /// A page of the parts of an upload.
    ListParts {
        /// The upload.
        of: UploadOf = [message, required, tag = "1"],
        /// Only parts with higher numbers.
        after: u32 = [uint32, tag = "2"],
        /// At most so many.
        most: u32 = [uint32, tag = "3"],
    }
}

// Answers.

messages! {
    /// The answer to a command or a query.
    Answer {
        /// What it is.
        reply: Option<Reply> = [oneof = "Reply", tags = "1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16"],
    }
}

choices! {
    /// What an answer is.
    Reply {
        /// Nothing was changed.
        Refused(Refusal) = [message, tag = "1"],
        /// It is done, or was done before.
        Done(()) = [message, tag = "2"],
        /// The store has started.
        Started(Started) = [message, tag = "3"],
        /// The first of 64 tickets.
        Tickets(u64) = [uint64, tag = "4"],
        /// The file, part or upload has its name.
        Named(Named) = [message, tag = "5"],
        /// Which files were not removed.
        Deleted(Deleted) = [message, tag = "6"],
        /// The creation of the bucket.
        Made(u64) = [uint64, tag = "7"],
        /// What is at a path.
        Found(Found) = [message, tag = "8"],
        /// Names.
        Listing(Listing) = [message, tag = "9"],
        /// Parts.
        Parts(Parts) = [message, tag = "10"],
        /// One for each part of the question, in the same order.
        Disposals(Disposals) = [message, tag = "11"],
        /// Buckets.
        Buckets(Buckets) = [message, tag = "12"],
        /// Parts of an upload.
        UploadParts(UploadParts) = [message, tag = "13"],
        /// Stores.
        Stores(Stores) = [message, tag = "14"],
        /// Keys.
        Keys(Keys) = [message, tag = "15"],
        /// How much there is.
        Status(Index) = [message, tag = "16"],
    }
}

messages! {
    /// Why nothing was changed.
    Refusal {
        /// For programs.
        why: i32 = [enumeration = "Why", tag = "1"],
        /// For people.
        sentence: String = [string, tag = "2"],
    }
}

/// Why something was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Enumeration)]
#[repr(i32)]
pub enum Why {
    /// The sentence says it.
    Other = 0,
    /// There is no such bucket.
    NoSuchBucket = 1,
    /// There is a bucket with this name.
    BucketExists = 2,
    /// There are files in the bucket.
    BucketNotEmpty = 3,
    /// The condition needs a file, and there is none.
    NoSuchFile = 4,
    /// The condition does not hold.
    Precondition = 5,
    /// There is no such upload, or it has ended.
    NoSuchUpload = 6,
    /// A part of the upload is missing, or has another ETag.
    InvalidPart = 7,
    /// The parts are not in the order of their numbers.
    InvalidPartOrder = 8,
    /// A part other than the last one is too small.
    PartTooSmall = 9,
    /// The ticket ended before it was used, or so long ago that its answer is forgotten.
    TicketEnded = 10,
    /// Too few stores hold the bytes. The ticket is still open: name more holders, or close it.
    TooFewHolders = 11,
    /// The store has started again since, or has sent a later report; or the bucket was made anew.
    Outdated = 12,
    /// Something is larger, longer or more than allowed.
    TooLarge = 13,
    /// The name of the file is not allowed.
    InvalidName = 14,
    /// The name of the bucket is not allowed.
    InvalidBucketName = 15,
    /// The key that has signed the request was revoked.
    Revoked = 16,
}

messages! {
    /// A store has started.
    Started {
        /// The number of this start.
        start: u64 = [uint64, tag = "1"],
        /// The index, with the secret of the stores.
        index: Index = [message, required, tag = "2"],
    }

    /// Something has its name.
    Named {
        /// The id of the file, part or upload.
        id: u64 = [uint64, tag = "1"],
        /// Its ETag.
        etag: String = [string, tag = "2"],
        /// Its date, in milliseconds since 1970.
        date: u64 = [uint64, tag = "3"],
    }

    /// What has become of the files of a [`Delete`], by their positions in it, from 0 on.
    Deleted {
        /// Those that were not there any more, or were others.
        not_removed: Vec<u64> = [uint64, repeated, tag = "1"],
        /// Those of them that were replaced only by writes under `If-Match`. The client must not hear that they are deleted: such a write
        /// would have failed after the deletion. Any other write may count as if it had come after the deletion.
        conflicts: Vec<u64> = [uint64, repeated, tag = "2"],
    }

    /// What is at a path. The tags 4 and 5 were used for what [`Question::Parts`] and [`Question::Stores`] tell.
    Found {
        /// The bucket's creation.
        created: u64 = [uint64, tag = "1"],
        /// The file, if there is one.
        file: Option<File> = [message, optional, tag = "2"],
        /// Its parts, if it came by an upload. If it came by one PUT, its only part has its id. [`Question::Parts`] tells more about each.
        manifest: Option<Manifest> = [message, optional, tag = "3"],
    }

    /// A page of names.
    Listing {
        /// In the order of their bytes.
        files: Vec<Listed> = [message, repeated, tag = "1"],
        /// In the order of their bytes.
        prefixes: Vec<String> = [string, repeated, tag = "2"],
        /// There is more after the last one.
        more: bool = [bool, tag = "3"],
        /// The last one in the order of bytes, a name or a common prefix: ask for the next page with it as `after`.
        last: String = [string, tag = "4"],
        /// Not 0: the page ends with this complete upload of the name `last`, which is not listed. Go on with it as `after_upload`.
        skipped_upload: u64 = [uint64, tag = "5"],
    }

    /// A file or an upload in a list.
    Listed {
        /// Its name.
        key: String = [string, tag = "1"],
        /// The file without headers and bytes.
        file: File = [message, required, tag = "2"],
    }

    /// Some parts.
    Parts {
        /// In the order of the question, or else of their ids. Those of deleted files are only there if they were asked for by id.
        parts: Vec<PartOf> = [message, repeated, tag = "1"],
        /// The page tells of all parts up to this id. The next one begins behind it; at the end it is the largest number.
        to: u64 = [uint64, tag = "2"],
    }

    /// A part with its id.
    PartOf {
        /// The id.
        id: u64 = [uint64, tag = "1"],
        /// The part.
        part: Part = [message, required, tag = "2"],
    }

    /// What becomes of parts on a disk.
    Disposals {
        /// One for each part.
        disposals: Vec<Disposal> = [message, repeated, tag = "1"],
    }

    /// What becomes of a part on a disk.
    Disposal {
        /// Its ticket is not open, and the store is not recorded as a holder.
        may_delete: bool = [bool, tag = "1"],
        /// The file was deleted lately, and somebody may still be reading it. Delete the part only if its room is needed.
        ended: bool = [bool, tag = "2"],
        /// The part, if others hold it.
        part: Option<Part> = [message, optional, tag = "3"],
    }

    /// Some buckets.
    Buckets {
        /// By their names.
        buckets: BTreeMap<String, Bucket> = [btree_map = "string, message", tag = "1"],
    }

    /// A page of the parts of an upload.
    UploadParts {
        /// What the file will be.
        file: File = [message, required, tag = "1"],
        /// In the order of their numbers.
        parts: Vec<UploadPart> = [message, repeated, tag = "2"],
        /// There are more.
        more: bool = [bool, tag = "3"],
    }

    /// All stores.
    Stores {
        /// In the order of their ids.
        stores: Vec<Store> = [message, repeated, tag = "1"],
    }

    /// Some keys.
    Keys {
        /// In the order of their ids.
        keys: Vec<Key> = [message, repeated, tag = "1"],
    }
}

/// Each question and command has an answer of one kind. Others come back.
macro_rules! kinds {
    ($($choice:ident($type:ty))+) => {$(
        impl TryFrom<Reply> for $type {
            type Error = Reply;

            fn try_from(reply: Reply) -> Result<Self, Reply> {
                match reply {
                    Reply::$choice(it) => Ok(it),
                    other => Err(other),
                }
            }
        }
    )+};
}

kinds! {
    Started(Started) Tickets(u64) Named(Named) Deleted(Deleted) Found(Found) Listing(Listing) Parts(Parts)
    Buckets(Buckets) UploadParts(UploadParts) Stores(Stores) Keys(Keys) Status(Index)
}

/// Why a command or a query has no result.
#[derive(Debug)]
pub enum NotDone {
    /// Nothing was changed, and the caller hears why.
    Refused(Refusal),
    /// The state cannot be read or written.
    Storage(StorageError),
}

impl From<StorageError> for NotDone {
    fn from(error: StorageError) -> Self {
        Self::Storage(error)
    }
}

/// What comes of a command or a query. A refusal is sent to the client; an error of the storage goes to the SDK.
pub(crate) type IndexResult<T = Reply> = Result<T, NotDone>;

/// The answer to a command that has nothing more to say.
pub(crate) const DONE: Reply = Reply::Done(());

/// The sentence of the refusal of [`StoreGoes`] for a store that is not on the list. Nodes compare their answers, so it must not change.
pub const NO_SUCH_STORE: &str = "there is no such store";

impl Refusal {
    /// With the reason for programs, and the sentence for people.
    pub fn new(why: Why, sentence: impl std::fmt::Display) -> Self {
        let (why, sentence) = (why.into(), sentence.to_string());
        Self { why, sentence }
    }

    /// Whether the ticket of the refused command is used up. If too few stores have the bytes, the sender may add some and try again.
    pub fn uses_up_ticket(&self) -> bool {
        self.why() != Why::TooFewHolders
    }
}

impl Path {
    /// Names a file in the bucket with this name and this creation.
    pub fn new(bucket: &str, created: u64, key: &str) -> Self {
        let (bucket, key) = (bucket.to_owned(), key.to_owned());
        Self {
            bucket,
            created,
            key,
            signer: String::new(),
        }
    }
}

impl File {
    /// The id of the last file with this name, up to this one, that was written without `If-Match`.
    pub fn origin(&self) -> u64 {
        match self.continues {
            0 => self.id,
            origin => origin,
        }
    }
}

impl Index {
    /// How many holders all parts together lack. A holder that is away does not count as lacking.
    pub fn lacking_holders(&self) -> u64 {
        2 * self.on_one + self.on_two
    }

    /// How many parts there are.
    pub fn parts(&self) -> u64 {
        (self.held.values().sum::<u64>() + self.lacking_holders()) / COPIES as u64
    }
}

/// In the mark of a store, in the place of a cluster's id: its parts may be of several clusters.
pub const MIXED: &[u8] = &[0];

/// Whether a disk whose mark names the cluster `marked` may have parts of `cluster`.
pub fn may_have_parts_of(marked: &[u8], cluster: &[u8]) -> bool {
    marked == cluster || marked == MIXED
}

impl Started {
    /// The cluster that the mark of a store must name before the store takes any part. `marked` is the cluster that it names now,
    /// and is empty in a new store. `highest_in_parts` is the highest id on the disk, without those that lie aside.
    ///
    /// A store of another cluster belongs to none, until the keeper has moved its old parts away. If it kept its mark, and somebody put
    /// the old logs back, it would take the parts of this cluster for garbage. The same holds for a disk with an id that the log has
    /// never given: somebody has set the log back.
    pub fn mark(&self, marked: &[u8], highest_in_parts: u64) -> &[u8] {
        let mut skipped = self.index.skipped.iter().map(|(from, to)| *from..*to);
        // The number of a start comes from the same counter as the ids of parts.
        let is_newer =
            highest_in_parts >= self.start || skipped.any(|it| it.contains(&highest_in_parts));
        let is_own =
            *marked == *self.index.cluster && (!is_newer || test_removes_rule!(NewerAside));
        match marked.is_empty() || is_own {
            true => &self.index.cluster,
            false => MIXED,
        }
    }
}

impl Part {
    /// Whether the log says that this store holds the part.
    pub fn is_on(&self, store: u64) -> bool {
        let of_upload = self.upload != 0 && test_removes_rule!(PartsOfUploads);
        self.holders.contains(&store) && !of_upload && !test_removes_rule!(HoldersRecorded)
    }
}

impl Command {
    /// The bytes of an entry. `ticket` is 0 for a command without one.
    pub fn entry(ticket: u64, order: Order) -> Vec<u8> {
        let order = Some(order);
        Self { ticket, order }.encode_to_vec()
    }
}

impl Query {
    /// The bytes of a query.
    pub fn bytes(ask: Question) -> Vec<u8> {
        Self { ask: Some(ask) }.encode_to_vec()
    }
}

impl Reply {
    /// Reads the bytes of an answer.
    ///
    /// # Errors
    /// What was refused, or cannot be understood.
    pub fn open(answer: &[u8]) -> Result<Self, Refusal> {
        let unknown = "the answer is of a later version: bring this program to that version";
        match Answer::decode(answer).map(|answer| answer.reply) {
            Ok(Some(Self::Refused(refusal))) => Err(refusal),
            Ok(Some(reply)) => Ok(reply),
            _ => Err(Refusal::new(Why::Other, unknown)),
        }
    }
}

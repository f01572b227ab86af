//! Cuts a snapshot into numbered chunks with checksums, and joins received chunks. Only one chunk is in memory at a
//! time.

use std::cell::{Cell, RefCell};
use std::io::{self, Read, Write};

use bytes::{Buf, Bytes};

use crate::limits::SNAPSHOT_CHUNK_BYTES;
use crate::refusal::Refusal;

/// One piece of a snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Chunk {
    /// The last entry that the snapshot includes.
    pub index: u64,
    /// The term of that entry.
    pub term: u64,
    /// The chunk's number, from 0.
    pub number: u64,
    /// The bytes.
    pub data: Bytes,
    /// CRC-32C of the data.
    pub crc32c: u32,
    /// Whether this is the last chunk.
    pub last: bool,
}

/// Sends a chunk, or returns why the transfer must end.
pub type SendChunk<'a> = dyn Fn(Chunk) -> Result<(), Refusal> + 'a;

/// Returns the next chunk; `None` when the sender has ended.
pub type NextChunk<'a> = dyn FnMut() -> Result<Option<Chunk>, Refusal> + 'a;

/// A writer that cuts its bytes into chunks. `&Outgoing` implements `Write`, so that its owner can also use it meanwhile.
pub(crate) struct Outgoing<'a> {
    send: &'a SendChunk<'a>,
    /// Index and term of the snapshot, once the state machine has opened the view that it writes.
    position: Cell<Option<(u64, u64)>>,
    /// The number of the next chunk.
    next: Cell<u64>,
    buffer: RefCell<Vec<u8>>,
    /// Why a chunk could not be sent. It is kept here because the state machine, which writes the snapshot, passes on
    /// only the text of the error.
    refusal: RefCell<Option<Refusal>>,
}

impl<'a> Outgoing<'a> {
    pub fn new(send: &'a SendChunk<'a>) -> Self {
        Self {
            send,
            position: Cell::default(),
            next: Cell::default(),
            buffer: RefCell::default(),
            refusal: RefCell::default(),
        }
    }

    /// The view of this index and term is open. Sends chunk 0, which has no data: it names the index before the state is read.
    pub fn begin(&self, position: (u64, u64)) {
        self.position.set(Some(position));
        // This is not an error of the storage. The first write will report it.
        let _ = self.send_buffer(false);
    }

    /// Sends the remaining bytes as the last chunk, and returns the index of the snapshot. Without a last chunk, the receiver
    /// refuses the snapshot.
    pub fn finish(&self) -> io::Result<u64> {
        self.send_buffer(true)
    }

    /// Why a chunk could not be sent.
    pub fn refusal(self) -> Option<Refusal> {
        self.refusal.into_inner()
    }

    /// Sends the bytes of the buffer as the next chunk of the snapshot, and returns the last log index that the
    /// snapshot includes. `last` marks the final chunk. Once a chunk could not be sent, nothing more is sent, and every
    /// call fails for the same reason.
    fn send_buffer(&self, last: bool) -> io::Result<u64> {
        // `begin` sets the position: the index and term of the snapshot, which each chunk carries.
        let Some((index, term)) = self.position.get() else {
            return Err(io::Error::other("the state was written before it was read"));
        };
        let mut first_error = self.refusal.borrow_mut();
        if first_error.is_none() {
            let data = Bytes::from(self.buffer.take());
            let chunk = Chunk {
                index,
                term,
                // Takes the present number, and counts on.
                number: self.next.replace(self.next.get() + 1),
                crc32c: crc32c::crc32c(&data),
                data,
                last,
            };
            *first_error = (self.send)(chunk).err();
        }
        match &*first_error {
            Some(first_error) => Err(io::Error::other(first_error.to_string())),
            None => Ok(index),
        }
    }
}

impl Write for &Outgoing<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut buffer = self.buffer.borrow_mut();
        if buffer.capacity() == 0 {
            buffer.reserve_exact(SNAPSHOT_CHUNK_BYTES);
        }
        let taken = bytes.len().min(SNAPSHOT_CHUNK_BYTES - buffer.len());
        buffer.extend(bytes.iter().take(taken));
        if buffer.len() == SNAPSHOT_CHUNK_BYTES {
            drop(buffer);
            self.send_buffer(false)?;
        }
        Ok(taken)
    }

    /// Does nothing: only the last chunk may be smaller than the full size.
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Joins received chunks. `&Incoming` implements `Read`, so that its owner can also use it meanwhile.
pub(crate) struct Incoming<'a>(RefCell<Reception<'a>>);

struct Reception<'a> {
    next_chunk: &'a mut NextChunk<'a>,
    /// Checks that there is room for all bytes received so far, before they are passed on.
    check_room: &'a dyn Fn(u64) -> Result<(), Refusal>,
    index: u64,
    term: u64,
    /// The number that the next chunk must have.
    next_number: u64,
    /// Bytes received so far.
    received_bytes: u64,
    /// The part of the last chunk that was not read yet.
    unread: Bytes,
    last_seen: bool,
    refusal: Option<Refusal>,
}

impl<'a> Incoming<'a> {
    /// Makes a reader that joins the received chunks of the snapshot whose last log entry has this index and term. It calls
    /// `next_chunk` whenever it needs more bytes. For each chunk it calls `check_room` with the total number of bytes received; that
    /// returns an error if the disk is too full.
    pub fn new(
        (index, term): (u64, u64),
        next_chunk: &'a mut NextChunk<'a>,
        check_room: &'a dyn Fn(u64) -> Result<(), Refusal>,
    ) -> Self {
        Self(RefCell::new(Reception {
            next_chunk,
            check_room,
            index,
            term,
            next_number: 0,
            received_bytes: 0,
            unread: Bytes::new(),
            last_seen: false,
            refusal: None,
        }))
    }

    /// Checks that the whole snapshot was received and read.
    pub fn finish(&self) -> Result<(), Refusal> {
        let mut reception = self.0.borrow_mut();
        if !reception.fill()? {
            return Ok(());
        }
        let why = "there are bytes after its end".to_owned();
        Err(reception.refuse(Refusal::BadSnapshot(why)))
    }

    /// Why reading had to stop, if it had to.
    pub fn refusal(self) -> Option<Refusal> {
        self.0.into_inner().refusal
    }
}

impl Read for &Incoming<'_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let mut reception = self.0.borrow_mut();
        let filled = reception.fill();
        filled.map_err(|refusal| io::Error::other(refusal.to_string()))?;
        let length = out.len().min(reception.unread.len());
        reception.unread.copy_to_slice(&mut out[..length]);
        Ok(length)
    }
}

impl Reception<'_> {
    /// Receives chunks until there is a byte to read; false at the end.
    fn fill(&mut self) -> Result<bool, Refusal> {
        if let Some(refusal) = &self.refusal {
            return Err(refusal.clone());
        }
        while self.unread.is_empty() && !self.last_seen {
            let checked = (self.next_chunk)().and_then(|chunk| self.check(chunk));
            self.unread = checked.map_err(|refusal| self.refuse(refusal))?;
        }
        Ok(!self.unread.is_empty())
    }

    fn refuse(&mut self, refusal: Refusal) -> Refusal {
        self.refusal = Some(refusal.clone());
        refusal
    }

    /// Checks a received chunk of a snapshot, counts it, and returns its bytes. It must be the next chunk of the same snapshot, with
    /// the right checksum, and the disk must have room for it. `None` means that the stream has ended. That is an error, because this
    /// function is not called after the chunk that is marked `last`.
    fn check(&mut self, chunk: Option<Chunk>) -> Result<Bytes, Refusal> {
        let expected = self.next_number;
        let bad = |what: String| Err(Refusal::BadSnapshot(what));
        let Some(chunk) = chunk else {
            return bad(format!(
                "it ends before chunk {expected}, and none was the last"
            ));
        };
        let (index, term, number, data) = (chunk.index, chunk.term, chunk.number, chunk.data);
        if number != expected {
            return bad(format!(
                "chunk {number} came where chunk {expected} should be"
            ));
        }
        if (index, term) != (self.index, self.term) {
            let (of_index, of_term) = (self.index, self.term);
            return bad(format!(
                "chunk {number} is of index {index} in term {term}, and the snapshot is of index \
                 {of_index} in term {of_term}"
            ));
        }
        if data.len() > SNAPSHOT_CHUNK_BYTES {
            let length = data.len();
            return Err(Refusal::TooLarge(format!(
                "chunk {number} has {length} bytes, and may have {SNAPSHOT_CHUNK_BYTES}"
            )));
        }
        let (found, given) = (crc32c::crc32c(&data), chunk.crc32c);
        if found != given {
            return bad(format!(
                "chunk {number} is damaged: its bytes have the checksum {found:08x}, and \
                 {given:08x} came with them"
            ));
        }
        self.received_bytes = self.received_bytes.saturating_add(data.len() as u64);
        (self.check_room)(self.received_bytes)?;
        self.next_number += 1;
        self.last_seen = chunk.last;
        Ok(data)
    }
}

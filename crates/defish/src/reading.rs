//! Reads the bytes of a file from the stores that hold its parts.
//!
//! Each block is checked against the log before anybody gets it. If a store is slow, gone or has a damaged copy, the block comes
//! from the next one. A store is told that its copy is damaged, so that it repairs it.

use std::ops::Range;
use std::sync::Arc;

use anyhow::{Context as _, Result, anyhow, bail};
use axum::body::Body;
use bytes::Bytes;
use defish_core::limits::BLOCK_BYTES;
use defish_core::model::{File, Found, Ids, Part, Parts, Question};
use futures_util::{StreamExt as _, TryStreamExt as _, future::OptionFuture, stream};

use crate::node::Node;

/// How many blocks of a file are fetched at the same time for one reader.
const BLOCKS_AT_ONCE: usize = 2;

/// A file that somebody wants to read.
pub struct Reading {
    node: Node,
    /// For errors: the operator must know what to restore.
    name: String,
    /// The file.
    pub file: File,
    /// Which of its bytes are wanted.
    pub range: Range<u64>,
    /// The ids of its parts, in order, each with the bytes of the file that it has.
    pub parts: Vec<(u64, Range<u64>)>,
}

impl Reading {
    /// Prepares the download of a whole file: computes for each of its parts the id and the range of the file's bytes that it has.
    /// `found` is the result of its lookup in the index. Returns `None` if there is no file.
    pub fn new(node: &Node, name: String, found: Found) -> Option<Reading> {
        let file = found.file?;
        let (mut parts, mut begin) = (Vec::with_capacity(file.parts as usize), 0);
        match found.manifest {
            // The file came by a multipart upload, and the manifest lists its parts.
            Some(manifest) => {
                for (id, size) in manifest.ids.into_iter().zip(manifest.sizes) {
                    parts.push((id, begin..begin + size));
                    begin += size;
                }
            }
            // The file came by a single PUT. It has one part, with the same id as the file.
            None => parts.push((file.id, 0..file.size)),
        }
        Some(Reading {
            node: node.clone(),
            name,
            range: 0..file.size,
            file,
            parts,
        })
    }

    /// The block with the first byte of this range: its part, its number, and which of its bytes are in the range.
    fn first_block(&self, range: &Range<u64>) -> Option<(u64, u64, Range<usize>)> {
        let (id, part) = self.parts.iter().find(|it| it.1.contains(&range.start))?;
        let number = (range.start - part.start) / BLOCK_BYTES;
        let begin = part.start + number * BLOCK_BYTES;
        let end = range.end.min(part.end).min(begin + BLOCK_BYTES);
        let in_block = |position: u64| (position - begin) as usize;
        (range.start < end).then(|| (*id, number, in_block(range.start)..in_block(end)))
    }

    /// Makes the body of a download, which reads the wanted bytes block by block while somebody takes them. The first block is read
    /// before this returns, so that a file that cannot be read gets an error and no status 200.
    ///
    /// # Errors
    /// When the first block cannot be read. If a later one cannot, the body ends with an error.
    pub async fn into_body(self) -> Result<Body> {
        let (mut left, reading) = (self.range.clone(), Arc::new(self));
        let mut reads = std::iter::from_fn(move || {
            let (part, number, wanted) = reading.first_block(&left)?;
            left.start += wanted.len() as u64;
            let reading = reading.clone();
            Some(async move { anyhow::Ok(reading.block(part, number).await?.slice(wanted)) })
        });
        let first = OptionFuture::from(reads.next()).await.transpose()?;
        // Each later block has a task of its own. Otherwise it would stand still while a slow client reads, and its store would seem late.
        let tasks = stream::iter(reads).map(wire::task::spawn);
        let pieces = tasks.buffered(BLOCKS_AT_ONCE).map(|ended| ended?);
        let later = pieces.inspect_err(|error| tracing::error!("a download breaks off: {error:#}"));
        Ok(Body::from_stream(stream::iter(first.map(Ok)).chain(later)))
    }

    /// Reads the block with this number of the part `id`. The holders that this node knows are nearly always right. If none of them has
    /// the block, another store may have taken over, so the log is asked for the present ones.
    async fn block(&self, id: u64, number: u64) -> Result<Bytes> {
        if let Some(bytes_in_log) = &self.file.inline {
            return Ok(bytes_in_log.clone());
        }
        let (node, asked) = (&self.node, Question::Parts(Ids { ids: vec![id] }));
        let read = async |known: Parts| match known.parts.first() {
            Some(found) => node.read_block(id, &found.part, number).await,
            None => bail!("part {id} cannot be read now: the file was deleted meanwhile"),
        };
        match read(node.index.query_stale(asked.clone()).await?).await {
            Ok(block) => Ok(block),
            Err(_) => {
                let block = read(node.index.query(asked).await?).await;
                block.with_context(|| format!("file {:?}", self.name))
            }
        }
    }
}

/// Where a block of a part begins, and how many bytes it has.
pub fn block_at(part: &Part, number: u64) -> (u64, usize) {
    let begin = number * BLOCK_BYTES;
    let length = part.size.saturating_sub(begin).min(BLOCK_BYTES);
    (begin, length as usize)
}

impl Node {
    /// Reads the block `number` of the *part* (piece of a file) `id`. `part` is its record in the index: the checksum of each block,
    /// and the *holders*, the stores (one on each node) that have a copy. Tries one holder after another, until the checksum is right.
    ///
    /// # Errors
    /// No holder gives a good copy. The message lists the failure of each.
    pub async fn read_block(&self, id: u64, part: &Part, number: u64) -> Result<Bytes> {
        let (begin, length) = block_at(part, number);
        let checksum = part.checksums.get(number as usize).copied();
        let is_good =
            |block: &Bytes| block.len() == length && checksum == Some(crc32c::crc32c(block));
        let (disk, mut failures) = (&self.disk, Vec::new());
        let stores = self.index.stores().await?;
        for holder in self.in_reading_order(&part.holders) {
            let timer = self.time_read(holder);
            let store = stores.iter().find(|it| it.id == holder);
            let read = if holder == disk.id {
                let read = disk.read_soon(id, begin, length).await;
                read.context("the store of this node")
            } else if let Some(store) = store {
                self.peers.read(&store.address, id, begin, length).await
            } else {
                Err(anyhow!("store {holder:x} is not in the list of stores"))
            };
            drop(timer);
            match read {
                Ok(block) if is_good(&block) => return Ok(block),
                Ok(_) => {
                    let node = store.map_or("this node", |it| &it.node);
                    let reason = format!("store {holder:x} of {node} has a damaged copy");
                    tracing::error!("{reason} of part {id}: another one is read, if there is one");
                    failures.push(reason);
                    // Also if it is this node's own store: that is rare enough.
                    if let Some(store) = store {
                        self.peers.suspect(&store.address, id).await;
                    }
                }
                Err(reason) => {
                    self.note_failure(holder);
                    failures.push(format!("{reason:#}"));
                }
            }
        }
        bail!("part {id} cannot be read now: {}", failures.join("; "))
    }
}

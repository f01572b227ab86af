//! The label at the end of a part's file: whose the bytes are, and their checksums.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use bytes::Bytes;
use defish_core::{limits::BLOCK_BYTES, model::Part};
use prost::Message as _;

/// The largest label, with what follows it. A part of 5 GiB has 20 KiB of checksums, and a name has 1 KiB.
pub const LABEL_BYTES_MAX: usize = (64 << 10) + TAIL_BYTES;

/// What follows a label: its length, its checksum and the [`ENDING`].
const TAIL_BYTES: usize = 4 + 4 + ENDING.len();

/// How every file of a part ends, after the length of the label and its checksum.
const ENDING: &[u8; 8] = b"defish1\n";

/// The folder in which `defish rescue` names files by their ids. No bucket can have this name.
pub const RENAMED: &str = "_renamed";

/// What the end of a part's file says about it.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Label {
    /// The bucket of the file to which the part belongs.
    #[prost(string, tag = "1")]
    pub bucket: String,
    /// The name of that file.
    #[prost(string, tag = "2")]
    pub key: String,
    /// How many bytes the part has.
    #[prost(uint64, tag = "3")]
    pub size: u64,
    /// The CRC-32C of each MiB.
    #[prost(fixed32, repeated, tag = "4")]
    pub sums: Vec<u32>,
    /// The upload that the part belongs to; 0: the part is the whole file.
    #[prost(uint64, tag = "5")]
    pub upload: u64,
    /// Its number in that upload.
    #[prost(uint32, tag = "6")]
    pub number: u32,
    /// When its last byte came, by the clock of the gateway, in milliseconds since 1970. Ids do not tell which of two parts is newer,
    /// because each gateway takes many at once. 0: not known.
    #[prost(uint64, tag = "7")]
    pub date: u64,
}

impl Label {
    /// Replaces a damaged label when no other store has a good one. The log does not say to which file a part belongs, so this label
    /// names the part by its id.
    pub fn substitute(id: u64, part: &Part) -> Label {
        Label {
            bucket: RENAMED.to_owned(),
            key: id.to_string(),
            size: part.size,
            sums: part.checksums.clone(),
            ..Label::default()
        }
    }

    /// Counts the next bytes of the part.
    pub fn add(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let begun = self.size % BLOCK_BYTES;
            if begun == 0 {
                self.sums.push(0);
            }
            let room = (BLOCK_BYTES - begun) as usize;
            let (now, later) = bytes.split_at(room.min(bytes.len()));
            if let Some(sum) = self.sums.last_mut() {
                *sum = crc32c::crc32c_append(*sum, now);
            }
            self.size += now.len() as u64;
            bytes = later;
        }
    }

    /// The label as it stands in the file, after the part's bytes.
    pub fn ending(&self) -> Bytes {
        let mut ending = self.encode_to_vec();
        let length = u32::try_from(ending.len()).unwrap_or(u32::MAX);
        let sum = crc32c::crc32c(&ending);
        ending.extend(length.to_le_bytes());
        ending.extend(sum.to_le_bytes());
        ending.extend(ENDING);
        ending.into()
    }

    /// Whether it is the label of a part with this size and these checksums.
    pub fn is_of(&self, size: u64, sums: &[u32]) -> bool {
        self.size == size && self.sums == sums
    }

    /// Reads what [`Label::ending`] has written. `None`: these bytes are not exactly one whole label.
    pub fn read(bytes: &[u8]) -> Option<Label> {
        let (bytes, ending) = bytes.split_last_chunk::<8>()?;
        let (bytes, sum) = bytes.split_last_chunk::<4>()?;
        let (label, length) = bytes.split_last_chunk::<4>()?;
        let is_whole = ending == ENDING
            && label.len() == u32::from_le_bytes(*length) as usize
            && crc32c::crc32c(label) == u32::from_le_bytes(*sum);
        is_whole.then(|| Label::decode(label).ok())?
    }
}

/// Reads the label of a part's file, and nothing else.
///
/// # Errors
/// When the file cannot be read, or has no whole label.
pub fn label_of(path: &Path) -> io::Result<Label> {
    let file = File::open(path)?;
    let length = file.metadata()?.len();
    let read_end = |bytes: usize| {
        let from = length.saturating_sub(bytes.min(LABEL_BYTES_MAX) as u64);
        let mut end = vec![0; (length - from) as usize];
        file.read_exact_at(&mut end, from).map(|()| (from, end))
    };
    // The length of the label comes first, so that a bad sector among the bytes before it does no harm.
    let (_, tail) = read_end(TAIL_BYTES)?;
    let label_bytes = tail.first_chunk().map_or(0, |it| u32::from_le_bytes(*it));
    let (from, end) = read_end(TAIL_BYTES.saturating_add(label_bytes as usize))?;
    let label = Label::read(&end).filter(|it| it.size == from);
    let damaged = "the end of the copy is damaged or cut off";
    label.ok_or_else(|| io::Error::new(ErrorKind::InvalidData, damaged))
}

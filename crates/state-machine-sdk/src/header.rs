//! The records of this crate in a machine's storage: the header under key 0, and the outcomes of entries
//! ([`crate::outcomes`]) under their indices, which begin at 1.

use bytes::{Buf as _, BufMut as _};

use crate::{DurableStateMachine, Snapshot, StorageError, read};

/// The key of the header. Outcomes have keys from 1.
pub(crate) const HEADER_KEY: u64 = 0;

/// The version of the record layout. A storage with another version is refused. Version 1 had one record for each
/// outcome.
const FORMAT: u8 = 2;

const HEADER_BYTES: usize = 1 + 3 * 8 + 2 * 16;

/// The applied index and term, and the owner of the state.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Header {
    /// Index of the last entry applied; 0 when there was none.
    pub applied_index: u64,
    /// Term of that entry.
    pub applied_term: u64,
    /// Outcomes at or below this index are not kept.
    pub results_floor: u64,
    /// The cluster and node of the first handshake: the state belongs to them.
    pub binding: Option<Binding>,
}

/// The owner of a state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Binding {
    /// The cluster whose log the state comes from.
    pub cluster_id: u128,
    /// The node whose daemon sends the entries.
    pub node_id: u128,
}

impl Header {
    /// Writes the header as a record. Zero means "no owner"; no handshake may use zero as an id.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let owner = self.binding.as_ref();
        let mut bytes = Vec::with_capacity(HEADER_BYTES);
        bytes.put_u8(FORMAT);
        bytes.put_u64(self.applied_index);
        bytes.put_u64(self.applied_term);
        bytes.put_u64(self.results_floor);
        bytes.put_u128(owner.map_or(0, |owner| owner.cluster_id));
        bytes.put_u128(owner.map_or(0, |owner| owner.node_id));
        bytes
    }

    /// Decodes the *header*: the record that the SDK stores with the state machine's state. After a byte for the format, it has the
    /// last applied index and term; `results_floor`, the index up to which the outcomes of entries are no longer stored; and the
    /// `binding`, the cluster and node that own the state. A cluster id of 0 means that there is no owner yet.
    ///
    /// # Errors
    /// When the bytes are not a header of this version.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, StorageError> {
        let damaged = || StorageError::new("the header record of the storage is damaged");
        let (format, mut rest) = bytes.split_first().ok_or_else(damaged)?;
        if *format != FORMAT {
            return Err(StorageError::new(format!(
                "the storage was written in format {format}, and this program knows only format \
                 {FORMAT}: use the program that wrote it, or start with an empty storage"
            )));
        }
        if rest.len() != HEADER_BYTES - 1 {
            return Err(damaged());
        }
        // The fields are read in the order in which they stand here.
        Ok(Self {
            applied_index: rest.get_u64(),
            applied_term: rest.get_u64(),
            results_floor: rest.get_u64(),
            binding: Some(Binding {
                cluster_id: rest.get_u128(),
                node_id: rest.get_u128(),
            })
            .filter(|owner| owner.cluster_id != 0),
        })
    }

    /// Reads the header from a machine's storage; an empty storage gives the default.
    pub(crate) fn load(machine: &dyn DurableStateMachine) -> Result<Self, StorageError> {
        read(machine, Self::read)
    }

    /// Reads the header of a snapshot.
    pub(crate) fn read(snapshot: &dyn Snapshot) -> Result<Self, StorageError> {
        match snapshot.record_from(HEADER_KEY)? {
            Some((HEADER_KEY, bytes)) => Self::decode(&bytes),
            // There is no header. The record that was found contains outcomes.
            _ => Ok(Self::default()),
        }
    }
}

/// The node that a machine's state belongs to. Programs use this before they serve the machine, to recognise the
/// state of a retired node.
///
/// # Errors
/// When the storage fails or was written in an unknown layout.
pub fn bound_node_id(machine: &dyn DurableStateMachine) -> Result<Option<u128>, StorageError> {
    let binding = Header::load(machine)?.binding;
    Ok(binding.map(|binding| binding.node_id))
}

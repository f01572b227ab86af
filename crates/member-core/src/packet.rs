//! The datagrams between members, each of at most [`MAX_PACKET_BYTES`].
//!
//! ```text
//! JOIN       joiner   -> anyone       "here I am"; any member answers
//! JOINREPLY  anyone   -> joiner       "welcome (back)", with the joiner's neighbours
//! LEAVE      leaver   -> neighbours   "goodbye"; answered by ACK
//! HEARTBEAT  member  <-> neighbours   every gossip interval, both ways
//! PING       member   -> anyone       answered by ACK
//! PINGREQ    watcher  -> relay        "ping this one for me"; PING and ACK then carry `origin`
//! RELAYED    relay    -> watcher      "it answered me"
//! DIGEST     member   -> member       hashes of 64 parts of the view
//! DELTA      member   -> member       updates only
//! ```
//!
//! After its body, every packet has as many updates as fit. Only a JOIN has no news but the joining member's own
//! record. A stamp is a time of the sender's own clock. Another member that repeats it proves that it has received
//! the packet.
//!
//! Layout, all numbers big-endian: magic `LR`, version, type, CRC-32C of these four bytes and the rest of the packet;
//! flags; sender, incarnation, boot nonce; cluster if the sender has one; target if known; view hash; body; count of
//! updates; updates. Bytes after the last update are ignored, so that a later version may add some: see [`crate::Seal`].
//!
//! Decoding never panics: any bytes are either a packet or an error.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use bytes::{Buf, BufMut, TryGetError};

use crate::identity::{ClusterId, Incarnation, NodeId};
use crate::record::{
    Liveness, MAX_ACCUSERS, MAX_NAME_BYTES, Metadata, Record, Update, is_usable_address,
};

/// Largest payload of a datagram: below one MTU everywhere, so that nothing is fragmented.
pub const MAX_PACKET_BYTES: usize = 1200;

/// Parts of the ring that a digest hashes.
pub const BUCKETS: usize = 64;

/// One hash per part of the ring.
pub type Buckets = [u64; BUCKETS];

/// By how much a [seal](crate::Seal) lets a packet grow: magic and version, number of the key, nonce, and tag.
pub(crate) const SEAL_BYTES: usize = 3 + 4 + NONCE_BYTES + 16;

/// Random bytes in each seal.
pub const NONCE_BYTES: usize = 24;

/// What a member writes is smaller than [`MAX_PACKET_BYTES`], so that there is room for a seal.
const MAX_WRITTEN_BYTES: usize = MAX_PACKET_BYTES - SEAL_BYTES;

const MAGIC: [u8; 2] = *b"LR";
/// A datagram that begins with this is sealed.
pub(crate) const SEALED_MAGIC: [u8; 2] = *b"LS";
const VERSION: u8 = 1;
/// Magic, version, type and checksum.
const PREFIX_BYTES: usize = 8;

const FLAG_CLUSTER: u8 = 1;
const FLAG_TARGET: u8 = 2;

const RECORD_V6: u8 = 1;
const RECORD_CLUSTER: u8 = 2;
const RECORD_RAFT_ANNOUNCED: u8 = 4;

/// Who sends, to whom, and how its view hashes.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Header {
    /// The sender.
    pub sender: NodeId,
    /// The sender's own incarnation.
    pub incarnation: Incarnation,
    /// Drawn at the sender's start.
    pub boot_nonce: u64,
    /// The cluster that the sender is bound to.
    pub cluster_id: Option<ClusterId>,
    /// The member for which the packet is meant. `None` if the sender only knows an address.
    pub target: Option<NodeId>,
    /// Hash of the part of the sender's view that the target may have, too.
    pub view_hash: u64,
}

/// The member for which another member sends a PING.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Origin {
    /// The watcher that asked.
    pub node_id: NodeId,
    /// The watcher's stamp.
    pub stamp: u64,
}

/// The kinds of packets.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Body {
    /// "Here I am."
    Join {
        /// The joiner's clock.
        stamp: u64,
    },
    /// The answer to JOIN.
    JoinReply {
        /// The joiner's stamp.
        echo: u64,
        /// The joiner was known here from an earlier boot.
        rejoin: bool,
    },
    /// "Goodbye."
    Leave {
        /// The leaver's clock.
        stamp: u64,
    },
    /// Both ways between neighbours.
    Heartbeat {
        /// The sender's clock.
        stamp: u64,
        /// The target's newest stamp that the sender has received; 0: none.
        echo: u64,
    },
    /// "Do you hear me?"
    Ping {
        /// The sender's clock.
        stamp: u64,
        /// Set if the PING is sent for another member.
        origin: Option<Origin>,
    },
    /// "I hear you."
    Ack {
        /// The stamp of what is acknowledged.
        echo: u64,
        /// As in the PING.
        origin: Option<Origin>,
    },
    /// "Ping this one for me."
    PingReq {
        /// The asker's clock.
        stamp: u64,
        /// Whom to ping.
        subject: NodeId,
    },
    /// "It answered me."
    Relayed {
        /// The asker's stamp.
        echo: u64,
        /// Who answered.
        subject: NodeId,
    },
    /// Hashes of the sender's view.
    Digest {
        /// Sent in answer to a digest: not answered by another.
        reply: bool,
        /// One per part of the ring.
        buckets: Box<Buckets>,
    },
    /// Updates only.
    Delta,
}

/// A whole packet, decoded.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Packet {
    /// Sender, target, and the hash of the sender's view.
    pub header: Header,
    /// The message.
    pub body: Body,
    /// News of any members.
    pub updates: Vec<Update>,
}

/// Why bytes are not a packet. The sender gets no answer and the state does not change.
#[derive(Debug, Clone, PartialEq, Eq, Hash, thiserror::Error)]
pub enum DecodeError {
    /// Too large for any packet.
    #[error("the datagram has {0} bytes, more than {MAX_PACKET_BYTES}")]
    TooLarge(usize),
    /// It ends in the middle of a field.
    #[error("the datagram ends before its last field")]
    TooShort,
    /// Some other protocol.
    #[error("the datagram is not of this protocol")]
    Magic,
    /// Only who has the key can read it.
    #[error(
        "it is sealed, and this node does not have the key. If one of your nodes sent it, copy secure/authority.pem from that \
         node to this one"
    )]
    Sealed,
    /// A member of a secure cluster believes only what is sealed.
    #[error(
        "it is not sealed with the key of this cluster. If one of your nodes keeps sending such datagrams, upgrade it, or copy the newest \
         secure/authority.pem to the node that lacks it, and restart that node. Do not give that file to a node of another cluster"
    )]
    Unsealed,
    /// A version that this program does not speak.
    #[error("the datagram has version {0}, this program speaks version {VERSION}")]
    Version(u8),
    /// Damaged on its way.
    #[error("the datagram is damaged: its checksum does not match")]
    Checksum,
    /// A kind of packet that this program does not know.
    #[error("unknown packet type {0}")]
    UnknownType(u8),
    /// A value that no member sends.
    #[error("the datagram has an impossible {0}")]
    Impossible(&'static str),
}

impl From<TryGetError> for DecodeError {
    fn from(_: TryGetError) -> Self {
        Self::TooShort
    }
}

impl Body {
    fn code(&self) -> u8 {
        match self {
            Self::Join { .. } => 0,
            Self::JoinReply { .. } => 1,
            Self::Leave { .. } => 2,
            Self::Heartbeat { .. } => 3,
            Self::Ping { .. } => 4,
            Self::Ack { .. } => 5,
            Self::PingReq { .. } => 6,
            Self::Relayed { .. } => 7,
            Self::Digest { .. } => 8,
            Self::Delta => 9,
        }
    }
}

/// Writes one packet: header and body first, then updates while they fit.
pub(crate) struct PacketWriter {
    bytes: Vec<u8>,
    count_at: usize,
}

impl PacketWriter {
    /// Begins a gossip packet: writes the prefix, the header and the body. The four bytes of the checksum and the
    /// number of updates are 0 for now: [`Self::push`] counts the updates, and [`Self::finish`] writes the checksum.
    pub(crate) fn new(header: &Header, body: &Body) -> Self {
        let mut bytes = Vec::with_capacity(MAX_PACKET_BYTES);
        bytes.put_slice(&MAGIC);
        bytes.put_slice(&[VERSION, body.code(), 0, 0, 0, 0]);
        // The flags say which of the two optional ids follow: the sender's cluster, and the receiver (`target`).
        let flags = u8::from(header.cluster_id.is_some()) * FLAG_CLUSTER
            + u8::from(header.target.is_some()) * FLAG_TARGET;
        bytes.push(flags);
        bytes.put_u128(header.sender.0);
        bytes.put_u64(header.incarnation.value());
        // A random number that identifies the sending process.
        bytes.put_u64(header.boot_nonce);
        let cluster = header.cluster_id.map(|cluster| cluster.0);
        let target = header.target.map(|target| target.0);
        for id in cluster.into_iter().chain(target) {
            bytes.put_u128(id);
        }
        // A hash of the sender's member list, by which the receiver notices differences.
        bytes.put_u64(header.view_hash);
        write_body(&mut bytes, body);
        let count_at = bytes.len();
        bytes.push(0);
        Self { bytes, count_at }
    }

    /// Appends the record of one member to the packet, and raises the packet's count of records, which is the byte at
    /// `count_at`. The record of a suspect is followed by the ids of the members that suspect it (`accusers`). Returns `false`,
    /// and leaves the packet as it was, if the packet would be too long or the count would overflow.
    pub(crate) fn push(&mut self, record: &Record, accusers: &BTreeSet<NodeId>) -> bool {
        let length_before = self.bytes.len();
        write_record(&mut self.bytes, record);
        if record.state == Liveness::Suspect {
            let accusers = accusers.iter().take(MAX_ACCUSERS);
            self.bytes.push(accusers.len() as u8);
            for accuser in accusers {
                self.bytes.put_u128(accuser.0);
            }
        }
        if self.bytes.len() > MAX_WRITTEN_BYTES || self.bytes[self.count_at] == u8::MAX {
            self.bytes.truncate(length_before);
            return false;
        }
        self.bytes[self.count_at] += 1;
        true
    }

    pub(crate) fn finish(mut self) -> Vec<u8> {
        set_checksum(&mut self.bytes);
        self.bytes
    }
}

/// Writes the checksum, after bytes were changed or added.
pub(crate) fn set_checksum(bytes: &mut [u8]) {
    if bytes.len() >= PREFIX_BYTES {
        let checksum = checksum(bytes);
        bytes[4..PREFIX_BYTES].copy_from_slice(&checksum.to_be_bytes());
    }
}

/// Over everything but the checksum itself. `bytes` holds the whole prefix.
fn checksum(bytes: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&bytes[..4]), &bytes[PREFIX_BYTES..])
}

/// Appends the fields of a gossip packet that depend on its type. [`Reader::body`] reads them in the same order.
///
/// A `stamp` is a timestamp of the sender, and an `echo` repeats a received stamp as proof of receipt. `subject` and `origin`
/// serve SWIM's indirect probes: the member to be pinged, and the member that asked for it. `buckets` are hashes of parts of
/// the member list.
fn write_body(bytes: &mut Vec<u8>, body: &Body) {
    match body {
        Body::Join { stamp } | Body::Leave { stamp } => bytes.put_u64(*stamp),
        Body::JoinReply { echo, rejoin } => {
            bytes.put_u64(*echo);
            bytes.push(u8::from(*rejoin));
        }
        Body::Heartbeat { stamp, echo } => {
            bytes.put_u64(*stamp);
            bytes.put_u64(*echo);
        }
        Body::Ping { stamp, origin } => write_ping(bytes, *stamp, *origin),
        Body::Ack { echo, origin } => write_ping(bytes, *echo, *origin),
        Body::PingReq { stamp, subject } => {
            bytes.put_u64(*stamp);
            bytes.put_u128(subject.0);
        }
        Body::Relayed { echo, subject } => {
            bytes.put_u64(*echo);
            bytes.put_u128(subject.0);
        }
        Body::Digest { reply, buckets } => {
            bytes.push(u8::from(*reply));
            for bucket in buckets.iter() {
                bytes.put_u64(*bucket);
            }
        }
        // This type has no fields. It only carries the membership updates that follow every body.
        Body::Delta => {}
    }
}

/// Writes the body of a PING, or of its ACK.
fn write_ping(bytes: &mut Vec<u8>, stamp: u64, origin: Option<Origin>) {
    bytes.put_u64(stamp);
    bytes.push(u8::from(origin.is_some()));
    if let Some(origin) = origin {
        bytes.put_u128(origin.node_id.0);
        bytes.put_u64(origin.stamp);
    }
}

/// Serialises the gossip record of one member: id, incarnation, state, flags, and the member's addresses, cluster and name. The
/// hash by which members compare their lists is calculated from the same bytes.
pub(crate) fn write_record(bytes: &mut Vec<u8>, record: &Record) {
    let metadata = &record.metadata;
    bytes.put_u128(record.node_id.0);
    bytes.put_u64(record.incarnation.value());
    bytes.push(record.state as u8);
    let flags = u8::from(metadata.address.is_ipv6()) * RECORD_V6
        + u8::from(metadata.cluster_id.is_some()) * RECORD_CLUSTER
        + u8::from(metadata.raft_announced) * RECORD_RAFT_ANNOUNCED;
    bytes.push(flags);
    // A random number that identifies the member's present process.
    bytes.put_u64(metadata.boot_nonce);
    match metadata.address.ip() {
        IpAddr::V4(ip) => bytes.put_slice(&ip.octets()),
        IpAddr::V6(ip) => bytes.put_slice(&ip.octets()),
    }
    bytes.put_u16(metadata.address.port());
    bytes.put_u16(metadata.raft_port);
    if let Some(cluster_id) = metadata.cluster_id {
        bytes.put_u128(cluster_id.0);
    }
    let name = metadata.name.as_bytes();
    let name = &name[..name.len().min(MAX_NAME_BYTES)];
    bytes.push(name.len() as u8);
    bytes.put_slice(name);
}

/// What is left to read.
struct Reader<'a> {
    bytes: &'a [u8],
}

impl Reader<'_> {
    fn flag(&mut self) -> Result<bool, DecodeError> {
        match self.bytes.try_get_u8()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(DecodeError::Impossible("flag")),
        }
    }
    fn incarnation(&mut self) -> Result<Incarnation, DecodeError> {
        Incarnation::from_wire(self.bytes.try_get_u64()?)
            .ok_or(DecodeError::Impossible("incarnation"))
    }

    /// Reads an id that is only there if a flag says so.
    fn id_if(&mut self, is_there: bool) -> Result<Option<u128>, TryGetError> {
        is_there.then(|| self.bytes.try_get_u128()).transpose()
    }

    fn name(&mut self) -> Result<String, DecodeError> {
        let length = usize::from(self.bytes.try_get_u8()?);
        if length > MAX_NAME_BYTES {
            return Err(DecodeError::Impossible("length of a name"));
        }
        let bytes = self.bytes.split_off(..length);
        match str::from_utf8(bytes.ok_or(DecodeError::TooShort)?) {
            Ok(name) if !name.chars().any(char::is_control) => Ok(name.to_owned()),
            _ => Err(DecodeError::Impossible("name of a member")),
        }
    }

    fn origin(&mut self) -> Result<Option<Origin>, DecodeError> {
        if !self.flag()? {
            return Ok(None);
        }
        Ok(Some(Origin {
            node_id: NodeId(self.bytes.try_get_u128()?),
            stamp: self.bytes.try_get_u64()?,
        }))
    }

    /// Reads the header that [`PacketWriter::new`] writes, from its flags on.
    fn header(&mut self) -> Result<Header, DecodeError> {
        let flags = self.bytes.try_get_u8()?;
        Ok(Header {
            sender: NodeId(self.bytes.try_get_u128()?),
            incarnation: self.incarnation()?,
            boot_nonce: self.bytes.try_get_u64()?,
            cluster_id: self.id_if(flags & FLAG_CLUSTER != 0)?.map(ClusterId),
            target: self.id_if(flags & FLAG_TARGET != 0)?.map(NodeId),
            view_hash: self.bytes.try_get_u64()?,
        })
    }

    /// Reads the body of a gossip packet whose type has this code ([`Body::code`]).
    ///
    /// A `stamp` is a timestamp of the sender, and an `echo` repeats a received stamp as proof of receipt. `subject` and
    /// `origin` serve SWIM's indirect probes: the member to be pinged, and the member that asked for it. A `Digest` has hashes
    /// of parts of the member list. A `Delta` has no fields: it only carries the membership updates that follow every body.
    fn body(&mut self, code: u8) -> Result<Body, DecodeError> {
        Ok(match code {
            0 => Body::Join {
                stamp: self.bytes.try_get_u64()?,
            },
            1 => Body::JoinReply {
                echo: self.bytes.try_get_u64()?,
                rejoin: self.flag()?,
            },
            2 => Body::Leave {
                stamp: self.bytes.try_get_u64()?,
            },
            3 => Body::Heartbeat {
                stamp: self.bytes.try_get_u64()?,
                echo: self.bytes.try_get_u64()?,
            },
            4 => Body::Ping {
                stamp: self.bytes.try_get_u64()?,
                origin: self.origin()?,
            },
            5 => Body::Ack {
                echo: self.bytes.try_get_u64()?,
                origin: self.origin()?,
            },
            6 => Body::PingReq {
                stamp: self.bytes.try_get_u64()?,
                subject: NodeId(self.bytes.try_get_u128()?),
            },
            7 => Body::Relayed {
                echo: self.bytes.try_get_u64()?,
                subject: NodeId(self.bytes.try_get_u128()?),
            },
            8 => {
                let reply = self.flag()?;
                let mut buckets = Box::new([0; BUCKETS]);
                for bucket in buckets.iter_mut() {
                    *bucket = self.bytes.try_get_u64()?;
                }
                Body::Digest { reply, buckets }
            }
            9 => Body::Delta,
            unknown => return Err(DecodeError::UnknownType(unknown)),
        })
    }

    /// Reads the record of one member, as [`write_record`] writes it. Refuses values that no member can have.
    fn record(&mut self) -> Result<Record, DecodeError> {
        let node_id = NodeId(self.bytes.try_get_u128()?);
        let incarnation = self.incarnation()?;
        let state = match self.bytes.try_get_u8()? {
            0 => Liveness::Alive,
            1 => Liveness::Suspect,
            2 => Liveness::Dead,
            3 => Liveness::Left,
            _ => return Err(DecodeError::Impossible("state of a member")),
        };
        let flags = self.bytes.try_get_u8()?;
        // A random number that identifies the member's present process.
        let boot_nonce = self.bytes.try_get_u64()?;
        let ip = match flags & RECORD_V6 {
            0 => IpAddr::V4(Ipv4Addr::from(self.bytes.try_get_u32()?)),
            _ => IpAddr::V6(Ipv6Addr::from(self.bytes.try_get_u128()?)),
        };
        let address = SocketAddr::new(ip, self.bytes.try_get_u16()?);
        if !is_usable_address(&address) {
            return Err(DecodeError::Impossible("address of a member"));
        }
        // The fields are read in the order in which they stand here.
        let metadata = Metadata {
            boot_nonce,
            address,
            raft_announced: flags & RECORD_RAFT_ANNOUNCED != 0,
            raft_port: self.bytes.try_get_u16()?,
            cluster_id: self.id_if(flags & RECORD_CLUSTER != 0)?.map(ClusterId),
            name: self.name()?,
        };
        Ok(Record {
            node_id,
            incarnation,
            state,
            metadata,
        })
    }

    fn update(&mut self) -> Result<Update, DecodeError> {
        let record = self.record()?;
        let mut accusers = BTreeSet::new();
        if record.state == Liveness::Suspect {
            let count = usize::from(self.bytes.try_get_u8()?);
            if count > MAX_ACCUSERS {
                return Err(DecodeError::Impossible("number of accusers"));
            }
            for _ in 0..count {
                accusers.insert(NodeId(self.bytes.try_get_u128()?));
            }
        }
        Ok(Update { record, accusers })
    }
}

impl Packet {
    /// Reads a gossip datagram: checks its size, magic, version and checksum, and then reads the header, the body, and
    /// the news about members (`updates`).
    ///
    /// # Errors
    /// [`DecodeError`] for everything that no member of this version sends.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        if bytes.len() > MAX_PACKET_BYTES {
            return Err(DecodeError::TooLarge(bytes.len()));
        }
        let mut reader = Reader { bytes };
        match reader.bytes.try_get_u16()?.to_be_bytes() {
            MAGIC => {}
            // An encrypted datagram, which must be decrypted before it can be decoded.
            SEALED_MAGIC => return Err(DecodeError::Sealed),
            _ => return Err(DecodeError::Magic),
        }
        let version = reader.bytes.try_get_u8()?;
        if version != VERSION {
            return Err(DecodeError::Version(version));
        }
        let code = reader.bytes.try_get_u8()?;
        if reader.bytes.try_get_u32()? != checksum(bytes) {
            return Err(DecodeError::Checksum);
        }
        let header = reader.header()?;
        let body = reader.body(code)?;
        let count = reader.bytes.try_get_u8()?;
        let updates = (0..count)
            .map(|_| reader.update())
            .collect::<Result<_, _>>()?;
        Ok(Self {
            header,
            body,
            updates,
        })
    }

    /// Writes the packet; `None` when it does not fit [`MAX_PACKET_BYTES`] with a seal.
    pub fn encode(&self) -> Option<Vec<u8>> {
        let mut writer = PacketWriter::new(&self.header, &self.body);
        self.updates
            .iter()
            .all(|update| writer.push(&update.record, &update.accusers))
            .then(|| writer.finish())
    }
}

#[cfg(test)]
pub(crate) mod testing {
    //! Any packets, for the tests of this crate.

    use proptest::prelude::*;

    use super::*;
    use crate::identity::MAX_BOOT_EPOCH;

    fn incarnation() -> impl Strategy<Value = Incarnation> {
        (1..=MAX_BOOT_EPOCH, any::<u32>()).prop_filter_map("in range", |(epoch, low)| {
            Incarnation::from_wire(u64::from(epoch) << 32 | u64::from(low))
        })
    }

    fn address() -> impl Strategy<Value = SocketAddr> {
        let v4 = any::<u32>().prop_map(|ip| IpAddr::V4(Ipv4Addr::from(ip)));
        let v6 = any::<u128>().prop_map(|ip| IpAddr::V6(Ipv6Addr::from(ip)));
        (prop_oneof![v4, v6], 1..=u16::MAX)
            .prop_map(|(ip, port)| SocketAddr::new(ip, port))
            .prop_filter("usable", is_usable_address)
    }

    fn metadata() -> impl Strategy<Value = Metadata> {
        let cluster_id = prop::option::of((0..3_u128).prop_map(ClusterId));
        let name = "\\PC{0,70}".prop_map(|name| crate::record::usable_name(&name));
        (
            any::<u64>(),
            address(),
            any::<u16>(),
            any::<bool>(),
            name,
            cluster_id,
        )
            .prop_map(
                |(boot_nonce, address, raft_port, raft_announced, name, cluster_id)| Metadata {
                    boot_nonce,
                    address,
                    raft_port,
                    raft_announced,
                    name,
                    cluster_id,
                },
            )
    }

    pub(crate) fn record() -> impl Strategy<Value = Record> {
        let state = prop::sample::select(vec![
            Liveness::Alive,
            Liveness::Suspect,
            Liveness::Dead,
            Liveness::Left,
        ]);
        (any::<u128>(), incarnation(), state, metadata()).prop_map(
            |(node_id, incarnation, state, metadata)| Record {
                node_id: NodeId(node_id),
                incarnation,
                state,
                metadata,
            },
        )
    }

    fn update() -> impl Strategy<Value = Update> {
        let accusers =
            prop::collection::btree_set(any::<u128>().prop_map(NodeId), 0..=MAX_ACCUSERS);
        (record(), accusers).prop_map(|(record, accusers)| Update {
            accusers: if record.state == Liveness::Suspect {
                accusers
            } else {
                BTreeSet::new()
            },
            record,
        })
    }

    fn body() -> impl Strategy<Value = Body> {
        let origin =
            prop::option::of(
                (any::<u128>(), any::<u64>()).prop_map(|(id, stamp)| Origin {
                    node_id: NodeId(id),
                    stamp,
                }),
            );
        let numbers = (
            any::<u64>(),
            any::<u64>(),
            any::<u128>(),
            any::<bool>(),
            0..10,
        );
        (numbers, origin, any::<[u64; 2]>()).prop_map(
            |((stamp, echo, id, flag, kind), origin, seed)| match kind {
                0 => Body::Join { stamp },
                1 => Body::JoinReply { echo, rejoin: flag },
                2 => Body::Leave { stamp },
                3 => Body::Heartbeat { stamp, echo },
                4 => Body::Ping { stamp, origin },
                5 => Body::Ack { echo, origin },
                6 => Body::PingReq {
                    stamp,
                    subject: NodeId(id),
                },
                7 => Body::Relayed {
                    echo,
                    subject: NodeId(id),
                },
                8 => {
                    let mut buckets = Box::new([0; BUCKETS]);
                    for (i, bucket) in buckets.iter_mut().enumerate() {
                        *bucket = seed[i % 2].rotate_left(i as u32);
                    }
                    Body::Digest {
                        reply: flag,
                        buckets,
                    }
                }
                _ => Body::Delta,
            },
        )
    }

    fn header() -> impl Strategy<Value = Header> {
        let id = || any::<u128>().prop_map(NodeId);
        let cluster_id = prop::option::of((0..3_u128).prop_map(ClusterId));
        (
            id(),
            incarnation(),
            any::<u64>(),
            cluster_id,
            prop::option::of(id()),
            any::<u64>(),
        )
            .prop_map(
                |(sender, incarnation, boot_nonce, cluster_id, target, view_hash)| Header {
                    sender,
                    incarnation,
                    boot_nonce,
                    cluster_id,
                    target,
                    view_hash,
                },
            )
    }

    pub(crate) fn packet() -> impl Strategy<Value = Packet> {
        (header(), body(), prop::collection::vec(update(), 0..3)).prop_map(
            |(header, body, updates)| Packet {
                header,
                body,
                updates,
            },
        )
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use proptest::prelude::*;

    use super::testing::{packet, record};
    use super::*;

    proptest! {
        #[test]
        fn a_packet_is_read_as_it_was_written(packet in packet()) {
            if let Some(bytes) = packet.encode() {
                prop_assert!(bytes.len() <= MAX_WRITTEN_BYTES);
                prop_assert_eq!(Packet::decode(&bytes), Ok(packet));
            }
        }

        #[test]
        fn decoding_any_bytes_ends_with_a_packet_or_a_reason(
            bytes in prop::collection::vec(any::<u8>(), 0..1300),
        ) {
            let mut bytes = bytes;
            let _ = Packet::decode(&bytes);
            // Past magic, version and checksum.
            for (place, byte) in bytes.iter_mut().zip([b'L', b'R', VERSION]) {
                *place = byte;
            }
            set_checksum(&mut bytes);
            let _ = Packet::decode(&bytes);
        }

        #[test]
        fn decoding_damaged_packets_ends_with_a_packet_or_a_reason(
            packet in packet(),
            damage in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..8),
            cut in any::<prop::sample::Index>(),
        ) {
            let Some(mut bytes) = packet.encode() else { return Ok(()) };
            let whole = bytes.clone();
            for (place, byte) in &damage {
                let place = place.index(bytes.len());
                bytes[place] = *byte;
            }
            if bytes != whole {
                prop_assert!(Packet::decode(&bytes).is_err(), "damage passed the checksum");
            }
            set_checksum(&mut bytes);
            let _ = Packet::decode(&bytes);
            bytes.truncate(cut.index(bytes.len()));
            prop_assert!(Packet::decode(&bytes).is_err(), "a torn packet passed the checksum");
            set_checksum(&mut bytes);
            let _ = Packet::decode(&bytes);
        }

        #[test]
        fn no_packet_is_larger_than_it_may_be(packet in packet(), records in prop::collection::vec(record(), 0..60)) {
            let accusers: BTreeSet<NodeId> = (0..9).map(NodeId).collect();
            let mut writer = PacketWriter::new(&packet.header, &packet.body);
            let mut written = 0;
            for record in &records {
                if !writer.push(record, &accusers) {
                    break;
                }
                written += 1;
            }
            prop_assert!(written > 0 || records.is_empty(), "one record always fits");
            let bytes = writer.finish();
            prop_assert!(bytes.len() <= MAX_WRITTEN_BYTES);
            prop_assert_eq!(Packet::decode(&bytes).unwrap().updates.len(), written);
        }
    }

    #[test]
    fn refusals_say_what_is_wrong() {
        assert_eq!(Packet::decode(b""), Err(DecodeError::TooShort));
        assert_eq!(Packet::decode(b"9"), Err(DecodeError::TooShort));
        assert_eq!(Packet::decode(b"2//5//1"), Err(DecodeError::Magic));
        assert_eq!(Packet::decode(b"LS\x01"), Err(DecodeError::Sealed));
        assert_eq!(Packet::decode(b"LR\x07"), Err(DecodeError::Version(7)));
        assert_eq!(Packet::decode(&[0; 1201]), Err(DecodeError::TooLarge(1201)));
        let header = Header {
            sender: NodeId(1),
            incarnation: Incarnation::first_of(1),
            boot_nonce: 1,
            cluster_id: None,
            target: None,
            view_hash: 0,
        };
        let packet = Packet {
            header,
            body: Body::Delta,
            updates: Vec::new(),
        };
        let mut bytes = packet.encode().unwrap();
        bytes[3] = 99;
        assert_eq!(Packet::decode(&bytes), Err(DecodeError::Checksum));
        set_checksum(&mut bytes);
        assert_eq!(Packet::decode(&bytes), Err(DecodeError::UnknownType(99)));
    }
}

//! Who votes (§6, and chapter 4 of the dissertation).
//!
//! Every change of voters uses joint consensus, so any number of voters may change at once. A configuration
//! decides from the moment when its entry is appended. If that entry is truncated, the one before decides
//! again.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};

use crate::agreement::Agreement;
use crate::dates::Calendar;
use crate::entry::BadPayload;
use crate::formats::{FIRST_VERSION, FORMAT, Format, OLDEST_FORMAT, Version};
use crate::ids::{ClusterId, Index, NodeId};

/// Most nodes in one configuration: a limit for messages and memory.
pub const MAX_CONFIGURATION_NODES: u32 = 100_000;

/// Longest [`Configuration::reason`], in bytes.
pub const MAX_REASON_BYTES: usize = 200;

/// Which nodes vote and which ones only receive the log, as one entry of the log says it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Configuration {
    /// The voters; in a joint configuration, those of C_new.
    pub voters: BTreeSet<NodeId>,
    /// The voters of C_old while the change is joint; empty otherwise.
    pub outgoing: BTreeSet<NodeId>,
    /// Nodes that receive the log and have no vote. They may become voters.
    pub learners: BTreeSet<NodeId>,
    /// Ids that were removed: they never vote, and are never added again (rule: removed for good).
    pub removed: BTreeSet<NodeId>,
    /// The cluster takes entries of clients: there was a second node in a configuration at some time, or the
    /// founder is a single node by its settings (rule: founding).
    pub grown: bool,
    /// Why the change was made, for people.
    pub reason: String,
    /// Clusters that this one has replaced in a recovery. Their nodes must not vote any more, nor take writes.
    /// Since format 2.
    pub predecessors: BTreeSet<ClusterId>,
    /// Those of `removed` that a person took out. Such a node stays out until a person wants it back. Since
    /// format 2.
    pub expelled: BTreeSet<NodeId>,
    /// See [`Configuration::version`]. 0 stands for the first one. Since format 3.
    pub newer_version: Version,
    /// Which date the entries behind this one have (rule: dates). Since format 4.
    pub calendar: Calendar,
    /// What all nodes have agreed on besides. Since format 5.
    pub agreement: Agreement,
    /// All programs in the cluster read this format, and so must those that come later. From this entry on, it may also be
    /// used for what is beside the log, such as the sessions in snapshots. 0: not known. Since format 7.
    pub read_by_all: Format,
}

/// The formats that have added fields.
const FORMATS_WITH_FIELDS: RangeInclusive<Format> = 2..=7;

/// In the byte of `grown`, each of those formats has a flag: its fields are there. They follow the reason, in the order
/// of the formats. The other bits are `grown` itself.
fn flag_of(format: Format) -> u8 {
    1 << (format - 1)
}

impl Configuration {
    /// The first configuration: the founder is the only voter. `alone`: the cluster is for a single node, and
    /// takes entries of clients at once (rule: founding).
    pub fn founding(founder: NodeId, alone: bool) -> Configuration {
        Configuration {
            voters: BTreeSet::from([founder]),
            grown: alone,
            reason: "the cluster was founded".to_owned(),
            ..Configuration::default()
        }
    }

    /// The lowest format that a program must read to read this configuration.
    pub fn format(&self) -> Format {
        if self.read_by_all > 0 {
            self.read_by_all.max(self.agreement.format).max(7)
        } else if self.agreement != Agreement::default() {
            self.agreement.format.max(5)
        } else if self.calendar != Calendar::default() {
            4
        } else if self.newer_version > 0 {
            3
        } else if self.predecessors.is_empty() && self.expelled.is_empty() {
            OLDEST_FORMAT
        } else {
            2
        }
    }

    /// The version of the state machine's behaviour that is in force after this entry (rule: version in force).
    pub fn version(&self) -> Version {
        self.newer_version.max(FIRST_VERSION)
    }

    /// Whether a change is under way, and two majorities are needed: one of the old voters and one of the new
    /// ones.
    pub fn is_joint(&self) -> bool {
        !self.outgoing.is_empty()
    }

    /// Whether `node` is an old or a new voter.
    pub fn is_voter(&self, node: NodeId) -> bool {
        self.voters.contains(&node) || self.outgoing.contains(&node)
    }

    /// Whether `node` receives the log.
    pub fn contains(&self, node: NodeId) -> bool {
        self.is_voter(node) || self.learners.contains(&node)
    }

    /// Whether `node` was removed for good. Not yet true while the change is joint: until C_new is committed,
    /// C_old may need the node's vote (rule: graceful leave).
    pub fn has_left(&self, node: NodeId) -> bool {
        self.removed.contains(&node) && !self.contains(node)
    }

    /// The nodes that have left because a person took them out (rule: an order names one node).
    pub fn taken_out(&self) -> impl Iterator<Item = NodeId> {
        self.expelled
            .iter()
            .copied()
            .filter(|it| self.has_left(*it))
    }

    /// All nodes that receive the log.
    pub fn members(&self) -> BTreeSet<NodeId> {
        self.voters
            .iter()
            .chain(&self.outgoing)
            .chain(&self.learners)
            .copied()
            .collect()
    }

    /// All old and new voters.
    pub fn all_voters(&self) -> BTreeSet<NodeId> {
        self.voters.union(&self.outgoing).copied().collect()
    }

    /// Whether the nodes for which `has` is true are a majority; of the old voters, too, while the change is
    /// joint.
    pub fn is_quorum(&self, has: impl Fn(NodeId) -> bool) -> bool {
        let majority = |voters: &BTreeSet<NodeId>| {
            let counted = voters.iter().chain(self.counted_learners());
            counted.filter(|voter| has(**voter)).count() >= majority_of(voters.len())
        };
        if test_injects_bug!(JointOldHalfOnly) && self.is_joint() {
            return majority(&self.outgoing);
        }
        let old_half = || self.outgoing.is_empty() || test_injects_bug!(JointNewHalfOnly);
        majority(&self.voters) && (old_half() || majority(&self.outgoing))
    }

    /// The highest log index that a majority of the voters has reached (§5.3). In a joint configuration both the new voters and
    /// the old ones (`outgoing`) need a majority. `reached` gives the index of each voter. Also used for the median of the
    /// voters' clocks (rule: dates).
    pub fn quorum_index(&self, reached: impl Fn(NodeId) -> Index) -> Index {
        let median = |voters: &BTreeSet<NodeId>| {
            // `counted_learners` is empty, unless a test injects the bug that learners count.
            let counted = voters.iter().chain(self.counted_learners());
            let mut indices: Vec<Index> = counted.map(|voter| reached(*voter)).collect();
            indices.sort_unstable_by(|a, b| b.cmp(a));
            // Highest first: the last one of the first majority is what all of that majority have reached.
            let last_of_majority = majority_of(voters.len()) - 1;
            indices.get(last_of_majority).copied().unwrap_or(0)
        };
        if test_injects_bug!(JointOldHalfOnly) && self.is_joint() {
            return median(&self.outgoing);
        }
        let new = median(&self.voters);
        if self.outgoing.is_empty() || test_injects_bug!(JointNewHalfOnly) {
            new
        } else {
            new.min(median(&self.outgoing))
        }
    }

    /// Empty, because no learner counts for a majority. Only a mutant makes them count.
    fn counted_learners(&self) -> impl Iterator<Item = &NodeId> {
        let count = if test_injects_bug!(LearnersCount) {
            usize::MAX
        } else {
            0
        };
        self.learners.iter().take(count)
    }

    /// The configuration that ends this joint one (C_new), with the new voters only.
    pub fn leave_joint(&self) -> Configuration {
        let mut next = self.clone();
        next.outgoing.clear();
        next
    }

    /// Length of [`Configuration::encode`]'s bytes.
    pub fn encoded_len(&self) -> usize {
        let nodes =
            self.voters.len() + self.outgoing.len() + self.learners.len() + self.removed.len();
        let format = self.format();
        let newer = FORMATS_WITH_FIELDS.filter(|added| *added <= format);
        let newer = newer.map(|added| match added {
            2 => 4 * 2 + 16 * (self.predecessors.len() + self.expelled.len()),
            4 => 16,
            5 => 12 + self.agreement.content.len(),
            _ => 4,
        });
        4 * 5 + 16 * nodes + 1 + self.reason.len() + newer.sum::<usize>()
    }

    /// Serialises the configuration, for a log entry or a snapshot. The fields of format 1 come first, and each later format
    /// has added fields at the end. Fields are written only up to the newest format that this configuration needs, so that
    /// older releases can read it as long as no newer field is in use.
    pub fn encode(&self, out: &mut impl BufMut) {
        for set in [&self.voters, &self.outgoing, &self.learners, &self.removed] {
            put_ids(out, set.iter().map(|node| node.0));
        }
        let format = self.format();
        // One byte of flags. The lowest bit is `grown` (the cluster accepts client entries). Each added format has one bit.
        let added_formats = FORMATS_WITH_FIELDS.filter(|added| *added <= format);
        out.put_u8(u8::from(self.grown) + added_formats.map(flag_of).sum::<u8>());
        put_bytes(out, self.reason.as_bytes());
        // Clusters that this one replaced in a disaster recovery, and nodes that an operator removed.
        if format >= 2 {
            put_ids(out, self.predecessors.iter().map(|cluster| cluster.0));
            put_ids(out, self.expelled.iter().map(|node| node.0));
        }
        // The active version of the state machine.
        if format >= 3 {
            out.put_u32(self.newer_version);
        }
        // How the timestamps of entries convert to dates.
        if format >= 4 {
            out.put_u64(self.calendar.begins_ms);
            out.put_u64(self.calendar.earliest_ms);
        }
        // An opaque replicated value, such as a list of revoked credentials.
        if format >= 5 {
            out.put_u64(self.agreement.number);
            put_bytes(out, &self.agreement.content);
        }
        if format >= 6 {
            out.put_u32(self.agreement.format);
        }
        // The format that all members can read.
        if format >= 7 {
            out.put_u32(self.read_by_all);
        }
    }

    /// Reads what [`Configuration::encode`] has written, and takes those bytes off the front. The fields of the oldest format come
    /// first. A byte of flags says which of the later formats (2 to 7) have added their fields at the end; missing ones keep their
    /// defaults.
    ///
    /// # Errors
    /// [`BadPayload`]: the bytes end too early, name too many nodes, or need a newer program.
    pub fn decode(bytes: &mut Bytes) -> Result<Configuration, BadPayload> {
        let voters = take_nodes(bytes)?;
        let outgoing = take_nodes(bytes)?;
        let learners = take_nodes(bytes)?;
        let removed = take_nodes(bytes)?;
        let flags = bytes.try_get_u8()?;
        let has_format = |format| flags & flag_of(format) != 0;
        let reason = String::from_utf8_lossy(&take_bytes(bytes)?).into_owned();
        let mut configuration = Configuration {
            voters,
            outgoing,
            learners,
            removed,
            // Whether the cluster accepts client entries. `encode` writes this in bit 0. Bits 1 to 6 stand for the formats 2 to
            // 7. Bit 7 belongs to no format, and is read as `grown` too.
            grown: flags & 0b1000_0001 != 0,
            reason,
            ..Configuration::default()
        };
        // Clusters that this one replaced in a disaster recovery, and nodes that an operator removed.
        if has_format(2) {
            configuration.predecessors = take_ids(bytes)?.into_iter().map(ClusterId).collect();
            configuration.expelled = take_nodes(bytes)?;
        }
        // The active version of the state machine.
        if has_format(3) {
            configuration.newer_version = bytes.try_get_u32()?;
        }
        // How the timestamps of entries convert to dates.
        if has_format(4) {
            configuration.calendar = Calendar {
                begins_ms: bytes.try_get_u64()?,
                earliest_ms: bytes.try_get_u64()?,
            };
        }
        // An opaque replicated value, such as a list of revoked credentials.
        if has_format(5) {
            configuration.agreement = Agreement {
                number: bytes.try_get_u64()?,
                // A slice would keep the whole receive buffer in memory.
                content: Bytes::copy_from_slice(&take_bytes(bytes)?),
                format: 0,
            };
        }
        if has_format(6) {
            let format = bytes.try_get_u32()?;
            // The format that the agreement's content needs: 6 or more, and at most `FORMAT`, the newest that this release
            // knows. Format 7 always writes the field, with 0 for "none".
            let is_unset = format == 0 && has_format(7);
            if !(6..=FORMAT).contains(&format) && !is_unset {
                return Err(BadPayload::Format(format));
            }
            configuration.agreement.format = format;
        }
        // The format that all members must be able to read.
        if has_format(7) {
            configuration.read_by_all = bytes.try_get_u32()?;
            if configuration.read_by_all > FORMAT {
                return Err(BadPayload::Format(configuration.read_by_all));
            }
        }
        Ok(configuration)
    }
}

/// How many of so many voters are a majority.
fn majority_of(voters: usize) -> usize {
    if test_injects_bug!(QuorumOfHalf) {
        (voters / 2).max(1)
    } else {
        voters / 2 + 1
    }
}

fn put_bytes(out: &mut impl BufMut, bytes: &[u8]) {
    out.put_u32(u32::try_from(bytes.len()).unwrap_or(u32::MAX));
    out.put_slice(bytes);
}

fn take_bytes(bytes: &mut Bytes) -> Result<Bytes, BadPayload> {
    let length = bytes.try_get_u32()? as usize;
    match length <= bytes.remaining() {
        true => Ok(bytes.split_to(length)),
        false => Err(BadPayload::Length),
    }
}

fn put_ids(out: &mut impl BufMut, ids: impl ExactSizeIterator<Item = u128>) {
    out.put_u32(u32::try_from(ids.len()).unwrap_or(u32::MAX));
    for id in ids {
        out.put_u128(id);
    }
}

fn take_ids(bytes: &mut Bytes) -> Result<Vec<u128>, BadPayload> {
    let count = bytes.try_get_u32()?;
    if count > MAX_CONFIGURATION_NODES {
        return Err(BadPayload::TooManyNodes(count));
    }
    (0..count).map(|_| Ok(bytes.try_get_u128()?)).collect()
}

fn take_nodes(bytes: &mut Bytes) -> Result<BTreeSet<NodeId>, BadPayload> {
    Ok(take_ids(bytes)?.into_iter().map(NodeId).collect())
}

/// The configurations in a log, so that after a truncation the one before can decide again.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Configurations {
    /// Each with the index of its entry.
    pub by_index: BTreeMap<Index, Arc<Configuration>>,
}

impl Configurations {
    /// Adds the configuration of the entry at `index`.
    pub fn append(&mut self, index: Index, configuration: Arc<Configuration>) {
        self.by_index.insert(index, configuration);
    }

    /// A snapshot says that this configuration was in force at `index`: earlier ones do not matter.
    pub fn begin_with(&mut self, index: Index, configuration: Arc<Configuration>) {
        self.by_index = self.by_index.split_off(&index);
        self.append(index, configuration);
    }

    /// Forgets the configurations from `index` on, because their entries were dropped.
    pub fn truncate_from(&mut self, index: Index) {
        self.by_index.split_off(&index);
    }

    /// Forgets configurations that were replaced at or before `index`.
    pub fn forget_before(&mut self, index: Index) {
        let (at, _) = self.as_of(index);
        self.by_index = self.by_index.split_off(&at);
    }

    /// The configuration that decides: the latest in the log, committed or not (§6). Empty before the founding.
    pub fn latest(&self) -> (Index, Arc<Configuration>) {
        self.as_of(Index::MAX)
    }

    /// The index of the first configuration with the present agreement, among those that are known. 0: there is no agreement.
    pub(crate) fn agreed_at(&self) -> Index {
        let number = self.latest().1.agreement.number;
        let newest_first = self.by_index.iter().rev();
        let same = newest_first.take_while(|(_, it)| number > 0 && it.agreement.number == number);
        same.last().map_or(0, |(index, _)| *index)
    }

    /// The latest configuration at or before `index`.
    pub fn as_of(&self, index: Index) -> (Index, Arc<Configuration>) {
        let latest = self.by_index.range(..=index).next_back();
        latest.map_or_else(Default::default, |(at, latest)| (*at, latest.clone()))
    }
}

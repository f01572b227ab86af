//! The member map: all records, the ring of living members, hashes for comparing views, and tombstones. A tombstone
//! remembers that a member was forgotten, so that old news never brings that member back.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::identity::{ClusterId, Incarnation, MAX_EPOCH_LEAP, NodeId, Pid, mix};
use crate::options::{FORGET_TIMEOUT, MAX_MEMBERS, MAX_TOMBSTONES};
use crate::packet::{BUCKETS, Buckets, write_record};
use crate::record::{Liveness, Record};
use crate::ring::Ring;

/// One member as this map holds it.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Entry {
    pub(crate) record: Record,
    /// When a packet of this member, or news that it lives, last came in.
    pub(crate) heard_at: Duration,
    /// When the newest packet was sent that the member has certainly received, because it repeated the stamp.
    pub(crate) proved_at: Duration,
    /// The member's newest stamp, to be repeated in the next heartbeat.
    pub(crate) its_stamp: u64,
    /// When the member was last told that it counts as dead or suspect.
    pub(crate) corrected_at: Option<Duration>,
    /// The member has been gone for so long that it is no longer shown.
    pub(crate) hidden: bool,
    /// When the member will be hidden, or forgotten if it is hidden already. None while it lives.
    retires_at: Option<Duration>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Tombstone {
    /// The member's last incarnation. Only a record with a higher one is new.
    incarnation: Incarnation,
    until: Duration,
}

/// The result of merging a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Merged {
    /// The member was unknown.
    New {
        /// The member that was forgotten to make room.
        instead_of: Option<NodeId>,
    },
    /// The record replaces one that is smaller.
    Changed {
        /// What was held before.
        before: Liveness,
    },
    /// The same record is there already.
    Same,
    /// A greater record is there.
    Older,
    /// The member was forgotten at this incarnation, which the record does not exceed.
    Forgotten(Incarnation),
    /// The record's incarnation is too far above the known one to be true.
    Leap,
    /// There is no room for another member.
    Full,
}

/// What happens to members that have been gone for long.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Retired {
    Hidden(Record),
    Forgotten(Record),
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct MemberMap {
    entries: BTreeMap<NodeId, Entry>,
    ring: Ring,
    /// Hashes of the live records per cluster, since two members compare only what both may hold.
    hashes: BTreeMap<Option<ClusterId>, HashedPart>,
    /// When members that are gone will be hidden.
    hidings: BTreeSet<(Duration, NodeId)>,
    /// When hidden members will be forgotten.
    forgettings: BTreeSet<(Duration, NodeId)>,
    tombstones: BTreeMap<NodeId, Tombstone>,
    /// When the tombstones will be removed.
    tombstone_ends: BTreeSet<(Duration, NodeId)>,
}

/// The live records of one cluster: XOR of their hashes per bucket, so that adding and removing
/// are the same and order does not matter.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct HashedPart {
    members: usize,
    buckets: Buckets,
}

impl MemberMap {
    pub(crate) fn get(&self, node_id: NodeId) -> Option<&Entry> {
        self.entries.get(&node_id)
    }

    pub(crate) fn record(&self, node_id: NodeId) -> Option<&Record> {
        self.get(node_id).map(|entry| &entry.record)
    }

    pub(crate) fn get_mut(&mut self, node_id: NodeId) -> Option<&mut Entry> {
        self.entries.get_mut(&node_id)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Entry> {
        self.entries.values()
    }

    /// The records of the members whose state `is` of interest.
    pub(crate) fn in_state(&self, is: impl Fn(Liveness) -> bool) -> impl Iterator<Item = &Record> {
        let records = self.iter().map(|entry| &entry.record);
        records.filter(move |record| is(record.state))
    }

    pub(crate) fn ring(&self) -> &Ring {
        &self.ring
    }

    /// The incarnation at which a member was forgotten.
    fn tombstone(&self, node_id: NodeId) -> Option<Incarnation> {
        let tombstone = self.tombstones.get(&node_id);
        tombstone.map(|tombstone| tombstone.incarnation)
    }

    /// The highest incarnation that is known of a member, forgotten or not.
    pub(crate) fn last_incarnation(&self, node_id: NodeId) -> Option<Incarnation> {
        let held = self.get(node_id).map(|entry| entry.record.incarnation);
        held.or_else(|| self.tombstone(node_id))
    }

    /// Merges a gossiped record of a member into the member map, and returns what happened. Of two records the greater one is
    /// kept: first by incarnation (the record's version), then by state. `cleanup` is how long a dead or departed member stays
    /// visible.
    pub(crate) fn merge(&mut self, record: &Record, now: Duration, cleanup: Duration) -> Merged {
        let node_id = record.node_id;
        let known = self.last_incarnation(node_id);
        // The upper half of an incarnation, the *epoch*, counts restarts. No node restarts that often, so the record is forged
        // or damaged.
        if known.is_some_and(|known| record.incarnation.epochs_above(known) > MAX_EPOCH_LEAP) {
            return Merged::Leap;
        }
        if let Some(entry) = self.entries.get(&node_id) {
            let before = entry.record.state;
            return match record.cmp(&entry.record) {
                std::cmp::Ordering::Less => Merged::Older,
                std::cmp::Ordering::Equal => Merged::Same,
                std::cmp::Ordering::Greater => {
                    self.replace(record.clone(), now, cleanup);
                    Merged::Changed { before }
                }
            };
        }
        // A deleted member leaves a tombstone with its last incarnation, so that old gossip cannot bring it back.
        if let Some(known) = self.tombstone(node_id)
            && record.incarnation <= known
        {
            return Merged::Forgotten(known);
        }
        // The member is new. If the map is full, evict a dead or departed member; `instead_of` is its id.
        let mut instead_of = None;
        if self.entries.len() >= MAX_MEMBERS {
            instead_of = self.forget_the_longest_gone(now);
            if instead_of.is_none() {
                return Merged::Full;
            }
        }
        self.remove_tombstone(node_id);
        self.replace(record.clone(), now, cleanup);
        Merged::New { instead_of }
    }

    /// Stores `record` in the member map, in place of the member's old record if there is one. Keeps this node's own
    /// observations of the member where they are still valid.
    ///
    /// A live member is put on the hash ring. A dead or departed one is removed in two stages: after `cleanup` it is `hidden`
    /// from the member list, and after `FORGET_TIMEOUT` it is deleted. `retires_at` is the time of its next stage.
    fn replace(&mut self, record: Record, now: Duration, cleanup: Duration) {
        let (node_id, is_live) = (record.node_id, record.state.is_live());
        let old = self.take(node_id);
        // A member that this node has never seen alive is hidden from the beginning.
        let hidden = !is_live && old.as_ref().is_none_or(|old| old.hidden);
        let retires_at = (!is_live).then(|| now + if hidden { FORGET_TIMEOUT } else { cleanup });
        if let Some(at) = retires_at {
            self.retirements_mut(hidden).insert((at, node_id));
        } else {
            self.ring.insert(node_id);
            // `true` adds the record to the hash by which members compare their lists.
            self.toggle_hash(&record, true);
        }
        let mut entry = Entry {
            record,
            heard_at: now,
            // The last time at which the member is known to have received a packet from us.
            proved_at: now,
            // The timestamp of its last heartbeat, which ours will echo. 0: none yet.
            its_stamp: 0,
            // When we last told it that our record of it is wrong or accuses it. This limits the rate of such packets.
            corrected_at: None,
            hidden,
            retires_at,
        };
        if let Some(old) = old {
            entry.corrected_at = old.corrected_at;
            // Gossip that a member is suspect or gone is no sign of life.
            if entry.record.state != Liveness::Alive {
                entry.heard_at = old.heard_at;
            }
            // An equal nonce means the same process. After a restart of the member the old values do not apply.
            if entry.record.metadata.boot_nonce == old.record.metadata.boot_nonce {
                (entry.proved_at, entry.its_stamp) = (old.proved_at, old.its_stamp);
            }
        }
        self.entries.insert(node_id, entry);
    }

    /// Removes an entry from the map, and from the ring, the hashes and the lists of times that depend on it.
    fn take(&mut self, node_id: NodeId) -> Option<Entry> {
        let entry = self.entries.remove(&node_id)?;
        if entry.record.state.is_live() {
            self.ring.remove(node_id);
            self.toggle_hash(&entry.record, false);
        }
        if let Some(at) = entry.retires_at {
            self.retirements_mut(entry.hidden).remove(&(at, node_id));
        }
        Some(entry)
    }

    fn retirements_mut(&mut self, hidden: bool) -> &mut BTreeSet<(Duration, NodeId)> {
        match hidden {
            true => &mut self.forgettings,
            false => &mut self.hidings,
        }
    }

    /// Removes all records of nodes in other clusters than `cluster`, and returns their ids.
    pub(crate) fn remove_foreign(&mut self, cluster: ClusterId, now: Duration) -> Vec<NodeId> {
        let records = self.iter().map(|entry| &entry.record);
        let foreign = records.filter(|record| !record.belongs_with(Some(cluster)));
        let foreign: Vec<NodeId> = foreign.map(|record| record.node_id).collect();
        // This leaves tombstones, because other members may still send old news of these nodes.
        for node_id in &foreign {
            self.forget(*node_id, now);
        }
        foreign
    }

    /// When [`Self::retire`] has something to do.
    pub(crate) fn next_retirement(&self) -> Option<Duration> {
        let ends = [&self.hidings, &self.forgettings, &self.tombstone_ends];
        let firsts = ends.into_iter().filter_map(|ends| ends.first());
        firsts.map(|(at, _)| *at).min()
    }

    /// Cleans up dead and departed members, in three stages. First a member is *hidden* from the member list. A day later it is
    /// *forgotten*: only a tombstone remains, so that old gossip cannot bring it back. After another day the tombstone is
    /// removed. Each stage has a queue sorted by time. Carries out all that is due, and returns the members that were hidden or
    /// forgotten.
    pub(crate) fn retire(&mut self, now: Duration) -> Vec<Retired> {
        let mut retired = Vec::new();
        while let Some(node_id) = pop_due(&mut self.forgettings, now) {
            if let Some(entry) = self.forget(node_id, now) {
                retired.push(Retired::Forgotten(entry.record));
            }
        }
        while let Some(node_id) = pop_due(&mut self.hidings, now) {
            if let Some(entry) = self.entries.get_mut(&node_id) {
                let forget_at = now + FORGET_TIMEOUT;
                entry.hidden = true;
                entry.retires_at = Some(forget_at);
                self.forgettings.insert((forget_at, node_id));
                retired.push(Retired::Hidden(entry.record.clone()));
            }
        }
        while let Some(node_id) = pop_due(&mut self.tombstone_ends, now) {
            self.remove_tombstone(node_id);
        }
        retired
    }

    fn forget_the_longest_gone(&mut self, now: Duration) -> Option<NodeId> {
        // First hidden members, then those that are still shown.
        let hidden = self.forgettings.first();
        let &(_, node_id) = hidden.or_else(|| self.hidings.first())?;
        self.forget(node_id, now);
        Some(node_id)
    }

    /// Deletes a member from the map, and returns its entry. Leaves a tombstone with its last incarnation for `FORGET_TIMEOUT`,
    /// so that old gossip cannot bring the member back. `tombstone_ends` has the tombstones in order of expiry.
    fn forget(&mut self, node_id: NodeId, now: Duration) -> Option<Entry> {
        let entry = self.take(node_id)?;
        self.remove_tombstone(node_id);
        // To bound memory, drop the tombstone that would expire first.
        if self.tombstones.len() >= MAX_TOMBSTONES
            && let Some(&(_, oldest)) = self.tombstone_ends.first()
        {
            self.remove_tombstone(oldest);
        }
        let tombstone = Tombstone {
            incarnation: entry.record.incarnation,
            until: now + FORGET_TIMEOUT,
        };
        self.tombstone_ends.insert((tombstone.until, node_id));
        self.tombstones.insert(node_id, tombstone);
        Some(entry)
    }

    fn remove_tombstone(&mut self, node_id: NodeId) {
        if let Some(tombstone) = self.tombstones.remove(&node_id) {
            self.tombstone_ends.remove(&(tombstone.until, node_id));
        }
    }

    /// Adds a record to the hash of its cluster's view, or removes it. Both are the same XOR; only the count
    /// differs.
    fn toggle_hash(&mut self, record: &Record, add: bool) {
        let cluster_id = record.metadata.cluster_id;
        let part = self.hashes.entry(cluster_id).or_insert(HashedPart {
            members: 0,
            buckets: [0; BUCKETS],
        });
        part.buckets[bucket_of(record.pid())] ^= hash_of(record);
        match add {
            true => part.members += 1,
            false => part.members -= 1,
        }
        if part.members == 0 {
            self.hashes.remove(&cluster_id);
        }
    }

    /// The parts of the view that members of `cluster` may know; all of them for `None`.
    fn parts_for(&self, cluster: Option<ClusterId>) -> impl Iterator<Item = &HashedPart> {
        let parts = self.hashes.iter();
        let known =
            parts.filter(move |(of, _)| of.is_none() || cluster.is_none() || **of == cluster);
        known.map(|(_, part)| part)
    }

    /// How many living members may know a record of a member of `cluster`.
    pub(crate) fn audience(&self, cluster: Option<ClusterId>) -> usize {
        self.parts_for(cluster).map(|part| part.members).sum()
    }

    /// Hashes of the live records that members of `cluster` may hold; all of them for `None`.
    pub(crate) fn buckets(&self, cluster: Option<ClusterId>) -> Buckets {
        let mut sum = [0; BUCKETS];
        for part in self.parts_for(cluster) {
            for (total, bucket) in sum.iter_mut().zip(part.buckets) {
                *total ^= bucket;
            }
        }
        sum
    }

    /// One hash of all that [`Self::buckets`] hashes.
    pub(crate) fn view_hash(&self, cluster: Option<ClusterId>) -> u64 {
        let buckets = self.buckets(cluster).into_iter();
        buckets.fold(0, |sum, bucket| sum ^ bucket)
    }
}

/// Removes the first member from a list of times, if its time has come.
fn pop_due(times: &mut BTreeSet<(Duration, NodeId)>, now: Duration) -> Option<NodeId> {
    times.first().filter(|(at, _)| *at <= now)?;
    times.pop_first().map(|(_, node_id)| node_id)
}

/// The part of the ring that a position lies in: its top six bits.
pub(crate) fn bucket_of(pid: Pid) -> usize {
    (pid.0 >> (64 - BUCKETS.trailing_zeros())) as usize
}

fn hash_of(record: &Record) -> u64 {
    let mut bytes = Vec::with_capacity(160);
    write_record(&mut bytes, record);
    bytes.chunks(8).fold(0, |hash, chunk| {
        let mut word = [0; 8];
        word[..chunk.len()].copy_from_slice(chunk);
        mix(hash ^ u64::from_be_bytes(word))
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use proptest::prelude::*;
    use proptest::strategy::ValueTree;

    use super::*;
    use crate::packet::testing::record;

    const CLEANUP: Duration = Duration::from_secs(12);

    /// Records of few members in few incarnations, so that they meet.
    fn few_records() -> impl Strategy<Value = Vec<Record>> {
        let one =
            (0..6_u128, 1..3_u32, 0..3_u8, record()).prop_map(|(id, epoch, steps, record)| {
                let mut incarnation = Incarnation::first_of(epoch);
                for _ in 0..steps {
                    incarnation = incarnation.next();
                }
                Record {
                    node_id: NodeId(id),
                    incarnation,
                    ..record
                }
            });
        prop::collection::vec(one, 0..24)
    }

    fn merged<'a>(records: impl IntoIterator<Item = &'a Record>) -> MemberMap {
        let mut map = MemberMap::default();
        for record in records {
            map.merge(record, Duration::ZERO, CLEANUP);
        }
        map
    }

    fn held(map: &MemberMap) -> Vec<Record> {
        map.iter().map(|entry| entry.record.clone()).collect()
    }

    proptest! {
        #[test]
        fn merging_is_the_maximum_in_any_order_and_any_number_of_times(
            records in few_records(),
            shuffle in any::<u64>(),
        ) {
            let mut expected: BTreeMap<NodeId, Record> = BTreeMap::new();
            for record in &records {
                let greatest = expected.entry(record.node_id).or_insert_with(|| record.clone());
                *greatest = greatest.clone().max(record.clone());
            }
            let once = merged(&records);
            prop_assert_eq!(held(&once), expected.into_values().collect::<Vec<_>>());

            let order = crate::identity::Random::new(shuffle).pick(
                &(0..records.len()).collect::<Vec<_>>(),
                records.len(),
            );
            let other = merged(order.iter().map(|i| &records[*i]).chain(&records));
            prop_assert_eq!(held(&once), held(&other));
            prop_assert_eq!(&once.ring, &other.ring);
            prop_assert_eq!(&once.hashes, &other.hashes);
        }

        #[test]
        fn ring_and_hashes_follow_the_records(records in few_records()) {
            let map = merged(&records);
            let live: Vec<Record> =
                held(&map).into_iter().filter(|record| record.state.is_live()).collect();
            let mut places: Vec<_> = live.iter().map(|r| (r.pid(), r.node_id)).collect();
            places.sort();
            prop_assert_eq!(map.ring.iter().collect::<Vec<_>>(), places.iter().map(|p| p.1).collect::<Vec<_>>());
            for cluster in live.iter().map(|r| r.metadata.cluster_id).chain([None]) {
                let mut buckets = [0; BUCKETS];
                for record in live.iter().filter(|record| record.belongs_with(cluster)) {
                    buckets[bucket_of(record.pid())] ^= hash_of(record);
                }
                prop_assert_eq!(map.buckets(cluster), buckets);
            }
        }

        #[test]
        fn time_forgets_but_never_resurrects(records in few_records(), old in any::<prop::sample::Index>()) {
            prop_assume!(!records.is_empty());
            let mut map = merged(&records);
            let now = FORGET_TIMEOUT + CLEANUP;
            map.retire(CLEANUP);
            map.retire(now);
            prop_assert!(map.iter().all(|entry| entry.record.state.is_live()));
            let old = &records[old.index(records.len())];
            let before = held(&map);
            map.merge(old, now, CLEANUP);
            prop_assert_eq!(held(&map), before, "old news changed the map");
            map.retire(now + FORGET_TIMEOUT);
            prop_assert!(map.tombstones.is_empty() && map.tombstone_ends.is_empty());
            prop_assert!(map.hidings.is_empty() && map.forgettings.is_empty());
        }
    }

    fn member_of(model: &Record, id: usize, state: Liveness) -> Record {
        Record {
            node_id: NodeId(id as u128),
            state,
            ..model.clone()
        }
    }

    #[test]
    fn a_full_map_gives_up_the_longest_gone_and_refuses_beyond() {
        let mut runner = proptest::test_runner::TestRunner::deterministic();
        let model = record().new_tree(&mut runner).unwrap().current();
        let mut map = MemberMap::default();
        // Three die one after the other. The first has been hidden when the others are still shown.
        for (id, died_at) in [(0, 0), (1, 20), (2, 21)] {
            let died_at = Duration::from_secs(died_at);
            map.retire(died_at);
            map.merge(&member_of(&model, id, Liveness::Alive), died_at, CLEANUP);
            map.merge(&member_of(&model, id, Liveness::Dead), died_at, CLEANUP);
        }
        let now = Duration::from_secs(22);
        assert!(map.get(NodeId(0)).unwrap().hidden && !map.get(NodeId(1)).unwrap().hidden);
        for id in 3..MAX_MEMBERS {
            map.merge(&member_of(&model, id, Liveness::Alive), now, CLEANUP);
        }
        for id in [0, 1, 2] {
            let newcomer = member_of(&model, MAX_MEMBERS + id, Liveness::Alive);
            let gone = NodeId(id as u128);
            let merged = map.merge(&newcomer, now, CLEANUP);
            assert_eq!(
                merged,
                Merged::New {
                    instead_of: Some(gone)
                }
            );
            assert!(map.get(gone).is_none() && map.tombstone(gone).is_some());
        }
        let one_too_many = member_of(&model, MAX_MEMBERS + 3, Liveness::Alive);
        assert_eq!(map.merge(&one_too_many, now, CLEANUP), Merged::Full);
        assert_eq!(map.iter().count(), MAX_MEMBERS);
    }
}

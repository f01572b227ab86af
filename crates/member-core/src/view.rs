//! What a member shows of its map.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::identity::NodeId;
use crate::member::Member;
use crate::record::Record;
use crate::ring::Finger;

/// One member as it is shown.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct ViewedMember {
    /// What is known of it.
    pub record: Record,
    /// When it was last heard of, on the caller's clock; for the member itself: now.
    pub heard_at: Duration,
}

/// One suspicion as it is shown.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct ViewedSuspicion {
    /// Who is suspected.
    pub node_id: NodeId,
    /// Since when, on the caller's clock.
    pub since: Duration,
    /// Who accuses.
    pub accusers: BTreeSet<NodeId>,
}

/// Everything that a member knows, at one instant.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct View {
    /// Grows with every change of what follows, `heard_at` excepted.
    pub version: u64,
    /// The member itself.
    pub me: Record,
    /// All members that are shown, in ring order, the member itself included.
    pub members: Vec<ViewedMember>,
    /// Chord's finger table on this map.
    pub fingers: Vec<Finger>,
    /// Members under suspicion.
    pub suspicions: Vec<ViewedSuspicion>,
    /// Another live member answered since the start.
    pub joined: bool,
    /// The member that let this one in knew it from an earlier boot.
    pub rejoin: bool,
    /// Another process with a higher boot epoch runs under this node id.
    pub superseded: bool,
    /// See [`Member::set_expelled`].
    pub expelled: BTreeSet<NodeId>,
}

impl View {
    /// The records of all shown members but this one.
    pub fn others(&self) -> impl Iterator<Item = &Record> + Clone {
        let records = self.members.iter().map(|member| &member.record);
        records.filter(|record| record.node_id != self.me.node_id)
    }
}

impl Member {
    /// A copy of the membership as this member knows it at the time `now`, for status displays and for the Raft daemon. It
    /// lists the members in the order of the hash ring (`pid` is the position), without those that have been gone for long
    /// (`hidden`).
    pub fn view(&self, now: Duration) -> View {
        let shown = self.map.iter().filter(|entry| !entry.hidden);
        let members = shown.map(|entry| ViewedMember {
            heard_at: match entry.record.node_id == self.me.node_id {
                true => now,
                false => entry.heard_at,
            },
            record: entry.record.clone(),
        });
        let mut members: Vec<ViewedMember> = members.collect();
        members.sort_by_key(|member| (member.record.pid(), member.record.node_id));
        let suspicions = self.suspicions.iter().map(|(node_id, it)| ViewedSuspicion {
            node_id: *node_id,
            since: it.since,
            accusers: it.accusers.clone(),
        });
        View {
            version: self.version,
            me: self.me.clone(),
            members,
            // Chord's finger table.
            fingers: self.map.ring().finger_table(self.me.pid()),
            suspicions: suspicions.collect(),
            joined: self.joined,
            // The other members knew this node before it restarted.
            rejoin: self.rejoin,
            // A newer process runs under this node id.
            superseded: self.is_superseded(),
            expelled: self.expelled.clone(),
        }
    }

    /// Grows with every change of [`Member::view`], `heard_at` excepted.
    pub fn view_version(&self) -> u64 {
        self.version
    }

    /// One hash of all live records that this member holds: equal hashes, equal views.
    pub fn view_hash(&self) -> u64 {
        self.map.view_hash(None)
    }

    /// How many members count as alive here, this one included.
    pub fn alive_count(&self) -> usize {
        self.others_alive().count() + 1
    }

    /// What was counted since the start.
    pub fn counters(&self) -> &crate::event::Counters {
        &self.counters
    }

    /// The member's own record.
    pub fn me(&self) -> &Record {
        &self.me
    }
}

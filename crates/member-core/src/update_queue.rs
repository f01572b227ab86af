//! The news that gossip still has to spread.

use std::collections::{BTreeMap, BTreeSet};

use crate::identity::NodeId;

/// Records that are still to be sent, those that were sent least often first.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct UpdateQueue {
    /// How often each record was sent.
    sent: BTreeMap<NodeId, u32>,
    order: BTreeSet<(u32, NodeId)>,
}

impl UpdateQueue {
    /// How often a record is sent in a cluster of this size.
    pub(crate) fn budget(members: usize) -> u32 {
        // The number of digits of n is the logarithm of n + 1, rounded up.
        6.max(4 * members.checked_ilog10().map_or(1, |log| log + 1))
    }

    pub(crate) fn push(&mut self, node_id: NodeId) {
        self.remove(node_id);
        self.sent.insert(node_id, 0);
        self.order.insert((0, node_id));
    }

    pub(crate) fn remove(&mut self, node_id: NodeId) {
        if let Some(count) = self.sent.remove(&node_id) {
            self.order.remove(&(count, node_id));
        }
    }

    /// The record was sent once more. It leaves the queue when it was sent `budget` times.
    pub(crate) fn note_sent(&mut self, node_id: NodeId, budget: u32) {
        let Some(count) = self.sent.get(&node_id).copied() else {
            return;
        };
        self.remove(node_id);
        if count + 1 < budget {
            self.sent.insert(node_id, count + 1);
            self.order.insert((count + 1, node_id));
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = NodeId> {
        self.order.iter().map(|(_, node_id)| *node_id)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.order.is_empty()
    }
}

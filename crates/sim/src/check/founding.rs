//! Checks from what the disks store how clusters are founded, and how one of two clusters gives way (rules:
//! founding; giving way; bound to a cluster; when a cluster may dissolve).

use std::collections::BTreeMap;

use raft_core::{Entry, Index, NodeId, Payload, Write};

use super::ledger::DiskRecord;
use super::{CheckResult, fail};

/// What was ever stored, on any disk of the cluster.
#[derive(Debug, Default)]
pub(crate) struct Founding {
    /// Where the first configuration with a second node is in the log, or the founding entry of a cluster that is
    /// meant for one node.
    second_node_at: Option<Index>,
    /// The first entry in the log of each node that comes from a client, or with which the nodes agree on something.
    first_content: BTreeMap<NodeId, Index>,
    /// Where in the log the entry is that ended the cluster.
    dissolved_at: Option<Index>,
}

fn is_of_client(payload: &Payload) -> bool {
    matches!(
        payload,
        Payload::Command(_)
            | Payload::RegisterSession
            | Payload::KeepAlive { .. }
            | Payload::ExpireSession { .. }
            | Payload::Skip { .. }
    )
}

fn keep_lowest(known: &mut Option<Index>, index: Index) {
    *known = Some(known.map_or(index, |known| known.min(index)));
}

impl Founding {
    /// For a cluster that begins with the log of another one.
    pub fn recovered() -> Founding {
        Founding {
            second_node_at: Some(0),
            ..Founding::default()
        }
    }

    /// A check of the simulator for a write to the log of node `id`. `disk` is what the disk held before the write. The first
    /// entry of a log founds the cluster, and must never be removed. `check_entry` checks that no user data is lost if a cluster
    /// that was founded by mistake ends itself (a dissolution).
    pub fn check_write(&mut self, id: NodeId, disk: &DiskRecord, write: &Write) -> CheckResult {
        if write.truncate_from.is_some_and(|from| from <= 1) && disk.last().index >= 1 {
            let error = format!("{id} takes its founding entry back (rule: bound to a cluster)");
            return fail("founding", error);
        }
        // `first_content` has, for each node, the first index with data that a dissolution would lose. A snapshot counts as such
        // data.
        if let Some(snapshot) = &write.install {
            self.first_content.insert(id, snapshot.position.index);
        }
        for entry in &write.entries {
            self.check_entry(id, entry)?;
        }
        Ok(())
    }

    /// A check of the simulator for an entry that node `id` stores. If two clusters were founded by mistake, one ends itself with
    /// a Dissolve entry, and its data is dropped. So that no user data is lost by that:
    ///
    /// - a cluster takes entries of clients only once it has a second node (or was founded as a single-node cluster);
    /// - a node stores no Dissolve entry if its log has data (`first_content` is the index of the first);
    /// - only no-ops and further Dissolve entries follow a Dissolve entry.
    fn check_entry(&mut self, id: NodeId, entry: &Entry) -> CheckResult {
        let (index, payload) = (entry.index, &entry.payload);
        // Whether the entry at the index `known` exists, and comes before this one.
        let is_earlier = |known: Option<Index>| known.is_some_and(|known| known < index);
        // The write replaces the log from this index on, so content at or after this index is gone.
        let first_content = self.first_content.get(&id);
        if first_content.is_some_and(|first| *first >= index) {
            self.first_content.remove(&id);
        }
        if is_of_client(payload) && !is_earlier(self.second_node_at) {
            let error =
                format!("{id} stores {entry:?} before a second node is in (rule: founding)");
            return fail("founding", error);
        }
        if matches!(payload, Payload::Dissolve) && self.first_content.contains_key(&id) {
            let error = format!(
                "{id} gives way at {index}, and something is lost by that (rule: when a cluster may dissolve)"
            );
            return fail("founding", error);
        }
        if is_earlier(self.dissolved_at) && !matches!(payload, Payload::Noop | Payload::Dissolve) {
            let error = format!("{id} stores {entry:?} behind a Dissolve (rule: giving way)");
            return fail("founding", error);
        }
        // Updates `second_node_at`, `dissolved_at` and `first_content`.
        self.record(id, index, payload);
        Ok(())
    }

    /// The simulator calls this for each entry that node `id` stores. It notes three log positions, to check how clusters are
    /// founded and dissolved. `second_node_at`: the first entry that gives the cluster a second node, after which clients may
    /// write. `dissolved_at`: the first Dissolve entry, which ends a cluster that was founded by mistake. `first_content`: this
    /// node's first entry with data that a dissolution would lose.
    fn record(&mut self, id: NodeId, index: Index, payload: &Payload) {
        let (has_second_node, is_content) = match payload {
            // A cluster that is founded to run `alone` needs no second node.
            Payload::Founding { alone, .. } => (*alone, false),
            // `agreement` holds the operator's security settings, such as revoked credentials. A dissolution would lose them, so they
            // count as content. Its number is 0 until it is first set.
            Payload::Configuration(next) => (next.members().len() > 1, next.agreement.number > 0),
            other => (false, is_of_client(other)),
        };
        if has_second_node {
            keep_lowest(&mut self.second_node_at, index);
        }
        if matches!(payload, Payload::Dissolve) {
            keep_lowest(&mut self.dissolved_at, index);
        }
        if is_content {
            self.first_content.entry(id).or_insert(index);
        }
    }
}

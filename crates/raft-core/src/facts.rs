//! What must be known of a log's entries without reading them again: the core's log and the opening of a log on a disk
//! gather the same.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::configuration::{Configuration, Configurations};
use crate::entry::{Entry, Payload};
use crate::formats::Format;
use crate::ids::{ClusterId, Index};

/// What the entries of a log say about the log and its cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Facts {
    /// The cluster that the founding entry names, or the snapshot that covers this entry.
    pub cluster_id: Option<ClusterId>,
    /// Every configuration, that of the founding entry included.
    pub configurations: Configurations,
    /// See [`crate::Recovered::format`]. Nothing lowers this number before the next start.
    pub format: Format,
    /// The first entry that [is content](Payload::is_content), committed or not (rule: when a cluster may dissolve).
    pub client_entry: Option<Index>,
    /// Operators' orders to skip an entry: the index of each order, and of the entry that it names (rule:
    /// skipped entry).
    pub skips: BTreeMap<Index, Index>,
}

impl Facts {
    /// Updates this summary of the log for a newly appended entry, so that nobody has to read the entry again.
    pub fn note(&mut self, entry: &Entry) {
        // Remember the first entry of a client or with an agreement. A cluster that has one must never be dissolved.
        if entry.payload.is_content() {
            self.client_entry.get_or_insert(entry.index);
        }
        match &entry.payload {
            // The first entry of a cluster implies a configuration with the founder as the only voter.
            Payload::Founding {
                cluster_id,
                founder,
                alone,
            } => {
                self.cluster_id = Some(*cluster_id);
                let first = Configuration::founding(*founder, *alone);
                self.configurations.append(entry.index, Arc::new(first));
            }
            Payload::Configuration(next) => {
                // The newest format in the log decides which releases can still open it.
                self.format = self.format.max(next.format());
                self.configurations.append(entry.index, next.clone());
            }
            // An operator's instruction not to run the entry at `index`.
            Payload::Skip { index } => {
                self.skips.insert(entry.index, *index);
            }
            _ => {}
        }
    }

    /// All entries from `index` on were dropped. The configuration before them is in force again (§6).
    pub fn truncate_from(&mut self, index: Index) {
        if !test_injects_bug!(ConfigurationNotRolledBack) {
            self.configurations.truncate_from(index);
        }
        self.skips.split_off(&index);
        self.client_entry = self.client_entry.filter(|at| *at < index);
        if index <= 1 {
            self.cluster_id = None;
        }
    }
}

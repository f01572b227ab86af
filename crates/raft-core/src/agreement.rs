//! What all nodes of a cluster have agreed on, besides who votes (rule: agreed one after the other).
//!
//! It is a part of the configuration. So it decides from the moment when its entry is appended, a truncation takes it back,
//! and every snapshot has it. The core does not look inside.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::configuration::Configuration;
use crate::formats::Format;
use crate::ids::NodeId;
use crate::io::{Refusal, RequestId};
use crate::raft::Raft;

/// The largest [`Agreement::content`], in bytes.
pub const MAX_AGREEMENT_BYTES: usize = 64 << 10;

/// What all nodes have agreed on.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Agreement {
    /// How often it was changed. 0: the nodes have not agreed on anything.
    pub number: u64,
    /// What it is. Only the programs around the core read this.
    pub content: Bytes,
    /// A program that reads only older formats would lose a part of the content when it changes that. 0: each program that
    /// reads agreements knows all of it. Since format 6.
    pub format: Format,
}

impl Raft {
    /// Appends the present configuration with the `next` agreement, if its number follows that of the present one.
    pub(crate) fn agree(&mut self, request: RequestId, next: Agreement) {
        let next = self.next_agreement(next);
        self.change_for(request, next);
    }

    /// Builds the configuration in which `next` replaces the present *agreement*, or says why this node refuses. The agreement
    /// is an opaque value that is replicated as a part of the Raft configuration, such as a list of revoked credentials. It is
    /// changed by compare-and-set: the number of `next` must be the present number plus 1.
    fn next_agreement(&self, next: Agreement) -> Result<Configuration, Refusal> {
        if !self.is_leader() {
            return Err(self.not_leader());
        }
        let (bytes, limit) = (next.content.len(), MAX_AGREEMENT_BYTES);
        if bytes > limit {
            return Err(Refusal::TooLarge { bytes, limit });
        }
        let (_, present) = self.configuration();
        let follows = next.number == present.agreement.number.saturating_add(1);
        if !follows && !test_injects_bug!(AgreementNotCompared) {
            return Err(Refusal::Overtaken);
        }
        // One configuration change at a time, and only while a majority is in contact.
        if !self.may_reconfigure() || !self.hears_quorum() || present.is_joint() {
            return Err(Refusal::NotNow);
        }
        let changed = Configuration {
            agreement: next,
            reason: "the nodes agreed on something new".to_owned(),
            ..(*present).clone()
        };
        // During a rolling upgrade, members with an older release may be unable to read the entry's format. All must have
        // reported that they can, except those that have been unreachable for an election timeout.
        let (format, max_silence) = (changed.format(), self.options.elect_timeout_max);
        if format > present.format() && !self.may_use_format(format, max_silence) {
            return Err(Refusal::NotRead);
        }
        Ok(changed)
    }

    /// The nodes that may lack the present agreement, because they have not acknowledged it to this leader. Empty if this node
    /// does not lead.
    pub fn uninformed(&self) -> BTreeSet<NodeId> {
        let Some(leading) = self.leading() else {
            return BTreeSet::new();
        };
        let agreed_at = self.log.facts.configurations.agreed_at();
        let peers = leading.progress.iter();
        let lacking = peers.filter(|(_, peer)| peer.match_index < agreed_at);
        lacking.map(|(node, _)| *node).collect()
    }
}

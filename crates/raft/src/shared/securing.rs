//! How far an open cluster is that becomes a secure one (rule: secure while it runs). The agreement says it.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;

use raft_core::{Configuration, NodeId};
use tokio::time::Instant;
use tonic::Status;
use wire::raft::{Agreement, ErrorDetail, ErrorKind};
use wire::status::kind_status;
use wire::tls::{AUTHORITY_FILE, SECURED_FILE, Speaker, UNTIL_CLOSED};

use crate::limits::{MAX_PLAIN_CALLERS, PLAIN_CALLERS_SHOWN};
use crate::locked;
use crate::shared::DaemonState;

/// Writes down whether plain text is heard. If the disk is full, the agreement in the log still says it.
pub fn note_plain_text(data: &Path, is_heard: bool) {
    let text = if is_heard { UNTIL_CLOSED } else { "" };
    // The file store reads this file at any time, and takes an empty one for the end of plain text. So it must appear with its text.
    let file = data.join(SECURED_FILE);
    let new = file.with_extension("new");
    let replaced = std::fs::write(&new, text).and_then(|()| std::fs::rename(&new, &file));
    // On a full disk, the old file can still be emptied.
    if replaced.is_err() && !is_heard {
        let _ = std::fs::write(file, "");
    }
}

/// Why a node without a certificate cannot go on in a cluster that is secure for good.
pub fn without_certificate(data: &Path) -> String {
    format!(
        "{} is missing, and this cluster is secure for good. Copy it from another node. If no node has it any more, make a new one \
         in an empty directory (raft-client secure init --data DIR), and copy it to the same place on all",
        data.join(AUTHORITY_FILE).display()
    )
}

/// An error that says only its kind, and names neither leader nor cluster.
pub fn bare_status(kind: ErrorKind, sentence: &str) -> Status {
    let detail = ErrorDetail {
        kind: kind.into(),
        ..ErrorDetail::default()
    };
    kind_status(sentence, detail)
}

/// The answer to somebody who may not ask for this. Nothing was done.
pub fn denied(sentence: &str) -> Status {
    bare_status(ErrorKind::Denied, sentence)
}

/// The answer to somebody who speaks to a node as a node does, and has not shown that he is one.
pub fn no_node(speaker: Option<&Speaker>) -> Status {
    let speaker = speaker.unwrap_or(&Speaker::Stranger);
    denied(&format!(
        "only a node of this cluster may speak to its nodes, and this is {speaker}. If it is to join, start it again with a token \
         of this cluster (raft-client secure token) as LEEKY_JOIN_TOKEN, or with a copy of secure/authority.pem from another node \
         at the same place in its data directory. Do neither if it belongs to another cluster that you need: it could no longer speak \
         to that one"
    ))
}

impl DaemonState {
    /// Whether the cluster switches to TLS, by this node's newest agreement. On a node that catches up, that may be long ago.
    pub fn is_switching(&self) -> bool {
        !self.agreement.borrow().authority_key.is_empty()
    }

    /// Applies the agreement of the `newest` configuration on the disk. A node that stopped during the switch hears plain text again,
    /// even if a crash has cost it the [`SECURED_FILE`]: it may be the only one with a certificate yet. A node that has joined after the
    /// switch is a member of no configuration of that time.
    pub fn adopt_agreement_at_start(&self, newest: &Configuration) {
        self.adopt_agreement(&newest.agreement);
        if self.is_switching() && newest.contains(self.id) {
            self.hears_plain_text.send_replace(true);
        }
    }

    /// Whether this caller may do everything although it has shown no certificate.
    pub fn trusts_without_certificate(&self, speaker: Option<&Speaker>) -> bool {
        let is_plain = matches!(speaker, None | Some(Speaker::Local | Speaker::Stranger));
        is_plain && *self.hears_plain_text.borrow()
    }

    /// The members that do not speak TLS yet, as far as a leader has noted it. None in a cluster that is open or secure.
    pub fn members_without_tls(&self) -> BTreeSet<NodeId> {
        if !self.is_switching() {
            return BTreeSet::new();
        }
        let members = self.core.borrow().latest.members().into_iter();
        members.filter(|node| !self.speaks_tls(*node)).collect()
    }

    /// Whether a leader has noted that this node speaks TLS. From then on nobody can take its place in plain text.
    pub fn speaks_tls(&self, node: NodeId) -> bool {
        let id = wire::id_bytes(node.0);
        self.agreement.borrow().ready.contains(&id)
    }

    /// The node to which a person has given the key of the authority. `None`: the cluster is open or secure.
    pub fn key_holder(&self) -> Option<NodeId> {
        let agreement = self.agreement.borrow();
        let holder = wire::optional_id_from_bytes("key_holder", &agreement.key_holder);
        holder.ok().flatten().map(NodeId)
    }

    /// What the nodes have agreed on, if the newest agreement of this node is committed, and on its disk. `None`: it may be taken back.
    /// `agreement` may be older or newer than that, because it is published on its own.
    pub fn settled_agreement(&self) -> Option<Agreement> {
        let core = self.core();
        let is_settled = core.commit.min(core.durable) >= core.configuration_index;
        let agreement = is_settled.then(|| self.decode_agreement(&core.latest.agreement));
        agreement?.ok()
    }

    /// The names of these nodes, for people. If another member has the same name, as after the loss of a disk, the id is added.
    pub fn names_of(&self, nodes: &BTreeSet<NodeId>) -> String {
        let members = self.core().latest.members();
        let describe = |node: &NodeId| {
            let name = self.name_of(*node);
            match members
                .iter()
                .any(|it| it != node && self.name_of(*it) == name)
            {
                true => format!("{name} (id {:.8})", node.to_string()),
                false => name,
            }
        };
        Vec::from_iter(nodes.iter().map(describe)).join(", ")
    }

    /// What the cluster waits for before plain text can end. `None`: it is open or secure.
    pub fn securing_progress(&self) -> Option<String> {
        if !self.is_switching() {
            return None;
        }
        let unready = self.members_without_tls();
        Some(match unready.is_empty() {
            true => "the cluster becomes secure: all nodes speak TLS, and plain text still counts. When all clients on other \
                     machines have credentials, and all clients of S3 use https://, end it: raft-client secure close"
                .to_owned(),
            false => format!(
                "the cluster becomes secure, and waits until these nodes run, with programs of the present version: {}",
                self.names_of(&unready)
            ),
        })
    }

    /// Somebody has called in plain text. If the cluster becomes secure, notes who needs a credential. A node that does not speak TLS
    /// yet needs none.
    pub fn note_caller(&self, from: IpAddr) {
        if self.identity().is_some() && !self.ips_of(&self.members_without_tls()).contains(&from) {
            let mut callers = locked(&self.plain_callers);
            callers.retain(|_, at| at.elapsed() < PLAIN_CALLERS_SHOWN);
            if callers.len() < MAX_PLAIN_CALLERS || callers.contains_key(&from) {
                callers.insert(from, Instant::now());
            }
        }
    }

    /// The addresses of those that need a credential before plain text ends. Programs need none to call the node on their own
    /// machine.
    pub fn plain_callers(&self) -> BTreeSet<IpAddr> {
        if self.agreement.borrow().authority_key.is_empty() || self.identity().is_none() {
            return BTreeSet::new();
        }
        let is_stranger = |speaker: &Speaker| *speaker == Speaker::Stranger;
        let mut callers = self.ports.rpc.callers(is_stranger);
        // Nodes may still have such connections, and use them no more.
        let of_members = self.ips_of(&self.core().latest.members());
        callers.retain(|from| !of_members.contains(from));
        let noted = locked(&self.plain_callers).clone().into_iter();
        let recent = noted.filter(|(_, at)| at.elapsed() < PLAIN_CALLERS_SHOWN);
        callers.extend(recent.map(|(from, _)| from));
        callers
    }

    /// The IP addresses of these nodes.
    fn ips_of(&self, nodes: &BTreeSet<NodeId>) -> BTreeSet<IpAddr> {
        let addresses = nodes.iter().flat_map(|node| self.addresses.all_of(*node));
        addresses.map(|address| address.ip()).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use prost::Message as _;
    use raft_core::Configuration;

    use super::*;
    use crate::shared::tests::{listen_as, new_node};

    #[test]
    fn who_speaks_tls_gets_no_second_certificate_without_a_token() {
        let shared = new_node();
        let members = Configuration {
            voters: [NodeId(1), NodeId(2)].into(),
            learners: [NodeId(3)].into(),
            ..Configuration::default()
        };
        shared.core.send_modify(|core| core.latest = members.into());
        let unready = |authority_key: &'static [u8], ready: u128| {
            let agreement = Agreement {
                authority_key: authority_key.into(),
                ready: vec![wire::id_bytes(ready)],
                ..Agreement::default()
            };
            shared.agreement.send_replace(agreement.into());
            shared.members_without_tls()
        };
        assert_eq!(unready(b"key", 2), [NodeId(1), NodeId(3)].into());
        assert_eq!(
            unready(b"", 2),
            [].into(),
            "an open cluster, or a secure one"
        );
    }

    #[test]
    fn an_agreement_counts_for_good_when_it_is_committed_and_on_the_disk() {
        let shared = new_node();
        let agreement = Agreement {
            gossip_keys: vec![1, 5],
            ..Agreement::default()
        };
        let mut latest = Configuration::default();
        latest.agreement.content = agreement.encode_to_vec().into();
        let latest = Arc::new(latest);
        let settled = |commit, durable| {
            shared.core.send_modify(|core| {
                (core.configuration_index, core.latest) = (5, latest.clone());
                (core.commit, core.durable) = (commit, durable);
            });
            shared.settled_agreement()
        };
        assert_eq!(settled(4, 5), None);
        assert_eq!(settled(5, 4), None);
        assert_eq!(settled(5, 5), Some(agreement));
    }

    #[test]
    fn a_node_that_shares_its_name_is_named_with_its_id() {
        let (shared, old) = (new_node(), u128::MAX);
        for (node, name) in [(2, "n2"), (3, "n3"), (old, "n3")] {
            listen_as(&shared, node, name);
        }
        let members = Configuration {
            voters: [2, 3, old].map(NodeId).into(),
            ..Configuration::default()
        };
        shared.core.send_modify(|core| core.latest = members.into());
        let names = shared.names_of(&[2, old].map(NodeId).into());
        assert_eq!(names, "n2, n3 (id ffffffff)");
    }
}

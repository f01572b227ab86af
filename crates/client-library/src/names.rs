//! What people call a node, and which node they mean: its name, its address, or the beginning of its id, as
//! `status` shows them.
//!
//! Names and addresses pass from a node that was replaced to the next, so several nodes may be called the same
//! (rule: an order names one node).

use std::net::{IpAddr, SocketAddr};

use wire::raft::NodeReference;

use crate::basics::{hex, printable};

/// Fewer digits of an id name nobody: a short name may look like them.
const ID_DIGITS_MIN: usize = 6;

/// Digits of an id that are shown: enough to tell nodes apart.
const ID_DIGITS_SHOWN: usize = 8;

/// What people call a node.
pub fn display_name(node: &NodeReference) -> String {
    match printable(&node.name) {
        name if !name.is_empty() => name,
        _ => short_id(node),
    }
}

/// Where a node listens. `None`: its address is not known, or malformed.
pub(crate) fn address_of(node: &NodeReference) -> Option<SocketAddr> {
    node.address.parse().ok()
}

/// The beginning of a node's id.
pub fn short_id(node: &NodeReference) -> String {
    hex(&node.node_id).chars().take(ID_DIGITS_SHOWN).collect()
}

/// Whether `word` names that node.
pub(crate) fn is_called(word: &str, node: &NodeReference) -> bool {
    let digits = word.to_ascii_lowercase();
    let ip: Option<IpAddr> = word.trim_matches(['[', ']']).parse().ok();
    let by_ip = ip.is_some() && address_of(node).map(|address| address.ip()) == ip;
    let by_id = digits.len() >= ID_DIGITS_MIN && hex(&node.node_id).starts_with(&digits);
    node.name == word || node.address == word || by_ip || by_id
}

/// The word to type for a node so that none of `all` is meant beside it.
pub(crate) fn word_for(node: &NodeReference, all: &[&NodeReference]) -> String {
    let others = || all.iter().filter(|other| other.node_id != node.node_id);
    // One that a shell would take apart is no word.
    let is_word = |word: &&String| {
        let plain = |c: char| c.is_ascii_alphanumeric() || ".:_-".contains(c);
        !word.is_empty() && !word.starts_with('-') && word.chars().all(plain)
    };
    let words = [node.name.clone(), node.address.clone(), short_id(node)];
    let mut words = words.iter().filter(is_word);
    let only = words.find(|word| !others().any(|other| is_called(word, other)));
    only.cloned().unwrap_or_else(|| hex(&node.node_id))
}

//! The keys with which the nodes of a secure cluster seal their gossip (rules: sealed gossip; another gossip key).
//!
//! Each is made from the key of the authority and a number, so a node that has the former needs only the number. The file of
//! each node has the keys that are in force: in the [`AUTHORITY_FILE`](super::AUTHORITY_FILE) or in the
//! [`NODE_FILE`](super::newcomers::NODE_FILE), with a line for each.

use std::cmp::Reverse;

use ring::hkdf::{HKDF_SHA256, Salt};

use super::newcomers::{NodeFile, Secrets};
use super::{Authority, TlsError};
use crate::raft::{CertifyReply, GossipKey};
use crate::{hex, unix_ms};

/// The keys in force, each with its number. A node seals with the first one, and reads what is sealed with any of them.
pub type GossipKeys = Vec<(u32, [u8; 32])>;

/// The number of the first key of each cluster.
const FIRST: u32 = 1;

/// No node has made a key that is newer than this, in seconds, by the clock of the node that asks for keys. Clocks differ.
const AHEAD: u32 = 24 * 3600;

/// How the line of a key begins. The number follows, unless it is [`FIRST`]: older programs know only that key.
const LINE: &str = "gossip-key ";

/// The numbers of these keys.
pub fn numbers(keys: &GossipKeys) -> Vec<u32> {
    keys.iter().map(|(number, _)| *number).collect()
}

/// The number of a key that is made now: the seconds since 1970. So it is higher than those of all keys before, also in a cluster that
/// was restored from an old snapshot.
pub fn new_number() -> u32 {
    u32::try_from(unix_ms() / 1000).unwrap_or(u32::MAX)
}

/// Whether one list of keys, by their numbers, has followed another one. Each change brings a higher number to the end of the
/// list. Then that key moves to the front, and then the others go. An empty list stands for the first key.
pub fn is_newer(keys: &[u32], than: &[u32]) -> bool {
    let rank = |keys: &[u32]| {
        let keys: &[u32] = if keys.is_empty() { &[FIRST] } else { keys };
        let newest = keys.iter().max().copied();
        (newest, keys.first().copied() == newest, Reverse(keys.len()))
    };
    rank(keys) > rank(than)
}

/// The lines of a file with these keys.
pub(super) fn lines(keys: &GossipKeys) -> String {
    let line = |(number, key): &(u32, [u8; 32])| match *number {
        FIRST => format!("{LINE}{}\n", hex(key)),
        number => format!("{LINE}{number} {}\n", hex(key)),
    };
    keys.iter().map(line).collect()
}

/// The keys in the text of a file; empty: there are none. `None`: it is damaged.
pub(super) fn keys_in(text: &str) -> Option<GossipKeys> {
    let read = |line: &str| {
        let (number, digits) = line.split_once(' ').unwrap_or(("1", line));
        let byte = |at| u8::from_str_radix(digits.get(at..at + 2)?, 16).ok();
        let bytes: Option<Vec<u8>> = (0..digits.len()).step_by(2).map(byte).collect();
        Some((number.parse().ok()?, bytes?.try_into().ok()?))
    };
    let lines = text.lines().filter_map(|line| line.strip_prefix(LINE));
    lines.map(read).collect()
}

/// The keys in the answer to a node; empty: there are none.
pub fn keys_of(reply: &CertifyReply) -> GossipKeys {
    let read = |it: &GossipKey| Some((it.number, it.key[..].try_into().ok()?));
    let keys: GossipKeys = reply.gossip_keys.iter().filter_map(read).collect();
    match reply.gossip_key[..].try_into() {
        // An older program has answered.
        Ok(first) if keys.is_empty() => vec![(FIRST, first)],
        _ => keys,
    }
}

impl CertifyReply {
    /// This answer, with these keys.
    #[must_use]
    pub fn with_gossip_keys(self, keys: &GossipKeys) -> CertifyReply {
        let offered = keys.iter().map(|(number, key)| GossipKey {
            number: *number,
            key: key.to_vec().into(),
        });
        // Older programs read only this one.
        let first = keys.first().map(|(_, key)| key.to_vec());
        CertifyReply {
            gossip_key: first.unwrap_or_default().into(),
            gossip_keys: offered.collect(),
            ..self
        }
    }

    /// This answer, with the numbers of these keys. Each datagram shows them to everybody.
    #[must_use]
    pub fn with_gossip_numbers(self, keys: &GossipKeys) -> CertifyReply {
        let offered = keys.iter().map(|(number, _)| GossipKey {
            number: *number,
            ..GossipKey::default()
        });
        CertifyReply {
            gossip_keys: offered.collect(),
            ..self
        }
    }
}

impl Authority {
    /// What every cluster begins with. Only later keys are in the file.
    pub(super) fn first_gossip_key(&self) -> GossipKeys {
        vec![(FIRST, self.gossip_key(FIRST))]
    }

    /// The key with this number. It follows from the key of the authority, so nobody needs to hand it out.
    fn gossip_key(&self, number: u32) -> [u8; 32] {
        let secret = Salt::new(HKDF_SHA256, &[]).extract(&self.issuer.key().serialize_der());
        let name = format!("leeky-raft gossip key {number}");
        let (name, mut key) = ([name.as_bytes()], [0; 32]);
        let filled = secret.expand(&name, HKDF_SHA256);
        filled
            .and_then(|made| made.fill(&mut key))
            .expect("SHA-256 makes 32 bytes");
        key
    }
}

impl Secrets {
    /// The keys in force, as far as this node knows.
    pub fn gossip_keys(&self) -> &GossipKeys {
        match self {
            Secrets::Authority(authority) => &authority.gossip_keys,
            Secrets::Node(file) => &file.gossip_keys,
        }
    }

    /// The keys with these numbers. `None`: this node must ask for one of them.
    pub fn gossip_keys_with(&self, numbers: &[u32]) -> Option<GossipKeys> {
        let known = self.gossip_keys();
        let key = |number: &u32| {
            let known = known.iter().find(|(it, _)| it == number);
            let made = || match self {
                Secrets::Authority(authority) => Some((*number, authority.gossip_key(*number))),
                Secrets::Node(_) => None,
            };
            known.copied().or_else(made)
        };
        numbers.iter().map(key).collect()
    }

    /// The keys in the answer of a node that was asked for newer ones. Who has the key of the authority makes them by itself, and needs
    /// only their numbers. Others get none if they hear no more than that. `agreed`: the numbers that the log names.
    ///
    /// # Errors
    /// They are not newer, or nobody can have made them yet. Whoever has stolen the key of the authority could name the highest number.
    /// Then no later key would be newer.
    pub fn newer_gossip_keys(
        &self,
        reply: &CertifyReply,
        agreed: &[u32],
    ) -> Result<GossipKeys, TlsError> {
        let offered: Vec<u32> = reply.gossip_keys.iter().map(|it| it.number).collect();
        let latest = new_number().saturating_add(AHEAD);
        let is_possible = |number: &u32| *number <= latest || agreed.contains(number);
        if !is_newer(&offered, &numbers(self.gossip_keys())) || !offered.iter().all(is_possible) {
            return Err(TlsError::NotYet);
        }
        let derived = self.gossip_keys_with(&offered);
        Ok(derived.unwrap_or_else(|| keys_of(reply)))
    }

    /// The same secrets, with these keys in the place of the present ones.
    ///
    /// # Errors
    /// There is no key among them.
    pub fn with_gossip_keys(&self, keys: &GossipKeys) -> Result<Secrets, TlsError> {
        let (_, text) = self.file();
        let others = text.lines().filter(|line| !line.starts_with(LINE));
        let text = lines(keys) + &others.flat_map(|line| [line, "\n"]).collect::<String>();
        let changed = match self {
            Secrets::Authority(_) => Authority::parse(text.as_bytes())
                .map(Box::new)
                .map(Secrets::Authority),
            Secrets::Node(_) => NodeFile::parse(text).map(Secrets::Node),
        };
        changed.ok_or(TlsError::NotYet)
    }
}

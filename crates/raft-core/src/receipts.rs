//! How a node finds out by itself that its disk has lost promises: votes or acknowledgements (rule: receipts).
//!
//! A node tells the others how often it has started and which term it knows, and it acknowledges entries to its leader.
//! With each of these it sends a *receipt*: the two numbers, sealed with a secret that only this node has. A leader counts
//! its own log for a majority, too, and sends a receipt for that with its entries, notices of commits and heartbeats. The
//! others keep the newest receipts, and show them whenever they ask the node something. If the node recognises its own seal,
//! and its disk has less now than the receipt says, then its disk has lost something. The node writes that into its witness,
//! and goes on as one that has lost its log (rule: lost memory). Nobody else can make such a receipt. So nothing that a
//! stranger or a broken node says stops a healthy node.
//!
//! Only the receipts of starts are written down. Those of entries end with the process that keeps them, as a leader's own
//! memory of acknowledgements does. Otherwise a power cut that costs most nodes their last entries would end the cluster:
//! the node with the longest log would show the others what they had acknowledged, and all of them would take no part any
//! more.
//!
//! When the disk of a node goes back to an older state, its secret is the same, so the node still recognises what it has
//! sealed since then. If the secret itself is lost, the peers notice the loss without receipts (rule: rolled-back disk).

use std::collections::BTreeMap;
use std::fmt::Write as _;

use siphasher::sip128::SipHasher24;

use crate::ids::{Boot, Index, NodeId, Term};
use crate::message::{AppendEntries, AppendOutcome, Heartbeat, Message};
use crate::raft::MAX_LEAP;

/// The nodes whose receipts one node keeps.
const MAX_NODES: usize = 4096;

/// Two numbers that a node has told, and its seal. Unless the node's disk loses something, it never has less than that.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Receipt {
    /// What was told.
    pub says: (u64, u64),
    /// A keyed hash of it. 0: nothing was told.
    pub seal: u128,
}

/// What one node has told another. The two receipts are compared separately. A node that has started again may have
/// acknowledged nothing since, and one that acknowledges entries for months does not start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Receipts {
    /// How often the node has started, and the term that it knew. This says nothing about the end of its log: a leader
    /// may shorten that within a term.
    pub start: Receipt,
    /// A term, and an entry that the node acknowledged to the leader of this term, or had on its disk when it led itself.
    /// In this term the log never gets shorter than that.
    pub entry: Receipt,
}

/// The key of a node's seals.
#[derive(Clone, Copy)]
pub struct Secret(pub u128);

/// The first byte of what is sealed, so that one kind of receipt is never taken for the other.
const START: u8 = 1;
const ENTRY: u8 = 2;

impl Secret {
    fn seal(self, kind: u8, says: (u64, u64)) -> u128 {
        let mut bytes = [kind; 17];
        bytes[1..9].copy_from_slice(&says.0.to_be_bytes());
        bytes[9..].copy_from_slice(&says.1.to_be_bytes());
        let hasher = SipHasher24::new_with_key(&self.0.to_be_bytes());
        hasher.hash(&bytes).as_u128()
    }

    fn receipt(self, kind: u8, says: (u64, u64)) -> Receipt {
        let seal = self.seal(kind, says);
        Receipt { says, seal }
    }

    /// The receipt for a message that says what the disk holds: the number of this start, and
    /// [`crate::Raft::durable_claim`].
    pub fn of_start(self, boot: Boot, claim: (Term, Index)) -> Receipts {
        Receipts {
            start: self.receipt(START, (boot, claim.0)),
            entry: match test_injects_bug!(ReceiptOfDurableIndex) {
                true => self.receipt(ENTRY, claim),
                false => Receipt::default(),
            },
        }
    }

    /// Makes the *receipt* that this node attaches to `message`: a (term, index) that is on its disk, with a MAC under this
    /// secret key. Peers keep receipts and show them later, so that this node can detect that its disk has lost data. `durable`
    /// is this node's term and last index on disk. Messages that vouch for no entry get an empty receipt.
    pub fn of_message(self, message: &Message, durable: (Term, Index)) -> Receipts {
        let (durable_term, _) = durable;
        let says = match message {
            // A follower vouches for the index that it acknowledges.
            Message::AppendEntriesReply(reply) => match reply.outcome {
                AppendOutcome::Durable { index } => (reply.term, index),
                AppendOutcome::Conflict { .. } => return Receipts::default(),
            },
            // A leader vouches for its own durable log, because that copy counts for a majority too.
            Message::AppendEntries(AppendEntries { term, .. })
            | Message::CommitNotice { term, .. }
            | Message::Heartbeat(Heartbeat { term, .. })
                if *term == durable_term && !test_injects_bug!(LeaderWithoutReceipts) =>
            {
                durable
            }
            _ => return Receipts::default(),
        };
        Receipts {
            entry: self.receipt(ENTRY, says),
            ..Receipts::default()
        }
    }

    /// Checks whether this node's disk has lost data. A *receipt* is a pair of numbers (`says`) that this node once sent to a
    /// peer, with a MAC (`seal`) under this secret key. The peer has now `shown` two of them: `start` says (restart counter,
    /// term), and `entry` says (term, acknowledged index).
    ///
    /// Returns those that are authentic and claim more than the disk has now, or `None` if nothing is missing. `boot` is the
    /// present restart counter, and `durable` the term and the last index on disk.
    pub fn lost(self, shown: &Receipts, boot: Boot, durable: (Term, Index)) -> Option<Receipts> {
        let is_genuine = |kind, receipt: Receipt| {
            receipt.seal == self.seal(kind, receipt.says)
                || test_injects_bug!(ForeignReceiptBelieved)
        };
        let (shown_boot, shown_term) = shown.start.says;
        let (durable_term, _) = durable;
        let lacks_start = boot < shown_boot || durable_term < shown_term;
        // Pairs are compared by term first: in a later term, a leader may rightly have shortened this log.
        let lacks_entry = durable < shown.entry.says;
        let mut lost = Receipts::default();
        if lacks_start && is_genuine(START, shown.start) {
            lost.start = shown.start;
        }
        if lacks_entry && is_genuine(ENTRY, shown.entry) {
            lost.entry = shown.entry;
        }
        (lost != Receipts::default() && !test_injects_bug!(RollbackUnnoticed)).then_some(lost)
    }
}

/// The newest receipts of each other node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Book {
    by_node: BTreeMap<NodeId, Receipts>,
}

impl Book {
    /// Stores the receipts that the peer `node` has just sent, unless the stored ones are newer. A *receipt* is a pair of
    /// numbers (`says`) that the peer has signed: `start` says (restart counter, term), and `entry` says (term, acknowledged
    /// index). They are shown to the peer later, so that it notices if its disk has lost data. The caller must have verified
    /// the sender (rule: asked back). `own_term` is the local node's term.
    ///
    /// Returns true if the caller must act: write this book to disk, because a `start` receipt has changed; or make room
    /// ([`Book::keep_only`]), because the book is full and nothing was stored. `entry` receipts are kept in memory only.
    pub fn keep(&mut self, node: NodeId, new: Receipts, own_term: Term) -> bool {
        let is_full = self.by_node.len() >= MAX_NODES && !self.by_node.contains_key(&node);
        let (known_boot, _) = self.of(node).start.says;
        let (boot, start_term) = new.start.says;
        let (entry_term, _) = new.entry.says;
        // Impossibly high numbers are not stored, because all real receipts would look older afterwards.
        let is_absurd = boot > known_boot.saturating_add(MAX_LEAP)
            || start_term.max(entry_term) > own_term.saturating_add(MAX_LEAP);
        if is_full || is_absurd || new == Receipts::default() {
            return is_full;
        }
        let stored = self.by_node.entry(node).or_default();
        let before = *stored;
        if test_injects_bug!(NewestReceiptOnly) {
            *stored = Receipts::default();
        }
        if new.start.says >= stored.start.says {
            stored.start = new.start;
        }
        if new.entry.says >= stored.entry.says {
            stored.entry = new.entry;
        }
        // `entry` changes with every acknowledgement, so only an injected bug asks for a disk write then.
        stored.start != before.start
            || (test_injects_bug!(AcknowledgementsWrittenDown) && stored.entry != before.entry)
    }

    /// What `node` has told this one.
    pub fn of(&self, node: NodeId) -> Receipts {
        self.by_node.get(&node).copied().unwrap_or_default()
    }

    /// Forgets all nodes but these.
    pub fn keep_only(&mut self, is_member: impl Fn(NodeId) -> bool) {
        self.by_node.retain(|node, _| is_member(*node));
    }

    /// The content of a file: a line for each node that has told its starts. It needs no checksum, because a damaged
    /// receipt is recognised by nobody.
    pub fn to_text(&self) -> String {
        let mut text = String::new();
        for (node, Receipts { start, entry }) in &self.by_node {
            let _ = write!(text, "{node}");
            let entry = test_injects_bug!(AcknowledgementsWrittenDown).then_some(entry);
            for Receipt { says, seal } in std::iter::once(start).chain(entry) {
                let _ = write!(text, " {} {} {seal:032x}", says.0, says.1);
            }
            text.push('\n');
        }
        text
    }

    /// Parses the file that [`Book::to_text`] writes. It has a line for each peer, with its id and one or two *receipts*:
    /// signed statements of what the peer had on disk. A receipt is three words: two numbers (`says`) and a MAC in hexadecimal
    /// (`seal`). Malformed lines are skipped.
    pub fn parse(text: &str) -> Book {
        let by_node = text.lines().take(MAX_NODES).filter_map(|line| {
            let mut words = line.split(' ');
            let node: NodeId = words.next()?.parse().ok()?;
            let mut next_receipt = || {
                let says = (words.next()?.parse().ok()?, words.next()?.parse().ok()?);
                let seal = u128::from_str_radix(words.next()?, 16).ok()?;
                Some(Receipt { says, seal })
            };
            // The first receipt is about the peer's restart counter and term. The second, about an acknowledged entry, is
            // optional.
            let start = next_receipt()?;
            let entry = next_receipt().unwrap_or_default();
            Some((node, Receipts { start, entry }))
        });
        let by_node = by_node.collect();
        Book { by_node }
    }
}

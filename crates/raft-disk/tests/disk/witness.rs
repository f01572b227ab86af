//! What is known of a node's promises when the folder that kept them is gone, or is an older copy (rule: lost
//! data).

use std::assert_matches;
use std::sync::Arc;

use raft_core::receipts::{Receipt, Receipts};
use raft_core::{ClusterId, Entry, HardState, Index, NodeId, Payload, Term, Write};
use raft_disk::witness::{
    Answer, Missing, Promised, WITNESS_FILE, Witness, WitnessKeeper, missing,
};
use raft_disk::{IDENTITY_FILE, Identity, IdentityError, LogStore, OpenError, Options, SimDisk};

use crate::model::{Dice, files, nothing, options};

const NODE: NodeId = NodeId(0x77);
const CLUSTER: ClusterId = ClusterId(0xC1);

/// A node with its two folders, that writes what a core could ask for.
struct Node {
    raft: SimDisk,
    member: SimDisk,
    store: LogStore,
    keeper: WitnessKeeper,
    dice: Dice,
    sequence: u64,
    term: Term,
    /// The terms of the log's entries, in order.
    log: Vec<Term>,
}

impl Node {
    fn new(seed: u64) -> Node {
        let (raft, member) = (SimDisk::new(seed), SimDisk::new(seed + 1));
        Identity::open_or_create(Arc::new(raft.clone()), Some(NODE)).unwrap();
        Node::open(raft, member, seed).unwrap()
    }

    fn open(raft: SimDisk, member: SimDisk, seed: u64) -> Result<Node, OpenError> {
        let found = Witness::read(&member).unwrap();
        let disk = Arc::new(raft.clone());
        let options = Options {
            tail_cache_bytes: 1 << 20,
            ..options()
        };
        let (store, recovered) = LogStore::open_witnessed(disk, options, found.as_ref())?;
        let keeper = WitnessKeeper::new(Arc::new(member.clone()), NODE, &store, found);
        keeper.renew().unwrap();
        let log = recovered.tail.iter().map(|entry| entry.term).collect();
        Ok(Node {
            raft,
            member,
            store,
            keeper,
            dice: Dice(seed),
            sequence: 0,
            term: recovered.hard_state.current_term,
            log,
        })
    }

    fn write(&mut self, term: Option<Term>, truncate_from: Option<Index>, entries: &[Term]) {
        self.sequence += 1;
        if let Some(from) = truncate_from {
            self.log.truncate(from as usize - 1);
        }
        let first = self.log.len() as u64 + 1;
        self.log.extend(entries);
        let entry = |(index, term): (Index, &Term)| Entry {
            index,
            term: *term,
            log_time_ms: 0,
            payload: match index {
                1 => Payload::Founding {
                    cluster_id: CLUSTER,
                    founder: NODE,
                    alone: false,
                },
                _ => Payload::Noop,
            },
        };
        let write = Write {
            sequence: self.sequence,
            hard_state: term.map(|current_term| HardState {
                current_term,
                ..HardState::default()
            }),
            truncate_from,
            entries: (first..).zip(entries).map(entry).collect(),
            ..nothing()
        };
        self.term = term.unwrap_or(self.term);
        self.store.write(&[write]).unwrap();
        self.keeper.begin().unwrap();
    }

    /// What may happen to a log: the present leader sends more, or another one of a later term sends its
    /// own, which may replace the end of ours by entries of earlier terms.
    fn live(&mut self) {
        let last = self.log.len() as u64;
        if last == 0 {
            return self.write(Some(1), None, &[1]);
        }
        match self.dice.below(4) {
            0 => {
                let term = self.term + 1 + self.dice.below(2);
                self.write(Some(term), None, &[]);
                let from = 2 + self.dice.below(last);
                let before = self.log[from as usize - 2];
                let older = before + self.dice.below(term - before);
                if from <= last {
                    self.write(None, Some(from), &[older]);
                }
                if self.dice.below(3) > 0 {
                    self.write(None, None, &[term]);
                }
            }
            _ if self.log.last() == Some(&self.term) => self.write(None, None, &[self.term]),
            _ => self.write(None, None, &[self.term, self.term]),
        }
    }
}

#[test]
fn an_honest_log_is_never_accused() {
    for seed in 0..400 {
        let mut node = Node::new(seed);
        for _ in 0..30 {
            node.live();
            if node.dice.below(3) == 0 {
                node.keeper.renew().unwrap();
            }
            if node.dice.below(8) == 0 {
                let (raft, member) = (node.raft.clone(), node.member.clone());
                raft.crash(node.dice.roll());
                member.crash(node.dice.roll());
                node = Node::open(raft, member, node.dice.roll())
                    .unwrap_or_else(|error| panic!("seed {seed}: {error}"));
            }
        }
    }
}

#[test]
fn an_older_copy_is_found_out_and_left_as_it_is() {
    let mut node = Node::new(5);
    node.write(Some(1), None, &[1, 1, 1]);
    let entries = node.raft.fork();
    node.write(None, None, &[1]);
    let term = node.raft.fork();
    node.write(Some(2), None, &[]);
    node.keeper.renew().unwrap();
    for copy in [entries, term] {
        let before = files(&copy);
        let error = Node::open(copy.clone(), node.member.fork(), 0).err();
        let Some(OpenError::MemoryLost(lost)) = error else {
            panic!("{error:?}");
        };
        let promised = Promised { term: 2, index: 0 };
        assert!(
            matches!(lost.missing, Missing::End { promised: p, .. } if p == promised),
            "{lost:?}"
        );
        assert_eq!((lost.node_id, lost.cluster_id), (NODE, CLUSTER));
        assert_eq!(files(&copy), before);
    }
    let whole = Node::open(node.raft.fork(), node.member.fork(), 0);
    assert!(whole.is_ok());
    // Within one term it is the last entry that tells.
    let copy = node.raft.fork();
    node.write(None, None, &[2, 2]);
    node.keeper.renew().unwrap();
    let error = Node::open(copy, node.member.fork(), 0).err().unwrap();
    assert!(error.to_string().contains("an older copy"), "{error}");
}

/// Rule: missing folder. What is there of the folder of `raft`, whether there is a witness, and what is missing
/// then.
#[test]
fn who_has_promised_something_does_not_begin_anew() {
    let mut node = Node::new(7);
    let unused = node.raft.fork();
    assert_eq!(Witness::read(&node.member).unwrap(), None);
    node.write(Some(1), None, &[1]);
    let witness = Witness::read(&node.member).unwrap();
    assert!(witness.is_some(), "there before anybody hears of the write");
    Identity::open_or_create(Arc::new(node.raft.clone()), None)
        .unwrap()
        .bind(CLUSTER)
        .unwrap();
    let without_log = node.raft.fork();
    for name in files(&without_log).into_keys() {
        if name != IDENTITY_FILE {
            raft_disk::Disk::remove(&without_log, &name).unwrap();
        }
    }
    let (nothing, whole) = (SimDisk::new(0), node.raft.fork());
    let table = [
        (&nothing, None, None),
        (&nothing, witness, Some(Missing::Folder)),
        (&unused, None, None),
        (&unused, witness, Some(Missing::Log)),
        (&without_log, None, Some(Missing::Log)),
        (&without_log, witness, Some(Missing::Log)),
        (&whole, None, None),
        (&whole, witness, None),
    ];
    for (case, (folder, witness, expected)) in table.into_iter().enumerate() {
        let lost = missing(folder, witness.as_ref()).unwrap();
        let who = lost.as_ref().map(|lost| (lost.node_id, lost.cluster_id));
        assert_eq!(lost.map(|lost| lost.missing), expected, "case {case}");
        assert_eq!(who, expected.map(|_| (NODE, CLUSTER)), "case {case}");
    }
    let other = witness.map(|witness| Witness {
        node_id: NodeId(8),
        ..witness
    });
    let mixed = missing(&whole, other.as_ref()).unwrap_err();
    assert!(matches!(mixed, IdentityError::OtherNode { .. }), "{mixed}");
}

#[test]
fn only_a_leader_that_has_a_majority_now_lets_a_node_give_up_its_id() {
    let mut node = Node::new(9);
    node.write(Some(1), None, &[1]);
    let witness = Witness::read(&node.member).unwrap();
    let lost = missing(&SimDisk::new(0), witness.as_ref())
        .unwrap()
        .unwrap();
    let answer = |cluster_id, is_led, past: &[ClusterId]| Answer {
        cluster_id,
        is_led,
        past: past.to_vec(),
        is_taken_out: false,
    };
    let other = Some(ClusterId(9));
    assert!(!lost.may_begin_anew(None));
    assert!(!lost.may_begin_anew(Some(&answer(Some(CLUSTER), false, &[]))));
    assert!(!lost.may_begin_anew(Some(&answer(other, true, &[ClusterId(8)]))));
    assert!(!lost.may_begin_anew(Some(&answer(None, true, &[]))));
    assert!(lost.may_begin_anew(Some(&answer(Some(CLUSTER), true, &[]))));

    // Its cluster is over, and another one took its place.
    assert!(!lost.may_begin_anew(Some(&answer(other, false, &[CLUSTER]))));
    assert!(lost.may_begin_anew(Some(&answer(other, true, &[CLUSTER]))));
    let mut older = lost.clone();
    older.missing = Missing::End {
        held: (1, 1),
        promised: Promised::default(),
    };
    assert!(!older.may_begin_anew(Some(&answer(other, true, &[CLUSTER]))));

    let mut taken_out = answer(Some(CLUSTER), true, &[]);
    assert!(!lost.stays_out(&taken_out));
    taken_out.is_taken_out = true;
    assert!(lost.stays_out(&taken_out));
    taken_out.cluster_id = other;
    assert!(
        !lost.stays_out(&taken_out),
        "that is another cluster's word"
    );
}

/// Rule: receipts. Others have shown a node that its disk has less than the node told them. It writes that down, and its next
/// start finds out what is missing.
#[test]
fn what_others_have_shown_is_missing_at_the_next_start() {
    for (start, entry, is_end) in [
        ((0, 0), (1, 2), true),
        ((0, 2), (0, 0), true),
        ((1, 1), (0, 0), false),
    ] {
        let mut node = Node::new(13);
        node.write(Some(1), None, &[1]);
        let [start, entry] = [start, entry].map(|says| Receipt { says, seal: 1 });
        node.keeper.remember(Receipts { start, entry });
        node.keeper.renew().unwrap();
        let lost = || {
            let witness = Witness::read(&node.member).unwrap();
            let lost = missing(&node.raft, witness.as_ref()).unwrap();
            match Node::open(node.raft.fork(), node.member.fork(), 1) {
                Err(OpenError::MemoryLost(lost)) => Some(*lost),
                _ => lost,
            }
        };
        let found = lost().unwrap();
        assert_eq!(matches!(found.missing, Missing::End { .. }), is_end);
        assert!(!found.may_begin_anew(None), "the others may need its log");
        // A person recovers the cluster with this log.
        Witness::forget_promises(&node.member).unwrap();
        assert_eq!(lost(), None);
    }
}

#[test]
fn a_log_that_gave_way_in_a_repair_is_no_older_copy() {
    let mut node = Node::new(10);
    node.write(Some(1), None, &[1]);
    let short = node.raft.fork();
    node.write(None, None, &[1, 1]);
    node.keeper.renew().unwrap();
    let open = |member: &SimDisk| Node::open(short.fork(), member.fork(), 1).map(|_| ());
    assert_matches!(open(&node.member), Err(OpenError::MemoryLost(_)));
    Witness::forget_end(&node.member).unwrap();
    open(&node.member).unwrap();
    // A copy of an earlier term is still recognized.
    node.write(Some(2), None, &[2]);
    node.keeper.renew().unwrap();
    let member = node.member.fork();
    Witness::forget_end(&member).unwrap();
    assert_matches!(open(&member), Err(OpenError::MemoryLost(_)));
    let witness = Witness::read(&node.member).unwrap();
    assert_eq!(witness.unwrap().node_id, NODE, "it still has made promises");
}

/// The repair of damage makes the witness forget the end of the log. So an older copy must be recognized before its
/// damage is reported, or nobody would notice it afterwards.
#[test]
fn an_older_copy_that_is_also_damaged_is_an_older_copy() {
    let mut node = Node::new(12);
    for term in 1..4 {
        node.write(Some(term), None, &[term]);
    }
    let older = node.raft.fork();
    node.write(Some(4), None, &[4]);
    node.keeper.renew().unwrap();
    let mut segments = files(&older).into_iter();
    let (log, bytes) = segments.find(|(name, _)| name.starts_with("log-")).unwrap();
    let mut repairable = 0;
    for offset in (0..bytes.len()).step_by(64) {
        let damaged = older.fork();
        damaged.flip(&log, offset as u64, 1);
        let unwitnessed = LogStore::open(Arc::new(damaged.fork()), options()).map(|_| ());
        if let Err(OpenError::Damaged {
            damaged_log: Some(_),
            ..
        }) = unwitnessed
        {
            repairable += 1;
            let opened = Node::open(damaged, node.member.fork(), 1).map(|_| ());
            let Err(OpenError::MemoryLost(lost)) = opened else {
                panic!("offset {offset}: {opened:?}");
            };
            assert_matches!(lost.missing, Missing::End { .. });
        }
    }
    assert!(repairable > 0);
}

#[test]
fn a_witness_that_was_removed_is_written_again_and_a_damaged_one_is_told() {
    let mut node = Node::new(11);
    node.write(Some(1), None, &[1]);
    raft_disk::Disk::remove(&node.member, WITNESS_FILE).unwrap();
    node.keeper.renew().unwrap();
    assert!(Witness::read(&node.member).unwrap().is_some());
    let length = node.member.contents(WITNESS_FILE).unwrap().len() as u64;
    for offset in 0..length {
        let disk = node.member.fork();
        disk.flip(WITNESS_FILE, offset, 1);
        let error = Witness::read(&disk).unwrap_err().to_string();
        assert!(error.contains("witness is damaged"), "{offset}: {error}");
    }
}

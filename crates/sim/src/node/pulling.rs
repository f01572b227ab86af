//! Fetches a snapshot from a peer, part by part, and sends snapshots to peers. [`raft_node::commits`] decides
//! which snapshot is useful.

use bytes::Bytes;
use raft_core::{Index, Input, NodeId, Position};
use raft_disk::{SnapshotOffer, SnapshotReceiver};
use raft_node::commits::{Fetch, check_fetched};

use super::message::Wire;
use super::process::Process;
use super::{Ending, NodeEnv, Task, address_of};
use crate::world::{Address, Micros};

/// If the next part does not come within this time, the transfer ends.
const PART_DEADLINE: Micros = 2_000_000;

/// The largest snapshot that is accepted from a peer.
const MAX_BYTES: u64 = 1 << 24;

/// The snapshot that is being fetched. There is at most one.
#[derive(Default)]
pub(super) struct Pulling {
    current: Option<Pull>,
    /// Counts questions, so that a late timer can be recognized.
    serial: u64,
}

struct Pull {
    fetch: Fetch,
    /// The peer that sends it.
    from: NodeId,
    /// `None`: the peer has not said yet which snapshot it has.
    receiver: Option<SnapshotReceiver>,
}

impl Process {
    /// The leader has offered a snapshot. Fetches it, unless it is here already or another one is being
    /// fetched.
    pub fn pull(&mut self, env: &mut NodeEnv, from: NodeId, position: Position) {
        let fetch = Fetch::offered(from, position);
        let newest = self.snapshots.newest();
        // This snapshot may have been received completely before a crash, and the core may not know it yet.
        match newest.filter(|newest| fetch.is_there(newest.meta.position)) {
            Some(newest) if self.pulling.current.is_none() => {
                let snapshot = newest.meta;
                self.step(env, Input::SnapshotReceived { snapshot });
            }
            _ => self.fetch(env, fetch),
        }
    }

    /// Asks one voter after the other for a snapshot that includes this entry.
    pub fn fetch_from_any_voter(&mut self, env: &mut NodeEnv, at_least: Index) {
        let mut voters = self.raft.configuration().1.all_voters();
        voters.remove(&env.id);
        self.fetch(env, Fetch::from_any(voters, at_least));
    }

    /// Begins to fetch a snapshot for this simulated node, unless a transfer is under way: takes the next of the
    /// peers that `fetch` lists, and asks it which snapshot it has. If an earlier transfer was broken off, the
    /// same snapshot is preferred, so that it can be continued. If no peer is left, nothing happens.
    fn fetch(&mut self, env: &mut NodeEnv, mut fetch: Fetch) {
        if self.pulling.current.is_some() {
            return;
        }
        let Some(from) = fetch.next_peer() else {
            return;
        };
        let unfinished = self.snapshots.begun().ok().flatten();
        let unfinished = unfinished.map(|(offer, _)| offer.position);
        let question = Wire::AskOffer {
            to: from,
            position: fetch.request(unfinished, self.raft.commit_index()),
            // The peer shall take a new snapshot if its own ends before this index.
            at_least: fetch.at_least(),
        };
        self.pulling.current = Some(Pull {
            fetch,
            from,
            receiver: None, // The file is opened when the peer has answered.
        });
        self.ask_peer(env, from, question);
    }

    fn ask_peer(&mut self, env: &mut NodeEnv, peer: NodeId, question: Wire) {
        self.pulling.serial += 1;
        let late = Task::PullTimeout(self.pulling.serial);
        env.host.after(PART_DEADLINE, late);
        env.host.call(address_of(peer), question);
    }

    pub fn on_pull_timeout(&mut self, env: &mut NodeEnv, serial: u64) {
        if self.pulling.serial == serial {
            self.give_up_pull(env, "no answer in time");
        }
    }

    /// This peer does not send the snapshot: ends the transfer, and tries the next peer.
    pub fn give_up_pull(&mut self, env: &mut NodeEnv, reason: &str) {
        if let Some(pull) = self.pulling.current.take() {
            env.trace(|| format!("a snapshot cannot be fetched for now: {reason}"));
            self.fetch(env, pull.fetch);
        }
    }

    /// A peer has answered which snapshot it has. If it is useful, the transfer begins. Otherwise the next peer is
    /// asked.
    pub fn offered(&mut self, env: &mut NodeEnv, from: Address, offer: Option<SnapshotOffer>) {
        let Some(pull) = &self.pulling.current else {
            return;
        };
        if address_of(pull.from) != from || pull.receiver.is_some() {
            return;
        }
        let begun = offer.ok_or_else(|| "there is none".to_owned());
        match begun.and_then(|offer| self.receive(env, &pull.fetch, offer)) {
            Ok(receiver) => self.continue_pull(env, receiver),
            Err(reason) => self.give_up_pull(env, &reason),
        }
    }

    /// A peer has offered a snapshot to this simulated node. `fetch` says which snapshots the node can use. If the offered one
    /// is among them, opens the file in which its parts are collected, or continues an earlier transfer of it. The error says
    /// why the snapshot is of no use, or why it cannot be received.
    fn receive(
        &self,
        env: &mut NodeEnv,
        fetch: &Fetch,
        offer: SnapshotOffer,
    ) -> Result<SnapshotReceiver, String> {
        let committed = self.raft.commit_index();
        fetch.check_offer(offer.position, committed, self.raft.term())?;
        // A cross-check of `check_offer`. If `at_least` is 0, the snapshot is for the Raft core and not for the state machine.
        // The core can use only a snapshot that goes beyond its commit index.
        if fetch.at_least() == 0 && offer.position.index <= committed {
            env.report_bug("a snapshot is fetched that the core has no use for");
        }
        // A new node knows its cluster only from the messages that it has heard.
        let cluster = self.raft.cluster_id().or(self.links.cluster_heard);
        let cluster = cluster.ok_or("this node has heard no cluster")?;
        let receiver = self.snapshots.receive(offer, cluster, MAX_BYTES);
        receiver.map_err(|error| error.to_string())
    }

    /// Asks for the next part, or completes the snapshot.
    fn continue_pull(&mut self, env: &mut NodeEnv, receiver: SnapshotReceiver) {
        let (offer, offset) = (*receiver.offer(), receiver.offset());
        if offset >= offer.file_bytes {
            self.pulling.current = None;
            return self.finish_pull(env, receiver);
        }
        if let Some(pull) = &mut self.pulling.current {
            let to = pull.from;
            pull.receiver = Some(receiver);
            self.ask_peer(env, to, Wire::AskPart { to, offer, offset });
        }
    }

    /// The peer at `from` has sent this simulated node the `bytes` at `offset` of the snapshot file `offer`. They
    /// are ignored unless they are the part that the present transfer waits for. Otherwise they are stored, and
    /// the next part is asked for. If the peer no longer has the file (it sends no bytes), or storing fails, the
    /// next peer is tried.
    pub fn receive_part(
        &mut self,
        env: &mut NodeEnv,
        from: Address,
        (offer, offset): (SnapshotOffer, u64),
        bytes: &[u8],
    ) {
        // Take the `receiver`, which writes the file, out of the current transfer. `continue_pull` puts it back.
        let is_next = |it: &mut SnapshotReceiver| *it.offer() == offer && it.offset() == offset;
        let pull = self.pulling.current.as_mut();
        let pull = pull.filter(|pull| address_of(pull.from) == from);
        let Some(mut receiver) = pull.and_then(|pull| pull.receiver.take_if(is_next)) else {
            return;
        };
        if bytes.is_empty() && offset < offer.file_bytes {
            return self.give_up_pull(env, "it is gone");
        }
        match receiver.append(bytes) {
            Ok(()) => self.continue_pull(env, receiver),
            Err(error) => self.give_up_pull(env, &error.to_string()),
        }
    }

    /// All parts are here: gives the snapshot to the core.
    fn finish_pull(&mut self, env: &mut NodeEnv, receiver: SnapshotReceiver) {
        let term = self.raft.term();
        match receiver.finish(|meta, sessions| check_fetched(meta, sessions, term)) {
            Ok(info) if !env.reads(&info.meta.configuration) => env.end(Ending::Outdated),
            Ok(info) => {
                self.check_received(env, info.meta.position);
                let _ = self.snapshots.retain(&[]);
                let snapshot = info.meta;
                self.step(env, Input::SnapshotReceived { snapshot });
            }
            Err(error) => env.trace(|| format!("a snapshot was refused: {error}")),
        }
    }

    /// The snapshot that this node can send for this position.
    pub fn offer(&self, position: Position) -> Option<SnapshotOffer> {
        let newest = self.snapshots.newest()?;
        let wanted = self.snapshots.reader(position);
        Some(wanted.map_or(newest.offer(), |reader| reader.info().offer()))
    }

    /// Reads a part of a snapshot for a peer. Returns no bytes if this node no longer has the snapshot, if its
    /// file is not the one that was offered, or if the disk cannot read it. If [`NodeEnv::corrupts_next_part`] is set, changes
    /// one bit on purpose, once.
    pub fn read_part(&self, env: &mut NodeEnv, offer: SnapshotOffer, offset: u64) -> Bytes {
        let reader = self.snapshots.reader(offer.position).ok();
        let reader = reader.filter(|reader| reader.info().offer() == offer);
        let read = reader.and_then(|it| it.read_raw(offset, env.tuning.part_bytes).ok());
        let read = read.unwrap_or_default();
        if !env.corrupts_next_part || read.is_empty() {
            return read;
        }
        env.corrupts_next_part = false;
        let mut garbled = read.to_vec();
        let position = env.draw((0, garbled.len() as u64 - 1));
        garbled[usize::try_from(position).unwrap_or(0)] ^= 1;
        garbled.into()
    }

    /// Checks that a snapshot that was received can be read to its end (rule: one index per snapshot).
    fn check_received(&self, env: &mut NodeEnv, position: Position) {
        let reader = self.snapshots.reader(position);
        let read = reader.and_then(|reader| reader.chunks().try_for_each(|chunk| chunk.map(drop)));
        if let Err(error) = read {
            env.report_bug(format!("a snapshot that was received: {error}"));
        }
    }
}

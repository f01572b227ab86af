//! Fetches snapshots from other nodes.

use bytes::Bytes;
use raft_core::{Index, Input, NodeId, Position};
use raft_disk::{SnapshotInfo, SnapshotOffer, SnapshotReceiver};
use raft_node::commits::{Fetch, check_fetched};
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tonic::transport::Channel;
use wire::raft as pb;
use wire::raft::peer_client::PeerClient;

use super::{DAMAGE_ALARM, Snapshots};
use crate::convert;
use crate::joined;
use crate::limits::{
    CONNECT_DEADLINE, DISCOVER_DEADLINE, MAX_SNAPSHOT_BYTES, SNAPSHOT_PART_DEADLINE,
    SNAPSHOT_PARTS, SNAPSHOT_REFUSED_PAUSE,
};
use crate::net::{self, status_line};
use crate::node::driver::FETCH_ALARM;
use crate::node::links::connect;
use crate::say;

impl Snapshots {
    /// Fetches the snapshot that the leader offers, unless another one is being fetched. The leader repeats the offer
    /// until it is acknowledged, so an interrupted transfer is resumed.
    pub fn pull(&self, from: NodeId, position: Position) {
        self.fetch(Fetch::offered(from, position));
    }

    /// Fetches a snapshot as of `at_least` or later from any node that has one. `first` is asked before the others.
    pub fn pull_another(&self, at_least: Index, first: Option<NodeId>) {
        let voters = self.shared.core().latest.all_voters().into_iter();
        let mut voters: Vec<NodeId> = voters.filter(|node| *node != self.shared.id).collect();
        voters.sort_by_key(|node| Some(*node) == first); // The last one is asked first.
        self.fetch(Fetch::from_any(voters, at_least));
    }

    /// Asks one peer after the other for a snapshot, in a task of its own, until one was received. Does
    /// nothing if a snapshot is being fetched already.
    fn fetch(&self, mut fetch: Fetch) {
        let Ok(under_way) = self.state.pulling.clone().try_acquire_owned() else {
            return;
        };
        let snapshots = self.clone();
        tokio::spawn(async move {
            while let Some(peer) = fetch.next_peer() {
                match snapshots.pull_from(peer, &fetch).await {
                    Ok(info) => {
                        snapshots.pulled(peer, info).await;
                        break;
                    }
                    Err(reason) => snapshots.not_pulled(peer, &reason),
                }
            }
            drop(under_way);
        });
    }

    /// A snapshot was received completely: informs the core, which replaces the log by it. Also clears the alarms about
    /// snapshots, and removes older ones.
    async fn pulled(&self, from: NodeId, info: SnapshotInfo) {
        let Position { index, term } = info.meta.position;
        let bytes = info.file_bytes;
        say!(
            info,
            "SNAPSHOT",
            "received from {from} as of {index} [TERM={term}]: {bytes} bytes"
        );
        self.shared.alarm(FETCH_ALARM, None);
        self.shared.alarm(DAMAGE_ALARM, None);
        self.remove_older().await;
        // This wakes clients that wait to save a snapshot.
        self.state.attempts.send_replace(None);
        let snapshot = info.meta;
        // This waits until the disk has the order to replace the log. Otherwise the next offer could fetch a newer
        // snapshot, and this file would be removed too early.
        self.shared
            .tell_core(Input::SnapshotReceived { snapshot })
            .await;
    }

    fn not_pulled(&self, from: NodeId, reason: &str) {
        say!(info, "SNAPSHOT-X", "from {from}: {reason}");
        let sentence = format!("a snapshot could not be fetched from {from} so far: {reason}");
        self.shared.alarm(FETCH_ALARM, Some(sentence));
    }

    /// Fetches a snapshot from one peer: asks which one it offers, checks that it is useful, receives the file, and checks that. `fetch`
    /// says which snapshots are useful. A file that is here in part is continued.
    async fn pull_from(&self, from: NodeId, fetch: &Fetch) -> Result<SnapshotInfo, String> {
        // The snapshot may be complete already. Then only the core has yet to be told.
        let newest = self.newest();
        if let Some(newest) = newest.filter(|newest| fetch.is_there(newest.meta.position)) {
            return Ok(newest);
        }
        // A new node knows the cluster only from the stream of its leader.
        let heard = || self.shared.inbound.cluster_heard();
        let cluster = self.shared.cluster_id().or_else(heard);
        let cluster = cluster.ok_or("this node has heard no cluster")?;
        let store = self.store.clone();
        let partial = joined(spawn_blocking(move || store.begun())).await?;
        let committed = self.shared.core().commit;
        // An earlier transfer may have left part of a file. Its bytes need no new space: it is continued, or else deleted.
        let partial_bytes = partial.map_or(0, |(_, bytes)| bytes);
        let partial = partial.map(|(offer, _)| offer.position);
        let mut client = connect(&self.shared, from, CONNECT_DEADLINE).await?;
        let mut request = pb::SnapshotRequest {
            cluster_id: wire::id_bytes(cluster.0),
            node_id: wire::id_bytes(from.0),
            position: convert::position(fetch.request(partial, committed)),
            checksum: 0,
            offset: 0,
            at_least: fetch.at_least(),
        };
        let offer = ask_for_offer(&mut client, request.clone()).await?;
        fetch.check_offer(offer.position, committed, self.shared.core().term)?;
        let missing_bytes = offer.file_bytes.saturating_sub(partial_bytes);
        self.disk.space.check_disk(missing_bytes)?;
        let store = self.store.clone();
        let receive = move || store.receive(offer, cluster, MAX_SNAPSHOT_BYTES);
        let receiver = joined(spawn_blocking(receive)).await?;
        request.position = convert::position(offer.position);
        request.checksum = offer.checksum;
        request.offset = receiver.offset();
        say!(
            info,
            "SNAPSHOT",
            "fetching {} bytes from {from}, as of {}, from byte {}",
            offer.file_bytes,
            offer.position.index,
            request.offset
        );
        let receiver = self.receive_file(&mut client, request, receiver).await?;
        let snapshots = self.clone();
        let finish = move || {
            receiver.finish(|meta, sessions| {
                check_fetched(meta, sessions, snapshots.shared.core().term)
            })
        };
        let finished = joined(spawn_blocking(finish)).await;
        if finished.is_err() {
            // The leader repeats its offer at once, so this avoids fetching the same useless snapshot again and again.
            tokio::time::sleep(SNAPSHOT_REFUSED_PAUSE).await;
        }
        finished
    }

    /// Receives the rest of the file. If that is interrupted, the part that has arrived is kept for the next attempt. If
    /// the disk has no room for it, that part is deleted.
    async fn receive_file(
        &self,
        client: &mut PeerClient<Channel>,
        request: pb::SnapshotRequest,
        mut receiver: SnapshotReceiver,
    ) -> Result<SnapshotReceiver, String> {
        let (sender, mut parts) = mpsc::channel::<Bytes>(SNAPSHOT_PARTS);
        let space = self.disk.space.clone();
        let writing = spawn_blocking(move || {
            while let Some(part) = parts.blocking_recv() {
                let written = space
                    .admit_to_disk(part.len() as u64)
                    .and_then(|()| receiver.append(&part).map_err(|error| error.to_string()));
                if let Err(reason) = written {
                    // The log needs this room more than half a snapshot.
                    let _ = receiver.discard();
                    return Err(reason);
                }
            }
            Ok(receiver)
        });
        let received = receive_parts(client, request, sender).await;
        let receiver = joined(writing).await?;
        received.map(|()| receiver)
    }
}

/// Asks a peer which snapshot it can send.
async fn ask_for_offer(
    client: &mut PeerClient<Channel>,
    request: pb::SnapshotRequest,
) -> Result<SnapshotOffer, String> {
    let asked = client.offer_snapshot(request);
    let offer = net::reply_within(DISCOVER_DEADLINE, asked, "no answer").await?;
    let position = offer.position.ok_or("an offer without a position")?;
    Ok(SnapshotOffer {
        position: convert::from_position(position),
        file_bytes: offer.file_bytes,
        checksum: offer.checksum,
    })
}

/// Receives the parts of a snapshot, and passes them to the thread that writes them.
async fn receive_parts(
    client: &mut PeerClient<Channel>,
    request: pb::SnapshotRequest,
    sender: mpsc::Sender<Bytes>,
) -> Result<(), String> {
    let mut offset = request.offset;
    let call = client.pull_snapshot(request);
    let mut stream = net::reply_within(SNAPSHOT_PART_DEADLINE, call, "no answer").await?;
    loop {
        let part = tokio::time::timeout(SNAPSHOT_PART_DEADLINE, stream.message());
        match part.await {
            Ok(Ok(Some(part))) if part.offset == offset && !part.data.is_empty() => {
                offset += part.data.len() as u64;
                if sender.send(part.data).await.is_err() {
                    return Ok(()); // The writing thread has failed, and reports why.
                }
            }
            Ok(Ok(Some(_))) => return Err("an empty part, or one of another place".to_owned()),
            Ok(Ok(None)) => return Ok(()),
            Ok(Err(status)) => return Err(status_line(&status)),
            Err(_) => return Err("the next part took too long".to_owned()),
        }
    }
}

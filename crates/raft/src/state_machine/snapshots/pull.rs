//! Fetches snapshots from other nodes.

use bytes::Bytes;
use raft_core::{Index, Input, NodeId, Position};
use raft_disk::{SnapshotInfo, SnapshotOffer, SnapshotReceiver};
use raft_node::commits::{Fetch, check_fetched};
use tokio::sync::mpsc;
use tonic::transport::Channel;
use wire::raft as pb;
use wire::raft::peer_client::PeerClient;
use wire::task::spawn_blocking;

use super::{DAMAGE_ALARM, Snapshots};
use crate::convert;
use crate::joined;
use crate::limits::{
    CONNECT_DEADLINE, MAX_SNAPSHOT_BYTES, ROUND_TRIP_DEADLINE, SNAPSHOT_PART_DEADLINE,
    SNAPSHOT_PARTS, SNAPSHOT_REFUSED_PAUSE,
};
use crate::net::{self, status_line};
use crate::node::driver::FETCH_ALARM;
use crate::node::links::connect;
use crate::say;
use crate::state_machine::quarantine;

impl Snapshots {
    /// Fetches the snapshot that the leader offers, unless another one is being fetched. The leader repeats the offer
    /// until it is acknowledged, so an interrupted transfer is resumed.
    pub fn pull(&self, from: NodeId, position: Position) {
        self.fetch(Fetch::offered(from, position));
    }

    /// Fetches a snapshot as of `at_least` or later from any node that has one. `first` is asked before the others.
    pub fn pull_another(&self, at_least: Index, first: Option<NodeId>) {
        // The only voter cannot hand over, so no other leader would do this for it.
        quarantine::append_if_awaited(&self.shared, at_least);
        let voters = quarantine::judges(&self.shared).all_voters().into_iter();
        let mut voters: Vec<NodeId> = voters.filter(|node| *node != self.shared.id).collect();
        voters.sort_by_key(|node| Some(*node) == first); // The last one is asked first.
        self.fetch(Fetch::from_any(voters, at_least));
    }

    /// Downloads a snapshot from a peer, in a background task. `fetch` says which peers to try, and which snapshots are useful. The
    /// peers are tried one after the other, until one download succeeds. Does nothing if a download is already running.
    fn fetch(&self, mut fetch: Fetch) {
        let Ok(permit) = self.state.download_permit.clone().try_acquire_owned() else {
            return;
        };
        let snapshots = self.clone();
        wire::task::spawn(async move {
            while let Some(peer) = fetch.next_peer() {
                match snapshots.pull_from(peer, &fetch).await {
                    Ok(info) => {
                        // Tells the Raft core.
                        snapshots.finish_download(peer, info).await;
                        break;
                    }
                    // Logs the failure, and raises an alarm.
                    Err(reason) => snapshots.note_failed_download(peer, &reason),
                }
            }
            drop(permit);
        });
    }

    /// Called when a snapshot was completely downloaded from the peer `from`. Clears the alarms about failed downloads and damaged
    /// snapshots, deletes older snapshots, and gives the new one to the Raft core.
    async fn finish_download(&self, from: NodeId, info: SnapshotInfo) {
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
        // Wakes the clients that wait for a snapshot as a backup. `None`: no error.
        self.state.last_attempt_error.send_replace(None);
        let snapshot = info.meta;
        // Wait until the core has handled this, and has queued its writes. Otherwise another download could bring a newer
        // snapshot, and delete this file too early.
        self.shared
            .tell_core(Input::SnapshotReceived { snapshot })
            .await;
    }

    /// Removes what an interrupted download has left, if the log has brought those entries meanwhile.
    pub(super) async fn remove_useless_download(&self) {
        let Ok(_permit) = self.state.download_permit.try_acquire() else {
            return;
        };
        // A state machine that is not in use may wait for the download, because this node's own snapshot is damaged.
        let applied = match &*self.shared.machine.borrow() {
            machine if machine.queries.is_some() => machine.applied,
            _ => return,
        };
        let store = self.store.clone();
        let removed = spawn_blocking(move || store.discard_begun(applied));
        if let Err(failure) = joined(removed).await {
            say!(warn, "SNAPSHOT-X", "a part of a snapshot stays: {failure}");
        }
    }

    fn note_failed_download(&self, from: NodeId, reason: &str) {
        say!(info, "SNAPSHOT-X", "from {from}: {reason}");
        let sentence = format!("a snapshot could not be fetched from {from} so far: {reason}");
        self.shared.alarm(FETCH_ALARM, Some(sentence));
    }

    /// Downloads a snapshot from the peer `from`: asks which snapshot it offers, checks that this one is useful and fits on the disk,
    /// receives the file, and validates it. `fetch` knows which snapshot this node needs. A snapshot is useful if it reaches the
    /// index `fetch.at_least()` or, if that is 0, ends after this node's commit index. An interrupted download is resumed.
    async fn pull_from(&self, from: NodeId, fetch: &Fetch) -> Result<SnapshotInfo, String> {
        // An earlier download may have completed it already. Then the caller only has to tell the Raft core.
        let newest = self.newest();
        if let Some(newest) = newest.filter(|newest| fetch.is_there(newest.meta.position)) {
            return Ok(newest);
        }

        // A new node has no cluster id on its disk yet, and takes it from the leader's incoming stream.
        let cluster_of_stream = || self.shared.inbound.cluster_heard();
        let cluster = self.shared.cluster_id().or_else(cluster_of_stream);
        let cluster = cluster.ok_or("this node has heard no cluster")?;
        let store = self.store.clone();
        // The incomplete file of an earlier download, if there is one: its description and its length.
        let partial = joined(spawn_blocking(move || store.begun())).await?;
        // Whether a snapshot is useful depends on what this node already has.
        let commit_index = self.shared.core().commit;
        // The bytes of the incomplete file count as available space, because it is either continued or deleted.
        let partial_bytes = partial.map_or(0, |(_, bytes)| bytes);
        let partial_position = partial.map(|(offer, _)| offer.position);

        // First call: ask for the offer.
        let mut client = connect(&self.shared, from, CONNECT_DEADLINE).await?;
        let mut request = pb::SnapshotRequest {
            cluster_id: wire::id_bytes(cluster.0),
            // The node that is asked, since another node may have taken its address.
            node_id: wire::id_bytes(from.0),
            // Prefer the snapshot of the incomplete file, if it is still useful.
            position: convert::position(fetch.request(partial_position, commit_index)),
            // These two are set below, when the request is used again for the download.
            checksum: 0,
            offset: 0,
            at_least: fetch.at_least(),
        };
        let offer = ask_for_offer(&mut client, request.clone()).await?;
        fetch.check_offer(offer.position, commit_index, self.shared.core().term)?;
        let missing_bytes = offer.file_bytes.saturating_sub(partial_bytes);
        self.disk.space.check_disk(missing_bytes)?;

        // Second call: download the file that was offered.
        let store = self.store.clone();
        let receive = move || store.receive(offer, cluster, MAX_SNAPSHOT_BYTES);
        // Opens the file to write. Its `offset` is where the download continues.
        let file_writer = joined(spawn_blocking(receive)).await?;
        request.position = convert::position(offer.position);
        request.checksum = offer.checksum;
        request.offset = file_writer.offset();
        say!(
            info,
            "SNAPSHOT",
            "fetching {} bytes from {from}, as of {}, from byte {}",
            offer.file_bytes,
            offer.position.index,
            request.offset
        );
        let file_writer = self.receive_file(&mut client, request, file_writer).await?;

        let snapshots = self.clone();
        // Validates the complete file, including its metadata and its table of client sessions.
        let finish = move || {
            file_writer.finish(|meta, sessions| {
                check_fetched(meta, sessions, snapshots.shared.core().term)
            })
        };
        let finished = joined(spawn_blocking(finish)).await;
        if finished.is_err() {
            // The leader repeats its offer at once. The pause avoids downloading the same bad snapshot in a tight loop.
            tokio::time::sleep(SNAPSHOT_REFUSED_PAUSE).await;
        }
        finished
    }

    /// Downloads the rest of a snapshot file from a peer. `file_writer` writes the file, on a blocking thread, and is returned so that
    /// the caller can finish the file. After a network error the incomplete file is kept, to be resumed. After a disk error or with a
    /// full disk it is deleted.
    async fn receive_file(
        &self,
        client: &mut PeerClient<Channel>,
        request: pb::SnapshotRequest,
        mut file_writer: SnapshotReceiver,
    ) -> Result<SnapshotReceiver, String> {
        let (sender, mut parts) = mpsc::channel::<Bytes>(SNAPSHOT_PARTS);
        let space = self.disk.space.clone();
        let writing = spawn_blocking(move || {
            while let Some(part) = parts.blocking_recv() {
                let written = space
                    .admit_to_disk(part.len() as u64)
                    .and_then(|()| file_writer.append(&part).map_err(|error| error.to_string()));
                if let Err(reason) = written {
                    // Free the space: the Raft log needs it more than half a snapshot does.
                    let _ = file_writer.discard();
                    return Err(reason);
                }
            }
            Ok(file_writer)
        });
        let received = receive_parts(client, request, sender).await;
        // If the thread has failed, its error is the one to report.
        let file_writer = joined(writing).await?;
        received.map(|()| file_writer)
    }
}

/// Asks a peer which snapshot it can send.
async fn ask_for_offer(
    client: &mut PeerClient<Channel>,
    request: pb::SnapshotRequest,
) -> Result<SnapshotOffer, String> {
    let asked = client.offer_snapshot(request);
    let offer = net::reply_within(ROUND_TRIP_DEADLINE, asked, "no answer").await?;
    let position = offer.position.ok_or("an offer without a position")?;
    Ok(SnapshotOffer {
        position: convert::from_position(position),
        file_bytes: offer.file_bytes,
        checksum: offer.checksum,
    })
}

/// Calls `PullSnapshot` on a peer, and passes the bytes of the snapshot file through `sender` to the thread that writes them. The
/// parts must follow each other without a gap, beginning at `request.offset`. Each part has its own timeout. The caller checks whether
/// the file is complete.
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

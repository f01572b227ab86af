//! Gives a snapshot back to a state machine that needs entries which are no longer in the log.

use raft_core::Position;
use raft_disk::{SnapshotError, SnapshotStore};
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use wire::state_machine as machine;
use wire::task::spawn_blocking;

use super::Snapshots;
use crate::limits::{RESTORE_DEADLINE, SNAPSHOT_PARTS};
use crate::net;
use crate::state_machine::connection::Connection;

impl Snapshots {
    /// Streams the newest snapshot, which must be the one at `position`, into the state machine. A blocking thread reads the file, and
    /// feeds the gRPC call through a channel. A snapshot can be huge, so there is a timeout for each chunk, and none for the whole.
    pub async fn restore(
        &self,
        connection: &mut Connection,
        position: Position,
    ) -> Result<(), String> {
        let newest = self.newest();
        let newest = newest.filter(|newest| newest.meta.position == position);
        let newest = newest.ok_or("this snapshot is not there any more")?;
        let (sender, chunks) = mpsc::channel(SNAPSHOT_PARTS);
        let (progress, mut chunk_sent) = watch::channel(0);
        // The fields that are the same in all chunks. `epoch` is the number of this connection.
        let template = machine::RestoreChunk {
            epoch: connection.epoch,
            format: newest.format.clone(),
            index: position.index,
            term: position.term,
            ..machine::RestoreChunk::default()
        };
        let store = self.store.clone();
        let reading = spawn_blocking(move || {
            read_and_send_chunks(&store, position, &template, &sender, &progress)
        });
        let call = connection.client.restore(ReceiverStream::new(chunks));
        tokio::pin!(call);
        let mut all_sent = false;
        let call_result = loop {
            tokio::select! {
                call_result = &mut call => break call_result,
                // Each chunk restarts the loop, and so the timeout. After the last one the thread drops `progress`, and this gives an
                // error.
                progressed = chunk_sent.changed(), if !all_sent => all_sent = progressed.is_err(),
                () = tokio::time::sleep(RESTORE_DEADLINE) => {
                    let what = if all_sent { "all of it" } else { "a chunk of it" };
                    return Err(format!("{what} took longer than {} s", RESTORE_DEADLINE.as_secs()));
                }
            }
        };
        let read_result = reading.await.map_err(|error| error.to_string())?;
        // If the file is damaged, this raises an alarm, and takes the snapshot out of use.
        read_result.map_err(|error| self.note_unreadable(position, &error))?;
        let reply = net::reply(call_result)?;
        if reply.applied_index != position.index {
            return Err(format!(
                "the state machine says that it is at entry {} after a snapshot as of {}",
                reply.applied_index, position.index
            ));
        }
        // The restored state has its own timer, which replaces the one from the handshake.
        connection.hello.wake_at_log_time_ms = reply.wake_at_log_time_ms;
        Ok(())
    }
}

/// Runs on a blocking thread while a snapshot is loaded into the state machine. Reads the snapshot at `position` chunk by chunk, and
/// sends each chunk into `sender`, which feeds the gRPC call. The other fields of a chunk are copied from `template`. `progress` is
/// updated after each chunk, so that the caller can restart its timeout.
fn read_and_send_chunks(
    store: &SnapshotStore,
    position: Position,
    template: &machine::RestoreChunk,
    sender: &mpsc::Sender<machine::RestoreChunk>,
    progress: &watch::Sender<u64>,
) -> Result<(), SnapshotError> {
    let reader = store.reader(position)?;
    let count = reader.chunk_count();
    // An empty snapshot is sent as one empty chunk, so that there is a chunk marked `last`.
    for number in 0..count.max(1) {
        let data = reader.read_chunk(number)?.unwrap_or_default();
        let chunk = machine::RestoreChunk {
            chunk: number,
            crc32c: crc32c::crc32c(&data),
            data,
            last: number + 1 >= count,
            ..template.clone()
        };
        if sender.blocking_send(chunk).is_err() {
            break; // The gRPC call has ended. The caller reports its error.
        }
        progress.send_replace(number);
    }
    Ok(())
}

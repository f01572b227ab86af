//! Gives a snapshot back to a state machine that needs entries which are no longer in the log.

use raft_core::Position;
use raft_disk::{SnapshotError, SnapshotStore};
use tokio::sync::{mpsc, watch};
use tokio::task::spawn_blocking;
use tokio_stream::wrappers::ReceiverStream;
use wire::state_machine as machine;

use super::Snapshots;
use crate::limits::{RESTORE_DEADLINE, SNAPSHOT_PART_DEADLINE, SNAPSHOT_PARTS};
use crate::net;
use crate::state_machine::connection::Connection;

impl Snapshots {
    /// Gives the newest snapshot, which ends at `position`, to the state machine. There is a deadline for each chunk,
    /// and none for the whole. If the snapshot turns out to be damaged, there is an alarm, and it no longer counts.
    pub async fn restore(
        &self,
        connection: &mut Connection,
        position: Position,
    ) -> Result<(), String> {
        let newest = self.newest();
        let newest = newest.filter(|newest| newest.meta.position == position);
        let newest = newest.ok_or("this snapshot is not there any more")?;
        let (sender, chunks) = mpsc::channel(SNAPSHOT_PARTS);
        let (progress, mut given) = watch::channel(0);
        let template = machine::RestoreChunk {
            epoch: connection.epoch,
            format: newest.format.clone(),
            index: position.index,
            term: position.term,
            ..machine::RestoreChunk::default()
        };
        let store = self.store.clone();
        let reading =
            spawn_blocking(move || give_chunks(&store, position, &template, &sender, &progress));
        let call = connection.client.restore(ReceiverStream::new(chunks));
        tokio::pin!(call);
        let mut all_given = false;
        let called = loop {
            // With the whole snapshot in hand, the state machine may take much longer to answer.
            let (what, patience) = match all_given {
                true => ("all of it", RESTORE_DEADLINE),
                false => ("a chunk of it", SNAPSHOT_PART_DEADLINE),
            };
            tokio::select! {
                called = &mut call => break called,
                // Each chunk starts the wait anew. The thread drops its end of this channel after the last one.
                moved = given.changed(), if !all_given => all_given = moved.is_err(),
                () = tokio::time::sleep(patience) => {
                    return Err(format!("{what} took longer than {} s", patience.as_secs()));
                }
            }
        };
        let read = reading.await.map_err(|error| error.to_string())?;
        read.map_err(|error| self.note_unreadable(position, &error))?;
        let reply = net::reply(called)?;
        if reply.applied_index != position.index {
            return Err(format!(
                "the state machine says that it is at entry {} after a snapshot as of {}",
                reply.applied_index, position.index
            ));
        }
        connection.hello.wake_at_log_time_ms = reply.wake_at_log_time_ms;
        Ok(())
    }
}

/// Reads the snapshot at `position` chunk by chunk, and sends each for the state machine, with the other fields copied from `template`.
/// `progress` gets the number of each chunk that was taken. Blocks the thread.
fn give_chunks(
    store: &SnapshotStore,
    position: Position,
    template: &machine::RestoreChunk,
    sender: &mpsc::Sender<machine::RestoreChunk>,
    progress: &watch::Sender<u64>,
) -> Result<(), SnapshotError> {
    let reader = store.reader(position)?;
    let count = reader.chunk_count();
    // An empty state has one empty chunk.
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
            break; // The call has ended, and says why.
        }
        progress.send_replace(number);
    }
    Ok(())
}

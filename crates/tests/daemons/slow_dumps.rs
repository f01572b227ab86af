//! A client gives up while the state machine writes its state for it.

use std::io::Write;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use state_machine_sdk::{
    DurableStateMachine, Limits, Listen, SnapshotWork, StorageError, TransactionWork,
    TransferError, Volatile,
};
use wire::raft as pb;

use crate::cluster::{Cluster, Process};
use crate::cluster_more::volatile::Memory;
use crate::snapshots::SOON;

/// A state machine whose first snapshot takes a minute.
struct Slow {
    inner: Volatile<Memory>,
    has_begun: Arc<AtomicBool>,
}

impl DurableStateMachine for Slow {
    fn name(&self) -> &str {
        "slow"
    }
    fn transact(&self, work: &mut TransactionWork<'_>) -> Result<(), StorageError> {
        self.inner.transact(work)
    }
    fn sync(&self) -> Result<(), StorageError> {
        self.inner.sync()
    }
    fn read(&self, work: &mut SnapshotWork<'_>) -> Result<(), StorageError> {
        self.inner.read(work)
    }
    fn snapshot_formats(&self) -> &'static [&'static str] {
        self.inner.snapshot_formats()
    }
    fn export(
        &self,
        work: &mut SnapshotWork<'_>,
        out: &mut dyn Write,
    ) -> Result<(), TransferError> {
        self.inner.export(work, out)?;
        let mebibytes = if self.has_begun.load(Relaxed) { 0 } else { 600 };
        for written in 0..mebibytes {
            out.write_all(&vec![0; 1 << 20])?;
            self.has_begun.store(written > 4, Relaxed);
            std::thread::sleep(Duration::from_millis(100));
        }
        Ok(())
    }
}

#[test]
fn a_backup_that_was_given_up_does_not_block_the_next_one() {
    let mut cluster = Cluster::new(1);
    cluster.set("LEEKY_FOUND_ALONE", "true");
    let has_begun = Arc::new(AtomicBool::new(false));
    let machine = Slow {
        inner: Volatile::new(Memory::default()),
        has_begun: has_begun.clone(),
    };
    let listen = Listen::Tcp(SocketAddr::from((cluster.node(1).ip, 6005)));
    let never = std::future::pending();
    let _serving = cluster.spawn(state_machine_sdk::serve(
        machine,
        listen,
        Limits::default(),
        never,
    ));
    cluster.start_process(1, Process::Member);
    cluster.start_process(1, Process::Raft);
    cluster.wait_for_voters(1, SOON);
    cluster.put(1, "PUT key value").unwrap();

    let request = pb::SaveSnapshotRequest {
        stale: true,
        timeout_ms: SOON.as_millis() as u32,
        ..pb::SaveSnapshotRequest::default()
    };
    let mut client = cluster.client(1);
    let first = cluster.spawn(async move { client.save_snapshot(request).await });
    cluster.eventually("it has begun", SOON, |_| {
        has_begun.load(Relaxed).then_some(())
    });
    first.abort();
    let file = cluster.folder().join("saved");
    cluster.says(&["snapshot", "save", "--stale", file.to_str().unwrap()]);
    assert!(file.metadata().unwrap().len() < 1 << 20);
}

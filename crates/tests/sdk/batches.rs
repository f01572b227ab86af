//! Tests batches on one stream: the rules of Execute hold for each, and nothing runs after a refused batch.

use std::assert_matches;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use crate::machines::{Counter, Ledger};
use crate::served::{
    BUSY, Client, NO_ROOM, OUT_OF_ORDER, PATIENCE, STALE_EPOCH, apply, batch, data, execute,
    handshake, in_epoch, query, refused, started, with_limits,
};
use state_machine_sdk::{Limits, ServeError, Volatile};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};
use wire::state_machine::{ExecuteReply, ExecuteRequest};

struct Batches {
    requests: mpsc::Sender<ExecuteRequest>,
    replies: Streaming<ExecuteReply>,
}

impl Batches {
    async fn open(client: &mut Client) -> Batches {
        let (requests, outgoing) = mpsc::channel(8);
        let replies = client.execute_stream(ReceiverStream::new(outgoing)).await;
        Batches {
            requests,
            replies: replies.unwrap().into_inner(),
        }
    }

    async fn reply(&mut self) -> Result<Option<ExecuteReply>, Status> {
        let reply = tokio::time::timeout(PATIENCE, self.replies.message());
        reply.await.unwrap()
    }

    async fn execute(&mut self, batch: ExecuteRequest) -> Result<ExecuteReply, Status> {
        self.requests.send(batch).await.unwrap();
        self.reply().await.map(Option::unwrap)
    }
}

#[tokio::test]
async fn each_is_answered_in_its_turn() {
    let (served, mut client) = started(Volatile::new(Counter::default()), Limits::default()).await;
    let hello = handshake(&mut client, 3).await.unwrap();
    assert!(hello.execute_stream);
    let mut batches = Batches::open(&mut client).await;
    let reply = batches.execute(batch(3, 1, &["", "5"])).await.unwrap();
    assert_eq!(
        (reply.epoch, reply.nonce, reply.applied_index),
        (3, hello.nonce, 2)
    );
    assert_eq!(data(&reply), ["", "5"]);
    // A call and a stream change the same state.
    apply(&mut client, 3, 3, &["1"]).await;
    let reply = batches
        .execute(batch(3, 2, &["5", "1", "2"]))
        .await
        .unwrap();
    assert_eq!(data(&reply), ["5", "6", "8"]);
    served.stop().await.unwrap();
}

#[tokio::test]
async fn the_epoch_of_each_is_checked() {
    let (served, mut client) = in_epoch(3, Volatile::new(Counter::default())).await;
    let mut batches = Batches::open(&mut client).await;
    batches.execute(batch(3, 1, &["5"])).await.unwrap();
    handshake(&mut client, 4).await.unwrap();
    let late = batches.execute(batch(3, 2, &["5"])).await;
    refused(late, STALE_EPOCH);
    let answer = query(&mut client, 4, 1).await.unwrap();
    assert_eq!((answer.applied_index, &answer.data[..]), (1, &b"5"[..]));
    served.stop().await.unwrap();
}

#[tokio::test]
async fn nothing_runs_behind_one_that_was_refused() {
    let (served, mut client) = in_epoch(3, Volatile::new(Counter::default())).await;
    let mut batches = Batches::open(&mut client).await;
    // A daemon waits for the first answer. If it does not, still no entry may run twice.
    batches.requests.send(batch(3, 2, &["5"])).await.unwrap();
    batches.requests.send(batch(3, 1, &["5"])).await.unwrap();
    refused(batches.reply().await, OUT_OF_ORDER);
    assert_eq!(batches.reply().await.unwrap(), None, "the stream is over");
    let answer = query(&mut client, 3, 0).await.unwrap();
    assert_eq!(answer.applied_index, 0);
    served.stop().await.unwrap();
}

/// A slow disk holds up no batch, until much more waits for it than one sync should write.
#[tokio::test]
async fn batches_go_on_during_a_sync_and_wait_when_too_much_is_unsynced() {
    let ledger = Ledger::default();
    let limits = Limits {
        sync_after: PATIENCE,
        sync_after_entries: 2,
        ..Limits::default()
    };
    let (served, mut client) = with_limits(ledger.clone(), limits).await;
    let gate = ledger.sync_gate.lock().unwrap();
    for index in 1..=4 {
        let reply = apply(&mut client, 1, index, &["1"]).await;
        assert_eq!((reply.applied_index, reply.durable_index), (index, 0));
    }
    let mut other = client.clone();
    let fifth = tokio::spawn(async move { execute(&mut other, batch(1, 5, &["1"])).await });
    let waits = tokio::time::sleep(Duration::from_millis(200));
    waits.await;
    assert!(!fifth.is_finished(), "memory would grow for ever");
    drop(gate);
    let reply = fifth.await.unwrap().unwrap();
    assert_eq!(reply.applied_index, 5);
    assert!(reply.durable_index >= 2, "{}", reply.durable_index);
    served.stop().await.unwrap();
    ledger.crash();
    assert_eq!(ledger.state().counter, Counter(5));
}

#[tokio::test]
async fn batches_are_refused_while_too_much_waits_for_a_sync_without_room() {
    let ledger = Ledger::default();
    let limits = Limits {
        sync_after: PATIENCE * 2,
        sync_after_entries: 2,
        ..Limits::default()
    };
    let (served, mut client) = with_limits(ledger.clone(), limits).await;
    let (deadline, mut index) = (Instant::now() + PATIENCE, 1);
    ledger.is_over_quota.store(true, Ordering::Relaxed);
    let refusal = loop {
        assert!(Instant::now() < deadline, "memory would grow for ever");
        match execute(&mut client, batch(1, index, &["1"])).await {
            Ok(_) => index += 1,
            refusal => break refused(refusal, NO_ROOM),
        }
    };
    assert!(refusal.contains("quota"), "{refusal}");
    refused(
        execute(&mut client, batch(2, index, &["1"])).await,
        STALE_EPOCH,
    );
    ledger.is_over_quota.store(false, Ordering::Relaxed);
    apply(&mut client, 1, index, &["1"]).await;
    served.stop().await.unwrap();
    ledger.crash();
    assert_eq!(ledger.state().counter, Counter(index as i64));
}

/// The daemon keeps its log up to the index that is reported as durable.
#[tokio::test]
async fn a_machine_tidies_after_the_start_and_after_a_sync_is_reported() {
    let ledger = Ledger::default();
    let deadline = Instant::now() + PATIENCE;
    let tidied = async || {
        while ledger.untidy.load(Ordering::Relaxed) > 0 {
            assert!(Instant::now() < deadline, "it does not tidy to the end");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    ledger.untidy.store(2, Ordering::Relaxed);
    let limits = Limits {
        sync_after: Duration::ZERO,
        ..Limits::default()
    };
    let (served, mut client) = with_limits(ledger.clone(), limits).await;
    // The last run had left something.
    tidied().await;
    ledger.untidy.store(3, Ordering::Relaxed);
    let gate = ledger.tidy_gate.lock().unwrap();
    apply(&mut client, 1, 1, &["1"]).await;
    // An empty batch only asks for the indices.
    while apply(&mut client, 1, 2, &[]).await.durable_index < 1 {
        assert!(Instant::now() < deadline, "it is not reported");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    assert_eq!(ledger.untidy.load(Ordering::Relaxed), 3);
    drop(gate);
    tidied().await;
    served.stop().await.unwrap();
}

/// The daemon would blame the entry, and advise to skip it, if it had no answer within its `EXECUTE_DEADLINE`.
#[tokio::test]
async fn one_that_waits_for_a_slow_disk_is_told_so_before_the_daemon_gives_it_up() {
    const EXECUTE_DEADLINE: Duration = Duration::from_secs(10);
    let ledger = Ledger::default();
    let limits = Limits {
        sync_after: PATIENCE,
        sync_after_entries: 1,
        ..Limits::default()
    };
    let (served, mut client) = with_limits(ledger.clone(), limits).await;
    let gate = ledger.sync_gate.lock().unwrap();
    for index in 1..=2 {
        apply(&mut client, 1, index, &["1"]).await;
    }
    let began = Instant::now();
    let third = execute(&mut client, batch(1, 3, &["1"])).await;
    refused(third, BUSY);
    assert!(began.elapsed() < EXECUTE_DEADLINE * 3 / 4);
    drop(gate);
    served.stop().await.unwrap();
}

/// The second sync would store later changes, and an applied index that counts those that the first one lost.
#[tokio::test]
async fn a_sync_that_waits_for_one_that_fails_writes_nothing() {
    let ledger = Ledger::default();
    let limits = Limits {
        sync_after: Duration::ZERO,
        ..Limits::default()
    };
    let (served, mut client) = with_limits(ledger.clone(), limits).await;
    let synced = ledger.syncs();
    let gate = ledger.sync_gate.lock().unwrap();
    ledger.fail_next_sync();
    apply(&mut client, 1, 1, &["1"]).await;
    let deadline = Instant::now() + PATIENCE;
    let wait = async |goes_on: &dyn Fn() -> bool| {
        while goes_on() {
            assert!(Instant::now() < deadline);
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    wait(&|| ledger.will_fail_a_sync()).await;
    apply(&mut client, 1, 2, &["1"]).await;
    // The server removes its socket just before its last sync.
    let socket = served.socket.clone();
    let stopped = tokio::spawn(served.stop());
    wait(&|| socket.exists()).await;
    drop(gate);
    let ended = stopped.await.unwrap();
    assert_matches!(ended, Err(ServeError::Storage(_)));
    assert_eq!(ledger.syncs(), synced);
}

#[tokio::test]
async fn one_that_waits_does_not_hold_up_the_end() {
    let (served, mut client) = in_epoch(3, Volatile::new(Counter::default())).await;
    let mut batches = Batches::open(&mut client).await;
    batches.execute(batch(3, 1, &["5"])).await.unwrap();
    let stopped = tokio::spawn(served.stop());
    assert_eq!(
        batches.reply().await.unwrap(),
        None,
        "it is closed, not broken off"
    );
    stopped.await.unwrap().unwrap();
}

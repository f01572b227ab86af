//! Tests many queries in one call: each has its own answer, and a slow one is in nobody's way.

use std::sync::{Arc, Mutex};

use crate::served::{
    Client, OVERLOADED, PANICKED, PATIENCE, STALE_EPOCH, handshake, in_epoch, refused, started,
};
use state_machine_sdk::{
    ANSWERS_BYTES, Entry, Limits, MAX_WAITING_QUERIES, Outcome, StateMachine, Volatile,
};
use tokio::time::timeout;
use tonic::{Status, Streaming};
use wire::state_machine::{OutcomeKind, QueryManyReply, QueryManyRequest, QueryReply};

/// Repeats each query, with a few exceptions.
#[derive(Default)]
struct Echo {
    /// While a test holds this, the query "slow" waits.
    gate: Arc<Mutex<()>>,
}

impl StateMachine for Echo {
    fn name(&self) -> &str {
        "echo"
    }

    fn execute(&mut self, _: &Entry, _: &[u8]) -> Outcome {
        Outcome::ok("")
    }

    fn query(&self, query: &[u8]) -> Outcome {
        match query {
            b"slow" => drop(self.gate.lock().unwrap()),
            b"panic" => panic!("a bug in the author's query"),
            b"large" => return Outcome::ok(vec![0; ANSWERS_BYTES * 2 / 3]),
            _ => {}
        }
        Outcome::ok(query.to_vec())
    }
}

async fn ask(
    client: &mut Client,
    epoch: u64,
    queries: &[&str],
) -> Result<Streaming<QueryManyReply>, Status> {
    let queries = queries.iter().map(|query| query.to_string().into());
    let call = client.query_many(QueryManyRequest {
        epoch,
        min_index: 0,
        queries: queries.collect(),
    });
    call.await.map(tonic::Response::into_inner)
}

async fn next(replies: &mut Streaming<QueryManyReply>) -> Result<Vec<QueryReply>, Status> {
    let next = timeout(PATIENCE, replies.message()).await.unwrap()?;
    Ok(next.map(|message| message.replies).unwrap_or_default())
}

#[tokio::test]
async fn a_slow_query_keeps_no_other_of_its_call_waiting() {
    let echo = Echo::default();
    let gate = echo.gate.clone();
    let (served, mut client) = started(Volatile::new(echo), Limits::default()).await;
    let hello = handshake(&mut client, 1).await.unwrap();
    assert!(hello.max_queries > 1);
    let held = gate.lock().unwrap();
    let queries = ["a", "slow", "b", "slow", "c"];
    let mut replies = ask(&mut client, 1, &queries).await.unwrap();
    let mut answered = Vec::new();
    while answered.len() < 3 {
        answered.extend(next(&mut replies).await.unwrap());
    }
    drop(held);
    while answered.len() < queries.len() {
        answered.extend(next(&mut replies).await.unwrap());
    }
    assert!(next(&mut replies).await.unwrap().is_empty(), "it is over");
    assert!(answered[..3].iter().all(|reply| reply.data != "slow"));
    answered.sort_by_key(|reply| reply.number);
    for (number, (reply, query)) in answered.iter().zip(queries).enumerate() {
        assert_eq!(
            (reply.number as usize, &reply.data[..]),
            (number, query.as_bytes())
        );
        assert_eq!((reply.epoch, reply.nonce), (1, hello.nonce));
        assert_eq!(reply.kind(), OutcomeKind::Ok);
    }
    served.stop().await.unwrap();
}

#[tokio::test]
async fn a_query_that_fails_is_refused_when_the_others_are_answered() {
    let (served, mut client) = started(Volatile::new(Echo::default()), Limits::default()).await;
    let early = ask(&mut client, 1, &["a"]).await;
    refused(early, STALE_EPOCH);
    handshake(&mut client, 1).await.unwrap();
    let mut replies = ask(&mut client, 1, &["panic", "a"]).await.unwrap();
    let answered = next(&mut replies).await.unwrap();
    assert_eq!((answered.len(), answered[0].number), (1, 1));
    refused(next(&mut replies).await, PANICKED);
    let too_many = vec!["a"; MAX_WAITING_QUERIES + 1];
    let too_many = ask(&mut client, 1, &too_many).await;
    refused(too_many, OVERLOADED);
    served.stop().await.unwrap();
}

#[tokio::test]
async fn large_answers_are_not_all_in_memory_at_once() {
    let (served, mut client) = in_epoch(1, Volatile::new(Echo::default())).await;
    let mut replies = ask(&mut client, 1, &["large"; 9]).await.unwrap();
    let mut answered = 0;
    while answered < 9 {
        let message = next(&mut replies).await.unwrap();
        assert!((1..9).contains(&message.len()), "{} at once", message.len());
        answered += message.len();
    }
    served.stop().await.unwrap();
}

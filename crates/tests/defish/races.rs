//! Eight writers want the same name at the same moment, and each only if nobody has it: one must win.

use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use futures_util::future::{join_all, try_join_all};
use tokio::time::sleep;

use crate::s3::{Answer, Client, Key, NoAnswer, Request};
use crate::writers::{BUCKET, Outcome, outcome};

/// In each round.
const WRITERS: usize = 8;

/// So many rounds run at the same time, each with a name of its own.
const AT_ONCE: usize = 4;

/// Small files are in the log, larger ones on disks: every second round has each.
const SIZES: [usize; 2] = [100, 5000];

const PATIENCE: Duration = Duration::from_secs(15);
const PAUSE: Duration = Duration::from_millis(50);

/// So long the requests of a round are repeated while they are refused.
const ROUND_DEADLINE: Duration = Duration::from_secs(90);

/// What came of all rounds.
#[derive(Default)]
pub struct Races {
    /// Rounds that were won by one who knows it.
    pub won: AtomicU64,
    /// Rounds whose winner has no answer, since a node was killed.
    pub silent: AtomicU64,
}

/// Runs so many rounds, or until one goes wrong. Returns what was wrong.
pub async fn run(
    races: Arc<Races>,
    rounds: Range<u64>,
    key: Key,
    addresses: Vec<SocketAddr>,
) -> Vec<String> {
    let lane = async |lane: usize| {
        let client = |at: &SocketAddr| Client::new(*at, key.clone(), PATIENCE);
        let gateways = || addresses.iter().map(client).collect::<Vec<_>>();
        let mut writers: Vec<Vec<Client>> = (0..WRITERS).map(|_| gateways()).collect();
        for round in rounds.clone().skip(lane).step_by(AT_ONCE) {
            race(&races, round, &mut writers).await?;
        }
        Ok(())
    };
    let lanes = join_all((0..AT_ONCE).map(lane)).await;
    lanes.into_iter().filter_map(Result::err).collect()
}

/// Pauses before a request that got this answer is repeated. It is an error if the round has taken too long.
async fn pause(begun: Instant, path: &str, answer: Result<Answer, NoAnswer>) -> Result<(), String> {
    sleep(PAUSE).await;
    if begun.elapsed() < ROUND_DEADLINE {
        return Ok(());
    }
    let last = answer.map(|it| (it.status, it.between("Message")));
    Err(format!(
        "{path} is refused for {ROUND_DEADLINE:?}: {last:?}"
    ))
}

async fn race(races: &Races, round: u64, writers: &mut [Vec<Client>]) -> Result<(), String> {
    let (path, begun) = (format!("/{BUCKET}/race-{round}"), Instant::now());
    let size = SIZES[usize::from(round.is_multiple_of(2))];
    let attempts = writers.iter_mut().zip(0u8..).map(|(gateways, writer)| {
        let (path, body) = (&path, vec![writer; size]);
        async move {
            let mut at = usize::from(writer);
            loop {
                at = (at + 1) % gateways.len();
                let answer = gateways[at]
                    .ask(Request {
                        method: "PUT",
                        path,
                        headers: "if-none-match: *\r\n",
                        body: &body,
                        ..Request::default()
                    })
                    .await;
                let refused = matches!(&answer, Ok(answer) if answer.status == 412);
                match outcome(&answer) {
                    // Nothing was changed, so it may try again.
                    Outcome::Refused if !refused => pause(begun, path, answer).await?,
                    outcome => return Ok::<_, String>(outcome),
                }
            }
        }
    });
    let outcomes = try_join_all(attempts).await?;
    let read = Request {
        method: "GET",
        path: &path,
        ..Request::default()
    };
    let gateways = &mut writers[0];
    let has = loop {
        let at = rand::random_range(0..gateways.len());
        match gateways[at].ask(read).await {
            Ok(answer) if answer.status == 200 => {
                break answer.body.first().map(|it| usize::from(*it));
            }
            Ok(answer) if answer.status == 404 => break None,
            other => pause(begun, &path, other).await?,
        }
    };
    let heard = |wanted| {
        (0..WRITERS)
            .filter(|it| outcomes[*it] == wanted)
            .collect::<Vec<_>>()
    };
    let (winners, silent) = (heard(Outcome::Done), heard(Outcome::Unknown));
    let count = match (&winners[..], has) {
        ([winner], Some(has)) if *winner == has => &races.won,
        ([], Some(has)) if silent.contains(&has) => &races.silent,
        // Nobody was told anything.
        ([], None) if silent.len() == WRITERS => &races.silent,
        _ => {
            return Err(format!(
                "{path} is of {has:?}, and the writers heard {outcomes:?}"
            ));
        }
    };
    count.fetch_add(1, Relaxed);
    Ok(())
}

//! The checks. `proto/CONTRACT.md` has the reason for each.
//!
//! Each check acts as the `raft` daemon of the state-machine program under test. Everywhere, `step` says in words what the check
//! has just done: the report of a fault shows that.

use std::ops::RangeInclusive;
use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use raft_disk::SNAPSHOT_CHUNK_BYTES;
use tokio::time::{Instant, sleep};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};
use wire::state_machine::entry::Payload;
use wire::state_machine::{
    Empty, Entry, HandshakeReply, OutcomeKind, RestoreChunk, SnapshotRequest,
};

use super::machine::{
    BATCH_ENTRIES_MAX, Environment, Machine, described_status, versions_of, with_deadline,
};
use super::trial::{
    Answer, ENTRIES_MIN, End, Log, Program, Trial, described, expect_same, fault, term_of,
};

/// How many entries a check applies before and after what it is about.
const FEW: u64 = 20;

/// How many times a check repeats what depends on the moment.
const ROUNDS: u32 = 6;

/// How many times it kills a process. Some programs take a second to start.
const KILLS: u32 = 4;

/// How long such a batch should take, so that the process can be killed within it.
const LARGE_BATCH_TIME: Duration = Duration::from_millis(200);

/// The largest command of a node with its default configuration, in bytes.
const COMMAND_BYTES: usize = 4 << 20;

/// One line of the table: something that the contract demands.
pub struct Check {
    /// What must hold.
    pub name: &'static str,
    /// What the author should look at if it does not.
    pub(super) look: &'static str,
    /// The later checks mean nothing if this one fails.
    pub(super) is_prerequisite: bool,
    pub(super) run: for<'a> fn(&'a mut Trial) -> Running<'a>,
}

/// A check that runs.
type Running<'a> = Pin<Box<dyn Future<Output = Result<(), End>> + 'a>>;

macro_rules! check {
    ($name:literal, $run:ident, $look:literal) => {
        check!($name, $run, $look, is_prerequisite: false)
    };
    ($name:literal, $run:ident, $look:literal, is_prerequisite: $is_prerequisite:literal) => {
        Check {
            name: $name,
            look: $look,
            is_prerequisite: $is_prerequisite,
            run: |trial| Box::pin($run(trial)),
        }
    };
}

/// Everything that is tried, in this order. Watches are not.
pub const CHECKS: &[Check] = &[
    check!(
        "the program starts, and shakes hands",
        started,
        "how the program begins: it listens where LEEKY_BIND_IP and LEEKY_STATE_MACHINE_PORT say, and answers `Handshake`. \
         One that reads and writes lines needs --run. With --port it must be one that nobody has used yet",
        is_prerequisite: true
    ),
    check!(
        "each command gets one outcome",
        first_run,
        "what `Execute` returns: one outcome for each entry, in order, and the applied index",
        is_prerequisite: true
    ),
    check!(
        "commands are understood",
        understood,
        "the commands. Every one was refused, so this check has not seen the state change. Write some that the program \
         understands into a file, one a line: --commands FILE"
    ),
    check!(
        "the same commands give the same results on another machine, later",
        elsewhere,
        "what this command uses beside the state and its arguments: a clock, chance, the order of a hash table, the time \
         zone, the environment, the size of a batch, the version of another entry",
        is_prerequisite: true
    ),
    check!(
        "a query changes nothing",
        only_asked,
        "what `Query` writes. Each node gets other queries"
    ),
    check!(
        "a command that is refused changes nothing",
        refused,
        "what the refused commands before this one have changed, for example before an exception: check first, then \
         change, or roll back"
    ),
    check!(
        "any command and any query gets an answer",
        nonsense,
        "how a command is read: what is not understood is REJECTED. Anybody may send it, and a program that fails over it \
         fails on every node. An outcome that names an address in memory, or a set in its order, is another one on each node"
    ),
    check!(
        "a repeated entry is not run again, and gets its first outcome",
        repeated,
        "the applied index: an entry at or below it is not run, and gets the outcome that was kept. Only those at or below \
         results_floor may be forgotten"
    ),
    check!(
        "a gap is refused",
        gap,
        "the order of entries: a batch that begins behind the next index is refused whole"
    ),
    check!(
        "calls of an old epoch are refused",
        old_epoch,
        "the epoch: only the latest handshake counts, and a new one must be larger than all before it"
    ),
    check!(
        "a batch does not run after a newer handshake",
        overtaken,
        "where the epoch of `Execute` is checked: under the lock under which entries are applied, which a handshake takes, \
         too"
    ),
    check!(
        "the state belongs to one cluster and one node",
        one_owner,
        "cluster_id and node_id: the first handshake binds the state to them, and others are refused"
    ),
    check!(
        "batches on a stream do the same as single ones",
        streamed,
        "`ExecuteStream`, which the handshake offers"
    ),
    check!(
        "kill -9 leaves state, outcomes and applied index as of one entry",
        killed,
        "what is on disk after a crash. A durable program writes state, outcomes and applied index in one transaction. A \
         program in memory leaves nothing, and begins at 0"
    ),
    check!(
        "a batch that a crash cuts off is applied whole, or not at all",
        cut_off,
        "the transaction: one for the whole batch, with the applied index in it"
    ),
    check!(
        "SIGTERM ends the program, and nothing is lost",
        terminated,
        "the end of the process: finish the batch, sync, and exit with 0"
    ),
    check!(
        "a snapshot has the whole state as of its index",
        snapshot,
        "what the snapshot leaves out, or has too much, and what is left of the old state after `Restore`. Its bytes come back in other chunks"
    ),
    check!(
        "a damaged or old snapshot is refused, and changes nothing",
        bad_snapshot,
        "when `Restore` replaces the state: at the very end, when the last chunk has come and all are whole"
    ),
    check!(
        "a changed program treats old entries as before",
        changed,
        "what has changed for old commands. They need a new version of the program, and under the old version everything as it \
         was. If only the answer to a query has changed, take another --query"
    ),
];

async fn started(trial: &mut Trial) -> Result<(), End> {
    trial.machine().await?;
    Ok(())
}

async fn first_run(trial: &mut Trial) -> Result<(), End> {
    let mut machine = trial.machine().await?;
    let step = "sent each entry in a batch of its own";
    for _ in 0..trial.log.length() {
        machine.apply_next(1, step).await?;
    }
    machine.ask_queries("sent all entries").await
}

/// At least one command must be accepted. Otherwise the other checks would show nothing.
async fn understood(trial: &mut Trial) -> Result<(), End> {
    let outcomes = trial.log.outcomes.borrow();
    if outcomes.values().any(|it| it.0 == OutcomeKind::Ok) {
        return Ok(());
    }
    let actual = outcomes.first_key_value().map(|(index, outcome)| {
        let entry = described(&trial.log.entry(*index));
        format!("{entry} is answered by {outcome}, and the others likewise")
    });
    let actual = actual.unwrap_or_default();
    fault("sent all commands", "at least one is OK", actual)
}

async fn elsewhere(trial: &mut Trial) -> Result<(), End> {
    let mut machine = trial.new_machine(Environment::Other).await?;
    // A program that asks for the time in seconds must get another answer than the first process.
    sleep(Duration::from_millis(1100)).await;
    let step = "sent the same entries to another process, in larger batches";
    machine.apply_and_query(trial.log.length(), step).await
}

async fn only_asked(trial: &mut Trial) -> Result<(), End> {
    let mut machine = trial.machine().await?;
    let step = "asked all queries twice between two entries";
    for _ in 0..ENTRIES_MIN {
        machine.ask_queries(step).await?;
        machine.ask_queries(step).await?;
        machine.ask_queries_at_once().await?;
        machine.apply_next(1, step).await?;
    }
    Ok(())
}

/// Checks that a command which the state machine under test refuses changes nothing. An earlier check has sent a test log to a
/// first process, and recorded the results. Now a new process gets the same log, but with an empty entry in place of each refused
/// command. It must give the same command results and query answers as the first process.
async fn refused(trial: &mut Trial) -> Result<(), End> {
    let is_refused = |kind| matches!(kind, OutcomeKind::Rejected | OutcomeKind::NotFound);
    // The recorded results by log index. Only those of refused commands are kept.
    let mut refused = trial.log.outcomes.borrow().clone();
    refused.retain(|_, outcome| is_refused(outcome.0));
    if refused.is_empty() {
        return Err(End::NotTried("the program has refused no command"));
    }
    let mut machine = trial.new_machine(Environment::Usual).await?;
    let step = "sent the same entries, but none of those that were REJECTED or NOT_FOUND";
    for index in 1..=trial.log.length() {
        let mut entry = trial.log.entry(index);
        if refused.contains_key(&index) {
            entry.payload = Some(Payload::Empty(Empty {}));
        }
        let entries = [entry];
        let mut reply = machine.execute(&entries, 0, step).await?;
        // This log differs from the first one, and a hash may cover refused commands, too.
        reply.state_hash = None;
        trial.log.compare_batch(&entries, reply, step)?;
    }
    machine.ask_queries(step).await
}

/// Inputs that often crash a parser, to be sent to a state machine under test: blank text, a zero byte, invalid UTF-8, line
/// breaks, unusual Unicode, numbers that overflow, odd JSON, deep nesting, and a text of the `largest` allowed size in bytes.
fn nonsense_texts(largest: usize) -> [Vec<u8>; 13] {
    [
        b" ".to_vec(),
        b"\0".to_vec(),
        b"\xff\xfe".to_vec(),
        b"two\nlines\r\n".to_vec(),
        "\u{2028}\u{1f355}".into(),
        b"-99999999999999999999999999999999999999".to_vec(),
        b"1e999".to_vec(),
        b"NaN".to_vec(),
        b"null".to_vec(),
        b"{}".to_vec(),
        b"[null]".to_vec(),
        b"[".repeat(largest.min(100_000)),
        b"x".repeat(largest),
    ]
}

/// Checks that the state machine under test survives malformed input, sent as a command and as a query. It may reject the input,
/// but it must answer. If the check can start a second process, both must give the same result for each command: replicas must be
/// deterministic.
async fn nonsense(trial: &mut Trial) -> Result<(), End> {
    const QUERY_BYTES_MAX: usize = 1 << 20;
    // The first process: a new one, or the one that the user has started.
    let mut machines = vec![trial.machine().await?];
    let command_bytes_max = match usize::try_from(machines[0].handshake.max_batch_bytes) {
        Ok(bytes @ 1..) => bytes.min(COMMAND_BYTES),
        // 0: the program has no limit of its own.
        _ => COMMAND_BYTES,
    };
    if let Program::Start(_) = trial.program {
        // The second process gets another time zone and locale.
        machines.push(trial.new_machine(Environment::Other).await?);
    }
    for text in nonsense_texts(command_bytes_max).map(Bytes::from) {
        let mut first_outcome = None;
        for machine in &mut machines {
            // The next entry of the test log, with its payload replaced.
            let entry = Entry {
                payload: Some(Payload::Command(text.clone())),
                ..trial.log.entry(machine.applied + 1)
            };
            let what = described(&entry);
            let step = format!("sent {what}");
            // 0: the state machine may not forget any result. The first process sets `first_outcome`, and the second must match it.
            for outcome in machine.execute(&[entry], 0, &step).await?.outcomes {
                let outcome = Answer(outcome.kind(), outcome.data);
                let first = first_outcome.get_or_insert_with(|| outcome.clone());
                expect_same(first, &outcome, &what, &format!("{step} to two processes"))?;
            }
            if text.len() <= QUERY_BYTES_MAX {
                let query = machine.query(text.clone());
                let answer = with_deadline(machine.client().query(query)).await;
                let step = format!("{step}, and then the same as a query");
                machine.expect_answer(answer, &step, "an answer").await?;
            }
        }
    }
    Ok(())
}

/// Checks that the state machine under test does not execute an entry twice. After a reconnect, which begins with a handshake,
/// the Raft daemon may send entries again. They must change nothing, and must get the same results as the first time: `run` and
/// `ask_queries` compare each answer with the recorded one.
async fn repeated(trial: &mut Trial) -> Result<(), End> {
    let mut machine = trial.machine().await?;
    let first = machine.applied + 1;
    machine.apply_and_query(FEW, "sent some entries").await?;

    let last = machine.applied;
    let step = "shook hands again, and sent entries a second time, with a new one behind them";
    // First only old entries. Then a few old ones and a new one in the same batch.
    for indices in [first..=last, last - 3..=last + 1] {
        machine.shake_hands().await?;
        machine.run(&trial.log.entries(indices), step).await?;
        machine.ask_queries(step).await?;
    }

    // The same again, after the state machine was allowed to forget some results.
    repeat_below_results_floor(trial, &mut machine, first, last).await
}

/// Part of the check that the state machine under test executes no entry twice. It has applied the log up to `last + 1`. A new entry
/// now carries a `results_floor`, which allows it to forget the results (*outcomes*) up to that index. Then the entries `first..=last`
/// are sent again. Each must get its recorded outcome; up to the floor, the answer `AlreadyApplied` is correct, too.
async fn repeat_below_results_floor(
    trial: &mut Trial,
    machine: &mut Machine,
    first: u64,
    last: u64,
) -> Result<(), End> {
    // The range has `FEW` entries, so the floor is in its middle.
    let floor = first + FEW / 2;
    let step =
        format!("sent an entry with results_floor {floor}, and then entries before it again");
    let entries = [trial.log.entry(last + 2)];
    let reply = machine.execute(&entries, floor, &step).await?;
    trial.log.compare_batch(&entries, reply, &step)?;
    // Entries are repeated after a reconnect, which begins with a handshake.
    machine.shake_hands().await?;
    let entries = trial.log.entries(first..=last);
    let reply = machine.execute(&entries, floor, &step).await?;
    for (entry, outcome) in entries.iter().zip(reply.outcomes) {
        // Only `AlreadyApplied` at or below the floor is exempt from the comparison with the first outcome.
        if entry.index > floor || outcome.kind() != OutcomeKind::AlreadyApplied {
            let outcome = Answer(outcome.kind(), outcome.data);
            trial.log.compare(entry, outcome, &step)?;
        }
    }
    // The state machine must still work normally.
    machine.apply_and_query(FEW, &step).await
}

async fn gap(trial: &mut Trial) -> Result<(), End> {
    let mut machine = trial.machine().await?;
    machine.apply_next(FEW, "sent some entries").await?;
    let applied = machine.applied;
    let step = format!("sent entry {} when {applied} was applied", applied + 2);
    let batch = machine.batch(vec![trial.log.entry(applied + 2)], 0);
    let answer = with_deadline(machine.client().execute(batch)).await;
    expect_refusal(&mut machine, answer, Code::FailedPrecondition, &step).await
}

/// Checks that the state machine under test refuses delayed calls from an old connection. The Raft daemon begins each connection
/// with a handshake that carries a higher number, the *epoch*, and later calls repeat that number. After a new handshake, a batch
/// and a query with the previous epoch must be refused with `ABORTED`. So must a handshake whose epoch is not higher.
async fn old_epoch(trial: &mut Trial) -> Result<(), End> {
    let mut machine = trial.machine().await?;
    machine.apply_next(FEW, "sent some entries").await?;
    // These two get the present epoch, but are sent after the next handshake. 0: no result may be forgotten.
    let stale_batch = machine.batch(vec![trial.log.entry(machine.applied + 1)], 0);
    let mut stale_query = machine.query(trial.log.queries.first().cloned().unwrap_or_default());
    // The query accepts any applied index, so the old epoch is the only reason to refuse it.
    stale_query.min_index = 0;
    machine.shake_hands().await?;
    let latest = machine.epoch;
    let answer = with_deadline(machine.client().execute(stale_batch)).await;
    let step = format!("sent a batch of an older epoch than {latest}");
    expect_refusal(&mut machine, answer, Code::Aborted, &step).await?;
    let answer = with_deadline(machine.client().query(stale_query)).await;
    let step = format!("sent a query of an older epoch than {latest}");
    expect_refusal(&mut machine, answer, Code::Aborted, &step).await?;
    // `expect_refusal` makes a new handshake, so the epoch has grown.
    let latest = machine.epoch;
    let mut repeated_handshake = machine.next_handshake();
    repeated_handshake.epoch = latest;
    let answer = with_deadline(machine.client().handshake(repeated_handshake)).await;
    let step = format!("shook hands with epoch {latest} again");
    expect_refusal(&mut machine, answer, Code::Aborted, &step).await
}

/// Checks a race in the state machine under test. A handshake begins a new connection of the Raft daemon, with a higher number
/// (*epoch*). Once the handshake is answered, a batch of entries from the old connection must not run any more.
///
/// Each round sends a batch, and a handshake at once or a few milliseconds later. Either may win. But the applied index in the
/// reply to the handshake must not change afterwards: a second handshake must report the same index.
async fn overtaken(trial: &mut Trial) -> Result<(), End> {
    let mut machine = trial.machine().await?;
    for round in 0..ROUNDS {
        let batch = machine.batch(machine.next_entries(FEW / 2), 0);
        let call = machine.next_handshake();
        let (mut batch_client, mut handshake_client) = (machine.client(), machine.client());
        // The answer to the batch does not matter: it may be applied or refused.
        let (_, handshake) = tokio::join!(with_deadline(batch_client.execute(batch)), async {
            sleep(Duration::from_millis(u64::from(round))).await;
            with_deadline(handshake_client.handshake(call)).await
        });
        let step = "sent a batch, and shook hands before it was answered";
        let handshake: HandshakeReply = machine.expect_answer(handshake, step, "an answer").await?;
        // The second handshake stores the applied index of its reply in `machine.applied`.
        machine.shake_hands().await?;
        if machine.applied != handshake.applied_index {
            let expected = format!(
                "applied_index {}, as this handshake was answered, until a batch of its own epoch comes",
                handshake.applied_index
            );
            let actual = format!("applied_index {} in the next handshake", machine.applied);
            return fault(step, expected, actual);
        }
    }
    // The state machine must still work normally.
    expect_unchanged(&mut machine, "shook hands while batches ran").await
}

/// Checks that the state machine under test stays bound to the node that sent the first handshake (the call that begins a
/// connection). It must refuse a handshake with another cluster id or node id, because its state belongs to the log of the first
/// node.
async fn one_owner(trial: &mut Trial) -> Result<(), End> {
    let mut machine = trial.machine().await?;
    let (cluster, node) = (trial.daemon.cluster_id, trial.daemon.node_id);
    // `^ 1` makes a different id.
    for (cluster_id, node_id, another) in [
        (cluster ^ 1, node, "cluster_id"),
        (cluster, node ^ 1, "node_id"),
    ] {
        let mut call = machine.next_handshake();
        call.cluster_id = wire::id_bytes(cluster_id);
        call.node_id = wire::id_bytes(node_id);
        let answer = with_deadline(machine.client().handshake(call)).await;
        let step = format!("shook hands for another {another}");
        expect_refusal(&mut machine, answer, Code::FailedPrecondition, &step).await?;
    }
    Ok(())
}

/// Checks the optional gRPC call `ExecuteStream` of the state machine under test. Batches of entries that are sent on one stream
/// must get the same results as were recorded earlier, when each batch was sent in a call of its own.
async fn streamed(trial: &mut Trial) -> Result<(), End> {
    let mut machine = trial.machine().await?;
    if !machine.handshake.execute_stream {
        return Err(End::NotTried("the program does not offer ExecuteStream"));
    }
    let step = "sent batches on one ExecuteStream";
    let batch_length = FEW / 4; // Short batches: the test is about several of them on one stream.
    let keep_all_results = 0; // The index up to which the state machine may forget its results.
    let (sender, batches) = tokio::sync::mpsc::channel(1);
    let mut entries = machine.next_entries(batch_length);
    // The first batch is queued before the call begins: some servers do not open the stream before they have a message.
    let _ = sender
        .send(machine.batch(entries.clone(), keep_all_results))
        .await;
    let call = ReceiverStream::new(batches);
    let answer = with_deadline(machine.client().execute_stream(call)).await;
    let mut replies = machine.expect_answer(answer, step, "a stream").await?;
    for round in 1.. {
        let reply = machine.next_message(&mut replies, step, "an answer to each batch");
        let reply = reply.await?;
        // Checks the form of the reply, and then compares its results with the recorded ones.
        let reply = machine.check_reply(&entries, reply, step)?;
        trial.log.compare_batch(&entries, reply, step)?;
        if round == ROUNDS {
            break;
        }
        entries = machine.next_entries(batch_length);
        // If the stream is closed, reading the reply in the next round reports that.
        let _ = sender
            .send(machine.batch(entries.clone(), keep_all_results))
            .await;
    }
    // The answers to the test queries show whether the state is right, too.
    machine.ask_queries(step).await
}

/// Checks that the state machine under test survives `kill -9` between two batches of entries. It may lose entries that it has
/// not synced to disk. So after the restart its applied index must lie between the index that it had reported as durable and the
/// last index it applied. One that keeps its state only in memory must begin at 0.
async fn killed(trial: &mut Trial) -> Result<(), End> {
    let mut machine = trial.new_machine(Environment::Usual).await?;
    for round in 0..KILLS {
        let step =
            "killed the process with SIGKILL after a batch was answered, and started it again";
        machine.apply_next(FEW / 2, step).await?;
        if round == KILLS / 2 {
            // A program may sync later than it answers. Wait for that once, so that not every restart begins with an empty state.
            wait_for_sync(&mut machine).await?;
        }
        let (applied, durable) = (machine.applied, machine.durable);
        machine.kill_9();
        machine.start_again(trial).await?;
        check_after_restart(&mut machine, durable..=applied, step).await?;
    }
    Ok(())
}

/// Estimates how many entries a batch needs to run for about [`LARGE_BATCH_TIME`], which is long enough to be hit by a kill. For that
/// it sends [`ROUNDS`] small batches to `machine`. The fastest one counts, because a busy computer can only make a batch slower.
async fn large_batch_entries(machine: &mut Machine) -> Result<u64, End> {
    let mut time_per_entry = Duration::MAX;
    for _ in 0..ROUNDS {
        let entries = machine.next_entries(FEW);
        let begun = Instant::now();
        machine.run(&entries, "sent some entries").await?;
        time_per_entry = time_per_entry.min(begun.elapsed() / entries.len() as u32);
    }
    // The `max` prevents a division by zero.
    let count = LARGE_BATCH_TIME.as_nanos() / time_per_entry.as_nanos().max(1);
    Ok(count.clamp(FEW.into(), BATCH_ENTRIES_MAX as u128) as u64)
}

/// Sends [`KILLS`] batches of `count` entries to `machine`, which is not killed. Its results are recorded as the reference for the
/// killed process. Returns how long the fastest batch took.
async fn time_large_batches(machine: &mut Machine, count: u64) -> Result<Duration, End> {
    let mut fastest = Duration::MAX;
    for _ in 0..KILLS {
        let entries = machine.next_entries(count);
        let (begun, step) = (Instant::now(), "sent large batches");
        machine.run(&entries, step).await?;
        fastest = fastest.min(begun.elapsed());
        machine.ask_queries(step).await?;
    }
    Ok(fastest)
}

/// Checks that the state machine under test applies a batch of entries atomically: after `kill -9` in the middle of a batch and a
/// restart, it must have all of the batch or nothing of it. Each round kills the process a little later within a large batch.
async fn cut_off(trial: &mut Trial) -> Result<(), End> {
    let mut reference = trial.new_machine(Environment::Usual).await?;
    if !reference.handshake.durable {
        let reason = "the program is in memory, and begins at 0 after a crash";
        return Err(End::NotTried(reason));
    }
    // A process that is not killed gives the correct results, and shows how many entries a large batch needs and how long it
    // takes.
    let batch_entries = large_batch_entries(&mut reference).await?;
    let warm_up = reference.applied;
    let mut batch_time = time_large_batches(&mut reference, batch_entries).await?;
    let mut machine = trial.new_machine(Environment::Usual).await?;
    // The large batches of both processes must end at the same entries, because answers to queries are compared there.
    machine.apply_next(warm_up, "sent some entries").await?;
    for round in 0..KILLS {
        let applied_before = machine.applied;
        let entries = machine.next_entries(batch_entries);
        let batch_end = entries.last().map_or(applied_before, |entry| entry.index);
        let step = format!(
            "killed the process with SIGKILL while it ran entries {} to {batch_end}, and started it again",
            applied_before + 1
        );
        let mut client = machine.client();
        let batch = machine.batch(entries, 0);
        // Lets the batch run for a part of its expected time. If it ends sooner, the computer was busier when that time was
        // measured. Later rounds then expect the new time, or else all their kills would come too late.
        let begun = Instant::now();
        tokio::select! {
            _ = client.execute(batch) => batch_time = begun.elapsed(),
            () = sleep(batch_time * round / KILLS) => {}
        }
        let durable = machine.durable;
        machine.kill_9();
        machine.start_again(trial).await?;
        let applied = machine.applied;
        // An index below `applied_before` is no partial batch: earlier entries were not synced yet. `check_after_restart` checks that
        // case.
        if applied > applied_before && applied != batch_end {
            let expected = format!("applied_index {applied_before} or {batch_end}");
            return fault(&step, expected, format!("applied_index {applied}"));
        }
        // Everything that the program had reported as durable must have survived.
        check_after_restart(&mut machine, durable..=batch_end, &step).await?;
    }
    Ok(())
}

/// After SIGTERM nothing may be lost.
async fn terminated(trial: &mut Trial) -> Result<(), End> {
    let mut machine = trial.new_machine(Environment::Usual).await?;
    let step = "sent SIGTERM after a batch was answered";
    machine.apply_next(FEW, step).await?;
    let (applied, status) = (machine.applied, machine.terminate().await?);
    if status.code() != Some(0) {
        return fault(step, "the process exits with 0", status.to_string());
    }
    let step = "sent SIGTERM after a batch was answered, and started the program again";
    machine.start_again(trial).await?;
    check_after_restart(&mut machine, applied..=applied, step).await
}

/// Checks that a snapshot of the state machine under test has the whole state. A second process restores the snapshot of the
/// first one, and must then give the same answers. If the state machine says that it is durable, the restored state must also
/// survive `kill -9`.
async fn snapshot(trial: &mut Trial) -> Result<(), End> {
    let mut source = trial.machine().await?;
    source.apply_and_query(2 * FEW, "sent some entries").await?;
    let index = source.applied;
    let chunks = take_snapshot(&mut source).await?;

    let mut target = trial.new_machine(Environment::Usual).await?;
    let step = format!(
        "gave the snapshot as of entry {index} to another process, which had applied a few entries"
    );
    // The second process gets some state of its own, which the snapshot must replace.
    target.apply_next(FEW / 4, "sent some entries").await?;
    restore_and_check(&mut target, &chunks, &step).await?;
    if target.handshake.durable {
        target.kill_9();
        target.start_again(trial).await?;
        let step = format!("{step}; then killed that one with SIGKILL, and started it again");
        if target.applied < index {
            let expected = format!("at least applied_index {index}: a restored state is on disk");
            let actual = format!("applied_index {}", target.applied);
            return fault(&step, expected, actual);
        }
        target.apply_and_query(FEW, &step).await?;
    }
    Ok(())
}

/// Restores a snapshot in the state machine under test, by sending its `chunks`. Afterwards the applied index must be that of the
/// snapshot, and queries and further entries must get the same answers as from the process that made the snapshot. `step`
/// describes the test step, for the failure report.
async fn restore_and_check(
    machine: &mut Machine,
    chunks: &[RestoreChunk],
    step: &str,
) -> Result<(), End> {
    let index = chunks.first().map_or(0, |chunk| chunk.index);
    let answer = machine.restore(chunks).await;
    let reply = machine.expect_answer(answer, step, "an answer to Restore");
    let restored = reply.await?.applied_index;
    // A new handshake makes the state machine report its applied index again, in `machine.applied`.
    machine.shake_hands().await?;
    let applied = machine.applied;
    if restored != index || applied != index {
        let actual = format!("{restored} from Restore, and {applied} in the next handshake");
        return fault(step, format!("applied_index {index}"), actual);
    }
    machine.ask_queries(step).await?;
    machine.apply_and_query(FEW, step).await
}

/// Checks that the state machine under test refuses to restore a snapshot that is incomplete, damaged, or older than its own
/// state, and that the refusal leaves its state unchanged. One process (`source`) makes the snapshot, and a second one (`target`)
/// gets it.
async fn bad_snapshot(trial: &mut Trial) -> Result<(), End> {
    let mut source = trial.machine().await?;
    source.apply_next(FEW, "sent some entries").await?;
    let good = take_snapshot(&mut source).await?;
    let mut target = trial.new_machine(Environment::Usual).await?;
    // Fewer entries than the snapshot has, so that its age is no reason to refuse it yet.
    target.apply_next(FEW / 2, "sent some entries").await?;

    let (mut unfinished, mut damaged) = (good.clone(), good.clone());
    for chunk in &mut unfinished {
        chunk.last = false;
    }
    for chunk in &mut damaged {
        chunk.crc32c ^= 1;
    }
    for (chunks, what) in [
        (unfinished, "without a last chunk"),
        (damaged, "whose bytes do not match their CRC-32C"),
    ] {
        let step = format!("sent a snapshot {what}");
        let answer = target.restore(&chunks).await;
        expect_refusal(&mut target, answer, Code::DataLoss, &step).await?;
    }
    target.apply_next(FEW, "sent some entries").await?;
    // Now the process is ahead of the intact snapshot.
    let applied = target.applied;
    let step = format!("sent a snapshot as of entry {FEW} when {applied} was applied");
    let answer = target.restore(&good).await;
    expect_refusal(&mut target, answer, Code::FailedPrecondition, &step).await
}

/// Checks that a new build of a state machine can replace the old build (`--before`) in a running cluster. The old build executes
/// the whole test log first, and its answers are recorded. The new build must give the same answers, both when it executes the
/// log itself and when it restores a snapshot of the old build. This is the last check, because it discards the answers that the
/// other checks have recorded.
async fn changed(trial: &mut Trial) -> Result<(), End> {
    let Some(old_program) = trial.before.clone() else {
        return Err(End::NotTried("it needs the program as it was: --before"));
    };
    // A fresh log, without recorded answers. `apply_and_query` records the first answers, and compares later ones with them.
    trial.log = Log::new(trial.log.commands.clone(), trial.log.queries.clone());
    // `new_machine` starts `trial.program`, so the old build takes that place for a while.
    let new_program = std::mem::replace(&mut trial.program, old_program);
    let mut old = trial.new_machine(Environment::Usual).await?;
    let step = "sent all entries to the program as it was";
    old.apply_and_query(trial.log.length(), step).await?;
    let chunks = match take_snapshot(&mut old).await {
        // The old build offers no snapshots, so that part is skipped.
        Err(End::NotTried(_)) => None,
        chunks => Some(chunks?),
    };

    trial.program = new_program;
    // The new build may have additional timers, and may compute its hash in another way.
    trial.log.hashes.borrow_mut().clear();
    trial.log.timers.borrow_mut().clear();
    let mut new = trial.new_machine(Environment::Usual).await?;
    let step = "sent the entries of the program as it was to the changed one";
    // Each entry names the version of the state machine's behaviour that executes it. The new build must support the old build's
    // version.
    let version = trial.log.entry(trial.log.length()).version;
    let (lowest, highest) = versions_of(&new.handshake);
    if !(lowest..=highest).contains(&version) {
        let expected = format!("it can run version {version}, which is in force");
        let actual = format!("it can run versions {lowest} to {highest}");
        return fault(step, expected, actual);
    }
    new.apply_and_query(trial.log.length(), step).await?;
    if let Some(chunks) = chunks {
        let mut new = trial.new_machine(Environment::Usual).await?;
        let step = "gave a snapshot of the program as it was to the changed one";
        restore_and_check(&mut new, &chunks, step).await?;
    }
    Ok(())
}

/// Asks the state machine under test for a snapshot, and returns its bytes as messages for a later `Restore` call. Checks the
/// index, term, number and checksum of each chunk. After the first chunk it sends more log entries, as the Raft daemon may do.
/// These entries must not get into the snapshot.
async fn take_snapshot(machine: &mut Machine) -> Result<Vec<RestoreChunk>, End> {
    let Some(format) = machine.handshake.snapshot_formats.first().cloned() else {
        return Err(End::NotTried(
            "the program offers no snapshots, so a node keeps its whole log",
        ));
    };
    let index = machine.applied;
    let step = format!(
        "asked for a snapshot when entry {index} was applied, and sent entries while it was read"
    );
    let call = SnapshotRequest {
        // The number of the current connection, which each call carries.
        epoch: machine.epoch,
        format: format.clone(),
    };
    let answer = with_deadline(machine.client().snapshot(call)).await;
    let stream = machine.expect_answer(answer, &step, "a stream of chunks");
    let mut stream = stream.await?;
    let mut bytes = Vec::new();
    for number in 0.. {
        let chunk = machine.next_message(&mut stream, &step, "chunks, until one has `last`");
        let chunk = chunk.await?;
        // The chunk is compared as text, because the failure report needs that text anyway.
        let in_words = |index: u64, term: u64, number: u64, crc: u32| {
            format!("a chunk with index {index}, term {term}, number {number}, CRC-32C {crc:08x}")
        };
        let expected = in_words(index, term_of(index), number, crc32c::crc32c(&chunk.data));
        let actual = in_words(chunk.index, chunk.term, chunk.chunk, chunk.crc32c);
        if actual != expected {
            return fault(&step, expected, actual);
        }
        bytes.extend_from_slice(&chunk.data);
        if number == 0 {
            // If these entries get into the snapshot, that shows later, when a restored process gives other answers.
            machine.apply_next(FEW / 2, &step).await?;
        }
        if chunk.last {
            break;
        }
    }
    Ok(restore_chunks(&format, index, bytes.into()))
}

/// Cuts a snapshot into chunks as the Raft daemon does, which does not remember where the program had cut it.
fn restore_chunks(format: &str, index: u64, mut bytes: Bytes) -> Vec<RestoreChunk> {
    let count = bytes.len().div_ceil(SNAPSHOT_CHUNK_BYTES).max(1);
    let chunk = |number| {
        let data = bytes.split_to(SNAPSHOT_CHUNK_BYTES.min(bytes.len()));
        RestoreChunk {
            // A placeholder: `Machine::restore` fills in the number of its own connection.
            epoch: 0,
            format: format.to_owned(),
            index,
            term: term_of(index),
            chunk: number as u64,
            crc32c: crc32c::crc32c(&data),
            data,
            last: number + 1 == count,
        }
    };
    (0..count).map(chunk).collect()
}

/// Sends entries until the program says that what it had applied before is on disk; not for ever.
async fn wait_for_sync(machine: &mut Machine) -> Result<(), End> {
    const WAIT: Duration = Duration::from_secs(5);
    const PAUSE: Duration = Duration::from_millis(100);
    let (applied, until) = (machine.applied, Instant::now() + WAIT);
    while machine.handshake.durable && machine.durable < applied && Instant::now() < until {
        sleep(PAUSE).await;
        machine.apply_next(1, "sent entries one by one").await?;
    }
    Ok(())
}

/// Checks the state machine under test after a restart. If it is durable (keeps its state on disk), its applied index must be one
/// of the `possible` ones. Otherwise the index must be 0. `step` describes the test step, for the failure report.
async fn check_after_restart(
    machine: &mut Machine,
    possible: RangeInclusive<u64>,
    step: &str,
) -> Result<(), End> {
    let (applied, last_sent) = (machine.applied, *possible.end());
    // `None` if the applied index is right. Otherwise a text that says what it should have been.
    let violated = match machine.handshake.durable {
        true if possible.contains(&applied) => None,
        true if *possible.start() == last_sent => Some(format!("applied_index {last_sent}")),
        true => Some(format!(
            "an applied_index from {}, which the program has called durable, to {last_sent}, which is the last that it got",
            possible.start()
        )),
        false if applied == 0 => None,
        false => Some("applied_index 0, because `durable` is false".to_owned()),
    };
    if let Some(expected) = violated {
        return fault(step, expected, format!("applied_index {applied}"));
    }
    // Sends the applied entries again: the state machine must still know their results. The handshake then reads its applied
    // index anew.
    if applied > 0 {
        machine.run(&machine.log.entries(1..=applied), step).await?;
        machine.shake_hands().await?;
    }
    // Sends the entries that were lost in the restart, and compares the answers to the test queries with the recorded ones.
    machine.apply_and_query(last_sent - applied, step).await
}

/// After a call that was refused: the program has applied nothing, and goes on.
async fn expect_unchanged(machine: &mut Machine, step: &str) -> Result<(), End> {
    let applied = machine.applied;
    machine.shake_hands().await?;
    if machine.applied != applied {
        let expected = format!("applied_index {applied}, as before");
        let actual = format!("applied_index {}", machine.applied);
        return fault(step, expected, actual);
    }
    machine.apply_and_query(FEW / 4, step).await
}

/// A test has sent an invalid call to a state machine. Checks that the `answer` is a gRPC error with this `code`, and that the
/// call has changed nothing. `step` describes the invalid call, for the failure report.
async fn expect_refusal<T>(
    machine: &mut Machine,
    answer: Result<T, Status>,
    code: Code,
    step: &str,
) -> Result<(), End> {
    let actual = match answer {
        Err(status) if status.code() == code => {
            return expect_unchanged(machine, step).await;
        }
        Err(status) => described_status(&status),
        Ok(_) => "it was accepted".to_owned(),
    };
    // The name of the code alone, without the colon that would lead to a message.
    let wanted = described_status(&Status::new(code, ""));
    let expected = format!("it is refused with {}", wanted.trim_end_matches([':', ' ']));
    fault(step, expected, actual)
}

//! What becomes a batch and when, who is refused, and when a notice of a commit leaves: of a leader whose disk and
//! peers do nothing but what the test says.
#![allow(clippy::unwrap_used)]

use std::assert_matches;
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raft_core::message::{AppendEntriesReply, AppendOutcome, RequestVoteReply};
use raft_core::sessions::MAX_SESSIONS;
use raft_core::waiters::Answer;
use raft_core::{
    Calendar, Command, Configuration, Effect, Entry, HardState, Index, Input, Message, NodeId,
    Options, Payload, Persisted, Position, Raft, Recovered, Refusal, RoleName, Time, Versions,
    Write,
};
use raft_node::entries::{
    Action, Caller, Callers, Entries, KNOCK_INTERVAL, MAX_WAITING_ENTRIES, NOTICE_PAUSE,
    Surroundings,
};

/// Somebody who waits until then.
#[derive(Debug, PartialEq)]
struct Until(Time);

impl Caller for Until {
    fn gave_up(&self, now: Time) -> bool {
        now > self.0
    }
}

struct Callees;

impl Callers for Callees {
    type Put = Until;
    type Read = Until;
    type Leave = Until;
    type Stop = Until;
}

#[derive(Default)]
struct Rest {
    sessions: usize,
    log_full: bool,
    unix_ms: u64,
    token_end_ms: Option<u64>,
}

impl Surroundings for Rest {
    fn recorded(&self) -> Index {
        1
    }

    fn sessions(&self) -> usize {
        self.sessions
    }

    fn served(&self) -> Option<Index> {
        Some(Index::MAX)
    }

    fn timer_ms(&self) -> Option<u64> {
        None
    }

    fn token_end_ms(&self, after_ms: u64) -> Option<u64> {
        self.token_end_ms.filter(|it| *it > after_ms)
    }

    fn versions(&self) -> Versions {
        Versions::default()
    }

    fn unix_ms(&self) -> u64 {
        self.unix_ms
    }

    fn log_full(&self) -> bool {
        self.log_full
    }

    fn admit(&self, _: u64) -> Result<(), String> {
        match self.log_full {
            true => Err("full".to_owned()),
            false => Ok(()),
        }
    }
}

struct Bench {
    entries: Entries<Callees>,
    rest: Rest,
    now: Time,
    /// What the disk was given and has not reported.
    writes: VecDeque<Write>,
    last: Position,
    sent: Vec<(NodeId, Message)>,
    answers: Vec<Answer>,
    waiting: usize,
    knocks: usize,
    opened: Vec<BTreeSet<NodeId>>,
}

impl Bench {
    /// Node 1 of these voters, with one entry.
    fn new(voters: &[u128]) -> Bench {
        let configuration = Arc::new(Configuration {
            voters: voters.iter().copied().map(NodeId).collect(),
            grown: true,
            calendar: Calendar {
                begins_ms: 1_700_000_000_000,
                earliest_ms: 0,
            },
            ..Configuration::default()
        });
        let first = Entry {
            index: 1,
            term: 1,
            log_time_ms: 0,
            payload: Payload::Configuration(configuration.clone()),
        };
        let last = first.position();
        let recovered = Recovered {
            hard_state: HardState {
                current_term: 1,
                ..HardState::default()
            },
            terms: vec![(1, 1)],
            last,
            configurations: vec![(1, configuration)],
            tail: vec![first],
            ..Recovered::default()
        };
        let now = Time(1_000_000);
        let options = Options::default();
        let usual_bytes = options.max_batch_bytes;
        let raft = Raft::new(NodeId(1), 1, options, recovered, now, 7);
        Bench {
            entries: Entries::new(raft, usual_bytes, now),
            rest: Rest::default(),
            now,
            writes: VecDeque::new(),
            last,
            sent: Vec::new(),
            answers: Vec::new(),
            waiting: 0,
            knocks: 0,
            opened: Vec::new(),
        }
    }

    /// It leads two others, which have acknowledged all there is.
    fn leader() -> Bench {
        let mut bench = Bench::new_leader();
        bench.ack(2);
        bench.ack(3);
        bench.round(Vec::new());
        bench.now = bench.now + NOTICE_PAUSE;
        bench.round(Vec::new());
        bench.sent.clear();
        bench
    }

    /// It was just elected, and the first entry of its term is on its own disk.
    fn new_leader() -> Bench {
        let mut bench = Bench::new(&[1, 2, 3]);
        bench.now = bench.entries.next_deadline();
        bench.hear(Input::Tick);
        bench.sync();
        while let Some((from, message)) = bench.sent.pop() {
            if let Message::RequestVote(asked) = message {
                let vote = RequestVoteReply {
                    term: asked.term - u64::from(asked.pre_vote),
                    pre_vote: asked.pre_vote,
                    granted: true,
                    request_term: asked.term,
                    hears_leader: false,
                };
                let message = Message::RequestVoteReply(vote);
                bench.hear(Input::Message { from, message });
                bench.sync();
            }
        }
        assert_eq!(bench.entries.role(), RoleName::Leader);
        bench.sync();
        bench
    }

    fn carry_out(&mut self) {
        while let Some(action) = self.entries.next_action() {
            match action {
                Action::Core(Effect::Persist(write)) => self.writes.push_back(write),
                Action::Core(Effect::Send { to, message }) => self.sent.push((to, message)),
                Action::Wait { .. } => self.waiting += 1,
                Action::Answer(_, answer) => self.answers.push(answer),
                Action::Knock => self.knocks += 1,
                Action::OpenStreams(nodes) => self.opened.push(nodes),
                _ => {}
            }
        }
    }

    fn hear(&mut self, input: Input) {
        self.entries.step(self.now, input);
        self.carry_out();
    }

    /// The disk does all that it was asked for.
    fn sync(&mut self) {
        while let Some(write) = self.writes.pop_front() {
            self.last = write.entries.last().map_or(self.last, Entry::position);
            let report = Persisted {
                sequence: write.sequence,
                generation: write.generation,
                last: self.last,
            };
            self.hear(Input::Persisted(report));
        }
    }

    /// That node has everything on its disk.
    fn ack(&mut self, from: u128) {
        let term = self.entries.term();
        let index = self.entries.last().index;
        let outcome = AppendOutcome::Durable { index };
        let message = Message::AppendEntriesReply(AppendEntriesReply { term, outcome });
        let from = NodeId(from);
        self.hear(Input::Message { from, message });
    }

    /// Clients bring these, and wait for 10 ms. How many entries the disk is given.
    fn round(&mut self, payloads: Vec<Payload>) -> Vec<usize> {
        let until = self.now.0 + 10_000;
        for payload in payloads {
            self.entries.put(payload, Until(Time(until)));
        }
        let before = self.writes.len();
        self.entries.end_round(self.now, &self.rest);
        self.carry_out();
        let new = self.writes.iter().skip(before);
        new.map(|write| write.entries.len()).collect()
    }

    fn notices(&mut self) -> Vec<(u128, Index)> {
        let notice = |(to, message): (NodeId, Message)| match message {
            Message::CommitNotice { commit_index, .. } => Some((to.0, commit_index)),
            _ => None,
        };
        self.sent.drain(..).filter_map(notice).collect()
    }
}

fn command(bytes: usize) -> Payload {
    Payload::Command(Command {
        session: 0,
        sequence: 0,
        acked_below: 0,
        bytes: Bytes::from(vec![b'a'; bytes]),
    })
}

#[test]
fn an_idle_leader_writes_log_time_down_until_a_join_token_has_ended() {
    let mut bench = Bench::leader();
    bench.rest.token_end_ms = Some(90_000);
    let before = bench.last.index;
    let end = bench.now + Duration::from_secs(300);
    while bench.now < end {
        bench.now = bench.now + Duration::from_millis(100);
        bench.entries.begin_round(bench.now, &bench.rest);
        bench.hear(Input::Tick);
        bench.sync();
        bench.ack(2);
        bench.ack(3);
    }
    assert_eq!(bench.entries.role(), RoleName::Leader);
    assert_eq!(bench.entries.last_log_time_ms() / 1000, 90);
    assert_eq!(
        bench.last.index - before,
        2,
        "after a minute, and at the end"
    );
}

#[test]
fn what_comes_while_the_disk_writes_is_the_next_batch() {
    let mut bench = Bench::leader();
    assert_eq!(bench.round(vec![command(1)]), [1], "nobody waits alone");
    assert_eq!(bench.round(vec![command(1)]), []);
    assert_eq!(bench.round(vec![command(1), command(1)]), []);
    bench.sync();
    assert_eq!(bench.round(vec![command(1)]), [4]);
    assert_eq!((bench.waiting, bench.answers.len()), (5, 0));
}

/// Rule: dates. Until the first entry of its term is committed, the date is that of the last entry, a year ago.
#[test]
fn a_new_leader_appends_nothing_before_it_knows_the_date() {
    let mut bench = Bench::new_leader();
    bench.rest.unix_ms = 1_731_536_000_000;
    bench.entries.look_at_machine(bench.now, &bench.rest);
    assert_eq!(bench.round(vec![command(1)]), []);
    bench.ack(2);
    assert_eq!(bench.round(vec![command(1)]), [2]);
    assert_eq!((bench.waiting, bench.answers.len()), (2, 0));
}

#[test]
fn nobody_waits_behind_a_large_write_or_in_a_large_crowd() {
    let mut bench = Bench::leader();
    assert_eq!(bench.round(vec![command(2 << 20)]), [1]);
    assert_eq!(bench.round(vec![command(1)]), [1]);
    let crowd = |count| (0..count).map(|_| command(1)).collect();
    assert_eq!(bench.round(crowd(MAX_WAITING_ENTRIES - 1)), []);
    assert_eq!(bench.round(crowd(1)), [MAX_WAITING_ENTRIES]);
}

#[test]
fn who_has_given_up_appends_nothing() {
    let mut bench = Bench::leader();
    bench.round(vec![command(1)]);
    bench.round(vec![command(1)]);
    bench.now = bench.now + Duration::from_millis(11);
    bench.sync();
    assert_eq!(bench.round(vec![command(1)]), [1]);
    assert_eq!((bench.waiting, bench.answers.len()), (2, 0));
}

#[test]
fn without_room_only_the_way_out_is_appended() {
    let mut bench = Bench::leader();
    bench.rest.log_full = true;
    assert_eq!(
        bench.round(vec![command(1), Payload::Skip { index: 1 }]),
        [1]
    );
    assert_eq!(bench.answers, [Answer::LogFull("full".to_owned())]);
}

/// One place is left, and two want it.
#[test]
fn a_session_needs_a_place() {
    let mut bench = Bench::leader();
    // The table lacks one entry of the log that this leader found, which may have opened a session, too.
    bench.rest.sessions = MAX_SESSIONS - 2;
    let two = vec![Payload::RegisterSession, Payload::RegisterSession];
    assert_eq!(bench.round(two), [1]);
    assert_matches!(bench.answers[..], [Answer::Refused(Refusal::Overloaded)]);
}

#[test]
fn a_commit_is_told_in_passing_or_a_moment_later() {
    let mut bench = Bench::leader();
    bench.round(vec![command(1)]);
    bench.sync();
    bench.ack(2);
    let last = bench.entries.last().index;
    assert_eq!(bench.entries.commit_index(), last);
    bench.round(Vec::new());
    assert_eq!(bench.notices(), []);
    assert_eq!(bench.entries.wake_at(&bench.rest), bench.now + NOTICE_PAUSE);
    // The next entries say it.
    bench.round(vec![command(1)]);
    bench.now = bench.now + NOTICE_PAUSE;
    bench.round(Vec::new());
    assert_eq!(bench.notices(), []);
    // Nothing follows.
    bench.sync();
    bench.ack(3);
    bench.now = bench.now + NOTICE_PAUSE;
    bench.round(Vec::new());
    assert_eq!(bench.notices(), [(3, last + 1)]);
}

#[test]
fn who_is_left_alone_asks_now_and_then() {
    let mut bench = Bench::new(&[2, 3]);
    assert!(bench.entries.is_left_alone());
    bench.round(Vec::new());
    assert_eq!(bench.knocks, 0);
    for _ in 0..2 {
        bench.now = bench.now + KNOCK_INTERVAL;
        bench.round(Vec::new());
        bench.round(Vec::new());
    }
    assert_eq!(bench.knocks, 2);
}

#[test]
fn a_voter_connects_to_the_others_when_a_peer_connects() {
    let opened = |voters: &[u128], challenged| {
        let mut bench = Bench::new(voters);
        bench.hear(Input::Hello {
            peer: NodeId(2),
            boot: 1,
            term: 1,
            durable_index: 1,
            challenged,
        });
        bench.round(Vec::new());
        bench.round(Vec::new());
        bench.opened
    };
    let others = BTreeSet::from([NodeId(2), NodeId(3)]);
    assert_eq!(opened(&[1, 2, 3], None), [others], "only once");
    assert_eq!(opened(&[2, 3], None), [], "it has no vote");
    assert_eq!(opened(&[1, 2, 3], Some(1)), [], "an answer is no stream");
}

#[test]
fn a_voter_connects_to_the_others_when_the_members_change() {
    let mut bench = Bench::new_leader();
    bench.round(Vec::new());
    assert_eq!(bench.opened, []);
    // That commits its first configuration.
    bench.ack(2);
    bench.round(Vec::new());
    bench.round(Vec::new());
    assert_eq!(bench.opened, [BTreeSet::from([NodeId(2), NodeId(3)])]);
}

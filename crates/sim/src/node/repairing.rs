//! A node whose log is damaged in the middle (rule: damaged log). As in the daemon, it does not take part in
//! the cluster. It asks the other nodes for the missing entries, and then starts normally.
//! [`raft_core::repair`] decides what may be put into the log, and [`raft_disk::DamagedLog`] writes it.

use std::sync::Arc;

use raft_core::repair::{Answer, Question, Repair, Step};
use raft_core::{Entry, NodeId};
use raft_disk::{DamagedLog, RepairError};

use super::message::Wire;
use super::process::{Process, Sender};
use super::{Ending, NodeEnv, Note, Power, Task, address_of};
use crate::world::{Event, Micros};

/// If a peer does not answer within this time, the next one is asked.
const PATIENCE: Micros = 500_000;

/// The pause between two rounds through all peers: `REPAIR_PAUSE` in the daemon.
const PAUSE: Micros = 1_000_000;

/// How many questions one peer is asked in one round.
const MAX_QUESTIONS: u32 = 10_000;

/// How many bytes of entries one answer has.
const ANSWER_BYTES: usize = 512;

/// A process that has found damage in its log.
pub(super) struct Repairing {
    damaged_log: DamagedLog,
    /// The peers that can be asked.
    peers: Vec<NodeId>,
    turn: usize,
    /// The peer that is being asked, and how far its answers have led.
    asked: Option<(NodeId, Repair)>,
    questions: u32,
    /// The number of the last question. Answers to earlier ones are ignored.
    number: u64,
    /// When the repair began, on the node's clock.
    pub since: Micros,
}

impl Repairing {
    pub fn new(env: &mut NodeEnv, damaged_log: DamagedLog) -> Repairing {
        env.host.after(1_000, Task::Repair(0));
        Repairing {
            damaged_log,
            peers: env.others(),
            turn: 0,
            asked: None,
            questions: 0,
            number: 0,
            since: env.host.now(),
        }
    }

    /// Handles an event for a simulated node that asks its peers, one after the other, for the damaged entries of its log.
    /// Returns whether the log is repaired. Questions are numbered, and only the latest one (`self.number`) counts. A question
    /// ends with an answer, a refused connection, or a timeout (`Task::Repair`). All other events are ignored.
    pub fn handle_event(&mut self, env: &mut NodeEnv, event: Event<Wire, Task>) -> bool {
        let (number, answer) = match event {
            Event::Task(Task::Repair(number)) => (number, None),
            Event::Refused {
                message: Wire::ReadLog { number, .. },
                ..
            } => (number, None),
            Event::Called {
                message: Wire::LogRead { number, answer },
                ..
            } => (number, answer),
            _ => return false,
        };
        if number != self.number {
            return false;
        }
        let is_repaired = answer.is_some_and(|answer| self.use_answer(env, answer));
        // If `use_answer` has asked the same peer a further question, `self.number` has grown. If not, try the next peer.
        if !is_repaired && self.number == number {
            self.ask_next(env);
        }
        is_repaired
    }

    fn ask_next(&mut self, env: &mut NodeEnv) {
        self.number += 1;
        self.questions = 0;
        let Some(peer) = self.peers.get(self.turn).copied() else {
            self.asked = None;
            self.turn = 0;
            return env.host.after(PAUSE, Task::Repair(self.number));
        };
        self.turn += 1;
        env.trace(|| format!("asks {peer} for what its log lacks"));
        self.asked = Some((peer, Repair::new(self.damaged_log.lost().clone())));
        self.ask(env);
    }

    /// Sends the next question to the peer that is being asked.
    fn ask(&mut self, env: &mut NodeEnv) {
        let Some((to, repair)) = &self.asked else {
            return;
        };
        self.number += 1;
        self.questions += 1;
        let ask = Wire::ReadLog {
            to: *to,
            number: self.number,
            question: repair.question(),
        };
        env.host.call(address_of(*to), ask);
        env.host.after(PATIENCE, Task::Repair(self.number));
    }

    /// Uses the answer of the peer that this node asks for the damaged entries of its log. If more is needed,
    /// asks the same peer the next question. Otherwise tries to repair the log on the disk with what the peer has
    /// sent; if the disk fails, the process ends. Returns whether the log is repaired.
    fn use_answer(&mut self, env: &mut NodeEnv, answer: Answer) -> bool {
        let Some((peer, repair)) = &mut self.asked else {
            return false;
        };
        let peer = *peer;
        // `repair` collects the answers. It says whether to ask again, or what to write into the log.
        let step = repair.take(answer);
        if matches!(step, Step::Ask) && self.questions < MAX_QUESTIONS {
            self.ask(env);
            return false;
        }
        // Also reached with `Step::Ask`, if the limit of questions is used up.
        let disk = Arc::new(Power::on(&env.disk));
        // The folder `member` records how far this node has voted and acknowledged. A repair that truncates the log resets that
        // record. If the peer's answers were not enough, the result is `RepairError::Invalid`.
        let repaired = self.damaged_log.repair(disk, &env.member, step);
        match &repaired {
            Ok(what) => {
                env.trace(|| format!("{peer} {what}"));
                env.note(Note::Repaired);
            }
            Err(RepairError::Invalid(why)) => env.trace(|| format!("{peer} cannot help: {why}")),
            Err(error) => env.end(Ending::Failed(error.to_string())),
        }
        repaired.is_ok()
    }
}

impl Process {
    /// The log of a peer is damaged, and it asks for entries. Reads them from this node's disk.
    pub fn read_log(&mut self, env: &mut NodeEnv, requester: Sender, question: Question) {
        let first = question.previous.index.saturating_add(1);
        let read = self.reader.read(first, question.anchor.index, ANSWER_BYTES);
        let wait = env.draw(env.tuning.sync);
        let entries = read.unwrap_or_default();
        let task = Task::AnswerLog(requester, question, entries);
        env.host.after(wait, task);
    }

    /// The entries for the peer were read: sends the answer.
    pub fn answer_log(
        &self,
        env: &mut NodeEnv,
        (to, number): Sender,
        question: &Question,
        entries: Vec<Entry>,
    ) {
        let answer = Some(self.raft.answer(question, entries));
        env.host.call(to, Wire::LogRead { number, answer });
    }
}

//! A process that has lost its node's votes and acknowledgements (rules: lost data). As in the daemon, it does not take
//! part in the cluster. It asks the other nodes whether a majority follows a leader without it, and only then
//! takes a new id. [`raft_disk::witness`] decides whether it may.

use std::collections::BTreeMap;

use raft_core::{NodeId, most};
use raft_disk::witness::{Answer, MemoryLost};

use super::message::Wire;
use super::{Ending, NodeEnv, Task, address_of};
use crate::world::{Address, Event, Micros};

/// The pause between two rounds of questions: `MEMORY_PAUSE` in the daemon.
const PAUSE: Micros = 1_000_000;

pub(super) struct Waiting {
    loss: MemoryLost,
    peers: Vec<NodeId>,
    since: Micros,
    /// When the last questions were asked. That time is also their number.
    asked_at: Micros,
    answers: BTreeMap<Address, Answer>,
}

impl Waiting {
    pub fn new(env: &mut NodeEnv, loss: MemoryLost) -> Waiting {
        env.host.after(1_000, Task::AskLed);
        Waiting {
            loss,
            peers: env.others(),
            since: env.host.now(),
            asked_at: 0,
            answers: BTreeMap::new(),
        }
    }

    pub fn handle_event(&mut self, env: &mut NodeEnv, event: Event<Wire, Task>) {
        match event {
            Event::Task(Task::AskLed) => self.ask(env),
            Event::Called {
                from,
                message: Wire::Led { number, answer },
            } if number == self.asked_at => {
                self.answers.insert(from, answer);
            }
            _ => {}
        }
    }

    /// One round of a simulated node that has lost its log, and with it its votes and acknowledgements. The node may start
    /// again with a new id only when the cluster works without the old id. Two conditions must hold: the peers' answers of the
    /// last round show a leader with a majority, and the node has waited as long as a leader waits for a dead voter. Then the
    /// process exits, to restart with a new id. Otherwise the node asks all peers again, and schedules the next round.
    fn ask(&mut self, env: &mut NodeEnv) {
        let now = env.host.now();
        let min_wait = env.tuning.options.dead_server_timeout.as_micros();
        let is_too_early = u128::from(now.saturating_sub(self.since)) < min_wait;
        let answers = std::mem::take(&mut self.answers).into_values();
        // Only nodes of its own cluster count, and more than half of those that have answered must agree.
        let answers: Vec<_> = answers.filter(|it| self.loss.concerns(it)).collect();
        let cluster_works = most(&answers, |it| self.loss.may_begin_anew(Some(it)));
        // True only if a test has injected a bug on purpose, to see whether the checkers find it.
        let needs_no_answer = self.loss.may_begin_anew(None);
        if (cluster_works || needs_no_answer) && !is_too_early {
            return env.end(Ending::Retired);
        }
        self.asked_at = now;
        for to in self.peers.iter().copied() {
            let number = now; // The time tells the answers of this round from older ones.
            env.host.call(address_of(to), Wire::IsLed { to, number });
        }
        env.host.after(PAUSE, Task::AskLed);
    }
}

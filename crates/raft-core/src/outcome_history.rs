//! What a node remembers of the entries that its state machine has answered lately, to compare them with other nodes
//! (rule: deviating state).
//!
//! Each entry has a hash of itself and of its outcome, and the *history* keeps the sum of these hashes up to each index. The
//! difference of two sums stands for all entries between them, whatever a node knows of earlier ones. So two nodes can
//! compare any part of their logs with one number, and find the first entry that differs with a few questions.

use std::collections::VecDeque;

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::comparison::Mark;
use crate::entry::{Entry, Payload};
use crate::ids::Index;
use crate::sessions::{Chain, Outcome, OutcomeKind};

/// The first entry of each so many milliseconds of log time is a *milestone*. While entries come, every node ends a batch
/// there, so that the state machines can be compared as of the same entry.
const MILESTONE_MS: u64 = 1_000;

/// So many bytes of each answer are remembered, to show them to a person.
const TEXT_BYTES: usize = 27;

/// So many milestones are remembered.
const MILESTONES: usize = 64;

/// Whether an entry is a milestone. `before_ms` is the log time of the entry before it.
pub fn is_milestone(before_ms: u64, log_time_ms: u64) -> bool {
    log_time_ms / MILESTONE_MS > before_ms / MILESTONE_MS
}

/// What is compared of an entry, beside its outcome.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Noted {
    /// A hash of the entry.
    pub hash: u64,
    /// See [`is_milestone`].
    pub is_milestone: bool,
    /// The state machine has run the command, so the outcome counts. A retry gets the outcome of the first attempt, and
    /// nodes forget that at different moments.
    pub has_run: bool,
}

impl Noted {
    /// Calculates the fingerprint of an entry: a hash by which nodes check that they have applied the same entry. All releases
    /// must calculate it alike. So for an entry that is no command only index, term and timestamp are hashed, because releases
    /// may encode its payload differently.
    ///
    /// `is_milestone` is only stored: it marks an entry at which nodes also compare their states.
    pub fn new(entry: &Entry, is_milestone: bool) -> Noted {
        let header = [entry.index, entry.term, entry.log_time_ms];
        let (session_and_sequence, bytes): (_, &[u8]) = match &entry.payload {
            Payload::Command(command) => ([command.session, command.sequence], &command.bytes),
            _ => ([0; 2], &[]),
        };
        // Each hash is the seed of the next one.
        let mut seed = 0;
        for number in header.into_iter().chain(session_and_sequence) {
            seed = xxh3_64_with_seed(&number.to_be_bytes(), seed);
        }
        Noted {
            hash: xxh3_64_with_seed(bytes, seed),
            is_milestone,
            // The caller sets this when it has decided that the command is run.
            has_run: false,
        }
    }
}

/// An entry and what the state machine has answered, as far as that is remembered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Answered {
    /// [`Noted::hash`].
    pub entry: u64,
    /// `None`: the state machine has not run it.
    pub kind: Option<OutcomeKind>,
    /// The length of the answer, in bytes.
    pub length: u32,
    /// Its beginning.
    pub text: Vec<u8>,
}

/// The newest entries, without a gap.
#[derive(Clone, Debug, Default)]
pub struct OutcomeHistory {
    capacity: usize,
    /// The index of the first step. Of the entry there only the sums are known.
    first: Index,
    steps: VecDeque<Step>,
    milestones: VecDeque<Index>,
    beginnings: u64,
    /// See [`OutcomeHistory::replay_differed_at`].
    replay_differed_at: Option<Index>,
    /// See [`Mark::program`].
    program: String,
}

#[derive(Clone, Copy, Debug, Default)]
struct Step {
    /// Of the hashes of all entries behind the first step.
    sum: u64,
    /// [`Chain::hash`]; 0: unknown.
    outcomes: u64,
    /// A hash of what the state machine has given as the hash of its state after this entry; 0: unknown.
    state: u64,
    /// [`Mark::timer_ms`] after this entry, and 1 more; 0: unknown.
    timer: u64,
    entry: u64,
    length: u32,
    /// [`OutcomeKind::code`], or 0.
    kind: u8,
    text: [u8; TEXT_BYTES],
}

fn known(hash: u64) -> Option<u64> {
    (hash != 0).then_some(hash)
}

impl OutcomeHistory {
    /// Remembers the newest `capacity` entries.
    pub fn new(capacity: usize) -> OutcomeHistory {
        OutcomeHistory {
            capacity,
            steps: VecDeque::with_capacity(capacity + 1),
            ..OutcomeHistory::default()
        }
    }

    /// From now on this program gives the hashes of the state, and the timers. If it is another one than before, the earlier
    /// ones are forgotten: they are not those that it would have given.
    pub fn run_by(&mut self, program: &str) {
        if self.program != program && !test_injects_bug!(StatesOfAnyProgram) {
            self.program = program.to_owned();
            let steps = self.steps.iter_mut();
            steps.for_each(|step| (step.state, step.timer) = (0, 0));
        }
    }

    /// Forgets everything.
    pub fn forget(&mut self) {
        self.steps.clear();
        self.milestones.clear();
    }

    /// Begins anew behind the entry at `index`, up to which the outcomes have this hash. Nothing changes if the history ends
    /// there already.
    pub fn begin(&mut self, index: Index, chain: Chain) {
        if self.newest() == Some(index) {
            return;
        }
        self.forget();
        self.first = index;
        self.steps.push_back(Step {
            outcomes: if chain.is_broken { 0 } else { chain.hash },
            ..Step::default()
        });
        self.beginnings += 1;
    }

    /// See [`Mark::program`].
    pub fn program(&self) -> &str {
        &self.program
    }

    /// How often the history has begun anew, or a replay has changed it. Earlier comparisons no longer count then.
    pub fn beginnings(&self) -> u64 {
        self.beginnings
    }

    /// Adds the applied entry at `index` and its outcome to a bounded history, by which nodes detect diverging state machines.
    /// The history has one `Step` for each entry. `fingerprint` has the hash of the entry itself, and `chain` the hash of all
    /// outcomes since the cluster began.
    pub fn note(
        &mut self,
        index: Index,
        fingerprint: Noted,
        outcome: Option<&Outcome>,
        chain: Chain,
    ) {
        // The outcome counts only if the command was run, and not for a retry, for example.
        let outcome = outcome.filter(|_| fingerprint.has_run);
        let kind = outcome.map(|outcome| outcome.kind);
        let data = outcome.map_or(&[][..], |outcome| &outcome.data);
        let previous_sum = self.steps.back().map_or(0, |step| step.sum);
        let is_next = self.newest().is_some_and(|newest| newest + 1 == index);
        // After a gap, or if the outcome was forgotten (`AlreadyApplied`), no range across this entry can be compared. Start
        // anew.
        if !is_next || kind == Some(OutcomeKind::AlreadyApplied) {
            return self.begin(index, chain);
        }
        let hashed_data = outcome.map_or(&[][..], Outcome::compared_data);
        let kind = kind.map_or(0, OutcomeKind::code);
        let hash = xxh3_64_with_seed(hashed_data, fingerprint.hash ^ u64::from(kind));
        let mut step = Step {
            // A prefix sum: the difference of two sums is a checksum of all entries between them.
            sum: previous_sum.wrapping_add(hash),
            // 0 means unknown.
            outcomes: if chain.is_broken { 0 } else { chain.hash },
            entry: fingerprint.hash,
            kind,
            length: u32::try_from(data.len()).unwrap_or(u32::MAX),
            ..Step::default()
        };
        // Keep the first bytes of the outcome, to show a difference to an operator.
        let kept = data.len().min(TEXT_BYTES);
        step.text[..kept].copy_from_slice(&data[..kept]);
        self.steps.push_back(step);
        // Drop the oldest step, whose log index is `first`.
        if self.steps.len() > self.capacity {
            self.steps.pop_front();
            self.first += 1;
        }
        // A milestone is an entry, about one in a second, at which nodes also compare their states.
        if fingerprint.is_milestone {
            self.milestones.push_back(index);
            if self.milestones.len() > MILESTONES {
                self.milestones.pop_front();
            }
        }
    }

    /// What the state machine has said as of the newest entry: a hash of its state, if it gives one, and its timer.
    pub fn note_state(&mut self, index: Index, hash: Option<u64>, timer_ms: u64) {
        if self.newest() == Some(index)
            && let Some(step) = self.steps.back_mut()
        {
            let state = hash.map_or(0, |hash| xxh3_64(&hash.to_be_bytes()) | 1);
            let timer = timer_ms.saturating_add(1);
            // A restarted state machine has run the entries again, and has come to another state (rule: checked replay).
            if step.timer != 0 && (step.state, step.timer) != (state, timer) {
                self.beginnings += 1;
                self.replay_differed_at = Some(index);
            }
            (step.state, step.timer) = (state, timer);
        }
    }

    /// A restarted state machine has run the entries up to `index` again, with another outcome. This history is not of its state.
    pub fn note_other_outcome(&mut self, index: Index) {
        self.forget();
        self.beginnings += 1;
        self.replay_differed_at = Some(index);
    }

    /// A replay up to this entry has differed from the first run, and no other node has confirmed the new state. Then nobody may judge
    /// itself by this history: a bug can give the same wrong replay on a majority (rule: checked replay).
    pub fn replay_differed_at(&self) -> Option<Index> {
        self.replay_differed_at
    }

    /// A majority with other nodes in it has agreed as of the entry at `index`, when the history had begun so many times. Returns whether
    /// that confirms a replay that differed.
    pub fn confirm(&mut self, index: Index, beginnings: u64) -> bool {
        let is_current = self.beginnings == beginnings;
        self.replay_differed_at
            .take_if(|at| is_current && index >= *at)
            .is_some()
    }

    fn step(&self, index: Index) -> Option<&Step> {
        let offset = usize::try_from(index.checked_sub(self.first)?).ok()?;
        self.steps.get(offset)
    }

    /// Whether the entry at `index` can still be compared: it is not forgotten, and the history has begun only so many times.
    pub fn has(&self, index: Index, beginnings: u64) -> bool {
        self.beginnings == beginnings && self.step(index).is_some()
    }

    /// What this node says as of the entry at `index`, and of the entries behind `after` up to it.
    pub fn mark(&self, after: Index, index: Index) -> Mark {
        let Some(step) = self.step(index) else {
            return Mark::default();
        };
        let before = self.step(after).filter(|_| after < index);
        Mark {
            outcomes: known(step.outcomes),
            entries: before.map(|before| step.sum.wrapping_sub(before.sum)),
            state: known(step.state),
            timer_ms: known(step.timer).map(|timer| timer - 1),
            program: self.program.clone(),
        }
    }

    /// What the state machine has answered to the entry at `index`.
    pub fn answered(&self, index: Index) -> Option<Answered> {
        let step = self.step(index).filter(|_| index > self.first)?;
        let kept = (step.length as usize).min(TEXT_BYTES);
        Some(Answered {
            entry: step.entry,
            kind: OutcomeKind::from_code(step.kind),
            length: step.length,
            text: step.text[..kept].to_vec(),
        })
    }

    /// The entries behind this one can be compared.
    pub fn first(&self) -> Index {
        self.first
    }

    /// The last entry. `None`: nothing is known.
    pub fn newest(&self) -> Option<Index> {
        let behind = (self.steps.len() as Index).checked_sub(1)?;
        Some(self.first + behind)
    }

    /// The last milestone.
    pub fn milestone(&self) -> Option<Index> {
        self.milestones.back().copied()
    }

    /// The entries behind `after`, up to `index`, after which the state machine has said something of its state: first only
    /// milestones and the last entry, and then all.
    pub fn states(&self, after: Index, index: Index) -> [Vec<Index>; 2] {
        let has_state = |index: &Index| self.step(*index).is_some_and(|step| step.timer != 0);
        let milestones = self.milestones.iter().copied().chain([index]);
        let milestones = milestones.filter(|at| (after + 1..=index).contains(at));
        let all = after.max(self.first) + 1..=index;
        let mut milestones: Vec<Index> = milestones.filter(has_state).collect();
        milestones.dedup();
        [milestones, all.filter(has_state).collect()]
    }
}

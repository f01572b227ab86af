//! How far one peer has come, and what may be sent to it (§5.3).

use std::collections::VecDeque;
use std::time::Duration;

use crate::formats::{Format, OLDEST_FORMAT};
use crate::ids::{Index, Time};
use crate::io::PeerView;
use crate::message::Health;
use crate::options::Options;

/// The time between two questions to a silent peer is two heartbeats at first, and doubles at most so many
/// times.
const MAX_DOUBLINGS: u32 = 4;

/// A peer is blocked when so many streams in a row have brought it no entry. The first may be that of a new leader, and one more may
/// have been opened for a new certificate.
const BLOCKED_STREAMS: u32 = 3;

/// These streams must span so many times `elect_timeout_max`. Quick resets do not count: the peer may still be writing what has come.
const BLOCKED_TIMEOUTS: u32 = 2;

/// After a stream that has lasted so long, the earlier ones no longer count. One whose packets are lost ends much sooner.
const LASTING_STREAM: Duration = Duration::from_secs(20);

/// The leader's view of one peer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Progress {
    /// The next entry to send.
    pub(crate) next_index: Index,
    /// The peer has acknowledged all entries up to here in this term.
    pub(crate) match_index: Index,
    pub(crate) mode: Mode,
    /// The end of the first snapshot that was offered to the peer since its last acknowledgement. The peer may
    /// still be pulling that one, and then needs the entries after it.
    pub(crate) pulling: Option<Index>,
    /// Entries from this index on are being read from the disk for the peer.
    pub(crate) fetching: Option<Index>,
    /// When the peer last answered. If it has not yet: when this leader began to send to it.
    pub(crate) last_contact: Time,
    /// The peer has answered this leader in this term.
    pub(crate) answered: bool,
    /// Time of the last AppendEntriesReply, of the last question for one, or of the last change of `mode`.
    pub(crate) last_progress: Time,
    /// How many questions in a row the peer has not answered.
    ack_timeouts: u32,
    pub(crate) health: Health,
    /// The highest format that the peer's program reads, as it has reported in this term.
    pub(crate) format: Format,
    /// What the peer's clock showed when this node's time was 0, in milliseconds since 1970 (rule: dates). 0: not known.
    pub(crate) clock_at_zero_ms: u64,
    /// The last round of reads that the peer has confirmed.
    pub(crate) round: u64,
    /// The highest commit index that the peer was told.
    pub(crate) commit_told: Index,
    /// Since when the peer has kept up with the leader without a break.
    pub(crate) caught_up_since: Option<Time>,
    /// Since when the peer says that its log is full, lacks entries, and has acknowledged no new one.
    pub(crate) full_since: Option<Time>,
    futile_streams: Option<FutileStreams>,
    steadiness: Option<Steadiness>,
}

/// A time in which a peer was well, and has answered and stored each entry within an election timeout (rule: votes follow zones).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Steadiness {
    since: Time,
    until: Time,
    /// The leader's last index at `until`. The leader moves `until` forward only when the peer has stored that entry.
    owed: Index,
}

/// Streams that were opened to a peer, one after the other, and have brought it none of the entries that it lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct FutileStreams {
    /// How many. Counting stops at [`BLOCKED_STREAMS`].
    count: u32,
    /// When the first was opened.
    first: Time,
    /// When the latest was opened.
    latest: Time,
}

/// Whether the leader knows where the peer's log joins its own.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Mode {
    /// No: one AppendEntries at a time is sent, and the answer shows where to look next.
    Probe {
        /// When the unanswered one was sent.
        awaiting: Option<Time>,
        /// Last index and bytes of the entries in it.
        entries: Option<(Index, usize)>,
    },
    /// Yes: entries are sent without waiting for answers.
    Replicate {
        /// Last index and bytes of every AppendEntries under way.
        inflight: VecDeque<(Index, usize)>,
        /// Sum of their bytes.
        bytes: usize,
    },
    /// The peer needs entries that are in the log no more, and pulls a snapshot (§7).
    Snapshot,
}

impl Default for Mode {
    /// A probe that was not sent yet.
    fn default() -> Mode {
        Mode::Probe {
            awaiting: None,
            entries: None,
        }
    }
}

impl Mode {
    /// An AppendEntries without entries was sent.
    pub(crate) fn asked(now: Time) -> Mode {
        Mode::Probe {
            awaiting: Some(now),
            entries: None,
        }
    }
}

impl Progress {
    /// What a leader knows of a peer when it begins to replicate to it: nothing. It will first ask whether the peer has the
    /// entry before `next_index` (§5.3).
    pub(crate) fn new(next_index: Index, now: Time) -> Progress {
        Progress {
            next_index,
            match_index: match test_injects_bug!(MatchAssumed) {
                true => next_index - 1,
                false => 0,
            },
            last_contact: now,
            last_progress: now,
            format: OLDEST_FORMAT,
            ..Progress::default()
        }
    }

    /// The peer has answered something.
    pub(crate) fn note_contact(&mut self, now: Time) {
        self.last_contact = now;
        self.answered = true;
    }

    /// The peer has answered a heartbeat. `last` is the end of the leader's log.
    pub(crate) fn note_steadiness(
        &mut self,
        options: &Options,
        now: Time,
        last: Index,
        is_well: bool,
    ) {
        let earlier = self.unbroken_steadiness(options, now);
        self.steadiness = match earlier {
            _ if !is_well => None,
            Some(earlier) if self.match_index < earlier.owed => Some(earlier),
            _ => Some(Steadiness {
                since: earlier.map_or(now, |it| it.since),
                until: now,
                owed: last,
            }),
        };
    }

    fn unbroken_steadiness(&self, options: &Options, now: Time) -> Option<Steadiness> {
        let is_recent = |it: &Steadiness| now.since(it.until) < options.elect_timeout_max;
        self.steadiness.filter(is_recent)
    }

    /// The length of the peer's present [`Steadiness`].
    pub(crate) fn steady_for(&self, options: &Options, now: Time) -> Duration {
        let steadiness = self.unbroken_steadiness(options, now);
        steadiness.map_or(Duration::ZERO, |it| it.until.since(it.since))
    }

    pub(crate) fn view(&self) -> PeerView {
        PeerView {
            match_index: self.match_index,
            last_contact: self.last_contact,
            answered: self.answered,
            health: self.health,
        }
    }

    pub(crate) fn for_each_time(&mut self, change: &mut dyn FnMut(&mut Time)) {
        change(&mut self.last_contact);
        change(&mut self.last_progress);
        self.caught_up_since.iter_mut().for_each(&mut *change);
        self.full_since.iter_mut().for_each(&mut *change);
        if let Some(steadiness) = &mut self.steadiness {
            change(&mut steadiness.since);
            change(&mut steadiness.until);
        }
        if let Some(streams) = &mut self.futile_streams {
            change(&mut streams.first);
            change(&mut streams.latest);
        }
        if let Mode::Probe {
            awaiting: Some(since),
            ..
        } = &mut self.mode
        {
            change(since);
        }
    }

    /// A new stream to the peer was opened. `last` is the end of the leader's log.
    pub(crate) fn note_new_stream(&mut self, last: Index, now: Time) {
        let earlier = self.recent_futile_streams(now);
        self.futile_streams = (self.match_index < last).then(|| FutileStreams {
            count: earlier.map_or(1, |it| BLOCKED_STREAMS.min(it.count + 1)),
            first: earlier.map_or(now, |it| it.first),
            latest: now,
        });
    }

    fn recent_futile_streams(&self, now: Time) -> Option<FutileStreams> {
        // A peer that pulls a snapshot acknowledges nothing, however good its streams are.
        let is_recent = |it: &FutileStreams| now.since(it.latest) < LASTING_STREAM;
        self.futile_streams
            .filter(is_recent)
            .filter(|_| self.pulling.is_none())
    }

    /// Whether the streams to the peer break again and again before they bring it an entry (rule: entries that do not arrive).
    pub(crate) fn is_blocked(&self, options: &Options, now: Time) -> bool {
        let span = options.elect_timeout_max * BLOCKED_TIMEOUTS;
        let streams = self.recent_futile_streams(now);
        streams.is_some_and(|it| it.count == BLOCKED_STREAMS && it.latest.since(it.first) >= span)
    }

    /// Messages to the peer may be lost: ask again where the logs agree.
    pub(crate) fn probe(&mut self, now: Time) {
        // In the other modes `next_index` is not ahead of what is known.
        if matches!(self.mode, Mode::Replicate { .. }) {
            self.next_index = self.match_index + 1;
        }
        self.mode = Mode::default();
        self.last_progress = now;
        self.ack_timeouts = 0;
        self.fetching = None;
    }

    /// The peer was asked whether the last entry has arrived.
    pub(crate) fn asked(&mut self, now: Time) {
        self.last_progress = now;
        self.ack_timeouts = self.ack_timeouts.saturating_add(1);
        if matches!(self.mode, Mode::Probe { .. }) {
            self.mode = Mode::asked(now);
        }
    }

    /// Whether another AppendEntries may leave now.
    pub(crate) fn may_send(&self, options: &Options) -> bool {
        self.fetching.is_none()
            && match &self.mode {
                Mode::Probe { awaiting, .. } => awaiting.is_none(),
                Mode::Snapshot => false,
                Mode::Replicate { inflight, bytes } => {
                    inflight.len() < options.max_inflight_batches
                        && *bytes < options.max_inflight_bytes
                }
            }
    }

    /// Records that an AppendEntries of size `bytes`, whose last entry has the index `last`, was sent to the peer. In `Probe`
    /// mode the leader is searching where the logs match, and now waits for the answer. In `Replicate` mode messages are
    /// pipelined, so the next one continues after this one.
    pub(crate) fn sent(&mut self, last: Index, bytes: usize, now: Time) {
        match &mut self.mode {
            Mode::Probe { awaiting, entries } => {
                *awaiting = Some(now);
                *entries = Some((last, bytes));
            }
            // The peer is downloading a snapshot, so no entries are tracked.
            Mode::Snapshot => {}
            Mode::Replicate {
                inflight,
                bytes: total,
            } => {
                // Nothing was in flight, so the timeout for an acknowledgement begins now, without backoff.
                if inflight.is_empty() {
                    self.last_progress = now;
                    self.ack_timeouts = 0;
                }
                self.next_index = last + 1;
                inflight.push_back((last, bytes));
                *total += bytes;
            }
        }
    }

    /// The peer has acknowledged all entries up to `index`. If the leader was searching where the logs match (`Probe`), or had
    /// offered a snapshot, it switches to pipelining (`Replicate`). Otherwise the acknowledged messages no longer count as in
    /// flight.
    pub(crate) fn acknowledged(&mut self, index: Index, now: Time) {
        if index > self.match_index {
            (self.full_since, self.futile_streams) = (None, None);
        }
        self.match_index = self.match_index.max(index);
        self.next_index = self.next_index.max(self.match_index + 1);
        self.last_progress = now;
        // Reset the backoff for a silent peer, and the note that it is downloading a snapshot.
        self.ack_timeouts = 0;
        self.pulling = None;
        match &mut self.mode {
            Mode::Probe { .. } | Mode::Snapshot => {
                // The probe may have carried entries, noted as (last index, bytes). If the peer has not acknowledged all of
                // them, it is still writing them. They are not sent again, and count as the first message in flight.
                let probed = match self.mode {
                    Mode::Probe { entries, .. } => entries,
                    _ => None,
                };
                let in_flight = probed.filter(|(last, _)| *last > self.match_index);
                let (last_sent, bytes) = in_flight.unwrap_or((self.match_index, 0));
                self.next_index = last_sent + 1;
                let inflight = in_flight.into_iter().collect();
                self.mode = Mode::Replicate { inflight, bytes };
            }
            Mode::Replicate { inflight, bytes } => {
                while let Some((_, size)) = inflight.pop_front_if(|(last, _)| *last <= index) {
                    *bytes -= size;
                }
            }
        }
    }

    /// Whether the peer has not answered for so long that it should be asked what has arrived. Each question
    /// without an answer doubles the time to the next: on a slow link questions only make the queue longer.
    pub(crate) fn is_stuck(&self, options: &Options, now: Time) -> bool {
        let patience = options.heartbeat_interval * (2 << self.ack_timeouts.min(MAX_DOUBLINGS));
        match &self.mode {
            Mode::Probe { awaiting, .. } => awaiting.is_some_and(|at| now.since(at) >= patience),
            // The offer may be lost, and a newer snapshot may have replaced the old one.
            Mode::Snapshot => now.since(self.last_progress) >= patience,
            Mode::Replicate { inflight, .. } => {
                !inflight.is_empty() && now.since(self.last_progress) >= patience
            }
        }
    }
}

//! The date of each entry, for people (rule: dates).
//!
//! An entry has no date of its own. It has log time, which measures durations, and the configuration has a [`Calendar`],
//! which says how a date follows from log time. So a date costs nothing when an entry is put, and it is known wherever the
//! configuration is: as of every entry, after a truncation, and in snapshots.
//!
//! Each node reports its clock with its answers to heartbeats. If the clocks of most voters show a later date than the
//! calendar gives, or most show an earlier one, the leader appends a configuration with a new calendar, in which nothing
//! else has changed. So one wrong clock changes no date, and neither does the leader's own.
//!
//! Nothing but dates may rest on a calendar: sessions, timers and ends of keys go by log time.

use std::time::Duration;

use crate::configuration::Configuration;
use crate::formats::FORMAT_PATIENCE;
use crate::ids::{NodeId, Time};
use crate::io::{Refusal, RequestId};
use crate::raft::{Raft, Role};

/// A date may differ by so much from the clocks of most voters, in milliseconds.
pub const DATE_TOLERANCE_MS: u64 = 1_000;

/// A leader lets so much time pass between two new calendars, so that clocks that jump all the time do not fill the log.
const CALENDAR_PAUSE: Duration = Duration::from_secs(10);

/// The first moment of the year 2020, in milliseconds since 1970. A clock that shows an earlier time was never set.
const EARLIEST_CLOCK_MS: u64 = 1_577_836_800_000;

/// The last moment of the year 9999, in milliseconds since 1970. The libraries of many languages know no later date.
const LATEST_MS: u64 = 253_402_300_799_999;

/// How the date of an entry follows from its log time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Calendar {
    /// The date at log time 0, in milliseconds since 1970 (UTC). 0: the log has no dates yet.
    pub begins_ms: u64,
    /// No entry has an earlier date than this. So when the clocks go back, the date stands still until they have reached
    /// it again.
    pub earliest_ms: u64,
}

impl Calendar {
    /// The date at this log time, in milliseconds since 1970 (UTC). 0: the log has no dates yet.
    pub fn date_ms(&self, log_time_ms: u64) -> u64 {
        match self.begins_ms {
            0 => 0,
            _ => self.by_clocks_ms(log_time_ms).max(self.earliest_ms),
        }
    }

    /// What the clocks of most voters show at this log time. The date is later while it stands still.
    pub fn by_clocks_ms(&self, log_time_ms: u64) -> u64 {
        self.begins_ms.saturating_add(log_time_ms).min(LATEST_MS)
    }
}

impl Raft {
    /// The date of an entry that this leader would append now, and what the clocks of most voters showed when the calendar
    /// was made, plus the time since; both in milliseconds since 1970 (UTC). None if this node does not lead, or if the log
    /// has no dates yet.
    pub fn date_ms(&self) -> Option<(u64, u64)> {
        let (calendar, log_time_ms) = (self.configuration().1.calendar, self.log_time_ms()?);
        let date_ms = calendar.date_ms(log_time_ms);
        (date_ms != 0).then(|| (date_ms, calendar.by_clocks_ms(log_time_ms)))
    }

    /// Whether entries of clients should wait until this leader has committed the first entry of its term. Until then it
    /// cannot change the calendar, which may still give the date of the last entry, perhaps of yesterday. Log time stands
    /// still meanwhile, because what would keep a session or a lock waits too. With a sick disk nobody waits.
    pub fn waits_for_date(&self) -> bool {
        let Some(leading) = self.leading() else {
            return false;
        };
        if self.commit_index >= leading.noop_index
            || self.disk.sick
            || test_injects_bug!(EntriesBeforeDate)
        {
            return false;
        }
        let (calendar, own_ms) = (self.configuration().1.calendar, self.clock_ms(self.id));
        let shown_ms = calendar.by_clocks_ms(self.log_time_ms().unwrap_or_default());
        calendar.begins_ms != 0 && own_ms != 0 && own_ms.abs_diff(shown_ms) > DATE_TOLERANCE_MS
    }

    /// What the clock of that node shows now, in milliseconds since 1970, as far as this leader knows. 0: not known.
    pub fn clock_ms(&self, node: NodeId) -> u64 {
        let at_zero = match &self.role {
            _ if node == self.id || test_injects_bug!(LeadersClockCounts) => self.clock_at_zero_ms,
            Role::Leader(leading) => {
                let peer = leading.progress.get(&node);
                peer.map_or(0, |peer| peer.clock_at_zero_ms)
            }
            _ => 0,
        };
        match at_zero {
            0 => 0,
            _ => at_zero.saturating_add(whole_ms(self.now)),
        }
    }

    /// Returns `configuration` with a corrected calendar, if the leader should append that now (rule: dates). Entries carry
    /// *log time*, a monotonic clock, and the *calendar* is the offset that converts it to a date. It is corrected when the
    /// wall clocks of a majority of the voters are all ahead of it, or all behind it, by more than [`DATE_TOLERANCE_MS`].
    pub(crate) fn with_corrected_date(
        &self,
        configuration: &Configuration,
    ) -> Option<Configuration> {
        // Corrections are rate-limited. A new cluster that does not accept client entries yet (not `grown`) needs no dates.
        if self.now < self.leading()?.next_calendar || !configuration.grown {
            return None;
        }
        // The present time according to the calendar.
        let calendar_ms = configuration.calendar.by_clocks_ms(self.log_time_ms()?);
        let latest_ms = calendar_ms.saturating_add(DATE_TOLERANCE_MS);
        let earliest_ms = calendar_ms.saturating_sub(DATE_TOLERANCE_MS);
        let is_ahead = |voter| self.clock_ms(voter) > latest_ms;
        // The range begins at 1, because 0 means that the voter's clock is unknown.
        let is_behind = |voter| (1..earliest_ms).contains(&self.clock_ms(voter));
        let is_wrong = configuration.is_quorum(is_ahead) || configuration.is_quorum(is_behind);
        if !is_wrong || !self.hears_quorum() {
            return None;
        }
        let next = self.dated_by_clocks(configuration)?;
        // The first calendar needs a newer log format. All members must be able to read it, except those that have been
        // unreachable for `FORMAT_PATIENCE`.
        let all_can_read = next.format() == configuration.format()
            || self.may_use_format(next.format(), FORMAT_PATIENCE);
        all_can_read.then_some(next)
    }

    /// Returns `configuration` with a new *calendar*: the offset that converts log time, the monotonic clock in entries, to a
    /// date. The offset is chosen so that the present date is the median of the voters' wall clocks. `None` if this node does
    /// not lead, or does not know the clocks of a majority.
    fn dated_by_clocks(&self, configuration: &Configuration) -> Option<Configuration> {
        let log_time_ms = self.log_time_ms()?;
        // `quorum_index` takes the median of any numbers. An unknown clock is 0.
        let median_clock_ms = configuration.quorum_index(|voter| self.clock_ms(voter));
        // The date at log time 0. The value 0 would mean "no dates".
        let begins_ms = median_clock_ms.checked_sub(log_time_ms);
        let calendar = Calendar {
            begins_ms: begins_ms.filter(|ms| *ms > 0)?,
            // Dates never go back: the present date by the old calendar is the lower limit.
            earliest_ms: match test_injects_bug!(DateGoesBack) {
                true => 0,
                false => configuration.calendar.date_ms(log_time_ms),
            },
        };
        Some(Configuration {
            calendar,
            reason: "the date follows the clocks of most voters".to_owned(),
            ..configuration.clone()
        })
    }

    /// A new calendar was appended: the next one has time.
    pub(crate) fn delay_next_calendar(&mut self) {
        let next = self.now + CALENDAR_PAUSE;
        if let Some(leading) = self.leading_mut() {
            leading.next_calendar = next;
        }
    }

    /// A person sets the date to what the clocks of most voters show, also if that is earlier (rule: dates).
    pub(crate) fn set_date(&mut self, request: RequestId) {
        let next = self.dated_by_person();
        if next.is_ok() {
            self.delay_next_calendar();
        }
        self.change_for(request, next);
    }

    fn dated_by_person(&self) -> Result<Configuration, Refusal> {
        if !self.is_leader() {
            return Err(self.not_leader());
        }
        let configuration = self.configuration().1;
        if configuration.calendar == Calendar::default() {
            return Err(Refusal::NoDates);
        }
        let may = self.may_reconfigure() && self.hears_quorum() && !configuration.is_joint();
        let next = self.dated_by_clocks(&configuration).filter(|_| may);
        let mut next = next.ok_or(Refusal::NotNow)?;
        next.calendar.earliest_ms = 0;
        "a person set the date by the clocks of most voters".clone_into(&mut next.reason);
        Ok(next)
    }

    /// The host reports what this node's clock shows.
    pub(crate) fn on_clock(&mut self, unix_ms: u64) {
        self.clock_at_zero_ms = at_zero_ms(unix_ms, self.now);
    }
}

/// What a clock that shows `unix_ms` now has shown when the core's time was 0. 0: it was never set, and does not count.
pub(crate) fn at_zero_ms(unix_ms: u64, now: Time) -> u64 {
    match unix_ms {
        ..EARLIEST_CLOCK_MS => 0,
        _ => unix_ms.saturating_sub(whole_ms(now)),
    }
}

fn whole_ms(time: Time) -> u64 {
    time.0 / 1_000
}

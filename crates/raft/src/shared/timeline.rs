//! When the newest entries took each step on this node. Any client may ask for the story of its entry after it has the answer, so the
//! path of a write needs no special case for that.

use std::collections::VecDeque;
use std::sync::Mutex;

use raft_core::{Index, NodeId};
use tokio::time::Instant;

use crate::locked;

/// So many marks are kept: one megabyte, and those of half a second at the highest load.
const MAX_MARKS: usize = 16_384;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// The client has its answer, or the follower that has forwarded the entry. The request had `arrived` at that time.
    Answered { arrived: Instant },
    /// This follower has reported that the entry is on its disk.
    SyncedBy(NodeId),
    /// A step of the leader itself, with its kind as `StoryStep` in `raft.proto` has it.
    Here(&'static str),
}

/// Marks, the oldest first. `Answered` is about the entry at the index. The other steps are about all entries up to it.
#[derive(Default)]
pub struct Timeline(Mutex<VecDeque<(Step, Index, Instant)>>);

impl Timeline {
    pub fn mark(&self, step: Step, index: Index) {
        let mut marks = locked(&self.0);
        if marks.len() == MAX_MARKS {
            marks.pop_front();
        }
        marks.push_back((step, index, Instant::now()));
    }

    /// When the entry at `index` arrived, and each step with the microseconds since then. `None`: this node has not answered it, or has
    /// forgotten some steps.
    pub fn steps_of(&self, index: Index) -> Option<(Instant, Vec<(Step, u64)>)> {
        let marks = locked(&self.0);
        let arrived = marks.iter().rev().find_map(|mark| match *mark {
            (Step::Answered { arrived }, answered, _) if answered == index => Some(arrived),
            _ => None,
        })?;
        if marks.len() == MAX_MARKS && marks.front()?.2 > arrived {
            return None;
        }
        let mut steps: Vec<(Step, u64)> = Vec::new();
        // An earlier mark may be about another entry, which had this index in an earlier term.
        for &(step, marked, at) in marks.range(marks.partition_point(|mark| mark.2 < arrived)..) {
            let is_of_batch = !matches!(step, Step::Answered { .. });
            let is_about_it = marked == index || (is_of_batch && marked > index);
            if is_about_it && steps.iter().all(|(known, _)| *known != step) {
                steps.push((step, (at - arrived).as_micros().try_into().ok()?));
            }
        }
        // If this node has not appended the entry, it has forwarded it. Its other marks come from a later time as the leader.
        if steps.first()?.0 != Step::Here("appended") {
            steps.retain(|(step, _)| matches!(step, Step::Answered { .. }));
        }
        Some((arrived, steps))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_has_the_first_marks_that_cover_it_until_one_is_forgotten() {
        let (timeline, peer) = (Timeline::default(), Step::SyncedBy(NodeId(2)));
        let steps_of = |index| {
            let (_, steps) = timeline.steps_of(index)?;
            Some(steps.iter().map(|(step, _)| *step).collect::<Vec<_>>())
        };
        timeline.mark(Step::Here("committed"), 9);
        let earlier = locked(&timeline.0)[0].2;
        while Instant::now() == earlier {}
        let arrived = Instant::now();
        let answered = Step::Answered { arrived };
        timeline.mark(Step::Here("appended"), 8);
        timeline.mark(peer, 6);
        timeline.mark(Step::Here("synced"), 8);
        timeline.mark(peer, 8);
        timeline.mark(peer, 9);
        timeline.mark(answered, 7);
        let all = vec![Step::Here("appended"), Step::Here("synced"), peer, answered];
        assert_eq!(
            (steps_of(7), steps_of(6), steps_of(8)),
            (Some(all), None, None)
        );
        let (arrived, index) = (Instant::now(), 20);
        timeline.mark(Step::Answered { arrived }, index);
        timeline.mark(Step::Here("appended"), index + 1);
        assert_eq!(steps_of(index), Some(vec![Step::Answered { arrived }]));
        for _ in 0..MAX_MARKS - 4 {
            timeline.mark(Step::Here("applied"), 10);
        }
        assert_eq!((steps_of(7), locked(&timeline.0).len()), (None, MAX_MARKS));
    }
}

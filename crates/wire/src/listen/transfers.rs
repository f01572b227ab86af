//! Limits how many calls send or receive a file at the same time.
//!
//! A transfer needs megabytes of memory, and a connection that waits needs little. So a port can have many more connections than
//! transfers, and the other calls wait in the order of their arrival. To close them would be worse: their callers would not know what
//! has happened, and would all come again at once.

use std::pin::pin;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, timeout};

use super::connections::{Call, Reason};
use super::settings::IDLE_IN_QUEUE;
use crate::task::locked;

/// How often a call that waits looks for a spare turn, and for a transfer that stands still.
const LOOK_PAUSE: Duration = Duration::from_millis(500);

/// An address with fewer transfers than this may take a spare turn.
const FEW_TRANSFERS: usize = 4;

/// The transfers of a port.
#[derive(Debug)]
pub struct Transfers {
    turns: Semaphore,
    /// Kept for addresses with few transfers, so that one caller cannot lock out all others.
    spare_turns: Semaphore,
    running: Mutex<Vec<Weak<Call>>>,
    wait_max: Duration,
    stall_max: Duration,
}

impl Transfers {
    /// `count` transfers run at the same time, and an eighth more for addresses that have few. Another call waits for up to `wait_max`.
    /// Meanwhile it closes transfers whose callers have neither sent nor read for `stall_max`.
    pub const fn new(count: usize, wait_max: Duration, stall_max: Duration) -> Transfers {
        Transfers {
            turns: Semaphore::const_new(count),
            spare_turns: Semaphore::const_new(count / 8),
            running: Mutex::new(Vec::new()),
            wait_max,
            stall_max,
        }
    }

    /// Waits until `call` may begin its transfer, which ends when its answer is sent. Returns false if it has not got a turn in time.
    pub async fn wait_for_turn(&'static self, call: &Arc<Call>) -> bool {
        let (connection, begun) = (&call.connection, Instant::now());
        let mut queued = pin!(self.turns.acquire());
        while call.turn.get().is_none() {
            if begun.elapsed() >= self.wait_max {
                connection.port.report(connection, Reason::NoFreeTurn);
                return false;
            }
            connection.note_idle_for(IDLE_IN_QUEUE);
            if let Some(turn) = self.take_spare_turn(call) {
                self.begin(call, turn);
            } else if let Ok(Ok(turn)) = timeout(LOOK_PAUSE, &mut queued).await {
                self.begin(call, turn);
            } else {
                self.close_one_that_stalls();
            }
        }
        true
    }

    fn begin(&self, call: &Arc<Call>, turn: SemaphorePermit<'static>) {
        let _ = call.turn.set(turn);
        call.connection.note_use();
        let mut running = locked(&self.running);
        running.retain(|it| it.strong_count() > 0);
        running.push(Arc::downgrade(call));
    }

    fn take_spare_turn(&'static self, call: &Call) -> Option<SemaphorePermit<'static>> {
        if self.turns.available_permits() > 0 {
            return None;
        }
        let running = locked(&self.running);
        let calls = running.iter().filter_map(Weak::upgrade);
        let of_same_address = calls.filter(|it| it.connection.origin == call.connection.origin);
        let has_few = of_same_address.take(FEW_TRANSFERS).count() < FEW_TRANSFERS;
        has_few.then(|| self.spare_turns.try_acquire().ok())?
    }

    fn close_one_that_stalls(&self) {
        let mut running = locked(&self.running);
        let stalls = |call: Arc<Call>| call.stalled_for() >= self.stall_max;
        let position = running
            .iter()
            .position(|it| it.upgrade().is_some_and(stalls));
        if let Some(call) = position.and_then(|it| running.remove(it).upgrade()) {
            let connection = &call.connection;
            connection.port.close(connection, Reason::Stalled);
        }
    }
}

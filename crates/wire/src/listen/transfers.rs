//! Limits how many calls send or receive a file at the same time.
//!
//! A transfer needs megabytes of memory, and a connection that waits needs little. So a port can have many more connections than
//! transfers, and the other calls wait in the order of their arrival. To close them would be worse: their callers would not know what
//! has happened, and would all come again at once.

use std::pin::pin;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};

use super::connections::{Call, Reason, locked};

/// How often a call that waits looks for a transfer that stands still.
const LOOK_PAUSE: Duration = Duration::from_millis(500);

/// The transfers of a port.
#[derive(Debug)]
pub struct Transfers {
    turns: Semaphore,
    running: Mutex<Vec<Weak<Call>>>,
    wait_max: Duration,
    stall_max: Duration,
}

impl Transfers {
    /// At most `count` transfers run at the same time. Another call waits for up to `wait_max`. It closes a transfer whose caller has
    /// neither sent nor read for `stall_max`, so that callers who have vanished do not lock others out.
    pub const fn new(count: usize, wait_max: Duration, stall_max: Duration) -> Transfers {
        Transfers {
            turns: Semaphore::const_new(count),
            running: Mutex::new(Vec::new()),
            wait_max,
            stall_max,
        }
    }

    /// Waits until `call` may begin its transfer, which ends with the call. Returns false if it has waited in vain.
    pub async fn wait_for_turn(&'static self, call: &Arc<Call>) -> bool {
        let (mut turn, begun) = (pin!(self.turns.acquire()), Instant::now());
        while begun.elapsed() < self.wait_max {
            let Ok(Ok(turn)) = timeout(LOOK_PAUSE, &mut turn).await else {
                self.close_one_that_stalls();
                continue;
            };
            let _ = call.turn.set(turn);
            call.connection.note_use();
            let mut running = locked(&self.running);
            running.retain(|it| it.strong_count() > 0);
            running.push(Arc::downgrade(call));
            return true;
        }
        let connection = &call.connection;
        connection.port.report(connection, Reason::NoFreeTurn);
        false
    }

    fn close_one_that_stalls(&self) {
        let mut running = locked(&self.running);
        let stalls = |call: Arc<Call>| call.stalled_for() >= self.stall_max;
        let position = running
            .iter()
            .position(|it| it.upgrade().is_some_and(stalls));
        if let Some(call) = position.and_then(|it| running.remove(it).upgrade()) {
            call.connection
                .port
                .close(&call.connection, Reason::Stalled);
        }
    }
}

//! Looks up the names of hosts.
//!
//! Nobody may wait long for that, because the name service may be down. But it may also be slow: if its first server is dead, each
//! lookup takes 5 s. So a lookup goes on when its caller has given up, and its answer serves later callers.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use tokio::sync::watch;

use crate::task::locked;

/// So many names are remembered.
const MAX_NAMES: usize = 1024;

/// Lookups of one name that run at the same time. Each has a thread of its own, so that it keeps none from the disk.
const MAX_RUNNING: usize = 4;

/// A caller whose own lookup is late gets an earlier answer, unless that is older than this.
const MAX_AGE: Duration = Duration::from_secs(120);

/// A host and a port.
type Name = (String, u16);

static LOOKUPS: Mutex<BTreeMap<Name, watch::Sender<Lookups>>> = Mutex::new(BTreeMap::new());

/// What the lookups of one name have found. They may end in any order.
#[derive(Default)]
struct Lookups {
    running: usize,
    /// When the newest lookup began.
    newest: Option<Instant>,
    /// The addresses that the newest successful lookup has found.
    addresses: Vec<SocketAddr>,
    /// When that one began, and when it ended.
    success: Option<(Instant, Instant)>,
    /// When the newest lookup began that has failed.
    failure: Option<Instant>,
}

impl Lookups {
    /// A lookup has ended. It has failed if it has found no addresses.
    fn note(&mut self, began: Instant, addresses: Vec<SocketAddr>) {
        self.running -= 1;
        if addresses.is_empty() {
            self.failure = self.failure.max(Some(began));
        } else if self.success.is_none_or(|(other, _)| other <= began) {
            (self.addresses, self.success) = (addresses, Some((began, Instant::now())));
        }
    }

    /// The answer for a caller that has waited since `began`, if it need not wait longer.
    fn answer(&self, began: Instant) -> Option<Result<Vec<SocketAddr>, NotFound>> {
        match self.success {
            Some((_, ended)) if ended >= began => Some(Ok(self.addresses.clone())),
            _ => (self.failure >= Some(began)).then_some(Err(NotFound::Failed)),
        }
    }

    /// The answer for a caller that cannot wait longer.
    fn earlier_answer(&self, now: Instant) -> Result<Vec<SocketAddr>, NotFound> {
        match (self.success, self.failure) {
            (Some((_, ended)), _) if now < ended + MAX_AGE => Ok(self.addresses.clone()),
            (_, Some(began)) if now < began + MAX_AGE => Err(NotFound::Failed),
            _ => Err(NotFound::Late),
        }
    }
}

/// Why a name has no addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotFound {
    /// The lookup has failed.
    #[error("the name does not resolve")]
    Failed,
    /// The lookup has not ended in time, and there is no recent answer.
    #[error("the name service does not answer")]
    Late,
}

/// The addresses of `host`, which is a name or an IP address. This waits for `patience` at most.
///
/// # Errors
/// See [`NotFound`].
pub async fn look_up(
    host: &str,
    port: u16,
    patience: Duration,
) -> Result<Vec<SocketAddr>, NotFound> {
    if let Ok(ip) = host.parse::<IpAddr>() {
        return Ok(vec![SocketAddr::new(ip, port)]);
    }
    let system = |name: Name| name.to_socket_addrs().into_iter().flatten().collect();
    look_up_by(system, (host.to_owned(), port), patience).await
}

async fn look_up_by(
    service: impl FnOnce(Name) -> Vec<SocketAddr> + Send + 'static,
    name: Name,
    patience: Duration,
) -> Result<Vec<SocketAddr>, NotFound> {
    let (lookups, mut began) = (lookups_of(&name), Instant::now());
    let may_begin = lookups.send_if_modified(|it| {
        let has_room = it.running < MAX_RUNNING;
        match it.newest {
            // This caller takes the newest lookup for its own.
            Some(newest) if !has_room => began = newest,
            _ => (it.running, it.newest) = (it.running + 1, Some(began)),
        }
        has_room
    });
    if may_begin {
        let end = |lookups: &watch::Sender<Lookups>, began, found| {
            lookups.send_modify(|it| it.note(began, found))
        };
        let own = lookups.clone();
        let thread = std::thread::Builder::new().spawn(move || end(&own, began, service(name)));
        if thread.is_err() {
            end(&lookups, began, Vec::new());
        }
    }
    let mut changes = lookups.subscribe();
    let is_answered = async {
        changes
            .wait_for(|it| it.answer(began).is_some())
            .await
            .is_ok()
    };
    let _ = tokio::time::timeout(patience, is_answered).await;
    let known = lookups.borrow();
    known
        .answer(began)
        .unwrap_or_else(|| known.earlier_answer(Instant::now()))
}

fn lookups_of(name: &Name) -> watch::Sender<Lookups> {
    let mut all = locked(&LOOKUPS);
    if all.len() >= MAX_NAMES {
        all.clear();
    }
    all.entry(name.clone()).or_default().clone()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::pin::pin;
    use std::sync::mpsc;

    use futures::FutureExt as _;

    use super::*;

    const SOON: Duration = Duration::from_secs(20);

    fn address(port: u16) -> Vec<SocketAddr> {
        vec![([192, 0, 2, 1], port).into()]
    }

    /// Begins a lookup, and gives up. The name service answers what is sent to the returned sender.
    async fn give_up(
        name: &Name,
    ) -> (
        Result<Vec<SocketAddr>, NotFound>,
        mpsc::Sender<Vec<SocketAddr>>,
    ) {
        let (answer, wait) = mpsc::channel();
        let service = move |_| wait.recv().unwrap_or_default();
        (
            look_up_by(service, name.clone(), Duration::ZERO).await,
            answer,
        )
    }

    async fn wait_until_running(name: &Name, count: usize) {
        let mut lookups = lookups_of(name).subscribe();
        let ended = lookups.wait_for(|it| it.running == count);
        tokio::time::timeout(SOON, ended).await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn a_late_answer_serves_later_callers_for_a_while() {
        let name = ("slow".to_owned(), 7);
        let (found, older) = give_up(&name).await;
        assert_eq!(found, Err(NotFound::Late));
        let (_, newer) = give_up(&name).await;
        newer.send(address(2)).unwrap();
        wait_until_running(&name, 1).await;
        older.send(address(1)).unwrap();
        wait_until_running(&name, 0).await;
        let failed = look_up_by(|_| Vec::new(), name.clone(), SOON).await;
        assert_eq!(failed, Err(NotFound::Failed));
        assert_eq!(give_up(&name).await.0, Ok(address(2)));
        let later = Instant::now() + MAX_AGE;
        assert_eq!(
            lookups_of(&name).borrow().earlier_answer(later),
            Err(NotFound::Late)
        );
    }

    #[tokio::test]
    async fn a_late_failure_is_heard_by_later_callers() {
        let name = ("mistyped".to_owned(), 7);
        drop(give_up(&name).await);
        wait_until_running(&name, 0).await;
        assert_eq!(give_up(&name).await.0, Err(NotFound::Failed));
    }

    #[tokio::test]
    async fn lookups_that_hang_do_not_pile_up() {
        let name = ("dead".to_owned(), 7);
        let mut unanswered = Vec::new();
        for _ in 0..2 * MAX_RUNNING {
            unanswered.push(give_up(&name).await.1);
        }
        assert_eq!(lookups_of(&name).borrow().running, MAX_RUNNING);
        // One more caller hears at once when they fail.
        let mut waiting = pin!(look_up_by(|_| address(1), name.clone(), SOON));
        assert!(waiting.as_mut().now_or_never().is_none());
        drop(unanswered);
        assert_eq!(waiting.await, Err(NotFound::Failed));
    }
}

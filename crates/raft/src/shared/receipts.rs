//! What this node has told the others of its disk, and what they have told it (rule: receipts).

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use raft_core::receipts::{Book, Receipts, Secret};
use raft_core::{NodeId, Term};
use raft_disk::RealDisk;
use tokio::sync::Notify;

use crate::limits::WITNESS_INTERVAL;
use crate::locked;
use crate::shared::DaemonState;

/// Name of the alarm while the receipts cannot be written.
const ALARM: &str = "receipts";

pub struct ReceiptBook {
    /// Seals what this node tells.
    pub secret: Secret,
    /// The node had started before its secret was drawn, and no leader has accepted it since
    /// ([`raft_disk::receipts::secret`]).
    is_late: AtomicBool,
    /// What the disk lacks of what this node has told others.
    pub lost: OnceLock<Receipts>,
    book: Mutex<Book>,
    /// Something must be written down.
    changed: Notify,
}

impl ReceiptBook {
    /// The secret of this node, whether it is late, and what others had told this node when `raft` last ran here.
    pub fn new((secret, is_late): (Secret, bool), book: Book) -> ReceiptBook {
        ReceiptBook {
            secret,
            is_late: AtomicBool::new(is_late),
            lost: OnceLock::new(),
            book: Mutex::new(book),
            changed: Notify::new(),
        }
    }

    pub fn is_late(&self) -> bool {
        self.is_late.load(Ordering::Relaxed)
    }

    /// A leader has accepted this node for a while.
    pub fn accepted(&self) {
        if self.is_late.swap(false, Ordering::Relaxed) {
            self.changed.notify_one();
        }
    }

    /// What `node` has told this one.
    pub fn of(&self, node: NodeId) -> Receipts {
        locked(&self.book).of(node)
    }

    /// Whether the program of `node` keeps receipts. Older ones have never sent any.
    pub fn are_kept_by(&self, node: NodeId) -> bool {
        self.of(node) != Receipts::default()
    }

    /// `node` itself has sent this. `term`: see [`Book::keep`].
    pub fn keep(&self, node: NodeId, new: Receipts, term: Term) {
        if locked(&self.book).keep(node, new, term) {
            self.changed.notify_one();
        }
    }
}

/// Background task that saves the receipts to `folder` whenever they change. A receipt is a peer's signed statement of what is on its
/// disk. With it, this node can later prove that the peer has lost data. A failed write raises an alarm, and is retried.
///
/// The task also saves that the flag `is_late` was cleared, so that the next start does not set it again. The flag means that this
/// node ran before it got its own signing secret, as before an upgrade, and that no leader has accepted it since.
pub async fn write(shared: Arc<DaemonState>, folder: Arc<RealDisk>) {
    let receipts = &shared.receipts;
    let mut is_late_on_disk = receipts.is_late();
    let mut saved_text = None;
    loop {
        receipts.changed.notified().await;
        let book = {
            let members = shared.core().latest;
            let mut book = locked(&receipts.book);
            // Keep only the receipts of members, so that other nodes cannot fill the file. A joining node knows no members yet, and
            // keeps all.
            book.keep_only(|node| members.voters.is_empty() || members.contains(node));
            book.clone()
        };
        // The flag is stored in the file of the secret, so that file must be rewritten once the flag is cleared.
        let secret_to_rewrite = (is_late_on_disk && !receipts.is_late()).then_some(receipts.secret);
        let new_text = Some(book.to_text());
        if new_text == saved_text && secret_to_rewrite.is_none() {
            continue;
        }
        let folder = folder.clone();
        let write = move || {
            if let Some(secret) = secret_to_rewrite {
                raft_disk::receipts::accepted(&*folder, secret)?;
            }
            raft_disk::receipts::write(&*folder, &book)
        };
        let Ok(written) = wire::task::spawn_blocking(write).await else {
            return; // The blocking task was cancelled at shutdown, or has panicked.
        };
        let failure = written.err();
        let has_failed = failure.is_some();
        let sentence = failure.map(|failure| {
            format!("{failure}. This file tells when another node has lost data that it had promised to keep")
        });
        shared.alarm(ALARM, sentence);
        if has_failed {
            // Pause, and then wake this loop for another attempt.
            tokio::time::sleep(WITNESS_INTERVAL).await;
            receipts.changed.notify_one();
        } else {
            saved_text = new_text;
            is_late_on_disk &= secret_to_rewrite.is_none();
        }
    }
}

#[cfg(test)]
mod tests {

    use raft_core::ClusterId;
    use raft_disk::recovery::{Recovery, Stage};

    use super::*;
    use crate::convert;
    use crate::shared::Ending;
    use crate::shared::tests::new_node;

    /// Rule: receipts. The disk of a node has forgotten its second start. Another node shows that, and the node must look at its
    /// disk again. But if a person has chosen its log for a recovery, it goes on.
    #[test]
    fn who_takes_part_in_a_recovery_goes_on_with_its_log() {
        for takes_part in [false, true] {
            let shared = new_node();
            let cluster_id = ClusterId(7);
            shared.cluster.send_replace(Some(cluster_id));
            *locked(&shared.others.recovery) = takes_part.then(|| Recovery {
                node: shared.id,
                cluster_id,
                successor: ClusterId(8),
                source: shared.id,
                stage: Stage::Begun,
                note: String::new(),
            });
            let told = shared.receipts.secret.of_start(2, shared.core().claim);
            shared.check_receipts(convert::receipts(told).as_ref());
            let looks_again = matches!(*shared.ending.borrow(), Some(Ending::Again(_)));
            assert_eq!(looks_again, !takes_part);
            assert_eq!(shared.proof_of_loss().is_some(), !takes_part);
            *locked(&shared.others.recovery) = None;
            assert!(shared.end_if_data_is_lost(), "the promise was withdrawn");
        }
    }
}

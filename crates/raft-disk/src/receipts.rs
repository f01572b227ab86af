//! The files of a node's receipts (rule: receipts): its secret, and what the other nodes have told it. They are in the
//! folder of `raft`. So whoever puts an older copy of the log back also puts back the secret that belongs to it.
//!
//! [`raft_core::receipts`] says what they are for.

use raft_core::Boot;
use raft_core::receipts::{Book, Secret};

use crate::disk::{Disk, DiskError, Doing, read_small, read_text, replace};

/// Name of the file with the secret.
pub const SECRET_FILE: &str = "secret";

/// Name of the file with the receipts of the other nodes.
pub const RECEIPTS_FILE: &str = "receipts";

/// What follows in a longer file is not read.
const MAX_RECEIPTS_BYTES: u64 = 2 << 20;

/// The node's secret. If there is none, draws one and writes it down, durably.
///
/// Returns also whether the node had started before its secret was drawn, and no leader has accepted it since ([`accepted`]).
/// Then perhaps nobody can prove to the node what it told before (rule: word of one peer). A byte behind the secret says so.
/// `boot` is the number of this start.
///
/// # Errors
/// The disk refused.
pub fn secret(disk: &dyn Disk, boot: Boot) -> Result<(Secret, bool), DiskError> {
    let found = read_small(disk, SECRET_FILE, 17)?.unwrap_or_default();
    if let Some((secret, mark)) = found.split_first_chunk() {
        return Ok((Secret(u128::from_be_bytes(*secret)), !mark.is_empty()));
    }
    let random = || disk.random().doing("draw a secret for", disk, SECRET_FILE);
    let drawn = (u128::from(random()?) << 64) | u128::from(random()?);
    let mut bytes = drawn.to_be_bytes().to_vec();
    let is_late = boot > 1;
    bytes.extend(is_late.then_some(b'?'));
    replace(disk, SECRET_FILE, &bytes)?;
    Ok((Secret(drawn), is_late))
}

/// A leader has accepted the node for a while. Writes this down, durably: see [`secret`].
///
/// # Errors
/// The disk refused.
pub fn accepted(disk: &dyn Disk, secret: Secret) -> Result<(), DiskError> {
    replace(disk, SECRET_FILE, &secret.0.to_be_bytes())
}

/// The log is about to lose entries that were never committed (rule: damaged log). The node may have told others of them, so
/// it must not recognise its receipts any more. The next start draws another secret.
///
/// # Errors
/// The disk refused.
pub(crate) fn disclaim(disk: &dyn Disk) -> Result<(), DiskError> {
    replace(disk, SECRET_FILE, &[])
}

/// The receipts of the other nodes, as they were last written.
///
/// # Errors
/// The disk refused.
pub fn read(disk: &dyn Disk) -> Result<Book, DiskError> {
    let text = read_text(disk, RECEIPTS_FILE, MAX_RECEIPTS_BYTES)?;
    Ok(Book::parse(&text.unwrap_or_default()))
}

/// Writes them down, durably.
///
/// # Errors
/// The disk refused. What was written before is still there.
pub fn write(disk: &dyn Disk, book: &Book) -> Result<(), DiskError> {
    replace(disk, RECEIPTS_FILE, book.to_text().as_bytes())
}

//! What `defish status` tells a person to do.

use defish_core::keeper::rank_in_report;
use defish_core::limits::{COPIES, FULL_FOR_REPAIR, FULL_FOR_UPLOADS};
use defish_core::model::Store;

use super::StoreHealth;

/// A store that answers, and has not reported for so long, repairs nothing. Its longest job, a part of 5 GiB, takes minutes.
pub const SILENCE_MAX_MS: u64 = 60 * 60 * 1000;

/// The warning when the stores that are away may be all holders of a part.
pub const UNREADABLE: &str = "some files may have no copy on a node that answers. If `defish ls --unreadable` names none, all files \
    can be read, and are repaired as usual. Nobody can read or repair those that it names: keep the disks of the nodes that are away, \
    and start them. After `raft-client leave`, remove DATADIR/taken-out first. If a running node has missed a disk for a while, restart \
    it: only then does it find the copies that are back. If nodes are away and their disks are lost, run \
    `defish leave` for each of these nodes. If no node is away, some have started without their folder `files`: stop them, mount their \
    disks, and start them. If the disks are lost, `defish ls --damaged` names the files: write them again. Before you delete one, see \
    \"Damaged files\" in crates/defish/RESCUE.md";

/// The warning when the last holder of a part has reported a bad copy. A store that is away may still have a good one.
pub const DAMAGED: &str = "some files may have no good copy left, and `defish ls --damaged` names them. If you have them elsewhere, \
    write them again. If not, start all nodes, look for `check this disk` in their logs, and repair those disks. Restart each node \
    whose missing copies are back. If `defish get` still fails an hour later, do not delete the file yet: run \
    `defish rescue --copies-of BUCKET/NAME DATADIR FOLDER` on every node. Then `defish rescue FOLDER... OUT` may make it whole: \
    see \"Damaged files\" in crates/defish/RESCUE.md";

/// The warning when the index is empty, and a disk has parts that it does not know. The nodes may have founded a new cluster by mistake.
pub const ONLY_ASIDE: &str = "the cluster has no files, but some disks have files that the log does not know. If the logs were lost, keep \
    the disks, and restore a snapshot or run `defish rescue`: see \"Restore\" in crates/defish/BACKUP.md. If nobody needs these files, \
    empty DATADIR/files/aside when the nodes have moved them there";

/// Why a store with [`Store::has_aside`] must stay.
pub const HAS_ASIDE: &str = "no other node takes over the files in DATADIR/files/aside. Save them with `defish rescue` if you need them, \
    and then delete them from that folder. If the folder is empty already, wait: the node may still move files there. If its log \
    says that it cannot read that folder, or cannot read or move a part, fix the cause, and the node tries again within an hour. \
    Remove such a part from DATADIR/files/parts only if a rescue has saved all files that you need";

/// Why a store with [`StoreHealth::may_have_unknown_parts`] must stay.
pub const UNKNOWN_PARTS: &str = "the log is from a restore or recovery, and the node may not have compared its whole disk with it. The \
    disk may have files that the log does not know: `defish rescue` saves them";

/// The warning while the list has only stores of the cluster before a restore or recovery.
pub const NONE_STARTED: &str = "no file store has started since the restore or recovery: S3 does not answer, and what the log knows \
    about the disks is old. If this lasts, read the logs of the nodes";

/// The warning when too few stores take uploads.
pub const UNWRITABLE: &str =
    "new files of more than 1 KiB are refused: too few nodes answer and have room";

/// The warning when a part is left with one holder. That one may not know yet that its copy is damaged.
pub const ONE_HOLDER: &str = "some files have only one holder. If the number of copies that are short does not fall for two hours, that \
    copy may be damaged, too: look for `check this disk` in the logs of the nodes, and write again what cannot be read";

/// The warning while the index counts on copies of a store that is off the list. All nodes may answer, and look well.
pub const REPLACED: &str = "a disk was emptied or replaced, and its copies are not all made anew yet: empty or remove no other node \
    until this warning ends. It also looks like this if a node is off, and another one has got its address: then start that node";

/// The warning about a store that is [`Store::failing`].
pub const FAILING: &str = "fails again and again to copy or repair some files, and its log says why. When you have removed the cause, \
    restart that node, or wait an hour";

/// The warning about a store that answers the others, and cannot call them.
pub const CUT_OFF: &str = "cannot reach the others, so uploads and downloads through it can fail. If this lasts, open port 6006 between all \
    nodes";

/// The warning after [`SILENCE_MAX_MS`].
const SILENT: &str =
    "has not reported for an hour, and repairs nothing: read its log, and check the clocks";

/// The warning about a store that answers and does not report, while copies are to be made. Its `raft` or its disk may hang.
pub const NOT_REPORTING: &str = "has not reported for five minutes, and the repair may wait for it. Read its log, and run \
    `raft-client status`. It may only be busy with a very large part";

/// The warning about a store that is not [`Store::compared`]. It may have come back with an older disk.
pub const COMPARING: &str = "has started, and still looks for copies that it lacks: remove no other node until this warning ends";

/// Warns of each store that misses stores which may be well.
pub fn firewall_warnings(witnesses: &[&Store], all: &[StoreHealth]) -> Vec<String> {
    let warning = |witness: &&Store| {
        let missed = all.iter().filter(|it| witness.missing.contains(&it.store));
        let (away, there): (Vec<_>, Vec<_>) = missed.partition(|it| it.is_away);
        // The keeper reports the time `repair` for only one missing store, which it chooses by this rank. Warn only if it cannot have
        // chosen a store that is away. Otherwise `other` may have been silent for only a moment.
        let rank = |it: &StoreHealth| rank_in_report(it.is_leaving, it.copies == 0);
        let has_stopped_waiting =
            |other| witness.repair <= witness.heard && away.iter().all(|it| rank(other) < rank(it));
        let is_alone = witnesses.len() == 1 && away.len() + 1 == all.len();
        let problem = match there.into_iter().min_by_key(|it| rank(it)) {
            // The reports do not tell whether the others have died, or only this one is cut off.
            _ if is_alone && away.len() > 1 => "the others. If they run".to_owned(),
            Some(other) if has_stopped_waiting(other) => format!("{}. If this lasts", other.node),
            _ => return None,
        };
        let node = &witness.node;
        Some(format!(
            "{node} cannot reach {problem}, open port 6006 between all nodes"
        ))
    };
    let cut_off = all.iter().filter_map(StoreHealth::cut_off_warning);
    witnesses
        .iter()
        .filter_map(warning)
        .chain(cut_off)
        .collect()
}

impl StoreHealth {
    pub(super) fn cut_off_warning(&self) -> Option<String> {
        self.is_cut_off.then(|| format!("{} {CUT_OFF}", self.node))
    }

    /// The warning about this store's last report, which has the date `heard`. `is_late`: a repair waits for the next one.
    pub(super) fn report_warning(&self, heard: u64, now_ms: u64, is_late: bool) -> Option<String> {
        // The first entries of a new cluster have no date.
        let warning = if !self.is_away && heard > 0 && now_ms - heard > SILENCE_MAX_MS {
            SILENT
        } else if is_late {
            NOT_REPORTING
        } else if !self.is_away && self.is_comparing && self.copies > 0 {
            COMPARING
        } else {
            return None;
        };
        Some(format!("{} {warning}", self.node))
    }

    /// What a person should do about this store, which is one of `all`.
    pub(super) fn advice(&self, all: &[StoreHealth]) -> Option<String> {
        let node = &self.node;
        // A node that has lost its disk has a second store. Then only the id says which one is meant.
        let word = match all.iter().filter(|it| it.node == *node).count() {
            1 => node.clone(),
            _ => format!("{:016x}", self.store),
        };
        let has_too_few_others = all.iter().filter(|it| it.stays_and_answers()).count() < COPIES;
        if self.is_leaving && !self.is_away && has_too_few_others {
            let state = if self.has_left() {
                "has left"
            } else {
                "leaves"
            };
            return Some(format!(
                "{node} {state}, and fewer than {COPIES} other nodes answer. If that lasts, `defish leave {word} --undo` lets it hold \
                 copies again"
            ));
        }
        let advice = if self.is_away && self.is_leaving && has_too_few_others {
            format!(
                "{node} does not answer, and too few nodes are there to take over its copies: start those that are away, or add one"
            )
        } else if self.is_away && self.is_leaving {
            format!(
                "{node} does not answer, and other nodes take over its copies. If their number does not fall, their other holders may \
                 be away, too"
            )
        } else if self.is_away {
            let first = if has_too_few_others && self.copies > 0 {
                "add a node, then "
            } else {
                ""
            };
            let hint = match all.iter().any(|it| it.node == *node && !it.is_away) {
                true => "another store has its name now. If that one has replaced it",
                false => {
                    "start it, or read its log if it runs. A firewall may block its port 6006. If it is gone for good"
                }
            };
            format!("{node} does not answer: {hint}: {first}defish leave {word}")
        } else if self.disk_percent == 100 {
            format!(
                "the disk of {node} is full, or fails. If `df` and `df -i` show room, the node cannot write or sync in DATADIR/files: \
                 read its log, and check permissions and quotas, and `ulimit -f`. After errors of the disk, stop the node, and run `fsck`. \
                 If the disk is only full, delete files, or add a node"
            )
        } else {
            format!(
                "the disk of {node} is nearly full, or too small for a copy that is missing: copies of other nodes may fill \
                 {FULL_FOR_REPAIR} % of it, and new files {FULL_FOR_UPLOADS} %. Delete files, enlarge the disk, or add a node. Inodes \
                 count, too: see `df -i`"
            )
        };
        let is_unwell = self.is_away || self.disk_percent >= FULL_FOR_REPAIR;
        (is_unwell && !self.has_left()).then_some(advice)
    }
}

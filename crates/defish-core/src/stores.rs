//! Commands of stores, and who counts as a holder.

use state_machine_sdk::StorageError;

use crate::limits::{COPIES, ID_ON_DISK_MAX, LEAP, LEAST_COPIES, RECORDS, TICKETS, check_most};
use crate::model::{
    DONE, Going, Holder, IndexResult, NO_SUCH_STORE, Part, Reply, Report, Started, Store,
    StoreGoes, StoreStarted, Take,
};
use crate::records::{self, STORE, Transaction, numbered};

/// From this version on, the index records that a part is [`Part::damaged`].
const DAMAGE_RECORDED: u32 = 1002;

/// From this version on, the index records that a store is [`Store::failing`].
const FAILURES_RECORDED: u32 = 1004;

/// From this version on, a store that leaves stays in the list when a node with another name takes its address.
const LEAVES_KEPT: u32 = 1005;

/// From this version on, a store that is leaving does not count as a holder of an upload.
const NEW_HOLDERS_STAY: u32 = 1006;

/// From this version on, a store that is leaving replaces no holder that it can reach.
const LEAVING_REPLACES_NONE: u32 = 1007;

/// From this version on, a new holder replaces one that is off the list also if the part has fewer than [`COPIES`] holders. In a cluster
/// of one or two nodes, the old one would otherwise stay for ever. Where an earlier version has left it, it stays until nodes are added.
const UNLISTED_REPLACED: u32 = 1008;

/// From this version on, the index records [`Store::has_aside`].
const ASIDE_RECORDED: u32 = 1009;

/// From this version on, the ids leap when a disk is newer than the log.
const NEWER_IDS_SKIPPED: u32 = 1011;

/// From this version on, the leap of [`NEWER_IDS_SKIPPED`] has a random length.
const RANDOM_LEAP: u32 = 1012;

/// From this version on, the index records [`Store::missing_since`].
const MISSING_DATED: u32 = 1012;
const _: () = assert!(MISSING_DATED <= crate::VERSION);

/// The index keeps at most this many ranges of skipped ids, and forgets the oldest.
const SKIPPED_RANGES_MAX: usize = 64;

impl Transaction<'_> {
    /// Registers a *store* (a node's folder of file bytes) in the index when its process starts. Each start gets a new incarnation
    /// number (`start`). Write acknowledgements with an older number are ignored from then on, because the store may have come back
    /// with an old disk. The answer has that number, and the global record of the index.
    pub fn store_started(&mut self, started: StoreStarted) -> IndexResult {
        let mut store = started.store;
        if store.id == 0 {
            return refuse!(Other, "a store needs an id");
        }
        // The index is new, or was restored from a backup into another cluster.
        if self.index.cluster != started.cluster {
            self.enter_cluster(started.cluster);
        }
        self.skip_ids_on_disk(started.highest_id, store.process);
        // The first store supplies the shared secret with which all stores authenticate each other.
        if self.index.secret.is_empty() {
            self.index.secret = started.secret;
        }
        // `alone`: the cluster was founded to have a single node, so one copy of a file can be enough.
        self.index.alone |= started.alone;
        // Removes other stores of the same node or address: their disk was replaced.
        self.forget_replaced_stores(&store)?;
        let key = numbered(STORE, store.id);
        let before: Store = records::get(self.state, &key)?.unwrap_or_default();
        // `process` is random for each process, so an equal value means a retry of this command. A new record has `start` 0.
        let is_retry = before.start != 0 && before.process == store.process;
        if is_retry {
            (store.start, store.turn) = (before.start, before.turn);
        } else {
            // An unused incarnation number. The sequence numbers of status reports (`turn`) begin anew.
            (store.start, store.turn) = (self.take_ids(), 0);
        }
        // A store that is being drained stays so after a restart. `heard` is the time of its last message.
        (store.leaving, store.heard) = (before.leaving, self.date);
        // Keep the last known value: the store may die before it reports again, and `defish leave` must still warn of these files.
        store.has_aside = before.has_aside;
        self.put(&key, &store)?;
        let (start, index) = (store.start, self.index.clone());
        Ok(Reply::Started(Started { start, index }))
    }

    /// A node has one store, and so has an address. If another one starts there, the disk was emptied or replaced, and what the one
    /// before has answered does not count. If it still exists, it starts elsewhere, and is in the list again. [`LEAVES_KEPT`] names
    /// the one exception.
    fn forget_replaced_stores(&mut self, new: &Store) -> Result<(), StorageError> {
        for (key, store) in records::all::<Store>(self.state, STORE)? {
            let is_same_node = store.node_id == new.node_id && !new.node_id.is_empty();
            let is_same_address = store.address == new.address && !new.address.is_empty();
            // Containers may swap their addresses at a restart. Only this record says that the store is to take no more files.
            let keeps_leaving =
                store.leaving && store.node != new.node && self.version >= LEAVES_KEPT;
            if (is_same_node || (is_same_address && !keeps_leaving)) && store.id != new.id {
                self.state.delete(&key)?;
            }
        }
        Ok(())
    }

    /// This state was restored from a backup into a new cluster. The lost log has given ids that the state does not know, and the
    /// disks have files with them: so the ids leap ahead.
    fn enter_cluster(&mut self, cluster: bytes::Bytes) {
        if !self.index.cluster.is_empty() && !test_removes_rule!(IdsLeap) {
            self.index.next += LEAP;
            self.index.first = self.index.next;
        }
        self.index.cluster = cluster;
    }

    /// If a disk has an id that this log has not given yet, the log was set back. Then the ids leap far past it. The index keeps the
    /// skipped range, so that stores which start later notice it, too: see [`Started::mark`].
    ///
    /// The log may be set back to the same copy again. With `random`, the ids then leap to another place.
    fn skip_ids_on_disk(&mut self, highest_id: u64, random: u64) {
        let not_given = self.index.next.max(TICKETS)..ID_ON_DISK_MAX;
        if not_given.contains(&highest_id)
            && self.version >= NEWER_IDS_SKIPPED
            && !test_removes_rule!(NewerIdsSkipped)
        {
            let is_random = self.version >= RANDOM_LEAP && !test_removes_rule!(RandomLeap);
            let extra = if is_random { random % LEAP } else { 0 };
            self.index.next = (highest_id + extra).next_multiple_of(TICKETS) + LEAP;
            self.index.skipped.insert(not_given.start, self.index.next);
            if self.index.skipped.len() > SKIPPED_RANGES_MAX {
                self.index.skipped.pop_first();
            }
        }
    }

    /// The record of a store, unless it has started again since the start that `by` names.
    fn store_unless_restarted(&self, by: Holder) -> Result<Option<Store>, StorageError> {
        let store: Option<Store> = records::get(self.state, &numbered(STORE, by.store))?;
        Ok(store.filter(|store| store.start == by.start || test_removes_rule!(StartsCount)))
    }

    /// The same, or a refusal.
    pub fn check_start(&self, by: Holder) -> IndexResult<Store> {
        let sentence = "the store has started again since, or is not in the list: start it anew";
        match self.store_unless_restarted(by)? {
            Some(store) => Ok(store),
            None => refuse!(Outdated, "{sentence}"),
        }
    }

    /// Checks that enough *stores* (folders of file bytes, one on each node) have newly uploaded bytes, before the index records them.
    /// `claimed` are the stores that have acknowledged the write, each with the incarnation number of its process. A store that has
    /// restarted since then does not count, because it may have come back with an old disk. Nor does one that is leaving, because
    /// its operator may have heard already that it holds nothing.
    ///
    /// Returns the ids of up to [`COPIES`] stores. Refuses if there are fewer than [`LEAST_COPIES`], unless the cluster was founded to
    /// have a single node (`alone`) and has only one store.
    pub fn valid_holders(&self, claimed: &[Holder]) -> IndexResult<Vec<u64>> {
        let mut holders = Vec::new();
        let must_stay = self.version >= NEW_HOLDERS_STAY && !test_removes_rule!(NewHoldersStay);
        // The limit keeps a long list from making the entry slow.
        for holder in claimed.iter().take(2 * COPIES) {
            if !holders.contains(&holder.store)
                && let Some(store) = self.store_unless_restarted(*holder)?
                && !(must_stay && store.leaving)
            {
                holders.push(holder.store);
            }
        }
        holders.truncate(COPIES);
        // This is rarely needed, and a walk makes the storage sort the changes of the whole batch.
        let stores = || records::under(self.state, &[STORE], &[STORE]).count();
        // The switch is false in production. A test sets it, to show that one copy is too few otherwise.
        let is_one_copy_allowed = self.index.alone || test_removes_rule!(TwoHolders);
        match holders.len() {
            LEAST_COPIES.. => Ok(holders),
            1 if is_one_copy_allowed && stores() == 1 => Ok(holders),
            count => refuse!(
                TooFewHolders,
                "{count} of the stores that have the bytes count, and {LEAST_COPIES} must: the file was not written. Start more stores"
            ),
        }
    }

    /// Applies the periodic status report of a *store* (a node's folder of *parts*, the pieces of files) to the index. Besides the
    /// status, it has the parts that the store has copied and wants to be listed as a holder of (`takes`), and the parts that it has
    /// lost (`lacks`). `turn` is the sequence number of the report: a delayed, older report is refused.
    pub fn report(&mut self, report: Report) -> IndexResult {
        // Refuses a report from an earlier process of the store.
        let mut store = self.check_start(report.by)?;
        let is_outdated = report.turn <= store.turn;
        // The switch is false in production. A test sets it, to accept outdated reports.
        if is_outdated && !test_removes_rule!(ReportsInOrder) {
            return refuse!(Outdated, "a later report of this store has come before");
        }
        // Limits the work of one log entry: the two lists together may have twice `RECORDS` parts.
        let parts = report.takes.len() + report.lacks.len();
        check_most("parts in a report", parts as u64, 2 * RECORDS as u64)?;
        store.turn = report.turn;
        store.heard = self.date;
        store.bytes = report.bytes;
        store.free = report.free;
        // Whether the store has compared its whole disk with the index since it started.
        store.compared = report.compared;
        // The stores that it cannot reach, and the time at which it will begin to replace their copies.
        if report.missing.is_empty() {
            store.missing_since = 0;
        } else if (store.missing != report.missing || store.missing_since == 0)
            && self.version >= MISSING_DATED
        {
            store.missing_since = self.date;
        }
        store.missing = report.missing;
        store.repair = self.date.saturating_add(report.repair_in);
        store.failing = report.failing && self.version >= FAILURES_RECORDED;
        store.has_aside = report.has_aside && self.version >= ASIDE_RECORDED;
        self.put(&numbered(STORE, store.id), &store)?;
        for take in &report.takes {
            let replaced = numbered(STORE, take.instead_of);
            let is_listed = self.state.get(&replaced)?.is_some();
            // The store may have begun this copy before it was told to leave.
            if store.leaving
                && self.version >= LEAVING_REPLACES_NONE
                && take.holders.len() >= COPIES
                && !store.missing.contains(&take.instead_of)
                && is_listed
            {
                continue;
            }
            let must_replace = !is_listed && self.version >= UNLISTED_REPLACED;
            self.change_holders(take.part, |part| {
                add_holder(part, store.id, take, must_replace)
            })?;
        }
        let version = self.version;
        for id in report.lacks {
            self.change_holders(id, |part| remove_holder(part, store.id, version))?;
        }
        Ok(DONE)
    }

    /// Lets `change` edit the list of the stores that hold a part, and keeps the counts of copies in step. Nothing happens if the part
    /// is unknown, or if its file was deleted.
    fn change_holders(&mut self, id: u64, change: impl FnOnce(&mut Part)) -> IndexResult<()> {
        let Some(mut part) = self.live_part(id)? else {
            return Ok(());
        };
        let before = part.clone();
        change(&mut part);
        if part != before {
            self.count_copies(&before, -1);
            self.count_copies(&part, 1);
            self.put(&numbered(records::PART, id), &part)?;
        }
        Ok(())
    }

    /// The record of a part, unless it only waits to expire: then it has a timer.
    pub fn live_part(&self, id: u64) -> Result<Option<Part>, StorageError> {
        let key = numbered(records::PART, id);
        Ok(records::get(self.state, &key)?.filter(|_| self.state.timer(&key).is_none()))
    }

    /// Adds a part to the counts of the index (`by` is 1), or takes it out of them (-1).
    pub fn count_copies(&mut self, part: &Part, by: i64) {
        if part.damaged {
            self.index.damaged = self.index.damaged.saturating_add_signed(by);
        }
        for holder in &part.holders {
            let held = self.index.held.entry(*holder).or_default();
            *held = held.saturating_add_signed(by);
        }
        self.index.held.retain(|_, held| *held > 0);
        match part.holders.len() {
            1 => self.index.on_one = self.index.on_one.saturating_add_signed(by),
            2 => self.index.on_two = self.index.on_two.saturating_add_signed(by),
            _ => {}
        }
    }

    /// Records that a store is to leave, or to stay after all, or takes it off the list.
    pub fn store_goes(&mut self, goes: StoreGoes) -> IndexResult {
        let key = numbered(STORE, goes.store);
        let Some(mut store) = records::get::<Store>(self.state, &key)? else {
            return refuse!(Other, "{NO_SUCH_STORE}");
        };
        store.leaving = goes.going() == Going::Leaves;
        match goes.going() {
            Going::Forgotten => drop(self.state.delete(&key)?),
            Going::Leaves | Going::Stays => self.put(&key, &store)?,
        }
        Ok(DONE)
    }
}

/// The store has a good copy. It takes the place of another one only if there are enough, or if it `must_replace` that one. So copies
/// never become fewer.
fn add_holder(part: &mut Part, store: u64, take: &Take, must_replace: bool) {
    let holders = &mut part.holders;
    if *holders != take.holders {
        return;
    }
    part.damaged = false;
    if holders.contains(&store) {
        return;
    }
    let has_enough = holders.len() >= COPIES;
    match holders.iter_mut().find(|it| **it == take.instead_of) {
        Some(replaced) if has_enough || must_replace => *replaced = store,
        _ if has_enough => {}
        _ => holders.push(store),
    }
}

/// The store has no good copy. The last holder stays in the record, which says that there was a file.
fn remove_holder(part: &mut Part, store: u64, version: u32) {
    if part.holders.len() > 1 || test_removes_rule!(LastHolderStays) {
        part.holders.retain(|holder| *holder != store);
    } else if part.is_on(store) && version >= DAMAGE_RECORDED {
        part.damaged = true;
    }
}

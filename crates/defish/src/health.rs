//! How the file store is, as its stores have told the log: what `defish status` and `/metrics` say.

mod warnings;

use defish_core::keeper::{
    Pace, REPORT_AGE_MAX_MS, has_stopped_reporting, is_away, pause_beside_clients,
};
use defish_core::limits::{COPIES, FULL_FOR_REPAIR, FULL_FOR_UPLOADS, LEAST_COPIES};
use defish_core::model::{self, Part, Question, Store, Stores, UploadPart};
use serde::Serialize;

pub use self::warnings::{DAMAGED, NONE_STARTED, UNREADABLE, UNWRITABLE};
use self::warnings::{
    FAILING, HAS_ASIDE, ONE_HOLDER, ONLY_ASIDE, REPLACED, UNKNOWN_PARTS, firewall_warnings,
};
use crate::index::{IndexClient, IndexResult};

/// The clock of this machine may be behind by so much. Beyond that, S3 refuses signatures, too.
const CLOCK_ERROR_MAX_MS: u64 = 15 * 60 * 1000;

/// How long a report proves that its sender lives, even if another store misses it. Each store reports once a minute.
const SIGN_OF_LIFE_MS: u64 = 90 * 1000;

/// All of it.
#[derive(Debug, Serialize)]
pub struct Health {
    /// How many files there are.
    pub files: u64,
    /// Their sizes together.
    pub bytes: u64,
    /// Copies that are missing, or that nobody can reach.
    pub copies_short: u64,
    /// Parts whose last copy has failed its check, or is lost.
    pub damaged_parts: u64,
    /// The seconds until the copies that are short begin to be made anew.
    pub repair_begins_s: u64,
    /// An estimate of the seconds until no copy is short. `None`: a person must help, and `look` says how.
    pub whole_in_s: Option<u64>,
    /// Each store.
    pub stores: Vec<StoreHealth>,
    /// What a person should do. Empty: all is well.
    pub look: Vec<String>,
}

/// One store.
#[derive(Clone, Debug, Serialize)]
pub struct StoreHealth {
    /// Its id.
    pub store: u64,
    /// What people call its node.
    pub node: String,
    /// Copies go to different zones if possible. Empty: it was given none.
    pub zone: String,
    /// The others cannot reach it.
    pub is_away: bool,
    /// Others take over what it holds.
    pub is_leaving: bool,
    /// It has not compared its whole disk with the log since it started.
    pub is_comparing: bool,
    /// How many parts of files it holds.
    pub copies: u64,
    /// How full its disk is.
    pub disk_percent: u64,
    /// Its folder `aside` has files, which only a person deletes, or a file has yet to be moved there.
    pub has_aside: bool,
    /// The others reach it, and it reaches none of them.
    #[serde(skip)]
    is_cut_off: bool,
    /// After a restore or recovery, it may not have moved all parts to `aside` that the log does not know.
    #[serde(skip)]
    may_have_unknown_parts: bool,
}

impl Health {
    /// Asks the index, with everything that was acknowledged before.
    pub async fn query(index: &IndexClient) -> IndexResult<Health> {
        // In this order, the counts have all copies that a store has reported by the time it has compared its disk.
        let Stores { stores } = index.query(Question::Stores(())).await?;
        let counts = index.query(Question::Status(())).await?;
        Ok(Self::at(wire::unix_ms() / 1000, &counts, &stores))
    }

    /// Asks the state of this node, which answers also without a majority. Then no store can report, and the state may say for ever
    /// that all is well. So there is a warning unless the log confirms the state.
    pub async fn query_stale(index: &IndexClient) -> IndexResult<Health> {
        let is_confirmed = index.confirmed_state().await.is_some();
        let counts = index.query_stale(Question::Status(())).await?;
        let Stores { stores } = index.query_stale(Question::Stores(())).await?;
        let mut health = Self::at(wire::unix_ms() / 1000, &counts, &stores);
        if !is_confirmed {
            health.look.push("the log does not answer".to_owned());
        }
        Ok(health)
    }

    /// Computes the health summary of the file store for `defish status` and the metrics. `now` is in seconds since 1970. `index` has
    /// the counts of copies. `stores` has the last status report of each *store* (a node's folder of file bytes), with the stores that
    /// it could not reach (`missing`). `copies_short` in the result counts the copies that are missing or unreachable.
    fn at(now: u64, index: &model::Index, stores: &[Store]) -> Health {
        let stores = &without_future_dates(stores, now * 1000);
        // A report is trusted unless its sender is cut off, it is old, or a later one calls its sender unreachable. A store is *away* if
        // most trusted reports of the others miss it.
        let mut connected = stores.clone();
        connected.retain(|it| !is_cut_off(it, stores, index.first));
        let trusted_reports = witnesses(&connected, index.first);
        let row = |store| StoreHealth::new(store, stores, index, &trusted_reports);
        let store_rows = Vec::from_iter(stores.iter().map(row));
        // `index.held` is the number of copies on each store. Copies on stores that are away or removed count as missing.
        let mut absent = index.held.clone();
        absent.retain(|id, _| store_rows.iter().all(|it| it.store != *id || it.is_away));
        // The counts do not say whether the damaged copies are among the absent ones. A sum could count them twice.
        let mut copies_short = absent.values().sum::<u64>().max(index.damaged);
        // After a recovery or a restore, nobody calls the stores that have not started in the new cluster.
        let mut warnings = match stores.iter().filter(|it| it.start >= index.first).count() {
            0 if !stores.is_empty() => vec![NONE_STARTED.to_owned()],
            0 | 1 => Vec::new(),
            _ => firewall_warnings(&trusted_reports, &store_rows),
        };
        warnings.extend(store_rows.iter().filter_map(|it| it.advice(&store_rows)));
        // All stores may be silent, and the clock of this machine may be behind.
        let present = stores.iter().map(|it| it.heard).fold(now * 1000, u64::max);
        let newest = trusted_reports.iter().map(|it| it.heard).max().unwrap_or(0);
        let is_any_leaving = store_rows.iter().any(|it| it.is_leaving && !it.has_left());
        let needs_copies = copies_short + index.lacking_holders() > 0 || is_any_leaving;
        let mut is_any_late = false;
        for (store, row) in stores.iter().zip(&store_rows) {
            let is_late =
                needs_copies && row.stays_and_answers() && has_stopped_reporting(store, newest);
            is_any_late |= is_late;
            warnings.extend(row.report_warning(store.heard, present, is_late));
        }
        // The index counts copies, and does not say here which stores share a part. So this is a doubt, and no certainty.
        let may_be_unreadable = absent.len() >= fewest_copies(index);
        if may_be_unreadable {
            warnings.push(UNREADABLE.to_owned());
        }
        if index.damaged > 0 {
            warnings.push(DAMAGED.to_owned());
        }
        if index.files == 0 && stores.iter().any(|it| it.has_aside) {
            warnings.push(ONLY_ASIDE.to_owned());
        }
        // If a part may have no good copy, the warnings above say more than those about repairs.
        let is_repairable = !may_be_unreadable && index.damaged == 0;
        let is_unlisted = |id: &u64| stores.iter().all(|it| it.id != *id);
        if is_repairable && absent.keys().any(is_unlisted) {
            warnings.push(REPLACED.to_owned());
        }
        // In a cluster that is meant to have a single node, one copy is all there should be.
        let is_single_node = index.alone && stores.len() == 1;
        let needed = if is_single_node { 1 } else { LEAST_COPIES };
        let with_room = |percent| store_rows.iter().filter(|it| it.has_room(percent)).count();
        if with_room(FULL_FOR_UPLOADS) < needed {
            warnings.push(UNWRITABLE.to_owned());
        }
        if !is_single_node {
            copies_short += index.lacking_holders();
            let staying = store_rows.iter().filter(|it| !it.is_leaving).count();
            if staying < COPIES {
                warnings.push(format!(
                    "each file needs {COPIES} stores, and there are {staying}: add a node"
                ));
            } else if index.on_one > index.damaged && !may_be_unreadable {
                warnings.push(ONE_HOLDER.to_owned());
            }
        }
        // Failures matter only while a copy is short.
        let has_failures = |it: &&&Store| it.failing && copies_short > 0 && is_repairable;
        let failing = Vec::from_iter(trusted_reports.iter().filter(has_failures));
        warnings.extend(failing.iter().map(|it| format!("{} {FAILING}", it.node)));
        let first_repair_ms = first_repair_ms(&trusted_reports, &store_rows).unwrap_or(0);
        let repair_begins_s = (first_repair_ms / 1000).saturating_sub(present / 1000);
        let takers = with_room(FULL_FOR_REPAIR);
        let is_any_cut_off = store_rows.iter().any(|it| it.is_cut_off);
        let is_held_up = !failing.is_empty() || is_any_cut_off || is_any_late;
        let whole_in_s = match copies_short {
            0 => Some(0),
            _ if !is_repairable || is_held_up || takers < COPIES => None,
            short => Some(repair_begins_s + repair_seconds(index, short, takers)),
        };
        Health {
            files: index.files,
            bytes: index.bytes,
            copies_short,
            damaged_parts: index.damaged,
            repair_begins_s,
            whole_in_s,
            stores: store_rows,
            look: warnings,
        }
    }

    /// Whether this is one of the warnings.
    pub fn warns(&self, warning: &str) -> bool {
        self.look.iter().any(|it| it == warning)
    }

    /// Whether the last copy of a part is damaged, or its holders are all gone for good: off the list of stores, or away and told to
    /// leave.
    pub fn is_lost(&self, part: &Part) -> bool {
        let is_gone = |it: &StoreHealth| it.is_away && it.is_leaving;
        let mut others = self.stores.iter().filter(|it| !is_gone(it));
        part.damaged || !others.any(|it| part.is_on(it.store))
    }

    /// Whether a part [is lost](Self::is_lost), or none of its holders answers.
    pub fn is_unreadable(&self, part: &Part) -> bool {
        let mut answering = self.stores.iter().filter(|it| !it.is_away);
        part.damaged || !answering.any(|it| part.is_on(it.store))
    }

    /// Whether any part can be [lost](Self::is_lost), as far as the counts tell.
    pub fn may_have_lost_parts(&self) -> bool {
        self.warns(DAMAGED) || self.warns(UNREADABLE)
    }

    /// Says which of these parts of an upload are [lost](Self::is_lost), if any is.
    pub async fn describe_lost(
        &self,
        index: &IndexClient,
        parts: &[UploadPart],
    ) -> IndexResult<Option<String>> {
        // The records of 10,000 parts can have 20 MiB, and are seldom needed.
        if !self.may_have_lost_parts() {
            return Ok(None);
        }
        let records = index.parts(parts.iter().map(|it| it.id).collect()).await?;
        let is_lost = |it: &&UploadPart| records.get(&it.id).is_some_and(|it| self.is_lost(it));
        let mut lost = parts.iter().filter(is_lost);
        Ok(lost.next().map(|first| match lost.count() {
            0 => format!("part {} has no good copy left", first.number),
            more => format!(
                "part {} and {more} more have no good copy left",
                first.number
            ),
        }))
    }

    /// The warnings that say why some copies may never be made anew.
    pub fn obstacles_to_repair(&self) -> impl Iterator<Item = String> {
        let no_source = [UNREADABLE, DAMAGED].into_iter();
        let no_source = no_source.filter(|it| self.warns(it)).map(String::from);
        let cut_off = self.stores.iter().filter_map(StoreHealth::cut_off_warning);
        cut_off.chain(no_source)
    }

    /// Why the disk of a store may still be needed, although the log counts no copy on it.
    pub fn reasons_to_keep_disk(&self, store: &StoreHealth) -> Vec<&'static str> {
        // A damaged copy is not counted, and may have the last good bytes of a block. A disk that is not mounted looks like a replaced one.
        let warnings = [UNREADABLE, DAMAGED, REPLACED, ONE_HOLDER].into_iter();
        let own = [
            store.has_aside.then_some(HAS_ASIDE),
            store.may_have_unknown_parts.then_some(UNKNOWN_PARTS),
        ];
        warnings
            .filter(|it| self.warns(it))
            .chain(own.into_iter().flatten())
            .collect()
    }

    /// A store that must compare its disk with the log before the store `leaving` may go. After a restore, the leaving one may have
    /// copies that the log does not know yet, and that their recorded holders lack.
    pub fn awaited_by_leave(&self, leaving: u64) -> Option<&StoreHealth> {
        let matters = |it: &&StoreHealth| !it.is_away && (it.copies > 0 || it.store == leaving);
        self.stores
            .iter()
            .filter(matters)
            .find(|it| it.is_comparing)
    }

    /// Whether a store has left, and nothing on its disk is needed.
    pub fn can_be_stopped(&self, store: &StoreHealth) -> bool {
        store.has_left()
            && self.awaited_by_leave(store.store).is_none()
            && self.reasons_to_keep_disk(store).is_empty()
    }
}

/// When the first store will begin to replace the copies of the stores that it misses. Nobody waits for a store that leaves, or is off the
/// list.
fn first_repair_ms(reports: &[&Store], all: &[StoreHealth]) -> Option<u64> {
    let is_any_awaited = all.iter().any(|it| it.is_away && !it.is_leaving);
    let repairing = reports.iter().filter(|it| !it.missing.is_empty());
    repairing
        .map(|it| it.repair)
        .min()
        .filter(|_| is_any_awaited)
}

/// How many copies the rarest part has.
fn fewest_copies(index: &model::Index) -> usize {
    match (index.on_one, index.on_two) {
        (1.., _) => 1,
        (_, 1..) => 2,
        _ => COPIES,
    }
}

/// About how long so many stores need to make `short` copies of parts of the average size, if they go slowly beside clients.
fn repair_seconds(index: &model::Index, short: u64, takers: usize) -> u64 {
    let one_copy = pause_beside_clients(index.bytes / index.parts().max(1));
    let copying = one_copy.as_secs_f64() * short.div_ceil(takers as u64) as f64;
    // The loss of a store wakes the others. But a part with too few holders may wait for their next walk through the index.
    let waiting = match index.lacking_holders() {
        0 => 0,
        _ => Pace::default().walk_if_holders_lack(index).as_secs(),
    };
    waiting + copying.ceil() as u64
}

/// After `raft-client set-date`, the last report of a dead store can have a date in the future, and would overrule all newer ones. So it
/// is made very old, if another report shows that the log's date is about `now_ms`. Otherwise the clock of this machine may be wrong.
fn without_future_dates(stores: &[Store], now_ms: u64) -> Vec<Store> {
    let is_recent = |it: &Store| it.heard > 0 && it.heard.abs_diff(now_ms) <= REPORT_AGE_MAX_MS;
    let is_clock_right = stores.iter().any(is_recent);
    let mut stores = stores.to_vec();
    for store in &mut stores {
        if is_clock_right && store.heard > now_ms + CLOCK_ERROR_MAX_MS {
            store.heard = 1; // 0 would mean that it has no date.
        }
    }
    stores
}

/// How full the disk of a store is. Some network file systems say that they have 8 EiB.
fn disk_percent(store: &Store) -> u64 {
    let used = u128::from(store.bytes.saturating_sub(store.free));
    (used * 100 / u128::from(store.bytes.max(1))) as u64
}

/// Whether `store` misses all others, although one of them has reported since then, and reaches a third one. Then the fault is probably
/// in the firewall of `store`, and its report must not make the others look dead.
fn is_cut_off(store: &Store, stores: &[Store], first_id: u64) -> bool {
    let is_other = |it: &&Store| it.id != store.id && it.start >= first_id;
    let others = || stores.iter().filter(is_other);
    let since = match store.missing_since {
        0 => store.heard,
        // The date of the log may have been set back.
        since => since.min(store.heard),
    };
    let since = since.max(store.heard.saturating_sub(SIGN_OF_LIFE_MS));
    // A start changes `heard`, too, and says nothing about the network.
    let has_reported = |it: &&Store| it.turn > 0 && it.heard > since;
    let reaches_third =
        |it: &Store| others().any(|third| third.id != it.id && !it.missing.contains(&third.id));
    store.start >= first_id
        && others().all(|it| store.missing.contains(&it.id))
        && others().filter(has_reported).any(reaches_third)
}

/// The stores whose reports count. What a store has reported before others missed it does not: it may have been cut off from all of them.
/// After a recovery or a restore, reports to the old cluster do not count either. The `start` of their stores is below `first_id`.
fn witnesses(stores: &[Store], first_id: u64) -> Vec<&Store> {
    let is_outdated = |store: &Store| {
        let mut later = stores.iter().filter(|it| it.heard > store.heard);
        later.any(|it| it.missing.contains(&store.id) || it.heard - store.heard > REPORT_AGE_MAX_MS)
    };
    stores
        .iter()
        .filter(|it| it.start >= first_id && !is_outdated(it))
        .collect()
}

impl StoreHealth {
    fn new(store: &Store, all: &[Store], index: &model::Index, trusted_reports: &[&Store]) -> Self {
        let is_away = is_away(store.id, trusted_reports);
        let may_be_behind = !store.compared || store.start < index.first;
        StoreHealth {
            store: store.id,
            node: store.node.clone(),
            zone: store.zone.clone(),
            is_away,
            is_cut_off: !is_away && is_cut_off(store, all, index.first),
            is_leaving: store.leaving,
            is_comparing: !store.compared,
            copies: index.held.get(&store.id).copied().unwrap_or(0),
            disk_percent: disk_percent(store),
            has_aside: store.has_aside,
            may_have_unknown_parts: index.first > 0 && may_be_behind,
        }
    }

    /// It leaves, and the log counts no copy on it.
    pub fn has_left(&self) -> bool {
        self.is_leaving && self.copies == 0
    }

    /// Whether it takes parts at all.
    pub fn stays_and_answers(&self) -> bool {
        !self.is_away && !self.is_leaving
    }

    /// The same, and its disk is less than so many percent full.
    pub fn has_room(&self, percent: u64) -> bool {
        self.stays_and_answers() && self.disk_percent < percent
    }
}

#[cfg(test)]
mod tests {
    use super::warnings::{COMPARING, CUT_OFF, NOT_REPORTING, SILENCE_MAX_MS};
    use super::*;

    fn store(id: u64, missing: &[u64], repair: u64) -> Store {
        Store {
            id,
            heard: id,
            compared: true,
            node: format!("n{id}"),
            bytes: 100,
            free: 50,
            missing: missing.to_vec(),
            repair,
            ..Store::default()
        }
    }

    fn index(held: &[(u64, u64)]) -> model::Index {
        model::Index {
            held: held.iter().copied().collect(),
            ..model::Index::default()
        }
    }

    #[test]
    fn a_dead_node_is_told_from_those_that_it_did_not_reach() {
        let held = index(&[(1, 5), (2, 5), (3, 5)]);
        // Before it died, the first one could not reach the others.
        let stores = [
            store(1, &[2, 3], 0),
            store(2, &[1], 60_000),
            store(3, &[1], 61_000),
        ];
        let health = Health::at(20, &held, &stores);
        let away: Vec<bool> = health.stores.iter().map(|it| it.is_away).collect();
        assert_eq!(away, [true, false, false]);
        assert_eq!((health.copies_short, health.repair_begins_s), (5, 40));
        assert_eq!(health.look.len(), 1, "{:?}", health.look);
        assert!(health.metrics().contains("\ndefish_stores_away 1\n"));
        assert!(!health.metrics().contains("whole_seconds"), "two are left");
    }

    #[test]
    fn a_store_that_has_left_can_be_stopped_only_if_its_disk_is_not_needed() {
        type Change = fn(&mut model::Index, &mut Store);
        let cases: [(Change, usize, bool); 9] = [
            (|_, _| (), 0, true),
            // After a restore: it has not started, it still compares, it has compared.
            (|index, _| index.first = 64, 1, false),
            (
                |index, it| (index.first, it.start, it.compared) = (64, 64, false),
                1,
                false,
            ),
            (|index, it| (index.first, it.start) = (64, 64), 0, true),
            (|_, store| store.compared = false, 0, false),
            (|_, store| store.has_aside = true, 1, false),
            (|index, _| index.on_one = 1, 1, false),
            (|index, _| index.damaged = 1, 1, false),
            (
                |index, it| (index.damaged, it.has_aside) = (1, true),
                2,
                false,
            ),
        ];
        for (number, (change, reasons, can_be_stopped)) in cases.into_iter().enumerate() {
            let (mut index, mut stores) = five(&[]);
            index.held.remove(&1);
            stores[0].leaving = true;
            change(&mut index, &mut stores[0]);
            let health = Health::at(0, &index, &stores);
            let left = &health.stores[0];
            let found = health.reasons_to_keep_disk(left).len();
            assert_eq!(
                (found, health.can_be_stopped(left)),
                (reasons, can_be_stopped),
                "case {number}"
            );
        }
    }

    #[test]
    fn nobody_is_told_to_start_a_node_that_runs_with_a_new_disk() {
        let (index, mut stores) = five(&[1]);
        stores[4].node = stores[0].node.clone();
        let look = Health::at(0, &index, &stores).look.concat();
        assert!(!look.contains("start it"), "{look}");
        assert!(look.ends_with("defish leave 0000000000000001"), "{look}");
    }

    /// Five stores with 1,000 parts of 1 GiB, of which the first ones are away. Repair begins at second 600.
    fn five(away: &[u64]) -> (model::Index, Vec<Store>) {
        let mut index = index(&[1, 2, 3, 4, 5].map(|id| (id, 600)));
        index.bytes = 1000 << 30;
        let stores = (1..=5).map(|id| match away.contains(&id) {
            true => store(id, &[], 0),
            false => store(id, away, 600_000),
        });
        (index, stores.collect())
    }

    #[test]
    fn it_is_said_when_copies_are_whole_and_when_they_will_not_be() {
        let whole_in = |index: &_, stores: &[_]| Health::at(0, index, stores).whole_in_s;
        let (mut index, mut stores) = five(&[]);
        assert_eq!(whole_in(&index, &stores), Some(0));
        // Four stores copy 150 GiB each, at 40 MiB/s.
        stores = five(&[1]).1;
        assert_eq!(whole_in(&index, &stores), Some(600 + 3840));
        let metrics = Health::at(0, &index, &stores).metrics();
        assert!(metrics.contains("\ndefish_whole_seconds 4440\n"));
        stores[0].leaving = true;
        assert_eq!(whole_in(&index, &stores), Some(3840), "nobody waits for it");
        (stores[1].free, stores[2].free) = (20, 20);
        assert_eq!(whole_in(&index, &stores), None, "two have room");
        index.on_two = 1;
        assert_eq!(whole_in(&index, &five(&[]).1), Some(60 + 26));
    }

    #[test]
    fn nobody_is_calmed_when_the_only_copies_may_be_away() {
        for (away, on_one, on_two, is_in_doubt) in [
            (&[1][..], 0, 9, false),
            (&[1], 9, 0, true),
            (&[1, 2], 0, 0, false),
            (&[1, 2], 0, 9, true),
            (&[1, 2, 3], 0, 0, true),
        ] {
            let (mut index, stores) = five(away);
            (index.on_one, index.on_two) = (on_one, on_two);
            // Also when their disks were replaced, so that they are off the list.
            for stores in [&stores, &stores[away.len()..]] {
                let health = Health::at(0, &index, stores);
                assert_eq!(health.look.contains(&UNREADABLE.to_owned()), is_in_doubt);
                assert_eq!(health.whole_in_s.is_none(), is_in_doubt, "{health:?}");
            }
        }
    }

    #[test]
    fn a_person_is_called_when_a_copy_is_short_and_repairs_keep_failing() {
        let (mut index, mut stores) = five(&[]);
        stores[1].failing = true;
        for (on_two, damaged, look, whole_in_s) in [
            (0, 0, String::new(), Some(0)),
            (1, 0, format!("n2 {FAILING}"), None),
            (1, 1, DAMAGED.to_owned(), None),
        ] {
            (index.on_two, index.damaged) = (on_two, damaged);
            let health = Health::at(0, &index, &stores);
            assert_eq!(
                (health.look.concat(), health.whole_in_s),
                (look, whole_in_s)
            );
        }
    }

    #[test]
    fn an_empty_cluster_on_disks_with_old_files_is_not_well() {
        let (mut index, mut stores) = five(&[]);
        let looks = [(0, false), (0, true), (1, true)].map(|(files, has_aside)| {
            (index.files, stores[2].has_aside) = (files, has_aside);
            Health::at(0, &index, &stores).look.concat()
        });
        assert_eq!(looks, ["", ONLY_ASIDE, ""]);
    }

    #[test]
    fn it_is_said_when_files_are_refused() {
        let (index, mut stores) = five(&[1, 2]);
        for (full, is_refused) in [(2, false), (3, true)] {
            stores[full].free = 10;
            let health = Health::at(0, &index, &stores);
            assert_eq!(health.look.contains(&UNWRITABLE.to_owned()), is_refused);
            assert_eq!(
                health.metrics().contains("\ndefish_uploads_refused 1\n"),
                is_refused
            );
        }
    }

    #[test]
    fn what_a_store_has_reported_before_a_recovery_calms_nobody() {
        let (mut index, mut stores) = five(&[]);
        // Store 1 has started in the new cluster. It reaches store 5, which still runs in the old one.
        stores[0] = store(1, &[2, 3, 4], 600_000);
        (stores[0].heard, stores[0].start, index.first) = (9, 100, 100);
        let health = Health::at(0, &index, &stores);
        let away = Vec::from_iter(health.stores.iter().map(|it| it.is_away));
        assert_eq!(away, [false, true, true, true, false]);
        stores[0].missing.push(5);
        let look = Health::at(0, &index, &stores).look.concat();
        assert!(!look.contains("open port"), "{look}");
    }

    #[test]
    fn a_store_that_reaches_nobody_is_blamed_whoever_has_reported_last() {
        let mut held = index(&[(1, 5), (2, 5), (3, 4)]);
        held.on_two = 1;
        // The third store has missed the others since the date 10. `missing` is what they miss.
        let health = |heard: [u64; 3], turn, missing: [&[u64]; 2]| {
            let mut stores = [
                store(1, missing[0], 0),
                store(2, missing[1], 0),
                store(3, &[1, 2], 0),
            ];
            for (store, heard) in stores.iter_mut().zip(heard) {
                (store.heard, store.turn, store.missing_since) = (heard, turn, 10);
            }
            Health::at(0, &held, &stores)
        };
        let none: [&[u64]; 2] = [&[], &[]];
        for heard in [[20, 30, 40], [20, 40, 30], [40, 30, 20], [5, 30, 40]] {
            let one_way = health(heard, 1, none);
            assert_eq!(
                (one_way.look.concat(), one_way.whole_in_s),
                (format!("n3 {CUT_OFF}"), None)
            );
            assert_eq!(Vec::from_iter(one_way.obstacles_to_repair()), one_way.look);
            let look = health(heard, 1, [&[3], &[3]]).look;
            assert!(
                look.len() == 1 && look[0].starts_with("n3 does not answer"),
                "{look:?}"
            );
        }
        for (why, heard, turn, missing) in [
            ("the others have not reported since", [5, 6, 40], 1, none),
            ("they have only started", [20, 30, 40], 0, none),
            (
                "they have stopped reporting",
                [20, 30, 40 + SIGN_OF_LIFE_MS],
                1,
                none,
            ),
            ("they take no calls", [20, 30, 40], 1, [&[2], &[1]]),
        ] {
            assert!(health(heard, turn, missing).warns(UNWRITABLE), "{why}");
        }
    }

    #[test]
    fn two_that_only_miss_each_other_are_there() {
        let stores = [store(1, &[2], 0), store(2, &[1], 0), store(3, &[], 0)];
        let health = Health::at(20, &index(&[]), &stores);
        assert!(health.stores.iter().all(|it| !it.is_away));
    }

    #[test]
    fn a_person_is_called_when_a_store_has_long_missed_one_that_others_reach() {
        let (index, mut stores) = five(&[]);
        let looks = [600_000, 0].map(|repair| {
            stores[4] = store(5, &[2], repair);
            Health::at(0, &index, &stores).look.concat()
        });
        assert_eq!(looks[0], "");
        assert!(looks[1].starts_with("n5 cannot reach n2"), "{looks:?}");
        // It may have missed the second one for only a moment.
        let mut stores = five(&[3]).1;
        stores[4] = store(5, &[2, 3], 0);
        let look = Health::at(0, &index, &stores).look.concat();
        assert!(!look.contains("cannot reach"), "{look}");
        // The last report is of a store that reaches nobody.
        stores[4] = store(5, &[1, 2, 3, 4], 600_000);
        let look = Health::at(0, &index, &stores).look;
        assert!(
            look[0].starts_with("n5 cannot reach the others"),
            "{look:?}"
        );
        // The only report that counts is of a store that reaches some.
        stores[0] = store(1, &[4, 5], 600_000);
        stores[0].heard = stores[4].heard + 1;
        let health = Health::at(0, &index, &stores);
        assert_eq!(witnesses(&stores, 0).len(), 1);
        assert!(!health.look.concat().contains("cannot reach"), "{health:?}");
    }

    #[test]
    fn a_store_that_has_left_hides_nothing_about_the_others() {
        let (mut index, mut stores) = five(&[3]);
        index.held.remove(&3);
        (stores[2].leaving, stores[2].free) = (true, 0);
        stores[4] = store(5, &[2, 3], 0);
        let health = Health::at(0, &index, &stores);
        let shows_firewall = health.look.concat().starts_with("n5 cannot reach n2");
        let shows_disks = health.metrics().contains("\ndefish_disk_percent 50\n");
        assert_eq!((shows_firewall, shows_disks), (true, true), "{health:?}");
        assert!(health.metrics().contains("\ndefish_stores 4\n"));
    }

    #[test]
    fn the_copies_of_a_disk_that_was_emptied_are_short() {
        let stores = [store(2, &[], 0), store(3, &[], 0), store(4, &[], 0)];
        let health = Health::at(20, &index(&[(1, 7), (2, 7), (3, 7)]), &stores);
        assert_eq!((health.copies_short, health.look.len()), (7, 1));
        assert!(health.look[0].contains("no other node"), "{health:?}");
    }

    #[test]
    fn a_single_node_that_is_meant_to_be_one_is_well() {
        let mut index = index(&[(1, 7)]);
        index.on_one = 7;
        let look = Health::at(0, &index, &[store(1, &[], 0)]).look;
        assert!(look[0] == UNWRITABLE && look[1].ends_with("add a node"));
        index.alone = true;
        let health = Health::at(0, &index, &[store(1, &[], 0)]);
        assert_eq!((health.copies_short, health.look.len()), (0, 0));
    }

    #[test]
    fn a_store_that_has_long_stopped_reporting_does_not_hide_a_dead_one() {
        let mut stores = [store(1, &[], 0), store(2, &[], 0), store(3, &[2], 0)];
        let away = [60_000, 600_000].map(|later| {
            stores[2].heard = later;
            Health::at(0, &index(&[]), &stores).stores[1].is_away
        });
        assert_eq!(away, [false, true]);
    }

    #[test]
    fn a_person_is_called_when_a_part_is_left_with_one_holder() {
        let (mut index, stores) = five(&[]);
        index.on_one = 1;
        let look = Health::at(0, &index, &stores).look;
        assert!(look.concat().contains("only one holder"), "{look:?}");
    }

    #[test]
    fn no_time_is_promised_for_a_part_without_a_good_copy() {
        let (mut index, stores) = five(&[]);
        (index.on_one, index.damaged) = (1, 1);
        let health = Health::at(0, &index, &stores);
        assert_eq!((health.copies_short, health.whole_in_s), (3, None));
        assert_eq!(health.look, [DAMAGED]);
        assert!(health.metrics().contains("\ndefish_damaged_parts 1\n"));
    }

    #[test]
    fn a_damaged_copy_on_a_store_that_is_away_is_short_only_once() {
        let mut index = index(&[(1, 1)]);
        (index.on_one, index.damaged) = (1, 1);
        assert_eq!(Health::at(0, &index, &five(&[1]).1).copies_short, 3);
    }

    #[test]
    fn a_person_is_called_when_a_store_answers_and_does_not_report() {
        let (index, mut stores) = five(&[]);
        stores[1..]
            .iter_mut()
            .for_each(|it| it.heard += 2 * SILENCE_MAX_MS);
        // The clock of this machine is behind all reports.
        stores[0].heard = SILENCE_MAX_MS / 2;
        let look = Health::at(0, &index, &stores).look;
        assert!(
            look.len() == 1 && look[0].contains("has not reported"),
            "{look:?}"
        );
        let later = Health::at(4 * SILENCE_MAX_MS / 1000, &index, &stores);
        assert_eq!(later.look.len(), 5, "all are silent");
    }

    #[test]
    fn a_store_that_does_not_report_is_named_soon_if_a_repair_may_wait_for_it() {
        for (away, is_leaving, is_named) in [
            (&[][..], false, false),
            (&[5], false, true),
            (&[], true, true),
        ] {
            let (index, mut stores) = five(away);
            stores[1].leaving = is_leaving;
            let others = stores[1..].iter_mut().filter(|it| !away.contains(&it.id));
            others.for_each(|it| it.heard += REPORT_AGE_MAX_MS);
            let health = Health::at(0, &index, &stores);
            assert_eq!(health.warns(&format!("n1 {NOT_REPORTING}")), is_named);
            assert_eq!(health.whole_in_s.is_none(), !away.is_empty());
        }
    }

    #[test]
    fn a_store_that_died_before_the_date_was_set_back_is_away() {
        let (index, mut stores) = five(&[1]);
        let now_ms = 2 * SILENCE_MAX_MS;
        stores.iter_mut().for_each(|it| it.heard += now_ms);
        stores[0].heard += 24 * SILENCE_MAX_MS;
        let health = Health::at(now_ms / 1000, &index, &stores);
        assert!(health.stores[0].is_away, "{health:?}");
        assert_eq!((health.copies_short, health.look.len()), (600, 1));
    }

    #[test]
    fn a_clock_that_is_behind_does_not_put_the_repair_off() {
        let (index, mut stores) = five(&[1]);
        for store in &mut stores {
            store.heard += SILENCE_MAX_MS;
            store.repair += SILENCE_MAX_MS;
        }
        assert_eq!(Health::at(0, &index, &stores).repair_begins_s, 600);
    }

    #[test]
    fn a_report_from_before_the_log_had_dates_is_not_old() {
        let (index, mut stores) = five(&[]);
        for store in &mut stores {
            store.heard += 2 * SILENCE_MAX_MS;
        }
        stores[0].heard = 0;
        assert_eq!(Health::at(0, &index, &stores).look, [""; 0]);
    }

    #[test]
    fn a_disk_that_takes_nothing_gets_other_advice_than_one_that_lacks_room() {
        let (index, mut stores) = five(&[]);
        (stores[0].bytes, stores[0].free, stores[1].free) = (1 << 63, 0, 20);
        let look = Health::at(0, &index, &stores).look;
        assert!(look[0].contains("n1 is full, or fails"), "{look:?}");
        assert!(look[1].contains("n2 is nearly full"), "{look:?}");
    }

    #[test]
    fn a_disk_that_has_come_back_is_not_well_before_it_is_compared() {
        let (mut index, mut stores) = five(&[]);
        stores[0].compared = false;
        assert_eq!(
            Health::at(0, &index, &stores).look,
            [format!("n1 {COMPARING}")]
        );
        index.held.remove(&1);
        assert_eq!(Health::at(0, &index, &stores).look, [""; 0], "a new one");
    }
}

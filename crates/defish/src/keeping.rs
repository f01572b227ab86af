//! Does what the keeper of this store decides: it copies, checks, repairs and deletes parts. While any node serves clients, it
//! pauses after each block or group of small parts, so that disks and network have time for them.

use std::io::{self, ErrorKind::InvalidData, ErrorKind::NotFound};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use bytes::Bytes;
use defish_core::keeper::{Around, Done, Job, Keeper, Pace, Task, in_groups, pause_beside_clients};
use defish_core::model::{Order, Part, Question, Reply, Started, Store, Stores};
use futures_util::{StreamExt as _, TryFutureExt as _, future::join_all, stream};
use wire::listen::descriptors;

use crate::disk::{Disk, NotStored, Piece};
use crate::index::{IndexError, IndexResult};
use crate::label::{Label, RENAMED};
use crate::node::Node;
use crate::reading::block_at;

/// A check gives up when so many blocks could not be repaired. Each attempt may wait for all other stores.
const UNREPAIRED_BLOCKS_MAX: usize = 8;

/// After this time no further job of a task begins. If a store has died meanwhile, each job may wait for it until a deadline.
const WORK_TIME_MAX: Duration = Duration::from_secs(15);

/// How often one check, or the sync before it, tries again when no file descriptor is free, and the pause before each attempt: a minute
/// in all.
const OPEN_RETRIES_MAX: u32 = 300;
const OPEN_RETRY_PAUSE: Duration = Duration::from_millis(200);

impl Node {
    /// Runs the background repair of this node's *store* (its folder of *parts*, the pieces of files): it makes missing copies,
    /// verifies old ones, and deletes garbage. The [`Keeper`] makes the decisions without any I/O. This loop performs each task that
    /// the keeper returns, and passes the result back. `started` is the index's answer to the registration of this store, `marked` the
    /// cluster in its mark, and `pace` has the intervals.
    ///
    /// # Errors
    /// The index refuses this store's reports, or the disk fails. The process must restart then. It never returns `Ok`.
    pub async fn run_keeper(&self, started: Started, marked: &[u8], pace: Pace) -> Result<()> {
        let (begun, disk) = (Instant::now(), &self.disk);
        let mut keeper = Keeper::new(disk.id, &started, marked, pace);
        let (mut done, mut reachable) = (Done::Nothing, Vec::new());
        loop {
            done = match keeper.next(begun.elapsed(), done) {
                // Finds out which stores are reachable, how full the disk is, and which parts are new on it.
                Task::LookAround => {
                    let around = self.look_around(&mut reachable).await;
                    around.map_or(Done::Failed, Done::Around)
                }
                Task::Ask(ask) => to_keeper_result(self.index.query(ask).await),
                Task::Send(report) => {
                    if let (count, Some(id)) = (report.lacks.len(), report.lacks.first()) {
                        tracing::error!(
                            "check this disk: copies are missing or damaged: {count}, such as part {id}"
                        );
                    }
                    to_keeper_result(self.index.append(Order::Report(report)).await)
                }
                // Lists up to `most` parts on the disk, in this range of ids.
                Task::List(first, last, most) => {
                    Done::Disk(disk.run(move |it| Ok(it.list(first..=last, most))).await?)
                }
                Task::Work(jobs) => Done::Worked(self.work(jobs, &reachable).await),
                // The parts of an earlier cluster have been moved away, so write the id of the present cluster to the disk.
                Task::EnterCluster => {
                    let cluster = started.index.cluster.clone();
                    disk.run(move |it| it.enter_cluster(&cluster)).await?;
                    tracing::warn!(
                        "this disk was of another cluster, or newer than the log. Any parts that the log does not know are in \
                         files/aside: `defish rescue` writes them out, and they come back if a snapshot is restored that knows them"
                    );
                    Done::Nothing
                }
                Task::Rest(time) => {
                    tokio::time::sleep(time).await;
                    Done::Nothing
                }
                Task::StartAgain => anyhow::bail!(
                    "the log does not take reports of this start of the store any more: it begins again. That is normal once, \
                     if it was taken off the list while it was away. If that happens again and again, two nodes have copies of one \
                     folder, and cannot reach each other at port 6006"
                ),
            };
        }
    }

    /// Tells the keeper which stores the log lists, which of them answer now, how full this disk is, and which parts have arrived.
    /// `reachable` gets those that answer.
    async fn look_around(&self, reachable: &mut Vec<Store>) -> Result<Around> {
        let Stores { stores } = self.index.query(Question::Stores(())).await?;
        // A silent store would delay each page of a repair by seconds. `watch_stores` notices when it is back.
        let asked = stores.iter().filter(|it| !self.is_still_silent(it));
        let answers = asked.map(|it| async { self.is_there(it).await.then(|| it.clone()) });
        *reachable = join_all(answers).await.into_iter().flatten().collect();
        // The keeper rests while this disk hangs, or it would take back the copies that the others replace.
        anyhow::ensure!(!self.disk.probe.hangs(), "the disk hangs");
        let has_aside = self.disk.run(|it| Ok(it.has_aside())).await?;
        Ok(Around {
            index: self.index.query_stale(Question::Status(())).await?,
            reachable: reachable.iter().map(|store| store.id).collect(),
            stores,
            disk: self.disk.run(Disk::room_to_report).await?,
            do_writes_hang: self.disk.do_writes_hang(),
            arrived: self.disk.take_arrived(),
            has_new_damage: self.disk.take_new_damage(),
            has_aside,
        })
    }

    /// Does jobs in their order for up to [`WORK_TIME_MAX`], and returns for each whether it has succeeded. The `reachable` nodes
    /// are asked once whether they serve clients.
    async fn work(&self, jobs: Vec<Job>, reachable: &[Store]) -> Vec<bool> {
        let answers = reachable.iter().map(|it| self.serves_clients(&it.address));
        let is_slow = join_all(answers).await.contains(&true);
        let copies = jobs.iter().filter(|it| matches!(it, Job::Copy(..))).count();
        if copies > 0 {
            let speed = if is_slow { "slowly" } else { "at full speed" };
            tracing::info!("copying {copies} parts {speed}");
        }
        let begun = Instant::now();
        let mut results = Vec::new();
        for group in in_groups(&jobs) {
            // If the jobs of a group paused themselves, their pauses would overlap. So this loop pauses for all of them afterwards.
            let pauses_later = is_slow && group.len() > 1;
            let perform = |job| self.perform(job, reachable, is_slow && !pauses_later);
            results.extend(join_all(group.iter().cloned().map(perform)).await);
            if pauses_later {
                tokio::time::sleep(pause_beside_clients(0) * group.len() as u32).await;
            }
            if begun.elapsed() > WORK_TIME_MAX {
                break;
            }
        }
        results
    }

    /// Does one job of the background repair on the *part* (piece of a file) `id` on this node's disk. Returns whether the job has
    /// succeeded; for a check, whether the copy has the right checksums.
    async fn perform(&self, job: Job, reachable: &[Store], is_slow: bool) -> bool {
        match job {
            // `holders` are the reachable nodes to copy from.
            Job::Copy(id, part, holders) => {
                let part = Part { holders, ..part };
                let Err(why) = self.copy_part(id, &part, is_slow).await else {
                    return true;
                };
                // The third copy of an upload was still on its way, and has arrived meanwhile.
                if let Some(NotStored::Exists) = why.downcast_ref() {
                    return self.check(id, part, reachable, false).await;
                }
                tracing::warn!("part {id} was not copied, and is tried again later: {why:#}");
                false
            }
            Job::Check(id, part) => {
                self.prepare_check(id, &part, reachable).await
                    && self.check(id, part, reachable, is_slow).await
            }
            // An earlier job has moved the part to `aside`. A check would blame the disk for the missing file.
            Job::CheckArrived(id, _) if !self.disk.has(id) => false,
            // A new copy is synced when it arrives. After a restore, this job also checks old copies, which `Disk::open` has synced. If
            // a sync has failed at or before the start, an old copy needs a sync of its own.
            Job::CheckArrived(id, part) => {
                (!self.disk.has_sync_failed || self.prepare_check(id, &part, reachable).await)
                    && self.check(id, part, reachable, false).await
            }
            Job::Delete(id) => self.on_disk(Disk::delete, id).await,
            // A part from another cluster is not deleted, but moved to a folder where an operator can find it.
            Job::Aside(id, part) => match (self.disk.run(move |it| it.label(id)).await, part) {
                (Ok(label), Some(part)) if label.is_of(part.size, &part.checksums) => true,
                // It may be the last copy of a file, and the disk may answer next time.
                (Err(error), Some(_)) if !matches!(error.kind(), InvalidData | NotFound) => false,
                _ => self.on_disk(Disk::set_aside, id).await,
            },
            Job::Identify(id, part) => {
                match self.retry_open(&mut 0, move |it| it.label(id)).await {
                    Ok(label) if label.is_of(part.size, &part.checksums) => true,
                    Ok(_) => {
                        tracing::warn!(
                            "part {id} on this disk is a file of another cluster: it goes to files/aside"
                        );
                        self.on_disk(Disk::set_aside, id).await;
                        false
                    }
                    // Readers need no label. The next walk checks the bytes.
                    Err(_) => {
                        self.on_disk(Disk::note_suspect, id).await;
                        true
                    }
                }
            }
        }
    }

    /// Before a check: syncs a copy that the log does not count, and asks the system to drop the copy from its memory. Returns false
    /// if the sync has failed.
    async fn prepare_check(&self, id: u64, part: &Part, reachable: &[Store]) -> bool {
        let is_other_holder = |it: &Store| it.id != self.disk.id && part.is_on(it.id);
        // The last copy may be good only in memory, and is worth offering even then.
        if part.damaged || !reachable.iter().any(is_other_holder) {
            return true;
        }
        // A copy that the log does not count is offered after its check, so it must be durable. The sync comes first: a disk that
        // refuses it would otherwise be read in vain in every walk.
        let sync = move |it: &Disk| it.sync_copy(id);
        if !part.is_on(self.disk.id) && self.retry_open(&mut 0, sync).await.is_err() {
            return false;
        }
        self.on_disk(Disk::drop_cached, id).await;
        true
    }

    /// Changes a part on this store's disk, and returns whether that has succeeded.
    async fn on_disk(&self, change: fn(&Disk, u64) -> io::Result<()>, id: u64) -> bool {
        let changed = self.disk.run(move |disk| change(disk, id));
        changed.await.is_ok()
    }

    /// Repair: copies the *part* (piece of a file) `id` to this node's disk from the nodes that hold it. Each block comes from any
    /// holder whose bytes have the right checksum; the part has one checksum for each block.
    async fn copy_part(&self, id: u64, part: &Part, is_slow: bool) -> Result<()> {
        // The next block is read while the disk writes the last one.
        let (sender, mut receiver) = tokio::sync::mpsc::channel(1);
        let reading = async move {
            for number in 0..part.checksums.len() as u64 {
                let block = self.read_block(id, part, number).await?;
                pause_if(is_slow, block.len()).await;
                if sender.send(block).await.is_err() {
                    // `storing` has failed, and reports its own error.
                    return Ok(());
                }
            }
            // The label is the trailer that follows the bytes on disk: the name of the file, and the checksums. If the disk of the last
            // holder fails there twice, the bytes must be saved all the same. Each later check asks for the name again.
            let ask = || self.label(id, part, true);
            let label = ask().or_else(|_| ask()).await.unwrap_or_else(|why| {
                tracing::warn!("part {id} is copied without the name of its file: {why:#}");
                Label::substitute(id, part).ending()
            });
            let _ = sender.send(label).await;
            anyhow::Ok(())
        };
        // If a block cannot be read, the stream ends without the label, and `store` discards the incomplete part.
        let pieces = stream::poll_fn(move |context| receiver.poll_recv(context));
        // No deadline, or a slow disk would never finish a copy. If the disk takes nothing, the keeper's reports end, and `defish status`
        // warns of that.
        let (disk, pieces) = (&self.disk, pieces.map(anyhow::Ok));
        let storing = disk.store(id, part.size, pieces, Duration::MAX);
        let (read, stored) = tokio::join!(reading, storing);
        read.and(stored.map_err(Into::into))
    }

    /// The label of a part, from the first holder that gives the right one. A substitute counts only if it is allowed, and there is
    /// nothing else.
    async fn label(&self, id: u64, part: &Part, allows_substitute: bool) -> Result<Bytes> {
        let (known, mut substitute) = (self.index.stores().await?, None);
        let holders = self.in_reading_order(&part.holders).into_iter();
        for store in holders.filter_map(|id| known.iter().find(|it| it.id == id)) {
            let _timer = self.time_read(store.id);
            if let Ok(label) = self.peers.label(&store.address, id).await
                && label.is_of(part.size, &part.checksums)
            {
                match label.bucket == RENAMED {
                    true => substitute = allows_substitute.then(|| label.ending()),
                    false => return Ok(label.ending()),
                }
            }
        }
        substitute.context("no holder knows whose it is")
    }

    /// Reads a part of this store whole, and repairs what does not have the checksums of the log. Returns whether the copy is good
    /// afterwards.
    async fn check(&self, id: u64, mut part: Part, reachable: &[Store], is_slow: bool) -> bool {
        // Holders come first, unless they are slow or fail. The last good copy of a block may be on a store that is no holder any more.
        let mut others = Vec::from_iter(reachable.iter().map(|store| store.id));
        others.retain(|store| *store != self.disk.id);
        others.sort_unstable_by_key(|store| !part.is_on(*store));
        part.holders = others;
        let (mut unrepaired, mut retries) = (0, 0);
        for (number, sum) in (0..).zip(&part.checksums) {
            let (begin, length) = block_at(&part, number);
            pause_if(is_slow, length).await;
            let block = self.retry_open(&mut retries, move |it| it.read(id, begin, length));
            match block.await {
                Ok(block) if crc32c::crc32c(&block) == *sum => continue,
                Err(error) if error.kind() == NotFound => {
                    self.forget_removed(id).await;
                    return false;
                }
                Err(error) => tracing::error!("check this disk: cannot read part {id}: {error}"),
                Ok(_) => {}
            }
            let good = match part.holders.is_empty() {
                true => Err(anyhow::anyhow!("no other node answers")),
                false => self.read_block(id, &part, number).await,
            };
            if !self.repair(id, Piece::Block, begin, good).await {
                unrepaired += 1;
                if unrepaired == UNREPAIRED_BLOCKS_MAX {
                    break;
                }
            }
        }
        // Readers do not need the label, so the copy is good without it.
        let label = self.retry_open(&mut retries, move |it| it.label(id)).await;
        // An empty part has no blocks, so this is the first read of its file.
        if matches!(&label, Err(it) if it.kind() == NotFound) {
            self.forget_removed(id).await;
            return false;
        }
        let is_damaged = matches!(&label, Err(it) if it.kind() == InvalidData);
        // A label that cannot be read now may be the last one with the name of the file. A substitute must not replace it.
        let was_read = label.is_ok() || is_damaged;
        let is_substitute = label.as_ref().is_ok_and(|it| it.bucket == RENAMED);
        if !label.is_ok_and(|it| it.is_of(part.size, &part.checksums)) {
            let mut good = self.label(id, &part, was_read).await;
            // `defish rescue` and stores of older versions need a label to read this copy, which may be the last.
            if good.is_err() && is_damaged && unrepaired == 0 {
                good = Ok(Label::substitute(id, &part).ending());
            }
            self.repair(id, Piece::Label, part.size, good).await;
        } else if is_substitute && let Ok(named) = self.label(id, &part, false).await {
            // The store that has the name did not answer when the substitute was made.
            let write = move |it: &Disk| it.overwrite(id, Piece::Label, part.size, &named);
            if let Err(error) = self.disk.run(write).await {
                tracing::error!("check this disk: cannot write the name of part {id}: {error}");
            }
        }
        if unrepaired > 0 {
            // Its date may be recent, if a person has put it here.
            self.on_disk(Disk::note_suspect, id).await;
        }
        unrepaired == 0 && self.on_disk(Disk::note_good, id).await
    }

    /// Somebody has removed the file of this part. Takes the part off the list of this store, so that the store copies it anew.
    async fn forget_removed(&self, id: u64) {
        tracing::error!("check this disk: the file of part {id} is gone");
        self.on_disk(Disk::delete, id).await;
    }

    /// Runs `action`, which opens a copy to read or sync it. If no file descriptor is free, the copy may still be good, so this function
    /// tries again, and counts that in `retries`.
    async fn retry_open<T: Send + 'static>(
        &self,
        retries: &mut u32,
        action: impl Fn(&Disk) -> io::Result<T> + Copy + Send + 'static,
    ) -> io::Result<T> {
        loop {
            let result = self.disk.run(action).await;
            if !result.as_ref().is_err_and(descriptors::are_short) || *retries == OPEN_RETRIES_MAX {
                return result;
            }
            *retries += 1;
            tokio::time::sleep(OPEN_RETRY_PAUSE).await;
        }
    }

    /// Writes `good` bytes, if another store has given them, over damaged ones. Returns whether that has succeeded.
    async fn repair(&self, id: u64, piece: Piece, at: u64, good: Result<Bytes>) -> bool {
        let write = |good: Bytes| self.disk.run(move |it| it.overwrite(id, piece, at, &good));
        let written = async { anyhow::Ok(write(good?).await?) }.await;
        let result = match &written {
            Ok(()) => "is repaired".to_owned(),
            Err(why) => format!("cannot be repaired now, and the copy is kept: {why:#}"),
        };
        tracing::error!("check this disk: damage to part {id}, from byte {at} on, {result}");
        written.is_ok()
    }
}

/// Leaves time to clients, for a block of so many bytes.
async fn pause_if(is_slow: bool, bytes: usize) {
    if is_slow {
        tokio::time::sleep(pause_beside_clients(bytes as u64)).await;
    }
}

/// For the keeper a refusal is an answer, too.
fn to_keeper_result(result: IndexResult) -> Done {
    match result {
        Ok(reply) => Done::Answer(reply),
        Err(IndexError::Refused(refusal)) => Done::Answer(Reply::Refused(refusal)),
        Err(error) => {
            tracing::warn!("repairs wait for the log: {error}");
            Done::Failed
        }
    }
}

//! `defish leave`: takes a node out of the file store.

use std::collections::BTreeSet;
use std::io::{Write as _, stdout};
use std::time::Duration;

use anyhow::{Result, anyhow, bail, ensure};
use defish_core::limits::{COPIES, FULL_FOR_REPAIR};
use defish_core::model::{Going, Index, NO_SUCH_STORE, Order, Question, StoreGoes};

use super::{status::copies, transfer::show_progress};
use crate::health::{Health, NONE_STARTED, StoreHealth};
use crate::index::{IndexClient, IndexError};

/// How often the log is asked how much is left.
const PAUSE: Duration = Duration::from_secs(1);

/// Advice for a node that is not listed. `raft-client status` tells operators to go on only if this command succeeds, and it cannot.
const UNLISTED: &str = ". A store also comes off the list when another one gets its address. If the name is right, keep the disk of that \
    node until `defish status` says OK and no copies are short. Then you can run `raft-client leave`";

/// `defish leave`: drains a node. It marks the node's *store* (its folder of file copies) as leaving in the index, and waits until
/// other stores have taken over all its copies. If the node is unreachable (`is_away`), the store is then removed from the index;
/// otherwise the operator is told to stop the node, and the command fails if the disk may still be needed. With `undo`, it only
/// clears the mark.
pub async fn run(index: &IndexClient, node: &str, undo: bool) -> Result<()> {
    let before = Health::query(index).await?;
    let found = find_store(&before.stores, node)?;
    // `node` may be the id of the store, which `raft-client` does not know.
    let (store, name, held_copies) = (found.store, &found.node, found.copies);
    // Builds the Raft command that sets the status of the store.
    let set_status = |going: Going| {
        let going = going.into();
        Order::StoreGoes(StoreGoes { store, going })
    };
    if undo {
        index.append(set_status(Going::Stays)).await?;
        return Ok(writeln!(stdout(), "{node} stays")?);
    }
    ensure!(
        !before.warns(NONE_STARTED),
        "{NONE_STARTED}. Nothing was changed"
    );
    let can_take_over = |it: &&StoreHealth| it.store != store && it.stays_and_answers();
    let may_leave = |all: &[StoreHealth]| {
        let is_empty = all.iter().all(|it| it.store != store || it.copies == 0);
        found.is_leaving || is_empty || all.iter().filter(can_take_over).count() >= COPIES
    };
    ensure!(
        may_leave(&before.stores),
        "{node} holds {}, and each file needs {COPIES} other stores: add a node first, or start those that are away. Nothing was \
         changed. Without {node}, each of its files has a copy less",
        copies(held_copies)
    );
    index.append(set_status(Going::Leaves)).await?;
    let still_leaving = |error| still_leaving(node, error);
    // Several commands may have passed the check at the same time, each for another node.
    if !may_leave(&Health::query(index).await.map_err(still_leaving)?.stores) {
        let undone = index.append(set_status(Going::Stays)).await;
        ensure!(
            undone.is_ok(),
            "{node} may be leaving, although too few other nodes stay: run `defish leave {node} --undo`"
        );
        bail!(
            "{node} stays, because each of its files needs {COPIES} other stores. Another node may have begun to leave at the same \
             time: add a node first, or let only one leave"
        );
    }
    let (is_away, doubts) = wait_until_drained(index, node, found).await?;
    // Clears the progress line.
    show_progress("");
    // An unreachable store is taken as gone for ever. One that still runs stays listed, because the entry holds the mark that
    // keeps new copies away from it.
    if is_away {
        match index.append(set_status(Going::Forgotten)).await {
            // It is off the list already, for example by a second `defish leave`.
            Err(IndexError::Refused(refusal)) if refusal.sentence == NO_SUCH_STORE => {}
            forgotten => drop(forgotten.map_err(still_leaving)?),
        }
        for doubt in doubts {
            output::complain(format_args!(
                "if you have the disk of {node}, keep it: {doubt}"
            ));
        }
        return Ok(writeln!(
            stdout(),
            "{node} is off the list of stores. If it runs in this cluster again, it takes files again. If `raft-client status` still \
             lists a machine that is gone, run `raft-client leave` for it: with its vote, the cluster survives one failure less"
        )?);
    }
    if let Some(doubt) = doubts.first() {
        bail!(
            "{node} takes no more files, but keep its disk, and let it run. Solve this problem, and run this command again: {doubt}"
        );
    }
    writeln!(
        stdout(),
        "{node} holds nothing any more: run `raft-client leave {name}`, and then stop it. Run `defish leave {node}` again \
         when `defish status` tells you to"
    )?;
    Ok(())
}

/// Waits until the log counts no copy on the store `found`, which the operator has called `node`. Returns whether the store is away,
/// and why its disk may still be needed.
async fn wait_until_drained(
    index: &IndexClient,
    node: &str,
    found: &StoreHealth,
) -> Result<(bool, Vec<&'static str>)> {
    let (store, name) = (found.store, &found.node);
    let still_leaving = |error| still_leaving(node, error);
    let mut told = BTreeSet::new();
    let mut tell_once = |warning: String| {
        if told.insert(warning.clone()) {
            show_progress("");
            output::complain(warning);
        }
    };
    // The store may come off the list during the wait.
    let mut last_seen = found.clone();
    loop {
        let health = Health::query(index).await.map_err(still_leaving)?;
        let listed = health.stores.iter().find(|it| it.store == store);
        last_seen = listed.cloned().unwrap_or(last_seen);
        match listed {
            Some(it) if !it.is_leaving => bail!("{node} stays: its leave was undone"),
            Some(it) if it.copies > 0 => {
                obstacles(&health).for_each(&mut tell_once);
                show_progress(&format!("{node} still holds {}", copies(it.copies)))
            }
            Some(it)
                if !it.is_away
                    && let Some(late) = health.awaited_by_leave(store) =>
            {
                tell_once(format!(
                    "waiting until {} has compared its disk with the log",
                    late.node
                ));
            }
            Some(drained) => return Ok((drained.is_away, health.reasons_to_keep_disk(&last_seen))),
            // Another store has started on its node, or at its address. That says nothing about its copies.
            None => {
                let is_its_new_store = |it: &StoreHealth| it.node == *name && !it.is_leaving;
                if health.stores.iter().any(is_its_new_store) {
                    tell_once(format!(
                        "{name} has a new store, which takes files. If that is to leave, too, run `defish leave {name}` again"
                    ));
                }
                let counts = index.query::<Index>(Question::Status(())).await;
                if !counts.map_err(still_leaving)?.held.contains_key(&store) {
                    return Ok((true, health.reasons_to_keep_disk(&last_seen)));
                }
                tell_once(format!(
                    "another store has taken the place of {node}, whose copies are not all made anew yet: keep its disk"
                ));
                obstacles(&health).for_each(&mut tell_once);
            }
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// An error after the leave has begun. It must not say that nothing was changed.
fn still_leaving(node: &str, error: IndexError) -> anyhow::Error {
    match error {
        IndexError::NoAnswer(_) => anyhow!(
            "the log does not answer, and {node} is still leaving. When `raft-client status` shows a leader, run \
             `defish leave {node}` again"
        ),
        other => other.into(),
    }
}

/// Why other stores may be unable to take over the copies of one that leaves, or may do it late.
fn obstacles(health: &Health) -> impl Iterator<Item = String> {
    let has_room = |it: &&StoreHealth| it.has_room(FULL_FOR_REPAIR);
    let no_room = (health.stores.iter().filter(has_room).count() < COPIES).then(|| {
        format!(
            "fewer than {COPIES} other nodes answer and have room. `defish status` says what to do"
        )
    });
    let lasting = health.obstacles_to_repair().chain(no_room);
    let lasting = lasting.map(|it| format!("this may wait for ever: {it}"));
    let awaited = health
        .stores
        .iter()
        .filter(|it| it.is_away && !it.is_leaving);
    lasting.chain(awaited.map(|StoreHealth { node, .. }| {
        format!(
            "{node} does not answer. The copies that should go there wait until it is back, or until its repair begins. If it is gone \
             for good, run `defish leave` for it now. You can end this command with Ctrl-C: the leave goes on"
        )
    }))
}

/// The one store that is called so: by the name of its node, or by its id, which is decimal in `defish status --json`.
fn find_store<'a>(stores: &'a [StoreHealth], name: &str) -> Result<&'a StoreHealth> {
    let has_id = |id: u64| format!("{id:016x}") == name || name.parse() == Ok(id);
    let is_meant = |it: &&StoreHealth| it.node == name || has_id(it.store);
    let count = match Vec::from_iter(stores.iter().filter(is_meant))[..] {
        [only] => return Ok(only),
        ref meant => meant.len(),
    };
    let describe = |it: &StoreHealth| format!("{} ({:016x})", it.node, it.store);
    let known = Vec::from_iter(stores.iter().map(describe)).join(", ");
    let (problem, advice) = match count {
        0 => ("is not on the list of stores", UNLISTED),
        _ => ("names several stores, so use an id", ""),
    };
    bail!("{name:?} {problem}. Nothing was changed. The stores are: {known}{advice}")
}

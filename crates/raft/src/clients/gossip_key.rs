//! Replaces the key with which the nodes seal their gossip (rule: another gossip key).
//!
//! | step | who takes it | the nodes seal with | and read |
//! |---|---|---|---|
//! | The agreement names one more key | a person, with `raft-client secure new-gossip-key` | the old one | both |
//! | The new key moves to the front | the leader, some time after all in contact know of it | the new one | both |
//! | The old key goes | the leader, some time after all in contact know of that | the new one | only that |
//!
//! Each node gets the keys by itself ([`certificates::keep`](crate::cluster::certificates::keep)).

use std::sync::Arc;

use tokio::time::{Instant, timeout};
use wire::raft::{self as pb, ErrorKind};
use wire::tls::gossip::{is_newer, new_number, numbers};

use crate::clients::securing::absent_nodes;
use crate::limits::{CERTIFY_DEADLINE, GOSSIP_KEY_PATIENCE, GOSSIP_KEY_PAUSE, MAX_GOSSIP_KEYS};
use crate::node::agreement;
use crate::shared::{CallError, DaemonState};

/// Background task that, on the leader, completes a rotation of the key that encrypts gossip.
///
/// The version numbers of the valid keys are listed in the agreement (cluster-wide settings, replicated through the Raft log). Nodes
/// encrypt with the first key, and decrypt with all. A rotation begins with a second key in the list, and has two more [`step`]s: the
/// new key moves to the front, then the old keys are removed. Before each step the list must stay unchanged for a pause, so that nodes
/// can fetch the keys.
pub async fn run(shared: Arc<DaemonState>) {
    let mut agreement = shared.agreement.subscribe();
    let mut last_change = Instant::now();
    loop {
        let keys = agreement.borrow_and_update().gossip_keys.clone();
        let changed = agreement.wait_for(|it| it.gossip_keys != keys);
        match timeout(GOSSIP_KEY_PAUSE, changed).await {
            // The list has changed, so the pause begins again.
            Ok(Ok(_)) => {
                last_change = Instant::now();
                continue;
            }
            // The daemon stops.
            Ok(Err(_)) => return,
            // The list has not changed for the whole pause. With fewer than two keys, no rotation is in progress.
            Err(_) if keys.len() < 2 || !shared.leads() => continue,
            Err(_) => {}
        }
        // A running node that has not stored the list (`uninformed`) could not decrypt gossip after the step. Wait for such nodes, but
        // no longer than `GOSSIP_KEY_PATIENCE`.
        let Some(inspection) = shared.inspect_core().await else {
            continue;
        };
        let all_know = absent_nodes(&shared, &inspection).is_superset(&shared.core().uninformed);
        if !all_know && last_change.elapsed() < GOSSIP_KEY_PATIENCE {
            continue;
        }
        let deadline = Instant::now() + CERTIFY_DEADLINE;
        let stepped = agreement::change(&shared, deadline, |agreement| {
            // If the list has changed meanwhile, the pause must begin again.
            if agreement.gossip_keys == keys {
                step(&mut agreement.gossip_keys);
            }
            Ok(())
        });
        if let Err((_, sentence)) = stepped.await {
            tracing::debug!("the gossip key is replaced later: {sentence}");
        }
    }
}

/// On the leader: begins a rotation of the key that encrypts gossip, at an operator's request. Adds the version number of a new key to
/// the list in the agreement (cluster-wide settings, replicated through the Raft log), and answers when that is committed. The
/// background task [`run`] later retires the old keys.
pub async fn answer(shared: &DaemonState, deadline: Instant) -> Result<pb::SecureReply, CallError> {
    let refuse = |sentence: &str| Err((ErrorKind::Unsupported, sentence.to_owned()));
    let own_keys = shared.secrets().map(|it| numbers(it.gossip_keys()));
    let own_keys = own_keys.unwrap_or_default();
    agreement::change(shared, deadline, |agreement| {
        // `authority_key` is set only while the cluster is switching from plain text to TLS.
        if !agreement.authority_key.is_empty() {
            return refuse(
                "the cluster only becomes secure. First end plain text (raft-client secure close). Nothing was changed",
            );
        }
        // No key is made here: each key is derived from the CA's secret key and its number. `new_number` is the time in seconds.
        // After a restore from a snapshot, the list may be older than this node's `own_keys`. Then `add` continues from `own_keys`.
        add(&mut agreement.gossip_keys, &own_keys, new_number());
        if agreement.gossip_keys.len() > MAX_GOSSIP_KEYS {
            return refuse(
                "the key was replaced several times, and the nodes still take these keys. Ask again in a minute. Nothing was changed",
            );
        }
        Ok(pb::SecureReply {})
    })
    .await
}

/// Names another key, whose number is higher than all before. After a recovery, or in a restored cluster, the agreement may be older than
/// the keys that this node has. Then those go on: the old ones must never count again.
fn add(keys: &mut Vec<u32>, known: &[u32], now: u32) {
    if !is_newer(keys, known) {
        *keys = known.to_vec();
    }
    let highest = keys.iter().max().copied().unwrap_or_default();
    keys.push(highest.saturating_add(1).max(now));
}

/// The newest key moves to the front. If it is there, all others go.
fn step(keys: &mut Vec<u32>) {
    let newest = keys.iter().enumerate().max_by_key(|(_, key)| **key);
    match newest.map_or(0, |(at, _)| at) {
        0 => keys.truncate(1),
        at => keys.swap(0, at),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_step_is_newer_than_the_one_before() {
        // Another person orders a key in the middle of it. At the end, the cluster was restored from an old snapshot.
        let orders: [Option<(&[u32], u32)>; 6] = [
            Some((&[1], 5)),
            None,
            Some((&[1, 5], 5)),
            None,
            None,
            Some((&[90], 7)),
        ];
        let mut keys = Vec::new();
        let mut steps = vec![vec![1]];
        for order in orders {
            match order {
                Some((known, now)) => add(&mut keys, known, now),
                None => step(&mut keys),
            }
            steps.push(keys.clone());
        }
        let expected: [&[u32]; 7] = [
            &[1],
            &[1, 5],
            &[5, 1],
            &[5, 1, 6],
            &[6, 1, 5],
            &[6],
            &[90, 91],
        ];
        assert_eq!(steps, expected);
        for (at, earlier) in steps.iter().enumerate() {
            for (later, list) in steps.iter().enumerate() {
                assert_eq!(is_newer(list, earlier), later > at, "{earlier:?} {list:?}");
            }
        }
    }
}

//! The courses notice what a cluster does wrong, and nothing else.
#![allow(clippy::unwrap_used)]

use super::*;
use crate::settings::{Plan, Settings};
use crate::world::Network;

/// Each message needs this time.
const DELAY: Micros = 30_000;

/// The next entry leaves before the last one is committed, so a follower hears of both later. That is no fault. If no entry
/// follows, and a follower is told nothing, that is one.
#[test]
fn the_word_of_a_commit_is_late_only_behind_another_entry() {
    let settings = Settings {
        nodes: Some(3),
        ..Settings::default()
    };
    // With slow disks the course waits for so long that nothing is late.
    let has_fast_disks = |seed: &u64| Plan::draw(*seed, &settings).tuning.sync.1 < DELAY / 4;
    let seed = (1..).find(has_fast_disks).unwrap();
    let mut run = Run::new(seed, &settings);
    let network = Network {
        delay: (DELAY, DELAY),
        loss: 0,
        duplication: 0,
        straggling: 0,
        is_raw: false,
    };
    run.plan.network = network.clone();
    *run.world.network() = network;
    run.form().unwrap();
    run.run_for(GRACE_TIME).unwrap();
    run.converge_after("the beginning").unwrap();
    let (leader, _) = run.require_leader().unwrap();

    // This request arrives while the entry of the course is on its way to the followers.
    let (client, message) = (run.clients[0], run.request_to_append());
    run.world
        .with(client, |party| party.host().call(leader, message));
    run.commit_of_last_entry().unwrap();

    run.converge_after("the first case").unwrap();
    let deaf = run.other_voters(leader)[0];
    run.world.cut(leader, deaf);
    run.commit_of_last_entry().expect_err("nobody noticed");
}

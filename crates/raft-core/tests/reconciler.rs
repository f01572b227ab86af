//! The reconciler is a pure function, so its promises are checked on whatever it may be shown: the
//! number of voters is odd, never below MinVoters once that is reached, no removed id comes back, and
//! a majority of the old and of the new voters is healthy (rules: membership).
#![allow(clippy::unwrap_used)]

#[cfg(feature = "mutants")]
mod a_mutant;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use proptest::prelude::*;
use raft_core::reconciler::{
    LEARNER_PLACES, MAX_LEARNERS, MAX_STOP_GRACE, NodeView, Plan, View, patience_of_stops,
    reconcile,
};
use raft_core::{Configuration, NO_ZONE, NodeId, Options, Zone};

const LEADER: u64 = 1;

/// The default of `automatic_changes_per_hour`.
const BUDGET: usize = 60;

/// All that a decision rests on, owned.
#[derive(Clone, Debug)]
struct Scene {
    leader: u64,
    configuration: Configuration,
    nodes: BTreeMap<NodeId, NodeView>,
    joinable: BTreeSet<NodeId>,
    leaving: BTreeSet<NodeId>,
    stopping: BTreeSet<NodeId>,
    options: Options,
    automatic_changes: usize,
}

impl Scene {
    fn plan(&self) -> Option<Plan> {
        reconcile(&self.view())
    }

    fn view(&self) -> View<'_> {
        View {
            leader: node(self.leader),
            configuration: &self.configuration,
            nodes: &self.nodes,
            joinable: &self.joinable,
            leaving: &self.leaving,
            stopping: &self.stopping,
            contact: Duration::MAX,
            options: &self.options,
            automatic_changes: self.automatic_changes,
        }
    }

    /// As the leader would carry it out, and bring it to its end.
    fn carry_out(&mut self, plan: &Plan) {
        let before = &self.configuration;
        self.configuration = Configuration {
            voters: plan.voters.clone(),
            learners: plan.learners.clone(),
            removed: before.removed.union(&plan.removed).copied().collect(),
            grown: true,
            ..Configuration::default()
        };
        let members = self.configuration.members();
        self.nodes.retain(|node, _| members.contains(node));
        for member in members {
            self.nodes.entry(member).or_insert(WELL);
        }
        self.nodes.remove(&node(self.leader));
        self.leaving.clear();
        self.stopping.clear();
    }

    fn answers(&self, node: NodeId) -> bool {
        node == self::node(self.leader)
            || self
                .nodes
                .get(&node)
                .is_some_and(|n| n.answered && n.silent_for < self.options.elect_timeout_max)
    }
}

fn node(number: u64) -> NodeId {
    NodeId(u128::from(number))
}

fn set(numbers: impl IntoIterator<Item = u64>) -> BTreeSet<NodeId> {
    numbers.into_iter().map(node).collect()
}

const WELL: NodeView = NodeView {
    silent_for: Duration::ZERO,
    full_for: Duration::ZERO,
    answered: true,
    caught_up_for: Some(Duration::from_secs(5)),
    healthy: true,
    zone: NO_ZONE,
    steady_for: Duration::from_secs(10),
};

fn silent(seconds: u64) -> NodeView {
    NodeView {
        silent_for: Duration::from_secs(seconds),
        ..WELL
    }
}

/// A healthy cluster of these voters and learners, led by node 1.
fn scene(voters: impl IntoIterator<Item = u64>, learners: impl IntoIterator<Item = u64>) -> Scene {
    let configuration = Configuration {
        voters: set(voters),
        learners: set(learners),
        ..Configuration::default()
    };
    let others = configuration
        .members()
        .into_iter()
        .filter(|n| *n != node(LEADER));
    Scene {
        leader: LEADER,
        nodes: others.map(|n| (n, WELL)).collect(),
        configuration,
        joinable: BTreeSet::new(),
        leaving: BTreeSet::new(),
        stopping: BTreeSet::new(),
        options: Options::default(),
        automatic_changes: 0,
    }
}

/// Rule: odd number of voters. Nodes 1, 2, 3, 4, 5 and more give voters 1, 1, 3, 3, 5 and 5.
#[test]
fn the_table_of_growth() {
    for (nodes, voters) in [
        (1, 1),
        (2, 1),
        (3, 3),
        (4, 3),
        (5, 5),
        (6, 5),
        (50, 5),
        (133, 5),
    ] {
        let mut scene = scene([1], []);
        scene.joinable = set(1..=nodes);
        for _ in 0..100 {
            let Some(plan) = scene.plan() else { break };
            let few = scene.configuration.voters.len() < scene.options.min_voters;
            let grows = plan.voters != scene.configuration.voters;
            assert_eq!(plan.automatic, !(few && grows));
            scene.carry_out(&plan);
        }
        assert_eq!(
            scene.plan(),
            None,
            "{nodes} nodes: it does not come to rest"
        );
        assert_eq!(scene.configuration.voters.len(), voters, "{nodes} nodes");
        assert_eq!(scene.configuration.members().len() as u64, nodes);
    }
}

/// Rule: odd number of voters. A learner votes once it has kept up for the stabilization time, is in contact
/// and well.
#[test]
fn only_fit_learners_are_promoted() {
    let time = |ms| Some(Duration::from_millis(ms));
    let cases = [
        (WELL, true),
        (
            NodeView {
                caught_up_for: None,
                ..WELL
            },
            false,
        ),
        (
            NodeView {
                caught_up_for: time(499),
                ..WELL
            },
            false,
        ),
        (
            NodeView {
                caught_up_for: time(500),
                ..WELL
            },
            true,
        ),
        (
            NodeView {
                silent_for: Duration::from_millis(1_500),
                ..WELL
            },
            false,
        ),
        (
            NodeView {
                healthy: false,
                ..WELL
            },
            false,
        ),
    ];
    for (view, promoted) in cases {
        let mut scene = scene([1], [2, 3]);
        scene.nodes.insert(node(3), view);
        let voters = scene.plan().map_or(1, |plan| plan.voters.len());
        assert_eq!(voters == 3, promoted, "{view:?}");
    }
}

/// Rule: dead voter. A dead voter gives way to a spare and becomes a learner; at 9.9 s it is not dead.
#[test]
fn a_dead_voter_is_replaced_by_a_spare() {
    let mut scene = scene([1, 2, 3], [4]);
    scene.nodes.insert(node(3), silent(10));
    let plan = scene.plan().unwrap();
    assert_eq!((plan.voters, plan.learners), (set([1, 2, 4]), set([3])));
    assert!(plan.removed.is_empty() && plan.automatic);
    let almost = NodeView {
        silent_for: Duration::from_millis(9_999),
        ..WELL
    };
    scene.nodes.insert(node(3), almost);
    assert_eq!(scene.plan(), None);
    scene.nodes.insert(node(3), silent(10));
    scene.nodes.insert(node(4), silent(10));
    assert_eq!(scene.plan(), None, "the spare is dead as well");
}

/// Rule: dead voter.
#[test]
fn a_full_voter_counts_as_dead_but_is_never_removed() {
    let with_full_node = |mut scene: Scene| {
        let full_for = scene.options.remove_server_timeout;
        scene.nodes.insert(node(3), NodeView { full_for, ..WELL });
        scene
    };
    assert_eq!(with_full_node(scene(1..=5, [])).plan(), None);
    let mut spare = with_full_node(scene(1..=3, [4]));
    assert_eq!(spare.plan().unwrap().voters, set([1, 2, 4]));
    spare.nodes.insert(node(2), silent(10));
    assert_eq!(spare.plan(), None, "no change could be committed");
    let mut stop = with_full_node(scene(1..=3, []));
    stop.stopping = set([2]);
    let plan = stop.plan().unwrap();
    assert_eq!(plan.voters, set([1]));
    stop.carry_out(&plan);
    assert_eq!(stop.plan().unwrap().voters, set(1..=3), "2 is back");
    let mut last = with_full_node(scene(1..=3, []));
    (last.stopping, last.joinable) = (set([1, 2]), set([3]));
    let patience = patience_of_stops(&last.view(), &last.stopping);
    assert!(patience < MAX_STOP_GRACE, "3 will not take over");
}

/// Rule: dead voter. Nothing is proposed while the healthy voters are no majority of the old or of the new.
#[test]
fn a_change_needs_a_healthy_majority_of_both() {
    let mut old = scene([1, 2, 3, 4, 5], [6, 7, 8]);
    for dead in [3, 4, 5] {
        old.nodes.insert(node(dead), silent(60));
    }
    assert_eq!(old.plan(), None, "two of five: the old majority is gone");
    // A leave that would leave a majority of dead voters behind.
    let mut new = scene([1, 2, 3, 4, 5], []);
    new.nodes.insert(node(4), silent(5));
    new.nodes.insert(node(5), silent(5));
    new.leaving = set([1, 2]);
    assert_eq!(
        new.plan(),
        None,
        "3, 4 and 5 would be left, of which one answers"
    );
    // It waits, and who would make it safe may join meanwhile.
    new.joinable = set([9]);
    let plan = new.plan().unwrap();
    assert!(plan.automatic && plan.removed.is_empty());
    assert_eq!((plan.voters, plan.learners), (set(1..=5), set([9])));
}

/// Rule: dead voter. A new leader has not heard yet who is dead: only who has answered it is healthy.
#[test]
fn who_was_never_heard_is_not_healthy() {
    let mut scene = scene([1, 2, 3, 4, 5], []);
    let unheard = NodeView {
        answered: false,
        ..WELL
    };
    scene.nodes.insert(node(4), unheard);
    scene.nodes.insert(node(5), unheard);
    scene.leaving = set([2, 3]);
    assert_eq!(scene.plan(), None, "4 and 5 may both be dead");
    scene.nodes.insert(node(4), WELL);
    assert_eq!(scene.plan().unwrap().voters, set([1, 4, 5]));
}

/// Rule: dead voter. The hour's budget stops automation; leaves go on.
#[test]
fn the_budget_binds_automation_only() {
    let mut scene = scene([1, 2, 3], [4]);
    scene.automatic_changes = BUDGET;
    scene.nodes.insert(node(3), silent(60));
    scene.joinable = set([9]);
    assert_eq!(scene.plan(), None);
    scene.leaving = set([4]);
    let plan = scene.plan().unwrap();
    assert!(!plan.automatic && plan.removed == set([4]));
}

/// Rule: dead voter. What stops took away comes back whatever the budget: they are not limited either. Up to
/// MinVoters only.
#[test]
fn the_budget_leaves_no_voter_alone() {
    for (voters, learners, after) in [(1, 2..=3, 3), (3, 4..=5, 3)] {
        let mut scene = scene(1..=voters, learners);
        scene.automatic_changes = BUDGET;
        let grown = scene
            .plan()
            .map_or(voters as usize, |plan| plan.voters.len());
        assert_eq!(grown, after);
    }
}

/// Rule: dead voter. Without a spare a dead voter stays for 72 hours, and then goes in a pair, never below
/// MinVoters.
#[test]
fn removal_takes_days_and_pairs() {
    let days = 72 * 3600;
    for (voters, silence, expected) in [
        (3, days, 3),
        (5, days - 1, 5),
        (5, days, 3),
        (7, days, 5),
        (1, days, 1),
    ] {
        let mut scene = scene(1..=voters, []);
        scene.options.voters = 7;
        if voters > 1 {
            scene.nodes.insert(node(2), silent(silence));
        }
        let after = scene.plan().map_or(voters as usize, |plan| {
            assert!(plan.removed == set([2]) && plan.voters.contains(&node(LEADER)));
            plan.voters.len()
        });
        assert_eq!(
            after, expected,
            "{voters} voters, one silent for {silence} s"
        );
    }
}

/// Rule: graceful leave. Leaves never go below MinVoters; who has to stay is said; the leader is the last to be
/// kept.
#[test]
fn leaves_stop_at_min_voters() {
    let cases: &[(u64, &[u64], usize, usize)] = &[
        (5, &[5], 3, 0),
        (5, &[4, 5], 3, 0),
        (5, &[3, 4, 5], 3, 1),
        (5, &[1, 2, 3, 4, 5], 3, 3),
        (3, &[3], 3, 1),
        (3, &[1, 2, 3], 3, 3),
        (1, &[1], 1, 1),
    ];
    for (voters, leavers, left, kept) in cases {
        let mut scene = scene(1..=*voters, []);
        scene.leaving = set(leavers.iter().copied());
        let plan = scene.plan().unwrap();
        assert_eq!(
            (plan.voters.len(), plan.kept.len()),
            (*left, *kept),
            "{voters}: {leavers:?}"
        );
    }
    let mut everyone = scene(1..=5, []);
    everyone.leaving = set(1..=5);
    let plan = everyone.plan().unwrap();
    assert!(
        plan.removed.contains(&node(LEADER)),
        "others are kept before the leader"
    );
}

/// Rule: graceful leave. Spares take the place of leavers.
#[test]
fn spares_replace_leavers() {
    let mut scene = scene([1, 2, 3], [4, 5]);
    scene.leaving = set([2, 3]);
    let plan = scene.plan().unwrap();
    assert_eq!((plan.voters, plan.removed), (set([1, 4, 5]), set([2, 3])));
}

/// Rule: removed for good. Removed ids never join, whatever the member map says; nor does one that is leaving.
#[test]
fn removed_ids_never_join() {
    let mut scene = scene([1, 2, 3], []);
    scene.configuration.removed = set([4]);
    scene.joinable = set([4]);
    assert_eq!(scene.plan(), None);
    scene.joinable = set([4, 5]);
    assert_eq!(scene.plan().unwrap().learners, set([5]));
}

/// Rule: stops that shrink the voters. How many vote when so many of the voters stop, or are dead, and so many
/// learners have kept up. All are still there.
#[test]
fn the_table_of_stops() {
    // Voters, dead, stopping, learners, and the voters behind it; the leader stays.
    let cases: &[(u64, u64, u64, u64, usize)] = &[
        (5, 0, 1, 0, 5),
        (5, 0, 2, 0, 3),
        (5, 0, 3, 0, 1),
        (5, 0, 4, 0, 1),
        (3, 0, 1, 0, 3),
        (3, 0, 2, 0, 1),
        (5, 1, 1, 0, 3),
        (5, 2, 1, 0, 1),
        (7, 0, 1, 0, 7),
        (7, 0, 2, 0, 5),
        (7, 0, 3, 0, 3),
        (3, 0, 1, 1, 3),
        (3, 0, 2, 1, 1),
        (3, 0, 2, 2, 3),
        (1, 0, 0, 3, 1),
    ];
    for (voters, dead, stopping, learners, left) in cases {
        let mut scene = scene(1..=*voters, voters + 1..=voters + learners);
        scene.options.voters = *voters as usize;
        let ends = 2 + dead + stopping;
        scene.stopping = set(2 + dead..ends);
        for node in 2..2 + dead {
            scene.nodes.insert(self::node(node), silent(5));
        }
        let case = (voters, dead, stopping, learners);
        let members = scene.configuration.members();
        let gone = set(2..ends);
        match scene.plan() {
            None => assert_eq!(*left, *voters as usize, "{case:?}"),
            Some(plan) => {
                assert_eq!(plan.voters.len(), *left, "{case:?}");
                assert!(plan.voters.is_disjoint(&gone), "{case:?}: {plan:?}");
                let all: BTreeSet<_> = plan.voters.union(&plan.learners).copied().collect();
                assert_eq!((all, plan.removed.len()), (members, 0), "{case:?}");
            }
        }
    }
}

/// Rule: a stop removes nobody. One of three is dead, another one restarts, and the third goes on alone
/// meanwhile. As soon as two are there again, each write is on two disks again: the dead one makes up the pair.
#[test]
fn two_that_are_left_hold_two_copies() {
    let mut scene = scene([1, 2, 3], []);
    scene.nodes.insert(node(3), silent(3_600));
    scene.stopping = set([2]);
    let alone = scene.plan().unwrap();
    assert_eq!(alone.voters, set([1]));
    scene.carry_out(&alone);
    scene.nodes.insert(node(2), silent(2));
    assert_eq!(scene.plan(), None, "2 is not back yet");
    scene.nodes.insert(node(2), WELL);
    let pair = scene.plan().unwrap();
    assert_eq!((&pair.voters, &pair.learners), (&set([1, 2, 3]), &set([])));
    scene.carry_out(&pair);
    assert_eq!(scene.plan(), None);
}

/// Rule: a stop removes nobody. Whoever was heard last makes up the pair, unless it may only be starting, or
/// leaves; and nobody does where there are `min_voters`, or too few answer.
#[test]
fn who_was_heard_last_makes_up_the_pair() {
    let with = |voters: std::ops::RangeInclusive<u64>, learners: [(u64, NodeView); 3]| {
        let mut scene = scene(voters, learners.map(|(number, _)| number));
        let views = learners.map(|(number, view)| (node(number), view));
        scene.nodes.extend(views);
        scene
    };
    let voters = |scene: &Scene| scene.plan().map(|plan| plan.voters);
    let mut one = with(1..=1, [(2, WELL), (3, silent(60)), (4, silent(50))]);
    assert_eq!(voters(&one), Some(set([1, 2, 4])));
    one.leaving = set([4]);
    one.configuration.learners.remove(&node(4));
    assert_eq!(voters(&one), Some(set([1, 2, 3])));
    let starting = with(1..=1, [(2, WELL), (3, silent(2)), (4, silent(2))]);
    assert_eq!(voters(&starting), None);
    let enough = with(1..=3, [(5, WELL), (6, silent(60)), (7, silent(60))]);
    assert_eq!(voters(&enough), None);
    let nobody = with(1..=1, [(2, silent(9)), (3, silent(60)), (4, silent(50))]);
    assert_eq!(voters(&nobody), None);
}

/// Rule: stops that shrink the voters. The only voter stops, and a learner that has kept up goes on in its
/// place. If nobody stays, nothing changes.
#[test]
fn the_last_voter_passes_its_vote_on() {
    let mut scene = scene([1], [2, 3]);
    scene.options.voters = 1;
    scene.stopping = set([1]);
    let plan = scene.plan().unwrap();
    assert_eq!(
        (plan.voters.len(), plan.voters.contains(&node(1))),
        (1, false)
    );
    scene.stopping = set([1, 2, 3]);
    assert_eq!(scene.plan(), None);
}

/// Rule: stops that shrink the voters. If no voter stays, those who stop wait for who may come, and for nobody
/// else.
#[test]
fn the_last_wait_for_who_may_come() {
    let (none, long) = (Duration::ZERO, MAX_STOP_GRACE);
    let patience = |scene: &Scene, wait| patience_of_stops(&scene.view(), &set(wait));
    let mut scene = scene([1, 2, 3], [4]);
    scene.stopping = set([1, 2, 3, 4]);
    assert_eq!(patience(&scene, 1..=4), none, "all stop");
    let start = patience(&scene, 1..=3);
    assert!(
        start > none && start < long,
        "4 has ended, and may be starting"
    );
    scene.stopping = set([1, 2, 3]);
    let begins = NodeView {
        caught_up_for: None,
        ..WELL
    };
    scene.nodes.insert(node(4), begins);
    assert_eq!(patience(&scene, 1..=3), long, "4 has yet to keep up");
    scene.nodes.insert(node(4), silent(100));
    assert_eq!(patience(&scene, 1..=3), start, "4 may be starting");
    scene.joinable = set([5]);
    assert_eq!(patience(&scene, 1..=3), long, "5 joins");
    scene.configuration.removed = set([5]);
    assert_eq!(patience(&scene, 1..=3), start, "5 has left");
    scene.stopping = set([1, 2]);
    assert_eq!(patience(&scene, 1..=2), none, "3 stays");
}

/// Rule: stops that shrink the voters. Nobody is left alone for the sake of one that has just ended, and may be
/// starting.
#[test]
fn the_last_but_one_waits_for_one_that_restarts() {
    let patience = |scene: &Scene| patience_of_stops(&scene.view(), &set([3]));
    let mut three = scene([1, 2, 3], []);
    three.stopping = set([2, 3]);
    let start = patience(&three);
    assert!(start > Duration::ZERO && start < MAX_STOP_GRACE);
    three.nodes.insert(node(2), silent(2));
    assert_eq!(patience(&three), start, "2 may be starting");
    three.nodes.insert(node(2), silent(3));
    assert_eq!(patience(&three), Duration::ZERO, "2 does not come back");
    let mut five = scene(1..=5, []);
    five.stopping = set([2, 3]);
    assert_eq!(patience(&five), Duration::ZERO, "three are left");
}

/// Rule: a stop removes nobody. A newcomer takes the place of the learner that is silent longest, and of nobody
/// who is there.
#[test]
fn newcomers_take_the_places_of_the_silent() {
    let places = LEARNER_PLACES as u64;
    let learners = 4..4 + places;
    let mut scene = scene([1, 2, 3], learners.clone());
    scene.options.voters = 3;
    for (node, seconds) in [(7, 60), (8, 61), (9, 9)] {
        scene.nodes.insert(self::node(node), silent(seconds));
    }
    for (joining, removed) in [(100, 8), (101, 7)] {
        scene.joinable = set([joining]);
        let plan = scene.plan().unwrap();
        assert_eq!(plan.removed, set([removed]));
        scene.carry_out(&plan);
    }
    scene.joinable = set([102]);
    let plan = scene.plan().unwrap();
    assert_eq!(
        (plan.removed, plan.learners.len()),
        (set([]), LEARNER_PLACES + 1)
    );
}

/// Rule: asked before taken in. Nodes that answer keep their places, and when there are enough of them, nobody else
/// gets one.
#[test]
fn a_crowd_is_not_taken_in() {
    let most = MAX_LEARNERS as u64;
    let mut scene = scene([1, 2, 3], 4..4 + most - 1);
    scene.options.voters = 3;
    scene.joinable = set(1000..2000);
    let plan = scene.plan().unwrap();
    assert_eq!(plan.learners.len(), MAX_LEARNERS);
    scene.carry_out(&plan);
    assert_eq!(scene.plan(), None);
    // The silent make room.
    for learner in 4..4 + most / 2 {
        scene.nodes.insert(node(learner), silent(60));
    }
    let plan = scene.plan().unwrap();
    assert!(!plan.removed.is_empty() && plan.learners.len() <= MAX_LEARNERS);
}

/// A healthy cluster with a letter for the zone of each node. The first so many nodes vote.
fn zoned(zones: &str, voters: u64) -> Scene {
    let mut scene = scene(1..=voters, voters + 1..=zones.len() as u64);
    for (number, zone) in (1..).zip(zones.chars().map(Zone::from)) {
        match scene.nodes.get_mut(&node(number)) {
            Some(view) => view.zone = zone,
            None => scene.options.zone = zone,
        }
    }
    scene.options.voters = voters as usize;
    scene
}

/// Rule: votes follow zones. Tries every way to put seven nodes into three zones. If the best choice of voters survives the loss of
/// any zone, two changes spread the votes as well as that choice. Otherwise nothing changes.
#[test]
fn votes_spread_as_evenly_as_the_zones_allow() {
    const NODES: u32 = 7;
    for (layout, voters) in (0..3_u32.pow(NODES)).flat_map(|it| [(it, 3), (it, 5)]) {
        let letter = |place: u32| char::from(b'a' + (layout / 3_u32.pow(place) % 3) as u8);
        let zones = String::from_iter((0..NODES).map(letter));
        // The votes of each zone, the most first.
        let votes = |voters: &BTreeSet<NodeId>| {
            let zones = Vec::from_iter(voters.iter().map(|it| letter(it.0 as u32 - 1)));
            let mut votes =
                ['a', 'b', 'c'].map(|zone| zones.iter().filter(|it| **it == zone).count());
            votes.sort_unstable_by(|a, b| b.cmp(a));
            votes
        };
        let choices = (0..1_u32 << NODES).filter(|bits| u64::from(bits.count_ones()) == voters);
        let chosen = |bits: u32| set((1..=NODES.into()).filter(|it| bits >> (it - 1) & 1 == 1));
        let best = choices.map(|bits| votes(&chosen(bits))).min().unwrap();
        let mut scene = zoned(&zones, voters);
        let was_best = votes(&scene.configuration.voters) == best;
        let (plan, is_in_vain) = (scene.plan(), best[0] as u64 > voters / 2);
        assert_eq!(plan.is_none(), was_best || is_in_vain, "{zones}: {plan:?}");
        for _ in 0..2 {
            let Some(plan) = scene.plan() else { break };
            let moved = plan.voters.difference(&scene.configuration.voters).count();
            assert!(moved as u64 <= voters / 2, "{zones}: {plan:?}");
            assert!(plan.voters.contains(&node(LEADER)) && plan.removed.is_empty());
            scene.carry_out(&plan);
        }
        assert_eq!(scene.plan(), None, "{zones}");
        assert!(
            is_in_vain || votes(&scene.configuration.voters) == best,
            "{zones}"
        );
    }
}

/// Rule: votes follow zones.
#[test]
fn a_vote_moves_only_between_nodes_that_answer_and_have_zones() {
    let changes: [fn(&mut NodeView); 3] = [
        |it| it.zone = NO_ZONE,
        |it| it.silent_for = Duration::from_secs(2),
        |it| it.full_for = Duration::from_secs(2),
    ];
    assert_eq!(zoned("aabc", 3).plan().unwrap().voters, set([1, 3, 4]));
    for (change, number) in changes.iter().flat_map(|it| [(it, 2), (it, 3), (it, 4)]) {
        let mut scene = zoned("aabc", 3);
        change(scene.nodes.get_mut(&node(number)).unwrap());
        assert_eq!(scene.plan(), None, "{scene:?}");
    }
    let mut scene = zoned("aabc", 3);
    scene.options.dead_server_timeout = Duration::from_secs(3600);
    assert_eq!(scene.plan(), None);
    scene.nodes.get_mut(&node(4)).unwrap().steady_for = Duration::from_secs(15);
    assert!(scene.plan().is_some(), "ten election timeouts are enough");
    scene.stopping = set([4]);
    assert_eq!(scene.plan(), None);
}

/// Rule: votes follow zones.
#[test]
fn a_sick_voter_is_the_first_of_its_zone_to_lose_its_vote() {
    for (sick, well) in [(2, 3), (3, 2)] {
        let mut scene = zoned("aaabbc", 5);
        scene.nodes.get_mut(&node(sick)).unwrap().steady_for = Duration::ZERO;
        assert_eq!(scene.plan().unwrap().voters, set([1, well, 4, 5, 6]));
    }
}

/// Rule: votes follow zones. The disk of a spare may hang unseen while nothing is written. Then the voters that stay must commit.
#[test]
fn the_steady_voters_that_stay_are_a_majority() {
    for (zones, voters, sick, moved) in [
        ("aabc", 3, &[3][..], 0),
        ("aaaabbcc", 5, &[], 2),
        ("aaaabbcc", 5, &[5], 1),
        ("aaaabbcc", 5, &[4, 5], 1),
        ("aaabbc", 5, &[4, 5], 0),
    ] {
        let mut scene = zoned(zones, voters);
        for sick in sick {
            scene.nodes.get_mut(&node(*sick)).unwrap().steady_for = Duration::ZERO;
        }
        let new_voters = scene.plan().map_or(set([]), |it| it.voters);
        let count = new_voters.difference(&scene.configuration.voters).count();
        assert_eq!(count, moved, "{zones}, sick: {sick:?}");
    }
}

/// Rule: votes follow zones. Node 4 is alone in its zone, and fails whenever it has a vote.
#[test]
fn a_node_that_keeps_failing_leaves_changes_for_dead_voters() {
    let mut scene = zoned("aabc", 3);
    let well = scene.nodes[&node(4)];
    for _ in 0..BUDGET {
        let Some(plan) = scene.plan() else { break };
        scene.carry_out(&plan);
        scene.automatic_changes += 1;
        let votes = plan.voters.contains(&node(4));
        scene
            .nodes
            .insert(node(4), if votes { silent(60) } else { well });
    }
    assert_eq!(scene.automatic_changes, 46);
    scene.nodes.insert(node(3), silent(60));
    assert_eq!(scene.plan().unwrap().voters, set([1, 2, 4]));
    let mut scene = zoned("aabc", 3);
    scene.options.automatic_changes_per_hour = 1;
    assert_eq!(scene.plan(), None, "the only change is for a dead voter");
}

fn any_view() -> impl Strategy<Value = NodeView> {
    let silence = prop_oneof![
        4 => 0..1_500_u64,
        2 => 1_500..10_000_u64,
        2 => 10_000..60_000_u64,
        1 => Just(72 * 3_600_000_u64),
    ];
    let caught_up = prop_oneof![2 => (0..2_000_u64).prop_map(Some), 1 => Just(None)];
    let mostly = prop::bool::weighted(0.9);
    let zone = prop_oneof![1 => Just(NO_ZONE), 20 => 1..5_u32];
    let all = (silence, caught_up, mostly, mostly, zone);
    all.prop_map(|(silent, caught_up, answered, healthy, zone)| {
        NodeView {
            silent_for: Duration::from_millis(silent),
            full_for: Duration::ZERO,
            answered,
            // Who keeps up has answered.
            caught_up_for: caught_up.filter(|_| answered).map(Duration::from_millis),
            healthy,
            zone,
            ..WELL
        }
    })
}

prop_compose! {
    fn any_scene()(
        pairs in 0..4_u64,
        learners in 0..5_u64,
        views in prop::collection::vec(any_view(), 12),
        joinable in prop::collection::btree_set(1..20_u64, 0..6),
        leaving in prop::collection::btree_set(1..14_u64, 0..5),
        stopping in prop::collection::btree_set(1..14_u64, 0..5),
        removed in prop::collection::btree_set(14..20_u64, 0..4),
        voters in prop_oneof![Just(1_usize), Just(3), Just(5), Just(7)],
        min_voters in prop_oneof![Just(1_usize), Just(3), Just(5)],
        automatic_changes in prop_oneof![3 => Just(0), 1 => Just(BUDGET - 1), 1 => Just(BUDGET)],
        leads in 0..12_u64,
    ) -> Scene {
        let count = 2 * pairs + 1;
        let mut scene = scene(1..=count, count + 1..=count + learners);
        // A leader is a voter; it has no view of itself.
        scene.leader = 1 + leads % count;
        for (member, view) in (1..=count + learners).zip(views) {
            scene.nodes.insert(node(member), view);
        }
        scene.nodes.remove(&node(scene.leader));
        scene.joinable = set(joinable);
        scene.leaving = set(leaving);
        scene.stopping = set(stopping);
        scene.configuration.removed = set(removed);
        scene.automatic_changes = automatic_changes;
        scene.options = Options { voters, min_voters, zone: 1, ..Options::default() };
        scene
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(20_000))]

    /// What holds of every plan.
    #[test]
    fn every_plan_keeps_the_rules(scene in any_scene()) {
        let Some(plan) = scene.plan() else { return Ok(()) };
        let before = &scene.configuration;
        let next = Configuration { voters: plan.voters.clone(), ..Configuration::default() };
        prop_assert_eq!(plan.voters.len() % 2, 1, "an even number: {:?}", plan);
        let stops = plan.reason.contains(" stop:");
        let floor = scene.options.min_voters.min(before.voters.len());
        prop_assert!(stops || plan.voters.len() >= floor, "fewer than MinVoters: {:?}", plan);
        if plan.automatic && plan.voters.len() > before.voters.len() {
            prop_assert!(plan.voters.len() <= scene.options.voters, "too many: {:?}", plan);
        }
        let answers = |node: NodeId| scene.answers(node);
        prop_assert!(before.is_quorum(answers) && next.is_quorum(answers), "no majority answers: {:?}", plan);
        prop_assert!(plan.voters.is_disjoint(&plan.learners), "{:?}", plan);
        let present: BTreeSet<_> = plan.voters.union(&plan.learners).copied().collect();
        prop_assert!(present.is_disjoint(&plan.removed) && present.is_disjoint(&before.removed),
            "a removed id returns: {:?}", plan);
        prop_assert!(plan.removed.is_subset(&before.members()));
        // Nobody vanishes without a word, and nobody votes who did not listen before.
        prop_assert!(before.members().difference(&plan.removed).all(|node| present.contains(node)));
        prop_assert!(plan.voters.is_subset(&before.members()), "a voter that was no learner: {:?}", plan);
        let mut new = plan.voters.difference(&before.voters);
        let is_absent = |new: &&NodeId| !scene.answers(**new) || !scene.nodes[*new].healthy;
        let absent = new.clone().filter(is_absent).count();
        // Rule: a stop removes nobody. One that is absent may make up a pair.
        let grows = plan.reason.contains("voters grow");
        let pairs = grows && plan.voters.len() <= scene.options.min_voters;
        prop_assert!(absent <= usize::from(pairs), "{:?}", plan);
        prop_assert!(absent == 0 || new.any(|new| !is_absent(&new)), "{:?}", plan);
        if plan.automatic || grows {
            prop_assert!(plan.kept.is_empty(), "no leave is decided: {:?}", plan);
            let few = grows && before.voters.len() < scene.options.min_voters;
            let has_budget = scene.automatic_changes < BUDGET;
            prop_assert!(plan.automatic != few && (has_budget || few), "not the budget's: {:?}", plan);
            prop_assert!(plan.voters.contains(&node(scene.leader)), "it does not unseat itself");
            let longest = scene.options.remove_server_timeout;
            let gone = |node: &NodeId| scene.nodes[node].silent_for >= longest;
            prop_assert!(plan.removed.iter().all(gone), "removed too early: {:?}", plan);
        } else if stops {
            prop_assert!(plan.removed.is_empty(), "a stop removes: {:?}", plan);
            let goes = |node: &NodeId| scene.stopping.contains(node) || scene.leaving.contains(node);
            prop_assert!(!plan.voters.iter().any(goes), "a node that stops votes: {:?}", plan);
            // More of those that stay may be lost than before.
            let stay = before.voters.iter().filter(|node| !goes(node) && scene.answers(**node));
            let spare_now = stay.count() as i64 - (before.voters.len() / 2 + 1) as i64;
            prop_assert!((plan.voters.len() / 2) as i64 > spare_now, "nothing is gained: {:?}", plan);
        } else {
            prop_assert!(plan.removed.is_subset(&scene.leaving), "{:?}", plan);
            let stay = scene.leaving.intersection(&plan.voters).copied().collect();
            prop_assert_eq!(&plan.kept, &stay);
        }
    }

    /// It comes to rest: no change is made and unmade for ever.
    #[test]
    fn it_comes_to_rest(mut scene in any_scene()) {
        for _ in 0..60 {
            let Some(plan) = scene.plan() else { return Ok(()) };
            let unchanged = plan.voters == scene.configuration.voters
                && plan.learners == scene.configuration.learners;
            scene.carry_out(&plan);
            if unchanged {
                prop_assert!(!plan.automatic, "{:?}", plan);
            }
        }
        prop_assert!(false, "it changes for ever: {:?}", scene);
    }
}

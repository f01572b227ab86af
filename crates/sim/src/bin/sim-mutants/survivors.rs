//! The mutants that the simulator is known to miss, and why. Each line is an open defect of the simulator, or
//! names the other test that covers the rule.

use raft_core::mutants::Mutant;

/// Why the simulator misses this mutant, if that is known.
pub fn why_it_survives(mutant: Mutant) -> Option<&'static str> {
    KNOWN
        .iter()
        .find(|(known, _)| *known == mutant)
        .map(|(_, why)| *why)
}

const KNOWN: &[(Mutant, &str)] = &[
    (
        Mutant::LogTimeJumps,
        "whatever ends too early does so on all nodes alike: an_hour_without_a_round_is_a_moment_of_log_time, of \
         the core, fails under it",
    ),
    (
        Mutant::IdleTimeForgotten,
        "no simulated key lives for minutes: an_idle_leader_writes_log_time_down_while_a_timer_waits, of the core, fails \
         under it",
    ),
    (
        Mutant::OldProgramRuns,
        "a simulated node comes back within seconds, so the leader waits for its old program: \
         a_program_that_cannot_run_the_next_entry_gets_none, of raft-node, fails under it",
    ),
    (
        Mutant::StaleContactCounts,
        "it takes a majority that dies within a second of a stop, and faults keep one alive: \
         nothing_hangs_on_one_that_has_just_died, of the core, fails under it",
    ),
    (
        Mutant::TwoGoOnWithOneVote,
        "a disk that counts alone is missed only when it is lost, and no run loses the disk of an only voter: \
         a_restart_beside_a_dead_node_costs_no_copy, of the core, fails under it",
    ),
    (
        Mutant::AloneWhileAnotherRestarts,
        "as TwoGoOnWithOneVote: two_quick_restarts_leave_nobody_alone, of the core, fails under it",
    ),
    (
        Mutant::NoRoomForNewcomers,
        "no run has so many nodes that the places for learners are used up: \
         newcomers_take_the_places_of_the_silent, of the core's reconciler, fails under it",
    ),
    (
        Mutant::LearnersWithoutLimit,
        "as NoRoomForNewcomers: a_crowd_is_not_taken_in, of the core's reconciler, fails under it",
    ),
    (
        Mutant::ChangesWithoutBudget,
        "an hour's budget that is used up would only make each end wait for the next hour: \
         automatic_changes_have_a_budget, of the core, fails under it",
    ),
    (
        Mutant::UnfitLeadsOn,
        "whoever waits longer is answered all the same: \
         a_leader_whose_program_cannot_serve_hands_over_within_a_second, of the core, fails under it",
    ),
    (
        Mutant::AnySuccessorTakesOver,
        "a hand-over too many costs time and breaks nothing: without_a_better_one_it_leads_on, of the core, \
         fails under it",
    ),
    (
        Mutant::HandOverWithoutPause,
        "as AnySuccessorTakesOver: nobody_hands_back_soon, of the core, fails under it",
    ),
    (
        Mutant::HandOverForgotten,
        "as AnySuccessorTakesOver: the_last_hand_over_is_told_on, of the core, fails under it",
    ),
    (
        Mutant::SlowIsLost,
        "a simulated link carries any number of bytes: what_a_slow_link_carries_is_sent_once, of the core, \
         fails under it",
    ),
    (
        Mutant::BlockedLeaderLeadsOn,
        "no simulated link loses only large packets: a_leader_whose_entries_do_not_arrive_steps_down, of the core, fails under it",
    ),
    (
        Mutant::RetryIsCopied,
        "no simulated client sends so large an entry: a_repeated_command_adds_no_copy, of the core, fails \
         under it",
    ),
    (
        Mutant::IdentityBoundAnew,
        "no simulated node is asked to bind a second cluster, since none would let it in: \
         it_is_made_once_and_kept, of raft-disk, fails under it",
    ),
    (
        Mutant::OldSegmentLost,
        "no simulated crash comes in the middle of a write to the log: a_life_with_snapshots_ends_at_any_operation, of \
         raft-disk, fails under it",
    ),
    (
        Mutant::TornTailKept,
        "it takes a second cut at the very place of the first: what_was_dropped_stays_dropped, of raft-disk, \
         fails under it",
    ),
    (
        Mutant::CondemnedForEver,
        "no simulated node answers at the address of another: the_condemned_are_asked_again, of the core, fails \
         under it",
    ),
    (
        Mutant::AnybodyRefuses,
        "no simulated stranger refuses a node: strangers_retire_nobody, of the core, fails under it",
    ),
    (
        Mutant::EntriesBeforeDate,
        "a date of yesterday breaks no promise: a_new_leader_knows_the_date_before_clients_write, of the core, fails under it",
    ),
    (
        Mutant::OneTrustedForEver,
        "no simulated leader goes wrong after an upgrade: one_refusal_is_enough_where_nobody_keeps_receipts, of the core, \
         fails under it",
    ),
    (
        Mutant::OlderNotBelieved,
        "noticed by too few seeds to count on: one_refusal_is_enough_where_nobody_keeps_receipts, of the core, fails \
         under it",
    ),
    (
        Mutant::LeaderWithoutReceipts,
        "no simulated node asks the others before its first vote: a_leader_tells_how_far_its_own_log_goes, of the core, \
         fails under it",
    ),
    (
        Mutant::NewestReceiptOnly,
        "a simulated disk goes back far enough to show in both receipts: both_receipts_are_kept, of the core, \
         fails under it",
    ),
    (
        Mutant::VoteForgottenByRepair,
        "noticed by too few seeds to count on: a_vote_outlives_the_repair and a_vote_outlives_the_damage_to_its_record, of raft-disk, fail under it",
    ),
    (
        Mutant::AppliedInAnyOrder,
        "the node never leaves a gap in what it sends: a_gap_is_refused_whole, of the state machine's kit, \
         fails under it",
    ),
    (
        Mutant::OtherHistoryTaken,
        "no run gives a node the state machine of another history: \
         a_state_of_another_history_or_beyond_the_log_gets_nothing, of the shared node, fails under it",
    ),
    (
        Mutant::StateAheadIsTaken,
        "the node compares the terms at that height too, and finds none in its log: \
         a_state_beyond_the_log_is_not_taken, of the core, fails under it",
    ),
    (
        Mutant::OlderOfferTaken,
        "the core ignores an older snapshot, so only time is lost: \
         an_offer_is_of_use_if_it_reaches_far_enough_and_no_unseen_term, of the shared node, fails under it",
    ),
    (
        Mutant::MinorityDecides,
        "no simulated state machine goes another way than the others: a_majority_of_the_voters_decides, \
         of the core, fails under it",
    ),
    (
        Mutant::MostAreAstray,
        "as MinorityDecides: nobody_is_wrong_if_most_would_be, of the core, fails under it",
    ),
    (
        Mutant::StatesOfAnyProgram,
        "as MinorityDecides: the_states_of_different_programs_say_nothing_about_each_other, of the core, fails under it",
    ),
    (
        Mutant::TimersNotCompared,
        "as MinorityDecides: each_node_judges_itself_by_outcomes_entries_state_and_timer, of the core, fails under it",
    ),
    (
        Mutant::AstrayGoesOn,
        "as MinorityDecides: a_state_that_went_astray_is_replaced_before_anything_else, of the shared node, fails under it",
    ),
    (
        Mutant::ReplacedWithoutPause,
        "as MinorityDecides: a_state_that_goes_astray_again_and_again_is_replaced_ever_more_seldom, of the shared node, \
         fails under it",
    ),
    (
        Mutant::NumberAloneDecides,
        "no simulated client uses a number again for another command: \
         another_command_under_a_used_number_is_no_retry, of the core, fails under it",
    ),
    (
        Mutant::OpenNumbersPushedOut,
        "each simulated client waits for its answer: only_what_was_applied_is_pushed_out, of the core, fails under it",
    ),
    (
        Mutant::SessionsPushedOut,
        "no simulated client opens thousands of sessions: a_session_in_use_never_ends_for_want_of_room, of \
         the core, fails under it",
    ),
    (
        Mutant::SnapshotWhileOpen,
        "a snapshot is seldom due in the moment when a session has an open number: \
         no_snapshot_is_taken_while_outcomes_are_open, of the shared node, fails under it",
    ),
];

//! The scripts of faults that matter only together: each passes. `tests/mutations/README.md` says which planted bugs they find.

use synod_simulator::checkers::Check;
use synod_simulator::scenarios::named;

fn play(name: &str) -> Check {
    named(name).expect("a script of that name")()
}

#[test]
fn l3_nothing_is_decided_over_a_lost_record() -> Check {
    play("last-record-lost")
}

#[test]
fn l3_a_value_of_a_lower_ballot_does_not_stand_in_for_a_lost_record() -> Check {
    play("lower-value-beside-lost-record")
}

#[test]
fn l3_two_replicas_that_lack_a_record_each_tell_each_other() -> Check {
    play("each-lacks-a-record")
}

#[test]
fn l4_a_late_accept_does_not_stand_in_for_a_lost_record() -> Check {
    play("late-accept-over-lost-record")
}

/// L4, A6: a replica keeps no leader in office that waits for a vote which the replica does not give.
#[test]
fn l4_a_lost_record_in_a_chain_of_replicas_stops_nobody() -> Check {
    play("lost-record-in-a-chain")
}

/// L4, P2c.
#[test]
fn l4_what_rots_under_the_only_one_who_knows_is_asked_of_a_quorum() -> Check {
    play("rot-under-the-only-one-who-knows")
}

#[test]
fn l6_what_rots_behind_a_change_of_members_is_not_made_up() -> Check {
    play("rot-behind-a-change-of-members")
}

#[test]
fn l5_a_candidate_learns_what_its_promises_call_decided_first() -> Check {
    play("candidate-behind-its-promises")
}

#[test]
fn l10_two_wiped_replicas_do_not_believe_each_other() -> Check {
    play("two-directories-wiped")
}

#[test]
fn l10_a_readmitted_replica_votes_once_it_knows_that_it_is() -> Check {
    play("readmitted-before-it-knows")
}

#[test]
fn l6_a_promise_ends_with_the_life_that_gave_it() -> Check {
    play("promise-of-a-former-life")
}

#[test]
fn l9_a_full_disk_makes_no_vote_rest_on_memory() -> Check {
    play("full-disk-beside-a-proposal")
}

/// L6, L10, A14.
#[test]
fn l6_members_come_and_go_and_nothing_is_decided_twice() -> Check {
    play("members-come-and-go")
}

#[test]
fn j9_replicas_are_upgraded_one_after_the_other() -> Check {
    play("upgraded-one-after-the-other")
}

#[test]
fn t9_a_branch_that_slept_past_the_watermark_is_told_committed() -> Check {
    play("branch-sleeps-past-watermark")
}

#[test]
fn t9_a_commit_is_told_after_an_outage_longer_than_the_lag() -> Check {
    play("commit-asked-for-after-long-outage")
}

/// T6, T14.
#[test]
fn t14_what_a_full_register_refuses_holds_no_lock_for_long() -> Check {
    play("client-at-a-full-register")
}

#[test]
fn t14_clocks_that_were_ahead_for_a_moment_cost_nothing_afterwards() -> Check {
    play("clocks-ahead-for-a-moment")
}

#[test]
fn t14_an_operator_sets_the_logs_time_back() -> Check {
    play("log-set-back")
}

#[test]
fn i5_a_lease_lives_by_the_time_that_passes() -> Check {
    play("lease-under-a-leaping-clock")
}

/// Only an operator can say which outcomes there were after the backup.
#[test]
fn a_restored_cluster_decides_nothing_again() -> Check {
    play("restored-after-a-month")
}

#[test]
fn t5_what_one_database_has_committed_a_restored_cluster_aborts_nowhere() -> Check {
    play("restored-with-proofs")
}

#[test]
fn c3_a_store_refuses_late_work() -> Check {
    play("late-work-in-a-store")
}

/// The two clusters have other directories under the same names. Neither may take that for damage.
#[test]
fn l10_a_restored_cluster_and_what_is_left_of_the_lost_one_refuse_no_directory() -> Check {
    play("restored-beside-a-lost-replica")
}

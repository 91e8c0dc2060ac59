//! Runs each scripted fault scenario, all of which must pass. `tests/mutations/README.md` lists the mutations
//! that they detect.

use synod_simulator::checkers::CheckKind;
use synod_simulator::scenarios::by_name;

fn run_scenario(name: &str) -> CheckKind {
    by_name(name).expect("no scenario with this name")()
}

#[test]
fn l3_nothing_is_decided_over_a_lost_record() -> CheckKind {
    run_scenario("last-record-lost")
}

#[test]
fn l3_lower_ballot_value_does_not_replace_lost_record() -> CheckKind {
    run_scenario("lost-record-with-lower-value")
}

/// P2c.
#[test]
fn new_leader_proposes_the_value_of_the_highest_ballot() -> CheckKind {
    run_scenario("two-values-in-one-slot")
}

#[test]
fn l3_replicas_repair_each_others_lost_records() -> CheckKind {
    run_scenario("each-lacks-a-record")
}

#[test]
fn l4_late_accept_does_not_replace_lost_record() -> CheckKind {
    run_scenario("late-accept-over-lost-record")
}

/// L4, A6: a replica does not keep following a leader that is blocked on a vote that the replica withholds.
#[test]
fn l4_lost_record_in_chain_topology_does_not_block_progress() -> CheckKind {
    run_scenario("lost-record-in-a-chain")
}

/// L4, P2c.
#[test]
fn l4_corrupt_record_at_only_learner_is_repaired_from_quorum() -> CheckKind {
    run_scenario("corruption-at-only-learner")
}

#[test]
fn l6_corrupt_record_is_not_repaired_from_later_membership() -> CheckKind {
    run_scenario("corruption-across-membership-change")
}

#[test]
fn l5_candidate_catches_up_before_proposing() -> CheckKind {
    run_scenario("candidate-behind-its-promises")
}

#[test]
fn l12_leader_that_has_exited_is_replaced_at_once_in_one_ballot() -> CheckKind {
    run_scenario("leader-exits")
}

#[test]
fn l12_healthy_leader_keeps_its_office_when_its_connections_close() -> CheckKind {
    run_scenario("connections-of-a-healthy-leader-close")
}

#[test]
fn l10_two_wiped_replicas_do_not_admit_each_other() -> CheckKind {
    run_scenario("two-directories-wiped")
}

#[test]
fn l10_readmitted_replica_votes_only_after_applying_readmission() -> CheckKind {
    run_scenario("readmitted-before-catch-up")
}

#[test]
fn l10_late_hello_does_not_undo_readmission() -> CheckKind {
    run_scenario("hello-from-previous-incarnation")
}

#[test]
fn l6_promise_from_previous_incarnation_is_discarded() -> CheckKind {
    run_scenario("promise-from-previous-incarnation")
}

#[test]
fn l9_vote_after_full_disk_is_durable() -> CheckKind {
    run_scenario("full-disk-during-proposal")
}

/// L6, L10, A14.
#[test]
fn l6_membership_churn_preserves_agreement() -> CheckKind {
    run_scenario("membership-churn")
}

#[test]
fn l8_snapshot_transfer_completes_without_a_leader() -> CheckKind {
    run_scenario("snapshot-without-leader")
}

#[test]
fn j9_rolling_upgrade() -> CheckKind {
    run_scenario("rolling-upgrade")
}

#[test]
fn t9_branch_returning_after_watermark_receives_commit() -> CheckKind {
    run_scenario("branch-returns-after-watermark")
}

#[test]
fn t9_transaction_below_the_watermark_gets_no_new_outcome() -> CheckKind {
    run_scenario("commit-requested-after-watermark")
}

#[test]
fn t9_steps_are_finished_after_outage_longer_than_lag() -> CheckKind {
    run_scenario("steps-return-after-watermark")
}

#[test]
fn t9_commit_is_reported_after_outage_longer_than_lag() -> CheckKind {
    run_scenario("commit-retried-after-long-outage")
}

/// T6, T14.
#[test]
fn t14_transaction_rejected_by_full_outcome_table_releases_locks() -> CheckKind {
    run_scenario("full-outcome-table")
}

#[test]
fn t14_temporary_clock_skew_has_no_lasting_effect() -> CheckKind {
    run_scenario("clocks-temporarily-ahead")
}

#[test]
fn t14_operator_sets_log_time_back() -> CheckKind {
    run_scenario("log-time-set-back")
}

#[test]
fn i5_lease_expiry_uses_monotonic_time() -> CheckKind {
    run_scenario("lease-during-clock-jump")
}

/// Only an operator can supply the outcomes that were decided after the backup.
#[test]
fn restored_cluster_does_not_redecide_lost_outcomes() -> CheckKind {
    run_scenario("restored-after-a-month")
}

#[test]
fn t5_restored_cluster_never_aborts_partially_committed_transaction() -> CheckKind {
    run_scenario("restored-with-proofs")
}

#[test]
fn t20_intruder_cannot_influence_a_restore() -> CheckKind {
    run_scenario("restored-with-intruder")
}

#[test]
fn c3_resource_manager_rejects_work_after_abort() -> CheckKind {
    run_scenario("late-work-in-a-store")
}

/// The two clusters have different data directories under the same replica ids. Neither may treat that as
/// data loss.
#[test]
fn l10_restored_and_stale_replicas_do_not_reject_each_other() -> CheckKind {
    run_scenario("restored-with-stale-replica")
}

#[test]
fn t34_restored_server_holds_branches_with_a_recorded_commit() -> CheckKind {
    run_scenario("server-restored")
}

#[test]
fn t34_restored_server_holds_branches_whose_outcome_has_expired() -> CheckKind {
    run_scenario("server-restored-after-expiry")
}

#[test]
fn t34_branches_of_a_lagging_replica_follow_the_other_database() -> CheckKind {
    run_scenario("lagging-failover")
}

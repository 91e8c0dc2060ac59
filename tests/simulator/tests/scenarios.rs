//! Runs each scripted fault scenario, all of which must pass. `tests/mutations/README.md` lists the mutations
//! that they detect.

use synod_simulator::checkers::CheckKind;
use synod_simulator::scenarios::by_name;

fn run_scenario(name: &str) -> CheckKind {
    by_name(name).expect("no scenario with this name")()
}

#[test] // Covers L3.
fn nothing_is_decided_over_a_lost_record() -> CheckKind {
    run_scenario("last-record-lost")
}

#[test] // Covers L3.
fn lower_ballot_value_does_not_replace_lost_record() -> CheckKind {
    run_scenario("lost-record-with-lower-value")
}

/// P2c.
#[test]
fn new_leader_proposes_the_value_of_the_highest_ballot() -> CheckKind {
    run_scenario("two-values-in-one-slot")
}

#[test] // Covers L3.
fn replicas_repair_each_others_lost_records() -> CheckKind {
    run_scenario("each-lacks-a-record")
}

#[test] // Covers L4.
fn late_accept_does_not_replace_lost_record() -> CheckKind {
    run_scenario("late-accept-over-lost-record")
}

/// L4, A6: a replica does not keep following a leader that is blocked on a vote that the replica withholds.
#[test] // Covers L4.
fn lost_record_in_chain_topology_does_not_block_progress() -> CheckKind {
    run_scenario("lost-record-in-a-chain")
}

/// L4, P2c.
#[test] // Covers L4.
fn corrupt_record_at_only_learner_is_repaired_from_quorum() -> CheckKind {
    run_scenario("corruption-at-only-learner")
}

#[test] // Covers L6.
fn corrupt_record_is_not_repaired_from_later_membership() -> CheckKind {
    run_scenario("corruption-across-membership-change")
}

#[test] // Covers L5.
fn candidate_catches_up_before_proposing() -> CheckKind {
    run_scenario("candidate-behind-its-promises")
}

#[test] // Covers L12.
fn leader_that_has_exited_is_replaced_at_once_in_one_ballot() -> CheckKind {
    run_scenario("leader-exits")
}

#[test] // Covers L12.
fn healthy_leader_keeps_its_office_when_its_connections_close() -> CheckKind {
    run_scenario("connections-of-a-healthy-leader-close")
}

#[test] // Covers L10.
fn two_wiped_replicas_do_not_admit_each_other() -> CheckKind {
    run_scenario("two-directories-wiped")
}

#[test] // Covers L10.
fn readmitted_replica_votes_only_after_applying_readmission() -> CheckKind {
    run_scenario("readmitted-before-catch-up")
}

#[test] // Covers L10.
fn late_hello_does_not_undo_readmission() -> CheckKind {
    run_scenario("hello-from-previous-incarnation")
}

#[test] // Covers L6.
fn promise_from_previous_incarnation_is_discarded() -> CheckKind {
    run_scenario("promise-from-previous-incarnation")
}

#[test] // Covers L9.
fn vote_after_full_disk_is_durable() -> CheckKind {
    run_scenario("full-disk-during-proposal")
}

/// L6, L10, A14.
#[test] // Covers L6.
fn membership_churn_preserves_agreement() -> CheckKind {
    run_scenario("membership-churn")
}

#[test] // Covers L8.
fn snapshot_transfer_completes_without_a_leader() -> CheckKind {
    run_scenario("snapshot-without-leader")
}

#[test] // Covers J9.
fn rolling_upgrade() -> CheckKind {
    run_scenario("rolling-upgrade")
}

#[test] // Covers T9.
fn branch_returning_after_watermark_receives_commit() -> CheckKind {
    run_scenario("branch-returns-after-watermark")
}

#[test] // Covers T9.
fn transaction_below_the_watermark_gets_no_new_outcome() -> CheckKind {
    run_scenario("commit-requested-after-watermark")
}

#[test] // Covers T9.
fn steps_are_finished_after_outage_longer_than_lag() -> CheckKind {
    run_scenario("steps-return-after-watermark")
}

#[test] // Covers T9.
fn commit_is_reported_after_outage_longer_than_lag() -> CheckKind {
    run_scenario("commit-retried-after-long-outage")
}

/// T6, T14.
#[test] // Covers T14.
fn transaction_rejected_by_full_outcome_table_releases_locks() -> CheckKind {
    run_scenario("full-outcome-table")
}

#[test] // Covers T14.
fn temporary_clock_skew_has_no_lasting_effect() -> CheckKind {
    run_scenario("clocks-temporarily-ahead")
}

#[test] // Covers T14.
fn operator_sets_log_time_back() -> CheckKind {
    run_scenario("log-time-set-back")
}

#[test] // Covers I5.
fn lease_expiry_uses_monotonic_time() -> CheckKind {
    run_scenario("lease-during-clock-jump")
}

/// Only an operator can supply the outcomes that were decided after the backup.
#[test]
fn restored_cluster_does_not_redecide_lost_outcomes() -> CheckKind {
    run_scenario("restored-after-a-month")
}

#[test] // Covers T5.
fn restored_cluster_never_aborts_partially_committed_transaction() -> CheckKind {
    run_scenario("restored-with-proofs")
}

#[test] // Covers T20.
fn intruder_cannot_influence_a_restore() -> CheckKind {
    run_scenario("restored-with-intruder")
}

#[test] // Covers C3.
fn resource_manager_rejects_work_after_abort() -> CheckKind {
    run_scenario("late-work-in-a-store")
}

/// The two clusters have different data directories under the same replica ids. Neither may treat that as
/// data loss.
#[test] // Covers L10.
fn restored_and_stale_replicas_do_not_reject_each_other() -> CheckKind {
    run_scenario("restored-with-stale-replica")
}

#[test] // Covers T34.
fn restored_server_holds_branches_with_a_recorded_commit() -> CheckKind {
    run_scenario("server-restored")
}

#[test] // Covers T34.
fn restored_server_holds_branches_whose_outcome_has_expired() -> CheckKind {
    run_scenario("server-restored-after-expiry")
}

#[test] // Covers T34.
fn branches_of_a_lagging_replica_follow_the_other_database() -> CheckKind {
    run_scenario("lagging-failover")
}

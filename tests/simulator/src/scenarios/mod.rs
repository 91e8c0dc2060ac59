//! Scripted combinations of faults, for rules that randomized runs rarely exercise. Each scenario drives a
//! world through a few steps under the usual checkers, and passes as long as its rule holds. The scenarios
//! detect the mutations of these rules, except the one for L5, which seeds detect.

mod clocks;
mod corruption;
mod failover;
mod log;
mod lost_commits;
mod members;
mod outcomes;
mod readmission;
mod restore;
mod snapshots;
mod steps;
mod store;
mod upgrade;

use crate::checkers::CheckKind;

/// Runs a scenario. Fails if a checker reports a violation or the scenario's rule is broken.
pub type Scenario = fn() -> CheckKind;

pub const ALL: [(&str, Scenario); 35] = [
    ("last-record-lost", log::last_record_lost),
    ("lost-record-with-lower-value", log::lost_record_with_lower_value),
    ("two-values-in-one-slot", log::two_values_in_one_slot),
    ("each-lacks-a-record", log::each_lacks_a_record),
    ("late-accept-over-lost-record", log::late_accept_over_lost_record),
    ("lost-record-in-a-chain", log::lost_record_in_a_chain),
    (
        "corruption-at-only-learner",
        corruption::corruption_at_only_learner,
    ),
    (
        "corruption-across-membership-change",
        corruption::corruption_across_membership_change,
    ),
    (
        "candidate-behind-its-promises",
        log::candidate_behind_its_promises,
    ),
    ("two-directories-wiped", log::two_directories_wiped),
    (
        "readmitted-before-catch-up",
        readmission::readmitted_before_catch_up,
    ),
    (
        "hello-from-previous-incarnation",
        readmission::hello_from_previous_incarnation,
    ),
    (
        "promise-from-previous-incarnation",
        readmission::promise_from_previous_incarnation,
    ),
    ("full-disk-during-proposal", log::full_disk_during_proposal),
    ("leader-exits", failover::leader_exits),
    (
        "connections-of-a-healthy-leader-close",
        failover::connections_of_a_healthy_leader_close,
    ),
    ("membership-churn", members::membership_churn),
    ("snapshot-without-leader", snapshots::snapshot_without_leader),
    ("rolling-upgrade", upgrade::rolling_upgrade),
    (
        "branch-returns-after-watermark",
        outcomes::branch_returns_after_watermark,
    ),
    (
        "commit-retried-after-long-outage",
        outcomes::commit_retried_after_long_outage,
    ),
    (
        "commit-requested-after-watermark",
        outcomes::commit_requested_after_watermark,
    ),
    ("full-outcome-table", outcomes::full_outcome_table),
    ("clocks-temporarily-ahead", clocks::clocks_temporarily_ahead),
    ("log-time-set-back", clocks::log_time_set_back),
    ("lease-during-clock-jump", clocks::lease_during_clock_jump),
    ("restored-after-a-month", restore::restored_after_a_month),
    (
        "restored-with-stale-replica",
        restore::restored_with_stale_replica,
    ),
    ("restored-with-proofs", restore::restored_with_proofs),
    ("restored-with-intruder", restore::restored_with_intruder),
    (
        "steps-return-after-watermark",
        steps::steps_return_after_watermark,
    ),
    ("server-restored", lost_commits::server_restored),
    (
        "server-restored-after-expiry",
        lost_commits::server_restored_after_expiry,
    ),
    ("lagging-failover", lost_commits::lagging_failover),
    ("late-work-in-a-store", store::late_work),
];

pub fn by_name(name: &str) -> Option<Scenario> {
    let found = ALL.iter().find(|(one, _)| *one == name);
    found.map(|(_, scenario)| *scenario)
}

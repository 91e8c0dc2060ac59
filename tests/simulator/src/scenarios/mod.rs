//! Scripts of faults that matter only together, for rules that random runs hardly ever test. Each script is a few steps
//! of a world, watched by the same checkers, and passes as long as its rule is kept. The scripts find the bugs that are
//! planted against these rules, except the one against L5, which seeds find.

mod clocks;
mod log;
mod members;
mod outcomes;
mod readmission;
mod restore;
mod rot;
mod store;
mod upgrade;

use crate::checkers::Check;

/// Plays a script; an error if a checker found something, or its rule was not kept.
pub type Play = fn() -> Check;

pub const ALL: [(&str, Play); 24] = [
    ("last-record-lost", log::last_record_lost),
    (
        "lower-value-beside-lost-record",
        log::lower_value_beside_lost_record,
    ),
    ("each-lacks-a-record", log::each_lacks_a_record),
    ("late-accept-over-lost-record", log::late_accept_over_lost_record),
    ("lost-record-in-a-chain", log::lost_record_in_a_chain),
    (
        "rot-under-the-only-one-who-knows",
        rot::rot_under_the_only_one_who_knows,
    ),
    (
        "rot-behind-a-change-of-members",
        rot::rot_behind_a_change_of_members,
    ),
    (
        "candidate-behind-its-promises",
        log::candidate_behind_its_promises,
    ),
    ("two-directories-wiped", log::two_directories_wiped),
    (
        "readmitted-before-it-knows",
        readmission::readmitted_before_it_knows,
    ),
    ("promise-of-a-former-life", readmission::promise_of_a_former_life),
    ("full-disk-beside-a-proposal", log::full_disk_beside_a_proposal),
    ("members-come-and-go", members::members_come_and_go),
    (
        "upgraded-one-after-the-other",
        upgrade::upgraded_one_after_the_other,
    ),
    (
        "branch-sleeps-past-watermark",
        outcomes::branch_sleeps_past_watermark,
    ),
    (
        "commit-asked-for-after-long-outage",
        outcomes::commit_asked_for_after_long_outage,
    ),
    ("client-at-a-full-register", outcomes::client_at_full_register),
    ("clocks-ahead-for-a-moment", clocks::clocks_ahead_for_a_moment),
    ("log-set-back", clocks::log_set_back),
    ("lease-under-a-leaping-clock", clocks::lease_under_leaping_clock),
    ("restored-after-a-month", restore::restored_after_a_month),
    (
        "restored-beside-a-lost-replica",
        restore::restored_beside_a_lost_replica,
    ),
    ("restored-with-proofs", restore::restored_with_proofs),
    ("late-work-in-a-store", store::late_work),
];

pub fn named(name: &str) -> Option<Play> {
    let found = ALL.iter().find(|(one, _)| *one == name);
    found.map(|(_, play)| *play)
}

//! Plans as files: what is written is what runs, and what failed once never fails again.

use std::fs;
use std::path::{Path, PathBuf};
use synod_proto::ids::ReplicaId;
use synod_simulator::actors::ActorId;
use synod_simulator::checkers::Violation;
use synod_simulator::faults::Fault;
use synod_simulator::plan::Plan;
use synod_simulator::plan::play::run;
use synod_simulator::plan::shrink::shrink;
use synod_simulator::trace::Detail;
use synod_simulator::workloads::Sizes;

const ONE: ReplicaId = ReplicaId(1);
const TWO: ReplicaId = ReplicaId(2);

fn small_plan(faults: Vec<(u64, Fault)>) -> Plan {
    let mut plan = Plan::of_seed(1);
    plan.draw.transaction_count = 2;
    plan.draw.sizes = Sizes::default();
    (plan.draw.setup.replica_count, plan.draw.setup.spare_count) = (3, 0);
    plan.draw.setup.lines.loss_ppm = 0;
    (plan.draw.is_long, plan.draw.core) = (false, None);
    plan.draw.faults_us = 4_000_000;
    plan.draw.plan = faults;
    plan
}

/// A file replays to the same trace as the seed that drew it, without the generator.
#[test]
fn a_plan_from_a_file_runs_like_the_seed_that_drew_it() {
    for seed in [2, 5] {
        let drawn = Plan::of_seed(seed);
        let read = Plan::parse(&drawn.to_text()).expect("its own form");
        let report = run(&drawn, Detail::Lines).result;
        assert!(report.is_ok(), "{report:?}");
        assert_eq!(run(&read, Detail::Lines).result, report);
    }
}

#[test]
fn a_mistyped_plan_is_refused() {
    let good = small_plan(vec![(5, Fault::CrashActor(ActorId(1)))]).to_text();
    assert!(Plan::parse(&good).is_ok());
    for (from, to, reason) in [
        (
            "\"crash_actor\"",
            "\"clash_actor\"",
            "unknown variant `clash_actor`",
        ),
        ("\"seed\"", "\"sead\"", "unknown field `sead`"),
    ] {
        let error = Plan::parse(&good.replace(from, to))
            .expect_err(reason)
            .to_string();
        assert!(error.contains(reason), "{reason}: {error}");
    }
}

fn failure(text: &str) -> Violation {
    Violation(text.to_string())
}

#[test]
fn failures_of_one_checker_are_of_one_kind() {
    let kind = |text: &str| failure(text).kind();
    assert_eq!(
        kind("slot 248: replica 3 decided another value than was decided before"),
        kind("slot 7: replica 1 decided another value than was decided before")
    );
    assert_eq!(
        kind("branch 0199a-2/77 was answered Committed; the log says Some(Record { .. })"),
        kind("branch 0299b-9/12 was answered Committed; the log says None")
    );
    assert_ne!(kind("slot 7: no value"), kind("slot 7: two values"));
}

/// Shrinking leaves only what is needed: two of twenty faults, and not a third that fails in another way.
#[test]
fn shrinking_leaves_what_the_failure_needs() {
    let faults: Vec<(u64, Fault)> = (1..=20).map(|at| (at * 100_000, Fault::Pause(ONE, at))).collect();
    let has = |plan: &Plan, length: u64| {
        plan.faults()
            .any(|(_, fault)| *fault == Fault::Pause(ONE, length))
    };
    let judge = |plan: &Plan| match (has(plan, 3), has(plan, 11)) {
        (true, true) => Some(failure("replica 1: two pauses")),
        // Another bug, which is easier to reach.
        (true, false) => Some(failure("replica 1: one pause")),
        _ => None,
    };
    let (plan, failed) = shrink(small_plan(faults), failure("replica 2: two pauses"), judge);
    let [(_, first), (second_at, second)] = &plan.draw.plan[..] else {
        panic!("two are needed: {:?}", plan.draw.plan)
    };
    assert_eq!([first, second], [&Fault::Pause(ONE, 3), &Fault::Pause(ONE, 11)]);
    assert_eq!(failed, failure("replica 1: two pauses"));
    assert_eq!(plan.draw.transaction_count, 1);
    assert!(*second_at < 10_000, "what lies between them is shortened");
}

/// A real failure: two of three directories are wiped, which no log survives, among faults that do not matter. L10
/// keeps such a cluster from deciding anything, so it does not come to rest.
#[test]
fn a_real_failure_is_shrunk_to_its_cause() {
    let mut plan = small_plan(vec![
        (400_000, Fault::BreakSessions),
        (700_000, Fault::Pause(ReplicaId(3), 10_000)),
        (800_000, Fault::PauseActor(ActorId(4), 100_000)),
        (1_000_000, Fault::Wipe(ONE)),
        (1_000_000, Fault::Wipe(TWO)),
        (1_500_000, Fault::Mend),
        (1_800_000, Fault::CrashActor(ActorId(0))),
    ]);
    plan.draw.sizes.bank = 2;
    let found = run(&plan, Detail::Hash).result.expect_err("a lost majority");
    let (small, failed) = shrink(plan, found, |plan| run(plan, Detail::Hash).result.err());
    let left: Vec<&Fault> = small.draw.plan.iter().map(|(_, fault)| fault).collect();
    assert_eq!(left, [&Fault::Wipe(ONE), &Fault::Wipe(TWO)], "{failed:?}");
    assert_eq!(small.draw.sizes, Sizes::default(), "the bank has no part in it");
    let read = Plan::parse(&small.to_text()).expect("a shrunk plan is one that can be kept");
    assert_eq!(run(&read, Detail::Hash).result, Err(failed));
}

fn kept_plans() -> Vec<PathBuf> {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("regressions");
    let entries = fs::read_dir(&directory).expect("the folder of plans");
    let files = entries.map(|entry| entry.expect("an entry").path());
    files
        .filter(|path| path.extension().is_some_and(|extension| extension == "plan"))
        .collect()
}

/// Each plan is one bug that was found; its text says which. As the system changes, a fault may find nothing to strike
/// any more. If no fault of a plan strikes, the plan has become a quiet run, and must be aimed anew.
#[test]
fn what_failed_once_does_not_fail_again() {
    let mut quiet = Vec::new();
    for file in kept_plans() {
        let text = fs::read_to_string(&file).expect("a file");
        let file = file.display().to_string();
        let plan = Plan::parse(&text).unwrap_or_else(|error| panic!("{file}: {error}"));
        let ending = run(&plan, Detail::Hash);
        assert!(
            ending.result.is_ok(),
            "{file}: {:?}\ncargo sim --plan {file}",
            ending.result
        );
        let counts = ending.points.counts();
        let mut struck = counts.iter().filter(|(_, count)| **count > 0);
        let strikes = ["fault", "disk fault", "network", "ambush", "rush"];
        if !plan.draw.plan.is_empty() && !struck.any(|((group, _), _)| strikes.contains(group)) {
            quiet.push(file);
        }
    }
    assert!(quiet.is_empty(), "nothing strikes any more in {quiet:?}");
}

//! Plan files: serialization, shrinking and the regression plans.

use std::fs;
use std::path::{Path, PathBuf};
use synod_proto::ids::ReplicaId;
use synod_simulator::actors::ActorId;
use synod_simulator::checkers::Violation;
use synod_simulator::faults::Fault;
use synod_simulator::plan::Plan;
use synod_simulator::plan::runner::run;
use synod_simulator::plan::shrink::shrink;
use synod_simulator::trace::TraceDetail;
use synod_simulator::workloads::WorkloadSizes;

const ONE: ReplicaId = ReplicaId(1);
const TWO: ReplicaId = ReplicaId(2);

fn small_plan(faults: Vec<(u64, Fault)>) -> Plan {
    let mut plan = Plan::from_seed(1);
    plan.spec.transaction_count = 2;
    plan.spec.sizes = WorkloadSizes::default();
    (plan.spec.setup.replica_count, plan.spec.setup.spare_count) = (3, 0);
    plan.spec.setup.client_network.loss_ppm = 0;
    (plan.spec.awaits_watermark, plan.spec.majority_heal_seed) = (false, None);
    plan.spec.faults_us = 4_000_000;
    plan.spec.schedule = faults;
    plan
}

/// A plan file replays to the same trace as the seed that generated it, without the generator.
#[test]
fn plan_file_replays_like_its_seed() {
    for seed in [2, 5] {
        let drawn = Plan::from_seed(seed);
        let read = Plan::parse(&drawn.to_text()).expect("a serialized plan parses");
        let report = run(&drawn, TraceDetail::Lines).result;
        assert!(report.is_ok(), "{report:?}");
        assert_eq!(run(&read, TraceDetail::Lines).result, report);
    }
}

#[test]
fn a_mistyped_plan_is_rejected() {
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
fn failures_of_one_checker_share_a_signature() {
    let kind = |text: &str| failure(text).kind();
    assert_eq!(
        kind("slot 248: replica 3 decided a value that differs from the one decided earlier"),
        kind("slot 7: replica 1 decided a value that differs from the one decided earlier")
    );
    assert_eq!(
        kind("branch 0199a-2/77 received Committed; the log has Some(Record { .. })"),
        kind("branch 0299b-9/12 received Committed; the log has None")
    );
    assert_ne!(kind("slot 7: no value"), kind("slot 7: two values"));
}

/// Shrinking keeps only the two of twenty faults that the failure needs, and does not switch to a different
/// failure.
#[test]
fn shrinking_keeps_only_necessary_faults() {
    let faults: Vec<(u64, Fault)> = (1..=20).map(|at| (at * 100_000, Fault::Pause(ONE, at))).collect();
    let has = |plan: &Plan, length: u64| {
        plan.faults()
            .any(|(_, fault)| *fault == Fault::Pause(ONE, length))
    };
    let judge = |plan: &Plan| match (has(plan, 3), has(plan, 11)) {
        (true, true) => Some(failure("replica 1: two pauses")),
        // A different bug that is easier to trigger.
        (true, false) => Some(failure("replica 1: one pause")),
        _ => None,
    };
    let (plan, failed) = shrink(small_plan(faults), failure("replica 2: two pauses"), judge);
    let [(_, first), (second_at, second)] = &plan.spec.schedule[..] else {
        panic!("expected two faults: {:?}", plan.spec.schedule)
    };
    assert_eq!([first, second], [&Fault::Pause(ONE, 3), &Fault::Pause(ONE, 11)]);
    assert_eq!(failed, failure("replica 1: two pauses"));
    assert_eq!(plan.spec.transaction_count, 1);
    assert!(*second_at < 10_000, "the time between the faults is shortened");
}

/// A real failure: among irrelevant faults, two of three data directories are wiped, which no replicated log
/// survives. L10 keeps such a cluster from deciding anything, so it does not converge.
#[test]
#[ignore = "long"]
fn a_real_failure_is_shrunk_to_its_cause() {
    let mut plan = small_plan(vec![
        (400_000, Fault::BreakSessions),
        (700_000, Fault::Pause(ReplicaId(3), 10_000)),
        (800_000, Fault::PauseActor(ActorId(4), 100_000)),
        (1_000_000, Fault::Wipe(ONE)),
        (1_000_000, Fault::Wipe(TWO)),
        (1_500_000, Fault::Heal),
        (1_800_000, Fault::CrashActor(ActorId(0))),
    ]);
    plan.spec.sizes.bank = 2;
    let found = run(&plan, TraceDetail::Hash)
        .result
        .expect_err("losing a majority fails the run");
    let (small, failed) = shrink(plan, found, |plan| run(plan, TraceDetail::Hash).result.err());
    let left: Vec<&Fault> = small.spec.schedule.iter().map(|(_, fault)| fault).collect();
    assert_eq!(left, [&Fault::Wipe(ONE), &Fault::Wipe(TWO)], "{failed:?}");
    assert_eq!(
        small.spec.sizes,
        WorkloadSizes::default(),
        "the bank workload is irrelevant to the failure"
    );
    let read = Plan::parse(&small.to_text()).expect("a shrunk plan parses");
    assert_eq!(run(&read, TraceDetail::Hash).result, Err(failed));
}

fn regression_plans() -> Vec<PathBuf> {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("regressions");
    let entries = fs::read_dir(&directory).expect("the plan directory is readable");
    let files = entries.map(|entry| entry.expect("the directory entry is readable").path());
    files
        .filter(|path| path.extension().is_some_and(|extension| extension == "plan"))
        .collect()
}

/// Each plan reproduces one past bug, which its description names. As the system changes, a fault may stop
/// having an effect. If none of a plan's faults has one, the plan tests nothing and must be retargeted.
#[test]
fn regression_plans_pass() {
    let mut quiet = Vec::new();
    for file in regression_plans() {
        let text = fs::read_to_string(&file).expect("a file");
        let file = file.display().to_string();
        let plan = Plan::parse(&text).unwrap_or_else(|error| panic!("{file}: {error}"));
        let run_result = run(&plan, TraceDetail::Hash);
        assert!(
            run_result.result.is_ok(),
            "{file}: {:?}\ncargo sim --plan {file}",
            run_result.result
        );
        let counts = run_result.points.counts();
        let mut reached = counts.iter().filter(|(_, count)| **count > 0);
        let fault_groups = ["fault", "disk fault", "network", "triggered fault", "burst"];
        if !plan.spec.schedule.is_empty() && !reached.any(|((group, _), _)| fault_groups.contains(group)) {
            quiet.push(file);
        }
    }
    assert!(quiet.is_empty(), "no fault has an effect any longer in {quiet:?}");
}

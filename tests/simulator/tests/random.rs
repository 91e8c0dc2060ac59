//! Randomized simulation of whole clusters: no invariant may be violated, and all work must eventually
//! complete.
//!
//! These tests run only a few seeds; `cargo sim` runs any number.

use std::collections::BTreeSet;
use synod_proto::limits::DEFAULT_WATERMARK_LAG_MS;
use synod_simulator::actors::{Actor, ActorContext};
use synod_simulator::faults::Fault;
use synod_simulator::faults::client_links::LinkDirection;
use synod_simulator::plan::Plan;
use synod_simulator::plan::runner::run;
use synod_simulator::plan::seed::replay_line;
use synod_simulator::plan::stats::SimStats;
use synod_simulator::run::{RunReport, RunSpec};
use synod_simulator::trace::TraceDetail;
use synod_simulator::world::{World, WorldSetup};

/// Distinct from the seeds that `tests/run` has already run, which start at 1 and at the commit hash.
const FIRST_SEED: u64 = 1_000_001;
const SEED_COUNT: u64 = 24;

#[test]
#[ignore = "long"]
fn random_faults_preserve_safety_and_healed_clusters_converge() {
    let (mut stats, mut failures) = (SimStats::default(), Vec::new());
    for seed in FIRST_SEED..FIRST_SEED + SEED_COUNT {
        let plan = Plan::from_seed(seed);
        let run_result = run(&plan, TraceDetail::Hash);
        stats.add(&plan, &run_result);
        if let Err(failure) = run_result.result {
            failures.push(format!(
                "{}\n{}",
                failure.0,
                replay_line(&format!("--seed {seed}"))
            ));
        }
    }
    println!("{}", stats.to_text());
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

/// The same seed produces a byte-identical run, so a seed is a complete bug report.
#[test]
fn same_seed_produces_same_trace() {
    let report = |seed| -> RunReport {
        let result = run(&Plan::from_seed(seed), TraceDetail::Lines).result;
        result.unwrap_or_else(|failure| panic!("seed {seed}: {}", failure.0))
    };
    for seed in [3, 11] {
        let first = report(seed);
        assert_eq!(first, report(seed));
        assert_ne!(first.trace_hash, report(seed + 1).trace_hash);
    }
}

/// T9: the rule that a commit with an unacknowledged branch is kept forever is exercised only by a service
/// outage longer than the watermark lag. (The longest outage used to be 10 s.)
#[test] // Covers T9.
fn every_long_run_has_an_outage_beyond_the_watermark_lag() {
    let lag_us = DEFAULT_WATERMARK_LAG_MS * 1_000;
    let specs = (1..=100).map(|seed| RunSpec::new(seed, TraceDetail::Hash));
    let long: Vec<RunSpec> = specs.filter(|spec| spec.faults_us > lag_us).collect();
    assert!(!long.is_empty());
    for spec in long {
        let mut unreachable = BTreeSet::new();
        for (at, fault) in &spec.schedule {
            if let Fault::CutClientLink(_, replica, LinkDirection::Both, length) = fault
                && *length > lag_us
                && at + length <= spec.faults_us
            {
                unreachable.insert(*replica);
            }
        }
        assert_eq!(unreachable, spec.setup.machines(), "seed {}", spec.setup.seed);
    }
}

/// A service whose next timer is always due.
#[derive(Debug)]
struct BusyLoopActor;

impl Actor for BusyLoopActor {
    fn on_start(&mut self, context: &mut ActorContext<'_>) {
        context.wake_after(1_000_000, 0);
    }

    fn on_wake(&mut self, context: &mut ActorContext<'_>, token: u64) {
        context.wake_after(0, token);
    }
}

/// A run in which virtual time stopped advancing used to hang without reporting its seed.
#[test]
fn infinite_event_loop_fails_the_run() {
    let mut world = World::new(WorldSetup::scripted(1, 3)).expect("a world");
    world.add_actor(BusyLoopActor);
    let violation = world.run_for(2_000_000).expect_err("time does not advance");
    assert!(violation.0.contains("not advancing at 1000000 us"), "{violation}");
}

//! Seeded runs of whole clusters: whatever happens, no checker may find anything, and in the end all work must be done.
//!
//! These are a few runs for `cargo test`; `cargo sim` plays as many as you like.

use std::collections::BTreeSet;
use synod_proto::limits::WATERMARK_LAG_MS_DEFAULT;
use synod_simulator::actors::{Actor, Scene};
use synod_simulator::faults::Fault;
use synod_simulator::faults::lines::Direction;
use synod_simulator::plan::Plan;
use synod_simulator::plan::figures::Figures;
use synod_simulator::plan::play::run;
use synod_simulator::plan::seed::replay_line;
use synod_simulator::run::{Draw, Report};
use synod_simulator::trace::Detail;
use synod_simulator::world::{Setup, World};

/// Not the seeds that `tests/run` has played before, which count from 1 and from its commit on.
const FIRST_SEED: u64 = 1_000_001;
const SEED_COUNT: u64 = 24;

#[test]
fn random_faults_break_nothing_and_healed_clusters_come_to_rest() {
    let (mut figures, mut failures) = (Figures::default(), Vec::new());
    for seed in FIRST_SEED..FIRST_SEED + SEED_COUNT {
        let plan = Plan::of_seed(seed);
        let ending = run(&plan, Detail::Hash);
        figures.add(&plan, &ending);
        if let Err(failure) = ending.result {
            failures.push(format!(
                "{}\n{}",
                failure.0,
                replay_line(&format!("--seed {seed}"))
            ));
        }
    }
    println!("{}", figures.to_text());
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

/// A seed is a bug report: the same one does the same, to the byte.
#[test]
fn the_same_seed_leaves_the_same_trace() {
    let report = |seed| -> Report {
        let result = run(&Plan::of_seed(seed), Detail::Lines).result;
        result.unwrap_or_else(|failure| panic!("seed {seed}: {}", failure.0))
    };
    for seed in [3, 11] {
        let first = report(seed);
        assert_eq!(first, report(seed));
        assert_ne!(first.trace_hash, report(seed + 1).trace_hash);
    }
}

/// T9: "a commit with an unacknowledged branch is kept for ever" is met only by a service that is away for longer than
/// the watermark's lag. (The longest absence used to be 10 s.)
#[test]
fn t9_in_every_long_seed_a_service_is_away_while_the_watermark_passes() {
    let lag_us = WATERMARK_LAG_MS_DEFAULT * 1_000;
    let draws = (1..=100).map(|seed| Draw::new(seed, Detail::Hash));
    let long: Vec<Draw> = draws.filter(|draw| draw.faults_us > lag_us).collect();
    assert!(!long.is_empty());
    for draw in long {
        let mut away = BTreeSet::new();
        for (at, fault) in &draw.plan {
            if let Fault::CutLine(_, replica, Direction::Both, length) = fault
                && *length > lag_us
                && at + length <= draw.faults_us
            {
                away.insert(*replica);
            }
        }
        assert_eq!(away, draw.setup.machines(), "seed {}", draw.setup.seed);
    }
}

/// A service whose next timer is always due.
#[derive(Debug)]
struct Restless;

impl Actor for Restless {
    fn on_start(&mut self, scene: &mut Scene<'_>) {
        scene.wake_after(1_000_000, 0);
    }

    fn on_wake(&mut self, scene: &mut Scene<'_>, token: u64) {
        scene.wake_after(0, token);
    }
}

/// A run in which the time stands still used to go on for ever, and nobody was told its seed.
#[test]
fn a_run_without_end_is_a_failure() {
    let mut world = World::new(Setup::scripted(1, 3)).expect("a world");
    world.add_actor(Restless);
    let violation = world.run_for(2_000_000).expect_err("the time stands still");
    assert!(violation.0.contains("stands still at 1000000 us"), "{violation}");
}

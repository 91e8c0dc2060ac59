//! TCC steps in the simulated bank's services, through the real scope, intent table and relay.

use std::collections::BTreeSet;
use synod_simulator::run::{self, RunSpec};
use synod_simulator::trace::TraceDetail;
use synod_simulator::workloads::steps::REQUIRED;

/// Seeds that together reached every coverage point when they were chosen. If a change to the simulator makes them miss
/// one, the test continues with the short runs among the other seeds, up to the last.
const CHOSEN_SEEDS: [u64; 3] = [44, 96, 115];
const LAST_SEED: u64 = 1_000;

/// Runs a simulation that must pass. Returns its trace hash and the coverage points of steps that it reached.
fn simulate(spec: &RunSpec) -> (u64, BTreeSet<&'static str>) {
    let (result, world) = run::simulate(spec);
    if let Err(violation) = result {
        panic!("seed {}: {violation}", spec.setup.seed);
    }
    let world = world.expect("the run started");
    let counts = world.checkers.coverage.counts().into_iter();
    let reached = counts.filter(|&((group, _), count)| group == "steps" && count > 0);
    (world.trace.hash(), reached.map(|((_, name), _)| name).collect())
}

fn specs() -> impl Iterator<Item = RunSpec> {
    let seeds = CHOSEN_SEEDS.into_iter().chain(1..=LAST_SEED);
    let specs = seeds.map(|seed| RunSpec::new(seed, TraceDetail::Hash));
    specs.filter(|spec| spec.sizes.has_steps && spec.faults_us <= 60_000_000)
}

/// The checkers pass in runs that together reach every coverage point of steps.
#[test] // Covers B22.
fn steps_are_either_confirmed_or_cancelled_in_reverse_order_under_faults() {
    let mut missing: BTreeSet<&str> = REQUIRED.iter().copied().collect();
    for spec in specs() {
        missing = &missing - &simulate(&spec).1;
        if missing.is_empty() {
            return;
        }
    }
    panic!("never reached: {missing:?}");
}

#[test]
fn the_same_seed_gives_the_same_run() {
    let spec = specs().next().expect("some seed has steps");
    assert_eq!(simulate(&spec), simulate(&spec));
}

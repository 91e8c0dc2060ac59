//! Messaging between the simulated bank's services, through the real outbox, relay and inbox.

use synod_simulator::run::{self, RunSpec};
use synod_simulator::trace::TraceDetail;

fn spec(seed: u64) -> RunSpec {
    let mut spec = RunSpec::new(seed, TraceDetail::Hash);
    (spec.sizes.has_messages, spec.sizes.has_steps) = (true, false);
    // The seeds were chosen for the paths that they reach, which an intruder changes. Random seeds combine both.
    spec.sizes.has_intruder = false;
    spec
}

/// Runs a simulation that must pass. Returns its trace hash and a lookup for the messaging coverage counters.
fn counts(spec: &RunSpec) -> (u64, impl Fn(&str) -> u64 + use<>) {
    let (result, world) = run::simulate(spec);
    if let Err(violation) = result {
        panic!("seed {}: {violation}", spec.setup.seed);
    }
    let world = world.expect("the run started");
    let counts = world.checkers.coverage.counts();
    let count = move |name: &str| {
        let of_messages = counts
            .iter()
            .find(|(point, _)| point.0 == "messages" && point.1 == name);
        of_messages.map_or(0, |(_, count)| *count)
    };
    (world.trace.hash(), count)
}

/// H6, H7: without faults every published message is applied, and no run is interrupted.
#[test]
fn all_messages_are_delivered_without_faults() {
    let mut spec = spec(2);
    spec.schedule.clear();
    spec.setup.client_network.loss_ppm = 0;
    spec.majority_heal_seed = None;
    let (_, count) = counts(&spec);
    assert!(count("run delivered") > 20, "{}", count("run delivered"));
    assert!(count("message published in a branch") > 0);
    assert!(count("local transaction published") > 0);
    assert_eq!(count("run interrupted"), 0);
}

/// The checkers pass in runs that contain the faults which threaten exactly-once delivery. If a change to the simulator
/// makes these seeds miss one, choose others from the statistics of `cargo sim --seed N`.
#[test] // Covers H7, H8, H17, H18.
fn messages_take_effect_once_under_faults() {
    let runs = [2, 4, 5].map(|seed| counts(&spec(seed)).1);
    for point in [
        "dead letter forced",
        "duplicate detected by the inbox",
        "duplicate from before the horizon",
        "failing relay offered its lease",
        "run reserved",
        "message sent by two relays at once",
        "run arrived late",
        "sender restored from a backup",
        "results named a reused sequence number",
        "completion woke a relay",
        "duplicate of a transactional handler",
        "handled message waited for its transaction",
    ] {
        assert!(
            runs.iter().any(|count| count(point) > 0),
            "never reached: {point}"
        );
    }
}

/// Runs with messaging are deterministic too.
#[test]
fn the_same_seed_gives_the_same_run() {
    let spec = spec(5);
    let (first, count) = counts(&spec);
    assert!(count("run delivered") > 0);
    assert_eq!(first, counts(&spec).0);
}

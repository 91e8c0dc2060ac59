//! Runs the production drivers on turmoil's simulated network and clock: three replicas (driver, peer
//! transport, gRPC services), two bank services (session, tower layer, redb) and clients. Resends, redirects,
//! deadlines, keep-alives and streams all use production code. The initiator retries whole transactions
//! ([`Participant::transaction`]), and clients retry their requests under the same transfer name. One transfer in three
//! uses a shared branch in the other service. Messaging is covered by the process tests instead.
//!
//! | module | provides |
//! |---|---|
//! | [`plan`] | the transfers and faults of a seed, generated before the run |
//! | [`world`] | runs a plan, heals all faults and checks the final state |
//! | [`replica`], [`bank_service`], [`client`], [`audit`] | the hosts |
//! | [`history`], [`verify`] | the recorded history and the invariants |
//! | [`coverage`] | coverage of driver states, counted from log events |
//! | [`net`], [`store`] | the simulated network, and real resource managers on in-memory disks |
//!
//! `SYNOD_TURMOIL_SEED=17` runs one seed and `SYNOD_TURMOIL_SEED=1000..2000` a range. `RUST_LOG` selects the
//! log output.
//!
//! A seed determines the plan, to the millisecond, and turmoil's latencies. Runs are not fully deterministic,
//! however, so unlike `cargo sim` this test compares no trace hash. turmoil builds one tokio runtime per
//! host, whose `select!` starts at a random branch (seeding it requires `tokio_unstable`). Synod's ids, the
//! gRPC stack's hash maps and HTTP/2 use operating system randomness, which safe Rust cannot replace. A
//! failure that depends on one interleaving may therefore need several runs of its seed. Exact replay is
//! provided by `cargo sim`, which has its own drivers.
#![forbid(unsafe_code)]
#![allow(unreachable_pub, reason = "modules of a single test binary")]

mod audit;
mod bank_service;
mod client;
mod coverage;
mod history;
mod net;
mod panics;
mod plan;
mod replica;
mod store;
mod verify;
mod world;

use std::io::Write as _;
use std::ops::Range;
use std::panic::catch_unwind;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Instant;

use plan::TurmoilPlan;
use world::{InjectedBug, TurmoilStats};

/// The seeds run by `./tests/run --long`.
const SEEDS: Range<u64> = 1..51;

/// The seeds run by default.
const FIRST_SEEDS: Range<u64> = 1..6;

/// Writes directly to stderr, bypassing test output capture, so that every run shows its statistics.
fn print_uncaptured(text: &str) {
    let _ignored = writeln!(std::io::stderr(), "{text}");
}

fn seeds() -> Range<u64> {
    let Ok(text) = std::env::var("SYNOD_TURMOIL_SEED") else {
        return SEEDS;
    };
    let number = |text: &str| {
        text.parse()
            .expect("SYNOD_TURMOIL_SEED must be a seed or FIRST..END")
    };
    match text.split_once("..") {
        Some((first, end)) => number(first)..number(end),
        None => number(&text)..number(&text) + 1,
    }
}

/// T2, T4, T6, T7, T8: under any network and process faults, each transaction has one outcome, every response
/// agrees with it, and each database ends up with exactly the committed effects.
#[test]
#[ignore = "long"]
fn seeds_hold() {
    check_seeds(seeds());
}

/// The same check with a few seeds, as a smoke test of the drivers.
#[test]
fn invariants_hold_for_first_seeds() {
    check_seeds(FIRST_SEEDS);
}

fn check_seeds(seeds: Range<u64>) {
    coverage::install_subscriber();
    let next = AtomicU64::new(seeds.start);
    let total = Mutex::new(TurmoilStats::default());
    let failures = Mutex::new(Vec::new());
    let started = Instant::now();
    thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                coverage::count();
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= seeds.end {
                        return;
                    }
                    let run = std::panic::catch_unwind(|| {
                        world::run(&TurmoilPlan::generate(seed), InjectedBug::None)
                    });
                    let run = run.unwrap_or_else(|_| Err("panicked; see the output above".to_owned()));
                    match run {
                        Ok(report) => total.lock().unwrap().add(&report),
                        Err(text) => {
                            print_uncaptured(&format!(
                                "seed {seed}: {text}\nreplay: SYNOD_TURMOIL_SEED={seed} ./tests/run seeds_hold"
                            ));
                            failures.lock().unwrap().push(seed);
                        }
                    }
                }
            });
        }
    });
    let total = total.into_inner().unwrap();
    print_uncaptured(&format!(
        "turmoil: seeds {}..{} in {:.1} s; {total}",
        seeds.start,
        seeds.end,
        started.elapsed().as_secs_f64()
    ));
    let failures = failures.into_inner().unwrap();
    assert!(failures.is_empty(), "failed seeds: {failures:?}");
    if seeds == SEEDS {
        // Check that the faults had an effect and that the system made progress despite them.
        assert!(total.committed_count > 300, "{total}");
        assert!(total.aborted_count > 50, "{total}");
        assert!(total.in_doubt_count > 0, "{total}");
        assert!(total.unreported_count > 0, "{total}");
        assert!(total.deadline_count > 0, "{total}");
        assert!(total.retried_count > 50, "{total}");
        assert!(total.shared_count > 50, "{total}");
        assert_eq!(
            total.faults.len(),
            10,
            "every kind of fault was injected: {total}"
        );
        let reached = coverage::counts();
        print_uncaptured(&format!("turmoil: coverage {reached:?}"));
        assert!(
            reached.values().all(|count| *count > 0),
            "a coverage point was never reached: {reached:?}\n{}",
            coverage::all()
        );
    }
}

/// The same seed always generates the same plan, so a seed is a bug report.
#[test]
fn seed_determines_plan() {
    let plans: Vec<TurmoilPlan> = SEEDS.map(TurmoilPlan::generate).collect();
    let again: Vec<TurmoilPlan> = SEEDS.map(TurmoilPlan::generate).collect();
    assert_eq!(plans, again);
    assert!(plans.windows(2).all(|pair| pair[0].calls != pair[1].calls));
}

#[test]
#[ignore = "long"]
fn ignored_fsync_is_detected() {
    assert_detected(
        InjectedBug::ServiceDiskIgnoresFsync,
        2,
        &["holds the transfers", "prepared branches"],
    );
}

#[test]
#[ignore = "long"]
fn rolled_back_replica_is_detected() {
    assert_detected(InjectedBug::ReplicaDiskRollsBack, 2, &["admission rejected"]);
}

#[test]
#[ignore = "long"]
fn guessed_outcome_is_detected() {
    assert_detected(InjectedBug::InitiatorGuesses, 5, &["received Committed"]);
}

/// Checks that one of the regular seeds detects the injected bug with one of the expected messages.
/// `first_seed` usually does.
fn assert_detected(bug: InjectedBug, first_seed: u64, messages: &[&str]) {
    let is_expected = |failure: &String| messages.iter().any(|message| failure.contains(message));
    let found = (first_seed..SEEDS.end).find(|seed| {
        // redb may panic on the file left by a disk that ignores fsync. A panic does not count: an expected
        // message must appear.
        let run = catch_unwind(|| world::run(&TurmoilPlan::generate(*seed), bug));
        run.is_ok_and(|run| run.err().as_ref().is_some_and(is_expected))
    });
    let seed = found.unwrap_or_else(|| panic!("{bug:?} was not detected"));
    print_uncaptured(&format!("turmoil: {bug:?} detected by seed {seed}"));
}

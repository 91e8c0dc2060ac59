//! `cargo sim`: deterministic simulation of whole clusters in virtual time, on all cores.
//!
//! A failed run saves its plan to a file and prints a replay command on standard output. Statistics go to
//! standard output, progress to standard error. Exit code 0: no violation. 1: a violation, or a coverage
//! point that this many seeds must reach was missed. 2: invalid command line or plan.

use clap::Parser;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};
use synod_simulator::checkers::Violation;
use synod_simulator::plan::Plan;
use synod_simulator::plan::runner::run;
use synod_simulator::plan::seed::{commit, parse_seed, replay_line};
use synod_simulator::plan::shrink::shrink;
use synod_simulator::plan::stats::SimStats;
use synod_simulator::threads::{core_count, parallel_map};
use synod_simulator::trace::TraceDetail;

/// Time limit for shrinking one plan; a long run takes seconds.
const MAX_SHRINK_TIME: Duration = Duration::from_secs(90);

/// A search stops after this many failures.
const MAX_FAILURES: usize = 10;

/// Maximum number of failures to shrink per search; most are the same bug.
const MAX_SHRUNK: usize = 2;

/// Directory for the plans of failed runs.
const PLANS: &str = "target/sim";

/// Deterministic simulation of whole clusters in virtual time.
#[derive(Debug, Parser)]
#[command(name = "cargo sim", bin_name = "cargo sim")]
struct SimArgs {
    /// The seed, or the first of several: a number or a commit hash (its first 16 hexadecimal digits are
    /// used).
    #[arg(long, value_name = "N|HASH", value_parser = parse_seed)]
    seed: Option<u64>,
    /// Number of seeds to run, starting at --seed or at 1.
    #[arg(long, value_name = "N", conflicts_with_all = ["minutes", "plan"])]
    seeds: Option<u64>,
    /// Run seeds for N minutes, starting at --seed or at a random seed.
    #[arg(long, value_name = "N", conflicts_with = "plan")]
    minutes: Option<u64>,
    /// Run this plan instead of generating one from a seed.
    #[arg(long, value_name = "FILE", conflicts_with = "seed")]
    plan: Option<PathBuf>,
    /// Shrink the plans of failed runs for as long as they still fail.
    #[arg(long)]
    shrink: bool,
    /// Print the last N events of a single run, whether or not it fails.
    #[arg(long, value_name = "N", default_value_t = 0)]
    trace: usize,
}

/// Statistics and failures of a set of runs.
type SearchResults = (SimStats, Vec<(Plan, Violation)>);

fn main() -> ExitCode {
    let arguments = SimArgs::parse();
    // Panics on other threads are reported as violations.
    let show = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        if std::thread::current().name() == Some("main") {
            show(panic);
        }
    }));
    let (stats, failures) = match (&arguments.plan, arguments.seed) {
        (Some(file), _) => {
            let text = std::fs::read_to_string(file).map_err(|error| error.to_string());
            match text.and_then(|text| Plan::parse(&text).map_err(|error| error.to_string())) {
                Ok(plan) => run_one(&plan, arguments.trace),
                Err(error) => {
                    eprintln!("{}: {error}", file.display());
                    return ExitCode::from(2);
                }
            }
        }
        (None, Some(seed)) if arguments.seeds.is_none() && arguments.minutes.is_none() => {
            run_one(&Plan::from_seed(seed), arguments.trace)
        }
        _ => search_seeds(&arguments),
    };
    print!("{}", stats.to_text());
    let gaps = stats.coverage_gaps();
    gaps.iter().for_each(|gap| eprintln!("{gap}"));
    let is_good = failures.is_empty() && gaps.is_empty();
    for (index, (plan, failure)) in failures.iter().enumerate() {
        let is_shrunk = arguments.shrink && index < MAX_SHRUNK;
        report(&arguments, plan.clone(), failure, is_shrunk);
    }
    ExitCode::from(u8::from(!is_good))
}

/// Runs one plan with detailed output.
fn run_one(plan: &Plan, event_count: usize) -> SearchResults {
    let detail = match event_count {
        0 => TraceDetail::Hash,
        _ => TraceDetail::Lines,
    };
    let ending = run(plan, detail);
    if let Some(world) = &ending.world {
        let events = world.trace.tail(event_count);
        events.iter().for_each(|line| eprintln!("{line}"));
        eprintln!("trace hash {:016x}", world.trace.hash());
        for (id, host) in world.hosts.iter().filter(|_| ending.result.is_err()) {
            let status = host.replica().map(|replica| replica.status());
            eprintln!("replica {id}: {status:?}");
        }
    }
    let mut stats = SimStats::default();
    stats.add(plan, &ending);
    let failure = ending.result.err().map(|failure| (plan.clone(), failure));
    (stats, failure.into_iter().collect())
}

fn search_seeds(arguments: &SimArgs) -> SearchResults {
    let first = match (arguments.seed, arguments.minutes) {
        (Some(seed), _) => seed,
        (None, None) => 1,
        (None, Some(_)) => getrandom::u64().expect("cannot obtain a random seed from the operating system"),
    };
    eprintln!("starting at seed {first}");
    let began_at = Instant::now();
    let length = arguments.minutes.map(|minutes| Duration::from_secs(60 * minutes));
    let count = match length {
        None => arguments.seeds.unwrap_or(200),
        Some(_) => u64::MAX,
    };
    let caught: Mutex<(SearchResults, Instant)> = Mutex::new((SearchResults::default(), began_at));
    let work = |number: u64| {
        let lock_caught = || caught.lock().unwrap_or_else(PoisonError::into_inner);
        let is_over = number >= count
            || length.is_some_and(|length| began_at.elapsed() >= length)
            || lock_caught().0.1.len() >= MAX_FAILURES;
        if is_over {
            return None;
        }
        let seed = first.wrapping_add(number);
        let plan = Plan::from_seed(seed);
        let ending = run(&plan, TraceDetail::Hash);
        let mut caught = lock_caught();
        let ((stats, failures), reported_at) = &mut *caught;
        stats.add(&plan, &ending);
        if let Err(failure) = ending.result {
            // Report immediately instead of at the end of a long search.
            eprintln!("seed {seed}: {}", failure.0);
            failures.push((plan, failure));
        }
        if reported_at.elapsed() > Duration::from_secs(5) {
            *reported_at = Instant::now();
            eprintln!("{:>6} s  {}", began_at.elapsed().as_secs(), stats.progress());
        }
        Some(())
    };
    parallel_map(core_count(), work);
    let ((stats, mut failures), _) = caught.into_inner().unwrap_or_else(PoisonError::into_inner);
    // Put the failure that is fastest to replay first.
    failures.sort_by_key(|(plan, _)| plan.spec.faults_us);
    (stats, failures)
}

/// Prints the replay command for a failure and saves its plan, plus a shrunk plan if requested.
fn report(arguments: &SimArgs, mut plan: Plan, failure: &Violation, is_shrunk: bool) {
    let seed = plan.spec.setup.seed;
    println!("\n{}", failure.0);
    plan.commit = commit().or(plan.commit);
    plan.violation = Some(failure.0.clone());
    match &arguments.plan {
        Some(file) => println!("{}", replay_line(&format!("--plan {}", file.display()))),
        None => {
            println!("{}", replay_line(&format!("--seed {seed}")));
            write(&format!("seed-{seed}.plan"), &plan);
        }
    }
    if !is_shrunk {
        return;
    }
    eprintln!("shrinking for up to {} s", MAX_SHRINK_TIME.as_secs());
    let began_at = Instant::now();
    let fails = |plan: &Plan| {
        let is_in_time = began_at.elapsed() < MAX_SHRINK_TIME;
        is_in_time
            .then(|| run(plan, TraceDetail::Hash).result.err())
            .flatten()
    };
    // Run on another thread so that expected panics are not printed.
    let mut shrunk = parallel_map(1, |number| {
        (number == 0).then(|| shrink(plan.clone(), failure.clone(), fails))
    });
    let (mut plan, failure) = shrunk.remove(0);
    plan.description = format!("seed {seed}, shrunk");
    plan.violation = Some(failure.0);
    write(&format!("seed-{seed}.shrunk.plan"), &plan);
}

fn write(name: &str, plan: &Plan) {
    let file = PathBuf::from(PLANS).join(name);
    let written = std::fs::create_dir_all(PLANS).and_then(|()| std::fs::write(&file, plan.to_text()));
    match written {
        Ok(()) => println!(
            "cargo sim --plan {} # {} faults",
            file.display(),
            plan.spec.schedule.len()
        ),
        Err(error) => eprintln!("{}: {error}", file.display()),
    }
}

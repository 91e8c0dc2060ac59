//! `cargo sim`: seeded runs of whole clusters in virtual time, on all cores.
//!
//! A run that fails leaves its plan as a file, and one line on standard output that replays it. Figures go to standard
//! output, progress to standard error. Exit code 0: nothing was found. 1: something was, or a point that so many seeds
//! have to reach was not. 2: the command line or a plan cannot be used.

use clap::Parser;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};
use synod_simulator::checkers::Violation;
use synod_simulator::plan::Plan;
use synod_simulator::plan::figures::Figures;
use synod_simulator::plan::play::run;
use synod_simulator::plan::seed::{commit, parse_seed, replay_line};
use synod_simulator::plan::shrink::shrink;
use synod_simulator::threads::{core_count, count_up};
use synod_simulator::trace::Detail;

/// The longest time that shrinking one plan may take: a long run takes seconds.
const SHRINK_TIME_MAX: Duration = Duration::from_secs(90);

/// A hunt ends after so many failures.
const FAILURES_MAX: usize = 10;

/// How many failures of one hunt are shrunk; most are the same bug.
const SHRUNK_COUNT_MAX: usize = 2;

/// Where plans of failures are written.
const PLANS: &str = "target/sim";

/// Seeded runs of whole clusters in virtual time.
#[derive(Debug, Parser)]
#[command(name = "cargo sim", bin_name = "cargo sim")]
struct Arguments {
    /// The seed, or the first of several: a number, or a commit hash (its first 16 hexadecimal digits count).
    #[arg(long, value_name = "N|HASH", value_parser = parse_seed)]
    seed: Option<u64>,
    /// How many seeds, from --seed on, or from 1.
    #[arg(long, value_name = "N", conflicts_with_all = ["minutes", "plan"])]
    seeds: Option<u64>,
    /// Run seeds for so many minutes, from --seed on, or from a random one.
    #[arg(long, value_name = "N", conflicts_with = "plan")]
    minutes: Option<u64>,
    /// Run this plan instead of what a seed draws.
    #[arg(long, value_name = "FILE", conflicts_with = "seed")]
    plan: Option<PathBuf>,
    /// Shrink the plans of failures, as far as they still fail.
    #[arg(long)]
    shrink: bool,
    /// How many of the last events of a single run are shown, whether or not it fails.
    #[arg(long, value_name = "N", default_value_t = 0)]
    trace: usize,
}

/// The figures and the failures of a set of runs.
type Caught = (Figures, Vec<(Plan, Violation)>);

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    // Panics of other threads are findings, and are shown as such.
    let show = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        if std::thread::current().name() == Some("main") {
            show(panic);
        }
    }));
    let (figures, failures) = match (&arguments.plan, arguments.seed) {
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
            run_one(&Plan::of_seed(seed), arguments.trace)
        }
        _ => hunt(&arguments),
    };
    print!("{}", figures.to_text());
    let gaps = figures.gaps();
    gaps.iter().for_each(|gap| eprintln!("{gap}"));
    let is_good = failures.is_empty() && gaps.is_empty();
    for (place, (plan, failure)) in failures.iter().enumerate() {
        let is_shrunk = arguments.shrink && place < SHRUNK_COUNT_MAX;
        report(&arguments, plan.clone(), failure, is_shrunk);
    }
    ExitCode::from(u8::from(!is_good))
}

/// One run in full detail.
fn run_one(plan: &Plan, event_count: usize) -> Caught {
    let detail = match event_count {
        0 => Detail::Hash,
        _ => Detail::Lines,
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
    let mut figures = Figures::default();
    figures.add(plan, &ending);
    let failure = ending.result.err().map(|failure| (plan.clone(), failure));
    (figures, failure.into_iter().collect())
}

fn hunt(arguments: &Arguments) -> Caught {
    let first = match (arguments.seed, arguments.minutes) {
        (Some(seed), _) => seed,
        (None, None) => 1,
        (None, Some(_)) => getrandom::u64().expect("the system has random numbers"),
    };
    eprintln!("from seed {first} on");
    let began_at = Instant::now();
    let length = arguments.minutes.map(|minutes| Duration::from_secs(60 * minutes));
    let count = match length {
        None => arguments.seeds.unwrap_or(200),
        Some(_) => u64::MAX,
    };
    let caught: Mutex<(Caught, Instant)> = Mutex::new((Caught::default(), began_at));
    let work = |number: u64| {
        let look = || caught.lock().unwrap_or_else(PoisonError::into_inner);
        let is_over = number >= count
            || length.is_some_and(|length| began_at.elapsed() >= length)
            || look().0.1.len() >= FAILURES_MAX;
        if is_over {
            return None;
        }
        let seed = first.wrapping_add(number);
        let plan = Plan::of_seed(seed);
        let ending = run(&plan, Detail::Hash);
        let mut caught = look();
        let ((figures, failures), told_at) = &mut *caught;
        figures.add(&plan, &ending);
        if let Err(failure) = ending.result {
            // At once: nobody needs to wait for the end of a long hunt.
            eprintln!("seed {seed}: {}", failure.0);
            failures.push((plan, failure));
        }
        if told_at.elapsed() > Duration::from_secs(5) {
            *told_at = Instant::now();
            eprintln!("{:>6} s  {}", began_at.elapsed().as_secs(), figures.progress());
        }
        Some(())
    };
    count_up(core_count(), work);
    let ((figures, mut failures), _) = caught.into_inner().unwrap_or_else(PoisonError::into_inner);
    // The quickest to replay comes first.
    failures.sort_by_key(|(plan, _)| plan.draw.faults_us);
    (figures, failures)
}

/// Says how to replay a failure, and writes its plan; a smaller one, too, if that is asked for.
fn report(arguments: &Arguments, mut plan: Plan, failure: &Violation, is_shrunk: bool) {
    let seed = plan.draw.setup.seed;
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
    eprintln!("shrinking, for up to {} s", SHRINK_TIME_MAX.as_secs());
    let began_at = Instant::now();
    let fails = |plan: &Plan| {
        let is_in_time = began_at.elapsed() < SHRINK_TIME_MAX;
        is_in_time.then(|| run(plan, Detail::Hash).result.err()).flatten()
    };
    // On another thread, so that expected panics are not shown.
    let mut shrunk = count_up(1, |number| {
        (number == 0).then(|| shrink(plan.clone(), failure.clone(), fails))
    });
    let (mut plan, failure) = shrunk.remove(0);
    plan.about = format!("seed {seed}, shrunk");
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
            plan.draw.plan.len()
        ),
        Err(error) => eprintln!("{}: {error}", file.display()),
    }
}

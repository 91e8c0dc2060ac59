//! The runner behind `./tests/mutations/run`: checks that the simulator detects each mutation.
//!
//! Each search runs in its own process, because selecting a mutation is permanent. A seed, scenario or
//! exploration that detects a mutation must pass in another process without it. The table goes to stdout, and
//! progress to stderr.
//!
//! The exit code is 0 if every mutation was detected as `bugs.rs` specifies, 1 if one was not detected or a
//! run failed without a mutation, and 2 if the command line is invalid.

mod search;

use clap::Parser;
use search::{SearchResult, detect, search_seeds};
use std::process::{Command, ExitCode, Stdio};
use synod_proto::mutation::{Bug, DetectionMethod, MUTATIONS, Mutation, select};
use synod_simulator::plan::seed::parse_seed;
use synod_simulator::threads::{core_count, parallel_map};

/// The CPU time of one search, since a mutation can keep a run from terminating. A limit on the elapsed time would also end
/// a search that is paused, or that runs at a low priority on a busy machine.
const MAX_CPU_SECONDS: u32 = 900;

/// Checks that the simulator detects deliberately introduced bugs (mutations).
#[derive(Debug, Parser)]
#[command(bin_name = "./tests/mutations/run", args_override_self = true)]
#[command(group(clap::ArgGroup::new("what").required(true).args(["list", "all", "bug"])))]
struct MutationArgs {
    /// List every mutation, the rule that it violates and its detection method.
    #[arg(long)]
    list: bool,
    /// Search for every mutation, then run as many seeds without one, which must pass.
    #[arg(long)]
    all: bool,
    /// Search for one mutation.
    #[arg(long, value_name = "NAME", value_parser = parse_bug)]
    bug: Option<Bug>,
    /// Search with at most N seeds instead of the specified detection methods.
    #[arg(long, value_name = "N")]
    seeds: Option<u64>,
    /// The first seed.
    #[arg(long, value_name = "SEED", default_value = "1", value_parser = parse_seed)]
    from: u64,
    /// Number of threads; defaults to the number of cores.
    #[arg(long, value_name = "N")]
    threads: Option<usize>,
    /// Run only the search with this index and print its result for the parent process.
    #[arg(long, hide = true)]
    only: Option<usize>,
    /// Run that search without the mutation, and with the first seed only.
    #[arg(long, hide = true)]
    without: bool,
}

/// A mutation and one method that must detect it.
type Search = (&'static Mutation, DetectionMethod);

fn parse_bug(text: &str) -> Result<Bug, String> {
    let named = MUTATIONS
        .iter()
        .find(|mutation| mutation.name.eq_ignore_ascii_case(text));
    named
        .map(|mutation| mutation.bug)
        .ok_or_else(|| "no mutation with this name; use --list to list them".to_string())
}

fn main() -> ExitCode {
    let arguments = MutationArgs::parse();
    let selected = MUTATIONS
        .iter()
        .filter(|mutation| arguments.bug.is_none_or(|bug| bug == mutation.bug));
    let searches = selected.flat_map(|mutation| match arguments.seeds {
        Some(count) => vec![(mutation, DetectionMethod::Seeds(count))],
        None => mutation
            .methods
            .iter()
            .map(|method| (mutation, *method))
            .collect(),
    });
    let searches: Vec<Search> = searches.collect();
    let thread_count = arguments.threads.unwrap_or_else(core_count).max(1);
    if let Some(number) = arguments.only {
        return search(&arguments, searches[number], thread_count);
    }
    if arguments.list {
        for (mutation, method) in searches {
            println!(
                "{:<28} {:<4} {:<48} {}",
                mutation.name,
                mutation.rule,
                describe_method(method),
                mutation.description
            );
        }
        return ExitCode::SUCCESS;
    }
    let outcomes = find_all(&searches, thread_count);
    let detected = outcomes
        .iter()
        .map(|outcome| outcome.as_ref().map(|outcome| outcome.found.is_some()));
    let results: Vec<(Search, Option<bool>)> = searches.iter().copied().zip(detected).collect();
    println!("| Mutation | Rule | Defect | Must be detected by |\n|---|---|---|---|");
    for group in results.chunk_by(|((left, _), _), ((right, _), _)| left.bug == right.bug) {
        println!("{}", row(group));
    }
    let mut passed =
        results.len() == searches.len() && results.iter().all(|&(_, is_detected)| is_detected == Some(true));
    if arguments.all {
        // Control run over as many seeds as any mutation may need: a failure there would be mistaken for a
        // detection.
        let counts = searches.iter().map(|(_, method)| match method {
            DetectionMethod::Seeds(count) => *count,
            DetectionMethod::Exploration(_) | DetectionMethod::Scenario(_) => 0,
        });
        let control = search_seeds(arguments.from, counts.max().unwrap_or_default(), thread_count);
        let found = control
            .found
            .map(|(seed, text)| format!("seed {seed} failed with {text}"));
        passed &= found.is_none();
        let found = found.unwrap_or_else(|| "no violation".to_string());
        println!("\nWithout a mutation: {found} in {} seeds.", control.seed_count);
    }
    ExitCode::from(u8::from(!passed))
}

// ---- child process ----

fn search(arguments: &MutationArgs, (mutation, method): Search, thread_count: usize) -> ExitCode {
    // Panics in runs are reported as violations.
    std::panic::set_hook(Box::new(|_| {}));
    let method = match method {
        DetectionMethod::Seeds(_) if arguments.without => DetectionMethod::Seeds(1),
        method => method,
    };
    if !arguments.without {
        select(mutation.bug);
    }
    let outcome = detect(method, arguments.from, thread_count);
    println!(
        "{}",
        serde_json::to_string(&outcome).expect("a search result is serializable")
    );
    ExitCode::SUCCESS
}

// ---- parent process ----

/// Runs the searches and returns their results in order; `None` for one that crashed or ran out of CPU time.
fn find_all(searches: &[Search], thread_count: usize) -> Vec<Option<SearchResult>> {
    // With fewer searches than threads, each search gets several threads.
    let threads_each = (thread_count / searches.len()).max(1);
    parallel_map(thread_count, |number| {
        let number = usize::try_from(number).ok()?;
        let (mutation, method) = searches.get(number)?;
        let outcome = find(number, threads_each);
        let text = describe_result(outcome.as_ref());
        eprintln!("{}, {}: {text}", mutation.name, describe_method(*method));
        Some(outcome)
    })
}

/// Runs a search in a child process. A failure that also occurs without the mutation does not count as a
/// detection.
fn find(number: usize, thread_count: usize) -> Option<SearchResult> {
    let mut outcome = run_child(number, &["--threads", &thread_count.to_string()])?;
    if let Some((seed, _)) = &outcome.found {
        let without = run_child(
            number,
            &["--threads", "1", "--from", &seed.to_string(), "--without"],
        )?;
        if let Some((_, text)) = without.found {
            eprintln!("also fails without the mutation: {text}");
            outcome.found = None;
        }
    }
    Some(outcome)
}

/// Runs this binary again with the same arguments, followed by overriding ones.
fn run_child(number: usize, overrides: &[&str]) -> Option<SearchResult> {
    let own = std::env::current_exe().expect("cannot locate the current executable");
    let output = Command::new("prlimit")
        .arg(format!("--cpu={MAX_CPU_SECONDS}"))
        .arg(own)
        .args(std::env::args_os().skip(1))
        .args(["--only", &number.to_string()])
        .args(overrides)
        .stderr(Stdio::inherit())
        .output()
        .expect("cannot start a child process with util-linux's `prlimit`");
    serde_json::from_slice(&output.stdout).ok()
}

// ---- output ----

fn describe_method(method: DetectionMethod) -> String {
    match method {
        DetectionMethod::Seeds(count) => format!("{count} seeds"),
        DetectionMethod::Exploration(name) => format!("exploration {name}"),
        DetectionMethod::Scenario(name) => format!("scenario {name}"),
    }
}

/// Formats a search's result for the progress output.
fn describe_result(outcome: Option<&SearchResult>) -> String {
    let Some(outcome) = outcome else {
        return "NO RESULT: the search crashed or ran out of CPU time".to_string();
    };
    match (&outcome.found, outcome.seed_count) {
        (None, _) => "NOT DETECTED".to_string(),
        (Some((_, message)), 0) => format!("detected: {message}"),
        (Some((seed, message)), _) => format!("detected by seed {seed}: {message}"),
    }
}

/// Formats one mutation's searches as a row of the table in `tests/mutations/README.md`.
fn row(results: &[(Search, Option<bool>)]) -> String {
    let ((mutation, _), _) = results[0];
    let methods = results.iter().map(|&((_, method), is_detected)| {
        let suffix = match is_detected {
            Some(true) => "",
            Some(false) => " (NOT DETECTED)",
            None => " (NO RESULT)",
        };
        format!("{}{suffix}", describe_method(method))
    });
    let methods = methods.collect::<Vec<_>>().join(" and ");
    let (name, rule, description) = (mutation.name, mutation.rule, mutation.description);
    format!("| {name} | {rule} | {description} | {methods} |")
}

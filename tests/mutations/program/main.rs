//! `./tests/mutations/run`: finds the bugs that are planted on purpose.
//!
//! Each bug is looked for in a process of its own, which selects the bug for good. What finds a bug must find nothing in another process that
//! has not selected it. The table goes to standard output, progress to standard error. Exit code 0: every bug was found as `bugs.rs` states.
//! 1: a bug was not found, or something was found where there is no bug. 2: the command line cannot be used.

mod hunt;

use clap::Parser;
use hunt::{Outcome, hunt, look};
use std::process::{Command, ExitCode, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;
use synod_proto::planted::{Bug, Means, PLANTED, Planted, select};
use synod_simulator::plan::seed::parse_seed;
use synod_simulator::threads::{core_count, count_up};

/// How long the search for one bug may take: a bug may keep a run from ever ending.
const PATIENCE: Duration = Duration::from_secs(900);

/// How many of a checker's words the table shows.
const WORDS_MAX: usize = 15;

/// Finds the bugs that are planted on purpose.
#[derive(Debug, Parser)]
#[command(bin_name = "./tests/mutations/run", args_override_self = true)]
#[command(group(clap::ArgGroup::new("what").required(true).args(["list", "all", "bug"])))]
struct Arguments {
    /// Shows every bug, the rule that it breaks, and by what it must be found.
    #[arg(long)]
    list: bool,
    /// Finds every bug; then runs as many seeds without any, which must find nothing.
    #[arg(long)]
    all: bool,
    /// Finds one bug.
    #[arg(long, value_name = "NAME", value_parser = parse_bug)]
    bug: Option<Bug>,
    /// Looks with so many seeds at most, and by no other means, whatever is stated.
    #[arg(long, value_name = "N")]
    seeds: Option<u64>,
    /// The first seed.
    #[arg(long, value_name = "SEED", default_value = "1", value_parser = parse_seed)]
    from: u64,
    /// How many threads; all cores by default.
    #[arg(long, value_name = "N")]
    threads: Option<usize>,
    /// Does only the search of this number, and hands over what it found.
    #[arg(long, hide = true)]
    only: Option<usize>,
    /// Does that search without the bug, and with the first seed alone.
    #[arg(long, hide = true)]
    without: bool,
}

/// A bug, and one means by which it must be found.
type Search = (&'static Planted, Means);

fn parse_bug(text: &str) -> Result<Bug, String> {
    let named = PLANTED.iter().find(|one| one.name.eq_ignore_ascii_case(text));
    named
        .map(|one| one.bug)
        .ok_or_else(|| "no bug of that name; --list shows them".to_string())
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let asked_for = PLANTED
        .iter()
        .filter(|one| arguments.bug.is_none_or(|bug| bug == one.bug));
    let searches = asked_for.flat_map(|one| match arguments.seeds {
        Some(count) => vec![(one, Means::Seeds(count))],
        None => one.means.iter().map(|means| (one, *means)).collect(),
    });
    let searches: Vec<Search> = searches.collect();
    let thread_count = arguments.threads.unwrap_or_else(core_count).max(1);
    if let Some(number) = arguments.only {
        return search(&arguments, searches[number], thread_count);
    }
    if arguments.list {
        for (one, means) in searches {
            println!(
                "{:<28} {:<4} {:<48} {}",
                one.name,
                one.rule,
                stated(means),
                one.sentence
            );
        }
        return ExitCode::SUCCESS;
    }
    let outcomes = find_all(&searches, thread_count);
    println!("| bug | rule | what goes wrong | stated | taken | found by |\n|---|---|---|--:|--:|---|");
    for ((one, means), outcome) in searches.iter().zip(&outcomes) {
        println!("{}", row(one, *means, outcome.as_ref()));
    }
    let mut is_good = outcomes
        .iter()
        .flatten()
        .filter(|one| one.found.is_some())
        .count()
        == searches.len();
    if arguments.all {
        // As many as any bug may take: what is found there would be taken for the bug.
        let counts = searches.iter().map(|(_, means)| match means {
            Means::Seeds(count) => *count,
            Means::Exploration(_) | Means::Scenario(_) => 0,
        });
        let control = hunt(arguments.from, counts.max().unwrap_or_default(), thread_count);
        let found = control
            .found
            .map(|(seed, text)| format!("seed {seed} found {text}"));
        is_good &= found.is_none();
        let found = found.unwrap_or_else(|| "nothing found".to_string());
        println!("\nWithout a bug: {found} in {} seeds.", control.seed_count);
    }
    ExitCode::from(u8::from(!is_good))
}

// ---- the process that looks ----

fn search(arguments: &Arguments, (one, means): Search, thread_count: usize) -> ExitCode {
    // Panics of runs are findings, and are shown as such.
    std::panic::set_hook(Box::new(|_| {}));
    let means = match means {
        Means::Seeds(_) if arguments.without => Means::Seeds(1),
        means => means,
    };
    if !arguments.without {
        select(one.bug);
    }
    let first = arguments.from;
    let (ended, outcome) = mpsc::channel();
    thread::spawn(move || ended.send(look(means, first, thread_count)));
    let Ok(outcome) = outcome.recv_timeout(PATIENCE) else {
        return ExitCode::FAILURE;
    };
    println!(
        "{}",
        serde_json::to_string(&outcome).expect("an outcome has a form")
    );
    ExitCode::SUCCESS
}

// ---- the process that has others look ----

/// What came of each search, in their order; `None` if that took too long.
fn find_all(searches: &[Search], thread_count: usize) -> Vec<Option<Outcome>> {
    // Where there are fewer searches than threads, each search has several.
    let threads_each = (thread_count / searches.len()).max(1);
    count_up(thread_count, |number| {
        let number = usize::try_from(number).ok()?;
        let (one, means) = searches.get(number)?;
        let outcome = find(number, threads_each);
        let text = match &outcome {
            None => "ended without a result",
            Some(Outcome { found: None, .. }) => "NOT FOUND",
            Some(Outcome {
                found: Some((_, text)),
                ..
            }) => text.as_str(),
        };
        eprintln!("{}, {}: {text}", one.name, stated(*means));
        Some(outcome)
    })
}

/// Has another process do this search. What is found without the bug as well says nothing of the bug.
fn find(number: usize, thread_count: usize) -> Option<Outcome> {
    let mut outcome = run_again(number, &["--threads", &thread_count.to_string()])?;
    if let Some((seed, _)) = &outcome.found {
        let without = run_again(
            number,
            &["--threads", "1", "--from", &seed.to_string(), "--without"],
        )?;
        if let Some((_, text)) = without.found {
            eprintln!("found without the bug, too: {text}");
            outcome.found = None;
        }
    }
    Some(outcome)
}

/// This program once more, with the same words and some that take the place of earlier ones.
fn run_again(number: usize, words: &[&str]) -> Option<Outcome> {
    let own = std::env::current_exe().expect("a program knows its own file");
    let output = Command::new(own)
        .args(std::env::args_os().skip(1))
        .args(["--only", &number.to_string()])
        .args(words)
        .stderr(Stdio::inherit())
        .output()
        .expect("this program can start itself again");
    serde_json::from_slice(&output.stdout).ok()
}

// ---- words ----

fn stated(means: Means) -> String {
    match means {
        Means::Seeds(count) => format!("{count} seeds"),
        Means::Exploration(name) => format!("exploration {name}"),
        Means::Scenario(name) => format!("script {name}"),
    }
}

/// A row of the table in `tests/mutations/README.md`.
fn row(one: &Planted, means: Means, outcome: Option<&Outcome>) -> String {
    let found = outcome.and_then(|outcome| Some((outcome.seed_count, &outcome.found.as_ref()?.1)));
    let (taken, text) = match found {
        None => ("-".to_string(), "NOT FOUND"),
        Some((0, text)) => ("once".to_string(), text.as_str()),
        Some((1, text)) => ("1 seed".to_string(), text.as_str()),
        Some((count, text)) => (format!("{count} seeds"), text.as_str()),
    };
    let mut words = text.split_whitespace();
    let mut short: Vec<&str> = words.by_ref().take(WORDS_MAX).collect();
    short.extend(words.next().map(|_| "..."));
    let short = short.join(" ").replace('|', "/");
    let (name, rule, sentence) = (one.name, one.rule, one.sentence);
    format!(
        "| {name} | {rule} | {sentence} | {} | {taken} | {short} |",
        stated(means)
    )
}

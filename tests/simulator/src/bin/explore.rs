//! `explore`: exhaustively explores the bounded models, one per core, and prints one result line per model.
//!
//! Exits with code 1 if an invariant is violated (a shortest trace goes to stderr), or if a model that should
//! be explored completely was not.

use clap::Parser;
use std::process::ExitCode;
use synod_simulator::explore::models::{BoundedModel, all};
use synod_simulator::explore::search::ExplorationReport;
use synod_simulator::threads::{core_count, parallel_map};

/// Explores the state space of bounded models built on the real cores.
#[derive(Debug, Parser)]
#[command(name = "explore")]
struct ExploreArgs {
    /// Explore only models whose name contains this, including those that take a minute or more.
    name: Option<String>,
}

/// State limit for models that are too large to explore completely.
const MAX_STATES: usize = 2_000_000;

fn main() -> ExitCode {
    let name = ExploreArgs::parse().name;
    let is_wanted = |world: &BoundedModel| match &name {
        Some(name) => world.name.contains(name),
        None => !world.is_long,
    };
    let worlds: Vec<BoundedModel> = all().into_iter().filter(is_wanted).collect();
    println!("model                      states  transitions  depth quiescent  seconds  end");
    let clean = parallel_map(core_count(), |number| {
        let world = worlds.get(usize::try_from(number).ok()?)?;
        Some(show(world, &world.explore(MAX_STATES)))
    });
    ExitCode::from(u8::from(clean.contains(&false)))
}

/// Prints a report and returns whether the exploration passed.
fn show(world: &BoundedModel, report: &ExplorationReport) -> bool {
    let (is_good, end) = match (&report.violation, report.is_complete) {
        (Some(_), _) => (false, "VIOLATION"),
        (None, true) => (true, "complete"),
        (None, false) if world.max_width.is_none() => (false, "NOT COMPLETE"),
        (None, false) => (true, "truncated"),
    };
    println!(
        "{:<22} {:>10} {:>12} {:>6} {:>9} {:>8.1}  {end}: {}",
        world.name,
        report.state_count,
        report.transition_count,
        report.depth,
        report.terminal_count,
        report.elapsed.as_secs_f64(),
        world.description,
    );
    if let Some(violation) = &report.violation {
        eprintln!("{}: {violation}\nbounds: {:?}", world.name, world.bounds);
    }
    is_good
}

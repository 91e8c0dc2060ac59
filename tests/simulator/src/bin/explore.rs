//! `explore`: walks every small world, one on each core, and prints what it found, one line a world.
//!
//! Exit code 1 if an invariant is broken, with a shortest trace on stderr, or if a world that is meant to be explored
//! completely was not.

use clap::Parser;
use std::process::ExitCode;
use synod_simulator::explore::search::Report;
use synod_simulator::explore::worlds::{World, all};
use synod_simulator::threads::{core_count, count_up};

/// Explores small worlds over the real cores.
#[derive(Debug, Parser)]
#[command(name = "explore")]
struct Arguments {
    /// Only worlds whose name contains this, also those that take a minute or more.
    name: Option<String>,
}

/// Where worlds that are too large to be explored completely are cut off.
const STATE_COUNT_MAX: usize = 2_000_000;

fn main() -> ExitCode {
    let name = Arguments::parse().name;
    let is_wanted = |world: &World| match &name {
        Some(name) => world.name.contains(name),
        None => !world.is_long,
    };
    let worlds: Vec<World> = all().into_iter().filter(is_wanted).collect();
    println!("world                      states  transitions  depth   at rest  seconds  end");
    let clean = count_up(core_count(), |number| {
        let world = worlds.get(usize::try_from(number).ok()?)?;
        Some(show(world, &world.explore(STATE_COUNT_MAX)))
    });
    ExitCode::from(u8::from(clean.contains(&false)))
}

/// Prints what was found, and returns whether that is as it must be.
fn show(world: &World, report: &Report) -> bool {
    let (is_good, end) = match (&report.violation, report.is_complete) {
        (Some(_), _) => (false, "VIOLATION"),
        (None, true) => (true, "complete"),
        (None, false) if world.width_max.is_none() => (false, "NOT COMPLETE"),
        (None, false) => (true, "cut off"),
    };
    println!(
        "{:<22} {:>10} {:>12} {:>6} {:>9} {:>8.1}  {end}: {}",
        world.name,
        report.state_count,
        report.transition_count,
        report.depth,
        report.rest_count,
        report.took.as_secs_f64(),
        world.what,
    );
    if let Some(violation) = &report.violation {
        eprintln!("{}: {violation}\nbounds: {:?}", world.name, world.bounds);
    }
    is_good
}

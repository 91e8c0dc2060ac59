//! `crash_points`: stops a machine at every operation of its log's disk, or of the disk under its redb file, and
//! damages a log at every kind of place.
//!
//! Exit code 1 if a case failed, each with the line that replays it.

use clap::Parser;
use std::process::ExitCode;
use std::time::Instant;
use synod_simulator::exhaustive::{Case, crashes, damages, reference, second_crashes, sweep};
use synod_simulator::plan::seed::commit;

/// Every crash point of a scripted run, and every kind of damage to a log.
#[derive(Debug, Parser)]
#[command(name = "crash_points")]
struct Arguments {
    /// Run only this case: a failure prints the whole command.
    #[arg(long, value_parser = |text: &str| serde_json::from_str::<Case>(text))]
    only: Option<Case>,
    /// How many variants of the script are run.
    #[arg(long, default_value_t = 3)]
    variants: u8,
    /// Run only every Nth crash point, and every fifth damaged place, for a quick look. N is odd, or some of the four
    /// images of a crash would never come up.
    #[arg(long, default_value_t = 1)]
    every: usize,
}

/// One in so many first crashes is followed by second ones.
const SECOND_EVERY: usize = 49;

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let began_at = Instant::now();
    let mut failed = Vec::new();
    let mut play = |what: &str, cases: &[Case]| {
        let mut swept = sweep(cases);
        println!(
            "{:>6.1} s  {:>6} {what}, {} failed",
            began_at.elapsed().as_secs_f64(),
            cases.len(),
            swept.failed.len()
        );
        failed.append(&mut swept.failed);
        swept.passed
    };
    if let Some(case) = arguments.only {
        play("case", &[case]);
    } else {
        for variant in 0..arguments.variants {
            let reference = match reference(variant) {
                Ok(reference) => reference,
                Err(violation) => {
                    println!("variant {variant} fails with nothing done to it: {violation}");
                    return ExitCode::FAILURE;
                }
            };
            println!(
                "variant {variant}, operations of each disk: {:?}",
                reference.operation_counts
            );
            let all = crashes(&reference);
            let some: Vec<Case> = all.into_iter().step_by(arguments.every.max(1)).collect();
            let passed = play("crash points", &some);
            play(
                "second crashes, during the repair",
                &second_crashes(&passed, SECOND_EVERY),
            );
            let places = damages(&reference).into_iter();
            let some: Vec<Case> = places.step_by(arguments.every.clamp(1, 5)).collect();
            play("damaged places", &some);
        }
    }
    for (case, text) in &failed {
        let case = serde_json::to_string(case).expect("a case has a form");
        let commit = commit().unwrap_or_default();
        println!("{text}\ncargo run --profile test --bin crash_points -- --only '{case}' # commit {commit}");
    }
    ExitCode::from(u8::from(!failed.is_empty()))
}

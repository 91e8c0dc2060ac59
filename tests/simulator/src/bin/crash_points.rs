//! `crash_points`: crashes a machine at every operation on its log's disk or on the disk of its redb file,
//! and corrupts a log at every kind of site.
//!
//! Exits with code 1 if a case fails, and prints a replay command for each failed case.

use clap::Parser;
use std::process::ExitCode;
use std::time::Instant;
use synod_simulator::crash_points::{CrashCase, baseline, corruptions, crashes, second_crashes, sweep};
use synod_simulator::plan::seed::commit;

/// Tests every crash point of a scripted run, and every kind of log corruption.
#[derive(Debug, Parser)]
#[command(name = "crash_points")]
struct CrashPointsArgs {
    /// Run only this case; a failure prints the full command.
    #[arg(long, value_parser = |text: &str| serde_json::from_str::<CrashCase>(text))]
    only: Option<CrashCase>,
    /// Number of script variants to run.
    #[arg(long, default_value_t = 3)]
    variants: u8,
    /// Run only every Nth crash point and at least every fifth corruption site, for a quick check. N must be
    /// odd, or some of the four crash images are never tested.
    #[arg(long, default_value_t = 1)]
    every: usize,
}

/// One in this many first crashes is followed by second crashes.
const SECOND_EVERY: usize = 49;

fn main() -> ExitCode {
    let arguments = CrashPointsArgs::parse();
    let began_at = Instant::now();
    let mut failed = Vec::new();
    let mut play = |what: &str, cases: &[CrashCase]| {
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
            let reference = match baseline(variant) {
                Ok(reference) => reference,
                Err(violation) => {
                    println!("variant {variant} fails without an injected crash: {violation}");
                    return ExitCode::FAILURE;
                }
            };
            println!(
                "variant {variant}, operations per disk: {:?}",
                reference.operation_counts
            );
            let all = crashes(&reference);
            let some: Vec<CrashCase> = all.into_iter().step_by(arguments.every.max(1)).collect();
            let passed = play("crash points", &some);
            play(
                "second crashes during recovery",
                &second_crashes(&passed, SECOND_EVERY),
            );
            let all_sites = corruptions(&reference).into_iter();
            let some: Vec<CrashCase> = all_sites.step_by(arguments.every.clamp(1, 5)).collect();
            play("corruption sites", &some);
        }
    }
    for (case, text) in &failed {
        let case = serde_json::to_string(case).expect("a case is serializable");
        let commit = commit().unwrap_or_default();
        println!(
            "{text}\ncargo run --profile search --bin crash_points -- --only '{case}' # commit {commit}"
        );
    }
    ExitCode::from(u8::from(!failed.is_empty()))
}

//! Runs the rules' cases against any adapter. `tests/sdk/check` builds and starts it.

use std::panic::AssertUnwindSafe;
use std::process::ExitCode;
use std::sync::LazyLock;

use clap::Parser;
use futures::FutureExt as _;
use synod_rigs::process::command;
use synod_sdk_tests::{Adapter, Engine, Escape, World, deadlocks, lookups, rules};
use tokio::process::Command;

/// Checks that an adapter follows the SDK rules, with a temporary cluster, two agents and a database server.
///
/// tests/sdk/README.md specifies the adapter.
#[derive(Parser)]
#[command(bin_name = "tests/sdk/check")]
struct Arguments {
    /// The database server
    engine: Engine,
    /// Run only these cases: a rule's number, or a name from an earlier run's output
    cases: Vec<String>,
    /// The adapter's value of INTEGRATION
    #[arg(long, env = "INTEGRATION", default_value = "")]
    integration: String,
    /// A way to write outside the transaction for which the integration has no hook. Can be repeated
    #[arg(long)]
    undetected: Vec<Escape>,
    /// The command that starts an instance. The harness signals that process, so a script must use `exec`
    #[arg(last = true, required = true)]
    command: Vec<String>,
}

/// The cases that restart the agents, and therefore run last.
const DEADLOCKS: &str = "deadlocks";
const LOOKUPS: &str = "lookups";

static ARGUMENTS: LazyLock<Arguments> = LazyLock::new(Arguments::parse);

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let adapter = Adapter {
        engine: ARGUMENTS.engine,
        integration: &ARGUMENTS.integration,
        command: adapter_command,
        undetected: &ARGUMENTS.undetected,
    };
    let mut world = World::start(adapter).await;
    let mut cases = rules::cases(&world);
    let mut names = Vec::from_iter(cases.iter().map(|(name, _)| name.clone()));
    names.extend([DEADLOCKS, LOOKUPS].map(str::to_owned));
    if let Some(unknown) = ARGUMENTS.cases.iter().find(|name| !names.contains(name)) {
        eprintln!("no case is named {unknown}; choose from: {}", names.join(" "));
        return ExitCode::FAILURE;
    }
    cases.retain(|(name, _)| is_selected(name));

    let mut totals = Totals::default();
    for (name, case) in cases {
        totals.record(&world, &name, passes(case).await);
    }
    if is_selected(DEADLOCKS) {
        let has_passed = passes(deadlocks::check(&mut world)).await;
        totals.record(&world, DEADLOCKS, has_passed);
    }
    if is_selected(LOOKUPS) {
        let has_passed = passes(lookups::check(&mut world)).await;
        totals.record(&world, LOOKUPS, has_passed);
    }
    println!("{} passed, {} failed", totals.passed_count, totals.failed_count);
    match totals.failed_count {
        0 => ExitCode::SUCCESS,
        _ => ExitCode::FAILURE,
    }
}

#[derive(Default)]
struct Totals {
    passed_count: u32,
    failed_count: u32,
}

impl Totals {
    fn record(&mut self, world: &World, name: &str, has_passed: bool) {
        if has_passed {
            self.passed_count += 1;
            println!("ok {name}");
            return;
        }
        // A failure can leave locks behind, which fail later cases too. Only the first one's logs are reliable.
        if self.failed_count == 0 {
            world.print_logs();
        }
        self.failed_count += 1;
        println!("FAILED {name}");
    }
}

fn is_selected(name: &str) -> bool {
    ARGUMENTS.cases.is_empty() || ARGUMENTS.cases.iter().any(|case| case == name)
}

async fn passes(case: impl Future<Output = ()>) -> bool {
    AssertUnwindSafe(case).catch_unwind().await.is_ok()
}

fn adapter_command() -> Command {
    // `env` finds the program as a shell would.
    let mut adapter = command("/usr/bin/env");
    adapter.args(&ARGUMENTS.command);
    adapter
}

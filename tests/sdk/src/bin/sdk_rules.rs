//! Runs the rules' cases against any adapter. `tests/sdk/check` builds and starts it.

use std::panic::AssertUnwindSafe;
use std::process::ExitCode;
use std::sync::LazyLock;

use clap::Parser;
use futures::FutureExt as _;
use synod_processes::process::command;
use synod_sdk_tests::{Adapter, Engine, World, rules};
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
    /// The command that starts an instance. The harness signals that process, so a script must use `exec`
    #[arg(last = true, required = true)]
    command: Vec<String>,
}

static ARGUMENTS: LazyLock<Arguments> = LazyLock::new(Arguments::parse);

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let adapter = Adapter {
        engine: ARGUMENTS.engine,
        integration: &ARGUMENTS.integration,
        command: adapter_command,
    };
    let world = World::start(adapter).await;
    let mut cases = rules::cases(&world);
    let names = Vec::from_iter(cases.iter().map(|(name, _)| name.clone()));
    if let Some(unknown) = ARGUMENTS.cases.iter().find(|name| !names.contains(name)) {
        eprintln!("no case is named {unknown}; choose from: {}", names.join(" "));
        return ExitCode::FAILURE;
    }
    cases.retain(|(name, _)| ARGUMENTS.cases.is_empty() || ARGUMENTS.cases.contains(name));

    let (mut passed_count, mut failed_count) = (0, 0);
    for (name, case) in cases {
        if AssertUnwindSafe(case).catch_unwind().await.is_ok() {
            passed_count += 1;
            println!("ok {name}");
        } else {
            // A failure can leave locks behind, which fail later cases too. Only the first one's logs are reliable.
            if failed_count == 0 {
                world.print_logs();
            }
            failed_count += 1;
            println!("FAILED {name}");
        }
    }
    println!("{passed_count} passed, {failed_count} failed");
    match failed_count {
        0 => ExitCode::SUCCESS,
        _ => ExitCode::FAILURE,
    }
}

fn adapter_command() -> Command {
    // `env` finds the program as a shell would.
    let mut adapter = command("/usr/bin/env");
    adapter.args(&ARGUMENTS.command);
    adapter
}

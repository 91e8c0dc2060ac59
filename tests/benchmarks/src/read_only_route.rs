//! Benchmarks a read-only route that is called without a transaction, beside the same route without Synod.
//!
//! The program in `tests/sdk/go/lookup` has both routes and their clients. Each route reads one row from PostgreSQL. For each
//! round, the program reads a variant from its input, and prints its responses per second.

use crate::ComparisonError;
use crate::results::Spread;
use crate::sdk_setup::{Build, ServerKind, spawn_script};
use serde_json::{Map, Value};

const VARIANTS: [&str; 2] = ["plain", "read-only"];
const ROUND_COUNT: usize = 5;

/// Runs the program with this shell command, and adds `read_only_route_ratio` to the summary.
pub(crate) async fn measure(
    build: &Build<'_>,
    command: &str,
    summary: &mut Map<String, Value>,
) -> Result<(), ComparisonError> {
    let server = ServerKind::Postgres.start()?;
    let directory = tempfile::tempdir()?;
    let socket = directory.path().join("agent");
    let variables = [
        ("SYNOD_AGENT".to_owned(), format!("unix://{}", socket.display())),
        (
            "SYNOD_DATABASE_URL".to_owned(),
            server.create_database("catalog")?,
        ),
    ];
    // An SDK that used its agent for these requests would be slower, and should not fail.
    let _agent = build.start_agent("catalog", &socket, &variables).await;
    let mut program = spawn_script("lookup", command, variables);

    let mut rounds = [[0.0_f64; 2]; 1 + ROUND_COUNT];
    for (number, rates) in rounds.iter_mut().enumerate() {
        for variant in [number % 2, 1 - number % 2] {
            program.write_line(VARIANTS[variant]).await;
            rates[variant] = program.line("").await.trim().parse()?;
        }
    }
    // The first round fills the pools.
    let spread =
        |metric: fn(&[f64; 2]) -> f64| Spread::of(rounds[1..].iter().map(metric)).expect("a round ran");
    let ratio = spread(|[plain, read_only]| read_only / plain);
    println!(
        "A read-only route serves {} requests per second, and a plain one {}: a ratio of {ratio}.\n",
        spread(|[_, read_only]| *read_only),
        spread(|[plain, _]| *plain)
    );
    summary.insert("read_only_route_ratio".to_owned(), ratio.median.into());
    Ok(())
}

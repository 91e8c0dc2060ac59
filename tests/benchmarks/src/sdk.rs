//! Benchmarks purchases across two database servers through each SDK, beside bare two-phase commit with the same driver.
//!
//! A load generator reads `bare` or `synod` from its input, runs 16 customers for a second, and prints its purchases and
//! the seconds that they took. The consumer reads a number of workers, has them apply a backlog with a 100 ms handler, and
//! prints the messages and the seconds.

use crate::ComparisonError;
use crate::cluster::{BenchCluster, ComparisonPaths, System, cpu_of, cpu_with_children, memory_of};
use crate::purchases::engine::Engine;
use crate::results::Spread;
use serde_json::{Value, json};
use std::process::Stdio;
use synod::stores::mysql::MySqlDatabase;
use synod::stores::postgres::PostgresDatabase;
use synod_processes::process::ChildProcess;
use tokio::process::Command;

const ROUND_COUNT: usize = 21;
const CONSUMER_ROUND_COUNT: usize = 5;

/// Rounds for the JIT compiler and the pools.
const WARM_UP_COUNT: usize = 15;

#[derive(Debug, clap::Args)]
pub(crate) struct SdkArgs {
    #[command(flatten)]
    paths: ComparisonPaths,
    /// A language, and the shell command of its load generator
    #[arg(long = "load", num_args = 2, value_names = ["NAME", "COMMAND"])]
    loads: Vec<String>,
    /// The same, on MariaDB
    #[arg(long = "mariadb-load", num_args = 2, value_names = ["NAME", "COMMAND"])]
    mariadb_loads: Vec<String>,
    /// The shell command of the consumer
    #[arg(long, value_name = "COMMAND")]
    consumer: Option<String>,
    /// Print one line of JSON at the end
    #[arg(long)]
    json: bool,
}

const COLUMNS: &str = "per second | CPU µs: application | agent | databases";

pub(crate) async fn compare(args: &SdkArgs) -> Result<(), ComparisonError> {
    let (cluster, mut summary) = (BenchCluster::start(&args.paths, System::Synod).await?, json!({}));
    measure::<PostgresDatabase>(
        args,
        &cluster,
        &args.loads,
        args.consumer.as_deref(),
        &mut summary,
    )
    .await?;
    println!("The idle agent uses {} MB.\n", summary["agent_idle_mb"]);
    measure::<MySqlDatabase>(args, &cluster, &args.mariadb_loads, None, &mut summary).await?;
    if args.json {
        println!("{summary}");
    }
    Ok(())
}

async fn measure<E: Engine>(
    args: &SdkArgs,
    cluster: &BenchCluster,
    loads: &[String],
    consumer: Option<&str>,
    summary: &mut Value,
) -> Result<(), ComparisonError> {
    let directory = tempfile::tempdir()?;
    let (servers, socket) = (
        [E::start_server()?, E::start_server()?],
        directory.path().join("agent"),
    );
    let mut variables = vec![("SYNOD_AGENT".to_owned(), format!("unix://{}", socket.display()))];
    let mut server_ids = Vec::new();
    for ((server, name), tables) in servers.iter().zip(["SALES", "WAREHOUSE"]).zip(E::tables()) {
        let url = server.create_database("shop")?;
        let mut connection = E::connect(&url).await?;
        E::run(&mut connection, tables).await?;
        server_ids.push(E::process_id(&mut connection).await?);
        variables.push((format!("SYNOD_DATABASES__{name}__URL"), url));
    }
    let mut agent = Command::new(&args.paths.synod);
    agent
        .args([
            "agent",
            "--name=shop",
            "--log=warn",
            "--endpoints",
            &Vec::from_iter(cluster.urls()).join(","),
            "--listen",
        ])
        .arg(&socket);
    agent.envs(variables.clone()).kill_on_drop(true);
    let mut agent = ChildProcess::spawn("agent", agent);
    agent.line("listening").await;
    if summary["agent_idle_mb"].is_null() {
        summary["agent_idle_mb"] = (memory_of(agent.id())? as f64 / 1e6).into();
    }

    let spawn = |name: &str, script: &str| {
        let mut shell = Command::new("sh");
        shell
            .args(["-c", &format!("exec {script}")])
            .envs(variables.clone())
            .stdin(Stdio::piped())
            .kill_on_drop(true);
        ChildProcess::spawn(name, shell)
    };
    for [name, script] in loads.as_chunks().0 {
        let mut load = spawn(name, script);
        let processes = [load.id(), agent.id()];
        let usage = || {
            let databases = cpu_with_children(server_ids[0])? + cpu_with_children(server_ids[1])?;
            Ok::<_, ComparisonError>([cpu_of(processes[0])?, cpu_of(processes[1])?, databases])
        };
        let mut rounds = [[[0.0; 4]; 2]; WARM_UP_COUNT + ROUND_COUNT];
        for (number, round) in rounds.iter_mut().enumerate() {
            for variant in [number % 2, 1 - number % 2] {
                let before = usage()?;
                load.write_line(["bare", "synod"][variant]).await;
                let ((count, seconds), after): ((f64, f64), _) =
                    (serde_json::from_str(&load.line("").await)?, usage()?);
                let cpu_us = |of: usize| after[of].saturating_sub(before[of]).as_secs_f64() * 1e6 / count;
                round[variant] = [count / seconds, cpu_us(0), cpu_us(1), cpu_us(2)];
            }
        }
        let spread = |metric: &dyn Fn(&[[f64; 4]; 2]) -> f64| {
            Spread::of(rounds[WARM_UP_COUNT..].iter().map(metric)).expect("a round ran")
        };
        println!("| {name} | {COLUMNS} |\n|---|--:|--:|--:|--:|");
        for (variant, title) in ["bare", "Synod"].into_iter().enumerate() {
            println!(
                "| {title} | {} |",
                [0, 1, 2, 3]
                    .map(|of| spread(&|round| round[variant][of]).to_string())
                    .join(" | ")
            );
        }
        let [rate, databases] = [0, 3].map(|of| spread(&|round| round[1][of] / round[0][of]));
        println!("| ratio | {rate} | | | {databases} |\n");
        summary[format!("{name}_ratio_16")] = rate.median.into();
        summary[format!("{name}_database_cpu_ratio")] = databases.median.into();
        summary[format!("{name}_agent_cpu_us")] = spread(&|round| round[1][2]).median.into();
    }
    if let Some(script) = consumer {
        let speedup = measure_consumer(spawn("consumer", script)).await?;
        println!("16 workers apply {speedup} times as many messages per second as one.\n");
        summary["consumer_speedup_16"] = speedup.median.into();
    }
    Ok(())
}

/// Returns the rate of 16 workers relative to that of one.
async fn measure_consumer(mut consumer: ChildProcess) -> Result<Spread, ComparisonError> {
    let mut rounds = [[0.0; 2]; CONSUMER_ROUND_COUNT];
    for (number, rates) in rounds.iter_mut().enumerate() {
        for variant in [number % 2, 1 - number % 2] {
            consumer.write_line(["1", "16"][variant]).await;
            let (count, seconds): (f64, f64) = serde_json::from_str(&consumer.line("").await)?;
            rates[variant] = count / seconds;
        }
    }
    Ok(Spread::of(rounds.iter().map(|[one, sixteen]| sixteen / one)).expect("a round ran"))
}

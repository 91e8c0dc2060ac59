//! Leader election with fencing: only one of three workers runs a job at a time, even if workers crash or
//! pause:
//!
//! ```text
//! cargo run -p synod-examples --bin single_runner
//! ```
//!
//! Seven processes run: three coordinator replicas, three workers, and this process, which hosts a journal.
//! The workers campaign in an election. The lease holder appends lines to the journal, each in a global
//! transaction that *requires* the election's lock. The first lease holder is killed. The second is paused in
//! the middle of its work and resumed long after the third has taken over. It still believes that it holds
//! the lease, but its commit is rejected. The fencing tokens in the journal therefore only increase, although
//! the journal does not check them.
//!
//! See [`mod@worker`] for the application code. `--json` prints one object to stdout: `consistent`, `problems`,
//! `lines`, `runners` (the `worker`, `token` and `lines` of each, in journal order) and `takeover_ms` (the
//! time from each signal to the next runner's first line).

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::{Args, Parser, Subcommand};
use serde::{Deserialize, Serialize};
use synod::stores::redb::RedbDatabase;
use synod::{Attached, BoxError, IncomingCall, Participant};
use synod_examples::cluster::Cluster;
use synod_examples::process::Process;
use synod_examples::replica;
use synod_examples::runner::{self, ExampleReport, RunDirectory};
use tokio::net::TcpListener;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status};

mod worker;

use proto::journal_server::{Journal, JournalServer};
use proto::{AppendRequest, AppendResponse};

/// Code generated from the journal's .proto file.
#[allow(unreachable_pub, missing_docs, clippy::all)]
mod proto {
    include!("../src/generated/journal.v1.rs");
}

/// Maps line number to an encoded [`JournalLine`].
const LINES: &str = "lines";
const LINE_COUNT: &str = "line count";

/// Number of lines that a runner writes before it is killed or paused.
const LINES_EACH: usize = 3;

/// Maximum time to wait for the next runner. An unrenewed lease expires after [`worker::TTL`]; the rest is
/// margin for a loaded machine.
const RUNNER_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs three workers that elect one runner, then kills the first runner and temporarily pauses the second.
#[derive(Debug, Parser)]
#[command(
    name = "single_runner",
    version,
    args_conflicts_with_subcommands = true,
    disable_help_subcommand = true
)]
struct SingleRunnerCli {
    #[command(flatten)]
    run: SingleRunnerOptions,
    #[command(subcommand)]
    role: Option<SingleRunnerRole>,
}

#[derive(Debug, Args)]
struct SingleRunnerOptions {
    /// Print the summary to stdout as JSON
    #[arg(long)]
    json: bool,
    /// Keep the journal, replica data and log files in DIR, which must be new or empty [default: a temporary
    /// directory]
    #[arg(long, value_name = "DIR")]
    keep: Option<PathBuf>,
}

#[derive(Debug, Subcommand)]
enum SingleRunnerRole {
    /// Run a coordinator replica
    #[command(hide = true)]
    Replica(replica::ReplicaArgs),
    /// Run a worker
    #[command(hide = true)]
    Worker(worker::WorkerArgs),
}

/// One line of the journal.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct JournalLine {
    worker: String,
    token: u64,
}

/// Consecutive journal lines written under one fencing token.
#[derive(Debug, Serialize)]
struct RunnerSpan {
    worker: String,
    token: u64,
    lines: usize,
}

#[derive(Debug, Serialize)]
struct SingleRunnerSummary {
    consistent: bool,
    problems: Vec<String>,
    lines: usize,
    runners: Vec<RunnerSpan>,
    takeover_ms: Vec<u64>,
}

impl ExampleReport for SingleRunnerSummary {
    fn is_consistent(&self) -> bool {
        self.consistent
    }

    fn stats(&self) -> String {
        let runner =
            |one: &RunnerSpan| format!("token {}: {} lines by {}\n", one.token, one.lines, one.worker);
        let runners: String = self.runners.iter().map(runner).collect();
        format!("{runners}takeover times: {:?} ms", self.takeover_ms)
    }

    fn verdict(&self) -> &'static str {
        "one worker ran at a time, and fencing tokens only increased"
    }

    fn problems(&self) -> &[String] {
        &self.problems
    }
}

fn main() -> ExitCode {
    let cli = SingleRunnerCli::parse();
    runner::exit(match cli.role {
        Some(SingleRunnerRole::Replica(args)) => runner::child_result(replica::main("single-runner", &args)),
        Some(SingleRunnerRole::Worker(args)) => runner::child_result(worker::main(&args)),
        None => drive(&cli.run),
    })
}

/// Runs the example. Returns whether all checks passed.
fn drive(run: &SingleRunnerOptions) -> Result<bool, BoxError> {
    let directory = RunDirectory::choose("single-runner", run.keep.as_deref(), "journal.txt")?;
    runner::drive(run.json, run_takeovers(&directory.data, &directory.log_dir))
}

struct JournalService {
    database: Attached<RedbDatabase>,
}

#[tonic::async_trait]
impl Journal for JournalService {
    async fn append(&self, request: Request<AppendRequest>) -> Result<Response<AppendResponse>, Status> {
        let txn = IncomingCall::of(&request)?;
        let AppendRequest { worker, token } = request.into_inner();
        let bytes = serde_json::to_vec(&JournalLine { worker, token })
            .map_err(|error| Status::internal(error.to_string()))?;
        let mut tx = txn.begin(&self.database).await?;
        let line = tx.get_u64_for_update(LINE_COUNT, "").await?.unwrap_or(0) + 1;
        tx.put(LINES, line.to_be_bytes(), bytes).await?;
        tx.put_u64(LINE_COUNT, "", line).await?;
        tx.end();
        Ok(Response::new(AppendResponse { line }))
    }
}

async fn run_takeovers(data: &Path, log_dir: &Path) -> Result<SingleRunnerSummary, BoxError> {
    let cluster = Cluster::start(data, log_dir).await?;
    let participant = Participant::builder()
        .coordinators(cluster.coordinators())
        .connect()
        .await?;
    let database = participant
        .attach(RedbDatabase::open(data.join("journal.redb"))?)
        .await?;
    let listener = TcpListener::bind(SocketAddr::from((Ipv4Addr::LOCALHOST, 0))).await?;
    let address = listener.local_addr()?;
    let service = JournalService {
        database: database.clone(),
    };
    let server = Server::builder()
        .layer(participant.grpc_layer().joining(&["/journal.v1.Journal/Append"]))
        .add_service(JournalServer::new(service))
        .serve_with_incoming(TcpIncoming::from(listener).with_nodelay(Some(true)));
    let server = tokio::spawn(server);
    let mut workers = Vec::new();
    for number in 1..=3 {
        let name = format!("worker {number}");
        let args = worker::args(&name, address, &cluster.coordinators());
        workers.push(Process::start(&name, args, log_dir).await?);
    }

    let mut takeover_ms = Vec::new();
    let (first, _) = next_runner(&database, 0).await?;
    worker(&mut workers, &first)?.send_kill()?;
    let signal_at = Instant::now();
    synod_examples::progress!("sent SIGKILL to {first}, the lease holder");
    let (second, began_at) = next_runner(&database, 1).await?;
    takeover_ms.push(in_ms(began_at - signal_at));
    worker(&mut workers, &second)?.pause()?;
    let signal_at = Instant::now();
    synod_examples::progress!("sent SIGSTOP to {second}, the lease holder");
    let (third, began_at) = next_runner(&database, 2).await?;
    takeover_ms.push(in_ms(began_at - signal_at));
    worker(&mut workers, &second)?.resume()?;
    synod_examples::progress!("resumed {second}, which is unaware that {third} has taken over");
    // Give the resumed worker time to finish its work and discover that it has lost the lease.
    tokio::time::sleep(worker::TTL).await;

    for one in workers.iter_mut().filter(|one| one.name != first) {
        one.stop().await?;
    }
    server.abort();
    let lines = lines(&database)?;
    participant.shutdown().await;
    cluster.stop().await?;
    Ok(summary(&lines, takeover_ms))
}

fn in_ms(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

fn worker<'a>(workers: &'a mut [Process], name: &str) -> Result<&'a mut Process, BoxError> {
    let found = workers.iter_mut().find(|worker| worker.name == name);
    found.ok_or_else(|| format!("the journal contains unknown worker {name}").into())
}

fn lines(database: &Attached<RedbDatabase>) -> Result<Vec<JournalLine>, BoxError> {
    let rows = database.snapshot()?.scan(LINES, "")?;
    let lines = rows.iter().map(|(_, line)| serde_json::from_slice(line));
    Ok(lines.collect::<Result<_, _>>()?)
}

/// Waits until the runner that follows `after` earlier runners has written enough lines. Returns its name and
/// start time.
async fn next_runner(database: &Attached<RedbDatabase>, after: usize) -> Result<(String, Instant), BoxError> {
    let begun = Instant::now();
    let mut began_at = None;
    while begun.elapsed() < RUNNER_TIMEOUT {
        if let Some(runner) = runners(&lines(database)?).get(after) {
            let began_at = *began_at.get_or_insert_with(Instant::now);
            if runner.lines >= LINES_EACH {
                return Ok((runner.worker.clone(), began_at));
            }
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    Err(format!("no worker took over within {RUNNER_TIMEOUT:?}").into())
}

fn runners(lines: &[JournalLine]) -> Vec<RunnerSpan> {
    let runs = lines.chunk_by(|one, next| (one.token, &one.worker) == (next.token, &next.worker));
    let runner = |run: &[JournalLine]| RunnerSpan {
        worker: run[0].worker.clone(),
        token: run[0].token,
        lines: run.len(),
    };
    runs.map(runner).collect()
}

fn summary(lines: &[JournalLine], takeover_ms: Vec<u64>) -> SingleRunnerSummary {
    let runners = runners(lines);
    let falls = runners.windows(2).filter(|two| two[1].token <= two[0].token);
    let problem = |two: &[RunnerSpan]| {
        let [before, after] = two else {
            unreachable!("windows have two elements")
        };
        format!(
            "{} wrote under token {} after {} had written under token {}",
            after.worker, after.token, before.worker, before.token
        )
    };
    let problems: Vec<_> = falls.map(problem).collect();
    SingleRunnerSummary {
        consistent: problems.is_empty(),
        problems,
        lines: lines.len(),
        runners,
        takeover_ms,
    }
}

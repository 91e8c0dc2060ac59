//! Shows a job that exactly one of three workers does, whoever dies or stands still:
//!
//! ```text
//! cargo run --bin single_runner
//! ```
//!
//! Seven processes run: three replicas of the coordinator, three workers, and this one, which keeps the journal. The
//! workers stand for election. The elected worker adds lines to the journal, one global transaction each, which
//! *requires* the lock of the election. The first elected worker is killed. The second is stopped in the middle of its
//! work, and woken long after the third has taken over: it still believes that it is elected, and its commit is
//! refused. So the tokens in the journal only rise, although the journal checks nothing.
//!
//! Where to look: [`worker`]. `--json` prints one object on stdout: `adds_up`, `problems`, `lines`, `runners` (`worker`, `token`
//! and `lines` of each, in the order of the journal), `taken_over_ms` (from each signal to the next runner's first line).

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::{Args, Parser, Subcommand};
use serde::{Deserialize, Serialize};
use synod::stores::redb::{RedbResource, RedbTransaction};
use synod::{BoxError, Participant, Resource};
use synod_examples::cluster::Cluster;
use synod_examples::process::Process;
use synod_examples::program::{self, Directory, Report};
use synod_examples::replica;
use tokio::net::TcpListener;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status};

mod worker;

use proto::journal_server::{Journal, JournalServer};
use proto::{AppendReply, AppendRequest};

/// Generated code of the journal's .proto file.
#[allow(unreachable_pub, missing_docs, clippy::all)]
mod proto {
    include!("../src/generated/journal.v1.rs");
}

/// Number to encoded [`Line`].
const LINES: &str = "lines";
const LINE_COUNT: &str = "line count";

/// How many lines each runner writes before something happens to it.
const LINES_EACH: usize = 3;

/// A lease that nobody keeps alive ends after [`worker::TTL`]; the rest is for a busy machine.
const RUNNER_TIMEOUT: Duration = Duration::from_secs(60);

/// Has three workers, of which one is elected and runs. Kills the first that runs, and stops the second for a while.
#[derive(Debug, Parser)]
#[command(
    name = "single_runner",
    version,
    args_conflicts_with_subcommands = true,
    disable_help_subcommand = true
)]
struct Cli {
    #[command(flatten)]
    run: Run,
    #[command(subcommand)]
    role: Option<Role>,
}

#[derive(Debug, Args)]
struct Run {
    /// Print the summary as JSON on stdout
    #[arg(long)]
    json: bool,
    /// Put the journal, logs and traces into DIR (new or empty) and leave them there [default: a temporary directory]
    #[arg(long, value_name = "DIR")]
    keep: Option<PathBuf>,
}

#[derive(Debug, Subcommand)]
enum Role {
    /// A replica of the coordinator
    #[command(hide = true)]
    Replica(replica::ReplicaArgs),
    /// One of the workers
    #[command(hide = true)]
    Worker(worker::WorkerArgs),
}

/// A line of the journal.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Line {
    worker: String,
    token: u64,
}

/// Lines that follow each other under one token.
#[derive(Debug, Serialize)]
struct Runner {
    worker: String,
    token: u64,
    lines: usize,
}

#[derive(Debug, Serialize)]
struct Summary {
    adds_up: bool,
    problems: Vec<String>,
    lines: usize,
    runners: Vec<Runner>,
    taken_over_ms: Vec<u64>,
}

impl Report for Summary {
    fn adds_up(&self) -> bool {
        self.adds_up
    }

    fn figures(&self) -> String {
        let runner = |one: &Runner| format!("token {}: {} lines by {}\n", one.token, one.lines, one.worker);
        let runners: String = self.runners.iter().map(runner).collect();
        format!("{runners}taken over after {:?} ms", self.taken_over_ms)
    }

    fn verdict(&self) -> &'static str {
        "one worker ran at a time, and tokens only rose"
    }

    fn problems(&self) -> &[String] {
        &self.problems
    }
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    program::exit(match cli.role {
        Some(Role::Replica(args)) => program::of_process(replica::main("single-runner", &args)),
        Some(Role::Worker(args)) => program::of_process(worker::main(&args)),
        None => drive(&cli.run),
    })
}

/// Whether everything adds up.
fn drive(run: &Run) -> Result<bool, BoxError> {
    let directory = Directory::choose("single-runner", run.keep.as_deref(), "journal.txt")?;
    program::drive(
        run.json,
        run_one_after_the_other(&directory.data, &directory.traces),
    )
}

struct JournalService {
    database: Resource<RedbResource>,
}

#[tonic::async_trait]
impl Journal for JournalService {
    async fn append(&self, request: Request<AppendRequest>) -> Result<Response<AppendReply>, Status> {
        self.database
            .branch(request, async |mut tx, request| append(&mut tx, request).await)
            .await
    }
}

async fn append(tx: &mut RedbTransaction, request: AppendRequest) -> Result<AppendReply, BoxError> {
    let line = tx.get_u64_for_update(LINE_COUNT, "").await?.unwrap_or(0) + 1;
    let AppendRequest { worker, token } = request;
    let bytes = serde_json::to_vec(&Line { worker, token })?;
    tx.put(LINES, line.to_be_bytes(), bytes).await?;
    tx.put_u64(LINE_COUNT, "", line).await?;
    Ok(AppendReply { line })
}

async fn run_one_after_the_other(data: &Path, traces: &Path) -> Result<Summary, BoxError> {
    let cluster = Cluster::start(data, traces).await?;
    let participant = Participant::builder()
        .coordinators(cluster.coordinators())
        .connect()
        .await?;
    let database = participant
        .attach(RedbResource::open(data.join("journal.redb"))?)
        .await?;
    let listener = TcpListener::bind(SocketAddr::from((Ipv4Addr::LOCALHOST, 0))).await?;
    let address = listener.local_addr()?;
    let service = JournalService {
        database: database.clone(),
    };
    let server = Server::builder()
        .layer(participant.layer())
        .add_service(JournalServer::new(service))
        .serve_with_incoming(TcpIncoming::from(listener).with_nodelay(Some(true)));
    let server = tokio::spawn(server);
    let mut workers = Vec::new();
    for number in 1..=3 {
        let name = format!("worker {number}");
        let args = worker::args(&name, address, &cluster.coordinators());
        workers.push(Process::start(&name, args, traces).await?);
    }

    let mut taken_over_ms = Vec::new();
    let (first, _) = next_runner(&database, 0).await?;
    worker(&mut workers, &first)?.send_kill()?;
    let signal_at = Instant::now();
    synod_examples::say!("SIGKILL to {first}, which ran");
    let (second, began_at) = next_runner(&database, 1).await?;
    taken_over_ms.push(in_ms(began_at - signal_at));
    worker(&mut workers, &second)?.pause()?;
    let signal_at = Instant::now();
    synod_examples::say!("SIGSTOP to {second}, which ran");
    let (third, began_at) = next_runner(&database, 2).await?;
    taken_over_ms.push(in_ms(began_at - signal_at));
    worker(&mut workers, &second)?.resume()?;
    synod_examples::say!("{second} goes on, and does not know yet that {third} runs");
    // By then the woken worker has finished its work, and has found out that it is no longer elected.
    tokio::time::sleep(worker::TTL).await;

    for one in workers.iter_mut().filter(|one| one.name != first) {
        one.stop().await?;
    }
    server.abort();
    let lines = lines(&database)?;
    participant.shutdown().await;
    cluster.stop().await?;
    Ok(summary(&lines, taken_over_ms))
}

fn in_ms(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

fn worker<'a>(workers: &'a mut [Process], name: &str) -> Result<&'a mut Process, BoxError> {
    let found = workers.iter_mut().find(|worker| worker.name == name);
    found.ok_or_else(|| format!("the journal names {name}, which was never started").into())
}

fn lines(database: &Resource<RedbResource>) -> Result<Vec<Line>, BoxError> {
    let rows = database.manager().snapshot()?.scan(LINES, "")?;
    let lines = rows.iter().map(|(_, line)| serde_json::from_slice(line));
    Ok(lines.collect::<Result<_, _>>()?)
}

/// Waits until the worker that runs after `after` others has written some lines. Returns its name, and when it began.
async fn next_runner(database: &Resource<RedbResource>, after: usize) -> Result<(String, Instant), BoxError> {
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
    Err(format!("nobody ran within {RUNNER_TIMEOUT:?}").into())
}

fn runners(lines: &[Line]) -> Vec<Runner> {
    let runs = lines.chunk_by(|one, next| (one.token, &one.worker) == (next.token, &next.worker));
    let runner = |run: &[Line]| Runner {
        worker: run[0].worker.clone(),
        token: run[0].token,
        lines: run.len(),
    };
    runs.map(runner).collect()
}

fn summary(lines: &[Line], taken_over_ms: Vec<u64>) -> Summary {
    let runners = runners(lines);
    let falls = runners.windows(2).filter(|two| two[1].token <= two[0].token);
    let problem = |two: &[Runner]| {
        let [before, after] = two else {
            unreachable!("windows of two")
        };
        format!(
            "{} wrote under token {} after {} had written under token {}",
            after.worker, after.token, before.worker, before.token
        )
    };
    let problems: Vec<_> = falls.map(problem).collect();
    Summary {
        adds_up: problems.is_empty(),
        problems,
        lines: lines.len(),
        runners,
        taken_over_ms,
    }
}

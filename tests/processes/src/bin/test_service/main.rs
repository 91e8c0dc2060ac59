//! The services used by the process tests, each with its own redb file: a bank service, which is both
//! participant and initiator, and message senders and receivers. A test can pause a service at a failpoint
//! and kill any process at that moment.
//!
//! A service prints `listening ADDRESS` to stdout once it is ready. It shuts down gracefully on SIGTERM or
//! when its stdin closes.

mod bank;
mod failpoints;
mod guard;
mod messaging;
mod store;

use std::error::Error;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use bank::PausingHost;
use clap::{Parser, Subcommand};
use failpoints::Failpoints;
use store::PausingStore;
use synod::Participant;
use synod::stores::redb::RedbDatabase;
use synod_rigs::bank::bank_server::BankServer;
use synod_rigs::bank_handler::{BankHandler, open_accounts};
use synod_rigs::{ACCOUNT_COUNT, OPENING_BALANCE, account};
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::oneshot;
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Endpoint, Server};
use tracing::Level;
use tracing_subscriber::Layer as _;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

#[derive(Debug, Parser)]
struct TestServiceCli {
    #[command(subcommand)]
    subcommand: TestServiceSubcommand,
}

#[derive(Debug, Subcommand)]
enum TestServiceSubcommand {
    /// Execute another binary, which the kernel kills when the parent process exits.
    Guard {
        #[arg(trailing_var_arg = true, allow_hyphen_values = true, required = true)]
        command: Vec<String>,
    },
    /// Run a bank service.
    Serve(BankArgs),
    /// Run a message sender.
    Send(messaging::SenderArgs),
    /// Run a message receiver.
    Receive(messaging::ReceiverArgs),
}

#[derive(Debug, clap::Args)]
struct BankArgs {
    /// Coordinator replicas, as HOST:PORT.
    #[arg(long, value_delimiter = ',')]
    coordinators: Vec<String>,
    #[arg(long)]
    database: PathBuf,
    #[arg(long)]
    listen: SocketAddr,
    /// Address of the other bank service.
    #[arg(long)]
    other: SocketAddr,
    #[arg(long)]
    outcome_timeout_ms: u64,
    #[arg(long)]
    shared_branch_idle_timeout_ms: Option<u64>,
}

fn main() -> ExitCode {
    let result = match TestServiceCli::parse().subcommand {
        TestServiceSubcommand::Guard { command } => Err(guard::exec(&command).into()),
        TestServiceSubcommand::Serve(args) => run(serve(&args)),
        TestServiceSubcommand::Send(args) => run(messaging::send(&args)),
        TestServiceSubcommand::Receive(args) => run(messaging::receive(&args)),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("test_service: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Runs a service on a single thread, so that a blocking failpoint pauses the entire service.
/// [`PausingStore::commit_requested`] also depends on this.
fn run(service: impl Future<Output = Result<(), Box<dyn Error>>>) -> Result<(), Box<dyn Error>> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?
        .block_on(service)
}

/// Initializes logging to stderr and the failpoints. The returned receiver resolves when stdin is closed.
fn init_logging_and_failpoints() -> (Failpoints, oneshot::Receiver<()>) {
    let (failpoints, stdin_closed) = Failpoints::listen();
    let log_layer = tracing_subscriber::fmt::layer()
        .with_writer(std::io::stderr)
        .with_ansi(false)
        .with_filter(
            Targets::new()
                .with_default(Level::INFO)
                .with_target("synod", Level::DEBUG),
        );
    tracing_subscriber::registry().with(log_layer).init();
    (failpoints, stdin_closed)
}

/// Binds the listener and prints its address to stdout.
async fn listen(address: SocketAddr) -> std::io::Result<TcpIncoming> {
    let listener = TcpListener::bind(address).await?;
    failpoints::print_line(&format!("listening {}", listener.local_addr()?));
    Ok(TcpIncoming::from(listener).with_nodelay(Some(true)))
}

/// Resolves when the test sends SIGTERM or exits, which closes stdin.
fn shutdown(stdin_closed: oneshot::Receiver<()>) -> std::io::Result<impl Future<Output = ()>> {
    let mut terminate = signal(SignalKind::terminate())?;
    Ok(async move {
        tokio::select! {
            _ = stdin_closed => {}
            _ = terminate.recv() => {}
        }
    })
}

async fn serve(args: &BankArgs) -> Result<(), Box<dyn Error>> {
    let (failpoints, stdin_closed) = init_logging_and_failpoints();
    let mut builder = Participant::from_env()?
        .coordinators(
            args.coordinators
                .iter()
                .map(|address| format!("http://{address}")),
        )
        .outcome_timeout(Duration::from_millis(args.outcome_timeout_ms));
    if let Some(timeout_ms) = args.shared_branch_idle_timeout_ms {
        builder = builder.shared_branch_idle_timeout(Duration::from_millis(timeout_ms));
    }
    let participant = builder.connect().await?;
    let redb = RedbDatabase::open(&args.database)?;
    let accounts = Vec::from_iter((0..ACCOUNT_COUNT).map(account));
    open_accounts(&redb, &accounts, OPENING_BALANCE).await?;
    // Once attached, the participant resolves the branches that a previous run left in doubt (C9).
    let database = participant
        .attach(PausingStore::new(redb, failpoints.clone()))
        .await?;
    // Connect lazily, because tests kill the other service.
    let other = Endpoint::from_shared(format!("http://{}", args.other))?
        .connect_timeout(Duration::from_secs(1))
        .connect_lazy();
    let handler = BankHandler {
        participant: participant.clone(),
        database,
        host: PausingHost { other, failpoints },
    };

    let incoming = listen(args.listen).await?;
    Server::builder()
        .layer(participant.grpc_layer())
        .add_service(BankServer::new(handler))
        .serve_with_incoming_shutdown(incoming, shutdown(stdin_closed)?)
        .await?;
    participant.shutdown().await;
    Ok(())
}

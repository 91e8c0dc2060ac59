//! The services of the process tests, each with its own redb file: an office of a bank, which takes part in
//! transactions and begins its own, and senders and a receiver of messages. A test can stop a service at named points,
//! and kill any process just then.
//!
//! A service writes `listening ADDRESS` to stdout once it serves. It ends in good order on SIGTERM, or when its stdin
//! closes.

mod bank;
mod guard;
mod points;
mod post;
mod store;

use std::error::Error;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use bank::Office;
use clap::{Parser, Subcommand};
use points::Points;
use store::PausingStore;
use synod::Participant;
use synod::stores::redb::RedbResource;
use synod_processes::bank::bank_server::BankServer;
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::oneshot;
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Endpoint, Server};
use tracing::Level;
use tracing_subscriber::Layer as _;
use tracing_subscriber::filter::{Targets, filter_fn};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

#[derive(Debug, Parser)]
struct Cli {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Become another program, which the kernel kills together with the process that started it.
    Guard {
        #[arg(trailing_var_arg = true, allow_hyphen_values = true, required = true)]
        command: Vec<String>,
    },
    /// Run an office.
    Serve(ServeArgs),
    /// Run a sender of messages.
    Send(post::SendArgs),
    /// Run a receiver of messages.
    Receive(post::ReceiveArgs),
}

#[derive(Debug, clap::Args)]
struct ServeArgs {
    /// The replicas, as HOST:PORT.
    #[arg(long, value_delimiter = ',')]
    coordinators: Vec<String>,
    #[arg(long)]
    database: PathBuf,
    #[arg(long)]
    listen: SocketAddr,
    /// The other office.
    #[arg(long)]
    other: SocketAddr,
    #[arg(long)]
    outcome_timeout_ms: u64,
}

fn main() -> ExitCode {
    let result = match Cli::parse().verb {
        Verb::Guard { command } => Err(guard::exec(&command).into()),
        Verb::Serve(args) => run(serve(&args)),
        Verb::Send(args) => run(post::send(&args)),
        Verb::Receive(args) => run(post::receive(&args)),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("test_service: {error}");
            ExitCode::FAILURE
        }
    }
}

/// One thread for each service, so that a point which blocks the thread stops all of the service.
fn run(service: impl Future<Output = Result<(), Box<dyn Error>>>) -> Result<(), Box<dyn Error>> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?
        .block_on(service)
}

/// Starts the trace to stderr and the points to stop at. The receiver hears when stdin is closed.
fn trace_and_points() -> (Points, oneshot::Receiver<()>) {
    let (points, stdin_closed) = Points::listen();
    let trace = tracing_subscriber::fmt::layer()
        .with_writer(std::io::stderr)
        .with_ansi(false)
        .with_filter(
            Targets::new()
                .with_default(Level::INFO)
                .with_target("synod", Level::DEBUG),
        );
    let at_events = points::AtEvents::new(points.clone()).with_filter(filter_fn(|metadata| {
        metadata.target().starts_with("synod::outbox")
    }));
    tracing_subscriber::registry().with(trace).with(at_events).init();
    (points, stdin_closed)
}

/// Listens, and writes the address to stdout.
async fn listen(address: SocketAddr) -> std::io::Result<TcpIncoming> {
    let listener = TcpListener::bind(address).await?;
    points::say(&format!("listening {}", listener.local_addr()?));
    Ok(TcpIncoming::from(listener).with_nodelay(Some(true)))
}

/// Resolves when the test sends SIGTERM, or closes stdin because it has ended.
fn shutdown(stdin_closed: oneshot::Receiver<()>) -> std::io::Result<impl Future<Output = ()>> {
    let mut terminate = signal(SignalKind::terminate())?;
    Ok(async move {
        tokio::select! {
            _ = stdin_closed => {}
            _ = terminate.recv() => {}
        }
    })
}

async fn serve(args: &ServeArgs) -> Result<(), Box<dyn Error>> {
    let (points, stdin_closed) = trace_and_points();
    let participant = Participant::builder()
        .coordinators(
            args.coordinators
                .iter()
                .map(|address| format!("http://{address}")),
        )
        .outcome_timeout(Duration::from_millis(args.outcome_timeout_ms))
        .connect()
        .await?;
    let redb = RedbResource::open(&args.database)?;
    bank::open_accounts(&redb).await?;
    // From here on the participant resolves the branches that an earlier process left in doubt (C9).
    let database = participant
        .attach(PausingStore::new(redb, points.clone()))
        .await?;
    // The connection is made when it is needed, because tests kill the other office.
    let other = Endpoint::from_shared(format!("http://{}", args.other))?
        .connect_timeout(Duration::from_secs(1))
        .connect_lazy();
    let office = Office {
        participant: participant.clone(),
        database,
        other,
        points,
    };

    let incoming = listen(args.listen).await?;
    Server::builder()
        .layer(participant.layer())
        .add_service(BankServer::new(office))
        .serve_with_incoming_shutdown(incoming, shutdown(stdin_closed)?)
        .await?;
    participant.shutdown().await;
    Ok(())
}

//! `synod start`: one replica, configured by flags, a file, or both.

use super::client::block_on;
use super::exit::{Exit, Failure};
use super::output::announce;
use super::trace;
use crate::config::{Draft, flag};
use std::io;
use std::path::PathBuf;
use std::process;
use synod_coordinator::config::Settings;
use synod_coordinator::listeners::Listeners;
use synod_coordinator::server;
use synod_coordinator::stderr;
use synod_proto::v1;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;

#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// The configuration file (TOML). Flags override it.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// The cluster's name, the same at every replica.
    #[arg(long, value_name = "NAME")]
    cluster: Option<String>,
    /// This replica's number.
    #[arg(long, value_name = "N")]
    replica: Option<u64>,
    /// This replica's own directory.
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// The address to listen at; by default this replica's entry among the peers.
    #[arg(long, value_name = "ADDRESS:PORT")]
    listen: Option<String>,
    /// A replica and the address that others reach it at. Once for every replica, this one included.
    #[arg(long = "peer", value_name = "ID=HOST:PORT")]
    peers: Vec<String>,
}

pub(super) fn run(args: Args, trace: Option<&str>) -> Result<Exit, Failure> {
    let (settings, file_trace) = settings(args)?;
    trace::init_trace(trace.or(file_trace.as_deref()).unwrap_or("info"))?;
    block_on(serve(settings))
}

pub(super) fn settings(args: Args) -> Result<(Settings, Option<String>), Failure> {
    let mut draft = match &args.config {
        Some(file) => Draft::read(file)?,
        None => Draft::default(),
    };
    draft.cluster = args.cluster.map(flag).or(draft.cluster);
    draft.replica = args.replica.map(flag).or(draft.replica);
    draft.data = args.data.map(flag).or(draft.data);
    draft.listen = args.listen.map(flag).or(draft.listen);
    if !args.peers.is_empty() {
        draft.set_peers(&args.peers)?;
    }
    let trace = draft.trace.as_ref().map(|trace| trace.get_ref().clone());
    Ok((draft.finish()?, trace))
}

async fn serve(settings: Settings) -> Result<Exit, Failure> {
    let listeners = Listeners::bind(&settings.listen)
        .await
        .map_err(|error| cannot_listen(&settings.listen, &error))?;
    let address = listeners.addresses().unwrap_or_else(|_| settings.listen.clone());
    let shutdown = CancellationToken::new();
    end_on_signal(shutdown.clone())?;
    tracing::info!(cluster = %settings.cluster, replica = %settings.replica, %address, data = %settings.data.display(), "starting");
    // A script may wait for this line, so it comes once the replica is sure to run.
    let opened = listeners.turn_away_until(server::open(settings)).await?;
    announce(format!("listening {address}\n"));
    opened.run(listeners, reflection(), shutdown).await?;
    Ok(Exit::Success)
}

/// gRPC reflection, by which tools such as `grpcurl` learn what a replica serves.
pub(super) fn reflection() -> Routes {
    let reflection = tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(v1::FILE_DESCRIPTOR_SET)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
        // The same files also describe services of participants, which no replica serves.
        .with_service_name(v1::coordinator_server::SERVICE_NAME)
        .with_service_name(v1::locks_server::SERVICE_NAME)
        .with_service_name(tonic_health::pb::health_server::SERVICE_NAME)
        .with_service_name(tonic_reflection::pb::v1::server_reflection_server::SERVICE_NAME);
    Routes::new(reflection.build_v1().expect("the compiled descriptors are valid"))
}

pub(super) fn cannot_listen(address: &str, error: &io::Error) -> Failure {
    let advice = match error.kind() {
        io::ErrorKind::AddrInUse => {
            "another process listens there: end it, or choose another port (`listen`, or `--ports` of `synod dev`)"
        }
        io::ErrorKind::AddrNotAvailable => {
            "this machine has no such address: choose one of its own, or 0.0.0.0"
        }
        _ => "check the address",
    };
    Failure::new(
        Exit::Address,
        format!("cannot listen at {address}: {error}; {advice}"),
    )
}

/// The first SIGTERM or SIGINT begins the shutdown. A second one ends the process at once, which does the log no harm.
pub(super) fn end_on_signal(shutdown: CancellationToken) -> Result<(), Failure> {
    let install = |kind| {
        signal(kind).map_err(|error| Failure::new(Exit::Failed, format!("cannot take signals: {error}")))
    };
    let mut terminate = install(SignalKind::terminate())?;
    let mut interrupt = install(SignalKind::interrupt())?;
    tokio::spawn(async move {
        for is_first in [true, false] {
            tokio::select! {
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
            }
            if is_first {
                tracing::info!("shutting down");
                shutdown.cancel();
            }
        }
        stderr::finish();
        process::exit(i32::from(Exit::Failed as u8));
    });
    Ok(())
}

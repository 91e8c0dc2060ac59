//! `synod start`: runs one replica, configured by flags, a file, or both.

use super::client::block_on;
use super::exit::{CliError, ExitKind};
use super::logging;
use super::output::announce;
use crate::config::{RawConfig, flag, parse_peer};
use std::io;
use std::path::PathBuf;
use std::process;
use synod_coordinator::config::ReplicaSettings;
use synod_coordinator::listeners::Listeners;
use synod_coordinator::server;
use synod_coordinator::stderr;
use synod_proto::v1;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;

#[derive(Debug, clap::Args)]
pub(super) struct StartArgs {
    /// The configuration file (TOML). Flags override it.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// The cluster name, which must be the same on every replica.
    #[arg(long, value_name = "NAME")]
    cluster: Option<String>,
    /// This replica's id.
    #[arg(long, value_name = "N")]
    replica: Option<u64>,
    /// This replica's data directory.
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// The listen address. Defaults to this replica's peer address.
    #[arg(long, value_name = "ADDRESS:PORT")]
    listen: Option<String>,
    /// A replica's id and advertised address. Repeat for every replica, including this one.
    #[arg(long = "peer", value_name = "ID=HOST:PORT", value_parser = parse_peer)]
    peers: Vec<(u8, String)>,
}

pub(super) fn run(args: StartArgs, log_filter: Option<&str>) -> Result<ExitKind, CliError> {
    let (settings, file_log_filter) = settings(args)?;
    logging::init_logging(log_filter.or(file_log_filter.as_deref()).unwrap_or("info"))?;
    block_on(serve(settings))
}

pub(super) fn settings(args: StartArgs) -> Result<(ReplicaSettings, Option<String>), CliError> {
    let mut raw = match &args.config {
        Some(file) => RawConfig::read(file)?,
        None => RawConfig::default(),
    };
    raw.cluster = args.cluster.map(flag).or(raw.cluster);
    raw.replica = args.replica.map(flag).or(raw.replica);
    raw.data = args.data.map(flag).or(raw.data);
    raw.listen = args.listen.map(flag).or(raw.listen);
    if !args.peers.is_empty() {
        raw.set_peers(&args.peers)?;
    }
    let log_filter = raw.log.as_ref().map(|log_filter| log_filter.get_ref().clone());
    Ok((raw.finish()?, log_filter))
}

async fn serve(settings: ReplicaSettings) -> Result<ExitKind, CliError> {
    let listeners = Listeners::bind(&settings.listen)
        .await
        .map_err(|error| cannot_listen(&settings.listen, &error))?;
    let address = listeners.addresses().unwrap_or_else(|_| settings.listen.clone());
    let shutdown = CancellationToken::new();
    shut_down_on_signal(shutdown.clone())?;
    tracing::info!(cluster = %settings.cluster, replica = %settings.replica, %address, data = %settings.data.display(), "starting");
    // Scripts may wait for this line, so print it only once startup can no longer fail.
    let opened = listeners.reject_connections_until(server::open(settings)).await?;
    announce(format!("listening {address}\n"));
    opened.run(listeners, reflection(), shutdown).await?;
    Ok(ExitKind::Success)
}

/// Returns the gRPC reflection service, for tools such as `grpcurl`.
pub(super) fn reflection() -> Routes {
    let reflection = tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(v1::FILE_DESCRIPTOR_SET)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
        // The descriptors also contain participant services, which a replica does not serve.
        .with_service_name(v1::coordinator_server::SERVICE_NAME)
        .with_service_name(v1::locks_server::SERVICE_NAME)
        .with_service_name(tonic_health::pb::health_server::SERVICE_NAME)
        .with_service_name(tonic_reflection::pb::v1::server_reflection_server::SERVICE_NAME);
    Routes::new(reflection.build_v1().expect("the compiled descriptors are valid"))
}

pub(super) fn cannot_listen(address: &str, error: &io::Error) -> CliError {
    let advice = match error.kind() {
        io::ErrorKind::AddrInUse => {
            "another process is listening there; stop it or choose another port (`listen`, or \
             `--ports` of `synod dev`)"
        }
        io::ErrorKind::AddrNotAvailable => {
            "the address is not local to this machine; choose a local address or 0.0.0.0"
        }
        _ => "check the address",
    };
    CliError::new(
        ExitKind::Address,
        format!("cannot listen on {address}: {error}; {advice}"),
    )
}

/// Installs signal handlers. The first SIGTERM or SIGINT starts a graceful shutdown. A second one exits
/// immediately, which is safe for the replicated log.
pub(super) fn shut_down_on_signal(shutdown: CancellationToken) -> Result<(), CliError> {
    let install = |kind| {
        signal(kind).map_err(|error| {
            CliError::new(
                ExitKind::Failed,
                format!("cannot install signal handlers: {error}"),
            )
        })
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
        process::exit(i32::from(ExitKind::Failed as u8));
    });
    Ok(())
}

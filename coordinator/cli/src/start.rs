//! `synod start`: runs one replica, configured by flags, environment variables and a file.

use super::client::block_on;
use super::exit::{CliError, ExitKind};
use super::logging;
use super::metrics::MetricsPort;
use super::output::announce;
use crate::config::{RawConfig, flag, parse_peer};
use crate::exit::cannot_listen;
use crate::signals::shut_down_on_signal;
use crate::tls::TlsArgs;
use std::env;
use std::path::PathBuf;
use synod_coordinator::config::ReplicaSettings;
use synod_coordinator::listeners::Listeners;
use synod_coordinator::security::Security;
use synod_coordinator::server;
use synod_proto::v1;
use synod_tls::{Roles, Tls, TlsFiles};
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;

#[derive(Debug, clap::Args)]
pub(super) struct StartArgs {
    /// The configuration file (TOML). The variable SYNOD_KEY overrides its `key`, and flags override both.
    #[arg(long, env = "SYNOD_CONFIG", value_name = "FILE")]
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
    /// Serve /metrics, /livez and /readyz on this address, without TLS or authentication.
    #[arg(long, value_name = "ADDRESS:PORT")]
    metrics_listen: Option<String>,
    /// A replica's id and advertised address. Repeat for every replica, including this one.
    #[arg(long = "peer", value_name = "ID=HOST:PORT", value_parser = parse_peer)]
    peers: Vec<(u8, String)>,
    #[command(flatten)]
    tls: TlsArgs,
    /// The file that assigns roles to identities. Required with TLS.
    #[arg(long, env = "SYNOD_ROLES", value_name = "FILE", help_heading = "TLS")]
    roles: Option<PathBuf>,
    /// Listen on a non-loopback address without TLS. Every client that reaches it can then do everything.
    // Has neither a variable nor a key, so that an inherited environment or a shared file cannot allow this.
    #[arg(long, help_heading = "TLS")]
    insecure: bool,
}

pub(super) fn run(args: StartArgs, log_filter: Option<&str>) -> Result<ExitKind, CliError> {
    let is_insecure = args.insecure;
    let raw = args.merge()?;
    logging::select_format(raw.log_format);
    let settings = raw.clone().finish()?;
    let configured_filter = raw.log.as_ref().map(|filter| filter.value.as_str());
    logging::init_logging(log_filter.or(configured_filter).unwrap_or("info"))?;
    let metrics_listen = raw.metrics_listen.clone().map(|listen| listen.value);
    let security = security(raw, is_insecure, &settings)?;
    block_on(serve(settings, security, metrics_listen))
}

impl StartArgs {
    /// Reads the configuration file, and overrides its values with the environment and then the flags.
    pub(super) fn merge(self) -> Result<RawConfig, CliError> {
        let file = match &self.config {
            Some(file) => RawConfig::read(file)?,
            None => RawConfig::default(),
        };
        let mut raw = file.with_variables(&|name| env::var_os(name))?;
        raw.cluster = self.cluster.map(flag).or(raw.cluster);
        raw.replica = self.replica.map(flag).or(raw.replica);
        raw.data = self.data.map(flag).or(raw.data);
        raw.listen = self.listen.map(flag).or(raw.listen);
        raw.metrics_listen = self.metrics_listen.map(flag).or(raw.metrics_listen);
        if !self.peers.is_empty() {
            raw.set_peers(&self.peers)?;
        }
        // The directory stands for all three files, so it also overrides their keys.
        if self.tls.tls_dir.is_some() {
            (raw.tls_dir, raw.tls_cert, raw.tls_key, raw.tls_ca) = (self.tls.tls_dir, None, None, None);
        }
        raw.tls_cert = self.tls.tls_cert.or(raw.tls_cert);
        raw.tls_key = self.tls.tls_key.or(raw.tls_key);
        raw.tls_ca = self.tls.tls_ca.or(raw.tls_ca);
        raw.roles = self.roles.or(raw.roles);
        Ok(raw)
    }
}

/// Loads the TLS files and the roles. A partial configuration is an error, never a fallback to plaintext.
fn security(raw: RawConfig, is_insecure: bool, settings: &ReplicaSettings) -> Result<Security, CliError> {
    let usage = |text: &str| CliError::new(ExitKind::Usage, text);
    let files = TlsFiles::from_options(raw.tls_dir, raw.tls_cert, raw.tls_key, raw.tls_ca);
    match (files.map_err(|error| usage(&error.to_string()))?, raw.roles) {
        (None, None) if is_insecure => Ok(Security::Insecure),
        (None, None) => Ok(Security::Loopback),
        (None, Some(_)) => Err(usage(
            "roles need TLS, which identifies the clients: pass --tls-dir, or set `tls_dir = ...` in the \
             --config file",
        )),
        (Some(_), _) if is_insecure => Err(usage(
            "--insecure conflicts with TLS, which a flag, a SYNOD_TLS_ variable or the --config file enables; \
             remove one of them",
        )),
        (Some(_), None) => Err(usage(
            "TLS needs a roles file, such as the one from `synod cert init`: pass --roles, or set `roles = ...` \
             in the --config file",
        )),
        (Some(files), Some(roles)) => {
            let address = settings.peers[&settings.replica].clone();
            Ok(Security::tls(Tls::load(files)?, Roles::load(roles)?, address)?)
        }
    }
}

async fn serve(
    settings: ReplicaSettings,
    security: Security,
    metrics_listen: Option<String>,
) -> Result<ExitKind, CliError> {
    let listeners = Listeners::bind(&settings.listen)
        .await
        .map_err(|error| cannot_listen(&settings.listen, &error))?;
    if matches!(security, Security::Loopback) && !listeners.is_loopback() {
        let text = format!(
            "{} is not a loopback address, so the replica needs TLS: see `synod cert --help`, and pass --tls-dir \
             and --roles. With --insecure instead, every client that reaches the port can do everything",
            settings.listen
        );
        return Err(CliError::new(ExitKind::Usage, text));
    }
    let address = listeners.addresses().unwrap_or_else(|_| settings.listen.clone());
    let shutdown = CancellationToken::new();
    shut_down_on_signal(shutdown.clone())?;
    // Opened before the log is read, so that a long start passes the liveness probe.
    let port = match metrics_listen {
        Some(listen) => Some(MetricsPort::open(&listen, &settings, &security, &shutdown).await?),
        None => None,
    };
    let (metrics, snapshots) = port.map(|port| (port.address, port.snapshots)).unzip();
    tracing::info!(cluster = %settings.cluster, replica = %settings.replica, %address, metrics, data = %settings.data.display(), "starting");
    // Scripts may wait for this line, so print it only once startup can no longer fail.
    let opened = listeners.reject_connections_until(server::open(settings)).await?;
    announce(format!("listening {address}\n"));
    if let Some(metrics) = metrics {
        announce(format!("metrics {metrics}\n"));
    }
    let opened = opened.with_snapshots(snapshots);
    opened.run(listeners, security, reflection(), shutdown).await?;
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
        .with_service_name(v1::admin_server::SERVICE_NAME)
        .with_service_name(tonic_health::pb::health_server::SERVICE_NAME)
        .with_service_name(tonic_reflection::pb::v1::server_reflection_server::SERVICE_NAME);
    Routes::new(reflection.build_v1().expect("the compiled descriptors are valid"))
}

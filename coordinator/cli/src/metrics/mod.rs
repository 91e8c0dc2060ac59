//! The metrics port of a replica or an agent: `/metrics`, `/livez` and `/readyz`. `coordinator/docs/metrics.md` is its reference.
//!
//! The port is unauthenticated, so nothing that arrives on it reaches the replica. It has its own thread, and
//! its responses are built from samples that are taken at a fixed rate. It therefore also responds while the
//! replica reads its log, or is blocked by its disk.

mod collector;
mod health;
mod host;

use crate::exit::{CliError, ExitKind};
use axum::Router;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use collector::ReplicaCollector;
use futures::{Stream, StreamExt as _};
use health::HealthProbes;
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use prometheus_client::encoding::prometheus_text;
use prometheus_client::registry::Registry;
use std::future::ready;
use std::sync::Arc;
use std::time::SystemTime;
use std::{io, thread};
use synod_coordinator::config::ReplicaSettings;
use synod_coordinator::connection_limit::ConnectionLimiter;
use synod_coordinator::listeners::Listeners;
use synod_coordinator::monitor::SnapshotSender;
use synod_coordinator::security::Security;
use synod_proto::net::handshakes;
use tokio::net::TcpStream;
use tokio::sync::{oneshot, watch};
use tokio_util::sync::CancellationToken;

/// Maximum size of a request's head, in bytes. Bodies are not read.
const MAX_REQUEST_BYTES: usize = 16 << 10;

/// A metrics port, which is served until the process exits.
#[derive(Debug)]
pub(super) struct MetricsPort {
    /// The bound addresses, comma-separated.
    pub(super) address: String,
    /// Where the replica must publish its snapshots. Until it does, it is reported as starting.
    pub(super) snapshots: SnapshotSender,
}

impl MetricsPort {
    /// Listens on `address`. The replica stops being ready when `shutdown` is cancelled.
    pub(super) async fn open(
        address: &str,
        settings: &ReplicaSettings,
        security: &Security,
        shutdown: &CancellationToken,
    ) -> Result<Self, CliError> {
        let (snapshots, latest) = watch::channel(None);
        let (host_samples, host) = watch::channel(host::HostSample::default());
        let probes = HealthProbes {
            latest,
            shutdown: shutdown.clone(),
        };
        let collector = ReplicaCollector {
            cluster: settings.cluster.clone(),
            replica: settings.replica,
            tls: match security {
                Security::Tls { tls, .. } => Some(tls.clone()),
                Security::Loopback | Security::Insecure => None,
            },
            started_at: SystemTime::now(),
            probes: probes.clone(),
            host,
        };
        let (listen, data) = (address.to_owned(), settings.data.clone());
        let (responder, bound) = oneshot::channel();
        let run = async move {
            // A tokio listener is bound to the runtime that created it.
            let listeners = Listeners::bind(&listen).await;
            match listeners.and_then(|listeners| Ok((listeners.addresses()?, listeners))) {
                Ok((address, listeners)) => {
                    let limiter = ConnectionLimiter::global();
                    let max_connections = limiter.reserve_for_metrics();
                    let _ = responder.send(Ok(address));
                    tokio::spawn(host::sample_forever(data, host_samples));
                    let connections = listeners.connections(limiter);
                    serve(connections, max_connections, router(collector, probes)).await;
                }
                Err(error) => drop(responder.send(Err(error))),
            }
        };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let thread = thread::Builder::new().name("synod-metrics".to_owned());
        runtime
            .and_then(|runtime| thread.spawn(move || runtime.block_on(run)))
            .map_err(|error| {
                CliError::new(
                    ExitKind::Failed,
                    format!("cannot start the metrics thread: {error}"),
                )
            })?;
        let bound = bound.await.unwrap_or_else(|error| Err(io::Error::other(error)));
        let address = bound.map_err(|error| {
            let text = format!(
                "cannot listen on {address} for metrics: {error}; choose a free port on a local address for \
                 `metrics_listen`"
            );
            CliError::new(ExitKind::Address, text)
        })?;
        Ok(Self { address, snapshots })
    }
}

/// Serves an agent's metrics and probes, and returns the address.
pub(super) async fn serve_agent(
    address: &str,
    registry: Registry,
    check_ready: impl Fn() -> Result<(), &'static str> + Clone + Send + Sync + 'static,
) -> Result<String, CliError> {
    let cannot_listen = |error| crate::exit::cannot_listen(address, &error);
    let listeners = Listeners::bind(address).await.map_err(cannot_listen)?;
    let (bound, registry) = (listeners.addresses().map_err(cannot_listen)?, Arc::new(registry));
    let metrics = move || metrics_response(&registry);
    let limiter = ConnectionLimiter::global();
    let max_connections = limiter.reserve_for_metrics();
    tokio::spawn(serve(
        listeners.connections(limiter),
        max_connections,
        routes(metrics, || Ok(()), check_ready),
    ));
    Ok(bound)
}

/// Serves one request per connection, under the limits of a handshake: a connection is closed after 5 s, and a
/// host that opens too many evicts only its own.
async fn serve(
    connections: impl Stream<Item = io::Result<TcpStream>>,
    max_connections: usize,
    router: Router,
) {
    let exchanges = connections
        .filter_map(|accepted| ready(accepted.ok()))
        .map(|stream| {
            let address = stream.peer_addr().ok();
            let exchange = http1::Builder::new()
                .keep_alive(false)
                .half_close(true)
                .max_buf_size(MAX_REQUEST_BYTES)
                .serve_connection(TokioIo::new(stream), TowerToHyperService::new(router.clone()));
            (address, async { exchange.await.ok() })
        });
    let completed = handshakes::run_bounded(exchanges, max_connections, || {});
    completed.for_each(ready).await;
}

fn router(collector: ReplicaCollector, probes: HealthProbes) -> Router {
    // Every series has it, so that the alert rules can tell apart two clusters under one job.
    let cluster = ("cluster_name".into(), collector.cluster.to_string().into());
    let mut registry = Registry::with_labels([cluster].into_iter());
    registry.register_collector(Box::new(collector));
    let (registry, liveness, readiness) = (Arc::new(registry), probes.clone(), probes);
    routes(
        move || metrics_response(&registry),
        move || liveness.check_live(),
        move || readiness.check_ready(),
    )
}

fn routes(
    metrics: impl Fn() -> Response + Clone + Send + Sync + 'static,
    check_live: impl Fn() -> Result<(), &'static str> + Clone + Send + Sync + 'static,
    check_ready: impl Fn() -> Result<(), &'static str> + Clone + Send + Sync + 'static,
) -> Router {
    Router::new()
        .route("/metrics", get(move || ready(metrics())))
        .route("/livez", get(move || ready(probe_response(check_live()))))
        .route("/readyz", get(move || ready(probe_response(check_ready()))))
        .fallback(|| ready((StatusCode::NOT_FOUND, "try /metrics, /livez or /readyz\n")))
}

fn metrics_response(registry: &Registry) -> Response {
    let mut text = String::new();
    match prometheus_text::encode(&mut text, registry) {
        Ok(()) => ([(header::CONTENT_TYPE, prometheus_text::CONTENT_TYPE)], text).into_response(),
        Err(_) => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
    }
}

fn probe_response(result: Result<(), &str>) -> (StatusCode, String) {
    match result {
        Ok(()) => (StatusCode::OK, "ok\n".to_owned()),
        Err(reason) => (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")),
    }
}

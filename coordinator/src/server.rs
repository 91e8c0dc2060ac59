//! The server: runs one replica, from opening its data directory to shutdown. `synod start` runs one,
//! `synod dev` three, and tests any number.

use crate::config::ReplicaSettings;
use crate::connection_limit::ConnectionLimiter;
use crate::data_dir::{DataDir, DataDirError};
use crate::driver::{Driver, DriverChannels, ReplicaHealth, StorageFailure};
use crate::error_text::format_error;
use crate::listeners::Listeners;
use crate::log::{self, Disk, FileDisk, Log, LogError, ReadError, Storage};
use crate::monitor::{Monitor, SnapshotSender};
use crate::peer_transport::{self, PeerRegistry, PeerTransport};
use crate::security::Security;
use crate::service::{CoordinatorService, MAX_EVENTS};
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::future::{Future, pending};
use std::path::PathBuf;
use std::time::Duration;
use synod_coordinator_core::paxos::Slot;
use synod_coordinator_core::paxos::members::Membership;
use synod_coordinator_core::replica::{Config, Replica};
use synod_coordinator_core::state_machine::StateMachine;
use synod_proto::environment::WallClock;
use synod_proto::ids::{Incarnation, ProcessNonce, ReplicaId};
use synod_proto::limits::MAX_MESSAGE_BYTES;
use synod_proto::net::{Connector, DenialLog, Io};
use synod_proto::v1::admin_server::AdminServer;
use synod_proto::v1::coordinator_server::{CoordinatorServer, SERVICE_NAME};
use synod_proto::v1::locks_server::LocksServer;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_stream::Stream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tonic::service::Routes;
use tonic::transport::Server;
use tonic::transport::server::{Connected, TcpConnectInfo};
use tonic_health::ServingStatus;

/// Time that clients get to read their last responses before their connections are closed.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);

/// Capacity of the channel from the peer transport to the driver. When it is full, the readers block and the
/// peers drop messages.
const MAX_PEER_EVENTS: usize = 1_024;

/// Interval of HTTP/2 pings, so that a client that vanished does not keep its session forever.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(5);
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(3);

/// HTTP/2 flow-control windows of a stream and of a connection, in bytes.
const STREAM_WINDOW_BYTES: u32 = 4 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 8 << 20;

/// Maximum number of streams per connection. A session needs one; the rest are for unary RPCs.
const MAX_STREAMS: u32 = 1_024;

const _: () = assert!(MAX_MESSAGE_BYTES < STREAM_WINDOW_BYTES as usize);

/// Error returned when a replica fails to start or stops unexpectedly.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// The data directory is unusable or belongs to another replica. Nothing was started.
    #[error("`{}` {}", .0.display(), format_error(.1))]
    DataDir(PathBuf, DataDirError),
    /// The log cannot be opened. Nothing was started.
    #[error("{}", format_error(.0))]
    Log(#[from] LogError),
    /// A value became unreadable during startup. Nothing was started.
    #[error("{}; restart the replica, and check the disk if this happens again", format_error(.0))]
    Read(#[from] ReadError),
    /// The operating system's random number generator failed.
    #[error("cannot generate random numbers: {0}")]
    Random(String),
    /// The storage thread could not be spawned.
    #[error("cannot start the storage thread: {0}")]
    Thread(#[source] std::io::Error),
    /// The listening socket or the server failed.
    #[error("the gRPC server failed: {0}")]
    Server(#[source] std::io::Error),
    /// A log write failed. Nothing was acknowledged afterwards.
    #[error("the replica stopped because a log write failed: {0}")]
    Storage(String),
}

/// [Opens](open) a replica and runs it in plaintext on loopback until `shutdown` is cancelled. See [`OpenedReplica::run`].
///
/// # Errors
///
/// See [`RunError`].
pub async fn run(
    settings: ReplicaSettings,
    listeners: impl Into<Listeners>,
    shutdown: CancellationToken,
) -> Result<(), RunError> {
    let listeners = listeners.into();
    if !listeners.is_loopback() {
        let text = "a replica on a non-loopback address needs a `Security`; use `OpenedReplica::run`";
        return Err(RunError::Server(std::io::Error::other(text)));
    }
    let opened = open(settings).await?;
    opened
        .run(listeners, Security::Loopback, Routes::default(), shutdown)
        .await
}

/// A replica whose data directory is locked and whose log is recovered. It has not sent any message yet.
#[derive(Debug)]
pub struct OpenedReplica {
    settings: ReplicaSettings,
    replica: Replica,
    log: Log<FileDisk>,
    snapshots: Option<SnapshotSender>,
}

/// Opens a replica's data directory and recovers its log.
///
/// # Errors
///
/// Fails if the directory or the log is unusable or belongs to another replica. Nothing was started.
pub async fn open(settings: ReplicaSettings) -> Result<OpenedReplica, RunError> {
    // If this future is dropped, the blocking task still runs to completion, and only then unlocks the
    // directory.
    let opened = tokio::task::spawn_blocking(move || OpenedReplica::open(settings)).await;
    opened.unwrap_or_else(|panic| std::panic::resume_unwind(panic.into_panic()))
}

impl OpenedReplica {
    fn open(settings: ReplicaSettings) -> Result<Self, RunError> {
        let rejected = |error| RunError::DataDir(settings.data.clone(), error);
        let mut directory = DataDir::open(&settings).map_err(rejected)?;
        let opened = directory.open_log()?;
        let replicas = settings.peers.keys().copied().collect();
        if *directory.initial_members() != replicas && opened.is_pristine() {
            directory.set_initial_members(&replicas).map_err(rejected)?;
        }
        let process = ProcessNonce(random()?);
        let (replica, log) = load(&settings, directory.initial_members(), opened, process, random()?)?;
        log_membership_mismatch(
            &replica
                .machine()
                .members()
                .or_initial_members(directory.initial_members()),
            &replicas,
        );
        Ok(Self {
            settings,
            replica,
            log,
            snapshots: None,
        })
    }

    /// Makes the replica publish [snapshots](crate::monitor) while it runs, if a sender is given.
    #[must_use]
    pub fn with_snapshots(self, snapshots: Option<SnapshotSender>) -> Self {
        Self { snapshots, ..self }
    }

    /// Runs the replica until `shutdown` is cancelled. It then steps down, responds to the requests that it
    /// can, closes its streams, and returns once its log is closed. Dropping the future instead is equivalent
    /// to a crash. `routes` are additional gRPC services on the same port.
    ///
    /// # Errors
    ///
    /// Fails if the server fails or the log cannot be written.
    pub async fn run(
        self,
        listeners: impl Into<Listeners>,
        security: Security,
        routes: Routes,
        shutdown: CancellationToken,
    ) -> Result<(), RunError> {
        let limiter = ConnectionLimiter::global();
        let platform = Platform {
            incarnation: self.log.identity().incarnation,
            storage: Storage::start(self.log).map_err(RunError::Thread)?,
            clock: WallClock::system(),
            connector: Connector::tcp(),
            incoming: listeners.into().connections(limiter.clone()),
            limiter,
            security,
            routes,
            snapshots: self.snapshots,
        };
        run_on(platform, &self.settings, self.replica, shutdown).await
    }
}

/// A replica's environment: storage, wall clock and network. [`OpenedReplica::run`] uses the real ones; a
/// simulation supplies its own, on tokio's virtual time.
#[derive(Debug)]
pub struct Platform<I> {
    pub incarnation: Incarnation,
    /// The log that the replica was [loaded](load) from.
    pub storage: Storage,
    /// The clock that timestamps log entries.
    pub clock: WallClock,
    pub connector: Connector,
    /// The stream of incoming peer and client connections.
    pub incoming: I,
    /// The limit on client connections.
    pub limiter: ConnectionLimiter,
    pub security: Security,
    /// Additional gRPC services on the same port.
    pub routes: Routes,
    /// Where to publish snapshots for monitoring, if anywhere.
    pub snapshots: Option<SnapshotSender>,
}

/// Logs a notice if `peers` differs from the membership. The log determines membership, and `peers` only
/// supplies addresses.
fn log_membership_mismatch(members: &Membership, peers: &BTreeSet<ReplicaId>) {
    let members: BTreeSet<ReplicaId> = members.voters().union(members.learners()).copied().collect();
    if members != *peers {
        tracing::info!(
            members = peer_transport::list(&members),
            peers = peer_transport::list(peers),
            "`peers` differs from the membership; it only supplies addresses, so use `synod member` to \
             change the members"
        );
    }
}

/// Builds the replica's core from the recovered log. `initial_members` are the initial members of its data
/// directory, and `process` is a random nonce of this process. `seed` determines the election timeouts and
/// the id of a new cluster, so it must be unique across replicas and clusters.
///
/// # Errors
///
/// Fails if a value is unreadable.
pub fn load<D: Disk>(
    settings: &ReplicaSettings,
    initial_members: &BTreeSet<ReplicaId>,
    opened: log::OpenedLog<D>,
    process: ProcessNonce,
    seed: u64,
) -> Result<(Replica, Log<D>), ReadError> {
    let log::OpenedLog {
        log,
        recovered,
        machine,
        ..
    } = opened;
    let mut config = Config::new(
        settings.replica,
        initial_members.clone(),
        log.identity().incarnation,
    );
    config.addresses = settings.peers.clone();
    config.timing.heartbeat_us = settings.heartbeat_ms * 1_000;
    config.timing.min_election_timeout_us = settings.min_election_timeout_ms * 1_000;
    config.timing.max_election_timeout_us = settings.max_election_timeout_ms * 1_000;
    config.cluster_id = settings.cluster_id;
    config.watermark_lag_ms = settings.watermark_lag_ms;
    config.limits.max_outcomes = usize::try_from(settings.max_outcomes).unwrap_or(usize::MAX);
    let mut replica = Replica::new(config, recovered, process, seed);
    let checkpoint = machine.as_ref().map_or(Slot::ZERO, StateMachine::applied_up_to);
    if let Some(machine) = machine {
        replica.resume(machine);
    }
    log.load(checkpoint, |accepted| replica.load(accepted))?;
    Ok((replica, log))
}

fn random() -> Result<u64, RunError> {
    getrandom::u64().map_err(|error| RunError::Random(error.to_string()))
}

/// Like [`OpenedReplica::run`], on a caller-supplied platform.
///
/// # Errors
///
/// Fails if the server fails or the log cannot be written.
pub async fn run_on<I, S>(
    platform: Platform<I>,
    settings: &ReplicaSettings,
    replica: Replica,
    shutdown: CancellationToken,
) -> Result<(), RunError>
where
    I: Stream<Item = std::io::Result<S>> + Send + 'static,
    S: Io + Connected<ConnectInfo = TcpConnectInfo> + 'static,
{
    let Platform {
        incarnation,
        storage,
        clock,
        connector,
        incoming: connections,
        limiter,
        security,
        routes,
        snapshots,
    } = platform;
    // After `stopping`, the replica accepts no more requests. After `stopped`, the driver has exited and
    // streams may close.
    let stopping = shutdown;
    let stopped = CancellationToken::new();
    let _cancel_on_drop = stopped.clone().drop_guard();

    let identity = peer_transport::LocalIdentity {
        cluster: settings.cluster.clone(),
        replica: settings.replica,
        process: replica.process(),
        peers: settings.peers.clone(),
        newest_version: replica.newest_version(),
    };
    let (peer_events, peers) = mpsc::channel(MAX_PEER_EVENTS);
    let (session_events, sessions) = mpsc::channel(MAX_EVENTS);
    let (health, health_changes) = watch::channel(ReplicaHealth::NotServing);

    let registry = PeerRegistry::new(&settings.peers);
    registry.set_members(replica.member_addresses());
    let transport = PeerTransport {
        identity,
        peers: registry.clone(),
        events: peer_events,
        connector,
        security: security.clone(),
        denials: DenialLog::default(),
    };
    // These tasks are aborted when this function returns or its future is dropped.
    let mut tasks = JoinSet::new();
    let service = CoordinatorService::new(
        settings.cluster.clone(),
        settings.replica,
        incarnation,
        registry.clone(),
        security.clone(),
        session_events.clone(),
        stopping.clone(),
    );
    if let Some(snapshots) = snapshots {
        let monitor = Monitor {
            events: session_events,
            security,
            connection_denials: transport.denials.clone(),
            service_denials: service.denials(),
        };
        tasks.spawn(monitor.run(snapshots));
    }
    let (inbound_peers, clients) = peer_transport::demultiplex(connections, transport.clone(), limiter);
    let server = server(
        service,
        routes,
        health_changes,
        clients,
        stopped.clone(),
        &mut tasks,
    );
    let mut server = AbortOnDropHandle::new(tokio::spawn(server));

    let mut driver = Driver::new(settings.replica, replica, storage, clock, health, registry);
    let mut events = DriverChannels { peers, sessions };
    // The peer connections share the driver's task, which tokio polls between batches of the spawned ones. As tasks of their own,
    // they would queue behind thousands of sessions, and a leader's heartbeats would be read too late (L12).
    let peer_connections = async {
        transport.run(inbound_peers).await;
        pending::<Infallible>().await
    };
    let mut result = tokio::select! {
        biased;
        never = peer_connections => match never {},
        result = driver.run(&mut events, &stopping) => result.map_err(storage_error),
        ended = &mut server => Err(RunError::Server(server_error(ended))),
    };
    // From here on, every request fails with "shutting down".
    drop(events);
    stopped.cancel();
    if result.is_ok() && timeout(CLOSE_TIMEOUT, &mut server).await.is_err() {
        tracing::info!("closing client connections that are still open");
    }
    drop(server);
    let closed = driver.close().await.map_err(storage_error);
    if result.is_ok() {
        result = closed;
    }
    result
}

fn storage_error(StorageFailure(text): StorageFailure) -> RunError {
    RunError::Storage(text)
}

fn server_error(
    ended: Result<Result<(), tonic::transport::Error>, tokio::task::JoinError>,
) -> std::io::Error {
    match ended {
        Ok(Ok(())) => std::io::Error::other("stopped unexpectedly"),
        Ok(Err(error)) => std::io::Error::other(error),
        Err(error) => std::io::Error::other(error),
    }
}

/// Builds the gRPC server with all of a replica's services on one port.
fn server<I, S>(
    service: CoordinatorService,
    routes: Routes,
    mut health_changes: watch::Receiver<ReplicaHealth>,
    connections: I,
    stopped: CancellationToken,
    tasks: &mut JoinSet<()>,
) -> impl Future<Output = Result<(), tonic::transport::Error>> + use<I, S>
where
    I: Stream<Item = std::io::Result<S>> + Send + 'static,
    S: Io + Connected + 'static,
{
    let admin = AdminServer::new(service.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES);
    let locks = LocksServer::new(service.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES);
    let coordinator = CoordinatorServer::new(service)
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(usize::MAX);
    let (reporter, health) = tonic_health::server::health_reporter();
    tasks.spawn(async move {
        loop {
            let status = match *health_changes.borrow_and_update() {
                ReplicaHealth::Serving => ServingStatus::Serving,
                ReplicaHealth::NotServing => ServingStatus::NotServing,
            };
            for name in ["", SERVICE_NAME] {
                reporter.set_service_status(name, status).await;
            }
            if health_changes.changed().await.is_err() {
                return;
            }
        }
    });
    Server::builder()
        .http2_keepalive_interval(Some(KEEP_ALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(KEEP_ALIVE_TIMEOUT))
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_concurrent_streams(MAX_STREAMS)
        .add_routes(routes)
        .add_service(coordinator)
        .add_service(locks)
        .add_service(admin)
        .add_service(health)
        .serve_with_incoming_shutdown(connections, async move {
            stopped.cancelled().await;
        })
}

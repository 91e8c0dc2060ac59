//! Runs one replica, from opening its directory to its last reply. `synod start` runs one, `synod dev` three, and tests
//! any number.

use crate::config::Settings;
use crate::connection_limit::Places;
use crate::data_dir::{Directory, DirectoryError};
use crate::driver::{Driver, Events, Health, StorageBroken};
use crate::error_text::chain;
use crate::listeners::Listeners;
use crate::log::{self, Disk, FileDisk, Log, LogError, ReadError, Storage};
use crate::peer_transport::{self, Linked, Links};
use crate::service::{EVENT_COUNT_MAX, Service};
use std::collections::BTreeSet;
use std::future::Future;
use std::path::PathBuf;
use std::time::Duration;
use synod_coordinator_core::machine::Machine;
use synod_coordinator_core::paxos::Slot;
use synod_coordinator_core::paxos::members::Members;
use synod_coordinator_core::replica::{Config, Replica};
use synod_proto::environment::{Connector, Io, WallClock};
use synod_proto::ids::{Incarnation, ProcessNonce, ReplicaId};
use synod_proto::limits::MESSAGE_BYTES_MAX;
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
use tonic::transport::server::Connected;
use tonic_health::ServingStatus;

/// How long clients may take to read their last replies before their connections are cut.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);

/// The most events of links that wait for the driver. Above, the links' readers wait, and the peers drop envelopes.
const LINK_EVENT_COUNT_MAX: usize = 1_024;

/// A silent client is probed, so that one that vanished without a word does not keep its session for ever.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(5);
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(3);

/// How much one stream, and one connection, may send ahead of its reader, in bytes.
const STREAM_WINDOW_BYTES: u32 = 4 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 8 << 20;

/// The most streams on one connection: a session needs one, the rest are single calls.
const STREAM_COUNT_MAX: u32 = 1_024;

const _: () = assert!(MESSAGE_BYTES_MAX < STREAM_WINDOW_BYTES as usize);

/// Why a replica did not start, or ended by itself.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// The data directory is not this replica's, or not usable. Nothing was started.
    #[error("`{}` {}", .0.display(), chain(.1))]
    Directory(PathBuf, DirectoryError),
    /// The log cannot be opened. Nothing was started.
    #[error("{}", chain(.0))]
    Log(#[from] LogError),
    /// A value that was readable a moment ago cannot be read now. Nothing was started.
    #[error("{}; start again, and look at the disk if that happens twice", chain(.0))]
    Read(#[from] ReadError),
    /// The operating system gave no random numbers.
    #[error("no random numbers: {0}")]
    Random(String),
    /// The operating system gave no thread.
    #[error("cannot start the storage thread: {0}")]
    Thread(#[source] std::io::Error),
    /// The listening socket or the server failed.
    #[error("the server: {0}")]
    Server(#[source] std::io::Error),
    /// The log could not be written. Nothing was acknowledged since.
    #[error("the log could not be written, so this replica has ended: {0}")]
    Storage(String),
}

/// [Opens](open) a replica and runs it until `shutdown` is cancelled; see [`Opened::run`].
///
/// # Errors
/// See [`RunError`]; each says what to do next.
pub async fn run(
    settings: Settings,
    listeners: impl Into<Listeners>,
    shutdown: CancellationToken,
) -> Result<(), RunError> {
    let opened = open(settings).await?;
    opened.run(listeners, Routes::default(), shutdown).await
}

/// A replica whose directory is locked and whose log has been read. It has sent nothing yet.
#[derive(Debug)]
pub struct Opened {
    settings: Settings,
    replica: Replica,
    log: Log<FileDisk>,
}

/// Opens a replica's directory and log.
///
/// # Errors
/// The directory or the log is not this replica's, or not usable; nothing was started.
pub async fn open(settings: Settings) -> Result<Opened, RunError> {
    // The blocking thread runs to its end also if this future is dropped, and only then unlocks the directory.
    let opened = tokio::task::spawn_blocking(move || Opened::open(settings)).await;
    opened.unwrap_or_else(|panic| std::panic::resume_unwind(panic.into_panic()))
}

impl Opened {
    fn open(settings: Settings) -> Result<Self, RunError> {
        let refused = |error| RunError::Directory(settings.data.clone(), error);
        let mut directory = Directory::open(&settings).map_err(refused)?;
        let opened = directory.open_log()?;
        let replicas = settings.peers.keys().copied().collect();
        if *directory.founders() != replicas && opened.is_untouched() {
            directory.found_with(&replicas).map_err(refused)?;
        }
        let process = ProcessNonce(random()?);
        let (replica, log) = load(&settings, directory.founders(), opened, process, random()?)?;
        tell_difference(
            &replica.machine().members().or_founders(directory.founders()),
            &replicas,
        );
        Ok(Self {
            settings,
            replica,
            log,
        })
    }

    /// Runs the replica until `shutdown` is cancelled: then it resigns, answers what it can, closes its streams, and
    /// returns once its log is closed. Dropping the future instead is like a crash of the process. `routes` are
    /// further gRPC services on the same port.
    ///
    /// # Errors
    /// The server failed, or the log cannot be written.
    pub async fn run(
        self,
        listeners: impl Into<Listeners>,
        routes: Routes,
        shutdown: CancellationToken,
    ) -> Result<(), RunError> {
        let places = Places::of_process();
        let platform = Platform {
            incarnation: self.log.identity().incarnation,
            storage: Storage::start(self.log).map_err(RunError::Thread)?,
            clock: WallClock::system(),
            connector: Connector::tcp(),
            incoming: listeners.into().connections(places.clone()),
            places,
            routes,
        };
        run_on(platform, &self.settings, self.replica, shutdown).await
    }
}

/// What a replica needs from its machine: storage, a wall clock and a network. [`Opened::run`] uses the real ones; a
/// simulation gives its own, with tokio's virtual time.
#[derive(Debug)]
pub struct Platform<I> {
    pub incarnation: Incarnation,
    /// The log that the replica was [loaded](load) from.
    pub storage: Storage,
    /// The clock from which the log's entries get their time.
    pub clock: WallClock,
    pub connector: Connector,
    /// Connections of peers and clients, as a listener yields them.
    pub incoming: I,
    /// Room for connections of clients.
    pub places: Places,
    /// Further gRPC services on the same port.
    pub routes: Routes,
}

/// Tells whoever changed `peers` that this changes no members: the log names them, and `peers` their addresses.
fn tell_difference(members: &Members, peers: &BTreeSet<ReplicaId>) {
    let members: BTreeSet<ReplicaId> = members.voters().union(members.learners()).copied().collect();
    if members != *peers {
        tracing::info!(
            members = peer_transport::list(&members),
            peers = peer_transport::list(peers),
            "`peers` only says where replicas are; `synod member` changes who is a member"
        );
    }
}

/// Makes the replica's core from what the log holds. `founders` are the replicas that its directory was made for.
/// `process` is a random number of this process. From `seed` come the random election timeouts, and the lineage of a
/// new coordinator: no two replicas or coordinators may have the same seed.
///
/// # Errors
/// A value cannot be read.
pub fn load<D: Disk>(
    settings: &Settings,
    founders: &BTreeSet<ReplicaId>,
    opened: log::Opened<D>,
    process: ProcessNonce,
    seed: u64,
) -> Result<(Replica, Log<D>), ReadError> {
    let log::Opened {
        log,
        recovered,
        machine,
        ..
    } = opened;
    let mut config = Config::new(settings.replica, founders.clone(), log.identity().incarnation);
    config.timing.heartbeat_us = settings.heartbeat_ms * 1_000;
    config.timing.election_timeout_us_min = settings.election_timeout_ms_min * 1_000;
    config.timing.election_timeout_us_max = settings.election_timeout_ms_max * 1_000;
    config.watermark_lag_ms = settings.watermark_lag_ms;
    config.limits.register_count_max = usize::try_from(settings.outcome_count_max).unwrap_or(usize::MAX);
    let mut replica = Replica::new(config, recovered, process, seed);
    let checkpoint = machine.as_ref().map_or(Slot::ZERO, Machine::applied_up_to);
    if let Some(machine) = machine {
        replica.resume(machine);
    }
    log.load(checkpoint, |accepted| replica.load(accepted))?;
    Ok((replica, log))
}

fn random() -> Result<u64, RunError> {
    getrandom::u64().map_err(|error| RunError::Random(error.to_string()))
}

/// As [`Opened::run`], on the caller's platform.
///
/// # Errors
/// The server failed, or the log cannot be written.
pub async fn run_on<I, S>(
    platform: Platform<I>,
    settings: &Settings,
    replica: Replica,
    shutdown: CancellationToken,
) -> Result<(), RunError>
where
    I: Stream<Item = std::io::Result<S>> + Send + 'static,
    S: Io + Connected + 'static,
{
    let Platform {
        incarnation,
        storage,
        clock,
        connector,
        incoming: connections,
        places,
        routes,
    } = platform;
    // After `stopping` the replica takes no more requests. After `stopped` the driver has ended, and streams may close.
    let stopping = shutdown;
    let stopped = CancellationToken::new();
    let _ended_if_dropped = stopped.clone().drop_guard();

    let identity = peer_transport::Identity {
        cluster: settings.cluster.clone(),
        replica: settings.replica,
        process: replica.process(),
        address: settings.peers.get(&settings.replica).cloned().unwrap_or_default(),
        peers: settings.peers.keys().copied().collect(),
        newest_version: replica.newest_version(),
    };
    let (link_events, links) = mpsc::channel(LINK_EVENT_COUNT_MAX);
    let (session_events, sessions) = mpsc::channel(EVENT_COUNT_MAX);
    let (health, health_changes) = watch::channel(Health::NotServing);

    let linked = Linked::new(&settings.peers);
    let own_links = Links {
        identity,
        linked: linked.clone(),
        events: link_events,
    };
    // Aborted when this function ends or is dropped.
    let mut tasks = JoinSet::new();
    for (peer, address) in settings
        .peers
        .iter()
        .filter(|(peer, _)| **peer != settings.replica)
    {
        tasks.spawn(own_links.clone().keep(connector.clone(), *peer, address.clone()));
    }
    let service = Service::new(
        settings.cluster.clone(),
        settings.replica,
        incarnation,
        linked,
        session_events,
        stopping.clone(),
    );
    let server = server(
        service,
        routes,
        health_changes,
        peer_transport::without_links(connections, own_links, places, stopped.clone()),
        stopped.clone(),
        &mut tasks,
    );
    let mut server = AbortOnDropHandle::new(tokio::spawn(server));

    let mut driver = Driver::new(settings.replica, replica, storage, clock, health);
    let mut events = Events { links, sessions };
    let mut result = tokio::select! {
        result = driver.run(&mut events, &stopping) => result.map_err(storage_error),
        ended = &mut server => Err(RunError::Server(server_end(ended))),
    };
    // From here on, every request is answered with "shutting down".
    drop(events);
    stopped.cancel();
    if result.is_ok() && timeout(CLOSE_TIMEOUT, &mut server).await.is_err() {
        tracing::info!("cut the connections of clients that did not close them");
    }
    drop(server);
    let closed = driver.close().await.map_err(storage_error);
    if result.is_ok() {
        result = closed;
    }
    result
}

fn storage_error(StorageBroken(text): StorageBroken) -> RunError {
    RunError::Storage(text)
}

fn server_end(ended: Result<Result<(), tonic::transport::Error>, tokio::task::JoinError>) -> std::io::Error {
    match ended {
        Ok(Ok(())) => std::io::Error::other("ended by itself"),
        Ok(Err(error)) => std::io::Error::other(error),
        Err(error) => std::io::Error::other(error),
    }
}

/// Every gRPC service of a replica, on one port.
fn server<I, S>(
    service: Service,
    routes: Routes,
    mut health_changes: watch::Receiver<Health>,
    connections: I,
    stopped: CancellationToken,
    tasks: &mut JoinSet<()>,
) -> impl Future<Output = Result<(), tonic::transport::Error>> + use<I, S>
where
    I: Stream<Item = std::io::Result<S>> + Send + 'static,
    S: Io + Connected + 'static,
{
    let locks = LocksServer::new(service.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let coordinator = CoordinatorServer::new(service)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(usize::MAX);
    let (reporter, health) = tonic_health::server::health_reporter();
    tasks.spawn(async move {
        loop {
            let status = match *health_changes.borrow_and_update() {
                Health::Serving => ServingStatus::Serving,
                Health::NotServing => ServingStatus::NotServing,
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
        .max_concurrent_streams(STREAM_COUNT_MAX)
        .add_routes(routes)
        .add_service(coordinator)
        .add_service(locks)
        .add_service(health)
        .serve_with_incoming_shutdown(connections, async move {
            stopped.cancelled().await;
        })
}

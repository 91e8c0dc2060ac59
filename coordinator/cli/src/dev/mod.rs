//! `synod dev`: runs a three-replica cluster and optionally agents in one process, for development.

mod agents;
mod postgres;

use super::exit::{self, CliError, ExitKind};
use super::metrics::MetricsPort;
use super::output::announce;
use super::signals::shut_down_on_signal;
use super::{client, console};
use postgres::TemporaryPostgres;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::{fs, io, thread};
use synod::grpc::LeaderClient;
use synod_console::{Console, ConsoleListener};
use synod_coordinator::config::ReplicaSettings;
use synod_coordinator::data_dir::{DataDirError, LOST_AND_FOUND};
use synod_coordinator::monitor::SnapshotSender;
use synod_coordinator::security::Security;
use synod_coordinator::server::{self, RunError};
use synod_proto::ids::{ClusterId, ReplicaId};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

#[derive(Debug, clap::Args)]
pub(super) struct DevArgs {
    /// Directory for the replicas' data. By default, a temporary directory that is removed on exit.
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// The replicas' ports on 127.0.0.1; 0 selects any free port.
    #[arg(
        long,
        value_name = "PORT,PORT,PORT",
        value_delimiter = ',',
        default_value = "7401,7402,7403"
    )]
    ports: Vec<u16>,
    /// Also run an agent for this `postgres://` or `mysql://` database. Repeat it for several, each as NAME=URL.
    #[arg(long = "database", value_name = "URL", group = "agent")]
    databases: Vec<String>,
    /// Also run a temporary PostgreSQL server, from the installed binaries, and an agent for it. Its data is deleted on exit.
    #[arg(long, group = "agent", conflicts_with = "data")]
    postgres: bool,
    /// With --postgres, give each of these services its own database and agent.
    #[arg(value_name = "SERVICE", requires = "postgres", conflicts_with = "databases", value_parser = agents::parse_service)]
    services: Vec<String>,
    /// The agent's socket, or its HOST:PORT, with the token SYNOD_TOKEN or a random one. Further services get free ports.
    #[arg(
        long,
        value_name = "ADDRESS",
        requires = "agent",
        default_value = "127.0.0.1:7404"
    )]
    listen: String,
    /// Give the agent the consumers, sources and subscriptions of this configuration file. Its other keys are ignored. With
    /// several services, repeat it, each as SERVICE=FILE.
    #[arg(long = "config", value_name = "FILE", requires = "agent")]
    configs: Vec<String>,
}

/// The default of `--ports`.
const DEFAULT_PORTS: [u16; 3] = [7401, 7402, 7403];

/// The id of every cluster that runs an agent on temporary data, so that the next one can use the same databases.
const TEMPORARY_CLUSTER_ID: ClusterId = ClusterId([0xde; 16]);

pub(super) fn run(args: &DevArgs) -> Result<ExitKind, CliError> {
    client::block_on(serve(args))
}

async fn serve(args: &DevArgs) -> Result<ExitKind, CliError> {
    let usage = |message: String| Err(CliError::new(ExitKind::Usage, message));
    if args.ports.len() != 3 {
        return usage(format!("--ports takes three ports, not {}", args.ports.len()));
    }
    let twice = (1..).zip(&args.ports).find_map(|(next, port)| {
        let is_repeated = *port != 0 && args.ports[next..].contains(port);
        is_repeated.then_some(port)
    });
    if let Some(port) = twice {
        return usage(format!(
            "--ports lists {port} twice; give each replica its own port, or 0 for any free port"
        ));
    }
    if BTreeSet::from_iter(args.services.iter().map(|service| agents::database_name(service))).len()
        < args.services.len()
    {
        return usage("two services have the same name; list each service once".to_owned());
    }
    let configs = agents::read_configs(args)?;
    // The agent stops first, because it needs the cluster to finish its branches.
    let (stop, shutdown) = (CancellationToken::new(), CancellationToken::new());
    shut_down_on_signal(stop.clone())?;
    // Dropping this removes the directory, after the replicas have stopped.
    let temporary;
    let data = match &args.data {
        Some(data) => data.as_path(),
        None => {
            temporary = tempfile::tempdir().map_err(|error| {
                let message = format!(
                    "cannot create a temporary directory: {error}; set TMPDIR to a writable directory"
                );
                CliError::new(ExitKind::Configuration, message)
            })?;
            temporary.path()
        }
    };

    let mut listeners = Vec::new();
    let mut peers = BTreeMap::new();
    for (replica, port) in (1..).map(ReplicaId).zip(&args.ports) {
        let address = format!("127.0.0.1:{port}");
        let listener = TcpListener::bind(&address)
            .await
            .map_err(|error| exit::cannot_listen(&address, &error))?;
        let address = listener
            .local_addr()
            .map_err(|error| CliError::new(ExitKind::Address, error.to_string()))?;
        peers.insert(replica, address.to_string());
        listeners.push((replica, listener));
    }
    reject_unknown_files(data)?;

    // Only one cluster at a time can have the default ports, so no other one competes for PostgreSQL's.
    let postgres_port = if args.ports == DEFAULT_PORTS {
        postgres::DEFAULT_PORT
    } else {
        0
    };
    let postgres = match args.postgres {
        true => match TemporaryPostgres::start(postgres_port, agents::database_names(args)).await {
            // Ctrl-C also interrupts the programs that set the server up.
            _ if stop.is_cancelled() => return Ok(ExitKind::Success),
            started => Some(started?),
        },
        false => None,
    };
    let mut agents = agents::plan(args, configs, postgres.as_ref());

    let cluster = "dev"
        .parse()
        .map_err(|error| CliError::new(ExitKind::Configuration, format!("{error}")))?;
    let (events, mut received) = mpsc::unbounded_channel();
    let mut threads = Vec::new();
    let mut metrics_addresses = Vec::new();
    for ((replica, listener), port) in listeners.into_iter().zip(&args.ports) {
        let directory = data.join(directory_name(replica));
        let mut settings = ReplicaSettings::new(Clone::clone(&cluster), replica, peers.clone(), directory);
        settings.cluster_id = (args.data.is_none() && !agents.is_empty()).then_some(TEMPORARY_CLUSTER_ID);
        let metrics = open_metrics_port(*port, &settings, &shutdown).await?;
        metrics_addresses.push(metrics.address);
        threads.push(spawn(
            settings,
            listener,
            metrics.snapshots,
            shutdown.clone(),
            events.clone(),
        )?);
    }
    drop(events);
    let addresses: Vec<_> = peers.into_values().collect();

    // A cluster on arbitrary ports leaves the conventional one to others.
    let console_port = args.ports.contains(&0).then_some(0);
    let mut unopened_count = addresses.len();
    let (mut result, mut agent) = (Ok(ExitKind::Success), None);
    while let Some(event) = received.recv().await {
        match event {
            DevReplicaEvent::Opened => {
                unopened_count -= 1;
                if unopened_count == 0 {
                    announce(format!("listening {}\n", addresses.join(",")));
                    announce(format!("metrics {}\n", metrics_addresses.join(",")));
                    announce(format!("export SYNOD_ENDPOINTS={}\n", addresses.join(",")));
                    tokio::spawn(announce_leader_and_serve_console(
                        addresses.clone(),
                        console_port,
                        agents.iter().flat_map(|agent| agent.databases.clone()).collect(),
                    ));
                    let (running, shutdown) = (
                        agents::run(std::mem::take(&mut agents), addresses.clone(), stop.clone()),
                        shutdown.clone(),
                    );
                    agent = Some(tokio::spawn(async move {
                        let _shutdown = shutdown.drop_guard();
                        running.await
                    }));
                }
            }
            // Stop all three replicas if one fails; otherwise the developer would not notice.
            DevReplicaEvent::Stopped(replica, Err(error)) => {
                let CliError { exit, message } = error.into();
                result = result.and(Err(CliError::new(exit, format!("replica {replica}: {message}"))));
                stop.cancel();
                shutdown.cancel();
            }
            DevReplicaEvent::Stopped(_, Ok(())) => {}
        }
    }
    for thread in threads {
        let _ = thread.join();
    }
    match agent {
        Some(agent) => result.and(agent.await.unwrap_or(Ok(ExitKind::Failed))),
        None => result,
    }
}

/// Returns 128 random bits in hexadecimal.
fn random_secret() -> String {
    let random = || getrandom::u64().expect("the operating system provides random bytes");
    format!("{:016x}{:016x}", random(), random())
}

async fn wait_for_leader(addresses: &[String]) {
    let client = LeaderClient::new(addresses, client::LEADER_TIMEOUT);
    while client.find().await.is_err() {}
}

/// Opens a replica's metrics port at its own port plus 100 if that is free, and otherwise at any free port.
async fn open_metrics_port(
    replica_port: u16,
    settings: &ReplicaSettings,
    shutdown: &CancellationToken,
) -> Result<MetricsPort, CliError> {
    let open = async |port: u16| {
        MetricsPort::open(
            &format!("127.0.0.1:{port}"),
            settings,
            &Security::Loopback,
            shutdown,
        )
        .await
    };
    if replica_port != 0
        && let Some(port) = replica_port.checked_add(100)
        && let Ok(opened) = open(port).await
    {
        return Ok(opened);
    }
    open(0).await
}

fn directory_name(replica: ReplicaId) -> String {
    format!("replica-{replica}")
}

/// Rejects a directory that contains anything other than the replicas' data directories.
fn reject_unknown_files(data: &Path) -> Result<(), CliError> {
    let failed = |source: io::Error| {
        let error = match source.kind() {
            io::ErrorKind::NotADirectory => DataDirError::NotADirectory,
            _ => DataDirError::Io(source),
        };
        RunError::DataDir(data.to_owned(), error)
    };
    let entries = match fs::read_dir(data) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        entries => entries.map_err(failed)?,
    };
    for entry in entries {
        let entry = entry.map_err(failed)?.file_name().to_string_lossy().into_owned();
        let is_own =
            entry == LOST_AND_FOUND || (1..=3).any(|replica| entry == directory_name(ReplicaId(replica)));
        if !is_own {
            let text = format!(
                "`{}` contains `{entry}`, which `synod dev` did not create; specify an empty or new \
                 directory",
                data.display()
            );
            return Err(CliError::new(ExitKind::Configuration, text));
        }
    }
    Ok(())
}

enum DevReplicaEvent {
    Opened,
    Stopped(ReplicaId, Result<(), RunError>),
}

/// Starts a replica with its own thread and runtime, as `synod start` would.
fn spawn(
    settings: ReplicaSettings,
    listener: TcpListener,
    snapshots: SnapshotSender,
    shutdown: CancellationToken,
    events: mpsc::UnboundedSender<DevReplicaEvent>,
) -> Result<thread::JoinHandle<()>, CliError> {
    let failed =
        |error: std::io::Error| CliError::new(ExitKind::Failed, format!("cannot start a replica: {error}"));
    let replica = settings.replica;
    // A tokio listener is bound to the runtime that created it.
    let listener = listener.into_std().map_err(failed)?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(failed)?;
    let body = move || {
        let end = runtime.block_on(async {
            let listener = TcpListener::from_std(listener).map_err(RunError::Server)?;
            let opened = server::open(settings).await?.with_snapshots(Some(snapshots));
            let _ = events.send(DevReplicaEvent::Opened);
            opened
                .run(listener, Security::Loopback, super::start::reflection(), shutdown)
                .await
        });
        let _ = events.send(DevReplicaEvent::Stopped(replica, end));
    };
    thread::Builder::new()
        .name(directory_name(replica))
        .spawn(body)
        .map_err(failed)
}

async fn announce_leader_and_serve_console(
    addresses: Vec<String>,
    port: Option<u16>,
    databases: Vec<String>,
) {
    wait_for_leader(&addresses).await;
    announce(format!("ready {}\n", addresses.join(",")));
    let allows_data_loss = true;
    // The agent reports an invalid URL.
    let outboxes = databases
        .iter()
        .filter_map(|one| console::database(split_name(one).1, None, None, allows_data_loss).ok());
    let console = Console::plaintext(addresses, outboxes.collect());
    let error = console::serve(console, ConsoleListener::bind(port).await).await;
    tracing::warn!("continuing without the console: {}", error.message);
}

/// Splits the value of `--database` into its name, if it has one, and its URL.
fn split_name(database: &str) -> (Option<&str>, &str) {
    let named = database
        .split_once('=')
        .filter(|(name, _)| !name.contains([':', '@']));
    named.map_or((None, database), |(name, url)| (Some(name), url))
}

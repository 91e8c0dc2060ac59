//! `synod dev`: a whole coordinator in one process, for development.

use super::client;
use super::exit::{Exit, Failure};
use super::output::announce;
use super::start;
use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;
use synod_coordinator::config::Settings;
use synod_coordinator::data_dir::{DirectoryError, LOST_AND_FOUND};
use synod_coordinator::server::{self, RunError};
use synod_proto::ids::ReplicaId;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

/// How often the replicas are asked whether one of them leads, until one does.
const READY_POLL: Duration = Duration::from_millis(20);

#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Keep the replicas' data here; without it, a temporary directory is used and removed at the end.
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// The replicas' ports on 127.0.0.1; 0 takes any that is free.
    #[arg(
        long,
        value_name = "PORT,PORT,PORT",
        value_delimiter = ',',
        default_value = "7401,7402,7403"
    )]
    ports: Vec<u16>,
}

pub(super) fn run(args: &Args) -> Result<Exit, Failure> {
    client::block_on(serve(args))
}

async fn serve(args: &Args) -> Result<Exit, Failure> {
    let usage = |text: String| Err(Failure::new(Exit::Usage, text));
    if args.ports.len() != 3 {
        return usage(format!("--ports takes three ports, not {}", args.ports.len()));
    }
    let twice = (1..).zip(&args.ports).find_map(|(next, port)| {
        let is_repeated = *port != 0 && args.ports[next..].contains(port);
        is_repeated.then_some(port)
    });
    if let Some(port) = twice {
        return usage(format!(
            "--ports names {port} twice: each replica needs a port of its own, or 0 for any"
        ));
    }
    // The directory is removed when this is dropped, after the replicas have ended.
    let temporary;
    let data = match &args.data {
        Some(data) => data.as_path(),
        None => {
            temporary = tempfile::tempdir().map_err(|error| {
                let text = format!("cannot make a temporary directory: {error}; name one with --data");
                Failure::new(Exit::Configuration, text)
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
            .map_err(|error| start::cannot_listen(&address, &error))?;
        let address = listener
            .local_addr()
            .map_err(|error| Failure::new(Exit::Address, error.to_string()))?;
        peers.insert(replica, address.to_string());
        listeners.push((replica, listener));
    }
    refuse_foreign(data)?;
    let shutdown = CancellationToken::new();
    start::end_on_signal(shutdown.clone())?;
    let cluster = "dev"
        .parse()
        .map_err(|error| Failure::new(Exit::Configuration, format!("{error}")))?;
    let (events, mut received) = mpsc::unbounded_channel();
    let mut threads = Vec::new();
    for (replica, listener) in listeners {
        let directory = data.join(directory_name(replica));
        let settings = Settings::new(Clone::clone(&cluster), replica, peers.clone(), directory);
        threads.push(spawn(settings, listener, shutdown.clone(), events.clone())?);
    }
    drop(events);
    let addresses: Vec<_> = peers.into_values().collect();

    let mut unopened_count = addresses.len();
    let mut result = Ok(Exit::Success);
    while let Some(event) = received.recv().await {
        match event {
            Event::Opened => {
                unopened_count -= 1;
                if unopened_count == 0 {
                    announce(format!("listening {}\n", addresses.join(",")));
                    tokio::spawn(announce_leader(addresses.clone()));
                }
            }
            // If one replica fails, all three end: otherwise a developer would not notice.
            Event::Ended(replica, Err(error)) => {
                let Failure { exit, text } = error.into();
                result = result.and(Err(Failure::new(exit, format!("replica {replica}: {text}"))));
                shutdown.cancel();
            }
            Event::Ended(_, Ok(())) => {}
        }
    }
    for thread in threads {
        let _ = thread.join();
    }
    result
}

fn directory_name(replica: ReplicaId) -> String {
    format!("replica-{replica}")
}

/// Refuses a directory that holds anything but the replicas' own directories.
fn refuse_foreign(data: &Path) -> Result<(), Failure> {
    let failed = |source: io::Error| {
        let error = match source.kind() {
            io::ErrorKind::NotADirectory => DirectoryError::NotADirectory,
            _ => DirectoryError::Io(source),
        };
        RunError::Directory(data.to_owned(), error)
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
                "`{}` holds `{entry}`, which `synod dev` has not made: name a directory that is empty or does not exist yet",
                data.display()
            );
            return Err(Failure::new(Exit::Configuration, text));
        }
    }
    Ok(())
}

enum Event {
    Opened,
    Ended(ReplicaId, Result<(), RunError>),
}

/// Starts a replica on a thread of its own, with a runtime of its own, as `synod start` would.
fn spawn(
    settings: Settings,
    listener: TcpListener,
    shutdown: CancellationToken,
    events: mpsc::UnboundedSender<Event>,
) -> Result<thread::JoinHandle<()>, Failure> {
    let failed =
        |error: std::io::Error| Failure::new(Exit::Failed, format!("cannot start a replica: {error}"));
    let replica = settings.replica;
    // A tokio listener stays with the runtime that made it.
    let listener = listener.into_std().map_err(failed)?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(failed)?;
    let body = move || {
        let end = runtime.block_on(async {
            let listener = TcpListener::from_std(listener).map_err(RunError::Server)?;
            let opened = server::open(settings).await?;
            let _ = events.send(Event::Opened);
            opened.run(listener, super::start::reflection(), shutdown).await
        });
        let _ = events.send(Event::Ended(replica, end));
    };
    thread::Builder::new()
        .name(directory_name(replica))
        .spawn(body)
        .map_err(failed)
}

async fn announce_leader(addresses: Vec<String>) {
    while client::leader(&addresses).await.is_err() {
        tokio::time::sleep(READY_POLL).await;
    }
    announce(format!("ready {}\n", addresses.join(",")));
}

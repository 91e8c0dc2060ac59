//! `synod agent`: the participant for services in other languages, and a standalone relay.

mod config;
mod databases;
mod endpoints;
mod listener;

use crate::client::block_on;
use crate::exit::{CliError, ExitKind};
use crate::logging;
use crate::metrics;
use crate::output::announce;
use crate::signals::reload_on_hangup;
use crate::tls::TlsArgs;
use config::invalid;
use databases::Reloader;
use futures::future::{OptionFuture, try_join_all};
use futures::{FutureExt as _, StreamExt as _};
use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use synod::Participant;
use synod::agent::{Agent, DatabaseHealth, DatabaseList};
use synod_tls::Tls;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

pub(crate) use config::{AgentConfig, DatabaseConfig};
pub(crate) use listener::{Access, AgentListener};

const DEFAULT_SOCKET: &str = "/run/synod/agent.sock";

/// Each client has at most one scope, and a request of at most 2 MiB.
const DEFAULT_MAX_CLIENTS: usize = 1024;

const OPEN_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The longest that a shutdown waits for open scopes. It covers the default timeouts of transactions and of all handlers.
const DEFAULT_DRAIN_TIMEOUT_MS: u64 = 45_000;

#[derive(clap::Args)]
pub(super) struct AgentArgs {
    /// The configuration file (TOML). The variable SYNOD_KEY overrides its `key`, and flags override both.
    #[arg(long, env = "SYNOD_CONFIG", value_name = "FILE")]
    config: Option<PathBuf>,
    /// The service's name, under which its messages and steps are stored. Required; never change it [env: SYNOD_NAME].
    #[arg(long)]
    name: Option<String>,
    /// The service's only database: a `postgres://` or `mysql://` URL, or `@FILE` [env: SYNOD_DATABASE_URL].
    #[arg(long, value_name = "URL")]
    database: Option<String>,
    /// The coordinator's replicas. Without them, the agent handles only messages [env: SYNOD_ENDPOINTS].
    #[arg(long, value_name = "HOST:PORT,...", value_delimiter = ',')]
    endpoints: Vec<String>,
    /// The path of a Unix socket, or HOST:PORT [default: /run/synod/agent.sock] [env: SYNOD_LISTEN].
    #[arg(long, value_name = "ADDRESS")]
    listen: Option<String>,
    #[command(flatten)]
    tls: TlsArgs,
}

impl std::fmt::Debug for AgentArgs {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("AgentArgs").finish_non_exhaustive()
    }
}

pub(super) fn run(args: AgentArgs, log_filter: Option<&str>) -> Result<ExitKind, CliError> {
    let AgentArgs {
        config: file,
        name,
        database,
        endpoints,
        listen,
        mut tls,
    } = args;
    let read = move || {
        let variables = std::env::vars_os()
            .map(|(name, value)| (name.to_string_lossy().into(), value.to_string_lossy().into()));
        let mut config = AgentConfig::read(file.as_deref(), variables)?;
        config.database_url = database.clone().or(config.database_url);
        config.name = name.clone().or(config.name);
        Ok(config)
    };
    let mut config = read()?;
    config.listen = listen.or(config.listen);
    if !endpoints.is_empty() {
        config.endpoints = endpoints;
    }
    config.name()?;
    tls.tls_dir = tls.tls_dir.or(config.tls_dir.take());
    logging::select_format(config.log_format);
    block_on(async {
        let _traces = logging::init_with_traces(log_filter.or(config.log.as_deref()).unwrap_or("info"))?;
        let (tls, shutdown) = (tls.load()?, CancellationToken::new());
        let reloader = Reloader {
            hangups: reload_on_hangup(shutdown.clone())?,
            read: Box::new(read),
        };
        // A standalone relay has no clients.
        let is_relay =
            config.endpoints.is_empty() && config.sources.is_empty() && !config.consumers.is_empty();
        let listener = match config.listen.as_deref().or((!is_relay).then_some(DEFAULT_SOCKET)) {
            Some(address) => {
                let access = config
                    .token
                    .clone()
                    .map(Access::Token)
                    .or(tls.clone().map(Access::Tls));
                Some(AgentListener::bind(address, access).await?)
            }
            None => None,
        };
        let ready = listener.as_ref().map_or("relaying".to_owned(), |listener| {
            format!("listening {}", listener.url)
        });
        serve(config, tls, listener, &ready, Some(reloader), shutdown).await
    })
}

/// Opens the databases, and serves until the shutdown. Prints the line `ready` once the agent is ready. Without a reloader, a
/// wrong configuration cannot be fixed while the agent runs, so every database must open first.
pub(crate) async fn serve(
    config: AgentConfig,
    tls: Option<Tls>,
    listener: Option<AgentListener>,
    ready: &str,
    reloader: Option<Reloader>,
    shutdown: CancellationToken,
) -> Result<ExitKind, CliError> {
    let participant = (!config.endpoints.is_empty()).then(|| {
        let builder = Participant::builder().coordinators(&config.endpoints);
        tls.into_iter()
            .fold(builder, |builder, tls| builder.tls(tls))
            .connect_lazy()
    });
    let participant = participant.transpose().map_err(invalid)?;
    let mut agent = Agent::new(config.name()?, participant.clone(), shutdown.clone());
    if let Some(timeout_ms) = config.visibility_timeout_ms {
        agent.set_visibility_timeout(Duration::from_millis(timeout_ms));
    }
    if let Some(timeout) = config.lock_timeout()? {
        agent.set_lock_timeout(timeout);
    }
    if config.allows_data_loss {
        agent.allow_data_loss();
    }
    let agent = Arc::new(agent);
    // Cancelled once the agent accepts clients, and once it has printed that it is ready.
    let (serving, started) = (CancellationToken::new(), CancellationToken::new());
    if let Some(address) = &config.metrics_listen {
        let check_ready = readiness_check(&agent, &started, &shutdown);
        let bound = metrics::serve_agent(address, agent.metrics(), check_ready).await?;
        announce(format!("metrics {bound}\n"));
    }
    let managing = async {
        let can_reload = reloader.is_some();
        set_databases(&agent, &config, participant.as_ref()).await?;
        let starting = async {
            match can_reload {
                true => databases::wait_for_first(agent.databases()).await?,
                false => databases::wait_for_all(agent.databases()).await?,
            }
            wait_for_coordinator(participant.as_ref()).await;
            let announce_ready = || {
                started.cancel();
                announce(format!("{ready}\n"));
            };
            start_sources(&agent, &config, || serving.cancel(), announce_ready).await
        };
        let reloading = OptionFuture::from(reloader.map(|reloader| reloader.run(&agent, &config)));
        futures::try_join!(starting, reloading.map(Ok))?;
        std::future::pending::<Result<Infallible, CliError>>().await
    };
    let clients = async {
        if shutdown.run_until_cancelled(serving.cancelled()).await.is_some() {
            serve_clients(agent.clone(), listener, &config, &shutdown).await;
        }
    };
    tokio::select! {
        Err(error) = managing => return Err(error),
        () = clients => {}
    }
    if let Some(participant) = participant {
        participant.shutdown().await;
    }
    Ok(ExitKind::Success)
}

/// The agent stays ready without its coordinator, like [a service](Participant::is_ready).
fn readiness_check(
    agent: &Agent,
    started: &CancellationToken,
    shutdown: &CancellationToken,
) -> impl Fn() -> Result<(), &'static str> + Clone + use<> {
    let (databases, started, shutdown) = (agent.databases(), started.clone(), shutdown.clone());
    move || match databases.borrow().is_ready() {
        _ if shutdown.is_cancelled() => Err("shutting down"),
        _ if !started.is_cancelled() => Err("starting: opening the databases"),
        false => Err("a database cannot commit, or could be a copy; see the log"),
        true => Ok(()),
    }
}

/// Waits for the secrets that have not been written yet, and starts to open the databases.
async fn set_databases(
    agent: &Agent,
    config: &AgentConfig,
    participant: Option<&Participant>,
) -> Result<(), CliError> {
    while let Err(error) = config.check_files() {
        tracing::warn!(error, "cannot read a secret; retrying");
        sleep(OPEN_RETRY_DELAY).await;
    }
    let databases = databases::settings(config)?;
    // Only a leader's cluster id shows which of several databases belongs to another coordinator.
    if databases.len() > 1 {
        wait_for_coordinator(participant).await;
    }
    agent.set_databases(databases);
    Ok(())
}

/// Spares the first transactions a retry. Messages do not need the coordinator, so the wait is short.
async fn wait_for_coordinator(participant: Option<&Participant>) {
    let connecting = async {
        while participant.is_some_and(|participant| !participant.is_ready()) {
            sleep(Duration::from_millis(10)).await;
        }
    };
    _ = timeout(OPEN_RETRY_DELAY, connecting).await;
}

/// Starts each source once its database is open. Calls `on_serving` when those of the available databases have started, and then
/// `on_ready` when the agent is ready.
async fn start_sources(
    agent: &Agent,
    config: &AgentConfig,
    on_serving: impl FnOnce(),
    on_ready: impl FnOnce(),
) -> Result<(), CliError> {
    let starting = Vec::from_iter(
        config
            .sources
            .iter()
            .map(|source| (source, CancellationToken::new())),
    );
    let sources = try_join_all(starting.iter().map(async |((name, source), started)| {
        if let Some(address) = source.add_source(name, agent).await? {
            announce(format!("source {name} {address}\n"));
        }
        started.cancel();
        Ok(())
    }));
    let wait_for_sources = async |list: Arc<DatabaseList>| {
        for ((_, source), started) in &starting {
            let is_down = |(name, health): (Option<&str>, &DatabaseHealth)| {
                name == source.database.as_deref() && *health != DatabaseHealth::Available
            };
            if !list.health().any(is_down) {
                started.cancelled().await;
            }
        }
    };
    let becoming_ready = async {
        let mut databases = agent.databases();
        let current = databases.borrow().clone();
        wait_for_sources(current).await;
        on_serving();
        let ready = databases
            .wait_for(|list| list.is_ready())
            .await
            .map(|list| list.clone());
        wait_for_sources(ready.expect("the agent keeps its list")).await;
        on_ready();
        Ok(())
    };
    futures::try_join!(sources, becoming_ready).map(drop)
}

async fn serve_clients(
    agent: Arc<Agent>,
    listener: Option<AgentListener>,
    config: &AgentConfig,
    shutdown: &CancellationToken,
) {
    let max_clients = config.max_clients.unwrap_or(DEFAULT_MAX_CLIENTS);
    let mut clients =
        listener.map_or_else(|| futures::stream::pending().boxed(), |listener| listener.clients);
    let mut tasks = JoinSet::new();
    while let Some(Some(client)) = shutdown.run_until_cancelled(clients.next()).await {
        while tasks.try_join_next().is_some() {}
        let (agent, is_full) = (agent.clone(), tasks.len() >= max_clients);
        match is_full {
            true => drop(tokio::spawn(client.turn_away(max_clients))),
            false => drop(tasks.spawn(async move { agent.serve(client).await })),
        }
    }
    drop(clients);
    let limit = Duration::from_millis(config.drain_timeout_ms.unwrap_or(DEFAULT_DRAIN_TIMEOUT_MS));
    agent.drain(tasks.join_all(), limit).await;
}

//! `synod agent`: the participant for services in other languages, and a standalone relay.

mod config;
mod endpoints;
mod listener;

use crate::client::block_on;
use crate::exit::{CliError, ExitKind};
use crate::logging;
use crate::metrics;
use crate::output::announce;
use crate::signals::shut_down_on_signal;
use crate::tls::TlsArgs;
use config::invalid;
use futures::StreamExt as _;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use synod::Participant;
use synod::agent::{Agent, DatabaseSettings};
use synod_tls::Tls;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

pub(crate) use config::{AgentConfig, DatabaseConfig};
pub(crate) use listener::{Access, AgentListener};

const DEFAULT_SOCKET: &str = "/run/synod/agent.sock";

/// Each client has at most one scope, and a request of at most 2 MiB.
const DEFAULT_MAX_CLIENTS: usize = 1024;

const OPEN_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Time between the logins that `/readyz` reports on. Its requests cause none, because they are not authenticated.
const LOGIN_CHECK_INTERVAL: Duration = Duration::from_secs(5);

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

pub(super) fn run(mut args: AgentArgs, log_filter: Option<&str>) -> Result<ExitKind, CliError> {
    let variables = std::env::vars_os()
        .map(|(name, value)| (name.to_string_lossy().into(), value.to_string_lossy().into()));
    let mut config = AgentConfig::read(args.config.as_deref(), variables)?;
    config.database_url = args.database.or(config.database_url);
    config.name = args.name.or(config.name);
    config.listen = args.listen.or(config.listen);
    if !args.endpoints.is_empty() {
        config.endpoints = args.endpoints;
    }
    config.name()?;
    args.tls.tls_dir = args.tls.tls_dir.or(config.tls_dir.take());
    logging::select_format(config.log_format);
    block_on(async {
        let _traces = logging::init_with_traces(log_filter.or(config.log.as_deref()).unwrap_or("info"))?;
        let (tls, shutdown) = (args.tls.load()?, CancellationToken::new());
        shut_down_on_signal(shutdown.clone())?;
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
        serve(config, tls, listener, &ready, shutdown).await
    })
}

/// Opens the databases, prints the line `ready`, and serves until the shutdown.
pub(crate) async fn serve(
    config: AgentConfig,
    tls: Option<Tls>,
    listener: Option<AgentListener>,
    ready: &str,
    shutdown: CancellationToken,
) -> Result<ExitKind, CliError> {
    let participant = (!config.endpoints.is_empty()).then(|| {
        let builder = Participant::builder().coordinators(&config.endpoints);
        tls.into_iter()
            .fold(builder, |builder, tls| builder.tls(tls))
            .connect_lazy()
    });
    let participant = participant.transpose().map_err(invalid)?;
    let registry = Arc::new(OnceLock::new());
    let can_log_in = Arc::new(AtomicBool::new(true));
    if let Some(address) = &config.metrics_listen {
        announce(format!(
            "metrics {}\n",
            metrics::serve_agent(address, registry.clone(), can_log_in.clone(), shutdown.clone()).await?
        ));
    }
    let mut agent = Agent::new(config.name()?, participant.clone(), shutdown.clone());
    if let Some(timeout_ms) = config.visibility_timeout_ms {
        agent.set_visibility_timeout(Duration::from_millis(timeout_ms));
    }
    if let Some(timeout) = config.lock_timeout()? {
        agent.set_lock_timeout(timeout);
    }
    let opening = open(&mut agent, &config, participant.as_ref());
    if shutdown.run_until_cancelled(opening).await.transpose()?.is_some() {
        _ = registry.set(agent.metrics());
        announce(format!("{ready}\n"));
        let agent = Arc::new(agent);
        let start_checks = || AbortOnDropHandle::new(tokio::spawn(check_logins(agent.clone(), can_log_in)));
        let _checks = config.metrics_listen.is_some().then(start_checks);
        serve_clients(agent, listener, &config, &shutdown).await;
    }
    if let Some(participant) = participant {
        participant.shutdown().await;
    }
    Ok(ExitKind::Success)
}

fn databases_with_consumers(config: &AgentConfig) -> Result<Vec<DatabaseSettings>, CliError> {
    let mut databases = config.databases()?;
    let is_single = databases.len() == 1;
    for (name, endpoint) in &config.consumers {
        let problem = |text: &dyn std::fmt::Display| invalid(format!("the consumer `{name}`: {text}"));
        let is_meant = |one: &&mut DatabaseSettings| {
            one.name == endpoint.database || (is_single && endpoint.database.is_none())
        };
        let database = databases
            .iter_mut()
            .find(is_meant)
            .ok_or_else(|| problem(&"`database` must name one of `databases`"))?;
        database
            .consumers
            .push(endpoint.consumer(name).map_err(|error| problem(&error))?);
    }
    Ok(databases)
}

/// Waits for files and databases that are unavailable, so that everything can start in any order.
async fn open(
    agent: &mut Agent,
    config: &AgentConfig,
    participant: Option<&Participant>,
) -> Result<(), CliError> {
    while let Err(error) = config.check_files() {
        tracing::warn!(error, "cannot read a secret; retrying");
        sleep(OPEN_RETRY_DELAY).await;
    }
    for database in &databases_with_consumers(config)? {
        while let Err(error) = agent.add_database(database).await {
            if !synod::is_retryable(&error) {
                return Err(invalid(error));
            }
            tracing::warn!(database = database.name, %error, "cannot open the database; retrying");
            sleep(OPEN_RETRY_DELAY).await;
        }
    }
    add_subscriptions(agent, config).await?;
    for (name, source) in &config.sources {
        if let Some(address) = source.add_source(name, agent).await? {
            announce(format!("source {name} {address}\n"));
        }
    }
    // Spares the first transactions a retry. Messages do not need the coordinator, so the wait is short.
    let connecting = async {
        while participant.is_some_and(|participant| !participant.is_ready()) {
            sleep(Duration::from_millis(10)).await;
        }
    };
    _ = timeout(OPEN_RETRY_DELAY, connecting).await;
    Ok(())
}

async fn add_subscriptions(agent: &Agent, config: &AgentConfig) -> Result<(), CliError> {
    for (consumer, subscription) in &config.subscriptions {
        let problem =
            |text: &dyn std::fmt::Display| invalid(format!("the subscription `{consumer}`: {text}"));
        if subscription.topics.is_empty() {
            return Err(problem(&"`topics` is missing"));
        }
        let database = subscription.database.as_deref();
        for topic in &subscription.topics {
            while let Err(error) = agent.add_subscription(database, consumer, topic).await {
                if !synod::is_retryable(&error) {
                    return Err(problem(&error));
                }
                tracing::warn!(consumer, topic, %error, "cannot store the subscription; retrying");
                sleep(OPEN_RETRY_DELAY).await;
            }
        }
    }
    Ok(())
}

async fn check_logins(agent: Arc<Agent>, can_log_in: Arc<AtomicBool>) {
    loop {
        sleep(LOGIN_CHECK_INTERVAL).await;
        let checked = agent.check_logins().await;
        match (can_log_in.swap(checked.is_ok(), Ordering::Relaxed), checked) {
            (true, Err(error)) => tracing::warn!(error, "not ready"),
            (false, Ok(())) => tracing::info!("ready again"),
            _ => {}
        }
    }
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

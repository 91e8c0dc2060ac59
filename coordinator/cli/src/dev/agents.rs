//! The agents of `synod dev`: one for all databases, or one for each named service.

use super::postgres::TemporaryPostgres;
use super::{DevArgs, random_secret, split_name, wait_for_leader};
use crate::agent::{self, Access, AgentConfig, AgentListener, DatabaseConfig};
use crate::exit::{CliError, ExitKind};
use futures::future::join_all;
use std::collections::BTreeMap;
use std::path::Path;
use synod_console::text::shell_word;
use tokio_util::sync::CancellationToken;

/// The name of the service and of its database, unless services are named.
const DEFAULT_NAME: &str = "app";

pub(super) struct DevAgentSettings {
    name: String,
    /// Each is a URL, or NAME=URL.
    pub(super) databases: Vec<String>,
    listen: String,
    /// Only its consumers, sources and subscriptions apply.
    file: AgentConfig,
    /// Assignments to print before that of `SYNOD_AGENT`, which the SDKs' test helpers wait for.
    variables: Vec<String>,
    /// Each variable is printed once with each of these prefixes.
    prefixes: Vec<String>,
}

/// Accepts a name from which those of a database and of environment variables can be derived.
pub(super) fn parse_service(name: &str) -> Result<String, &'static str> {
    let is_valid = name.len() <= 63
        && name.starts_with(|first: char| first.is_ascii_lowercase())
        && name
            .chars()
            .all(|one| matches!(one, 'a'..='z' | '0'..='9' | '-' | '_'));
    match is_valid {
        true => Ok(name.to_owned()),
        false => Err("use up to 63 lowercase letters, digits, `-` and `_`, starting with a letter"),
    }
}

pub(super) fn database_name(service: &str) -> String {
    service.replace('-', "_")
}

/// Returns the databases to create on the temporary server.
pub(super) fn database_names(args: &DevArgs) -> Vec<String> {
    match &args.services[..] {
        [] => vec![DEFAULT_NAME.to_owned()],
        services => services.iter().map(|service| database_name(service)).collect(),
    }
}

/// Reads the files of `--config`, and returns each under the position of its agent.
pub(super) fn read_configs(args: &DevArgs) -> Result<BTreeMap<usize, AgentConfig>, CliError> {
    let usage = |message: String| Err(CliError::new(ExitKind::Usage, message));
    let mut configs = BTreeMap::new();
    for value in &args.configs {
        let named = value
            .split_once('=')
            .and_then(|(name, file)| Some((args.services.iter().position(|service| service == name)?, file)));
        let (index, file) = match named {
            Some(named) => named,
            None if args.services.len() <= 1 => (0, value.as_str()),
            None => {
                let services = args.services.join(", ");
                return usage(format!(
                    "write --config {value} as SERVICE=FILE, with one of: {services}"
                ));
            }
        };
        let config = AgentConfig::read(Some(Path::new(file)), std::iter::empty())?;
        if configs.insert(index, config).is_some() {
            return usage(format!(
                "--config {value} is the second file for its agent; merge the two"
            ));
        }
    }
    Ok(configs)
}

/// Returns the agents to run. The first one has the address of `--listen`, and the variables without a prefix.
pub(super) fn plan(
    args: &DevArgs,
    mut configs: BTreeMap<usize, AgentConfig>,
    postgres: Option<&TemporaryPostgres>,
) -> Vec<DevAgentSettings> {
    let mut agents = Vec::new();
    for (index, database) in database_names(args).iter().enumerate() {
        let mut agent = DevAgentSettings {
            name: std::env::var("SYNOD_NAME").unwrap_or_else(|_| DEFAULT_NAME.to_owned()),
            file: configs.remove(&index).unwrap_or_default(),
            databases: args.databases.clone(),
            listen: "127.0.0.1:0".to_owned(),
            variables: Vec::new(),
            prefixes: Vec::new(),
        };
        if let Some(service) = args.services.get(index) {
            agent.name.clone_from(service);
            agent.prefixes.push(format!("{}_", database.to_uppercase()));
        }
        if index == 0 {
            agent.listen.clone_from(&args.listen);
            agent.prefixes.push(String::new());
        }
        if let Some(postgres) = postgres {
            let url = postgres.url(database);
            // Overrides a PGSSLMODE that is meant for another server.
            agent.databases.push(format!("{url}?sslmode=disable"));
            agent.variables = vec![
                format!("DATABASE_URL={url}"),
                format!("JDBC_DATABASE_URL='{}'", postgres.jdbc_url(database)),
            ];
        }
        if !agent.databases.is_empty() {
            agents.push(agent);
        }
    }
    agents
}

/// Runs the agents until `stop` is cancelled, or one of them fails.
pub(super) async fn run(
    agents: Vec<DevAgentSettings>,
    endpoints: Vec<String>,
    stop: CancellationToken,
) -> Result<ExitKind, CliError> {
    let mut running = Vec::new();
    for settings in agents {
        let agent = run_agent(settings, endpoints.clone(), stop.clone());
        let stops_others = stop.clone().drop_guard();
        running.push(async move {
            let _stops_others = stops_others;
            agent.await
        });
    }
    let results = join_all(running).await;
    stop.cancelled().await;
    let failure = results
        .into_iter()
        .find(|result| !matches!(result, Ok(ExitKind::Success)));
    failure.unwrap_or(Ok(ExitKind::Success))
}

async fn run_agent(
    settings: DevAgentSettings,
    endpoints: Vec<String>,
    stop: CancellationToken,
) -> Result<ExitKind, CliError> {
    let mut config = AgentConfig {
        name: Some(settings.name),
        endpoints,
        consumers: settings.file.consumers,
        sources: settings.file.sources,
        subscriptions: settings.file.subscriptions,
        allows_data_loss: true,
        ..read_timeouts()?
    };
    for database in settings.databases {
        match split_name(&database) {
            (Some(name), url) => {
                let url = url.to_owned();
                config.databases.insert(
                    name.to_owned(),
                    DatabaseConfig {
                        url,
                        ..DatabaseConfig::default()
                    },
                );
            }
            (None, _) if config.database_url.is_some() => {
                return Err(CliError::new(
                    ExitKind::Usage,
                    "give each of several databases as --database NAME=URL",
                ));
            }
            (None, _) => config.database_url = Some(database),
        }
    }
    let token = std::env::var("SYNOD_TOKEN").unwrap_or_else(|_| random_secret());
    let token = synod_proto::secrets::read("the token", &token)
        .map_err(|text| CliError::new(ExitKind::Configuration, text))?;
    let listener = AgentListener::bind(&settings.listen, Some(Access::Development(token.clone()))).await?;
    if !["unix:", "tcp://127.", "tcp://[::1]"]
        .iter()
        .any(|local| listener.url.starts_with(local))
    {
        tracing::warn!("the agent listens beyond loopback without TLS; use this only for development");
    }
    let url = listener
        .url
        .replace("tcp://0.0.0.0", "tcp://127.0.0.1")
        .replace("tcp://", &format!("tcp://{token}@"));
    let mut variables = settings.variables;
    variables.push(format!("SYNOD_AGENT={}", shell_word(&url)));
    let mut exports = Vec::new();
    for prefix in &settings.prefixes {
        exports.extend(
            variables
                .iter()
                .map(|variable| format!("export {prefix}{variable}")),
        );
    }
    stop.run_until_cancelled(wait_for_leader(&config.endpoints)).await;
    agent::serve(config, None, Some(listener), &exports.join("\n"), None, stop).await
}

/// Reads the agent's variables for two timeouts, which tests on a busy machine need to raise. Its other variables are meant
/// for a real agent.
fn read_timeouts() -> Result<AgentConfig, CliError> {
    let names = ["SYNOD_LOCK_TIMEOUT_MS", "SYNOD_VISIBILITY_TIMEOUT_MS"].into_iter();
    AgentConfig::read(
        None,
        names.filter_map(|name| Some((name.to_owned(), std::env::var(name).ok()?))),
    )
}

//! The agent's configuration: a TOML file, and environment variables that override it.
//!
//! `coordinator/docs/agent-configuration.md` describes the keys. A variable is `SYNOD_` and the key in upper case, with `__` between the
//! parts of a nested key.

use crate::config::LogFormat;
use crate::exit::{CliError, ExitKind};
use serde::Deserialize;
use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::path::{Path, PathBuf};
use std::time::Duration;
use synod::agent::{ConnectionSettings, DatabaseSettings, MIN_CONNECTIONS};
use synod_proto::limits::{MAX_DEADLINE_MS, MAX_RESOURCES};
use synod_proto::secrets;
use synod_proto::text::redact_urls;
use toml::{Table, Value};

/// The keys without a table. The TLS flags and `--log-format` read their own variables, and other `SYNOD_` variables belong
/// to other programs.
const SIMPLE_KEYS: &[&str] = &[
    "database_url",
    "drain_timeout_ms",
    "endpoints",
    "listen",
    "lock_timeout_ms",
    "log",
    "max_clients",
    "metrics_listen",
    "name",
    "role",
    "token",
    "visibility_timeout_ms",
];
const TABLE_KEYS: [&str; 4] = ["consumers", "databases", "sources", "subscriptions"];

/// There is one agent per pod, so it must be frugal.
const DEFAULT_MAX_CONNECTIONS: u32 = 9;

/// Has no `Debug`, because it holds passwords.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct AgentConfig {
    pub(crate) name: Option<String>,
    pub(crate) endpoints: Vec<String>,
    pub(crate) listen: Option<String>,
    pub(crate) token: Option<String>,
    pub(crate) max_clients: Option<usize>,
    pub(crate) drain_timeout_ms: Option<u64>,
    pub(crate) visibility_timeout_ms: Option<u64>,
    pub(crate) lock_timeout_ms: Option<u64>,
    pub(crate) metrics_listen: Option<String>,
    pub(crate) tls_dir: Option<PathBuf>,
    pub(crate) log: Option<String>,
    pub(crate) log_format: Option<LogFormat>,
    pub(crate) database_url: Option<String>,
    pub(crate) role: Option<String>,
    pub(crate) databases: BTreeMap<String, DatabaseConfig>,
    pub(crate) consumers: BTreeMap<String, Endpoint>,
    pub(crate) sources: BTreeMap<String, Endpoint>,
    /// By the consumer's name.
    pub(crate) subscriptions: BTreeMap<String, SubscriptionConfig>,
    /// Whether a server may have settings such as `fsync = off`. Only `synod dev` sets it: no key or variable does.
    #[serde(skip)]
    pub(crate) allows_data_loss: bool,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct DatabaseConfig {
    pub(crate) url: String,
    pub(crate) schema: Option<String>,
    pub(crate) role: Option<String>,
    pub(crate) max_connections: Option<u32>,
    /// Whether the agent is ready without it.
    pub(crate) optional: bool,
}

/// The topics whose messages are kept for a consumer, even before its first start.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct SubscriptionConfig {
    pub(crate) topics: Vec<String>,
    pub(crate) database: Option<String>,
}

/// Where messages go to or come from.
#[derive(Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Endpoint {
    pub(crate) url: String,
    pub(crate) topics: Vec<String>,
    pub(crate) database: Option<String>,
    pub(crate) max_attempts: Option<u32>,
    /// How long a consumer's destination may take.
    pub(crate) timeout_ms: Option<NonZeroU64>,
    /// The limit on an HTTP consumer's concurrent requests.
    pub(crate) max_requests: Option<usize>,
    /// The header from which a source takes a message's id.
    pub(crate) id_header: Option<String>,
    /// Whether an HTTP source drops a repeated id whatever its body.
    pub(crate) trust_id: bool,
    /// Whether an HTTP source may listen beyond loopback, although it does not encrypt.
    pub(crate) insecure: bool,
    /// HTTP's bearer token.
    pub(crate) token: Option<String>,
    /// RabbitMQ's exchange.
    pub(crate) exchange: Option<String>,
    /// librdkafka's settings.
    pub(crate) properties: BTreeMap<String, String>,
}

pub(super) fn invalid(text: impl std::fmt::Display) -> CliError {
    CliError::new(ExitKind::Configuration, text.to_string())
}

impl AgentConfig {
    /// Reads the file, if there is one, and applies the variables.
    pub(crate) fn read(
        file: Option<&Path>,
        variables: impl Iterator<Item = (String, String)>,
    ) -> Result<Self, CliError> {
        let mut table = Table::new();
        if let Some(file) = file {
            let name = file.display();
            let text = synod_proto::files::read_text(file);
            let text =
                text.map_err(|error| invalid(format!("{name}: cannot read the configuration: {error}")))?;
            table = toml::from_str::<Self>(&text)
                .and_then(|_| text.parse())
                .map_err(|error| {
                    let line = text[..error.span().map_or(0, |span| span.start)]
                        .matches('\n')
                        .count()
                        + 1;
                    invalid(format!("{name}:{line}: {}", redact_urls(error.message())))
                })?;
        }
        let mut config = Self::deserialize(table.clone()).map_err(invalid)?;
        for (name, value) in variables {
            let key = name.strip_prefix("SYNOD_").unwrap_or_default().to_lowercase();
            let path = Vec::from_iter(key.split("__"));
            if SIMPLE_KEYS.contains(&&*key) || (path.len() > 1 && TABLE_KEYS.contains(&path[0])) {
                let parsed = set(&mut table, &path, &value).and_then(|()| {
                    Self::deserialize(table.clone()).map_err(|error| redact_urls(error.message()))
                });
                config = parsed.map_err(|problem| invalid(format!("{name}: {problem}")))?;
            }
        }
        Ok(config)
    }

    /// Returns the service's name. It has no default, because two services with the same one would take each other's messages.
    pub(super) fn name(&self) -> Result<&str, CliError> {
        match self.name.as_deref() {
            None | Some("") => Err(invalid(
                "the service has no name; set --name, SYNOD_NAME or `name`. Its messages and steps are stored under it, so it \
                 must be the same in all its agents, differ from other services', and never change",
            )),
            Some(name) if self.consumers.contains_key(name) => Err(invalid(format!(
                "the consumer `{name}` has the service's own name, so it would take the application's messages; rename it"
            ))),
            Some(name) => Ok(name),
        }
    }

    /// Returns the lock timeout, if it is set. A database would take 0 for no limit.
    pub(super) fn lock_timeout(&self) -> Result<Option<Duration>, CliError> {
        match self.lock_timeout_ms {
            None | Some(1..=MAX_DEADLINE_MS) => Ok(self.lock_timeout_ms.map(Duration::from_millis)),
            Some(timeout_ms) => Err(invalid(format!(
                "`lock_timeout_ms` is {timeout_ms}, but must be between 1 and {MAX_DEADLINE_MS}"
            ))),
        }
    }

    /// Checks that each `@FILE` has been written, except those of the databases, which wait for theirs separately.
    pub(super) fn check_files(&self) -> Result<(), String> {
        let endpoints = || self.consumers.values().chain(self.sources.values());
        let urls = endpoints().map(|endpoint| &endpoint.url);
        for setting in urls.filter(|setting| secrets::is_file(setting)) {
            let url = secrets::read("a URL", setting)?;
            #[cfg(feature = "full")]
            if url.starts_with("amqp") {
                synod::rabbitmq::ConnectOptions::new(&url).map_err(|error| error.to_string())?;
            }
            if !url.contains("://") {
                return Err(format!("{} does not contain a URL", &setting[1..]));
            }
        }
        for token in endpoints()
            .flat_map(|endpoint| &endpoint.token)
            .chain(&self.token)
        {
            secrets::read("a token", token)?;
        }
        for (name, value) in endpoints().flat_map(|endpoint| &endpoint.properties) {
            secrets::read(&format!("the Kafka setting `{name}`"), value)?;
        }
        Ok(())
    }

    /// Returns the databases, still without their consumers and subscriptions.
    pub(super) fn databases(&self) -> Result<Vec<DatabaseSettings>, CliError> {
        let unnamed = self.database_url.clone().map(|url| DatabaseConfig {
            url,
            ..DatabaseConfig::default()
        });
        if unnamed.is_some() != self.databases.is_empty() {
            return Err(invalid(
                "give either one database with --database or SYNOD_DATABASE_URL, or a table `databases`",
            ));
        }
        if self.databases.len() > MAX_RESOURCES {
            return Err(invalid(format!(
                "`databases` has {} entries, but an agent serves at most {MAX_RESOURCES}; divide them among several agents",
                self.databases.len()
            )));
        }
        let named = self
            .databases
            .iter()
            .map(|(name, database)| (Some(name), database));
        let settings = |(name, database): (Option<&String>, &DatabaseConfig)| {
            let problem = |text: &str| {
                invalid(format!(
                    "the database{}: {text}",
                    name.map_or(String::new(), |name| format!(" `{name}`"))
                ))
            };
            let max_connections = database.max_connections.unwrap_or(DEFAULT_MAX_CONNECTIONS);
            if max_connections < MIN_CONNECTIONS {
                return Err(problem(&format!(
                    "`max_connections` must be at least {MIN_CONNECTIONS}"
                )));
            }
            if database.schema.as_deref() == Some("") {
                return Err(problem("`schema` is empty; omit it for the default"));
            }
            database.check_url().map_err(|text| problem(&text))?;
            Ok(DatabaseSettings {
                name: name.cloned(),
                connection: ConnectionSettings {
                    url: database.url.clone(),
                    schema: database.schema.clone(),
                    role: database.role.clone().or_else(|| self.role.clone()),
                    max_connections,
                },
                is_optional: database.optional,
                consumers: Vec::new(),
                subscriptions: Vec::new(),
            })
        };
        unnamed
            .iter()
            .map(|database| (None, database))
            .chain(named)
            .map(settings)
            .collect()
    }
}

impl DatabaseConfig {
    /// Accepts a file that has not been written yet.
    fn check_url(&self) -> Result<(), String> {
        let url = secrets::read_url(&self.url);
        if secrets::is_file(&self.url) && !url.as_ref().is_ok_and(|url| url.contains("://")) {
            return Ok(());
        }
        match (url?.split_once("://").unwrap_or_default().0, &self.schema) {
            ("postgres" | "postgresql", _) | ("mysql" | "mariadb", None) => Ok(()),
            ("mysql" | "mariadb", _) => Err("`schema` applies only to PostgreSQL".into()),
            _ => Err("`url` must start with `postgres://` or `mysql://`".into()),
        }
    }
}

/// Sets a key from a variable. Its name determines its type.
fn set(table: &mut Table, path: &[&str], text: &str) -> Result<(), String> {
    let (key, value) = match *path {
        // Most likely a template that expanded to nothing.
        _ if text.is_empty() => {
            return Err("the value is empty; give it one, or unset the variable".to_owned());
        }
        ["properties", name] => {
            let properties = table.entry("properties").or_insert_with(|| Table::new().into());
            return set(
                properties.as_table_mut().ok_or("not a table")?,
                &[&name.replace('_', ".")],
                text,
            );
        }
        [key @ ("endpoints" | "topics")] => {
            (key, Value::from(Vec::from_iter(text.split(',').map(str::trim))))
        }
        [key] if key.starts_with("max_") || key.ends_with("_ms") => (
            key,
            text.parse::<i64>().map_err(|error| error.to_string())?.into(),
        ),
        [key @ ("insecure" | "optional" | "trust_id")] => (
            key,
            text.parse::<bool>().map_err(|error| error.to_string())?.into(),
        ),
        [key] => (key, text.into()),
        _ => {
            // A variable's name can have neither lower case nor a hyphen or a dot, whereas a key in the file can.
            let is_meant = |key: &&String| key.to_lowercase().replace(['-', '.'], "_") == path[0];
            let key = match Vec::from_iter(table.keys().filter(is_meant))[..] {
                [] => path[0].to_owned(),
                [key] => key.clone(),
                [one, other, ..] => {
                    return Err(format!("it could mean `{one}` or `{other}`; rename one of them"));
                }
            };
            let inner = table.entry(key).or_insert_with(|| Table::new().into());
            return set(inner.as_table_mut().ok_or("not a table")?, &path[1..], text);
        }
    };
    table.insert(key.to_owned(), value);
    Ok(())
}

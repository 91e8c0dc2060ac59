//! The agent's list of databases, with their settings and their health.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use synod_proto::ids::ResourceId;
use synod_proto::secrets;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::database::AgentDatabase;
use super::failure::FailureReply;
use super::served::ServedDatabase;
use crate::gate::Standing;
use crate::outbox::{Consumer, Queue};
use crate::resource::ResourceError;
use crate::stores::mysql::MySqlOptions;
use crate::stores::postgres::PostgresOptions;

const UNCONFIRMED: &str =
    "it could be a copy, because no coordinator has accepted it through the configured addresses yet";

/// A database of the service.
#[derive(Clone)]
pub struct DatabaseSettings {
    /// Only a service's single database may have none. It then has its name on the server.
    pub name: Option<String>,
    /// Where it is, and how it is used.
    pub connection: ConnectionSettings,
    /// Whether the agent is ready without it.
    pub is_optional: bool,
    /// The destinations of the database's outbox.
    pub consumers: Vec<Consumer>,
    /// The queues whose messages are kept for a consumer that may not have started yet.
    pub subscriptions: Vec<Queue>,
}

/// The settings of a database that cannot change while it is open.
#[derive(Clone, PartialEq, Eq)]
pub struct ConnectionSettings {
    /// A `postgres://` or `mysql://` URL, or `@FILE`.
    pub url: String,
    /// The PostgreSQL schema of Synod's tables.
    pub schema: Option<String>,
    /// The role that the logins of the agents and applications share.
    pub role: Option<String>,
    /// The agent's own connections, at least [`MIN_CONNECTIONS`](super::MIN_CONNECTIONS).
    pub max_connections: u32,
}

impl ConnectionSettings {
    /// Checks the syntax of a URL that is not in a file.
    ///
    /// # Errors
    /// Says what is malformed, without the password.
    pub fn check_url(&self) -> Result<(), ResourceError> {
        match &self.url {
            file if secrets::is_file(file) => Ok(()),
            url if url.starts_with("postgres") => PostgresOptions::check_url(url),
            url => MySqlOptions::check_url(url),
        }
    }
}

/// Whether the agent serves a database.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DatabaseHealth {
    /// The first attempt to open it has not ended.
    Opening,
    /// It is open, and has passed its last check.
    Available,
    /// It could not be opened, or has failed its last check, for this reason.
    Unavailable(String),
    /// It cannot be used, and waiting will not help. The agent still retries.
    Rejected(String),
}

impl DatabaseHealth {
    /// Returns the health of a database whose gate is closed, and the reason (T33).
    pub(super) fn if_closed(standing: &Standing) -> Option<(Self, String)> {
        match standing {
            Standing::Presumed | Standing::Accepted => None,
            Standing::Unconfirmed => Some((Self::Unavailable(UNCONFIRMED.into()), UNCONFIRMED.into())),
            Standing::Rejected(reason) => Some((Self::Rejected(reason.clone()), reason.clone())),
        }
    }
}

/// An entry of the [`DatabaseList`].
#[derive(Clone)]
pub(super) struct DatabaseEntry {
    pub(super) settings: DatabaseSettings,
    pub(super) health: DatabaseHealth,
    /// Set once it is open, whatever its health.
    pub(super) served: Option<Arc<ServedDatabase>>,
    /// Set once its tables have been read.
    pub(super) resource: Option<ResourceId>,
    pub(super) removed: CancellationToken,
}

/// The configured databases, by the name in their settings.
#[derive(Clone, Default)]
pub struct DatabaseList(pub(super) BTreeMap<Option<String>, DatabaseEntry>);

/// The current list, and the databases that have left it but may still have prepared branches.
#[derive(Default)]
pub(super) struct Databases {
    pub(super) list: watch::Sender<Arc<DatabaseList>>,
    /// Each name is listed once per removal.
    removing: Mutex<Vec<String>>,
}

impl DatabaseEntry {
    /// Returns the name by which applications refer to it, which is empty until a database without one is open.
    pub(super) fn name(&self) -> &str {
        let served = self.served.as_ref().map(|served| &*served.name);
        served.or(self.settings.name.as_deref()).unwrap_or_default()
    }

    pub(super) fn is_optional(&self) -> bool {
        self.settings.is_optional
    }

    /// An open database rejects another one at its address, such as one that has been dropped and created again. A reload
    /// confirms that the replacement is intended.
    pub(super) fn needs_reopening(&self) -> bool {
        let can_reopen = self.served.as_ref().is_some_and(|served| !served.has_source());
        can_reopen && self.health != DatabaseHealth::Available
    }
}

impl DatabaseList {
    /// Returns whether all databases are available, except optional ones, and at least one is.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        let is_available = |entry: &DatabaseEntry| entry.health == DatabaseHealth::Available;
        self.entries().any(is_available)
            && self
                .entries()
                .all(|entry| entry.is_optional() || is_available(entry))
    }

    /// Returns the health of each database, with the name in its settings.
    pub fn health(&self) -> impl Iterator<Item = (Option<&str>, &DatabaseHealth)> {
        self.0
            .iter()
            .map(|(name, entry)| (name.as_deref(), &entry.health))
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = &DatabaseEntry> {
        self.0.values()
    }

    /// Returns the databases that are open, those that are available first.
    pub(super) fn open(&self) -> Vec<&Arc<dyn AgentDatabase>> {
        let mut entries = Vec::from_iter(self.entries());
        entries.sort_by_key(|entry| (entry.health != DatabaseHealth::Available, entry.is_optional()));
        let served = entries.into_iter().filter_map(|entry| entry.served.as_ref());
        served.map(|served| &served.database).collect()
    }

    /// Without a name, returns the only database.
    pub(super) fn find(&self, name: Option<&str>) -> Result<Arc<ServedDatabase>, FailureReply> {
        let is_meant = |entry: &&DatabaseEntry| name.map_or(self.0.len() == 1, |name| name == entry.name());
        let Some(entry) = self.entries().find(is_meant) else {
            let problem = name.map_or("no database is named".to_owned(), |name| {
                format!("there is no database {name:?}")
            });
            let names = Vec::from_iter(self.entries().map(DatabaseEntry::name));
            return Err(FailureReply::invalid(format!(
                "{problem}; the agent has {names:?}"
            )));
        };
        entry.served.clone().ok_or_else(|| {
            let problem = match &entry.health {
                DatabaseHealth::Unavailable(problem) | DatabaseHealth::Rejected(problem) => problem,
                DatabaseHealth::Opening | DatabaseHealth::Available => "it is still trying",
            };
            FailureReply::retry(format!(
                "the agent has not opened the database `{}`: {problem}",
                entry.name()
            ))
        })
    }
}

impl Databases {
    pub(super) fn removing(&self) -> MutexGuard<'_, Vec<String>> {
        self.removing.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

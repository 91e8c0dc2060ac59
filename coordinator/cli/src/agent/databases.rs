//! The agent's databases: their settings, the wait for them at startup, and their reload at SIGHUP.

use super::config::{AgentConfig, invalid};
use crate::exit::{CliError, ExitKind};
use std::convert::Infallible;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;
use synod::agent::{Agent, DatabaseHealth, DatabaseList, DatabaseSettings, subscription};
use tokio::signal::unix::Signal;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// How long the first database that opens waits for the first attempts of the others, which spares the application errors.
const FIRST_ATTEMPT_WAIT: Duration = Duration::from_secs(5);

/// How long `synod dev` retries a database at startup. This is enough for a server that starts in a container beside it.
const DEV_RETRY_TIMEOUT: Duration = Duration::from_secs(60);

/// Reads the configuration again at each SIGHUP.
pub(crate) struct Reloader {
    pub(super) hangups: Signal,
    pub(super) read: Box<dyn Fn() -> Result<AgentConfig, CliError> + Send + Sync>,
}

/// Returns the databases with their consumers and subscriptions.
pub(super) fn settings(config: &AgentConfig) -> Result<Vec<DatabaseSettings>, CliError> {
    let mut databases = config.databases()?;
    for (name, endpoint) in &config.consumers {
        let problem = |text: &dyn Display| invalid(format!("the consumer `{name}`: {text}"));
        let database = find(&mut databases, endpoint.database.as_ref()).map_err(|text| problem(&text))?;
        let consumer = endpoint.consumer(name).map_err(|error| problem(&error))?;
        database.consumers.push(consumer);
    }
    for (consumer, declared) in &config.subscriptions {
        let problem = |text: &dyn Display| invalid(format!("the subscription `{consumer}`: {text}"));
        if declared.topics.is_empty() {
            return Err(problem(&"`topics` is missing"));
        }
        let database = find(&mut databases, declared.database.as_ref()).map_err(|text| problem(&text))?;
        for topic in &declared.topics {
            let queue = subscription(consumer, topic).map_err(|text| problem(&text))?;
            database.subscriptions.push(queue);
        }
    }
    Ok(databases)
}

/// Without a name, returns the only database.
fn find<'a>(
    databases: &'a mut [DatabaseSettings],
    name: Option<&String>,
) -> Result<&'a mut DatabaseSettings, &'static str> {
    let is_single = databases.len() == 1;
    let is_meant = |one: &&mut DatabaseSettings| one.name.as_ref() == name || (is_single && name.is_none());
    let found = databases.iter_mut().find(is_meant);
    found.ok_or("`database` must name one of `databases`")
}

/// Waits until the agent has something to serve. Unavailable databases are retried, so that everything can start in any order.
///
/// # Errors
/// Fails if every database has rejected the agent, since its configuration is then probably wrong.
pub(super) async fn wait_for_first(
    mut databases: watch::Receiver<Arc<DatabaseList>>,
) -> Result<(), CliError> {
    let have_all_rejected = |list: &DatabaseList| rejections(list).len() == list.health().count();
    let can_serve = |list: &DatabaseList| {
        list.health()
            .any(|(_, health)| *health == DatabaseHealth::Available)
    };
    let settled = databases.wait_for(|list| have_all_rejected(list) || can_serve(list));
    let list = settled.await.expect("the agent keeps its list").clone();
    if have_all_rejected(&list) {
        return Err(invalid(rejections(&list).join("; ")));
    }
    let have_all_tried = |list: &Arc<DatabaseList>| {
        list.health()
            .all(|(_, health)| *health != DatabaseHealth::Opening)
    };
    _ = timeout(FIRST_ATTEMPT_WAIT, databases.wait_for(have_all_tried)).await;
    Ok(())
}

/// Waits until every database of `synod dev` has opened.
///
/// # Errors
/// Fails if a database rejects the agent, or is still unavailable after [`DEV_RETRY_TIMEOUT`].
pub(super) async fn wait_for_all(mut databases: watch::Receiver<Arc<DatabaseList>>) -> Result<(), CliError> {
    let giving_up = fail_if_still_unavailable(databases.clone());
    let problems = tokio::select! {
        list = databases.wait_for(|list| list.is_ready() || !rejections(list).is_empty()) => {
            rejections(&list.expect("the agent keeps its list"))
        }
        error = giving_up => return Err(error),
    };
    match problems.is_empty() {
        true => Ok(()),
        false => Err(invalid(problems.join("; "))),
    }
}

/// A test that waits for `synod dev` would otherwise hang on a wrong URL. A database that is only slow to open is not an error.
async fn fail_if_still_unavailable(mut databases: watch::Receiver<Arc<DatabaseList>>) -> CliError {
    sleep(DEV_RETRY_TIMEOUT).await;
    loop {
        for (name, health) in databases.borrow_and_update().health() {
            if let DatabaseHealth::Unavailable(problem) = health {
                let database =
                    name.map_or("the database".to_owned(), |name| format!("the database `{name}`"));
                let message = format!(
                    "cannot open {database} after {} s: {problem}; check its URL, and that its server runs",
                    DEV_RETRY_TIMEOUT.as_secs()
                );
                return CliError::new(ExitKind::Unreachable, message);
            }
        }
        databases.changed().await.expect("the agent keeps its list");
    }
}

fn rejections(list: &DatabaseList) -> Vec<String> {
    let is_single = list.health().count() == 1;
    let rejections = list.health().filter_map(|(name, health)| match (health, name) {
        (DatabaseHealth::Rejected(problem), Some(name)) if !is_single => {
            Some(format!("the database `{name}`: {problem}"))
        }
        (DatabaseHealth::Rejected(problem), _) => Some(problem.clone()),
        _ => None,
    });
    rejections.collect()
}

impl Reloader {
    /// `running` is the configuration with which the agent has started.
    pub(super) async fn run(mut self, agent: &Agent, running: &AgentConfig) -> Infallible {
        while self.hangups.recv().await.is_some() {
            match self.read_databases(running) {
                Ok(databases) => {
                    let count = databases.len();
                    agent.set_databases(databases);
                    tracing::info!(
                        count,
                        "reloaded the list of databases; other changes need a restart"
                    );
                }
                Err(error) => tracing::error!(
                    error = error.message,
                    "cannot reload the configuration; nothing has changed"
                ),
            }
        }
        std::future::pending().await
    }

    fn read_databases(&self, running: &AgentConfig) -> Result<Vec<DatabaseSettings>, CliError> {
        let config = (self.read)()?;
        if config.name()? != running.name()? {
            return Err(invalid("the service's name cannot change"));
        }
        let (databases, original) = (settings(&config)?, running.databases()?);
        // At startup, a malformed URL affects only its own database. Here it would replace one that works.
        for DatabaseSettings { name, connection, .. } in &databases {
            let name = name.as_ref().map_or(String::new(), |name| format!(" `{name}`"));
            let checked = connection.check_url();
            checked.map_err(|error| invalid(format!("the database{name}: {error}")))?;
        }
        for (name, source) in &running.sources {
            let is_single = original.len() == 1;
            let is_used = |one: &&DatabaseSettings| is_single || one.name == source.database;
            let is_kept = |used: &DatabaseSettings| {
                let mut kept = databases.iter();
                kept.any(|one| one.name == used.name && one.connection == used.connection)
            };
            if !original.iter().filter(is_used).all(is_kept) {
                return Err(invalid(format!(
                    "the database of the source `{name}` can be removed or changed only by a restart"
                )));
            }
        }
        Ok(databases)
    }
}

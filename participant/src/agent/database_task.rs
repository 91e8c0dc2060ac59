//! Opens, checks and closes each of the agent's databases in a task of its own, so that it fails alone.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use synod_proto::secrets;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::database::{AgentDatabase, SqlDatabase, Store};
use super::databases::{DatabaseEntry, DatabaseHealth, DatabaseList, DatabaseSettings};
use super::served::ServedDatabase;
use super::service::Service;
use crate::error::{BoxError, is_retryable};
use crate::random::random_u64;
use crate::resource::ResourceError;
use crate::session::{AttachOptions, AttachmentOwner};
use crate::stores::mysql::MySqlOptions;
use crate::stores::postgres::PostgresOptions;
use crate::stores::sql::AgentLimits;

const OPEN_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The delay after an error that needs an administrator, such as a missing database or privilege.
const REJECTED_RETRY_DELAY: Duration = Duration::from_secs(5);

/// Time between the checks that `/readyz` reports on. Its requests cause none, because they are not authenticated.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Interval at which a removed database's prepared branches are listed, and at which those that remain are logged.
const REMOVAL_POLL_INTERVAL: Duration = Duration::from_secs(1);
const REMOVAL_WARNING_INTERVAL: Duration = Duration::from_secs(30);

/// How long a removed database may be unreachable before it is presumed to have been dropped.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(20);

/// How long a removed database has to respond to a query.
const REMOVAL_QUERY_TIMEOUT: Duration = Duration::from_secs(5);

/// See [`Agent::set_databases`](super::Agent::set_databases).
pub(super) fn replace(service: &Arc<Service>, databases: Vec<DatabaseSettings>) {
    service.databases.list.send_modify(|list| {
        let DatabaseList(entries) = Arc::make_mut(list);
        let mut previous = std::mem::take(entries);
        for settings in databases {
            let name = settings.name.clone();
            let kept = previous
                .get(&name)
                .filter(|entry| entry.settings.connection == settings.connection && !entry.needs_reopening());
            let entry = match kept.is_some().then(|| previous.remove(&name)).flatten() {
                Some(entry) => DatabaseEntry { settings, ..entry },
                None => DatabaseTask::spawn(service, settings),
            };
            entries.insert(name, entry);
        }
        previous.values().for_each(|entry| entry.removed.cancel());
    });
}

/// Follows one database from its addition to the list until its last prepared branch is finished.
struct DatabaseTask {
    service: Arc<Service>,
    settings: DatabaseSettings,
    owner: AttachmentOwner,
    removed: CancellationToken,
}

impl DatabaseTask {
    fn spawn(service: &Arc<Service>, settings: DatabaseSettings) -> DatabaseEntry {
        let task = Self {
            service: service.clone(),
            settings: settings.clone(),
            owner: AttachmentOwner(random_u64()),
            removed: CancellationToken::new(),
        };
        let removed = task.removed.clone();
        tokio::spawn(service.exited.clone().run_until_cancelled_owned(task.run()));
        DatabaseEntry {
            settings,
            health: DatabaseHealth::Opening,
            served: None,
            resource: None,
            removed,
        }
    }

    async fn run(self) {
        let Some(served) = self.removed.run_until_cancelled(self.open()).await else {
            tracing::warn!(
                database = self.settings.name,
                "removed a database that this agent has never opened; if it has prepared branches, and no other agent \
                 serves it, finish them with `synod database recover`"
            );
            return self.detach();
        };
        self.removed
            .run_until_cancelled(self.check_forever(&served))
            .await;
        self.service.databases.removing().push(served.name.clone());
        served.close().await;
        self.service.wait_for_open_transactions().await;
        self.finish_branches(&served).await;
        self.detach();
        let mut removing = self.service.databases.removing();
        let position = removing.iter().position(|name| *name == served.name);
        removing.remove(position.expect("it was added above"));
    }

    fn detach(&self) {
        if let Some(participant) = &self.service.participant {
            participant.session().detach(self.owner);
        }
    }

    async fn open(&self) -> Arc<ServedDatabase> {
        loop {
            let error = match self.try_open().await {
                Ok(served) => {
                    self.update(|entry| entry.served = Some(served.clone()));
                    return served;
                }
                Err(error) => error,
            };
            let (health, delay) = match is_retryable(&error) {
                true => (DatabaseHealth::Unavailable(error.to_string()), OPEN_RETRY_DELAY),
                false => (DatabaseHealth::Rejected(error.to_string()), REJECTED_RETRY_DELAY),
            };
            if self.set_health(health).is_some() {
                tracing::warn!(database = self.settings.name, %error, "cannot open the database");
            }
            sleep(delay).await;
        }
    }

    async fn try_open(&self) -> Result<Arc<ServedDatabase>, BoxError> {
        let database = self.connect().await?;
        for queue in &self.settings.subscriptions {
            database.subscribe(queue.clone()).await?;
        }
        let relay = database.relay(self.settings.consumers.clone()).await?;
        let service = &self.service;
        let has_metrics = service.has_metrics.load(Ordering::Relaxed);
        let closed = service.shutdown.child_token();
        Ok(ServedDatabase::new(
            &service.name,
            database,
            relay,
            has_metrics,
            closed,
        ))
    }

    async fn connect(&self) -> Result<Arc<dyn AgentDatabase>, BoxError> {
        let (name, lock_timeout) = (self.settings.name.iter(), self.service.lock_timeout);
        let settings = &self.settings.connection;
        let limits = AgentLimits::for_total(settings.max_connections);
        let url = secrets::read_url(&settings.url).map_err(|text| ResourceError::Unavailable(text.into()))?;
        if url.starts_with("postgres") {
            let options = PostgresOptions::default().lock_timeout(lock_timeout);
            let options = name.fold(options, PostgresOptions::name);
            let options = settings.schema.iter().fold(options, PostgresOptions::schema);
            let options = settings.role.iter().fold(options, PostgresOptions::role);
            let options = options.allow_data_loss(self.service.allows_data_loss);
            let store = options.for_agent(limits).open(&settings.url).await?;
            return self.attach(store).await;
        }
        if settings.schema.is_some() && url.contains("://") {
            return Err("`schema` applies only to PostgreSQL".into());
        }
        let options = name.fold(
            MySqlOptions::default().lock_timeout(lock_timeout),
            MySqlOptions::name,
        );
        let options = settings.role.iter().fold(options, MySqlOptions::role);
        let options = options.allow_data_loss(self.service.allows_data_loss);
        let store = options.for_agent(limits).open(&settings.url).await?;
        self.attach(store).await
    }

    async fn attach(&self, store: impl Store) -> Result<Arc<dyn AgentDatabase>, BoxError> {
        let resource = store.identity(None).await?.resource;
        self.update(|entry| entry.resource = Some(resource));
        let options = AttachOptions {
            owner: self.owner,
            waits_for_leader: self.service.databases().entries().count() > 1,
        };
        let (service, participant) = (&self.service.name, self.service.participant.as_ref());
        Ok(Arc::new(
            SqlDatabase::open(store, service, participant, options).await?,
        ))
    }

    async fn check_forever(&self, served: &ServedDatabase) {
        let (database, check) = (&served.name, served.database.scripts().health_check());
        let mut standing = served.database.gate().subscribe();
        if standing.borrow_and_update().may_act() {
            self.set_health(DatabaseHealth::Available);
        } else {
            standing.mark_changed();
        }
        loop {
            _ = timeout(CHECK_INTERVAL, standing.changed()).await;
            let closed = DatabaseHealth::if_closed(&standing.borrow_and_update());
            if let Some((health, reason)) = closed {
                if self.set_health(health).is_some() {
                    tracing::warn!(
                        database,
                        reason,
                        "the database's transactions, messages and cancels are stopped"
                    );
                }
                continue;
            }
            match check.run().await {
                Ok(()) if self.set_health(DatabaseHealth::Available).is_some() => {
                    tracing::info!(database, "the database is available again");
                }
                Ok(()) => {}
                Err(error) => {
                    if self.set_health(DatabaseHealth::Unavailable(error.clone()))
                        == Some(DatabaseHealth::Available)
                    {
                        tracing::warn!(
                            database,
                            error,
                            "the database is unavailable; if it has been replaced on purpose, send SIGHUP"
                        );
                    }
                }
            }
        }
    }

    /// Waits until the branches that are prepared now have been finished. Later ones belong to agents that still serve the
    /// database.
    async fn finish_branches(&self, served: &ServedDatabase) {
        let database = &served.name;
        let (mut awaited, mut listed_at, mut warned_at) =
            (None::<BTreeSet<_>>, Instant::now(), None::<Instant>);
        loop {
            let mut should_warn = || {
                let is_due = warned_at.is_none_or(|at| at.elapsed() >= REMOVAL_WARNING_INTERVAL);
                is_due.then(|| warned_at = Some(Instant::now())).is_some()
            };
            match within_removal_timeout(served.database.prepared()).await {
                Ok(prepared) => {
                    let awaited = awaited.get_or_insert_with(|| BTreeSet::clone(&prepared));
                    awaited.retain(|branch| prepared.contains(branch));
                    listed_at = Instant::now();
                    let count = awaited.len();
                    if count == 0 {
                        return self.log_removal(served).await;
                    }
                    if should_warn() {
                        tracing::warn!(
                            database,
                            count,
                            "keeping the removed database until its prepared branches are finished"
                        );
                    }
                }
                // Its new entry cannot be attached beside this one, since it might be a copy (T11).
                Err(error) if self.is_listed_again(served) => {
                    return tracing::info!(
                        database,
                        %error,
                        "closed the database's previous connections; its new ones finish its prepared branches"
                    );
                }
                Err(error)
                    if listed_at.elapsed() >= REMOVAL_TIMEOUT
                        && !served.database.has_unfinished_branches() =>
                {
                    return tracing::error!(
                        database,
                        %error,
                        "removed the database without being able to list its prepared branches; if it still exists, and no \
                         other agent serves it, finish them with `synod database recover`"
                    );
                }
                Err(error) if should_warn() => {
                    tracing::warn!(database, %error, "cannot list the removed database's prepared branches; retrying");
                }
                Err(_) => {}
            }
            sleep(REMOVAL_POLL_INTERVAL).await;
        }
    }

    async fn log_removal(&self, served: &ServedDatabase) {
        let (database, has_pending_work) = (&served.name, served.database.has_pending_work());
        if self.is_listed_again(served) {
            tracing::info!(database, "closed the database's previous connections");
        } else if matches!(within_removal_timeout(has_pending_work).await, Ok(false)) {
            tracing::info!(
                database,
                "removed the database, which has no prepared branches left"
            );
        } else {
            tracing::warn!(
                database,
                "removed the database, whose prepared branches are finished, but which may have pending messages and steps; \
                 they wait for an agent that serves it, so check `synod outbox status` before you drop it"
            );
        }
    }

    /// Returns whether the list has the same database, with other settings or under another name.
    fn is_listed_again(&self, served: &ServedDatabase) -> bool {
        let (list, resource) = (self.service.databases(), served.database.resource());
        list.entries().any(|entry| entry.resource == Some(resource))
    }

    /// Returns the previous health, if it differs.
    fn set_health(&self, health: DatabaseHealth) -> Option<DatabaseHealth> {
        let replace = |entry: &mut DatabaseEntry| {
            (entry.health != health).then(|| std::mem::replace(&mut entry.health, health))
        };
        self.update(replace).flatten()
    }

    /// Returns `None` if the entry has been removed.
    fn update<T>(&self, change: impl FnOnce(&mut DatabaseEntry) -> T) -> Option<T> {
        let mut result = None;
        self.service.databases.list.send_modify(|list| {
            let DatabaseList(entries) = Arc::make_mut(list);
            let entry = entries.get_mut(&self.settings.name);
            result = entry.filter(|_| !self.removed.is_cancelled()).map(change);
        });
        result
    }
}

async fn within_removal_timeout<T>(
    query: impl Future<Output = Result<T, ResourceError>>,
) -> Result<T, ResourceError> {
    let result = timeout(REMOVAL_QUERY_TIMEOUT, query).await;
    result.unwrap_or_else(|_| {
        Err(ResourceError::Unavailable(
            "the server did not respond in time".into(),
        ))
    })
}

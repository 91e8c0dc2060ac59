//! The server behind the SDKs for other languages. `synod agent` adds its configuration and its listeners. Not part of the
//! public API; `participant/sdk/protocol.md` specifies what clients see.
//!
//! The agent is an ordinary participant. Only the SQL of a branch or handler runs elsewhere, on the application's own
//! connection, and the agent verifies its effect (T24).
//!
//! | file | contents |
//! |---|---|
//! | `protocol.rs` | requests and errors |
//! | `reply.rs` | replies |
//! | `schema.rs` | the test that generates the JSON Schema of both |
//! | `retry.rs` | whether, and when, an SDK runs its work again |
//! | `connection.rs` | framing and the handshake |
//! | `fingerprint.rs` | the server that an application's connection must lead to |
//! | `database.rs` | a database, and the vote for a branch that the application has prepared |
//! | `queue.rs` | messages, confirms and cancels that wait for a worker |
//! | `workers.rs` | how many workers are connected, idle and busy |
//! | `service.rs` | what all connections share |
//! | `branch.rs` | the branches of one scope |
//! | `transaction.rs` | the scope of an initiator or callee, and `resolve` |
//! | `hooks.rs` | the outcome for which a callee's after-commit hooks wait |
//! | `handler.rs` | the scope of a worker or a barrier |

mod branch;
mod connection;
mod database;
mod fingerprint;
mod handler;
mod hooks;
mod protocol;
mod queue;
mod reply;
mod retry;
#[cfg(test)]
mod schema;
mod service;
mod transaction;
mod workers;

use std::sync::Arc;
use std::time::Duration;

use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use synod_proto::secrets;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::error::BoxError;
use crate::inbox::Inbox;
use crate::outbox::{Consumer, declared_queue};
use crate::resource::{ResourceError, ResourceManager as _};
use crate::session::Participant;
use crate::stores::mysql::MySqlOptions;
use crate::stores::postgres::PostgresOptions;
use crate::stores::sql::AgentLimits;
use connection::ConnectionClosed;
use database::{Database, SqlDatabase};
use protocol::Request;
use queue::Worker;
use reply::Reply;
use service::{GaugeGuard, Service};

pub use connection::Client;
pub use database::Running;
pub use protocol::VERSION;
pub use service::OpenSource;

/// The fewest connections with which an agent can serve a database.
pub const MIN_CONNECTIONS: u32 = AgentLimits::MIN_TOTAL;

/// How long the end of a drain waits for aborts, and for commits that are under way.
const LAST_REPLY_TIMEOUT: Duration = Duration::from_secs(5);

/// The entry point of a fuzz target in `tests/fuzz`. Feeds `input` to an agent without a coordinator or a database, and
/// returns its replies.
#[cfg(feature = "simulation")]
pub async fn fuzz(input: &[u8]) -> Vec<u8> {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    let (mut near, far) = tokio::io::duplex(1 << 20);
    _ = near.write_all(input).await.and(near.shutdown().await);
    if let Some(client) = Client::accept(Box::new(far), None).await {
        Agent::new("fuzz", None, CancellationToken::new())
            .serve(client)
            .await;
    }
    let mut replies = Vec::new();
    _ = near.read_to_end(&mut replies).await;
    replies
}

/// A database of the service.
pub struct DatabaseSettings {
    /// Defaults to the name on the server.
    pub name: Option<String>,
    /// A `postgres://` or `mysql://` URL, or `@FILE`.
    pub url: String,
    /// The PostgreSQL schema of Synod's tables.
    pub schema: Option<String>,
    /// The role that the logins of the agents and applications share.
    pub role: Option<String>,
    /// The agent's own connections, at least [`MIN_CONNECTIONS`].
    pub max_connections: u32,
    /// The destinations of the database's outbox.
    pub consumers: Vec<Consumer>,
}

/// Serves the applications of one service.
pub struct Agent {
    service: Service,
    relays: Vec<Running>,
    inboxes: Vec<Inbox>,
    client_count: Gauge,
}

impl Agent {
    /// Creates an agent without databases. Once `shutdown` is cancelled, each connection is closed when its scope has ended.
    #[must_use]
    pub fn new(service: &str, participant: Option<Participant>, shutdown: CancellationToken) -> Self {
        Self {
            service: Service::new(service, participant, shutdown),
            relays: Vec::new(),
            inboxes: Vec::new(),
            client_count: Gauge::default(),
        }
    }

    /// Sets how long the reply to a commit waits until its writes are visible. See
    /// [`TransactionOptions::visibility_timeout`](crate::TransactionOptions::visibility_timeout).
    pub fn set_visibility_timeout(&mut self, timeout: Duration) {
        self.service.transaction_options = self.service.transaction_options.visibility_timeout(timeout);
    }

    /// Sets how long the application waits for a lock or a connection. Call it before adding a database.
    pub fn set_lock_timeout(&mut self, timeout: Duration) {
        self.service.lock_timeout = timeout;
    }

    /// Opens a database, recovers its branches, and relays its outbox.
    ///
    /// # Errors
    /// If the error [is retryable](crate::is_retryable), the server is unavailable.
    pub async fn add_database(&mut self, settings: &DatabaseSettings) -> Result<(), BoxError> {
        let Service {
            name: service,
            participant,
            lock_timeout,
            ..
        } = &self.service;
        let (limits, participant) = (
            AgentLimits::for_total(settings.max_connections),
            participant.as_ref(),
        );
        let url = secrets::read_url(&settings.url).map_err(|text| ResourceError::Unavailable(text.into()))?;
        let (name, database): (_, Arc<dyn Database>) = if url.starts_with("postgres") {
            let options = settings.name.iter().fold(
                PostgresOptions::default().lock_timeout(*lock_timeout),
                PostgresOptions::name,
            );
            let options = settings.schema.iter().fold(options, PostgresOptions::schema);
            let options = settings.role.iter().fold(options, PostgresOptions::role);
            let store = options.for_agent(limits).open(&settings.url).await?;
            (
                store.name(),
                Arc::new(SqlDatabase::open(store, service, participant).await?),
            )
        } else {
            let options = settings.name.iter().fold(
                MySqlOptions::default().lock_timeout(*lock_timeout),
                MySqlOptions::name,
            );
            let options = settings.role.iter().fold(options, MySqlOptions::role);
            let store = options.for_agent(limits).open(&settings.url).await?;
            (
                store.name(),
                Arc::new(SqlDatabase::open(store, service, participant).await?),
            )
        };
        if self.service.databases.contains_key(&name) {
            return Err(format!("two databases have the name `{name}`").into());
        }
        self.relays
            .push(database.relay(settings.consumers.clone()).await?);
        self.service.databases.insert(name, database);
        Ok(())
    }

    /// Keeps a topic's messages for a consumer that may not have started yet.
    ///
    /// # Errors
    /// If the error [is retryable](crate::is_retryable), the server is unavailable. Otherwise a name is invalid.
    pub async fn add_subscription(
        &self,
        database: Option<&str>,
        consumer: &str,
        topic: &str,
    ) -> Result<(), BoxError> {
        let (_, database) = self
            .service
            .database(database)
            .map_err(|failure| failure.message)?;
        Ok(database.subscribe(declared_queue(consumer, topic)?).await?)
    }

    /// Returns the inbox of a topic whose messages come from elsewhere. `open` is called whenever it gets its first worker.
    ///
    /// # Errors
    /// Fails if the database or the topic is invalid.
    pub async fn add_source(
        &mut self,
        database: Option<&str>,
        topic: &str,
        open: OpenSource,
    ) -> Result<Inbox, BoxError> {
        let inbox = self
            .service
            .add_source(database, topic, open)
            .await
            .map_err(|failure| failure.message)?;
        self.inboxes.push(inbox.clone());
        Ok(inbox)
    }

    /// Opens a new connection to each database. Existing connections keep working after their password has expired.
    ///
    /// # Errors
    /// Names a database whose login fails or does not reach a suitable primary.
    pub async fn check_logins(&self) -> Result<(), String> {
        for (name, database) in &self.service.databases {
            let checked = database.scripts().check_login().await;
            checked.map_err(|problem| format!("the database `{name}`: {problem}"))?;
        }
        Ok(())
    }

    /// Returns the metrics of the agent, its participant and its databases.
    #[must_use]
    pub fn metrics(&self) -> Registry {
        let mut registry = Registry::default();
        registry.register(
            "synod_agent_connections",
            "Connections from applications",
            self.client_count.clone(),
        );
        registry.register(
            "synod_agent_scopes",
            "Open transactions and handlers",
            self.service.scope_count.clone(),
        );
        if let Some(participant) = &self.service.participant {
            registry.register_collector(participant.metrics());
        }
        let databases = self.service.databases.values();
        if let Some(messages) = databases.fold(None, |metrics, database| Some(database.add_metrics(metrics)))
        {
            let messages = self
                .inboxes
                .iter()
                .fold(messages, |metrics, inbox| metrics.inbox(inbox));
            registry.register_collector(messages);
        }
        registry
    }

    /// Serves a client until it disconnects, or the agent shuts down.
    pub async fn serve(&self, mut client: Client) {
        let _connected = GaugeGuard::new(&self.client_count);
        let mut worker = None;
        while self.serve_request(&mut client, &mut worker).await.is_ok() {}
    }

    /// Completes a shutdown. `clients` ends when all calls of [`serve`](Self::serve) have returned.
    ///
    /// Open scopes continue until their deadlines, but at most for `limit`. The remaining ones are then aborted.
    pub async fn drain(&self, clients: impl Future, limit: Duration) {
        let mut clients = std::pin::pin!(clients);
        if timeout(limit, &mut clients).await.is_err() {
            let count = self.service.scope_count.get();
            tracing::warn!(
                count,
                "aborting the transactions and handlers that have outlasted `drain_timeout_ms`"
            );
            self.service.drain_ended.cancel();
            _ = timeout(LAST_REPLY_TIMEOUT, clients).await;
        }
        self.service.close_queues().await;
    }

    /// Serves a request outside a scope, and the whole scope if it opens one.
    async fn serve_request(
        &self,
        client: &mut Client,
        worker: &mut Option<Worker>,
    ) -> Result<(), ConnectionClosed> {
        let service = &self.service;
        let request = tokio::select! {
            biased;
            () = service.shutdown.cancelled() => return Err(ConnectionClosed),
            request = client.receive_unless_retired() => request?,
        };
        match (request, &worker) {
            (Request::Begin(begin), _) => Box::pin(transaction::initiate(service, client, begin)).await,
            (
                Request::Join {
                    method,
                    headers,
                    route,
                },
                _,
            ) => Box::pin(transaction::join(service, client, &method, headers, &route)).await,
            (Request::Barrier(request), _) => Box::pin(handler::guard(service, client, request)).await,
            (Request::Next, Some(worker)) => Box::pin(handler::run_job(service, client, worker)).await,
            (Request::Resolve { gtid }, _) => {
                let resolved = client.attend(transaction::resolve(service, &gtid)).await?;
                client.send(resolved).await
            }
            (Request::AwaitCommit { ticket }, _) => {
                let outcome = client.attend(hooks::await_commit(service, &ticket)).await?;
                client.send(outcome).await
            }
            (Request::HookFailed { expired }, _) => client.send(hooks::count_failure(service, expired)).await,
            (Request::Retry(request), _) => client.send(Ok(retry::decide(service, &request))).await,
            (
                Request::Subscribe {
                    database,
                    subject,
                    timeout_ms,
                },
                _,
            ) => {
                let subscribing = handler::subscribe(service, database.as_deref(), subject, timeout_ms);
                let subscribed = client.attend(subscribing).await?.map(|new| *worker = Some(new));
                client.send(subscribed.map(|()| Reply::Empty {})).await
            }
            _ => Err(client
                .reject("this request is not valid outside a scope, or without `subscribe`")
                .await),
        }
    }
}

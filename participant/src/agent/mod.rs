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
//! | `database.rs` | a database, and the vote for a branch that the application has prepared |
//! | `databases.rs` | the list of databases |
//! | `database_task.rs` | the task that opens, checks and removes a database |
//! | `served.rs` | the topics and steps of an open database |
//! | `metrics.rs` | the metrics of the databases |
//! | `queue.rs` | messages, confirms and cancels that wait for a worker |
//! | `workers.rs` | how many workers are connected, idle and busy |
//! | `service.rs` | what all connections share |
//! | `branch.rs` | the branches of one scope |
//! | `transaction.rs` | the scope of an initiator or callee, and `resolve` |
//! | `hooks.rs` | the outcome for which a callee's after-commit hooks wait |
//! | `handler.rs` | the scope of a worker or a barrier |

mod app_error;
mod branch;
mod connection;
mod database;
mod database_task;
mod databases;
mod duplicates;
mod ending;
mod failure;
mod handler;
mod hooks;
mod metrics;
mod protocol;
mod queue;
mod receipt;
mod reply;
mod retry;
#[cfg(test)]
mod schema;
mod served;
mod service;
mod topic;
mod transaction;
mod transactional;
mod workers;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::error::BoxError;
use crate::inbox::Inbox;
use crate::outbox::{Queue, declared_queue};
use crate::session::Participant;
use crate::stores::sql::AgentLimits;
use connection::ConnectionClosed;
use failure::FailureKind;
use metrics::DatabaseMetrics;
use protocol::Request;
use queue::Worker;
use reply::Reply;
use service::{GaugeGuard, Service};

pub use connection::Client;
pub use database::Running;
pub use databases::{ConnectionSettings, DatabaseHealth, DatabaseList, DatabaseSettings};
pub use protocol::VERSION;
pub use served::OpenSource;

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

/// Returns the queue for [`DatabaseSettings::subscriptions`].
///
/// # Errors
/// Says which name is invalid.
pub fn subscription(consumer: &str, topic: &str) -> Result<Queue, String> {
    declared_queue(consumer, topic)
}

/// Serves the applications of one service.
pub struct Agent {
    service: Arc<Service>,
    client_count: Gauge,
}

impl Drop for Agent {
    fn drop(&mut self) {
        self.service.exited.cancel();
    }
}

impl Agent {
    /// Creates an agent without databases. Once `shutdown` is cancelled, each connection is closed when its scope has ended.
    #[must_use]
    pub fn new(service: &str, participant: Option<Participant>, shutdown: CancellationToken) -> Self {
        Self {
            service: Arc::new(Service::new(service, participant, shutdown)),
            client_count: Gauge::default(),
        }
    }

    /// Sets how long the reply to a commit waits until its writes are visible. See
    /// [`TransactionOptions::visibility_timeout`](crate::TransactionOptions::visibility_timeout). Call it first.
    pub fn set_visibility_timeout(&mut self, timeout: Duration) {
        let options = &mut self.unshared_service().transaction_options;
        *options = options.visibility_timeout(timeout);
    }

    /// Sets how long the application waits for a lock or a connection. Call it first.
    pub fn set_lock_timeout(&mut self, timeout: Duration) {
        self.unshared_service().lock_timeout = timeout;
    }

    /// Makes the agent warn about settings such as `fsync = off` instead of rejecting the database. Call it first.
    pub fn allow_data_loss(&mut self) {
        self.unshared_service().allows_data_loss = true;
    }

    fn unshared_service(&mut self) -> &mut Service {
        Arc::get_mut(&mut self.service).expect("the agent has neither databases nor metrics yet")
    }

    /// Replaces the list of databases. In the background, each new one is opened, its branches are recovered, and its outbox
    /// is relayed. One that is already listed with the same [`ConnectionSettings`] only takes the new
    /// [`is_optional`](DatabaseSettings::is_optional), and is opened again if it has become unavailable. Any other gets no new
    /// work, and is closed once its prepared branches are finished.
    pub fn set_databases(&self, databases: Vec<DatabaseSettings>) {
        database_task::replace(&self.service, databases);
    }

    /// Returns the databases and their health, now and after each change.
    #[must_use]
    pub fn databases(&self) -> watch::Receiver<Arc<DatabaseList>> {
        self.service.databases.list.subscribe()
    }

    /// Returns the inbox of a topic whose messages come from elsewhere, once its database is open. `open` is called whenever
    /// it gets its first worker.
    ///
    /// # Errors
    /// Fails if the database or the topic is invalid.
    pub async fn add_source(
        &self,
        database: Option<&str>,
        topic: &str,
        open: OpenSource,
    ) -> Result<Inbox, BoxError> {
        let mut databases = self.databases();
        let served = loop {
            let found = databases.borrow_and_update().find(database);
            match found {
                Err(failure) if failure.error == FailureKind::Retry => databases.changed().await?,
                found => break found.map_err(|failure| failure.message)?,
            }
        };
        Ok(served
            .add_source(topic, open)
            .await
            .map_err(|failure| failure.message)?)
    }

    /// Returns the metrics of the agent, its participant and its databases. Call it before
    /// [`set_databases`](Self::set_databases).
    #[must_use]
    pub fn metrics(&self) -> Registry {
        self.service.has_metrics.store(true, Ordering::Relaxed);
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
        registry.register_collector(Box::new(DatabaseMetrics(self.service.clone())));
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
        let databases = self.service.databases();
        let served = databases.entries().filter_map(|entry| entry.served.as_ref());
        futures::future::join_all(served.map(|served| served.close())).await;
    }

    /// Serves a request outside a scope, and the whole scope if it opens one.
    async fn serve_request(
        &self,
        client: &mut Client,
        worker: &mut Option<Worker>,
    ) -> Result<(), ConnectionClosed> {
        let service = &*self.service;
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
            (Request::Next, Some(worker)) => Box::pin(handler::run_jobs(service, client, worker)).await,
            (Request::Resolve { gtid }, _) => {
                let resolved = client.attend(transaction::resolve(service, &gtid)).await?;
                client.send(resolved).await
            }
            (Request::AwaitCommit { ticket }, _) => {
                let outcome = client.attend(hooks::await_commit(service, &ticket)).await?;
                client.send(outcome).await
            }
            (Request::HookFailed { expired }, _) => client.send(hooks::count_failure(service, expired)).await,
            (Request::Published { database, topics }, _) => {
                let woken = service.on_published(database.as_deref(), &topics);
                client.send(woken.map(|()| Reply::Empty {})).await
            }
            (Request::Retry(request), _) => client.send(Ok(retry::decide(service, &request))).await,
            (Request::Subscribe(request), _) => {
                let subscribing = handler::subscribe(service, request);
                let subscribed = client.attend(subscribing).await?.map(|new| *worker = Some(new));
                client.send(subscribed.map(|()| Reply::Empty {})).await
            }
            _ => Err(client
                .reject("this request is not valid outside a scope, or without `subscribe`")
                .await),
        }
    }
}

//! Monitors the undelivered messages in the outbox of the orders service.

use std::time::{Duration, Instant};

use synod::BoxError;
use synod::outbox::Admin;
use synod_examples::cluster::endpoint;
use synod_proto::v1::ListQueuesRequest;
use synod_proto::v1::message_admin_client::MessageAdminClient;
use tonic::transport::Channel;

use crate::services::Services;

/// Maximum time to wait for an unacknowledged message. There may be none if the last orders were rejected.
const UNACKNOWLEDGED_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum time to wait until the outbox is empty.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);

/// Polling interval. It is short because messages are acknowledged within milliseconds.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Reads the status of the outbox.
pub(crate) enum OutboxMonitor {
    /// Only the service can open its redb file, so it serves an admin API.
    Service(MessageAdminClient<Channel>),
    /// Any process can read the tables of a SQL database.
    Database(Admin),
}

/// The undelivered messages of one consumer.
struct Backlog {
    consumer: String,
    pending_count: u64,
    dead_count: u64,
    /// The relay's error, or else the reason why a message failed. May be empty.
    error: String,
}

impl OutboxMonitor {
    pub(crate) async fn open(services: &Services) -> Result<Self, BoxError> {
        let channel = endpoint(services.orders.address).connect_lazy();
        Ok(match services.databases() {
            Some(databases) => Self::Database(databases.outbox_admin().await?),
            None => Self::Service(MessageAdminClient::new(channel)),
        })
    }

    /// Waits until the outbox holds unacknowledged messages. Returns their number for the slowest consumer, or 0
    /// on timeout.
    pub(crate) async fn await_unacknowledged(&self) -> u64 {
        let found = async {
            loop {
                let backlogs = self.backlogs().await.unwrap_or_default();
                match backlogs.iter().map(|backlog| backlog.pending_count).max() {
                    None | Some(0) => tokio::time::sleep(POLL_INTERVAL).await,
                    Some(count) => return count,
                }
            }
        };
        tokio::time::timeout(UNACKNOWLEDGED_TIMEOUT, found)
            .await
            .unwrap_or(0)
    }

    /// Waits until the consumers have acknowledged every message. Returns a description of the undelivered
    /// messages on timeout, or as soon as there is a dead letter, which would never be delivered.
    pub(crate) async fn await_drained(&self) -> Vec<String> {
        let deadline = Instant::now() + DRAIN_TIMEOUT;
        loop {
            let (problems, has_dead_letter) = match self.backlogs().await {
                Ok(backlogs) => (
                    backlogs.iter().filter_map(Backlog::describe).collect(),
                    backlogs.iter().any(|backlog| backlog.dead_count > 0),
                ),
                Err(error) => (
                    vec![format!("cannot query the outbox of the orders service: {error}")],
                    false,
                ),
            };
            if problems.is_empty() || has_dead_letter || Instant::now() >= deadline {
                return problems;
            }
            tokio::time::sleep(5 * POLL_INTERVAL).await;
        }
    }

    async fn backlogs(&self) -> Result<Vec<Backlog>, BoxError> {
        let error = |relay_error: String, failure: Option<String>| match failure {
            Some(reason) if relay_error.is_empty() => reason,
            _ => relay_error,
        };
        Ok(match self {
            Self::Service(client) => {
                let response = client.clone().list_queues(ListQueuesRequest::default()).await?;
                let backlogs = response.into_inner().queues.into_iter().map(|status| Backlog {
                    consumer: status.consumer,
                    pending_count: status.pending_count,
                    dead_count: status.dead_count,
                    error: error(
                        status.relay_error,
                        status.first_failure.map(|failure| failure.reason),
                    ),
                });
                backlogs.collect()
            }
            Self::Database(admin) => {
                let backlogs = admin.status().await?.into_iter().map(|status| Backlog {
                    consumer: status.queue.consumer,
                    pending_count: status.pending_count,
                    dead_count: status.dead_count,
                    error: error(status.relay_error, status.first_failure.map(|(_, reason)| reason)),
                });
                backlogs.collect()
            }
        })
    }
}

impl Backlog {
    /// Describes the backlog, unless it is empty.
    fn describe(&self) -> Option<String> {
        let Self {
            consumer,
            pending_count,
            dead_count,
            error,
        } = self;
        if *dead_count > 0 {
            return Some(format!("{consumer} has {dead_count} dead letter(s)"));
        }
        let separator = if error.is_empty() { "" } else { ": " };
        (*pending_count > 0)
            .then(|| format!("{consumer} has not acknowledged {pending_count} message(s){separator}{error}"))
    }
}

//! Reads the queues and dead letters of a service's database.

use std::fmt;
use std::time::Duration;

use futures::future::BoxFuture;
use synod_proto::v1;
use synod_proto::v1::message_admin_client::MessageAdminClient;
use synod_proto::v1::message_admin_server::MessageAdmin;
use tonic::transport::Channel;
use tonic::{Request, Status};

use crate::commands::ConnectionFlags;
use crate::poller::response_within;

/// Timeout of a query. Counting a large backlog takes seconds.
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);

/// A database whose outbox and parked messages the console shows.
pub struct OutboxSource {
    pub(crate) name: String,
    pub(crate) flags: ConnectionFlags,
    backend: OutboxBackend,
}

type AdminFuture = BoxFuture<'static, Result<Box<dyn MessageAdmin>, Status>>;

enum OutboxBackend {
    Database(Box<dyn Fn() -> AdminFuture + Send + Sync>),
    Service(Channel),
}

impl OutboxSource {
    /// Reads a database through an admin service in this process. `name` is shown, so it must contain no password.
    ///
    /// `open` is called for each query, and its error is shown on the page. The console therefore also starts during
    /// an outage of the database.
    #[must_use]
    pub fn database<S: MessageAdmin, F: Future<Output = Result<S, String>> + Send + 'static>(
        name: String,
        flags: ConnectionFlags,
        open: impl Fn() -> F + Send + Sync + 'static,
    ) -> Self {
        let backend = OutboxBackend::Database(Box::new(move || {
            let opening = open();
            Box::pin(async { Ok(Box::new(opening.await.map_err(Status::unavailable)?) as _) })
        }));
        Self { name, flags, backend }
    }

    /// Reads a database through the admin service of the process that has it open.
    #[must_use]
    pub fn service(name: String, flags: ConnectionFlags, channel: Channel) -> Self {
        let backend = OutboxBackend::Service(channel);
        Self { name, flags, backend }
    }

    pub(crate) async fn queues(&self, is_inbox: bool) -> Result<Vec<v1::QueueStatus>, String> {
        let request = Request::new(v1::ListQueuesRequest { is_inbox });
        let response = async {
            match &self.backend {
                OutboxBackend::Database(open) => open().await?.list_queues(request).await,
                OutboxBackend::Service(channel) => {
                    MessageAdminClient::new(channel.clone())
                        .list_queues(request)
                        .await
                }
            }
        };
        Ok(response_within(QUERY_TIMEOUT, response).await?.queues)
    }

    /// Returns the oldest dead letters.
    pub(crate) async fn dead_letters(
        &self,
        is_inbox: bool,
        max_count: u32,
    ) -> Result<Vec<v1::StoredMessage>, String> {
        let request = Request::new(v1::ListMessagesRequest {
            selector: Some(v1::MessageSelector {
                is_inbox,
                ..v1::MessageSelector::default()
            }),
            state: Some("dead".to_owned()),
            after: 0,
            max_count,
        });
        let response = async {
            match &self.backend {
                OutboxBackend::Database(open) => open().await?.list_messages(request).await,
                OutboxBackend::Service(channel) => {
                    MessageAdminClient::new(channel.clone())
                        .list_messages(request)
                        .await
                }
            }
        };
        Ok(response_within(QUERY_TIMEOUT, response).await?.messages)
    }
}

impl fmt::Debug for OutboxSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OutboxSource")
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

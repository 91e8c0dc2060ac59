//! Reads the queues and dead letters of a service's database.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use synod_proto::v1;
use synod_proto::v1::message_admin_client::MessageAdminClient;
use synod_proto::v1::message_admin_server::MessageAdmin;
use tonic::Request;
use tonic::transport::Channel;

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

enum OutboxBackend {
    Database(Arc<dyn MessageAdmin>),
    Service(Channel),
}

impl OutboxSource {
    /// Reads a database through an admin service in this process. `name` is shown, so it must contain no password.
    #[must_use]
    pub fn database(name: String, flags: ConnectionFlags, service: impl MessageAdmin) -> Self {
        let backend = OutboxBackend::Database(Arc::new(service));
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
                OutboxBackend::Database(service) => service.list_queues(request).await,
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
                OutboxBackend::Database(service) => service.list_messages(request).await,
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

//! The gRPC service through which an inbox receives messages from an [`InboxSink`](super::InboxSink).

use futures::StreamExt;
use futures::stream::{BoxStream, FuturesUnordered};
use synod_proto::limits::{MAX_DELIVERIES_PER_REQUEST, MAX_MESSAGE_BYTES};
use synod_proto::v1;
use synod_proto::v1::inbox_server::InboxServer;
use synod_proto::wire::{DeliverRequest, DeliverResponse, RunResult};
use tonic::{Request, Response, Status};

use super::InboxAccess;
use crate::inbox::Inbox;
use crate::outbox::Sink;

/// The implementation of the gRPC service `synod.v1.Inbox`. See [`Inbox::server`].
#[derive(Clone, Debug)]
pub struct InboxService {
    inbox: Inbox,
    access: InboxAccess,
}

impl Inbox {
    /// Returns the gRPC service that an [`InboxSink`](super::InboxSink) delivers to. Add it to the consumer's server.
    /// A graceful shutdown of that server waits until the messages that it has received have their results.
    #[must_use]
    pub fn server(&self, access: InboxAccess) -> InboxServer<InboxService> {
        let inbox = self.clone();
        InboxServer::new(InboxService { inbox, access }).max_decoding_message_size(MAX_MESSAGE_BYTES)
    }
}

#[tonic::async_trait]
impl v1::inbox_server::Inbox for InboxService {
    type DeliverStream = BoxStream<'static, Result<v1::DeliverResponse, Status>>;

    async fn deliver(
        &self,
        request: Request<v1::DeliverRequest>,
    ) -> Result<Response<Self::DeliverStream>, Status> {
        self.access.authorize(request.extensions())?;
        let DeliverRequest { inbox, topic, runs } = DeliverRequest::try_from(request.into_inner())
            .map_err(|malformed| Status::invalid_argument(malformed.to_string()))?;
        let name = self.inbox.name();
        if inbox != name {
            return Err(Status::failed_precondition(format!(
                "this is the inbox `{name}`, but the messages are for `{inbox}`; check the consumer's address"
            )));
        }
        if !self.inbox.has_handler(&topic) {
            return Err(Status::failed_precondition(format!(
                "the inbox `{name}` has no handler for the topic `{topic}`; add one"
            )));
        }
        // One poll submits all runs, so that they can share transactions.
        let results = runs.into_iter().enumerate().map(|(index, run)| {
            let inbox = self.inbox.clone();
            async move {
                let result = Sink::send(&inbox, run).await;
                RunResult { index, result }
            }
        });
        let responses = FuturesUnordered::from_iter(results)
            .ready_chunks(MAX_DELIVERIES_PER_REQUEST)
            .map(|results| Ok(DeliverResponse { results }.into()));
        Ok(Response::new(responses.boxed()))
    }
}

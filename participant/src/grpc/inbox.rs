//! The gRPC services of an inbox: one for relays, and one for operators.

use synod_proto::ids::ResourceId;
use synod_proto::limits::MAX_MESSAGE_BYTES;
use synod_proto::v1;
use synod_proto::v1::inbox_admin_server::InboxAdminServer;
use synod_proto::v1::messages_server::MessagesServer;
use tonic::{Request, Response, Status};

use super::admin::{check_name, page_size, records};
use crate::inbox::server::InboxService;
use crate::inbox::{Inbox, SenderStatus};

/// The admin service of one inbox: lists and forgets senders, and lists the audit log. It has no authentication,
/// so expose it only to operators.
#[derive(Clone, Debug)]
pub struct InboxAdmin {
    inbox: Inbox,
}

impl Inbox {
    /// Returns the gRPC service that relays deliver to. Add it to the consumer's server.
    #[must_use]
    pub fn server(&self) -> MessagesServer<InboxService> {
        let shared = self.shared.clone();
        MessagesServer::new(InboxService { shared })
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES)
    }

    /// The operator's service, to be added to the service's server; beside that of the
    /// [outbox](crate::outbox::OutboxHandle::admin_server), if it has one.
    #[must_use]
    pub fn admin_server(&self) -> InboxAdminServer<InboxAdmin> {
        InboxAdminServer::new(InboxAdmin { inbox: self.clone() })
    }
}

fn sender_to_proto(status: SenderStatus) -> v1::InboxSender {
    v1::InboxSender {
        source: status.source.0.to_vec().into(),
        consumer: status.consumer,
        watermark: status.watermark.0,
        row_count: status.row_count,
        highest_applied: status.highest_applied.0,
        is_connected: status.is_connected,
    }
}

#[allow(clippy::result_large_err, reason = "gRPC's own error type")]
fn source(field: &str, bytes: &[u8]) -> Result<ResourceId, Status> {
    let source = bytes.try_into().map(ResourceId);
    source.map_err(|_| Status::invalid_argument(format!("`{field}` is not a resource id of 16 bytes")))
}

#[tonic::async_trait]
impl v1::inbox_admin_server::InboxAdmin for InboxAdmin {
    async fn list_senders(
        &self,
        request: Request<v1::InboxSendersRequest>,
    ) -> Result<Response<v1::InboxSendersResponse>, Status> {
        let request = request.into_inner();
        check_name("consumer", &request.after_consumer)?;
        let after = request
            .after_source
            .map(|after| source("InboxSendersRequest.after_source", &after))
            .transpose()?;
        let after = after.map(|after| (after, request.after_consumer.as_str()));
        let senders = self.inbox.senders(after, page_size(request.max_count)).await?;
        Ok(Response::new(v1::InboxSendersResponse {
            senders: senders.into_iter().map(sender_to_proto).collect(),
        }))
    }

    async fn forget(
        &self,
        request: Request<v1::InboxForgetRequest>,
    ) -> Result<Response<v1::InboxForgetResponse>, Status> {
        let request = request.into_inner();
        check_name("consumer", &request.consumer)?;
        let source = source("InboxForgetRequest.source", &request.source)?;
        let forgotten = self
            .inbox
            .forget(source, &request.consumer, &request.author, &request.reason);
        let count = forgotten.await?;
        Ok(Response::new(v1::InboxForgetResponse { count }))
    }

    async fn list_audit_records(
        &self,
        request: Request<v1::ListAuditRecordsRequest>,
    ) -> Result<Response<v1::ListAuditRecordsResponse>, Status> {
        let request = request.into_inner();
        let max_count = page_size(request.max_count);
        let found = self
            .inbox
            .shared
            .tables
            .audit_log(request.before, max_count)
            .await?;
        Ok(Response::new(records(found, max_count)))
    }
}

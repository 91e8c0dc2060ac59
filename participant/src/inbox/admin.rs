//! The operator's gRPC service of an inbox.

use synod_proto::ids::ResourceId;
use synod_proto::v1;
use synod_proto::v1::inbox_admin_server::InboxAdminServer;
use tonic::{Request, Response, Status};

use super::{Inbox, OriginStatus};
use crate::admin::{check_name, page, records};

/// Answers operators about one inbox: origins, forget, records. Asks for no credentials: serve it where only operators
/// come.
#[derive(Clone, Debug)]
pub struct InboxAdmin {
    inbox: Inbox,
}

impl Inbox {
    /// The operator's service, to be added to the service's server; beside that of the
    /// [outbox](crate::outbox::Queues::admin_server), if it has one.
    #[must_use]
    pub fn admin_server(&self) -> InboxAdminServer<InboxAdmin> {
        InboxAdminServer::new(InboxAdmin { inbox: self.clone() })
    }
}

fn origin(status: OriginStatus) -> v1::InboxOrigin {
    v1::InboxOrigin {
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
    async fn origins(
        &self,
        request: Request<v1::InboxOriginsRequest>,
    ) -> Result<Response<v1::InboxOriginsReply>, Status> {
        let request = request.into_inner();
        check_name("consumer", &request.after_consumer)?;
        let after = request
            .after_source
            .map(|after| source("InboxOriginsRequest.after_source", &after))
            .transpose()?;
        let after = after.map(|after| (after, request.after_consumer.as_str()));
        let origins = self.inbox.origins(after, page(request.count_max)).await?;
        Ok(Response::new(v1::InboxOriginsReply {
            origins: origins.into_iter().map(origin).collect(),
        }))
    }

    async fn forget(
        &self,
        request: Request<v1::InboxForgetRequest>,
    ) -> Result<Response<v1::InboxForgetReply>, Status> {
        let request = request.into_inner();
        check_name("consumer", &request.consumer)?;
        let source = source("InboxForgetRequest.source", &request.source)?;
        let forgotten = self
            .inbox
            .forget(source, &request.consumer, &request.author, &request.reason);
        let count = forgotten.await?;
        Ok(Response::new(v1::InboxForgetReply { count }))
    }

    async fn records(
        &self,
        request: Request<v1::RecordsRequest>,
    ) -> Result<Response<v1::RecordsReply>, Status> {
        let request = request.into_inner();
        let count_max = page(request.count_max);
        let found = self
            .inbox
            .shared
            .tables
            .records(request.before, count_max)
            .await?;
        Ok(Response::new(records(found, count_max)))
    }
}

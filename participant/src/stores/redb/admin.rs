//! The admin service. No other process can open the file while the service runs.

use synod_proto::limits::MAX_MESSAGE_BYTES;
use synod_proto::v1::message_admin_server::MessageAdminServer;

use super::RedbResource;
use crate::grpc::AdminService;

impl RedbResource {
    /// Returns the gRPC service that `synod outbox` and `synod inbox` call with `--service` (feature `grpc`). It has no
    /// authentication, so expose it only to operators.
    #[must_use]
    pub fn admin_server(&self) -> MessageAdminServer<AdminService> {
        MessageAdminServer::new(AdminService::new(self)).max_decoding_message_size(MAX_MESSAGE_BYTES)
    }
}

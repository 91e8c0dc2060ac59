//! The admin service. No other process can open the file while the service runs.

use synod_proto::limits::MAX_MESSAGE_BYTES;
use synod_proto::v1::message_admin_server::MessageAdminServer;

use super::RedbDatabase;
use crate::grpc::{AdminAccess, AdminService};

impl RedbDatabase {
    /// Returns the gRPC service that `synod outbox` and `synod inbox` call with `--service` (feature `grpc`).
    #[must_use]
    pub fn admin_server(&self, access: AdminAccess) -> MessageAdminServer<AdminService> {
        MessageAdminServer::new(AdminService::new(self, access)).max_decoding_message_size(MAX_MESSAGE_BYTES)
    }
}

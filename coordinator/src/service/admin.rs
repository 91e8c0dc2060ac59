//! The `Admin` gRPC service: listings and audited actions for operators.

use super::backup::BackupChunkStream;
use super::unary::{REQUEST, truncate_to_limit};
use super::{CoordinatorService, RpcResult};
use crate::sessions::SessionEvent;
use synod_coordinator_core::authorization::Action;
use synod_proto::history::HistoryQuery;
use synod_proto::session::{SessionRequest, SessionResponse};
use synod_proto::v1::admin_server::Admin;
use synod_proto::{v1, wire};
use tonic::{Request, Response, Status};

#[tonic::async_trait]
impl Admin for CoordinatorService {
    type BackupStream = BackupChunkStream;

    async fn list(&self, request: Request<v1::ListRequest>) -> RpcResult<v1::ListResponse> {
        let (client, request) = self.authorize(request, Action::ListTransactions)?;
        self.call(
            &client,
            wire::list(&request, REQUEST),
            |response| match response {
                SessionResponse::Listed { transactions, .. } => Ok(truncate_to_limit(transactions).into()),
                other => Err(other),
            },
        )
        .await
    }

    async fn list_in_doubt(
        &self,
        request: Request<v1::ListInDoubtRequest>,
    ) -> RpcResult<v1::ListInDoubtResponse> {
        let (client, request) = self.authorize(request, Action::ListTransactions)?;
        let request = wire::list_in_doubt(&request, REQUEST);
        self.call(&client, request, |response| match response {
            SessionResponse::ListedInDoubt { page, .. } => Ok(page.into()),
            other => Err(other),
        })
        .await
    }

    async fn list_history(
        &self,
        request: Request<v1::ListHistoryRequest>,
    ) -> RpcResult<v1::ListHistoryResponse> {
        let (client, request) = self.authorize(request, Action::ListTransactions)?;
        let query = request.try_into();
        // This query needs neither a session nor a quorum, so it is answered even during a shutdown.
        if let Ok(HistoryQuery::Follow { since, after }) = query {
            let follow = |responder| SessionEvent::FollowHistory(since, after, responder);
            return Ok(Response::new(self.query_leader(follow).await?.into()));
        }
        let request = query.map(|query| SessionRequest::ListHistory {
            request: REQUEST,
            query,
        });
        self.call(&client, request, |response| match response {
            SessionResponse::ListedHistory { page, .. } => Ok(page.into()),
            other => Err(other),
        })
        .await
    }

    async fn list_locks(&self, request: Request<v1::ListLocksRequest>) -> RpcResult<v1::ListLocksResponse> {
        let (client, request) = self.authorize(request, Action::ListLocks)?;
        self.call_locks(&client, Ok(request.into())).await
    }

    async fn list_leases(
        &self,
        request: Request<v1::ListLeasesRequest>,
    ) -> RpcResult<v1::ListLeasesResponse> {
        let (client, request) = self.authorize(request, Action::ListLocks)?;
        self.call_locks(&client, request.try_into()).await
    }

    async fn list_audit_records(
        &self,
        request: Request<v1::ListAuditRecordsRequest>,
    ) -> RpcResult<v1::ListAuditRecordsResponse> {
        let (_, request) = self.authorize(request, Action::ListAuditRecords)?;
        self.audit_page(&request).await
    }

    async fn resolve(&self, request: Request<v1::ResolveRequest>) -> RpcResult<v1::Decision> {
        let (client, request) = self.authorize(request, Action::Resolve)?;
        // Operators need not supply the cluster id: a request to this replica is meant for this cluster.
        let cluster_id = self.replica_status().await?.cluster_id();
        let cluster_id = cluster_id.ok_or_else(|| {
            Status::unavailable("this cluster has not elected a leader yet; start a majority of its replicas")
        })?;
        self.decide(&client, wire::resolve(request, REQUEST, cluster_id))
            .await
    }

    async fn force_release(
        &self,
        request: Request<v1::ForceReleaseRequest>,
    ) -> RpcResult<v1::ForceReleaseResponse> {
        let (client, request) = self.authorize(request, Action::ForceRelease)?;
        self.call_locks(&client, request.try_into()).await
    }

    async fn set_owner(&self, request: Request<v1::SetOwnerRequest>) -> RpcResult<v1::Decision> {
        let (client, request) = self.authorize(request, Action::SetOwner)?;
        self.decide(&client, wire::set_owner(request, REQUEST)).await
    }

    async fn confirm_clocks(&self, request: Request<v1::ConfirmClocksRequest>) -> RpcResult<v1::Decision> {
        let (client, request) = self.authorize(request, Action::ConfirmClocks)?;
        self.decide(&client, wire::confirm_clocks(request, REQUEST)).await
    }

    async fn change_members(
        &self,
        request: Request<v1::ChangeMembersRequest>,
    ) -> RpcResult<v1::ChangeMembersResponse> {
        let (client, request) = self.authorize(request, Action::ChangeMembers)?;
        let request = wire::change_members(request, REQUEST);
        self.call(&client, request, |response| match response {
            SessionResponse::MembersChanged { slot, .. } => Ok(v1::ChangeMembersResponse { slot }),
            other => Err(other),
        })
        .await
    }

    async fn backup(&self, request: Request<v1::BackupRequest>) -> RpcResult<Self::BackupStream> {
        self.authorize(request, Action::Backup)?;
        self.stream_backup().await
    }

    async fn end_restore(&self, request: Request<v1::EndRestoreRequest>) -> RpcResult<v1::Decision> {
        let (client, request) = self.authorize(request, Action::EndRestore)?;
        self.decide(&client, wire::end_restore(request, REQUEST)).await
    }
}

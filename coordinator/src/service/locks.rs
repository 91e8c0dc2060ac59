//! The `Locks` gRPC service: leases, locks and values for scripts, other languages and the CLI.

use super::unary::REQUEST;
use super::{CoordinatorService, MAX_WAITS, RpcResult};
use crate::security::Client;
use futures::stream;
use std::pin::Pin;
use synod_coordinator_core::authorization::Action;
use synod_proto::locks::{LockServiceRequest, LockServiceResponse};
use synod_proto::session::{SessionRequest, SessionResponse};
use synod_proto::v1;
use synod_proto::v1::locks_server::Locks;
use synod_proto::wire::MalformedMessage;
use tokio::sync::OwnedSemaphorePermit;
use tokio_stream::Stream;
use tonic::{Request, Response, Status};

impl CoordinatorService {
    fn acquire_wait_permit(&self) -> Result<OwnedSemaphorePermit, Status> {
        self.acquire_permit(&self.shared.waits, "blocking calls", MAX_WAITS)
    }

    pub(super) async fn call_locks<R>(
        &self,
        client: &Client,
        body: Result<LockServiceRequest, MalformedMessage>,
    ) -> RpcResult<R>
    where
        R: TryFrom<LockServiceResponse, Error = LockServiceResponse>,
    {
        let request = body.map(|body| SessionRequest::Locks {
            request: REQUEST,
            body,
        });
        let body = self.call(client, request, |response| match response {
            SessionResponse::Locks { body, .. } => Ok(body),
            other => Err(other),
        });
        let body = body.await?.into_inner();
        body.try_into().map(Response::new).map_err(|body| status(&body))
    }
}

/// Converts a response other than the expected one to a gRPC status.
fn status(response: &LockServiceResponse) -> Status {
    match response {
        LockServiceResponse::LeaseEnded => Status::not_found(
            "the lease has ended and its locks are lost; stop the work and acquire a new lease",
        ),
        LockServiceResponse::Compacted { up_to } => Status::out_of_range(format!(
            "changes up to version {up_to} are compacted; list the values, and watch from the version \
             returned with them"
        )),
        _ => Status::internal("the response does not match the request; this is a bug in the coordinator"),
    }
}

#[tonic::async_trait]
impl Locks for CoordinatorService {
    type WatchValuesStream = Pin<Box<dyn Stream<Item = Result<v1::WatchValuesResponse, Status>> + Send>>;

    async fn grant(&self, request: Request<v1::GrantRequest>) -> RpcResult<v1::GrantResponse> {
        let (client, request) = self.authorize(request, Action::UseLease)?;
        self.call_locks(&client, request.try_into()).await
    }

    async fn keep_alive(&self, request: Request<v1::KeepAliveRequest>) -> RpcResult<v1::KeepAliveResponse> {
        let (client, request) = self.authorize(request, Action::UseLease)?;
        self.call_locks(&client, request.try_into()).await
    }

    async fn revoke(&self, request: Request<v1::RevokeRequest>) -> RpcResult<v1::RevokeResponse> {
        let (client, request) = self.authorize(request, Action::UseLease)?;
        self.call_locks(&client, request.try_into()).await
    }

    async fn lock(&self, request: Request<v1::LockRequest>) -> RpcResult<v1::LockResponse> {
        let (client, request) = self.authorize(request, Action::UseLease)?;
        let _permit = self.acquire_wait_permit()?;
        self.call_locks(&client, request.try_into()).await
    }

    async fn unlock(&self, request: Request<v1::UnlockRequest>) -> RpcResult<v1::UnlockResponse> {
        let (client, request) = self.authorize(request, Action::UseLease)?;
        self.call_locks(&client, request.try_into()).await
    }

    async fn get_value(&self, request: Request<v1::GetValueRequest>) -> RpcResult<v1::GetValueResponse> {
        let (client, request) = self.authorize(request, Action::ReadValues)?;
        self.call_locks(&client, request.try_into()).await
    }

    async fn put_value(&self, request: Request<v1::PutValueRequest>) -> RpcResult<v1::PutValueResponse> {
        let (client, request) = self.authorize(request, Action::WriteValues)?;
        self.call_locks(&client, request.try_into()).await
    }

    /// Long-polls the leader, each time for the changes after the previous response.
    async fn watch_values(
        &self,
        request: Request<v1::WatchValuesRequest>,
    ) -> RpcResult<Self::WatchValuesStream> {
        let (client, request) = self.authorize(request, Action::ReadValues)?;
        let service = self.clone();
        let changes = stream::try_unfold(request, move |mut watch| {
            let (service, client) = (service.clone(), client.clone());
            async move {
                let _permit = service.acquire_wait_permit()?;
                let reply: v1::WatchValuesResponse = service
                    .call_locks(&client, Ok(watch.clone().into()))
                    .await?
                    .into_inner();
                watch.after = reply.up_to;
                Ok(Some((reply, watch)))
            }
        });
        Ok(Response::new(Box::pin(changes)))
    }

    async fn list_values(
        &self,
        request: Request<v1::ListValuesRequest>,
    ) -> RpcResult<v1::ListValuesResponse> {
        let (client, request) = self.authorize(request, Action::ReadValues)?;
        self.call_locks(&client, Ok(request.into())).await
    }
}

//! Unary RPCs. Each runs as a session with a single request, which closes with its response.

use super::{CoordinatorService, MAX_CALLS, RpcResult, rejection};
use crate::security::Client;
use crate::sessions::{SessionEvent, response_queue};
use prost::Message as _;
use std::time::Duration;
use synod_proto::command::Decide;
use synod_proto::history::EncodedReport;
use synod_proto::ids::{RequestId, SessionId};
use synod_proto::routing::RoutingHints;
use synod_proto::session::{SessionRequest, SessionResponse, TransactionSummary};
use synod_proto::v1;
use synod_proto::wire::MalformedMessage;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::StreamExt as _;
use tonic::Status;

/// Timeout of a unary RPC, unless the client's deadline (`grpc-timeout`) is earlier. It allows for several
/// elections.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum size of one page of a list. A gRPC client accepts 4 MiB by default.
const MAX_PAGE_BYTES: usize = 2 << 20;

/// Id of a unary session's only request.
pub(super) const REQUEST: RequestId = RequestId(1);

/// Notifies the driver on drop that the call's session has closed, even if the client cancelled the call.
struct UnaryCallGuard {
    session: SessionId,
    events: mpsc::Sender<SessionEvent>,
}

impl Drop for UnaryCallGuard {
    fn drop(&mut self) {
        let closed = SessionEvent::Closed(self.session);
        if let Err(mpsc::error::TrySendError::Full(closed)) = self.events.try_send(closed) {
            let events = self.events.clone();
            tokio::spawn(async move { events.send(closed).await });
        }
    }
}

impl CoordinatorService {
    pub(super) async fn propose(
        &self,
        client: &Client,
        decide: Result<Decide, MalformedMessage>,
        hints: RoutingHints,
    ) -> RpcResult<v1::Decision> {
        let request = decide.map(|decide| SessionRequest::Decide {
            request: REQUEST,
            command: decide.encode(),
            hints,
            report: EncodedReport::NONE,
        });
        self.decide(client, request).await
    }

    pub(super) async fn decide(
        &self,
        client: &Client,
        request: Result<SessionRequest, MalformedMessage>,
    ) -> RpcResult<v1::Decision> {
        self.call(client, request, |response| match response {
            SessionResponse::Recorded { decision, .. } => Ok(decision.into()),
            other => Err(other),
        })
        .await
    }

    /// Sends a request to the driver and awaits the response. `read` returns a response of an unexpected kind
    /// as its error.
    pub(super) async fn call<T>(
        &self,
        client: &Client,
        request: Result<SessionRequest, MalformedMessage>,
        read: impl FnOnce(SessionResponse) -> Result<T, SessionResponse>,
    ) -> RpcResult<T> {
        let request = request.map_err(|malformed| Status::invalid_argument(malformed.to_string()))?;
        let _permit = self.acquire_permit(&self.shared.calls, "calls", MAX_CALLS)?;
        let session = self.next_session();
        let (sender, mut responses) = response_queue();
        self.send_event(SessionEvent::Opened(session, sender, client.address))
            .await?;
        let _call = UnaryCallGuard {
            session,
            events: self.shared.events.clone(),
        };
        self.send_event(SessionEvent::Requests(
            session,
            client.principal.clone(),
            vec![request],
        ))
        .await?;
        let received = timeout(CALL_TIMEOUT, responses.next()).await.map_err(|_| {
            // Without a response, the outcome is unknown.
            Status::deadline_exceeded(
                "timed out waiting for the replicated log, and the request's result is unknown; retry \
                 the same request",
            )
        })?;
        match received {
            Some(SessionResponse::Rejected { rejection, .. }) => {
                Err(rejection::status(&rejection, &self.shared.addresses))
            }
            Some(response) => read(response).map(tonic::Response::new).map_err(|response| {
                tracing::error!(?response, "bug: the response does not match the request");
                Status::internal("the response does not match the request; this is a bug in the coordinator")
            }),
            // The driver closed the session before responding: the leader stepped down, or the process is
            // exiting.
            None => Err(responses.close_reason().unwrap_or_else(|| {
                Status::unavailable(
                    "this replica is no longer the leader and the request's result is unknown; retry \
                     the same request at the leader",
                )
            })),
        }
    }
}

/// Truncates a page to the default client message size. A page may be shorter than requested; the next one
/// starts after its last gtid, and an empty page ends the list.
pub(super) fn truncate_to_limit(mut transactions: Vec<TransactionSummary>) -> Vec<TransactionSummary> {
    let mut bytes = 0;
    let page_length = transactions
        .iter()
        .take_while(|summary| {
            bytes += v1::TransactionSummary::from((*summary).clone()).encoded_len();
            bytes <= MAX_PAGE_BYTES
        })
        .count();
    // One transaction always fits, since its branches and messages are bounded.
    transactions.truncate(page_length.max(1));
    transactions
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_proto::ids::{Gtid, UnixMillis};
    use synod_proto::session::{AbortCause, AbortKind, TransactionStatus};

    #[test]
    fn page_is_truncated_to_the_client_message_limit() {
        let cause = AbortCause::new(AbortKind::Operator, "x".repeat(512));
        let summary = |n: u16| {
            let mut random = [0; 10];
            random[8..].copy_from_slice(&n.to_be_bytes());
            TransactionSummary {
                gtid: Gtid::new(UnixMillis(1), random),
                status: TransactionStatus::Aborted(cause.clone()),
                recorded_at: UnixMillis(2),
            }
        };
        let all: Vec<_> = (0..5_000).map(summary).collect();
        let page = truncate_to_limit(all.clone());
        assert!(page.len() < all.len() && page[..] == all[..page.len()]);
        let bytes = v1::ListResponse::from(page).encoded_len();
        assert!(bytes <= MAX_PAGE_BYTES + 20_000 && bytes > MAX_PAGE_BYTES - 1_024);
    }
}

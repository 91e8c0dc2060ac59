//! The single calls. Each is a session of one request, which ends with its answer.

use super::{CALL_COUNT_MAX, Reply, Service, refusal};
use crate::sessions::{SessionEvent, response_queue};
use prost::Message as _;
use std::time::Duration;
use synod_proto::command::Decide;
use synod_proto::ids::{RequestId, SessionId};
use synod_proto::session::{Request, Response, TransactionSummary};
use synod_proto::v1;
use synod_proto::wire::Malformed;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::StreamExt as _;
use tonic::Status;

/// How long a single call waits for the log, unless its client's own deadline (`grpc-timeout`) ends sooner. Several
/// elections fit.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// The most bytes of one page of a list. A gRPC client takes 4 MiB by default.
const PAGE_BYTES_MAX: usize = 2 << 20;

/// The only request of its session.
pub(super) const REQUEST: RequestId = RequestId(1);

/// Tells the driver that the call is over, also when its client went away in the middle.
struct Call {
    session: SessionId,
    events: mpsc::Sender<SessionEvent>,
}

impl Drop for Call {
    fn drop(&mut self) {
        let closed = SessionEvent::Closed(self.session);
        if let Err(mpsc::error::TrySendError::Full(closed)) = self.events.try_send(closed) {
            let events = self.events.clone();
            tokio::spawn(async move { events.send(closed).await });
        }
    }
}

impl Service {
    pub(super) async fn propose(&self, decide: Result<Decide, Malformed>) -> Reply<v1::Decision> {
        let request = decide.map(|decide| Request::Decide {
            request: REQUEST,
            command: decide.encode(),
        });
        self.decide(request).await
    }

    pub(super) async fn decide(&self, request: Result<Request, Malformed>) -> Reply<v1::Decision> {
        self.call(request, |answer| match answer {
            Response::Recorded { decision, .. } => Ok(decision.into()),
            other => Err(other),
        })
        .await
    }

    /// Asks the driver. `read` returns an answer of another kind as an error.
    pub(super) async fn call<T>(
        &self,
        request: Result<Request, Malformed>,
        read: impl FnOnce(Response) -> Result<T, Response>,
    ) -> Reply<T> {
        let request = request.map_err(|malformed| Status::invalid_argument(malformed.to_string()))?;
        let _place = self.enter(&self.shared.calls, "calls", CALL_COUNT_MAX)?;
        let session = self.next_session();
        let (sender, mut responses) = response_queue();
        self.tell(SessionEvent::Opened(session, sender)).await?;
        let _call = Call {
            session,
            events: self.shared.events.clone(),
        };
        self.tell(SessionEvent::Requests(session, vec![request])).await?;
        let answer = timeout(CALL_TIMEOUT, responses.next()).await.map_err(|_| {
            // Without an answer, the outcome is unknown.
            Status::deadline_exceeded(
                "no answer from the log in time; the request may have taken effect or not: ask the same again",
            )
        })?;
        match answer {
            Some(Response::Refused { refusal, .. }) => Err(refusal::status(&refusal, &self.shared.addresses)),
            Some(response) => read(response).map(tonic::Response::new).map_err(|response| {
                tracing::error!(?response, "a bug: the answer does not fit the question");
                Status::internal("the answer does not fit the question: a bug in the coordinator")
            }),
            // The driver has ended the session before it answered: the leader resigned, or the process ends.
            None => Err(responses.closing().unwrap_or_else(|| {
                Status::unavailable(
                    "this replica no longer leads; the request may have taken effect or not: ask the leader the same again",
                )
            })),
        }
    }
}

/// Cuts a page to what a client takes by default. A page may be shorter than was asked for; the next one begins after
/// its last gtid, and an empty page is the end.
pub(super) fn fitting(mut transactions: Vec<TransactionSummary>) -> Vec<TransactionSummary> {
    let mut bytes = 0;
    let fitting = transactions
        .iter()
        .take_while(|summary| {
            bytes += v1::TransactionSummary::from((*summary).clone()).encoded_len();
            bytes <= PAGE_BYTES_MAX
        })
        .count();
    // One transaction always fits: its branches and texts are limited.
    transactions.truncate(fitting.max(1));
    transactions
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_proto::ids::{Gtid, UnixMillis};
    use synod_proto::session::{AbortCause, AbortKind, TransactionStatus};

    #[test]
    fn a_page_is_cut_to_what_a_client_takes() {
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
        let page = fitting(all.clone());
        assert!(page.len() < all.len() && page[..] == all[..page.len()]);
        let bytes = v1::ListReply::from(page).encoded_len();
        assert!(bytes <= PAGE_BYTES_MAX + 20_000 && bytes > PAGE_BYTES_MAX - 1_024);
    }
}

//! A session that sends the coordinator's messages without the library, and builders of these messages.

use synod_proto::command::{BranchRef, Decide, Proposal};
use synod_proto::environment::WallClock;
use synod_proto::history::EncodedReport;
use synod_proto::ids::{CallId, ClusterId, ExecutionId, Gtid, RequestId, ResourceId, UnixMillis};
use synod_proto::routing::RoutingHints;
use synod_proto::session::{Decision, Outcome, SessionRequest, SessionResponse};
use synod_proto::v1::coordinator_client::CoordinatorClient;
use synod_proto::{v1, wire};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

use crate::STEP_TIMEOUT;

pub struct RawSession {
    requests: mpsc::Sender<v1::SessionRequests>,
    responses: Streaming<v1::SessionResponses>,
    buffer: std::collections::VecDeque<v1::SessionResponse>,
}

impl RawSession {
    pub async fn open(client: &mut CoordinatorClient<Channel>) -> Self {
        let (requests, stream) = mpsc::channel(16);
        let responses = client
            .session(ReceiverStream::new(stream))
            .await
            .expect("a session")
            .into_inner();
        Self {
            requests,
            responses,
            buffer: std::collections::VecDeque::new(),
        }
    }

    /// Opens a session and attaches a database.
    pub async fn attached(
        client: &mut CoordinatorClient<Channel>,
        resource: ResourceId,
    ) -> (Self, ClusterId) {
        let mut session = Self::open(client).await;
        let attach = SessionRequest::Attach {
            request: RequestId(1),
            cluster_id: None,
            instance: None,
            resources: vec![resource.into()],
            for_recovery: false,
        };
        session.send([attach]).await;
        // Deliveries may arrive before or after the attach response.
        let mut before = Vec::new();
        loop {
            let response = session
                .next_wire()
                .await
                .expect("no error status")
                .expect("a response");
            match SessionResponse::try_from(response.clone()).expect("well formed") {
                SessionResponse::Attached {
                    request: RequestId(1),
                    cluster_id,
                    ..
                } => {
                    session.buffer.extend(before);
                    return (session, cluster_id);
                }
                SessionResponse::Deliver { .. } => before.push(response),
                other => panic!("not attached: {other:?}"),
            }
        }
    }

    pub async fn send(&self, requests: impl IntoIterator<Item = SessionRequest>) {
        self.send_wire(requests.into_iter().map(Into::into).collect())
            .await;
    }

    /// Requests a commit and waits for the decision.
    pub async fn commit(&mut self, number: u64, gtid: Gtid, cluster_id: ClusterId, branches: &[BranchRef]) {
        let request = RequestId(number);
        let command = commit(gtid, cluster_id, branches).encode();
        self.send([SessionRequest::Decide {
            request,
            command,
            hints: RoutingHints::NONE,
            report: EncodedReport::NONE,
        }])
        .await;
        let committed = SessionResponse::Recorded {
            request,
            decision: Decision::Committed,
        };
        while self.next().await != committed {}
    }

    pub async fn send_wire(&self, requests: Vec<v1::SessionRequest>) {
        self.requests
            .send(v1::SessionRequests {
                requests,
                acknowledged: Vec::new(),
            })
            .await
            .expect("the session is open");
    }

    pub async fn next(&mut self) -> SessionResponse {
        self.next_wire()
            .await
            .expect("no error status")
            .expect("a response")
            .try_into()
            .expect("well formed")
    }

    /// Returns the next response in its wire form, or `None` when the stream ends normally.
    pub async fn next_wire(&mut self) -> Result<Option<v1::SessionResponse>, Status> {
        loop {
            if let Some(response) = self.buffer.pop_front() {
                return Ok(Some(response));
            }
            let message = timeout(STEP_TIMEOUT, self.responses.message())
                .await
                .expect("a response within the step timeout");
            match message? {
                Some(message) => self.buffer.extend(unpack_responses(message)),
                None => return Ok(None),
            }
        }
    }

    /// Returns the status with which the session closes, skipping any responses before it.
    pub async fn end(&mut self) -> Status {
        loop {
            match self.next_wire().await {
                Ok(Some(_)) => {}
                Ok(None) => panic!("the session ended without a status"),
                Err(status) => return status,
            }
        }
    }
}

/// Unpacks a message into individual responses.
fn unpack_responses(message: v1::SessionResponses) -> Vec<v1::SessionResponse> {
    let mut all = message.responses;
    all.extend(message.committed.into_iter().map(|request| {
        v1::SessionResponse::from(SessionResponse::Recorded {
            request: RequestId(request),
            decision: Decision::Committed,
        })
    }));
    for packed in &message.delivered {
        let (resource, branches) = wire::unpack_branches(packed).expect("well formed");
        all.extend(branches.into_iter().map(|branch| {
            v1::SessionResponse::from(SessionResponse::Deliver {
                branch,
                resource,
                outcome: Outcome::Committed,
            })
        }));
    }
    all
}

pub fn now() -> UnixMillis {
    WallClock::system().now()
}

pub fn gtid() -> Gtid {
    gtid_at(now())
}

pub fn gtid_at(time: UnixMillis) -> Gtid {
    let mut random = [0; 10];
    getrandom::fill(&mut random).expect("random numbers");
    Gtid::new(time, random)
}

pub fn resource(n: u8) -> ResourceId {
    ResourceId([n; 16])
}

pub fn named(n: u64, resource: ResourceId) -> BranchRef {
    BranchRef {
        call: CallId(n),
        execution: ExecutionId(n + 1_000),
        resource,
    }
}

/// Returns the delivery of a commit to one branch's database.
pub fn deliver(gtid: Gtid, named: &BranchRef) -> SessionResponse {
    SessionResponse::Deliver {
        branch: named.id(gtid),
        resource: named.resource,
        outcome: Outcome::Committed,
    }
}

pub fn commit(gtid: Gtid, cluster_id: ClusterId, branches: &[BranchRef]) -> Decide {
    Decide {
        cluster_id,
        gtid,
        deadline: gtid.began_at().plus(30_000),
        proposal: Proposal::Commit {
            branches: branches.to_vec(),
            read_only_count: 0,
        },
        required_locks: Vec::new(),
    }
}

/// Returns the unary RPC request for the same commit.
pub fn commit_call(gtid: Gtid, cluster_id: ClusterId, branches: &[BranchRef]) -> v1::CommitRequest {
    v1::CommitRequest {
        gtid: gtid.to_bytes().to_vec().into(),
        cluster_id: cluster_id.0.to_vec().into(),
        deadline_unix_ms: gtid.began_at().plus(30_000).0,
        branches: branches.iter().cloned().map(Into::into).collect(),
        read_only_count: 0,
        locks: vec![],
    }
}

/// Returns the unary RPC request for an abort.
pub fn abort_call(gtid: Gtid, cluster_id: ClusterId, reason: &str) -> v1::AbortRequest {
    v1::AbortRequest {
        gtid: gtid.to_bytes().to_vec().into(),
        cluster_id: cluster_id.0.to_vec().into(),
        deadline_unix_ms: gtid.began_at().plus(30_000).0,
        reason: reason.to_owned(),
        branches: Vec::new(),
    }
}

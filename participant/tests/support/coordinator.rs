//! An in-memory, unreplicated coordinator for session tests. It records the first outcome proposed for each
//! gtid and delivers it (T5, T6, B7).

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::future::{Ready, ready};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll};

use futures::StreamExt as _;
use futures::future::BoxFuture;
use synod::{ClusterId, Gtid};
use synod_proto::command::{BranchRef, Decide, Proposal};
use synod_proto::ids::{BranchId, RequestId, ResourceId, UnixMillis};
use synod_proto::session::{
    AbortCause, AbortKind, BranchStatus, CompletionStatus, Decision, InquiryResult, Outcome, SessionRequest,
    SessionResponse, TransactionStatus,
};
use synod_proto::{v1, wire};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_stream::wrappers::{TcpListenerStream, UnboundedReceiverStream};
use tonic::body::Body;
use tonic::server::{Grpc, NamedService, StreamingService};
use tonic::{Status, Streaming};
use tonic_prost::ProstCodec;

type TestResponseSender = mpsc::UnboundedSender<Result<v1::SessionResponses, Status>>;

#[derive(Clone)]
pub struct TestCoordinator {
    address: String,
    state: Arc<Mutex<TestCoordinatorState>>,
}

struct TestCoordinatorState {
    cluster_id: ClusterId,
    records: BTreeMap<Gtid, TestOutcomeRecord>,
    sessions: Vec<TestCoordinatorSession>,
    waiters: Vec<(Gtid, RequestId, TestResponseSender)>,
    proposals: Vec<Decide>,
    /// If set, outcomes are recorded but no response is sent.
    is_silent: bool,
}

struct TestCoordinatorSession {
    sender: TestResponseSender,
    resources: BTreeSet<ResourceId>,
}

enum TestOutcomeRecord {
    Committed {
        branches: Vec<BranchRef>,
        read_only_count: u32,
        acknowledged: BTreeSet<BranchId>,
    },
    Aborted(AbortCause),
}

impl TestCoordinator {
    pub async fn start() -> Self {
        Self::start_as(ClusterId([1; 16])).await
    }

    pub async fn start_as(cluster_id: ClusterId) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = format!("http://{}", listener.local_addr().unwrap());
        let state = TestCoordinatorState {
            cluster_id,
            records: BTreeMap::new(),
            sessions: Vec::new(),
            waiters: Vec::new(),
            proposals: Vec::new(),
            is_silent: false,
        };
        let this = Self {
            address,
            state: Arc::new(Mutex::new(state)),
        };
        let server = tonic::transport::Server::builder()
            .add_service(this.clone())
            .serve_with_incoming(TcpListenerStream::new(listener));
        tokio::spawn(server);
        this
    }

    pub fn address(&self) -> String {
        self.address.clone()
    }

    fn state(&self) -> MutexGuard<'_, TestCoordinatorState> {
        self.state.lock().unwrap()
    }

    pub fn proposals_for(&self, gtid: Gtid) -> Vec<Proposal> {
        let state = self.state();
        let of_gtid = state.proposals.iter().filter(|decide| decide.gtid == gtid);
        of_gtid.map(|decide| decide.proposal.clone()).collect()
    }

    pub fn abort_causes(&self, gtid: Gtid) -> Vec<AbortCause> {
        let cause = |proposal| match proposal {
            Proposal::Abort { cause, .. } => Some(cause),
            Proposal::Commit { .. } => None,
        };
        self.proposals_for(gtid).into_iter().filter_map(cause).collect()
    }

    /// Records an abort, as if another party had proposed it first.
    pub fn abort_first(&self, gtid: Gtid, kind: AbortKind) {
        self.state()
            .records
            .insert(gtid, TestOutcomeRecord::Aborted(AbortCause::new(kind, "first")));
    }

    /// Records a commit of one branch, as if another party had proposed it first.
    pub fn commit_first(&self, branch: BranchId, resource: ResourceId) {
        let named = BranchRef {
            call: branch.call,
            execution: branch.execution,
            resource,
        };
        let committed = TestOutcomeRecord::Committed {
            branches: vec![named],
            read_only_count: 0,
            acknowledged: BTreeSet::new(),
        };
        self.state().records.insert(branch.gtid, committed);
    }

    pub fn set_silent(&self, is_silent: bool) {
        self.state().is_silent = is_silent;
    }
}

impl TestCoordinatorState {
    fn on_request(&mut self, session: usize, request: SessionRequest) {
        let sender = self.sessions[session].sender.clone();
        match request {
            SessionRequest::Attach {
                request, resources, ..
            } => {
                let resources = resources.into_iter().map(|database| database.id);
                self.sessions[session].resources.extend(resources);
                let attached = SessionResponse::Attached {
                    request,
                    cluster_id: self.cluster_id,
                    restore_count: 0,
                    lost_up_to: None,
                    witnesses: Vec::new(),
                };
                send_response(&sender, attached);
                let gtids: Vec<Gtid> = self.records.keys().copied().collect();
                gtids.into_iter().for_each(|gtid| self.deliver(gtid));
            }
            SessionRequest::Decide { request, command, .. } => {
                let decide = Decide::decode(&command).unwrap();
                let decision = self.decide(&decide);
                if !self.is_silent {
                    send_response(&sender, SessionResponse::Recorded { request, decision });
                }
                self.deliver(decide.gtid);
            }
            SessionRequest::Inquire { branch, deadline, .. } => {
                if now() > deadline {
                    let cause = AbortCause::new(AbortKind::Deadline, "inquired after the deadline");
                    self.records
                        .entry(branch.gtid)
                        .or_insert(TestOutcomeRecord::Aborted(cause));
                }
                let result = match self.records.get(&branch.gtid) {
                    None => InquiryResult::Undecided,
                    Some(TestOutcomeRecord::Aborted(_)) => InquiryResult::Aborted,
                    Some(TestOutcomeRecord::Committed { branches, .. }) => {
                        let is_named = branches.iter().any(|named| named.id(branch.gtid) == branch);
                        if is_named {
                            InquiryResult::Committed
                        } else {
                            InquiryResult::Aborted
                        }
                    }
                };
                send_response(&sender, SessionResponse::InquiryResponse { branch, result });
            }
            SessionRequest::Acknowledge { branch, .. } => {
                if let Some(TestOutcomeRecord::Committed { acknowledged, .. }) =
                    self.records.get_mut(&branch.gtid)
                {
                    acknowledged.insert(branch);
                }
                self.notify_waiters();
            }
            SessionRequest::AwaitDelivery { request, gtid } => {
                self.waiters.push((gtid, request, sender));
                self.notify_waiters();
            }
            SessionRequest::Outcome { request, gtid } => {
                let status = self.status(gtid);
                send_response(&sender, SessionResponse::Status { request, status });
            }
            SessionRequest::Hazard { branch, text, .. } => panic!("{branch}: {text}"),
            SessionRequest::PrepareAndDecide { .. } | SessionRequest::Voted(_) => {
                panic!("shared branches are tested with a real coordinator")
            }
            SessionRequest::Proved { .. }
            | SessionRequest::Loss(_)
            | SessionRequest::Progress(_)
            | SessionRequest::Waiting(_)
            | SessionRequest::Claimed(_)
            | SessionRequest::MessagesDelivered { .. }
            | SessionRequest::Intervene { .. }
            | SessionRequest::List { .. }
            | SessionRequest::ListInDoubt { .. }
            | SessionRequest::ListHistory { .. }
            | SessionRequest::Locks { .. } => {}
        }
    }

    /// The first proposal wins (T9).
    fn decide(&mut self, decide: &Decide) -> Decision {
        self.proposals.push(decide.clone());
        let record = self
            .records
            .entry(decide.gtid)
            .or_insert_with(|| match &decide.proposal {
                Proposal::Commit {
                    branches,
                    read_only_count,
                } => TestOutcomeRecord::Committed {
                    branches: branches.clone(),
                    read_only_count: *read_only_count,
                    acknowledged: BTreeSet::new(),
                },
                Proposal::Abort { cause, .. } => TestOutcomeRecord::Aborted(cause.clone()),
            });
        match (record, &decide.proposal) {
            (TestOutcomeRecord::Aborted(cause), _) => Decision::Aborted(cause.clone()),
            (
                TestOutcomeRecord::Committed { branches, .. },
                Proposal::Commit {
                    branches: proposed, ..
                },
            ) if branches != proposed => Decision::Mismatch,
            (TestOutcomeRecord::Committed { .. }, _) => Decision::Committed,
        }
    }

    fn deliver(&self, gtid: Gtid) {
        let (outcome, branches) = match self.records.get(&gtid) {
            Some(TestOutcomeRecord::Committed { branches, .. }) => (Outcome::Committed, branches.clone()),
            Some(TestOutcomeRecord::Aborted(_)) => {
                let proposed = self.proposals.iter().filter(|decide| decide.gtid == gtid);
                (
                    Outcome::Aborted,
                    proposed.flat_map(|decide| decide.branches().to_vec()).collect(),
                )
            }
            None => return,
        };
        for named in branches {
            let deliver = SessionResponse::Deliver {
                branch: named.id(gtid),
                resource: named.resource,
                outcome,
            };
            let has_it = |session: &&TestCoordinatorSession| session.resources.contains(&named.resource);
            for session in self.sessions.iter().filter(has_it) {
                send_response(&session.sender, deliver.clone());
            }
        }
    }

    fn notify_waiters(&mut self) {
        let Self { records, waiters, .. } = self;
        waiters.retain(|(gtid, request, sender)| {
            let (request, gtid) = (*request, *gtid);
            match records.get(&gtid) {
                Some(TestOutcomeRecord::Committed {
                    branches,
                    acknowledged,
                    ..
                }) if branches.len() == acknowledged.len() => {
                    send_response(sender, SessionResponse::Delivered { request, gtid });
                    false
                }
                _ => true,
            }
        });
    }

    fn status(&self, gtid: Gtid) -> TransactionStatus {
        match self.records.get(&gtid) {
            None => TransactionStatus::Undecided,
            Some(TestOutcomeRecord::Aborted(cause)) => TransactionStatus::Aborted(cause.clone()),
            Some(TestOutcomeRecord::Committed {
                branches,
                read_only_count,
                acknowledged,
            }) => {
                let status = |named: &BranchRef| {
                    BranchStatus::new(
                        Some((named.call, named.execution)),
                        named.resource.into(),
                        if acknowledged.contains(&named.id(gtid)) {
                            CompletionStatus::Acknowledged
                        } else {
                            CompletionStatus::Pending
                        },
                    )
                };
                let branches = branches.iter().map(status).collect();
                TransactionStatus::Committed {
                    branches,
                    read_only_count: *read_only_count,
                }
            }
        }
    }
}

pub fn now() -> UnixMillis {
    let since_epoch = std::time::UNIX_EPOCH.elapsed().unwrap();
    UnixMillis(since_epoch.as_millis().try_into().unwrap())
}

fn send_response(sender: &TestResponseSender, response: SessionResponse) {
    let _client_is_gone = sender.send(Ok(wire::responses([response], |_leader| None)));
}

/// Implements the session stream, the only coordinator RPC that the library calls.
impl StreamingService<v1::SessionRequests> for TestCoordinator {
    type Response = v1::SessionResponses;
    type ResponseStream = UnboundedReceiverStream<Result<v1::SessionResponses, Status>>;
    type Future = Ready<Result<tonic::Response<Self::ResponseStream>, Status>>;

    fn call(&mut self, requests: tonic::Request<Streaming<v1::SessionRequests>>) -> Self::Future {
        let (sender, inbox) = mpsc::unbounded_channel();
        let session = {
            let mut state = self.state();
            state.sessions.push(TestCoordinatorSession {
                sender,
                resources: BTreeSet::new(),
            });
            state.sessions.len() - 1
        };
        let this = self.clone();
        let mut requests = requests.into_inner();
        tokio::spawn(async move {
            while let Some(Ok(batch)) = requests.next().await {
                for request in batch.requests {
                    let request =
                        SessionRequest::try_from(request).expect("the library sends well-formed requests");
                    this.state().on_request(session, request);
                }
                for packed in &batch.acknowledged {
                    let (resource, branches) = wire::unpack_branches(packed).unwrap();
                    for branch in branches {
                        this.state()
                            .on_request(session, SessionRequest::Acknowledge { branch, resource });
                    }
                }
            }
        });
        ready(Ok(tonic::Response::new(UnboundedReceiverStream::new(inbox))))
    }
}

impl tower::Service<http::Request<Body>> for TestCoordinator {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let this = self.clone();
        Box::pin(async move {
            let mut grpc = Grpc::new(ProstCodec::<v1::SessionResponses, v1::SessionRequests>::default());
            Ok(grpc.streaming(this, request).await)
        })
    }
}

impl NamedService for TestCoordinator {
    const NAME: &'static str = "synod.v1.Coordinator";
}

//! Measures the CPU cost of a decision in the cores of three replicas, with zero disk and network latency.
//! Two-branch commits are decided, delivered and acknowledged in batches of 128, as they are under load.
//!
//! `./tests/compare --instructions` runs this under callgrind, whose count does not depend on machine load. It is a
//! binary of its own because of its allocator.

use std::mem::take;
use synod_coordinator_core::durable::RecoveredState;
use synod_coordinator_core::effects::{Effects, GroupCommit, OutgoingResponse, Unsynced};
use synod_coordinator_core::replica::{Config, Replica, ReplicaInput, RoleName};
use synod_coordinator_core::time::{Now, Timestamp};
use synod_proto::auth::Principal;
use synod_proto::command::{BranchRef, Decide, Proposal};
use synod_proto::history::TransactionReport;
use synod_proto::ids::{
    CallId, ClusterId, ExecutionId, Gtid, Incarnation, ProcessNonce, ReplicaId, RequestId, ResourceId,
    SessionId, UnixMillis,
};
use synod_proto::limits::DEFAULT_DEADLINE_MS;
use synod_proto::routing::RoutingHints;
use synod_proto::session::{Decision, SessionRequest, SessionResponse};
use synod_proto::version::ProtocolVersion;

/// The same allocator as in the `synod` binary.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Number of decisions measured. As many run beforehand, so that the outcome table is not empty.
const DECISION_COUNT: u64 = 100_000;

/// Number of decisions per log entry.
const GROUP_COUNT: u64 = 128;

const DECISIONS_PER_MS: u64 = 3;

const SESSION_COUNT: u64 = 4;

fn database(session: u64) -> ResourceId {
    ResourceId(u128::from(session + 1).to_be_bytes())
}

struct BenchReplica {
    replica: Replica,
    gate: GroupCommit,
    inputs: Vec<ReplicaInput>,
}

struct InProcessCluster {
    members: Vec<BenchReplica>,
    now: Now,
    leader: usize,
    cluster_id: ClusterId,
    responses: Vec<OutgoingResponse>,
    decided_count: u64,
}

impl InProcessCluster {
    /// Elects a leader and attaches the sessions.
    fn start() -> Self {
        let ids = [1, 2, 3].map(ReplicaId);
        let process = |id: ReplicaId| ProcessNonce(id.0.into());
        let members = ids.map(|id| {
            let config = Config::new(id, ids.into(), Incarnation([id.0; 16]));
            let others = ids.into_iter().filter(|peer| *peer != id);
            let connected = others.map(|peer| ReplicaInput::PeerConnected {
                peer,
                process: process(peer),
                version: ProtocolVersion::NEWEST,
                address: String::new(),
            });
            BenchReplica {
                replica: Replica::new(config, RecoveredState::default(), process(id), id.0.into()),
                gate: GroupCommit::default(),
                inputs: connected.collect(),
            }
        });
        let mut cluster = Self {
            members: members.into(),
            now: Now {
                monotonic: Timestamp(1_000_000),
                wall: UnixMillis(1_700_000_000_000),
            },
            leader: 0,
            cluster_id: ClusterId([0; 16]),
            responses: Vec::new(),
            decided_count: 0,
        };
        for index in 0..ids.len() {
            let effects = cluster.members[index].replica.start(cluster.now);
            cluster.run_effects(index, effects);
        }
        let leads = |member: &BenchReplica| member.replica.status().role == RoleName::Serving;
        while !cluster.members.iter().any(leads) {
            cluster.now.monotonic = cluster.now.monotonic.plus(10_000);
            assert!(
                cluster.now.monotonic.0 < 60_000_000,
                "no leader elected within a minute"
            );
            cluster
                .members
                .iter_mut()
                .for_each(|member| member.inputs.push(ReplicaInput::Tick));
            cluster.settle();
        }
        cluster.leader = cluster
            .members
            .iter()
            .position(leads)
            .expect("a leader was elected");
        for session in 0..SESSION_COUNT {
            let resources = vec![database(session).into()];
            let attach = SessionRequest::Attach {
                request: RequestId(0),
                cluster_id: None,
                instance: None,
                resources,
                for_recovery: false,
            };
            cluster.send_request(session, attach);
        }
        cluster.settle();
        for outgoing in take(&mut cluster.responses) {
            if let SessionResponse::Attached { cluster_id, .. } = outgoing.response {
                cluster.cluster_id = cluster_id;
            }
        }
        cluster
    }

    fn send_request(&mut self, session: u64, request: SessionRequest) {
        let session = SessionId(session);
        self.members[self.leader].inputs.push(ReplicaInput::Request {
            session,
            principal: Principal::Insecure,
            request,
        });
    }

    /// Executes the effects of a step.
    fn run_effects(&mut self, index: usize, mut effects: Effects<Unsynced>) {
        let BenchReplica { replica, gate, .. } = &mut self.members[index];
        let mut sent = effects.take_early();
        let mut responses = effects.take_responses();
        self.responses.append(&mut responses);
        replica.recycle_responses(responses);
        sent.extend(gate.push(effects).into_iter().flat_map(Effects::into_gated));
        while gate.next_write().is_some() {
            sent.extend(gate.on_synced().into_iter().flat_map(Effects::into_gated));
        }
        for envelope in sent {
            let to = usize::from(envelope.to.0) - 1;
            self.members[to].inputs.push(ReplicaInput::Envelope(envelope));
        }
    }

    /// Steps the replicas until no input is pending.
    fn settle(&mut self) {
        while self.members.iter().any(|member| !member.inputs.is_empty()) {
            for index in 0..self.members.len() {
                let inputs = take(&mut self.members[index].inputs);
                if !inputs.is_empty() {
                    let effects = self.members[index].replica.step_many(self.now, inputs);
                    self.run_effects(index, effects);
                }
            }
        }
    }

    /// Acknowledges the previous batch's deliveries and requests the next batch of decisions.
    fn request_batch(&mut self) {
        for OutgoingResponse { session, response } in take(&mut self.responses) {
            match response {
                SessionResponse::Deliver { branch, resource, .. } => {
                    self.send_request(session.0, SessionRequest::Acknowledge { branch, resource });
                }
                SessionResponse::Recorded {
                    decision: Decision::Committed,
                    ..
                } => self.decided_count += 1,
                SessionResponse::Watermark { .. }
                | SessionResponse::Prove { .. }
                | SessionResponse::Deadlock { .. }
                | SessionResponse::InitiatorLost { .. } => {}
                other => panic!("unexpected session response {other:?}"),
            }
        }
        let report = TransactionReport::typical([database(0), database(1)]);
        for number in self.decided_count..self.decided_count + GROUP_COUNT {
            // As in production, gtids within one millisecond are unordered.
            let mut random = [0; 10];
            random[2..].copy_from_slice(&number.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes());
            let branch = |call| BranchRef {
                call: CallId(call),
                execution: ExecutionId(number),
                resource: database((number + call) % SESSION_COUNT),
            };
            let decide = Decide {
                cluster_id: self.cluster_id,
                gtid: Gtid::new(self.now.wall, random),
                deadline: self.now.wall.plus(DEFAULT_DEADLINE_MS),
                proposal: Proposal::Commit {
                    branches: vec![branch(0), branch(1)],
                    read_only_count: 0,
                },
                required_locks: Vec::new(),
            };
            let (request, command) = (RequestId(number), decide.encode());
            self.send_request(
                number % SESSION_COUNT,
                SessionRequest::Decide {
                    request,
                    command,
                    hints: RoutingHints::NONE,
                    report: report.clone(),
                },
            );
        }
        self.now.monotonic = self.now.monotonic.plus(GROUP_COUNT * 1_000 / DECISIONS_PER_MS);
        self.now.wall = self.now.wall.plus(GROUP_COUNT / DECISIONS_PER_MS);
    }
}

/// `./tests/compare --instructions` looks up this function by name and counts its instructions.
#[inline(never)]
fn settle_counted(cluster: &mut InProcessCluster) {
    cluster.settle();
}

fn main() {
    let mut cluster = InProcessCluster::start();
    while cluster.decided_count < DECISION_COUNT {
        cluster.request_batch();
        cluster.settle();
    }
    let first = cluster.decided_count;
    while cluster.decided_count < first + DECISION_COUNT {
        cluster.request_batch();
        settle_counted(&mut cluster);
    }
    println!("{} decisions", cluster.decided_count - first);
}

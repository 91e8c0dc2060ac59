//! Single-replica tests that compare the whole output of each step. Each test quotes the statement or names
//! the rule that it checks.
//!
//! *PMS* is Lamport, *Paxos Made Simple* (2001); *PMMC* is van Renesse and Altinbuken, *Paxos Made Moderately
//! Complex* (2015); *CTC* is Gray and Lamport, *Consensus on Transaction Commit* (2006).

mod arbitrary;
mod authorization;
mod batching;
mod checkpoints;
mod consensus;
mod coordinator;
mod deadlocks;
mod deliveries;
mod divergence;
mod failover;
mod gate;
mod handshake;
mod history;
mod initiators;
mod invalid_inputs;
mod limits;
mod locks;
mod log;
mod members;
mod outcomes;
mod routing;
mod stats;
mod unavailable;
mod version;
mod voting;
mod writes;

use super::{AdmissionState, Config, IgnoreReason, Replica, ReplicaInput, RoleName, WriteFailure};
use crate::durable::{DurableMeta, PeerIdentity, RecoveredState, WriteBatch};
use crate::effects::{CheckpointTask, Effects, Fetch, GroupCommit, Notice, OutgoingResponse, Unsynced};
use crate::entry;
use crate::paxos::{
    AcceptedValue, AdmissionClaim, Ballot, ClusterIdentity, Envelope, HandshakeResult, PeerMessage, Slot,
    ballot,
};
use crate::time::{Now, Timestamp};
use alloc::string::{String, ToString as _};
use alloc::vec::Vec;
use alloc::{format, vec};
use bytes::Bytes;
use synod_proto::auth::Principal;
use synod_proto::command::{BranchRef, Command, Decide, Proposal};
use synod_proto::database::Database;
use synod_proto::history::EncodedReport;
use synod_proto::ids::{
    BranchId, CallId, ClusterId, ExecutionId, Gtid, Incarnation, ProcessNonce, ReplicaId, RequestId,
    ResourceId, SessionId, UnixMillis,
};
use synod_proto::routing::RoutingHints;
use synod_proto::session::{
    AbortCause, AbortKind, BranchStatus, Decision, InquiryResult, OperatorAction, Outcome, Rejection,
    SessionRequest, SessionResponse, TransactionStatus,
};
use synod_proto::text::AuditInfo;
use synod_proto::version::ProtocolVersion;

/// Initial wall clock of every replica in these tests.
const WALL: UnixMillis = UnixMillis(1_767_225_600_000);

/// Incarnation with which replica 1's data directory was created.
const INCARNATION: Incarnation = Incarnation([1; 16]);

/// Process nonce of replica 1.
const PROCESS: ProcessNonce = ProcessNonce(1);

/// Returns the identity of a cluster with three initial members.
fn cluster_identity() -> ClusterIdentity {
    ClusterIdentity {
        initial_members: [1, 2, 3].map(ReplicaId).into(),
        ..ClusterIdentity::default()
    }
}

/// All effects of a step. Gated messages are listed as released after the sync.
#[derive(Debug, Default, PartialEq, Eq)]
struct StepOutput {
    batch: Option<WriteBatch>,
    early: Vec<Envelope>,
    gated: Vec<Envelope>,
    responses: Vec<OutgoingResponse>,
    closed_sessions: Vec<SessionId>,
    fetches: Vec<Fetch>,
    checkpoint_tasks: Vec<CheckpointTask>,
    notices: Vec<Notice>,
}

impl StepOutput {
    fn early(early: Vec<Envelope>) -> Self {
        let others = Self::default();
        Self { early, ..others }
    }

    fn gated(gated: Vec<Envelope>) -> Self {
        let others = Self::default();
        Self { gated, ..others }
    }

    fn responses(sent: Vec<OutgoingResponse>) -> Self {
        let others = Self::default();
        Self {
            responses: sent,
            ..others
        }
    }

    fn notices(notices: Vec<Notice>) -> Self {
        let others = Self::default();
        Self { notices, ..others }
    }
}

fn collect_output(mut effects: Effects<Unsynced>) -> StepOutput {
    let mut out = StepOutput {
        batch: effects.batch().cloned(),
        early: effects.take_early(),
        responses: effects.take_responses(),
        closed_sessions: effects.take_closed_sessions(),
        fetches: Vec::new(),
        checkpoint_tasks: Vec::from_iter(effects.take_compaction()),
        notices: effects.take_notices(),
        gated: Vec::new(),
    };
    let mut group = GroupCommit::just_before(&effects);
    let synced = match group.push(effects) {
        Some(synced) => vec![synced],
        None => {
            group.next_write().expect("gated effects wait for a write");
            group.on_synced()
        }
    };
    for mut synced in synced {
        out.fetches.extend(synced.take_fetches());
        out.checkpoint_tasks.extend(synced.take_checkpoint_tasks());
        out.gated.extend(synced.into_gated());
    }
    out
}

/// A replica under test, with its clock.
struct ReplicaFixture {
    replica: Replica,
    now: Now,
}

impl ReplicaFixture {
    /// Starts replica 1 of `count` on `recovered`. It is not admitted yet, unless it is the only one.
    fn started(count: u8, recovered: RecoveredState, values: Vec<AcceptedValue>) -> (Self, StepOutput) {
        Self::started_with_version(count, recovered, values, ProtocolVersion::NEWEST)
    }

    /// Like `started`, for a binary that supports protocol versions up to `newest_version`.
    fn started_with_version(
        count: u8,
        recovered: RecoveredState,
        values: Vec<AcceptedValue>,
        newest_version: ProtocolVersion,
    ) -> (Self, StepOutput) {
        let mut config = Config::new(ReplicaId(1), (1..=count).map(ReplicaId).collect(), INCARNATION);
        config.newest_version = newest_version;
        let now = Now {
            monotonic: Timestamp(1_000_000),
            wall: WALL,
        };
        let mut replica = Replica::new(config, recovered, PROCESS, 7);
        for value in values {
            replica.load(value);
        }
        let out = collect_output(replica.start(now));
        (Self { replica, now }, out)
    }

    /// Starts replica 1 of `count` and has all peers confirm it.
    fn admitted(count: u8, recovered: RecoveredState, values: Vec<AcceptedValue>) -> Self {
        let (mut bench, _) = Self::started(count, recovered, values);
        for peer in 2..=count {
            bench.respond_to_hello(peer, HandshakeResult::Consistent);
        }
        assert_eq!(bench.replica.status().admission, AdmissionState::Admitted);
        bench
    }

    fn fresh(count: u8) -> Self {
        Self::admitted(count, RecoveredState::default(), vec![])
    }

    fn step(&mut self, input: ReplicaInput) -> StepOutput {
        collect_output(self.replica.step(self.now, input))
    }

    /// Delivers a message from the peer's default process, unless the message names another.
    fn receive(&mut self, from: u8, message: PeerMessage) -> StepOutput {
        let process = match message {
            PeerMessage::Hello { process, .. } => process,
            _ => ProcessNonce(u64::from(from)),
        };
        self.step(message_from(from, process, message))
    }

    /// Delivers a peer's response to the `Hello` of the current incarnation and start.
    fn respond_to_hello(&mut self, from: u8, result: HandshakeResult) -> StepOutput {
        let meta = self.replica.acceptor.meta();
        let response = PeerMessage::HelloResponse {
            incarnation: meta.current_incarnation(INCARNATION),
            start: meta.start,
            process: PROCESS,
            result,
            ballot: Ballot::ZERO,
            slot: Slot::ZERO,
            promised: Ballot::ZERO,
        };
        self.receive(from, response)
    }

    /// Advances the clocks and ticks the replica.
    fn wait(&mut self, micros: u64) -> StepOutput {
        self.now.monotonic = self.now.monotonic.plus(micros);
        self.now.wall = self.now.wall.plus(micros / 1000);
        self.step(ReplicaInput::Tick)
    }

    /// Advances time one second at a time, since one long wait would count as a pause. Returns the responses.
    fn run_for(&mut self, seconds: u64) -> Vec<OutgoingResponse> {
        let mut sent = Vec::new();
        for _ in 0..seconds {
            sent.append(&mut self.wait_and_sync(1_000_000));
        }
        sent
    }

    /// Feeds the replica its own gated messages, as a driver does after the sync.
    fn sync(&mut self, out: &StepOutput) -> StepOutput {
        let own = out
            .gated
            .iter()
            .filter(|envelope| envelope.to == ReplicaId(1))
            .cloned();
        let inputs: Vec<ReplicaInput> = own.map(ReplicaInput::Envelope).collect();
        collect_output(self.replica.step_many(self.now, inputs))
    }

    /// Expires the election timer and returns the pre-vote's attempt number.
    fn begin_pre_vote(&mut self) -> u64 {
        let out = self.wait(600_000);
        match out.early.last().map(|envelope| &envelope.message) {
            Some(PeerMessage::PreVote { attempt }) => *attempt,
            other => panic!("expected a pre-vote, got {other:?}"),
        }
    }

    /// Starts phase 1. Returns the ballot and the output of that step.
    fn campaign(&mut self) -> (Ballot, StepOutput) {
        let attempt = self.begin_pre_vote();
        let grant = PeerMessage::PreVoteResponse {
            attempt,
            granted: true,
            round: 0,
            decided_up_to: Slot::ZERO,
        };
        let mut out = StepOutput::default();
        for peer in (2..).take(self.replica.members.quorum_count() - 1) {
            out = self.receive(peer, grant.clone());
        }
        (
            self.replica.own_ballot().expect("the replica is a candidate"),
            out,
        )
    }

    /// Completes phase 1 with an empty report from replica 2. The leader's first entry is then in flight.
    fn lead(&mut self) -> (Ballot, StepOutput) {
        let (ballot, campaigning) = self.campaign();
        self.sync(&campaigning);
        let out = self.receive(2, promise(ballot, vec![]));
        assert_eq!(self.replica.status().role, RoleName::Leading);
        (ballot, out)
    }

    /// Becomes the leader and decides its first entry, so that it serves.
    fn serve(&mut self) -> Ballot {
        self.serve_after(0)
    }

    /// Like `serve`, with replica 2 reporting this decided prefix.
    fn serve_after(&mut self, decided_up_to: u64) -> Ballot {
        let (ballot, campaigning) = self.campaign();
        self.sync(&campaigning);
        let out = self.receive(2, promise_after(decided_up_to, ballot, vec![]));
        self.sync(&out);
        self.receive(2, has_accepted(ballot, decided_up_to + 1));
        assert_eq!(self.replica.status().role, RoleName::Serving);
        ballot
    }

    /// Returns the proposal with this cluster's id.
    fn own(&self, decide: Decide) -> Decide {
        let cluster_id = self
            .replica
            .machine()
            .cluster_id()
            .expect("a serving leader has a cluster id");
        Decide { cluster_id, ..decide }
    }

    fn send_request_as(&mut self, session: SessionId, request: SessionRequest) -> StepOutput {
        self.step(ReplicaInput::Request {
            session,
            principal: Principal::Insecure,
            request,
        })
    }

    fn send_request(&mut self, request: SessionRequest) -> StepOutput {
        self.send_request_as(SESSION, request)
    }

    /// Sends a request, completes all syncs, and returns the responses.
    fn request_and_sync(&mut self, session: SessionId, request: SessionRequest) -> Vec<OutgoingResponse> {
        let out = self.send_request_as(session, request);
        self.sync_all(out)
    }

    fn wait_and_sync(&mut self, micros: u64) -> Vec<OutgoingResponse> {
        let out = self.wait(micros);
        self.sync_all(out)
    }

    /// Proposes an outcome and returns the responses.
    fn decide(&mut self, number: u64, decide: &Decide) -> Vec<OutgoingResponse> {
        self.request_and_sync(SESSION, propose_as(number, decide))
    }

    fn meta(&self) -> DurableMeta {
        self.replica.acceptor.meta().clone()
    }

    /// Completes syncs until nothing is gated, and returns the responses.
    fn sync_all(&mut self, mut out: StepOutput) -> Vec<OutgoingResponse> {
        let mut sent = out.responses.clone();
        while !out.gated.is_empty() {
            out = self.sync(&out);
            sent.extend(out.responses.clone());
        }
        sent
    }
}

// ---- peer messages ----

fn message_from(from: u8, process: ProcessNonce, message: PeerMessage) -> ReplicaInput {
    ReplicaInput::Envelope(Envelope {
        from: ReplicaId(from),
        process,
        to: ReplicaId(1),
        message,
    })
}

/// Returns the `Hello` of an initial member's data directory.
fn hello(directory: u8, start: u64, process: ProcessNonce) -> PeerMessage {
    PeerMessage::Hello {
        incarnation: Incarnation([directory; 16]),
        claim: AdmissionClaim::First,
        cluster_identity: cluster_identity(),
        start,
        process,
        accepted_up_to: Slot::ZERO,
    }
}

/// Returns the handshake response of a peer to which this process has acknowledged nothing.
fn hello_response(start: u64, result: HandshakeResult) -> PeerMessage {
    PeerMessage::HelloResponse {
        incarnation: INCARNATION,
        start,
        process: PROCESS,
        result,
        ballot: Ballot::ZERO,
        slot: Slot::ZERO,
        promised: Ballot::ZERO,
    }
}

fn prepare(ballot: Ballot, above: u64) -> PeerMessage {
    let above = Slot(above);
    PeerMessage::Prepare { ballot, above }
}

fn accept(ballot: Ballot, slot: u64, value: Bytes) -> PeerMessage {
    PeerMessage::Accept {
        ballot,
        slot: Slot(slot),
        value,
        decided_up_to: Slot::ZERO,
    }
}

fn has_accepted(ballot: Ballot, slot: u64) -> PeerMessage {
    let slot = Slot(slot);
    PeerMessage::Accepted { ballot, slot }
}

/// Returns decided values from a slot on, sent by a peer that has no more.
fn learn(first: u64, values: Vec<Bytes>) -> PeerMessage {
    PeerMessage::Decided {
        first: Slot(first),
        decided_up_to: Slot(first + values.len() as u64 - 1),
        values,
    }
}

/// Returns the heartbeat of a leader that has a quorum.
fn heartbeat(ballot: Ballot, decided_up_to: u64, sequence: u64) -> PeerMessage {
    PeerMessage::Heartbeat {
        ballot,
        decided_up_to: Slot(decided_up_to),
        sequence,
        has_quorum: true,
    }
}

/// Returns the heartbeat of a leader that steps down.
fn resignation(ballot: Ballot, decided_up_to: u64, sequence: u64) -> PeerMessage {
    PeerMessage::Heartbeat {
        ballot,
        decided_up_to: Slot(decided_up_to),
        sequence,
        has_quorum: false,
    }
}

/// Returns a heartbeat response.
fn heartbeat_response(ballot: Ballot, sequence: u64, wall: UnixMillis) -> PeerMessage {
    PeerMessage::HeartbeatResponse {
        ballot,
        sequence,
        wall,
        decided_up_to: Slot::ZERO,
    }
}

fn nack(ballot: Ballot, promised: Ballot) -> PeerMessage {
    PeerMessage::Nack { ballot, promised }
}

/// Returns the sequence number of the heartbeat round that this step starts.
fn round_of(out: &StepOutput) -> u64 {
    let heartbeats = out.early.iter().filter_map(|envelope| match envelope.message {
        PeerMessage::Heartbeat { sequence, .. } => Some(sequence),
        _ => None,
    });
    let rounds: Vec<u64> = heartbeats.collect();
    assert!(
        rounds.len() > 1 && rounds.iter().all(|one| *one == rounds[0]),
        "{out:?}"
    );
    rounds[0]
}

/// Returns the entry that this step writes.
fn entry_in(out: &StepOutput) -> entry::LogEntry {
    let batch = out.batch.as_ref().unwrap_or_else(|| panic!("no entry: {out:?}"));
    let entry = entry::decode(&batch.accepted[0].value).expect("decodes");
    entry.expect("not a no-op")
}

/// Returns a batch that writes only this metadata.
fn writes(meta: DurableMeta) -> Option<WriteBatch> {
    let accepted = vec![];
    Some(WriteBatch { meta, accepted })
}

fn connect(peer: u8, process: ProcessNonce) -> ReplicaInput {
    ReplicaInput::PeerConnected {
        peer: ReplicaId(peer),
        process,
        version: ProtocolVersion::NEWEST,
        address: String::new(),
    }
}

fn disconnect(peer: u8, process: ProcessNonce) -> ReplicaInput {
    let peer = ReplicaId(peer);
    ReplicaInput::PeerDisconnected { peer, process }
}

fn promise(ballot: Ballot, accepted: Vec<AcceptedValue>) -> PeerMessage {
    promise_after(0, ballot, accepted)
}

/// Returns the promise of a replica with this decided prefix.
fn promise_after(decided_up_to: u64, ballot: Ballot, accepted: Vec<AcceptedValue>) -> PeerMessage {
    PeerMessage::Promise {
        ballot,
        decided_up_to: Slot(decided_up_to),
        first_retained: Slot(1),
        accepted,
        unreadable: vec![],
    }
}

fn to(peer: u8, message: PeerMessage) -> Envelope {
    Envelope {
        from: ReplicaId(1),
        process: PROCESS,
        to: ReplicaId(peer),
        message,
    }
}

/// Addresses the message to replicas 2 and 3.
fn to_both(message: &PeerMessage) -> Vec<Envelope> {
    vec![to(2, message.clone()), to(3, message.clone())]
}

/// Encodes an entry with one command and a zero timestamp.
fn value(command: &Command) -> Bytes {
    entry::encode(UnixMillis(0), UnixMillis(0), &[command.encode()])
}

fn establish(number: u8) -> Bytes {
    value(&Command::Establish(ClusterId([number; 16])))
}

fn accepted(slot: u64, ballot: Ballot, value: Bytes) -> AcceptedValue {
    AcceptedValue {
        slot: Slot(slot),
        ballot,
        value,
    }
}

/// Returns a disk with this metadata and no values.
fn disk_with(meta: DurableMeta) -> RecoveredState {
    let others = RecoveredState::default();
    RecoveredState { meta, ..others }
}

/// Returns the identity of a process on the numbered data directory.
fn seen(directory: u8, start: u64, process: ProcessNonce) -> PeerIdentity {
    PeerIdentity {
        incarnation: Incarnation([directory; 16]),
        start,
        process,
    }
}

/// Returns the records of `count` no-op entries.
fn noops(count: u64) -> Vec<AcceptedValue> {
    let all = (1..=count).map(|slot| accepted(slot, ballot(1, 2), value(&Command::Noop)));
    all.collect()
}

/// Returns a disk with these records and a promise of the last one's ballot.
fn disk(records: Vec<AcceptedValue>, decided_up_to: u64) -> (RecoveredState, Vec<AcceptedValue>) {
    let last = records.last().expect("a record");
    let meta = DurableMeta {
        promised: last.ballot,
        start: 1,
        decided_up_to: Slot(decided_up_to),
        accepted_up_to: last.slot,
        peers: [(ReplicaId(2), seen(2, 1, ProcessNonce(2)))].into(),
        renewed: None,
    };
    let readable = records.iter().map(|one| (one.slot, one.ballot)).collect();
    let recovered = RecoveredState {
        readable,
        ..disk_with(meta)
    };
    (recovered, records)
}

// ---- client requests and responses ----

const SESSION: SessionId = SessionId(5);
const DATABASE: ResourceId = ResourceId([9; 16]);
const CLUSTER_ID: ClusterId = ClusterId([1; 16]);

fn gtid() -> Gtid {
    at(0, 3)
}

fn at(offset_ms: u64, number: u8) -> Gtid {
    Gtid::new(WALL.plus(offset_ms), [number; 10])
}

fn named(call: u64) -> BranchRef {
    BranchRef {
        call: CallId(call),
        execution: ExecutionId(call + 100),
        resource: DATABASE,
    }
}

fn branch(call: u64) -> BranchId {
    branch_of(gtid(), call)
}

fn branch_of(gtid: Gtid, call: u64) -> BranchId {
    gtid.branch(CallId(call), ExecutionId(call + 100))
}

fn propose(proposal: Proposal) -> Decide {
    Decide {
        cluster_id: CLUSTER_ID,
        gtid: gtid(),
        deadline: WALL.plus(30_000),
        proposal,
        required_locks: vec![],
    }
}

fn commit_of(branches: Vec<BranchRef>, read_only_count: u32) -> Decide {
    propose(Proposal::Commit {
        branches,
        read_only_count,
    })
}

fn commit(calls: &[u64]) -> Decide {
    commit_of(calls.iter().map(|call| named(*call)).collect(), 0)
}

fn cause() -> AbortCause {
    AbortCause::new(AbortKind::Requested, "")
}

fn abort() -> Decide {
    let (cause, branches) = (cause(), vec![]);
    propose(Proposal::Abort { cause, branches })
}

/// Returns the same proposal for another transaction.
fn of(gtid: Gtid, decide: Decide) -> Decide {
    Decide { gtid, ..decide }
}

/// Returns an abort of a transaction whose start and deadline are both `now`.
fn abort_at(now: UnixMillis, number: u8) -> Decide {
    Decide {
        deadline: now,
        ..of(Gtid::new(now, [number; 10]), abort())
    }
}

fn propose_as(request: u64, decide: &Decide) -> SessionRequest {
    SessionRequest::Decide {
        request: RequestId(request),
        command: decide.encode(),
        hints: RoutingHints::NONE,
        report: EncodedReport::NONE,
    }
}

fn attach(request: u64, database: impl Into<Database>) -> SessionRequest {
    SessionRequest::Attach {
        request: RequestId(request),
        cluster_id: Some(CLUSTER_ID),
        instance: None,
        resources: vec![database.into()],
        for_recovery: false,
    }
}

fn query_outcome(request: u64) -> SessionRequest {
    outcome_of(request, gtid())
}

fn outcome_of(request: u64, gtid: Gtid) -> SessionRequest {
    let request = RequestId(request);
    SessionRequest::Outcome { request, gtid }
}

fn await_delivery(request: u64) -> SessionRequest {
    let (request, gtid) = (RequestId(request), gtid());
    SessionRequest::AwaitDelivery { request, gtid }
}

fn inquire(branch: BranchId, deadline: UnixMillis) -> SessionRequest {
    SessionRequest::Inquire {
        branch,
        resource: DATABASE,
        cluster_id: CLUSTER_ID,
        deadline,
    }
}

fn acknowledge(branch: BranchId) -> SessionRequest {
    let resource = DATABASE;
    SessionRequest::Acknowledge { branch, resource }
}

fn hazard(branch: BranchId, text: &str) -> SessionRequest {
    SessionRequest::Hazard {
        branch,
        resource: DATABASE,
        text: text.to_string(),
    }
}

fn operator_command(request: u64, action: OperatorAction) -> SessionRequest {
    SessionRequest::Intervene {
        request: RequestId(request),
        action,
        audit_info: AuditInfo::new("ada", "why"),
    }
}

fn sent_to(session: SessionId, response: SessionResponse) -> OutgoingResponse {
    OutgoingResponse { session, response }
}

fn sent(response: SessionResponse) -> OutgoingResponse {
    sent_to(SESSION, response)
}

fn attached(request: u64) -> OutgoingResponse {
    sent(SessionResponse::Attached {
        request: RequestId(request),
        cluster_id: CLUSTER_ID,
        restore_count: 0,
        lost_up_to: None,
        witnesses: Vec::new(),
    })
}

fn decided(request: u64, decision: Decision) -> OutgoingResponse {
    let request = RequestId(request);
    sent(SessionResponse::Recorded { request, decision })
}

fn committed(request: u64) -> OutgoingResponse {
    decided(request, Decision::Committed)
}

fn mismatch(request: u64) -> OutgoingResponse {
    decided(request, Decision::Mismatch)
}

fn expired(request: u64) -> OutgoingResponse {
    decided(request, Decision::Expired)
}

fn aborted(request: u64) -> OutgoingResponse {
    decided(request, Decision::Aborted(cause()))
}

fn rejected(request: u64, rejection: Rejection) -> OutgoingResponse {
    let request = RequestId(request);
    sent(SessionResponse::Rejected { request, rejection })
}

/// Returns the message of a single `Invalid` rejection.
fn invalid_in(sent: &[OutgoingResponse]) -> String {
    match sent {
        [
            OutgoingResponse {
                response:
                    SessionResponse::Rejected {
                        rejection: Rejection::Invalid { text },
                        ..
                    },
                ..
            },
        ] => text.clone(),
        other => panic!("expected a rejection, got {other:?}"),
    }
}

fn status(request: u64, status: TransactionStatus) -> OutgoingResponse {
    let request = RequestId(request);
    sent(SessionResponse::Status { request, status })
}

/// Returns the branches in the commit status that this step sends.
fn reported_branches(out: &StepOutput) -> &[BranchStatus] {
    let status = out.responses.iter().find_map(|sent| match &sent.response {
        SessionResponse::Status { status, .. } => Some(status),
        _ => None,
    });
    match status {
        Some(TransactionStatus::Committed { branches, .. }) => branches,
        _ => panic!("no commit status in {out:?}"),
    }
}

fn delivered(request: u64) -> OutgoingResponse {
    let (request, gtid) = (RequestId(request), gtid());
    sent(SessionResponse::Delivered { request, gtid })
}

fn inquiry_response(branch: BranchId, result: InquiryResult) -> OutgoingResponse {
    sent(SessionResponse::InquiryResponse { branch, result })
}

fn deliver(call: u64) -> OutgoingResponse {
    sent(SessionResponse::Deliver {
        branch: branch(call),
        resource: DATABASE,
        outcome: Outcome::Committed,
    })
}

fn rolled_back(branch: BranchId) -> OutgoingResponse {
    sent(SessionResponse::Deliver {
        branch,
        resource: DATABASE,
        outcome: Outcome::Aborted,
    })
}

// ---- single-replica cluster ----

/// Returns a log that sets the cluster id, attaches the database, and continues with `commands`.
fn log(commands: &[Command]) -> Vec<AcceptedValue> {
    let first = [
        Command::Establish(CLUSTER_ID),
        Command::Attach(vec![DATABASE.into()], None),
    ];
    let values = first.iter().chain(commands).map(value);
    let records = (1..).zip(values);
    let records = records.map(|(slot, value)| accepted(slot, ballot(1, 2), value));
    records.collect()
}

/// Returns a serving single replica with these commands in its log, and the database attached by the session.
fn serving_after(commands: &[Command]) -> (ReplicaFixture, StepOutput) {
    serving_on(log(commands))
}

/// Like `serving_after`, with these decided records.
fn serving_on(records: Vec<AcceptedValue>) -> (ReplicaFixture, StepOutput) {
    let count = records.len() as u64;
    let (recovered, values) = disk(records, count);
    let mut bench = ReplicaFixture::admitted(1, recovered, values);
    let mut out = bench.wait(600_000);
    while bench.replica.status().role != RoleName::Serving {
        assert!(
            !out.gated.is_empty(),
            "a single replica becomes the leader immediately"
        );
        out = bench.sync(&out);
    }
    let out = bench.send_request(attach(0, DATABASE));
    (bench, out)
}

fn serving() -> ReplicaFixture {
    serving_after(&[]).0
}

//! One replica, one step, the whole output. Each test quotes the sentence that it checks, or names the rule.
//!
//! *PMS* is Lamport, *Paxos Made Simple* (2001); *PMMC* is van Renesse and Altinbuken, *Paxos Made
//! Moderately Complex* (2015); *CTC* is Gray and Lamport, *Consensus on Transaction Commit* (2006).

mod arbitrary;
mod attacks;
mod away;
mod bounds;
mod checkpoints;
mod coordinator;
mod deliveries;
mod gate;
mod group_member;
mod handshake;
mod locks;
mod log;
mod members;
mod preparing;
mod register;
mod states;
mod version;
mod writes;

use super::{Admission, Config, Ignored, Input, Replica, RoleName, WriteFailure};
use crate::durable::{Batch, Meta, PeerSeen, Recovered};
use crate::effects::{CheckpointTask, Effects, Fetch, GroupCommit, Notice, Told, Unsynced};
use crate::entry;
use crate::paxos::{Accepted, Ballot, Claim, Descent, Envelope, Finding, Message, Slot, ballot};
use crate::time::{Now, Timestamp};
use alloc::string::{String, ToString as _};
use alloc::vec::Vec;
use alloc::{format, vec};
use bytes::Bytes;
use synod_proto::command::{Command, Decide, NamedBranch, Proposal};
use synod_proto::database::Database;
use synod_proto::ids::{
    BranchId, CallId, ExecutionId, Gtid, Incarnation, Lineage, ProcessNonce, ReplicaId, RequestId,
    ResourceId, SessionId, UnixMillis,
};
use synod_proto::session::{
    AbortCause, AbortKind, Answer, BranchStatus, Decision, Intervention, Outcome, Refusal, Request, Response,
    TransactionStatus,
};
use synod_proto::text::Signature;
use synod_proto::version::ProtocolVersion;

/// The wall clock of every replica here.
const WALL: UnixMillis = UnixMillis(1_767_225_600_000);

/// The process of replica 1 here.
const PROCESS: ProcessNonce = ProcessNonce(1);

/// The descent of a replica of three founders.
fn descent() -> Descent {
    Descent {
        founders: [1, 2, 3].map(ReplicaId).into(),
        ..Descent::default()
    }
}

/// All effects of a step. Gated envelopes are listed as they leave after the sync.
#[derive(Debug, Default, PartialEq, Eq)]
struct Out {
    batch: Option<Batch>,
    early: Vec<Envelope>,
    gated: Vec<Envelope>,
    told: Vec<Told>,
    ended: Vec<SessionId>,
    fetches: Vec<Fetch>,
    checkpoint_tasks: Vec<CheckpointTask>,
    notices: Vec<Notice>,
}

impl Out {
    fn early(early: Vec<Envelope>) -> Self {
        let others = Self::default();
        Self { early, ..others }
    }

    fn gated(gated: Vec<Envelope>) -> Self {
        let others = Self::default();
        Self { gated, ..others }
    }

    fn told(told: Vec<Told>) -> Self {
        let others = Self::default();
        Self { told, ..others }
    }

    fn notices(notices: Vec<Notice>) -> Self {
        let others = Self::default();
        Self { notices, ..others }
    }
}

fn open(mut effects: Effects<Unsynced>) -> Out {
    let mut out = Out {
        batch: effects.batch().cloned(),
        early: effects.take_early(),
        told: effects.take_told(),
        ended: effects.take_ended(),
        fetches: Vec::new(),
        checkpoint_tasks: Vec::from_iter(effects.take_giving_up()),
        notices: effects.take_notices(),
        gated: Vec::new(),
    };
    let mut group = GroupCommit::just_before(&effects);
    let synced = match group.push(effects) {
        Some(synced) => vec![synced],
        None => {
            group.next_write().expect("what is gated waits for a write");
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

/// A replica with what a test needs around it.
struct Bench {
    replica: Replica,
    now: Now,
}

impl Bench {
    /// Replica 1 of `count`, started on `recovered` and not admitted yet, unless it is alone.
    fn started(count: u8, recovered: Recovered, values: Vec<Accepted>) -> (Self, Out) {
        Self::started_with_version(count, recovered, values, ProtocolVersion::NEWEST)
    }

    /// Like `started`, for a binary that supports protocol versions up to `newest_version`.
    fn started_with_version(
        count: u8,
        recovered: Recovered,
        values: Vec<Accepted>,
        newest_version: ProtocolVersion,
    ) -> (Self, Out) {
        let mut config = Config::new(
            ReplicaId(1),
            (1..=count).map(ReplicaId).collect(),
            Incarnation([1; 16]),
        );
        config.newest_version = newest_version;
        let now = Now {
            monotonic: Timestamp(1_000_000),
            wall: WALL,
        };
        let mut replica = Replica::new(config, recovered, PROCESS, 7);
        for value in values {
            replica.load(value);
        }
        let out = open(replica.start(now));
        (Self { replica, now }, out)
    }

    /// Replica 1 of `count`, admitted on the word of all the others.
    fn admitted(count: u8, recovered: Recovered, values: Vec<Accepted>) -> Self {
        let (mut bench, _) = Self::started(count, recovered, values);
        let start = bench.replica.acceptor.meta().start;
        for peer in 2..=count {
            bench.hear(peer, answer_to_hello(start, Finding::Consistent));
        }
        assert_eq!(bench.replica.status().admission, Admission::Admitted);
        bench
    }

    fn fresh(count: u8) -> Self {
        Self::admitted(count, Recovered::default(), vec![])
    }

    fn step(&mut self, input: Input) -> Out {
        open(self.replica.step(self.now, input))
    }

    /// Hears a message of the peer's only process, unless the message names another one.
    fn hear(&mut self, from: u8, message: Message) -> Out {
        let process = match message {
            Message::Hello { process, .. } => process,
            _ => ProcessNonce(u64::from(from)),
        };
        self.step(said(from, process, message))
    }

    /// Lets time pass, and the replica see it.
    fn wait(&mut self, micros: u64) -> Out {
        self.now.monotonic = self.now.monotonic.plus(micros);
        self.now.wall = self.now.wall.plus(micros / 1000);
        self.step(Input::Tick)
    }

    /// Lets seconds pass one by one: after one long wait, the process would count as asleep. Returns what is told.
    fn run_for(&mut self, seconds: u64) -> Vec<Told> {
        let mut told = Vec::new();
        for _ in 0..seconds {
            told.append(&mut self.wait_and_settle(1_000_000));
        }
        told
    }

    /// Feeds the replica what it sent to itself, as a driver does after the sync.
    fn sync(&mut self, out: &Out) -> Out {
        let own = out
            .gated
            .iter()
            .filter(|envelope| envelope.to == ReplicaId(1))
            .cloned();
        let inputs: Vec<Input> = own.map(Input::Envelope).collect();
        open(self.replica.step_many(self.now, inputs))
    }

    /// The election timer runs out; returns the number of the pre-vote.
    fn begin_pre_vote(&mut self) -> u64 {
        let out = self.wait(600_000);
        match out.early.last().map(|envelope| &envelope.message) {
            Some(Message::PreVote { attempt }) => *attempt,
            other => panic!("no pre-vote but {other:?}"),
        }
    }

    /// Begins phase 1: returns the ballot, and the output of the step that began it.
    fn stand(&mut self) -> (Ballot, Out) {
        let attempt = self.begin_pre_vote();
        let grant = Message::PreVoteAnswer {
            attempt,
            granted: true,
            round: 0,
            decided_up_to: Slot::ZERO,
        };
        let mut out = Out::default();
        for peer in (2..).take(self.replica.members.quorum_count() - 1) {
            out = self.hear(peer, grant.clone());
        }
        (self.replica.own_ballot().expect("stands"), out)
    }

    /// Leads after phase 1 with an empty report of replica 2; its first entry is on its way.
    fn lead(&mut self) -> (Ballot, Out) {
        let (ballot, standing) = self.stand();
        self.sync(&standing);
        let out = self.hear(2, promise(ballot, vec![]));
        assert_eq!(self.replica.status().role, RoleName::Leading);
        (ballot, out)
    }

    /// Leads and serves: its first entry is decided.
    fn serve(&mut self) -> Ballot {
        self.serve_after(0)
    }

    /// The same, if replica 2 knows the log as decided up to a slot.
    fn serve_after(&mut self, decided_up_to: u64) -> Ballot {
        let (ballot, standing) = self.stand();
        self.sync(&standing);
        let out = self.hear(2, promise_after(decided_up_to, ballot, vec![]));
        self.sync(&out);
        self.hear(2, has_accepted(ballot, decided_up_to + 1));
        assert_eq!(self.replica.status().role, RoleName::Serving);
        ballot
    }

    /// The proposal, with the lineage of this replica's coordinator.
    fn own(&self, decide: Decide) -> Decide {
        let lineage = self
            .replica
            .machine()
            .lineage()
            .expect("a serving leader has one");
        Decide { lineage, ..decide }
    }

    fn ask_as(&mut self, session: SessionId, request: Request) -> Out {
        self.step(Input::Request { session, request })
    }

    fn ask(&mut self, request: Request) -> Out {
        self.ask_as(SESSION, request)
    }

    /// Asks, lets the disk sync, and returns what is told.
    fn ask_and_settle(&mut self, session: SessionId, request: Request) -> Vec<Told> {
        let out = self.ask_as(session, request);
        self.settled(out)
    }

    fn wait_and_settle(&mut self, micros: u64) -> Vec<Told> {
        let out = self.wait(micros);
        self.settled(out)
    }

    /// Asks for a decision.
    fn decide(&mut self, number: u64, decide: &Decide) -> Vec<Told> {
        self.ask_and_settle(SESSION, propose_as(number, decide))
    }

    fn meta(&self) -> Meta {
        self.replica.acceptor.meta().clone()
    }

    /// Lets the disk sync until nothing waits for it, and returns what is told.
    fn settled(&mut self, mut out: Out) -> Vec<Told> {
        let mut told = out.told.clone();
        while !out.gated.is_empty() {
            out = self.sync(&out);
            told.extend(out.told.clone());
        }
        told
    }
}

// ---- what peers say ----

fn said(from: u8, process: ProcessNonce, message: Message) -> Input {
    Input::Envelope(Envelope {
        from: ReplicaId(from),
        process,
        to: ReplicaId(1),
        message,
    })
}

/// The hello of a directory that founded the cluster.
fn hello(directory: u8, start: u64, process: ProcessNonce) -> Message {
    Message::Hello {
        incarnation: Incarnation([directory; 16]),
        claim: Claim::First,
        descent: descent(),
        start,
        process,
        promised: Ballot::ZERO,
        accepted_up_to: Slot::ZERO,
    }
}

/// The answer of a peer to which this process has acknowledged nothing.
fn answer_to_hello(start: u64, finding: Finding) -> Message {
    Message::HelloAnswer {
        start,
        process: PROCESS,
        finding,
        ballot: Ballot::ZERO,
        slot: Slot::ZERO,
        promised: Ballot::ZERO,
    }
}

fn prepare(ballot: Ballot, above: u64) -> Message {
    let above = Slot(above);
    Message::Prepare { ballot, above }
}

fn accept(ballot: Ballot, slot: u64, value: Bytes) -> Message {
    Message::Accept {
        ballot,
        slot: Slot(slot),
        value,
        decided_up_to: Slot::ZERO,
    }
}

fn has_accepted(ballot: Ballot, slot: u64) -> Message {
    let slot = Slot(slot);
    Message::Accepted { ballot, slot }
}

/// Decided values from a slot on, sent by a peer that knows no more.
fn learn(first: u64, values: Vec<Bytes>) -> Message {
    Message::Decided {
        first: Slot(first),
        decided_up_to: Slot(first + values.len() as u64 - 1),
        values,
    }
}

/// The heartbeat of a leader that hears a quorum.
fn heartbeat(ballot: Ballot, decided_up_to: u64, sequence: u64) -> Message {
    Message::Heartbeat {
        ballot,
        decided_up_to: Slot(decided_up_to),
        sequence,
        has_quorum: true,
    }
}

/// The heartbeat of a leader that resigns.
fn farewell(ballot: Ballot, decided_up_to: u64, sequence: u64) -> Message {
    Message::Heartbeat {
        ballot,
        decided_up_to: Slot(decided_up_to),
        sequence,
        has_quorum: false,
    }
}

/// The answer to a heartbeat.
fn heard(ballot: Ballot, sequence: u64, wall: UnixMillis) -> Message {
    Message::HeartbeatAnswer {
        ballot,
        sequence,
        wall,
        decided_up_to: Slot::ZERO,
    }
}

fn nack(ballot: Ballot, promised: Ballot) -> Message {
    Message::Nack { ballot, promised }
}

/// The number of the round of heartbeats that begins in this step.
fn round_of(out: &Out) -> u64 {
    let heartbeats = out.early.iter().filter_map(|envelope| match envelope.message {
        Message::Heartbeat { sequence, .. } => Some(sequence),
        _ => None,
    });
    let rounds: Vec<u64> = heartbeats.collect();
    assert!(
        rounds.len() > 1 && rounds.iter().all(|one| *one == rounds[0]),
        "{out:?}"
    );
    rounds[0]
}

/// The entry that this step writes.
fn entry_in(out: &Out) -> entry::Entry {
    let batch = out.batch.as_ref().unwrap_or_else(|| panic!("no entry: {out:?}"));
    let entry = entry::decode(&batch.accepted[0].value).expect("decodes");
    entry.expect("no no-op")
}

/// A step that writes this, and accepts no value.
fn writes(meta: Meta) -> Option<Batch> {
    let accepted = vec![];
    Some(Batch { meta, accepted })
}

fn link(peer: u8, process: ProcessNonce) -> Input {
    Input::PeerConnected {
        peer: ReplicaId(peer),
        process,
        version: ProtocolVersion::NEWEST,
    }
}

fn unlink(peer: u8, process: ProcessNonce) -> Input {
    let peer = ReplicaId(peer);
    Input::PeerDisconnected { peer, process }
}

fn promise(ballot: Ballot, accepted: Vec<Accepted>) -> Message {
    promise_after(0, ballot, accepted)
}

/// The promise of a replica that knows the log as decided up to a slot.
fn promise_after(decided_up_to: u64, ballot: Ballot, accepted: Vec<Accepted>) -> Message {
    Message::Promise {
        ballot,
        decided_up_to: Slot(decided_up_to),
        first_retained: Slot(1),
        accepted,
        unreadable: vec![],
    }
}

fn to(peer: u8, message: Message) -> Envelope {
    Envelope {
        from: ReplicaId(1),
        process: PROCESS,
        to: ReplicaId(peer),
        message,
    }
}

/// The same message to replicas 2 and 3.
fn to_both(message: &Message) -> Vec<Envelope> {
    vec![to(2, message.clone()), to(3, message.clone())]
}

/// An entry of one command, with no clock in it.
fn value(command: &Command) -> Bytes {
    entry::encode(UnixMillis(0), UnixMillis(0), &[command.encode()])
}

fn establish(number: u8) -> Bytes {
    value(&Command::Establish(Lineage([number; 16])))
}

fn accepted(slot: u64, ballot: Ballot, value: Bytes) -> Accepted {
    Accepted {
        slot: Slot(slot),
        ballot,
        value,
    }
}

/// A disk that holds no value.
fn disk_with(meta: Meta) -> Recovered {
    let others = Recovered::default();
    Recovered { meta, ..others }
}

/// What is remembered of a process on the directory of this number.
fn seen(directory: u8, start: u64, process: ProcessNonce) -> PeerSeen {
    PeerSeen {
        incarnation: Incarnation([directory; 16]),
        start,
        process,
    }
}

/// The records of `count` empty entries.
fn noops(count: u64) -> Vec<Accepted> {
    let all = (1..=count).map(|slot| accepted(slot, ballot(1, 2), value(&Command::Noop)));
    all.collect()
}

/// A disk that holds these records, with the latest one's ballot promised.
fn disk(records: Vec<Accepted>, decided_up_to: u64) -> (Recovered, Vec<Accepted>) {
    let last = records.last().expect("a record");
    let meta = Meta {
        promised: last.ballot,
        start: 1,
        decided_up_to: Slot(decided_up_to),
        accepted_up_to: last.slot,
        peers: [(ReplicaId(2), seen(2, 1, ProcessNonce(2)))].into(),
        renewed: None,
    };
    let readable = records.iter().map(|one| (one.slot, one.ballot)).collect();
    let recovered = Recovered {
        readable,
        ..disk_with(meta)
    };
    (recovered, records)
}

// ---- what services ask and are told ----

const SESSION: SessionId = SessionId(5);
const DATABASE: ResourceId = ResourceId([9; 16]);
const LINEAGE: Lineage = Lineage([1; 16]);

fn gtid() -> Gtid {
    at(0, 3)
}

fn at(offset_ms: u64, number: u8) -> Gtid {
    Gtid::new(WALL.plus(offset_ms), [number; 10])
}

fn named(call: u64) -> NamedBranch {
    NamedBranch {
        call: CallId(call),
        execution: ExecutionId(call + 100),
        resource: DATABASE,
        proof: call + 2_000,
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
        lineage: LINEAGE,
        gtid: gtid(),
        deadline: WALL.plus(30_000),
        proposal,
        guards: vec![],
    }
}

fn commit_of(branches: Vec<NamedBranch>, read_only_count: u32) -> Decide {
    propose(Proposal::Commit {
        branches,
        read_only_count,
    })
}

fn commit(calls: &[u64]) -> Decide {
    commit_of(calls.iter().map(|call| named(*call)).collect(), 0)
}

fn cause() -> AbortCause {
    AbortCause::new(AbortKind::Requested, "why")
}

fn abort() -> Decide {
    let (cause, branches) = (cause(), vec![]);
    propose(Proposal::Abort { cause, branches })
}

/// The same proposal for another transaction.
fn of(gtid: Gtid, decide: Decide) -> Decide {
    Decide { gtid, ..decide }
}

/// An abort of a transaction that begins now, and whose deadline is now.
fn abort_at(now: UnixMillis, number: u8) -> Decide {
    Decide {
        deadline: now,
        ..of(Gtid::new(now, [number; 10]), abort())
    }
}

fn propose_as(request: u64, decide: &Decide) -> Request {
    Request::Decide {
        request: RequestId(request),
        command: decide.encode(),
    }
}

fn attach(request: u64, database: impl Into<Database>) -> Request {
    Request::Attach {
        request: RequestId(request),
        lineage: Some(LINEAGE),
        resources: vec![database.into()],
    }
}

fn ask_outcome(request: u64) -> Request {
    outcome_of(request, gtid())
}

fn outcome_of(request: u64, gtid: Gtid) -> Request {
    let request = RequestId(request);
    Request::Outcome { request, gtid }
}

fn await_delivery(request: u64) -> Request {
    let (request, gtid) = (RequestId(request), gtid());
    Request::AwaitDelivery { request, gtid }
}

fn inquire(branch: BranchId, deadline: UnixMillis) -> Request {
    Request::Inquire {
        branch,
        resource: DATABASE,
        lineage: LINEAGE,
        deadline,
    }
}

fn acknowledge(branch: BranchId) -> Request {
    let resource = DATABASE;
    Request::Acknowledge { branch, resource }
}

fn hazard(branch: BranchId, text: &str) -> Request {
    Request::Hazard {
        branch,
        resource: DATABASE,
        text: text.to_string(),
    }
}

fn by_hand(request: u64, intervention: Intervention) -> Request {
    Request::Intervene {
        request: RequestId(request),
        intervention,
        signature: Signature::new("ada", "why"),
    }
}

fn told_to(session: SessionId, response: Response) -> Told {
    Told { session, response }
}

fn told(response: Response) -> Told {
    told_to(SESSION, response)
}

fn attached(request: u64) -> Told {
    told(Response::Attached {
        request: RequestId(request),
        lineage: LINEAGE,
        restore_count: 0,
    })
}

fn decided(request: u64, decision: Decision) -> Told {
    let request = RequestId(request);
    told(Response::Recorded { request, decision })
}

fn committed(request: u64) -> Told {
    decided(request, Decision::Committed)
}

fn mismatch(request: u64) -> Told {
    decided(request, Decision::Mismatch)
}

fn expired(request: u64) -> Told {
    decided(request, Decision::Expired)
}

fn aborted(request: u64) -> Told {
    decided(request, Decision::Aborted(cause()))
}

fn refused(request: u64, refusal: Refusal) -> Told {
    let request = RequestId(request);
    told(Response::Refused { request, refusal })
}

/// The text of the refusal of an invalid request.
fn invalid_in(told: &[Told]) -> String {
    match told {
        [
            Told {
                response:
                    Response::Refused {
                        refusal: Refusal::Invalid { text },
                        ..
                    },
                ..
            },
        ] => text.clone(),
        other => panic!("not refused: {other:?}"),
    }
}

fn status(request: u64, status: TransactionStatus) -> Told {
    let request = RequestId(request);
    told(Response::Status { request, status })
}

/// The branches in the status of a commit that this step tells.
fn branches_told(out: &Out) -> &[BranchStatus] {
    let status = out.told.iter().find_map(|told| match &told.response {
        Response::Status { status, .. } => Some(status),
        _ => None,
    });
    match status {
        Some(TransactionStatus::Committed { branches, .. }) => branches,
        _ => panic!("no status of a commit: {out:?}"),
    }
}

fn delivered(request: u64) -> Told {
    let (request, gtid) = (RequestId(request), gtid());
    told(Response::Delivered { request, gtid })
}

fn answered(branch: BranchId, answer: Answer) -> Told {
    told(Response::Answered { branch, answer })
}

fn deliver(call: u64) -> Told {
    told(Response::Deliver {
        branch: branch(call),
        resource: DATABASE,
        outcome: Outcome::Committed,
        proof: named(call).proof,
    })
}

fn rolled_back(branch: BranchId) -> Told {
    told(Response::Deliver {
        branch,
        resource: DATABASE,
        outcome: Outcome::Aborted,
        proof: 0,
    })
}

// ---- a coordinator alone ----

/// What a log of this coordinator begins with: its lineage, and the database.
fn log(commands: &[Command]) -> Vec<Accepted> {
    let first = [
        Command::Establish(LINEAGE),
        Command::Attach(vec![DATABASE.into()]),
    ];
    let values = first.iter().chain(commands).map(value);
    let records = (1..).zip(values);
    let records = records.map(|(slot, value)| accepted(slot, ballot(1, 2), value));
    records.collect()
}

/// A replica alone that serves, with these commands in its log. The session has attached the database.
fn serving_after(commands: &[Command]) -> (Bench, Out) {
    serving_on(log(commands))
}

/// The same with these records, all of them decided.
fn serving_on(records: Vec<Accepted>) -> (Bench, Out) {
    let count = records.len() as u64;
    let (recovered, values) = disk(records, count);
    let mut bench = Bench::admitted(1, recovered, values);
    let mut out = bench.wait(600_000);
    while bench.replica.status().role != RoleName::Serving {
        assert!(!out.gated.is_empty(), "a replica alone leads at once");
        out = bench.sync(&out);
    }
    let out = bench.ask(attach(0, DATABASE));
    (bench, out)
}

fn serving() -> Bench {
    serving_after(&[]).0
}

//! Measures what a decision costs three replicas' cores: disks sync at once, and the network delivers at once. Commits
//! of two branches are decided, told and acknowledged, 128 together, as they are under load.
//!
//! `cargo bench -p synod-coordinator --bench cluster` measures the time. `./tests/compare --instructions` counts
//! instructions, which do not depend on how busy the machine is.

mod support;

use std::mem::take;
use std::time::{Duration, Instant};
use support::{BEGUN, GROUP_COUNT, decide, gtid};
use synod_coordinator_core::durable::Recovered;
use synod_coordinator_core::effects::{Effects, GroupCommit, Told, Unsynced};
use synod_coordinator_core::replica::{Config, Input, Replica, RoleName};
use synod_coordinator_core::time::{Now, Timestamp};
use synod_proto::command::Proposal;
use synod_proto::ids::{Incarnation, Lineage, ProcessNonce, ReplicaId, RequestId, ResourceId, SessionId};
use synod_proto::limits::DEADLINE_MS_DEFAULT;
use synod_proto::session::{Decision, Request, Response};
use synod_proto::version::ProtocolVersion;

/// As in the program `synod`.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// How many decisions are measured, and how many come before, so that the register is not empty.
const DECISION_COUNT: u64 = 100_000;

const DECISIONS_PER_MS: u64 = 3;

const SESSION_COUNT: u64 = 4;

fn database(session: u64) -> ResourceId {
    ResourceId(u128::from(session + 1).to_be_bytes())
}

struct Member {
    replica: Replica,
    gate: GroupCommit,
    mail: Vec<Input>,
}

struct Cluster {
    members: Vec<Member>,
    now: Now,
    leader: usize,
    lineage: Lineage,
    told: Vec<Told>,
    decided_count: u64,
}

impl Cluster {
    /// Elects a leader, and attaches the sessions.
    fn start() -> Self {
        let ids = [1, 2, 3].map(ReplicaId);
        let process = |id: ReplicaId| ProcessNonce(id.0.into());
        let members = ids.map(|id| {
            let config = Config::new(id, ids.into(), Incarnation([id.0; 16]));
            let others = ids.into_iter().filter(|peer| *peer != id);
            let connected = others.map(|peer| Input::PeerConnected {
                peer,
                process: process(peer),
                version: ProtocolVersion::NEWEST,
            });
            Member {
                replica: Replica::new(config, Recovered::default(), process(id), id.0.into()),
                gate: GroupCommit::default(),
                mail: connected.collect(),
            }
        });
        let mut cluster = Self {
            members: members.into(),
            now: Now {
                monotonic: Timestamp(1_000_000),
                wall: BEGUN,
            },
            leader: 0,
            lineage: Lineage([0; 16]),
            told: Vec::new(),
            decided_count: 0,
        };
        for index in 0..ids.len() {
            let effects = cluster.members[index].replica.start(cluster.now);
            cluster.follow(index, effects);
        }
        let leads = |member: &Member| member.replica.status().role == RoleName::Serving;
        while !cluster.members.iter().any(leads) {
            cluster.now.monotonic = cluster.now.monotonic.plus(10_000);
            assert!(
                cluster.now.monotonic.0 < 60_000_000,
                "nobody leads within a minute"
            );
            cluster
                .members
                .iter_mut()
                .for_each(|member| member.mail.push(Input::Tick));
            cluster.settle();
        }
        cluster.leader = cluster.members.iter().position(leads).expect("one leads");
        for session in 0..SESSION_COUNT {
            let resources = vec![database(session).into()];
            let attach = Request::Attach {
                request: RequestId(0),
                lineage: None,
                resources,
            };
            cluster.ask(session, attach);
        }
        cluster.settle();
        for told in take(&mut cluster.told) {
            if let Response::Attached { lineage, .. } = told.response {
                cluster.lineage = lineage;
            }
        }
        cluster
    }

    fn ask(&mut self, session: u64, request: Request) {
        let session = SessionId(session);
        self.members[self.leader]
            .mail
            .push(Input::Request { session, request });
    }

    /// Does what a step asks for.
    fn follow(&mut self, index: usize, mut effects: Effects<Unsynced>) {
        let Member { replica, gate, .. } = &mut self.members[index];
        let mut sent = effects.take_early();
        let mut told = effects.take_told();
        self.told.append(&mut told);
        replica.reuse_told(told);
        sent.extend(gate.push(effects).into_iter().flat_map(Effects::into_gated));
        while gate.next_write().is_some() {
            sent.extend(gate.on_synced().into_iter().flat_map(Effects::into_gated));
        }
        for envelope in sent {
            let to = usize::from(envelope.to.0) - 1;
            self.members[to].mail.push(Input::Envelope(envelope));
        }
    }

    /// Lets the replicas work until nothing is left to do.
    fn settle(&mut self) {
        while self.members.iter().any(|member| !member.mail.is_empty()) {
            for index in 0..self.members.len() {
                let mail = take(&mut self.members[index].mail);
                if !mail.is_empty() {
                    let effects = self.members[index].replica.step_many(self.now, mail);
                    self.follow(index, effects);
                }
            }
        }
    }

    /// Asks for the next group of decisions, and acknowledges what the last one delivered.
    fn ask_group(&mut self) {
        for Told { session, response } in take(&mut self.told) {
            match response {
                Response::Deliver { branch, resource, .. } => {
                    self.ask(session.0, Request::Acknowledge { branch, resource });
                }
                Response::Recorded {
                    decision: Decision::Committed,
                    ..
                } => self.decided_count += 1,
                Response::Watermark { .. } | Response::Prove { .. } => {}
                other => panic!("a session was told {other:?}"),
            }
        }
        for number in self.decided_count..self.decided_count + GROUP_COUNT {
            let mut decide = decide(number);
            decide.lineage = self.lineage;
            decide.gtid = gtid(self.now.wall, number);
            decide.deadline = self.now.wall.plus(DEADLINE_MS_DEFAULT);
            let Proposal::Commit { branches, .. } = &mut decide.proposal else {
                unreachable!("it commits")
            };
            for (branch, session) in branches.iter_mut().zip(number..) {
                branch.resource = database(session % SESSION_COUNT);
            }
            let (request, command) = (RequestId(number), decide.encode());
            self.ask(number % SESSION_COUNT, Request::Decide { request, command });
        }
        self.now.monotonic = self.now.monotonic.plus(GROUP_COUNT * 1_000 / DECISIONS_PER_MS);
        self.now.wall = self.now.wall.plus(GROUP_COUNT / DECISIONS_PER_MS);
    }
}

/// `./tests/compare --instructions` counts the instructions of the function with this name.
#[inline(never)]
fn settle_counted(cluster: &mut Cluster) {
    cluster.settle();
}

fn main() {
    // `cargo test` only wants to see it run.
    let is_bench = std::env::args().any(|argument| argument == "--bench");
    let decision_count = if is_bench { DECISION_COUNT } else { GROUP_COUNT };
    let mut cluster = Cluster::start();
    while cluster.decided_count < decision_count {
        cluster.ask_group();
        cluster.settle();
    }
    let mut elapsed = Duration::ZERO;
    let first = cluster.decided_count;
    while cluster.decided_count < first + decision_count {
        cluster.ask_group();
        let begun = Instant::now();
        settle_counted(&mut cluster);
        elapsed += begun.elapsed();
    }
    let each = elapsed.as_nanos() / u128::from(cluster.decided_count - first);
    println!("{} decisions, each in {each} ns", cluster.decided_count - first);
}

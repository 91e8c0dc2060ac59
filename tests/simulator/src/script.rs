//! Helpers for scripted tests: a stable world, test-owned sessions and proposals.

use crate::actors::{ActorId, SessionTransport, participant};
use crate::checkers::Violation;
use crate::clocks::true_wall;
use crate::identities::subject;
use crate::run::{populate, resource};
use crate::schedule::Micros;
use crate::world::{World, WorldSetup};
use synod_coordinator_core::replica::Config;
use synod_proto::auth::Role;
use synod_proto::command::{BranchRef, Decide, Proposal};
use synod_proto::history::EncodedReport;
use synod_proto::ids::{
    BranchId, CallId, ClusterId, ExecutionId, Gtid, ReplicaId, RequestId, ResourceId, SessionId, UnixMillis,
};
use synod_proto::routing::RoutingHints;
use synod_proto::session::{AbortCause, AbortKind, Decision, SessionRequest, SessionResponse};

/// Time limit for electing a leader: two election timeouts and a few round trips.
pub const ELECTION_US: Micros = 2_500_000;

/// Returns a world with a serving leader to which `participant_count` participants are attached.
pub fn started(setup: WorldSetup, participant_count: u32) -> Result<(World, Vec<ActorId>), Violation> {
    started_with(setup, participant_count, |_| {})
}

/// Like [`started`], but with an adapted replica configuration.
pub fn started_with(
    setup: WorldSetup,
    participant_count: u32,
    adapt: impl Fn(&mut Config),
) -> Result<(World, Vec<ActorId>), Violation> {
    start(World::with_config(setup, adapt)?, participant_count)
}

/// Waits for a leader, and attaches `participant_count` participants to it.
pub(crate) fn start(mut world: World, participant_count: u32) -> Result<(World, Vec<ActorId>), Violation> {
    world.wait_until(ELECTION_US, "an initial leader", |world| {
        world.serving().is_some()
    })?;
    let profile = crate::actors::initiator::InitiatorProfile::single();
    let (participants, _) = populate(
        &mut world,
        (participant_count, participant::ParticipantProfile::PLAIN),
        (0, &profile),
    );
    let is_attached = |world: &World| {
        (0..participant_count).all(|number| {
            world
                .checkers
                .log
                .reference()
                .databases()
                .contains(resource(number))
        })
    };
    world.wait_until(ELECTION_US, "participants are attached", is_attached)?;
    // Wait until the responses have reached them.
    world.run_for(100_000)?;
    Ok((world, participants))
}

/// Like [`started`], but every replica uses the real log, with this segment size.
pub fn started_on_logs(
    setup: WorldSetup,
    participant_count: u32,
    segment_bytes: u64,
) -> Result<(World, Vec<ActorId>), Violation> {
    let mut world = World::new(setup)?;
    world.attach_logs(segment_bytes);
    start(world, participant_count)
}

/// A session that the test itself drives.
#[derive(Clone, Copy, Debug)]
pub struct TestSession {
    pub session: SessionId,
    next_request: u64,
}

impl TestSession {
    pub fn open(world: &mut World, replica: ReplicaId) -> Self {
        Self {
            session: world.open_session(replica),
            next_request: 0,
        }
    }

    /// Like [`open`](Self::open), but as an operator in a run with authentication.
    pub fn of_operator(world: &mut World, replica: ReplicaId) -> Self {
        let operator = subject(Role::Operator, "admin");
        Self {
            session: world.open_session_as(replica, operator, SessionTransport::Unordered),
            next_request: 0,
        }
    }

    /// Opens a session to the serving leader.
    pub fn at_leader(world: &mut World) -> Self {
        let leader = world.serving().expect("a leader is serving");
        Self::open(world, leader)
    }

    pub fn next_request_id(&mut self) -> RequestId {
        self.next_request += 1;
        RequestId(self.next_request)
    }

    /// Sends a request and waits for the response.
    pub fn call(
        &mut self,
        world: &mut World,
        request: impl FnOnce(RequestId) -> SessionRequest,
    ) -> Result<SessionResponse, Violation> {
        let number = self.next_request_id();
        world.send_request(self.session, request(number));
        self.wait(world)
    }

    /// Waits for the session's next responses and returns the first.
    pub fn wait(&self, world: &mut World) -> Result<SessionResponse, Violation> {
        let session = self.session;
        world.wait_until(ELECTION_US, "a response", |world| world.has_responses(session))?;
        Ok(world.take_responses(session).remove(0))
    }

    /// Proposes an outcome without waiting.
    pub fn propose(&mut self, world: &mut World, decide: &Decide) -> RequestId {
        let (request, command) = (self.next_request_id(), decide.encode());
        world.send_request(
            self.session,
            SessionRequest::Decide {
                request,
                command,
                hints: RoutingHints::NONE,
                report: EncodedReport::NONE,
            },
        );
        request
    }

    /// Proposes an outcome and waits for the one that the log records.
    pub fn decision(&mut self, world: &mut World, decide: &Decide) -> Result<Decision, Violation> {
        match self.decide(world, decide)? {
            SessionResponse::Recorded { decision, .. } => Ok(decision),
            other => Err(Violation(format!("a proposal got the response {other:?}"))),
        }
    }

    /// Proposes an outcome and waits for the response.
    pub fn decide(&mut self, world: &mut World, decide: &Decide) -> Result<SessionResponse, Violation> {
        self.call(world, |request| SessionRequest::Decide {
            request,
            command: decide.encode(),
            hints: RoutingHints::NONE,
            report: EncodedReport::NONE,
        })
    }
}

/// Returns the coordinator's cluster id.
pub fn cluster_id(world: &World) -> ClusterId {
    world
        .checkers
        .log
        .reference()
        .cluster_id()
        .expect("the cluster id is established")
}

/// Returns a gtid whose begin time is `ahead_ms` after the true current time.
pub fn gtid(world: &World, number: u8, ahead_ms: i64) -> Gtid {
    let began_at = UnixMillis(true_wall(world.now()).0.saturating_add_signed(ahead_ms));
    Gtid::new(began_at, [number; 10])
}

/// Returns a branch of a database as a commit record names it.
pub fn named(number: u64, resource: ResourceId) -> BranchRef {
    let execution = ExecutionId(number + 1_000);
    BranchRef {
        call: CallId(number),
        execution,
        resource,
    }
}

pub fn branch(gtid: Gtid, named: &BranchRef) -> BranchId {
    BranchId {
        gtid,
        call: named.call,
        execution: named.execution,
    }
}

/// Returns a commit proposal for these branches, with a deadline 3 s after begin.
pub fn commit(world: &World, gtid: Gtid, branches: Vec<BranchRef>) -> Decide {
    propose(
        world,
        gtid,
        Proposal::Commit {
            branches,
            read_only_count: 0,
        },
    )
}

/// Prepares a branch in a database, and returns it with a commit proposal for it alone.
pub fn prepared_commit(world: &mut World, number: u8, resource: ResourceId) -> (BranchRef, Decide) {
    let gtid = gtid(world, number, 0);
    let named = named(u64::from(number), resource);
    prepare(world, gtid, &named);
    let decide = commit(world, gtid, vec![named.clone()]);
    (named, decide)
}

pub fn abort(world: &World, gtid: Gtid) -> Decide {
    let cause = AbortCause::new(AbortKind::Requested, "the test");
    propose(
        world,
        gtid,
        Proposal::Abort {
            cause,
            branches: Vec::new(),
        },
    )
}

/// Returns a proposal with a deadline 3 s after begin.
pub fn propose(world: &World, gtid: Gtid, proposal: Proposal) -> Decide {
    let deadline = gtid.began_at().plus(3_000);
    Decide {
        cluster_id: cluster_id(world),
        gtid,
        deadline,
        proposal,
        required_locks: Vec::new(),
    }
}

/// Prepares a branch in its database, as the participant would.
pub fn prepare(world: &mut World, gtid: Gtid, named: &BranchRef) {
    let cluster_id = cluster_id(world);
    world.databases.prepare(
        named.resource,
        branch(gtid, named),
        cluster_id,
        gtid.began_at().plus(3_000),
    );
}

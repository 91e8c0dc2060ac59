//! A scripted service's session with the leader, including leader discovery and reconnection.

use super::ActorContext;
use crate::rng::random_index;
use crate::schedule::Micros;
use synod_proto::ids::{ClusterId, InstanceId, ReplicaId, RequestId, ResourceId, SessionId};
use synod_proto::session::{Rejection, SessionRequest, SessionResponse};

/// Timeout for an attach request, after which another replica is tried.
const ATTACH_TIMEOUT_US: Micros = 600_000;

/// Time without a response to a pending request after which a session is considered dead.
const RESPONSE_TIMEOUT_US: Micros = 2_000_000;

/// Result of passing a response through a [`LeaderSession`].
#[derive(Debug)]
pub enum LeaderSessionEvent {
    /// The response was consumed by the session logic.
    Nothing,
    /// The session has become usable.
    Attached(ClusterId),
    Response(SessionResponse),
}

/// A session that discovers and follows the leader.
#[derive(Debug)]
pub struct LeaderSession {
    replicas: Vec<ReplicaId>,
    resources: Vec<ResourceId>,
    /// Set at each start of a service that has a database.
    instance: Option<InstanceId>,
    target: usize,
    session: Option<SessionId>,
    is_attached: bool,
    next_request: u64,
    attempt: u64,
    /// Time of the first request since the last response.
    waiting_since: Option<Micros>,
}

impl LeaderSession {
    /// Lowest timer token that the session uses; services use lower ones.
    pub const TOKEN_FLOOR: u64 = 1 << 48;

    pub fn new(replicas: Vec<ReplicaId>, resources: Vec<ResourceId>) -> Self {
        Self {
            replicas,
            resources,
            instance: None,
            target: 0,
            session: None,
            is_attached: false,
            next_request: 0,
            attempt: 0,
            waiting_since: None,
        }
    }

    pub fn instance(&self) -> Option<InstanceId> {
        self.instance
    }

    /// Returns the session if it is usable.
    pub fn ready(&self) -> Option<SessionId> {
        self.session.filter(|_| self.is_attached)
    }

    /// Returns whether the session has been unresponsive for long enough to try another replica.
    pub fn is_unresponsive(&self, now: Micros) -> bool {
        self.is_attached
            && self
                .waiting_since
                .is_some_and(|since| now - since > RESPONSE_TIMEOUT_US)
    }

    /// Allocates the id of a request that is about to be sent.
    pub fn next_request_id(&mut self, now: Micros) -> RequestId {
        self.waiting_since.get_or_insert(now);
        self.next_request += 1;
        RequestId(self.next_request)
    }

    /// Closes the session and tries the hinted leader, or else the next replica.
    pub fn reconnect(&mut self, context: &mut ActorContext<'_>, leader: Option<ReplicaId>) {
        self.leave(context);
        let index = leader.and_then(|leader| self.replicas.iter().position(|one| *one == leader));
        self.target = index.unwrap_or((self.target + 1) % self.replicas.len());
        let pause = context.random.between(5_000, 60_000);
        self.wait(context, pause);
    }

    /// Resets the state after a process start.
    pub fn start(&mut self, context: &mut ActorContext<'_>) {
        let (replicas, resources, attempt) = (self.replicas.clone(), self.resources.clone(), self.attempt);
        let target = random_index(context.random, replicas.len());
        // Unique without a random draw, which would change the runs of saved plans.
        let run = (u128::from(context.own.0) + 1) << 64 | u128::from(attempt);
        *self = Self {
            instance: (!resources.is_empty()).then(|| InstanceId(run.to_be_bytes())),
            target,
            attempt,
            ..Self::new(replicas, resources)
        };
        self.wait(context, 0);
    }

    /// Handles a response. Responses on other sessions are dropped.
    pub fn on_response(
        &mut self,
        context: &mut ActorContext<'_>,
        session: SessionId,
        response: SessionResponse,
    ) -> LeaderSessionEvent {
        if self.session != Some(session) {
            return LeaderSessionEvent::Nothing;
        }
        self.waiting_since = None;
        match response {
            SessionResponse::Attached { cluster_id, .. } => {
                for resource in &self.resources {
                    context.databases.set_cluster_id(*resource, cluster_id);
                }
                if self.is_attached {
                    return LeaderSessionEvent::Nothing;
                }
                self.is_attached = true;
                LeaderSessionEvent::Attached(cluster_id)
            }
            SessionResponse::Rejected {
                rejection: Rejection::NotLeader { leader },
                ..
            } => {
                self.reconnect(context, leader);
                LeaderSessionEvent::Nothing
            }
            SessionResponse::Rejected {
                rejection: Rejection::ReadOnly { .. },
                ..
            } => {
                self.reconnect(context, None);
                LeaderSessionEvent::Nothing
            }
            other => LeaderSessionEvent::Response(other),
        }
    }

    /// Handles the end of a session, and reconnects if it was the current one.
    pub fn on_lost(&mut self, context: &mut ActorContext<'_>, session: SessionId) {
        if self.session == Some(session) {
            self.session = None;
            self.waiting_since = None;
            self.is_attached = false;
            let pause = context.random.between(5_000, 60_000);
            self.target = (self.target + 1) % self.replicas.len();
            self.wait(context, pause);
        }
    }

    pub fn on_wake(&mut self, context: &mut ActorContext<'_>, token: u64) {
        if token != Self::TOKEN_FLOOR + self.attempt || self.is_attached {
            return;
        }
        if self.session.is_some() {
            return self.reconnect(context, None);
        }
        let session = context.open(self.replicas[self.target]);
        self.session = Some(session);
        let request = self.next_request_id(context.now);
        let cluster_id = self
            .resources
            .first()
            .and_then(|resource| context.databases.cluster_id(*resource));
        context.send_request(
            session,
            SessionRequest::Attach {
                request,
                cluster_id,
                instance: self.instance,
                resources: self.resources.iter().copied().map(Into::into).collect(),
                for_recovery: false,
            },
        );
        self.wait(context, ATTACH_TIMEOUT_US);
    }

    fn leave(&mut self, context: &mut ActorContext<'_>) {
        if let Some(session) = self.session.take() {
            context.close(session);
        }
        self.waiting_since = None;
        self.is_attached = false;
    }

    fn wait(&mut self, context: &mut ActorContext<'_>, delay: Micros) {
        self.attempt += 1;
        context.wake_after(delay, Self::TOKEN_FLOOR + self.attempt);
    }
}

//! A scripted participant: it prepares branches, votes, applies outcomes and inquires about those that do not
//! arrive.
//!
//! Implements the work, prepare and completion phases, following T8 (a branch that voted waits and inquires),
//! T11 (cluster id) and T14 (work past its deadline or too far in the future is rejected).

use super::databases::RowState;
use super::leader_session::{LeaderSession, LeaderSessionEvent};
use super::{Actor, ActorContext, ActorId, ActorMessage, CallVote};
use crate::identities;
use crate::schedule::Micros;
use synod_proto::auth::Subject;
use synod_proto::command::BranchRef;
use synod_proto::ids::{
    BranchId, ClusterId, ExecutionId, Gtid, ReplicaId, ResourceId, SessionId, UnixMillis,
};
use synod_proto::limits::MAX_CLOCK_SKEW_MS;
use synod_proto::routing::RoutedBranch;
use synod_proto::session::{InquiryResult, Outcome, SessionRequest, SessionResponse};

/// Interval between scans for prepared branches that are past their deadline.
const INQUIRY_US: Micros = 700_000;

/// Probabilities of a participant's behaviors.
#[derive(Clone, Copy, Debug)]
pub struct ParticipantProfile {
    /// Share of calls that are read-only, in parts per million.
    pub read_only_ppm: u64,
    /// Share of calls that vote to abort, in parts per million.
    pub abort_ppm: u64,
    /// Share of acknowledgements that are omitted, in parts per million.
    pub forget_ppm: u64,
}

impl ParticipantProfile {
    /// Votes to commit and acknowledges everything.
    pub const PLAIN: Self = Self {
        read_only_ppm: 0,
        abort_ppm: 0,
        forget_ppm: 0,
    };
    /// A mix of all behaviors.
    pub const MIXED: Self = Self {
        read_only_ppm: 100_000,
        abort_ppm: 50_000,
        forget_ppm: 100_000,
    };
}

const POLL: u64 = 1;

#[derive(Debug)]
pub struct ScriptedParticipant {
    resource: ResourceId,
    subject: Subject,
    profile: ParticipantProfile,
    link: LeaderSession,
    /// A newly started process inquires about every prepared branch, regardless of its deadline.
    is_fresh: bool,
}

impl ScriptedParticipant {
    pub fn new(resource: ResourceId, replicas: Vec<ReplicaId>, profile: ParticipantProfile) -> Self {
        Self {
            resource,
            subject: identities::service_of(resource),
            profile,
            link: LeaderSession::new(replicas, vec![resource]),
            is_fresh: true,
        }
    }

    /// Makes the participant another service than the database's own.
    #[must_use]
    pub fn with_subject(self, subject: Subject) -> Self {
        Self { subject, ..self }
    }

    fn on_call(
        &mut self,
        context: &mut ActorContext<'_>,
        branch: BranchId,
        cluster_id: ClusterId,
        deadline: UnixMillis,
    ) -> CallVote {
        let known = context.databases.cluster_id(self.resource);
        let is_ahead = branch.gtid.began_at() > context.wall.plus(MAX_CLOCK_SKEW_MS);
        if known != Some(cluster_id)
            || is_ahead
            || context.wall >= deadline
            || context.happens(self.profile.abort_ppm)
        {
            return CallVote::Abort;
        }
        if context.happens(self.profile.read_only_ppm) {
            return CallVote::ReadOnly;
        }
        context
            .databases
            .prepare(self.resource, branch, cluster_id, deadline);
        let BranchId { call, execution, .. } = branch;
        let branch = BranchRef {
            call,
            execution,
            resource: self.resource,
        };
        let instance = self.link.instance();
        CallVote::Commit(RoutedBranch { branch, instance })
    }

    fn inquire(&mut self, context: &mut ActorContext<'_>) {
        let Some(session) = self.link.ready() else { return };
        for (branch, row) in context.databases.in_doubt(self.resource) {
            if self.is_fresh || context.wall >= row.deadline {
                let (resource, cluster_id, deadline) = (self.resource, row.cluster_id, row.deadline);
                context.send_request(
                    session,
                    SessionRequest::Inquire {
                        branch,
                        resource,
                        cluster_id,
                        deadline,
                    },
                );
            }
        }
        self.is_fresh = false;
    }

    fn prove(&self, context: &mut ActorContext<'_>, session: SessionId, query_id: u64, gtids: &[Gtid]) {
        let resource = self.resource;
        for branch in context.databases.branches(resource) {
            let is_committed = context.databases.state(resource, branch) == Some(RowState::Committed);
            if is_committed && gtids.contains(&branch.gtid) {
                context.send_request(session, SessionRequest::Acknowledge { branch, resource });
            }
        }
        context.send_request(session, SessionRequest::Proved { resource, query_id });
    }

    fn on_outcome(
        &mut self,
        context: &mut ActorContext<'_>,
        session: SessionId,
        branch: BranchId,
        outcome: Outcome,
    ) {
        context.databases.finish(self.resource, branch, outcome);
        if outcome == Outcome::Committed && !context.happens(self.profile.forget_ppm) {
            context.send_request(
                session,
                SessionRequest::Acknowledge {
                    branch,
                    resource: self.resource,
                },
            );
        }
    }
}

impl Actor for ScriptedParticipant {
    fn subject(&self, _: ActorId) -> Subject {
        self.subject.clone()
    }

    fn on_start(&mut self, context: &mut ActorContext<'_>) {
        self.is_fresh = true;
        self.link.start(context);
        context.wake_after(INQUIRY_US, POLL);
    }

    fn on_response(&mut self, context: &mut ActorContext<'_>, session: SessionId, response: SessionResponse) {
        match self.link.on_response(context, session, response) {
            LeaderSessionEvent::Attached(_) => self.inquire(context),
            LeaderSessionEvent::Response(SessionResponse::Deliver { branch, outcome, .. }) => {
                self.on_outcome(context, session, branch, outcome);
            }
            LeaderSessionEvent::Response(SessionResponse::InquiryResponse { branch, result }) => match result
            {
                InquiryResult::Committed => self.on_outcome(context, session, branch, Outcome::Committed),
                InquiryResult::Aborted => self.on_outcome(context, session, branch, Outcome::Aborted),
                InquiryResult::Undecided => {}
            },
            LeaderSessionEvent::Response(SessionResponse::Prove { query_id, gtids, .. }) => {
                self.prove(context, session, query_id, &gtids);
            }
            LeaderSessionEvent::Response(_) | LeaderSessionEvent::Nothing => {}
        }
    }

    fn on_session_lost(&mut self, context: &mut ActorContext<'_>, session: SessionId) {
        self.link.on_lost(context, session);
    }

    fn on_message(&mut self, context: &mut ActorContext<'_>, from: ActorId, message: ActorMessage) {
        if let ActorMessage::Call {
            gtid,
            call,
            deadline,
            cluster_id,
        } = message
        {
            let branch = BranchId {
                gtid,
                call,
                execution: ExecutionId(context.random.next_u64()),
            };
            let vote = self.on_call(context, branch, cluster_id, deadline);
            context.send(from, ActorMessage::Reply { gtid, call, vote });
        }
    }

    fn on_wake(&mut self, context: &mut ActorContext<'_>, token: u64) {
        if token >= LeaderSession::TOKEN_FLOOR {
            return self.link.on_wake(context, token);
        }
        self.inquire(context);
        let pause = INQUIRY_US + context.random.between(0, INQUIRY_US);
        context.wake_after(pause, POLL);
    }
}

//! Admits calls and branches to a scope, or explains why it rejects them.

use std::sync::Arc;
use std::time::Instant;

use synod_participant_core::scope::{BranchMode, BranchStart, SavepointWork};
use synod_participant_core::transaction::{CallRejection, VoteIgnoreReason};
use synod_participant_core::verdict::{PartFailure, WorkResult};
use synod_proto::history::SpanKind;
use synod_proto::ids::{BranchId, CallId, ExecutionId, ResourceId};
use synod_proto::session::Rejection;

use super::pending::{PendingBranch, PendingCall};
use super::scope::{ALREADY_DECIDED, Expiry, IdleBranch, Scope, ScopeState};
use super::{Attached, Error};
use crate::random::random_u64;
use crate::resource::{BranchContext, ResourceError, ResourceManager};
use crate::session::{Participant, WorkGuard};

/// The right to the guard of a database's branch.
pub(super) struct BranchReservation {
    pub(super) pending: PendingBranch,
    pub(super) start: BranchStart,
    /// The local transaction, if the branch is continued.
    pub(super) idle: Option<Box<dyn IdleBranch>>,
}

impl Scope {
    pub(crate) fn begin_call(self: &Arc<Self>, target: Arc<str>) -> Result<PendingCall, Error> {
        self.check_victim()?;
        let mut state = self.state();
        let id = state.core.call();
        let id = id.map_err(|rejected| self.branch_rejection_error(&state, rejected))?;
        state.recorder.start_call(id, &target);
        state.savepoints.on_work(SavepointWork::Call(id));
        state.record_call(id, target).sent_at = Some(Instant::now());
        state.core.on_possible_step();
        self.start_reporting(&mut state);
        let call = PendingCall::new(self, state.core.votes.context(id));
        drop(state);
        // The callee may still reach the coordinator, and would prepare a branch that this process cannot commit.
        if let Err(error) = self.participant().check_available() {
            call.rule_out_step();
            call.fail(&error.to_string(), PartFailure::Transient, None);
            return Err(error);
        }
        Ok(call)
    }

    /// Reserves the guard for a database.
    pub(super) fn begin_branch<R: ResourceManager>(
        self: &Arc<Self>,
        database: &Attached<R>,
        mode: BranchMode,
    ) -> Result<BranchReservation, Error> {
        let (mut state, resource) = (self.state(), database.id());
        let start = state.core.begin(resource, mode, || ExecutionId(random_u64()));
        let start = start.map_err(|rejected| self.branch_rejection_error(&state, rejected))?;
        let (BranchStart::New(id) | BranchStart::Continue(id) | BranchStart::Shared(id)) = start;
        state.record_call(id.call, database.label().clone());
        if let BranchStart::New(id) = start {
            self.watch_branch(&mut state, id, database);
        }
        let kind = match start {
            BranchStart::New(_) | BranchStart::Continue(_) => SpanKind::Branch,
            BranchStart::Shared(_) => SpanKind::SharedBranch,
        };
        state.recorder.start_on_database(id.call, kind, resource);
        self.start_watchdog(&mut state);
        Ok(BranchReservation {
            pending: PendingBranch::new(self, id),
            start,
            idle: state.idle.remove(&id.call),
        })
    }

    /// Checks that a branch may begin on this database.
    pub(super) fn admit(
        &self,
        branch: BranchId,
        resource: ResourceId,
        attached_to: &Participant,
    ) -> Result<BranchContext, Error> {
        if let Some(expiry) = &self.state().expiry {
            return Err(self.expiry_error(expiry));
        }
        let session = self.participant().session();
        // One session must track a branch from its begin until its outcome.
        if !std::ptr::eq(session, attached_to.session()) {
            let text = "the database is attached to another `Participant`; use one participant for the \
                 transaction, the layer and all databases of a service";
            return Err(Error::Invalid(text.to_owned()));
        }
        if session.is_decided(self.gtid()) {
            return Err(self.expiry_error(&Expiry::Revoked(ALREADY_DECIDED.to_owned())));
        }
        // A read-only branch needs no outcome, so an outage cannot leave it holding locks.
        if !self.is_read_only() {
            self.participant().check_available()?;
        }
        let cluster_id = session.attached_cluster_id(resource).ok_or_else(|| {
            if let Some(Rejection::Denied { text }) = session.rejection(resource) {
                return Error::Invalid(text);
            }
            let last_seen = session.last_seen();
            Error::Unavailable(format!("the database is not yet registered with it ({last_seen})").into())
        })?;
        Ok(BranchContext {
            branch,
            cluster_id,
            deadline: self.deadline,
        })
    }

    /// Registers a dedicated branch with the session, which then reports a decision without it.
    pub(super) fn work_started(&self, branch: BranchId, resource: ResourceId) -> WorkGuard {
        self.participant()
            .session()
            .branch_started(branch, resource, self.decided.clone())
    }

    /// Registers a shared branch, which a failure of this scope then rolls back.
    pub(super) fn joined_shared<R: ResourceManager>(
        self: &Arc<Self>,
        branch: BranchId,
        database: &Attached<R>,
    ) {
        let mut state = self.state();
        state.shared.push(branch);
        state.committable.insert(branch, database.id());
        self.watch_branch(&mut state, branch, database);
    }

    pub(super) fn discard(&self, call: CallId) -> Result<(), Error> {
        let discarded = self.state().core.discard(call);
        match discarded {
            Ok(()) | Err(VoteIgnoreReason::Discarded) => {
                self.state().recorder.discard(call);
                Ok(())
            }
            Err(VoteIgnoreReason::Closed) => Err(self.rejection_error(CallRejection::Closed)),
            Err(VoteIgnoreReason::Overlap) => self.check_overlap(),
            Err(_) => Err(Error::Invalid(format!(
                "no call {call} was made in this transaction"
            ))),
        }
    }

    pub(super) fn discard_branch(&self, resource: ResourceId) -> Result<(), Error> {
        let mut state = self.state();
        let discarded = state.core.discard_branch(resource);
        discarded.map_err(|rejected| self.branch_rejection_error(&state, rejected))?;
        let ScopeState { core, idle, .. } = &mut *state;
        idle.retain(|&call, _| core.has_branch(call));
        Ok(())
    }

    /// Fails if the transaction is known to have overlapping branches.
    pub(crate) fn check_overlap(&self) -> Result<(), Error> {
        self.state().overlap_error().map_or(Ok(()), Err)
    }

    /// Records that the try of a step is about to start.
    pub(crate) fn record_step(&self) {
        self.state().core.on_possible_step();
    }

    /// Explains why a branch was rolled back or overlaps another, if that is the reason for the rejection.
    pub(super) fn branch_rejection_error(&self, state: &ScopeState, rejected: CallRejection) -> Error {
        match (&state.expiry, rejected) {
            (Some(expiry), CallRejection::RolledBack) => self.expiry_error(expiry),
            (None, CallRejection::RolledBack) => match state.core.votes.failure() {
                Some(failed) if state.judge(WorkResult::Failed).retry.is_advised() => {
                    ResourceError::RolledBack {
                        cause: failed.cause.text,
                    }
                    .into()
                }
                _ => self.rejection_error(rejected),
            },
            (_, CallRejection::Overlap) => state.overlap_error().expect("the core keeps an overlap"),
            _ => self.rejection_error(rejected),
        }
    }

    pub(super) fn rejection_error(&self, rejected: CallRejection) -> Error {
        match rejected {
            CallRejection::NoCoordinator => self.participant().check_available().err().unwrap_or_else(|| {
                let last_seen = self.participant().session().last_seen();
                Error::Unavailable(
                    format!("it was not reached before the transaction began ({last_seen})").into(),
                )
            }),
            CallRejection::Closed | CallRejection::RolledBack => Error::Closed {
                gtid: self.gtid(),
                message: rejected.to_string(),
            },
            rejected => Error::Invalid(rejected.to_string()),
        }
    }
}

impl ScopeState {
    fn overlap_error(&self) -> Option<Error> {
        Some(Error::Overlap(self.core.votes.overlap()?.to_owned()))
    }
}

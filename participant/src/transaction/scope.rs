//! One process's scope in a running global transaction: the core's [`TransactionScope`], shared between tasks,
//! plus the idle local transactions and per-call details for error messages. The initiator's
//! [`Transaction`](crate::Transaction) has one scope, as does each incoming call at a server.

use std::any::Any;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use http::StatusCode;
use synod_participant_core::call_context::CallContext;
use synod_participant_core::scope::TransactionScope;
use synod_participant_core::verdict::{EndlessWait, PartFailure};
use synod_proto::history::SpanKind;
use synod_proto::ids::{BranchId, CallId, ExecutionId, Gtid, ResourceId, UnixMillis};
use synod_proto::text::redact_urls;
use tokio::task::AbortHandle;
use tokio_util::sync::CancellationToken;

use super::Error;
use super::outcome::OutcomeCell;
use super::report::ReportRecorder;
use super::savepoint::OpenSavepoints;
use super::watched::{WatchedBranch, WatchedClaim};
use crate::error::text::error_message;
use crate::error::{BoxError, is_retryable};
use crate::locks::Lock;
use crate::random::random_u64;
use crate::resource::{PrepareResult, ResourceError, SnapshotPoint};
use crate::session::Participant;
use crate::trace::ScopeSpan;

/// Rollback reason for a branch whose transaction was decided before the branch could prepare.
pub(super) const ALREADY_DECIDED: &str = "the transaction was already decided without this branch";

pub(super) const CALL_DROPPED: &str = "the call was dropped before its response arrived";
pub(super) const TRY_DROPPED: &str = "the try was dropped before it completed";

pub(crate) type Hook = BoxFuture<'static, Result<(), BoxError>>;

/// The reason that a scope's branches were rolled back before its work had finished.
#[derive(Clone, Debug)]
pub(super) enum Expiry {
    Deadline,
    Revoked(String),
    Victim(EndlessWait),
}

/// A local transaction that no guard holds, with its type erased. Dropping it rolls it back.
pub(crate) trait IdleBranch: Any + Send {
    /// Offers this branch's work to the scope's other branch on the same database. If that accepts, this one is prepared
    /// only after it, and votes read-only.
    fn delegate_to(&mut self, _other: &mut dyn IdleBranch) -> bool {
        false
    }

    fn snapshot_point(&self) -> Option<SnapshotPoint> {
        None
    }

    fn span_kind(&self) -> SpanKind {
        SpanKind::Prepare
    }

    fn prepare(self: Box<Self>) -> BoxFuture<'static, Result<PrepareResult, ResourceError>>;
}

pub(crate) struct Scope {
    participant: Participant,
    gtid: Gtid,
    pub(super) deadline: UnixMillis,
    pub(super) began_at: Instant,
    is_initiator: bool,
    state: Mutex<ScopeState>,
    /// Cancelled by the session when the transaction is decided without this scope's branches.
    pub(super) decided: CancellationToken,
    /// Cancelled when the scope expires.
    pub(super) expired: CancellationToken,
    /// Cancelled when the scope expires while a guard is alive or a lock is awaited. Only cancelling the work ends those.
    pub(super) interrupted: CancellationToken,
    span: ScopeSpan,
    /// Set only at the initiator.
    pub(super) outcome: OutcomeCell,
}

pub(super) struct ScopeState {
    pub(super) core: TransactionScope,
    /// Details of each call and branch.
    pub(super) calls: BTreeMap<CallId, CallInfo>,
    /// By the branch's call id.
    pub(super) idle: BTreeMap<CallId, Box<dyn IdleBranch>>,
    /// The shared branches that contain work of this scope.
    pub(super) shared: Vec<BranchId>,
    /// This scope's prepared and shared branches, for whose commit its hooks wait.
    pub(super) committable: BTreeMap<BranchId, ResourceId>,
    /// `None` for one whose savepoint was rolled back.
    pub(super) hooks: Vec<Option<Hook>>,
    pub(super) savepoints: OpenSavepoints,
    /// Why the handler votes to abort, whatever it responds.
    pub(super) refusal: Option<String>,
    /// The status of the handler's response, once its adapter has reported it.
    pub(super) own_status: Option<StatusCode>,
    pub(super) watched: Vec<WatchedBranch>,
    pub(super) claims: Vec<WatchedClaim>,
    /// The required locks that the work has taken, which are released with the outcome.
    pub(super) kept_locks: Vec<Lock>,
    /// Whether the scope is in the session's registry of waiters.
    pub(super) is_waiter: bool,
    /// The task that expires the scope and reports its progress. It runs from the first work or label until the votes are in.
    pub(super) watchdog: Option<AbortHandle>,
    pub(super) expiry: Option<Expiry>,
    pub(super) recorder: ReportRecorder,
}

pub(super) struct CallInfo {
    pub(super) target: Arc<str>,
    /// Set only for a call to another service.
    pub(super) sent_at: Option<Instant>,
    pub(super) ended_at: Option<Instant>,
}

impl std::fmt::Debug for Scope {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Scope")
            .field("gtid", &self.gtid)
            .finish_non_exhaustive()
    }
}

impl Scope {
    pub(super) fn for_initiator(
        participant: Participant,
        gtid: Gtid,
        deadline: UnixMillis,
        outcome: OutcomeCell,
        is_read_only: bool,
    ) -> Arc<Self> {
        let session = participant.session();
        let can_commit = session.outage().is_none() && !session.is_in_lost_range(gtid.began_at());
        let cluster_id = session.cluster_id().filter(|_| is_read_only || can_commit);
        let mut core = TransactionScope::for_initiator(cluster_id, gtid, deadline, random_u64());
        core.set_route_name("the initiator");
        if is_read_only {
            core.set_read_only();
        }
        Self::new(participant, core, true, outcome)
    }

    /// Creates the scope of an incoming call, with a new execution id.
    pub(crate) fn for_incoming_call(participant: Participant, context: &CallContext) -> Arc<Self> {
        let core = TransactionScope::incoming(context, ExecutionId(random_u64()), random_u64());
        Self::new(participant, core, false, OutcomeCell::default())
    }

    fn new(
        participant: Participant,
        core: TransactionScope,
        is_initiator: bool,
        outcome: OutcomeCell,
    ) -> Arc<Self> {
        Arc::new(Self {
            participant,
            gtid: core.votes.gtid(),
            deadline: core.votes.deadline(),
            began_at: Instant::now(),
            is_initiator,
            state: Mutex::new(ScopeState {
                core,
                calls: BTreeMap::new(),
                idle: BTreeMap::new(),
                shared: Vec::new(),
                committable: BTreeMap::new(),
                hooks: Vec::new(),
                savepoints: OpenSavepoints::default(),
                refusal: None,
                own_status: None,
                watched: Vec::new(),
                claims: Vec::new(),
                kept_locks: Vec::new(),
                is_waiter: false,
                watchdog: None,
                expiry: None,
                recorder: ReportRecorder::new(),
            }),
            decided: CancellationToken::new(),
            expired: CancellationToken::new(),
            interrupted: CancellationToken::new(),
            outcome,
            span: ScopeSpan::default(),
        })
    }

    pub(crate) fn participant(&self) -> &Participant {
        &self.participant
    }

    pub(crate) fn gtid(&self) -> Gtid {
        self.gtid
    }

    pub(crate) fn is_initiator(&self) -> bool {
        self.is_initiator
    }

    pub(crate) fn span(&self) -> &ScopeSpan {
        &self.span
    }

    /// Returns the time left until the deadline, according to the local clock.
    pub(crate) fn remaining(&self) -> Duration {
        self.participant.time_until(self.deadline)
    }

    /// Locks the state. The guard is never held across an await. Poisoning is ignored, because a panic cannot
    /// leave the votes partially updated.
    pub(super) fn state(&self) -> MutexGuard<'_, ScopeState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn set_route_name(&self, name: &str) {
        self.state().core.set_route_name(name);
    }

    pub(crate) fn route_name(&self) -> String {
        self.state().core.route_name().to_owned()
    }

    pub(crate) fn set_read_only(&self) {
        self.state().core.set_read_only();
    }

    pub(crate) fn is_read_only(&self) -> bool {
        self.state().core.is_read_only()
    }

    /// Returns the time from the scope's begin until `time`, or zero for an earlier time.
    pub(super) fn age_at(&self, time: Instant) -> Duration {
        time.saturating_duration_since(self.began_at)
    }
}

impl ScopeState {
    pub(super) fn record_call(&mut self, call: CallId, target: Arc<str>) -> &mut CallInfo {
        let info = CallInfo {
            target,
            sent_at: None,
            ended_at: None,
        };
        self.calls.entry(call).insert_entry(info).into_mut()
    }

    /// Returns the cause for a branch's abort vote, and adds the database's name to a database error.
    pub(super) fn record_branch_failure(&mut self, call: CallId, error: &mut Error) -> String {
        let cause = redact_urls(&error_message(error));
        self.recorder.finish(call, Some(&cause));
        let failure = match error {
            Error::Resource {
                source: ResourceError::Overloaded,
                ..
            } => PartFailure::Overload,
            _ => PartFailure::transient_if(is_retryable(error)),
        };
        self.core.classify_failure(call, failure);
        let branch = &self.calls[&call].target;
        if let Error::Resource { target, .. } = error {
            *target = Some(branch.to_string());
        }
        format!("{cause} ({branch})")
    }
}

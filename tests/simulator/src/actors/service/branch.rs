//! The guard of a branch's local transaction. Simulates the library's `transaction/branch.rs`.

use super::deadlock::WaitReporting;
use super::process_state::{ProcessState, SimWorkGuard};
use super::scope::SimScope;
use super::shared_branch::SimLoan;
use std::rc::Rc;
use synod::resource::{BranchContext, PrepareResult, ResourceManager};
use synod::stores::redb::RedbTransaction;
use synod_participant_core::branch::{LocalVote, PendingPrepare};
use synod_participant_core::scope::{BranchMode, BranchStart};
use synod_participant_core::session::SessionInput;
use synod_proto::ids::BranchId;

/// Rollback reason for a branch whose guard was dropped.
pub(super) const NOT_ENDED: &str = "the local transaction was dropped without `end`";

/// The application's guard of a local transaction. Dropping it without [`end`](Self::end) is a vote to abort.
pub(super) struct SimBranchGuard {
    pub(super) tx: Box<RedbTransaction>,
    owner: SimOwner,
    reservation: GuardReservation,
    _reporting: WaitReporting,
}

/// The recipient of the local transaction at `end`.
enum SimOwner {
    Scope(BranchContext, SimWorkGuard),
    Shared(SimLoan),
}

/// The local transaction of a dedicated branch while no guard holds it.
pub(super) struct SimIdleBranch {
    pub(super) tx: Box<RedbTransaction>,
    pub(super) context: BranchContext,
    pub(super) work: SimWorkGuard,
}

/// Votes to abort when it is dropped, unless the guard was returned.
struct GuardReservation {
    scope: Rc<SimScope>,
    id: BranchId,
    is_finished: bool,
}

impl SimBranchGuard {
    /// Begins or continues the scope's branch on this process's own database.
    pub(super) async fn begin(scope: &Rc<SimScope>, mode: BranchMode) -> Result<Self, String> {
        let (state, resource) = (&scope.state, scope.state.own_store().resource);
        let start = scope
            .part
            .borrow_mut()
            .begin(resource, mode, || state.execution());
        let start = start.map_err(|rejected| rejected.to_string())?;
        let (BranchStart::New(id) | BranchStart::Continue(id) | BranchStart::Shared(id)) = start;
        let reservation = GuardReservation {
            scope: scope.clone(),
            id,
            is_finished: false,
        };
        let idle = scope.idle.take();
        let (tx, owner) = match start {
            BranchStart::New(_) => {
                let context = scope.admit(id)?;
                let work = scope.watch(id);
                let tx = state.own_store().redb.begin(&context).await;
                (
                    tx.map_err(|error| error.to_string())?,
                    SimOwner::Scope(context, work),
                )
            }
            BranchStart::Continue(_) => {
                state.count("branch continued");
                let SimIdleBranch { tx, context, work } =
                    idle.expect("an idle branch has a local transaction");
                (tx, SimOwner::Scope(context, work))
            }
            BranchStart::Shared(_) => {
                let (tx, loan) = state.shared_branches.borrow(scope, id).await?;
                (tx, SimOwner::Shared(loan))
            }
        };
        Ok(Self {
            tx,
            _reporting: scope.report_waits(owner.branch()),
            owner,
            reservation,
        })
    }

    /// Returns the id under which the local transaction is prepared.
    pub(super) fn branch(&self) -> BranchId {
        self.owner.branch()
    }

    /// Ends this part of the work successfully.
    pub(super) fn end(self) {
        let Self {
            tx,
            owner,
            mut reservation,
            ..
        } = self;
        reservation.is_finished = true;
        let (scope, id) = (&reservation.scope, reservation.id);
        match owner {
            SimOwner::Scope(context, work) => {
                if scope.part.borrow_mut().end(id) {
                    scope.idle.set(Some(SimIdleBranch { tx, context, work }));
                }
            }
            SimOwner::Shared(loan) => loan.give_back(tx, scope, id),
        }
    }
}

impl SimOwner {
    fn branch(&self) -> BranchId {
        match self {
            Self::Scope(context, _) => context.branch,
            Self::Shared(loan) => loan.branch,
        }
    }
}

impl Drop for GuardReservation {
    fn drop(&mut self) {
        if !self.is_finished {
            self.scope.part.borrow_mut().roll_back(self.id, NOT_ENDED);
        }
    }
}

impl SimIdleBranch {
    pub(super) async fn prepare(self, state: &ProcessState, pending: PendingPrepare) -> LocalVote {
        let prepared = prepare(state, &self.context, self.tx).await;
        drop(self.work);
        state.count(match prepared {
            Ok(PrepareResult::ReadOnly) => "vote: read-only",
            Ok(PrepareResult::Durable) => "vote: commit",
            Err(_) => "prepare failed",
        });
        match prepared {
            Ok(prepared) => pending.complete(prepared),
            Err(cause) => pending.fail(cause),
        }
    }
}

/// Prepares a local transaction and reports it to the session.
pub(super) async fn prepare(
    state: &ProcessState,
    context: &BranchContext,
    tx: Box<RedbTransaction>,
) -> Result<PrepareResult, String> {
    let store = state.own_store();
    state.disk_latency().await;
    let prepared = store.prepare(context, tx).await;
    state.disk_latency().await;
    if let Ok(PrepareResult::Durable) = prepared {
        state.input(SessionInput::Prepared {
            resource: store.resource,
            context: context.clone(),
        });
    }
    prepared.map_err(|error| error.to_string())
}

//! A handler that is the initiator of a transaction (T39), on the real scope and tables. Simulates the library's
//! `inbox/transactional.rs` and `session/completions.rs`.

use super::Messaging;
use crate::actors::service::bank::{self, GuardUse};
use crate::actors::service::branch::{SimBranchGuard, prepare};
use crate::actors::service::process_state::ProcessState;
use crate::actors::service::scope::{CallRetryPolicy, SimScope};
use crate::actors::service::{CallWork, Leg, LegKind};
use std::rc::Rc;
use std::time::Duration;
use synod::inbox::Delivery;
use synod::inbox::store::{BaseStore as _, InboxStore as _};
use synod::outbox::SendError;
use synod::resource::ResourceManager as _;
use synod_participant_core::inbox::{InboxAction, decide};
use synod_participant_core::scope::BranchMode;
use synod_participant_core::session::{CallerReply, CallerRequest, proves_completion};
use synod_proto::ids::Gtid;
use synod_proto::session::Decision;

const DEADLINE_MS: u64 = 6_000;
const COMPLETION_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns whether the coordinator reports in time that a committed transaction is complete.
pub(super) async fn is_complete(process: &ProcessState, gtid: Gtid, timeout: Duration) -> bool {
    let branch_count = 0;
    let query = CallerRequest::AwaitDelivery { gtid, branch_count };
    match process.request_coordinator(query, timeout).await {
        Ok(CallerReply::Delivered) => true,
        Ok(CallerReply::Failed(error)) => proves_completion(&error),
        _ => false,
    }
}

impl Messaging {
    /// Makes one attempt. Returns whether the handler has run.
    pub(super) async fn apply_in_transaction(
        &self,
        process: &Rc<ProcessState>,
        delivery: &Delivery,
    ) -> Result<bool, SendError> {
        let cluster_id = process.cluster_id.get().filter(|_| process.is_attached.get());
        let cluster_id = cluster_id.ok_or_else(|| SendError::unavailable("no coordinator"))?;
        let gtid = bank::new_gtid(process);
        let scope = SimScope::begun(process, cluster_id, gtid, gtid.began_at().plus(DEADLINE_MS));
        self.history()
            .handler_transactions
            .insert(gtid, (self.setup.resource, delivery.id.clone()));
        let committed = async {
            let is_new = self.record(&scope, delivery).await?;
            if is_new {
                self.work(&scope, delivery).await?;
                commit(&scope).await?;
            }
            Ok(is_new)
        };
        let is_new = committed.await;
        if is_new != Ok(true) {
            scope.abort_in_background();
        }
        let applied_by = match is_new.clone()? {
            true => Some(gtid),
            false => {
                self.count("duplicate of a transactional handler");
                let found = self.store().transaction_of(&self.setup.name, delivery).await;
                found.map_err(SendError::unavailable)?
            }
        };
        if let Some(gtid) = applied_by
            && !is_complete(process, gtid, COMPLETION_TIMEOUT).await
        {
            self.count("handled message waited for its transaction");
            return Err(SendError::unavailable("its transaction is incomplete"));
        }
        self.count("message applied in a transaction");
        // A forced message may have an earlier transaction, whose row is pruned.
        if !delivery.is_forced {
            let acknowledged = (self.setup.resource, delivery.id.clone());
            self.history().acknowledged.push(acknowledged);
        }
        is_new
    }

    /// Prepares the message's row, and returns whether it is new.
    async fn record(&self, scope: &Rc<SimScope>, delivery: &Delivery) -> Result<bool, SendError> {
        let (process, store) = (&scope.state, self.store());
        let begun = scope
            .part
            .borrow_mut()
            .begin_internal(self.setup.resource, || process.execution());
        let id = begun.map_err(SendError::unavailable)?;
        let context = scope.admit(id).map_err(SendError::unavailable)?;
        let _work = scope.watch(id);
        let mut tx = store.begin(&context).await.map_err(SendError::unavailable)?;
        let found = store
            .record_in_branch(&mut tx, &self.setup.name, delivery, scope.gtid)
            .await;
        let found = found.map_err(SendError::unavailable)?;
        if decide(delivery, found.first_row(), found.horizon, false)? != InboxAction::Apply {
            return Ok(false);
        }
        let prepared = prepare(process, &context, tx)
            .await
            .map_err(SendError::unavailable)?;
        if scope.part.borrow_mut().end(id) {
            scope.early_branch.set(Some((id, prepared)));
        }
        Ok(true)
    }

    /// Runs the handler in this service's database, and has another service write a row.
    async fn work(&self, scope: &Rc<SimScope>, delivery: &Delivery) -> Result<(), SendError> {
        let guard = SimBranchGuard::begin(scope, BranchMode::Dedicated).await;
        let mut guard = guard.map_err(SendError::unavailable)?;
        self.handle(&scope.state, delivery.clone(), &mut guard.tx).await?;
        guard.end();
        let leg = Leg {
            number: 0,
            kind: LegKind::Deposit { amount: 0 },
        };
        let work = CallWork {
            leg,
            nested_calls: Vec::new(),
            fails: false,
            is_shared: false,
            guard_use: GuardUse::End,
        };
        let retry_policy = CallRetryPolicy {
            attempts: 1,
            timeout_us: 3_000_000,
        };
        let callee = self.setup.callee.expect("a transactional handler has a callee");
        let (_, result) = scope.call(callee, &work, retry_policy).await;
        result.map_err(SendError::unavailable)?;
        let mut history = scope.state.history.borrow_mut();
        history.expected_legs.insert(scope.gtid, vec![leg]);
        Ok(())
    }
}

/// After an unknown outcome, the next attempt finds out.
async fn commit(scope: &SimScope) -> Result<(), SendError> {
    let request = scope.commit_request().await.map_err(SendError::unavailable)?;
    let request = request.expect("the transaction has branches");
    let decision = scope.commit(&request).await.map_err(SendError::unavailable)?;
    let _is_first = scope.part.borrow_mut().votes.on_decision(decision.clone());
    match decision {
        Decision::Committed => Ok(()),
        other => Err(SendError::unavailable(format!("{other:?}"))),
    }
}

//! Reports lock waits to the leader's deadlock detector, and fails its victims (T28). Simulates the library's
//! `transaction/deadlock.rs`, with redb's lock table in place of a server's lock views.
//!
//! Some observations are lost, late or false, and some victims ignore their error. None of that may affect an outcome.

use super::process_state::ProcessState;
use super::scope::SimScope;
use crate::schedule::Micros;
use futures::channel::oneshot;
use futures::future::{Either, select};
use std::rc::Rc;
use synod::resource::{Blocker, ResourceManager};
use synod_participant_core::session::SessionInput;
use synod_participant_core::verdict::EndlessWait;
use synod_proto::deadlock::{Wait, WaitKind, WaitReport};
use synod_proto::ids::{BranchId, Gtid};

const POLL_INTERVAL_US: Micros = 100_000;

/// Longer than the leader keeps a report.
const MAX_LATENESS_US: Micros = 1_500_000;

/// Share of the observed waits that have each kind of fault, in parts per million.
const FAULT_PPM: u64 = 30_000;

const IGNORED_ERROR_PPM: u64 = 300_000;

const CAUSE: &str = "the transaction is the victim of a deadlock";

/// Ends the reports about a branch when it is dropped.
pub(super) struct WaitReporting {
    _until_ended: oneshot::Sender<()>,
}

impl SimScope {
    /// Reports what a branch is waiting for while the application holds its guard.
    pub(super) fn report_waits(self: &Rc<Self>, branch: BranchId) -> WaitReporting {
        let (until_ended, mut ended) = oneshot::channel();
        let state = self.state.clone();
        let scope = Rc::downgrade(self);
        self.state.spawn(async move {
            while let Either::Right(_) = select(&mut ended, state.clock.sleep(POLL_INTERVAL_US)).await {
                state.waiters.borrow_mut().insert(branch, scope.clone());
                poll(&state, branch).await;
            }
            if state.waiters.borrow_mut().remove(&branch).is_some() {
                report(&state, branch, None);
            }
        });
        WaitReporting {
            _until_ended: until_ended,
        }
    }
}

async fn poll(state: &ProcessState, branch: BranchId) {
    let Some(Blocker::Transaction(blocker)) = state.own_store().redb.blocker(&branch).await else {
        return report(state, branch, None);
    };
    if state.happens(FAULT_PPM) {
        return state.count("lock wait not reported");
    }
    let is_false = state.happens(FAULT_PPM);
    if is_false {
        state.count("false lock wait reported");
    }
    let lateness_us = state
        .happens(FAULT_PPM)
        .then(|| state.random(|random| random.between(1, MAX_LATENESS_US)));
    if let Some(lateness_us) = lateness_us {
        state.count("lock wait reported late");
        state.clock.sleep(lateness_us).await;
    }
    report(state, branch, Some(if is_false { branch.gtid } else { blocker }));
    if lateness_us.is_some() {
        // The leader may respond before the report is withdrawn, although the branch has voted by now.
        state.clock.sleep(POLL_INTERVAL_US).await;
    }
}

fn report(state: &ProcessState, branch: BranchId, blocker: Option<Gtid>) {
    state.input(SessionInput::Waiting(WaitReport {
        branch,
        resource: state.own_store().resource,
        wait: blocker.map(|blocker| Wait {
            kind: WaitKind::Lock,
            blocker,
        }),
    }));
}

pub(super) fn fail_victim(state: &ProcessState, branch: BranchId, cycle_length: usize) {
    let scope = state
        .waiters
        .borrow()
        .get(&branch)
        .and_then(std::rc::Weak::upgrade);
    let wait = EndlessWait::Deadlock(CAUSE.to_owned());
    let Some(scope) = scope.filter(|scope| scope.part.borrow_mut().fail_as_victim(wait, CAUSE).is_some())
    else {
        return state.count("victim chosen after its work");
    };
    scope.is_victim.set(true);
    if cycle_length > 1 {
        state.count("deadlock between transactions resolved");
    }
    match state.happens(IGNORED_ERROR_PPM) {
        true => state.count("victim ignores its error"),
        false => scope.expire(CAUSE),
    }
}

//! A scope's fenced locks: the claims that its work has made, and the locks that it requires. The scope reports them as its
//! transaction's, so that the leader can see a deadlock that passes through them (T28).

use std::sync::Arc;

use synod_participant_core::session::WAIT_REPEAT_INTERVAL;
use synod_participant_core::slots::STALL_TIME;
use synod_proto::deadlock::ClaimReport;
use tokio::time::Instant;

use super::scope::{Scope, ScopeState};
use super::watched::WatchedClaim;
use crate::locks::Lock;
use crate::session::ClaimStatus;

impl Scope {
    pub(super) fn watch_claim(self: &Arc<Self>, state: &mut ScopeState, status: &Arc<ClaimStatus>) {
        let status = Arc::downgrade(status);
        state
            .claims
            .retain(|known| known.status.strong_count() > 0 && !known.status.ptr_eq(&status));
        state.claims.push(WatchedClaim {
            status,
            is_grant_reported: false,
            // By then the leader has queued the claim, unless it has granted it.
            report_at: Instant::now() + STALL_TIME,
        });
        self.register_as_waiter(state);
    }

    /// Reports a lock that the transaction requires. If the work has taken it, it is also kept until the outcome, since the
    /// work's variables are dropped before the commit.
    pub(super) fn on_required(self: &Arc<Self>, lock: &Lock) {
        let mut state = self.state();
        if state.expiry.is_some() {
            return;
        }
        self.watch_claim(&mut state, lock.status());
        if lock.status().claimant == Some(self.gtid()) {
            state.kept_locks.push(lock.clone_handle());
        }
    }

    pub(super) fn report_claims(&self) {
        let now = Instant::now();
        for watched in &mut self.state().claims {
            let Some(status) = watched.status.upgrade() else {
                continue;
            };
            let is_granted = status.is_granted();
            if now >= watched.report_at || is_granted != watched.is_grant_reported {
                watched.is_grant_reported = is_granted;
                watched.report_at = now + WAIT_REPEAT_INTERVAL;
                self.participant().session().report_claim(ClaimReport {
                    gtid: self.gtid(),
                    lease: status.lease,
                    claim: status.id,
                });
            }
        }
    }
}

impl ScopeState {
    pub(super) fn awaits_lock(&self) -> bool {
        let mut claims = self.claims.iter().filter_map(|watched| watched.status.upgrade());
        claims.any(|status| !status.is_granted())
    }
}

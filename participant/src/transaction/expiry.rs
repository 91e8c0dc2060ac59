//! Rolls back a scope whose work has not finished in time, or can no longer commit.

use std::sync::Arc;

use super::Error;
use super::scope::{ALREADY_DECIDED, Expiry, Scope, ScopeState};
use crate::confinement::{WorkKind, confine};
use crate::session::on_behalf_of;

impl Scope {
    pub(super) fn start_watchdog(self: &Arc<Self>, state: &mut ScopeState) {
        if state.watchdog.is_none() {
            state.watchdog = Some(tokio::spawn(self.clone().watch()).abort_handle());
        }
    }

    async fn watch(self: Arc<Self>) {
        self.expire(tokio::select! {
            biased;
            () = tokio::time::sleep(self.remaining()) => Expiry::Deadline,
            () = self.decided.cancelled() => Expiry::Revoked(ALREADY_DECIDED.to_owned()),
            never = self.report_progress() => match never {},
            never = self.monitor_waits() => match never {},
        });
    }

    /// Rolls back the branches that have not voted, so that they do not hold their locks for as long as the
    /// application holds the transaction.
    pub(super) fn expire(&self, expiry: Expiry) {
        let mut state = self.state();
        if state.core.is_closed() {
            return;
        }
        if state.core.is_in_use() || state.awaits_lock() {
            self.interrupted.cancel();
        }
        let cause = self.expiry_error(state.expiry.get_or_insert(expiry)).to_string();
        state.core.roll_back_all(&cause);
        state.idle.clear();
        state.kept_locks.clear();
        self.unwatch_all(&mut state);
        self.expired.cancel();
    }

    /// Runs the application's work, and cancels it if it uses a database's pool, or holds a guard or awaits a lock when the
    /// scope expires.
    pub(crate) async fn run<T>(self: &Arc<Self>, work: impl Future<Output = T>) -> Result<T, Error> {
        let kind = match self.is_initiator() {
            true => WorkKind::Initiator,
            false => WorkKind::Callee,
        };
        tokio::select! {
            biased;
            value = on_behalf_of(self.clone(), confine(kind, work)) => {
                value.map_err(|error| Error::Invalid(error.to_string()))
            }
            () = self.interrupted.cancelled() => {
                Err(self.expiry_error(self.state().expiry.as_ref().unwrap_or(&Expiry::Deadline)))
            }
        }
    }

    pub(super) fn expiry_error(&self, expiry: &Expiry) -> Error {
        let gtid = self.gtid();
        match expiry.clone() {
            Expiry::Deadline => Error::DeadlineExceeded { gtid },
            Expiry::Revoked(message) => Error::Closed { gtid, message },
            Expiry::Victim(wait) => Error::of_wait(wait),
        }
    }
}

//! A warning about old prepared transactions of other transaction managers. They hold locks and prevent the
//! removal of old row versions just as Synod's branches do, but Synod must never finish them.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

/// Age at which a transaction is reported, and the interval between reports. Same as for Synod's own branches.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(in crate::stores) struct ForeignBranches {
    state: Mutex<ForeignBranchesState>,
}

#[derive(Debug, Default)]
struct ForeignBranchesState {
    /// `XA RECOVER` does not report when a transaction was prepared.
    first_listed_at: BTreeMap<String, Instant>,
    warned_at: Option<Instant>,
}

impl ForeignBranches {
    /// Takes the names of all prepared transactions in a listing, and warns about the old foreign ones.
    pub(in crate::stores) fn on_listed(&self, database: &str, names: impl Iterator<Item = String>) {
        let now = Instant::now();
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let foreign = names.filter(|name| !name.starts_with("synod_"));
        let listed = foreign.map(|name| (state.first_listed_at.get(&name).copied().unwrap_or(now), name));
        state.first_listed_at = listed.map(|(since, name)| (name, since)).collect();

        let is_due = |since: Instant| now.duration_since(since) >= WARNING_INTERVAL;
        let old = state.first_listed_at.iter().filter(|(_, since)| is_due(**since));
        let count = old.clone().count();
        if let Some((oldest, since)) = old.min_by_key(|(_, since)| **since)
            && state.warned_at.is_none_or(is_due)
        {
            let seconds = now.duration_since(*since).as_secs();
            tracing::warn!(%database, count, ?oldest, "prepared transactions that are not Synod's have been in doubt for at least \
                 {seconds} s; their rows stay locked and the database cannot purge old row versions. Synod never finishes \
                 them; check the transaction manager that created them");
            state.warned_at = Some(now);
        }
    }
}

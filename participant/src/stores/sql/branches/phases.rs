//! The phases of the branches that this process knows, which order an abort and a prepare of the same branch.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use synod_proto::ids::BranchId;

use crate::resource::ResourceError;

#[cfg_attr(
    not(all(feature = "postgres", feature = "mysql")),
    expect(dead_code, reason = "each database has a phase of its own")
)]
pub(in crate::stores) enum BranchPhase {
    Working,
    /// Aborted before it was prepared.
    Aborted,
    Preparing,
    /// On PostgreSQL: known to be prepared under this name, by this process or another one.
    Prepared(String),
    /// On MySQL and MariaDB: being committed or rolled back.
    Finishing,
}

#[derive(Default)]
pub(in crate::stores) struct BranchPhases(Mutex<BTreeMap<BranchId, BranchPhase>>);

impl BranchPhases {
    pub(in crate::stores) fn lock(&self) -> MutexGuard<'_, BTreeMap<BranchId, BranchPhase>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(in crate::stores) fn set(&self, branch: BranchId, phase: BranchPhase) {
        self.lock().insert(branch, phase);
    }

    /// Forgets a branch whose transaction is dropped, unless its prepare has begun.
    pub(in crate::stores) fn remove_working(&self, branch: &BranchId) {
        let mut phases = self.lock();
        if let Some(BranchPhase::Working | BranchPhase::Aborted) = phases.get(branch) {
            phases.remove(branch);
        }
    }

    /// Fails if the branch has been aborted. Otherwise an abort is rejected from now on, until the prepare has ended.
    pub(in crate::stores) fn begin_prepare(&self, branch: BranchId) -> Result<(), ResourceError> {
        match self.lock().get_mut(&branch) {
            Some(phase @ BranchPhase::Working) => *phase = BranchPhase::Preparing,
            _ => return Err(ResourceError::Aborted { branch }),
        }
        Ok(())
    }

    /// Aborts a branch whose prepare has not begun. Returns `false` if it must be rolled back on the server instead.
    pub(in crate::stores) fn abort_working(&self, branch: BranchId) -> Result<bool, ResourceError> {
        match self.lock().get_mut(&branch) {
            Some(BranchPhase::Preparing | BranchPhase::Finishing) => Err(ResourceError::Busy { branch }),
            // The branch's work may continue for a while, but it can no longer be prepared.
            Some(phase @ (BranchPhase::Working | BranchPhase::Aborted)) => {
                *phase = BranchPhase::Aborted;
                Ok(true)
            }
            Some(BranchPhase::Prepared(_)) | None => Ok(false),
        }
    }
}

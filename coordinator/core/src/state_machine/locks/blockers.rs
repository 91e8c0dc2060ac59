//! What a queued claim is waiting for, for the deadlock detector (T28).

use super::{ClaimState, LockTable};
use alloc::vec::Vec;
use synod_proto::ids::{ClaimId, FencingToken, LeaseId};
use synod_proto::locks::{LockMode, LockName};

/// Maximum number of queued claims, and of holds of one lock, that are followed for one claim.
const MAX_FOLLOWED: usize = 64;

/// A lock whose holds keep a claim from being granted.
pub(crate) struct BlockingLock<'a> {
    pub(crate) name: &'a LockName,
    pub(crate) tokens: Vec<FencingToken>,
    /// Whether the end of any one hold is enough. Otherwise the claim needs the end of all.
    pub(crate) is_semaphore: bool,
}

impl LockTable {
    /// Returns the locks that block a claim, or none if it is not queued. Locks are granted in order, so these include the
    /// locks that block the first claim of each of its queues.
    pub(crate) fn blocking_locks(&self, lease: LeaseId, claim: ClaimId) -> Vec<BlockingLock<'_>> {
        let mut blocking: Vec<BlockingLock<'_>> = Vec::new();
        let mut claims = Vec::from([(lease, claim)]);
        for index in 0..MAX_FOLLOWED {
            let Some((lease, claim)) = claims.get(index) else {
                break;
            };
            let claimed = self.leases.get(lease).and_then(|lease| lease.claims.get(claim));
            let Some(claimed) = claimed.filter(|one| matches!(one.state, ClaimState::Waiting(_))) else {
                continue;
            };
            for name in &claimed.names {
                let head = self.queue_head(name).map(|(_, head)| head);
                claims.extend(head.filter(|head| !claims.contains(head)));
                let lock = &self.locks[name];
                if lock.is_available_for(claimed.mode) || blocking.iter().any(|known| known.name == name) {
                    continue;
                }
                let is_permit = |mode| matches!(mode, LockMode::Permit { .. });
                blocking.push(BlockingLock {
                    name,
                    tokens: lock.holds.keys().copied().take(MAX_FOLLOWED).collect(),
                    is_semaphore: is_permit(claimed.mode)
                        && lock.holds.values().all(|hold| is_permit(hold.mode)),
                });
            }
        }
        blocking
    }
}

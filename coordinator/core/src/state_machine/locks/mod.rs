//! The lock service's state machine: leases, the locks claimed under them, and small values.
//!
//! Invariants: fencing tokens increase strictly across grants. A claim is granted only while its lease is
//! alive and it heads the queues of all its names, in the same `apply` that made the locks available. A lock
//! that a committed transaction required stays pinned until that transaction is fully delivered, regardless
//! of its holder.
//!
//! This module reads no clock; the leader runs the lease timers. An expiry command names the lease's version,
//! and has no effect if the lease has changed since.

mod blockers;
mod validation;

use super::ApplyResult;
use crate::paxos::Slot;
use alloc::collections::{BTreeMap, VecDeque};
use alloc::format;
use alloc::string::{String, ToString};
use alloc::sync::Arc;
use alloc::vec::Vec;
use bytes::Bytes;
use core::ops::Bound::{Excluded, Included, Unbounded};
use serde::{Deserialize, Serialize};
use synod_proto::auth::Identity;
use synod_proto::command::RequiredLock;
use synod_proto::ids::{ClaimId, FencingToken, Gtid, LeaseId, Version};
use synod_proto::locks::{
    ForceRelease, LeaseGrant, LeaseStatus, LockClaim, LockCommand, LockHolder, LockMode, LockName,
    LockServiceResponse, LockStatus, PutValue, ValueChange, VersionedValue,
};

/// Maximum number of value changes retained for watchers.
const MAX_CHANGES: usize = 10_000;
/// Maximum bytes of value changes retained for watchers.
const MAX_CHANGE_BYTES: usize = 4 << 20;

/// Maximum number of rows per response.
const MAX_PAGES: usize = 100;
/// Bytes at which a page is full. The last row may exceed this by the size of a value.
const PAGE_BYTES_FULL: usize = 512 << 10;

/// Each log slot has 2^16 versions and tokens. An entry that needs more uses those of the following slots.
const SEQUENCE_BITS: u32 = 16;

/// Replicated state of leases, locks and values. Leases and locks are copy-on-write, so the clone for a
/// checkpoint is cheap.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct LockTable {
    /// Highest sequence number issued as a token, version or queue position.
    last: u64,
    /// Sequence number at which the current leader started. Expiries proposed by earlier leaders are stale.
    leader_since: Version,
    leases: BTreeMap<LeaseId, Arc<LeaseState>>,
    /// Locks that have holders or waiters.
    locks: BTreeMap<LockName, Arc<LockState>>,
    values: BTreeMap<LockName, StoredValue>,
    /// Total bytes of all values, including those in queued claims.
    value_bytes: usize,
    /// Versions produced by recent changes, by change id, so that a retry returns the same version.
    recent_versions: BTreeMap<u64, Version>,
    recent_change_ids: VecDeque<u64>,
    changes: VecDeque<ValueChange>,
    change_bytes: usize,
    compacted_up_to: Version,
    /// Locks that committed transactions required, pinned until those are fully delivered.
    pins: BTreeMap<Gtid, Vec<RequiredLock>>,
    /// Events from the last entry, for the leader.
    events: Vec<LockEvent>,
}

/// An event that a client may be waiting for.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) enum LockEvent {
    /// A lease was granted or ended.
    Lease(LeaseId),
    /// A queued claim acquired its locks.
    Acquired(LeaseId, ClaimId, FencingToken),
    ClaimEnded(LeaseId, ClaimId),
    Value,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct LeaseState {
    pub(crate) version: Version,
    /// Lifetime of the lease without renewal, in milliseconds. After it has ended, the lock delay.
    pub(crate) ttl_ms: u32,
    lock_delay_ms: u32,
    holder: String,
    /// The identity that requested the lease; `None` without TLS.
    pub(crate) owner: Option<Identity>,
    pub(crate) has_ended: bool,
    claims: BTreeMap<ClaimId, ClaimRecord>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
struct ClaimRecord {
    names: Vec<LockName>,
    mode: LockMode,
    value: Option<Bytes>,
    state: ClaimState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
enum ClaimState {
    /// The claim is queued for each of its names at this position.
    Waiting(u64),
    Held(FencingToken),
    /// An operator force-released its locks.
    ForceReleased,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
struct LockState {
    holds: BTreeMap<FencingToken, LockHold>,
    wait_queue: BTreeMap<u64, (LeaseId, ClaimId)>,
}

/// A hold on a lock.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
struct LockHold {
    mode: LockMode,
    /// `None` once the claim has ended.
    lease: Option<LeaseId>,
    pin_count: u32,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
struct StoredValue {
    version: Version,
    bytes: Bytes,
    token: Option<FencingToken>,
}

impl LockState {
    fn is_available_for(&self, mode: LockMode) -> bool {
        let mut modes = self.holds.values().map(|hold| hold.mode);
        match mode {
            LockMode::Exclusive => modes.next().is_none(),
            LockMode::Shared => modes.all(|held| held == LockMode::Shared),
            LockMode::Permit { of } => {
                let count = self.holds.len() as u64;
                let has_permit = |of: u32| count < u64::from(of);
                has_permit(of) && modes.all(|held| matches!(held, LockMode::Permit { of } if has_permit(of)))
            }
        }
    }

    fn is_idle(&self) -> bool {
        self.holds.is_empty() && self.wait_queue.is_empty()
    }
}

impl LockTable {
    // ---- accessors for the leader and checkers ----

    pub(crate) fn events(&self) -> &[LockEvent] {
        &self.events
    }

    pub(crate) fn lease(&self, lease: LeaseId) -> Option<&LeaseState> {
        self.leases.get(&lease).map(|lease| &**lease)
    }

    pub(crate) fn leases(&self) -> impl Iterator<Item = (LeaseId, &LeaseState)> {
        self.leases.iter().map(|(id, lease)| (*id, &**lease))
    }

    /// Returns the claims that an operator force-released and their holder has not released yet.
    pub(crate) fn force_released_claims(&self, lease: &LeaseState) -> Vec<ClaimId> {
        let claims = lease.claims.iter();
        let taken = claims.filter(|(_, claimed)| claimed.state == ClaimState::ForceReleased);
        taken.map(|(id, _)| *id).collect()
    }

    pub(crate) fn lease_count(&self) -> usize {
        self.leases.len()
    }

    /// Returns the number of locks that have holders or waiters.
    pub(crate) fn lock_count(&self) -> usize {
        self.locks.len()
    }

    pub(crate) fn claim_count(&self, lease: LeaseId) -> usize {
        self.leases.get(&lease).map_or(0, |lease| lease.claims.len())
    }

    pub(crate) fn waiting_count(&self, name: &LockName) -> usize {
        self.locks.get(name).map_or(0, |lock| lock.wait_queue.len())
    }

    pub(crate) fn value_bytes(&self) -> usize {
        self.value_bytes
    }

    /// Returns whether a live lease holds the lock under this token.
    #[must_use]
    pub fn is_held(&self, name: &LockName, token: FencingToken) -> bool {
        self.lease_of_hold(name, token)
            .is_some_and(|lease| !lease.has_ended)
    }

    /// Returns the lease that holds the lock under this token, even if it has expired.
    pub(crate) fn lease_of_hold(&self, name: &LockName, token: FencingToken) -> Option<&LeaseState> {
        self.lease(self.locks.get(name)?.holds.get(&token)?.lease?)
    }

    pub(crate) fn has_claim(&self, lease: LeaseId, claim: ClaimId) -> bool {
        let lease = self.leases.get(&lease);
        lease.is_some_and(|lease| lease.claims.contains_key(&claim))
    }

    /// Returns the fencing token of a claim that holds its locks.
    #[must_use]
    pub fn token_of(&self, lease: LeaseId, claim: ClaimId) -> Option<FencingToken> {
        match self.leases.get(&lease)?.claims.get(&claim)?.state {
            ClaimState::Held(token) => Some(token),
            ClaimState::Waiting(_) | ClaimState::ForceReleased => None,
        }
    }

    /// Returns the version that an expiry command must name. It increases when the lease changes and with
    /// each new leader.
    #[must_use]
    pub fn version_of(&self, lease: LeaseId) -> Option<Version> {
        let lease = self.leases.get(&lease)?;
        Some(lease.version.max(self.leader_since))
    }

    /// Returns the token and mode of each hold on the named lock.
    #[must_use]
    pub fn holds_of(&self, name: &LockName) -> Vec<(FencingToken, LockMode)> {
        let holds = self.locks.get(name).into_iter().flat_map(|lock| &lock.holds);
        holds.map(|(token, hold)| (*token, hold.mode)).collect()
    }

    /// Returns the claims queued for the named lock, in order.
    #[must_use]
    pub fn wait_queue(&self, name: &LockName) -> Vec<(LeaseId, ClaimId)> {
        let wait_queue = self
            .locks
            .get(name)
            .into_iter()
            .flat_map(|lock| lock.wait_queue.values());
        wait_queue.copied().collect()
    }

    // ---- queries ----

    pub(crate) fn value(&self, name: &LockName) -> Option<VersionedValue> {
        self.values.get(name).map(|stored| value(name, stored))
    }

    /// Returns the changes after a version, or `None` if there are none yet.
    pub(crate) fn changes(&self, prefix: &str, after: Version) -> Option<LockServiceResponse> {
        let up_to = self.compacted_up_to;
        if after != Version::NONE && after < up_to {
            return Some(LockServiceResponse::Compacted { up_to });
        }
        let first = self.changes.partition_point(|changed| changed.version <= after);
        let mut later = self.changes.range(first..);
        let mut changes = Vec::new();
        let (mut bytes, mut up_to) = (0, Version(self.last));
        for changed in later.by_ref().filter(|one| one.name.as_str().starts_with(prefix)) {
            bytes += bytes_of(changed);
            changes.push(changed.clone());
            if bytes >= PAGE_BYTES_FULL {
                up_to = changed.version;
                break;
            }
        }
        (!changes.is_empty()).then_some(LockServiceResponse::Changes { changes, up_to })
    }

    /// Returns the version up to which all changes are known.
    pub(crate) fn last_version(&self) -> Version {
        Version(self.last)
    }

    /// Returns a watch response without changes.
    pub(crate) fn no_changes(&self) -> LockServiceResponse {
        LockServiceResponse::Changes {
            changes: Vec::new(),
            up_to: self.last_version(),
        }
    }

    pub(crate) fn page_of_locks(&self, prefix: &str, after: Option<&str>) -> LockServiceResponse {
        let locks = page(&self.locks, prefix, after).map(|(name, lock)| {
            let holders = lock.holds.iter().map(|(token, hold)| LockHolder {
                token: *token,
                mode: hold.mode,
                lease: hold.lease,
                holder: hold
                    .lease
                    .and_then(|lease| self.leases.get(&lease))
                    .map(|lease| lease.holder.clone())
                    .unwrap_or_default(),
                pin_count: hold.pin_count,
            });
            LockStatus {
                name: name.clone(),
                holders: holders.take(MAX_PAGES).collect(),
                waiting_count: u32::try_from(lock.wait_queue.len()).unwrap_or(u32::MAX),
            }
        });
        LockServiceResponse::Locks(locks.take(MAX_PAGES).collect())
    }

    pub(crate) fn page_of_values(&self, prefix: &str, after: Option<&str>) -> LockServiceResponse {
        let mut bytes = 0;
        let values = page(&self.values, prefix, after).take_while(|(name, stored)| {
            let fits = bytes < PAGE_BYTES_FULL;
            bytes += name.as_str().len() + stored.bytes.len();
            fits
        });
        let values = values.take(MAX_PAGES).map(|(name, stored)| value(name, stored));
        LockServiceResponse::Values(values.collect(), Version(self.last))
    }

    /// Returns a page of leases. `remaining_ms` gives a lease's remaining time.
    pub(crate) fn page_of_leases(
        &self,
        after: Option<LeaseId>,
        remaining_ms: impl Fn(LeaseId) -> u32,
    ) -> LockServiceResponse {
        let leases = self.leases.range((after.map_or(Unbounded, Excluded), Unbounded));
        let leases = leases.map(|(id, lease)| LeaseStatus {
            lease: *id,
            holder: lease.holder.clone(),
            ttl_ms: lease.ttl_ms,
            remaining_ms: remaining_ms(*id),
            is_expired: lease.has_ended,
            claim_count: u32::try_from(lease.claims.len()).unwrap_or(u32::MAX),
        });
        LockServiceResponse::Leases(leases.take(MAX_PAGES).collect())
    }

    // ---- commands ----

    /// Starts an entry, whose sequence numbers are derived from its slot.
    pub(super) fn begin_entry(&mut self, slot: Slot) {
        self.last = self.last.max(slot.0 << SEQUENCE_BITS);
        self.events.clear();
    }

    /// Discards the change history after a restore. The backup may hold older values, so watchers must read
    /// them again.
    pub(super) fn begin_restored(&mut self, slot: Slot) {
        self.begin_entry(slot);
        self.changes.clear();
        self.change_bytes = 0;
        self.compacted_up_to = self.last_version();
    }

    pub(super) fn begin_leadership(&mut self) {
        self.leader_since = Version(self.next());
    }

    pub(super) fn apply(&mut self, change: LockCommand) -> ApplyResult {
        ApplyResult::Locks(match change {
            LockCommand::Grant(grant) => self.apply_grant(grant),
            LockCommand::Revoke(lease) => {
                self.end(lease);
                LockServiceResponse::Done
            }
            LockCommand::Expire(lease, version) => {
                self.apply_expire(lease, version);
                LockServiceResponse::Done
            }
            LockCommand::Claim(claim) => return self.apply_claim(claim),
            LockCommand::Release(lease, id) => {
                let lease_of = self.leases.get_mut(&lease).map(Arc::make_mut);
                if let Some(claimed) = lease_of.and_then(|lease| lease.claims.remove(&id)) {
                    self.free(lease, id, &claimed);
                }
                LockServiceResponse::Done
            }
            LockCommand::ForceRelease(take) => self.apply_force_release(&take),
            LockCommand::Put(put) => self.apply_put(put),
        })
    }

    fn apply_grant(&mut self, grant: LeaseGrant) -> LockServiceResponse {
        if let Some(lease) = self.leases.get(&grant.lease) {
            return if lease.has_ended {
                LockServiceResponse::LeaseEnded
            } else {
                LockServiceResponse::Done
            };
        }
        let lease = LeaseState {
            version: Version(self.next()),
            ttl_ms: grant.ttl_ms,
            lock_delay_ms: grant.lock_delay_ms,
            holder: grant.holder,
            owner: grant.owner,
            has_ended: false,
            claims: BTreeMap::new(),
        };
        self.leases.insert(grant.lease, Arc::new(lease));
        self.events.push(LockEvent::Lease(grant.lease));
        LockServiceResponse::Done
    }

    /// Ends the lease and all its claims.
    fn end(&mut self, id: LeaseId) {
        let Some(lease) = self.leases.remove(&id) else {
            return;
        };
        self.events.push(LockEvent::Lease(id));
        for (claim, claimed) in &lease.claims {
            self.free(id, *claim, claimed);
        }
    }

    /// Expires the lease unless it has changed since. With a lock delay, its locks stay unavailable for that
    /// time.
    fn apply_expire(&mut self, id: LeaseId, version: Version) {
        let position = self.next();
        let is_current = self.version_of(id) == Some(version);
        let Some(lease) = self.leases.get_mut(&id).filter(|_| is_current) else {
            return;
        };
        let lease = Arc::make_mut(lease);
        let is_held = |claimed: &ClaimRecord| matches!(claimed.state, ClaimState::Held(_));
        if lease.has_ended || lease.lock_delay_ms == 0 || !lease.claims.values().any(is_held) {
            return self.end(id);
        }
        lease.has_ended = true;
        lease.version = Version(position);
        lease.ttl_ms = lease.lock_delay_ms;
        let others = lease.claims.extract_if(.., |_, claimed| !is_held(claimed));
        let others: Vec<(ClaimId, ClaimRecord)> = others.collect();
        let held: Vec<(Vec<LockName>, ClaimState)> = lease
            .claims
            .values()
            .map(|claimed| (claimed.names.clone(), claimed.state))
            .collect();
        self.events.push(LockEvent::Lease(id));
        for (claim, claimed) in others {
            self.free(id, claim, &claimed);
        }
        for (names, state) in held {
            if let ClaimState::Held(token) = state {
                names.iter().for_each(|name| self.end_value(name, token));
            }
        }
    }

    fn apply_claim(&mut self, claim: LockClaim) -> ApplyResult {
        let (lease, id) = (claim.lease, claim.id);
        let position = self.next();
        let Some(known) = self.leases.get_mut(&lease).filter(|lease| !lease.has_ended) else {
            return ApplyResult::Locks(LockServiceResponse::LeaseEnded);
        };
        let known = Arc::make_mut(known);
        if let Some(claimed) = known.claims.get(&id) {
            return match claimed.state {
                ClaimState::Waiting(_) => ApplyResult::ClaimQueued(lease, id),
                ClaimState::Held(token) => ApplyResult::Locks(LockServiceResponse::Acquired(token)),
                ClaimState::ForceReleased => ApplyResult::Locks(LockServiceResponse::Busy),
            };
        }
        let is_open = |name: &LockName| {
            let lock = self.locks.get(name);
            lock.is_none_or(|lock| lock.wait_queue.is_empty() && lock.is_available_for(claim.mode))
        };
        if !claim.waits && !claim.names.iter().all(is_open) {
            return ApplyResult::Locks(LockServiceResponse::Busy);
        }
        for name in &claim.names {
            let lock = self.locks.entry(name.clone()).or_default();
            Arc::make_mut(lock).wait_queue.insert(position, (lease, id));
        }
        let LockClaim {
            names, mode, value, ..
        } = claim;
        self.value_bytes += value.as_ref().map_or(0, Bytes::len);
        let first = names[0].clone();
        let state = ClaimState::Waiting(position);
        let claimed = ClaimRecord {
            names,
            mode,
            value,
            state,
        };
        known.claims.insert(id, claimed);
        // Earlier claims in the queue have already been tried.
        let is_first = self.queue_head(&first).is_some_and(|(one, _)| one == position);
        match is_first.then(|| self.try_grant(&first)).flatten() {
            Some(token) => ApplyResult::Locks(LockServiceResponse::Acquired(token)),
            None => ApplyResult::ClaimQueued(lease, id),
        }
    }

    fn apply_force_release(&mut self, take: &ForceRelease) -> LockServiceResponse {
        let mut taken = Vec::new();
        let is_taken = |claimed: &ClaimRecord| {
            matches!(claimed.state, ClaimState::Held(_)) && claimed.names.contains(&take.name)
        };
        for (id, lease) in &mut self.leases {
            if !lease.claims.values().any(is_taken) {
                continue;
            }
            for (claim, claimed) in &mut Arc::make_mut(lease).claims {
                if is_taken(claimed) {
                    taken.push(((*id, *claim), claimed.clone()));
                    claimed.state = ClaimState::ForceReleased;
                }
            }
        }
        for ((lease, claim), claimed) in taken {
            self.free(lease, claim, &claimed);
        }
        LockServiceResponse::Done
    }

    /// Ends a claim that was removed from its lease. A queued claim leaves its queues. A granted claim's
    /// locks are released, unless a transaction pins them.
    fn free(&mut self, lease: LeaseId, id: ClaimId, claimed: &ClaimRecord) {
        match claimed.state {
            ClaimState::ForceReleased => return,
            ClaimState::Waiting(position) => {
                self.value_bytes -= claimed.value.as_ref().map_or(0, Bytes::len);
                self.events.push(LockEvent::ClaimEnded(lease, id));
                for name in &claimed.names {
                    let lock = self.locks.get_mut(name).map(Arc::make_mut);
                    lock.map(|lock| lock.wait_queue.remove(&position));
                }
            }
            ClaimState::Held(token) => {
                for name in &claimed.names {
                    if let Some(hold) = self.hold(name, token) {
                        hold.lease = None;
                    }
                    self.end_value(name, token);
                    self.release_if_unused(name, token);
                }
            }
        }
        self.advance(claimed.names.clone());
    }

    fn hold(&mut self, name: &LockName, token: FencingToken) -> Option<&mut LockHold> {
        Arc::make_mut(self.locks.get_mut(name)?).holds.get_mut(&token)
    }

    /// Removes the hold unless a lease or a transaction still needs it.
    fn release_if_unused(&mut self, name: &LockName, token: FencingToken) {
        if let Some(lock) = self.locks.get_mut(name)
            && lock
                .holds
                .get(&token)
                .is_some_and(|hold| hold.lease.is_none() && hold.pin_count == 0)
        {
            Arc::make_mut(lock).holds.remove(&token);
        }
    }

    /// Grants every queued claim on these names that can be granted now.
    fn advance(&mut self, mut names: Vec<LockName>) {
        while let Some(name) = names.pop() {
            while let Some((_, (lease, id))) = self.queue_head(&name) {
                let Some(token) = self.try_grant(&name) else { break };
                self.events.push(LockEvent::Acquired(lease, id, token));
                // Another claim may now head this claim's other queues.
                let claimed = &self.leases[&lease].claims[&id];
                names.extend(claimed.names.iter().filter(|other| **other != name).cloned());
            }
            if self.locks.get(&name).is_some_and(|lock| lock.is_idle()) {
                self.locks.remove(&name);
            }
        }
    }

    fn queue_head(&self, name: &LockName) -> Option<(u64, (LeaseId, ClaimId))> {
        let first = self.locks.get(name)?.wait_queue.first_key_value();
        first.map(|(position, claim)| (*position, *claim))
    }

    /// Grants the first claim queued for this name, if it heads all its queues and all its locks are
    /// available in its mode.
    fn try_grant(&mut self, name: &LockName) -> Option<FencingToken> {
        let (position, (lease, id)) = self.queue_head(name)?;
        let claimed = Arc::make_mut(self.leases.get_mut(&lease)?);
        let claimed = claimed.claims.get_mut(&id)?;
        let mode = claimed.mode;
        let is_next = claimed.names.iter().all(|name| {
            let lock = &self.locks[name];
            lock.wait_queue.first_key_value().map(|(first, _)| *first) == Some(position)
                && lock.is_available_for(mode)
        });
        if !is_next {
            return None;
        }
        self.last += 1;
        let token = FencingToken(self.last);
        claimed.state = ClaimState::Held(token);
        let value = claimed.value.take();
        for name in &claimed.names {
            let lock = self.locks.get_mut(name).expect("a lock with waiters exists");
            let lock = Arc::make_mut(lock);
            lock.wait_queue.remove(&position);
            let hold = LockHold {
                mode,
                lease: Some(lease),
                pin_count: 0,
            };
            lock.holds.insert(token, hold);
        }
        if let Some(bytes) = value {
            self.value_bytes -= bytes.len();
            self.store(name.clone(), Some(bytes), Some(token));
        }
        Some(token)
    }

    fn next(&mut self) -> u64 {
        self.last += 1;
        self.last
    }

    // ---- values ----

    fn apply_put(&mut self, put: PutValue) -> LockServiceResponse {
        let PutValue {
            name,
            value,
            expected,
            token,
            id,
        } = put;
        if let Some(version) = self.recent_versions.get(&id) {
            // A client retry after a lost response.
            return LockServiceResponse::Put(*version);
        }
        let known = self.values.get(&name);
        if known.is_none() && value.is_none() {
            return LockServiceResponse::Put(Version::NONE);
        }
        let is_expected =
            expected.is_none_or(|expected| known.map_or(Version::NONE, |known| known.version) == expected);
        // Only a lock's holder may change a value that is bound to the lock.
        let is_owned_by_other = known.is_some_and(|known| known.token.is_some() && known.token != token);
        let is_holder = token.is_none_or(|token| self.is_held(&name, token));
        if !is_expected || is_owned_by_other || !is_holder {
            return LockServiceResponse::Conflict(self.value(&name));
        }
        let is_deletion = value.is_none();
        let version = self.store(name, value, token);
        let version = if is_deletion { Version::NONE } else { version };
        if id != 0 {
            self.recent_versions.insert(id, version);
            self.recent_change_ids.push_back(id);
            if self.recent_change_ids.len() > MAX_CHANGES
                && let Some(first) = self.recent_change_ids.pop_front()
            {
                self.recent_versions.remove(&first);
            }
        }
        LockServiceResponse::Put(version)
    }

    fn store(&mut self, name: LockName, value: Option<Bytes>, token: Option<FencingToken>) -> Version {
        let version = Version(self.next());
        let changed = ValueChange::new(name.clone(), version, value.clone());
        let size = |name: &LockName, stored: &StoredValue| name.as_str().len() + stored.bytes.len();
        if let Some(previous) = self.values.remove(&name) {
            self.value_bytes -= size(&name, &previous);
        }
        if let Some(bytes) = value {
            let stored = StoredValue {
                version,
                bytes,
                token,
            };
            self.value_bytes += size(&name, &stored);
            self.values.insert(name, stored);
        }
        self.change_bytes += bytes_of(&changed);
        self.changes.push_back(changed);
        while self.changes.len() > MAX_CHANGES || self.change_bytes > MAX_CHANGE_BYTES {
            if let Some(forgotten) = self.changes.pop_front() {
                self.change_bytes -= bytes_of(&forgotten);
                self.compacted_up_to = forgotten.version;
            }
        }
        self.events.push(LockEvent::Value);
        version
    }

    /// Deletes the value that is bound to this hold.
    fn end_value(&mut self, name: &LockName, token: FencingToken) {
        if self
            .values
            .get(name)
            .is_some_and(|stored| stored.token == Some(token))
        {
            self.store(name.clone(), None, None);
        }
    }

    // ---- transactions that require locks ----

    /// Returns the reason why a transaction that requires these locks cannot commit, or `None` if it can.
    pub(crate) fn check_required(&self, required_locks: &[RequiredLock]) -> Option<String> {
        let missing = required_locks
            .iter()
            .find(|lock| !self.is_held(&lock.name, lock.token))?;
        let RequiredLock { name, token } = missing;
        Some(format!("the lock `{name}` is no longer held under token {token}"))
    }

    /// Pins the required locks of a committed transaction until it is fully delivered.
    pub(super) fn pin(&mut self, gtid: Gtid, required_locks: Vec<RequiredLock>) {
        for RequiredLock { name, token } in &required_locks {
            if let Some(hold) = self.hold(name, *token) {
                hold.pin_count += 1;
            }
        }
        self.pins.insert(gtid, required_locks);
    }

    /// Unpins the required locks of a fully delivered transaction.
    pub(super) fn unpin(&mut self, gtid: Gtid) {
        if self.pins.is_empty() {
            return;
        }
        for RequiredLock { name, token } in self.pins.remove(&gtid).into_iter().flatten() {
            if let Some(hold) = self.hold(&name, token) {
                hold.pin_count -= 1;
            }
            self.release_if_unused(&name, token);
            self.advance([name].into());
        }
    }
}

fn bytes_of(changed: &ValueChange) -> usize {
    changed.name.as_str().len() + changed.value.as_ref().map_or(0, Bytes::len)
}

fn value(name: &LockName, stored: &StoredValue) -> VersionedValue {
    VersionedValue::new(name.clone(), stored.version, stored.bytes.clone(), stored.token)
}

/// Returns the entries with `prefix` that sort after `after`, in name order.
fn page<'a, T>(
    all: &'a BTreeMap<LockName, T>,
    prefix: &'a str,
    after: Option<&str>,
) -> impl Iterator<Item = (&'a LockName, &'a T)> {
    let name = |text: &str| LockName::try_from(text.to_string()).ok();
    let start = match after.and_then(name) {
        Some(after) => Excluded(after),
        None => name(prefix).map_or(Unbounded, Included),
    };
    let range = all.range((start, Unbounded));
    range
        .skip_while(move |(name, _)| name.as_str() < prefix)
        .take_while(move |(name, _)| name.as_str().starts_with(prefix))
}

#[cfg(test)]
mod tests;

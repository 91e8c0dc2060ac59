//! In-memory row lock table with FIFO wait queues and deadlock detection.
//!
//! This module only does the bookkeeping: `locking.rs` waits, and `state.rs` wakes the waiters. Every wait is
//! checked for a cycle in the wait-for graph before it begins. A deadlock within one store is therefore
//! detected immediately, and its only victim is the transaction that would close the cycle. A deadlock across
//! stores is broken by the lock timeout or the deadline.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt::Write as _;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use synod_proto::history::Blocker;
use synod_proto::ids::{BranchId, Gtid};

/// Identifies a lockable row, which need not exist.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct LockKey {
    pub(super) table: Arc<str>,
    pub(super) key: Bytes,
}

impl LockKey {
    pub(super) fn new(table: &str, key: &[u8]) -> Self {
        Self {
            table: table.into(),
            key: Bytes::copy_from_slice(key),
        }
    }

    /// Formats the key for error messages.
    pub(super) fn display_key(&self) -> String {
        const MAX_SHOWN_BYTES: usize = 64;
        let shown = &self.key[..self.key.len().min(MAX_SHOWN_BYTES)];
        match std::str::from_utf8(shown) {
            Ok(text) if text.chars().all(|c| !c.is_control()) => text.to_owned(),
            _ => shown.iter().fold(String::from("0x"), |mut out, byte| {
                let _ = write!(out, "{byte:02x}");
                out
            }),
        }
    }
}

/// Process-local id of a transaction that owns locks. Prepared branches recovered when the store opens also
/// get one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LockOwner(pub(super) u64);

/// Result of a lock request.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum LockRequestResult {
    /// The lock was granted or was already held.
    Granted,
    /// The owner is waiting. `release` returns it when the lock is granted.
    Queued,
    /// Waiting would close a cycle. Nothing was queued.
    Deadlock,
    /// The lock is held by another branch of the same global transaction. Nothing was queued.
    HeldBySibling(BranchId),
}

#[derive(Debug)]
struct RowLock {
    holder: LockOwner,
    queue: VecDeque<LockOwner>,
}

#[derive(Debug, Default)]
pub(super) struct RowLockTable {
    locks: BTreeMap<LockKey, RowLock>,
    held: BTreeMap<LockOwner, BTreeSet<LockKey>>,
    waiting: BTreeMap<LockOwner, LockKey>,
    /// Owners that are branches of global transactions.
    branches: BTreeMap<LockOwner, BranchId>,
}

impl RowLockTable {
    /// Associates an owner with a branch.
    pub(super) fn enlist(&mut self, owner: LockOwner, branch: BranchId) {
        self.branches.insert(owner, branch);
    }

    /// Requests a lock. An owner waits for at most one lock at a time.
    pub(super) fn request(&mut self, owner: LockOwner, key: &LockKey) -> LockRequestResult {
        assert!(
            !self.waiting.contains_key(&owner),
            "a local transaction waits for one lock at a time"
        );
        let holder = match self.locks.entry(key.clone()) {
            Entry::Vacant(vacant) => {
                vacant.insert(RowLock {
                    holder: owner,
                    queue: VecDeque::new(),
                });
                self.held.entry(owner).or_default().insert(key.clone());
                return LockRequestResult::Granted;
            }
            Entry::Occupied(occupied) => occupied.get().holder,
        };
        if holder == owner {
            return LockRequestResult::Granted;
        }
        if let Some(rejected) = self.check_wait(owner, holder) {
            return rejected;
        }
        self.locks
            .get_mut(key)
            .expect("found above")
            .queue
            .push_back(owner);
        self.waiting.insert(owner, key.clone());
        LockRequestResult::Queued
    }

    /// Detects a deadlock by following the wait-for graph from `holder`. An owner waits for at most one lock
    /// and a lock has one holder, so the path never forks. Owners ahead in the queue wait for the same holder
    /// and need no separate check.
    fn check_wait(&self, owner: LockOwner, holder: LockOwner) -> Option<LockRequestResult> {
        let gtid = self.gtid(owner);
        let mut next = holder;
        loop {
            if next == owner {
                return Some(LockRequestResult::Deadlock);
            }
            // A branch of the same global transaction holds its locks until the outcome, which needs this
            // branch's vote: a cycle through the coordinator.
            if gtid.is_some() && self.gtid(next) == gtid {
                return Some(if next == holder {
                    LockRequestResult::HeldBySibling(self.branches[&next])
                } else {
                    LockRequestResult::Deadlock
                });
            }
            next = self.locks[self.waiting.get(&next)?].holder;
        }
    }

    /// Returns the holder of the lock that a branch is waiting for.
    pub(super) fn blocker(&self, branch: BranchId) -> Option<Blocker> {
        let (_, key) = self
            .waiting
            .iter()
            .find(|(owner, _)| self.branches.get(owner) == Some(&branch))?;
        let local = || Blocker::Other("a local transaction".to_owned());
        Some(
            self.gtid(self.locks[key].holder)
                .map_or_else(local, Blocker::Transaction),
        )
    }

    fn gtid(&self, owner: LockOwner) -> Option<Gtid> {
        self.branches.get(&owner).map(|branch| branch.gtid)
    }

    /// Removes the owner from its wait queue. Returns `false` if it was not waiting, because it was granted
    /// the lock or never queued.
    pub(super) fn withdraw(&mut self, owner: LockOwner) -> bool {
        let Some(key) = self.waiting.remove(&owner) else {
            return false;
        };
        let lock = self.locks.get_mut(&key).expect("a lock with a queue exists");
        lock.queue.retain(|waiter| *waiter != owner);
        true
    }

    /// Removes the owner from its wait queue and passes its locks to the next waiters. Returns the new
    /// holders.
    pub(super) fn release(&mut self, owner: LockOwner) -> Vec<LockOwner> {
        self.withdraw(owner);
        self.branches.remove(&owner);
        let mut granted = Vec::new();
        for key in self.held.remove(&owner).unwrap_or_default() {
            let lock = self.locks.get_mut(&key).expect("a held lock exists");
            match lock.queue.pop_front() {
                None => {
                    self.locks.remove(&key);
                }
                Some(next) => {
                    lock.holder = next;
                    self.waiting.remove(&next);
                    self.held.entry(next).or_default().insert(key);
                    granted.push(next);
                }
            }
        }
        granted
    }

    /// Returns the number of held locks and the number of waiting owners.
    pub(super) fn counts(&self) -> (usize, usize) {
        (self.locks.len(), self.waiting.len())
    }
}

#[cfg(test)]
mod tests {
    use super::LockRequestResult::{Deadlock, Granted, HeldBySibling, Queued};
    use super::*;
    use proptest::prelude::*;
    use synod_proto::ids::{CallId, ExecutionId, UnixMillis};

    fn key(key: &'static str) -> LockKey {
        LockKey {
            table: "t".into(),
            key: Bytes::from_static(key.as_bytes()),
        }
    }

    fn branch(gtid: u64, call: u64) -> BranchId {
        BranchId {
            gtid: Gtid::new(UnixMillis(gtid), [0; 10]),
            call: CallId(call),
            execution: ExecutionId(0),
        }
    }

    const A: LockOwner = LockOwner(1);
    const B: LockOwner = LockOwner(2);
    const C: LockOwner = LockOwner(3);

    #[test]
    fn waiters_are_granted_in_fifo_order() {
        let mut locks = RowLockTable::default();
        assert_eq!(
            [A, A, B, C].map(|owner| locks.request(owner, &key("x"))),
            [Granted, Granted, Queued, Queued]
        );
        assert_eq!(locks.release(A), [B]);
        assert_eq!(locks.request(B, &key("x")), Granted);
        assert_eq!(locks.release(B), [C]);
        assert_eq!((locks.release(C), locks.counts()), (vec![], (0, 0)));
    }

    #[test]
    fn withdrawn_waiter_is_never_granted_the_lock() {
        let mut locks = RowLockTable::default();
        assert_eq!(
            [A, B, C].map(|owner| locks.request(owner, &key("x"))),
            [Granted, Queued, Queued]
        );
        assert!(locks.withdraw(B));
        assert!(!locks.withdraw(B));
        assert_eq!(locks.release(A), [C]);
    }

    #[test]
    fn the_request_that_closes_a_cycle_is_the_victim() {
        let mut locks = RowLockTable::default();
        assert_eq!(locks.request(A, &key("x")), Granted);
        assert_eq!(locks.request(B, &key("y")), Granted);
        assert_eq!(locks.request(C, &key("z")), Granted);
        assert_eq!(locks.request(A, &key("y")), Queued);
        assert_eq!(locks.request(B, &key("z")), Queued);
        assert_eq!(locks.request(C, &key("x")), Deadlock);
        assert_eq!(locks.release(C), [B]);
        assert_eq!(locks.release(B), [A]);
    }

    #[test]
    fn cycle_formed_through_the_queue_is_detected() {
        // B queues behind A for x and then holds it; C, next in the queue, then waits for B.
        let mut locks = RowLockTable::default();
        assert_eq!(locks.request(A, &key("x")), Granted);
        assert_eq!(locks.request(C, &key("y")), Granted);
        assert_eq!(locks.request(B, &key("x")), Queued);
        assert_eq!(locks.request(C, &key("x")), Queued);
        assert_eq!(locks.release(A), [B]);
        assert_eq!(locks.request(B, &key("y")), Deadlock);
    }

    /// C15: the other branch holds its locks until the outcome, which needs this branch's vote.
    #[test] // Covers C15.
    fn branch_never_waits_for_a_sibling_branch() {
        let mut locks = RowLockTable::default();
        locks.enlist(A, branch(7, 1));
        locks.enlist(B, branch(8, 2));
        locks.enlist(C, branch(7, 3));
        assert_eq!(locks.request(A, &key("x")), Granted);
        assert_eq!(locks.request(C, &key("x")), HeldBySibling(branch(7, 1)));
        // The cycle can also pass through another transaction: B waits for A, which cannot finish before C
        // votes.
        assert_eq!(locks.request(B, &key("y")), Granted);
        assert_eq!(locks.request(B, &key("x")), Queued);
        assert_eq!(locks.request(C, &key("y")), Deadlock);
    }

    proptest! {
        /// For any sequence of requests and withdrawals, every waiter is served as long as the holders
        /// eventually finish.
        #[test]
        fn no_waiter_blocks_forever(steps in proptest::collection::vec((0..6u64, 0..4usize, 0..10u8), 1..80)) {
            let keys = [key("a"), key("b"), key("c"), key("d")];
            let mut locks = RowLockTable::default();
            for (owner, at, action) in steps {
                let owner = LockOwner(owner);
                match action {
                    0 => { locks.release(owner); }
                    1 => { locks.withdraw(owner); }
                    _ if locks.waiting.contains_key(&owner) => {}
                    _ => if locks.request(owner, &keys[at]) == Deadlock { locks.release(owner); },
                }
                // At least one holder must not be waiting; otherwise the store is deadlocked.
                let is_free = |owner| !locks.waiting.contains_key(owner);
                prop_assert!(locks.held.is_empty() || locks.held.keys().any(is_free));
            }
            for _ in 0..6 {
                let is_free = |owner: &&LockOwner| !locks.waiting.contains_key(owner);
                let Some(free) = locks.held.keys().find(is_free).copied() else { break };
                locks.release(free);
            }
            prop_assert_eq!(locks.counts(), (0, 0));
        }
    }
}

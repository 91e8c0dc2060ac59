//! Checks lock ownership against an independent model that reads the replicated log.
//!
//! The model deliberately reimplements the coordinator's rules as simply as possible: a list of claims,
//! scanned from the start until nothing more can be granted. It generates no fencing tokens, but checks that
//! those of each lock increase.

use super::{CheckKind, Violation, require};
use std::collections::{BTreeMap, BTreeSet};
use synod_coordinator_core::state_machine::locks::LockTable;
use synod_coordinator_core::state_machine::{ApplyResult, StateMachine};
use synod_proto::command::{Command, Decide, RequiredLock};
use synod_proto::ids::{ClaimId, FencingToken, Gtid, LeaseId, Version};
use synod_proto::locks::{LockClaim, LockCommand, LockMode, LockName};
use synod_proto::session::Decision;

type ClaimKey = (LeaseId, ClaimId);

#[derive(Clone, Debug)]
struct ExpectedHolder {
    name: LockName,
    mode: LockMode,
    /// `None` once the claim has ended.
    owner: Option<ClaimKey>,
    token: Option<FencingToken>,
    pinned_by: BTreeSet<Gtid>,
}

#[derive(Clone, Copy, Debug)]
struct ModelLease {
    /// `None` until the entry that created the lease has been fully applied.
    version: Option<Version>,
    has_delay: bool,
    is_over: bool,
}

#[derive(Debug, Default)]
pub struct LockChecker {
    leases: BTreeMap<LeaseId, ModelLease>,
    waiting: Vec<LockClaim>,
    holds: Vec<ExpectedHolder>,
    /// Claims that hold their locks, or whose locks an operator has force-released.
    known: BTreeSet<ClaimKey>,
    highest: BTreeMap<LockName, FencingToken>,
}

fn may_join(mode: LockMode, held: &[LockMode]) -> bool {
    match mode {
        LockMode::Exclusive => held.is_empty(),
        LockMode::Shared => held.iter().all(|one| *one == LockMode::Shared),
        LockMode::Permit { of } => {
            let limits = held.iter().map(|one| match one {
                LockMode::Permit { of } => *of,
                _ => 0,
            });
            held.len() < limits.chain([of]).min().unwrap_or(0) as usize
        }
    }
}

impl LockChecker {
    /// Checks an entry that the reference state machine has applied.
    ///
    /// # Errors
    ///
    /// Fails if the state machine and the model disagree about a lock.
    pub fn on_entry(
        &mut self,
        commands: Vec<Command>,
        applied: &[ApplyResult],
        machine: &StateMachine,
    ) -> CheckKind {
        let mut is_touched = false;
        for (command, applied) in commands.into_iter().zip(applied) {
            match command {
                Command::Locks(change) => self.on_change(change),
                // A new leader: lease expirations proposed by a previous one no longer apply.
                Command::Establish(_) => {}
                Command::Delivered(gtids) if self.holds.iter().any(|hold| !hold.pinned_by.is_empty()) => {
                    for hold in &mut self.holds {
                        hold.pinned_by.retain(|gtid| !gtids.contains(gtid));
                    }
                }
                Command::Decide(decide) if !decide.required_locks.is_empty() => {
                    self.on_decided(&decide, applied)?;
                }
                _ => continue,
            }
            is_touched = true;
            self.grant();
        }
        if is_touched {
            self.compare(machine.locks())
        } else {
            Ok(())
        }
    }

    fn on_change(&mut self, change: LockCommand) {
        match change {
            LockCommand::Grant(grant) => {
                self.leases.entry(grant.lease).or_insert(ModelLease {
                    version: None,
                    has_delay: grant.lock_delay_ms > 0,
                    is_over: false,
                });
            }
            LockCommand::Revoke(lease) => self.end(lease),
            LockCommand::Expire(id, version) => {
                let holds = self
                    .holds
                    .iter()
                    .any(|hold| hold.owner.is_some_and(|owner| owner.0 == id));
                match self.leases.get_mut(&id) {
                    Some(lease) if lease.version != Some(version) => {}
                    Some(lease) if lease.has_delay && !lease.is_over && holds => {
                        (lease.is_over, lease.version) = (true, None);
                        self.waiting.retain(|claim| claim.lease != id);
                    }
                    _ => self.end(id),
                }
            }
            LockCommand::Claim(claim) => {
                let id = (claim.lease, claim.id);
                let is_live = self.leases.get(&claim.lease).is_some_and(|lease| !lease.is_over);
                let is_repeated =
                    self.known.contains(&id) || self.waiting.iter().any(|one| (one.lease, one.id) == id);
                if is_live && !is_repeated {
                    self.waiting.push(claim);
                    self.grant();
                    self.waiting.retain(|claim| claim.waits);
                }
            }
            LockCommand::Release(lease, claim) => self.release((lease, claim)),
            LockCommand::ForceRelease(take) => {
                let holds = self.holds.iter().filter(|hold| hold.name == take.name);
                let owners: BTreeSet<ClaimKey> = holds.filter_map(|hold| hold.owner).collect();
                for owner in owners {
                    self.release(owner);
                    self.known.insert(owner);
                }
            }
            LockCommand::Put(_) => {}
        }
    }

    fn end(&mut self, lease: LeaseId) {
        self.leases.remove(&lease);
        let claims: Vec<ClaimKey> = self.known.iter().filter(|id| id.0 == lease).copied().collect();
        claims.into_iter().for_each(|id| self.release(id));
        self.waiting.retain(|claim| claim.lease != lease);
    }

    fn release(&mut self, id: ClaimKey) {
        self.known.remove(&id);
        self.waiting.retain(|claim| (claim.lease, claim.id) != id);
        for hold in self.holds.iter_mut().filter(|hold| hold.owner == Some(id)) {
            hold.owner = None;
        }
    }

    /// Checks that a transaction commits if and only if the locks that it requires are held. It then pins them
    /// until it is delivered.
    fn on_decided(&mut self, decide: &Decide, applied: &ApplyResult) -> CheckKind {
        let (gtid, required_locks) = (decide.gtid, &decide.required_locks);
        let ApplyResult::Outcome {
            decision,
            first: true,
            ..
        } = applied
        else {
            return Ok(());
        };
        let leases = &self.leases;
        let is_held = |hold: &ExpectedHolder, lock: &RequiredLock| {
            let is_live = hold
                .owner
                .is_some_and(|owner| leases.get(&owner.0).is_some_and(|lease| !lease.is_over));
            is_live && hold.name == lock.name && hold.token == Some(lock.token)
        };
        let holds = required_locks
            .iter()
            .all(|lock| self.holds.iter().any(|hold| is_held(hold, lock)));
        require(holds == (*decision == Decision::Committed), || {
            format!("{gtid} required {required_locks:?} (held: {holds}), but its outcome is {decision:?}")
        })?;
        if holds && !decide.branches().is_empty() {
            for hold in &mut self.holds {
                let names = |lock: &RequiredLock| hold.name == lock.name && hold.token == Some(lock.token);
                if required_locks.iter().any(names) {
                    hold.pinned_by.insert(gtid);
                }
            }
        }
        Ok(())
    }

    fn grant(&mut self) {
        loop {
            self.holds
                .retain(|hold| hold.owner.is_some() || !hold.pinned_by.is_empty());
            let mut seen: BTreeSet<&LockName> = BTreeSet::new();
            let next = self.waiting.iter().position(|claim| {
                let is_next = claim.names.iter().all(|name| {
                    let held = self.holds.iter().filter(|hold| hold.name == *name);
                    let held: Vec<LockMode> = held.map(|hold| hold.mode).collect();
                    !seen.contains(name) && may_join(claim.mode, &held)
                });
                seen.extend(&claim.names);
                is_next
            });
            let Some(next) = next else { return };
            let claim = self.waiting.remove(next);
            let owner = (claim.lease, claim.id);
            self.known.insert(owner);
            self.holds
                .extend(claim.names.into_iter().map(|name| ExpectedHolder {
                    name,
                    mode: claim.mode,
                    owner: Some(owner),
                    token: None,
                    pinned_by: BTreeSet::new(),
                }));
        }
    }

    fn compare(&mut self, locks: &LockTable) -> CheckKind {
        for (id, lease) in &mut self.leases {
            let version = locks.version_of(*id);
            require(version.is_some(), || {
                format!("lease {id} has ended, but not according to the log")
            })?;
            lease.version = version;
        }
        for hold in self.holds.iter_mut().filter(|hold| hold.token.is_none()) {
            let Some((lease, claim)) = hold.owner else {
                continue;
            };
            let token = locks.token_of(lease, claim);
            let token = token
                .ok_or_else(|| Violation(format!("claim {claim} of {lease} should hold `{}`", hold.name)))?;
            let highest = self.highest.entry(hold.name.clone()).or_default();
            require(token > *highest, || {
                format!(
                    "lock `{}` was granted with token {token} after token {highest}",
                    hold.name
                )
            })?;
            (*highest, hold.token) = (token, Some(token));
        }
        for name in self.highest.keys() {
            let (held, line) = (locks.holds_of(name), locks.wait_queue(name));
            let mut expected: Vec<_> = self.holds.iter().filter(|hold| hold.name == *name).collect();
            expected.sort_by_key(|hold| hold.token);
            let expected = expected
                .into_iter()
                .map(|hold| (hold.token.unwrap_or_default(), hold.mode));
            let expected: Vec<_> = expected.collect();
            require(held == expected, || {
                format!("lock `{name}` is held by {held:?}, but the log implies {expected:?}")
            })?;
            let waiting = self.waiting.iter().filter(|claim| claim.names.contains(name));
            let waiting: Vec<ClaimKey> = waiting.map(|claim| (claim.lease, claim.id)).collect();
            require(line == waiting, || {
                format!("lock `{name}` has the waiters {line:?}, but the log implies {waiting:?}")
            })?;
        }
        Ok(())
    }
}

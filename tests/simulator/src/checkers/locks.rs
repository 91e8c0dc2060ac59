//! Who holds which lock, by a second machine that reads the log.
//!
//! This is the coordinator's rule once more, on purpose and as simple as possible: a list of claims, searched from its
//! beginning until nothing more can be granted. No tokens are made here, but those of a name must rise.

use super::{Check, Violation, require};
use std::collections::{BTreeMap, BTreeSet};
use synod_coordinator_core::machine::locks::Locks;
use synod_coordinator_core::machine::{Applied, Machine};
use synod_proto::command::{Command, Decide, Guard};
use synod_proto::ids::{ClaimId, FencingToken, Gtid, LeaseId, Version};
use synod_proto::locks::{Change, Claim, Mode, Name};
use synod_proto::session::Decision;

type Id = (LeaseId, ClaimId);

#[derive(Clone, Debug)]
struct Hold {
    name: Name,
    mode: Mode,
    /// `None` once the claim is over.
    owner: Option<Id>,
    token: Option<FencingToken>,
    pinned_by: BTreeSet<Gtid>,
}

#[derive(Clone, Copy, Debug)]
struct Lease {
    /// `None` until the entry that made it is over.
    version: Option<Version>,
    has_delay: bool,
    is_over: bool,
}

#[derive(Debug, Default)]
pub struct LockChecker {
    leases: BTreeMap<LeaseId, Lease>,
    waiting: Vec<Claim>,
    holds: Vec<Hold>,
    /// Claims that hold, or whose locks an operator has taken.
    known: BTreeSet<Id>,
    highest: BTreeMap<Name, FencingToken>,
}

fn may_join(mode: Mode, held: &[Mode]) -> bool {
    match mode {
        Mode::Exclusive => held.is_empty(),
        Mode::Shared => held.iter().all(|one| *one == Mode::Shared),
        Mode::Permit { of } => {
            let limits = held.iter().map(|one| match one {
                Mode::Permit { of } => *of,
                _ => 0,
            });
            held.len() < limits.chain([of]).min().unwrap_or(0) as usize
        }
    }
}

impl LockChecker {
    /// Looks at an entry that the reference machine has applied.
    ///
    /// # Errors
    /// The machine says something else of a lock than the log.
    pub fn on_entry(&mut self, commands: Vec<Command>, applied: &[Applied], machine: &Machine) -> Check {
        let mut is_touched = false;
        for (command, applied) in commands.into_iter().zip(applied) {
            match command {
                Command::Locks(change) => self.on_change(change),
                // A new leader: ends of leases that an earlier one proposed count no more.
                Command::Establish(_) => {}
                Command::Delivered(gtids) if self.holds.iter().any(|hold| !hold.pinned_by.is_empty()) => {
                    for hold in &mut self.holds {
                        hold.pinned_by.retain(|gtid| !gtids.contains(gtid));
                    }
                }
                Command::Decide(decide) if !decide.guards.is_empty() => {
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

    fn on_change(&mut self, change: Change) {
        match change {
            Change::Grant(grant) => {
                self.leases.entry(grant.lease).or_insert(Lease {
                    version: None,
                    has_delay: grant.lock_delay_ms > 0,
                    is_over: false,
                });
            }
            Change::End(lease) => self.end(lease),
            Change::Expire(id, version) => {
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
            Change::Claim(claim) => {
                let id = (claim.lease, claim.id);
                let lives = self.leases.get(&claim.lease).is_some_and(|lease| !lease.is_over);
                let is_repeated =
                    self.known.contains(&id) || self.waiting.iter().any(|one| (one.lease, one.id) == id);
                if lives && !is_repeated {
                    self.waiting.push(claim);
                    self.grant();
                    self.waiting.retain(|claim| claim.waits);
                }
            }
            Change::Release(lease, claim) => self.release((lease, claim)),
            Change::ForceRelease(take) => {
                let holds = self.holds.iter().filter(|hold| hold.name == take.name);
                let owners: BTreeSet<Id> = holds.filter_map(|hold| hold.owner).collect();
                for owner in owners {
                    self.release(owner);
                    self.known.insert(owner);
                }
            }
            Change::Put(_) => {}
        }
    }

    fn end(&mut self, lease: LeaseId) {
        self.leases.remove(&lease);
        let claims: Vec<Id> = self.known.iter().filter(|id| id.0 == lease).copied().collect();
        claims.into_iter().for_each(|id| self.release(id));
        self.waiting.retain(|claim| claim.lease != lease);
    }

    fn release(&mut self, id: Id) {
        self.known.remove(&id);
        self.waiting.retain(|claim| (claim.lease, claim.id) != id);
        for hold in self.holds.iter_mut().filter(|hold| hold.owner == Some(id)) {
            hold.owner = None;
        }
    }

    /// A transaction commits exactly if the locks that it requires are held, and then keeps them until it is delivered.
    fn on_decided(&mut self, decide: &Decide, applied: &Applied) -> Check {
        let (gtid, guards) = (decide.gtid, &decide.guards);
        let Applied::Outcome {
            decision,
            first: true,
            ..
        } = applied
        else {
            return Ok(());
        };
        let leases = &self.leases;
        let is_held = |hold: &Hold, guard: &Guard| {
            let lives = hold
                .owner
                .is_some_and(|owner| leases.get(&owner.0).is_some_and(|lease| !lease.is_over));
            lives && hold.name == guard.name && hold.token == Some(guard.token)
        };
        let holds = guards
            .iter()
            .all(|guard| self.holds.iter().any(|hold| is_held(hold, guard)));
        require(holds == (*decision == Decision::Committed), || {
            format!("{gtid} required {guards:?}, which were held: {holds}; and its outcome is {decision:?}")
        })?;
        if holds && !decide.branches().is_empty() {
            for hold in &mut self.holds {
                let names = |guard: &Guard| hold.name == guard.name && hold.token == Some(guard.token);
                if guards.iter().any(names) {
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
            let mut seen: BTreeSet<&Name> = BTreeSet::new();
            let next = self.waiting.iter().position(|claim| {
                let is_next = claim.names.iter().all(|name| {
                    let held = self.holds.iter().filter(|hold| hold.name == *name);
                    let held: Vec<Mode> = held.map(|hold| hold.mode).collect();
                    !seen.contains(name) && may_join(claim.mode, &held)
                });
                seen.extend(&claim.names);
                is_next
            });
            let Some(next) = next else { return };
            let claim = self.waiting.remove(next);
            let owner = (claim.lease, claim.id);
            self.known.insert(owner);
            self.holds.extend(claim.names.into_iter().map(|name| Hold {
                name,
                mode: claim.mode,
                owner: Some(owner),
                token: None,
                pinned_by: BTreeSet::new(),
            }));
        }
    }

    fn compare(&mut self, locks: &Locks) -> Check {
        for (id, lease) in &mut self.leases {
            let version = locks.version_of(*id);
            require(version.is_some(), || {
                format!("lease {id} has ended, and the log does not say so")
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
                    "the lock `{}` was granted under token {token}, after {highest}",
                    hold.name
                )
            })?;
            (*highest, hold.token) = (token, Some(token));
        }
        for name in self.highest.keys() {
            let (held, line) = (locks.held(name), locks.line(name));
            let mut expected: Vec<_> = self.holds.iter().filter(|hold| hold.name == *name).collect();
            expected.sort_by_key(|hold| hold.token);
            let expected = expected
                .into_iter()
                .map(|hold| (hold.token.unwrap_or_default(), hold.mode));
            let expected: Vec<_> = expected.collect();
            require(held == expected, || {
                format!("the lock `{name}` is held by {held:?}, and by the log {expected:?}")
            })?;
            let waiting = self.waiting.iter().filter(|claim| claim.names.contains(name));
            let waiting: Vec<Id> = waiting.map(|claim| (claim.lease, claim.id)).collect();
            require(line == waiting, || {
                format!("{line:?} wait for the lock `{name}`, and by the log {waiting:?}")
            })?;
        }
        Ok(())
    }
}

//! How an [`Ambush`] waits and strikes. It looks at the world more often than an envelope needs from one replica to
//! another: so it misses no moment, and can cut a replica off while an envelope to it is on its way.

use super::held::Way;
use super::{Event, World};
use crate::checkers::Check;
use crate::faults::Fault;
use crate::faults::ambush::Ambush;
use crate::host::{Disk, Host};
use crate::schedule::Micros;
use crate::store::UnsyncedWrite;
use std::collections::BTreeSet;
use synod_coordinator_core::paxos::{Ballot, Slot};
use synod_coordinator_core::replica::{Admission, RoleName};
use synod_proto::ids::ReplicaId;

/// How soon an ambush looks at the world again: sooner than any envelope arrives.
const LOOK_US: Micros = 100;

/// How long an ambush waits for its moment: long enough for several changes of leader.
const PATIENCE_US: Micros = 5_000_000;

/// How long the damage stays: for several elections, none of which may elect a replica that knows too little.
const BROKEN_US: Micros = 3_000_000;

/// How long late envelopes have to do harm.
const LATE_US: Micros = 50_000;

/// Longer than any of the above: the ambush itself releases what it holds up.
const HELD_US: Micros = 60_000_000;

/// How long a sync takes at a leader that is to lose what it writes: far longer than at the others.
const SLOW_US: Micros = 200_000;

/// How often an ambush that needs new entries has something proposed to every replica.
const PROPOSE_EVERY_US: Micros = 4_000;

#[derive(Debug)]
pub(super) struct Lurking {
    ambush: Ambush,
    until: Micros,
    proposed_at: Micros,
    step: Step,
}

#[derive(Clone, Debug)]
enum Step {
    /// Waits until a leader serves and everybody follows.
    Gather,
    /// Waits until the leader among these has decided a slot that another has written and does not know as decided.
    Decide { near: BTreeSet<ReplicaId> },
    /// Waits until the helpers have accepted what their leader has not written yet.
    Accept {
        leader: ReplicaId,
        helpers: BTreeSet<ReplicaId>,
    },
    /// Waits until that leader, which has forgotten the value, leads again in a later ballot.
    Return(Forgotten),
    /// Waits until that leader has written another value in the slot.
    Replace(Forgotten),
    /// Waits until the damage has lasted long enough.
    Broken,
}

#[derive(Clone, Debug)]
struct Forgotten {
    leader: ReplicaId,
    /// The replicas that accepted the value, and have not been heard since.
    helpers: BTreeSet<ReplicaId>,
    ballot: Ballot,
    slot: Slot,
}

impl World {
    /// Lays an ambush, unless one lurks already.
    pub(super) fn lay(&mut self, ambush: Ambush) {
        if self.lurking.is_some() {
            return;
        }
        self.lurking = Some(Lurking {
            ambush,
            until: self.now() + PATIENCE_US,
            proposed_at: 0,
            step: Step::Gather,
        });
        self.schedule.after(LOOK_US, Event::Look);
    }

    /// Looks whether the moment has come. The healing ends every ambush.
    pub(super) fn on_look(&mut self) -> Check {
        let Some(mut lurking) = self.lurking.take() else {
            return Ok(());
        };
        let now = self.now();
        if now >= lurking.until {
            return self.set_right();
        }
        let next = match lurking.step.clone() {
            Step::Gather => self.gather(lurking.ambush),
            Step::Decide { near } => self.lose_with_leader(lurking.ambush, &near)?,
            Step::Accept { leader, helpers } => self.forget(leader, &helpers)?,
            Step::Return(forgotten) => self.await_return(forgotten)?,
            Step::Replace(forgotten) => self.release_late(forgotten)?,
            Step::Broken => None,
        };
        if let Some(step) = next {
            let is_struck = matches!(step, Step::Broken);
            if is_struck {
                let length = match lurking.ambush {
                    Ambush::RecordLost | Ambush::RecordLostBesideAnother => BROKEN_US,
                    Ambush::LateAccepts => LATE_US,
                };
                lurking.until = now + length;
            }
            lurking.step = step;
        }
        let needs_work = !matches!(lurking.step, Step::Gather | Step::Broken);
        if needs_work && now >= lurking.proposed_at + PROPOSE_EVERY_US {
            lurking.proposed_at = now;
            self.rush(1, 1);
        }
        let look_at = match lurking.step {
            Step::Broken => lurking.until,
            _ => now + LOOK_US,
        };
        self.lurking = Some(lurking);
        self.schedule.at(look_at, Event::Look);
        Ok(())
    }

    /// Separates the replicas that are to decide from the others.
    fn gather(&mut self, ambush: Ambush) -> Option<Step> {
        let leader = self.serving()?;
        let is_ready = |host: &Host| {
            let status = host.replica().map(|replica| replica.status());
            status.is_some_and(|status| {
                status.admission == Admission::Admitted
                    && status.leader == Some(leader)
                    && status.unreadable_count == 0
            })
        };
        let quorum_count = self.checkers.log.quorum_count();
        if !self.hosts.values().all(is_ready) || quorum_count < 2 {
            return None;
        }
        let others: Vec<ReplicaId> = self.replicas().into_iter().filter(|one| *one != leader).collect();
        if ambush == Ambush::RecordLostBesideAnother {
            // The leader goes on alone, or with too few, and the rest elects another one.
            let near = others[others.len() - quorum_count..].iter().copied().collect();
            self.part(&near);
            return Some(Step::Decide { near });
        }
        let helpers: BTreeSet<ReplicaId> = others[..quorum_count - 1].iter().copied().collect();
        let mut near = helpers.clone();
        near.insert(leader);
        self.part(&near);
        if ambush == Ambush::RecordLost {
            return Some(Step::Decide { near });
        }
        for helper in &helpers {
            self.hold_up(Way::Link(*helper, leader), HELD_US);
        }
        self.host(leader).disk = Disk::Healthy(SLOW_US);
        Some(Step::Accept { leader, helpers })
    }

    /// Two replicas hear each other if both are in `near`, or neither is.
    fn part(&mut self, near: &BTreeSet<ReplicaId>) {
        self.set_topology(|from, to| near.contains(&from) == near.contains(&to));
    }

    // ---- a record that is lost together with the leader ----

    fn lose_with_leader(
        &mut self,
        ambush: Ambush,
        near: &BTreeSet<ReplicaId>,
    ) -> Result<Option<Step>, crate::checkers::Violation> {
        let Some((leader, holder, slot)) = self.only_holder(ambush, near) else {
            return Ok(None);
        };
        self.inflict(Fault::Crash(leader, UnsyncedWrite::Kept))?;
        self.lose_record(holder, slot)?;
        // Exactly a quorum is left, and one of its replicas has lost the record of what it accepted.
        let left_out: BTreeSet<ReplicaId> = near.iter().copied().filter(|one| *one != holder).collect();
        self.set_topology(|from, to| !left_out.contains(&from) && !left_out.contains(&to));
        self.inflict(Fault::Start(holder))?;
        let name = match ambush {
            Ambush::RecordLostBesideAnother => {
                "a decided record was lost with its leader, beside another value"
            }
            _ => "a decided record was lost with its leader",
        };
        self.checkers.points.pass("ambush", name);
        Ok(Some(Step::Broken))
    }

    /// The leader among `near`, another replica there, and the leader's last decided slot, which the other has written
    /// but does not know as decided. `None` if a replica outside has that value, or lacks another one where needed.
    fn only_holder(
        &self,
        ambush: Ambush,
        near: &BTreeSet<ReplicaId>,
    ) -> Option<(ReplicaId, ReplicaId, Slot)> {
        let leader = self.serving().filter(|leader| near.contains(leader))?;
        let slot = self.decided_up_to(leader)?;
        let (_, value) = self.hosts[&leader].store.record(slot)?;
        let of = |id: &ReplicaId| self.hosts[id].store.record(slot).map(|(_, held)| held);
        let holder = near.iter().copied().find(|one| {
            let may_lose = self.doubtful.iter().all(|doubtful| doubtful == one);
            *one != leader && may_lose && of(one) == Some(value) && self.decided_up_to(*one) < Some(slot)
        })?;
        let mut outside = self.hosts.keys().filter(|one| !near.contains(one));
        let is_fit = match ambush {
            Ambush::RecordLostBesideAnother => outside.all(|one| of(one).is_some_and(|held| held != value)),
            _ => outside.all(|one| of(one).is_none()),
        };
        is_fit.then_some((leader, holder, slot))
    }

    fn decided_up_to(&self, id: ReplicaId) -> Option<Slot> {
        self.status(id).map(|status| status.decided_up_to)
    }

    // ---- what a leader's former life accepted ----

    fn forget(
        &mut self,
        leader: ReplicaId,
        helpers: &BTreeSet<ReplicaId>,
    ) -> Result<Option<Step>, crate::checkers::Violation> {
        if self.serving() != Some(leader) {
            return self.begin_again();
        }
        let accepted_by_all = |slot: &Slot| {
            helpers
                .iter()
                .all(|one| self.hosts[one].store.record(*slot).is_some())
        };
        let own = self.hosts[&leader].store.records().keys().next_back().copied();
        let slot = own.unwrap_or_default().next();
        if !accepted_by_all(&slot) {
            return Ok(None);
        }
        let ballot = self.hosts[&leader]
            .replica()
            .map(|replica| replica.status().ballot)
            .unwrap_or(Ballot::ZERO);
        self.inflict(Fault::Crash(leader, UnsyncedWrite::Lost))?;
        if self.hosts[&leader].store.record(slot).is_some() {
            // The power went when all of it was written.
            return self.begin_again();
        }
        // The helpers are cut off, but what they have already sent still arrives.
        self.set_topology(|from, to| !helpers.contains(&to) && (!helpers.contains(&from) || to == leader));
        self.host(leader).disk = Disk::Healthy(self.setup.sync_us);
        self.inflict(Fault::Start(leader))?;
        Ok(Some(Step::Return(Forgotten {
            leader,
            helpers: helpers.clone(),
            ballot,
            slot,
        })))
    }

    fn await_return(&mut self, forgotten: Forgotten) -> Result<Option<Step>, crate::checkers::Violation> {
        let leads = |host: &Host| {
            let status = host.replica()?.status();
            let leads = matches!(status.role, RoleName::Leading | RoleName::Serving);
            (leads && status.ballot > forgotten.ballot).then_some(host.id())
        };
        match self.hosts.values().find_map(leads) {
            None => Ok(None),
            Some(id) if id == forgotten.leader => {
                // No envelope that the leader causes now may arrive before those old ones do.
                self.set_topology(|from, to| forgotten.helpers.contains(&from) && to == forgotten.leader);
                Ok(Some(Step::Replace(forgotten)))
            }
            Some(_) => self.begin_again(),
        }
    }

    fn release_late(&mut self, forgotten: Forgotten) -> Result<Option<Step>, crate::checkers::Violation> {
        let Forgotten {
            leader,
            helpers,
            ballot,
            slot,
        } = forgotten;
        if self.decided_up_to(leader) >= Some(slot) {
            return self.begin_again();
        }
        let written = self.hosts[&leader].store.record(slot);
        if written.is_none_or(|(own, _)| *own <= ballot) {
            return Ok(None);
        }
        self.checkers
            .points
            .pass("ambush", "a leader heard who had accepted what it forgot");
        for helper in helpers {
            self.release(Way::Link(helper, leader))?;
        }
        Ok(Some(Step::Broken))
    }

    fn begin_again(&mut self) -> Result<Option<Step>, crate::checkers::Violation> {
        self.set_right()?;
        Ok(Some(Step::Gather))
    }

    /// Everybody runs, writes as before, and hears everybody.
    fn set_right(&mut self) -> Check {
        self.set_topology(|_, _| true);
        let all = self.replicas();
        for from in &all {
            for to in &all {
                self.release(Way::Link(*from, *to))?;
            }
        }
        let sync_us = self.setup.sync_us;
        for id in all {
            if self.hosts[&id].disk == Disk::Healthy(SLOW_US) {
                self.host(id).disk = Disk::Healthy(sync_us);
            }
            self.inflict(Fault::Start(id))?;
        }
        Ok(())
    }
}

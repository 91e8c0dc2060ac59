//! Execution of a [`TriggeredFault`]. It polls the world at an interval shorter than the network latency, so it
//! misses no state and can cut a replica off while a message to it is in flight.

use super::delayed::DeliveryPath;
use super::{SimEvent, World};
use crate::checkers::CheckKind;
use crate::disk_model::UnsyncedWrite;
use crate::faults::Fault;
use crate::faults::triggered_faults::TriggeredFault;
use crate::host::{DiskHealth, Host};
use crate::schedule::Micros;
use std::collections::BTreeSet;
use synod_coordinator_core::paxos::{Ballot, Slot};
use synod_coordinator_core::replica::{AdmissionState, RoleName};
use synod_proto::ids::ReplicaId;

/// Polling interval; shorter than any message delay.
const POLL_INTERVAL_US: Micros = 100;

/// Time limit for the trigger condition to occur; long enough for several leader changes.
const TIMEOUT_US: Micros = 5_000_000;

/// Duration of the injected fault: several elections, none of which may elect a replica that lacks the
/// decided value.
const BROKEN_US: Micros = 3_000_000;

/// Time allowed for the delayed messages to take effect.
const LATE_US: Micros = 50_000;

/// Longer than all of the above, because the triggered fault releases stalled links itself.
const STALL_US: Micros = 60_000_000;

/// Sync latency of a leader that is to lose its write; far higher than that of the others.
const SLOW_US: Micros = 200_000;

/// Interval at which a trigger that needs new entries sends a proposal to every replica.
const PROPOSE_EVERY_US: Micros = 4_000;

#[derive(Debug)]
pub(super) struct ArmedTrigger {
    trigger: TriggeredFault,
    until: Micros,
    proposed_at: Micros,
    step: TriggerPhase,
}

#[derive(Clone, Debug)]
enum TriggerPhase {
    /// Waits until a leader is serving and all replicas follow it.
    AwaitLeader,
    /// Waits until the leader among these replicas has decided a slot that another has written but does not
    /// know to be decided.
    Decide { near: BTreeSet<ReplicaId> },
    /// Waits until the helpers have accepted a value that their leader has not written yet.
    Accept {
        leader: ReplicaId,
        helpers: BTreeSet<ReplicaId>,
    },
    /// Waits until that leader, which has lost the value, leads again in a later ballot.
    Return(LostWrite),
    /// Waits until that leader has written a different value in the slot.
    Replace(LostWrite),
    /// Waits until the fault has lasted long enough.
    Fired,
}

#[derive(Clone, Debug)]
struct LostWrite {
    leader: ReplicaId,
    /// The replicas that accepted the value, and whose messages have been stalled since.
    helpers: BTreeSet<ReplicaId>,
    ballot: Ballot,
    slot: Slot,
}

impl World {
    /// Arms a triggered fault unless one is already armed.
    pub(super) fn arm_trigger(&mut self, trigger: TriggeredFault) {
        if self.armed_trigger.is_some() {
            return;
        }
        self.armed_trigger = Some(ArmedTrigger {
            trigger,
            until: self.now() + TIMEOUT_US,
            proposed_at: 0,
            step: TriggerPhase::AwaitLeader,
        });
        self.schedule.after(POLL_INTERVAL_US, SimEvent::PollTrigger);
    }

    /// Checks the trigger condition. Healing disarms every trigger.
    pub(super) fn on_poll_trigger(&mut self) -> CheckKind {
        let Some(mut armed) = self.armed_trigger.take() else {
            return Ok(());
        };
        let now = self.now();
        if now >= armed.until {
            return self.reset_trigger_faults();
        }
        let next = match armed.step.clone() {
            TriggerPhase::AwaitLeader => self.isolate_deciders(armed.trigger),
            TriggerPhase::Decide { near } => self.lose_with_leader(armed.trigger, &near)?,
            TriggerPhase::Accept { leader, helpers } => self.lose_leader_write(leader, &helpers)?,
            TriggerPhase::Return(lost_write) => self.await_return(lost_write)?,
            TriggerPhase::Replace(lost_write) => self.release_late(lost_write)?,
            TriggerPhase::Fired => None,
        };
        if let Some(step) = next {
            let has_fired = matches!(step, TriggerPhase::Fired);
            if has_fired {
                let length = match armed.trigger {
                    TriggeredFault::RecordLost | TriggeredFault::RecordLostWithConflictingValue => BROKEN_US,
                    TriggeredFault::LateAccepts => LATE_US,
                };
                armed.until = now + length;
            }
            armed.step = step;
        }
        let needs_work = !matches!(armed.step, TriggerPhase::AwaitLeader | TriggerPhase::Fired);
        if needs_work && now >= armed.proposed_at + PROPOSE_EVERY_US {
            armed.proposed_at = now;
            self.burst(1, 1);
        }
        let poll_at = match armed.step {
            TriggerPhase::Fired => armed.until,
            _ => now + POLL_INTERVAL_US,
        };
        self.armed_trigger = Some(armed);
        self.schedule.at(poll_at, SimEvent::PollTrigger);
        Ok(())
    }

    /// Partitions the replicas that are to decide from the others.
    fn isolate_deciders(&mut self, trigger: TriggeredFault) -> Option<TriggerPhase> {
        let leader = self.serving()?;
        let is_ready = |host: &Host| {
            let status = host.replica().map(|replica| replica.status());
            status.is_some_and(|status| {
                status.admission == AdmissionState::Admitted
                    && status.leader == Some(leader)
                    && status.unreadable_count == 0
            })
        };
        let quorum_count = self.checkers.log.quorum_count();
        if !self.hosts.values().all(is_ready) || quorum_count < 2 {
            return None;
        }
        let others: Vec<ReplicaId> = self.replicas().into_iter().filter(|one| *one != leader).collect();
        if trigger == TriggeredFault::RecordLostWithConflictingValue {
            // The leader continues without a quorum, and the rest elect a new one.
            let near = others[others.len() - quorum_count..].iter().copied().collect();
            self.partition_off(&near);
            return Some(TriggerPhase::Decide { near });
        }
        let helpers: BTreeSet<ReplicaId> = others[..quorum_count - 1].iter().copied().collect();
        let mut near = helpers.clone();
        near.insert(leader);
        self.partition_off(&near);
        if trigger == TriggeredFault::RecordLost {
            return Some(TriggerPhase::Decide { near });
        }
        for helper in &helpers {
            self.stall(DeliveryPath::PeerLink(*helper, leader), STALL_US);
        }
        self.host(leader).disk = DiskHealth::Healthy(SLOW_US);
        Some(TriggerPhase::Accept { leader, helpers })
    }

    /// Partitions the replicas into `near` and the rest.
    fn partition_off(&mut self, near: &BTreeSet<ReplicaId>) {
        self.set_topology(|from, to| near.contains(&from) == near.contains(&to));
    }

    // ---- a record lost together with the leader ----

    fn lose_with_leader(
        &mut self,
        trigger: TriggeredFault,
        near: &BTreeSet<ReplicaId>,
    ) -> Result<Option<TriggerPhase>, crate::checkers::Violation> {
        let Some((leader, holder, slot)) = self.only_holder(trigger, near) else {
            return Ok(None);
        };
        self.inject(Fault::Crash(leader, UnsyncedWrite::Kept))?;
        self.lose_record(holder, slot)?;
        // Exactly a quorum remains, and one of its replicas has lost the record of what it accepted.
        let left_out: BTreeSet<ReplicaId> = near.iter().copied().filter(|one| *one != holder).collect();
        self.set_topology(|from, to| !left_out.contains(&from) && !left_out.contains(&to));
        self.inject(Fault::Start(holder))?;
        let name = match trigger {
            TriggeredFault::RecordLostWithConflictingValue => {
                "decided record lost with its leader, conflicting value present"
            }
            _ => "decided record lost with its leader",
        };
        self.checkers.coverage.hit("triggered fault", name);
        Ok(Some(TriggerPhase::Fired))
    }

    /// Returns the leader in `near`, another replica in `near`, and the leader's last decided slot, which the
    /// other has written but does not know to be decided. Returns `None` if a replica outside has that value,
    /// or lacks a conflicting one where that is required.
    fn only_holder(
        &self,
        trigger: TriggeredFault,
        near: &BTreeSet<ReplicaId>,
    ) -> Option<(ReplicaId, ReplicaId, Slot)> {
        let leader = self.serving().filter(|leader| near.contains(leader))?;
        let slot = self.decided_up_to(leader)?;
        let (_, value) = self.hosts[&leader].store.record(slot)?;
        let of = |id: &ReplicaId| self.hosts[id].store.record(slot).map(|(_, held)| held);
        let holder = near.iter().copied().find(|one| {
            let may_lose = self.lossy_replicas.iter().all(|lossy| lossy == one);
            *one != leader && may_lose && of(one) == Some(value) && self.decided_up_to(*one) < Some(slot)
        })?;
        let mut outside = self.hosts.keys().filter(|one| !near.contains(one));
        let is_fit = match trigger {
            TriggeredFault::RecordLostWithConflictingValue => {
                outside.all(|one| of(one).is_some_and(|held| held != value))
            }
            _ => outside.all(|one| of(one).is_none()),
        };
        is_fit.then_some((leader, holder, slot))
    }

    fn decided_up_to(&self, id: ReplicaId) -> Option<Slot> {
        self.status(id).map(|status| status.decided_up_to)
    }

    // ---- acceptances of a value that the leader lost in a crash ----

    fn lose_leader_write(
        &mut self,
        leader: ReplicaId,
        helpers: &BTreeSet<ReplicaId>,
    ) -> Result<Option<TriggerPhase>, crate::checkers::Violation> {
        if self.serving() != Some(leader) {
            return self.rearm();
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
        self.inject(Fault::Crash(leader, UnsyncedWrite::Lost))?;
        if self.hosts[&leader].store.record(slot).is_some() {
            // The write completed before the power failed.
            return self.rearm();
        }
        // The helpers are cut off, but messages that they have already sent still arrive.
        self.set_topology(|from, to| !helpers.contains(&to) && (!helpers.contains(&from) || to == leader));
        self.host(leader).disk = DiskHealth::Healthy(self.setup.sync_us);
        self.inject(Fault::Start(leader))?;
        Ok(Some(TriggerPhase::Return(LostWrite {
            leader,
            helpers: helpers.clone(),
            ballot,
            slot,
        })))
    }

    fn await_return(
        &mut self,
        lost_write: LostWrite,
    ) -> Result<Option<TriggerPhase>, crate::checkers::Violation> {
        let leads = |host: &Host| {
            let status = host.replica()?.status();
            let leads = matches!(status.role, RoleName::Leading | RoleName::Serving);
            (leads && status.ballot > lost_write.ballot).then_some(host.id())
        };
        match self.hosts.values().find_map(leads) {
            None => Ok(None),
            Some(id) if id == lost_write.leader => {
                // No message that the leader causes now may arrive before the delayed ones.
                self.set_topology(|from, to| lost_write.helpers.contains(&from) && to == lost_write.leader);
                Ok(Some(TriggerPhase::Replace(lost_write)))
            }
            Some(_) => self.rearm(),
        }
    }

    fn release_late(
        &mut self,
        lost_write: LostWrite,
    ) -> Result<Option<TriggerPhase>, crate::checkers::Violation> {
        let LostWrite {
            leader,
            helpers,
            ballot,
            slot,
        } = lost_write;
        if self.decided_up_to(leader) >= Some(slot) {
            return self.rearm();
        }
        let written = self.hosts[&leader].store.record(slot);
        if written.is_none_or(|(own, _)| *own <= ballot) {
            return Ok(None);
        }
        self.checkers
            .coverage
            .hit("triggered fault", "leader received acceptances of a lost write");
        for helper in helpers {
            self.release(DeliveryPath::PeerLink(helper, leader))?;
        }
        Ok(Some(TriggerPhase::Fired))
    }

    fn rearm(&mut self) -> Result<Option<TriggerPhase>, crate::checkers::Violation> {
        self.reset_trigger_faults()?;
        Ok(Some(TriggerPhase::AwaitLeader))
    }

    /// Restarts all replicas, and restores their sync latency and all links.
    fn reset_trigger_faults(&mut self) -> CheckKind {
        self.set_topology(|_, _| true);
        let all = self.replicas();
        for from in &all {
            for to in &all {
                self.release(DeliveryPath::PeerLink(*from, *to))?;
            }
        }
        let sync_us = self.setup.sync_us;
        for id in all {
            if self.hosts[&id].disk == DiskHealth::Healthy(SLOW_US) {
                self.host(id).disk = DiskHealth::Healthy(sync_us);
            }
            self.inject(Fault::Start(id))?;
        }
        Ok(())
    }
}

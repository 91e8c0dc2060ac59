//! Fault injection: applies each kind of fault to the world.

use super::delayed::DeliveryPath;
use super::fault_coverage::coverage_point;
use super::{SimEvent, World};
use crate::actors::service::ServiceFault;
use crate::checkers::CheckKind;
use crate::disk_model::UnsyncedWrite;
use crate::faults::Fault;
use crate::host::DiskHealth;
use crate::log_disk::corruption::{CorruptionKind, CorruptionTarget};
use crate::log_disk::{LogDisk, Termination};
use crate::rng::index_of;
use synod_coordinator_core::paxos::Slot;
use synod_coordinator_core::replica::{ReplicaInput, RoleName, WriteFailure};
use synod_proto::ids::{ReplicaId, SessionId};
use synod_proto::session::MemberAction;

/// Minimum time that a service needs to detect a dead session.
const MIN_DETECTION_US: u64 = 1_000;

/// Pauses above this duration are counted as long.
const LONG_PAUSE_US: u64 = 1_500_000;

impl World {
    /// Injects a fault now.
    pub fn on_fault(&mut self, fault: Fault) -> CheckKind {
        // Faults that are part of healing are not counted.
        let observed_point = coverage_point(&fault).filter(|_| self.healings.is_empty());
        let before = observed_point.map(|point| (point, self.snapshot()));
        self.inject(fault)?;
        if let Some((point, _)) = before.filter(|(_, before)| *before != self.snapshot()) {
            self.checkers.coverage.hit("fault", point);
        }
        Ok(())
    }

    pub(super) fn inject(&mut self, fault: Fault) -> CheckKind {
        if self
            .terminated_by(&fault)
            .is_some_and(|id| self.must_keep_running(id))
        {
            return Ok(());
        }
        // With a fixed membership, the schedule itself limits data loss to a minority.
        if let Fault::Wipe(id) = fault
            && self.setup.spare_count > 0
            && !self.is_dispensable(id)
        {
            return Ok(());
        }
        if let Fault::CorruptLog(id, ..)
        | Fault::CorruptRecord(id, _)
        | Fault::Wipe(id)
        | Fault::RestoreBackup(id)
        | Fault::Rollback(id) = fault
        {
            self.lossy_replicas.insert(id);
        }
        match fault {
            Fault::Crash(id, unsynced) => self.crash(id, unsynced)?,
            Fault::CrashLeader(unsynced) => {
                if let Some(id) = self.serving() {
                    self.crash(id, unsynced)?;
                }
            }
            Fault::CrashAt(id, point, down_us) => {
                if let Some(log) = &mut self.host(id).log {
                    log.plan_crash(point);
                    self.down_us.insert(id, down_us);
                }
            }
            Fault::FailOperation(id, fault, after) => {
                if let Some(log) = &self.hosts[&id].log {
                    log.plan_fault(fault, after);
                }
            }
            Fault::CorruptLog(id, corruption, aim, pick) => self.corrupt_log(id, corruption, aim, pick)?,
            Fault::RestoreBackup(id) => self.restore_backup(id)?,
            Fault::Swap(one, other) => self.swap(one, other)?,
            Fault::Start(id) => {
                if self.hosts[&id].process.is_none() && !self.is_swapped(id) {
                    self.start(id)?;
                }
            }
            Fault::Drain(id) => {
                if self.hosts[&id].process.is_some() {
                    self.drained.insert(id);
                    self.enqueue_input(id, ReplicaInput::Drain);
                }
            }
            Fault::Pause(id, length) => {
                let until = self.now() + length;
                if let Some(process) = &mut self.host(id).process {
                    process.paused_until = until;
                    if length > LONG_PAUSE_US {
                        self.checkers
                            .coverage
                            .hit("machine", "replica paused for more than 1.5 s");
                    }
                }
            }
            Fault::Cut(from, to) => {
                self.network.cut(from, to);
                self.time_out_connections(from, to);
            }
            Fault::StallLink(from, to, length) => self.stall(DeliveryPath::PeerLink(from, to), length),
            Fault::CloseLink(one, other, redial, length) => self.close_link(one, other, redial, length),
            Fault::Topology(open) => {
                self.note_partition(&open);
                self.set_topology(|from, to| open.contains(&(from, to)));
            }
            Fault::IsolateLeader(pick) => self.isolate_leader(pick),
            Fault::Burst(count, gap_us) => self.burst(count, gap_us),
            Fault::Heal => self.set_topology(|_, _| true),
            Fault::Network(conditions) => self.network.conditions = conditions,
            Fault::WallClock(id, offset_ms) => {
                self.host(id).clocks.wall_offset_ms = offset_ms;
                let now = self.now();
                self.checkers.clocks.on_wall_clock(now, id, offset_ms);
            }
            Fault::SlowDisk(id, sync_us) => {
                if let DiskHealth::Healthy(_) = self.hosts[&id].disk {
                    self.host(id).disk = DiskHealth::Healthy(sync_us);
                }
            }
            Fault::FailDisk(id, kind) => {
                if self.hosts[&id].process.is_some() {
                    self.host(id).disk = DiskHealth::Failing(kind);
                }
            }
            Fault::FreeDisk(id) => {
                let sync_us = self.setup.sync_us;
                let host = self.host(id);
                host.log.iter().for_each(LogDisk::free);
                if host.disk == DiskHealth::Failing(WriteFailure::Full) {
                    host.disk = DiskHealth::Healthy(sync_us);
                }
            }
            Fault::CorruptRecord(id, pick) => {
                self.crash(id, UnsyncedWrite::Kept)?;
                self.corrupt(id, pick)?;
            }
            Fault::BitRot(id, pick) => self.inject_bit_rot(id, pick)?,
            Fault::Wipe(id) => {
                self.crash(id, UnsyncedWrite::Lost)?;
                self.checkers.coverage.on_disk_fault("wiped");
                self.wipe_directory(id);
                self.start(id)?;
            }
            Fault::CloneReplica(id, length) => self.start_clone(id, length)?,
            Fault::Admit(id) => self.change_members(self.next_member_action(id), id),
            Fault::Remove(id) => self.change_members(MemberAction::Remove, id),
            Fault::TransferLeadership(id) => self.change_members(MemberAction::Lead, id),
            Fault::Backup(id) => {
                let host = &self.hosts[&id];
                let backup = match &host.log {
                    Some(log) => {
                        let (copy, log) = log.backup(&host.store)?;
                        (copy, Some(log))
                    }
                    None => {
                        let mut copy = host.store.clone();
                        copy.crash(UnsyncedWrite::Lost);
                        (copy, None)
                    }
                };
                self.backups.insert(id, backup);
            }
            Fault::Rollback(id) => {
                if let Some((copy, log)) = self.backups.remove(&id) {
                    self.crash(id, UnsyncedWrite::Lost)?;
                    self.lose_directory(id, copy, log, "rolled back");
                    self.start(id)?;
                }
            }
            Fault::CutClientLink(actor, replica, direction, length) => {
                self.cut_client_link(actor, replica, direction, length);
            }
            Fault::StallClientLink(actor, replica, length) => {
                self.stall(DeliveryPath::ClientLink(actor, replica, true), length);
                self.stall(DeliveryPath::ClientLink(actor, replica, false), length);
            }
            Fault::CutCalls(from, to, length) => self.cut_calls(from, to, length),
            Fault::PauseActor(id, length) => self.stall(DeliveryPath::Service(id), length),
            Fault::CrashActor(id) => {
                let owned: Vec<SessionId> = self
                    .sessions
                    .iter()
                    .filter(|(_, one)| one.owner == Some(id) && one.is_open)
                    .map(|(session, _)| *session)
                    .collect();
                for session in owned {
                    self.close_session(session);
                }
                self.actors.get_mut(&id).expect("the actor exists").start_count += 1;
                self.with_actor(id, |actor, context| actor.on_start(context))?;
                // The new process is not paused. Queued events were meant for the old process, or arrive
                // late.
                self.release(DeliveryPath::Service(id))?;
            }
            Fault::Service(id, ServiceFault::WallClock(offset_ms)) => {
                self.actors.get_mut(&id).expect("the actor exists").wall_offset_ms = offset_ms;
            }
            Fault::Service(id, fault) => {
                self.with_actor(id, |actor, context| actor.on_service_fault(context, fault))?;
            }
            Fault::BreakSessions => self.break_sessions(|_| true),
            Fault::Triggered(trigger) => self.arm_trigger(trigger),
        }
        Ok(())
    }

    /// Stops every fault: all links work, and all replicas run with healthy disks and correct clocks on a
    /// healthy network.
    pub fn heal(&mut self) -> CheckKind {
        self.await_clones()?;
        self.healings.push(self.now());
        self.unhealed.clear();
        self.armed_trigger = None;
        self.on_fault(Fault::Heal)?;
        self.release_all()?;
        self.network.conditions = crate::network::NetworkConditions::HEALTHY;
        self.setup.client_network.loss_ppm = 0;
        for cast in self.actors.values_mut() {
            cast.wall_offset_ms = 0;
        }
        if let Some((one, other)) = self.swapped {
            self.swap(one, other)?;
        }
        for host in self.hosts.values_mut() {
            host.log.iter_mut().for_each(LogDisk::repair);
        }
        self.await_rejections()?;
        let sync_us = self.setup.sync_us;
        for id in self.replicas() {
            // A replica that is waiting for disk space resumes automatically.
            let is_stuck = !self.hosts[&id].is_full();
            let needs_restart = self.hosts[&id].replica().is_some_and(|replica| {
                (replica.status().failure.is_some() && is_stuck) || self.is_drained(id)
            });
            if needs_restart {
                self.crash(id, UnsyncedWrite::Kept)?;
            }
            self.checkers.clocks.on_wall_clock(self.schedule.now(), id, 0);
            let host = self.host(id);
            host.disk = DiskHealth::Healthy(sync_us);
            host.clocks.wall_offset_ms = 0;
            if let Some(process) = &mut host.process {
                process.paused_until = 0;
            }
            self.on_fault(Fault::Start(id))?;
            let now = self.now();
            self.schedule_wake(id, now);
        }
        Ok(())
    }

    pub(super) fn crash(&mut self, id: ReplicaId, unsynced: UnsyncedWrite) -> CheckKind {
        self.crash_by(id, Termination::Crash(unsynced))
    }

    pub(super) fn crash_by(&mut self, id: ReplicaId, end: Termination) -> CheckKind {
        self.drained.remove(&id);
        self.break_sessions(|replica| replica == id);
        self.break_connections(id);
        self.host(id).crash(end)
    }

    /// Handles a crash at a planned disk operation, and schedules the restart.
    pub(super) fn on_planned_crash(&mut self, id: ReplicaId) -> CheckKind {
        self.crash_by(id, Termination::Planned)?;
        self.checkers.coverage.on_disk_fault("crash at an operation");
        let (_, in_recovery) = self.hosts[&id]
            .log
            .as_ref()
            .map_or((0, 0), |log| log.planned_crash_count);
        if in_recovery > 0 {
            self.checkers.coverage.on_disk_fault("crash during recovery");
        }
        let down_us = self.down_us.remove(&id).unwrap_or_default();
        self.schedule.after(down_us, SimEvent::Fault(Fault::Start(id)));
        Ok(())
    }

    /// Returns the replica whose process the fault would terminate.
    fn terminated_by(&self, fault: &Fault) -> Option<ReplicaId> {
        match fault {
            Fault::Crash(id, _)
            | Fault::CrashAt(id, ..)
            | Fault::FailDisk(id, _)
            | Fault::FailOperation(id, ..)
            | Fault::CorruptRecord(id, _)
            | Fault::CorruptLog(id, ..)
            | Fault::Wipe(id)
            | Fault::Drain(id)
            | Fault::RestoreBackup(id)
            | Fault::Rollback(id)
            | Fault::Swap(id, _) => Some(*id),
            Fault::CrashLeader(_) => self.serving(),
            _ => None,
        }
    }

    /// Swaps the data directories of two replicas, or swaps them back. Each must be rejected on the other's
    /// machine.
    fn swap(&mut self, one: ReplicaId, other: ReplicaId) -> CheckKind {
        if self.swapped.take().is_some() {
            return Ok(());
        }
        if one == other || self.hosts[&one].log.is_none() || self.must_keep_running(other) {
            return Ok(());
        }
        self.swapped = Some((one, other));
        for (id, at) in [(one, other), (other, one)] {
            self.crash(id, UnsyncedWrite::Lost)?;
            if let Some(log) = &self.hosts[&id].log {
                log.check_rejected_by(at)?;
                self.checkers
                    .coverage
                    .on_disk_fault("swapped data directory rejected");
            }
        }
        Ok(())
    }

    fn is_swapped(&self, id: ReplicaId) -> bool {
        self.swapped.is_some_and(|(one, other)| one == id || other == id)
    }

    pub(super) fn is_drained(&self, id: ReplicaId) -> bool {
        self.drained.contains(&id)
    }

    fn break_sessions(&mut self, is_meant: impl Fn(ReplicaId) -> bool) {
        let broken: Vec<SessionId> = self
            .sessions
            .iter()
            .filter(|(_, one)| one.is_open && is_meant(one.replica))
            .map(|(session, _)| *session)
            .collect();
        for session in broken {
            let delay = self.random.between(MIN_DETECTION_US, self.setup.max_detection_us);
            if delay > 2_000_000 {
                self.checkers
                    .coverage
                    .hit("network", "broken session undetected for 2 s");
            }
            self.schedule.after(delay, SimEvent::SessionLost { session });
        }
    }

    fn corrupt(&mut self, id: ReplicaId, pick: u64) -> CheckKind {
        let slots: Vec<Slot> = self.hosts[&id].store.readable().collect();
        if slots.is_empty() {
            return Ok(());
        }
        let slot = slots[index_of(pick, slots.len())];
        if self.hosts[&id].log.is_some() {
            let aim = match pick >> 63 {
                0 => CorruptionTarget::AnywhereAfterClose,
                _ => CorruptionTarget::LastAfterClose,
            };
            return self.corrupt_log(id, CorruptionKind::Flip, aim, pick);
        }
        self.host(id).store.corrupt(slot);
        Ok(())
    }

    /// Cuts some peers off, in one direction, from the candidate or leader with the highest ballot.
    fn isolate_leader(&mut self, pick: u64) {
        let ahead = self
            .hosts
            .values()
            .filter_map(|host| Some((host.replica()?.status(), host.id())))
            .filter(|(status, _)| status.role != RoleName::Follower)
            .max_by_key(|(status, _)| status.ballot)
            .map(|(_, id)| id);
        let is_cut_off = |peer: ReplicaId| pick >> (peer.0 % 32) & 1 == 1;
        let cuts_inbound = pick >> 63 == 1;
        self.set_topology(|from, to| {
            let (one, peer) = if cuts_inbound { (to, from) } else { (from, to) };
            Some(one) != ahead || !is_cut_off(peer)
        });
    }

    pub(super) fn set_topology(&mut self, is_open: impl Fn(ReplicaId, ReplicaId) -> bool) {
        let all = self.replicas();
        for from in &all {
            // A replica has no link to itself.
            for to in all.iter().filter(|to| *to != from) {
                if is_open(*from, *to) {
                    if self.network.heal(*from, *to) {
                        self.connect(*from, *to, 20_000);
                    }
                } else if self.network.is_open(*from, *to) {
                    self.network.cut(*from, *to);
                    self.time_out_connections(*from, *to);
                }
            }
        }
    }

    pub(crate) fn host(&mut self, id: ReplicaId) -> &mut crate::host::Host {
        self.hosts.get_mut(&id).expect("the replica exists")
    }
}

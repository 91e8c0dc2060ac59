//! Determines which losses of a data directory the protocol guarantees to survive (L10): those that enough
//! peers can detect.
//!
//! A data directory that returns with less than it acknowledged is rejected as soon as one peer contradicts
//! it. Every peer persists the last start counter that it saw from the directory, and keeps in memory what
//! the directory acknowledged to *that peer's current* process. The directory waits for responses from a
//! majority, including itself; a directory that was never admitted waits for all. The guarantee therefore
//! holds exactly as long as the unaware peers are too few to form that majority. For example, it does not
//! hold in these two cases:
//! - A backup is restored after the only peer that counted its acknowledgements has restarted. Nothing on any
//!   disk distinguishes this from a crash. Plans therefore restore no such backup, and terminate no peer
//!   whose in-memory state is still needed.
//! - A directory learns that it is rejected, cannot persist that (its disk is full), and is restarted. Its
//!   start counter is then higher than the one that the peers have on disk.
//!
//! A wiped directory is a new one, which waits for a response from every replica. One peer that has the old
//! directory on record is enough to reject the new one, regardless of restarts. If no peer has, no quorum
//! ever depended on the old one.
//!
//! Every other loss must result in a rejection; see
//! [`DirectoryChecker`](crate::checkers::directories::DirectoryChecker).

use super::World;
use crate::checkers::{CheckKind, Violation};
use crate::disk_model::{DiskModel, UnsyncedWrite};
use crate::host::DiskHealth;
use crate::log_disk::LogDisk;
use crate::log_disk::corruption::{CorruptionKind, CorruptionTarget, CorruptionVerdict, Injection};
use crate::schedule::Micros;
use bytes::Bytes;
use synod_coordinator_core::paxos::{Ballot, Slot};
use synod_coordinator_core::replica::AdmissionState;
use synod_proto::ids::{Incarnation, ReplicaId};

/// Time limit for a healed world to reject a data directory that lost data; allows for repeated handshakes.
const REJECTION_US: Micros = 5_000_000;

/// Loss description for a data directory that was replaced by an empty one.
const EMPTIED: &str = "emptied";

impl World {
    /// Restores the backup, if the protocol guarantees to survive that.
    pub(super) fn restore_backup(&mut self, id: ReplicaId) -> CheckKind {
        let Some((copy, log)) = self.backups.remove(&id) else {
            return Ok(());
        };
        self.crash(id, UnsyncedWrite::Lost)?;
        if copy.incarnation != self.hosts[&id].store.incarnation || !self.is_survivable(id, &copy) {
            self.checkers
                .coverage
                .on_disk_fault("restore skipped: undetectable loss");
            return self.start(id);
        }
        let is_older = !holds_all_votes(&copy, &self.hosts[&id].store);
        self.checkers.coverage.on_disk_fault(if is_older {
            "restored from backup"
        } else {
            "restored from an equivalent backup"
        });
        self.lose_directory(id, copy, log, "restored from backup");
        self.start(id)
    }

    /// Crashes a replica's machine and corrupts its data directory. Does not restart the replica.
    pub(super) fn corrupt_log(
        &mut self,
        id: ReplicaId,
        corruption: CorruptionKind,
        aim: CorruptionTarget,
        pick: u64,
    ) -> CheckKind {
        self.crash(id, UnsyncedWrite::Kept)?;
        let host = self.host(id);
        let Some(log) = &mut host.log else { return Ok(()) };
        log.repair();
        if aim.closes_log_first() {
            log.close(&host.store)?;
        }
        let Some(injection) = log.choose_injection(corruption, aim, pick) else {
            return Ok(());
        };
        self.inject_corruption(id, &injection, false).map(drop)
    }

    /// Crashes a replica's machine and makes its record of this slot unreadable. The other records stay
    /// readable, and the corruption does not look like a torn write. Does not restart the replica.
    pub(super) fn lose_record(&mut self, id: ReplicaId, slot: Slot) -> CheckKind {
        self.lossy_replicas.insert(id);
        self.crash(id, UnsyncedWrite::Kept)?;
        let host = self.host(id);
        let Some(log) = &mut host.log else {
            host.store.corrupt(slot);
            return Ok(());
        };
        log.repair();
        log.close(&host.store)?;
        let Some(injection) = log.injection_for_slot(slot) else {
            return Ok(());
        };
        self.inject_corruption(id, &injection, false).map(drop)
    }

    /// Crashes a replica's machine and applies one corruption to its data directory. Does not restart the
    /// replica. Returns how the log handles the corruption.
    ///
    /// # Errors
    ///
    /// Fails if the log wrongly uses, omits or truncates a record.
    pub fn inject_corruption(
        &mut self,
        id: ReplicaId,
        injection: &Injection,
        closes_log_first: bool,
    ) -> Result<Option<CorruptionVerdict>, Violation> {
        self.lossy_replicas.insert(id);
        self.crash(id, UnsyncedWrite::Kept)?;
        let host = self.host(id);
        let Some(log) = &mut host.log else { return Ok(None) };
        if closes_log_first {
            log.close(&host.store)?;
        }
        let corrupted = log.inject_into_copy(&host.store, injection)?;
        let verdict = corrupted.verdict;
        self.checkers.coverage.on_disk_fault(match injection {
            Injection::Flip { .. } => "bit flip",
            Injection::Truncate { .. } => "truncated file",
            Injection::Misdirect { .. } => "misdirected write",
        });
        match verdict {
            CorruptionVerdict::Harmless | CorruptionVerdict::Unreadable => {
                self.host(id).replace(corrupted.store, Some(corrupted.log));
            }
            CorruptionVerdict::LastBatchTruncated if self.is_survivable(id, &corrupted.store) => {
                self.checkers
                    .coverage
                    .on_disk_fault("corruption in the last batch (limit of L7)");
                self.lose_directory(id, corrupted.store, Some(corrupted.log), "cut");
            }
            CorruptionVerdict::LastBatchTruncated => {
                self.checkers
                    .coverage
                    .on_disk_fault("corruption in the last batch skipped: undetectable loss");
            }
            // Follow the advice in the log's error: give the replica an empty data directory.
            CorruptionVerdict::Rejected => {
                self.checkers.coverage.on_disk_fault("failed to open, wiped");
                self.wipe_directory(id);
            }
        }
        Ok(Some(verdict))
    }

    /// Replaces the data directory of a stopped replica with an empty one.
    pub(super) fn wipe_directory(&mut self, id: ReplicaId) {
        let incarnation = self.new_incarnation();
        let host = self.host(id);
        let log = host.log.as_ref().map(|log| log.fresh(incarnation));
        host.replace(DiskModel::new(incarnation), log);
        self.awaiting_rejection.remove(&id);
        let is_loss_detectable = self.has_other_incarnation(id, incarnation);
        if is_loss_detectable {
            self.checkers.directories.on_lost(id, incarnation, EMPTIED);
        }
        self.excuse_unknown();
    }

    /// Replaces the data directory with one that holds less.
    pub(super) fn lose_directory(
        &mut self,
        id: ReplicaId,
        left: DiskModel,
        log: Option<LogDisk>,
        what: &'static str,
    ) {
        self.checkers.gate.on_rolled_back(id, &left);
        if !holds_all_votes(&left, &self.hosts[&id].store) && self.is_survivable(id, &left) {
            self.awaiting_rejection.insert(id);
            self.checkers.directories.on_lost(id, left.incarnation, what);
        } else if !holds_all_votes(&left, &self.hosts[&id].store) {
            self.checkers.coverage.on_disk_fault("undetectable rollback");
            self.checkers
                .directories
                .on_undetectable_loss(id, left.incarnation);
        }
        self.host(id).replace(left, log);
        self.excuse_unknown();
    }

    /// Returns whether a peer has a different incarnation of this replica on disk, or the log has admitted
    /// one.
    fn has_other_incarnation(&self, id: ReplicaId, incarnation: Incarnation) -> bool {
        let is_member = self.checkers.log.reference().members().admitted(id).is_some();
        is_member
            || self.hosts.values().any(|peer| {
                let seen = peer.store.meta().peers.get(&id);
                peer.id() != id && seen.is_some_and(|seen| seen.incarnation != incarnation)
            })
    }

    /// Stops expecting the rejection of a wiped data directory once no peer knows its predecessor, because
    /// that peer's own directory was lost as well.
    fn excuse_unknown(&mut self) {
        for id in self.replicas() {
            let incarnation = self.hosts[&id].store.incarnation;
            let is_emptied = self.checkers.directories.loss_cause(id, incarnation) == Some(EMPTIED);
            if is_emptied && !self.has_other_incarnation(id, incarnation) {
                self.checkers.directories.on_undetectable_loss(id, incarnation);
            }
        }
    }

    /// Stops expecting the rejection of a data directory that lost data if its earlier rejection was not
    /// persisted, and too few peers can contradict its new start counter.
    pub(super) fn excuse_unwritten(&mut self, id: ReplicaId) {
        let store = &self.hosts[&id].store;
        let incarnation = store.incarnation;
        let is_noted = store.meta().was_rejected(id);
        if self.awaiting_rejection.contains(&id) && !is_noted && !self.is_loss_detectable(id, store) {
            self.awaiting_rejection.remove(&id);
            self.checkers
                .coverage
                .on_disk_fault("rejection not persisted before a restart");
            self.checkers.directories.on_undetectable_loss(id, incarnation);
        }
    }

    /// Returns whether a replica's process must keep running, because its in-memory state may be needed to
    /// reject another data directory.
    pub(super) fn must_keep_running(&mut self, id: ReplicaId) -> bool {
        let hosts = &self.hosts;
        self.awaiting_rejection.retain(|one| {
            let replica = hosts[one].replica();
            !replica
                .is_some_and(|replica| matches!(replica.status().admission, AdmissionState::Rejected { .. }))
                || replica.is_some_and(|replica| replica.status().failure.is_some())
                || !hosts[one].is_synced()
        });
        self.awaiting_rejection.iter().any(|one| *one != id)
    }

    /// Runs until every data directory that lost data is rejected. All links must work.
    pub(super) fn await_rejections(&mut self) -> CheckKind {
        let waiting: Vec<ReplicaId> = self.awaiting_rejection.iter().copied().collect();
        if waiting.is_empty() {
            return Ok(());
        }
        let now = self.now();
        for id in self.replicas() {
            if let Some(process) = &mut self.host(id).process {
                process.paused_until = 0;
            }
            self.schedule_wake(id, now);
        }
        for id in waiting {
            // A replica that cannot write sends nothing, so it never learns that it is rejected.
            let has_failed =
                |replica: &synod_coordinator_core::replica::Replica| replica.status().failure.is_some();
            if self.hosts[&id].replica().is_some_and(has_failed) {
                self.crash(id, UnsyncedWrite::Kept)?;
            }
            if self.hosts[&id].process.is_none() {
                self.start(id)?;
            }
        }
        let end = self.now() + REJECTION_US;
        while self.must_keep_running(ReplicaId(0)) && self.now() < end {
            self.run_for(10_000)?;
        }
        let left = std::mem::take(&mut self.awaiting_rejection);
        let hosts = left.iter().map(|id| &self.hosts[id]);
        let rejected = self.checkers.directories.check_rejected(hosts);
        rejected.map_err(|violation| violation.by("directories"))
    }

    /// Returns whether the cluster survives if only `left` remains of a data directory: either `left` holds
    /// all of its votes, or enough peers can detect the loss.
    fn is_survivable(&self, id: ReplicaId, left: &DiskModel) -> bool {
        let host = &self.hosts[&id];
        if holds_all_votes(left, &host.store) {
            return true;
        }
        self.is_loss_detectable(id, left)
    }

    /// Returns whether so many peers will contradict `left` that the rest are too few to admit it.
    fn is_loss_detectable(&self, id: ReplicaId, left: &DiskModel) -> bool {
        let voters = self.checkers.log.members().voters();
        let needed_count = match left.meta().was_admitted(id, left.effective_incarnation()) {
            true => self.checkers.log.quorum_count(),
            false => voters.len(),
        };
        let unaware = voters
            .iter()
            .filter(|peer| **peer != id && !self.will_contradict(**peer, id, left));
        unaware.count() + 1 < needed_count
    }

    /// Returns whether a peer will contradict the data directory when it starts as `left`.
    fn will_contradict(&self, peer: ReplicaId, id: ReplicaId, left: &DiskModel) -> bool {
        let host = &self.hosts[&peer];
        let coming = left.meta().start + 1;
        let has_on_disk = host
            .store
            .meta()
            .peers
            .get(&id)
            .is_some_and(|seen| seen.incarnation != left.effective_incarnation() || seen.start >= coming);
        let is_about_to_end =
            host.log.as_ref().is_some_and(LogDisk::has_pending_faults) || self.is_drained(peer);
        let is_sound = matches!(host.disk, DiskHealth::Healthy(_)) && !is_about_to_end;
        let has_in_memory = host.replica().is_some_and(|replica| {
            let (ballot, slot) = replica.acknowledged_by(id);
            let may_respond = replica.status().failure.is_none() && is_sound;
            may_respond && (ballot > left.meta().promised || slot > left.meta().accepted_up_to)
        });
        has_on_disk || has_in_memory
    }
}

/// Returns whether `left` holds every vote of `whole`: its promise, its accepted values and its start
/// counter.
fn holds_all_votes(left: &DiskModel, whole: &DiskModel) -> bool {
    let is_kept = |slot: &Slot, (ballot, value): &(Ballot, Bytes)| {
        // A value that was learned as decided is not a vote.
        *ballot == Ballot::DECIDED
            || whole.unreadable().contains(slot)
            || left
                .record(*slot)
                .is_some_and(|held| held == &(*ballot, value.clone()))
    };
    let (one, other) = (left.meta(), whole.meta());
    left.incarnation == whole.incarnation
        && one.start == other.start
        && one.promised == other.promised
        && whole.records().iter().all(|(slot, record)| is_kept(slot, record))
}

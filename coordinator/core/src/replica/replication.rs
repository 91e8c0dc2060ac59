//! Replication: phase 2 on the leader, and applying decided slots on every replica. The acceptor's side of
//! phase 2 is in `messages`.

use super::{IgnoreReason, PaxosRole, Replica};
use crate::effects::{Effects, Notice, Unsynced};
use crate::entry;
use crate::leader::{CommandOrigin, LeaderState};
use crate::paxos::acceptor::AcceptResult;
use crate::paxos::proposer::{FollowerProgress, Leader, LogBarrier};
use crate::paxos::{Ballot, PeerMessage, Slot};
use crate::state_machine::barrier;
use crate::time::Now;
use alloc::boxed::Box;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use bytes::Bytes;
use synod_proto::command::Command;
use synod_proto::ids::{ClusterId, ReplicaId};

/// Maximum capacity retained by the reused command buffer. Entries under load hold hundreds of commands.
const MAX_COMMAND_BUFFER_CAPACITY: usize = 4_096;

impl Replica {
    /// Becomes the leader after phase 1: re-proposes `values`, then proposes its own first entry. Once that
    /// is applied, so is everything decided earlier, and the cluster id is set.
    pub(super) fn begin_leading(
        &mut self,
        now: Now,
        ballot: Ballot,
        values: Vec<Bytes>,
        effects: &mut Effects<Unsynced>,
    ) {
        let first = self.acceptor.meta().decided_up_to.next();
        let paxos = Leader::new(ballot, first, now.monotonic);
        let leadership = LeaderState::new(paxos, now.monotonic, &self.machine, self.random.next_u64());
        self.role = PaxosRole::Leader(Box::new(leadership));
        self.complete_transfer(now, effects);
        let last = values.iter().rev().find_map(|value| entry::decode(value).ok()?);
        for value in values {
            let barrier = barrier(&value);
            self.propose(now, &value, barrier, effects);
            if barrier.is_some() {
                // A membership change. Once it is applied, phase 1 is repeated with the new members for the
                // slots above it.
                return self.on_heartbeat_time(now, effects);
            }
        }
        // The first leader generates the cluster id. Later leaders repeat it, which marks where each one
        // started in the log.
        let cluster_id = self.machine.cluster_id().or(self.config.cluster_id);
        let cluster_id = cluster_id.unwrap_or_else(|| ClusterId(self.random.bytes16()));
        let command = Command::Establish(cluster_id);
        // Reuse the previous entry's time: it may hold an operator command that moves log time back.
        let (timestamp, watermark) = match last {
            Some(last) => (last.timestamp, last.watermark),
            None => (self.machine.timestamp(), self.machine.watermark()),
        };
        if let PaxosRole::Leader(leadership) = &mut self.role {
            leadership.note_first_own_slot();
        }
        let value = entry::encode(timestamp, watermark, &[command.encode()]);
        self.propose(now, &value, None, effects);
        self.on_heartbeat_time(now, effects);
    }

    /// Starts phase 2 for the next slot.
    fn propose(
        &mut self,
        now: Now,
        value: &Bytes,
        barrier: Option<LogBarrier>,
        effects: &mut Effects<Unsynced>,
    ) {
        let PaxosRole::Leader(leadership) = &mut self.role else {
            return;
        };
        // Register the value as in flight first, so that if the local acceptor rejects it, stepping down also
        // rejects the waiting sessions.
        let (ballot, slot) = (
            leadership.paxos.ballot,
            leadership.propose(now.monotonic, value, barrier),
        );
        if self.acceptor.accept(ballot, slot, value) != AcceptResult::Accepted {
            let reason = "the local acceptor is bound to another ballot or value";
            return self.step_down(now, reason, effects);
        }
        let decided_up_to = self.acceptor.meta().decided_up_to;
        // `Accept` may be sent before the leader's own sync. Only the leader's own `Accepted` waits for it.
        for peer in self.others() {
            let message = PeerMessage::Accept {
                ballot,
                slot,
                value: value.clone(),
                decided_up_to,
            };
            effects.send_early(peer, message);
        }
        effects.send_gated(self.config.replica, PeerMessage::Accepted { ballot, slot });
    }

    pub(super) fn propose_waiting(&mut self, now: Now, effects: &mut Effects<Unsynced>) {
        if matches!(&self.role, PaxosRole::Leader(leadership) if leadership.should_step_down()) {
            return self.step_down(now, "this replica is to be removed by the next leader", effects);
        }
        while let Some((leadership, cx)) = self.leading(now, effects)
            && let Some((value, barrier)) = leadership.next_entry(&cx)
        {
            self.propose(now, &value, barrier, effects);
        }
    }

    pub(super) fn on_accepted(
        &mut self,
        now: Now,
        from: ReplicaId,
        ballot: Ballot,
        slot: Slot,
        effects: &mut Effects<Unsynced>,
    ) {
        if from != self.config.replica {
            self.peers.acknowledge(from, ballot, slot);
        }
        let PaxosRole::Leader(leadership) = &mut self.role else {
            return self.ignore(IgnoreReason::NotLeading);
        };
        match leadership.paxos.on_accepted(from, ballot, slot) {
            Ok(()) => self.advance_leading(now, effects),
            Err(reason) => self.ignore(reason),
        }
    }

    /// Decides, in order, the slots after the decided prefix that a quorum has accepted in this ballot.
    fn advance_leading(&mut self, now: Now, effects: &mut Effects<Unsynced>) {
        while let PaxosRole::Leader(leadership) = &mut self.role {
            let slot = self.acceptor.meta().decided_up_to.next();
            let Some(value) = leadership.paxos.take_decided(slot, &self.members) else {
                return;
            };
            let origins = leadership.queue.take_origins(slot);
            self.acceptor.mark_decided(slot);
            let mut commands = core::mem::take(&mut self.commands);
            let is_applied = self.begin_entry(slot, &value, &mut commands, effects);
            if is_applied {
                self.apply_and_respond(now, slot, &mut commands, origins, effects);
            }
            self.recycle(commands);
            if !is_applied {
                return self.step_down(now, "a decided entry cannot be applied", effects);
            }
            self.follow_members(now, effects);
            self.end_barrier(now, slot, effects);
            self.note_interventions(slot, effects);
            self.send_digest(slot, effects);
        }
    }

    /// Applies the commands of a started entry and passes each result to the leader state.
    fn apply_and_respond(
        &mut self,
        now: Now,
        slot: Slot,
        commands: &mut Vec<Command>,
        origins: Vec<CommandOrigin>,
        effects: &mut Effects<Unsynced>,
    ) {
        let mut origins = origins.into_iter();
        let aborted_before = self.machine.outcomes().aborted_before();
        // Copy the branch list, because the state machine consumes the command.
        let mut named = Vec::new();
        for command in commands.drain(..) {
            let origin = origins.next().unwrap_or(CommandOrigin::Internal);
            named.clear();
            named.extend_from_slice(command.branches());
            let applied = self.machine.apply_command(command);
            if let Some((leadership, mut cx)) = self.leading(now, effects) {
                leadership.on_applied(&mut cx, applied, &named, origin);
            }
        }
        self.machine.end_entry();
        let has_aborted = self.machine.outcomes().aborted_before() > aborted_before;
        if let Some((leadership, mut cx)) = self.leading(now, effects) {
            leadership.on_entry_applied(&mut cx, slot, has_aborted);
        }
    }

    /// Ends the barrier after a slot is applied. If it was a membership change recovered in phase 1, phase 1
    /// restarts: the previous members' promises do not cover the slots above it.
    fn end_barrier(&mut self, now: Now, slot: Slot, effects: &mut Effects<Unsynced>) {
        let PaxosRole::Leader(leadership) = &mut self.role else {
            return;
        };
        if leadership.paxos.end_barrier(slot) && !leadership.is_serving() {
            self.become_follower(Some(now), "phase 1 restarts with the new membership", effects);
            self.begin_phase_one(now, effects);
        }
    }

    // ---- applying decided slots, on any replica ----

    /// Decides and applies the slots up to `up_to`, as announced by the leader of `ballot`.
    pub(super) fn advance_following(&mut self, ballot: Ballot, up_to: Slot, effects: &mut Effects<Unsynced>) {
        self.advance_while(Some(ballot), up_to, effects);
    }

    /// Applies the slots that need no announcement: those recorded on disk or learned as decided.
    pub(super) fn advance_known(&mut self, effects: &mut Effects<Unsynced>) {
        self.advance_while(None, Slot::ZERO, effects);
    }

    fn advance_while(&mut self, ballot: Option<Ballot>, up_to: Slot, effects: &mut Effects<Unsynced>) {
        while let Some(slot) = self.learner.next_decided(&self.acceptor, ballot, up_to) {
            let Some((_, value)) = self.acceptor.value(slot) else {
                return;
            };
            let value = value.clone();
            self.acceptor.mark_decided(slot);
            let mut commands = core::mem::take(&mut self.commands);
            if self.begin_entry(slot, &value, &mut commands, effects) {
                for command in commands.drain(..) {
                    self.machine.apply_command(command);
                }
                self.machine.end_entry();
            }
            self.recycle(commands);
            self.note_interventions(slot, effects);
            self.send_digest(slot, effects);
        }
    }

    /// Logs the operator commands in an applied entry, on every replica.
    fn note_interventions(&self, slot: Slot, effects: &mut Effects<Unsynced>) {
        for record in self.machine.audit_log().in_last_entry(slot) {
            let text = record.text();
            effects.notice(Notice::Intervention { slot, text });
        }
    }

    /// Starts applying an entry. Returns `false` if this or an earlier entry cannot be applied; the replica
    /// then still accepts values, but never leads.
    fn begin_entry(
        &mut self,
        slot: Slot,
        value: &Bytes,
        commands: &mut Vec<Command>,
        effects: &mut Effects<Unsynced>,
    ) -> bool {
        if self.cannot_apply.is_some() {
            return false;
        }
        let newest = self.config.newest_version;
        let Err(error) = self.machine.begin_entry(slot, value, newest, commands) else {
            self.checkpoints.on_applied(value);
            return true;
        };
        self.stop_applying(slot, error.to_string(), effects);
        false
    }

    /// Stops applying, because this binary cannot apply the entry in this slot.
    pub(super) fn stop_applying(&mut self, slot: Slot, text: String, effects: &mut Effects<Unsynced>) {
        self.cannot_apply = Some(text.clone());
        effects.notice(Notice::CannotApply { slot, text });
    }

    /// Keeps the command buffer for the next entry. Growing a new one each time costs more than decoding the
    /// commands.
    fn recycle(&mut self, mut commands: Vec<Command>) {
        commands.clear();
        commands.shrink_to(MAX_COMMAND_BUFFER_CAPACITY);
        self.commands = commands;
    }

    // ---- maintaining leadership ----

    pub(super) fn on_heartbeat_time(&mut self, now: Now, effects: &mut Effects<Unsynced>) {
        if let PaxosRole::Leader(leadership) = &self.role {
            self.election.hold_timeouts(now.monotonic, |timeout_us| {
                leadership
                    .paxos
                    .has_quorum(now.monotonic, timeout_us, &self.members)
            });
        }
        if let Some((leadership, mut cx)) = self.leading(now, effects)
            && !leadership.on_heartbeat(&mut cx)
        {
            self.step_down(now, "a quorum is unreachable", effects);
        }
    }

    pub(super) fn on_heartbeat_response(
        &mut self,
        now: Now,
        from: ReplicaId,
        ballot: Ballot,
        response: FollowerProgress,
        effects: &mut Effects<Unsynced>,
    ) {
        let Some((leadership, mut cx)) = self.leading(now, effects) else {
            return self.ignore(IgnoreReason::NotLeading);
        };
        match leadership.paxos.on_heartbeat_response(from, ballot, response) {
            Ok(()) => leadership.on_heartbeat_response(&mut cx),
            Err(reason) => self.ignore(reason),
        }
    }

    /// Steps down as leader or candidate. Pending requests are rejected, so that clients retry at the next
    /// leader. Their commands may or may not have entered the log.
    pub(super) fn step_down(&mut self, now: Now, reason: &'static str, effects: &mut Effects<Unsynced>) {
        if let PaxosRole::Leader(leadership) = &self.role {
            let has_quorum = false;
            let decided_up_to = self.acceptor.meta().decided_up_to;
            let last_heartbeat = leadership.paxos.heartbeat(decided_up_to, has_quorum);
            for peer in self.others() {
                effects.send_early(peer, last_heartbeat.clone());
            }
        }
        self.become_follower(Some(now), reason, effects);
    }

    /// Becomes a follower. `now` is `None` if the election timer no longer matters.
    pub(super) fn become_follower(
        &mut self,
        now: Option<Now>,
        reason: &'static str,
        effects: &mut Effects<Unsynced>,
    ) {
        let follower = PaxosRole::Follower { leader: None };
        if let PaxosRole::Leader(mut leadership) = core::mem::replace(&mut self.role, follower) {
            self.former_history = leadership.take_history().or(self.former_history.take());
            self.deferred_drop.add(leadership.step_down(effects));
            effects.notice(Notice::SteppedDown { reason });
        }
        self.reject_transfer(reason, effects);
        if let Some(now) = now {
            self.election.reset_timer(now.monotonic, &mut self.random);
        }
    }
}

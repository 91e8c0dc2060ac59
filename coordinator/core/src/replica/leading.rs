//! Phase 2 at the leader, and how every replica applies decided slots. The acceptor's side of phase 2 is in `messages`.

use super::{Ignored, Replica, Role};
use crate::effects::{Effects, Notice, Unsynced};
use crate::entry;
use crate::leadership::{Leadership, Origin};
use crate::machine::barrier;
use crate::paxos::acceptor::AcceptVerdict;
use crate::paxos::proposer::{Barrier, Heard, Leader};
use crate::paxos::{Ballot, Message, Slot};
use crate::time::Now;
use alloc::boxed::Box;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use bytes::Bytes;
use synod_proto::command::Command;
use synod_proto::ids::{Lineage, ReplicaId};

/// The vector of an entry's commands keeps room for at most this many. Entries under load hold hundreds.
const KEPT_COMMAND_COUNT_MAX: usize = 4_096;

impl Replica {
    /// Phase 1 is done. The leader proposes `values` again, and then its own first entry. Once that entry is applied,
    /// so is everything that was decided before, and the coordinator has its lineage.
    pub(super) fn begin_leading(
        &mut self,
        now: Now,
        ballot: Ballot,
        values: Vec<Bytes>,
        effects: &mut Effects<Unsynced>,
    ) {
        let first = self.acceptor.meta().decided_up_to.next();
        let paxos = Leader::new(ballot, first, now.monotonic);
        let leadership = Leadership::new(paxos, now.monotonic, &self.machine, self.random.next_u64());
        self.role = Role::Leader(Box::new(leadership));
        self.answer_asked_to_lead(now, effects);
        let last = values.iter().rev().find_map(|value| entry::decode(value).ok()?);
        for value in values {
            let barrier = barrier(&value);
            self.propose(now, &value, barrier, effects);
            if barrier.is_some() {
                // A change of members. Once it is applied, phase 1 asks the new members for the slots above it.
                return self.on_heartbeat_time(now, effects);
            }
        }
        // The first leader draws the lineage. Later leaders repeat it, so that the log shows where each one began.
        let lineage = self.machine.lineage();
        let lineage = lineage.unwrap_or_else(|| Lineage(self.random.bytes16()));
        let command = Command::Establish(lineage);
        // The time of the entry before this one, which may be an operator's command that sets back the log's time.
        let (stamp, watermark) = match last {
            Some(last) => (last.stamp, last.watermark),
            None => (self.machine.stamp(), self.machine.watermark()),
        };
        if let Role::Leader(leadership) = &mut self.role {
            leadership.note_first_own_slot();
        }
        let value = entry::encode(stamp, watermark, &[command.encode()]);
        self.propose(now, &value, None, effects);
        self.on_heartbeat_time(now, effects);
    }

    /// Starts phase 2 for the next slot.
    fn propose(
        &mut self,
        now: Now,
        value: &Bytes,
        barrier: Option<Barrier>,
        effects: &mut Effects<Unsynced>,
    ) {
        let Role::Leader(leadership) = &mut self.role else {
            return;
        };
        // In flight first: if the own acceptor refuses it, stepping down also refuses the sessions that wait for it.
        let (ballot, slot) = (
            leadership.paxos.ballot,
            leadership.propose(now.monotonic, value, barrier),
        );
        if self.acceptor.accept(ballot, slot, value) != AcceptVerdict::Accepted {
            let reason = "its own acceptor is bound to another ballot or value";
            return self.step_down(now, reason, effects);
        }
        let decided_up_to = self.acceptor.meta().decided_up_to;
        // `Accept` may leave before the leader's own sync. Only the leader's own `Accepted` waits for it.
        for peer in self.others() {
            let message = Message::Accept {
                ballot,
                slot,
                value: value.clone(),
                decided_up_to,
            };
            effects.send_early(peer, message);
        }
        effects.send_gated(self.config.replica, Message::Accepted { ballot, slot });
    }

    pub(super) fn propose_waiting(&mut self, now: Now, effects: &mut Effects<Unsynced>) {
        if matches!(&self.role, Role::Leader(leadership) if leadership.is_to_resign()) {
            return self.step_down(now, "the next leader removes this replica", effects);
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
        let Role::Leader(leadership) = &mut self.role else {
            return self.ignore(Ignored::NotLeading);
        };
        match leadership.paxos.on_accepted(from, ballot, slot) {
            Ok(()) => self.advance_leading(now, effects),
            Err(reason) => self.ignore(reason),
        }
    }

    /// Decides the slots after the decided prefix that a quorum has accepted in this ballot, in order.
    fn advance_leading(&mut self, now: Now, effects: &mut Effects<Unsynced>) {
        while let Role::Leader(leadership) = &mut self.role {
            let slot = self.acceptor.meta().decided_up_to.next();
            let Some(value) = leadership.paxos.take_decided(slot, &self.members) else {
                return;
            };
            let origins = leadership.queue.take_origins(slot);
            self.acceptor.mark_decided(slot);
            let mut commands = core::mem::take(&mut self.commands);
            let is_applied = self.begin_entry(slot, &value, &mut commands, effects);
            if is_applied {
                self.apply_and_tell(now, slot, &mut commands, origins, effects);
            }
            self.give_back(commands);
            if !is_applied {
                return self.step_down(now, "a decided entry cannot be applied", effects);
            }
            self.follow_members(now, effects);
            self.end_barrier(now, slot, effects);
            self.note_interventions(slot, effects);
            self.tell_state(slot, effects);
        }
    }

    /// Applies the commands of an entry that the machine has begun, and tells the leadership what each of them did.
    fn apply_and_tell(
        &mut self,
        now: Now,
        slot: Slot,
        commands: &mut Vec<Command>,
        origins: Vec<Origin>,
        effects: &mut Effects<Unsynced>,
    ) {
        let mut origins = origins.into_iter();
        let aborted_before = self.machine.outcomes().aborted_before();
        // The machine keeps the command's own list of branches.
        let mut named = Vec::new();
        for command in commands.drain(..) {
            let origin = origins.next().unwrap_or(Origin::Internal);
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

    /// The leader has applied a slot. If the slot held a change of members that was found in phase 1, phase 1 begins
    /// anew: the former members gave the promises, which say nothing of the slots above.
    fn end_barrier(&mut self, now: Now, slot: Slot, effects: &mut Effects<Unsynced>) {
        let Role::Leader(leadership) = &mut self.role else {
            return;
        };
        if leadership.paxos.end_barrier(slot) && !leadership.is_serving() {
            self.become_follower(Some(now), "phase 1 begins anew with other members", effects);
            self.begin_phase_one(now, effects);
        }
    }

    // ---- decided slots, at any replica ----

    /// Decides and applies slots up to `up_to`, on the word of the leader of `ballot`.
    pub(super) fn advance_following(&mut self, ballot: Ballot, up_to: Slot, effects: &mut Effects<Unsynced>) {
        self.advance_while(Some(ballot), up_to, effects);
    }

    /// The same for slots that need no leader's word: those known as decided on disk, or learned as decided.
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
            self.give_back(commands);
            self.note_interventions(slot, effects);
            self.tell_state(slot, effects);
        }
    }

    /// Every replica writes operators' interventions to its trace when it applies them.
    fn note_interventions(&self, slot: Slot, effects: &mut Effects<Unsynced>) {
        for record in self.machine.audit_log().in_last_entry(slot) {
            let text = record.text();
            effects.notice(Notice::Intervention { slot, text });
        }
    }

    /// `false`: the replica cannot apply this entry, or an earlier one. It still accepts values, but never leads.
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

    /// This program cannot apply the entry in this slot, and so none above it.
    pub(super) fn stop_applying(&mut self, slot: Slot, text: String, effects: &mut Effects<Unsynced>) {
        self.cannot_apply = Some(text.clone());
        effects.notice(Notice::CannotApply { slot, text });
    }

    /// Keeps the vector of an entry's commands for the next one: growing a fresh one for every entry costs more than
    /// reading the commands.
    fn give_back(&mut self, mut commands: Vec<Command>) {
        commands.clear();
        commands.shrink_to(KEPT_COMMAND_COUNT_MAX);
        self.commands = commands;
    }

    // ---- staying leader ----

    pub(super) fn on_heartbeat_time(&mut self, now: Now, effects: &mut Effects<Unsynced>) {
        if let Some((leadership, mut cx)) = self.leading(now, effects)
            && !leadership.on_heartbeat(&mut cx)
        {
            self.step_down(now, "no quorum was heard", effects);
        }
    }

    pub(super) fn on_heartbeat_answer(
        &mut self,
        now: Now,
        from: ReplicaId,
        ballot: Ballot,
        answer: Heard,
        effects: &mut Effects<Unsynced>,
    ) {
        let Some((leadership, mut cx)) = self.leading(now, effects) else {
            return self.ignore(Ignored::NotLeading);
        };
        match leadership.paxos.on_heartbeat_answer(from, ballot, answer) {
            Ok(()) => leadership.on_round_answered(&mut cx),
            Err(reason) => self.ignore(reason),
        }
    }

    /// Resigns as leader or candidate. Unanswered requests are refused, so that clients send them to the next leader.
    /// Whether their commands entered the log, only the log tells.
    pub(super) fn step_down(&mut self, now: Now, reason: &'static str, effects: &mut Effects<Unsynced>) {
        if let Role::Leader(leadership) = &self.role {
            let has_quorum = false;
            let decided_up_to = self.acceptor.meta().decided_up_to;
            let farewell = leadership.paxos.heartbeat(decided_up_to, has_quorum);
            for peer in self.others() {
                effects.send_early(peer, farewell.clone());
            }
        }
        self.become_follower(Some(now), reason, effects);
    }

    /// `now` is `None` if no election timer matters any more.
    pub(super) fn become_follower(
        &mut self,
        now: Option<Now>,
        reason: &'static str,
        effects: &mut Effects<Unsynced>,
    ) {
        let follower = Role::Follower { leader: None };
        if let Role::Leader(leadership) = core::mem::replace(&mut self.role, follower) {
            self.remains.add(leadership.resign(effects));
            effects.notice(Notice::SteppedDown { reason });
        }
        self.refuse_asked_to_lead(reason, effects);
        if let Some(now) = now {
            self.election
                .rest(now.monotonic, &self.config.timing, &mut self.random);
        }
    }
}

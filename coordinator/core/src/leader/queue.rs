//! The leader's proposal queue: commands bound for the log and their proposers. Also holds parked requests.

use super::history::PendingReport;
use crate::authorization::Caller;
use crate::config::Limits;
use crate::paxos::Slot;
use crate::paxos::proposer::LogBarrier;
use crate::time::Timestamp;
use alloc::collections::{BTreeMap, VecDeque};
use alloc::string::ToString;
use alloc::vec;
use alloc::vec::Vec;
use bytes::Bytes;
use synod_proto::auth::Principal;
use synod_proto::command::{Command, MAX_DELIVERED_GTIDS, MembershipChange};
use synod_proto::ids::{Gtid, LeaseId, RequestId, ResourceId, SessionId};
use synod_proto::loss::{LossCommand, MAX_LOSS_DATABASES, Witness};
use synod_proto::routing::RoutingHints;
use synod_proto::session::{Rejection, SessionRequest};
use synod_proto::text::AuditInfo;
use synod_proto::version::ProtocolVersion;

/// Maximum number of parked requests. They wait until a new leader serves (one round trip) or, with a full
/// outcome table, for a bulk abort. Further requests are rejected as overloaded.
pub const MAX_PARKED: usize = 16_384;

/// While outcomes arrive concurrently, an entry is written at most this often, because it costs the replicas far more CPU
/// than an outcome in it.
const BATCH_INTERVAL_US: u64 = 3_000;

/// An outcome waits for others for at most its transaction's age divided by this. A client that runs short transactions
/// one after another therefore keeps its rate.
const AGE_PER_WAIT: u64 = 2;

/// This many commands share an entry's cost well enough, and do not wait.
const FULL_BATCH_LEN: usize = 16;

/// The proposer of a command, which gets a response when it is applied.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum CommandOrigin {
    /// The leader itself.
    Internal,
    /// A session waiting for the decision.
    Session(SessionId, RequestId),
    /// A session waiting for the outcome that it proposed at this time.
    Proposal(SessionId, RequestId, RoutingHints, PendingReport, Timestamp),
    /// The leader, with the outcome that followed from the votes of shared branches at this time.
    Votes(RoutingHints, Timestamp),
    /// A session waiting for these databases to be attached.
    Attach(SessionId, RequestId, Vec<ResourceId>),
    /// An authenticated session waiting for this lease.
    Grant(SessionId, RequestId, LeaseId),
    /// Branches that inquired after the deadline, or after their initiator was lost.
    Inquiry(Gtid),
}

impl CommandOrigin {
    /// Returns the hints for the command's branches.
    pub(super) fn hints(&self) -> Option<&RoutingHints> {
        match self {
            Self::Proposal(_, _, hints, ..) | Self::Votes(hints, _) => Some(hints),
            _ => None,
        }
    }

    /// Returns when an initiator's outcome was queued.
    pub(super) fn queued_at(&self) -> Option<Timestamp> {
        match self {
            Self::Proposal(.., queued_at) | Self::Votes(.., queued_at) => Some(*queued_at),
            _ => None,
        }
    }
}

/// A membership or version change, which gets an entry of its own.
#[derive(Clone, Debug, Hash)]
struct BarrierCommand {
    command: Bytes,
    origin: CommandOrigin,
    barrier: LogBarrier,
}

#[derive(Debug)]
pub(super) struct CommandBatch {
    pub(super) commands: Vec<Bytes>,
    pub(super) barrier: Option<LogBarrier>,
}

/// The commands waiting for an entry, and the origins of those in flight.
#[derive(Clone, Debug, Default, Hash)]
pub(crate) struct ProposalQueue {
    waiting: VecDeque<(Bytes, CommandOrigin)>,
    bytes: usize,
    change: Option<BarrierCommand>,
    /// Fully acknowledged transactions, which are logged in batches.
    delivered: Vec<Gtid>,
    delivered_is_due: bool,
    /// The witnesses that have changed, which are logged beside `delivered`.
    witnesses: BTreeMap<ResourceId, Witness>,
    /// Origins by slot, in command order. Entries recovered in phase 1 have none.
    in_flight: BTreeMap<Slot, Vec<CommandOrigin>>,
    /// Set while the waiting commands are held back for a larger entry.
    held_until: Option<Timestamp>,
    /// The last entry with outcomes: when it was taken, and whether it had several.
    last_entry: (Timestamp, bool),
}

impl ProposalQueue {
    /// Queues a command for the log.
    pub(super) fn push(
        &mut self,
        command: Bytes,
        origin: CommandOrigin,
        limits: &Limits,
    ) -> Result<(), Rejection> {
        if self.waiting.len() >= limits.max_queued_commands
            || self.bytes + command.len() > limits.max_queue_bytes
        {
            return Err(Rejection::Overloaded {
                what: "commands queued for the log".to_string(),
            });
        }
        self.bytes += command.len();
        self.waiting.push_back((command, origin));
        self.held_until = None;
        Ok(())
    }

    /// Queues an outcome of a transaction that began `age_ms` ago. It waits for others only if it is not alone.
    pub(super) fn push_outcome(
        &mut self,
        now: Timestamp,
        age_ms: u64,
        command: Bytes,
        origin: CommandOrigin,
        limits: &Limits,
    ) -> Result<(), Rejection> {
        let (last_at, was_shared) = self.last_entry;
        let is_in_flight = |origins: &Vec<CommandOrigin>| origins.iter().any(|one| one.queued_at().is_some());
        let until = match self.waiting.len() {
            0 if was_shared || self.in_flight.values().any(is_in_flight) => {
                Some(last_at.plus(BATCH_INTERVAL_US))
            }
            len if len + 1 < FULL_BATCH_LEN => self.held_until,
            _ => None,
        };
        self.push(command, origin, limits)?;
        self.held_until = until.min(Some(now.plus(age_ms.saturating_mul(1_000) / AGE_PER_WAIT)));
        Ok(())
    }

    /// Returns whether the waiting commands are still held back.
    pub(super) fn is_held(&mut self, now: Timestamp) -> bool {
        self.held_until
            .take_if(|until| *until <= now || self.change.is_some());
        self.held_until.is_some()
    }

    pub(crate) fn held_until(&self) -> Option<Timestamp> {
        self.held_until
    }

    /// Queues a no-op unless other commands are queued.
    pub(super) fn push_noop(&mut self) {
        self.held_until = None;
        if self.waiting.is_empty() {
            let command = Command::Noop.encode();
            self.bytes += command.len();
            self.waiting.push_back((command, CommandOrigin::Internal));
        }
    }

    /// Queues a membership change ahead of all other commands.
    pub(super) fn push_member_change(
        &mut self,
        change: MembershipChange,
        audit_info: AuditInfo,
        origin: CommandOrigin,
    ) {
        self.change = Some(BarrierCommand {
            barrier: LogBarrier::of(&change),
            command: Command::ChangeMembers(change, audit_info).encode(),
            origin,
        });
    }

    /// Queues a protocol version upgrade ahead of all other commands.
    pub(super) fn push_version(&mut self, version: ProtocolVersion) {
        self.change = Some(BarrierCommand {
            barrier: LogBarrier::default(),
            command: Command::RaiseVersion(version).encode(),
            origin: CommandOrigin::Internal,
        });
    }

    pub(super) fn has_barrier(&self) -> bool {
        self.change.is_some()
    }

    /// Notes that all branches of the transaction have acknowledged, for a later entry to record.
    pub(super) fn push_delivered(&mut self, gtid: Gtid) {
        self.delivered.push(gtid);
    }

    pub(super) fn push_witness(&mut self, resource: ResourceId, witness: Witness) {
        self.witnesses.insert(resource, witness);
    }

    /// Completed deliveries are piggybacked on other commands. They get an entry of their own only after a
    /// heartbeat.
    pub(super) fn on_heartbeat(&mut self) {
        self.delivered_is_due = true;
    }

    /// Takes the commands for this slot's entry, if any are queued.
    pub(super) fn take_entry(
        &mut self,
        now: Timestamp,
        slot: Slot,
        max_bytes: usize,
    ) -> Option<CommandBatch> {
        if let Some(change) = self.change.take() {
            self.in_flight.insert(slot, vec![change.origin]);
            return Some(CommandBatch {
                commands: vec![change.command],
                barrier: Some(change.barrier),
            });
        }
        let is_delivered_due = self.delivered_is_due && !self.delivered.is_empty();
        if self.waiting.is_empty() && !is_delivered_due {
            return None;
        }
        let (mut commands, mut origins) = (Vec::new(), Vec::new());
        let mut bytes = 0;
        if !self.delivered.is_empty() {
            let count = self.delivered.len().min(MAX_DELIVERED_GTIDS);
            let rest = self.delivered.split_off(count);
            let gtids = core::mem::replace(&mut self.delivered, rest);
            let witnesses = core::iter::from_fn(|| self.witnesses.pop_first());
            let witnesses: Vec<_> = witnesses.take(MAX_LOSS_DATABASES).collect();
            let witnesses = (!witnesses.is_empty()).then_some(Command::Loss(LossCommand::Witness(witnesses)));
            for command in [Command::Delivered(gtids)].into_iter().chain(witnesses) {
                let command = command.encode();
                bytes += command.len();
                commands.push(command);
                origins.push(CommandOrigin::Internal);
            }
            self.delivered_is_due = !self.delivered.is_empty() && self.delivered_is_due;
        }
        while let Some((command, _)) = self.waiting.front() {
            if !commands.is_empty() && bytes + command.len() > max_bytes {
                break;
            }
            bytes += command.len();
            self.bytes -= command.len();
            if let Some((command, origin)) = self.waiting.pop_front() {
                commands.push(command);
                origins.push(origin);
            }
        }
        let outcome_count = origins.iter().filter_map(CommandOrigin::queued_at).count();
        if outcome_count > 0 {
            self.last_entry = (now, outcome_count > 1);
        }
        self.in_flight.insert(slot, origins);
        Some(CommandBatch {
            commands,
            barrier: None,
        })
    }

    /// Takes the proposers of the commands in a decided entry.
    pub(crate) fn take_origins(&mut self, slot: Slot) -> Vec<CommandOrigin> {
        self.in_flight.remove(&slot).unwrap_or_default()
    }

    /// Takes the origins of all commands, those in flight first.
    pub(super) fn take_all(&mut self) -> impl Iterator<Item = CommandOrigin> + use<> {
        let Self {
            waiting,
            change,
            in_flight,
            ..
        } = core::mem::take(self);
        let in_flight = in_flight.into_values().flatten();
        let change = change.map(|change| change.origin);
        let waiting = waiting.into_iter().map(|(_, origin)| origin);
        in_flight.chain(change).chain(waiting)
    }

    pub(super) fn waiting_count(&self) -> usize {
        self.waiting.len()
    }

    pub(super) fn waiting_bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the number of commands queued or in flight.
    pub(super) fn command_count(&self) -> usize {
        self.waiting.len() + self.in_flight.values().map(Vec::len).sum::<usize>()
    }
}

/// Requests that the leader cannot handle yet. They have the same byte limit as the proposal queue.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct ParkedRequests {
    requests: VecDeque<(SessionId, Principal, SessionRequest)>,
    bytes: usize,
}

impl ParkedRequests {
    pub(super) fn push(
        &mut self,
        (session, principal): Caller<'_>,
        request: SessionRequest,
        limits: &Limits,
    ) -> Result<(), Rejection> {
        let bytes = self.bytes + proposed_bytes(&request);
        if self.requests.len() >= MAX_PARKED || bytes > limits.max_queue_bytes {
            return Err(Rejection::Overloaded {
                what: "requests queued at the leader".to_string(),
            });
        }
        self.bytes = bytes;
        self.requests.push_back((session, principal.clone(), request));
        Ok(())
    }

    pub(super) fn take(&mut self) -> VecDeque<(SessionId, Principal, SessionRequest)> {
        core::mem::take(self).requests
    }

    pub(super) fn close_session(&mut self, session: SessionId) {
        self.requests.retain(|(parked, ..)| *parked != session);
        self.bytes = self.requests.iter().map(|(.., one)| proposed_bytes(one)).sum();
    }

    pub(super) fn count(&self) -> usize {
        self.requests.len()
    }
}

/// Returns the bytes that a request proposes for the log. Other requests are small and count as zero.
fn proposed_bytes(request: &SessionRequest) -> usize {
    match request {
        SessionRequest::Decide { command, .. } | SessionRequest::PrepareAndDecide { command, .. } => {
            command.len()
        }
        SessionRequest::Locks { body, .. } => body.value_bytes(),
        _ => 0,
    }
}

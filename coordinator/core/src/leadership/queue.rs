//! Commands on their way into the log, and who waits for each. Requests that must wait before that are here, too.

use crate::config::Limits;
use crate::paxos::Slot;
use crate::paxos::proposer::Barrier;
use alloc::collections::{BTreeMap, VecDeque};
use alloc::string::ToString;
use alloc::vec;
use alloc::vec::Vec;
use bytes::Bytes;
use synod_proto::command::{ChangeMembers, Command, DELIVERED_COUNT_MAX};
use synod_proto::ids::{Gtid, RequestId, ResourceId, SessionId};
use synod_proto::session::{Refusal, Request};
use synod_proto::text::Signature;
use synod_proto::version::ProtocolVersion;

/// The most requests that wait until a new leader serves, which takes one round trip; or, at a full register, until an
/// abort without a record. Further ones are told to try again.
pub const PARKED_COUNT_MAX: usize = 16_384;

/// The proposer of a command, who is answered when it is applied.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Origin {
    /// The leader itself.
    Internal,
    /// A session that waits for the decision.
    Session(SessionId, RequestId),
    /// A session that attaches databases and waits to be attached with them.
    Attach(SessionId, RequestId, Vec<ResourceId>),
    /// Branches that inquired after the deadline.
    Inquiry(Gtid),
}

/// A change of members, or of the log's version. Its entry holds nothing else.
#[derive(Clone, Debug, Hash)]
struct Change {
    command: Bytes,
    origin: Origin,
    barrier: Barrier,
}

#[derive(Debug)]
pub(super) struct Next {
    pub(super) commands: Vec<Bytes>,
    pub(super) barrier: Option<Barrier>,
}

/// The commands that wait for an entry, and the origins of those that are in flight.
#[derive(Clone, Debug, Default, Hash)]
pub(crate) struct Queue {
    waiting: VecDeque<(Bytes, Origin)>,
    bytes: usize,
    change: Option<Change>,
    /// Transactions whose last branch has acknowledged: one command tells the log of many.
    delivered: Vec<Gtid>,
    delivered_is_due: bool,
    /// By entry, in the order of its commands. Entries that phase 1 brought have none here.
    in_flight: BTreeMap<Slot, Vec<Origin>>,
}

impl Queue {
    /// Puts a command in line for the log.
    pub(super) fn push(&mut self, command: Bytes, origin: Origin, limits: &Limits) -> Result<(), Refusal> {
        if self.waiting.len() >= limits.queue_count_max || self.bytes + command.len() > limits.queue_bytes_max
        {
            return Err(Refusal::Overloaded {
                what: "commands that wait to enter the log".to_string(),
            });
        }
        self.bytes += command.len();
        self.waiting.push_back((command, origin));
        Ok(())
    }

    /// An empty entry, if nothing else is to be written.
    pub(super) fn push_noop(&mut self) {
        if self.waiting.is_empty() {
            let command = Command::Noop.encode();
            self.bytes += command.len();
            self.waiting.push_back((command, Origin::Internal));
        }
    }

    /// A change of members, which goes before all that waits.
    pub(super) fn push_member_change(&mut self, change: ChangeMembers, signature: Signature, origin: Origin) {
        self.change = Some(Change {
            barrier: Barrier::of(&change),
            command: Command::ChangeMembers(change, signature).encode(),
            origin,
        });
    }

    /// The log reaches a newer version of the protocol. This goes before all that waits, too.
    pub(super) fn push_version(&mut self, version: ProtocolVersion) {
        self.change = Some(Change {
            barrier: Barrier::default(),
            command: Command::RaiseVersion(version).encode(),
            origin: Origin::Internal,
        });
    }

    pub(super) fn has_barrier(&self) -> bool {
        self.change.is_some()
    }

    /// Every branch of the transaction has acknowledged: a later entry says so.
    pub(super) fn push_delivered(&mut self, gtid: Gtid) {
        self.delivered.push(gtid);
    }

    /// Finished deliveries ride along with other commands. They make an entry of their own only once a heartbeat found them waiting.
    pub(super) fn on_heartbeat(&mut self) {
        self.delivered_is_due = true;
    }

    /// Takes what goes into the entry of this slot, if anything waits.
    pub(super) fn take_entry(&mut self, slot: Slot, bytes_max: usize) -> Option<Next> {
        if let Some(change) = self.change.take() {
            self.in_flight.insert(slot, vec![change.origin]);
            return Some(Next {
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
            let count = self.delivered.len().min(DELIVERED_COUNT_MAX);
            let rest = self.delivered.split_off(count);
            let gtids = core::mem::replace(&mut self.delivered, rest);
            let command = Command::Delivered(gtids).encode();
            bytes += command.len();
            commands.push(command);
            origins.push(Origin::Internal);
            self.delivered_is_due = !self.delivered.is_empty() && self.delivered_is_due;
        }
        while let Some((command, _)) = self.waiting.front() {
            if !commands.is_empty() && bytes + command.len() > bytes_max {
                break;
            }
            bytes += command.len();
            self.bytes -= command.len();
            if let Some((command, origin)) = self.waiting.pop_front() {
                commands.push(command);
                origins.push(origin);
            }
        }
        self.in_flight.insert(slot, origins);
        Some(Next {
            commands,
            barrier: None,
        })
    }

    /// The proposers of the commands in a decided entry.
    pub(crate) fn take_origins(&mut self, slot: Slot) -> Vec<Origin> {
        self.in_flight.remove(&slot).unwrap_or_default()
    }

    /// Everybody who waits for a command: those in flight first.
    pub(super) fn take_all(&mut self) -> impl Iterator<Item = Origin> + use<> {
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

    /// How many commands wait or are in flight.
    pub(super) fn command_count(&self) -> usize {
        self.waiting.len() + self.in_flight.values().map(Vec::len).sum::<usize>()
    }
}

/// Requests that the leader cannot handle yet. Their bytes are bounded like those of the queue that they will join.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct Parked {
    requests: VecDeque<(SessionId, Request)>,
    bytes: usize,
}

impl Parked {
    pub(super) fn push(
        &mut self,
        session: SessionId,
        request: Request,
        limits: &Limits,
    ) -> Result<(), Refusal> {
        let bytes = self.bytes + proposed_bytes(&request);
        if self.requests.len() >= PARKED_COUNT_MAX || bytes > limits.queue_bytes_max {
            return Err(Refusal::Overloaded {
                what: "requests that wait at the leader".to_string(),
            });
        }
        self.bytes = bytes;
        self.requests.push_back((session, request));
        Ok(())
    }

    pub(super) fn take(&mut self) -> VecDeque<(SessionId, Request)> {
        core::mem::take(self).requests
    }

    pub(super) fn close_session(&mut self, session: SessionId) {
        self.requests.retain(|(parked, _)| *parked != session);
        self.bytes = self.requests.iter().map(|(_, one)| proposed_bytes(one)).sum();
    }

    pub(super) fn count(&self) -> usize {
        self.requests.len()
    }
}

/// The bytes that a request proposes for the log. All others are small.
fn proposed_bytes(request: &Request) -> usize {
    match request {
        Request::Decide { command, .. } | Request::PrepareAndDecide { command, .. } => command.len(),
        Request::Locks { ask, .. } => ask.value_bytes(),
        _ => 0,
    }
}

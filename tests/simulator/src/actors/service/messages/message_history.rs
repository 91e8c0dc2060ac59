//! History of the messaging workload, which the checkers use in addition to the tables.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use synod_proto::ids::{BranchId, MessageId, Position, ResourceId, UnixMillis};

/// Scripted behavior of a message's handlers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HandlerBehavior {
    /// The handler succeeds.
    Succeeds,
    /// The handler also locks an account, which an in-doubt branch may hold.
    Locks(u32),
    /// The handler fails this many times.
    Fails(u32),
    /// The handler panics this many times.
    Panics(u32),
    /// The handler hangs this many times.
    Hangs(u32),
    /// The handler fails until an operator fixes it.
    Poison,
}

/// A message that a service tried to publish, whether or not its transaction committed.
#[derive(Clone, Copy, Debug)]
pub(super) struct PlannedMessage {
    pub(super) source: ResourceId,
    /// The branch that publishes the message, if any.
    pub(super) branch: Option<BranchId>,
    pub(super) behavior: HandlerBehavior,
}

/// Record of a handler invocation.
#[derive(Clone, Copy, Debug)]
pub struct HandlerInvocation {
    /// The database in which the message was published.
    pub source: ResourceId,
    /// The branch that published the message, if any.
    pub branch: Option<BranchId>,
    pub id: MessageId,
}

#[derive(Debug, Default)]
pub struct MessageHistory {
    pub(super) planned: BTreeMap<MessageId, PlannedMessage>,
    /// Branches that tried to publish.
    pub(super) branches: BTreeSet<BranchId>,
    /// The source, key and due time of every scheduled message.
    pub(super) scheduled: BTreeSet<(ResourceId, &'static str, UnixMillis)>,
    /// Number of handler invocations per message and consumer.
    pub(super) attempts: BTreeMap<(MessageId, String), u32>,
    /// The message seen at each position, which is how an operator identifies it.
    pub(super) positions: BTreeMap<(ResourceId, String, Position), MessageId>,
    /// Messages whose handlers were fixed, with the consumer.
    fixed: Vec<(MessageId, String)>,
    /// Handler invocations since the last check.
    pub handled: Vec<HandlerInvocation>,
    /// Coverage counters.
    pub counts: BTreeMap<&'static str, u64>,
    /// Invariant violations.
    pub violations: Vec<String>,
}

/// History shared by the services of one world and the checker.
pub type SharedMessageHistory = Rc<RefCell<MessageHistory>>;

impl MessageHistory {
    pub(super) fn count(&mut self, what: &'static str) {
        *self.counts.entry(what).or_default() += 1;
    }

    /// Returns whether the branch tried to publish.
    pub(super) fn has_published(&self, branch: BranchId) -> bool {
        self.branches.contains(&branch)
    }

    pub(super) fn fix_handler(&mut self, source: ResourceId, consumer: &str, position: Position) {
        let found = self.positions.get(&(source, consumer.to_string(), position));
        if let Some(id) = found {
            self.fixed.push((*id, consumer.to_string()));
        }
    }

    pub(super) fn is_fixed(&self, id: MessageId, consumer: &str) -> bool {
        self.fixed
            .iter()
            .any(|(one, name)| *one == id && name == consumer)
    }
}

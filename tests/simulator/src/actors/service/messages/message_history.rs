//! History of the messaging workload, which the checkers use in addition to the tables. A message is named by the text
//! form of its id.

use crate::actors::databases::{ModelDatabases, RowState};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use synod::stores::redb::RedbDatabase;
use synod_proto::ids::{BranchId, Gtid, ResourceId, UnixMillis};

/// Scripted behavior of a message's handlers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HandlerBehavior {
    /// The handler succeeds.
    Succeeds,
    /// The handler also locks an account, which an in-doubt branch may hold.
    Locks(u32),
    /// The handler fails this many times.
    Fails(u32),
    /// The handler hangs the first time.
    Hangs,
    /// The handler fails until an operator fixes it.
    Poison,
}

/// A message that a service has published, whether or not its transaction committed.
#[derive(Clone, Debug)]
pub struct PublishedMessage {
    pub source: ResourceId,
    pub topic: &'static str,
    /// Empty if the message has no key.
    pub key: &'static str,
    /// Drawn while the publisher held the key's lock, so it increases in commit order within a key.
    pub number: u64,
    /// `None` unless the message is scheduled.
    pub due_at: Option<UnixMillis>,
}

/// The script and the observed deliveries of a message.
#[derive(Debug)]
pub(super) struct MessageScript {
    /// The branch that published the message, if any.
    pub(super) branch: Option<BranchId>,
    pub(super) behavior: HandlerBehavior,
    /// The time that its first delivery carried.
    pub(super) time: Option<UnixMillis>,
}

/// What has happened to one message at one consumer. A rollback of the sender does not undo it.
#[derive(Clone, Copy, Debug, Default)]
pub struct DeliveryHistory {
    pub(super) handler_count: u32,
    /// An operator has fixed the cause of the handler's failures.
    pub(super) is_fixed: bool,
    pub(super) was_applied: bool,
    /// A relay has tried to make it a dead letter.
    pub was_dead: bool,
    /// An operator has tried to discard it.
    pub was_discarded: bool,
    /// An operator has tried to requeue it with `force`.
    pub was_forced: bool,
}

#[derive(Debug, Default)]
pub struct MessageHistory {
    /// The current handle of each database.
    pub stores: BTreeMap<ResourceId, RedbDatabase>,
    pub published: BTreeMap<String, PublishedMessage>,
    pub(super) scripts: BTreeMap<String, MessageScript>,
    /// By consumer and message.
    pub deliveries: BTreeMap<(String, String), DeliveryHistory>,
    /// The messages that had committed in a database when it was rolled back. Those that it lost may have been
    /// delivered.
    pub committed_before_rollback: BTreeSet<String>,
    /// The messages whose handlers ran since the last check.
    pub(super) handled: Vec<String>,
    /// The transactions that handlers have begun, each with its inbox's database and its message.
    pub handler_transactions: BTreeMap<Gtid, (ResourceId, String)>,
    /// The messages that transactional handlers have acknowledged since the last check, each with its inbox's database.
    pub(super) acknowledged: Vec<(ResourceId, String)>,
    /// Branches that were still prepared when a message was released, and so must never commit. Each has its database, and what
    /// was released.
    pub(super) left_behind: BTreeMap<BranchId, (ResourceId, String)>,
    last_number: u64,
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

    /// Returns a number above all earlier ones.
    pub(super) fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    /// Notes the transaction's prepared branches. They are harmless only if its commit does not include them.
    pub(super) fn expect_complete(&mut self, databases: &ModelDatabases, gtid: Gtid, what: &str) {
        for (resource, branch) in databases.prepared().filter(|(_, branch)| branch.gtid == gtid) {
            self.left_behind.insert(branch, (resource, what.to_owned()));
        }
    }

    pub(super) fn check_left_behind(&mut self, databases: &ModelDatabases) {
        self.left_behind.retain(|branch, (resource, what)| {
            let state = databases.state(*resource, *branch);
            if state == Some(RowState::Committed) && !databases.is_settled(*branch) {
                self.violations
                    .push(format!("{what} before the branch {branch} had committed"));
            }
            state == Some(RowState::Prepared)
        });
    }

    pub(super) fn delivery(&mut self, consumer: &str, id: &str) -> &mut DeliveryHistory {
        self.deliveries
            .entry((consumer.to_owned(), id.to_owned()))
            .or_default()
    }
}

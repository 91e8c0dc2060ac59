//! The messaging workload: messages between the bank's services, through the real outbox and inbox. The service that
//! has no accounts only publishes, from a database that is sometimes rolled back to an earlier state.
//!
//! The checker inspects the services' own tables. Each message has a row written in the publishing transaction, and
//! each run of a handler writes a row that names its message. Only the audit log is read from the outbox.

mod checker;

use super::Workload;
use super::bank::{BankWorkload, resource};
use crate::actors::ActorId;
use crate::actors::dead_letter_operator::DeadLetterOperator;
use crate::actors::service::{
    APPLIED, ConsumerSetup, DISCARD_REASON, MessageHistory, MessageSetup, ServiceFault, SharedMessageHistory,
    TOPICS, committed_messages,
};
use crate::checkers::{CheckKind, Violation, require};
use crate::faults::{Fault, FaultSchedule};
use crate::rng::{pick, random_u32};
use crate::schedule::Micros;
use crate::world::World;
use checker::{AppliedMessage, Subscription};
use futures::FutureExt as _;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use synod::outbox::OutboxStore as _;
use synod::resource::ResourceError;
use synod::stores::redb::RedbDatabase;
use synod_coordinator_core::random::Random;
use synod_participant_core::relay::{DeadLetterPolicy, RelayOptions};
use synod_proto::ids::ResourceId;

/// In one of this many seeds, the bank's services publish messages.
const DRAWN_EVERY: u64 = 3;

/// Maximum number of times that a run rolls the sender back.
const MAX_ROLLBACKS: usize = 4;

/// The tables that must be empty once every message is delivered (H11, H16).
const QUEUE_TABLES: [&str; 5] = [
    "synod:outbox",
    "synod:outbox_content",
    "synod:outbox_key",
    "synod:outbox_head",
    "synod:outbox_due",
];

/// The coverage points that any thousand seeds must reach.
pub(super) const REQUIRED: &[&str] = &[
    "consumer crashed between commit and acknowledgement",
    "completion woke a relay",
    "dead letter",
    "dead letter discarded",
    "dead letter forced",
    "dead letter requeued",
    "deduplication rows pruned",
    "duplicate detected by the inbox",
    "duplicate from before the horizon",
    "duplicate of a transactional handler",
    "failing relay offered its lease",
    "read from a shared queue",
    "partitions handed over with messages in memory",
    "run reserved",
    "handled message waited for its transaction",
    "handler timed out",
    "local transaction failed to publish",
    "local transaction published",
    "local transaction rolled back with its messages",
    "message applied in a transaction",
    "message delivered while an in-doubt branch withheld others",
    "message from before the horizon",
    "message published in a branch",
    "message sent by two relays at once",
    "message waited for its transaction",
    "message without a key delivered",
    "messages of one key scheduled for the same time",
    "publisher waited for its key",
    "read excluded keys in flight",
    "read skipped rows in flight",
    "relay crashed with a run in flight",
    "run arrived late",
    "run delivered",
    "run delivered in part",
    "run interrupted",
    "run rejected",
    "run unavailable",
    "runs shared a transaction",
    "scheduled message delivered",
    "sender failed over under its relays",
    "sender restored from a backup",
    "writing results failed",
    "results named a reused sequence number",
];

pub(super) fn are_drawn(seed: u64) -> bool {
    Random::new(seed ^ 0x6d65_7373_6167).between(1, DRAWN_EVERY) == 1
}

/// The messaging workload. It uses the bank's services, and adds only their dead letter operator.
#[derive(Debug)]
pub struct MessagingWorkload {
    seed: u64,
    first: u32,
    /// Number of services with an inbox. One more service only publishes.
    consumer_count: u32,
    history: SharedMessageHistory,
}

impl MessagingWorkload {
    /// Enables messaging between a bank's services, the first of which has the id `first`.
    pub(crate) fn between(bank: &mut BankWorkload, first: u32) -> Self {
        let history = SharedMessageHistory::default();
        bank.messages = Some(history.clone());
        Self {
            seed: bank.seed,
            first,
            consumer_count: bank.service_count,
            history,
        }
    }
}

/// Returns an independent random stream per concern.
fn stream(seed: u64, concern: u64) -> Random {
    Random::new(seed ^ 0x6d73_6773 ^ (concern << 40))
}

fn name_of(number: u32) -> String {
    format!("bank-{number}")
}

/// Returns the consumers of a service's messages: the next service, which blocks a key behind a dead letter, and the one
/// after that, which skips dead letters. With two services, the second consumer is the publisher itself.
fn consumers_of(number: u32, count: u32) -> [(u32, DeadLetterPolicy); 2] {
    [
        ((number + 1) % count, DeadLetterPolicy::HoldKey),
        ((number + 2) % count, DeadLetterPolicy::Skip),
    ]
}

/// Returns the messaging configuration of a bank's `number`-th service.
pub(super) fn setup_of(
    seed: u64,
    number: u32,
    banks: &[(ActorId, ResourceId)],
    history: &SharedMessageHistory,
) -> MessageSetup {
    let mut random = stream(seed, 1 + u64::from(number));
    let count = u32::try_from(banks.len()).expect("the number of services fits in u32");
    let consumers = consumers_of(number, count).map(|(consumer, policy)| ConsumerSetup {
        name: name_of(consumer),
        to: banks[consumer as usize].0,
        topics: &TOPICS,
        options: RelayOptions {
            max_attempts: random_u32(&mut random, 2, 6),
            policy,
            initial_backoff: Duration::from_millis(random.between(10, 200)),
            max_backoff: Duration::from_millis(random.between(500, 4_000)),
            max_concurrent_runs: pick(&mut random, &[1, 2, 1_024]),
            reserves_runs: consumer % 2 == 0,
            is_shareable: false,
            awaits_completion: true,
        },
        timeout_us: random.between(1_000_000, 4_000_000),
        relay_count: pick(&mut random, &[1, 1, 1, 2]),
        has_cut_off_relay: false,
        may_discard: true,
    });
    let consumers = consumers.map(|consumer| ConsumerSetup {
        has_cut_off_relay: consumer.relay_count == 2 && consumer.timeout_us % 2 == 0,
        ..consumer.sometimes_shareable()
    });
    let poison_ppm = match random.between(0, 2) {
        0 => 0,
        _ => random.between(30_000, 250_000),
    };
    MessageSetup {
        name: name_of(number),
        resource: resource(number),
        consumers: consumers.to_vec(),
        local: (random.between(1, 5), random.between(100_000, 4_000_000)),
        poison_ppm,
        retention: pick(&mut random, &[None, Some(500_000), Some(3_000_000)]),
        callee: (random.between(0, 2) == 0).then(|| banks[((number + 1) % count) as usize].0),
        history: history.clone(),
    }
}

impl Workload for MessagingWorkload {
    fn actor_count(&self) -> u32 {
        1
    }

    fn machine_count(&self) -> u32 {
        0
    }

    fn populate(&mut self, world: &mut World) {
        let services = (self.first..=self.first + self.consumer_count).map(ActorId);
        world.add_actor(DeadLetterOperator::new(services.collect()));
    }

    fn check_final(&self, _world: &World) -> CheckKind {
        let history = self.history.borrow();
        let unreadable =
            |error: ResourceError| Violation(format!("cannot read a database after convergence: {error}"));
        for sender in 0..=self.consumer_count {
            let store = &history.stores[&resource(sender)];
            for table in QUEUE_TABLES {
                let rows = store.snapshot().and_then(|snapshot| snapshot.scan(table, []));
                require(rows.map_err(unreadable)?.is_empty(), || {
                    format!("rows remain in {table} of service {sender} after convergence")
                })?;
            }
            let committed = committed_messages(store).map_err(unreadable)?;
            for (number, policy) in consumers_of(sender, self.consumer_count) {
                let consumer = name_of(number);
                let subscription = Subscription {
                    history: &history,
                    consumer: &consumer,
                    policy,
                    committed: &committed,
                    discarded: discarded(store, &consumer).map_err(unreadable)?,
                    applied: applied(&history, resource(number), resource(sender)).map_err(unreadable)?,
                };
                subscription.check()?;
            }
        }
        Ok(())
    }

    fn counts(&self) -> (&'static str, BTreeMap<&'static str, u64>) {
        ("messages", self.history.borrow().counts.clone())
    }

    fn faults(&self, _first: u32, length: Micros) -> FaultSchedule {
        let mut random = stream(self.seed, 0);
        let sender = ActorId(self.first + self.consumer_count);
        let (mut plan, mut at) = (Vec::new(), 0);
        for _ in 0..MAX_ROLLBACKS {
            at += random.between(100_000, 5_000_000);
            plan.push((at, Fault::Service(sender, ServiceFault::Backup)));
            let max_lag_us = pick(&mut random, &[1, 5_000_000]);
            at += random.between(1, max_lag_us);
            let rollback = [
                ServiceFault::Failover,
                ServiceFault::Failover,
                ServiceFault::Restore,
            ];
            plan.push((at, Fault::Service(sender, pick(&mut random, &rollback))));
        }
        plan.retain(|(at, _)| *at < length);
        plan
    }
}

/// Returns the messages that a sender's audit log lists as discarded for a consumer.
fn discarded(store: &RedbDatabase, consumer: &str) -> Result<BTreeSet<String>, ResourceError> {
    let tables = store.outbox_tables();
    let records = tables.audit_log(None, None, 10_000).now_or_never();
    let records = records.expect("a simulated database does not wait")?;
    let reason = format!("{DISCARD_REASON} {consumer} ");
    let ids = records.iter().filter_map(|record| {
        let (_, rest) = record.text.split_once(&reason)?;
        rest.split(' ').next().map(str::to_owned)
    });
    Ok(ids.collect())
}

/// Returns the messages from one sender that a consumer has applied, in order.
fn applied(
    history: &MessageHistory,
    consumer: ResourceId,
    sender: ResourceId,
) -> Result<Vec<AppliedMessage>, ResourceError> {
    let rows = history.stores[&consumer].snapshot()?.scan(APPLIED, [])?;
    let applied = rows.iter().map(|(_, row)| AppliedMessage {
        id: String::from_utf8_lossy(&row[1..]).into_owned(),
        is_forced: row[0] == 1,
    });
    Ok(applied
        .filter(|message| history.published[&message.id].source == sender)
        .collect())
}

//! The messaging workload: messages between the bank's services, through the real outbox and inbox.
//!
//! The checker inspects the services' own tables. Each message has a row written in the same transaction,
//! with a sequence number that increases per key, and each applied message has a row that names it. Only the
//! operators' audit records are read from the outbox.

use super::Workload;
use super::bank::{BankWorkload, resource};
use crate::actors::ActorId;
use crate::actors::dead_letter_operator::DeadLetterOperator;
use crate::actors::service::{
    APPLIED, ConsumerSetup, MessageSetup, NOTED, PUBLISHED, SharedBankHistory, SharedMessageHistory, TOPICS,
};
use crate::checkers::{CheckKind, Violation, require};
use crate::rng::{random_index, random_u32};
use crate::world::World;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use synod::stores::redb::Snapshot;
use synod_coordinator_core::random::Random;
use synod_participant_core::relay::{
    DeadLetterPolicy, MAX_TOPIC_WINDOW_SIZE, MAX_WAITING_KEYS, RelayOptions,
};
use synod_proto::ids::{MessageId, ResourceId};

/// In one of this many seeds, the bank's services publish messages.
const DRAWN_EVERY: u64 = 3;

/// The coverage points that any thousand seeds must reach.
pub(super) const REQUIRED: &[&str] = &[
    "consumer unresponsive",
    "dead letter",
    "dead letter discarded",
    "dead letter requeued",
    "delivery rejected: database busy",
    "duplicate detected by the inbox",
    "handler failed",
    "handler timed out",
    "handler panicked",
    "local transaction rolled back with its messages",
    "local transaction failed to publish",
    "local transaction published",
    "watermark acknowledged",
    "message delivered while an in-doubt branch withheld others",
    "message published in a branch",
    "messages of one key scheduled for the same time",
    "publisher waited for its key",
    "relay crashed before persisting an acknowledgement",
    "scheduled message released",
    "relay stream closed",
    "relay stream broken",
    "origin without a stream",
    "applied",
    "deliveries batched",
    "relay results write failed",
];

pub(super) fn are_drawn(seed: u64) -> bool {
    Random::new(seed ^ 0x6d65_7373_6167).between(1, DRAWN_EVERY) == 1
}

/// The messaging workload. It uses the bank's services, and adds only their dead letter operator.
#[derive(Debug)]
pub struct MessagingWorkload {
    seed: u64,
    first: u32,
    service_count: u32,
    bank: SharedBankHistory,
    history: SharedMessageHistory,
}

impl MessagingWorkload {
    /// Enables messaging between a bank's services, the first of which has the id `first`.
    pub(super) fn between(bank: &mut BankWorkload, first: u32) -> Self {
        let history = SharedMessageHistory::default();
        bank.messages = Some(history.clone());
        Self {
            seed: bank.seed,
            first,
            service_count: bank.service_count,
            bank: bank.history(),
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

/// Returns the consumers of a service's messages: the next service, which blocks a key behind a dead letter,
/// and the one after that, which skips dead letters. With two services, the second consumer is the publisher
/// itself.
fn consumers_of(number: u32, count: u32) -> [(u32, DeadLetterPolicy, &'static [&'static str]); 2] {
    [
        ((number + 1) % count, DeadLetterPolicy::HoldKey, &TOPICS),
        ((number + 2) % count, DeadLetterPolicy::Skip, &TOPICS[..2]),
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
    let consumers = consumers_of(number, count).map(|(consumer, policy, topics)| ConsumerSetup {
        name: name_of(consumer),
        to: banks[consumer as usize].0,
        topics: topics.to_vec(),
        options: RelayOptions {
            max_attempts: random_u32(&mut random, 2, 6),
            policy,
            initial_backoff: Duration::from_millis(random.between(10, 200)),
            max_backoff: Duration::from_millis(random.between(500, 4_000)),
            response_timeout: Duration::from_millis(random.between(2_000, 6_000)),
            // Usually so low that messages stay in the database and are read later.
            max_waiting_keys: [1, 3, MAX_WAITING_KEYS][random_index(&mut random, 3)],
            max_topic_window_size: [2, 8, MAX_TOPIC_WINDOW_SIZE][random_index(&mut random, 3)],
        },
    });
    let poison_ppm = match random.between(0, 2) {
        0 => 0,
        _ => random.between(30_000, 250_000),
    };
    MessageSetup {
        name: name_of(number),
        consumers: consumers.to_vec(),
        local: (random.between(2, 8), random.between(100_000, 4_000_000)),
        poison_ppm,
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
        let services = (self.first..self.first + self.service_count).map(ActorId);
        world.add_actor(DeadLetterOperator::new(services.collect()));
    }

    fn check_final(&self, _world: &World) -> CheckKind {
        let bank = self.bank.borrow();
        let mut snapshots = Vec::new();
        for number in 0..self.service_count {
            let store = bank.stores.get(&resource(number));
            let snapshot = store.and_then(|store| store.snapshot().ok());
            let snapshot = snapshot.ok_or_else(|| Violation(format!("cannot read database {number}")))?;
            snapshots.push(snapshot);
        }
        for (number, snapshot) in (0..).zip(&snapshots) {
            for table in EMPTY {
                let left = rows(snapshot, table)?.len();
                require(left == 0, || {
                    format!("{left} rows remain in {table} of service {number} after convergence")
                })?;
            }
            let published = published(snapshot)?;
            let record = OperatorActions::read(snapshot)?;
            for (consumer, policy, topics) in consumers_of(number, self.service_count) {
                let applied = applied(&snapshots[consumer as usize], resource(number))?;
                let pair = SourceConsumerPair {
                    text: format!("from service {number} to {consumer} (seed {})", self.seed),
                    consumer: name_of(consumer),
                    policy,
                    topics,
                };
                pair.check(&published, &record, &applied)?;
            }
        }
        Ok(())
    }

    fn counts(&self) -> (&'static str, BTreeMap<&'static str, u64>) {
        ("messages", self.history.borrow().counts.clone())
    }
}

/// The tables that must be empty once every message is delivered and all watermarks have passed it.
const EMPTY: [&str; 5] = [
    "synod:outbox",
    "synod:outbox_key",
    "synod:outbox_attempts",
    "synod:outbox_due",
    "synod:inbox",
];

type TableRows = Vec<(bytes::Bytes, bytes::Bytes)>;

fn rows(snapshot: &Snapshot, table: &str) -> Result<TableRows, Violation> {
    let rows = snapshot.scan(table, []);
    rows.map_err(|error| Violation(format!("cannot read {table}: {error}")))
}

/// A service's own row for a message: its topic, key, sequence number within the key, and scheduled time
/// or 0.
#[derive(Clone, Debug, PartialEq, Eq)]
struct PublishedRow {
    topic: String,
    key: String,
    number: u64,
    at: u64,
}

impl PublishedRow {
    fn parse(body: &[u8]) -> Result<Self, Violation> {
        let text = String::from_utf8_lossy(body).into_owned();
        let mut parts = text.split(' ');
        let (topic, key) = (parts.next(), parts.next());
        let mut number = || parts.next().and_then(|number| number.parse().ok());
        match (topic, key, number(), number()) {
            (Some(topic), Some(key), Some(number), Some(at)) => Ok(Self {
                topic: topic.to_string(),
                key: key.to_string(),
                number,
                at,
            }),
            _ => Err(Violation(format!("{text} is not a bank message"))),
        }
    }
}

fn id_of(bytes: &[u8]) -> Result<(MessageId, &[u8]), Violation> {
    let (id, rest) = bytes
        .split_first_chunk::<16>()
        .ok_or_else(|| Violation("a message row is too short".to_string()))?;
    Ok((MessageId(*id), rest))
}

fn published(snapshot: &Snapshot) -> Result<BTreeMap<MessageId, PublishedRow>, Violation> {
    let rows = rows(snapshot, PUBLISHED)?;
    let parsed = rows
        .iter()
        .map(|(key, body)| Ok((id_of(key)?.0, PublishedRow::parse(body)?)));
    parsed.collect()
}

/// The messages from one source that a consumer has applied, grouped by topic and key, in order.
type AppliedMessages = BTreeMap<Vec<u8>, Vec<(MessageId, PublishedRow)>>;

fn applied(snapshot: &Snapshot, source: ResourceId) -> Result<AppliedMessages, Violation> {
    let mut found = AppliedMessages::new();
    let mut count = 0;
    for (key, row) in rows(snapshot, APPLIED)? {
        let Some(rest) = key.strip_prefix(&source.0[..]) else {
            continue;
        };
        let (id, body) = id_of(&row)?;
        let of_key = rest[..rest.len().saturating_sub(8)].to_vec();
        found
            .entry(of_key)
            .or_default()
            .push((id, PublishedRow::parse(body)?));
        count += 1;
    }
    let noted = rows(snapshot, NOTED)?;
    let noted_count = noted.iter().filter(|(key, _)| key.starts_with(&source.0)).count();
    require(noted_count == count, || {
        format!("{count} messages from {source} were applied, but {noted_count} are recorded by id")
    })?;
    Ok(found)
}

/// Operator actions from the outbox's audit records, as pairs of consumer and message id.
#[derive(Debug, Default)]
struct OperatorActions {
    requeued: BTreeSet<(String, String)>,
    discarded: BTreeSet<(String, String)>,
}

impl OperatorActions {
    fn read(snapshot: &Snapshot) -> Result<Self, Violation> {
        let mut record = Self::default();
        for (_, text) in rows(snapshot, "synod:audit_log")? {
            let text = String::from_utf8_lossy(&text).into_owned();
            let word_after = |word: &str| {
                let rest = text.split_once(word)?.1;
                let end = rest.find([' ', ':']).unwrap_or(rest.len());
                Some(rest[..end].to_string())
            };
            let (Some(id), Some(consumer)) = (word_after(" message "), word_after("for consumer ")) else {
                return Err(Violation(format!(
                    "cannot parse an operator's audit record: {text}"
                )));
            };
            match text.contains(" requeued ") {
                true => record.requeued.insert((consumer, id)),
                false => record.discarded.insert((consumer, id)),
            };
        }
        Ok(record)
    }
}

/// A source and one of its consumers.
struct SourceConsumerPair<'a> {
    text: String,
    consumer: String,
    policy: DeadLetterPolicy,
    topics: &'a [&'a str],
}

impl SourceConsumerPair<'_> {
    fn check(
        &self,
        published: &BTreeMap<MessageId, PublishedRow>,
        record: &OperatorActions,
        applied: &AppliedMessages,
    ) -> CheckKind {
        let mut seen = BTreeSet::new();
        for (id, business) in applied.values().flatten() {
            require(published.get(id) == Some(business), || {
                format!(
                    "{}: message {id} was applied, but no committed transaction published it: \
                     {business:?}",
                    self.text
                )
            })?;
            require(seen.insert(*id), || {
                format!("{}: message {id} was applied twice", self.text)
            })?;
        }
        let named = |id: &MessageId| (self.consumer.clone(), id.to_string());
        for (id, business) in published {
            let is_subscribed = self.topics.contains(&business.topic.as_str());
            let is_discarded = record.discarded.contains(&named(id));
            require(seen.contains(id) == (is_subscribed && !is_discarded), || {
                format!(
                    "{}: message {id} {business:?}: applied: {}, subscribed: {is_subscribed}, discarded: \
                     {is_discarded}",
                    self.text,
                    seen.contains(id)
                )
            })?;
        }
        for effects in applied.values() {
            self.check_order(effects, |id| {
                self.policy == DeadLetterPolicy::Skip && record.requeued.contains(&named(id))
            })?;
        }
        Ok(())
    }

    /// Checks that the messages of one key were applied in publishing order, unless a later one was scheduled
    /// for an earlier time. `is_exempt` exempts messages that an operator requeued for a consumer that skips
    /// dead letters.
    fn check_order(
        &self,
        effects: &[(MessageId, PublishedRow)],
        is_exempt: impl Fn(&MessageId) -> bool,
    ) -> CheckKind {
        let mut earlier: Vec<&PublishedRow> = Vec::new();
        for (id, business) in effects.iter().filter(|(id, _)| !is_exempt(id)) {
            let overtaken_by = earlier
                .iter()
                .find(|before| before.number > business.number && before.at >= business.at);
            require(overtaken_by.is_none(), || {
                format!(
                    "{}: message {id} {business:?} was applied after {overtaken_by:?}",
                    self.text
                )
            })?;
            earlier.push(business);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;

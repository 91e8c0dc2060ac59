//! The application code of the messaging workload. It publishes messages, each with a row in its own tables, and has
//! handlers that fail, hang and wait for locks.

use super::Messaging;
use super::message_history::{HandlerBehavior, MessageScript, PublishedMessage};
use crate::actors::service::bank::{ACCOUNT_COUNT, ACCOUNTS};
use crate::actors::service::process_state::ProcessState;
use crate::rng::{pick, random_u32};
use crate::schedule::Micros;
use std::collections::BTreeSet;
use synod::inbox::{Delivery, simulation};
use synod::outbox::store::{OutboxStore as _, source_of};
use synod::outbox::{Message, PublishError, SendError};
use synod::resource::ResourceError;
use synod::stores::redb::{RedbDatabase, RedbTransaction};
use synod_coordinator_core::random::Random;
use synod_proto::ids::{BranchId, MessageId, UnixMillis};

/// Table with one row per message, keyed by id and written in the same transaction.
const PUBLISHED: &str = "messages_published";

/// Table with one row per committed run of a handler, in order. The value is a byte that is 1 if the message was
/// forced, and then its id.
pub(crate) const APPLIED: &str = "messages_applied";

/// Branches publish to the first topic, and local transactions mostly to the second.
pub(crate) const TOPICS: [&str; 2] = ["moved", "noted"];

/// Few keys, so that messages often share one. The empty key has no order.
const KEYS: [&str; 4] = ["a", "a", "b", ""];

/// Starts the reason of an injected failure. The message's id follows.
pub(super) const INJECTED_FAILURE: &str = "injected failure of ";

/// Share of a branch's work items that publish, in parts per million.
const BRANCH_PPM: u64 = 200_000;

const HANDLER_TIMEOUT_US: Micros = 1_500_000;

/// Two poison messages look like an outage, and the operator sees only dead letters. So after this many failures, they time out.
const MAX_PLAIN_FAILURES: u32 = 8;

/// Maximum delay of a scheduled message.
const MAX_DELAY_MS: u64 = 8_000;

/// Due times are rounded down to multiples of this, so that some messages of one key share a time or are already due.
const DUE_STEP_MS: u64 = 2_000;

/// Returns the ids of the messages whose transactions have committed in a database.
pub(crate) fn committed_messages(store: &RedbDatabase) -> Result<BTreeSet<String>, ResourceError> {
    let rows = store.snapshot()?.scan(PUBLISHED, [])?;
    let ids = rows
        .iter()
        .map(|(id, _)| String::from_utf8_lossy(id).into_owned());
    Ok(ids.collect())
}

impl Messaging {
    /// Occasionally publishes a message in a branch.
    pub(in crate::actors::service) async fn publish_in_branch(
        &self,
        process: &ProcessState,
        tx: &mut RedbTransaction,
        branch: BranchId,
    ) -> Result<(), String> {
        if self.is_open() && process.happens(BRANCH_PPM) {
            let store = self.store();
            let published = self.publish(process, &store, tx, TOPICS[0], Some(branch)).await;
            published.map_err(|error| error.to_string())?;
            self.count("message published in a branch");
        }
        Ok(())
    }

    /// Runs the service's remaining local transactions, with pauses between them.
    pub(super) async fn publish_periodically(&self, process: &ProcessState) {
        let (count, max_pause_us) = self.setup.local;
        while self.begun_count.get() < count {
            let pause = process.random(|random| random.between(1_000, max_pause_us));
            process.clock.sleep(pause).await;
            if self.is_quiescing.get() {
                return;
            }
            self.begun_count.set(self.begun_count.get() + 1);
            self.publish_locally(process).await;
        }
    }

    /// Publishes a few messages in a local transaction, which may roll back.
    pub(super) async fn publish_locally(&self, process: &ProcessState) {
        let publishing = async {
            let store = self.store();
            let mut tx = store.begin_local()?;
            let topic = TOPICS[usize::from(process.happens(750_000))];
            for _ in 0..process.random(|random| random.between(1, 4)) {
                self.publish(process, &store, &mut tx, topic, None).await?;
            }
            process.disk_latency().await;
            if process.happens(150_000) {
                return Ok("local transaction rolled back with its messages");
            }
            tx.commit().await?;
            Ok::<_, PublishError>("local transaction published")
        };
        self.count(publishing.await.unwrap_or("local transaction failed to publish"));
    }

    async fn publish(
        &self,
        process: &ProcessState,
        store: &RedbDatabase,
        tx: &mut RedbTransaction,
        topic: &'static str,
        branch: Option<BranchId>,
    ) -> Result<(), PublishError> {
        let began_at = process.clock.now();
        let (message_id, key) = process.random(|random| (MessageId(random.bytes16()), pick(random, &KEYS)));
        let id = message_id.to_string();
        let due_at = process.happens(200_000).then(|| {
            // By the true clock: with one that is a year ahead, the message would wait for a year.
            let delay_ms = process.random(|random| random.between(1, MAX_DELAY_MS));
            let at = process.clock.true_wall().0 + delay_ms;
            UnixMillis(at - at % DUE_STEP_MS)
        });
        let mut message = Message::new(topic, id.clone()).key(key);
        if let Some(at) = due_at {
            message = message.deliver_at(at);
        }
        store.publish(tx, message_id, message).await?;
        tx.put(PUBLISHED, &id, Vec::new()).await?;
        for relay in self
            .relays
            .borrow()
            .iter()
            .filter(|relay| relay.queue.topic == topic)
        {
            relay.on_published(process);
        }

        let mut history = self.history();
        if process.clock.now() > began_at {
            history.count("publisher waited for its key");
        }
        let published = PublishedMessage {
            source: self.setup.resource,
            topic,
            key,
            number: history.next_number(),
            due_at,
        };
        let slot = |message: &PublishedMessage| (message.source, message.topic, message.key, message.due_at);
        if due_at.is_some()
            && history
                .published
                .values()
                .any(|other| slot(other) == slot(&published))
        {
            history.count("messages of one key scheduled for the same time");
        }
        let script = MessageScript {
            branch,
            behavior: process.random(|random| draw_behavior(random, self.setup.poison_ppm)),
            time: None,
        };
        history.published.insert(id.clone(), published);
        history.scripts.insert(id, script);
        Ok(())
    }

    /// Records that a message was applied, and then behaves as its script says.
    pub(super) async fn handle(
        &self,
        process: &ProcessState,
        delivery: Delivery,
        tx: &mut RedbTransaction,
    ) -> Result<(), SendError> {
        let Some(behavior) = self.check_delivery(&delivery) else {
            let text = format!("a delivery differs from every published message: {delivery:?}");
            self.history().violations.push(text);
            return Ok(());
        };
        let (number, seen) = {
            let mut history = self.history();
            let number = history.next_number();
            let seen = history.delivery(&self.setup.name, &delivery.id);
            seen.handler_count += 1;
            (number, *seen)
        };
        let classify = |error: ResourceError| simulation::classify_handler_error(error.into());
        let row = [&[u8::from(delivery.is_forced)], delivery.id.as_bytes()].concat();
        tx.put(APPLIED, number.to_be_bytes(), row)
            .await
            .map_err(classify)?;
        let reason = format!("{INJECTED_FAILURE}{}", delivery.id);
        let failure = || Err(SendError::rejected(&reason));
        match behavior {
            HandlerBehavior::Locks(account) => {
                let locked = tx.get_u64_for_update(ACCOUNTS, account.to_be_bytes()).await;
                locked.map(drop).map_err(classify)
            }
            HandlerBehavior::Fails(count) if seen.handler_count <= count => failure(),
            HandlerBehavior::Poison if !seen.is_fixed && seen.handler_count > MAX_PLAIN_FAILURES => {
                Err(SendError::timed_out(&reason))
            }
            HandlerBehavior::Poison if !seen.is_fixed => failure(),
            HandlerBehavior::Hangs if seen.handler_count == 1 => {
                process.clock.sleep(HANDLER_TIMEOUT_US).await;
                self.count("handler timed out");
                Err(SendError::timed_out(&reason))
            }
            _ => Ok(()),
        }
    }

    /// Returns the message's behavior, if it was published like this and its time has not changed.
    fn check_delivery(&self, delivery: &Delivery) -> Option<HandlerBehavior> {
        let history = &mut *self.history();
        let published = history.published.get(&delivery.id)?;
        let script = history.scripts.get_mut(&delivery.id)?;
        let time = delivery.time?;
        let is_intact = delivery.source == source_of(published.source)
            && delivery.topic == published.topic
            && delivery.key == published.key.as_bytes()
            && delivery.body == delivery.id.as_bytes()
            && Some(time) >= published.due_at
            && time == *script.time.get_or_insert(time);
        let (behavior, is_scheduled) = (script.behavior, published.due_at.is_some());
        if is_scheduled {
            history.count("scheduled message delivered");
        }
        if delivery.key.is_empty() {
            history.count("message without a key delivered");
        }
        history.handled.push(delivery.id.clone());
        is_intact.then_some(behavior)
    }
}

fn draw_behavior(random: &mut Random, poison_ppm: u64) -> HandlerBehavior {
    if random.between(0, 999_999) >= poison_ppm {
        return match random.between(0, 9) {
            0 => HandlerBehavior::Locks(random_u32(random, 0, ACCOUNT_COUNT - 1)),
            _ => HandlerBehavior::Succeeds,
        };
    }
    match random.between(0, 9) {
        0..=5 => HandlerBehavior::Fails(random_u32(random, 1, 6)),
        6 => HandlerBehavior::Hangs,
        _ => HandlerBehavior::Poison,
    }
}

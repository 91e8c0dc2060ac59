//! The application code of the messaging workload. It publishes messages, each with a row in its own tables,
//! and has handlers that fail, panic, hang and wait for locks. Both sides keep a counter per key, so that a
//! checker can verify the order independently of the outbox.

use super::message_history::{HandlerBehavior, HandlerInvocation, PlannedMessage};
use super::{MessageSetup, Messaging};
use crate::actors::service::bank::{ACCOUNT_COUNT, ACCOUNTS};
use crate::actors::service::process_state::ProcessState;
use crate::clocks::true_wall;
use crate::rng::{pick, random_u32};
use crate::schedule::Micros;
use futures::future::{Either, select};
use std::pin::pin;
use std::rc::Rc;
use synod::inbox::{Delivery, InboxTransaction, simulation};
use synod::outbox::Message;
use synod::outbox::simulation::SimulatedOutbox;
use synod::resource::ResourceError;
use synod::stores::redb::{RedbResource, RedbTransaction};
use synod_coordinator_core::random::Random;
use synod_proto::ids::{BranchId, MessageId, UnixMillis};
use synod_proto::message::DeliveryResult;

/// Table with one row per message, keyed by id and written in the same transaction.
pub(crate) const PUBLISHED: &str = "messages_published";
/// Table with the sequence counter of each key.
const NUMBERS: &str = "messages_numbers";
/// Table with one row per applied message, ordered by application within each source and key.
pub(crate) const APPLIED: &str = "messages_applied";
/// Table with the number of applied messages per source and key.
const APPLIED_COUNT: &str = "messages_applied_count";
/// Table of the applied messages, keyed by id.
pub(crate) const NOTED: &str = "messages_noted";

/// Topics for messages from branches, from local transactions, and for scheduled messages.
pub(crate) const TOPICS: [&str; 3] = ["moved", "noted", "later"];
const MOVED: &str = TOPICS[0];
const LOCAL: &str = TOPICS[1];
const LATER: &str = TOPICS[2];

/// Few keys, so that messages often share one.
const KEYS: [&str; 3] = ["a", "b", "c"];

/// Share of a branch's work items that publish, in parts per million.
const BRANCH_PPM: u64 = 200_000;

/// Handler timeout.
const HANDLER_US: Micros = 1_500_000;

/// Maximum delay of a scheduled message.
const MAX_LATER_MS: u64 = 8_000;

/// Due times are rounded down to multiples of this, so that some messages of one key share a time or are
/// already due.
const LATER_MS_STEP: u64 = 2_000;

/// Occasionally publishes a message in a branch.
pub(super) async fn publish_in_branch(
    messages: &Messaging,
    process: &ProcessState,
    outbox: &SimulatedOutbox<RedbResource>,
    tx: &mut RedbTransaction,
    branch: BranchId,
) -> Result<(), String> {
    if !process.happens(BRANCH_PPM) {
        return Ok(());
    }
    let key = process.random(|random| pick(random, &KEYS));
    publish(messages, process, outbox, tx, (MOVED, key), Some(branch)).await?;
    messages.count("message published in a branch");
    Ok(())
}

async fn publish(
    messages: &Messaging,
    process: &ProcessState,
    outbox: &SimulatedOutbox<RedbResource>,
    tx: &mut RedbTransaction,
    (topic, key): (&'static str, &'static str),
    branch: Option<BranchId>,
) -> Result<(), String> {
    let text = |error: ResourceError| error.to_string();
    let id = MessageId(process.random(Random::bytes16));
    let behavior = process.random(|random| draw_behavior(random, &messages.setup));
    let planned = PlannedMessage {
        source: messages.resource,
        branch,
        behavior,
    };
    {
        let mut history = messages.setup.history.borrow_mut();
        history.planned.insert(id, planned);
        history.branches.extend(branch);
    }
    let began_at = process.clock.now();
    let number_key = format!("{topic} {key}");
    let number = tx.get_u64_for_update(NUMBERS, &number_key).await.map_err(text)?;
    let number = number.unwrap_or_default() + 1;
    tx.put_u64(NUMBERS, &number_key, number).await.map_err(text)?;
    if process.clock.now() > began_at {
        messages.count("publisher waited for its key");
    }
    let at = match topic == LATER {
        true => {
            let delay = process.random(|random| random.between(1, MAX_LATER_MS));
            // Use the true clock: with one that is a year ahead, the message would wait for a year.
            let at = true_wall(process.clock.now()).0 + delay;
            UnixMillis(at - at % LATER_MS_STEP)
        }
        false => UnixMillis(0),
    };
    let body = format!("{topic} {key} {number} {}", at.0);
    tx.put(PUBLISHED, id.0, body.clone()).await.map_err(text)?;
    let mut message = Message::new(topic, key, body);
    if topic == LATER {
        message = message.deliver_at(at);
        let schedule_key = (messages.resource, key, at);
        if !messages.setup.history.borrow_mut().scheduled.insert(schedule_key) {
            messages.count("messages of one key scheduled for the same time");
        }
    }
    let published = outbox.publish(tx, message, id).await;
    published.map_err(|error| error.to_string())
}

fn draw_behavior(random: &mut Random, setup: &MessageSetup) -> HandlerBehavior {
    if random.between(0, 999_999) >= setup.poison_ppm {
        return match random.between(0, 9) {
            0 => HandlerBehavior::Locks(random_u32(random, 0, ACCOUNT_COUNT - 1)),
            _ => HandlerBehavior::Succeeds,
        };
    }
    let count = random_u32(random, 1, 6);
    match random.between(0, 9) {
        0..=3 => HandlerBehavior::Fails(count),
        4 | 5 => HandlerBehavior::Panics(count),
        6 => HandlerBehavior::Hangs(1),
        _ => HandlerBehavior::Poison,
    }
}

/// Publishes in local transactions, some of which are rolled back.
pub(super) async fn publish_locally(messages: &Rc<Messaging>, process: &Rc<ProcessState>) {
    let (count, pause_us) = messages.setup.local;
    let Some(outbox) = messages.outbox.borrow().clone() else {
        return;
    };
    while !messages.is_quiescing.get() && messages.begun_count.get() < count {
        let pause = process.random(|random| random.between(1_000, pause_us.max(1_000)));
        process.clock.sleep(pause).await;
        if messages.is_quiescing.get() {
            return;
        }
        messages.begun_count.set(messages.begun_count.get() + 1);
        match publish_some(messages, process, &outbox).await {
            Ok(true) => messages.count("local transaction published"),
            Ok(false) => messages.count("local transaction rolled back with its messages"),
            Err(_) => messages.count("local transaction failed to publish"),
        }
    }
}

async fn publish_some(
    messages: &Messaging,
    process: &ProcessState,
    outbox: &SimulatedOutbox<RedbResource>,
) -> Result<bool, String> {
    let store = &process
        .store
        .as_ref()
        .expect("a service with an outbox has a database")
        .redb;
    let text = |error: ResourceError| error.to_string();
    let mut tx = store.begin_local().map_err(text)?;
    for _ in 0..process.random(|random| random.between(1, 3)) {
        let key = process.random(|random| pick(random, &KEYS));
        let topic = match process.happens(200_000) {
            true => LATER,
            false => LOCAL,
        };
        publish(messages, process, outbox, &mut tx, (topic, key), None).await?;
    }
    process.disk_latency().await;
    if process.happens(150_000) {
        return Ok(false);
    }
    tx.commit().await.map_err(text)?;
    Ok(true)
}

/// Runs the handler with a timeout.
pub(super) async fn handle(
    messages: &Rc<Messaging>,
    process: &Rc<ProcessState>,
    delivery: Delivery,
    tx: InboxTransaction<RedbResource>,
) -> Result<(), DeliveryResult> {
    let (working, timeout) = (
        work_on(messages, process, delivery, tx),
        process.clock.sleep(HANDLER_US),
    );
    match select(pin!(working), pin!(timeout)).await {
        Either::Left((handled, _)) => handled,
        Either::Right(_) => {
            messages.count("handler timed out");
            Err(DeliveryResult::Failed {
                text: "the handler timed out".to_string(),
            })
        }
    }
}

async fn work_on(
    messages: &Messaging,
    process: &ProcessState,
    delivery: Delivery,
    mut tx: InboxTransaction<RedbResource>,
) -> Result<(), DeliveryResult> {
    let (id, source) = (delivery.id, delivery.source);
    let name = messages.setup.name.clone();
    let (planned, attempt, is_fixed) = {
        let mut history = messages.setup.history.borrow_mut();
        let attempt = history.attempts.entry((id, name.clone())).or_default();
        *attempt += 1;
        let attempt = *attempt;
        let planned = history.planned.get(&id).copied();
        let Some(planned) = planned.filter(|planned| planned.source == source) else {
            history
                .violations
                .push(format!("message {id} of {source} was never published"));
            return Ok(());
        };
        let branch = planned.branch;
        history.handled.push(HandlerInvocation { source, branch, id });
        (planned, attempt, history.is_fixed(id, &name))
    };
    apply(messages, &delivery, &mut tx)
        .await
        .map_err(|error| simulation::classify_error(&error))?;
    let failed = |text: &str| {
        Err(DeliveryResult::Failed {
            text: text.to_string(),
        })
    };
    match planned.behavior {
        HandlerBehavior::Locks(account) => {
            let locked = tx.get_u64_for_update(ACCOUNTS, account.to_be_bytes()).await;
            locked
                .map(drop)
                .map_err(|error| simulation::classify_error(&error))
        }
        HandlerBehavior::Fails(count) if attempt <= count => failed("injected temporary failure"),
        HandlerBehavior::Panics(count) if attempt <= count => {
            messages.count("handler panicked");
            failed("the handler panicked")
        }
        HandlerBehavior::Hangs(count) if attempt <= count => {
            process.clock.sleep(HANDLER_US * 2).await;
            Ok(())
        }
        HandlerBehavior::Poison if !is_fixed => failed("injected permanent failure"),
        _ => Ok(()),
    }
}

async fn apply(
    messages: &Messaging,
    delivery: &Delivery,
    tx: &mut InboxTransaction<RedbResource>,
) -> Result<(), ResourceError> {
    let source = delivery.source.0;
    let noted = [&source[..], &delivery.id.0].concat();
    let of_key = [&source[..], delivery.topic.as_bytes(), b" ", &delivery.key].concat();
    if tx.get(NOTED, &noted).await?.is_some() {
        let text = format!("message {} is applied a second time", delivery.id);
        messages.setup.history.borrow_mut().violations.push(text);
    }
    let count = tx.get_u64_for_update(APPLIED_COUNT, &of_key).await?;
    let count = count.unwrap_or_default() + 1;
    tx.put_u64(APPLIED_COUNT, &of_key, count).await?;
    let row_key = [&of_key[..], &count.to_be_bytes()].concat();
    let row = [&delivery.id.0[..], &delivery.body].concat();
    tx.put(APPLIED, row_key, row).await?;
    tx.put(NOTED, noted, [1]).await
}

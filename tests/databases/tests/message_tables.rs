//! The storage contracts of the outbox and the inbox, called directly on both SQL databases.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use sqlx::AssertSqlSafe;
use synod::inbox::store::{BaseStore, DedupState, InboxStore, Retention};
use synod::outbox::DeadLetterPolicy::{self, HoldKey, Skip};
use synod::outbox::store::{
    AdminChange, Failure, MAX_READ_BYTES, OutboxTables, Partitions, QueuedMessage, ReadRequest, RelayResults,
    RowId, Side,
};
use synod::outbox::{Delivery, Message, MessageFilter, MessageState, PublishError, Queue};
use synod::resource::{BranchContext, RetryAdvice};
use synod::stores::mysql::MySqlDatabase;
use synod::stores::postgres::{Isolation, PostgresDatabase};
use synod::{MessageId, UnixMillis};

use crate::{CLUSTER_ID, branch};

const HOUR: Duration = Duration::from_secs(3600);

/// Runs all checks on one database. `$reuse_sequences` restarts the numbering of an empty outbox.
macro_rules! check_contract {
    ($store:expr, $reuse_sequences:expr) => {{
        let store = $store;
        let fixture = Fixture::new(&store).await;
        fixture
            .check_delete_after_sequence_reuse(async || {
                let reuse = sqlx::raw_sql(AssertSqlSafe($reuse_sequences));
                reuse.execute(store.pool()).await.unwrap();
            })
            .await;
        fixture.check_leases().await;
        fixture.check_blocked_keys().await;
        fixture.check_scheduled_order().await;
        fixture.check_parking().await;
        fixture.check_messages_below_a_polled_position().await;
        fixture.check_hints().await;
        check_deduplication(&store).await;
        check_horizon_after_concurrent_pruning(&store, "committed").await;
        check_horizon_after_concurrent_pruning(
            &store.clone().isolation(Isolation::RepeatableRead),
            "repeatable",
        )
        .await;
    }};
}

#[tokio::test(flavor = "multi_thread")]
async fn postgres_keeps_the_storage_contracts() {
    let url = crate::postgres::SERVER.create_database("message_tables").unwrap();
    let store = PostgresDatabase::open(&url).await.unwrap();
    check_contract!(store, "ALTER SEQUENCE synod.synod_outbox_sequence_seq RESTART");
}

/// H1: a message is published while a poll of two queues has read the next transaction id for the first. The second one's
/// bound used to pass it.
#[tokio::test(flavor = "multi_thread")] // Covers H1.
async fn message_published_during_a_poll_is_not_skipped() {
    let url = crate::postgres::SERVER.create_database("slow_poll").unwrap();
    let store = PostgresDatabase::open(&url).await.unwrap();
    let pause = "ALTER FUNCTION pg_catalog.age(xid) RENAME TO real_age; \
        CREATE FUNCTION pg_catalog.age(xid) RETURNS int LANGUAGE plpgsql AS \
        $$ DECLARE age int := real_age($1); BEGIN PERFORM pg_sleep(0.1); RETURN age; END $$";
    sqlx::raw_sql(pause).execute(store.pool()).await.unwrap();
    let (fixture, queues) = (
        Fixture::new(&store).await,
        ["other", "blocked"].map(|topic| (queue(topic), HoldKey)),
    );
    for _ in 0..6 {
        let publishing = async {
            tokio::time::sleep(Duration::from_millis(40)).await;
            sqlx::raw_sql("SELECT synod.publish('blocked', '{}'::json)")
                .execute(store.pool())
                .await
                .unwrap();
        };
        tokio::join!(fixture.tables.poll(&queues), publishing).0.unwrap();
        let read = fixture.read(&queues[1].0, HoldKey).await;
        assert_eq!(bodies(&read), "{}");
        fixture
            .write_results(&queues[1].0, &[&read[0].row_id()], &[])
            .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn mysql_keeps_the_storage_contracts() {
    let url = crate::mysql::SERVER.create_database("message_tables").unwrap();
    let store = MySqlDatabase::open(&url).await.unwrap();
    check_contract!(store, "ALTER TABLE synod_outbox AUTO_INCREMENT = 1");
}

struct Fixture<S> {
    store: S,
    tables: Arc<dyn OutboxTables>,
}

impl<S: BaseStore> Fixture<S> {
    async fn new(store: &S) -> Self {
        store.identity(Some(CLUSTER_ID)).await.unwrap();
        let (store, tables) = (store.clone(), store.outbox_tables());
        let queues = ["reused", "blocked", "scheduled", "other"].map(queue);
        for _ in 0..2 {
            tables.subscribe(&queues).await.unwrap();
        }
        Self { store, tables }
    }

    async fn check_delete_after_sequence_reuse(&self, reuse_sequences: impl AsyncFn()) {
        let (tables, queue) = (&self.tables, queue("reused"));
        self.publish([Message::new("reused", "old").key("k")]).await;
        let old = self.read(&queue, HoldKey).await[0].row_id();
        self.write_results(&queue, &[&old], &[]).await;
        for _ in 0..8 {
            tables.poll(&[(queue.clone(), HoldKey)]).await.unwrap();
        }
        reuse_sequences().await;
        self.publish([Message::new("reused", "new").key("k")]).await;
        let new = self.read(&queue, HoldKey).await;
        assert_eq!(new[0].sequence, old.sequence);
        self.write_results(&queue, &[&old], &[(&old, None)]).await;
        assert_eq!(self.read(&queue, HoldKey).await, new);
        assert_eq!(tables.content(&old).await.unwrap(), None);
        assert_eq!(
            tables.content(&new[0].row_id()).await.unwrap().as_ref(),
            Some(&new[0].delivery)
        );

        // Names differ by letter case and by trailing spaces.
        let context = branch(HOUR / 60);
        let mut tx = self.store.begin(&context).await.unwrap();
        for topic in ["Reused", "reused "] {
            let published = self
                .store
                .publish(&mut tx, MessageId([0; 16]), Message::new(topic, "").key("k"))
                .await;
            assert!(
                matches!(published, Err(PublishError::NoRoute { .. })),
                "{published:?}"
            );
        }
        drop(tx);

        assert_eq!(self.change(AdminChange::Unsubscribe(queue.clone())).await, 1);
        let status = tables.status().await.unwrap();
        let status = status.iter().find(|status| status.queue == queue).unwrap();
        assert_eq!((status.is_subscribed, status.pending_count), (false, 1));
    }

    async fn check_leases(&self) {
        let (tables, queues) = (&self.tables, ["blocked", "reused"].map(queue));
        let subscribed = BTreeSet::from([queue("blocked")]);
        assert_eq!(tables.claim("a", &queues, false, HOUR).await.unwrap(), subscribed);
        assert_eq!(
            tables.claim("b", &queues, false, HOUR).await.unwrap(),
            BTreeSet::new()
        );
        tables.report("a", &queues[0], "no\0 ␀0 sink").await.unwrap();
        tables.report("b", &queues[0], "not the holder").await.unwrap();
        let status = tables.status().await.unwrap().remove(0);
        assert_eq!(
            (status.relay.as_deref(), &*status.relay_error),
            (Some("a"), "no\0 ␀0 sink")
        );
        tables.claim("a", &queues, false, Duration::ZERO).await.unwrap();
        // A lease includes its last millisecond.
        tokio::time::sleep(Duration::from_millis(2)).await;
        assert_eq!(tables.claim("b", &queues, false, HOUR).await.unwrap(), subscribed);
        tables.resign("a", &queues).await.unwrap();
        assert_eq!(
            tables.claim("a", &queues, false, HOUR).await.unwrap(),
            BTreeSet::new()
        );
        tables.resign("b", &queues).await.unwrap();
        assert_eq!(tables.claim("a", &queues, false, HOUR).await.unwrap(), subscribed);
        // A failing relay yields, but only to one that is not failing.
        for (relay, is_failing, is_held) in [
            ("a", true, true),
            ("b", true, false),
            ("b", false, true),
            ("a", false, false),
        ] {
            let held = tables.claim(relay, &queues, is_failing, HOUR).await.unwrap();
            assert_eq!(!held.is_empty(), is_held, "{relay} {is_failing}");
        }
    }

    /// The rows lie next to that of a publisher in doubt, which must not delay any call.
    async fn check_blocked_keys(&self) {
        let (tables, queue) = (&self.tables, queue("blocked"));
        let messages = [
            ("a", "a1"),
            ("b", "b1"),
            ("", "n1"),
            ("a", "a2"),
            ("b", "b2"),
            ("", "n2"),
            ("a", "a3"),
        ];
        self.publish(messages.map(|(key, body)| Message::new("blocked", body).key(key)))
            .await;
        let in_doubt = self.prepare([Message::new("blocked", "c1").key("c")]).await;
        let all = self.read(&queue, HoldKey).await;
        assert_eq!(bodies(&all), "a1 b1 n1 a2 b2 n2 a3");
        let rows: Vec<_> = all.iter().map(QueuedMessage::row_id).collect();
        let request = ReadRequest {
            max_count: 2,
            policy: HoldKey,
            partitions: Partitions::ALL,
            excluded_keys: vec!["a".into(), "z".into()],
            excluded_rows: vec![rows[1].clone(), rows[2].clone()],
        };
        assert_eq!(bodies(&tables.read(&queue, &request).await.unwrap()), "b2 n2");

        let failed = [
            (&rows[1], Some(HOUR)),
            (&rows[2], None),
            (&rows[3], None),
            (&rows[5], Some(Duration::ZERO)),
        ];
        self.write_results(&queue, &[], &failed).await;
        // A dead letter ignores a further failure.
        self.write_results(&queue, &[], &[(&rows[3], Some(Duration::ZERO))])
            .await;
        let sendable = self.read(&queue, HoldKey).await;
        assert_eq!(bodies(&sendable), "a1 n2");
        assert_eq!((sendable[1].delivery.attempt, sendable[1].failed_count), (4, 2));
        assert_eq!(bodies(&self.read(&queue, Skip).await), "a1 n2 a3");
        // A reservation keeps the reason of the previous failure. The delay stays, for the reads below.
        let reservation = Failure {
            retry_after: Some(HOUR),
            ..Failure::reservation(3, 2, 0)
        };
        let results = RelayResults {
            delivered: Vec::new(),
            failed: vec![(rows[1].clone(), reservation)],
        };
        tables.write_results(&queue, &results).await.unwrap();
        let status = tables.status().await.unwrap().remove(0);
        assert_eq!(
            (status.pending_count, status.scheduled_count, status.dead_count),
            (5, 0, 2)
        );
        assert_eq!(
            status.first_failure,
            Some((rows[1].id.clone(), failure(None).reason))
        );
        assert!(status.oldest_pending_age.unwrap() < HOUR);
        let dead = MessageFilter::default()
            .state(MessageState::Dead)
            .after(rows[2].sequence);
        let dead = tables.list(Side::Outbox, &dead).await.unwrap();
        let dead: Vec<_> = dead
            .iter()
            .map(|row| (&row.id, row.body_bytes, row.attempt_count, row.time))
            .collect();
        assert_eq!(dead, [(&rows[3].id, 2, 3, all[3].delivery.time)]);

        assert_eq!(
            tables.poll(&[(queue.clone(), HoldKey)]).await.unwrap(),
            BTreeSet::from([queue.clone()])
        );
        self.write_results(&queue, &[&rows[0], &rows[4], &rows[5], &rows[6]], &[])
            .await;
        assert_eq!(
            tables.poll(&[(queue.clone(), HoldKey)]).await.unwrap(),
            BTreeSet::new()
        );
        let (requeued, force) = (rows[3..].to_vec(), true);
        assert_eq!(
            self.change(AdminChange::Requeue {
                rows: requeued,
                force
            })
            .await,
            1
        );
        let state = MessageState::Dead;
        assert_eq!(self.change(AdminChange::Delete { rows, state }).await, 1);
        // A second relay reports its attempt from before the requeue.
        self.write_results(&queue, &[], &[(&all[3].row_id(), None)]).await;
        let mut forced = all[3].clone();
        (forced.delivery.is_forced, forced.requeue_count) = (true, 1);
        assert_eq!(self.read(&queue, HoldKey).await, [forced]);
        self.store.commit(&in_doubt.branch).await.unwrap();
        assert_eq!(bodies(&self.read(&queue, HoldKey).await), "a2 c1");
        let failure = Failure {
            requeue_count: 1,
            ..failure(None)
        };
        let results = RelayResults {
            failed: vec![(all[3].row_id(), failure)],
            ..RelayResults::default()
        };
        tables.write_results(&queue, &results).await.unwrap();
        assert_eq!(bodies(&self.read(&queue, HoldKey).await), "c1");

        let newest = tables.audit_log(None, None, 2).await.unwrap();
        assert_eq!(
            tables.audit_log(None, Some(newest[0].number), 1).await.unwrap(),
            newest[1..]
        );
        assert_eq!(newest[0].text, "ann's change?");
        assert!(newest[0].recorded_at.0.abs_diff(in_doubt.deadline.0) < 3_000_000);
    }

    /// H1, H2: each kind of message that appears before those that polls have seen is read, without another poll.
    async fn check_messages_below_a_polled_position(&self) {
        let (tables, queue) = (&self.tables, queue("other"));
        let message = |key: &str, body: &'static str| Message::new("other", body).key(key);
        let poll = async || {
            for _ in 0..8 {
                assert!(tables.poll(&[(queue.clone(), HoldKey)]).await.is_ok());
            }
        };
        let deliver = async |expected: &str| {
            let read = self.read(&queue, HoldKey).await;
            assert_eq!(bodies(&read), expected);
            let rows = Vec::from_iter(read.iter().map(QueuedMessage::row_id));
            self.write_results(&queue, &Vec::from_iter(&rows), &[]).await;
            poll().await;
        };
        poll().await;
        let in_doubt = self.prepare([message("late", "prepared")]).await;
        let mut open = self.store.begin_local_within(HOUR).await.unwrap();
        self.store
            .publish(&mut open, MessageId([7; 16]), message("", "open"))
            .await
            .unwrap();
        self.publish(
            ["requeued", "discarded", "due", "delivered"]
                .into_iter()
                .flat_map(|key| [message(key, key), message(key, "next")]),
        )
        .await;
        let rows = Vec::from_iter(
            self.read(&queue, HoldKey)
                .await
                .iter()
                .step_by(2)
                .map(QueuedMessage::row_id),
        );
        let failed = Vec::from_iter(rows.iter().zip([None, None, Some(HOUR), Some(HOUR)]));
        self.write_results(&queue, &[], &failed).await;
        self.publish([message("healthy", "healthy")]).await;
        poll().await;
        deliver("healthy").await;

        self.store.commit(&in_doubt.branch).await.unwrap();
        self.publish([message("late", "next")]).await;
        deliver("prepared next").await;
        S::commit_local(open).await.unwrap();
        deliver("open").await;
        self.change(AdminChange::Requeue {
            rows: rows[..1].to_vec(),
            force: false,
        })
        .await;
        deliver("requeued next").await;
        self.change(AdminChange::Delete {
            rows: rows[1..2].to_vec(),
            state: MessageState::Dead,
        })
        .await;
        deliver("next").await;
        self.write_results(&queue, &[], &[(&rows[2], Some(Duration::from_millis(300)))])
            .await;
        poll().await;
        tokio::time::sleep(Duration::from_millis(310)).await;
        deliver("due next").await;
        self.write_results(&queue, &[&rows[3]], &[]).await;
        deliver("next").await;
    }

    /// A hint may be lost, for example before the receiver has connected, so the sender repeats it.
    async fn check_hints(&self) {
        let queue = queue("other");
        self.tables
            .claim("relay", std::slice::from_ref(&queue), false, HOUR)
            .await
            .unwrap();
        let channel = self.tables.hint_channel().unwrap();
        let (sender, mut hints) = tokio::sync::mpsc::unbounded_channel();
        let on_hint = move |topic: Option<&str>| sender.send(topic.map(str::to_owned)).unwrap();
        let sending = async {
            // The connection receives further hints after its first.
            for _ in 0..3 {
                let hint = synod_rigs::eventually("a hint arrives", async || {
                    channel.send(std::slice::from_ref(&queue.topic)).await.unwrap();
                    hints.try_recv().ok()
                });
                assert!(hint.await.is_none_or(|topic| topic == queue.topic));
            }
        };
        tokio::select! {
            ended = channel.receive("relay", &on_hint) => panic!("{ended:?}"),
            () = sending => {}
        }
    }

    async fn check_scheduled_order(&self) {
        let (tables, queue) = (&self.tables, queue("scheduled"));
        let message = |body: &'static str| Message::new("scheduled", body).key("k");
        let at = |body, ms| message(body).deliver_at(UnixMillis(ms));
        let far = UnixMillis(253_370_764_799_999);
        let later = message("later").delay(HOUR);
        self.publish([
            at("3", 20),
            at("far", far.0),
            later,
            at("1", 10),
            message("0"),
            at("2", 10),
        ])
        .await;
        let in_doubt = self
            .prepare([Message::new("other", "").key("k").deliver_at(UnixMillis(0))])
            .await;
        let filter = MessageFilter::default().topic("scheduled");
        let scheduled = tables.list(Side::Outbox, &filter).await.unwrap();
        let filter = filter.state(MessageState::Scheduled);
        assert_eq!(tables.list(Side::Outbox, &filter).await.unwrap(), scheduled[1..3]);
        assert_eq!(scheduled[1].time, Some(far));
        assert_eq!(bodies(&self.read(&queue, HoldKey).await), "0");

        let polled = [(queue.clone(), HoldKey), (self::queue("other"), HoldKey)];
        let (first, second) = tokio::join!(tables.poll(&polled), tables.poll(&polled));
        assert_eq!(
            [first.unwrap(), second.unwrap()],
            [(); 2].map(|()| BTreeSet::from([queue.clone()]))
        );
        let released = self.read(&queue, HoldKey).await;
        assert_eq!(bodies(&released), "0 1 2 3");
        assert_eq!(released[3].delivery.time, scheduled[0].time);
        assert!(
            scheduled[0].time > Some(UnixMillis(20)),
            "the time is not before the publication"
        );
        let rows = scheduled
            .into_iter()
            .map(|row| RowId {
                sequence: row.sequence,
                id: row.id,
            })
            .collect();
        let state = MessageState::Scheduled;
        assert_eq!(self.change(AdminChange::Delete { rows, state }).await, 2);
        self.store.abort(&in_doubt.branch).await.unwrap();
    }

    async fn check_parking(&self) {
        let tables = &self.tables;
        let queue = Queue {
            consumer: "inbox:ledger".into(),
            topic: "foreign".into(),
        };
        let parked = |id: &str, key: &'static str, body_bytes| {
            delivery(id, None)
                .with_key(key)
                .with_headers([("a\0".into(), "\"\0␀".into())].into())
                .with_body(vec![0; body_bytes])
        };
        let mut messages = vec![(parked("dead", "d", 0), Some(failure(None)))];
        messages.extend((0..20).map(|number| (parked(&format!("{number}\0"), "k", 0), None)));
        messages
            .extend([("large", MAX_READ_BYTES), ("last", 1)].map(|(id, size)| (parked(id, "k", size), None)));
        tables
            .park(&queue, &[&messages[..3], &messages[..3]].concat())
            .await
            .unwrap();
        tables.park(&queue, &messages).await.unwrap();
        let conflicting = (parked("dead", "d", 1), Some(failure(None)));
        tables
            .park(&queue, &[messages[0].clone(), conflicting.clone(), conflicting])
            .await
            .unwrap();
        let read = self.read(&queue, HoldKey).await;
        let expected = messages[1..22].iter().map(|(message, _)| message);
        assert!(
            read.iter().map(|row| &row.delivery).eq(expected),
            "{} messages",
            read.len()
        );
        assert_eq!(
            tables
                .list(Side::Inbox, &MessageFilter::default())
                .await
                .unwrap()
                .len(),
            24
        );
        let keys = ["d".into(), "k".into(), "z".into()];
        for (policy, expected) in [(HoldKey, &keys[..2]), (Skip, &keys[1..2])] {
            assert_eq!(
                Vec::from_iter(tables.parked_keys(&queue, &keys, policy).await.unwrap()),
                expected
            );
        }
    }

    /// Leaves the messages' branch in doubt.
    async fn prepare(&self, messages: impl IntoIterator<Item = Message>) -> BranchContext {
        let context = branch(HOUR / 60);
        let mut tx = self.store.begin(&context).await.unwrap();
        for message in messages {
            let id = MessageId(fastrand::u128(..).to_le_bytes());
            self.store.publish(&mut tx, id, message).await.unwrap();
        }
        self.store.prepare(&context, tx).await.unwrap();
        context
    }

    async fn publish(&self, messages: impl IntoIterator<Item = Message>) {
        let context = self.prepare(messages).await;
        self.store.commit(&context.branch).await.unwrap();
    }

    async fn read(&self, queue: &Queue, policy: DeadLetterPolicy) -> Vec<QueuedMessage> {
        let request = ReadRequest {
            max_count: 1024,
            policy,
            partitions: Partitions::ALL,
            excluded_keys: Vec::new(),
            excluded_rows: Vec::new(),
        };
        self.tables.read(queue, &request).await.unwrap()
    }

    async fn write_results(
        &self,
        queue: &Queue,
        delivered: &[&RowId],
        failed: &[(&RowId, Option<Duration>)],
    ) {
        let results = RelayResults {
            delivered: delivered.iter().copied().cloned().collect(),
            failed: Vec::from_iter(
                failed
                    .iter()
                    .map(|&(row, retry_after)| (row.clone(), failure(retry_after))),
            ),
        };
        self.tables.write_results(queue, &results).await.unwrap();
    }

    async fn change(&self, change: AdminChange) -> u64 {
        self.tables.change(&change, "ann's change?", &[]).await.unwrap()
    }
}

async fn check_deduplication<S: InboxStore>(store: &S) {
    let all = [
        delivery("a\0", Some(10)),
        delivery("a?", Some(20)),
        delivery("untimed", None),
        delivery("future", Some(1 << 45)),
    ];
    let state = |is_new: [bool; 4], horizon| DedupState {
        is_new: is_new.into(),
        conflict: None,
        horizon: UnixMillis(horizon),
    };
    drop(
        store
            .begin_deliveries("ledger", &all.each_ref(), HOUR)
            .await
            .unwrap(),
    );
    assert_eq!(apply(store, "ledger", &all[1..2]).await.is_new, [true]);
    assert_eq!(
        apply(store, "ledger", &all).await,
        state([true, false, true, true], 0)
    );
    assert_eq!(apply(store, "Ledger", &all).await, state([true; 4], 0));
    let mut changed = all.clone();
    changed[2].body = "other".into();
    assert_eq!(apply(store, "ledger", &changed).await.conflict, Some(2));
    changed[2].topic = "other".into();
    assert_eq!(apply(store, "Ledger", &changed[2..3]).await.is_new, [true]);

    assert_eq!(
        store.prune("ledger", retention(HOUR, None)).await.unwrap(),
        0,
        "old events were just applied"
    );
    tokio::time::sleep(Duration::from_millis(5)).await;
    assert_eq!(
        store
            .prune("ledger", retention(Duration::ZERO, None))
            .await
            .unwrap(),
        2
    );
    assert_eq!(apply(store, "Ledger", &all).await, state([false; 4], 0));
    assert_eq!(
        store
            .prune("ledger", retention(HOUR, Some(Duration::ZERO)))
            .await
            .unwrap(),
        1
    );
    assert_eq!(
        apply(store, "ledger", &all).await,
        state([true, true, true, false], 21)
    );
}

/// T13: a row is pruned while a transaction waits to insert it. The transaction must see the new horizon, or fail.
async fn check_horizon_after_concurrent_pruning<S: InboxStore>(store: &S, inbox: &str) {
    // The first round creates the horizon, and the second one raises it.
    for time in [10, 20] {
        let all = ["a", "b"].map(|id| delivery(&format!("{id}{time}"), Some(time)));
        let both = all.each_ref();
        apply(store, inbox, &all[1..]).await;
        let blocker = store.begin_deliveries(inbox, &both[..1], HOUR).await.unwrap();
        let pruning = async {
            tokio::time::sleep(Duration::from_millis(200)).await;
            assert_eq!(
                store.prune(inbox, retention(Duration::ZERO, None)).await.unwrap(),
                1
            );
            drop(blocker);
        };
        match tokio::join!(store.begin_deliveries(inbox, &both, HOUR), pruning).0 {
            Ok((_, found)) => assert_eq!(
                (found.is_new, found.horizon),
                (vec![true; 2], UnixMillis(time + 1))
            ),
            Err(error) => assert_eq!(error.retry_advice(), RetryAdvice::RetryTransaction, "{error}"),
        }
    }
}

/// Commits the deliveries as if their handlers had done nothing.
async fn apply<S: InboxStore>(store: &S, inbox: &str, deliveries: &[Delivery]) -> DedupState {
    let deliveries = Vec::from_iter(deliveries);
    let (mut tx, found) = store.begin_deliveries(inbox, &deliveries, HOUR).await.unwrap();
    for _ in found.is_new.iter().filter(|&&is_new| is_new).skip(1) {
        S::between_deliveries(&mut tx).await.unwrap();
    }
    S::commit_local(tx).await.unwrap();
    found
}

fn queue(topic: &str) -> Queue {
    Queue {
        consumer: "billing".into(),
        topic: topic.into(),
    }
}

pub(crate) fn delivery(id: &str, time: Option<u64>) -> Delivery {
    Delivery::new("warehouse", id, "foreign").with_time(time.map(UnixMillis))
}

fn failure(retry_after: Option<Duration>) -> Failure {
    Failure {
        attempt_count: 3,
        failed_count: 2,
        reason: "it's \0 broken?".into(),
        retry_after,
        requeue_count: 0,
    }
}

fn retention(timed: Duration, untimed: Option<Duration>) -> Retention {
    Retention { timed, untimed }
}

fn bodies(messages: &[QueuedMessage]) -> String {
    let bodies = messages
        .iter()
        .map(|message| String::from_utf8_lossy(&message.delivery.body));
    Vec::from_iter(bodies).join(" ")
}

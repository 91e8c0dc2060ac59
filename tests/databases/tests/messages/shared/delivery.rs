//! Delivery and its administration while the databases are healthy.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::join_all;
use sqlx::Connection as _;
use synod::BoxError;
use synod::inbox::store::{InboxStore as _, Retention};
use synod::inbox::{Delivery, Inbox};
use synod::locks::FencingToken;
use synod::outbox::{
    Admin, AdminError, Message, MessageFilter, MessageState, Outbox, SendError, Sink as _, sink_fn,
};
use synod::resource::{ResourceError, ResourceManager as _};
use tokio::time::sleep;

use super::fixture::{Database, Instance, append, connect, insert, orders_and_billing, run, texts};
use super::{EXCEED_STATEMENT_TIMEOUT, RAISE_DEADLOCK, SCHEMA, SERVER, Store};
use crate::messages::{
    BILLING, TOPIC, Task, billing_at, consumer, coordinator, eventually_eq, serve, wait_for_counts,
    wait_until_empty,
};
use crate::{branch, poll_at_most};

fn in_state(state: MessageState) -> MessageFilter {
    MessageFilter::default().state(state)
}

/// H1, H2, H3, H4: both local transactions and branches can publish. An in-doubt branch blocks only its own key, and
/// its messages are sent when it commits. Each message is applied exactly once, and no row remains in the outbox.
#[tokio::test] // Covers H2.
async fn messages_follow_their_transactions() {
    let (orders, billing, address) = orders_and_billing().await;
    let service = Instance::start(&orders.url, billing_at(&address)).await;
    service.send("a", "1").await;
    let mut connection = connect(&orders.url).await;
    let mut tx = connection.begin().await.unwrap();
    let message = |body: &'static str| Message::new(TOPIC, body).key("a");
    service.outbox.publish(&mut tx, message("never")).await.unwrap();
    tx.rollback().await.unwrap();

    let in_doubt = branch(Duration::from_secs(60));
    let mut tx = orders.store.begin(&in_doubt).await.unwrap();
    service.outbox.publish(&mut tx, message("2")).await.unwrap();
    orders.store.prepare(&in_doubt, tx).await.unwrap();
    let twenty: Vec<_> = (1..=20).map(|number| number.to_string()).collect();
    service.send("b", &twenty.join(" ")).await;
    billing.wait_for_effects("b", &twenty.join(" ")).await;
    billing.wait_for_effects("a", "1").await;
    let decided = async {
        // Gives the next publisher time to overtake the branch.
        sleep(Duration::from_millis(300)).await;
        assert_eq!(billing.list("effects", "a").await, "1");
        orders.store.commit(&in_doubt.branch).await.unwrap();
    };
    tokio::join!(service.send("a", "3"), decided);
    billing.wait_for_effects("a", "1 2 3").await;
    wait_until_empty(&service.admin).await;
}

/// G1: a batch handler gets several messages at once, and each of them is recorded as applied.
#[tokio::test] // Covers G1.
async fn batch_handler_applies_each_message_once() {
    let billing = Database::new().await;
    let max_len = Arc::new(AtomicU64::new(0));
    let observed = max_len.clone();
    let inbox = Inbox::builder(&billing.store, BILLING).handle_batch(TOPIC, move |messages, mut tx| {
        observed.fetch_max(messages.len() as u64, Ordering::SeqCst);
        async move {
            for message in messages {
                append(&message, &mut tx).await?;
                if message.body == "30" {
                    return Err("poison".into());
                }
            }
            Ok(())
        }
    });
    let inbox = inbox.open().await.unwrap();
    let expected = Vec::from_iter((0..30).map(|number| number.to_string())).join(" ");

    // Batches grow only while they are fast, which can take a while on a busy machine.
    let mut key_count = 0;
    let has_run_batch = async || {
        key_count += 1;
        let key = key_count.to_string();
        let run = (0..40).map(|number| {
            let mut delivery = Delivery::new(key.clone(), number.to_string(), TOPIC.to_owned());
            delivery.key = key.clone().into();
            delivery.body = number.to_string().into();
            delivery
        });
        for _ in 0..2 {
            let error = inbox.send(run.clone().collect()).await.unwrap_err();
            assert_eq!(error.delivered_count, 30, "{error}");
            assert_eq!(billing.list("effects", &key).await, expected);
        }
        max_len.load(Ordering::SeqCst) > 1
    };
    eventually_eq(has_run_batch, true).await;
}

/// H9, H14, J7: an operator requeues, discards and cancels messages, and removes a consumer.
#[tokio::test] // Covers H9.
async fn operators_requeue_discard_cancel_and_unsubscribe() {
    let (orders, billing) = (Database::new().await, Database::new().await);
    let is_repaired = Arc::new(AtomicBool::new(false));
    let repaired = is_repaired.clone();
    let inbox = Inbox::builder(&billing.store, BILLING).handle(TOPIC, move |delivery, mut tx| {
        let is_repaired = repaired.load(Ordering::SeqCst);
        async move {
            append(&delivery, &mut tx).await?;
            match delivery.body.starts_with(b"poison") && !is_repaired {
                // PostgreSQL does not allow NUL in text values.
                true => Err("not\0that".into()),
                false => Ok(()),
            }
        }
    });
    let address = serve(&inbox.open().await.unwrap()).await;
    let service = Instance::start(&orders.url, billing_at(&address)).await;
    // The operator's process runs no relay.
    let admin = Admin::outbox(&orders.store);
    for (key, bodies) in [("a", "poison 1"), ("b", "poison 2")] {
        service.send(key, bodies).await;
    }
    // Two failing keys look like an outage, until another key succeeds.
    let have_failed = async || {
        let rows = admin.list(&MessageFilter::default()).await.unwrap();
        rows.iter().filter(|row| row.attempt_count > 0).count()
    };
    eventually_eq(have_failed, 2).await;
    service.send("c", "3").await;
    wait_for_counts(&admin, 2, 0, 2).await;
    let letters = admin.list(&in_state(MessageState::Dead)).await.unwrap();
    assert_eq!(letters[0].reason, "not\0that");
    let content = admin.content(&letters[0].id).await.unwrap().unwrap();
    assert_eq!(content.body, "poison");
    is_repaired.store(true, Ordering::SeqCst);
    let first = MessageFilter::default().id(letters[0].id.clone());
    admin.requeue(&first, false, "ops", "repaired").await.unwrap();
    admin
        .discard(&letters[1].id, None, "ops", "no need")
        .await
        .unwrap();
    billing.wait_for_effects("a", "poison 1").await;
    billing.wait_for_effects("b", "2").await;
    let again = admin.discard(&letters[1].id, None, "ops", "no need").await;
    assert!(matches!(again, Err(AdminError::NotFound(_))), "{again:?}");

    let later = |seconds: u64| {
        Message::new(TOPIC, seconds.to_string())
            .key("later")
            .delay(Duration::from_secs(seconds))
    };
    service.publish([later(3600), later(1)]).await;
    billing.wait_for_effects("later", "1").await;
    wait_for_counts(&admin, 0, 1, 0).await;
    let scheduled = admin.list(&in_state(MessageState::Scheduled)).await.unwrap();
    admin.cancel(&scheduled[0].id, "ops", "no need").await.unwrap();
    wait_until_empty(&admin).await;
    let records = admin.audit_log(None, 10).await.unwrap();
    assert_eq!(records.len(), 3, "{records:?}");
    assert!(
        records[0].text.starts_with("ops cancelled message"),
        "{records:?}"
    );

    service.relay.kill().await;
    let down = sink_fn(async |_| Err(SendError::unavailable("down")));
    let service = Instance::start(&orders.url, consumer("mail", down)).await;
    service.send("a", "9").await;
    wait_for_counts(&admin, 2, 0, 0).await;
    // Rejected until the previous relay has given up its lease.
    let unsubscribe = async || admin.unsubscribe(BILLING, None, "ops", "moved").await.ok();
    eventually_eq(unsubscribe, Some(1)).await;
    assert_eq!(admin.status().await.unwrap().len(), 1);
}

/// H9: a few deadlocks in a handler's own statement do not count as failed attempts. A statement timeout does, because it
/// may never go away.
#[tokio::test] // Covers H9.
async fn a_statement_timeout_makes_a_dead_letter_and_a_deadlock_does_not() {
    let (orders, billing) = (Database::new().await, Database::new().await);
    let inbox = Inbox::builder(&billing.store, BILLING).handle(TOPIC, async |delivery, mut tx| {
        append(&delivery, &mut tx).await?;
        match &delivery.body[..] {
            b"deadlock" if delivery.attempt < 6 => run(&mut tx, RAISE_DEADLOCK).await?,
            b"timeout" => run(&mut tx, EXCEED_STATEMENT_TIMEOUT).await?,
            _ => {}
        }
        Ok(())
    });
    let address = serve(&inbox.open().await.unwrap()).await;
    let [first, second] = Instance::start_two(&orders.url, &address).await;
    first.send("a", "deadlock timeout 1").await;
    wait_for_counts(&second.admin, 1, 0, 1).await;
    assert_eq!(billing.list("effects", "a").await, "deadlock");
    let letter = second
        .admin
        .list(&in_state(MessageState::Dead))
        .await
        .unwrap()
        .remove(0);
    assert!(letter.reason.contains("statement"), "{letter:?}");
    second
        .admin
        .discard(&letter.id, None, "ops", "too slow")
        .await
        .unwrap();
    billing.wait_for_effects("a", "deadlock 1").await;
}

/// H9: also if the handler converts the driver's error to the library's.
#[tokio::test] // Covers H9.
async fn unexpected_query_result_is_not_an_outage() {
    let mut connection = connect(SERVER.url()).await;
    for select in ["SELECT 1 WHERE FALSE", "SELECT 'text'"] {
        let query = sqlx::query_scalar::<_, i64>(select);
        let cause = query.fetch_one(&mut connection).await.unwrap_err();
        let expected = SendError::rejected(format!("database error: {cause}"));
        let error = ResourceError::from(cause);
        assert_eq!(synod::http_status(&error), 500);
        assert_eq!(
            synod::inbox::simulation::classify_handler_error(error.into()),
            expected
        );
    }
}

/// H9, T37: sqlx reports too many parameters like a broken connection, but that is the handler's fault.
#[tokio::test] // Covers H9.
async fn retryable_errors_cost_no_attempt_however_often_they_recur() {
    let (orders, billing) = (Database::new().await, Database::new().await);
    let inbox = Inbox::builder(&billing.store, BILLING).handle(TOPIC, async |delivery, mut tx| {
        match &delivery.key[..] {
            b"deadlock" => run(&mut tx, RAISE_DEADLOCK).await?,
            b"killed" => run(&mut tx, super::KILL_OWN_CONNECTION).await?,
            b"ignored" => drop(run(&mut tx, super::KILL_OWN_CONNECTION).await),
            _ => {
                (0..70_000)
                    .fold(sqlx::query("SELECT 1"), sqlx::query::Query::bind)
                    .execute(&mut *tx)
                    .await?;
            }
        }
        Ok(())
    });
    let service = Instance::start(&orders.url, consumer(BILLING, inbox.open().await.unwrap())).await;
    service.send("parameters", "1").await;
    wait_for_counts(&service.admin, 0, 0, 1).await;
    for key in ["deadlock", "killed", "ignored"] {
        service.send(key, "1").await;
    }
    let much_retried_count = async || {
        let pending = service
            .admin
            .list(&in_state(MessageState::Pending))
            .await
            .unwrap();
        pending.iter().filter(|row| row.attempt_count > 10).count()
    };
    eventually_eq(much_retried_count, 3).await;
}

/// H9: 12 topics have more messages than there are connections, and no handler of theirs returns.
#[tokio::test] // Covers H9.
async fn hung_topics_leave_connections_for_a_healthy_one() {
    let (billing, topics) = (
        Database::new().await,
        Vec::from_iter((0..12).map(|topic| topic.to_string())),
    );
    let inbox = Inbox::builder(&billing.store, BILLING).handler_timeout(Duration::from_secs(300));
    let inbox = inbox.handle(TOPIC, async |delivery, mut tx| append(&delivery, &mut tx).await);
    let inbox = topics.iter().fold(inbox, |inbox, topic| {
        inbox.handle(topic, async |_, _tx| std::future::pending().await)
    });
    let intake = inbox.open().await.unwrap().intake().await.unwrap();
    let message = |topic: &str, id: u32| synod::inbox::Delivery::new("shop", id.to_string(), topic);
    intake
        .accept(Vec::from_iter(
            topics
                .iter()
                .flat_map(|topic| (0..4).map(|id| message(topic, id))),
        ))
        .await;
    intake
        .accept(vec![message(TOPIC, 1).with_key("a").with_body("1")])
        .await;
    billing.wait_for_effects("a", "1").await;
}

/// H1: fast handlers share a local transaction. Even if one of them ends it, every message is applied exactly once.
#[tokio::test] // Covers H1.
async fn a_handler_that_ends_its_transaction_harms_no_other_message() {
    const COUNT: usize = 60;
    let (orders, billing) = (Database::new().await, Database::new().await);
    let inbox = Inbox::builder(&billing.store, BILLING).handle(TOPIC, async |delivery, mut tx| {
        let statement = str::from_utf8(&delivery.body)?;
        let is_disturbed = delivery.attempt == 1 && statement != "1";
        let is_error = statement.starts_with("SELECT");
        // The handler ignores the server's errors.
        if is_disturbed && !is_error {
            let _ = run(&mut tx, statement).await;
        }
        append(&delivery, &mut tx).await?;
        if is_disturbed && is_error {
            let _ = run(&mut tx, statement).await;
        }
        Ok(())
    });
    let address = serve(&inbox.open().await.unwrap()).await;
    let service = Instance::start(&orders.url, billing_at(&address)).await;
    // The first round opens the relay's window. In the third, all messages have one key and therefore form a run.
    for round in 1..=3 {
        let bodies = (0..COUNT).map(|number| match (round, number) {
            (2.., 20) => "COMMIT",
            (2.., 30) => "ROLLBACK",
            (2.., 40) => "TRUNCATE sent",
            (2.., 50) => "SELECT nowhere",
            _ => "1",
        });
        let bodies: Vec<_> = bodies.collect();
        let key = |number| match round {
            3 => "run".to_owned(),
            _ => format!("{round}.{number}"),
        };
        let messages = bodies.iter().enumerate();
        service
            .publish(messages.map(|(number, body)| Message::new(TOPIC, *body).key(key(number))))
            .await;
        wait_until_empty(&service.admin).await;
        assert_eq!(billing.count("effects").await, round * COUNT);
        match round {
            3 => assert_eq!(billing.list("effects", "run").await, bodies.join(" ")),
            _ => {
                let keys = "(SELECT DISTINCT name FROM effects) AS names";
                assert_eq!(billing.count(keys).await, round * COUNT);
            }
        }
    }
}

/// A nested transaction that is rolled back leaves its savepoint, and sqlx gives the next one the same name.
#[tokio::test] // Covers T23.
async fn a_dropped_nested_commit_undoes_no_other_message() {
    let billing = Database::new().await;
    let inbox = Inbox::builder(&billing.store, BILLING).handle(TOPIC, async |delivery, mut tx| {
        if delivery.id.ends_with('9') && delivery.attempt == 1 {
            while poll_at_most(1, tx.begin().await?.commit()).await.is_some() {}
        } else {
            tx.begin().await?.rollback().await?;
        }
        append(&delivery, &mut tx).await
    });
    let inbox = inbox.open().await.unwrap();
    let send = async |attempt| {
        let runs = numbered_deliveries(100).map(|delivery| inbox.send(vec![delivery.with_attempt(attempt)]));
        join_all(runs).await.into_iter().filter(Result::is_ok).count()
    };
    assert_eq!(send(1).await, 90);
    assert_eq!(billing.count("effects").await, 90);
    assert_eq!(send(2).await, 100);
    assert_eq!(billing.count("effects").await, 100);
}

#[tokio::test] // Covers T23.
async fn a_dropped_nested_commit_undoes_no_write_of_its_own_handler() {
    let billing = Database::new().await;
    let inbox = Inbox::builder(&billing.store, BILLING).handle(TOPIC, async |delivery, mut tx| {
        tx.begin().await?.rollback().await?;
        let appended = append(&delivery, &mut tx).await;
        if delivery.id.ends_with('9') && delivery.attempt == 1 {
            while poll_at_most(1, tx.begin().await?.commit()).await.is_some() {}
        }
        appended
    });
    let inbox = inbox.open().await.unwrap();
    let send = async |attempt| {
        let runs = numbered_deliveries(30).map(|delivery| inbox.send(vec![delivery.with_attempt(attempt)]));
        join_all(runs).await.into_iter().filter(Result::is_ok).count()
    };
    assert_eq!(send(1).await, 27);
    assert_eq!(billing.count("effects").await, 27);
    assert_eq!(send(2).await, 30);
    assert_eq!(billing.count("effects").await, 30);
}

/// After enough failures, sqlx sends a real `BEGIN` and `COMMIT`.
#[tokio::test] // Covers T23.
async fn a_handler_commits_nothing_after_many_failed_nested_begins() {
    let billing = Database::new().await;
    let inbox = Inbox::builder(&billing.store, BILLING).handle(TOPIC, async |delivery, mut tx| {
        append(&delivery, &mut tx).await?;
        for _ in 0..if delivery.attempt == 1 { 40 } else { 0 } {
            // A server that preempts this thread responds within the first poll.
            while tx.begin().now_or_never().is_some() {}
            if let Ok(mut inner) = tx.begin().await {
                append(&delivery, &mut inner).await.ok();
                inner.commit().await.ok();
            }
        }
        Ok(())
    });
    let inbox = inbox.open().await.unwrap();
    let send = |attempt| inbox.send(vec![Delivery::new("", "1", TOPIC).with_attempt(attempt)]);
    send(1).await.unwrap_err();
    assert_eq!(billing.count("effects").await, 0);
    send(2).await.unwrap();
    assert_eq!(billing.count("effects").await, 1);
}

fn numbered_deliveries(count: usize) -> impl Iterator<Item = Delivery> {
    (0..count).map(|number| Delivery::new("", number.to_string(), TOPIC))
}

/// Two services share a database, and one of them is in a rolling upgrade that adds a topic. Each queue is relayed by a
/// process that names it, and no process removes another's subscriptions.
#[tokio::test]
async fn two_services_and_two_versions_share_a_database() {
    const CANCELLED: &str = "orders.cancelled";
    let orders = Database::new().await;
    let received = Arc::new(Mutex::new(BTreeSet::new()));
    let recording = |name: &'static str| {
        let received = received.clone();
        let sink = sink_fn(move |message| {
            let entry = format!("{name} {} {:?}", message.topic, message.body);
            received.lock().unwrap().insert(entry);
            async { Ok(()) }
        });
        consumer(name, sink)
    };
    let older = Instance::start(&orders.url, recording(BILLING)).await;
    older.send("a", "1").await;
    wait_until_empty(&older.admin).await;
    let newer = Instance::start(&orders.url, recording(BILLING).topic(CANCELLED)).await;
    let mail = Instance::start(&orders.url, recording("mail")).await;
    let restarted = Instance::start(&orders.url, recording(BILLING)).await;
    restarted.send("a", "2").await;
    mail.publish([Message::new(CANCELLED, "3").key("a")]).await;
    wait_until_empty(&newer.admin).await;
    assert_eq!(
        Vec::from_iter(received.lock().unwrap().clone()),
        [
            r#"billing orders.cancelled b"3""#,
            r#"billing orders.placed b"1""#,
            r#"billing orders.placed b"2""#,
            r#"mail orders.placed b"2""#,
        ]
    );
    // Every queue is healthy, even as seen from an instance that relays none.
    let healthy_count = async || {
        let queues = restarted.admin.status().await.unwrap().into_iter();
        let healthy = queues.filter(|it| it.is_subscribed && it.relay.is_some() && it.relay_error.is_empty());
        healthy.count()
    };
    eventually_eq(healthy_count, 3).await;

    // The remaining instances of the service take over when one exits.
    older.relay.kill().await;
    mail.send("a", "4").await;
    wait_until_empty(&mail.admin).await;
    assert_eq!(received.lock().unwrap().len(), 6);
}

/// I1: a database rejects fencing tokens lower than one it has seen in a committed transaction.
#[tokio::test] // Covers I1.
async fn a_stale_token_is_rejected() {
    let (_directory, _cluster, participant) = coordinator("fenced").await;
    let url = SERVER.create_database("fenced").unwrap();
    let resource = Store::open(&url).await.unwrap();
    let resource = participant.attach(resource).await.unwrap();
    let mut connection = connect(&url).await;
    let mut rejected = Vec::new();
    for (token, end) in [
        (3, "COMMIT"),
        (7, "ROLLBACK"),
        (5, "COMMIT"),
        (5, "COMMIT"),
        (4, "ROLLBACK"),
        (6, "COMMIT"),
    ] {
        run(&mut connection, "BEGIN").await.unwrap();
        let fenced = resource
            .fence(&mut connection, "stock", FencingToken(token))
            .await;
        rejected.extend(fenced.is_err().then_some(token));
        run(&mut connection, end).await.unwrap();
    }
    assert_eq!(rejected, [4], "tokens of rolled-back transactions are ignored");
    participant.shutdown().await;
}

/// H8: the table has many expired rows and no planner statistics yet, as after a long outage of the consumer.
#[tokio::test] // Covers H8.
async fn expired_rows_are_pruned_in_parts() {
    let billing = Database::new().await;
    // 140 × 140 rows, because MariaDB limits recursion to 1000 iterations. The last 140 have not expired.
    let many = format!(
        "INSERT INTO {SCHEMA}synod_inbox (consumer, topic, source, id, digest, message_time, retained_since, is_timed) \
        WITH RECURSIVE n (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM n WHERE n < 140) \
        SELECT 'billing', 'topic', 'other', concat(a.n, '.', b.n), 0, TIMESTAMP '2019-01-01 00:00:00', \
        CASE WHEN a.n < 140 THEN TIMESTAMP '2020-01-01 00:00:00' ELSE TIMESTAMP '2200-01-01 00:00:00' END, TRUE \
        FROM n AS a CROSS JOIN n AS b"
    );
    run(&mut connect(&billing.url).await, &many).await.unwrap();
    let retention = Retention {
        timed: Duration::from_secs(60),
        untimed: None,
    };
    while let count @ 1.. = billing.store.prune(BILLING, retention).await.unwrap() {
        assert!(count <= 5000, "one call deleted {count} rows");
    }
    assert_eq!(billing.count(&format!("{SCHEMA}synod_inbox")).await, 140);
}

/// H1, H2, H4, H5, H7: writers run transactions of up to two seconds, some with two-phase commit, while the relay is
/// killed repeatedly. Each committed message is applied exactly once, in per-key order.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)] // Covers H1.
async fn many_writers_while_the_relay_is_killed_again_and_again() {
    const WRITER_COUNT: u64 = 32;
    const SENT_COUNT: u64 = 12;
    let (orders, billing, address) = orders_and_billing().await;
    let outbox = Outbox::builder(&orders.store).consumer(billing_at(&address));
    let outbox = outbox.open_without_relay().await.unwrap();
    let is_over = AtomicBool::new(false);
    let failed_count = AtomicU64::new(0);
    let write = async |writer: u64| {
        let mut connection = connect(&orders.url).await;
        for number in 0..SENT_COUNT {
            // A fixed mix of short and long transactions.
            let kind = (writer * 7 + number * 13) % 40;
            let pause = Duration::from_millis(if kind < 4 { kind * 600 } else { kind });
            let key = format!("key-{}", (writer + number * 5) % 20);
            let body = format!("{writer}.{number}");
            let work = async |tx: &mut super::Connection| {
                outbox
                    .publish(tx, Message::new(TOPIC, body.clone()).key(&key))
                    .await?;
                insert(tx, "sent", &key, &body).await?;
                sleep(pause).await;
                Ok::<_, BoxError>(())
            };
            let sent = async {
                if kind % 4 == 1 {
                    let context = branch(Duration::from_secs(60));
                    let mut tx = orders.store.begin(&context).await?;
                    work(&mut tx).await?;
                    orders.store.prepare(&context, tx).await?;
                    sleep(pause).await;
                    orders.store.commit(&context.branch).await?;
                } else {
                    let mut tx = connection.begin().await?;
                    work(&mut tx).await?;
                    tx.commit().await?;
                }
                Ok::<_, BoxError>(())
            };
            // Some writers time out on a key that another transaction has locked.
            failed_count.fetch_add(u64::from(sent.await.is_err()), Ordering::SeqCst);
        }
    };
    let writing = async {
        futures::future::join_all((0..WRITER_COUNT).map(&write)).await;
        is_over.store(true, Ordering::SeqCst);
    };
    let killing = async {
        while !is_over.load(Ordering::SeqCst) {
            let relay = Task::relay(&outbox);
            sleep(Duration::from_millis(700)).await;
            relay.kill().await;
        }
    };
    tokio::join!(writing, killing);
    let _relay = Task::relay(&outbox);
    wait_until_empty(&Admin::outbox(&orders.store)).await;
    let sent_count = orders.count("sent").await;
    assert!(
        sent_count as u64 > WRITER_COUNT * SENT_COUNT / 2,
        "{failed_count:?} transactions failed"
    );
    assert_eq!(billing.count("effects").await, sent_count);
    for key in (0..20).map(|key| format!("key-{key}")) {
        assert_eq!(
            billing.list("effects", &key).await,
            orders.list("sent", &key).await,
            "{key}"
        );
    }
}

#[tokio::test] // Covers T23.
async fn an_option_gives_each_message_its_own_transaction() {
    for is_shared in [true, false] {
        let billing = Database::new().await;
        let (url, uncommitted_count) = (billing.url.clone(), Arc::new(AtomicU64::new(0)));
        let (observer, counter) = (
            Arc::new(tokio::sync::Mutex::new(connect(&url).await)),
            uncommitted_count.clone(),
        );
        let mut inbox = Inbox::builder(&billing.store, BILLING).handle(TOPIC, move |delivery, mut tx| {
            let (observer, counter) = (observer.clone(), counter.clone());
            async move {
                let committed = texts(&mut *observer.lock().await, "SELECT body FROM effects").await;
                counter.fetch_add(
                    u64::from(committed.len().to_string() != delivery.id),
                    Ordering::Relaxed,
                );
                append(&delivery, &mut tx).await
            }
        });
        if !is_shared {
            inbox = inbox.transaction_per_message();
        }
        inbox
            .open()
            .await
            .unwrap()
            .send(numbered_deliveries(200).collect())
            .await
            .unwrap();
        assert_eq!(uncommitted_count.load(Ordering::Relaxed) > 0, is_shared);
    }
}

//! From Kafka to the inbox.

use std::time::Duration;

use synod::inbox::{GAP_TOPIC, Inbox};
use synod::kafka::KafkaSource;
use synod::kafka::rdkafka::Offset;
use synod::kafka::rdkafka::admin::{AdminClient, AdminOptions};
use synod::kafka::rdkafka::consumer::{CommitMode, Consumer as _};
use synod::outbox::{Admin, Message, MessageFilter, MessageState};
use synod::stores::redb::RedbDatabase;
use tokio::sync::mpsc;
use tokio::task::block_in_place;
use tokio::time::{sleep, timeout};

use crate::fixture::{BROKER, Fixture, TIMEOUT, await_eq, create_topic, list, log_count};

/// Stops a source, and sets its group's offset. The latter succeeds only when the source has left the group.
async fn stop_and_rewind(fixture: &Fixture, source: KafkaSource) {
    drop(source);
    let (consumer, start) = fixture.group(Offset::Offset(0));
    await_eq(Ok(()), async || {
        block_in_place(|| consumer.commit(&start, CommitMode::Sync))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn inbox_reads_the_java_producer_and_parks_a_message_without_an_id() {
    let fixture = Fixture::start("console").await;
    let records = "ce_id:1,ce_source:shop,ce_type:placed\ta\ta1\n\
                   id:1\ta\ta2\n\
                   ce_id:1,ce_source:shop\ta\ta1\n\
                   id:1\ta\ta2\n\
                   trace:7\tb\tb1\n\
                   id:2,synod-defect:forged\tc\tc1\n";
    let arguments = "--topic console --compression-codec gzip \
                     --reader-property parse.key=true --reader-property parse.headers=true";
    let arguments: Vec<_> = arguments.split(' ').collect();
    block_in_place(|| BROKER.run_tool("ConsoleProducer", &arguments, records));
    let _source = fixture.consume(fixture.inbox()).await;

    await_eq(Some(6), async || fixture.committed_offset()).await;
    await_eq(["a1", "a2", "c1"], async || fixture.applied().await).await;
    let admin = Admin::inbox(&fixture.store);
    let [dead] = list(&admin, MessageState::Dead).await.try_into().unwrap();
    assert!(dead.reason.starts_with("the message has no id"), "{dead:?}");
    assert!(dead.id.starts_with("partition-0-offset-4-"), "{dead:?}");
    admin
        .requeue(&MessageFilter::default(), true, "test", "it is new")
        .await
        .unwrap();
    await_eq(["a1", "a2", "b1", "c1"], async || fixture.applied().await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn poison_message_is_parked_with_its_key_before_its_offset_is_committed() {
    let fixture = Fixture::start("poison").await;
    fixture.execute("INSERT INTO poison VALUES ('a2')").await;
    fixture.produce(&[("a", "a1")]).await;
    let _source = fixture.consume(fixture.inbox().max_attempts(2)).await;
    await_eq(Some(1), async || fixture.committed_offset()).await;

    let mut lock = fixture.store.pool().begin().await.unwrap();
    sqlx::raw_sql("LOCK synod.synod_outbox IN SHARE MODE")
        .execute(&mut *lock)
        .await
        .unwrap();
    fixture.produce(&[("a", "a2"), ("b", "b1"), ("a", "a3")]).await;
    await_eq(1, async || {
        fixture
            .number("SELECT count(*) FROM failures WHERE is_called")
            .await
    })
    .await;
    // Ten commit intervals.
    sleep(Duration::from_secs(1)).await;
    assert_eq!(fixture.committed_offset(), Some(1));
    lock.rollback().await.unwrap();

    let admin = Admin::inbox(&fixture.store);
    let ids = async |state| Vec::from_iter(list(&admin, state).await.into_iter().map(|message| message.id));
    await_eq(["a2"], async || ids(MessageState::Dead).await).await;
    fixture.produce(&[("a", "a4"), ("b", "b2")]).await;
    await_eq(Some(6), async || fixture.committed_offset()).await;
    await_eq(["a1", "b1", "b2"], async || fixture.applied().await).await;
    assert_eq!(ids(MessageState::Pending).await, ["a3", "a4"]);

    fixture.execute("DELETE FROM poison").await;
    admin
        .requeue(&MessageFilter::default(), false, "test", "fixed")
        .await
        .unwrap();
    await_eq(["a1", "a2", "a3", "a4", "b1", "b2"], async || {
        fixture.applied().await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")] // Covers T13.
async fn rewound_group_applies_nothing_twice_even_after_pruning() {
    let fixture = Fixture::start("rewind").await;
    let messages = ["a1", "a2"].map(|body| Message::new("rewind", body).key("a"));
    let ids = fixture.relay(fixture.sink(), messages).await;
    for _ in 0..2 {
        let source = fixture.consume(fixture.inbox()).await;
        await_eq(Some(2), async || fixture.committed_offset()).await;
        await_eq(["a1", "a2"], async || fixture.applied().await).await;
        stop_and_rewind(&fixture, source).await;
    }

    let _pruning = fixture
        .inbox()
        .retention(Duration::from_secs(1))
        .open()
        .await
        .unwrap();
    await_eq(0, async || {
        fixture
            .number("SELECT count(*) FROM synod.synod_inbox WHERE topic = 'rewind'")
            .await
    })
    .await;
    let _source = fixture.consume(fixture.inbox()).await;
    await_eq(Some(2), async || fixture.committed_offset()).await;
    let admin = Admin::inbox(&fixture.store);
    let [dead] = list(&admin, MessageState::Dead).await.try_into().unwrap();
    assert_eq!(dead.id, ids[0]);
    assert!(
        dead.reason.contains("before the inbox's deduplication horizon"),
        "{dead:?}"
    );
    assert_eq!(fixture.applied().await, ["a1", "a2"]);

    admin
        .requeue(&MessageFilter::default(), true, "test", "a duplicate is harmless")
        .await
        .unwrap();
    let dead_ids = async || {
        Vec::from_iter(
            list(&admin, MessageState::Dead)
                .await
                .into_iter()
                .map(|dead| dead.id),
        )
    };
    await_eq([&*ids[1]], dead_ids).await;
    assert_eq!(fixture.applied().await, ["a1", "a2", "a1"]);
}

/// By default, dropping rdkafka's consumer commits all the messages that it has fetched.
#[tokio::test(flavor = "multi_thread")] // Covers H19.
async fn dropped_source_commits_no_unprocessed_message() {
    let fixture = Fixture::start("dropped").await;
    let bodies: Vec<_> = (0..5000).map(|number| number.to_string()).collect();
    fixture
        .produce(&Vec::from_iter(bodies.iter().map(|body| ("a", &**body))))
        .await;
    let (started, mut has_started) = mpsc::unbounded_channel();
    let stuck = Inbox::builder(&fixture.store, "dropped").handle("dropped", move |_, _| {
        started.send(()).ok();
        std::future::pending()
    });
    let source = fixture
        .consume(stuck.handler_timeout(Duration::from_secs(3)))
        .await;
    timeout(TIMEOUT, has_started.recv()).await.unwrap();
    drop(source);

    let _source = fixture.consume(fixture.inbox()).await;
    await_eq(5000, async || {
        fixture.number("SELECT count(*) FROM applied").await
    })
    .await;
    assert_eq!(fixture.applied().await, bodies);
}

/// Deleting records moves the start of the log, as retention does.
#[tokio::test(flavor = "multi_thread")]
async fn records_deleted_before_they_are_consumed_are_reported() {
    let fixture = Fixture::start("gap").await;
    let client: AdminClient<_> = fixture.config.create().unwrap();
    let delete_up_to = async |offset| {
        let (_, partitions) = fixture.group(Offset::Offset(offset));
        client
            .delete_records(&partitions, &AdminOptions::new())
            .await
            .unwrap();
    };
    let admin = Admin::inbox(&fixture.store);
    let gaps = async || {
        Vec::from_iter(
            admin
                .list(&MessageFilter::default().topic(GAP_TOPIC))
                .await
                .unwrap()
                .into_iter()
                .map(|gap| gap.id),
        )
    };
    let mut expected = Vec::new();
    // A new group has lost nothing. The second gap is followed by a record, and the third is not.
    for (bodies, log_start, end, gap) in [
        (["0", "1"], 1, 2, None),
        (["2", "3"], 3, 4, Some("2-2")),
        (["4", "5"], 6, 6, Some("4-5")),
    ] {
        fixture.produce(&bodies.map(|body| ("a", body))).await;
        delete_up_to(log_start).await;
        let source = fixture.consume(fixture.inbox()).await;
        await_eq(Some(end), async || fixture.committed_offset()).await;
        expected.extend(gap.map(|gap| format!("partition-0-offsets-{gap}")));
        assert_eq!(gaps().await, expected);
        drop(source);
        // Succeeds only when the source has left the group.
        let (consumer, end) = fixture.group(Offset::Offset(end));
        await_eq(Ok(()), async || {
            block_in_place(|| consumer.commit(&end, CommitMode::Sync))
        })
        .await;
    }
    assert_eq!(fixture.applied().await, ["1", "3"]);
    assert_eq!(
        log_count(&["ERROR", "of the topic `gap` before they were consumed"]),
        2
    );
}

/// The hung handler never times out.
#[tokio::test(flavor = "multi_thread")]
async fn hung_topic_is_parked_and_delays_no_other() {
    let mut fixture = Fixture::start("healthy").await;
    create_topic("hung", 1, &[]).await;
    let inbox = fixture
        .inbox()
        .handler_timeout(2 * TIMEOUT)
        .handle("hung", async |_, _tx| std::future::pending().await);
    let inbox = inbox.open().await.unwrap();
    let _source = KafkaSource::open(&fixture.config, &inbox, &["hung", "healthy"])
        .await
        .unwrap();
    let keys = Vec::from_iter((0..64).map(|key| key.to_string()));
    fixture.topic = "hung";
    fixture
        .produce(&Vec::from_iter(keys.iter().map(|key| (&**key, &**key))))
        .await;
    let admin = Admin::inbox(&fixture.store);
    await_eq(64, async || list(&admin, MessageState::Pending).await.len()).await;
    fixture.topic = "healthy";
    fixture.produce(&[("1", "1")]).await;
    await_eq(["1"], async || fixture.applied().await).await;
}

/// A second member with the same `group.instance.id` fences the first, which is fatal to its client.
#[tokio::test(flavor = "multi_thread")]
async fn source_continues_after_a_fatal_error() {
    let mut fixture = Fixture::start("fenced").await;
    fixture
        .config
        // The intruder has another database, and so another default group.
        .set("group.id", "fenced")
        .set("group.instance.id", "one")
        .set("heartbeat.interval.ms", "300");
    fixture.produce(&[("a", "a1")]).await;
    let _source = fixture.consume(fixture.inbox()).await;
    await_eq(["a1"], async || fixture.applied().await).await;

    // The intruder's runtime runs only until the source has subscribed. The assignment stays pending, which must not
    // block that runtime's shutdown.
    let (config, (stop, stopped)) = (fixture.config.clone(), std::sync::mpsc::channel::<()>());
    let intruder = tokio::task::spawn_blocking(move || {
        let directory = tempfile::tempdir().unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        let _source = runtime.block_on(async {
            let db = RedbDatabase::open(directory.path().join("intruder.redb")).unwrap();
            let inbox = Inbox::builder(&db, "fenced")
                .handle("fenced", async |_, _| Ok(()))
                .open()
                .await
                .unwrap();
            let source = KafkaSource::open(&config, &inbox, &["fenced"]).await.unwrap();
            tokio::task::yield_now().await;
            source
        });
        stopped.recv().unwrap_err();
    });
    await_eq(true, async || {
        log_count(&["replacing the Kafka consumer", "inbox=\"fenced\""]) > 0
    })
    .await;
    drop(stop);
    intruder.await.unwrap();
    fixture.produce(&[("a", "a2")]).await;
    await_eq(["a1", "a2"], async || fixture.applied().await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn inboxes_with_one_name_in_two_databases_each_get_all_messages() {
    let first = Fixture::start("namesakes").await;
    let mut second = Fixture::without_topic("other_namesake").await;
    second.topic = first.topic;
    let _sources = (
        first.consume(first.inbox()).await,
        second.consume(second.inbox()).await,
    );
    first.produce(&[("a", "a1"), ("b", "b1")]).await;
    for fixture in [&first, &second] {
        await_eq(["a1", "b1"], async || fixture.applied().await).await;
    }
}

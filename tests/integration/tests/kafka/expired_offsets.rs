//! A consumer group whose offsets Kafka has deleted. The tests delete the group, which has the same result as its expiry.

use std::time::Duration;

use synod::inbox::{GAP_TOPIC, Inbox};
use synod::kafka::KafkaSource;
use synod::kafka::rdkafka::Offset;
use synod::kafka::rdkafka::admin::{AdminClient, AdminOptions};
use synod::outbox::{Admin, MessageFilter};
use synod::stores::mysql::MySqlDatabase;
use synod_conformance::PrivateServer;

use crate::fixture::{Fixture, await_eq};

const GROUP: &str = "expiring";

#[tokio::test(flavor = "multi_thread")]
async fn records_deleted_together_with_the_groups_offset_are_reported() {
    let mut fixture = Fixture::start("expired").await;
    fixture.config.set("group.id", GROUP);
    let client: AdminClient<_> = fixture.config.create().unwrap();
    let (admin, options) = (Admin::inbox(&fixture.store), AdminOptions::new());
    let retention = Duration::from_secs(1);
    for (bodies, log_start, expected) in [
        // A new group has lost nothing.
        (["0", "1"], 1, &[][..]),
        // Neither has one that finds the log's start where it was.
        (["2", "3"], 1, &[]),
        (["4", "5"], 5, &["partition-0-offsets-0-4"]),
        // No record follows this gap.
        (
            ["6", "7"],
            8,
            &["partition-0-offsets-0-4", "partition-0-offsets-0-7"],
        ),
    ] {
        fixture.produce(&bodies.map(|body| ("a", body))).await;
        let (_, partitions) = fixture.group(Offset::Offset(log_start));
        client.delete_records(&partitions, &options).await.unwrap();
        let inbox = fixture.inbox().retention(retention).untimed_retention(retention);
        let source = fixture.consume(inbox).await;
        let last = bodies[1].to_owned();
        if last.parse::<i64>().unwrap() >= log_start {
            await_eq(true, async || fixture.applied().await.contains(&last)).await;
        }
        await_eq(expected, async || {
            let gaps = admin.list(&MessageFilter::default().topic(GAP_TOPIC)).await;
            Vec::from_iter(gaps.unwrap().into_iter().map(|gap| gap.id))
        })
        .await;
        // Pruning leaves only the record of the log's start.
        await_eq(1, async || {
            fixture.number("SELECT count(*) FROM synod.synod_inbox").await
        })
        .await;
        drop(source);
        // Succeeds only when the source has left the group.
        await_eq(true, async || {
            client.delete_groups(&[GROUP], &options).await.unwrap()[0].is_ok()
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn mariadb_remembers_the_group() {
    let mut fixture = Fixture::start("expired_mariadb").await;
    fixture.config.set("group.id", fixture.topic);
    let client: AdminClient<_> = fixture.config.create().unwrap();
    let (server, options) = (PrivateServer::mariadb().unwrap(), AdminOptions::new());
    let store = MySqlDatabase::open(&server.create_database("shop").unwrap())
        .await
        .unwrap();
    let inbox = Inbox::builder(&store, "shop").handle(fixture.topic, async |_, _| Ok(()));
    let inbox = inbox.open().await.unwrap();
    let consume = async || {
        KafkaSource::open(&fixture.config, &inbox, &[fixture.topic])
            .await
            .unwrap()
    };

    fixture.produce(&[("a", "0")]).await;
    let source = consume().await;
    await_eq(2, async || {
        let count = sqlx::query_scalar::<_, i64>("SELECT count(*) FROM synod_inbox");
        count.fetch_one(store.pool()).await.unwrap()
    })
    .await;
    drop(source);
    await_eq(true, async || {
        client.delete_groups(&[fixture.topic], &options).await.unwrap()[0].is_ok()
    })
    .await;

    fixture.produce(&[("a", "1"), ("a", "2")]).await;
    let (_, partitions) = fixture.group(Offset::Offset(2));
    client.delete_records(&partitions, &options).await.unwrap();
    let _source = consume().await;
    await_eq(&["partition-0-offsets-0-1"][..], async || {
        let gaps = Admin::inbox(&store)
            .list(&MessageFilter::default().topic(GAP_TOPIC))
            .await;
        Vec::from_iter(gaps.unwrap().into_iter().map(|gap| gap.id))
    })
    .await;
}

//! The tables of each earlier version open with their messages. Released migrations never change, so running the first few
//! creates exactly what their release did.

use synod::inbox::{Inbox, InboxStore};
use synod::outbox::{Admin, Consumer, MessageFilter, MessageState, Outbox};
use synod::stores::mysql::MySqlDatabase;
use synod::stores::postgres::PostgresDatabase;
use synod_conformance::PrivateServer;
use synod_rigs::{STEP_TIMEOUT, eventually};
use tokio::time::timeout;

use super::{next_version, sql};
use crate::database_cli::database;
use crate::risks::{message_risk_count, open_inbox};

/// The MySQL procedure of the releases before version 4 of the tables.
const FIRST_PROCEDURE: &str = include_str!("earlier_procedures/publish_1.sql");

/// Creates the tables of a version, with an identity and a subscription, and publishes through that version's routine.
async fn create_with_messages(server: &PrivateServer, version: u32) -> String {
    let name = format!("version_{version}");
    let url = server.create_database(&name).unwrap();
    let (scheme, _) = url.split_once("://").unwrap();
    let (script, _) = database(&["schema", &format!("{scheme}://")], 0).await;
    let (earlier, _) = script
        .split_once(&format!("-- Migration {}\n", version + 1))
        .unwrap();
    let procedure = match scheme {
        "postgres" => String::new(),
        _ => format!("DELIMITER //\n{FIRST_PROCEDURE} //"),
    };
    server
        .sql(&format!("{earlier}\n{procedure}"), Some(&name))
        .unwrap();

    let publish = |(key, body)| match scheme {
        "postgres" => format!("SELECT synod.publish('placed', '{body}'::text, '{key}')::text;"),
        _ => format!("CALL synod_publish('placed', '{body}', '{key}', NULL, NULL);"),
    };
    let messages = [
        ("a", "retried"),
        ("a", "second"),
        ("b", "dead"),
        ("b", "blocked"),
        ("a", "third"),
    ];
    let fill = format!(
        "BEGIN; UPDATE synod_resource SET id = '0123456789abcdef'; \
         INSERT INTO synod_outbox_subscription (consumer, topic) VALUES ('billing', 'placed'); {} \
         UPDATE synod_outbox SET attempt_count = 2, failed_count = 2, retry_at = message_time WHERE body = 'retried'; \
         UPDATE synod_outbox SET attempt_count = 20, failed_count = 20, is_dead = TRUE WHERE body = 'dead'; COMMIT",
        messages.map(publish).concat()
    );
    sql(&url, &fill).await;
    url
}

async fn assert_delivers<S: InboxStore>(store: S) {
    let (sender, mut applied) = tokio::sync::mpsc::unbounded_channel();
    let inbox = Inbox::builder(&store, "billing").handle("placed", move |message, _| {
        std::future::ready(sender.send((message.body, message.attempt)).map_err(Into::into))
    });
    let consumer = Consumer::new("billing", inbox.open().await.unwrap()).topic("placed");
    let _outbox = Outbox::builder(&store).consumer(consumer).open().await.unwrap();
    let mut assert_next = async |body: &'static str, attempt| {
        let next = timeout(STEP_TIMEOUT, applied.recv()).await.unwrap();
        assert_eq!(next, Some((body.into(), attempt)));
    };
    assert_next("retried", 3).await;
    assert_next("second", 1).await;
    assert_next("third", 1).await;

    let admin = Admin::outbox(&store);
    let dead = admin
        .list(&MessageFilter::default().state(MessageState::Dead))
        .await
        .unwrap();
    admin.discard(&dead[0].id, None, "ann", "obsolete").await.unwrap();
    assert_next("blocked", 1).await;
    eventually("the outbox is empty", async || {
        admin.list(&MessageFilter::default()).await.unwrap().is_empty()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")] // Covers J9.
async fn pending_messages_of_each_earlier_version_are_delivered_on_postgres() {
    let server = PrivateServer::postgres().unwrap();
    for version in 1..next_version(server.url()) - 1 {
        let url = create_with_messages(&server, version).await;
        assert_delivers(PostgresDatabase::open(&url).await.unwrap()).await;
    }
}

#[tokio::test(flavor = "multi_thread")] // Covers J9.
async fn pending_messages_of_each_earlier_version_are_delivered_on_mysql() {
    let server = crate::start_mysql().unwrap();
    for version in 1..next_version(server.url()) - 1 {
        let url = create_with_messages(&server, version).await;
        assert_delivers(MySqlDatabase::open(&url).await.unwrap()).await;
    }
}

/// Two names have applied messages before the upgrade, and a third has subscribed, so stopping one would be an outage. Returns
/// the database's URL.
async fn check_earlier_names<S: InboxStore>(server: &PrivateServer, open: impl AsyncFn(&str) -> S) -> String {
    // The last versions without the table of acceptances.
    let version = if server.url().starts_with("postgres") {
        5
    } else {
        3
    };
    let url = create_with_messages(server, version).await;
    let applied = ["web", "worker"].map(|name| {
        format!(
            "INSERT INTO synod_inbox (consumer, topic, source, id, digest, is_timed, message_time, retained_since) \
             VALUES ('{name}', 'placed', 'shop', '1', 0, TRUE, now(), now());"
        )
    });
    sql(&url, &applied.concat()).await;

    for name in ["web", "worker", "billing"] {
        let store = open(&url).await;
        let _inbox = open_inbox(&store, name).await.unwrap();
        assert_eq!(message_risk_count(&store).await, 1, "{name}");
    }
    let rejection = open_inbox(&open(&url).await, "new").await.unwrap_err();
    assert!(rejection.to_string().contains("second-consumer"), "{rejection}");
    url
}

#[tokio::test(flavor = "multi_thread")] // Covers T36.
async fn names_from_before_an_upgrade_only_raise_an_alert_on_postgres() {
    let open = async |url: &str| PostgresDatabase::open(url).await.unwrap();
    check_earlier_names(&crate::postgres::SERVER, open).await;
}

#[tokio::test(flavor = "multi_thread")] // Covers T36.
async fn names_from_before_an_upgrade_only_raise_an_alert_on_mysql() {
    let open = async |url: &str| MySqlDatabase::open(url).await.unwrap();
    let url = check_earlier_names(&crate::mysql::SERVER, open).await;
    // An SDK's handlers may have run too, so MariaDB's replicas must not stop them.
    let usages = sql(&url, "SELECT DISTINCT kind FROM synod_acceptance ORDER BY kind").await;
    assert_eq!(usages, ["earlier-queue", "handler", "xa-handlers"]);
}

//! A second inbox for a topic would apply each message again (T36).

use synod::inbox::{Inbox, InboxError};
use synod::outbox::{Admin, Sink as _};
use synod::stores::Risk;
use synod::stores::redb::RedbDatabase;

use super::support::{TOPIC, delivery, memory, options};

/// Lets `name` handle [`TOPIC`] beside another inbox.
pub(super) async fn declare(store: &RedbDatabase, name: &str) {
    let risk = Risk::SecondConsumer {
        consumer: name.into(),
        topic: TOPIC.into(),
    };
    let is_new = Admin::inbox(store)
        .accept(&risk, "ada", "it has its own effects")
        .await;
    assert!(is_new.unwrap());
}

async fn open(store: &RedbDatabase, name: &str, topics: &[&str]) -> Result<Inbox, InboxError> {
    let inbox = topics.iter().fold(Inbox::builder(store, name), |inbox, topic| {
        inbox.handle(*topic, async |_, _| Ok(()))
    });
    inbox.open().await
}

#[tokio::test(start_paused = true)] // Covers T36.
async fn second_name_is_rejected_until_it_is_declared() {
    let store = memory();
    let _web = open(&store, "web", &[TOPIC]).await.unwrap();
    let rejection = open(&store, "worker", &["invoiced", TOPIC]).await.unwrap_err();
    assert_eq!(
        rejection.to_string(),
        format!(
            "`web` already handles the topic `{TOPIC}` in this database, so `worker` would apply each message a second time; \
             give all processes of one application the same name, or accept the risk with `synod database accept URL --risk \
             second-consumer --topic={TOPIC} --consumer=worker --author NAME --reason TEXT`"
        )
    );
    let reopened = open(&store, "web", &["invoiced", TOPIC]).await;
    let _web = reopened.expect("the rejected inbox has claimed none of its topics");

    declare(&store, "worker").await;
    let _worker = open(&store, "worker", &[TOPIC]).await.unwrap();
    let audit_log = Admin::inbox(&store).audit_log(None, 1).await.unwrap();
    assert_eq!(
        audit_log[0].text,
        format!(
            "ada accepted the risk second-consumer --topic={TOPIC} --consumer=worker: it has its own effects"
        )
    );
}

#[tokio::test(start_paused = true)] // Covers T36.
async fn file_of_an_earlier_release_keeps_the_names_that_it_has_used() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("store.redb");
    let store = options().open(&path).unwrap();
    declare(&store, "worker").await;
    for name in ["web", "worker"] {
        let inbox = open(&store, name, &[TOPIC]).await.unwrap();
        inbox
            .send(vec![delivery("a", "1"), delivery("a", "2")])
            .await
            .unwrap();
    }
    drop(store);
    // The inboxes' tasks release the file when they next run.
    tokio::time::sleep(std::time::Duration::from_secs(1)).await;

    let file = redb::Database::open(&path).unwrap();
    let tx = file.begin_write().unwrap();
    let table = redb::TableDefinition::<&[u8], &[u8]>::new("synod:acceptance");
    assert!(tx.delete_table(table).unwrap());
    tx.commit().unwrap();
    drop(file);

    let store = options().open(&path).unwrap();
    open(&store, "new", &[TOPIC]).await.expect_err("a third name");
    for name in ["worker", "web"] {
        let _inbox = open(&store, name, &[TOPIC]).await.unwrap();
    }
}

//! Publishing on MySQL and MariaDB, where it takes several statements.

use synod::BoxError;
use synod::outbox::Message;

use super::fixture::{connect, run};
use super::publishing::open;
use super::{CREATE_TRIGGER, LOCK_TOPIC, Store};
use crate::messages::TOPIC;
use crate::safe_defaults::assert_mentions;

const CALL: &str = "CALL synod_publish('orders.placed', '', 'key', NULL, NULL)";

fn message() -> Message {
    Message::new(TOPIC, "").key("key")
}

#[tokio::test]
async fn h4_publishing_under_autocommit_is_atomic_or_rejected() -> Result<(), BoxError> {
    let (orders, outbox, owner_url) = open().await;
    let mut connection = connect(&owner_url).await;
    let routines = format!(
        "{CREATE_TRIGGER}; CREATE PROCEDURE relay() {CALL}; \
         CREATE FUNCTION announce() RETURNS INT DETERMINISTIC BEGIN {CALL}; RETURN 1; END"
    );
    run(&mut connection, &routines).await?;
    for call in [CALL, "CALL relay()", &format!("{LOCK_TOPIC}('{TOPIC}')")] {
        let rejection = run(&mut connection, call).await.expect_err(call);
        assert_mentions(&rejection.to_string(), &["needs a transaction"]);
    }
    let rejection = outbox.publish(&mut connection, message()).await.unwrap_err();
    assert_mentions(&rejection.to_string(), &["needs a transaction"]);

    for begin in ["BEGIN", "SET autocommit = 0"] {
        run(&mut connection, begin).await?;
        outbox.publish(&mut connection, Message::new(TOPIC, "")).await?;
        run(&mut connection, &format!("{CALL}; ROLLBACK; SET autocommit = 1")).await?;
    }
    let duplicate = "INSERT INTO sent VALUES (1, 'a', ''), (1, 'b', '')";
    run(&mut connection, duplicate).await.expect_err(duplicate);
    assert_eq!(orders.count("synod_outbox").await, 0);

    run(
        &mut connection,
        "INSERT INTO sent VALUES (1, 'a', ''), (2, 'b', ''); SELECT announce()",
    )
    .await?;
    assert_eq!(orders.count("synod_outbox").await, 6);
    Ok(())
}

#[tokio::test]
async fn failed_publish_leaves_the_message_for_no_consumer() -> Result<(), BoxError> {
    let (orders, outbox, owner_url) = open().await;
    let mut connection = connect(&owner_url).await;
    let fail_second_row =
        "ALTER TABLE synod_outbox ADD CONSTRAINT no_mail CHECK (consumer <> 'mail' OR message_key = '')";
    run(&mut connection, &format!("{fail_second_row}; BEGIN")).await?;
    outbox
        .publish(&mut connection, Message::new(TOPIC, "kept"))
        .await?;
    let error = run(&mut connection, CALL).await.unwrap_err();
    assert_mentions(&error.to_string(), &["no_mail"]);
    outbox.publish(&mut connection, message()).await.unwrap_err();
    run(&mut connection, "COMMIT").await?;
    assert_eq!(orders.count("synod_outbox").await, 2);
    Ok(())
}

/// MariaDB 11.8 rolls back a transaction that changes a row which is newer than its snapshot.
#[tokio::test]
async fn lock_that_was_taken_since_the_snapshot_is_no_conflict() -> Result<(), BoxError> {
    let (_orders, outbox, owner_url) = open().await;
    let (mut reader, mut other) = (connect(&owner_url).await, connect(&owner_url).await);
    let calls = format!("{LOCK_TOPIC}('{TOPIC}'); {CALL}");
    for is_library in [true, false] {
        run(&mut reader, "BEGIN; SELECT * FROM sent").await?;
        run(&mut other, &format!("BEGIN; {calls}; COMMIT")).await?;
        match is_library {
            true => _ = outbox.publish(&mut reader, message()).await?,
            false => run(&mut reader, &calls).await?,
        }
        run(&mut reader, "COMMIT").await?;
    }
    Ok(())
}

#[tokio::test]
async fn outdated_procedure_is_rejected_and_a_newer_one_is_kept() -> Result<(), BoxError> {
    let (_orders, _, owner_url) = open().await;
    let mut connection = connect(&owner_url).await;
    run(
        &mut connection,
        "ALTER PROCEDURE synod_publish COMMENT 'Synod procedure version 100, checksum later'",
    )
    .await?;
    Store::open(&owner_url).await?;
    run(
        &mut connection,
        "DROP PROCEDURE synod_publish; CREATE PROCEDURE synod_publish() DO 0",
    )
    .await?;
    let rejection = Store::open(&owner_url).await.unwrap_err();
    assert_mentions(
        &rejection.to_string(),
        &["`synod_publish` is outdated", "DROP PROCEDURE"],
    );
    run(&mut connection, "DROP PROCEDURE synod_publish").await?;
    Store::open(&owner_url).await?;
    Ok(run(&mut connection, &format!("BEGIN; {CALL}")).await?)
}

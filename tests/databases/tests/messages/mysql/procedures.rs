//! Publishing on MySQL and MariaDB, where it takes several statements.

use synod::BoxError;
use synod::outbox::Message;
use synod::stores::mysql::MySqlOptions;

use super::shared::fixture::{connect, run};
use super::shared::publishing::open;
use super::{CREATE_TRIGGER, LOCK_TOPIC, Store};
use crate::messages::{TOPIC, publisher_grants};
use crate::safe_defaults::assert_mentions;

const CALL: &str = "CALL synod_publish('orders.placed', '', 'key', NULL, NULL)";

fn message() -> Message {
    Message::new(TOPIC, "").key("key")
}

#[tokio::test] // Covers H4.
async fn publishing_under_autocommit_is_atomic_or_rejected() -> Result<(), BoxError> {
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

/// A savepoint in a trigger can make the server keep rows of a statement that then fails. On MariaDB, setting one is enough.
#[tokio::test]
async fn failed_statement_keeps_neither_its_rows_nor_the_messages_of_its_trigger() -> Result<(), BoxError> {
    let (orders, _, owner_url) = open().await;
    let mut connection = connect(&owner_url).await;
    let fail_second_consumer = "ALTER TABLE synod_outbox ADD CONSTRAINT no_mail CHECK (consumer <> 'mail' OR message_key <> 'no mail')";
    run(&mut connection, fail_second_consumer).await?;
    let transactions = [
        ("DO 0", "DO 0"),
        ("BEGIN", "COMMIT"),
        ("SET autocommit = 0", "COMMIT; SET autocommit = 1"),
        (
            "XA START 'trigger'",
            "XA END 'trigger'; XA COMMIT 'trigger' ONE PHASE",
        ),
    ];
    // The last row is a duplicate, has an invalid message, or fails after the procedure has inserted one of its two rows.
    let last_rows = ["(2, 'c', '')", "(4, 'c', NULL)", "(4, 'no mail', '')"];
    for time in ["BEFORE", "AFTER"] {
        run(&mut connection, &CREATE_TRIGGER.replace("AFTER", time)).await?;
        for (begin, commit) in transactions {
            for last_row in last_rows {
                run(
                    &mut connection,
                    &format!("{begin}; INSERT INTO sent VALUES (1, 'kept', '')"),
                )
                .await?;
                let failing = format!("INSERT INTO sent VALUES (2, 'a', ''), (3, 'b', ''), {last_row}");
                run(&mut connection, &failing).await.expect_err(&failing);
                run(&mut connection, commit).await?;
                let counts = [orders.count("sent").await, orders.count("synod_outbox").await];
                assert_eq!(counts, [1, 2], "{time}, {begin}, {last_row}");
                run(&mut connection, "DELETE FROM sent; DELETE FROM synod_outbox").await?;
            }
        }
        run(&mut connection, "DROP TRIGGER announce").await?;
    }
    Ok(())
}

/// A trigger runs as its definer, so the login that fires it needs no privilege of Synod's.
#[tokio::test]
async fn another_login_publishes_through_a_trigger_or_with_the_printed_grants() -> Result<(), BoxError> {
    let (orders, _, owner_url) = open().await;
    let mut owner = connect(&owner_url).await;
    let setup = "CREATE USER reporting; GRANT INSERT ON sent TO reporting";
    run(&mut owner, &format!("{setup}; {CREATE_TRIGGER}")).await?;
    let mut other = connect(&owner_url.replace("root@", "reporting@")).await;
    let insert = "INSERT INTO sent (name, body) VALUES ('key', '')";
    run(&mut other, insert).await?;
    assert_eq!(orders.count("synod_outbox").await, 2);

    let calls = format!("BEGIN; {LOCK_TOPIC}('{TOPIC}'); {CALL}; COMMIT");
    run(&mut other, &calls).await.expect_err("it lacks privileges");
    let grants = publisher_grants(&MySqlOptions::default().ddl(Some("clerk")));
    run(&mut owner, &grants.replace("publisher", "reporting")).await?;
    run(&mut other, &calls).await?;
    assert_eq!(orders.count("synod_outbox").await, 4);

    // The procedure deletes the first consumer's row when the second one's fails.
    let fail_second_row = "DELETE FROM synod_outbox; ALTER TABLE synod_outbox ADD CHECK (consumer <> 'mail')";
    run(&mut owner, fail_second_row).await?;
    run(&mut other, &calls).await.expect_err("the check fails");
    run(&mut other, "COMMIT").await?;
    assert_eq!(orders.count("synod_outbox").await, 0);

    let without_definer = CREATE_TRIGGER.replace("CREATE", "DROP TRIGGER announce; CREATE DEFINER = dropped");
    run(&mut owner, &without_definer).await?;
    let error = run(&mut other, insert).await.unwrap_err();
    assert_mentions(&error.to_string(), &["specified as a definer"]);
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

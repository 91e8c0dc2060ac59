//! Publishing on PostgreSQL by a role that is not the service's.

use synod::BoxError;
use synod::stores::postgres::PostgresOptions;
use synod_rigs::markdown;

use super::shared::fixture::{Database, connect, run};
use super::shared::publishing::open;
use super::{CREATE_TRIGGER, Connection, LOCK_TOPIC};
use crate::messages::{TOPIC, publisher_grants};

const GUIDE: &str = include_str!("../../../../../coordinator/docs/develop/publishing-from-sql.md");

const INSERT: &str = "INSERT INTO sent VALUES (1, 'key', '')";

/// Returns a database with a publishing trigger, a superuser's connection, and that of a role which may only fire the trigger.
async fn open_with_role(role: &str) -> Result<(Database, Connection, Connection), BoxError> {
    let (orders, _, owner_url) = open().await;
    let mut owner = connect(&owner_url).await;
    let setup = format!(
        "{CREATE_TRIGGER}; CREATE USER {role}; GRANT INSERT ON sent TO {role}; \
         REVOKE EXECUTE ON ALL ROUTINES IN SCHEMA synod FROM PUBLIC; GRANT EXECUTE ON ALL ROUTINES IN SCHEMA synod TO clerk"
    );
    run(&mut owner, &setup).await?;
    let mut other = connect(&owner_url.replace("postgres@", &format!("{role}@"))).await;
    let denied = run(&mut other, INSERT).await.unwrap_err();
    let message = denied.as_database_error().unwrap().message();
    assert!(GUIDE.contains(message), "the guide does not quote `{message}`");
    Ok((orders, owner, other))
}

#[tokio::test]
async fn another_role_publishes_with_the_printed_grants_and_cannot_read_messages() -> Result<(), BoxError> {
    let (orders, mut owner, mut other) = open_with_role("reporting").await?;
    let grants = publisher_grants(&PostgresOptions::default().ddl(Some("clerk")));
    run(&mut owner, &grants.replace("publisher", "reporting")).await?;
    run(
        &mut other,
        &format!("BEGIN; {LOCK_TOPIC}('{TOPIC}'); {INSERT}; COMMIT"),
    )
    .await?;
    assert_eq!(orders.count("synod.synod_outbox").await, 2);
    for denied in ["SELECT body FROM", "DELETE FROM"] {
        run(&mut other, &format!("{denied} synod.synod_outbox"))
            .await
            .expect_err(denied);
    }
    Ok(())
}

#[tokio::test]
async fn any_role_fires_a_trigger_that_runs_as_the_service() -> Result<(), BoxError> {
    let (orders, mut owner, mut other) = open_with_role("support").await?;
    let (_, section) = GUIDE.split_once("# Publishing as another role\n").unwrap();
    let remedy = markdown::blocks(section, "sql").next().unwrap();
    run(&mut owner, &remedy.replace("shop", "clerk")).await?;
    run(&mut other, INSERT).await?;
    assert_eq!(orders.count("synod.synod_outbox").await, 2);
    Ok(())
}

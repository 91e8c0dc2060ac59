//! Servers on which an administrator has revoked privileges that every role has by default.

use std::time::Duration;

use sqlx::Connection as _;
use synod::BoxError;
use synod::inbox::Inbox;
use synod::outbox::{Consumer, Message, Outbox};
use synod::resource::{CoordinatorLink, FinishResult, ResourceManager as _};
use synod::stores::postgres::PostgresOptions;
use synod_rigs::eventually;
use synod_rigs::process::{ChildProcess, command};

use super::{PostgresShop, SELL, SERVER, connect, open, run};
use crate::{CLUSTER_ID, branch};

const GUIDE: &str = include_str!("../../../../coordinator/docs/databases/postgresql.md");

/// Revokes all system catalogs and views, and the functions that reveal or change the state of the server.
const REVOKE_ALL: &str = "REVOKE ALL ON ALL TABLES IN SCHEMA pg_catalog, information_schema FROM PUBLIC; \
     DO $$ DECLARE one regprocedure; BEGIN FOR one IN SELECT oid FROM pg_proc WHERE proname ~ \
     '^pg_((try_)?advisory|blocking|cancel|control|current_wal|is_in|lock|postmaster|prepared|relation|sequence|show|stat|terminate)' \
     LOOP EXECUTE format('REVOKE ALL ON FUNCTION %s FROM PUBLIC', one); END LOOP; END $$";

/// Returns the URL of a new login that has the printed grants, and may change `items`.
async fn create_login(shop: &mut PostgresShop, login: &str) -> String {
    let script = PostgresOptions::default().ddl(Some(login));
    let grants = &script[script.find("GRANT USAGE ON SCHEMA").unwrap()..];
    let setup = format!("CREATE USER {login}; GRANT ALL ON items TO {login}; {grants}");
    run(&mut shop.admin, &setup).await.unwrap();
    shop.url.replace("postgres@", &format!("{login}@"))
}

fn remedy(error: &str) -> &str {
    let (_, rest) = error.split_once("run `").expect(error);
    rest.split_once('`').expect(error).0
}

#[tokio::test(flavor = "multi_thread")]
async fn agent_names_the_grants_for_revoked_functions() -> Result<(), BoxError> {
    let (mut shop, directory) = (PostgresShop::new(&SERVER).await, tempfile::tempdir()?);
    let url = create_login(&mut shop, "hardened_agent").await;
    let functions = "EXECUTE ON FUNCTION pg_control_system(), pg_lock_status()";
    run(&mut shop.admin, &format!("REVOKE {functions} FROM PUBLIC")).await?;
    let start = |name| {
        let mut agent = command("synod");
        agent.args(["agent", "--name", "shop", "--database", &url, "--listen"]);
        agent.arg(directory.path().join(name));
        ChildProcess::start(name, agent, directory.path())
    };

    let (rejected, grant) = (start("rejected"), format!("GRANT {functions} TO hardened_agent;"));
    eventually("the agent names the grant", async || {
        rejected.log_output().find(&grant)
    })
    .await;
    run(&mut shop.admin, &grant).await?;
    start("accepted").line("listening").await;
    Ok(())
}

/// Without the check, the process would start, and then fail to end overdue transactions.
#[tokio::test(flavor = "multi_thread")]
async fn service_that_cannot_terminate_connections_is_rejected() -> Result<(), BoxError> {
    let mut shop = PostgresShop::new(&SERVER).await;
    let url = create_login(&mut shop, "no_signals").await;
    run(
        &mut shop.admin,
        "REVOKE ALL ON FUNCTION pg_terminate_backend FROM PUBLIC",
    )
    .await?;
    let error = open(&url).await.expect_err("it is rejected").to_string();
    PostgresOptions::default().open_for_recovery(&url).await?;
    run(&mut shop.admin, remedy(&error)).await?;
    open(&url).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn grants_that_the_errors_name_are_documented_and_sufficient() -> Result<(), BoxError> {
    let mut shop = PostgresShop::new(&SERVER).await;
    let url = create_login(&mut shop, "hardened").await;
    run(&mut shop.admin, REVOKE_ALL).await?;
    // A connection needs the first grants to read its own id. The second error names all the others.
    for _ in 0..2 {
        let error = open(&url).await.expect_err("it is rejected").to_string();
        let words = remedy(&error).split([' ', ',', '(']);
        for object in words.filter(|word| word.starts_with("pg_") || word.contains('.')) {
            assert!(GUIDE.contains(&format!("`{object}`")), "the guide omits {object}");
        }
        run(&mut shop.admin, remedy(&error)).await?;
    }
    // The first start also creates the tables.
    run(&mut shop.admin, "CREATE SCHEMA fresh AUTHORIZATION hardened").await?;
    let store = PostgresOptions::default().schema("fresh").open(&url).await?;
    store.identity(Some(CLUSTER_ID)).await?;
    store.location().await?;
    store.set_coordinator_link(CoordinatorLink::always_complete());

    let inbox = Inbox::builder(&store, "billing").handle("sold", async |_, mut tx| {
        sqlx::query(SELL).execute(&mut *tx).await?;
        Ok::<_, BoxError>(())
    });
    let consumer = Consumer::new("billing", inbox.open().await?).topic("sold");
    let outbox = Outbox::builder(&store).consumer(consumer).open().await?;
    let context = branch(Duration::from_secs(60));
    let mut tx = store.begin(&context).await?;
    outbox
        .publish(&mut tx, Message::new("sold", "").key("bolt"))
        .await?;
    store.prepare(&context, tx).await?;
    assert_eq!(store.in_doubt().await?.len(), 1);
    assert_eq!(store.commit(&context.branch).await?, FinishResult::Applied);

    let mut connection = connect(&url).await;
    let mut tx = connection.begin().await?;
    run(
        &mut tx,
        "SELECT fresh.lock_topic('sold'), fresh.publish('sold', text '', 'bolt')",
    )
    .await?;
    tx.commit().await?;
    eventually("both messages are applied", async || {
        shop.count_of("bolt").await == "1"
    })
    .await;
    Ok(())
}

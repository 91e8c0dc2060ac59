//! What the work in a branch may do, and how the branch votes.

use std::time::{Duration, Instant};

use synod::resource::{Prepared, Remedy, ResourceError, ResourceManager as _};
use synod::stores::postgres::Isolation;

use synod_conformance::PrivateServer;

use super::{SELL, SERVER, Shop, connect, run, text};
use crate::{branch, savepoints, soon};

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_in_a_branch_is_a_savepoint() {
    let mut shop = Shop::new(&SERVER).await;
    savepoints::a_savepoint_that_nobody_waits_for_ends_no_branch(&shop.store).await;
    assert_eq!(shop.count_of("bolt").await, "3");
    savepoints::a_transaction_in_a_branch_is_a_savepoint(&shop.store).await;
    assert_eq!(shop.count_of("bolt").await, "2");
}

/// D1: in each case `PREPARE TRANSACTION` itself would report success.
#[tokio::test(flavor = "multi_thread")]
async fn work_that_failed_or_ended_its_transaction_itself_is_refused() {
    let shop = Shop::new(&SERVER).await;
    let (context, mut tx) = shop.begin().await;
    run(&mut tx, "INSERT INTO items VALUES ('bolt', 1)")
        .await
        .expect_err("is there");
    let refusal = shop.store.prepare(&context, tx).await.expect_err("has failed");
    assert!(
        refusal.to_string().contains("transaction is aborted"),
        "{refusal}"
    );
    for end in [
        "COMMIT",
        "ROLLBACK",
        "COMMIT; BEGIN; INSERT INTO items VALUES ('nut', 1)",
        "ROLLBACK AND CHAIN; INSERT INTO items VALUES ('nut', 1)",
        "PREPARE TRANSACTION 'by hand'",
    ] {
        let (_, vote) = shop.branch(&format!("{SELL}; {end}")).await;
        let refusal = vote.expect_err(end).to_string();
        assert!(
            refusal.contains("ended its local transaction itself"),
            "{end}: {refusal}"
        );
    }
    assert_eq!(shop.store.in_doubt().await.unwrap(), []);
    shop.prepared("INSERT INTO items VALUES ('nut', 1)").await;
}

/// C12: settings of one branch must not reach the next branch on the same connection.
#[tokio::test(flavor = "multi_thread")]
async fn what_a_branch_has_set_ends_with_it() {
    let mut shop = Shop::new(&SERVER).await;
    run(&mut shop.admin, "CREATE ROLE clerk; GRANT ALL ON items TO clerk")
        .await
        .unwrap();
    let ask = "SELECT current_setting('search_path') || ' ' || current_setting('statement_timeout') || ' ' || current_user";
    let (_, mut tx) = shop.begin().await;
    let before = text(&mut tx, ask).await;
    drop(tx);

    let set = "SET search_path = nowhere, public; SET statement_timeout = '7s'; SET ROLE clerk";
    let (branch, _) = shop.prepared(&format!("{set}; {SELL}")).await;
    shop.store.abort(&branch).await.unwrap();
    // One of these branches has the connection of the first.
    let mut others = Vec::new();
    for _ in 0..4 {
        let (_, mut tx) = shop.begin().await;
        assert_eq!(text(&mut tx, ask).await, before);
        others.push(tx);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connection_without_its_prepared_statements_is_closed() {
    let shop = Shop::new(&SERVER).await;
    let (_, vote) = shop.branch(&format!("{SELL}; DEALLOCATE ALL")).await;
    let remedy = vote.expect_err("there is no vote").remedy();
    assert_eq!(remedy, Remedy::NewTransaction);
    shop.prepared(SELL).await;
}

/// D5: some work cannot be prepared, and the error says why.
#[tokio::test(flavor = "multi_thread")]
async fn what_cannot_be_prepared_says_why() {
    let mut shop = Shop::new(&SERVER).await;
    let (host, port) = {
        let server = SERVER.url().rsplit_once('@').unwrap().1;
        server.split_once(':').unwrap()
    };
    let foreign = format!(
        "CREATE EXTENSION postgres_fdw; CREATE SERVER other FOREIGN DATA WRAPPER postgres_fdw OPTIONS (host '{host}', port '{port}', dbname 'postgres'); \
         CREATE USER MAPPING FOR postgres SERVER other; CREATE FOREIGN TABLE others (datname NAME) SERVER other OPTIONS (schema_name 'pg_catalog', table_name 'pg_database')"
    );
    run(&mut shop.admin, &foreign).await.unwrap();
    for (work, why) in [
        ("CREATE TEMPORARY TABLE basket (name TEXT)", "temporary objects"),
        ("LISTEN items", "LISTEN, UNLISTEN, or NOTIFY"),
        ("NOTIFY items", "LISTEN, UNLISTEN, or NOTIFY"),
        (
            "DECLARE all_items CURSOR WITH HOLD FOR SELECT * FROM items",
            "WITH HOLD",
        ),
        ("SELECT count(*) FROM others", "postgres_fdw"),
    ] {
        let (_, vote) = shop.branch(&format!("{SELL}; {work}")).await;
        let refusal = vote.expect_err(work);
        assert!(refusal.to_string().contains(why), "{work}: {refusal}");
        assert_eq!(refusal.remedy(), Remedy::Fix, "{work}");
    }
    let (branch, _) = shop.prepared(SELL).await;
    assert_eq!(shop.store.in_doubt().await.unwrap().len(), 1);
    shop.store.commit(&branch, 0).await.unwrap();
    assert_eq!(shop.count_of("bolt").await, "2");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_branch_that_holds_nothing_is_read_only() {
    let shop = Shop::new(&SERVER).await;
    for work in [
        "SELECT * FROM items",
        "UPDATE items SET count = 0 WHERE name = 'nut'",
        "INSERT INTO items VALUES ('bolt', 9) ON CONFLICT DO NOTHING",
    ] {
        let (_, vote) = shop.branch(work).await;
        assert!(matches!(vote, Ok(Prepared::ReadOnly)), "{work}: {vote:?}");
    }
    for lock in ["UPDATE", "NO KEY UPDATE", "SHARE", "KEY SHARE"] {
        let (branch, _) = shop.prepared(&format!("SELECT * FROM items FOR {lock}")).await;
        if lock != "KEY SHARE" {
            let (_, mut tx) = shop.begin().await;
            let refusal = run(&mut tx, SELL).await.expect_err("the row is locked");
            assert_eq!(
                shop.store.remedy(&refusal),
                Some(Remedy::NewTransaction),
                "{refusal}"
            );
        }
        shop.store.abort(&branch).await.unwrap();
    }
}

/// H9: an error that may not happen again asks for a new transaction. Others ask the user to fix the cause.
#[tokio::test(flavor = "multi_thread")]
async fn errors_of_the_moment_ask_for_a_new_transaction() {
    let shop = Shop::new(&SERVER).await;
    for (code, remedy) in [
        ("40001", Remedy::NewTransaction),
        ("55P03", Remedy::NewTransaction),
        // Respectively: the statement took too long, no place for another prepared transaction, read-only for a time.
        ("57014", Remedy::NewTransaction),
        ("53200", Remedy::NewTransaction),
        ("25006", Remedy::NewTransaction),
        ("23505", Remedy::Fix),
        ("42P01", Remedy::Fix),
    ] {
        let (_, mut tx) = shop.begin().await;
        let raise = format!("DO $$ BEGIN RAISE EXCEPTION USING ERRCODE = '{code}'; END $$");
        let error = run(&mut tx, &raise).await.expect_err(code);
        assert_eq!(shop.store.remedy(&error), Some(remedy), "{code}");
    }
}

/// Fekete, O'Neil, O'Neil: "A Read-Only Transaction Anomaly Under Snapshot Isolation". The reader sees the delivery and
/// not the sale, so the sale must come after the delivery. But the sale did not see the delivery.
#[tokio::test(flavor = "multi_thread")]
async fn a_serializable_branch_that_only_reads_counts_as_one_of_the_others() {
    let mut shop = Shop::new(&SERVER).await;
    run(&mut shop.admin, "INSERT INTO items VALUES ('nut', 3)")
        .await
        .unwrap();
    shop.store = shop.store.clone().isolation(Isolation::Serializable);
    let (sale, mut sells) = shop.begin().await;
    assert_eq!(text(&mut sells, "SELECT sum(count) FROM items").await, "6");

    let (delivery, _) = shop
        .prepared("UPDATE items SET count = count + 9 WHERE name = 'nut'")
        .await;
    shop.store.commit(&delivery, 0).await.unwrap();
    let (reader, mut reads) = shop.begin().await;
    assert_eq!(text(&mut reads, "SELECT sum(count) FROM items").await, "15");
    if let Prepared::Durable { proof } = shop.store.prepare(&reader, reads).await.unwrap() {
        shop.store.commit(&reader.branch, proof).await.unwrap();
    }

    let remedy = match run(&mut sells, SELL).await {
        Ok(()) => shop
            .store
            .prepare(&sale, sells)
            .await
            .map_err(|error| error.remedy()),
        Err(error) => Err(shop.store.remedy(&error).expect("a conflict")),
    };
    assert_eq!(remedy, Err(Remedy::NewTransaction));
}

/// D11: if the caller goes away at any moment, no transaction stays open.
#[tokio::test(flavor = "multi_thread")]
async fn a_branch_that_nobody_waits_for_holds_nothing_for_long() {
    let mut shop = Shop::new(&SERVER).await;
    for patience in (0..2000).step_by(20) {
        let context = branch(Duration::from_secs(60));
        let patience = async {
            for _ in 0..patience {
                tokio::task::yield_now().await;
            }
        };
        tokio::select! {
            () = patience => {}
            begun = shop.store.begin(&context) => drop(begun.unwrap()),
        }
    }
    let open =
        "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND state LIKE 'idle in%'";
    soon(async || match &*text(&mut shop.admin, open).await {
        "0" => Ok(()),
        count => Err(count.to_owned()),
    })
    .await;

    let (_, mut tx) = shop.begin().await;
    run(&mut tx, SELL).await.unwrap();
    let waits = tokio::time::timeout(Duration::from_millis(50), run(&mut tx, "SELECT pg_sleep(60)"));
    waits.await.expect_err("it sleeps");
    drop(tx);
    let since = Instant::now();
    run(&mut shop.admin, SELL).await.unwrap();
    assert!(
        since.elapsed() < Duration::from_secs(5),
        "after {:?}",
        since.elapsed()
    );
    assert_eq!(shop.count_of("bolt").await, "2");
}

/// The server's own time limits do not end a `PREPARE` that waits for a standby, so the library does.
#[tokio::test(flavor = "multi_thread")]
async fn a_vote_that_a_standby_keeps_back_ends_at_the_deadline() {
    let server = PrivateServer::postgres().unwrap();
    let shop = Shop::new(&server).await;
    let mut admin = connect(server.url()).await;
    let mut standby = async |name: &str| {
        run(
            &mut admin,
            &format!("ALTER SYSTEM SET synchronous_standby_names = '{name}'"),
        )
        .await
        .unwrap();
        run(&mut admin, "SELECT pg_reload_conf()").await.unwrap();
    };
    let context = branch(Duration::from_secs(2));
    let mut tx = shop.store.begin(&context).await.unwrap();
    run(&mut tx, SELL).await.unwrap();
    standby("nobody").await;
    tokio::time::sleep(Duration::from_millis(200)).await;
    let vote = tokio::time::timeout(Duration::from_secs(10), shop.store.prepare(&context, tx)).await;
    vote.expect("ends at its deadline")
        .expect_err("not known to be on two disks");

    standby("").await;
    // The branch is prepared all the same, and can be aborted.
    soon(async || match shop.store.in_doubt().await {
        Ok(listed) if listed.len() == 1 => shop.store.abort(&context.branch).await,
        Ok(_) => Err(ResourceError::Closed),
        Err(error) => Err(error),
    })
    .await;
    assert_eq!(shop.store.in_doubt().await.unwrap(), []);
}

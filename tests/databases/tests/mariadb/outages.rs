//! MariaDB servers that refuse, wait, forget or restart while a branch is in doubt.

use std::time::Duration;

use sqlx::{AssertSqlSafe, Connection as _, MySqlConnection};
use synod::outbox::{Consumer, Message, Outbox};
use synod::resource::{Effect, Remedy, ResourceError, ResourceManager as _};
use synod::stores::mariadb::MariaDbResource;
use synod_conformance::PrivateServer;
use tokio::time::timeout;

use super::{MariaDbTransaction, SELL, SERVER, Shop, open, run};
use crate::wire::{Wire, cut_at_every_message};
use crate::{branch, soon};

/// `COM_RESET_CONNECTION`, with its length and its number.
const RESET_CONNECTION: [u8; 5] = [1, 0, 0, 0, 0x1f];

async fn connect(url: &str) -> MySqlConnection {
    MySqlConnection::connect(url).await.unwrap()
}

/// Waits for a statement that begins like this, and ends it.
async fn end_statement(admin: &mut MySqlConnection, beginning: &str) {
    let find = format!("SELECT id FROM information_schema.processlist WHERE info LIKE '{beginning}%'");
    let session: i64 = soon(async || {
        let session = sqlx::query_scalar(AssertSqlSafe(&*find));
        session.fetch_one(&mut *admin).await
    })
    .await;
    run(admin, &format!("KILL QUERY {session}")).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connection_that_is_cut_at_any_message_leaves_no_half() {
    let mut shop = Shop::new(&SERVER).await;
    let wire = Wire::to(&shop.url).await;
    let address = SERVER.url().rsplit_once('@').unwrap().1;
    let through = open(&shop.url.replace(address, &wire.address)).await.unwrap();
    let work = async |tx: &mut MariaDbTransaction| run(tx, SELL).await;
    let beside = shop.store.clone();
    cut_at_every_message(&wire, &through, &beside, work, async || 3 - shop.bolts().await).await;
}

/// A backup's lock, an operator's `KILL` and a server that is read-only for a time delay an outcome, but end no branch
/// that has voted. A `KILL` during the vote makes the vote fail.
#[tokio::test(flavor = "multi_thread")]
async fn an_outcome_is_applied_as_soon_as_the_server_lets_it() {
    let server = PrivateServer::mariadb().unwrap();
    let mut shop = Shop::new(&server).await;
    let role = "CREATE USER seller; GRANT SELECT, INSERT, UPDATE, DELETE ON *.* TO seller";
    run(&mut shop.admin, role).await.unwrap();
    shop.store = open(&shop.url.replace("root@", "seller@")).await.unwrap();

    let in_doubt = shop.prepared(SELL).await;
    run(&mut shop.admin, "SET GLOBAL read_only = 1").await.unwrap();
    let refusal = shop.store.commit(&in_doubt, 0).await.expect_err("is read-only");
    assert_eq!(refusal.remedy(), Remedy::NewTransaction, "{refusal}");
    run(&mut shop.admin, "SET GLOBAL read_only = 0").await.unwrap();
    assert_eq!(shop.store.commit(&in_doubt, 0).await.unwrap(), Effect::Applied);

    let in_doubt = shop.prepared(SELL).await;
    let (context, mut tx) = shop.begin().await;
    run(&mut tx, "INSERT INTO items VALUES ('nut', 1)").await.unwrap();
    let mut backup = connect(&shop.url).await;
    run(&mut backup, "BACKUP STAGE START; BACKUP STAGE BLOCK_COMMIT")
        .await
        .unwrap();
    let (vote, ()) = tokio::join!(
        shop.store.prepare(&context, tx),
        end_statement(&mut shop.admin, "XA PREPARE")
    );
    vote.expect_err("it was ended");
    let (committed, ()) = tokio::join!(
        shop.store.commit(&in_doubt, 0),
        end_statement(&mut shop.admin, "XA COMMIT")
    );
    committed.expect_err("it was ended");
    run(&mut backup, "BACKUP STAGE END").await.unwrap();
    let listed = shop.store.in_doubt().await.unwrap();
    assert_eq!(listed.len(), 1, "{listed:?}");
    assert_eq!(shop.store.commit(&in_doubt, 0).await.unwrap(), Effect::Applied);
    assert_eq!(shop.bolts().await, 1);
}

/// If the connection that has prepared a branch is reset, as by a pooler, `XA COMMIT` reports success and does nothing.
#[tokio::test(flavor = "multi_thread")]
async fn a_commit_without_its_row_of_proof_is_none() {
    let server = PrivateServer::mariadb().unwrap();
    let mut shop = Shop::new(&server).await;
    let wire = Wire::to(&shop.url).await;
    let address = server.url().rsplit_once('@').unwrap().1;
    let other = shop.store;
    shop.store = open(&shop.url.replace(address, &wire.address)).await.unwrap();
    let in_doubt = shop.prepared(SELL).await;
    wire.say(&RESET_CONNECTION).await;
    let effect = soon(async || other.commit(&in_doubt, 0).await).await;
    assert!(
        matches!(&effect, Effect::Unknown(detail) if detail.contains("restart the server")),
        "{effect:?}"
    );
    server.stop().unwrap();
    server.start().unwrap();
    assert_eq!(
        soon(async || other.commit(&in_doubt, 0).await).await,
        Effect::Applied
    );
    shop.admin = connect(&shop.url).await;
    assert_eq!(shop.bolts().await, 2);
}

/// A restart unlocks rows that a branch in doubt has only read. So `publish` writes a row for the message's key.
///
/// E1: after a restart, another connection may have the number of the one that has prepared the branch. Two processes
/// that finish the branch at once must not end that connection.
#[tokio::test(flavor = "multi_thread")]
async fn a_restart_keeps_the_order_of_messages_and_recovery_harms_nobody() {
    let server = PrivateServer::mariadb().unwrap();
    let mut shop = Shop::new(&server).await;
    let consumer = Consumer::new("billing", "http://127.0.0.1:1").topic("sold");
    let open_outbox = async |store: &MariaDbResource| {
        let outbox = Outbox::builder(store).consumer(consumer.clone()).open().await;
        outbox.unwrap()
    };
    let outbox = open_outbox(&shop.store).await;
    let (context, mut tx) = shop.begin().await;
    run(&mut tx, "SELECT * FROM items FOR UPDATE").await.unwrap();
    outbox
        .publish(&mut tx, Message::new("sold", "bolt", "1"))
        .await
        .unwrap();
    shop.store.prepare(&context, tx).await.unwrap();
    let blocked = format!("SET innodb_lock_wait_timeout = 1; {SELL}");
    run(&mut shop.admin, &blocked)
        .await
        .expect_err("the row is locked");
    server.kill().unwrap();
    server.start().unwrap();

    shop.admin = connect(&shop.url).await;
    run(&mut shop.admin, &blocked).await.unwrap();
    let mut tx = shop.admin.begin().await.unwrap();
    let second = outbox.publish(&mut tx, Message::new("sold", "bolt", "2")).await;
    second.expect_err("the first one is not decided");
    drop(tx);

    // One of these connections has the number of the one that had prepared the branch.
    let mut strangers = Vec::new();
    for _ in 0..60 {
        strangers.push(connect(&shop.url).await);
    }
    let first = open(&shop.url).await.unwrap();
    let second = open(&shop.url).await.unwrap();
    let mut backup = connect(&shop.url).await;
    run(&mut backup, "BACKUP STAGE START; BACKUP STAGE BLOCK_COMMIT")
        .await
        .unwrap();
    let first = tokio::spawn(async move { first.commit(&context.branch, 0).await });
    tokio::time::sleep(Duration::from_millis(300)).await;
    let busy = timeout(Duration::from_secs(5), second.commit(&context.branch, 0)).await;
    let busy = busy.unwrap().expect_err("the first one is at it");
    assert!(matches!(busy, ResourceError::Busy { .. }), "{busy}");
    run(&mut backup, "BACKUP STAGE END").await.unwrap();
    assert_eq!(first.await.unwrap().unwrap(), Effect::Applied);
    for stranger in &mut strangers {
        run(stranger, "SELECT 1").await.unwrap();
    }
}

/// A failed statement leaves the rest of the branch, unless the server is set to roll back all of it.
#[tokio::test(flavor = "multi_thread")]
async fn an_error_that_the_work_ignores_is_refused_where_the_server_rolls_back() {
    let server = PrivateServer::mariadb().unwrap();
    for is_refused in [false, true] {
        if is_refused {
            let settings = [("innodb_rollback_on_timeout", "1")];
            server.start_with(&settings).unwrap();
        }
        let mut shop = Shop::new(&server).await;
        run(&mut shop.admin, "INSERT INTO items VALUES ('nut', 3)")
            .await
            .unwrap();
        let blocking = shop.prepared(SELL).await;
        let (context, mut tx) = shop.begin().await;
        run(&mut tx, "UPDATE items SET count = 0 WHERE name = 'nut'")
            .await
            .unwrap();
        run(&mut tx, SELL).await.expect_err("the row is locked");
        let vote = shop.store.prepare(&context, tx).await;
        assert_eq!(vote.is_err(), is_refused, "{vote:?}");
        shop.store.commit(&blocking, 0).await.unwrap();
        shop.store.abort(&context.branch).await.unwrap();
    }
}

/// D11: if the caller goes away at any moment, no branch stays open.
#[tokio::test(flavor = "multi_thread")]
async fn a_branch_that_nobody_waits_for_holds_nothing_for_long() {
    let mut shop = Shop::new(&SERVER).await;
    for patience in (0..1000).step_by(20) {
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
    let (_, mut tx) = shop.begin().await;
    run(&mut tx, SELL).await.unwrap();
    let waits = timeout(Duration::from_millis(50), run(&mut tx, "SELECT SLEEP(60)"));
    waits.await.expect_err("it sleeps");
    drop(tx);
    let free = format!("SET innodb_lock_wait_timeout = 5; {SELL}");
    run(&mut shop.admin, &free).await.unwrap();
    assert_eq!(shop.bolts().await, 2);
}

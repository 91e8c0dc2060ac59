//! Servers that reject statements, block, lose state or restart while a branch is in doubt.

use std::time::Duration;

use sqlx::{AssertSqlSafe, Connection as _, MySqlConnection};
use synod::outbox::{Consumer, Message, Outbox, sink_fn};
use synod::resource::{FinishResult, ResourceError, ResourceManager as _, RetryAdvice};
use synod::stores::mysql::MySqlDatabase;
use synod_conformance::PrivateServer;
use synod_rigs::proxy::Proxy;
use tokio::time::timeout;

use super::{MySqlShop, MySqlTransaction, SELL, SERVER, begin_backup, connect, end_backup, open, run};
use crate::proxy::disconnect_at_every_message;
use crate::{branch, poll_at_most, retry_until_ok};

/// A `COM_RESET_CONNECTION` packet, including its length and sequence number.
const RESET_CONNECTION: [u8; 5] = [1, 0, 0, 0, 0x1f];

/// Waits for a statement that starts with `beginning`, and kills it.
async fn kill_statement(admin: &mut MySqlConnection, beginning: &str) {
    let find = format!(
        "SELECT CAST(id AS SIGNED) FROM information_schema.processlist WHERE info LIKE '{beginning}%'"
    );
    let session: i64 = retry_until_ok(async || {
        let session = sqlx::query_scalar(AssertSqlSafe(&*find));
        session.fetch_one(&mut *admin).await
    })
    .await;
    run(admin, &format!("KILL QUERY {session}")).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn branch_is_atomic_when_connection_drops_at_any_message() {
    let mut shop = MySqlShop::new(&SERVER).await;
    let proxy = Proxy::to(&shop.url).await;
    let proxied = open(&proxy.url).await.unwrap();
    let work = async |tx: &mut MySqlTransaction| run(tx, SELL).await;
    let direct = shop.store.clone();
    disconnect_at_every_message(&proxy, &proxied, &direct, work, async || 3 - shop.bolts().await).await;
}

/// A backup lock, an operator's `KILL` and a temporarily read-only server delay phase 2, but never roll back
/// a prepared branch. A `KILL` during prepare makes the prepare fail.
#[tokio::test(flavor = "multi_thread")]
async fn outcome_is_applied_once_server_allows_it() {
    let server = crate::start_mysql().unwrap();
    let mut shop = MySqlShop::new(&server).await;
    let role = format!("CREATE USER seller; {}", crate::mysql_grant("seller", "*"));
    run(&mut shop.admin, &role).await.unwrap();
    shop.store = open(&shop.url.replace("root@", "seller@")).await.unwrap();

    let in_doubt = shop.prepared(SELL).await;
    run(&mut shop.admin, "SET GLOBAL read_only = 1").await.unwrap();
    let rejection = shop
        .store
        .commit(&in_doubt)
        .await
        .expect_err("the server is read-only");
    // On MySQL the rejection comes from the library.
    let (advice, blocked) = match crate::is_mariadb() {
        true => (RetryAdvice::RetryTransaction, "XA PREPARE"),
        false => (RetryAdvice::RetryCall, "INSERT INTO"),
    };
    assert_eq!(rejection.retry_advice(), advice, "{rejection}");
    run(&mut shop.admin, "SET GLOBAL read_only = 0").await.unwrap();
    // The branch is busy until the server has noticed that its connection was closed.
    assert_eq!(
        retry_until_ok(async || shop.store.commit(&in_doubt).await).await,
        FinishResult::Applied
    );

    let in_doubt = shop.prepared(SELL).await;
    let (context, mut tx) = shop.begin().await;
    run(&mut tx, "INSERT INTO items VALUES ('nut', 1)").await.unwrap();
    let mut backup = connect(&shop.url).await;
    begin_backup(&mut backup).await;
    let (vote, ()) = tokio::join!(
        shop.store.prepare(&context, tx),
        kill_statement(&mut shop.admin, blocked)
    );
    vote.expect_err("the statement was killed");
    let (committed, ()) = tokio::join!(
        shop.store.commit(&in_doubt),
        kill_statement(&mut shop.admin, "XA COMMIT")
    );
    committed.expect_err("the statement was killed");
    end_backup(&mut backup).await;
    let listed = shop.store.in_doubt().await.unwrap();
    assert_eq!(listed.len(), 1, "{listed:?}");
    assert_eq!(shop.store.commit(&in_doubt).await.unwrap(), FinishResult::Applied);
    assert_eq!(shop.bolts().await, 1);
}

/// E2: if the connection that prepared a branch is reset, for example by a pooler, `XA COMMIT` and `XA ROLLBACK` report
/// success and do nothing, on that connection as on any other.
#[tokio::test(flavor = "multi_thread")]
async fn mariadb_outcome_without_effect_is_not_acknowledged() {
    let server = PrivateServer::mariadb().unwrap();
    let mut shop = MySqlShop::new(&server).await;
    let proxy = Proxy::to(&shop.url).await;
    let other = shop.store;
    shop.store = open(&proxy.url).await.unwrap();
    let mut branches = Vec::new();
    for number in 0..2 {
        let insert = |name| format!("INSERT INTO items VALUES ('{name} {number}', 1)");
        branches.push([
            shop.prepared(&insert("kept")).await,
            shop.prepared(&insert("lost")).await,
        ]);
    }
    proxy.inject(&RESET_CONNECTION);
    tokio::time::sleep(Duration::from_millis(200)).await;
    for (store, [committed, aborted]) in [&other, &shop.store].into_iter().zip(&branches) {
        // The second time, the server no longer lists the branches.
        for _ in 0..2 {
            retry_until_ok(async || match store.abort(aborted).await {
                Err(error) if error.to_string().contains("restart the server") => Ok(()),
                Ok(effect) => panic!("the rollback was reported as {effect:?}"),
                Err(error) => Err(error),
            })
            .await;
            let effect = retry_until_ok(async || store.commit(committed).await).await;
            assert!(
                matches!(&effect, FinishResult::Unknown(detail) if detail.contains("restart the server")),
                "{effect:?}"
            );
        }
    }
    server.stop().unwrap();
    server.start().unwrap();
    for [committed, aborted] in &branches {
        let committed = retry_until_ok(async || other.commit(committed).await).await;
        let aborted = retry_until_ok(async || other.abort(aborted).await).await;
        assert_eq!(
            [committed, aborted],
            [FinishResult::Applied, FinishResult::Applied]
        );
    }
    assert_eq!(other.in_doubt().await.unwrap(), []);
    let items = crate::database_cli::sql(&shop.url, "SELECT name FROM items ORDER BY name").await;
    assert_eq!(items, ["bolt", "kept 0", "kept 1"]);
}

/// A restart releases the locks on rows that an in-doubt branch has only read, so `publish` writes a row for
/// the message's key.
///
/// E1: after a restart, an unrelated connection may reuse the id of the one that prepared the branch. Two
/// processes that finish the branch concurrently must not kill that connection.
#[tokio::test(flavor = "multi_thread")]
async fn restart_preserves_message_order_and_recovery_spares_other_connections() {
    let server = crate::start_mysql().unwrap();
    let mut shop = MySqlShop::new(&server).await;
    let consumer = Consumer::new("billing", sink_fn(async |_| Ok(()))).topic("sold");
    let open_outbox = async |store: &MySqlDatabase| {
        let outbox = Outbox::builder(store)
            .consumer(consumer.clone())
            .open_without_relay()
            .await;
        outbox.unwrap()
    };
    let outbox = open_outbox(&shop.store).await;
    let (context, mut tx) = shop.begin().await;
    run(&mut tx, "SELECT * FROM items FOR UPDATE").await.unwrap();
    outbox
        .publish(&mut tx, Message::new("sold", "1").key("bolt"))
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
    let second = outbox
        .publish(&mut tx, Message::new("sold", "2").key("bolt"))
        .await;
    second.expect_err("the first message's transaction is still in doubt");
    drop(tx);

    // One of these connections reuses the id of the one that prepared the branch.
    let mut bystanders = Vec::new();
    for _ in 0..60 {
        bystanders.push(connect(&shop.url).await);
    }
    let first = open(&shop.url).await.unwrap();
    let second = open(&shop.url).await.unwrap();
    let mut backup = connect(&shop.url).await;
    begin_backup(&mut backup).await;
    let first = tokio::spawn(async move { first.commit(&context.branch).await });
    tokio::time::sleep(Duration::from_millis(300)).await;
    // MySQL makes the second process wait for the first.
    if crate::is_mariadb() {
        let busy = timeout(Duration::from_secs(5), second.commit(&context.branch)).await;
        let busy = busy
            .unwrap()
            .expect_err("the first process is committing the branch");
        assert!(matches!(busy, ResourceError::Busy { .. }), "{busy}");
    }
    let second = retry_until_ok(async || second.commit(&context.branch).await);
    let (second, ()) = tokio::join!(second, end_backup(&mut backup));
    assert!(!matches!(second, FinishResult::Unknown(_)), "{second:?}");
    assert_eq!(first.await.unwrap().unwrap(), FinishResult::Applied);
    for bystander in &mut bystanders {
        run(bystander, "SELECT 1").await.unwrap();
    }
}

/// A failed statement leaves the rest of the branch intact, unless the server is configured to roll back the
/// whole transaction.
#[tokio::test(flavor = "multi_thread")]
async fn ignored_error_fails_prepare_if_server_rolled_back() {
    let server = crate::start_mysql().unwrap();
    for is_rejected in [false, true] {
        if is_rejected {
            let settings = [("innodb_rollback_on_timeout", "1")];
            server.start_with(&settings).unwrap();
        }
        let mut shop = MySqlShop::new(&server).await;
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
        assert_eq!(vote.is_err(), is_rejected, "{vote:?}");
        shop.store.commit(&blocking).await.unwrap();
        shop.store.abort(&context.branch).await.unwrap();
    }
}

/// D11: cancelling the caller at any point leaves no branch open.
#[tokio::test(flavor = "multi_thread")] // Covers D11.
async fn cancelled_branch_releases_its_locks() {
    let mut shop = MySqlShop::new(&SERVER).await;
    for cancel_after in (0..1000).step_by(20) {
        let context = branch(Duration::from_secs(60));
        let cancel_after = async {
            for _ in 0..cancel_after {
                tokio::task::yield_now().await;
            }
        };
        tokio::select! {
            () = cancel_after => {}
            begun = shop.store.begin(&context) => drop(begun.unwrap()),
        }
    }
    let (_, mut tx) = shop.begin().await;
    run(&mut tx, SELL).await.unwrap();
    let waits = timeout(Duration::from_millis(50), run(&mut tx, "SELECT SLEEP(60)"));
    waits.await.expect_err("the statement is still sleeping");
    drop(tx);
    let free = format!("SET innodb_lock_wait_timeout = 5; {SELL}");
    run(&mut shop.admin, &free).await.unwrap();
    assert_eq!(shop.bolts().await, 2);
}

/// If a query is dropped while a row is arriving, sqlx 0.9.1 parses the row's contents as the next responses.
/// Stored data must not be able to pose as a successful prepare.
#[tokio::test(flavor = "multi_thread")]
async fn row_of_a_dropped_query_cannot_forge_a_vote() {
    // The value's length prefix reads as the header of a 253-byte packet. An EOF packet and OK packets follow.
    const FORGED_ROW: &str = "SELECT rpad(concat(repeat(x'01', 253), x'07000001fe000002000000'), 4 << 20, \
         x'0700000100000002000000')";
    let mut shop = MySqlShop::new(&SERVER).await;
    let reject = "CREATE TRIGGER reject BEFORE INSERT ON synod_branch FOR EACH ROW SIGNAL SQLSTATE '45000'";
    run(&mut shop.admin, reject).await.unwrap();
    for poll_count in 1..=8 {
        let (context, mut tx) = shop.begin().await;
        poll_at_most(poll_count, run(&mut tx, FORGED_ROW))
            .await
            .transpose()
            .unwrap();
        let vote = shop.store.prepare(&context, tx).await;
        vote.expect_err("the trigger rejects every prepare");
    }
}

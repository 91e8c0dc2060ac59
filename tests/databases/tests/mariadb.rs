//! How MariaDB treats branches, as far as Synod relies on it. `conformance.rs` tests what every store must do.

mod outages;

use std::io::{Read as _, Seek as _};
use std::sync::LazyLock;
use std::sync::atomic::Ordering;
use std::time::Duration;

use sqlx::{AssertSqlSafe, Connection as _, MySqlConnection};
use synod::BranchId;
use synod::resource::{
    BranchContext, Effect, Prepared, Remedy, ResourceError, ResourceManager as _, Watermark,
};
use synod::stores::mariadb::{MariaDbOptions, MariaDbResource, MariaDbTransaction};
use synod_conformance::PrivateServer;
use tracing_subscriber::util::SubscriberInitExt as _;

use crate::{COUNT, LINEAGE, branch, savepoints, soon};

const SELL: &str = "UPDATE items SET count = count - 1 WHERE name = 'bolt'";

/// For tests that do not change or restart the server.
static SERVER: LazyLock<PrivateServer> = LazyLock::new(|| PrivateServer::mariadb().unwrap());

async fn run(connection: &mut MySqlConnection, sql: &str) -> Result<(), sqlx::Error> {
    let sql = sqlx::raw_sql(AssertSqlSafe(sql.to_owned()));
    sql.execute(connection).await.map(drop)
}

/// A database with the item `bolt`, of which there are 3.
struct Shop {
    url: String,
    store: MariaDbResource,
    /// A connection outside all branches.
    admin: MySqlConnection,
}

async fn open(url: &str) -> Result<MariaDbResource, ResourceError> {
    let options = MariaDbOptions::default().lock_timeout(Duration::from_secs(1));
    let store = options.open(url).await?;
    store.identity(Some(LINEAGE)).await?;
    Ok(store)
}

impl Shop {
    async fn new(server: &PrivateServer) -> Self {
        let name = format!("shop_{}", COUNT.fetch_add(1, Ordering::Relaxed));
        let url = server.create_database(&name).unwrap();
        let mut admin = MySqlConnection::connect(&url).await.unwrap();
        let items = "CREATE TABLE items (name VARCHAR(40) PRIMARY KEY, count BIGINT); INSERT INTO items VALUES ('bolt', 3)";
        run(&mut admin, items).await.unwrap();
        let store = open(&url).await.unwrap();
        Self { url, store, admin }
    }

    async fn begin(&self) -> (BranchContext, MariaDbTransaction) {
        let context = branch(Duration::from_secs(60));
        let tx = self.store.begin(&context).await.unwrap();
        (context, tx)
    }

    /// Runs statements in a branch, and leaves the branch in doubt.
    async fn prepared(&self, sql: &str) -> BranchId {
        let (context, mut tx) = self.begin().await;
        run(&mut tx, sql).await.unwrap();
        let vote = self.store.prepare(&context, tx).await;
        assert!(matches!(vote, Ok(Prepared::Durable { .. })), "{sql}: {vote:?}");
        context.branch
    }

    async fn bolts(&mut self) -> i64 {
        let count = sqlx::query_scalar("SELECT count FROM items WHERE name = 'bolt'");
        count.fetch_one(&mut self.admin).await.unwrap()
    }
}

/// E1: a prepared branch belongs to its connection while that is open. Another process must end the connection before it
/// can finish the branch. If somebody else has ended the connection, any process can finish the branch.
#[tokio::test(flavor = "multi_thread")]
async fn a_branch_is_finished_whatever_becomes_of_its_connection() {
    let mut shop = Shop::new(&SERVER).await;
    let other = open(&shop.url).await.unwrap();
    let branch = shop.prepared(SELL).await;
    soon(async || other.commit(&branch, 0).await).await;
    assert_eq!(shop.bolts().await, 2);
    assert_eq!(
        shop.store.commit(&branch, 0).await.unwrap(),
        Effect::AlreadyApplied
    );

    let branch = shop.prepared(SELL).await;
    let connections =
        "SELECT id FROM information_schema.processlist WHERE db = DATABASE() AND id <> CONNECTION_ID()";
    let connections: Vec<i64> = sqlx::query_scalar(connections)
        .fetch_all(&mut shop.admin)
        .await
        .unwrap();
    for connection in connections {
        run(&mut shop.admin, &format!("KILL {connection}")).await.unwrap();
    }
    soon(async || shop.store.commit(&branch, 0).await).await;
    assert_eq!(shop.bolts().await, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_branch_in_doubt_survives_a_crash() {
    let server = PrivateServer::mariadb().unwrap();
    let mut shop = Shop::new(&server).await;
    let branch = shop.prepared(SELL).await;
    server.kill().unwrap();
    shop.store.commit(&branch, 0).await.expect_err("nobody answers");
    server.start().unwrap();
    shop.admin = MySqlConnection::connect(&shop.url).await.unwrap();
    let locked = format!("SET innodb_lock_wait_timeout = 1; {SELL}");
    run(&mut shop.admin, &locked)
        .await
        .expect_err("the row is still locked");
    soon(async || shop.store.commit(&branch, 0).await).await;
    assert_eq!(shop.bolts().await, 2);
    assert_eq!(shop.store.in_doubt().await.unwrap(), []);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_that_cannot_roll_back_keeps_a_branch_from_its_vote() {
    let mut shop = Shop::new(&SERVER).await;
    let notes = "CREATE TABLE notes (text VARCHAR(40)) ENGINE = Aria";
    run(&mut shop.admin, notes).await.unwrap();
    let (context, mut tx) = shop.begin().await;
    run(&mut tx, &format!("{SELL}; INSERT INTO notes VALUES ('sold')"))
        .await
        .unwrap();
    let refusal = shop
        .store
        .prepare(&context, tx)
        .await
        .expect_err("half of it could not be undone");
    assert_eq!(refusal.remedy(), Remedy::Fix, "{refusal}");
    soon(async || match shop.store.in_doubt().await {
        Ok(listed) if listed.is_empty() => Ok(()),
        other => Err(other),
    })
    .await;
    assert_eq!(shop.bolts().await, 3);
    let refusal = open(&shop.url)
        .await
        .expect_err("it has such a table")
        .to_string();
    assert!(
        refusal.contains("`notes`") && refusal.contains("ENGINE = InnoDB"),
        "{refusal}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_in_a_branch_is_a_savepoint_and_a_commit_is_refused() {
    let mut shop = Shop::new(&SERVER).await;
    savepoints::a_savepoint_that_nobody_waits_for_ends_no_branch(&shop.store).await;
    assert_eq!(shop.bolts().await, 3);
    savepoints::a_transaction_in_a_branch_is_a_savepoint(&shop.store).await;
    assert_eq!(shop.bolts().await, 2);

    let (context, mut tx) = shop.begin().await;
    run(&mut tx, SELL).await.unwrap();
    run(&mut tx, "COMMIT")
        .await
        .expect_err("it is not the work's to end");
    run(&mut tx, "CREATE TABLE others (name TEXT)")
        .await
        .expect_err("it would commit");
    let vote = shop.store.prepare(&context, tx).await;
    assert!(matches!(vote, Ok(Prepared::Durable { .. })), "{vote:?}");
    assert_eq!(shop.bolts().await, 2);
    assert_eq!(
        shop.store.commit(&context.branch, 0).await.unwrap(),
        Effect::Applied
    );
    assert_eq!(shop.bolts().await, 1);
}

/// E7: `forget` deletes the proofs of finished branches, but not the locked row of a branch in doubt.
#[tokio::test(flavor = "multi_thread")]
async fn proofs_are_forgotten_beside_a_branch_in_doubt() {
    let mut shop = Shop::new(&SERVER).await;
    let done = shop.prepared("INSERT INTO items VALUES ('nut', 1)").await;
    shop.store.commit(&done, 0).await.unwrap();
    let in_doubt = shop.prepared(SELL).await;
    let all = Watermark {
        up_to: branch(Duration::from_secs(60)).deadline,
        unfinished: vec![],
    };
    assert_eq!(shop.store.forget(&all).await.unwrap(), 1);
    assert!(matches!(
        shop.store.commit(&done, 0).await,
        Ok(Effect::Unknown { .. })
    ));
    assert_eq!(shop.store.commit(&in_doubt, 0).await.unwrap(), Effect::Applied);
    assert_eq!(
        shop.store.commit(&in_doubt, 0).await.unwrap(),
        Effect::AlreadyApplied
    );
    assert_eq!(shop.bolts().await, 2);
}

/// E8.
#[tokio::test(flavor = "multi_thread")]
async fn a_deadlock_asks_for_a_new_transaction() {
    let mut shop = Shop::new(&SERVER).await;
    run(&mut shop.admin, "INSERT INTO items VALUES ('nut', 3)")
        .await
        .unwrap();
    let sell_nut = "UPDATE items SET count = count - 1 WHERE name = 'nut'";
    let ((_, mut one), (_, mut other)) = (shop.begin().await, shop.begin().await);
    run(&mut one, SELL).await.unwrap();
    run(&mut other, sell_nut).await.unwrap();
    let both = tokio::join!(run(&mut one, sell_nut), run(&mut other, SELL));
    let victim = both.0.err().or(both.1.err()).expect("one of them gives way");
    assert_eq!(
        shop.store.remedy(&victim),
        Some(Remedy::NewTransaction),
        "{victim}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn errors_of_the_moment_ask_for_a_new_transaction() {
    let shop = Shop::new(&SERVER).await;
    for (number, remedy) in [
        (1205, Remedy::NewTransaction),
        (1969, Remedy::NewTransaction),
        (1614, Remedy::NewTransaction),
        (1062, Remedy::Fix),
    ] {
        let (_, mut tx) = shop.begin().await;
        let signal = format!("SIGNAL SQLSTATE '45000' SET MYSQL_ERRNO = {number}");
        let error = run(&mut tx, &signal).await.expect_err("it is an error");
        assert_eq!(shop.store.remedy(&error), Some(remedy), "{number}");
    }
}

/// D8: one branch of the transaction has taken effect, which must not go unnoticed.
#[tokio::test(flavor = "multi_thread")]
async fn a_branch_that_was_committed_by_hand_is_not_called_aborted() {
    let mut shop = Shop::new(&SERVER).await;
    let branch = shop.prepared(SELL).await;
    let other = open(&shop.url).await.unwrap();
    soon(async || other.commit(&branch, 0).await).await;
    let effect = other.abort(&branch).await.unwrap();
    assert!(matches!(effect, Effect::Unknown { .. }), "{effect:?}");
    assert_eq!(shop.bolts().await, 2);
}

/// While a backup holds its lock, every `XA PREPARE` waits.
#[tokio::test(flavor = "multi_thread")]
async fn a_vote_behind_a_backup_ends_at_the_deadline() {
    let server = PrivateServer::mariadb().unwrap();
    let mut shop = Shop::new(&server).await;
    let context = branch(Duration::from_secs(2));
    let mut tx = shop.store.begin(&context).await.unwrap();
    run(&mut tx, SELL).await.unwrap();
    run(&mut shop.admin, "BACKUP STAGE START; BACKUP STAGE BLOCK_COMMIT")
        .await
        .unwrap();
    let vote = tokio::time::timeout(Duration::from_secs(10), shop.store.prepare(&context, tx)).await;
    vote.expect("ends at its deadline")
        .expect_err("nobody can commit now");
    run(&mut shop.admin, "BACKUP STAGE END").await.unwrap();
    soon(async || match &shop.store.in_doubt().await?[..] {
        [] => Ok(()),
        [one, ..] => shop
            .store
            .abort(&one.context.branch)
            .await
            .and(Err(ResourceError::Closed)),
    })
    .await;
    assert_eq!(shop.bolts().await, 3);
}

/// A replica lists its primary's branches. Its replication would end if such a branch were finished on the replica.
#[tokio::test(flavor = "multi_thread")]
async fn a_replica_is_refused_and_its_primary_warns() {
    let (primary, replica) = (PrivateServer::mariadb(), PrivateServer::mariadb());
    let (primary, replica) = (primary.unwrap(), replica.unwrap());
    for (server, id) in [(&primary, "1"), (&replica, "2")] {
        server
            .start_with(&[("log_bin", "on"), ("sync_binlog", "1"), ("server_id", id)])
            .unwrap();
    }
    let address = primary.url().rsplit_once('@').unwrap().1;
    let (host, port) = address.split_once(':').unwrap();
    let mut admin = MySqlConnection::connect(replica.url()).await.unwrap();
    let follow = format!(
        "CHANGE MASTER TO MASTER_HOST = '{host}', MASTER_PORT = {port}, MASTER_USER = 'root', MASTER_USE_GTID = slave_pos; START SLAVE"
    );
    run(&mut admin, &follow).await.expect("follows");
    let shop = Shop::new(&primary).await;
    let url = shop
        .url
        .replace(address, replica.url().rsplit_once('@').unwrap().1);
    soon(async || match open(&url).await {
        Err(refusal) if refusal.to_string().contains("is a replica") => Ok(()),
        other => Err(other),
    })
    .await;

    let mut trace = tempfile::tempfile().unwrap();
    let writer = std::sync::Arc::new(trace.try_clone().expect("a handle"));
    // While only one dispatcher exists, `tracing` disables a callsite for all threads if a thread without a subscriber
    // reaches it first. A second dispatcher prevents that.
    let _second = tracing::Dispatch::new(tracing::subscriber::NoSubscriber::new());
    let listening = tracing_subscriber::fmt().with_writer(writer).set_default();
    open(&shop.url).await.unwrap();
    drop(listening);
    let mut text = String::new();
    trace.rewind().unwrap();
    trace.read_to_string(&mut text).unwrap();
    assert!(text.contains("this MariaDB server has replicas"), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_would_forget_votes_is_refused() {
    let server = PrivateServer::mariadb().unwrap();
    let url = server.create_database("shop").unwrap();
    for (setting, value, mended_by) in [
        (
            "innodb_flush_log_at_trx_commit",
            "2",
            "SET GLOBAL innodb_flush_log_at_trx_commit = 1",
        ),
        ("log_bin", "on", "SET GLOBAL sync_binlog = 1"),
        ("read_only", "1", "connect to the primary"),
    ] {
        server.start_with(&[(setting, value)]).unwrap();
        let refusal = open(&url).await.expect_err(setting).to_string();
        assert!(refusal.contains(mended_by), "{refusal}");
    }
    server.start().unwrap();
    open(&url).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn processes_that_start_together_make_one_database_and_a_role_needs_few_rights() {
    let mut shop = Shop::new(&SERVER).await;
    let url = SERVER.create_database("started_together").unwrap();
    let starts = (0..10).map(|_| {
        let url = url.clone();
        tokio::spawn(async move { open(&url).await.unwrap().identity(None).await.unwrap() })
    });
    let mut identities = Vec::new();
    for start in starts.collect::<Vec<_>>() {
        identities.push(start.await.unwrap());
    }
    identities.dedup();
    assert_eq!(identities.len(), 1, "{identities:?}");

    let role = "CREATE USER seller; GRANT SELECT, INSERT, UPDATE, DELETE ON started_together.* TO seller";
    run(&mut shop.admin, role).await.unwrap();
    let seller = open(&url.replace("root@", "seller@")).await.unwrap();
    let context = branch(Duration::from_secs(60));
    let tx = seller.begin(&context).await.unwrap();
    seller.prepare(&context, tx).await.unwrap();
    assert_eq!(seller.in_doubt().await.unwrap().len(), 1);
    seller.commit(&context.branch, 0).await.unwrap();

    let refusal = open("mysql://nobody@127.0.0.1:1/shop")
        .await
        .expect_err("nobody is there");
    assert_eq!(refusal.remedy(), Remedy::CallAgain, "{refusal}");
    let refusal = open(&url.replace("root@", "stranger:wrong@"))
        .await
        .expect_err("is unknown")
        .to_string();
    assert!(refusal.contains("Access denied"), "{refusal}");
}

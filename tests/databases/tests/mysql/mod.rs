//! Tests of the XA behavior of MySQL and MariaDB that Synod relies on. `conformance.rs` covers the contract common to
//! all resource managers.

mod administration;
mod agent;
mod legacy_commits;
mod mysql_only;
mod newer_mariadb;
mod outages;
mod routing;
mod row_locks;
mod schema_changes;
#[path = "../shared/mod.rs"]
mod shared;
mod silent_rollback;
mod stale_id;

use std::sync::LazyLock;
use std::sync::atomic::Ordering;
use std::time::Duration;

use sqlx::{AssertSqlSafe, Connection as _, MySqlConnection, Row as _};
use synod::BranchId;
use synod::resource::{
    BranchContext, FinishResult, PrepareResult, ResourceError, ResourceManager as _, RetryAdvice, Watermark,
};
use synod::stores::mysql::{MySqlDatabase, MySqlOptions, MySqlTransaction};
use synod_conformance::PrivateServer;
use synod_snapshots::{assert_snapshot, transcript};

use crate::{CLUSTER_ID, COUNT, branch, retry_until_ok, risks, savepoints};

const SELL: &str = "UPDATE items SET count = count - 1 WHERE name = 'bolt'";

/// Server shared by the tests that neither reconfigure nor restart it.
pub(crate) static SERVER: LazyLock<PrivateServer> = LazyLock::new(|| crate::start_mysql().unwrap());

/// The types and SQL with which `guards.rs` runs against this database.
mod dialect {
    pub(super) use sqlx::MySqlConnection as Connection;
    pub(super) use synod::stores::mysql::{Isolation, MySqlDatabase as Store, MySqlOptions as Options};

    pub(super) const PARAMETER: &str = "?";
    pub(super) const COMMIT_BRANCH: &str = "XA COMMIT";
    pub(super) const CLAIM_ORDER: &str = "INSERT IGNORE INTO items VALUES ('order', 1)";
    pub(super) const SLEEP: &str = "SELECT SLEEP(600)";
    pub(super) const LARGE_RESULT: &str = "WITH RECURSIVE n (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM n WHERE n < 200) SELECT repeat('x', 20000) FROM n";
    pub(super) const COUNT_CONNECTIONS: &str =
        "SELECT count(*) FROM information_schema.processlist WHERE db = DATABASE()";
    pub(super) const COUNT_BLOCKED: &str = "SELECT count(*) FROM information_schema.processlist WHERE db = DATABASE() AND info LIKE 'UPDATE items%'";
    /// There are no deferred constraints. A trigger on the commit marker also runs during the prepare.
    pub(super) const DEFERRED_UNIQUE_COUNT: &str = "CREATE TRIGGER unique_count BEFORE INSERT ON synod_branch FOR EACH ROW \
         IF (SELECT count(*) - count(DISTINCT count) FROM items) > 0 THEN SIGNAL SQLSTATE '23000' SET MYSQL_ERRNO = 1062; END IF";
}

async fn connect(url: &str) -> MySqlConnection {
    MySqlConnection::connect(url).await.unwrap()
}

async fn run(connection: &mut MySqlConnection, sql: &str) -> Result<(), sqlx::Error> {
    let sql = sqlx::raw_sql(AssertSqlSafe(sql.to_owned()));
    sql.execute(connection).await.map(drop)
}

/// Takes the lock with which a backup blocks commits.
async fn begin_backup(connection: &mut MySqlConnection) {
    let lock = match crate::is_mariadb() {
        true => "BACKUP STAGE START; BACKUP STAGE BLOCK_COMMIT",
        false => "FLUSH TABLES WITH READ LOCK",
    };
    run(connection, lock).await.unwrap();
}

async fn end_backup(connection: &mut MySqlConnection) {
    let unlock = match crate::is_mariadb() {
        true => "BACKUP STAGE END",
        false => "UNLOCK TABLES",
    };
    run(connection, unlock).await.unwrap();
}

/// A database with one item, `bolt`, and a stock of 3.
struct MySqlShop {
    url: String,
    store: MySqlDatabase,
    /// A connection that belongs to no branch.
    admin: MySqlConnection,
}

async fn open(url: &str) -> Result<MySqlDatabase, ResourceError> {
    let options = MySqlOptions::default().lock_timeout(Duration::from_secs(1));
    let store = options.open(url).await?;
    store.identity(Some(CLUSTER_ID)).await?;
    Ok(store)
}

impl MySqlShop {
    async fn new(server: &PrivateServer) -> Self {
        let name = format!("shop_{}", COUNT.fetch_add(1, Ordering::Relaxed));
        let url = server.create_database(&name).unwrap();
        let mut admin = connect(&url).await;
        let items = "CREATE TABLE items (name VARCHAR(40) PRIMARY KEY, count BIGINT); INSERT INTO items VALUES ('bolt', 3)";
        run(&mut admin, items).await.unwrap();
        let store = open(&url).await.unwrap();
        Self { url, store, admin }
    }

    async fn begin(&self) -> (BranchContext, MySqlTransaction) {
        let context = branch(Duration::from_secs(60));
        let tx = self.store.begin(&context).await.unwrap();
        (context, tx)
    }

    /// Runs statements in a branch and leaves it prepared (in doubt).
    async fn prepared(&self, sql: &str) -> BranchId {
        let (context, mut tx) = self.begin().await;
        run(&mut tx, sql).await.unwrap();
        let vote = self.store.prepare(&context, tx).await;
        assert!(matches!(vote, Ok(PrepareResult::Durable)), "{sql}: {vote:?}");
        context.branch
    }

    async fn bolts(&mut self) -> i64 {
        let count = sqlx::query_scalar("SELECT count FROM items WHERE name = 'bolt'");
        count.fetch_one(&mut self.admin).await.unwrap()
    }
}

/// E1: MariaDB loses a branch whose outcome arrives while its connection closes, and another process or a timeout may close
/// that at any moment. So an outcome is not even tried while the connection is open.
#[tokio::test(flavor = "multi_thread")] // Covers E1.
async fn outcome_is_sent_only_after_the_branchs_connection_has_closed() {
    // The server's counters include every database.
    let server = crate::start_mysql().unwrap();
    let mut shop = MySqlShop::new(&server).await;
    let other = open(&shop.url).await.unwrap();
    let committed = shop.prepared(SELL).await;
    retry_until_ok(async || other.commit(&committed).await).await;
    let aborted = shop.prepared(SELL).await;
    retry_until_ok(async || other.abort(&aborted).await).await;

    let counters = "SHOW GLOBAL STATUS WHERE Variable_name IN ('Com_xa_commit', 'Com_xa_rollback')";
    let counts: Vec<(String, String)> = sqlx::query_as(counters).fetch_all(&mut shop.admin).await.unwrap();
    assert_eq!(
        Vec::from_iter(counts.iter().map(|(_, count)| count.as_str())),
        ["1", "1"]
    );
    assert_eq!(shop.bolts().await, 2);
}

/// E1: on MariaDB, a prepared branch is bound to its connection while that is open, so another process must
/// kill the connection before it can finish the branch. If the connection was already killed externally, any
/// process can finish the branch.
#[tokio::test(flavor = "multi_thread")] // Covers E1.
async fn branch_can_be_finished_with_or_without_its_connection() {
    let mut shop = MySqlShop::new(&SERVER).await;
    let other = open(&shop.url).await.unwrap();
    let branch = shop.prepared(SELL).await;
    retry_until_ok(async || other.commit(&branch).await).await;
    assert_eq!(shop.bolts().await, 2);
    assert_eq!(
        shop.store.commit(&branch).await.unwrap(),
        FinishResult::AlreadyApplied
    );

    let branch = shop.prepared(SELL).await;
    let connections = "SELECT CAST(id AS SIGNED) FROM information_schema.processlist WHERE db = DATABASE() AND id <> CONNECTION_ID()";
    let connections: Vec<i64> = sqlx::query_scalar(connections)
        .fetch_all(&mut shop.admin)
        .await
        .unwrap();
    for connection in connections {
        run(&mut shop.admin, &format!("KILL {connection}")).await.unwrap();
    }
    retry_until_ok(async || shop.store.commit(&branch).await).await;
    assert_eq!(shop.bolts().await, 1);
}

/// E1: the owner finishes a branch while another process is about to kill its connection. The connection is
/// reused only if no kill is pending.
#[tokio::test(flavor = "multi_thread")] // Covers E1.
async fn mariadb_connection_that_may_be_killed_is_not_reused() {
    let mut shop = MySqlShop::new(&SERVER).await;
    let connection_id = async |connection: &mut MySqlConnection| -> u64 {
        let id = sqlx::query_scalar("SELECT CAST(CONNECTION_ID() AS UNSIGNED)");
        id.fetch_one(connection).await.unwrap()
    };
    for is_kill_pending in [false, true] {
        let (context, mut tx) = shop.begin().await;
        let first = connection_id(&mut tx).await;
        shop.store.prepare(&context, tx).await.unwrap();
        if is_kill_pending {
            // The branch's name ends with the connection id.
            let listed = sqlx::raw_sql("XA RECOVER")
                .fetch_all(&mut shop.admin)
                .await
                .unwrap();
            let mut names = listed.iter().map(|row| row.get_unchecked::<String, _>("data"));
            let name = names
                .find(|name| name.ends_with(&format!("{first:08x}")))
                .unwrap();
            let lock = format!(
                "DO GET_LOCK('synod_kill_{}', 0)",
                name.rsplit_once('_').unwrap().1
            );
            run(&mut shop.admin, &lock).await.unwrap();
        }
        shop.store.commit(&context.branch).await.unwrap();
        let (_, mut next) = shop.begin().await;
        assert_eq!(connection_id(&mut next).await == first, !is_kill_pending);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn prepared_branch_survives_crash() {
    let server = crate::start_mysql().unwrap();
    let mut shop = MySqlShop::new(&server).await;
    let branch = shop.prepared(SELL).await;
    server.kill().unwrap();
    shop.store.commit(&branch).await.expect_err("the server is down");
    server.start().unwrap();
    shop.admin = connect(&shop.url).await;
    let locked = format!("SET innodb_lock_wait_timeout = 1; {SELL}");
    run(&mut shop.admin, &locked)
        .await
        .expect_err("the row is still locked");
    retry_until_ok(async || shop.store.commit(&branch).await).await;
    assert_eq!(shop.bolts().await, 2);
    assert_eq!(shop.store.in_doubt().await.unwrap(), []);
}

#[tokio::test(flavor = "multi_thread")]
async fn non_transactional_table_fails_prepare_on_mariadb() {
    let mut shop = MySqlShop::new(&SERVER).await;
    let notes = "CREATE TABLE notes (text VARCHAR(40)) ENGINE = Aria";
    run(&mut shop.admin, notes).await.unwrap();
    let (context, mut tx) = shop.begin().await;
    run(&mut tx, &format!("{SELL}; INSERT INTO notes VALUES ('sold')"))
        .await
        .unwrap();
    let rejection = shop
        .store
        .prepare(&context, tx)
        .await
        .expect_err("part of the work could not be rolled back");
    assert_eq!(rejection.retry_advice(), RetryAdvice::Permanent, "{rejection}");
    retry_until_ok(async || match shop.store.in_doubt().await {
        Ok(listed) if listed.is_empty() => Ok(()),
        other => Err(other),
    })
    .await;
    assert_eq!(shop.bolts().await, 3);
    assert_snapshot!(open(&shop.url).await.expect_err("a table is not transactional"));
}

#[tokio::test(flavor = "multi_thread")]
async fn nested_transaction_is_savepoint_and_commit_is_rejected() {
    let mut shop = MySqlShop::new(&SERVER).await;
    savepoints::check_cancelled_savepoint_commits_nothing(&shop.store).await;
    assert_eq!(shop.bolts().await, 3);
    savepoints::check_nested_transaction_is_savepoint(&shop.store).await;
    assert_eq!(shop.bolts().await, 2);

    let (context, mut tx) = shop.begin().await;
    run(&mut tx, SELL).await.unwrap();
    run(&mut tx, "COMMIT")
        .await
        .expect_err("application code must not end the branch's transaction");
    run(&mut tx, "CREATE TABLE others (name TEXT)")
        .await
        .expect_err("DDL would commit implicitly");
    let vote = shop.store.prepare(&context, tx).await;
    assert!(matches!(vote, Ok(PrepareResult::Durable)), "{vote:?}");
    assert_eq!(shop.bolts().await, 2);
    assert_eq!(
        shop.store.commit(&context.branch).await.unwrap(),
        FinishResult::Applied
    );
    assert_eq!(shop.bolts().await, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn constraints_are_checked_although_an_earlier_branch_disabled_them() {
    let mut shop = MySqlShop::new(&SERVER).await;
    let sales =
        "CREATE TABLE sales (item VARCHAR(40) PRIMARY KEY, FOREIGN KEY (item) REFERENCES items (name))";
    run(&mut shop.admin, sales).await.unwrap();
    for _ in 0..3 {
        let (_, mut tx) = shop.begin().await;
        let checks = sqlx::query_scalar("SELECT CAST(@@foreign_key_checks AND @@unique_checks AS SIGNED)");
        let checks: i64 = checks.fetch_one(&mut *tx).await.unwrap();
        assert_eq!(checks, 1);
        run(&mut tx, "INSERT INTO sales VALUES ('nut')")
            .await
            .expect_err("there is no such item");
        run(&mut tx, "SET foreign_key_checks = 0, unique_checks = 0")
            .await
            .unwrap();
        // Lets the rollback return the connection to the pool.
        drop(tx);
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// MySQL has no such bulk load, and keeps the earlier write.
#[tokio::test(flavor = "multi_thread")] // Covers T23.
async fn a_bulk_load_undoes_no_write_unnoticed() {
    const LOAD: &str = "SET unique_checks = 0, foreign_key_checks = 0; \
                        INSERT IGNORE INTO loaded VALUES (1); INSERT IGNORE INTO loaded VALUES (1)";
    const CREATE: &str = "CREATE TABLE loaded (id INT PRIMARY KEY)";
    let mut shop = MySqlShop::new(&SERVER).await;
    run(&mut shop.admin, CREATE).await.unwrap();
    let inbox = synod::inbox::Inbox::builder(&shop.store, "stock").handle("sold", async |_, mut tx| {
        Ok(run(&mut tx, &format!("{SELL}; {LOAD}; SET unique_checks = 1")).await?)
    });
    let (inbox, delivery) = (
        inbox.open().await.unwrap(),
        synod::inbox::Delivery::new("", "1", "sold"),
    );
    let mut sold_count = i64::from(synod::outbox::Sink::send(&inbox, vec![delivery]).await.is_ok());
    assert_eq!(shop.bolts().await, 3 - sold_count);

    run(&mut shop.admin, &format!("DROP TABLE loaded; {CREATE}"))
        .await
        .unwrap();
    let (context, mut tx) = shop.begin().await;
    run(&mut tx, &format!("{SELL}; {LOAD}")).await.unwrap();
    match shop.store.prepare(&context, tx).await {
        Ok(_) => sold_count += i64::from(shop.store.commit(&context.branch).await.is_ok()),
        Err(error) => assert!(
            error.to_string().contains("leave one of the checks on"),
            "{error}"
        ),
    }
    assert_eq!(shop.bolts().await, 3 - sold_count);
}

/// E7: `forget` deletes the commit markers of finished branches, but not the locked marker of an in-doubt
/// branch.
#[tokio::test(flavor = "multi_thread")] // Covers E7.
async fn commit_markers_are_pruned_despite_in_doubt_branch() {
    let mut shop = MySqlShop::new(&SERVER).await;
    let done = shop.prepared("INSERT INTO items VALUES ('nut', 1)").await;
    shop.store.commit(&done).await.unwrap();
    let in_doubt = shop.prepared(SELL).await;
    let all = Watermark {
        up_to: branch(Duration::from_secs(60)).deadline,
        unfinished: vec![],
    };
    assert_eq!(shop.store.forget(&all).await.unwrap(), 1);
    assert!(matches!(
        shop.store.commit(&done).await,
        Ok(FinishResult::Unknown { .. })
    ));
    assert_eq!(shop.store.commit(&in_doubt).await.unwrap(), FinishResult::Applied);
    assert_eq!(
        shop.store.commit(&in_doubt).await.unwrap(),
        FinishResult::AlreadyApplied
    );
    assert_eq!(shop.bolts().await, 2);
}

/// E8: a deadlock victim is advised to retry in a new transaction.
#[tokio::test(flavor = "multi_thread")] // Covers E8.
async fn deadlock_advises_new_transaction() {
    let mut shop = MySqlShop::new(&SERVER).await;
    run(&mut shop.admin, "INSERT INTO items VALUES ('nut', 3)")
        .await
        .unwrap();
    let sell_nut = "UPDATE items SET count = count - 1 WHERE name = 'nut'";
    let ((_, mut one), (_, mut other)) = (shop.begin().await, shop.begin().await);
    run(&mut one, SELL).await.unwrap();
    run(&mut other, sell_nut).await.unwrap();
    let both = tokio::join!(run(&mut one, sell_nut), run(&mut other, SELL));
    let victim = both
        .0
        .err()
        .or(both.1.err())
        .expect("one transaction is the deadlock victim");
    assert!(synod::is_retryable(&victim), "{victim}");
}

#[tokio::test(flavor = "multi_thread")]
async fn transient_errors_advise_new_transaction() {
    let shop = MySqlShop::new(&SERVER).await;
    for (number, advice) in [
        (1205, RetryAdvice::RetryTransaction),
        (1969, RetryAdvice::RetryTransaction),
        (1614, RetryAdvice::RetryTransaction),
        (3024, RetryAdvice::RetryTransaction),
        (1062, RetryAdvice::Permanent),
    ] {
        let (_, mut tx) = shop.begin().await;
        let signal = format!("SIGNAL SQLSTATE '45000' SET MYSQL_ERRNO = {number}");
        let error = run(&mut tx, &signal).await.expect_err("SIGNAL raises an error");
        assert_eq!(
            synod::is_retryable(&error),
            advice == RetryAdvice::RetryTransaction,
            "{number}"
        );
        assert_eq!(ResourceError::from(error).retry_advice(), advice, "{number}");
    }
}

/// D8: a branch of an aborted transaction was committed manually, which must be reported.
#[tokio::test(flavor = "multi_thread")]
async fn manually_committed_branch_is_not_reported_aborted() {
    let mut shop = MySqlShop::new(&SERVER).await;
    let branch = shop.prepared(SELL).await;
    let other = open(&shop.url).await.unwrap();
    retry_until_ok(async || other.commit(&branch).await).await;
    let effect = other.abort(&branch).await.unwrap();
    assert!(matches!(effect, FinishResult::Unknown { .. }), "{effect:?}");
    assert_eq!(shop.bolts().await, 2);
}

/// `XA PREPARE` blocks while a backup holds its lock.
#[tokio::test(flavor = "multi_thread")]
async fn prepare_blocked_by_backup_fails_at_deadline() {
    let server = crate::start_mysql().unwrap();
    let mut shop = MySqlShop::new(&server).await;
    let context = branch(Duration::from_secs(2));
    let mut tx = shop.store.begin(&context).await.unwrap();
    run(&mut tx, SELL).await.unwrap();
    begin_backup(&mut shop.admin).await;
    let vote = tokio::time::timeout(Duration::from_secs(10), shop.store.prepare(&context, tx)).await;
    vote.expect("prepare returns at the deadline")
        .expect_err("the backup blocks commits");
    end_backup(&mut shop.admin).await;
    retry_until_ok(async || match &shop.store.in_doubt().await?[..] {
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

/// A MariaDB replica lists its primary's prepared branches. Finishing one of them on the replica would break
/// replication.
#[tokio::test(flavor = "multi_thread")] // Covers T36.
async fn mariadb_replica_is_rejected_and_its_primary_has_a_risk() {
    let (primary, replica) = (PrivateServer::mariadb(), PrivateServer::mariadb());
    let (primary, replica) = (primary.unwrap(), replica.unwrap());
    for (server, id) in [(&primary, "1"), (&replica, "2")] {
        server
            .start_with(&[("log_bin", "on"), ("sync_binlog", "1"), ("server_id", id)])
            .unwrap();
    }
    let shop = MySqlShop::new(&primary).await;
    let address = primary.url().rsplit_once('@').unwrap().1;
    let (host, port) = address.split_once(':').unwrap();
    let mut admin = connect(replica.url()).await;
    let follow = format!(
        "CHANGE MASTER TO MASTER_HOST = '{host}', MASTER_PORT = {port}, MASTER_USER = 'root', MASTER_SSL = 0, \
         MASTER_SSL_VERIFY_SERVER_CERT = 0, MASTER_USE_GTID = slave_pos; START SLAVE"
    );
    run(&mut admin, &follow).await.expect("follows");
    let url = shop
        .url
        .replace(address, replica.url().rsplit_once('@').unwrap().1);
    retry_until_ok(async || match open(&url).await {
        Err(rejection) if rejection.to_string().contains("is a replica") => Ok(()),
        other => Err(other),
    })
    .await;
    let both = shop
        .url
        .replace(address, &format!("{},{address}", replica.address()));
    open(&both)
        .await
        .expect("the replica is passed over, although it is writable");

    let text =
        crate::safe_defaults::attach_warnings(async { MySqlDatabase::open(&shop.url).await.unwrap() }).await;
    assert!(text.contains("this MariaDB server has replicas"), "{text}");

    let new = primary.create_database("new").unwrap();
    let rejection = open(&new).await.unwrap_err().to_string();
    let store = MySqlDatabase::open(&new).await.unwrap();
    let inbox = synod::inbox::Inbox::builder(&store, "stock").handle("sold", async |_, _| Ok(()));
    let _inbox = inbox.open().await.expect("a handler in Rust does not use XA");
    let agent = risks::Agent::start(&new, "shop", &[]).await;
    let step = synod::steps::StepId {
        branch: branch(Duration::from_secs(60)).branch,
        number: 1,
    };
    let requests = [
        serde_json::json!({ "op": "subscribe", "topic": "placed" }),
        serde_json::json!({ "op": "barrier", "id": step, "phase": "try", "input": "null" }),
    ];
    for request in &requests {
        assert_eq!(agent.error_of(request).await.as_ref(), Some(&rejection));
    }
    risks::accept_as_told(&new, &rejection).await;
    for request in &requests {
        assert_eq!(agent.error_of(request).await, None);
    }
    open(&new).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn server_without_durable_prepare_is_rejected() {
    let transcript = transcript!();
    let server = crate::start_mysql().unwrap();
    let url = server.create_database("shop").unwrap();
    for (setting, value) in [
        ("innodb_flush_log_at_trx_commit", "2"),
        ("sync_binlog", "0"),
        ("read_only", "1"),
    ] {
        server
            .start_with(&[("log_bin", "binlog"), ("sync_binlog", "1"), (setting, value)])
            .unwrap();
        transcript.add(
            format!("{setting} = {value}"),
            open(&url).await.expect_err(setting),
        );
    }
    server.start().unwrap();
    open(&url).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_opens_share_one_identity_and_need_only_dml_privileges() {
    let mut shop = MySqlShop::new(&SERVER).await;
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

    let role = format!(
        "CREATE USER seller; {}",
        crate::mysql_grant("seller", "started_together.*")
    );
    run(&mut shop.admin, &role).await.unwrap();
    let seller = open(&url.replace("root@", "seller@")).await.unwrap();
    let context = branch(Duration::from_secs(60));
    let tx = seller.begin(&context).await.unwrap();
    seller.prepare(&context, tx).await.unwrap();
    assert_eq!(seller.in_doubt().await.unwrap().len(), 1);
    seller.commit(&context.branch).await.unwrap();

    let rejection = open("mysql://nobody@127.0.0.1:1/shop")
        .await
        .expect_err("no server listens on that port");
    assert_eq!(rejection.retry_advice(), RetryAdvice::RetryCall, "{rejection}");
    let rejection = open(&url.replace("root@", "seller:wrong@"))
        .await
        .expect_err("the password is wrong")
        .to_string();
    assert!(rejection.contains("Access denied"), "{rejection}");
}

/// No replica would receive the writes.
#[tokio::test(flavor = "multi_thread")] // Covers T25.
async fn session_that_skips_the_binary_log_is_rejected() {
    let server = crate::start_mysql().unwrap();
    server
        .start_with(&[("log_bin", "binlog"), ("sync_binlog", "1")])
        .unwrap();
    let mut shop = MySqlShop::new(&server).await;
    let skip_log = "SET sql_log_bin = 0";
    let options =
        MySqlOptions::default().after_connect(move |connection| Box::pin(run(connection, skip_log)));
    let rejection = options.open(&shop.url).await.unwrap_err().to_string();
    assert!(rejection.contains("`sql_log_bin` is off"), "{rejection}");

    let agent = agent::Agent::start(&shop.url).await.unwrap();
    let (_wire, [begin, _]) = agent.begin_barrier().await.unwrap();
    run(&mut shop.admin, skip_log).await.unwrap();
    let rejection = run(&mut shop.admin, &begin).await.unwrap_err().to_string();
    assert!(rejection.contains("turn on sql_log_bin"), "{rejection}");
}

#[tokio::test(flavor = "multi_thread")] // Covers C14.
async fn every_start_checks_the_database_although_it_is_already_bound() {
    let coordinator = synod::testing::Coordinator::start().await.unwrap();
    let url = SERVER.create_database("checked_again").unwrap();
    let start = async || {
        let participant = coordinator.participant().await.unwrap();
        participant.attach(MySqlDatabase::open(&url).await.unwrap()).await
    };
    start().await.unwrap();
    crate::query(&url, ["CREATE TABLE notes (id INT) ENGINE = MyISAM"])
        .await
        .unwrap();
    let error = start().await.unwrap_err().to_string();
    assert!(error.contains("non-transactional engine"), "{error}");
}

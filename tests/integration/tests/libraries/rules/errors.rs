//! The errors of a library, and the conflicts that cause them.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use sqlx::{AssertSqlSafe, Connection as _, Executor as _};
use synod::{BoxError, RetryOptions, http_status, is_retryable};
use synod_conformance::PrivateServer;
use synod_rigs::{STEP_TIMEOUT, eventually};
use tokio::sync::Barrier;
use tokio::time::timeout;

use crate::fixture::{Db, Shop, increment, insert};
use crate::library::{Library, Settings, Store};

const SHORT_LOCK_TIMEOUT: Settings = Settings {
    lock_timeout: Duration::from_secs(1),
    ..Settings::DEFAULT
};

/// Each statement runs while the first counter is locked.
const POSTGRES_FAILURES: &[&str] = &[
    "INSERT INTO counters VALUES (2, 0)",
    "SELECT missing FROM effects",
    "SELECT * FROM counters FOR UPDATE NOWAIT",
    "SET lock_timeout = 1; UPDATE counters SET total = 1",
    "SET statement_timeout = 50; SELECT pg_sleep(60)",
    "DO $$ BEGIN RAISE serialization_failure; END $$",
    "DO $$ BEGIN RAISE deadlock_detected; END $$",
    "SELECT pg_terminate_backend(pg_backend_pid())",
];

const MYSQL_FAILURES: &[&str] = &[
    "INSERT INTO counters VALUES (2, 0)",
    "SELECT missing FROM effects",
    "SELECT * FROM counters FOR UPDATE NOWAIT",
    "SET innodb_lock_wait_timeout = 1; UPDATE counters SET total = 1",
    "SET /*M! max_statement_time = 0.05 */ /*!80000 max_execution_time = 50 */; SELECT * FROM counters FOR UPDATE",
    "SIGNAL SQLSTATE '40001' SET MYSQL_ERRNO = 1213, MESSAGE_TEXT = 'Deadlock found when trying to get lock'",
    "KILL CONNECTION_ID()",
];

async fn error_of_sqlx(url: &str, sql: &str) -> sqlx::Result<sqlx::Error> {
    let sql = AssertSqlSafe(sql.to_owned());
    Ok(match url.starts_with("postgres") {
        true => sqlx::PgConnection::connect(url)
            .await?
            .execute(sql)
            .await
            .unwrap_err(),
        false => sqlx::MySqlConnection::connect(url)
            .await?
            .execute(sql)
            .await
            .unwrap_err(),
    })
}

pub(crate) async fn errors_are_classified_as_those_of_sqlx<L: Library>(
    server: Arc<PrivateServer>,
) -> Result<(), BoxError> {
    let shop = Shop::<L>::start(server, Settings::DEFAULT).await;
    let holder = shop.synod.begin();
    shop.orders.run(&holder, &increment(1)).await?;
    let mut retryable_count = 0;
    for sql in if L::Store::IS_POSTGRES {
        POSTGRES_FAILURES
    } else {
        MYSQL_FAILURES
    } {
        let expected = error_of_sqlx(&shop.orders.url, sql).await?;
        let txn = shop.synod.begin();
        let mut tx = txn.begin(&shop.orders.attached).await?;
        let error = L::branch(&mut tx).run(sql).await.unwrap_err();
        assert_eq!(
            (is_retryable(&error), http_status(&error)),
            (is_retryable(&expected), http_status(&expected)),
            "{sql}: {error:?}, but sqlx has {expected:?}"
        );
        retryable_count += usize::from(is_retryable(&error));
    }
    assert!(retryable_count >= 3);
    Ok(())
}

/// Rule 12.
pub(crate) async fn lock_timeout_is_retried<L: Library>(server: Arc<PrivateServer>) -> Result<(), BoxError> {
    let shop = Shop::<L>::start(server, SHORT_LOCK_TIMEOUT).await;
    let holder = shop.synod.begin();
    shop.orders.run(&holder, &increment(1)).await?;
    let attempt_count = AtomicU32::new(0);
    let waiter = shop.synod.transaction(async |txn| {
        attempt_count.fetch_add(1, Ordering::Relaxed);
        shop.orders.run(&txn, &increment(1)).await
    });
    let release = async {
        let is_retried = async || (attempt_count.load(Ordering::Relaxed) > 1).then_some(());
        eventually("the work is retried", is_retried).await;
        Ok(holder.commit().await?)
    };
    tokio::try_join!(waiter, release)?;
    assert_eq!(
        shop.orders
            .select("SELECT total FROM counters WHERE id = 1")
            .await,
        ["2"]
    );
    Ok(())
}

/// Runs two transactions that use the databases in opposite orders, and returns how many attempts they took. Each waits
/// between its two statements until the other has run its first.
async fn cross<L: Library>(shop: &Shop<L>, counters: [u32; 2]) -> Result<u32, BoxError> {
    let (halfway, attempt_count) = (Barrier::new(2), AtomicU32::new(0));
    let transfer = async |from: &Db<L>, to: &Db<L>, counter| {
        let transferring = shop.synod.transaction(async |txn| {
            let is_first_attempt = attempt_count.fetch_add(1, Ordering::Relaxed) < 2;
            from.run(&txn, &increment(counter)).await?;
            if is_first_attempt {
                halfway.wait().await;
            }
            to.run(&txn, &increment(counter)).await
        });
        transferring.await
    };
    let both = async {
        tokio::try_join!(
            transfer(&shop.orders, &shop.stock, counters[0]),
            transfer(&shop.stock, &shop.orders, counters[1])
        )
    };
    // Without the detector, the waits would end only at their timeouts.
    timeout(Settings::DEFAULT.lock_timeout / 2, both).await??;
    for db in [&shop.orders, &shop.stock] {
        assert_eq!(db.select("SELECT sum(total) FROM counters").await, ["2"]);
    }
    Ok(attempt_count.into_inner())
}

pub(crate) async fn deadlock_across_databases_has_one_victim<L: Library>(
    server: Arc<PrivateServer>,
) -> Result<(), BoxError> {
    let shop = Shop::<L>::start(server, Settings::DEFAULT).await;
    // Whatever the library, MariaDB's lock views are too old for the detector.
    if !shop.orders.select("SELECT version()").await[0].contains("MariaDB") {
        assert_eq!(cross(&shop, [1, 1]).await?, 3);
    }
    Ok(())
}

pub(crate) async fn deadlock_of_pools_has_one_victim<L: Library>(
    server: Arc<PrivateServer>,
) -> Result<(), BoxError> {
    let settings = Settings {
        max_connections: 1,
        ..Settings::DEFAULT
    };
    assert_eq!(cross(&Shop::<L>::start(server, settings).await, [1, 2]).await?, 3);
    Ok(())
}

/// Rule 17.
pub(crate) async fn work_resumes_after_a_restart_of_the_server<L: Library>(
    server: Arc<PrivateServer>,
) -> Result<(), BoxError> {
    let shop = Shop::<L>::start(server, Settings::DEFAULT).await;
    shop.synod
        .transaction(async |txn| shop.orders.run(&txn, &insert("before")).await)
        .await?;
    let interrupted = shop.synod.begin();
    shop.orders.run(&interrupted, &insert("interrupted")).await?;
    shop.server.kill()?;
    let lost = shop.orders.run(&interrupted, &insert("lost")).await.unwrap_err();
    let refused = shop
        .orders
        .run(&shop.synod.begin(), &insert("refused"))
        .await
        .unwrap_err();
    for error in [lost, refused] {
        assert!(is_retryable(&error) && http_status(&error) == 503, "{error:?}");
    }
    shop.server.start()?;
    interrupted.commit().await.unwrap_err();
    let patient = RetryOptions::default().max_attempts(100).timeout(STEP_TIMEOUT);
    shop.synod
        .transaction_with(patient, async |txn| shop.orders.run(&txn, &insert("after")).await)
        .await?;
    assert_eq!(shop.orders.effects().await, ["after", "before"]);
    Ok(())
}

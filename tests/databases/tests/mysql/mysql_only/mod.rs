//! Behavior that MySQL does not share with MariaDB. Run by `./tests/run --integration mysql`.

mod preflight;
mod replication;

use sqlx::Connection as _;
use synod::BoxError;
use synod::resource::{FinishResult, ResourceManager as _};
use synod_conformance::PrivateServer;

use super::{MySqlShop, SELL, SERVER, connect, open, run};
use crate::bank::Bank;
use crate::{mysql_grant, retry_until_ok};

#[tokio::test]
#[ignore = "needs MySQL"]
async fn total_balance_is_conserved_between_two_servers() -> Result<(), BoxError> {
    let servers = [Some(PrivateServer::mysql()?), Some(PrivateServer::mysql()?)];
    Bank::new(servers).await?.run(2_000, 18, Bank::kill).await
}

/// A restart empties the server's password cache. Without TLS, the next login must encrypt the password with RSA.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs MySQL"]
async fn role_with_a_password_recovers_a_branch_after_a_restart() -> Result<(), BoxError> {
    let server = PrivateServer::mysql()?;
    let mut shop = MySqlShop::new(&server).await;
    let role = "CREATE USER seller IDENTIFIED WITH caching_sha2_password BY 'secret'";
    run(
        &mut shop.admin,
        &format!("{role}; {}", mysql_grant("seller", "*")),
    )
    .await?;
    let url = shop.url.replace("root@", "seller:secret@");
    shop.store = open(&format!("{url}?ssl-mode=disabled")).await?;
    let branch = shop.prepared(SELL).await;
    server.start()?;
    let result = retry_until_ok(async || shop.store.commit(&branch).await).await;
    assert_eq!(result, FinishResult::Applied);
    shop.admin = connect(&shop.url).await;
    assert_eq!(shop.bolts().await, 2);

    server.start_with(&[("auto_generate_certs", "ON")])?;
    open(&format!("{url}?ssl-mode=required")).await?;
    Ok(())
}

/// E1: the connection runs the next branch, so another process must not kill it.
#[tokio::test(flavor = "multi_thread")] // Covers E1.
#[ignore = "needs MySQL"]
async fn prepared_branch_detaches_from_its_connection() -> Result<(), BoxError> {
    const SESSION: &str = "SELECT CONCAT_WS(' ', CONNECTION_ID(), @@autocommit)";
    let mut shop = MySqlShop::new(&SERVER).await;
    let other = open(&shop.url).await?;
    let (context, mut tx) = shop.begin().await;
    let first: String = sqlx::query_scalar(SESSION).fetch_one(&mut *tx).await?;
    run(&mut tx, &format!("{SELL}; SET autocommit = 0")).await?;
    shop.store.prepare(&context, tx).await?;

    let (_, mut next) = shop.begin().await;
    assert_eq!(other.commit(&context.branch).await?, FinishResult::Applied);
    assert_eq!(
        sqlx::query_scalar::<_, String>(SESSION)
            .fetch_one(&mut *next)
            .await?,
        first
    );
    assert_eq!(
        shop.store.commit(&context.branch).await?,
        FinishResult::AlreadyApplied
    );
    assert_eq!(shop.bolts().await, 2);
    Ok(())
}

/// E8: after a deadlock, the server rejects everything but `XA ROLLBACK`.
#[tokio::test(flavor = "multi_thread")] // Covers E8.
#[ignore = "needs MySQL"]
async fn branch_that_ignores_a_deadlock_fails_with_a_retryable_error() -> Result<(), BoxError> {
    const SELL_NUT: &str = "UPDATE items SET count = count - 1 WHERE name = 'nut'";
    let mut shop = MySqlShop::new(&SERVER).await;
    run(&mut shop.admin, "INSERT INTO items VALUES ('nut', 3)").await?;
    let (mut one, mut other) = (shop.begin().await, shop.begin().await);
    run(&mut one.1, SELL).await?;
    run(&mut other.1, SELL_NUT).await?;
    let (first, _) = tokio::join!(run(&mut one.1, SELL_NUT), run(&mut other.1, SELL));
    let ((context, victim), (_, mut survivor)) = if first.is_err() {
        (one, other)
    } else {
        (other, one)
    };
    let error = shop
        .store
        .prepare(&context, victim)
        .await
        .expect_err("the branch was rolled back");
    assert!(synod::is_retryable(&error), "{error}");
    assert_eq!(shop.store.in_doubt().await?, []);
    Ok(survivor.ping().await?)
}

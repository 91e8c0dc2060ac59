//! A MySQL primary with a semi-synchronous replica, configured as the module documentation requires.

use std::sync::Arc;
use std::time::Duration;

use sqlx::Row as _;
use synod::BoxError;
use synod::resource::{FinishResult, ResourceError, ResourceManager as _, RetryAdvice};
use synod::stores::mysql::MySqlDatabase;
use synod_conformance::PrivateServer;
use synod_rigs::eventually;
use synod_rigs::proxy::Proxy;
use tokio::time::{sleep, timeout};

use super::{MySqlShop, SELL, connect, open, run};
use crate::bank::{Bank, restart};
use crate::{branch, retry_until_ok};

const PRIMARY: &[(&str, &str)] = &[
    ("gtid_mode", "ON"),
    ("enforce_gtid_consistency", "ON"),
    ("plugin_load_add", "semisync_source.so"),
    ("rpl_semi_sync_source_enabled", "ON"),
    ("rpl_semi_sync_source_timeout", "4294967295"),
];

const REPLICA: &[(&str, &str)] = &[
    ("gtid_mode", "ON"),
    ("enforce_gtid_consistency", "ON"),
    ("plugin_load_add", "semisync_replica.so"),
    ("rpl_semi_sync_replica_enabled", "ON"),
    ("server_id", "2"),
    ("super_read_only", "ON"),
    ("relay_log_recovery", "ON"),
];

/// Returns a primary and its replica.
async fn start_pair() -> Result<(PrivateServer, PrivateServer), BoxError> {
    let (primary, replica) = (PrivateServer::mysql()?, PrivateServer::mysql()?);
    primary.start_with(PRIMARY)?;
    replica.start_with(REPLICA)?;
    let (host, port) = primary.url().rsplit_once('@').unwrap().1.split_once(':').unwrap();
    let follow = format!(
        "CHANGE REPLICATION SOURCE TO SOURCE_HOST = '{host}', SOURCE_PORT = {port}, SOURCE_USER = 'root', \
         SOURCE_SSL = 0, SOURCE_AUTO_POSITION = 1, SOURCE_CONNECT_RETRY = 1, SOURCE_RETRY_COUNT = 1000; START REPLICA"
    );
    run(&mut connect(replica.url()).await, &follow).await?;
    Ok((primary, replica))
}

/// Stops replication once the replica has applied all that it has received. It stays read-only.
async fn drain(replica: &PrivateServer) -> Result<(), BoxError> {
    let mut admin = connect(replica.url()).await;
    run(&mut admin, "STOP REPLICA IO_THREAD").await?;
    let status = sqlx::raw_sql("SHOW REPLICA STATUS").fetch_one(&mut admin).await?;
    let wait = sqlx::query_scalar("SELECT WAIT_FOR_EXECUTED_GTID_SET(?, 120)");
    let wait = wait.bind(status.get_unchecked::<&str, _>("Retrieved_Gtid_Set"));
    let has_timed_out: bool = wait.fetch_one(&mut admin).await?;
    assert!(
        !has_timed_out,
        "{}",
        status.get_unchecked::<&str, _>("Last_SQL_Error")
    );
    Ok(run(&mut admin, "STOP REPLICA; RESET REPLICA ALL").await?)
}

async fn set_read_only(server: &PrivateServer, is_read_only: bool) -> Result<(), sqlx::Error> {
    let set = format!("SET GLOBAL super_read_only = {is_read_only}, GLOBAL read_only = {is_read_only}");
    run(&mut connect(server.url()).await, &set).await
}

/// E5: the primary and the replica are killed and restarted in turn. Then the primary is lost for good, and its name
/// moves to the replica before that is promoted.
#[tokio::test(flavor = "multi_thread")] // Covers E5.
#[ignore = "needs MySQL"]
async fn total_balance_is_conserved_when_a_replica_is_promoted() -> Result<(), BoxError> {
    const PROMOTION: usize = 11;
    let (primary, replica) = start_pair().await?;
    let replica = Arc::new(replica);
    let mut bank = Bank::new([Some(primary), Some(PrivateServer::postgres()?)]).await?;
    let gateway = Proxy::to(&bank.nodes[0].database).await;
    bank.nodes[0].database.clone_from(&gateway.url);
    // A prepare waits for the replica, which can take a minute to restart on a loaded machine.
    bank.attempt_options = bank.attempt_options.deadline(Duration::from_secs(120));

    let inject = async |bank: &mut Bank, fault: usize| {
        let primary = bank.nodes[0].server.as_ref().unwrap();
        if fault < PROMOTION {
            let (server, settings) = [(&replica, REPLICA), (primary, PRIMARY)][fault % 2];
            return restart(server, settings).await;
        }
        // The transfers of the load are in doubt only by chance.
        let (committed, aborted) = (
            bank.prepare_transfer("committed").await,
            bank.prepare_transfer("aborted").await,
        );
        primary.kill()?;
        committed.commit().await?;
        aborted.abort("the test aborts it").await?;
        bank.committed.insert("committed".to_owned());

        gateway.move_to(replica.url());
        sleep(Duration::from_secs(2)).await;
        drain(&replica).await?;
        sleep(Duration::from_secs(2)).await;
        let in_doubt = sqlx::raw_sql("XA RECOVER")
            .fetch_all(&mut connect(replica.url()).await)
            .await?;
        println!("{} branches are in doubt at the promotion", in_doubt.len());
        assert!(in_doubt.len() >= 2);
        Ok(set_read_only(&replica, false).await?)
    };
    bank.run(1_800, PROMOTION, inject).await
}

fn assert_rejected<T: std::fmt::Debug>(result: Result<T, ResourceError>, message: &str) {
    let error = result.expect_err(message);
    assert!(error.to_string().contains(message), "{error}");
    assert_ne!(error.retry_advice(), RetryAdvice::Permanent, "{error}");
}

/// D13: MySQL itself lets a replica or a read-only server finish a branch, and the new primary would never learn of it.
#[tokio::test(flavor = "multi_thread")] // Covers D13.
#[ignore = "needs MySQL"]
async fn branch_is_finished_only_on_a_writable_primary() -> Result<(), BoxError> {
    let (primary, replica) = start_pair().await?;
    let mut shop = MySqlShop::new(&primary).await;
    let replica_url = shop.url.replace(primary.url(), replica.url());
    let gateway = Proxy::to(&shop.url).await;
    shop.store = open(&gateway.url).await?;
    let in_doubt = shop.prepared(SELL).await;

    // The connection has just been checked.
    set_read_only(&primary, true).await?;
    assert_rejected(shop.store.commit(&in_doubt).await, "read-only");
    assert_rejected(shop.store.abort(&in_doubt).await, "read-only");

    eventually("the replica has the branch", async || {
        let listed = sqlx::raw_sql("XA RECOVER")
            .fetch_all(&mut connect(replica.url()).await)
            .await;
        listed.unwrap().pop()
    })
    .await;
    gateway.move_to(replica.url());
    set_read_only(&replica, false).await?;
    assert_rejected(shop.store.commit(&in_doubt).await, "is a replica");
    let rejection = MySqlDatabase::open(&replica_url)
        .await
        .expect_err("it replicates");
    assert!(rejection.to_string().contains("is a replica"), "{rejection}");

    drain(&replica).await?;
    assert_eq!(shop.store.commit(&in_doubt).await?, FinishResult::Applied);
    assert_eq!(shop.bolts().await, 3, "the old primary is unchanged");
    shop.admin = connect(&replica_url).await;
    assert_eq!(shop.bolts().await, 2);
    Ok(())
}

/// A branch is not listed while its prepare waits for the replica, and appears after its vote has timed out. A commit
/// that waits for the replica is neither acknowledged nor reported as lost by another process.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs MySQL"]
async fn votes_and_acknowledgements_wait_for_the_replica() -> Result<(), BoxError> {
    let (primary, replica) = start_pair().await?;
    let mut shop = MySqlShop::new(&primary).await;
    let other = open(&shop.url).await?;
    let in_doubt = shop.prepared("INSERT INTO items VALUES ('nut', 1)").await;
    let mut replica_admin = connect(replica.url()).await;
    run(&mut replica_admin, "STOP REPLICA IO_THREAD").await?;

    let context = branch(Duration::from_secs(10));
    let mut tx = shop.store.begin(&context).await?;
    run(&mut tx, SELL).await?;
    let commit = async |store: &MySqlDatabase| timeout(Duration::from_secs(8), store.commit(&in_doubt)).await;
    let (vote, first, second) = tokio::join!(
        shop.store.prepare(&context, tx),
        commit(&shop.store),
        commit(&other)
    );
    vote.expect_err("the replica does not have the branch");
    assert!(
        !matches!(first, Ok(Ok(_))) && !matches!(second, Ok(Ok(_))),
        "{first:?}, {second:?}"
    );
    let busy = shop.store.abort(&context.branch).await;
    assert!(matches!(busy, Err(ResourceError::Busy { .. })), "{busy:?}");

    run(&mut replica_admin, "START REPLICA IO_THREAD").await?;
    eventually("only the late branch is listed", async || {
        matches!(&other.in_doubt().await.ok()?[..], [one] if one.context == context).then_some(())
    })
    .await;
    assert_eq!(other.commit(&in_doubt).await?, FinishResult::AlreadyApplied);
    retry_until_ok(async || other.abort(&context.branch).await).await;
    assert_eq!(shop.bolts().await, 3);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")] // Covers T36.
#[ignore = "needs MySQL"]
async fn asynchronous_replica_rejects_a_new_database() -> Result<(), BoxError> {
    let (primary, _replica) = start_pair().await?;
    let url = primary.create_database("shop")?;
    let mut admin = connect(&url).await;
    MySqlDatabase::open(&url).await?;
    let grants = crate::mysql_grant("clerk", "shop.*");
    let setup = format!("CREATE USER clerk; {grants}; GRANT PROCESS ON *.* TO clerk");
    run(&mut admin, &setup).await?;
    run(&mut admin, "SET GLOBAL rpl_semi_sync_source_enabled = OFF").await?;
    for url in [&url, &url.replace("root@", "clerk@")] {
        let rejection = open(url).await.unwrap_err().to_string();
        assert!(rejection.contains("--risk async-standby"), "{rejection}");
    }
    run(&mut admin, "SET GLOBAL rpl_semi_sync_source_enabled = ON").await?;
    open(&url).await?;
    Ok(())
}

//! E10: work that continues after the server has ended its transaction. Synod rejects the servers that are known to do so
//! silently, so these tests end the transaction themselves.

use sqlx::MySqlConnection;
use synod::BoxError;
use synod::resource::ResourceManager as _;

use super::agent::Agent;
use super::{MySqlShop, SELL, SERVER, connect, run};
use crate::query;

/// Rolls back the XA transaction that `script` has begun.
async fn roll_back(connection: &mut MySqlConnection, script: &str) -> sqlx::Result<()> {
    let (_, rest) = script.split_once("XA START ").unwrap();
    let xid = rest.split(';').next().unwrap();
    run(connection, &format!("XA END {xid}; XA ROLLBACK {xid}")).await
}

#[tokio::test(flavor = "multi_thread")] // Covers E10.
async fn branch_writes_nothing_after_a_silent_rollback() -> Result<(), BoxError> {
    let server = crate::start_mysql()?;
    let mut shop = MySqlShop::new(&server).await;
    run(
        &mut shop.admin,
        "SET GLOBAL log_output = 'TABLE', GLOBAL general_log = ON",
    )
    .await?;
    let (context, mut tx) = shop.begin().await;
    let [logged] = query(&shop.url, ["SELECT argument FROM mysql.general_log"]).await?;
    roll_back(&mut tx, &logged.join(";")).await?;
    run(&mut tx, SELL).await?;
    shop.store
        .prepare(&context, tx)
        .await
        .expect_err("the branch has ended");
    assert_eq!(shop.bolts().await, 3);
    assert_eq!(shop.store.committed(&[context.branch.gtid]).await?, []);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")] // Covers E10.
async fn sdk_writes_nothing_after_a_silent_rollback_and_keeps_its_autocommit() -> Result<(), BoxError> {
    let mut shop = MySqlShop::new(&SERVER).await;
    let agent = Agent::start(&shop.url).await?;

    for (autocommit, is_rolled_back) in [(0, false), (1, false), (1, true)] {
        let (_wire, [begin, end]) = agent.begin_barrier().await?;
        let mut connection = connect(&shop.url).await;
        run(
            &mut connection,
            &format!("SET autocommit = {autocommit}; {begin}"),
        )
        .await?;
        if is_rolled_back {
            roll_back(&mut connection, &begin).await?;
        }
        run(&mut connection, SELL).await?;
        assert_eq!(run(&mut connection, &end).await.is_err(), is_rolled_back);
        if !is_rolled_back {
            let restored = sqlx::query_scalar::<_, i64>("SELECT CAST(@@autocommit AS SIGNED)");
            assert_eq!(restored.fetch_one(&mut connection).await?, autocommit);
        }
    }
    assert_eq!(shop.bolts().await, 1);
    Ok(())
}

//! E10: work that continues after the server has ended its transaction. Synod rejects the servers that are known to do so
//! silently, so these tests end the transaction themselves.

use serde_json::{Value, json};
use sqlx::MySqlConnection;
use synod::BoxError;
use synod::resource::ResourceManager as _;
use synod::steps::StepId;
use synod_processes::STEP_TIMEOUT;
use synod_processes::process::{ChildProcess, command};
use synod_sdk_tests::wire::Wire;

use super::{MySqlShop, SELL, SERVER, connect, run};
use crate::{branch, query};

/// Rolls back the XA transaction that `script` has begun.
async fn roll_back(connection: &mut MySqlConnection, script: &str) -> sqlx::Result<()> {
    let (_, rest) = script.split_once("XA START ").unwrap();
    let xid = rest.split(';').next().unwrap();
    run(connection, &format!("XA END {xid}; XA ROLLBACK {xid}")).await
}

#[tokio::test(flavor = "multi_thread")]
async fn e10_branch_writes_nothing_after_a_silent_rollback() -> Result<(), BoxError> {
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

#[tokio::test(flavor = "multi_thread")]
async fn e10_sdk_writes_nothing_after_a_silent_rollback_and_keeps_its_autocommit() -> Result<(), BoxError> {
    let (mut shop, directory) = (MySqlShop::new(&SERVER).await, tempfile::tempdir()?);
    let socket = directory.path().join("socket");
    let mut agent = command("synod");
    agent.env("SYNOD_NAME", "shop");
    agent
        .args(["agent", "--database", &shop.url, "--listen"])
        .arg(&socket);
    let mut agent = ChildProcess::start("agent", agent, directory.path());
    agent.line("listening").await;
    let join = |script: &Value| {
        serde_json::from_value::<Vec<String>>(script.clone())
            .unwrap()
            .join(";")
    };

    for (autocommit, is_rolled_back) in [(0, false), (1, false), (1, true)] {
        let mut wire = Wire::connect(&socket).await?;
        let id = StepId {
            branch: branch(STEP_TIMEOUT).branch,
            number: 1,
        };
        wire.request(&json!({ "op": "barrier", "id": id, "phase": "try", "input": "null" }))
            .await?;
        let scripts = wire.request(&json!({ "op": "branch" })).await?;
        let (begin, end) = (join(&scripts["begin"]), join(&scripts["end"]));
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

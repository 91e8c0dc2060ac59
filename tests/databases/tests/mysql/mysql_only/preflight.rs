//! Settings, privileges and tables that MySQL's startup checks reject or warn about.

use std::time::Duration;

use sqlx::Row as _;
use synod::BoxError;
use synod::inbox::store::BaseStore as _;
use synod::outbox::{Consumer, Message, Outbox, sink_fn};
use synod::resource::{FinishResult, ResourceManager as _};
use synod::stores::mysql::{MySqlDatabase, MySqlOptions};
use synod_conformance::PrivateServer;

use super::{MySqlShop, SELL, SERVER, connect, open, run};
use crate::safe_defaults::{assert_mentions, attach_warnings};
use crate::{CLUSTER_ID, branch, query, retry_until_ok};

/// Checks that the database cannot be attached, but still serves an outbox.
async fn assert_only_messages_work(url: &str, expected: &[&str]) -> Result<(), BoxError> {
    let store = MySqlDatabase::open(url).await?;
    let rejection = store.identity(Some(CLUSTER_ID)).await.expect_err(expected[0]);
    assert_mentions(&rejection.to_string(), expected);
    let consumer = Consumer::new("billing", sink_fn(async |_| Ok(()))).topic("sold");
    let outbox = Outbox::builder(&store)
        .consumer(consumer)
        .open_without_relay()
        .await?;
    let mut tx = store.pool().begin().await?;
    outbox
        .publish(&mut tx, Message::new("sold", "1").key("bolt"))
        .await?;
    Ok(tx.commit().await?)
}

/// Each setting is rejected when the database is attached, and by a service that was already running. The operator can
/// still finish the branches that are in doubt.
#[tokio::test(flavor = "multi_thread")] // Covers E9.
#[ignore = "needs MySQL"]
async fn settings_that_lose_prepared_branches_are_rejected() -> Result<(), BoxError> {
    let server = PrivateServer::mysql()?;
    let mut shop = MySqlShop::new(&server).await;
    let group = [
        ("plugin_load_add", "group_replication.so"),
        ("group_replication_start_on_boot", "OFF"),
        (
            "group_replication_group_name",
            "aaaaaaaa-aaaa-aaaa-aaaa-aaaaaaaaaaaa",
        ),
    ];
    for (settings, expected) in [
        (&[("binlog_ignore_db", "shop")][..], "binlog-ignore-db = shop"),
        (&[("binlog_do_db", "other")], "binlog-do-db = other"),
        (&[("log_replica_updates", "OFF")], "`log_replica_updates` is off"),
        (
            &[("xa_detach_on_prepare", "OFF")],
            "`xa_detach_on_prepare` is off",
        ),
        (&group, "Group Replication"),
    ] {
        let in_doubt = shop.prepared(SELL).await;
        server.start_with(settings)?;
        assert_only_messages_work(&shop.url, &[expected]).await?;
        let rejection = shop.store.begin(&branch(Duration::from_secs(60))).await;
        assert_mentions(&rejection.expect_err(expected).to_string(), &[expected]);

        let tool = MySqlOptions::default().open_existing(&shop.url).await?;
        tool.identity(Some(CLUSTER_ID)).await?;
        assert_eq!(tool.abort(&in_doubt).await?, FinishResult::Applied);
        server.start()?;
    }

    let options =
        MySqlOptions::default().after_connect(|connection| Box::pin(run(connection, "SET sql_log_bin = 0")));
    let rejection = options.open(&shop.url).await;
    assert_mentions(
        &rejection.expect_err("sql_log_bin").to_string(),
        &["`sql_log_bin` is off"],
    );

    // By default, semi-synchronous replication becomes asynchronous after 10 s without a replica.
    for (timeout_ms, is_warned) in [("10000", true), ("4294967295", false)] {
        server.start_with(&[
            ("plugin_load_add", "semisync_source.so"),
            ("rpl_semi_sync_source_enabled", "ON"),
            ("rpl_semi_sync_source_timeout", timeout_ms),
        ])?;
        let warnings = attach_warnings(async { MySqlDatabase::open(&shop.url).await.unwrap() }).await;
        assert_eq!(warnings.contains("semi-synchronous"), is_warned, "{warnings}");
    }

    // Without a binary log, InnoDB alone recovers the branch.
    server.start_with(&[("skip_log_bin", "1")])?;
    let in_doubt = shop.prepared(SELL).await;
    server.start_with(&[("skip_log_bin", "1")])?;
    let result = retry_until_ok(async || shop.store.commit(&in_doubt).await).await;
    assert_eq!(result, FinishResult::Applied);
    shop.admin = connect(&shop.url).await;
    assert_eq!(shop.bolts().await, 2);
    Ok(())
}

/// No work runs, even in a service that has no branches, but the operator can still finish those in doubt.
#[tokio::test(flavor = "multi_thread")] // Covers E10.
#[ignore = "needs MySQL"]
async fn server_that_hides_errors_in_cascades_is_rejected() -> Result<(), BoxError> {
    const SETTING: &str = "innodb_native_foreign_keys";
    let [found] = query(SERVER.url(), [&format!("SHOW VARIABLES LIKE '{SETTING}'")]).await?;
    if found.is_empty() {
        return Ok(());
    }
    let server = PrivateServer::mysql()?;
    let shop = MySqlShop::new(&server).await;
    let unattached = MySqlDatabase::open(&shop.url).await?;
    let in_doubt = shop.prepared(SELL).await;
    server.start_with(&[(SETTING, "OFF")])?;
    let timeout = Duration::from_secs(60);
    for rejection in [
        MySqlDatabase::open(&shop.url).await.map(drop),
        shop.store.begin(&branch(timeout)).await.map(drop),
        unattached.begin_local_within(timeout).await.map(drop),
    ] {
        assert_mentions(&rejection.expect_err(SETTING).to_string(), &[SETTING]);
    }
    let tool = MySqlOptions::default().open_existing(&shop.url).await?;
    tool.identity(Some(CLUSTER_ID)).await?;
    assert_eq!(tool.commit(&in_doubt).await?, FinishResult::Applied);
    Ok(())
}

/// The reason for rejecting filters, shown without Synod.
#[tokio::test(flavor = "multi_thread")] // Covers E9.
#[ignore = "needs MySQL"]
async fn clean_restart_rolls_back_a_branch_that_the_binary_log_omits() -> Result<(), BoxError> {
    let server = PrivateServer::mysql()?;
    server.start_with(&[("binlog_ignore_db", "filtered")])?;
    for name in ["filtered", "logged"] {
        let prepare = format!(
            "CREATE TABLE items (id INT PRIMARY KEY); \
             XA START '{name}'; INSERT INTO items VALUES (1); XA END '{name}'; XA PREPARE '{name}'"
        );
        run(&mut connect(&server.create_database(name)?).await, &prepare).await?;
    }
    let listed = async || {
        let rows = sqlx::raw_sql("XA RECOVER")
            .fetch_all(&mut connect(server.url()).await)
            .await;
        let mut names: Vec<String> = rows
            .unwrap()
            .iter()
            .map(|row| row.get_unchecked("data"))
            .collect();
        names.sort();
        names
    };
    assert_eq!(listed().await, ["filtered", "logged"]);
    server.stop()?;
    server.start()?;
    assert_eq!(listed().await, ["logged"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs MySQL"]
async fn missing_global_privileges_are_named() -> Result<(), BoxError> {
    let mut shop = MySqlShop::new(&SERVER).await;
    let role = "CREATE USER novice; GRANT SELECT, INSERT, UPDATE, DELETE ON * TO novice";
    run(&mut shop.admin, role).await?;
    let (url, grant) = (
        shop.url.replace("root@", "novice@"),
        "GRANT XA_RECOVER_ADMIN, REPLICATION CLIENT",
    );
    assert_only_messages_work(&url, &["binary log filters", grant]).await?;
    run(&mut shop.admin, "GRANT REPLICATION CLIENT ON *.* TO novice").await?;
    assert_only_messages_work(&url, &["list prepared branches", grant]).await?;
    run(&mut shop.admin, "GRANT XA_RECOVER_ADMIN ON *.* TO novice").await?;
    open(&url).await?;
    Ok(())
}

#[tokio::test]
#[ignore = "needs MySQL"]
async fn unsafe_tables_are_named() -> Result<(), BoxError> {
    let mut shop = MySqlShop::new(&SERVER).await;
    let warnings = async |url: &str| attach_warnings(async { MySqlDatabase::open(url).await.unwrap() }).await;
    let tables = "CREATE TABLE `order-lines` (id INT PRIMARY KEY); CREATE TABLE clicks (id INT); CREATE DATABASE `web-shop`";
    run(&mut shop.admin, tables).await?;
    let text = warnings(&shop.url).await;
    assert_eq!(text.lines().count(), 2, "{text}");
    assert_mentions(
        &text,
        &["\"order-lines\"", "hyphen", "\"clicks\"", "no primary key"],
    );
    assert_mentions(
        &warnings(&format!("{}/web-shop", SERVER.url())).await,
        &["hyphen"],
    );

    run(
        &mut shop.admin,
        "CREATE TABLE notes (id INT PRIMARY KEY) ENGINE = MyISAM",
    )
    .await?;
    assert_only_messages_work(&shop.url, &["`notes`", "ENGINE = InnoDB"]).await
}

//! Phase 2 of in-doubt branches, and proof of commit.

use std::time::Duration;

use synod::resource::{FinishResult, ResourceManager as _, Watermark};
use synod::stores::postgres::PostgresDatabase;
use synod_conformance::PrivateServer;
use synod_snapshots::assert_snapshot;

use super::{PostgresShop, SELL, SERVER, connect, dialect, open, run, text};
use crate::{branch, retry_until_ok};

fn detail(effect: FinishResult) -> String {
    match effect {
        FinishResult::Unknown(detail) => detail,
        effect => panic!("{effect:?}"),
    }
}

/// D8: an operator has finished the branch manually in the server.
#[tokio::test(flavor = "multi_thread")] // Covers D8.
async fn manual_outcome_is_proven_by_marker() {
    let mut shop = PostgresShop::new(&SERVER).await;
    let name = "SELECT gid FROM pg_prepared_xacts WHERE database = current_database()";

    let branch = shop.prepared(SELL).await;
    let gid = text(&mut shop.admin, name).await;
    run(&mut shop.admin, &format!("COMMIT PREPARED '{gid}'"))
        .await
        .unwrap();
    for _ in 0..2 {
        assert_eq!(
            shop.store.commit(&branch).await.unwrap(),
            FinishResult::AlreadyApplied
        );
    }

    let branch = shop.prepared(SELL).await;
    let gid = text(&mut shop.admin, name).await;
    run(&mut shop.admin, &format!("ROLLBACK PREPARED '{gid}'"))
        .await
        .unwrap();
    assert_snapshot!(detail(shop.store.commit(&branch).await.unwrap()));
}

/// D8: a branch of an aborted transaction was committed manually, which must be reported.
#[tokio::test(flavor = "multi_thread")]
async fn manually_committed_branch_is_not_reported_aborted() {
    let mut shop = PostgresShop::new(&SERVER).await;
    let name = "SELECT gid FROM pg_prepared_xacts WHERE database = current_database()";
    for (action, is_hazard) in [("COMMIT", true), ("ROLLBACK", false)] {
        let branch = shop.prepared(SELL).await;
        let gid = text(&mut shop.admin, name).await;
        run(&mut shop.admin, &format!("{action} PREPARED '{gid}'"))
            .await
            .unwrap();
        assert_eq!(shop.store.in_doubt().await.unwrap(), []);
        let effect = shop.store.abort(&branch).await.unwrap();
        assert_eq!(
            matches!(effect, FinishResult::Unknown { .. }),
            is_hazard,
            "{effect:?}"
        );
    }
}

/// Every process finds the commit marker.
#[tokio::test(flavor = "multi_thread")]
async fn commit_is_proven_by_marker() {
    let mut shop = PostgresShop::new(&SERVER).await;
    let other = shop.store;
    shop.store = open(&shop.url).await.unwrap();
    let done = shop.prepared(SELL).await;
    let commit = async |store: &PostgresDatabase, branch| store.commit(branch).await.unwrap();
    assert_eq!(commit(&shop.store, &done).await, FinishResult::Applied);
    assert_eq!(commit(&shop.store, &done).await, FinishResult::AlreadyApplied);
    assert_eq!(commit(&other, &done).await, FinishResult::AlreadyApplied);

    let aborted = shop.prepared(SELL).await;
    shop.store.abort(&aborted).await.unwrap();
    detail(commit(&shop.store, &aborted).await);

    let in_doubt = shop.prepared(SELL).await;
    let listed = other.in_doubt().await.unwrap();
    assert_eq!(listed.len(), 1);
    let mut watermark = Watermark {
        up_to: branch(Duration::from_secs(60)).deadline,
        unfinished: vec![done.gtid],
    };
    assert_eq!(shop.store.forget(&watermark).await.unwrap(), 0);
    watermark.unfinished.clear();
    assert_eq!(shop.store.forget(&watermark).await.unwrap(), 1);
    detail(commit(&shop.store, &done).await);
    assert_eq!(commit(&other, &in_doubt).await, FinishResult::Applied);
    assert_eq!(commit(&shop.store, &in_doubt).await, FinishResult::AlreadyApplied);
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_databases_own_branches_are_listed() {
    let mut shop = PostgresShop::new(&SERVER).await;
    let other = PostgresShop::new(&SERVER).await;
    let ours = shop.prepared(SELL).await;
    let theirs = other.prepared(SELL).await;
    for name in ["pg_gid_16394_740", "synod_", "synod_0123456789abcdef_1_2_3_4"] {
        let foreign = format!("BEGIN; INSERT INTO items VALUES ('{name}', 1); PREPARE TRANSACTION '{name}'");
        run(&mut shop.admin, &foreign).await.unwrap();
    }
    for (shop, branch) in [(&shop, ours), (&other, theirs)] {
        let listed = shop.store.in_doubt().await.unwrap();
        assert_eq!(
            listed
                .iter()
                .map(|listed| listed.context.branch)
                .collect::<Vec<_>>(),
            [branch]
        );
    }
    detail(other.store.commit(&ours).await.unwrap());
    assert_eq!(shop.store.commit(&ours).await.unwrap(), FinishResult::Applied);
}

#[tokio::test(flavor = "multi_thread")]
async fn outcomes_are_applied_in_read_only_database() {
    let mut shop = PostgresShop::new(&SERVER).await;
    let first = shop.prepared(SELL).await;
    let second = shop.prepared("INSERT INTO items VALUES ('nut', 1)").await;
    let database = text(&mut shop.admin, "SELECT current_database()").await;
    let read_only = format!(
        "ALTER DATABASE {database} SET default_transaction_read_only = on; \
         SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity WHERE datname = '{database}' AND pid <> pg_backend_pid()"
    );
    run(&mut shop.admin, &read_only).await.unwrap();
    let restarted = open(&shop.url).await.unwrap();
    assert_eq!(restarted.in_doubt().await.unwrap().len(), 2);
    assert_eq!(restarted.commit(&first).await.unwrap(), FinishResult::Applied);
    retry_until_ok(async || shop.store.commit(&second).await).await;
    assert_eq!(shop.count_of("bolt").await, "2");
    assert_eq!(shop.count_of("nut").await, "1");
}

/// `VACUUM FULL` waits for a prepared branch, and everything else that needs the table then waits behind it.
#[tokio::test(flavor = "multi_thread")]
async fn new_process_commits_while_vacuum_full_waits_for_the_markers() {
    let mut shop = PostgresShop::new(&SERVER).await;
    let branch = shop.prepared(SELL).await;
    let mut operator = connect(&shop.url).await;
    let recovering = async {
        retry_until_ok(
            async || match &*text(&mut shop.admin, dialect::COUNT_BLOCKED).await {
                "0" => Err("the vacuum is not waiting yet"),
                _ => Ok(()),
            },
        )
        .await;
        let restarted = open(&shop.url).await.unwrap();
        assert_eq!(restarted.commit(&branch).await.unwrap(), FinishResult::Applied);
    };
    let (vacuumed, ()) = tokio::join!(run(&mut operator, "VACUUM FULL synod.synod_branch"), recovering);
    vacuumed.unwrap();
}

/// D2, D3: a prepared branch survives a crash and the promotion of a standby.
#[tokio::test(flavor = "multi_thread")] // Covers D2, D3.
async fn prepared_branch_survives_crash_and_failover() {
    let server = PrivateServer::postgres().unwrap();
    let shop = PostgresShop::new(&server).await;
    let branch = shop.prepared(SELL).await;
    server.kill().unwrap();
    shop.store.commit(&branch).await.expect_err("the server is down");
    server.start().unwrap();
    let mut admin = connect(&shop.url).await;
    run(&mut admin, &format!("SET lock_timeout = 100; {SELL}"))
        .await
        .expect_err("the row is still locked");

    // Turn the server into a standby, which has the prepared branch but does not list it.
    let signal = text(
        &mut admin,
        "SELECT current_setting('data_directory') || '/standby.signal'",
    )
    .await;
    run(&mut admin, &format!("COPY (SELECT 1) TO '{signal}'"))
        .await
        .unwrap();
    server.stop().unwrap();
    server.start().unwrap();
    retry_until_ok(async || match shop.store.in_doubt().await {
        Err(rejection) if rejection.to_string().contains("standby") => Ok(()),
        other => Err(other),
    })
    .await;
    assert_snapshot!(open(&shop.url).await.expect_err("the server is a standby"));

    let mut admin = connect(&shop.url).await;
    run(&mut admin, "SELECT pg_promote()").await.unwrap();
    let listed = open(&shop.url).await.unwrap().in_doubt().await.unwrap();
    assert_eq!((listed.len(), listed[0].context.branch), (1, branch));
    retry_until_ok(async || shop.store.commit(&branch).await).await;
    assert_eq!(text(&mut admin, "SELECT count FROM items").await, "2");
}

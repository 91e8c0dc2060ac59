//! A database outage is retryable, whichever operation of a global transaction meets it.

use sqlx::AssertSqlSafe;
use synod::resource::ResourceManager;
use synod::stores::mysql::MySqlOptions;
use synod::stores::postgres::PostgresOptions;
use synod::testing::Coordinator;
use synod::{Error, Transaction};
use synod_conformance::PrivateServer;

#[tokio::test(flavor = "multi_thread")]
async fn postgres_outage_is_retryable_on_every_path() {
    let server = PrivateServer::postgres().unwrap();
    let url = server.create_database("outage").unwrap();
    let store = PostgresOptions::default().open(&url).await.unwrap();
    check_every_path(&server, store, async |tx| {
        sqlx::raw_sql(AssertSqlSafe("SELECT 1"))
            .execute(&mut **tx)
            .await
            .map(drop)
    })
    .await;
}

#[tokio::test]
async fn mysql_codes_of_outages_are_retryable() {
    let pool = sqlx::MySqlPool::connect(crate::mysql::SERVER.url())
        .await
        .unwrap();
    for (code, is_retryable) in [
        (1203, true),
        (1226, true),
        (1412, true),
        (1836, true),
        (3032, true),
        (1062, false),
    ] {
        let signal = format!("SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = {code}");
        let error = sqlx::raw_sql(AssertSqlSafe(signal))
            .execute(&pool)
            .await
            .unwrap_err();
        assert_eq!(synod::is_retryable(&error), is_retryable, "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn mysql_outage_is_retryable_on_every_path() {
    let server = crate::start_mysql().unwrap();
    let url = server.create_database("outage").unwrap();
    let store = MySqlOptions::default().open(&url).await.unwrap();
    check_every_path(&server, store, async |tx| {
        sqlx::raw_sql(AssertSqlSafe("SELECT 1"))
            .execute(&mut **tx)
            .await
            .map(drop)
    })
    .await;
}

async fn check_every_path<R: ResourceManager>(
    server: &PrivateServer,
    store: R,
    query: impl AsyncFn(&mut synod::BranchTransaction<R>) -> Result<(), sqlx::Error>,
) {
    let coordinator = Coordinator::start().await.unwrap();
    let participant = coordinator.participant().await.unwrap();
    let database = participant.attach(store).await.unwrap();
    // Begins the transaction's shared branch in a separate call.
    let begin_in_call = async |txn: &Transaction| {
        let method = "POST".parse().unwrap();
        let call = txn.start_call(&method, "a service").unwrap();
        let accepted = participant
            .accept_call(&method, &call.headers())
            .unwrap()
            .unwrap();
        accepted.join().begin_shared(&database).await.map(drop)
    };
    let [dedicated, shared, queued, new, new_shared] = [(); 5].map(|()| participant.begin());
    dedicated.begin(&database).await.unwrap().end();
    shared.begin_shared(&database).await.unwrap().end();
    let mut working = queued.begin_shared(&database).await.unwrap();
    server.kill().unwrap();

    let fail_statement = async {
        let error = query(&mut working).await.unwrap_err();
        assert!(synod::is_retryable(&error), "{error}");
        drop(working);
    };
    let (waiting, ()) = tokio::join!(biased; begin_in_call(&queued), fail_statement);
    let results: [(&str, Result<(), Error>); _] = [
        ("a call that waits for a shared branch", waiting),
        ("begin", new.begin(&database).await.map(drop)),
        ("second begin", new.begin(&database).await.map(drop)),
        ("commit after begin", new.commit().await.map(drop)),
        ("begin_shared", begin_in_call(&new_shared).await),
        ("second call on a shared branch", begin_in_call(&new_shared).await),
        ("prepare", dedicated.commit().await.map(drop)),
        ("prepare of a shared branch", shared.commit().await.map(drop)),
    ];
    let wrong: Vec<_> = results
        .iter()
        .filter(|(_, result)| !result.as_ref().is_err_and(synod::is_retryable))
        .collect();
    assert!(wrong.is_empty(), "{wrong:#?}");
}

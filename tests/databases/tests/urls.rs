//! No part of a database URL is ignored, and its files are read for each login.

use std::fs;
use std::time::Duration;

use sqlx::PgPool;
use synod::resource::{ResourceManager as _, RetryAdvice};
use synod::stores::mysql::MySqlDatabase;
use synod::stores::postgres::PostgresDatabase;
use synod_conformance::PrivateServer;
use synod_rigs::eventually;

use crate::database_cli::sql;
use crate::{CLUSTER_ID, branch};

#[tokio::test]
async fn parameter_that_the_driver_would_ignore_is_rejected() {
    let mut transcript = String::new();
    for (scheme, rest) in [
        ("postgres", "/shop?sslaccept=strict"),
        ("postgres", "/shop?password=x&hunter2=y"),
        ("postgres", "/shop?hunter2"),
        ("postgres", "/shop?sslmode=true"),
        ("postgres", "/shop?sslmode=require&sslrootcert=ca.pem"),
        ("postgres", "/shop?sslcert=a.pem&sslkey=b.pem"),
        ("postgres", "/shop?sslmode=require&ssl-mode=disable"),
        ("postgres", "/shop?application_name=a?sslmode=require"),
        ("postgres", "/shop#?sslmode=require"),
        ("postgres", "/shop?target_session_attrs=standby"),
        ("postgres", "/shop?host=a,b"),
        ("postgres", ",other/shop?port=1"),
        ("postgres", ",/shop"),
        ("mysql", "/shop?tls=true"),
        ("mysql", "/shop?sslMode=VERIFY_IDENTITY"),
        ("mysql", "/shop?password=hunter2"),
        ("mysql", "/shop?sslmode=verify-full"),
        ("mysql", "/shop?ssl-ca=ca.pem"),
        ("mysql", "/shop?ssl-mode=required&enable-cleartext-plugin=true"),
    ] {
        let url = format!("{scheme}://shop:hunter2@127.0.0.1:1{rest}");
        let error = match scheme {
            "postgres" => PostgresDatabase::open(&url).await.unwrap_err(),
            _ => MySqlDatabase::open(&url).await.unwrap_err(),
        };
        assert_eq!(error.retry_advice(), RetryAdvice::Permanent, "{url}: {error}");
        assert!(!error.to_string().contains("hunter2"), "{error}");
        transcript += &format!("{url}\n{error}\n\n");
    }
    synod_snapshots::assert_snapshot!(transcript);
}

#[tokio::test]
async fn host_can_be_a_parameter_as_in_libpq() {
    let server = &crate::postgres::SERVER;
    server.create_database("parameters").unwrap();
    let (host, port) = (server.address().ip(), server.address().port());
    for url in [
        format!("postgresql://postgres@/parameters?host={host}&port={port}"),
        format!("postgresql://postgres@:{port}/parameters?host={host}"),
    ] {
        PostgresDatabase::open(&url).await.unwrap();
    }
}

/// sqlx caches the certificate in its connect options.
#[tokio::test(flavor = "multi_thread")] // Covers D15.
async fn client_certificate_is_read_for_each_login() {
    let (server, directory) = (PrivateServer::postgres().unwrap(), tempfile::tempdir().unwrap());
    let admin = server.create_database("shop").unwrap();
    sql(&admin, "CREATE ROLE shop SUPERUSER LOGIN").await;
    let path = |name| directory.path().join(name).display().to_string();
    // One self-signed certificate serves the server, the client and the CA.
    let renew = async || {
        let issue = "COPY (SELECT WHERE false) TO PROGRAM 'openssl req -x509 -newkey ec -nodes -subj /CN=shop \
             -pkeyopt ec_paramgen_curve:P-256 -keyout server.key -out server.crt';
             COPY (VALUES ('host all postgres all trust'), ('hostssl all shop all cert')) TO PROGRAM 'cat > pg_hba.conf'";
        sql(&admin, issue).await;
        for name in ["server.crt", "server.key"] {
            let contents = sql(&admin, &format!("SELECT pg_read_file('{name}')")).await;
            fs::write(path(name), contents.concat()).unwrap();
        }
        server.stop().unwrap();
        server
            .start_with(&[("ssl", "on"), ("ssl_ca_file", "server.crt")])
            .unwrap();
    };
    renew().await;
    let (address, certificate, key) = (server.address(), path("server.crt"), path("server.key"));
    let url = format!("postgres://shop@{address}/shop?sslmode=require&sslcert={certificate}&sslkey={key}");
    let file = path("url");
    fs::write(&file, &url).unwrap();
    let own = PostgresDatabase::open(&format!("@{file}")).await.unwrap();
    let given = PostgresDatabase::open_pool(&PgPool::connect(&url).await.unwrap())
        .await
        .unwrap();

    renew().await;
    for store in [&own, &given] {
        eventually("a login", async || store.identity(Some(CLUSTER_ID)).await.ok()).await;
    }
    eventually("a login of the pool", async || own.pool().acquire().await.ok()).await;

    // The first branch needs new connections.
    fs::write(&key, "").unwrap();
    let (without_tls, _) = url.split_once('?').unwrap();
    for (contents, expected) in [
        (&*url, "cannot read `sslkey`"),
        (without_tls, "a weaker TLS mode"),
    ] {
        fs::write(&file, contents).unwrap();
        let error = own.begin(&branch(Duration::from_secs(60))).await.unwrap_err();
        assert!(
            synod::is_retryable(&error) && error.to_string().contains(expected),
            "{error}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")] // Covers D13.
async fn branch_that_is_prepared_before_a_switchover_commits_on_the_new_primary() {
    let old = PrivateServer::postgres().unwrap();
    sql(&old.create_database("shop").unwrap(), "CREATE TABLE orders ()").await;
    let new = old.start_standby().unwrap();
    crate::risks::accept(&format!("{}/shop", old.url()), "async-standby --initialize").await;
    let store = PostgresDatabase::open(&format!("{},{}/shop", old.url(), new.address()))
        .await
        .unwrap();
    store.identity(Some(CLUSTER_ID)).await.unwrap();
    let context = branch(Duration::from_secs(300));
    let mut tx = store.begin(&context).await.unwrap();
    let insert = || sqlx::raw_sql("INSERT INTO orders DEFAULT VALUES");
    insert().execute(&mut *tx).await.unwrap();
    store.prepare(&context, tx).await.unwrap();

    old.switch_over_to(&new).unwrap();
    insert().execute(store.pool()).await.unwrap();
    eventually("the commit", async || {
        let committed = store.commit(&context.branch).await;
        committed
            .inspect_err(|error| assert!(synod::is_retryable(error), "{error}"))
            .ok()
    })
    .await;
    assert_eq!(
        sql(
            &format!("{}/shop", new.url()),
            "SELECT count(*)::text FROM orders"
        )
        .await,
        ["2"]
    );
}

//! What the replicated log, a backup, a timeline and a public client learn of a failure (T31).

use std::path::Path;

use axum::extract;
use axum::response::Response;
use axum::{Router, routing::post};
use synod::axum::error_response;
use synod::{BoxError, Error, IncomingCall};
use synod_rigs::cluster::{Cluster, REPLICAS};
use synod_rigs::process::run;

use super::{INSERT, Server, Shop};
use crate::safe_defaults::{assert_mentions, warnings};

const CARD: &str = "4111-1111";
const EMAIL: &str = "ada@example.com";

fn contains(path: &Path, text: &str) -> bool {
    match path.read_dir() {
        Ok(mut entries) => entries.any(|entry| contains(&entry.unwrap().path(), text)),
        Err(_) => String::from_utf8_lossy(&std::fs::read(path).unwrap()).contains(text),
    }
}

#[tokio::test] // Covers T31.
async fn log_has_no_text_and_a_timeline_no_values() -> Result<(), BoxError> {
    let directory = tempfile::tempdir()?;
    let mut cluster = Cluster::new("private", directory.path()).with_stable_leader();
    cluster.start_all().await;
    let shop = Shop::start_with(cluster.participant().await, None).await?;
    let stock = shop.stock.clone();
    let hold = async move |txn: IncomingCall, extract::Path(card): extract::Path<String>| {
        let mut tx = txn.begin(&stock).await.map_err(|error| error_response(&error))?;
        for _ in 0..2 {
            let inserted = sqlx::query(INSERT).bind(&card).execute(&mut *tx).await;
            inserted.map_err(|error| error_response(&error))?;
        }
        Ok::<_, Response>(())
    };
    let routes = Router::new().route("/cards/{number}/holds", post(hold));
    let server = Server::start(routes.layer(shop.synod.axum_layer())).await?;

    let txn = shop.synod.begin();
    let gtid = txn.gtid().to_string();
    let response = txn.send(server.post(&format!("/cards/{CARD}/holds"))).await?;
    let status_error = response.error_for_status().unwrap_err();
    txn.abort(&format!("card declined for {EMAIL}: {status_error}"))
        .await?;

    let shown = run(cluster.cli_command(None, &["txn", "get", &gtid])).await;
    let shown = String::from_utf8(shown.stdout)?;
    let database_error = "[code 23505, table effects, constraint effects_pkey]";
    assert_mentions(
        &shown,
        &["card declined for ada@", "/cards/{number}/holds", database_error],
    );
    assert!(
        !shown.contains(CARD) && !shown.contains("duplicate key"),
        "{shown}"
    );

    let backup = directory.path().join("backup.state");
    assert_eq!(
        cluster.cli(&["backup", "--to", backup.to_str().unwrap()]).await.0,
        Some(0)
    );
    for path in REPLICAS.map(|id| cluster.data(id)).into_iter().chain([backup]) {
        assert!(!contains(&path, EMAIL), "{}", path.display());
    }
    let listed = cluster.cli(&["txn", "list", "--aborted"]).await.1.to_string();
    assert!(
        listed.contains("requested") && !listed.contains(EMAIL),
        "{listed}"
    );
    Ok(())
}

#[tokio::test]
async fn public_client_gets_only_a_reference_that_the_log_explains() -> Result<(), BoxError> {
    let victim = async || Error::Deadlock("another user's transaction holds `orders`".into());
    let server = Server::start(Router::new().route("/orders", post(victim))).await?;
    let mut body = serde_json::Value::Null;
    let log =
        warnings(async { body = server.post("/orders").send().await.unwrap().json().await.unwrap() }).await;
    assert_eq!(body["status"], 503);
    let detail = body["detail"].as_str().unwrap();
    let reference = detail.strip_prefix("the request failed; reference ").unwrap();
    assert_mentions(&log, &[reference, "another user's transaction"]);
    Ok(())
}

#[tokio::test]
async fn tls_mode_that_trusts_every_public_certificate_is_refused() {
    use synod::stores::{mysql::MySqlDatabase, postgres::PostgresDatabase};

    let url = "postgres://shop@127.0.0.1:1/shop?sslmode=verify-ca";
    let pool = sqlx::PgPool::connect_lazy(url).unwrap();
    let mysql_url = "mysql://shop@127.0.0.1:1/shop?ssl-mode=verify_ca";
    for (error, advice) in [
        (PostgresDatabase::open(url).await.unwrap_err(), "verify-full"),
        (
            PostgresDatabase::open_pool(&pool).await.unwrap_err(),
            "verify-full",
        ),
        (
            MySqlDatabase::open(mysql_url).await.unwrap_err(),
            "verify_identity",
        ),
    ] {
        assert_mentions(&error.to_string(), &["publicly trusted", advice]);
    }
}

//! Behavior that MariaDB has gained since 10.11. `./tests/run --integration newer-mariadb` runs these tests on 11.8.

use synod::BoxError;
use synod::inbox::{Delivery, Inbox};
use synod::outbox::Sink as _;
use synod::resource::ResourceManager as _;
use synod::stores::mysql::{Isolation, MySqlDatabase};
use synod_conformance::PrivateServer;
use synod_rigs::eventually;

use super::agent::Agent;
use super::{MySqlShop, SELL, SERVER, connect, open, run};
use crate::safe_defaults::{assert_mentions, attach_warnings};
use crate::{query, retry_until_ok};

/// `version` has the form of an executable comment's, such as 110200 for 11.2.
pub(super) async fn is_at_least(url: &str, version: &str) -> bool {
    let [found] = query(url, [&format!("SELECT 0 /*M!{version} + 1 */")])
        .await
        .unwrap();
    found == ["1"]
}

async fn warnings(url: &str) -> String {
    attach_warnings(async { MySqlDatabase::open(url).await.unwrap() }).await
}

#[tokio::test(flavor = "multi_thread")] // Covers E11, T36.
async fn online_alter_is_a_risk_and_both_remedies_keep_the_branch() -> Result<(), BoxError> {
    let server = PrivateServer::mariadb()?;
    let mut shop = MySqlShop::new(&server).await;
    let url = shop.url.clone();
    if !is_at_least(&url, "110200").await {
        assert_eq!(warnings(&url).await, "");
        return Ok(());
    }
    query(&url, ["SET GLOBAL old_mode = DEFAULT"]).await?;
    assert_mentions(&warnings(&url).await, &["LOCK=SHARED", "LOCK_ALTER_TABLE_COPY"]);
    let new = server.create_database("new")?;
    let rejection = open(&new).await.unwrap_err().to_string();
    assert_mentions(&rejection, &["--risk online-alter"]);
    let remedy = rejection
        .split('`')
        .find(|quoted| quoted.starts_with("SET GLOBAL"));
    query(&url, [remedy.unwrap()]).await?;
    open(&new).await?;

    for (old_mode, clause, expected) in [("", ", LOCK=SHARED", "2"), ("LOCK_ALTER_TABLE_COPY", "", "1")] {
        let branch = shop.prepared(SELL).await;
        // The restart detaches the branch.
        server.start_with(&[("old_mode", old_mode)])?;
        shop.store = open(&url).await?;
        let alter = format!("ALTER TABLE items FORCE, ALGORITHM=COPY{clause}");
        let committing = async {
            let waits = "SELECT 1 FROM information_schema.processlist WHERE info LIKE 'ALTER%' AND time > 1";
            eventually("the ALTER waits", async || {
                query(&url, [waits]).await.unwrap()[0].pop()
            })
            .await;
            retry_until_ok(async || shop.store.commit(&branch).await).await
        };
        tokio::join!(query(&url, [&alter]), committing).0?;
        assert_eq!(query(&url, ["SELECT count FROM items"]).await?, [[expected]]);
    }
    assert_eq!(warnings(&url).await, "");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn vector_index_is_warned_about_and_fails_the_prepare() -> Result<(), BoxError> {
    let mut shop = MySqlShop::new(&SERVER).await;
    if !is_at_least(&shop.url, "110700").await {
        return Ok(());
    }
    let create =
        "CREATE TABLE images (id INT PRIMARY KEY, embedding VECTOR(1) NOT NULL, VECTOR INDEX (embedding))";
    run(&mut shop.admin, create).await?;
    assert_mentions(&warnings(&shop.url).await, &["images", "vector index"]);
    let (context, mut tx) = shop.begin().await;
    run(&mut tx, SELL).await?;
    run(&mut tx, "INSERT INTO images VALUES (1, VEC_FromText('[1]'))").await?;
    shop.store
        .prepare(&context, tx)
        .await
        .expect_err("the index has no two-phase commit");
    assert_eq!(shop.store.in_doubt().await?, []);
    assert_eq!(shop.bolts().await, 3);
    Ok(())
}

/// E10: unlike a duplicate key, error 1020 rolls the whole transaction back.
#[tokio::test(flavor = "multi_thread")] // Covers E10.
async fn work_that_ignores_a_snapshot_conflict_writes_nothing() -> Result<(), BoxError> {
    async fn work(tx: &mut sqlx::MySqlConnection, url: &str, item: &str) -> Result<(), BoxError> {
        let insert = format!("INSERT IGNORE INTO items VALUES ('{item}', 0)");
        run(tx, "SELECT * FROM items").await?;
        query(url, [&insert]).await?;
        let _conflict = run(tx, &insert).await;
        let _rejected = run(tx, SELL).await;
        Ok(())
    }
    let mut shop = MySqlShop::new(&SERVER).await;
    if !is_at_least(&shop.url, "110602").await {
        return Ok(());
    }
    shop.store = shop.store.isolation(Isolation::RepeatableRead);
    let (context, mut tx) = shop.begin().await;
    work(&mut tx, &shop.url, "nut").await?;
    shop.store
        .prepare(&context, tx)
        .await
        .expect_err("the branch was rolled back");

    let url = shop.url.clone();
    let inbox = Inbox::builder(&shop.store, "shop").handle("sold", move |_, mut tx| {
        let url = url.clone();
        async move { work(&mut tx, &url, "washer").await }
    });
    let sent = inbox
        .open()
        .await?
        .send(vec![Delivery::new("orders", "1", "sold")])
        .await;
    sent.expect_err("the handler was rolled back");
    assert_eq!(shop.bolts().await, 3);
    Ok(())
}

/// Other agents find an overdue transaction by its id in the process list. On 11.8, detaching a branch sets
/// `pseudo_thread_id`, and with it `CONNECTION_ID()`, to 0.
#[tokio::test(flavor = "multi_thread")] // Covers T24.
async fn connection_that_has_detached_a_branch_publishes_under_its_real_id() -> Result<(), BoxError> {
    let shop = MySqlShop::new(&SERVER).await;
    let agent = Agent::start(&shop.url).await?;
    let mut connection = connect(&shop.url).await;
    run(
        &mut connection,
        "SET @id = CONNECTION_ID() /*M! , pseudo_thread_id = 0 */",
    )
    .await?;
    let (_wire, [begin, _]) = agent.begin_barrier().await?;
    run(&mut connection, &begin).await?;
    let is_published = "SELECT CAST(IS_USED_LOCK(CONCAT('synod.open.', @id)) <=> @id AS SIGNED)";
    assert_eq!(
        sqlx::query_scalar::<_, i64>(is_published)
            .fetch_one(&mut connection)
            .await?,
        1
    );
    Ok(())
}

//! Validation of server settings and roles.

use std::time::Duration;

use synod::resource::{FinishResult, PrepareResult, ResourceManager as _, RetryAdvice};
use synod::stores::postgres::PostgresOptions;
use synod_conformance::PrivateServer;
use synod_snapshots::{assert_snapshot, transcript};

use super::{PostgresShop, SERVER, connect, open, run, text};
use crate::{CLUSTER_ID, branch};

/// Lists the schemas that have Synod's tables.
const SCHEMAS: &str =
    "SELECT string_agg(DISTINCT schemaname::text, ' ') FROM pg_tables WHERE tablename LIKE 'synod%'";

/// Creates a role without privileges and returns a URL that connects as that role.
async fn role(shop: &mut PostgresShop, name: &str) -> String {
    run(&mut shop.admin, &format!("CREATE ROLE {name} LOGIN"))
        .await
        .unwrap();
    shop.url.replace("postgres@", &format!("{name}@"))
}

#[tokio::test(flavor = "multi_thread")]
async fn server_without_durable_prepare_is_rejected() {
    let transcript = transcript!();
    let server = PrivateServer::postgres().unwrap();
    let url = server.create_database("shop").unwrap();
    // The checks also apply to a database that is already bound.
    open(&url).await.unwrap();
    for (setting, value) in [
        ("max_prepared_transactions", "0"),
        ("max_prepared_transactions", "63"),
        ("fsync", "off"),
    ] {
        server.start_with(&[(setting, value)]).unwrap();
        transcript.add(
            format!("{setting} = {value}"),
            open(&url).await.expect_err(setting),
        );
        // An outbox needs durable commits, but no prepared transactions.
        let unattached = PostgresOptions::default().open(&url).await;
        assert_eq!(
            unattached.is_ok(),
            setting == "max_prepared_transactions",
            "{unattached:?}"
        );
    }
    server.start().unwrap();
    open(&url).await.unwrap();
}

/// D9: several processes open a new database at the same time.
#[tokio::test(flavor = "multi_thread")] // Covers D9.
async fn concurrent_opens_share_one_identity() {
    let url = SERVER.create_database("started_together").unwrap();
    let starts: Vec<_> = (0..10)
        .map(|_| {
            tokio::spawn({
                let url = url.clone();
                async move { open(&url).await.unwrap().identity(None).await.unwrap() }
            })
        })
        .collect();
    let mut identities = Vec::new();
    for start in starts {
        identities.push(start.await.unwrap());
    }
    identities.dedup();
    assert_eq!(identities.len(), 1, "{identities:?}");
}

/// D4: the documented privileges are sufficient.
#[tokio::test(flavor = "multi_thread")] // Covers D4.
async fn documented_privileges_are_sufficient() {
    let transcript = transcript!();
    let mut shop = PostgresShop::new(&SERVER).await;
    let url = role(&mut shop, "seller").await;
    transcript.add("no privileges", open(&url).await.unwrap_err());
    let grants = "GRANT USAGE ON SCHEMA synod TO seller; GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public, synod TO seller; \
         GRANT USAGE ON ALL SEQUENCES IN SCHEMA public, synod TO seller; CREATE ROLE clerk_of_seller; GRANT clerk_of_seller TO seller; \
         GRANT ALL ON items TO clerk_of_seller";
    run(&mut shop.admin, grants).await.unwrap();
    shop.store = open(&url).await.unwrap();

    // A prepared branch is owned by the role that is current at prepare time, and only that role can finish
    // it.
    let ours = shop
        .prepared("SET LOCAL ROLE clerk_of_seller; UPDATE items SET count = 1")
        .await;
    assert_eq!(shop.store.commit(&ours).await.unwrap(), FinishResult::Applied);
    assert_eq!(shop.count_of("bolt").await, "1");

    let _ = shop.prepared("UPDATE items SET count = 0").await;
    let other = role(&mut shop, "buyer").await;
    run(
        &mut shop.admin,
        "GRANT ALL ON ALL TABLES IN SCHEMA public, synod TO buyer; GRANT ALL ON ALL SEQUENCES IN SCHEMA public, synod TO buyer; \
         GRANT USAGE ON SCHEMA synod TO buyer",
    )
    .await
    .unwrap();
    transcript.add("another role's branch", open(&other).await.unwrap_err());
}

#[tokio::test(flavor = "multi_thread")] // Covers D4.
async fn login_finishes_the_branches_of_another_with_their_shared_role() {
    let transcript = transcript!();
    let mut shop = PostgresShop::new(&SERVER).await;
    let (blue, green) = (role(&mut shop, "blue").await, role(&mut shop, "green").await);
    let options = PostgresOptions::default().schema("shared").role("The Shop");
    // Each error names the statement that leads to the next.
    for case in ["no role", "no termination", "no schema"] {
        let error = options.clone().open(&blue).await.unwrap_err().to_string();
        let remedy = error.split("run `").nth(1).unwrap().split('`').next().unwrap();
        run(&mut shop.admin, remedy).await.expect(case);
    }
    transcript.add("no member", options.clone().open(&green).await.unwrap_err());
    transcript.add("a superuser", options.clone().open(&shop.url).await.unwrap_err());
    let setup = r#"GRANT "The Shop" TO green; GRANT ALL ON items TO blue;
        CREATE FUNCTION note() RETURNS TRIGGER LANGUAGE plpgsql
            AS 'BEGIN INSERT INTO items VALUES (current_user, 1); RETURN NULL; END';
        CREATE CONSTRAINT TRIGGER note AFTER UPDATE ON items INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION note()"#;
    run(&mut shop.admin, setup).await.unwrap();

    // Only the login has privileges on the table, so the work and its deferred trigger must run as the login.
    shop.store = options.clone().open(&blue).await.unwrap();
    shop.store.identity(Some(CLUSTER_ID)).await.unwrap();
    drop(shop.begin().await);
    let aborted = shop.prepared("INSERT INTO items VALUES ('nut', 1)").await;
    let committed = shop.prepared("UPDATE items SET count = 2").await;
    shop.store = options.clone().open(&green).await.unwrap();
    shop.store.identity(Some(CLUSTER_ID)).await.unwrap();
    run(&mut shop.admin, "REVOKE ALL ON items FROM blue; DROP ROLE blue")
        .await
        .unwrap();
    assert_eq!(
        shop.store.commit(&committed).await.unwrap(),
        FinishResult::Applied
    );
    assert_eq!(shop.store.abort(&aborted).await.unwrap(), FinishResult::Applied);
    assert_eq!(
        [shop.count_of("blue").await, shop.count_of("nut").await],
        ["1", ""]
    );

    run(&mut shop.admin, "ALTER ROLE green SET role = 'The Shop'")
        .await
        .unwrap();
    shop.store = options.clone().open(&green).await.unwrap();
    let last = shop.prepared("SELECT 1").await;
    assert_eq!(shop.store.commit(&last).await.unwrap(), FinishResult::Applied);

    run(
        &mut shop.admin,
        "ALTER TABLE shared.synod_resource OWNER TO green",
    )
    .await
    .unwrap();
    transcript.add("a login's tables", options.open(&green).await.unwrap_err());
}

/// Only a superuser can finish a branch whose role was dropped.
#[tokio::test(flavor = "multi_thread")]
async fn branch_of_dropped_role_is_reported() {
    let mut shop = PostgresShop::new(&SERVER).await;
    let (gone, other) = (
        role(&mut shop, "gone_soon").await,
        role(&mut shop, "other_role").await,
    );
    let grants = "GRANT ALL ON ALL TABLES IN SCHEMA public, synod TO gone_soon, other_role; GRANT ALL ON ALL SEQUENCES IN SCHEMA public, synod TO gone_soon, \
                  other_role; GRANT USAGE ON SCHEMA synod TO gone_soon, other_role";
    run(&mut shop.admin, grants).await.unwrap();
    shop.store = open(&gone).await.unwrap();
    let _ = shop.prepared("INSERT INTO items VALUES ('nut', 1)").await;
    run(&mut shop.admin, "DROP OWNED BY gone_soon; DROP ROLE gone_soon")
        .await
        .expect("dropped");
    assert_snapshot!(open(&other).await.expect_err("the role cannot finish the branch"));
    open(&shop.url).await.unwrap();
}

/// D10: a new branch does not fail because the server has terminated idle connections.
#[tokio::test(flavor = "multi_thread")]
async fn terminated_idle_connections_are_replaced() {
    let mut shop = PostgresShop::new(&SERVER).await;
    let others = [shop.begin().await, shop.begin().await, shop.begin().await];
    drop(others);
    let end = "SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()";
    tokio::time::sleep(Duration::from_millis(100)).await;
    run(&mut shop.admin, end).await.unwrap();
    for _ in 0..4 {
        shop.prepared("INSERT INTO items VALUES (gen_random_uuid()::text, 1)")
            .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_or_non_postgres_url_is_rejected() {
    for (url, expected) in [
        ("mysql://root@127.0.0.1/shop", "`postgres://user@host/database`"),
        ("postgres://shop@127.0.0.1:port/shop", "invalid database URL"),
        (
            &*format!("{}/nowhere", SERVER.url()),
            "database \"nowhere\" does not exist",
        ),
    ] {
        let rejection = open(url).await.expect_err(url);
        assert!(rejection.to_string().contains(expected), "{url}: {rejection}");
        assert_eq!(rejection.retry_advice(), RetryAdvice::Permanent, "{url}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn system_tables_can_use_dedicated_schema() {
    let url = SERVER.create_database("with_schema").unwrap();
    let mut admin = connect(&url).await;
    run(&mut admin, "CREATE TABLE items (name TEXT)").await.unwrap();
    let store = PostgresOptions::default()
        .schema("Synod's own")
        .open(&url)
        .await
        .unwrap();
    store.identity(Some(crate::CLUSTER_ID)).await.unwrap();
    let context = branch(Duration::from_secs(60));
    let mut tx = store.begin(&context).await.unwrap();
    run(&mut tx, "INSERT INTO items VALUES ('bolt')").await.unwrap();
    let vote = store.prepare(&context, tx).await;
    assert!(matches!(vote, Ok(PrepareResult::Durable)), "{vote:?}");
    assert_eq!(
        store.commit(&context.branch).await.unwrap(),
        FinishResult::Applied
    );
    assert_eq!(text(&mut admin, SCHEMAS).await, "Synod's own");
}

/// D4: either of the suggested statements is sufficient.
#[tokio::test(flavor = "multi_thread")] // Covers D4.
async fn role_that_cannot_create_the_schema_is_told_what_it_needs() {
    for (name, fix) in [
        ("creator", "GRANT CREATE ON DATABASE creator TO creator"),
        ("tenant", "CREATE SCHEMA synod AUTHORIZATION tenant"),
    ] {
        let url = SERVER.create_database(name).unwrap();
        let mut admin = connect(&url).await;
        run(&mut admin, &format!("CREATE ROLE {name} LOGIN"))
            .await
            .unwrap();
        let url = url.replace("postgres@", &format!("{name}@"));
        let rejection = open(&url).await.expect_err(name).to_string();
        assert!(rejection.contains(fix), "{rejection}");
        run(&mut admin, fix).await.unwrap();
        open(&url).await.unwrap();
        assert_eq!(text(&mut admin, SCHEMAS).await, "synod");
    }
}

/// J9: builds before 0.1.0 put the tables there by default.
#[tokio::test(flavor = "multi_thread")] // Covers J9.
async fn tables_in_the_applications_schema_are_not_ignored() {
    let url = SERVER.create_database("in_public").unwrap();
    let open_in = async |schema| PostgresOptions::default().schema(schema).open(&url).await;
    open_in("public").await.unwrap();
    let rejection = open(&url).await.expect_err("the tables are elsewhere");
    assert!(
        rejection.to_string().contains("`public` has `synod_…` tables"),
        "{rejection}"
    );
    assert_eq!(text(&mut connect(&url).await, SCHEMAS).await, "public");
    open_in("synod").await.expect("a second service names its schema");
}

//! Which servers and which roles are accepted.

use std::time::Duration;

use synod::resource::{Effect, Prepared, Remedy, ResourceManager as _};
use synod::stores::postgres::PostgresOptions;
use synod_conformance::PrivateServer;

use super::{SERVER, Shop, connect, open, run};
use crate::branch;

/// Makes a role without any rights, and returns a URL for it.
async fn role(shop: &mut Shop, name: &str) -> String {
    run(&mut shop.admin, &format!("CREATE ROLE {name} LOGIN"))
        .await
        .unwrap();
    shop.url.replace("postgres@", &format!("{name}@"))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_would_forget_votes_is_refused() {
    let server = PrivateServer::postgres().unwrap();
    let url = server.create_database("shop").unwrap();
    for (setting, value, mended_by) in [
        (
            "max_prepared_transactions",
            "0",
            "ALTER SYSTEM SET max_prepared_transactions = 64",
        ),
        (
            "max_prepared_transactions",
            "63",
            "ALTER SYSTEM SET max_prepared_transactions = 64",
        ),
        ("fsync", "off", "ALTER SYSTEM SET fsync = on"),
        (
            "synchronous_commit",
            "off",
            "ALTER ROLE postgres SET synchronous_commit = on",
        ),
    ] {
        server.start_with(&[(setting, value)]).unwrap();
        let refusal = open(&url).await.expect_err(setting).to_string();
        assert!(refusal.contains(mended_by), "{refusal}");
    }
    server.start().unwrap();
    open(&url).await.unwrap();
}

/// D9: several processes open a new database at the same time.
#[tokio::test(flavor = "multi_thread")]
async fn processes_that_start_together_make_one_database() {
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

/// D4: the role needs no more rights than the documentation says.
#[tokio::test(flavor = "multi_thread")]
async fn a_role_with_the_documented_rights_will_do() {
    let mut shop = Shop::new(&SERVER).await;
    let url = role(&mut shop, "seller").await;
    let refusal = open(&url).await.expect_err("it may do nothing").to_string();
    assert!(
        refusal.contains("GRANT USAGE ON SCHEMA public TO seller"),
        "{refusal}"
    );
    let rights = "GRANT USAGE ON SCHEMA public TO seller; GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO seller; \
         GRANT USAGE ON ALL SEQUENCES IN SCHEMA public TO seller; CREATE ROLE clerk_of_seller; GRANT clerk_of_seller TO seller; \
         GRANT ALL ON items TO clerk_of_seller";
    run(&mut shop.admin, rights).await.unwrap();
    shop.store = open(&url).await.unwrap();

    // A branch belongs to the role that is set when it votes, and only that role can finish it.
    let (ours, _) = shop
        .prepared("SET LOCAL ROLE clerk_of_seller; UPDATE items SET count = 1")
        .await;
    assert_eq!(shop.store.commit(&ours, 0).await.unwrap(), Effect::Applied);
    assert_eq!(shop.count_of("bolt").await, "1");

    let (_, _) = shop.prepared("UPDATE items SET count = 0").await;
    let other = role(&mut shop, "buyer").await;
    run(
        &mut shop.admin,
        "GRANT ALL ON ALL TABLES IN SCHEMA public TO buyer; GRANT ALL ON ALL SEQUENCES IN SCHEMA public TO buyer",
    )
    .await
    .unwrap();
    let refusal = open(&other)
        .await
        .expect_err("it could not finish that branch")
        .to_string();
    assert!(
        refusal.contains("role `buyer` cannot finish") && refusal.contains("role `seller`"),
        "{refusal}"
    );
}

/// Then only a superuser can finish the branch.
#[tokio::test(flavor = "multi_thread")]
async fn a_branch_whose_role_was_dropped_is_named() {
    let mut shop = Shop::new(&SERVER).await;
    let (gone, other) = (
        role(&mut shop, "gone_soon").await,
        role(&mut shop, "other_role").await,
    );
    let rights = "GRANT ALL ON ALL TABLES IN SCHEMA public TO gone_soon, other_role; GRANT ALL ON ALL SEQUENCES IN SCHEMA public TO gone_soon, \
                  other_role";
    run(&mut shop.admin, rights).await.unwrap();
    shop.store = open(&gone).await.unwrap();
    let (_, _) = shop.prepared("INSERT INTO items VALUES ('nut', 1)").await;
    run(&mut shop.admin, "DROP OWNED BY gone_soon; DROP ROLE gone_soon")
        .await
        .expect("dropped");
    let refusal = open(&other)
        .await
        .expect_err("it could not finish that branch")
        .to_string();
    assert!(refusal.contains("only a superuser can finish it"), "{refusal}");
    open(&shop.url).await.unwrap();
}

/// D10: the server may have ended idle connections. A new branch does not fail because of that.
#[tokio::test(flavor = "multi_thread")]
async fn connections_that_were_ended_while_idle_are_replaced() {
    let mut shop = Shop::new(&SERVER).await;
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
async fn a_url_of_another_database_or_a_wrong_one_is_refused() {
    for (url, why) in [
        ("mysql://root@127.0.0.1/shop", "`postgres://user@host/database`"),
        ("postgres://shop@127.0.0.1:port/shop", "cannot be read"),
        (
            &*format!("{}/nowhere", SERVER.url()),
            "database \"nowhere\" does not exist",
        ),
    ] {
        let refusal = open(url).await.expect_err(url);
        assert!(refusal.to_string().contains(why), "{url}: {refusal}");
        assert_eq!(refusal.remedy(), Remedy::Fix, "{url}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn our_tables_may_lie_in_a_schema_of_their_own() {
    let url = SERVER.create_database("with_schema").unwrap();
    let options = || PostgresOptions::default().schema("Synod's own");
    let refusal = options()
        .open(&url)
        .await
        .expect_err("it is not there")
        .to_string();
    assert!(refusal.contains("CREATE SCHEMA"), "{refusal}");
    let mut admin = connect(&url).await;
    run(
        &mut admin,
        "CREATE SCHEMA \"Synod's own\"; CREATE TABLE items (name TEXT)",
    )
    .await
    .unwrap();
    let store = options().open(&url).await.unwrap();
    store.identity(Some(crate::LINEAGE)).await.unwrap();
    let context = branch(Duration::from_secs(60));
    let mut tx = store.begin(&context).await.unwrap();
    run(&mut tx, "INSERT INTO items VALUES ('bolt')").await.unwrap();
    let vote = store.prepare(&context, tx).await;
    assert!(matches!(vote, Ok(Prepared::Durable { .. })), "{vote:?}");
    assert_eq!(store.commit(&context.branch, 0).await.unwrap(), Effect::Applied);
    run(&mut admin, "SELECT id FROM public.synod_resource")
        .await
        .expect_err("there is none");
}

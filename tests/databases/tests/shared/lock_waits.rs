//! A branch that waits for a lock can name its blocker, and a message its transaction. This file is a submodule of both
//! `postgres` and `mysql`, so each test runs against both.

use std::sync::atomic::Ordering;
use std::time::Duration;

use synod::outbox::{Admin, Consumer, Message, MessageFilter, Outbox, OutboxStore as _, sink_fn};
use synod::resource::{Blocker, BranchContext, ResourceManager as _};
use synod_rigs::eventually;
use tokio::task::JoinHandle;

use super::dialect::{Options, Store};
use super::{SELL, SERVER, connect, run};
use crate::{CLUSTER_ID, COUNT, branch};

const LONG_TIMEOUT: Duration = Duration::from_secs(300);

/// Returns the URL of a new database, and two processes' handles for it.
async fn create_shop() -> (String, [Store; 2]) {
    let name = format!("lock_waits_{}", COUNT.fetch_add(1, Ordering::Relaxed));
    let url = SERVER.create_database(&name).unwrap();
    let items = "CREATE TABLE items (name VARCHAR(40) PRIMARY KEY, count BIGINT); INSERT INTO items VALUES ('bolt', 3)";
    run(&mut connect(&url).await, items).await.unwrap();
    let open = async || {
        let store = Options::default()
            .lock_timeout(LONG_TIMEOUT)
            .open(&url)
            .await
            .unwrap();
        store.identity(Some(CLUSTER_ID)).await.unwrap();
        store
    };
    let stores = [open().await, open().await];
    (url, stores)
}

/// Starts a branch that sells the bolt, and rolls back.
fn start_waiter(store: &Store) -> (BranchContext, JoinHandle<()>) {
    let (store, context) = (store.clone(), branch(LONG_TIMEOUT));
    let own = context.clone();
    let selling = tokio::spawn(async move {
        let mut tx = store.begin(&own).await.unwrap();
        sqlx::query(SELL).execute(&mut *tx).await.unwrap();
    });
    (context, selling)
}

#[tokio::test(flavor = "multi_thread")]
async fn every_waiter_in_a_queue_names_the_open_or_prepared_branch_at_its_head() {
    let (_, [store, other_process]) = create_shop().await;
    let holder = branch(LONG_TIMEOUT);
    let mut tx = store.begin(&holder).await.unwrap();
    run(&mut tx, SELL).await.unwrap();
    let wait_for_name = async |store: &Store, waiter: &BranchContext| {
        eventually("the waiter names the holder", async || {
            // The holder is slow too, so its transaction asks as well.
            assert_eq!(store.blocker(&holder.branch).await, None);
            let blocker = store.blocker(&waiter.branch).await;
            (blocker == Some(Blocker::Transaction(holder.branch.gtid))).then_some(())
        })
        .await;
    };
    let (first, first_task) = start_waiter(&store);
    wait_for_name(&store, &first).await;
    let (second, second_task) = start_waiter(&store);
    wait_for_name(&store, &second).await;

    store.prepare(&holder, tx).await.unwrap();
    let (third, third_task) = start_waiter(&other_process);
    wait_for_name(&other_process, &third).await;
    store.commit(&holder.branch).await.unwrap();
    for task in [first_task, second_task, third_task] {
        task.await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn waiter_names_a_local_session() {
    let (url, [store, _]) = create_shop().await;
    let mut session = connect(&url).await;
    run(&mut session, &format!("BEGIN; {SELL}")).await.unwrap();
    let select = match url.starts_with("postgres:") {
        true => {
            "SELECT format('%s (user %s, application %s)', pg_backend_pid(), session_user, \
             set_config('application_name', 'psql', false))"
        }
        false => "SELECT concat(CONNECTION_ID(), ' (user ', substring_index(USER(), '@', 1), ')')",
    };
    let name: String = sqlx::query_scalar(select).fetch_one(&mut session).await.unwrap();
    let (waiter, task) = start_waiter(&store);
    let blocker = eventually("the waiter has a blocker", async || {
        store.blocker(&waiter.branch).await
    })
    .await;
    assert_eq!(blocker, Blocker::Other(format!("the local session {name}")));
    run(&mut session, "ROLLBACK").await.unwrap();
    task.await.unwrap();
}

/// On MariaDB, both readers have the transaction id 0.
#[tokio::test(flavor = "multi_thread")]
async fn waiter_behind_a_shared_lock_never_names_an_unrelated_reader() {
    let (url, [store, _]) = create_shop().await;
    let is_postgres = url.starts_with("postgres:");
    let share = if is_postgres {
        "FOR SHARE"
    } else {
        "LOCK IN SHARE MODE"
    };
    let (mut holder, mut bystander) = (connect(&url).await, connect(&url).await);
    run(&mut holder, "INSERT INTO items VALUES ('nut', 1)")
        .await
        .unwrap();
    for (session, item) in [(&mut holder, "bolt"), (&mut bystander, "nut")] {
        let read = format!("BEGIN; SELECT count FROM items WHERE name = '{item}' {share}");
        run(session, &read).await.unwrap();
    }
    let select = match (is_postgres, crate::is_mariadb()) {
        (true, _) => "SELECT concat('the local session ', pg_backend_pid(), ' ')",
        (false, false) => "SELECT concat('the local session ', CONNECTION_ID(), ' ')",
        (false, true) => "SELECT 'a transaction that holds only shared locks'",
    };
    let expected: String = sqlx::query_scalar(select).fetch_one(&mut holder).await.unwrap();
    let (waiter, task) = start_waiter(&store);
    let blocker = eventually("the waiter has a blocker", async || {
        store.blocker(&waiter.branch).await
    })
    .await;
    assert!(blocker.to_string().starts_with(&expected), "{blocker}");
    run(&mut holder, "ROLLBACK").await.unwrap();
    task.await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn message_has_the_gtid_of_its_own_branch_only() {
    let (url, [store, _]) = create_shop().await;
    let consumer = Consumer::new("billing", sink_fn(|_| async { Ok(()) })).topic("sold");
    let outbox = Outbox::builder(&store)
        .consumer(consumer)
        .open_without_relay()
        .await
        .unwrap();
    let publish_in_sql = match url.starts_with("postgres:") {
        true => "SELECT synod.publish('sold', 'b'::text)",
        false => "CALL synod_publish('sold', 'b', NULL, NULL, NULL)",
    };
    let contexts = [(); 2].map(|()| branch(LONG_TIMEOUT));
    for context in &contexts {
        let mut tx = store.begin(context).await.unwrap();
        outbox
            .publish(&mut tx, Message::new("sold", "a").key("k"))
            .await
            .unwrap();
        run(&mut tx, publish_in_sql).await.unwrap();
        store.prepare(context, tx).await.unwrap();
        store.commit(&context.branch).await.unwrap();
    }
    let mut local = store.pool().begin().await.unwrap();
    outbox
        .publish(&mut local, Message::new("sold", "c"))
        .await
        .unwrap();
    local.commit().await.unwrap();

    let [first, second] = contexts.map(|context| Some(context.branch.gtid));
    let (admin, mut filter) = (Admin::outbox(&store), MessageFilter::default());
    for (selected, expected) in [
        (None, &[first, first, second, second, None][..]),
        (second, &[second, second]),
    ] {
        filter.gtid = selected;
        let gtids = admin
            .list(&filter)
            .await
            .unwrap()
            .into_iter()
            .map(|message| message.gtid);
        assert_eq!(Vec::from_iter(gtids), expected);
    }

    // Each discard is found by its transaction.
    assert_eq!(
        admin
            .unsubscribe("billing", None, "ada", "retired")
            .await
            .unwrap(),
        5
    );
    for (selected, count) in [(first, 2), (second, 2), (None, 6)] {
        let records = store.outbox_tables().audit_log(selected, None, 10).await.unwrap();
        assert_eq!(records.len(), count, "{records:?}");
    }
}

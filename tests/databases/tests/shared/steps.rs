//! Tests of TCC and saga steps with several instances of a service. This file is a submodule of the module of each
//! database. `participant/tests/steps` has the tests that do not depend on the database.

use std::time::Duration;

use synod::outbox::DeadLetterPolicy;
use synod::steps::{StepStore as _, simulation};
use synod::{TransactionHandle, TransactionStatus};
use synod_conformance::PrivateServer;
use synod_participant_core::step::Intent;
use synod_rigs::STEP_TIMEOUT;
use synod_rigs::provider::Provider;

use super::administration::start_server;
use super::dialect::{Isolation, Options, Store};
use super::instances::call;
use super::{SELL, SERVER, connect, run};
use crate::steps::{ChildInstance, Coordinator, Instance, begin, fast_forward};

/// A coordinator, a provider, and a database with 100 bolts.
struct Shop {
    coordinator: Coordinator,
    provider: Provider,
    url: String,
}

impl Shop {
    async fn new(server: &PrivateServer, name: &str) -> Self {
        let url = server.create_database(&format!("steps_{name}")).unwrap();
        let items = "CREATE TABLE items (name VARCHAR(40) PRIMARY KEY, count BIGINT); \
                     INSERT INTO items VALUES ('bolt', 100)";
        run(&mut connect(&url).await, items).await.unwrap();
        Self {
            coordinator: Coordinator::start().await,
            provider: Provider::default(),
            url,
        }
    }

    async fn instance(&self) -> Instance<Store> {
        self.instance_on(Store::open(&self.url).await.unwrap()).await
    }

    async fn instance_on(&self, store: Store) -> Instance<Store> {
        Instance::start(&self.coordinator, store, &self.provider).await
    }

    /// Waits for the outcome of any branch that has sold a bolt.
    async fn stock(&self) -> i64 {
        let query = sqlx::query_scalar("SELECT count FROM items FOR UPDATE");
        query.fetch_one(&mut connect(&self.url).await).await.unwrap()
    }
}

/// Sells a bolt, and runs a step while the branch holds its connection and its snapshot.
async fn sell(instance: &Instance<Store>, txn: &TransactionHandle, name: &str) {
    let mut tx = txn.begin(&instance.database).await.unwrap();
    run(&mut tx, "SELECT count FROM items").await.unwrap();
    run(&mut tx, SELL).await.unwrap();
    instance.pay(txn, name).await;
    tx.end();
}

/// The level applies to the application's branch, which occupies the only connection, and to the steps' handle.
#[tokio::test]
async fn steps_work_at_every_isolation_level() {
    let levels = [
        Isolation::ReadCommitted,
        Isolation::RepeatableRead,
        Isolation::Serializable,
    ];
    for level in levels {
        let shop = Shop::new(&SERVER, &format!("{level:?}").to_lowercase()).await;
        let store = Options::default()
            .max_connections(1)
            .open(&shop.url)
            .await
            .unwrap();
        let instance = shop.instance_on(store.isolation(level)).await;
        let txn = begin(&instance.participant);
        sell(&instance, &txn, "a").await;
        txn.commit().await.unwrap();
        assert_eq!(shop.provider.idle(&instance.database).await, "try a, confirm a");

        let txn = begin(&instance.participant);
        sell(&instance, &txn, "b").await;
        txn.abort("the order was cancelled").await.unwrap();
        let effects = shop.provider.idle(&instance.database).await;
        assert_eq!(
            (&*effects, shop.stock().await),
            ("try a, confirm a, try b, cancel b", 99)
        );
    }
}

/// The steps are confirmed in the application's branch, after whatever that has done.
#[tokio::test] // Covers T18.
async fn steps_survive_the_savepoints_and_settings_of_the_applications_branch() {
    let shop = Shop::new(&SERVER, "hosted").await;
    let instance = shop.instance().await;
    let txn = begin(&instance.participant);
    let mut tx = txn.begin(&instance.database).await.unwrap();
    run(&mut tx, &format!("{SELL}; SAVEPOINT before_step"))
        .await
        .unwrap();
    for name in ["a", "'\\é␀"] {
        instance.pay(&txn, name).await;
    }
    run(&mut tx, "ROLLBACK TO SAVEPOINT before_step").await.unwrap();
    if shop.url.starts_with("postgres") {
        // PostgreSQL 19 no longer allows nonstandard strings.
        let settings = "SET LOCAL search_path = ''; SELECT set_config('standard_conforming_strings', 'off', true) \
                        WHERE current_setting('server_version_num')::int < 190000; SET LOCAL ROLE pg_monitor";
        run(&mut tx, settings).await.unwrap();
    } else {
        let settings = "SET NAMES latin1, sql_mode = 'ANSI,NO_BACKSLASH_ESCAPES', sql_select_limit = 0, \
                        foreign_key_checks = 0; USE information_schema";
        run(&mut tx, settings).await.unwrap();
    }
    tx.end();
    txn.commit().await.unwrap();
    let effects = shop.provider.idle(&instance.database).await;
    let mut effects = Vec::from_iter(effects.split(", "));
    effects.sort_unstable();
    assert_eq!(effects, ["confirm '\\é␀", "confirm a", "try '\\é␀", "try a"]);

    // A branch that cannot be prepared takes the confirm with it.
    let txn = begin(&instance.participant);
    sell(&instance, &txn, "b").await;
    let mut tx = txn.begin(&instance.database).await.unwrap();
    run(
        &mut tx,
        "ROLLBACK TO SAVEPOINT synod$work; RELEASE SAVEPOINT synod$work",
    )
    .await
    .unwrap();
    tx.end();
    txn.commit().await.unwrap_err();
    let effects = shop.provider.idle(&instance.database).await;
    assert!(effects.ends_with("try b, cancel b"), "{effects}");
    assert_eq!(shop.stock().await, 99);
}

/// Under load, the pool is full of branches that wait for the rows of a transaction that is about to commit. A shared
/// branch keeps its connection until its own transaction's step branch has voted.
#[tokio::test]
async fn steps_are_confirmed_and_cancelled_while_branches_occupy_all_connections() {
    let shop = Shop::new(&SERVER, "full_pool").await;
    let store = Options::default().max_connections(1).open(&shop.url).await;
    let instance = shop.instance_on(store.unwrap()).await;
    let txn = begin(&instance.participant);
    let mut tx = txn.begin_shared(&instance.database).await.unwrap();
    run(&mut tx, SELL).await.unwrap();
    instance.pay(&begin(&instance.participant), "a").await;
    assert_eq!(shop.provider.idle(&instance.database).await, "try a, cancel a");
    instance.pay(&txn, "b").await;
    tx.end();
    txn.commit().await.unwrap();
    let effects = shop.provider.idle(&instance.database).await;
    assert_eq!(
        (&*effects, shop.stock().await),
        ("try a, cancel a, try b, confirm b", 99)
    );
}

/// B22: the canceller selects a step while it is in doubt, and reaches it only after a later step and the abort.
#[tokio::test] // Covers B22.
async fn outdated_plan_cancels_no_step_before_a_later_one() {
    let shop = Shop::new(&SERVER, "outdated").await;
    let (store, context) = (Store::open(&shop.url).await.unwrap(), crate::branch(STEP_TIMEOUT));
    let intents = [1, 2].map(|number| Intent {
        id: format!("{}/{number}", context.branch).parse().unwrap(),
        deadline: context.deadline,
    });
    for intent in intents {
        store.insert_intent("steps", intent, "{}".into()).await.unwrap();
    }
    let cancelling = simulation::cancel(
        &store,
        "steps",
        DeadLetterPolicy::HoldKey,
        intents[0].id,
        |_| unreachable!(),
    );
    assert_eq!(cancelling.await.unwrap(), None);
    let listed = store.list_intents("steps", Some(context.branch.gtid)).await;
    assert_eq!(listed.unwrap(), intents);
}

/// B22: each instance knows only of its own steps that they were rolled back.
#[tokio::test] // Covers B22.
async fn steps_of_two_instances_are_cancelled_in_reverse_order() {
    let shop = Shop::new(&SERVER, "order").await;
    let (first, second) = (shop.instance().await, shop.instance().await);
    let txn = begin(&first.participant);
    first.pay(&txn, "a").await;
    for (instance, name) in [(&second, "b"), (&first, "c"), (&second, "d")] {
        call(&txn, &instance.participant, async |call| {
            instance.pay(call, name).await;
        })
        .await;
    }
    txn.abort("out of stock").await.unwrap();
    assert_eq!(
        shop.provider.idle(&first.database).await,
        "try a, try b, try c, try d, cancel d, cancel c, cancel b, cancel a"
    );
}

/// The second instance's clock is wrong, so it cancels every intent that it can lock. It does so before the first
/// transaction's branch is prepared, and races with the branches of the others.
#[tokio::test] // Covers T18, B21.
async fn step_is_confirmed_if_and_only_if_its_branch_wins_against_the_cancellation() {
    let shop = Shop::new(&SERVER, "race").await;
    let (instance, ahead) = (shop.instance().await, shop.instance().await);
    ahead.pass_deadlines();
    let txn = begin(&instance.participant);
    sell(&instance, &txn, "a").await;
    shop.provider.wait_for_requests("cancel a", 1).await;
    let error = txn.commit().await.unwrap_err();
    let is_explained = error
        .to_string()
        .contains("was cancelled before its branch was prepared");
    assert!(is_explained && synod::is_retryable(&error), "{error:?}");
    assert_eq!(shop.stock().await, 100);

    let racing = (0..16).map(async |number| {
        let txn = begin(&instance.participant);
        instance.pay(&txn, &number.to_string()).await;
        tokio::time::sleep(Duration::from_millis(15) * number).await;
        txn.commit().await.is_ok()
    });
    let committed = futures::future::join_all(racing).await;
    shop.provider.idle(&instance.database).await;
    for (number, is_committed) in committed.into_iter().enumerate() {
        let has_run = |phase| !shop.provider.requests(&format!("{phase} {number}")).is_empty();
        assert_eq!(
            (has_run("confirm"), has_run("cancel")),
            (is_committed, !is_committed)
        );
    }
}

/// The steps `a` and `b` are in doubt, and past their deadline for the second instance. The cancels of `c` and `d` prove
/// that it has tried to cancel them, before and after the restart.
#[tokio::test] // Covers T18.
async fn step_in_doubt_outlasts_its_deadline_and_a_server_restart_and_delays_no_other() {
    let server = start_server();
    let shop = Shop::new(&server, "in_doubt").await;
    let (instance, ahead) = (shop.instance().await, shop.instance().await);
    let initiator = shop.coordinator.participant().await;
    let (committed, aborted) = (begin(&initiator), begin(&initiator));
    for (txn, name) in [(&committed, "a"), (&aborted, "b")] {
        call(txn, &instance.participant, async |call| {
            instance.pay(call, name).await;
        })
        .await;
    }
    let before = begin(&instance.participant);
    instance.pay(&before, "c").await;
    ahead.pass_deadlines();
    shop.provider.wait_for_requests("cancel c", 1).await;

    let restart = move || server.kill().and_then(|()| server.start()).map(|()| server);
    let _server = tokio::task::spawn_blocking(restart).await.unwrap().unwrap();
    let restarted = shop.instance().await;
    let after = begin(&restarted.participant);
    restarted.pay(&after, "d").await;
    shop.provider.wait_for_requests("cancel d", 1).await;

    committed.commit().await.unwrap();
    shop.provider.wait_for_requests("confirm a", 1).await;
    aborted.abort("out of stock").await.unwrap();
    assert_eq!(
        shop.provider.idle(&restarted.database).await,
        "try a, try b, try c, cancel c, try d, cancel d, confirm a, cancel b"
    );
}

#[tokio::test] // Covers B22.
async fn try_of_a_killed_process_is_cancelled_at_the_deadline_by_another() {
    let shop = Shop::new(&SERVER, "killed").await;
    let survivor = shop.instance().await;
    let child = ChildInstance::start(&shop.coordinator, &shop.url).await;
    let txn = begin(&survivor.participant);
    child.kill_during_try(&txn).await;
    txn.commit().await.unwrap_err();

    // For all that the survivor knows, the try is still running.
    survivor.pay(&begin(&survivor.participant), "other").await;
    shop.provider.wait_for_requests("cancel other", 1).await;
    assert_eq!(shop.provider.effects(), "try other, cancel other");
    survivor.pass_deadlines();
    let effects = shop.provider.idle(&survivor.database).await;
    assert_eq!(effects, "try other, cancel other, cancel interrupted");
}

/// A clone of the whole server looks like its original, so one database stands for both.
#[tokio::test] // Covers T33.
async fn clone_with_other_coordinator_addresses_cancels_no_step() {
    let shop = Shop::new(&SERVER, "cloned").await;
    let child = ChildInstance::start(&shop.coordinator, &shop.url).await;
    child
        .kill_during_try(&begin(&shop.coordinator.participant().await))
        .await;

    let store = Store::open(&shop.url).await.unwrap();
    let clone = shop.coordinator.late_stranger().attach(store).await.unwrap();
    let _steps = shop.provider.open(&clone).await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(shop.provider.effects(), "");

    let original = shop.instance().await;
    original.pass_deadlines();
    assert_eq!(shop.provider.idle(&original.database).await, "cancel interrupted");
}

/// T13: the coordinator reports the same for a commit that was delivered, an abort, and a transaction that it never saw.
#[tokio::test] // Covers T13.
async fn service_that_is_down_until_outcomes_are_forgotten_finishes_its_steps() {
    let shop = Shop::new(&SERVER, "forgotten").await;
    let mut child = ChildInstance::start(&shop.coordinator, &shop.url).await;
    let initiator = shop.coordinator.participant().await;
    let [delivered, committed, aborted, interrupted] = [(); 4].map(|()| begin(&initiator));
    let gtids = [&delivered, &committed, &aborted, &interrupted].map(|txn| txn.gtid());
    child.pay(&delivered, "delivered").await;
    let delivered = delivered.commit().await.unwrap();
    delivered.completed(STEP_TIMEOUT).await.unwrap();
    child.pay(&committed, "committed").await;
    child.pay(&aborted, "aborted").await;
    child.kill_during_try(&interrupted).await;
    committed.commit().await.unwrap();
    aborted.abort("out of stock").await.unwrap();
    interrupted.abort("the call failed").await.unwrap();
    initiator.shutdown().await;

    fast_forward(Duration::from_secs(15 * 60)).await;
    let observer = shop.coordinator.participant().await;
    let mut are_forgotten = Vec::new();
    for gtid in gtids {
        are_forgotten.push(observer.outcome(gtid).await.unwrap() == TransactionStatus::Expired);
    }
    assert_eq!(are_forgotten, [true, false, true, true]);

    let restarted = shop.instance().await;
    let effects = shop.provider.idle(&restarted.database).await;
    let mut effects = Vec::from_iter(effects.split(", "));
    effects.sort_unstable();
    let expected = [
        "cancel aborted",
        "cancel interrupted",
        "confirm committed",
        "confirm delivered",
    ];
    assert_eq!(effects, expected);
}

//! Tests of the library's own database connections: silence, switchover, credentials and connection limits. This
//! file is a submodule of both `postgres` and `mysql`, so each test runs against both databases.

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use sqlx::Connection as _;
use synod::inbox::{Delivery, Inbox};
use synod::outbox::{SendErrorKind, Sink as _};
use synod::resource::{
    BranchContext, FinishResult, PrepareResult, ResourceError, ResourceManager, RetryAdvice,
};
use synod_conformance::PrivateServer;
use synod_rigs::proxy::Proxy;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::administration as admin;
use super::dialect::{Connection, Options, SLEEP, Store};
use super::{SELL, SERVER, connect, run};
use crate::{CLUSTER_ID, COUNT, branch};

/// Deadline and lock timeout, so long that neither can be what ends a wait.
const LONG_TIMEOUT: Duration = Duration::from_secs(300);

/// Below every statement timeout of the library.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(25);

const STOCK: i64 = 1000;

/// A database with the item `bolt`, and a role of the same name without administrative privileges.
struct Database {
    name: String,
    /// Connects as the role.
    url: String,
    admin: Connection,
}

impl Database {
    async fn new(server: &PrivateServer) -> Self {
        let name = format!("connections_{}", COUNT.fetch_add(1, Ordering::Relaxed));
        Self::named(server, name).await
    }

    /// All these databases have the same resource id, like a primary and its standby.
    async fn named(server: &PrivateServer, name: String) -> Self {
        let url = server.create_database(&name).unwrap();
        Store::open(&url).await.unwrap();
        let mut admin = connect(&url).await;
        // Branch names contain only the first bytes of the id, so the number comes first.
        let id = format!("{:_<16}", name.rsplit_once('_').unwrap().1);
        let setup = format!(
            "CREATE TABLE items (name VARCHAR(40) PRIMARY KEY, count BIGINT); \
             INSERT INTO items VALUES ('bolt', {STOCK}); UPDATE {}synod_resource SET id = '{id}'; {}",
            admin::SCHEMA,
            admin::create_role(&name)
        );
        run(&mut admin, &setup).await.unwrap();
        open(&url).await;
        let (scheme, address) = (url.split_once("://").unwrap().0, url.rsplit_once('@').unwrap().1);
        let url = format!("{scheme}://{name}:first@{address}");
        Self { name, url, admin }
    }

    async fn sold(&mut self) -> i64 {
        let count = sqlx::query_scalar::<_, i64>("SELECT count FROM items WHERE name = 'bolt'");
        STOCK - count.fetch_one(&mut self.admin).await.unwrap()
    }
}

async fn open(url: &str) -> Store {
    let options = Options::default().lock_timeout(LONG_TIMEOUT);
    let store = options.acquire_timeout(RECOVERY_TIMEOUT).open(url).await.unwrap();
    store.identity(Some(CLUSTER_ID)).await.unwrap();
    store
}

async fn begin_sale(
    store: &Store,
) -> Result<(BranchContext, <Store as ResourceManager>::Transaction), ResourceError> {
    let context = branch(LONG_TIMEOUT);
    let mut tx = store.begin(&context).await?;
    run(&mut tx, SELL).await?;
    Ok((context, tx))
}

async fn prepare_sale(store: &Store) -> Result<BranchContext, ResourceError> {
    let (context, tx) = begin_sale(store).await?;
    match store.prepare(&context, tx).await? {
        PrepareResult::Durable => Ok(context),
        vote => panic!("{vote:?}"),
    }
}

async fn sell(store: &Store) -> Result<FinishResult, ResourceError> {
    let context = prepare_sale(store).await?;
    store.commit(&context.branch).await
}

/// Retries an operation until it succeeds. Every failure must be retryable.
async fn recover<T>(mut operation: impl AsyncFnMut() -> Result<T, ResourceError>) -> T {
    let mut last_error = None;
    let retrying = async {
        loop {
            match operation().await {
                Ok(value) => return value,
                Err(error) => {
                    assert_ne!(error.retry_advice(), RetryAdvice::Permanent, "{error}");
                    last_error = Some(error);
                }
            }
            sleep(Duration::from_millis(100)).await;
        }
    };
    let result = timeout(RECOVERY_TIMEOUT, retrying).await;
    result.unwrap_or_else(|_| panic!("no success in time; last error: {last_error:?}"))
}

/// Waits until new branches are rejected with the given message.
async fn expect_rejection(store: &Store, message: &str) {
    recover(async || match store.begin(&branch(LONG_TIMEOUT)).await {
        Err(error) if error.to_string().contains(message) => Ok(()),
        other => Err(ResourceError::Unavailable(format!("{other:?}").into())),
    })
    .await;
}

/// Keeps a statement with a 4-byte character running. MySQL 9 cannot show it in `information_schema.processlist`,
/// and then fails every query on that table.
pub(crate) async fn start_bystander(url: &str) -> AbortOnDropHandle<()> {
    let mut connection = connect(url).await;
    AbortOnDropHandle::new(tokio::spawn(async move {
        let ended = run(&mut connection, &format!("{SLEEP}, '\u{1d11e}'")).await;
        println!("the bystander's statement ended: {ended:?}");
    }))
}

async fn behind_gateway() -> (Database, Proxy, Store) {
    let database = Database::new(&SERVER).await;
    let gateway = Proxy::to(&database.url).await;
    let store = open(&gateway.url).await;
    (database, gateway, store)
}

#[tokio::test(flavor = "multi_thread")] // Covers D12.
async fn outcomes_are_applied_after_connections_go_silent() {
    let (mut database, gateway, store) = behind_gateway().await;
    let _bystander = start_bystander(&database.url).await;
    let context = prepare_sale(&store).await.unwrap();
    gateway.silence();
    let since = std::time::Instant::now();
    recover(async || store.commit(&context.branch).await).await;
    println!("committed after {:?}", since.elapsed());

    let context = prepare_sale(&store).await.unwrap();
    gateway.silence();
    recover(async || store.abort(&context.branch).await).await;
    assert_eq!(store.in_doubt().await.unwrap(), []);
    assert_eq!(database.sold().await, 1);
}

#[tokio::test(flavor = "multi_thread")] // Covers D12.
async fn silent_idle_connections_are_replaced() {
    let (mut database, gateway, store) = behind_gateway().await;
    sell(&store).await.unwrap();
    gateway.silence();
    timeout(RECOVERY_TIMEOUT, sell(&store)).await.unwrap().unwrap();
    gateway.silence();
    assert_eq!(recover(async || store.in_doubt().await).await, []);
    assert_eq!(database.sold().await, 2);
}

/// The requests belong to the login, the callback, the setup and the check of the server.
#[tokio::test(flavor = "multi_thread")] // Covers D12.
async fn connection_that_goes_silent_while_it_is_opened_is_replaced() {
    let database = Database::new(&SERVER).await;
    let setup = if database.url.starts_with("postgres") {
        "SAVEPOINT"
    } else {
        "BEGIN"
    };
    let requests = [&database.name, admin::SET_TENANT, setup, "synod_resource"];
    join_all(requests.map(async |request| {
        let gateway = Proxy::to(&database.url).await;
        let options =
            Options::default().after_connect(|connection| Box::pin(run(connection, admin::SET_TENANT)));
        let store = options.open(&gateway.url).await.unwrap();
        gateway.silence_at(request);
        let mut branches = Vec::new();
        while !gateway.is_triggered() {
            branches.push(store.begin(&branch(LONG_TIMEOUT)).await.expect(request));
        }
    }))
    .await;
}

#[tokio::test(flavor = "multi_thread")] // Covers D12.
async fn startup_fails_if_its_connection_goes_silent() {
    let database = Database::new(&SERVER).await;
    let gateway = Proxy::to(&database.url).await;
    gateway.silence_at("information_schema");
    let opened = timeout(RECOVERY_TIMEOUT, Store::open(&gateway.url))
        .await
        .unwrap();
    assert_eq!(opened.unwrap_err().retry_advice(), RetryAdvice::RetryCall);
}

/// The server still holds the branch's row lock for the silent connection, so the library must end that.
#[tokio::test(flavor = "multi_thread")] // Covers D12.
async fn prepare_and_rollback_on_a_silent_connection_release_the_locks() {
    let (mut database, gateway, store) = behind_gateway().await;
    let (context, tx) = begin_sale(&store).await.unwrap();
    gateway.silence();
    let vote = timeout(RECOVERY_TIMEOUT, store.prepare(&context, tx)).await;
    vote.unwrap().expect_err("the connection is silent");

    let (_, tx) = recover(async || begin_sale(&store).await).await;
    gateway.silence();
    drop(tx);
    let unblocked = timeout(RECOVERY_TIMEOUT, run(&mut database.admin, SELL)).await;
    unblocked.unwrap().unwrap();
    assert_eq!(database.sold().await, 1);
}

#[tokio::test(flavor = "multi_thread")] // Covers D12.
async fn slow_statement_is_not_cut_off() {
    let mut database = Database::new(&SERVER).await;
    let store = open(&database.url).await;
    run(&mut database.admin, admin::SLOW_PREPARE).await.unwrap();
    assert_eq!(sell(&store).await.unwrap(), FinishResult::Applied);
    assert_eq!(database.sold().await, 1);
}

#[tokio::test(flavor = "multi_thread")] // Covers D13.
async fn service_follows_a_switchover_with_a_restart() {
    switch_over(async |server, old| admin::restart_as_standby(server, &mut old.admin).await).await;
}

#[tokio::test(flavor = "multi_thread")] // Covers D13.
async fn service_follows_a_switchover_that_closes_no_connection() {
    switch_over(async |_, old| admin::make_read_only(&mut old.admin).await).await;
}

#[tokio::test(flavor = "multi_thread")] // Covers D13.
async fn service_and_its_pool_pass_over_silent_and_read_only_hosts() {
    let server = admin::start_server();
    let mut old = Database::new(&server).await;
    let mut new = Database::named(&SERVER, old.name.clone()).await;
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    // Only one host is writable at a time.
    let gateway = Proxy::to("127.0.0.1:1").await;
    let hosts = format!(
        "{},{},{}",
        silent.local_addr().unwrap(),
        server.address(),
        gateway.address
    );
    let url = old.url.replace(&server.address().to_string(), &hosts);
    let (store, only_pool) = (open(&url).await, open(&url).await);
    let sell_twice = async || {
        recover(async || Ok(sqlx::raw_sql(SELL).execute(only_pool.pool()).await?)).await;
        recover(async || sell(&store).await).await;
    };
    sell_twice().await;

    admin::make_read_only(&mut old.admin).await;
    gateway.move_to(&new.url);
    sell_twice().await;
    assert_eq!([old.sold().await, new.sold().await], [2, 2]);
}

async fn switch_over(demote: impl AsyncFnOnce(&PrivateServer, &mut Database)) {
    let server = admin::start_server();
    let mut old = Database::new(&server).await;
    let mut new = Database::named(&SERVER, old.name.clone()).await;
    let gateway = Proxy::to(&old.url).await;
    let store = open(&gateway.url).await;
    sell(&store).await.unwrap();
    sqlx::raw_sql(SELL).execute(store.pool()).await.unwrap();
    let context = branch(LONG_TIMEOUT);
    let mut tx = store.begin(&context).await.unwrap();
    run(&mut tx, "INSERT INTO items VALUES ('nut', 1)").await.unwrap();
    store.prepare(&context, tx).await.unwrap();

    demote(&server, &mut old).await;
    for _ in 0..10 {
        let error = sell(&store).await.expect_err("the server is demoted");
        assert_ne!(error.retry_advice(), RetryAdvice::Permanent, "{error}");
        // Also lets the rollback return its connection to the pool before the name moves.
        sleep(Duration::from_millis(200)).await;
    }
    gateway.move_to(&new.url);
    recover(async || sell(&store).await).await;
    sqlx::raw_sql(SELL).execute(store.pool()).await.unwrap();
    assert_eq!(new.sold().await, 2);
    // On MariaDB, this branch had kept its connection to the old primary.
    recover(async || store.abort(&context.branch).await).await;
}

#[tokio::test(flavor = "multi_thread")] // Covers D13.
async fn server_that_restarts_with_unsafe_settings_is_rejected_until_repaired() {
    let server = admin::start_server();
    let store = open(&Database::new(&server).await.url).await;
    server.start_with(&[admin::UNSAFE_SETTING]).unwrap();
    expect_rejection(&store, admin::UNSAFE_SETTING.0).await;
    server.start().unwrap();
    recover(async || sell(&store).await).await;
}

#[tokio::test(flavor = "multi_thread")] // Covers D13.
async fn other_database_under_the_same_name_is_rejected() {
    for (column, message) in [("id", "resource id"), ("cluster_id", "cluster id")] {
        let mut database = Database::new(&SERVER).await;
        let store = open(&database.url).await;
        let replace = format!(
            "UPDATE {}synod_resource SET {column} = 'another database'",
            admin::SCHEMA
        );
        run(&mut database.admin, &replace).await.unwrap();
        expect_rejection(&store, message).await;
        recover(async || match store.in_doubt().await {
            Ok(_) => Err(ResourceError::Unavailable("its branches are still listed".into())),
            Err(_) => Ok(()),
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn changed_password_reaches_the_connections_for_outcomes() {
    let server = admin::start_server();
    let mut database = Database::new(&server).await;
    let pool = admin::Pool::connect_lazy(&database.url).unwrap();
    let store = Options::default().open_pool(&pool).await.unwrap();
    store.identity(Some(CLUSTER_ID)).await.unwrap();
    let context = prepare_sale(&store).await.unwrap();

    pool.set_connect_options((*pool.connect_options()).clone().password("second"));
    admin::change_password(&mut database.admin, &database.name).await;
    let old_login = Connection::connect(&database.url).await;
    old_login.expect_err("the password has changed");
    recover(async || store.commit(&context.branch).await).await;
    assert_eq!(database.sold().await, 1);
}

#[tokio::test(flavor = "multi_thread")] // Covers D15.
async fn failed_logins_are_an_outage_until_the_file_has_the_new_password() {
    let server = admin::start_server();
    let mut database = Database::new(&server).await;
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("url");
    std::fs::write(&file, &database.url).unwrap();
    let store = open(&format!("@{}", file.display())).await;
    let with_old_password = admin::Pool::connect_lazy(&database.url).unwrap();
    let inbox = Inbox::builder(&store, "stock").handle("sold", move |_, _| {
        let acquiring = with_old_password.acquire();
        async { Ok(acquiring.await.map(drop)?) }
    });
    let inbox = inbox.open().await.unwrap();
    let deliver = async || {
        let message = Delivery::new("shop", "1", "sold").with_attempt(100);
        inbox.send(vec![message]).await.unwrap_err()
    };
    let context = prepare_sale(&store).await.unwrap();

    admin::change_password(&mut database.admin, &database.name).await;
    expect_rejection(&store, "cannot log in").await;
    assert!(synod::is_retryable(&store.pool().acquire().await.unwrap_err()));
    assert_eq!(deliver().await.kind, SendErrorKind::Unavailable);
    std::fs::remove_file(&file).unwrap();
    expect_rejection(&store, "cannot read the database URL from").await;
    let url = database.url.replace("first", "second");
    for length in 0..url.len() {
        std::fs::write(&file, &url[..length]).unwrap();
        let error = sell(&store).await.unwrap_err();
        assert!(
            synod::is_retryable(&error) && !error.to_string().contains("sec"),
            "{error}"
        );
    }

    std::fs::write(&file, url).unwrap();
    recover(async || Ok(store.pool().acquire().await?)).await;
    recover(async || store.commit(&context.branch).await).await;
    assert_eq!(database.sold().await, 1);
    let error = deliver().await;
    assert_eq!(error.kind, SendErrorKind::Unavailable);
    assert!(error.reason.contains("the handler cannot log in"), "{error}");
}

#[tokio::test(flavor = "multi_thread")] // Covers D15.
async fn connections_of_the_previous_user_are_replaced() {
    let mut database = Database::new(&SERVER).await;
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, &database.url).unwrap();
    let store = open(&format!("@{}", file.path().display())).await;
    sell(&store).await.unwrap();
    store.pool().acquire().await.unwrap();

    let next = format!("next_{}", database.name);
    run(&mut database.admin, &admin::create_role(&next))
        .await
        .unwrap();
    std::fs::write(&file, database.url.replacen(&database.name, &next, 1)).unwrap();
    let user = || sqlx::query_scalar::<_, String>("SELECT concat(current_user, '')");
    synod_rigs::eventually("branches and the pool have the new user", async || {
        let mut tx = store.begin(&branch(LONG_TIMEOUT)).await.ok()?;
        let users = [
            user().fetch_one(&mut *tx).await.ok()?,
            user().fetch_one(store.pool()).await.ok()?,
        ];
        users.iter().all(|user| user.starts_with(&next)).then_some(())
    })
    .await;
}

/// More requests than the role has connections wait for one row, which only an outcome releases.
#[tokio::test(flavor = "multi_thread")] // Covers D14.
async fn all_transactions_commit_under_a_connection_limit() {
    let mut database = Database::new(&SERVER).await;
    let limit = admin::limit_connections(&database.name);
    run(&mut database.admin, &limit).await.unwrap();
    let stores = [open(&database.url).await, open(&database.url).await];
    let clients = stores.iter().cycle().take(24).map(async |store| {
        for _ in 0..3 {
            assert_eq!(sell(store).await.unwrap(), FinishResult::Applied);
        }
    });
    timeout(2 * RECOVERY_TIMEOUT, join_all(clients)).await.unwrap();
    assert_eq!(database.sold().await, 72);
}

#[tokio::test(flavor = "multi_thread")] // Covers D14.
async fn outcome_is_applied_while_branches_and_other_clients_hold_all_connections() {
    let mut database = Database::new(&SERVER).await;
    let context = prepare_sale(&open(&database.url).await).await.unwrap();
    let limit = admin::limit_connections(&database.name);
    run(&mut database.admin, &limit).await.unwrap();
    let store = open(&database.url).await;
    let mut branches = Vec::new();
    for _ in 0..4 {
        branches.push(store.begin(&branch(LONG_TIMEOUT)).await.unwrap());
    }
    let mut others = Vec::new();
    while let Ok(other) = Connection::connect(&database.url).await {
        others.push(other);
    }
    recover(async || store.commit(&context.branch).await).await;
    assert_eq!(database.sold().await, 1);
}

#[tokio::test(flavor = "multi_thread")] // Covers D14.
async fn statement_whose_login_hangs_takes_a_connection_that_has_become_idle() {
    let (_database, gateway, store) = behind_gateway().await;
    store.in_doubt().await.unwrap();
    // The open connections are busy for so long that the other statements try to log in.
    let stalled_at = std::time::Instant::now();
    gateway.stall(|_| true);
    let resuming = async {
        sleep(Duration::from_secs(1)).await;
        gateway.stall(move |connection| connection.opened_at > stalled_at);
    };
    let (listings, ()) = tokio::join!(join_all((0..4).map(|_| store.in_doubt())), resuming);
    for listing in listings {
        assert!(listing.unwrap().is_empty());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn settings_from_after_connect_apply_to_every_branch_and_to_the_pool() {
    let database = Database::new(&SERVER).await;
    let options = Options::default().after_connect(|connection| Box::pin(run(connection, admin::SET_TENANT)));
    let store = options.open(&database.url).await.unwrap();
    store.identity(Some(CLUSTER_ID)).await.unwrap();
    let tenant = || sqlx::query_scalar::<_, i64>(admin::GET_TENANT);
    for _ in 0..2 {
        let (context, mut tx) = begin_sale(&store).await.unwrap();
        assert_eq!(tenant().fetch_one(&mut *tx).await.unwrap(), 7);
        store.prepare(&context, tx).await.unwrap();
        store.abort(&context.branch).await.unwrap();
    }
    assert_eq!(tenant().fetch_one(store.pool()).await.unwrap(), 7);

    let failing = Options::default().after_connect(|connection| Box::pin(run(connection, "SELECT missing")));
    let error = failing.open(&database.url).await.expect_err("the callback fails");
    assert!(error.to_string().contains("missing"), "{error}");
}

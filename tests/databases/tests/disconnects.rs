//! HTTP clients that disconnect at random moments. An order service initiates transactions that also write to a
//! stock service. Each service has two instances on one database.
//!
//! A disconnect makes the server drop the request's future. Afterwards every transaction must be atomic, and no
//! connection, pool permit, lock or prepared branch may remain. Set `SYNOD_DISCONNECT_SEED` to try another seed.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::DerefMut;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::Poll;
use std::time::Duration;

use axum::extract::{Path, Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use axum::{Router, routing::post};
use futures::future::{BoxFuture, join_all, poll_fn};
use futures::{StreamExt as _, stream};
use sqlx::{AssertSqlSafe, Connection as _, MySqlConnection, PgConnection, Row as _};
use synod::resource::{ResourceError, ResourceManager};
use synod::stores::mysql::{MySqlDatabase, MySqlOptions};
use synod::stores::postgres::{PostgresDatabase, PostgresOptions};
use synod::testing::Coordinator;
use synod::{Attached, Error, IncomingCall, Participant, TransactionHandle, TransactionOptions};
use synod_conformance::PrivateServer;
use synod_rigs::STEP_TIMEOUT;
use tokio::net::TcpListener;
use tokio::sync::{Barrier, Notify};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

/// The transactions' deadline, and their timeouts for locks and connections. It is much longer than [`STEP_TIMEOUT`], so that
/// none of these can be what releases a branch, and no pool refuses a request on a busy machine.
const DEADLINE: Duration = Duration::from_secs(300);

/// There are more clients than connections, so that requests also wait for the pool.
const POOL_SIZE: u32 = 3;
const CLIENT_COUNT: usize = 10;

/// Number of rows that the requests compete for in each database.
const COUNTER_COUNT: usize = 32;

/// Number of disconnects per service and phase.
const ROUND_COUNT: usize = 16;

#[tokio::test(flavor = "multi_thread")]
async fn postgres_leaks_nothing_when_clients_disconnect() {
    disconnect_clients::<PostgresDatabase>(&PrivateServer::postgres().unwrap()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn mysql_leaks_nothing_when_clients_disconnect() {
    disconnect_clients::<MySqlDatabase>(&crate::start_mysql().unwrap()).await;
}

async fn disconnect_clients<S: SqlStore>(server: &PrivateServer) {
    let seed = std::env::var("SYNOD_DISCONNECT_SEED").map_or(1, |seed| seed.parse().unwrap());
    println!("SYNOD_DISCONNECT_SEED={seed}");
    let probes = plan(seed);
    let (disconnecting, final_requests) = probes.split_at(probes.len() - 2 * POOL_SIZE as usize);
    let coordinator = Coordinator::start().await.unwrap();
    let mut databases = [
        Database::<S>::create(server, "orders").await,
        Database::<S>::create(server, "stock").await,
    ];
    let shop = Shop::start(&coordinator, &databases, &probes).await;

    let clients = stream::iter(disconnecting);
    clients
        .for_each_concurrent(CLIENT_COUNT, |probe| shop.request(probe))
        .await;
    wait_until_none("running requests", async || {
        let running = probes.iter().filter(|probe| probe.state().running_count > 0);
        running.map(|probe| format!("{probe:?}")).collect()
    })
    .await;
    for database in &mut databases {
        wait_until_none("leaks", async || database.list(S::LEAKS).await).await;
    }

    let mut hits = BTreeMap::<_, usize>::new();
    for hit in probes.iter().filter_map(|probe| probe.state().hit) {
        *hits.entry(hit).or_default() += 1;
    }
    println!("{hits:?}");
    assert_eq!(hits.into_keys().collect::<Vec<_>>(), targets());

    // Each group meets at a barrier, while every request in it holds a connection to both databases.
    for group in final_requests.chunks(POOL_SIZE as usize) {
        join_all(group.iter().map(|probe| shop.request(probe))).await;
    }

    let mut committed = Vec::new();
    for database in &mut databases {
        wait_until_none("leaks", async || database.list(S::LEAKS).await).await;
        let entries = database.list(&["SELECT id FROM entries"]).await;
        let entries: BTreeSet<usize> = entries.iter().map(|id| id.parse().unwrap()).collect();
        let total = database.list(&["SELECT sum(total) FROM counters"]).await;
        assert_eq!(total, [entries.len().to_string()], "{}", database.url);
        committed.push(entries);
    }
    assert_eq!(committed[0], committed[1]);
    let mut has_committed_without_client = false;
    for probe in probes.iter() {
        let (state, is_committed) = (*probe.state(), committed[0].contains(&probe.id));
        assert!(!is_committed || state.phase == Some(Phase::Commit), "{probe:?}");
        assert!(is_committed || !state.is_acknowledged, "{probe:?}");
        has_committed_without_client |= is_committed && state.hit.is_some();
    }
    assert!(
        has_committed_without_client,
        "a disconnect does not cancel a commit"
    );

    // An idle connection that no pool owns would outlive the services.
    shop.stop().await;
    for database in &mut databases {
        wait_until_none("connections", async || database.list(&[S::CONNECTIONS]).await).await;
    }
}

#[tokio::test(flavor = "multi_thread")] // Covers D11.
async fn postgres_kills_a_cancelled_statement_despite_a_broken_idle_connection() {
    cancel_with_broken_idle_connection::<PostgresDatabase>(&PrivateServer::postgres().unwrap()).await;
}

#[tokio::test(flavor = "multi_thread")] // Covers D11.
async fn mysql_kills_a_cancelled_statement_despite_a_broken_idle_connection() {
    cancel_with_broken_idle_connection::<MySqlDatabase>(&crate::start_mysql().unwrap()).await;
}

/// A server that waits for a lock does not notice that its client has gone, so the pool must kill the
/// connection from another one. If that one is broken, the branch must not keep its locks until it times out.
async fn cancel_with_broken_idle_connection<S: SqlStore>(server: &PrivateServer) {
    let coordinator = Coordinator::start().await.unwrap();
    let participant = coordinator.participant().await.unwrap();
    let mut database = Database::<S>::create(server, "orders").await;
    let orders = participant
        .attach(S::open(&database.url).await.unwrap())
        .await
        .unwrap();
    let [blocked, other] = [(); 2].map(|()| {
        participant
            .begin_with(TransactionOptions::default().deadline(DEADLINE))
            .unwrap()
    });
    let (mut blocked_tx, mut other_tx) = (
        blocked.begin(&orders).await.unwrap(),
        other.begin(&orders).await.unwrap(),
    );
    let idle = other_tx.query(S::CONNECTION_ID.to_owned()).await.unwrap();
    drop(other_tx);
    let waiting = timeout(Duration::from_millis(300), blocked_tx.query(LOCK_ROW.to_owned()));
    waiting.await.expect_err("the row is locked");
    // This fails if a slow rollback has already made the pool kill the connection.
    let _is_gone = database.observer.query(format!("{}({})", S::KILL, idle[0])).await;
    drop(blocked_tx);
    wait_until_none("leaks", async || database.list(S::LEAKS).await).await;
}

/// Polls until the list is empty, and otherwise fails with its contents.
async fn wait_until_none(what: &str, mut list: impl AsyncFnMut() -> Vec<String>) {
    let deadline = Instant::now() + STEP_TIMEOUT;
    loop {
        // InnoDB refreshes `innodb_trx` only if it has not been read for 100 ms.
        sleep(Duration::from_millis(150)).await;
        let remaining = list().await;
        if remaining.is_empty() {
            return;
        }
        assert!(Instant::now() < deadline, "{what} remain: {remaining:#?}");
    }
}

// ---- when the clients disconnect ----

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Service {
    Orders,
    Stock,
}

/// A step of the work on one database.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    Begin,
    Statement,
    /// A statement waits for a lock that is never released. Only requests that disconnect here run it.
    LockWait,
}

/// The phases of a transaction, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    Work(Service, Step),
    /// The stock service's handler has returned.
    Prepare,
    /// The stock service's branch is prepared, and its vote has not been sent.
    Respond,
    Commit,
}

/// Returns each service with each phase in which its client can disconnect.
fn targets() -> Vec<(Service, Phase)> {
    let work =
        |service| [Step::Begin, Step::Statement, Step::LockWait].map(|step| Phase::Work(service, step));
    let call = [&work(Service::Stock)[..], &[Phase::Prepare, Phase::Respond]].concat();
    let order = [&work(Service::Orders)[..], &call, &[Phase::Commit]].concat();
    let order = order.into_iter().map(|phase| (Service::Orders, phase));
    order
        .chain(call.into_iter().map(|phase| (Service::Stock, phase)))
        .collect()
}

#[derive(Clone, Copy, Debug)]
struct Disconnect {
    /// The service whose client disconnects. The stock service's client is an initiator that drops its call.
    service: Service,
    phase: Phase,
    /// Number of await points to pass, counted from the start of the phase, before the delay begins.
    await_count: u32,
    delay: Duration,
    /// Whether the request stays at that await point, instead of racing with the disconnect.
    is_paused: bool,
}

/// One request's plan and progress, shared by its client and both services.
#[derive(Debug, Default)]
struct Probe {
    id: usize,
    /// The instances of the order service and the stock service that serve it.
    instances: [usize; 2],
    disconnect: Option<Disconnect>,
    barrier: Option<Arc<Barrier>>,
    triggered: Notify,
    state: Mutex<ProbeState>,
}

#[derive(Clone, Copy, Debug, Default)]
struct ProbeState {
    phase: Option<Phase>,
    await_count: u32,
    is_paused: bool,
    /// Whether the commit returned `Ok`.
    is_acknowledged: bool,
    /// Number of services that are serving the request.
    running_count: u32,
    /// The service that lost its client, and the phase in which it dropped the request.
    hit: Option<(Service, Phase)>,
}

/// Plans the requests that disconnect, followed by one group per instance that fills its pool.
fn plan(seed: u64) -> Arc<[Probe]> {
    let mut rng = fastrand::Rng::with_seed(seed);
    let mut probes = Vec::new();
    for round in 0..ROUND_COUNT {
        for (service, phase) in targets() {
            // These rounds hit their phase however the threads are scheduled.
            let is_exact = round < ROUND_COUNT / 4;
            let is_blocked = matches!(phase, Phase::Work(_, Step::LockWait));
            let max_delay_us = 1 << rng.u32(..16);
            let disconnect = Disconnect {
                service,
                phase,
                await_count: if is_exact || is_blocked { 0 } else { rng.u32(..4) },
                delay: Duration::from_micros(rng.u64(..max_delay_us)),
                is_paused: is_exact || rng.bool(),
            };
            probes.push(Probe {
                instances: [rng.usize(..2), rng.usize(..2)],
                disconnect: Some(disconnect),
                ..Probe::default()
            });
        }
    }
    rng.shuffle(&mut probes);
    for instance in 0..2 {
        let barrier = Arc::new(Barrier::new(POOL_SIZE as usize));
        probes.extend((0..POOL_SIZE).map(|_| Probe {
            instances: [instance; 2],
            barrier: Some(barrier.clone()),
            ..Probe::default()
        }));
    }
    let numbered = probes.into_iter().enumerate();
    numbered.map(|(id, probe)| Probe { id, ..probe }).collect()
}

impl Probe {
    fn state(&self) -> MutexGuard<'_, ProbeState> {
        self.state.lock().unwrap()
    }

    /// Phases only advance, because the stock service may still be working after its caller has given up.
    fn enter(&self, phase: Phase) {
        let mut state = self.state();
        state.phase = state.phase.max(Some(phase));
    }

    /// Runs the client of `service`. Returns `None` if it disconnects before the response.
    async fn run_client<T>(&self, service: Service, request: impl Future<Output = T>) -> Option<T> {
        let Some(disconnect) = self.disconnect.filter(|disconnect| disconnect.service == service) else {
            return Some(request.await);
        };
        let disconnected = async {
            self.triggered.notified().await;
            sleep(disconnect.delay).await;
        };
        tokio::select! {
            response = request => Some(response),
            () = disconnected => None,
        }
    }

    /// Serves the request in `service`, and triggers the disconnect at the planned await point.
    async fn run_server(&self, service: Service, response: impl Future<Output = Response>) -> Response {
        self.state().running_count += 1;
        let mut running = RunningRequest {
            probe: self,
            unfinished_in: Some(service),
        };
        let mut response = pin!(response);
        let response = poll_fn(|cx| {
            if self.state().is_paused {
                return Poll::Pending;
            }
            let polled = response.as_mut().poll(cx);
            if polled.is_pending() {
                self.on_await();
            }
            polled
        });
        let response = response.await;
        running.unfinished_in = None;
        response
    }

    fn on_await(&self) {
        let mut state = self.state();
        if let Some(disconnect) = self.disconnect
            && state.phase >= Some(disconnect.phase)
        {
            if state.await_count == disconnect.await_count {
                state.is_paused = disconnect.is_paused;
                self.triggered.notify_one();
            }
            state.await_count += 1;
        }
    }
}

/// Records the phase in which a server drops a request.
struct RunningRequest<'probe> {
    probe: &'probe Probe,
    unfinished_in: Option<Service>,
}

impl Drop for RunningRequest<'_> {
    fn drop(&mut self) {
        let mut state = self.probe.state();
        state.running_count -= 1;
        if self.unfinished_in == self.probe.disconnect.map(|disconnect| disconnect.service) {
            state.hit = self.unfinished_in.zip(state.phase);
        }
    }
}

// ---- the services ----

/// Both instances of both services.
struct Shop<S: SqlStore> {
    orders: Vec<Arc<Instance<S>>>,
    stock: Vec<Arc<Instance<S>>>,
    servers: Vec<JoinHandle<std::io::Result<()>>>,
}

struct Instance<S: SqlStore> {
    service: Service,
    url: String,
    participant: Participant,
    database: Attached<S>,
    http: reqwest::Client,
    stock_urls: Vec<String>,
    probes: Arc<[Probe]>,
}

impl<S: SqlStore> Shop<S> {
    async fn start(
        coordinator: &Coordinator,
        [orders, stock]: &[Database<S>; 2],
        probes: &Arc<[Probe]>,
    ) -> Self {
        let mut shop = Self {
            orders: Vec::new(),
            stock: Vec::new(),
            servers: Vec::new(),
        };
        for service in [Service::Stock, Service::Stock, Service::Orders, Service::Orders] {
            let participant = coordinator.participant().await.unwrap();
            let stock_urls = shop.stock.iter().map(|stock| stock.url.clone()).collect();
            let (database, route, instances) = match service {
                Service::Orders => (orders, post(place_order), &mut shop.orders),
                Service::Stock => (
                    stock,
                    post(take_stock).route_layer(participant.axum_layer()),
                    &mut shop.stock,
                ),
            };
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let store = S::open(&database.url).await.unwrap();
            let instance = Arc::new(Instance {
                service,
                url: format!("http://{}", listener.local_addr().unwrap()),
                database: participant.attach(store).await.unwrap(),
                participant,
                http: reqwest::Client::builder().no_proxy().build().unwrap(),
                stock_urls,
                probes: probes.clone(),
            });
            let routes = Router::new()
                .route("/{id}", route)
                .route_layer(from_fn_with_state(instance.clone(), observe::<S>))
                .with_state(instance.clone());
            shop.servers
                .push(tokio::spawn(axum::serve(listener, routes).into_future()));
            instances.push(instance);
        }
        shop
    }

    async fn request(&self, probe: &Probe) {
        let instance = &self.orders[probe.instances[0]];
        let request = instance
            .http
            .post(format!("{}/{}", instance.url, probe.id))
            .send();
        let response = timeout(2 * STEP_TIMEOUT, probe.run_client(Service::Orders, request)).await;
        if let Some(response) = response.unwrap_or_else(|_| panic!("no response to {probe:?}")) {
            let response = response.unwrap();
            assert!(response.status().is_success(), "{:?}", response.text().await);
        }
    }

    async fn stop(self) {
        self.servers.iter().for_each(JoinHandle::abort);
        for instance in self.orders.iter().chain(&self.stock) {
            instance.participant.shutdown().await;
        }
    }
}

async fn observe<S: SqlStore>(
    State(instance): State<Arc<Instance<S>>>,
    Path(id): Path<usize>,
    request: Request,
    next: Next,
) -> Response {
    let probe = &instance.probes[id];
    let response = async {
        let response = next.run(request).await;
        if instance.service == Service::Stock {
            probe.enter(Phase::Respond);
            tokio::task::yield_now().await;
        }
        response
    };
    match (
        instance.service,
        probe.disconnect.map(|disconnect| disconnect.service),
    ) {
        // The order service must keep running, because it is the client that disconnects.
        (Service::Orders, Some(Service::Stock)) => response.await,
        _ => probe.run_server(instance.service, response).await,
    }
}

async fn place_order<S: SqlStore>(
    State(instance): State<Arc<Instance<S>>>,
    Path(id): Path<usize>,
) -> Result<(), Error> {
    let probe = &instance.probes[id];
    let txn = instance
        .participant
        .begin_with(TransactionOptions::default().deadline(DEADLINE))
        .unwrap();
    instance.write(&txn, probe).await?;
    let call = txn.send(
        instance
            .http
            .post(format!("{}/{id}", instance.stock_urls[probe.instances[1]])),
    );
    match probe.run_client(Service::Stock, call).await {
        Some(response) => {
            response?;
            probe.enter(Phase::Commit);
            txn.commit().await?;
            probe.state().is_acknowledged = true;
            Ok(())
        }
        None => {
            let committed = txn.commit().await;
            assert!(
                matches!(committed, Err(Error::RollbackOnly { .. })),
                "{committed:?}"
            );
            Ok(())
        }
    }
}

async fn take_stock<S: SqlStore>(
    State(instance): State<Arc<Instance<S>>>,
    Path(id): Path<usize>,
    txn: IncomingCall,
) -> Result<(), Error> {
    let probe = &instance.probes[id];
    instance.write(&txn, probe).await?;
    if let Some(barrier) = &probe.barrier {
        barrier.wait().await;
    }
    probe.enter(Phase::Prepare);
    Ok(())
}

impl<S: SqlStore> Instance<S> {
    async fn write(&self, txn: &TransactionHandle, probe: &Probe) -> Result<(), Error> {
        let phase = |step| Phase::Work(self.service, step);
        probe.enter(phase(Step::Begin));
        let mut tx = txn.begin(&self.database).await?;
        probe.enter(phase(Step::Statement));
        let (id, counter) = (probe.id, probe.id % COUNTER_COUNT);
        for sql in [
            format!("INSERT INTO entries VALUES ({id})"),
            format!("UPDATE counters SET total = total + 1 WHERE id = {counter}"),
        ] {
            tx.query(sql).await.map_err(ResourceError::from)?;
        }
        if probe
            .disconnect
            .is_some_and(|disconnect| disconnect.phase == phase(Step::LockWait))
        {
            probe.enter(phase(Step::LockWait));
            tx.query(LOCK_ROW.to_owned()).await.map_err(ResourceError::from)?;
        }
        tx.end();
        Ok(())
    }
}

// ---- the databases ----

const LOCK_ROW: &str = "UPDATE locked SET total = total + 1 WHERE id = 0";

struct Database<S: SqlStore> {
    url: String,
    observer: S::Connection,
    /// Holds the lock of [`LOCK_ROW`] throughout the test.
    _blocker: S::Connection,
    /// The server's ids of the two connections, separated by a comma.
    own_ids: String,
}

impl<S: SqlStore> Database<S> {
    async fn create(server: &PrivateServer, name: &str) -> Self {
        let url = server.create_database(name).unwrap();
        let mut observer = S::Connection::connect(&url).await.unwrap();
        let mut blocker = S::Connection::connect(&url).await.unwrap();
        let counters: Vec<String> = (0..COUNTER_COUNT).map(|id| format!("({id}, 0)")).collect();
        let tables = format!(
            "CREATE TABLE entries (id BIGINT PRIMARY KEY); \
             CREATE TABLE counters (id BIGINT PRIMARY KEY, total BIGINT); INSERT INTO counters VALUES {}; \
             CREATE TABLE locked (id BIGINT PRIMARY KEY, total BIGINT); INSERT INTO locked VALUES (0, 0); {}",
            counters.join(", "),
            S::CONNECTION_ID
        );
        let mut ids = observer.query(tables).await.unwrap();
        let block = format!("BEGIN; {LOCK_ROW}; {}", S::CONNECTION_ID);
        ids.extend(blocker.query(block).await.unwrap());
        Self {
            url,
            observer,
            _blocker: blocker,
            own_ids: ids.join(", "),
        }
    }

    /// Runs the queries in order, with the test's own connections in place of `$own`.
    async fn list(&mut self, queries: &[&str]) -> Vec<String> {
        let mut rows = Vec::new();
        for query in queries {
            let query = query.replace("$own", &self.own_ids);
            rows.extend(self.observer.query(query).await.unwrap());
        }
        rows
    }
}

trait SqlStore: ResourceManager<Transaction: DerefMut<Target = Self::Connection>> + Sized {
    type Connection: TextQuery + sqlx::Connection;

    const CONNECTION_ID: &str;
    /// Kills the connection whose id follows in parentheses.
    const KILL: &str;
    /// Lists the services' connections to this database.
    const CONNECTIONS: &str;
    /// List running statements, open transactions and locks. Prepared branches come last, so that a branch
    /// cannot escape by being prepared between two queries.
    const LEAKS: &[&str];

    async fn open(url: &str) -> Result<Self, ResourceError>;
}

impl SqlStore for PostgresDatabase {
    type Connection = PgConnection;

    const CONNECTION_ID: &str = "SELECT pg_backend_pid()";
    const KILL: &str = "SELECT pg_terminate_backend";
    const CONNECTIONS: &str = "SELECT query FROM pg_stat_activity \
        WHERE datname = current_database() AND backend_type = 'client backend' AND pid NOT IN ($own)";
    const LEAKS: &[&str] = &[
        "SELECT concat(state, ': ', query) FROM pg_stat_activity WHERE datname = current_database() \
         AND backend_type = 'client backend' AND pid NOT IN ($own) AND state <> 'idle'",
        // The locks of a prepared transaction have no pid.
        "SELECT concat(mode, ' on ', relation::regclass) FROM pg_locks JOIN pg_database ON database = oid \
         WHERE datname = current_database() AND coalesce(pid, 0) NOT IN ($own)",
        "SELECT gid FROM pg_prepared_xacts",
    ];

    async fn open(url: &str) -> Result<Self, ResourceError> {
        let options = PostgresOptions::default().max_connections(POOL_SIZE);
        options
            .lock_timeout(DEADLINE)
            .acquire_timeout(DEADLINE)
            .open(url)
            .await
    }
}

impl SqlStore for MySqlDatabase {
    type Connection = MySqlConnection;

    const CONNECTION_ID: &str = "SELECT CONNECTION_ID()";
    const KILL: &str = "KILL ";
    const CONNECTIONS: &str =
        "SELECT command FROM information_schema.processlist WHERE db = DATABASE() AND id NOT IN ($own)";
    const LEAKS: &[&str] = &[
        "SELECT CONCAT_WS(': ', command, info) FROM information_schema.processlist \
         WHERE db = DATABASE() AND id NOT IN ($own) AND command <> 'Sleep'",
        // A transaction that has lost its connection belongs to no database.
        "SELECT CONCAT_WS(': ', trx_state, trx_rows_locked, trx_query) FROM information_schema.innodb_trx \
         LEFT JOIN information_schema.processlist ON id = trx_mysql_thread_id \
         WHERE COALESCE(db, DATABASE()) = DATABASE() AND trx_mysql_thread_id NOT IN ($own)",
        "XA RECOVER",
    ];

    async fn open(url: &str) -> Result<Self, ResourceError> {
        let options = MySqlOptions::default().max_connections(POOL_SIZE);
        options
            .lock_timeout(DEADLINE)
            .acquire_timeout(DEADLINE)
            .open(url)
            .await
    }
}

trait TextQuery: Send {
    /// Runs a script, and returns the last column of each row as text.
    fn query(&mut self, sql: String) -> BoxFuture<'_, Result<Vec<String>, sqlx::Error>>;
}

macro_rules! impl_text_query {
    ($connection:ty) => {
        impl TextQuery for $connection {
            fn query(&mut self, sql: String) -> BoxFuture<'_, Result<Vec<String>, sqlx::Error>> {
                Box::pin(async move {
                    let rows = sqlx::raw_sql(AssertSqlSafe(sql)).fetch_all(self).await?;
                    rows.iter()
                        .map(|row| row.try_get_unchecked(row.len() - 1))
                        .collect()
                })
            }
        }
    };
}

impl_text_query!(PgConnection);
impl_text_query!(MySqlConnection);

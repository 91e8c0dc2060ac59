//! Several agents of one service: they run the database's periodic work once, and share busy queues.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use futures::future::join_all;
use serde_json::{Value, json};
use synod::testing::Coordinator;
use synod_conformance::PrivateServer;
use synod_rigs::metrics::{Scrape, get};
use synod_rigs::process::{ChildProcess, Signal, command};
use synod_rigs::proxy::Proxy;
use synod_rigs::{eventually, eventually_within};
use synod_sdk_tests::Engine;
use synod_sdk_tests::application::{
    Application, Job, begin_work, check_effects, effects_table, publish_script, request, run_work,
};
use synod_sdk_tests::sql::Sql;
use synod_sdk_tests::wire::Wire;
use tempfile::TempDir;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{sleep, sleep_until};

use crate::mysql;

/// The bound of the guarantee *Termination*.
const TERMINATION_BOUND: Duration = Duration::from_secs(10);

/// Covers the time until idle queues have moved, and their connections have been closed.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(180);

struct Fleet {
    agents: Vec<FleetAgent>,
    workers: JoinSet<()>,
    job_sender: mpsc::UnboundedSender<Job>,
    jobs: mpsc::UnboundedReceiver<Job>,
    coordinator: Coordinator,
    url: String,
    _server: PrivateServer,
    directory: TempDir,
}

/// An agent that reaches both the database and the leader through a proxy.
struct FleetAgent {
    process: ChildProcess,
    socket: PathBuf,
    metrics: String,
    database: Proxy,
    leader: Proxy,
}

/// What an agent has sent to the database in a period, and how many connections it has at the end.
#[derive(Debug)]
struct Traffic {
    login_count: usize,
    round_trip_count: usize,
    connection_count: usize,
}

impl FleetAgent {
    /// Returns whether a lease with this holder belongs to the agent.
    fn is_named(&self, holder: &str) -> bool {
        holder.starts_with(&format!("pid {} ", self.process.id()))
    }

    async fn traffic_during(&self, period: Duration) -> Traffic {
        let logins_before = self.database.connection_count();
        let round_trips_before = self.database.round_trip_count();
        sleep(period).await;
        Traffic {
            login_count: self.database.connection_count() - logins_before,
            round_trip_count: self.database.round_trip_count() - round_trips_before,
            connection_count: self.database.open_connection_count(),
        }
    }
}

impl Fleet {
    async fn new(engine: Engine, settings: &[(&str, &str)]) -> Self {
        let server = match engine {
            Engine::Postgres => PrivateServer::postgres(),
            Engine::MariaDb => PrivateServer::mariadb(),
            Engine::MySql => PrivateServer::mysql(),
        };
        let server = server.unwrap();
        if !settings.is_empty() {
            server.start_with(settings).unwrap();
        }
        let url = server.create_database("shop").unwrap();
        let counters = "CREATE TABLE counters (id INT PRIMARY KEY, count INT NOT NULL); \
                        INSERT INTO counters VALUES (1, 0), (2, 0)";
        server
            .sql(&format!("{counters}; {}", effects_table(&url)), Some("shop"))
            .unwrap();
        let (job_sender, jobs) = mpsc::unbounded_channel();
        Self {
            agents: Vec::new(),
            workers: JoinSet::new(),
            job_sender,
            jobs,
            coordinator: Coordinator::start().await.unwrap(),
            url,
            _server: server,
            directory: tempfile::tempdir().unwrap(),
        }
    }

    async fn add_agent(&mut self) {
        let name = format!("agent-{}", self.agents.len());
        let socket = self.directory.path().join(&name);
        let (database, leader) = (
            Proxy::to(&self.url).await,
            Proxy::to(self.coordinator.address().trim_start_matches("http://")).await,
        );
        let mut agent = command("synod");
        agent
            .args(["agent", "--name=shop", "--database", &database.url])
            .args(["--endpoints", &leader.address, "--listen"])
            .arg(&socket)
            .env("SYNOD_METRICS_LISTEN", "127.0.0.1:0");
        let mut process = ChildProcess::start(&name, agent, self.directory.path());
        let metrics = process.line("metrics").await;
        process.line("listening").await;
        self.agents.push(FleetAgent {
            process,
            socket,
            metrics,
            database,
            leader,
        });
    }

    async fn add_worker(&mut self, agent: usize, subscription: Value, duration: Duration) {
        let application = Application::new(&self.agents[agent].socket, &self.url);
        let starting = application.start_worker(&mut self.workers, subscription, duration, &self.job_sender);
        starting.await.unwrap();
    }

    async fn query(&self, script: &str) -> Vec<String> {
        Sql::connect(&self.url)
            .await
            .unwrap()
            .run(script)
            .await
            .expect(script)
    }

    fn table(&self, name: &str) -> String {
        let schema = if self.url.starts_with("postgres") {
            "synod."
        } else {
            ""
        };
        format!("{schema}{name}")
    }

    /// Returns the scripts of a new branch at this agent. Its transaction's initiator stays connected and never ends, so the
    /// coordinator neither reports it as lost nor knows the branch.
    async fn join(&self, agent: usize, initiator: &synod::Participant, deadline: Duration) -> (Wire, Value) {
        let options = synod::TransactionOptions::default().deadline(deadline);
        let txn = initiator.begin_with(options).unwrap();
        let call = txn.start_call(&axum::http::Method::POST, "the shop").unwrap();
        let headers = call.headers();
        let headers = headers
            .iter()
            .map(|(name, value)| (name.as_str(), value.to_str().unwrap()));
        let join = json!({ "op": "join", "method": "POST", "headers": BTreeMap::from_iter(headers) });
        std::mem::forget((call, txn));
        let mut wire = Wire::connect(&self.agents[agent].socket).await.unwrap();
        request(&mut wire, join).await.unwrap();
        let scripts = request(&mut wire, json!({ "op": "branch" })).await.unwrap();
        (wire, scripts)
    }

    /// Returns the holder of each periodic task's lease.
    async fn task_holders(&self) -> Vec<String> {
        let select = format!("SELECT holder FROM {}", self.table("synod_lease"));
        self.query(&select).await
    }

    /// Returns the agents that run no periodic task. Any agent can win a task's lease: the first listing has a random delay, and
    /// a lease expires whenever the machine stalls.
    async fn standby_agents(&self) -> Vec<&FleetAgent> {
        let holders = self.task_holders().await;
        let has_lease = |agent: &FleetAgent| holders.iter().any(|holder| agent.is_named(holder));
        self.agents.iter().filter(|agent| !has_lease(agent)).collect()
    }

    /// Waits until exactly these agents have received the last jobs.
    async fn wait_for_jobs_at(&mut self, agents: &[usize]) {
        let expected = BTreeSet::from_iter(agents.iter().map(|index| &self.agents[*index].socket));
        while self.jobs.try_recv().is_ok() {}
        let mut recent = Vec::new();
        while BTreeSet::from_iter(recent.iter().rev().take(20)) != expected {
            let job = tokio::time::timeout(synod_rigs::STEP_TIMEOUT, self.jobs.recv()).await;
            let job = job.unwrap_or_else(|_| panic!("the jobs ended before agents {agents:?} shared them"));
            recent.push(job.unwrap().socket);
        }
    }
}

async fn check_idle_fleet(engine: Engine) {
    let mut fleet = Fleet::new(engine, &[]).await;
    let subscriptions = [
        json!({ "topic": "0" }),
        json!({ "topic": "1" }),
        json!({ "step": "2" }),
    ];
    // Each agent is the first to subscribe to one queue, and so holds its lease.
    for (index, subscription) in subscriptions.iter().enumerate() {
        fleet.add_agent().await;
        fleet
            .add_worker(index, subscription.clone(), Duration::ZERO)
            .await;
    }
    let holders = format!(
        "SELECT DISTINCT relay FROM {} WHERE relay <> ''",
        fleet.table("synod_outbox_subscription")
    );
    let has_holders = async |fleet: &Fleet, count| (fleet.query(&holders).await.len() == count).then_some(());
    eventually("each agent holds a queue", async || has_holders(&fleet, 3).await).await;
    let subscribe_to_all = async |fleet: &mut Fleet, index| {
        for subscription in &subscriptions {
            fleet
                .add_worker(index, subscription.clone(), Duration::ZERO)
                .await;
        }
    };
    for index in 0..5 {
        if index >= fleet.agents.len() {
            fleet.add_agent().await;
        }
        subscribe_to_all(&mut fleet, index).await;
    }
    eventually_within(SETTLE_TIMEOUT, "one agent holds all queues", async || {
        has_holders(&fleet, 1).await
    })
    .await;
    // This makes a standby's statements overlap, which must not keep open the connections that its queue had needed.
    for agent in fleet.standby_agents().await {
        agent.database.delay_responses(Duration::from_millis(50));
    }

    let connections = match engine {
        Engine::Postgres => {
            "SELECT pid FROM pg_stat_activity WHERE datname = 'shop' AND backend_type = 'client backend'"
        }
        Engine::MariaDb | Engine::MySql => "SELECT id FROM information_schema.processlist WHERE db = 'shop'",
    };
    eventually_within(SETTLE_TIMEOUT, "the fleet is idle", async || {
        // If the tasks are spread over nearly all agents, a new one finds their leases taken.
        while fleet.standby_agents().await.len() < 2 {
            fleet.add_agent().await;
            let index = fleet.agents.len() - 1;
            subscribe_to_all(&mut fleet, index).await;
        }
        let standbys = fleet.standby_agents().await;
        let measuring = standbys
            .iter()
            .map(|agent| agent.traffic_during(Duration::from_secs(10)));
        let traffic = join_all(measuring).await;
        let connection_count = fleet.query(connections).await.len();
        let holder_count = fleet.agents.len() - standbys.len();
        println!("{holder_count} agents run tasks, {connection_count} connections, standbys: {traffic:?}");

        // A standby has only the leases to read every few seconds, and a check.
        let is_quiet = |traffic: &Traffic| traffic.login_count == 0 && traffic.round_trip_count <= 20;
        // The poller needs a connection of its own, and one for hints. The canceller and the metrics need one each, since they
        // can run at the same time. After a task has moved, its previous agent can still have two.
        let task_connection_count = 3 + holder_count.min(2);
        // Each agent keeps one, and the query has one too.
        let max_connection_count = fleet.agents.len() + task_connection_count + 1;
        traffic.iter().all(is_quiet)
            && traffic.iter().all(|traffic| traffic.connection_count == 1)
            && connection_count <= max_connection_count
    })
    .await;

    let later = "now() + INTERVAL '1' DAY";
    let schedule = match engine {
        Engine::Postgres => format!("SELECT synod.publish('0', 'later'::text, deliver_at => {later})"),
        Engine::MariaDb | Engine::MySql => format!("CALL synod_publish('0', 'later', NULL, NULL, {later})"),
    };
    fleet.query(&format!("BEGIN; {schedule}; COMMIT")).await;
    for agent in &fleet.agents {
        eventually("every agent reports the backlog", async || {
            let scrape = Scrape::take(&agent.metrics).await?;
            let series = r#"synod_outbox_scheduled_messages{database="shop",consumer="shop"}"#;
            (scrape.value(series)? > 0.0).then_some(())
        })
        .await;
    }

    // The dead agent's lease for polling outlasts those of its queues, which must not be handed back to it.
    let dead = fleet.query(&holders).await.remove(0);
    fleet.agents.retain(|agent| !agent.is_named(&dead));
    let expiries = format!(
        "SELECT concat(lease_until, '') FROM {} WHERE relay = '{dead}'",
        fleet.table("synod_outbox_subscription")
    );
    // Its last renewal may still be running.
    sleep(Duration::from_secs(2)).await;
    let last = fleet.query(&expiries).await;
    eventually("the queues are taken over", async || {
        let current = fleet.query(&expiries).await;
        assert!(
            current.iter().all(|expiry| last.contains(expiry)),
            "a lease was handed back"
        );
        current.is_empty()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "harness"]
async fn idle_agents_keep_one_connection_and_leave_the_periodic_work_to_one_on_postgres() {
    check_idle_fleet(Engine::Postgres).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs MariaDB"]
async fn idle_agents_keep_one_connection_and_leave_the_periodic_work_to_one_on_mysql() {
    check_idle_fleet(mysql()).await;
}

/// The first agent has all leases. The second is paused with one prepared and one running branch, and the third must free their
/// rows when the first fails just before the deadline.
async fn check_termination(engine: Engine) {
    let mut fleet = Fleet::new(engine, &[]).await;
    let initiator = fleet.coordinator.participant().await.unwrap();
    let pause = |agent: &FleetAgent| agent.process.signal(Signal::STOP);
    let cut_off_from_leader = |agent: &FleetAgent| agent.leader.stall(|_| true);
    for fail in [pause, cut_off_from_leader] {
        fleet.agents.clear();
        fleet.add_agent().await;
        // It terminates, lists, cancels, samples the metrics and tests the login.
        eventually("the first agent has the leases", async || {
            let holders = fleet.task_holders().await;
            let own = holders.iter().filter(|holder| fleet.agents[0].is_named(holder));
            own.count() >= 5
        })
        .await;
        fleet.add_agent().await;
        fleet.add_agent().await;

        let time_limit = Duration::from_secs(4);
        let deadline = Instant::now() + time_limit;
        let (_prepared_wire, prepared) = fleet.join(1, &initiator, time_limit).await;
        let (_running_wire, running) = fleet.join(1, &initiator, time_limit).await;
        pause(&fleet.agents[1]);
        let mut sql = Sql::connect(&fleet.url).await.unwrap();
        run_work(&mut sql, &prepared, "UPDATE counters SET count = 1 WHERE id = 1")
            .await
            .unwrap();
        let mut sql = Sql::connect(&fleet.url).await.unwrap();
        begin_work(&mut sql, &running, "UPDATE counters SET count = 1 WHERE id = 2")
            .await
            .unwrap();
        // Short statements defeat the server's own timeouts.
        let busy = async {
            while sql.run("SELECT 1").await.is_ok() {
                sleep(Duration::from_millis(200)).await;
            }
        };
        let freed = async {
            sleep_until((deadline - Duration::from_millis(100)).into()).await;
            fail(&fleet.agents[0]);
            fleet
                .query("SELECT count FROM counters ORDER BY id FOR UPDATE")
                .await
        };
        let waiting = tokio::time::timeout_at((deadline + TERMINATION_BOUND).into(), async {
            tokio::join!(freed, busy).0
        });
        assert_eq!(
            waiting.await.expect("the rows are freed within the bound"),
            ["0", "0"]
        );
        println!("freed {:?} after the deadline", deadline.elapsed());
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "quiet"]
async fn rows_are_freed_while_the_lease_holder_is_paused_or_has_no_leader_on_postgres() {
    check_termination(Engine::Postgres).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "quiet, needs MariaDB"]
async fn rows_are_freed_while_the_lease_holder_is_paused_or_has_no_leader_on_mysql() {
    check_termination(mysql()).await;
}

async fn check_full_server(engine: Engine) {
    let mut fleet = Fleet::new(engine, &[("max_connections", "20")]).await;
    fleet.add_agent().await;
    let agent = &fleet.agents[0];
    let mut wire = Wire::connect(&agent.socket).await.unwrap();
    request(&mut wire, json!({ "op": "begin", "deadline_ms": 300_000 }))
        .await
        .unwrap();
    let scripts = request(&mut wire, json!({ "op": "branch" })).await.unwrap();
    let mut sql = Sql::connect(&fleet.url).await.unwrap();
    let increment = "UPDATE counters SET count = count + 1 WHERE id = 1";
    let receipt = run_work(&mut sql, &scripts, increment).await.unwrap();
    // Only the agent's own connection is left to finish the branch.
    drop(sql);

    // The waiters take every connection that the agent closes, through two of its checks.
    let mut waiters = JoinSet::new();
    let until = Instant::now() + Duration::from_secs(11);
    while Instant::now() < until {
        match Sql::connect(&fleet.url).await {
            Ok(mut waiter) => drop(waiters.spawn(async move { waiter.run(increment).await.map(|_| waiter) })),
            Err(_) => sleep(Duration::from_millis(200)).await,
        }
        assert_eq!(get(&agent.metrics, "/readyz").await.unwrap().0, 200);
    }
    let end = json!({ "op": "end", "branches": { "shop": { "receipt": receipt } } });
    request(&mut wire, end).await.unwrap();
    let waiters = tokio::time::timeout(synod_rigs::STEP_TIMEOUT, waiters.join_all()).await;
    let mut waiters: Vec<Sql> = waiters.unwrap().into_iter().map(Result::unwrap).collect();
    let count = waiters[0]
        .run("SELECT count FROM counters WHERE id = 1")
        .await
        .unwrap();
    assert_eq!(count, [(waiters.len() + 1).to_string()]);
    drop(waiters);

    // Logins hang, but the open connection works.
    let stalled_at = Instant::now();
    agent
        .database
        .stall(move |connection| connection.opened_at > stalled_at);
    while stalled_at.elapsed() < Duration::from_secs(12) {
        assert_eq!(get(&agent.metrics, "/readyz").await.unwrap().0, 200);
        sleep(Duration::from_millis(200)).await;
    }
    agent.database.stall(|_| true);
    eventually("the agent is not ready without any connection", async || {
        (get(&agent.metrics, "/readyz").await?.0 == 503).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")] // Covers D14.
#[ignore = "harness"]
async fn agent_commits_and_stays_ready_while_no_login_succeeds_on_postgres() {
    check_full_server(Engine::Postgres).await;
}

#[tokio::test(flavor = "multi_thread")] // Covers D14.
#[ignore = "needs MariaDB"]
async fn agent_commits_and_stays_ready_while_no_login_succeeds_on_mysql() {
    check_full_server(mysql()).await;
}

async fn check_shared_topic(engine: Engine) {
    const KEY_COUNT: u32 = 200;
    let mut fleet = Fleet::new(engine, &[]).await;
    let add_instance = async |fleet: &mut Fleet| {
        fleet.add_agent().await;
        let index = fleet.agents.len() - 1;
        fleet
            .add_worker(index, json!({ "topic": "placed" }), Duration::from_millis(100))
            .await;
    };
    for _ in 0..3 {
        add_instance(&mut fleet).await;
    }
    // The backlog never runs out while the instances change.
    let (url, outbox) = (fleet.url.clone(), fleet.table("synod_outbox"));
    let pending = format!("SELECT sequence FROM {outbox}");
    let mut published_count = 0;
    let publishing = async {
        let mut sql = Sql::connect(&url).await.unwrap();
        loop {
            if sql.run(&pending).await.unwrap().len() < 300 {
                let numbers = published_count..published_count + 100;
                sql.run(&publish_script(&url, "placed", numbers, KEY_COUNT))
                    .await
                    .unwrap();
                published_count += 100;
            }
            sleep(Duration::from_millis(200)).await;
        }
    };
    let changing = async {
        fleet.wait_for_jobs_at(&[0, 1, 2]).await;
        // The first agent has the queue's lease.
        fleet.agents[0].process.signal(Signal::KILL);
        add_instance(&mut fleet).await;
        fleet.wait_for_jobs_at(&[1, 2, 3]).await;
        fleet.agents[1].process.signal(Signal::STOP);
        let members = format!("SELECT relay FROM {}", fleet.table("synod_outbox_member"));
        eventually("the paused agent's share has expired", async || {
            fleet.query(&members).await.len() == 2
        })
        .await;
        fleet.wait_for_jobs_at(&[2, 3]).await;
        fleet.agents[1].process.signal(Signal::CONT);
        fleet.wait_for_jobs_at(&[1, 2, 3]).await;
        fleet.agents[2].process.signal(Signal::TERM);
        fleet.wait_for_jobs_at(&[1, 3]).await;
    };
    tokio::select! {
        () = publishing => {}
        () = changing => {}
    }
    eventually_within(SETTLE_TIMEOUT, "all messages are delivered", async || {
        fleet.query(&pending).await.is_empty()
    })
    .await;
    // The last transaction may have committed after its future was dropped.
    let applied_count = fleet.query("SELECT body FROM effects").await.len();
    let count = published_count
        + if applied_count > published_count as usize {
            100
        } else {
            0
        };
    check_effects(&fleet.url, count, KEY_COUNT).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")] // Covers H10.
#[ignore = "harness"]
async fn instances_share_a_topic_in_order_while_they_join_pause_die_and_drain_on_postgres() {
    check_shared_topic(Engine::Postgres).await;
}

#[tokio::test(flavor = "multi_thread")] // Covers H10.
#[ignore = "needs MariaDB"]
async fn instances_share_a_topic_in_order_while_they_join_pause_die_and_drain_on_mysql() {
    check_shared_topic(mysql()).await;
}

/// Confirms have no key and no inbox, so the provider would see every duplicate.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL"]
async fn instances_share_the_confirms_of_a_step_and_repeat_none() {
    const STEP_COUNT: usize = 120;
    let mut fleet = Fleet::new(Engine::Postgres, &[]).await;
    fleet.add_agent().await;
    fleet.add_agent().await;
    let clients = (0..4).map(async |client| {
        let mut wire = Wire::connect(&fleet.agents[0].socket).await.unwrap();
        for number in (client..STEP_COUNT).step_by(4) {
            let mut send = async |fields| request(&mut wire, fields).await.unwrap();
            send(json!({ "op": "begin" })).await;
            let step = send(json!({ "op": "try", "step": "payment", "input": number.to_string() })).await;
            send(json!({ "op": "tried", "id": step["id"], "output": "null" })).await;
            send(json!({ "op": "end" })).await;
        }
    });
    join_all(clients).await;
    for index in [0, 1] {
        fleet
            .add_worker(index, json!({ "step": "payment" }), Duration::from_millis(250))
            .await;
    }
    eventually_within(SETTLE_TIMEOUT, "all steps are confirmed", async || {
        fleet.query("SELECT id FROM synod.synod_outbox").await.is_empty()
    })
    .await;
    let jobs = Vec::from_iter(std::iter::from_fn(|| fleet.jobs.try_recv().ok()));
    let inputs = BTreeSet::from_iter(jobs.iter().map(|job| &job.content));
    let agents = BTreeSet::from_iter(jobs.iter().map(|job| &job.socket));
    assert_eq!(
        (jobs.len(), inputs.len(), agents.len()),
        (STEP_COUNT, STEP_COUNT, 2)
    );
}

/// The notification is all that the relay in another process needs; `message_tables.rs` checks that it arrives.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL"]
async fn agent_passes_on_the_hints_of_a_publish_and_of_a_confirm() {
    let mut fleet = Fleet::new(Engine::Postgres, &[]).await;
    fleet.add_agent().await;
    let resource = "SELECT encode(id, 'hex')::uuid::text FROM synod.synod_resource";
    let channel = format!("synod:{}", fleet.query(resource).await[0]);
    let mut listener = sqlx::postgres::PgListener::connect(&fleet.url).await.unwrap();
    listener.listen(&channel).await.unwrap();
    let mut next_hint = async || {
        let received = tokio::time::timeout(synod_rigs::STEP_TIMEOUT, listener.recv()).await;
        received.unwrap().unwrap().payload().to_owned()
    };

    let mut wire = Wire::connect(&fleet.agents[0].socket).await.unwrap();
    let topic = "ü's synod_outbox?";
    request(&mut wire, json!({ "op": "published", "topics": [topic] }))
        .await
        .unwrap();
    assert_eq!(next_hint().await, topic);

    request(&mut wire, json!({ "op": "begin" })).await.unwrap();
    let step = request(&mut wire, json!({ "op": "try", "step": "pay", "input": "1" }))
        .await
        .unwrap();
    request(
        &mut wire,
        json!({ "op": "tried", "id": step["id"], "output": "1" }),
    )
    .await
    .unwrap();
    request(&mut wire, json!({ "op": "end", "branches": {} }))
        .await
        .unwrap();
    assert_eq!(next_hint().await, "steps:shop:pay");
}

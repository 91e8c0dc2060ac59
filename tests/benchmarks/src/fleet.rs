//! Benchmarks forty agents of one service on one database: what they cost it, and how they share its messages.

use crate::ComparisonError;
use crate::cluster::{ComparisonPaths, cpu_with_children};
use crate::results::Spread;
use crate::sdk_setup::{Build, ServerKind};
use futures::future::{join_all, try_join_all};
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use synod_conformance::PrivateServer;
use synod_rigs::process::{ChildProcess, Signal};
use synod_sdk_tests::application::{Application, Client, Job, check_effects, effects_table, publish_script};
use synod_sdk_tests::sql::Sql;
use tempfile::TempDir;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

const AGENT_COUNT: usize = 40;
const TOPIC_COUNT: usize = 20;
const STEP_COUNT: usize = 5;
const ROUND_COUNT: usize = 5;
const ROUND_TIME: Duration = Duration::from_secs(4);

/// The clients that commit while the agents settle after their start, and those of the comparison under load.
const STARTING_CLIENT_COUNT: usize = 20;
const LOAD_CLIENT_COUNT: usize = 32;

/// The time that paused agents get to reconnect and to catch up on their periodic work.
const RESUME_TIME: Duration = Duration::from_secs(5);

const LATENCY_MESSAGE_COUNT: u32 = 41;

/// The consumer whose speedup is measured.
const HANDLER_TIME: Duration = Duration::from_millis(100);
const WORKERS_PER_INSTANCE: usize = 2;
const KEY_COUNT: u32 = 500;

/// The time that partitions may take to spread.
const SPREAD_TIME: Duration = Duration::from_secs(10);

const DELIVERY_TIMEOUT: Duration = Duration::from_secs(120);

/// The keys of the results. One that ends in `older` is of the build of `--older`, or a ratio to it.
const KEYS: [&str; 10] = [
    "fleet_start_connections",
    "fleet_idle_connections",
    "fleet_idle_connections_older",
    "fleet_idle_cpu_percent",
    "fleet_idle_cpu_ratio_older",
    "fleet_latency_ms",
    "fleet_latency_ms_older",
    "fleet_commits_per_second",
    "fleet_commit_ratio_older",
    "fleet_consumer_speedup_4",
];

#[derive(Debug, clap::Args)]
pub(crate) struct FleetArgs {
    #[command(flatten)]
    paths: ComparisonPaths,
    /// The database servers
    #[arg(long = "server", value_delimiter = ',', default_value = "postgres,mysql")]
    servers: Vec<ServerKind>,
    /// How long the agents are idle before they are measured
    #[arg(long, default_value_t = 120)]
    idle_seconds: u64,
    /// Print one line of JSON at the end
    #[arg(long)]
    json: bool,
}

/// The samples of each key.
#[derive(Default)]
struct Samples(BTreeMap<&'static str, Vec<f64>>);

/// The instances of a service on one database.
struct Fleet {
    url: String,
    applications: Vec<Application>,
    workers: JoinSet<()>,
    job_sender: mpsc::UnboundedSender<Job>,
    jobs: mpsc::UnboundedReceiver<Job>,
    agents: Vec<ChildProcess>,
    sockets: TempDir,
}

/// A fleet of forty with a server of its own, whose CPU time is therefore the fleet's.
struct LargeFleet {
    fleet: Fleet,
    kind: ServerKind,
    observer: Sql,
    server_id: u32,
    _server: PrivateServer,
}

pub(crate) async fn compare(args: &FleetArgs) -> Result<(), ComparisonError> {
    let mut json = Map::new();
    for &kind in &args.servers {
        let (current, older) = Build::start_current_and_older(&args.paths).await?;
        let mut samples = Samples::default();
        let idle_time = Duration::from_secs(args.idle_seconds);
        measure_large_fleets(kind, &current, older.as_ref(), idle_time, &mut samples).await?;
        let server = kind.start()?;
        measure_speedup(&server, &current, &mut samples).await?;
        if let Some(older) = &older {
            check_upgrade(&server, &current, older).await?;
            println!(
                "- {}: both builds delivered a backlog together, once and in order",
                kind.name()
            );
        }
        for stem in KEYS {
            let spread = samples.0.remove(stem).and_then(Spread::of);
            if let Some(spread) = spread {
                println!("- {}: {spread}", kind.key(stem));
            }
            json.insert(kind.key(stem), spread.map(|spread| spread.median).into());
        }
    }
    if args.json {
        println!("{}", Value::from(json));
    }
    Ok(())
}

async fn measure_large_fleets(
    kind: ServerKind,
    current: &Build<'_>,
    older: Option<&Build<'_>>,
    idle_time: Duration,
    samples: &mut Samples,
) -> Result<(), ComparisonError> {
    // The server's default limit.
    let max_connections = if kind == ServerKind::Postgres {
        "100"
    } else {
        "151"
    };
    let (mut current, peak_count) = LargeFleet::start(kind, current, max_connections).await?;
    samples.add("fleet_start_connections", peak_count);
    commit_rate(&mut current.clients(STARTING_CLIENT_COUNT).await?).await?;
    let mut older = match older {
        Some(build) => Some(LargeFleet::start(kind, build, max_connections).await?.0),
        None => None,
    };

    sleep(idle_time).await;
    for _ in 0..ROUND_COUNT {
        samples.add("fleet_idle_connections", current.connection_count().await?);
        let Some(older) = &mut older else {
            samples.add("fleet_idle_cpu_percent", current.cpu_percent().await?);
            continue;
        };
        samples.add("fleet_idle_connections_older", older.connection_count().await?);
        let (cpu, older_cpu) = futures::try_join!(current.cpu_percent(), older.cpu_percent())?;
        samples.add("fleet_idle_cpu_percent", cpu);
        samples.add("fleet_idle_cpu_ratio_older", cpu / older_cpu);
    }

    samples
        .0
        .insert("fleet_latency_ms", current.fleet.latencies_ms().await?);
    let Some(older) = &mut older else { return Ok(()) };
    samples
        .0
        .insert("fleet_latency_ms_older", older.fleet.latencies_ms().await?);
    let mut clients = current.clients(LOAD_CLIENT_COUNT).await?;
    let mut older_clients = older.clients(LOAD_CLIENT_COUNT).await?;
    for _ in 0..ROUND_COUNT {
        current.run_instead_of(older).await;
        let rate = commit_rate(&mut clients).await?;
        older.run_instead_of(&current).await;
        let older_rate = commit_rate(&mut older_clients).await?;
        samples.add("fleet_commits_per_second", rate);
        samples.add("fleet_commit_ratio_older", rate / older_rate);
    }
    Ok(())
}

/// Returns the commits per second of clients that each insert rows. Fails if a transaction does.
async fn commit_rate(clients: &mut [Client]) -> Result<f64, ComparisonError> {
    let began_at = Instant::now();
    let counts = clients.iter_mut().map(async |client| {
        let mut count = 0;
        while began_at.elapsed() < ROUND_TIME {
            client
                .commit("INSERT INTO effects (body) VALUES ('order')")
                .await?;
            count += 1;
        }
        Ok::<u32, ComparisonError>(count)
    });
    let count: u32 = try_join_all(counts).await?.into_iter().sum();
    Ok(f64::from(count) / began_at.elapsed().as_secs_f64())
}

/// One instance and four instances each work on a backlog of their own, at the same time.
async fn measure_speedup(
    server: &PrivateServer,
    build: &Build<'_>,
    samples: &mut Samples,
) -> Result<(), ComparisonError> {
    let mut fleets = Vec::new();
    for instance_count in [1, 4] {
        let mut fleet = Fleet::new(server, &format!("instances_{instance_count}"))?;
        for _ in 0..instance_count {
            fleet.add_consumer(build).await?;
        }
        fleets.push(fleet);
    }
    // Enough for four instances to be busy until the end.
    try_join_all(fleets.iter().map(|fleet| fleet.publish(0..4000))).await?;
    sleep(SPREAD_TIME).await;
    fleets.iter_mut().for_each(|fleet| _ = fleet.take_job_count());
    for _ in 0..ROUND_COUNT {
        sleep(ROUND_TIME).await;
        let speedup = fleets[1].take_job_count() / fleets[0].take_job_count();
        samples.add("fleet_consumer_speedup_4", speedup);
    }
    Ok(())
}

/// The current build migrates tables with pending messages, and runs beside the older one. Each has the lease for a while.
async fn check_upgrade(
    server: &PrivateServer,
    current: &Build<'_>,
    older: &Build<'_>,
) -> Result<(), ComparisonError> {
    const MESSAGE_COUNT: u32 = 1500;
    let mut fleet = Fleet::new(server, "upgrade")?;
    fleet.add_consumer(older).await?;
    fleet.publish(0..MESSAGE_COUNT).await?;
    for build in [current, current] {
        fleet.add_consumer(build).await?;
    }
    drop(fleet.agents.remove(0));
    sleep(SPREAD_TIME + ROUND_TIME).await;
    fleet.add_consumer(older).await?;
    drop(fleet.agents.remove(0));
    let (mut sql, began_at) = (Sql::connect(&fleet.url).await?, Instant::now());
    while sql.run("SELECT body FROM effects").await?.len() < MESSAGE_COUNT as usize
        && began_at.elapsed() < DELIVERY_TIMEOUT
    {
        sleep(Duration::from_secs(1)).await;
    }
    check_effects(&fleet.url, MESSAGE_COUNT, KEY_COUNT).await
}

impl Samples {
    fn add(&mut self, key: &'static str, value: f64) {
        self.0.entry(key).or_default().push(value);
    }
}

impl Fleet {
    fn new(server: &PrivateServer, name: &str) -> Result<Self, ComparisonError> {
        let url = server.create_database(name)?;
        server.sql(effects_table(&url), Some(name))?;
        let (job_sender, jobs) = mpsc::unbounded_channel();
        Ok(Self {
            url,
            applications: Vec::new(),
            workers: JoinSet::new(),
            job_sender,
            jobs,
            agents: Vec::new(),
            sockets: tempfile::tempdir()?,
        })
    }

    /// Starts all agents at once. Each gets a worker for every topic and step as soon as it listens.
    async fn start_all(&mut self, build: &Build<'_>) -> Result<(), ComparisonError> {
        let instances = (0..AGENT_COUNT).map(async |number| {
            let socket = self.sockets.path().join(number.to_string());
            let variables = [
                ("SYNOD_DATABASE_URL", &*self.url),
                ("SYNOD_METRICS_LISTEN", "127.0.0.1:0"),
            ];
            let variables = variables.map(|(name, value)| (name.to_owned(), value.to_owned()));
            let agent = build.start_agent("shop", &socket, &variables).await;
            let application = Application::new(&socket, &self.url);
            let topics = (0..TOPIC_COUNT).map(|number| json!({ "topic": format!("topic-{number}") }));
            let steps = (0..STEP_COUNT).map(|number| json!({ "step": format!("step-{number}") }));
            let mut workers = JoinSet::new();
            for subscription in topics.chain(steps) {
                application
                    .start_worker(&mut workers, subscription, Duration::ZERO, &self.job_sender)
                    .await?;
            }
            Ok::<_, ComparisonError>((agent, application, workers))
        });
        for instance in join_all(instances).await {
            let (agent, application, workers) = instance?;
            self.agents.push(agent);
            self.applications.push(application);
            self.workers.spawn(async { drop(workers.join_all().await) });
        }
        Ok(())
    }

    /// Adds an instance that only consumes the first topic, and so needs no coordinator.
    async fn add_consumer(&mut self, build: &Build<'_>) -> Result<(), ComparisonError> {
        let socket = self.sockets.path().join(self.applications.len().to_string());
        let variables = [("SYNOD_DATABASE_URL".to_owned(), self.url.clone())];
        self.agents.push(
            build
                .start_agent_without_coordinator("shop", &socket, &variables)
                .await,
        );
        let application = Application::new(&socket, &self.url);
        for _ in 0..WORKERS_PER_INSTANCE {
            let subscription = json!({ "topic": "topic-0" });
            application
                .start_worker(&mut self.workers, subscription, HANDLER_TIME, &self.job_sender)
                .await?;
        }
        self.applications.push(application);
        Ok(())
    }

    async fn publish(&self, numbers: std::ops::Range<u32>) -> Result<(), ComparisonError> {
        let script = publish_script(&self.url, "topic-0", numbers, KEY_COUNT);
        Sql::connect(&self.url).await?.run(&script).await?;
        Ok(())
    }

    fn take_job_count(&mut self) -> f64 {
        std::iter::from_fn(|| self.jobs.try_recv().ok())
            .map(|_| 1.0)
            .sum()
    }

    /// Returns the times from a commit to its handler. Each message finds its queue idle, at another phase of the polls.
    async fn latencies_ms(&mut self) -> Result<Vec<f64>, ComparisonError> {
        let (mut sql, mut latencies) = (Sql::connect(&self.url).await?, Vec::new());
        for number in 0..LATENCY_MESSAGE_COUNT {
            let topic = format!("topic-{}", number as usize % TOPIC_COUNT);
            sleep(Duration::from_millis(200 + u64::from(number * 89 % 210))).await;
            sql.run(&publish_script(&self.url, &topic, number..number + 1, KEY_COUNT))
                .await?;
            let committed_at = Instant::now();
            let job = timeout(DELIVERY_TIMEOUT, self.jobs.recv())
                .await?
                .ok_or("the workers have ended")?;
            latencies.push(
                job.received_at
                    .saturating_duration_since(committed_at)
                    .as_secs_f64()
                    * 1e3,
            );
        }
        // Closes the connections that the workers have opened.
        self.workers.shutdown().await;
        Ok(latencies)
    }
}

impl LargeFleet {
    /// Also returns the most connections that the agents had while they started.
    async fn start(
        kind: ServerKind,
        build: &Build<'_>,
        max_connections: &str,
    ) -> Result<(Self, f64), ComparisonError> {
        let server = kind.start()?;
        server.start_with(&[("max_connections", max_connections)])?;
        let mut fleet = Fleet::new(&server, "shop")?;
        let server_id = kind.process_id(&fleet.url).await?;
        let (mut observer, mut peak_count) = (Sql::connect(&fleet.url).await?, 0.0);
        let has_started = std::cell::Cell::new(false);
        let starting = async {
            let started = fleet.start_all(build).await;
            has_started.set(true);
            started
        };
        let observing = async {
            while !has_started.get() {
                peak_count = count_connections(kind, &mut observer).await?.max(peak_count);
                sleep(Duration::from_millis(100)).await;
            }
            Ok(())
        };
        futures::try_join!(starting, observing)?;
        let large = Self {
            fleet,
            kind,
            observer,
            server_id,
            _server: server,
        };
        Ok((large, peak_count))
    }

    /// Pauses the other fleet, whose periodic work would otherwise take CPU time from this one.
    async fn run_instead_of(&self, other: &Self) {
        for (large, signal) in [(other, Signal::STOP), (self, Signal::CONT)] {
            large.fleet.agents.iter().for_each(|agent| agent.signal(signal));
        }
        sleep(RESUME_TIME).await;
    }

    async fn connection_count(&mut self) -> Result<f64, ComparisonError> {
        count_connections(self.kind, &mut self.observer).await
    }

    /// Returns the server's share of a core during one round.
    async fn cpu_percent(&self) -> Result<f64, ComparisonError> {
        let before = cpu_with_children(self.server_id)?;
        sleep(ROUND_TIME).await;
        let used = cpu_with_children(self.server_id)?.saturating_sub(before);
        Ok(used.div_duration_f64(ROUND_TIME) * 100.0)
    }

    /// Returns clients that each have an agent of their own.
    async fn clients(&self, count: usize) -> Result<Vec<Client>, ComparisonError> {
        try_join_all(self.fleet.applications[..count].iter().map(Application::client)).await
    }
}

/// Counts the connections to the database, except the observer's.
async fn count_connections(kind: ServerKind, observer: &mut Sql) -> Result<f64, ComparisonError> {
    let select = match kind {
        ServerKind::Postgres => {
            "SELECT count(*) - 1 FROM pg_stat_activity WHERE datname = 'shop' AND backend_type = 'client backend'"
        }
        ServerKind::Mysql | ServerKind::Mariadb => {
            "SELECT count(*) - 1 FROM information_schema.processlist WHERE db = 'shop'"
        }
    };
    Ok(observer.run(select).await?.concat().parse()?)
}

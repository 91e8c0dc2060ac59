//! The workloads on one database server. Each starts its own services, which stop before the next workload.

use super::database::{Database, KEY_COUNT, start_server};
use super::rounds::{Contender, Task, print_table, ratio, run_rounds};
use super::service::{Messages, Queue, Service, ServiceConfig};
use super::{MessagesArgs, MessagesReport, Workload};
use crate::ComparisonError;
use crate::results::{Spread, percentile};
use crate::sdk_setup::{Build, ServerKind};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use synod_conformance::PrivateServer;
#[cfg(feature = "kafka")]
use synod_integration::kafka_broker::KafkaBroker;
use synod_rigs::process::ReservedPort;
use tokio::time::sleep;

const ONE_MESSAGE: Messages = Messages {
    count: 1,
    key_count: KEY_COUNT,
    body_bytes: 100,
};

/// The topic of the old rows. On MySQL, a topic's rows are adjacent in the inbox, so the Go backlog has it too.
const AGED_TOPIC: &str = "go";

const LATENCY_SAMPLES_PER_ROUND: u32 = 25;
const CONFIRM_SAMPLES_PER_ROUND: u32 = 10;

/// The time that an agent gets for its first look at the retries, and the length of one measurement after that.
const IDLE_TIME: Duration = Duration::from_secs(2);

/// The workloads that share River's backlog as their baseline.
const BESIDE_RIVER_BACKLOG: [Workload; 4] = [
    Workload::Backlog,
    Workload::Batch,
    Workload::Http,
    Workload::Kafka,
];

pub(super) struct Workloads<'a> {
    args: &'a MessagesArgs,
    programs: &'a BTreeMap<String, String>,
    build: &'a Build<'a>,
    kind: ServerKind,
    /// The database with the processed messages.
    aged: Database,
    /// The baseline of the aged one, and the sender's database when messages go to another service.
    empty: Database,
    /// The database of River and pgqueuer, on the same server.
    peers: Database,
    server: PrivateServer,
}

impl<'a> Workloads<'a> {
    pub(super) async fn set_up(
        args: &'a MessagesArgs,
        programs: &'a BTreeMap<String, String>,
        build: &'a Build<'a>,
        kind: ServerKind,
    ) -> Result<Self, ComparisonError> {
        let server = start_server(kind)?;
        let workloads = Self {
            args,
            programs,
            build,
            kind,
            aged: Database::create(kind, &server, "aged").await?,
            empty: Database::create(kind, &server, "empty_history").await?,
            peers: Database::create(kind, &server, "peers").await?,
            server,
        };
        let started_at = Instant::now();
        workloads.add_processed_rows().await?;
        eprintln!(
            "{}: added the processed messages in {:.0?}",
            kind.name(),
            started_at.elapsed()
        );
        Ok(workloads)
    }

    /// Has each queue that will be measured process one message, and then copies its row.
    async fn add_processed_rows(&self) -> Result<(), ComparisonError> {
        let count = self.args.processed;
        let mut synod = self.go(AGED_TOPIC).start(self.build).await?;
        synod.run("publish", ONE_MESSAGE).await?;
        self.aged.await_empty(Queue::Synod).await?;
        self.aged.add_inbox_rows(count).await?;
        if self.selects(Workload::Barrier) {
            synod.run("try", ONE_MESSAGE).await?;
            self.aged.add_barrier_rows(count).await?;
        }
        if self.needs_river() {
            let mut river = self.river().start(self.build).await?;
            river.run("publish", ONE_MESSAGE).await?;
            self.peers.await_empty(Queue::River).await?;
            self.peers.add_river_rows(count).await?;
        }
        self.aged.checkpoint().await
    }

    /// A queue that had pruned its old rows would have had an advantage.
    async fn verify_processed_rows(&self) -> Result<(), ComparisonError> {
        let (aged, count) = (&self.aged, self.args.processed);
        if self.selects(Workload::Barrier) {
            aged.expect_rows(&aged.table("synod_barrier"), count).await?;
        }
        if self.needs_river() {
            self.peers.expect_rows("river_job", count).await?;
        }
        aged.expect_rows(&aged.table("synod_inbox"), count).await
    }

    pub(super) async fn run(&self, report: &mut MessagesReport) -> Result<(), ComparisonError> {
        if self.selects_any(&BESIDE_RIVER_BACKLOG) || self.selects(Workload::Aged) {
            self.backlog(report).await?;
        }
        if self.selects(Workload::OneKey) {
            self.one_key(report).await?;
        }
        if self.selects(Workload::Barrier) {
            self.barrier(report).await?;
        }
        if self.selects(Workload::PublishMany) {
            self.publish_many(report).await?;
        }
        if self.selects(Workload::PublishOne) {
            self.publish_one(report).await?;
        }
        if self.selects_any(&[Workload::Latency, Workload::Confirm]) {
            self.latency(report).await?;
        }
        if self.selects(Workload::Retries) {
            self.retries(report).await?;
        }
        // Its writes would disturb the others.
        if self.selects(Workload::LargeBodies) {
            self.large_bodies(report).await?;
        }
        self.verify_processed_rows().await
    }

    /// Every contender drains the same backlog in each round, so that River's slow run serves all ratios.
    async fn backlog(&self, report: &mut MessagesReport) -> Result<(), ComparisonError> {
        let mut contenders = Vec::new();
        if self.selects_any(&BESIDE_RIVER_BACKLOG) {
            contenders.push(self.contender("river", self.river()).await?);
        }
        if self.selects(Workload::Aged) {
            contenders.push(self.empty_contender().await?);
        }
        for language in &self.args.languages {
            if self.selects(Workload::Backlog) || (language == "go" && self.selects(Workload::Aged)) {
                contenders.push(self.consumer(language, language, "single").await?);
            }
            if self.selects(Workload::Batch) {
                contenders.push(
                    self.consumer(&format!("{language}_batch"), language, "batch")
                        .await?,
                );
            }
        }
        let has_python = contenders
            .iter()
            .any(|contender| contender.name.starts_with("python"));
        if let Some(program) = self.programs.get("pgqueuer").filter(|_| has_python) {
            let config = ServiceConfig::new(program, &self.peers, "pgqueuer").with_peer(Queue::Pgqueuer);
            contenders.push(self.contender("pgqueuer", config).await?);
        }
        if self.selects(Workload::Http) {
            let address = ReservedPort::take();
            let url = format!("http://{}", address.address());
            contenders.push(
                self.other_service("http", &format!("{url}/{{topic}}"), &url)
                    .await?,
            );
        }
        #[cfg(feature = "kafka")]
        let broker = self.selects(Workload::Kafka).then(KafkaBroker::start);
        #[cfg(feature = "kafka")]
        if let Some(broker) = &broker {
            broker.create_topic("kafka", 12);
            let url = format!("kafka://{}", broker.address());
            contenders.push(self.other_service("kafka", &url, &url).await?);
        }

        // The other servers are several times slower.
        let divisor = if self.kind == ServerKind::Postgres { 1 } else { 3 };
        let messages = self.backlog_divided_by(divisor);
        self.compare(
            "a backlog over 1,000 keys",
            &mut contenders,
            Task::Drain,
            messages,
        )
        .await?;
        for Contender { name, .. } in &contenders {
            let key = match &**name {
                "river" | "go_empty" => continue,
                "go" | "go_batch" => name.replace("go", "river_ratio"),
                _ => format!("river_ratio_{name}"),
            };
            report.add(&key, ratio(&contenders, name, "river"));
        }
        report.add("pgqueuer_ratio", ratio(&contenders, "python", "pgqueuer"));
        report.add(
            "pgqueuer_ratio_batch",
            ratio(&contenders, "python_batch", "pgqueuer"),
        );
        report.add(&self.kind.key("aged_ratio"), ratio(&contenders, "go", "go_empty"));
        Ok(())
    }

    async fn one_key(&self, report: &mut MessagesReport) -> Result<(), ComparisonError> {
        // River keeps an order only with one worker.
        let river = ServiceConfig {
            worker_count: 1,
            ..self.river()
        };
        let mut contenders = self.beside_river(river, self.go("one-key")).await?;
        let messages = Messages {
            key_count: 1,
            ..self.backlog_divided_by(10)
        };
        self.compare("a backlog of one key", &mut contenders, Task::Drain, messages)
            .await?;
        report.add("river_ratio_one_key", ratio(&contenders, "go", "river"));
        Ok(())
    }

    async fn large_bodies(&self, report: &mut MessagesReport) -> Result<(), ComparisonError> {
        let mut contenders = self.beside_river(self.river(), self.go("large")).await?;
        let messages = Messages {
            body_bytes: 100_000,
            ..self.backlog_divided_by(20)
        };
        self.compare(
            "a backlog of 100 kB bodies",
            &mut contenders,
            Task::Drain,
            messages,
        )
        .await?;
        report.add("river_ratio_100kb", ratio(&contenders, "go", "river"));
        Ok(())
    }

    async fn barrier(&self, report: &mut MessagesReport) -> Result<(), ComparisonError> {
        let aged = self.contender("go", self.go("barrier")).await?;
        let mut contenders = [self.empty_contender().await?, aged];
        self.compare(
            "a barrier's tries",
            &mut contenders,
            Task::Try,
            self.backlog_divided_by(5),
        )
        .await?;
        report.add(
            &self.kind.key("aged_barrier_ratio"),
            ratio(&contenders, "go", "go_empty"),
        );
        Ok(())
    }

    async fn publish_many(&self, report: &mut MessagesReport) -> Result<(), ComparisonError> {
        let mut contenders = self.publishers("publish-many").await?;
        let messages = Messages {
            count: 1000,
            ..ONE_MESSAGE
        };
        let task = Task::Publish("publish", self.args.backlog.div_ceil(messages.count));
        self.compare(
            "publishing 1,000 in a transaction",
            &mut contenders,
            task,
            messages,
        )
        .await?;
        report.add("river_ratio_publish_many", ratio(&contenders, "go", "river"));
        Ok(())
    }

    async fn publish_one(&self, report: &mut MessagesReport) -> Result<(), ComparisonError> {
        const TOPIC: &str = "publish-one";
        let mut contenders = self.publishers(TOPIC).await?;
        let without_agent = self.go(TOPIC).without_workers().without_agent();
        contenders.push(self.contender("go_without_agent", without_agent).await?);
        let task = Task::Publish("publish-each", 1);
        self.compare(
            "publishing 1 in a transaction",
            &mut contenders,
            task,
            self.backlog_divided_by(2),
        )
        .await?;
        for (key, name, baseline) in [
            ("river_ratio_publish_one", "go", "river"),
            (
                "river_ratio_publish_one_without_agent",
                "go_without_agent",
                "river",
            ),
            ("publish_one_hint_ratio", "go", "go_without_agent"),
        ] {
            report.add(key, ratio(&contenders, name, baseline));
        }
        Ok(())
    }

    /// The instance that commits has no workers, so each job runs in the other one.
    async fn latency(&self, report: &mut MessagesReport) -> Result<(), ComparisonError> {
        let config = self.go("latency").with_handler("timed");
        let mut receiver = config.clone().start(self.build).await?;
        let mut sender = config.without_workers().start(self.build).await?;
        let round_count = self.args.round_count();
        println!();
        if self.selects(Workload::Latency) {
            let count = round_count * LATENCY_SAMPLES_PER_ROUND;
            let latencies = latencies_ms(&mut sender, &mut receiver, "publish", count).await?;
            self.aged.await_empty(Queue::Synod).await?;
            // One round has too few samples for this percentile.
            let p99 = percentile(&latencies, 99);
            report.add(&self.kind.key("message_latency_ms"), Spread::of(latencies));
            report.add(&self.kind.key("message_latency_p99_ms"), Spread::of([p99]));
        }
        if self.selects(Workload::Confirm) {
            let count = round_count * CONFIRM_SAMPLES_PER_ROUND;
            let latencies = latencies_ms(&mut sender, &mut receiver, "step", count).await?;
            self.aged.await_empty(Queue::Synod).await?;
            report.add("confirm_latency_ms", Spread::of(latencies));
        }
        Ok(())
    }

    async fn retries(&self, report: &mut MessagesReport) -> Result<(), ComparisonError> {
        const TOPIC: &str = "retries";
        let database = Database::create(self.kind, &self.server, "retries").await?;
        let config = ServiceConfig::new(&self.programs["go"], &database, TOPIC);
        let _service = config.start(self.build).await?;
        database.add_retries(TOPIC, self.args.processed * 3 / 10).await?;
        database.checkpoint().await?;
        sleep(IDLE_TIME).await;
        let mut percents = Vec::new();
        for _ in 0..self.args.round_count() {
            let before = database.server_cpu()?;
            sleep(IDLE_TIME).await;
            let used = database.server_cpu()?.saturating_sub(before);
            percents.push(used.div_duration_f64(IDLE_TIME) * 100.0);
        }
        report.add("retry_backlog_idle_cpu", Spread::of(percents));
        Ok(())
    }

    async fn compare(
        &self,
        title: &str,
        contenders: &mut [Contender<'_>],
        task: Task,
        messages: Messages,
    ) -> Result<(), ComparisonError> {
        run_rounds(contenders, task, messages, self.args.round_count()).await?;
        print_table(&format!("{title}, on {}", self.kind.name()), contenders);
        Ok(())
    }

    /// Returns a contender whose handler is in this language. Its topic is its name.
    async fn consumer(
        &self,
        name: &str,
        language: &str,
        handler: &'static str,
    ) -> Result<Contender<'_>, ComparisonError> {
        let config = ServiceConfig::new(&self.programs[language], &self.aged, name).with_handler(handler);
        match language {
            "go" => self.contender(name, config).await,
            "rust" => self.contender(name, config.without_agent()).await,
            _ => {
                let receiver = config.start(self.build).await?;
                let publisher = receiver.start_publisher(&self.programs["go"]).await?;
                Ok(Contender::new(name, publisher).with_receiver(receiver))
            }
        }
    }

    /// Returns a contender whose agent sends its messages to `consumer_url`. Another agent receives them at `source_url`.
    async fn other_service(
        &self,
        name: &str,
        consumer_url: &str,
        source_url: &str,
    ) -> Result<Contender<'_>, ComparisonError> {
        let variables = |prefix: &str, url: &str| {
            let token = url
                .starts_with("http")
                .then_some(("TOKEN", "a-secret-that-both-agents-know"));
            let settings = [("URL", url), ("TOPICS", name)].into_iter().chain(token);
            Vec::from_iter(settings.map(|(key, value)| (format!("SYNOD_{prefix}__{key}"), value.to_owned())))
        };
        let receiver = ServiceConfig {
            agent_variables: variables("SOURCES__SENDER", source_url),
            ..self.go(name)
        };
        let sender = ServiceConfig {
            database: &self.empty,
            agent_variables: variables(&format!("CONSUMERS__{}", name.to_uppercase()), consumer_url),
            ..self.go(name).without_workers()
        };
        let receiver = receiver.start(self.build).await?;
        Ok(self.contender(name, sender).await?.with_receiver(receiver))
    }

    /// Returns River and Synod without workers.
    async fn publishers(&self, topic: &str) -> Result<Vec<Contender<'_>>, ComparisonError> {
        self.aged.subscribe(topic).await?;
        self.beside_river(self.river().without_workers(), self.go(topic).without_workers())
            .await
    }

    async fn beside_river<'b>(
        &self,
        river: ServiceConfig<'b>,
        go: ServiceConfig<'b>,
    ) -> Result<Vec<Contender<'b>>, ComparisonError> {
        Ok(vec![
            self.contender("river", river).await?,
            self.contender("go", go).await?,
        ])
    }

    async fn empty_contender(&self) -> Result<Contender<'_>, ComparisonError> {
        let config = ServiceConfig::new(&self.programs["go"], &self.empty, AGED_TOPIC);
        Ok(self.contender("go_empty", config).await?.starting_empty())
    }

    async fn contender<'b>(
        &self,
        name: &str,
        config: ServiceConfig<'b>,
    ) -> Result<Contender<'b>, ComparisonError> {
        Ok(Contender::new(name, config.start(self.build).await?))
    }

    fn go(&self, topic: &str) -> ServiceConfig<'_> {
        ServiceConfig::new(&self.programs["go"], &self.aged, topic)
    }

    fn river(&self) -> ServiceConfig<'_> {
        ServiceConfig::new(&self.programs["go"], &self.peers, "river").with_peer(Queue::River)
    }

    fn backlog_divided_by(&self, divisor: u32) -> Messages {
        Messages {
            count: self.args.backlog / divisor,
            ..ONE_MESSAGE
        }
    }

    fn needs_river(&self) -> bool {
        let others = [
            Workload::OneKey,
            Workload::LargeBodies,
            Workload::PublishMany,
            Workload::PublishOne,
        ];
        self.selects_any(&BESIDE_RIVER_BACKLOG) || self.selects_any(&others)
    }

    fn selects(&self, workload: Workload) -> bool {
        self.args.selects(workload, self.kind)
    }

    fn selects_any(&self, workloads: &[Workload]) -> bool {
        workloads.iter().any(|workload| self.selects(*workload))
    }
}

/// Returns the sorted times from the return of a commit to the start of its job. Each job finds its queue idle, at another
/// phase of the relay's polls. A job that starts before the commit has returned counts as 0.
async fn latencies_ms(
    sender: &mut Service<'_>,
    receiver: &mut Service<'_>,
    command: &str,
    count: u32,
) -> Result<Vec<f64>, ComparisonError> {
    // This one waits for the connections, and for the relay's lease.
    sender.run(command, ONE_MESSAGE).await?;
    receiver.next_arrival().await?;
    let mut latencies = Vec::new();
    for number in 0..count {
        sleep(Duration::from_millis(100 + u64::from(number * 89 % 210))).await;
        let committed_at = sender.run(command, ONE_MESSAGE).await?.end;
        latencies.push((receiver.next_arrival().await? - committed_at).max(0.0) * 1e3);
    }
    latencies.sort_unstable_by(f64::total_cmp);
    Ok(latencies)
}

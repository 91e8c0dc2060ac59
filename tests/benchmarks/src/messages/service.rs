//! An instance of a service: an agent, and a program in one of the languages.
//!
//! A program reads these variables:
//!
//! - `DATABASE_URL`, `SYNOD_AGENT` and `TOPIC`.
//! - `QUEUE` is `synod`, `river` or `pgqueuer`.
//! - `HANDLER` is `single` or `batch`. The Go program also has `timed`, which prints the time at which each message or confirm
//!   arrives, and runs no workers without this variable.
//! - `WORKERS` is the number of handlers that run at once.
//!
//! It prints `ready`, and runs until its input ends. A message's key is the id of a row in `counters`, and its body starts
//! with its number, in ten digits. The handler adds 1 and that number to the row.
//!
//! A program that can publish reads lines of `COMMAND COUNT KEYS BYTES`, which describe messages that are numbered from 0. It
//! prints `[START, END]` after each command. All times are in seconds since 1970.
//!
//! - `publish` publishes the messages in one transaction.
//! - `publish-each` publishes each in its own transaction, from 16 clients. Only Go has this command and the following ones.
//! - `try` applies each as the try of a barrier, from 16 clients.
//! - `step` commits a global transaction with one step.

use super::database::Database;
use crate::ComparisonError;
use crate::cluster::cpu_of;
use crate::sdk_setup::{Build, spawn_script};
use std::time::Duration;
use synod_rigs::process::ChildProcess;
use tempfile::TempDir;

/// The name of every agent's service.
pub(super) const SERVICE: &str = "shop";

const WORKER_COUNT: u32 = 16;
const COMMAND_TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Queue {
    Synod,
    River,
    Pgqueuer,
}

/// Numbered messages, of which consecutive ones have consecutive keys.
#[derive(Clone, Copy, Debug)]
pub(super) struct Messages {
    pub(super) count: u32,
    pub(super) key_count: u32,
    pub(super) body_bytes: u32,
}

/// How to start a [`Service`].
#[derive(Clone)]
pub(super) struct ServiceConfig<'a> {
    /// The shell command of the program.
    pub(super) program: &'a str,
    pub(super) database: &'a Database,
    pub(super) topic: String,
    pub(super) queue: Queue,
    pub(super) handler: Option<&'static str>,
    pub(super) worker_count: u32,
    /// Without an agent, `SYNOD_AGENT` names a socket that does not exist.
    pub(super) has_agent: bool,
    pub(super) agent_variables: Vec<(String, String)>,
}

/// A running instance. Dropping it kills its processes.
pub(super) struct Service<'a> {
    pub(super) config: ServiceConfig<'a>,
    program: ChildProcess,
    agent: Option<ChildProcess>,
    directory: TempDir,
}

/// When a command started and ended, in seconds since 1970.
#[derive(Clone, Copy, Debug, serde::Deserialize)]
pub(super) struct Interval {
    start: f64,
    pub(super) end: f64,
}

impl Interval {
    pub(super) fn seconds(self) -> f64 {
        self.end - self.start
    }
}

impl<'a> ServiceConfig<'a> {
    /// Describes a Synod service with an agent, and 16 workers that each handle one message at a time.
    pub(super) fn new(program: &'a str, database: &'a Database, topic: &str) -> Self {
        Self {
            program,
            database,
            topic: topic.to_owned(),
            queue: Queue::Synod,
            handler: Some("single"),
            worker_count: WORKER_COUNT,
            has_agent: true,
            agent_variables: Vec::new(),
        }
    }

    pub(super) fn with_handler(self, handler: &'static str) -> Self {
        let handler = Some(handler);
        Self { handler, ..self }
    }

    pub(super) fn without_workers(mut self) -> Self {
        self.handler = None;
        self
    }

    pub(super) fn without_agent(mut self) -> Self {
        self.has_agent = false;
        self
    }

    /// Uses another queue in place of Synod.
    pub(super) fn with_peer(self, queue: Queue) -> Self {
        Self { queue, ..self }.without_agent()
    }

    pub(super) async fn start(self, build: &Build<'_>) -> Result<Service<'a>, ComparisonError> {
        let directory = tempfile::tempdir()?;
        let mut agent = None;
        if self.has_agent {
            let mut variables = self.agent_variables.clone();
            variables.push(("SYNOD_DATABASE_URL".to_owned(), self.database.url.clone()));
            let socket = directory.path().join("agent");
            agent = Some(build.start_agent(SERVICE, &socket, &variables).await);
        }
        Ok(Service {
            program: self.start_program(&directory).await,
            config: self,
            agent,
            directory,
        })
    }

    async fn start_program(&self, directory: &TempDir) -> ChildProcess {
        let queue = match self.queue {
            Queue::Synod => "synod",
            Queue::River => "river",
            Queue::Pgqueuer => "pgqueuer",
        };
        let agent = format!("unix://{}/agent", directory.path().display());
        let worker_count = self.worker_count.to_string();
        let variables = [
            ("DATABASE_URL", &*self.database.url),
            ("SYNOD_AGENT", &agent),
            ("TOPIC", &self.topic),
            ("QUEUE", queue),
            ("HANDLER", self.handler.unwrap_or_default()),
            ("WORKERS", &worker_count),
        ];
        let mut program = spawn_script(&self.topic, self.program, variables);
        program.line("ready").await;
        program
    }
}

impl<'a> Service<'a> {
    /// Starts a program without workers that shares this instance's agent.
    pub(super) async fn start_publisher(&self, program: &'a str) -> Result<Self, ComparisonError> {
        let mut config = self.config.clone().without_workers().without_agent();
        config.program = program;
        Ok(Self {
            program: config.start_program(&self.directory).await,
            config,
            agent: None,
            directory: tempfile::tempdir()?,
        })
    }

    pub(super) async fn run(
        &mut self,
        command: &str,
        messages: Messages,
    ) -> Result<Interval, ComparisonError> {
        let Messages {
            count,
            key_count,
            body_bytes,
        } = messages;
        let line = format!("{command} {count} {key_count} {body_bytes}");
        self.program.write_line(&line).await;
        let reply = self.program.line_within(COMMAND_TIMEOUT, "").await;
        Ok(serde_json::from_str(&reply)?)
    }

    /// Returns the time at which the next job of a timed handler has started.
    pub(super) async fn next_arrival(&mut self) -> Result<f64, ComparisonError> {
        Ok(self.program.line("").await.parse()?)
    }

    /// Returns the CPU time of the program, and of the agent.
    pub(super) fn cpu(&self) -> Result<[Duration; 2], ComparisonError> {
        let agent = self.agent.as_ref().map(|agent| cpu_of(agent.id()));
        Ok([cpu_of(self.program.id())?, agent.transpose()?.unwrap_or_default()])
    }
}

/// Returns the time in seconds since 1970, as the programs print it.
pub(super) fn now() -> f64 {
    let elapsed = std::time::UNIX_EPOCH.elapsed();
    elapsed.expect("the clock is after 1970").as_secs_f64()
}

//! The database servers, clusters and agents of the benchmarks that use an SDK.

use crate::ComparisonError;
use crate::cluster::{BenchCluster, ComparisonPaths, System};
use crate::purchases::engine::Engine;
use std::ffi::OsStr;
use std::path::Path;
use synod::stores::mysql::MySqlDatabase;
use synod::stores::postgres::PostgresDatabase;
use synod_conformance::PrivateServer;
use synod_rigs::cluster::REPLICAS;
use synod_rigs::process::ChildProcess;
use tokio::process::Command;

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum ServerKind {
    Postgres,
    Mysql,
    Mariadb,
}

/// A `synod` binary, and a cluster that runs it.
pub(crate) struct Build<'a> {
    binary: &'a Path,
    cluster: BenchCluster,
}

impl ServerKind {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Postgres => "postgres",
            Self::Mysql => "mysql",
            Self::Mariadb => "mariadb",
        }
    }

    /// Returns the JSON key of a result on this kind of server.
    pub(crate) fn key(self, stem: &str) -> String {
        match self {
            Self::Postgres => stem.to_owned(),
            Self::Mysql | Self::Mariadb => format!("{stem}_{}", self.name()),
        }
    }

    pub(crate) fn start(self) -> std::io::Result<PrivateServer> {
        match self {
            Self::Postgres => PrivateServer::postgres(),
            Self::Mysql => PrivateServer::mysql(),
            Self::Mariadb => PrivateServer::mariadb(),
        }
    }

    /// Returns the id of a server's first process.
    pub(crate) async fn process_id(self, url: &str) -> Result<u32, ComparisonError> {
        async fn query<E: Engine>(url: &str) -> Result<u32, ComparisonError> {
            E::process_id(&mut E::connect(url).await?).await
        }
        match self {
            Self::Postgres => query::<PostgresDatabase>(url).await,
            Self::Mysql | Self::Mariadb => query::<MySqlDatabase>(url).await,
        }
    }
}

impl<'a> Build<'a> {
    pub(crate) async fn start_current_and_older(
        paths: &'a ComparisonPaths,
    ) -> Result<(Self, Option<Self>), ComparisonError> {
        let current = Self {
            binary: &paths.synod,
            cluster: BenchCluster::start(paths, System::Synod).await?,
        };
        let mut older = None;
        if let Some(binary) = &paths.older {
            let cluster = BenchCluster::start(paths, System::Older).await?;
            older = Some(Self { binary, cluster });
        }
        Ok((current, older))
    }

    /// Returns the process ids of the cluster's replicas.
    pub(crate) fn replica_ids(&self) -> Vec<u32> {
        REPLICAS.map(|id| self.cluster.replicas.process_id(id)).into()
    }

    /// Starts an agent of the named service, and waits until it listens. `variables` configures its databases.
    pub(crate) async fn start_agent(
        &self,
        name: &str,
        socket: &Path,
        variables: &[(String, String)],
    ) -> ChildProcess {
        let endpoints = Vec::from_iter(self.cluster.urls()).join(",");
        let variables = [variables, &[("SYNOD_ENDPOINTS".to_owned(), endpoints)]].concat();
        self.start_agent_without_coordinator(name, socket, &variables)
            .await
    }

    pub(crate) async fn start_agent_without_coordinator(
        &self,
        name: &str,
        socket: &Path,
        variables: &[(String, String)],
    ) -> ChildProcess {
        let mut agent = Command::new(self.binary);
        agent
            .args(["agent", "--log=warn", "--name", name, "--listen"])
            .arg(socket);
        agent.envs(variables.to_vec()).kill_on_drop(true);
        let mut agent = ChildProcess::spawn("agent", agent);
        if variables.iter().any(|(name, _)| name == "SYNOD_METRICS_LISTEN") {
            agent.line("metrics").await;
        }
        let is_http_source = |(name, url): &&(String, String)| {
            name.starts_with("SYNOD_SOURCES__") && url.starts_with("http://")
        };
        for _ in variables.iter().filter(is_http_source) {
            agent.line("source").await;
        }
        agent.line("listening").await;
        agent
    }
}

/// Creates the tables of the first or second server, and returns its process id.
pub(crate) async fn create_tables<E: Engine>(url: &str, index: usize) -> Result<u32, ComparisonError> {
    let mut connection = E::connect(url).await?;
    E::run(&mut connection, E::tables()[index].clone()).await?;
    E::process_id(&mut connection).await
}

/// Starts a shell command, whose process is killed when the result is dropped.
pub(crate) fn spawn_script(
    name: &str,
    command: &str,
    variables: impl IntoIterator<Item = (impl AsRef<OsStr>, impl AsRef<OsStr>)>,
) -> ChildProcess {
    let mut shell = Command::new("sh");
    shell
        .args(["-c", &format!("exec {command}")])
        .envs(variables)
        .kill_on_drop(true);
    ChildProcess::spawn(name, shell)
}

//! A three-replica etcd or Synod cluster, run as processes on loopback with fresh data directories.

use crate::{BenchWorkload, ComparisonError, WorkloadKind, etcd};
use serde_json::Value;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};
use synod_processes::certificates::{Certificates, OPERATOR, roles_file, tls_dir};
use synod_processes::process::{ChildProcess, Signal, run};
use synod_proto::net::Connector;
use synod_tls::{Tls, TlsFiles};
use tempfile::TempDir;
use tokio::process::Command;

/// Maximum time for a new cluster to elect a leader.
const START_TIMEOUT: Duration = Duration::from_secs(20);

/// How long a replica or a load generator may take to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(120);

/// The names of the certificates that all replicas share, and that the load generators use.
const REPLICA: &str = "replica/all";
const SERVICE: &str = "service/bench";

/// Paths of the binaries to compare and of their data directory.
#[derive(Debug, clap::Args)]
pub(crate) struct ComparisonPaths {
    /// Path of the `synod` binary.
    #[arg(long)]
    synod: PathBuf,
    /// Path of the `synod` binary of an older build.
    #[arg(long)]
    older: Option<PathBuf>,
    /// Path of the `etcd` binary.
    #[arg(long, default_value = "etcd")]
    etcd: PathBuf,
    /// Directory for the replicas' data. Must be on a real disk.
    #[arg(long)]
    data: PathBuf,
}

/// A system under comparison.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum System {
    /// etcd with its default timers: heartbeats every 100 ms and an election timeout of 1 to 2 s.
    Etcd,
    /// etcd with Synod's timers: heartbeats every 50 ms and an election timeout of 250 to 500 ms. etcd
    /// randomizes the timeout up to twice the configured value.
    EtcdSynodTimers,
    /// etcd with mutual TLS for clients and peers.
    EtcdTls,
    Synod,
    /// Synod with mutual TLS for clients and peers.
    SynodTls,
    Older,
}

impl System {
    /// The systems of the main comparison, which uses no TLS.
    pub(crate) const PLAINTEXT: [Self; 4] = [Self::Etcd, Self::EtcdSynodTimers, Self::Synod, Self::Older];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Etcd => "etcd",
            Self::EtcdSynodTimers => "etcd with Synod's timers",
            Self::EtcdTls => "etcd with mutual TLS",
            Self::Synod => "Synod",
            Self::SynodTls => "Synod with mutual TLS",
            Self::Older => "older Synod",
        }
    }

    pub(crate) fn is_etcd(self) -> bool {
        matches!(self, Self::Etcd | Self::EtcdSynodTimers | Self::EtcdTls)
    }

    fn has_tls(self) -> bool {
        matches!(self, Self::EtcdTls | Self::SynodTls)
    }
}

impl ComparisonPaths {
    pub(crate) fn systems(&self, load: BenchWorkload) -> Vec<System> {
        let takes = |system: &System| match system {
            System::Etcd => load.kind != WorkloadKind::Databases,
            System::EtcdSynodTimers | System::EtcdTls | System::SynodTls => false,
            System::Synod => true,
            System::Older => self.has(System::Older) && load.kind == WorkloadKind::Decisions,
        };
        System::PLAINTEXT.into_iter().filter(takes).collect()
    }

    /// Returns whether a binary is available for `system`.
    pub(crate) fn has(&self, system: System) -> bool {
        system != System::Older || self.older.is_some()
    }
}

/// A running cluster. Dropping it kills every process and removes the data.
#[derive(Debug)]
pub(crate) struct BenchCluster {
    system: System,
    synod: PathBuf,
    endpoints: Vec<String>,
    /// The addresses of etcd's metrics, which are always plaintext.
    metrics: Vec<String>,
    /// Connects this process to the replicas.
    connector: Connector,
    replicas: Vec<ChildProcess>,
    directory: TempDir,
}

/// Cumulative resource usage of the replicas since they started.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ResourceUsage {
    pub(crate) cpu: Duration,
    /// Number of log syncs.
    pub(crate) sync_count: u64,
}

impl BenchCluster {
    /// Starts three replicas and waits for a leader to be elected.
    pub(crate) async fn start(paths: &ComparisonPaths, system: System) -> Result<Self, ComparisonError> {
        let older = paths.older.as_ref().filter(|_| system == System::Older);
        let directory = tempfile::tempdir_in(&paths.data)?;
        let mut connector = Connector::tcp();
        if system.has_tls() {
            let certificates = Certificates::create(directory.path());
            certificates.issue(REPLICA, &["127.0.0.1".to_owned()]);
            connector = Tls::from_dir(certificates.issue(SERVICE, &[]))?.connector();
        }
        let [endpoints, peers, metrics] = free_addresses()?;
        let mut cluster = Self {
            system,
            synod: older.unwrap_or(&paths.synod).clone(),
            endpoints,
            metrics,
            connector,
            replicas: Vec::new(),
            directory,
        };
        for index in 0..peers.len() {
            let command = match system.is_etcd() {
                true => cluster.etcd(&paths.etcd, index, &peers),
                false => cluster.synod(index),
            };
            cluster.replicas.push(ChildProcess::spawn(system.name(), command));
        }
        let begun = Instant::now();
        while cluster.leader().await?.is_none() {
            if begun.elapsed() > START_TIMEOUT {
                return Err(format!("{} did not elect a leader in time", system.name()).into());
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        Ok(cluster)
    }

    fn etcd(&self, binary: &PathBuf, index: usize, peers: &[String]) -> Command {
        let scheme = if self.system.has_tls() { "https" } else { "http" };
        let members = peers.iter().enumerate();
        let members: Vec<_> = members
            .map(|(index, peer)| format!("m{index}={scheme}://{peer}"))
            .collect();
        let (client, peer) = (
            format!("{scheme}://{}", self.endpoints[index]),
            format!("{scheme}://{}", peers[index]),
        );
        let mut command = Command::new(binary);
        command.args([
            "--log-level",
            "fatal",
            "--logger",
            "zap",
            "--name",
            &format!("m{index}"),
        ]);
        command
            .arg("--data-dir")
            .arg(self.directory.path().join(index.to_string()));
        command.args([
            "--listen-client-urls",
            &client,
            "--advertise-client-urls",
            &client,
        ]);
        command.args([
            "--listen-peer-urls",
            &peer,
            "--initial-advertise-peer-urls",
            &peer,
        ]);
        command.args(["--initial-cluster", &members.join(",")]);
        command.arg(format!("--listen-metrics-urls=http://{}", self.metrics[index]));
        if let Some(TlsFiles { cert, key, ca }) = self.tls_dir(REPLICA).map(TlsFiles::in_dir) {
            for prefix in ["--", "--peer-"] {
                command.arg(format!("{prefix}client-cert-auth"));
                command.arg(format!("{prefix}cert-file")).arg(&cert);
                command.arg(format!("{prefix}key-file")).arg(&key);
                command.arg(format!("{prefix}trusted-ca-file")).arg(&ca);
            }
        }
        if self.system == System::EtcdSynodTimers {
            command.args(["--heartbeat-interval", "50", "--election-timeout", "250"]);
        }
        command
    }

    fn synod(&self, index: usize) -> Command {
        let mut command = self.command(&self.synod, REPLICA);
        if self.system.has_tls() {
            command.env("SYNOD_ROLES", roles_file(self.directory.path()));
        }
        // `--older` may name a build from before `SYNOD_TRACE` was renamed.
        command.envs([("SYNOD_LOG", "error"), ("SYNOD_TRACE", "error")]);
        command.args(["start", "--cluster", "compare"]);
        command.args(["--replica", &(index + 1).to_string()]);
        command
            .arg("--data")
            .arg(self.directory.path().join(index.to_string()));
        for (index, endpoint) in self.endpoints.iter().enumerate() {
            command.args(["--peer", &format!("{}={endpoint}", index + 1)]);
        }
        command
    }

    /// Returns a command that uses the named certificate if the cluster has TLS.
    fn command(&self, binary: &Path, certificate: &str) -> Command {
        let mut command = Command::new(binary);
        command.envs(self.tls_dir(certificate).map(|dir| ("SYNOD_TLS_DIR", dir)));
        command
    }

    fn tls_dir(&self, certificate: &str) -> Option<PathBuf> {
        let dir = tls_dir(self.directory.path(), certificate);
        self.system.has_tls().then_some(dir)
    }

    /// Returns the status that each Synod replica reports for itself.
    async fn status(&self) -> Result<Vec<Value>, ComparisonError> {
        let mut command = self.command(&self.synod, OPERATOR);
        command.args(["status", "--json", "--endpoints", &self.endpoints.join(",")]);
        let output = run(command).await;
        Ok(serde_json::from_slice(&output.stdout)?)
    }

    /// Returns the index of the leader, if there is one.
    pub(crate) async fn leader(&self) -> Result<Option<usize>, ComparisonError> {
        match self.system.is_etcd() {
            true => Ok(etcd::find_leader(&self.connector, &self.endpoints).await),
            false => Ok(self
                .status()
                .await?
                .iter()
                .position(|replica| replica["role"] == "leader")),
        }
    }

    /// Returns the endpoints as URLs for the participant library.
    pub(crate) fn urls(&self) -> impl Iterator<Item = String> {
        self.endpoints.iter().map(|endpoint| format!("http://{endpoint}"))
    }

    /// Kills a replica with SIGKILL.
    pub(crate) async fn kill(&mut self, index: usize) -> Result<(), ComparisonError> {
        self.replicas[index].signal(Signal::KILL);
        self.replicas[index].output(EXIT_TIMEOUT).await;
        Ok(())
    }

    /// Stops a replica with SIGTERM. A leader transfers leadership first.
    pub(crate) async fn stop(&mut self, index: usize) -> Result<(), ComparisonError> {
        let replica = &mut self.replicas[index];
        replica.signal(Signal::TERM);
        match replica.output(EXIT_TIMEOUT).await.status.success() {
            true => Ok(()),
            false => Err("the leader did not shut down cleanly".into()),
        }
    }

    /// Pauses a replica with SIGSTOP. It keeps its connections but does not respond.
    pub(crate) fn pause(&mut self, index: usize) {
        self.replicas[index].signal(Signal::STOP);
    }

    pub(crate) fn restart(&mut self, index: usize) {
        self.replicas[index] = ChildProcess::spawn(self.system.name(), self.synod(index));
    }

    /// Returns whether a replica is admitted and has caught up with the leader's recently applied slot.
    pub(crate) async fn is_caught_up(&self, index: usize) -> Result<bool, ComparisonError> {
        let before = self.status().await?;
        let leader = before.iter().find(|replica| replica["role"] == "leader");
        let applied = leader.and_then(|leader| leader["applied_up_to"].as_u64());
        let now = &self.status().await?[index];
        let is_admitted = now["admission"] == "admitted";
        Ok(is_admitted && applied.is_some() && now["applied_up_to"].as_u64() >= applied)
    }

    /// Returns the resident memory of each replica, in bytes.
    pub(crate) fn memory(&self) -> Result<Vec<u64>, ComparisonError> {
        let resident = self.replicas.iter().map(|replica| {
            let status = std::fs::read_to_string(format!("/proc/{}/statm", replica.id()))?;
            let pages: u64 = status
                .split(' ')
                .nth(1)
                .ok_or("statm has no resident page count")?
                .parse()?;
            Ok(pages * rustix::param::page_size() as u64)
        });
        resident.collect()
    }

    /// Returns the size of each replica's data directory, in bytes.
    pub(crate) fn disk(&self) -> Result<Vec<u64>, ComparisonError> {
        let directories = (0..self.replicas.len()).map(|index| {
            // A file may be deleted while the directory is being read.
            let files = std::fs::read_dir(self.directory.path().join(index.to_string()))?.flatten();
            Ok(files.filter_map(|file| Some(file.metadata().ok()?.len())).sum())
        });
        directories.collect()
    }

    /// Returns whether any replica is currently writing a checkpoint.
    pub(crate) fn is_checkpointing(&self) -> Result<bool, ComparisonError> {
        let mut files = Vec::new();
        for index in 0..self.replicas.len() {
            files.extend(std::fs::read_dir(self.directory.path().join(index.to_string()))?.flatten());
        }
        let names = files.iter().map(std::fs::DirEntry::file_name);
        let mut names = names.map(|name| name.to_string_lossy().into_owned());
        Ok(names.any(|name| name.starts_with("checkpoint-") && name.ends_with(".new")))
    }

    /// Returns the total CPU time (user and system) and sync count of all replicas.
    pub(crate) async fn usage(&self) -> Result<ResourceUsage, ComparisonError> {
        let cpu = self.replicas.iter().map(|replica| cpu_of(replica.id()));
        let cpu = cpu.sum::<Result<_, _>>()?;
        let sync_count = match self.system.is_etcd() {
            true => {
                let counts = self.metrics.iter().map(|address| etcd::sync_count(address));
                counts.sum::<Result<u64, _>>()?
            }
            false => {
                let counts = self.status().await?;
                counts
                    .iter()
                    .filter_map(|replica| replica["log_write_count"].as_u64())
                    .sum()
            }
        };
        Ok(ResourceUsage { cpu, sync_count })
    }

    pub(crate) fn load(&self, load: BenchWorkload, seconds: f64) -> Result<LoadProcess, ComparisonError> {
        let subcommand = match (load.kind, self.system.is_etcd()) {
            (WorkloadKind::Decisions, false) => "bench",
            (WorkloadKind::Decisions, true) => "etcd-load",
            (WorkloadKind::Databases, _) => "databases-load",
            (WorkloadKind::Locks | WorkloadKind::OneLock, false) => "locks-load",
            (WorkloadKind::Locks | WorkloadKind::OneLock, true) => "etcd-locks-load",
        };
        let binary = match subcommand {
            "bench" => self.synod.clone(),
            _ => std::env::current_exe()?,
        };
        let mut command = self.command(&binary, SERVICE);
        command.args([subcommand, "--json", "--endpoints", &self.endpoints.join(",")]);
        for (option, value) in [
            ("--sessions", load.sessions.to_string()),
            ("--in-flight", load.in_flight.to_string()),
            ("--branches", load.branches.to_string()),
            ("--seconds", seconds.to_string()),
            ("--warm-up", "0".to_owned()),
        ] {
            command.args([option, &value]);
        }
        if load.kind == WorkloadKind::OneLock {
            command.arg("--one-name");
        }
        Ok(self.generate(command))
    }

    /// Starts a fixed-rate load generator with at most `in_flight` concurrent decisions.
    pub(crate) fn steady_load(&self, per_second: u32, in_flight: u32, seconds: f64) -> LoadProcess {
        let mut command = Command::new(&self.synod);
        command.args(["bench", "--json", "--endpoints", &self.endpoints.join(",")]);
        for (option, value) in [("--per-second", per_second), ("--in-flight", in_flight)] {
            command.args([option, &value.to_string()]);
        }
        command.args(["--warm-up", "0", "--seconds", &seconds.to_string()]);
        self.generate(command)
    }

    fn generate(&self, mut command: Command) -> LoadProcess {
        // An older build writes its progress to stderr.
        command.stderr(Stdio::piped()).current_dir(&self.directory);
        LoadProcess(ChildProcess::spawn("the load generator", command))
    }
}

/// A running load generator process.
#[derive(Debug)]
pub(crate) struct LoadProcess(ChildProcess);

impl LoadProcess {
    /// Stops the generator early. It prints the statistics collected so far.
    pub(crate) fn interrupt(&self) {
        self.0.signal(Signal::TERM);
    }

    pub(crate) fn has_exited(&mut self) -> bool {
        self.0.has_exited()
    }

    /// Waits for the generator to exit and returns its statistics.
    pub(crate) async fn finish(mut self) -> Result<Value, ComparisonError> {
        let output = self.0.output(EXIT_TIMEOUT).await;
        if !output.status.success() {
            let text = String::from_utf8_lossy(&output.stderr);
            return Err(format!("the load generator exited with {}: {text}", output.status).into());
        }
        Ok(serde_json::from_slice(&output.stdout)?)
    }
}

/// Returns the user and system CPU time of a process.
pub(crate) fn cpu_of(process: u32) -> Result<Duration, ComparisonError> {
    Ok(parent_and_cpu(process)?.1[0])
}

/// Returns the user and system CPU time of a process and its children, including those that have exited.
pub(crate) fn cpu_with_children(process: u32) -> Result<Duration, ComparisonError> {
    let running = std::fs::read_dir("/proc")?.flatten();
    let running = running.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    // Skip processes that have just exited.
    let children = running.filter_map(|child| parent_and_cpu(child).ok());
    let children = children.filter(|(parent, _)| *parent == process);
    let family = children.chain([parent_and_cpu(process)?]);
    Ok(family.flat_map(|(_, cpu)| cpu).sum())
}

/// Returns a process's parent, its own CPU time, and that of the children that it has reaped.
fn parent_and_cpu(process: u32) -> Result<(u32, [Duration; 2]), ComparisonError> {
    let stat = std::fs::read_to_string(format!("/proc/{process}/stat"))?;
    // The command name is in parentheses. Counting from the field after it, the parent pid is the 2nd and the
    // CPU times are the 12th to 15th (proc_pid_stat(5)).
    let (_, fields) = stat
        .rsplit_once(')')
        .ok_or("stat has no command name in parentheses")?;
    let fields: Vec<_> = fields.split_whitespace().collect();
    let [_, parent, ..] = fields[..] else {
        return Err("stat has no parent pid".into());
    };
    let cpu = |first: usize| {
        let times = fields.iter().skip(first).take(2).map(|time| time.parse::<u64>());
        let ticks = times.sum::<Result<u64, _>>();
        ticks.map(|ticks| Duration::from_millis(ticks * 1_000 / rustix::param::clock_ticks_per_second()))
    };
    Ok((parent.parse()?, [cpu(11)?, cpu(13)?]))
}

/// Returns `N` groups of three distinct loopback addresses that were free at the time of the call.
fn free_addresses<const N: usize>() -> Result<[Vec<String>; N], ComparisonError> {
    let listeners: Vec<_> = (0..3 * N)
        .map(|_| TcpListener::bind("127.0.0.1:0"))
        .collect::<Result<_, _>>()?;
    let addresses = listeners
        .iter()
        .map(|listener| Ok(listener.local_addr()?.to_string()));
    let addresses: Vec<_> = addresses.collect::<Result<_, ComparisonError>>()?;
    Ok(std::array::from_fn(|group| addresses[3 * group..][..3].to_vec()))
}

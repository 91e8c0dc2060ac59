//! A three-replica etcd or Synod cluster, run as processes on loopback with fresh data directories.

use crate::{BenchWorkload, ComparisonError, WorkloadKind, etcd};
use serde_json::Value;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::{Duration, Instant};
use synod_proto::net::Connector;
use synod_rigs::certificates::{Certificates, replica_host, tls_dir};
use synod_rigs::cluster::{Cluster, REPLICAS};
use synod_rigs::process::{ChildProcess, ReservedPort, Signal};
use synod_tls::{Tls, TlsFiles};
use tempfile::TempDir;
use tokio::process::Command;

/// Maximum time for a new cluster to elect a leader.
const START_TIMEOUT: Duration = Duration::from_secs(20);

/// How long a load generator may take to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(120);

/// The name of the load generators' certificate.
const SERVICE: &str = "service/bench";

/// Paths of the binaries to compare and of their data directory.
#[derive(Debug, clap::Args)]
pub(crate) struct ComparisonPaths {
    /// Path of the `synod` binary.
    #[arg(long)]
    pub(crate) synod: PathBuf,
    /// Path of the `synod` binary of an older build.
    #[arg(long)]
    pub(crate) older: Option<PathBuf>,
    /// Path of the `etcd` binary.
    #[arg(long, default_value = "etcd")]
    etcd: PathBuf,
    /// Directory for the replicas' data. Must be on a real disk.
    #[arg(long)]
    pub(crate) data: PathBuf,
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
    /// Also runs etcd's members.
    pub(crate) replicas: Cluster,
    /// The ports of etcd's peer traffic and of its metrics, which are always plaintext.
    etcd_ports: [[ReservedPort; 3]; 2],
    /// Connects this process to the replicas.
    connector: Connector,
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
        let (mut replicas, mut connector) = (Cluster::new("compare", directory.path()), Connector::tcp());
        if system.has_tls() {
            let certificates = Certificates::create(directory.path());
            for id in REPLICAS {
                // etcd also checks a peer's certificate against the source address of its connections.
                certificates.issue(&format!("replica/{id}"), &[replica_host(id), replica_host(1)]);
            }
            connector = Tls::from_dir(certificates.issue(SERVICE, &[]))?.connector();
            replicas = Cluster::with_tls("compare", directory.path(), &REPLICAS);
        }
        let mut cluster = Self {
            system,
            replicas: replicas.with_binary(older.unwrap_or(&paths.synod)),
            etcd_ports: [(); 2].map(|()| REPLICAS.map(|_| ReservedPort::take())),
            connector,
            directory,
        };
        for id in REPLICAS {
            match system.is_etcd() {
                true => _ = cluster.replicas.spawn(id, cluster.etcd(&paths.etcd, id)),
                false => cluster.start_synod(id),
            }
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

    fn etcd(&self, binary: &PathBuf, id: u32) -> Command {
        let scheme = if self.system.has_tls() { "https" } else { "http" };
        let [peers, metrics] = &self.etcd_ports;
        let address = |ports: &[ReservedPort; 3], id: u32| ports[id as usize - 1].address();
        let peer = |id| format!("{scheme}://{}", address(peers, id));
        let client = format!("{scheme}://{}", self.replicas.address(id));
        let members = REPLICAS.map(|id| format!("m{id}={}", peer(id)));
        let mut command = Command::new(binary);
        command.args(["--log-level=fatal", "--logger=zap", &format!("--name=m{id}")]);
        command.arg("--data-dir").arg(self.replicas.data(id));
        command.args(["--listen-client-urls", &client]);
        command.args(["--advertise-client-urls", &client]);
        command.args(["--listen-peer-urls", &peer(id)]);
        command.args(["--initial-advertise-peer-urls", &peer(id)]);
        command.args(["--initial-cluster", &members.join(",")]);
        command.arg(format!("--listen-metrics-urls=http://{}", address(metrics, id)));
        if let Some(dir) = self.tls_dir(&format!("replica/{id}")) {
            let TlsFiles { cert, key, ca, .. } = TlsFiles::in_dir(dir);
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

    /// Starts or restarts a Synod replica, without waiting for it.
    pub(crate) fn start_synod(&mut self, id: u32) {
        let mut command = self.replicas.command(id);
        command.env("SYNOD_LOG", "error");
        self.replicas.spawn(id, command);
    }

    fn tls_dir(&self, certificate: &str) -> Option<PathBuf> {
        let dir = tls_dir(self.directory.path(), certificate);
        self.system.has_tls().then_some(dir)
    }

    /// Returns the status that each Synod replica reports for itself.
    async fn status(&self) -> Result<Vec<Value>, ComparisonError> {
        Ok(serde_json::from_value(self.replicas.cli(&["status"]).await.1)?)
    }

    /// Returns the id of the leader, if there is one.
    pub(crate) async fn leader(&self) -> Result<Option<u32>, ComparisonError> {
        let index = match self.system.is_etcd() {
            true => etcd::find_leader(&self.connector, &REPLICAS.map(|id| self.replicas.address(id))).await,
            false => (self.status().await?.iter()).position(|replica| replica["role"] == "leader"),
        };
        Ok(index.map(|index| REPLICAS[index]))
    }

    /// Returns the endpoints as URLs for the participant library.
    pub(crate) fn urls(&self) -> impl Iterator<Item = String> {
        let url = |id| format!("http://{}", self.replicas.address(id));
        REPLICAS.into_iter().map(url)
    }

    /// Kills a replica with SIGKILL.
    pub(crate) async fn kill(&mut self, id: u32) -> Result<(), ComparisonError> {
        self.replicas.kill(id).await;
        Ok(())
    }

    /// Stops a replica with SIGTERM. A leader transfers leadership first.
    pub(crate) async fn stop(&mut self, id: u32) -> Result<(), ComparisonError> {
        match self.replicas.terminate(id).await {
            Some(0) => Ok(()),
            _ => Err("the leader did not shut down cleanly".into()),
        }
    }

    /// Returns whether a replica is admitted and has caught up with the leader's recently applied slot.
    pub(crate) async fn is_caught_up(&self, id: u32) -> Result<bool, ComparisonError> {
        let before = self.status().await?;
        let leader = before.iter().find(|replica| replica["role"] == "leader");
        let applied = leader.and_then(|leader| leader["applied_up_to"].as_u64());
        let now = &self.status().await?[id as usize - 1];
        let is_admitted = now["admission"] == "admitted";
        Ok(is_admitted && applied.is_some() && now["applied_up_to"].as_u64() >= applied)
    }

    /// Returns the resident memory of each replica, in bytes.
    pub(crate) fn memory(&self) -> Result<Vec<u64>, ComparisonError> {
        let resident = REPLICAS.into_iter().map(|id| {
            let status = std::fs::read_to_string(format!("/proc/{}/statm", self.replicas.process_id(id)))?;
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
        let directories = REPLICAS.into_iter().map(|id| {
            // A file may be deleted while the directory is being read.
            let files = std::fs::read_dir(self.replicas.data(id))?.flatten();
            Ok(files.filter_map(|file| Some(file.metadata().ok()?.len())).sum())
        });
        directories.collect()
    }

    /// Returns whether any replica is currently writing a checkpoint.
    pub(crate) fn is_checkpointing(&self) -> Result<bool, ComparisonError> {
        let mut files = Vec::new();
        for id in REPLICAS {
            files.extend(std::fs::read_dir(self.replicas.data(id))?.flatten());
        }
        let names = files.iter().map(std::fs::DirEntry::file_name);
        let mut names = names.map(|name| name.to_string_lossy().into_owned());
        Ok(names.any(|name| name.starts_with("checkpoint-") && name.ends_with(".new")))
    }

    /// Returns the total CPU time (user and system) and sync count of all replicas.
    pub(crate) async fn usage(&self) -> Result<ResourceUsage, ComparisonError> {
        let cpu = REPLICAS.map(|id| cpu_of(self.replicas.process_id(id)));
        let cpu = cpu.into_iter().sum::<Result<_, _>>()?;
        let sync_count = match self.system.is_etcd() {
            true => {
                let [_, metrics] = &self.etcd_ports;
                let counts = metrics.iter().map(|port| etcd::sync_count(&port.address()));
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
        let mut command = match subcommand {
            "bench" => self.replicas.cli_command(None, &[]),
            _ => Command::new(std::env::current_exe()?),
        };
        command.envs(self.tls_dir(SERVICE).map(|dir| ("SYNOD_TLS_DIR", dir)));
        command.args([subcommand, "--json", "--endpoints", &self.replicas.addresses()]);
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
        let mut command = self.replicas.cli_command(None, &["bench", "--json"]);
        for (option, value) in [("--per-second", per_second), ("--in-flight", in_flight)] {
            command.args([option, &value.to_string()]);
        }
        command.args(["--warm-up", "0", "--seconds", &seconds.to_string()]);
        self.generate(command)
    }

    fn generate(&self, mut command: Command) -> LoadProcess {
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
    // Skip processes that have just exited.
    let children = children_of(process)?.filter_map(|child| parent_and_cpu(child).ok());
    let family = children.chain([parent_and_cpu(process)?]);
    Ok(family.flat_map(|(_, cpu)| cpu).sum())
}

pub(crate) fn children_of(process: u32) -> Result<impl Iterator<Item = u32>, ComparisonError> {
    let running = std::fs::read_dir("/proc")?.flatten();
    let running = running.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    Ok(running.filter(move |child| parent_and_cpu(*child).is_ok_and(|(parent, _)| parent == process)))
}

/// Returns the resident memory of a process in bytes, with its share of the pages that others map too.
pub(crate) fn memory_of(process: u32) -> Result<u64, ComparisonError> {
    let rollup = std::fs::read_to_string(format!("/proc/{process}/smaps_rollup"))?;
    let line = rollup.lines().find_map(|line| line.strip_prefix("Pss:"));
    let kib: u64 = line
        .ok_or("smaps_rollup has no Pss")?
        .trim_end_matches("kB")
        .trim()
        .parse()?;
    Ok(kib * 1024)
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

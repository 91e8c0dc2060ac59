//! Three replicas of etcd or of Synod as processes on loopback, with fresh directories.

use crate::{Failure, Load, Work, etcd};
use serde_json::Value;
use std::net::TcpListener;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::{Duration, Instant};
use synod_processes::program::{Program, Signal, run};
use tempfile::TempDir;
use tokio::process::Command;

/// How long a cluster may take to have a leader.
const START_TIMEOUT: Duration = Duration::from_secs(20);

/// How long a replica or a load generator may take to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(120);

/// The programs to compare, and the place for their data.
#[derive(Debug, clap::Args)]
pub(crate) struct Programs {
    /// The program `synod`.
    #[arg(long)]
    synod: PathBuf,
    /// The program `synod` of an older build.
    #[arg(long)]
    older: Option<PathBuf>,
    /// The program `etcd`.
    #[arg(long, default_value = "etcd")]
    etcd: PathBuf,
    /// The directory for the replicas' data, on a disk.
    #[arg(long)]
    data: PathBuf,
}

/// The programs whose clusters are compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum System {
    /// etcd with its own timers: heartbeats every 100 ms, an election after 1 to 2 s of silence.
    Etcd,
    /// etcd with Synod's timers: heartbeats every 50 ms, an election after 250 to 500 ms. etcd draws up to twice its setting.
    EtcdAlike,
    Synod,
    Older,
}

impl System {
    pub(crate) const ALL: [Self; 4] = [Self::Etcd, Self::EtcdAlike, Self::Synod, Self::Older];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Etcd => "etcd",
            Self::EtcdAlike => "etcd with Synod's timers",
            Self::Synod => "Synod",
            Self::Older => "older Synod",
        }
    }
}

impl Programs {
    pub(crate) fn systems(&self, load: Load) -> Vec<System> {
        let takes = |system: &System| match system {
            System::Etcd => load.work != Work::Databases,
            System::EtcdAlike => false,
            System::Synod => true,
            System::Older => self.has(System::Older) && load.work == Work::Decisions,
        };
        System::ALL.into_iter().filter(takes).collect()
    }

    /// Whether there is such a program.
    pub(crate) fn has(&self, system: System) -> bool {
        system != System::Older || self.older.is_some()
    }
}

/// A running cluster. Dropping it kills every process and removes the data.
#[derive(Debug)]
pub(crate) struct Cluster {
    system: System,
    synod: PathBuf,
    endpoints: Vec<String>,
    replicas: Vec<Program>,
    directory: TempDir,
}

/// What the replicas have used since they started.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Used {
    pub(crate) cpu: Duration,
    /// How often they have synced their logs.
    pub(crate) sync_count: u64,
}

impl Cluster {
    /// Starts three replicas, and waits until one of them leads.
    pub(crate) async fn start(programs: &Programs, system: System) -> Result<Self, Failure> {
        let older = programs.older.as_ref().filter(|_| system == System::Older);
        let mut cluster = Self {
            system,
            synod: older.unwrap_or(&programs.synod).clone(),
            endpoints: free_addresses()?,
            replicas: Vec::new(),
            directory: tempfile::tempdir_in(&programs.data)?,
        };
        let peers = free_addresses()?;
        for index in 0..peers.len() {
            let command = match system {
                System::Etcd | System::EtcdAlike => cluster.etcd(&programs.etcd, index, &peers),
                System::Synod | System::Older => cluster.synod(index),
            };
            cluster.replicas.push(Program::spawn(system.name(), command));
        }
        let begun = Instant::now();
        while cluster.leader().await?.is_none() {
            if begun.elapsed() > START_TIMEOUT {
                return Err(format!("no leader of {} in time", system.name()).into());
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        Ok(cluster)
    }

    fn etcd(&self, program: &PathBuf, index: usize, peers: &[String]) -> Command {
        let members = peers.iter().enumerate();
        let members: Vec<_> = members
            .map(|(index, peer)| format!("m{index}=http://{peer}"))
            .collect();
        let (client, peer) = (
            format!("http://{}", self.endpoints[index]),
            format!("http://{}", peers[index]),
        );
        let mut command = Command::new(program);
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
        if self.system == System::EtcdAlike {
            command.args(["--heartbeat-interval", "50", "--election-timeout", "250"]);
        }
        command
    }

    fn synod(&self, index: usize) -> Command {
        let mut command = Command::new(&self.synod);
        command.args(["--trace", "error", "start", "--cluster", "compare"]);
        command.args(["--replica", &(index + 1).to_string()]);
        command
            .arg("--data")
            .arg(self.directory.path().join(index.to_string()));
        for (index, endpoint) in self.endpoints.iter().enumerate() {
            command.args(["--peer", &format!("{}={endpoint}", index + 1)]);
        }
        command
    }

    /// The status of Synod's replicas, each in its own view.
    async fn status(&self) -> Result<Vec<Value>, Failure> {
        let mut command = Command::new(&self.synod);
        command.args(["status", "--json", "--endpoints", &self.endpoints.join(",")]);
        let output = run(command).await;
        Ok(serde_json::from_slice(&output.stdout)?)
    }

    /// Which replica leads, if one does.
    pub(crate) async fn leader(&self) -> Result<Option<usize>, Failure> {
        match self.system {
            System::Etcd | System::EtcdAlike => Ok(etcd::find_leader(&self.endpoints).await),
            System::Synod | System::Older => Ok(self
                .status()
                .await?
                .iter()
                .position(|replica| replica["role"] == "leader")),
        }
    }

    /// The endpoints as the participant library takes them.
    pub(crate) fn urls(&self) -> impl Iterator<Item = String> {
        self.endpoints.iter().map(|endpoint| format!("http://{endpoint}"))
    }

    /// Kills a replica with SIGKILL.
    pub(crate) async fn kill(&mut self, index: usize) -> Result<(), Failure> {
        self.replicas[index].signal(Signal::KILL);
        self.replicas[index].output(EXIT_TIMEOUT).await;
        Ok(())
    }

    /// Ends a replica with SIGTERM. A leader hands over first.
    pub(crate) async fn stop(&mut self, index: usize) -> Result<(), Failure> {
        let replica = &mut self.replicas[index];
        replica.signal(Signal::TERM);
        match replica.output(EXIT_TIMEOUT).await.status.success() {
            true => Ok(()),
            false => Err("the leader did not end in good order".into()),
        }
    }

    pub(crate) fn start_again(&mut self, index: usize) {
        self.replicas[index] = Program::spawn(self.system.name(), self.synod(index));
    }

    /// Whether a replica takes part, and has applied what the leader had a moment ago.
    pub(crate) async fn is_level(&self, index: usize) -> Result<bool, Failure> {
        let before = self.status().await?;
        let leader = before.iter().find(|replica| replica["role"] == "leader");
        let applied = leader.and_then(|leader| leader["applied_up_to"].as_u64());
        let now = &self.status().await?[index];
        let is_admitted = now["admission"] == "admitted";
        Ok(is_admitted && applied.is_some() && now["applied_up_to"].as_u64() >= applied)
    }

    /// How much memory each replica has now, in bytes.
    pub(crate) fn memory(&self) -> Result<Vec<u64>, Failure> {
        let resident = self.replicas.iter().map(|replica| {
            let status = std::fs::read_to_string(format!("/proc/{}/statm", replica.id()))?;
            let pages: u64 = status.split(' ').nth(1).ok_or("no resident pages")?.parse()?;
            Ok(pages * rustix::param::page_size() as u64)
        });
        resident.collect()
    }

    /// How much disk each replica's directory takes, in bytes.
    pub(crate) fn disk(&self) -> Result<Vec<u64>, Failure> {
        let directories = (0..self.replicas.len()).map(|index| {
            // A file may vanish while its directory is read.
            let files = std::fs::read_dir(self.directory.path().join(index.to_string()))?.flatten();
            Ok(files.filter_map(|file| Some(file.metadata().ok()?.len())).sum())
        });
        directories.collect()
    }

    /// Whether any replica writes a checkpoint at this moment.
    pub(crate) fn writes_checkpoint(&self) -> Result<bool, Failure> {
        let mut files = Vec::new();
        for index in 0..self.replicas.len() {
            files.extend(std::fs::read_dir(self.directory.path().join(index.to_string()))?.flatten());
        }
        let names = files.iter().map(std::fs::DirEntry::file_name);
        let mut names = names.map(|name| name.to_string_lossy().into_owned());
        Ok(names.any(|name| name.starts_with("checkpoint-") && name.ends_with(".new")))
    }

    /// The user and system time of all replicas, and how often they have synced.
    pub(crate) async fn used(&self) -> Result<Used, Failure> {
        let cpu = self.replicas.iter().map(|replica| cpu_of(replica.id()));
        let cpu = cpu.sum::<Result<_, _>>()?;
        let sync_count = match self.system {
            System::Etcd | System::EtcdAlike => {
                let counts = self.endpoints.iter().map(|endpoint| etcd::sync_count(endpoint));
                counts.sum::<Result<u64, _>>()?
            }
            System::Synod | System::Older => {
                let counts = self.status().await?;
                counts
                    .iter()
                    .filter_map(|replica| replica["log_write_count"].as_u64())
                    .sum()
            }
        };
        Ok(Used { cpu, sync_count })
    }

    pub(crate) fn load(&self, load: Load, seconds: f64) -> Result<Generator, Failure> {
        let is_etcd = matches!(self.system, System::Etcd | System::EtcdAlike);
        let verb = match (load.work, is_etcd) {
            (Work::Decisions, false) => "bench",
            (Work::Decisions, true) => "etcd-load",
            (Work::Databases, _) => "databases-load",
            (Work::Locks | Work::OneLock, false) => "locks-load",
            (Work::Locks | Work::OneLock, true) => "etcd-locks-load",
        };
        let program = match verb {
            "bench" => self.synod.clone(),
            _ => std::env::current_exe()?,
        };
        let mut command = Command::new(program);
        command.args([verb, "--json", "--endpoints", &self.endpoints.join(",")]);
        for (option, value) in [
            ("--sessions", load.sessions.to_string()),
            ("--in-flight", load.in_flight.to_string()),
            ("--branches", load.branches.to_string()),
            ("--seconds", seconds.to_string()),
            ("--warm-up", "0".to_owned()),
        ] {
            command.args([option, &value]);
        }
        if load.work == Work::OneLock {
            command.arg("--one-name");
        }
        Ok(self.generate(command))
    }

    /// Starts a load generator with a fixed rate, and with at most `in_flight` decisions at a time.
    pub(crate) fn steady_load(&self, per_second: u32, in_flight: u32, seconds: f64) -> Generator {
        let mut command = Command::new(&self.synod);
        command.args(["bench", "--json", "--endpoints", &self.endpoints.join(",")]);
        for (option, value) in [("--per-second", per_second), ("--in-flight", in_flight)] {
            command.args([option, &value.to_string()]);
        }
        command.args(["--warm-up", "0", "--seconds", &seconds.to_string()]);
        self.generate(command)
    }

    fn generate(&self, mut command: Command) -> Generator {
        // An older build writes its progress to stderr.
        command.stderr(Stdio::piped()).current_dir(&self.directory);
        Generator(Program::spawn("the load generator", command))
    }
}

/// A load generator that runs.
#[derive(Debug)]
pub(crate) struct Generator(Program);

impl Generator {
    /// Ends the generator early. It prints its figures until then.
    pub(crate) fn interrupt(&self) {
        self.0.signal(Signal::INT);
    }

    pub(crate) fn has_ended(&mut self) -> bool {
        self.0.has_exited()
    }

    /// Waits for the end, and returns the figures.
    pub(crate) async fn finish(mut self) -> Result<Value, Failure> {
        let output = self.0.output(EXIT_TIMEOUT).await;
        if !output.status.success() {
            let text = String::from_utf8_lossy(&output.stderr);
            return Err(format!("the load ended with {}: {text}", output.status).into());
        }
        Ok(serde_json::from_slice(&output.stdout)?)
    }
}

/// User and system time of a process.
pub(crate) fn cpu_of(process: u32) -> Result<Duration, Failure> {
    Ok(parent_and_cpu(process)?.1)
}

/// User and system time of a process and of its running children.
pub(crate) fn cpu_with_children(process: u32) -> Result<Duration, Failure> {
    let running = std::fs::read_dir("/proc")?.flatten();
    let running = running.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    // A process that has just ended is left out.
    let children = running.filter_map(|child| parent_and_cpu(child).ok());
    let children = children.filter(|(parent, _)| *parent == process);
    Ok(cpu_of(process)? + children.map(|(_, cpu)| cpu).sum::<Duration>())
}

fn parent_and_cpu(process: u32) -> Result<(u32, Duration), Failure> {
    let stat = std::fs::read_to_string(format!("/proc/{process}/stat"))?;
    // The program's name stands in parentheses. In the fields after it, the parent is the 2nd, and the times are the
    // 12th and the 13th (proc_pid_stat(5)).
    let (_, fields) = stat.rsplit_once(')').ok_or("a name is in parentheses")?;
    let fields: Vec<_> = fields.split_whitespace().collect();
    let [_, parent, ..] = fields[..] else {
        return Err("a process has a parent".into());
    };
    let times = fields.iter().skip(11).take(2).map(|time| time.parse::<u64>());
    let ticks = times.sum::<Result<u64, _>>()?;
    let cpu = Duration::from_millis(ticks * 1_000 / rustix::param::clock_ticks_per_second());
    Ok((parent.parse()?, cpu))
}

/// Addresses that were free a moment ago.
fn free_addresses() -> Result<Vec<String>, Failure> {
    let listeners: Vec<_> = (0..3)
        .map(|_| TcpListener::bind("127.0.0.1:0"))
        .collect::<Result<_, _>>()?;
    let addresses = listeners
        .iter()
        .map(|listener| Ok(listener.local_addr()?.to_string()));
    addresses.collect()
}

//! Measures how long each kind of client stalls when the leader fails under load, and how fast a fleet of sessions connects.
//! Every trial has a new cluster.

use crate::cluster::{BenchCluster, ComparisonPaths, System};
use crate::results::{Spread, number};
use crate::sdk_setup::spawn_script;
use crate::{BenchWorkload, ComparisonError, WORKLOADS, WorkloadKind, load};
use serde_json::{Map, Value};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use synod_conformance::PrivateServer;
use synod_rigs::eventually;
use synod_rigs::process::ChildProcess;
use tokio::process::Command;
use tokio::time::sleep;

/// Time under load before the fault.
const WARM_UP: Duration = Duration::from_secs(1);

const FLEET_SESSION_COUNT: u32 = 1_000;

/// The sizes of the bursts of sessions. Their times show whether connecting is linear.
const BURST_SIZES: [u32; 2] = [2_500, 10_000];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LeaderFault {
    Kill,
    Pause,
    /// SIGTERM, after which the leader hands over.
    Stop,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Client {
    /// `synod bench`, or etcd's client with the same load.
    Bench,
    /// The library, with transactions over two redb databases.
    Library,
    /// Many sessions of the library, each of which takes and releases a lock. Its stall lasts until the last one has resumed.
    Fleet,
    /// The Python SDK and its agent, with one transaction at a time on PostgreSQL.
    Sdk,
}

/// What is measured, and the key of its median in the JSON.
#[derive(Clone, Copy, Debug)]
struct FailoverCase(System, Client, LeaderFault, &'static str);

const CASES: [FailoverCase; 11] = {
    use Client::{Bench, Fleet, Library, Sdk};
    use LeaderFault::{Kill, Pause, Stop};
    use System::{Etcd, EtcdSynodTimers, Older, Synod};
    [
        FailoverCase(Etcd, Bench, Kill, "failover_etcd_defaults_ms"),
        FailoverCase(EtcdSynodTimers, Bench, Kill, "failover_etcd_ms"),
        FailoverCase(Older, Bench, Kill, "failover_older_ms"),
        FailoverCase(Synod, Bench, Kill, "failover_ms_median"),
        FailoverCase(Synod, Library, Kill, "failover_library_ms"),
        FailoverCase(Synod, Sdk, Kill, "failover_sdk_ms"),
        FailoverCase(Synod, Fleet, Kill, "failover_fleet_ms"),
        FailoverCase(Synod, Bench, Pause, "failover_paused_bench_ms"),
        FailoverCase(Synod, Library, Pause, "failover_paused_ms"),
        FailoverCase(Synod, Sdk, Pause, "failover_paused_sdk_ms"),
        FailoverCase(Synod, Bench, Stop, "handover_ms_median"),
    ]
};

#[derive(Debug, Default)]
pub(crate) struct FailoverResults {
    /// By the index in [`CASES`].
    stalls_ms: BTreeMap<usize, Vec<f64>>,
    /// By the number of sessions.
    bursts_ms: BTreeMap<u32, Vec<f64>>,
}

impl FailoverResults {
    /// Runs one trial of each case, and returns those that failed. `sdk_load` is the shell command of the SDK's load.
    pub(crate) async fn run_round(&mut self, paths: &ComparisonPaths, sdk_load: Option<&str>) -> Vec<String> {
        let mut failures = Vec::new();
        for (index, case @ FailoverCase(system, client, fault, key)) in CASES.into_iter().enumerate() {
            let measured = match (client, sdk_load) {
                _ if !paths.has(system) => continue,
                (Client::Sdk, None) => continue,
                (Client::Sdk, Some(command)) => measure_sdk(paths, fault, command).await,
                _ => measure(paths, case).await,
            };
            match measured {
                Ok(stall_ms) => self.stalls_ms.entry(index).or_default().push(stall_ms),
                Err(error) => failures.push(format!("{key}: {error}")),
            }
        }
        for session_count in BURST_SIZES {
            match measure_burst(paths, session_count).await {
                Ok(time_ms) => self.bursts_ms.entry(session_count).or_default().push(time_ms),
                Err(error) => failures.push(format!("a burst of {session_count} sessions: {error}")),
            }
        }
        failures
    }

    fn stalls(&self) -> impl Iterator<Item = (FailoverCase, Spread)> {
        let stalls = self.stalls_ms.iter();
        stalls.filter_map(|(index, times)| Some((CASES[*index], Spread::of(times.iter().copied())?)))
    }

    fn bursts(&self) -> impl Iterator<Item = (u32, Spread)> {
        let bursts = self.bursts_ms.iter();
        bursts.filter_map(|(count, times)| Some((*count, Spread::of(times.iter().copied())?)))
    }

    pub(crate) fn text(&self) -> String {
        let mut text = "\n| system | client | leader's fault | stall in ms |\n|---|---|---|--:|\n".to_owned();
        for (FailoverCase(system, client, fault, _), stall) in self.stalls() {
            text += &format!("| {} | {client:?} | {fault:?} | {stall} |\n", system.name());
        }
        text += "\n| sessions in a burst | time to connect in ms |\n|--:|--:|\n";
        for (count, time) in self.bursts() {
            text += &format!("| {count} | {time} |\n");
        }
        text
    }

    pub(crate) fn add_to(&self, json: &mut Map<String, Value>) {
        for (FailoverCase(.., key), stall) in self.stalls() {
            json.insert(key.to_owned(), stall.median.into());
            json.insert(
                format!("{}_worst", key.trim_end_matches("_median")),
                stall.max.into(),
            );
        }
        for (count, time) in self.bursts() {
            json.insert(format!("connect_{count}_sessions_ms"), time.median.into());
        }
    }
}

/// Returns the longest time without an acknowledged write, in milliseconds.
async fn measure(paths: &ComparisonPaths, case: FailoverCase) -> Result<f64, ComparisonError> {
    let FailoverCase(system, client, fault, _) = case;
    let mut cluster = BenchCluster::start(paths, system).await?;
    let of_kind = |kind, workload| BenchWorkload { kind, ..workload };
    let (workload, result) = match client {
        Client::Library => (
            of_kind(WorkloadKind::Databases, load(4, 1, 2, "", "")),
            "/max_gap_ms",
        ),
        Client::Fleet => {
            let fleet = load(FLEET_SESSION_COUNT, FLEET_SESSION_COUNT, 0, "", "");
            (of_kind(WorkloadKind::Locks, fleet), "/latency_us/max")
        }
        Client::Bench | Client::Sdk => (WORKLOADS[1], "/max_gap_ms"),
    };
    // etcd's client gives up a write, whereas Synod's clients wait for theirs beyond the end of the load.
    let seconds = if system == System::Etcd { 5.0 } else { 2.5 };
    let load = cluster.load(workload, seconds)?;
    if client == Client::Fleet {
        await_sessions(&cluster, workload.sessions).await;
    }
    fail_leader(&mut cluster, fault).await?;
    let stats = load.finish().await?;
    let (aborted, resent) = (&stats["aborted"], &stats["resent"]);
    if !system.is_etcd() && aborted != 0 {
        return Err(format!("{aborted} transactions were aborted").into());
    }
    if (system.is_etcd() && aborted == 0) || resent == 0 {
        return Err("no request was in flight to the leader".into());
    }
    let value = number(&stats, result)?;
    Ok(if client == Client::Fleet {
        value / 1e3
    } else {
        value
    })
}

async fn measure_sdk(
    paths: &ComparisonPaths,
    fault: LeaderFault,
    command: &str,
) -> Result<f64, ComparisonError> {
    let mut cluster = BenchCluster::start(paths, System::Synod).await?;
    let (server, directory) = (PrivateServer::postgres()?, tempfile::tempdir()?);
    let socket = directory.path().join("agent");
    let variables = [
        ("SYNOD_NAME", "sales".to_owned()),
        ("SYNOD_ENDPOINTS", cluster.replicas.addresses()),
        ("SYNOD_AGENT", format!("unix://{}", socket.display())),
        ("SYNOD_DATABASES__SALES__URL", server.create_database("sales")?),
    ];
    let mut agent = Command::new(&paths.synod);
    agent.args(["agent", "--log=error", "--listen"]).arg(&socket);
    agent.envs(variables.clone()).kill_on_drop(true);
    let mut agent = ChildProcess::spawn("agent", agent);
    agent.line("listening").await;
    let mut load = spawn_script("the SDK's load", &format!("{command} 2"), variables);
    load.line("running").await;
    fail_leader(&mut cluster, fault).await?;
    Ok(load.line("stall").await.parse()?)
}

async fn fail_leader(cluster: &mut BenchCluster, fault: LeaderFault) -> Result<(), ComparisonError> {
    sleep(WARM_UP).await;
    let leader = cluster
        .leader()
        .await?
        .ok_or("the cluster had no leader to fail")?;
    match fault {
        LeaderFault::Kill => cluster.kill(leader).await?,
        LeaderFault::Pause => cluster.replicas.pause(leader),
        LeaderFault::Stop => cluster.stop(leader).await?,
    }
    Ok(())
}

/// Returns the time until the leader has that many sessions of `synod bench`, in milliseconds. Fails after an election.
async fn measure_burst(paths: &ComparisonPaths, session_count: u32) -> Result<f64, ComparisonError> {
    let cluster = BenchCluster::start(paths, System::Synod).await?;
    let ballot = async || {
        cluster
            .replicas
            .status(cluster.replicas.busy_leader().await)
            .await?
            .ballot
    };
    let (first_ballot, began_at) = (ballot().await, Instant::now());
    let load = cluster.load(load(256, session_count, 2, "", ""), 0.5)?;
    await_sessions(&cluster, session_count).await;
    let time_ms = began_at.elapsed().as_secs_f64() * 1e3;
    load.finish().await?;
    match ballot().await == first_ballot {
        true => Ok(time_ms),
        false => Err("the leader was deposed".into()),
    }
}

async fn await_sessions(cluster: &BenchCluster, count: u32) {
    eventually("the sessions connect", async || {
        let status = cluster
            .replicas
            .status(cluster.replicas.busy_leader().await)
            .await?;
        (status.session_count >= u64::from(count)).then_some(())
    })
    .await;
}

#[cfg(test)]
pub(crate) async fn measure_kill(paths: &ComparisonPaths) -> Result<f64, ComparisonError> {
    measure(
        paths,
        FailoverCase(System::Synod, Client::Bench, LeaderFault::Kill, ""),
    )
    .await
}

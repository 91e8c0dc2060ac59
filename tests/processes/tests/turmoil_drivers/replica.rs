//! A simulated coordinator replica: the production driver, peer transport and services, with the log on an
//! in-memory disk.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use synod_coordinator::config::ReplicaSettings;
use synod_coordinator::connection_limit::ConnectionLimiter;
use synod_coordinator::log::{Disk as _, Log, LogIdentity, LogOptions, MemoryDisk, Storage};
use synod_coordinator::security::Security;
use synod_coordinator::server::{Platform, load, run_on};
use synod_proto::environment::WallClock;
use synod_proto::ids::{Incarnation, ProcessNonce, ReplicaId};
use tokio_util::sync::CancellationToken;

use crate::net;

pub const PORT: u16 = 7_400;

/// The coordinator addresses that participants use.
pub const COORDINATORS: [&str; 3] = [
    "http://replica-1:7400",
    "http://replica-2:7400",
    "http://replica-3:7400",
];

/// Kept small, so that segments roll over during a run.
const SEGMENT_BYTES: u64 = 64 << 10;

/// File descriptor limit; more than the connections of any run.
const MAX_FILES: usize = 10_000;

pub fn host(replica: u8) -> String {
    format!("replica-{replica}")
}

/// The state that survives a replica's process.
#[derive(Debug, Default)]
pub struct ReplicaHostState {
    disk: MemoryDisk,
    /// Snapshot of the disk at process start, to which a faulty disk rolls back.
    disk_at_start: MemoryDisk,
    rolls_back: bool,
    shutdown: CancellationToken,
    start_count: u64,
}

/// Startup parameters of a replica, reused after each crash.
#[derive(Clone, Debug)]
pub struct ReplicaHostConfig {
    pub replica: u8,
    pub seed: u64,
    pub clock: WallClock,
    pub sync_latency: Duration,
    host_state: Arc<Mutex<ReplicaHostState>>,
}

impl ReplicaHostConfig {
    pub fn new(replica: u8, seed: u64, clock: WallClock, sync_latency: Duration) -> Self {
        Self {
            replica,
            seed,
            clock,
            sync_latency,
            host_state: Arc::default(),
        }
    }

    fn host_state(&self) -> MutexGuard<'_, ReplicaHostState> {
        self.host_state.lock().unwrap()
    }

    /// Applies the effect of a power failure to the disk.
    pub fn crash(&self, choose: impl FnMut(usize) -> usize) {
        let mut host_state = self.host_state();
        host_state.disk = if host_state.rolls_back {
            host_state.disk_at_start.fork()
        } else {
            host_state.disk.crash(choose)
        };
    }

    /// Makes every later crash roll the disk back to its state at process start.
    pub fn enable_rollback(&self) {
        self.host_state().rolls_back = true;
    }

    /// Requests a graceful shutdown.
    pub fn stop(&self) {
        self.host_state().shutdown.cancel();
    }
}

/// Runs the replica's process until it is stopped.
pub async fn run(start: ReplicaHostConfig) -> turmoil::Result {
    let (disk, shutdown, start_count) = {
        let mut host_state = start.host_state();
        host_state.start_count += 1;
        host_state.shutdown = CancellationToken::new();
        host_state.disk_at_start = host_state.disk.fork();
        (
            Arc::new(host_state.disk.clone()),
            host_state.shutdown.clone(),
            host_state.start_count,
        )
    };
    let own = ReplicaId(start.replica);
    let mut incarnation = [7; 16];
    incarnation[15] = start.replica;
    let identity = LogIdentity {
        cluster: "turmoil".parse()?,
        replica: own,
        incarnation: Incarnation(incarnation),
    };
    let peers = (1..=3).map(|peer| (ReplicaId(peer), format!("{}:{PORT}", host(peer))));
    let settings = ReplicaSettings::new(identity.cluster.clone(), own, peers.collect(), "/".into());
    let options = LogOptions {
        segment_bytes: SEGMENT_BYTES,
        ..LogOptions::default()
    };
    if disk.list()?.is_empty() {
        Log::create(&disk, &identity, options)?;
    }
    let incarnation = identity.incarnation;
    let opened = Log::open(disk, identity, options)?;
    let seed = start.seed ^ (u64::from(start.replica) << 32) ^ start_count;
    let founders = settings.peers.keys().copied().collect();
    let (replica, log) = load(&settings, &founders, opened, ProcessNonce(seed), seed)?;
    let platform = Platform {
        incarnation,
        storage: Storage::inline(log, start.sync_latency),
        clock: start.clock,
        connector: net::connector(),
        incoming: net::listen(PORT).await?,
        limiter: ConnectionLimiter::with_file_limit(MAX_FILES),
        security: Security::Loopback,
        routes: tonic::service::Routes::default(),
        snapshots: None,
    };
    run_on(platform, &settings, replica, shutdown).await?;
    Ok(())
}

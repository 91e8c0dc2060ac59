//! Runs one seed: starts the hosts, injects and heals the plan's faults, runs the auditor and reads the
//! databases.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use synod::{AbortKind, TransactionStatus};
use synod_conformance::{MemoryDisk as Disk, PowerLoss};
use synod_proto::environment::WallClock;
use synod_proto::ids::UnixMillis;
use synod_rigs::bank::Verdict;
use turmoil::{Builder, Sim};

use crate::audit::{self, SharedAuditResult};
use crate::history::TransferHistory;
use crate::plan::{FAULT_PERIOD, HostFault, PlannedFault, TurmoilPlan, hosts, ordered};
use crate::verify::{BankContents, is_committed, violations};
use crate::{bank_service, client, panics, replica, store};

const TICK: Duration = Duration::from_millis(1);
/// Wall-clock start time of every run, a day in 2026.
const EPOCH_MS: u64 = 1_770_000_000_000;
/// Maximum duration of a run, in virtual time.
const MAX_DURATION: Duration = Duration::from_secs(300);

/// A deliberate bug, injected to verify that the checks detect it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InjectedBug {
    None,
    /// A service's disk ignores fsync.
    ServiceDiskIgnoresFsync,
    /// A replica's disk rolls back to its state at process start.
    ReplicaDiskRollsBack,
    /// An initiator reports an in-doubt commit as committed.
    InitiatorGuesses,
}

/// Statistics of a run without violations.
#[derive(Clone, Debug, Default)]
pub struct TurmoilStats {
    pub attempt_count: u64,
    pub committed_count: u64,
    pub aborted_count: u64,
    /// Number of transactions aborted by an inquiry after their deadline (T6).
    pub deadline_count: u64,
    pub in_doubt_count: u64,
    /// Number of transactions that were abandoned and retried as a new one.
    pub retried_count: u64,
    /// Number of committed transactions that had a shared branch.
    pub shared_count: u64,
    /// Number of transactions whose initiator crashed or was cancelled before it learned the outcome.
    pub unreported_count: u64,
    pub failed_call_count: u64,
    pub max_round: u64,
    /// Longest convergence time after faults stopped, and its seed.
    pub max_convergence_ms: (u128, u64),
    pub virtual_ms: u128,
    pub faults: BTreeMap<&'static str, u64>,
}

impl TurmoilStats {
    pub fn add(&mut self, other: &Self) {
        self.attempt_count += other.attempt_count;
        self.committed_count += other.committed_count;
        self.aborted_count += other.aborted_count;
        self.deadline_count += other.deadline_count;
        self.in_doubt_count += other.in_doubt_count;
        self.retried_count += other.retried_count;
        self.shared_count += other.shared_count;
        self.unreported_count += other.unreported_count;
        self.failed_call_count += other.failed_call_count;
        self.max_round = self.max_round.max(other.max_round);
        self.max_convergence_ms = self.max_convergence_ms.max(other.max_convergence_ms);
        self.virtual_ms += other.virtual_ms;
        for (kind, count) in &other.faults {
            *self.faults.entry(kind).or_default() += count;
        }
    }
}

impl fmt::Display for TurmoilStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} transactions: {} committed ({} with a shared branch), {} aborted ({} by an inquiry), \
             {} were in doubt, {} retried, {} unreported; {} calls failed; at most {} rounds; \
             converged within {} ms (seed {}); {} s of virtual time; faults: {:?}",
            self.attempt_count,
            self.committed_count,
            self.shared_count,
            self.aborted_count,
            self.deadline_count,
            self.in_doubt_count,
            self.retried_count,
            self.unreported_count,
            self.failed_call_count,
            self.max_round,
            self.max_convergence_ms.0,
            self.max_convergence_ms.1,
            self.virtual_ms / 1_000,
            self.faults
        )
    }
}

/// The simulated time behind the hosts' wall clocks. Other threads read it too.
#[derive(Clone, Debug, Default)]
struct SimulatedTime(Arc<AtomicU64>);

impl SimulatedTime {
    fn wall(&self, offset_ms: i64) -> WallClock {
        let now = self.0.clone();
        WallClock::new(move || {
            UnixMillis((EPOCH_MS + now.load(Ordering::Relaxed)).saturating_add_signed(offset_ms))
        })
    }
}

/// The start or end of a fault.
#[derive(Clone, Debug)]
struct FaultTransition {
    at_ms: u64,
    fault_type: HostFault,
    is_end: bool,
}

fn changes(faults: &[PlannedFault]) -> Vec<FaultTransition> {
    let both = |fault: &PlannedFault| {
        let change = |at_ms, is_end| FaultTransition {
            at_ms,
            fault_type: fault.fault_type.clone(),
            is_end,
        };
        [
            change(fault.at_ms, false),
            change(fault.at_ms + fault.duration_ms, true),
        ]
    };
    let mut changes: Vec<_> = faults.iter().flat_map(both).collect();
    changes.sort_by_key(|change| change.at_ms);
    changes
}

struct TurmoilWorld<'a> {
    sim: Sim<'a>,
    time: SimulatedTime,
    random: StdRng,
    replicas: BTreeMap<String, replica::ReplicaHostConfig>,
    disks: BTreeMap<String, Disk>,
    /// The links currently affected by a fault.
    disturbed: BTreeSet<(String, String)>,
    max_latency: Duration,
}

/// Runs the plan of one seed.
///
/// # Errors
///
/// Returns a description of the violated invariants.
pub fn run(plan: &TurmoilPlan, bug: InjectedBug) -> Result<TurmoilStats, String> {
    panics::take();
    let history = TransferHistory::default();
    let mut world = TurmoilWorld::new(plan, &history, bug);
    let is_over = Arc::new(AtomicBool::new(false));
    let client_is_over = is_over.clone();
    let (calls, client_history) = (plan.calls.clone(), history.clone());
    world.sim.host("client", move || {
        let (calls, history, is_over) = (calls.clone(), client_history.clone(), client_is_over.clone());
        async move {
            client::run(calls, history).await;
            is_over.store(true, Ordering::Relaxed);
            Ok(())
        }
    });
    let fault_period_ms = u64::try_from(FAULT_PERIOD.as_millis()).expect("seconds");
    let mut changes = changes(&plan.faults).into_iter().peekable();
    for now_ms in 0..fault_period_ms {
        while let Some(change) = changes.next_if(|change| change.at_ms <= now_ms) {
            world.apply(&change);
        }
        world.step()?;
    }
    for change in changes.filter(|change| change.is_end) {
        world.apply(&change);
    }
    // Clients keep retrying for a while after faults stop. Continue until they have finished.
    while !is_over.load(Ordering::Relaxed) {
        world.step()?;
    }
    let findings = SharedAuditResult::default();
    let auditor = audit::run(history.clone(), world.time.wall(0), findings.clone());
    world.sim.client("auditor", auditor);
    while !world.step()? {}
    let virtual_ms = world.sim.elapsed().as_millis();
    let books = world.read_databases()?;
    let panicked = panics::take();
    if !panicked.is_empty() {
        return Err(format!("panics: {}", panicked.join("; ")));
    }

    let entries = history.entries().clone();
    let found = findings.take();
    let violations = violations(&entries, &found.outcomes, &books);
    if !violations.is_empty() {
        return Err(violations.join("\n"));
    }
    let outcome_count = |is: fn(&TransactionStatus) -> bool| {
        found.outcomes.values().filter(|status| is(status)).count() as u64
    };
    let mut faults = BTreeMap::new();
    for fault in &plan.faults {
        *faults.entry(fault.fault_type.kind()).or_default() += 1;
    }
    let shared = entries
        .attempts
        .iter()
        .filter(|(gtid, attempt)| attempt.is_shared && is_committed(found.outcomes.get(gtid)));
    let shared_count = shared.count() as u64;
    let attempts = entries.attempts.values();
    Ok(TurmoilStats {
        attempt_count: attempts.len() as u64,
        committed_count: outcome_count(|status| is_committed(Some(status))),
        aborted_count: outcome_count(|status| matches!(status, TransactionStatus::Aborted(_))),
        deadline_count: outcome_count(
            |status| matches!(status, TransactionStatus::Aborted(cause) if cause.kind == AbortKind::Deadline),
        ),
        in_doubt_count: attempts
            .clone()
            .filter(|attempt| attempt.was_in_doubt && attempt.reported != Some(Verdict::Unspecified))
            .count() as u64,
        retried_count: entries.retried_count,
        shared_count,
        unreported_count: attempts.filter(|attempt| attempt.reported.is_none()).count() as u64,
        failed_call_count: entries.failed_call_count,
        max_round: found.round,
        max_convergence_ms: (found.convergence_ms, plan.seed),
        virtual_ms,
        faults,
    })
}

impl<'a> TurmoilWorld<'a> {
    fn new(plan: &TurmoilPlan, history: &TransferHistory, bug: InjectedBug) -> Self {
        let max_latency = Duration::from_millis(plan.max_latency_ms);
        let mut sim = Builder::new()
            .rng_seed(plan.seed)
            .epoch(SystemTime::UNIX_EPOCH + Duration::from_millis(EPOCH_MS))
            .tick_duration(TICK)
            .min_message_latency(Duration::ZERO)
            .max_message_latency(max_latency)
            .simulation_duration(MAX_DURATION)
            .tcp_capacity(4_096)
            .enable_random_order()
            .build();
        let time = SimulatedTime::default();
        let mut replicas = BTreeMap::new();
        for number in 1..=3 {
            let host = replica::host(number);
            let clock = time.wall(plan.clock_offsets_ms[&host]);
            let latency = Duration::from_micros(plan.sync_latency_us);
            let start = replica::ReplicaHostConfig::new(number, plan.seed, clock, latency);
            if bug == InjectedBug::ReplicaDiskRollsBack {
                start.enable_rollback();
            }
            replicas.insert(host.clone(), start.clone());
            sim.host(host, move || replica::run(start.clone()));
        }
        let mut disks = BTreeMap::new();
        for number in 1..=2 {
            let host = bank_service::host(number);
            let start = bank_service::BankHostConfig {
                service: number,
                disk: Disk::default(),
                clock: time.wall(plan.clock_offsets_ms[&host]),
                history: history.clone(),
                guesses: bug == InjectedBug::InitiatorGuesses,
            };
            if bug == InjectedBug::ServiceDiskIgnoresFsync {
                start.disk.ignore_syncs();
            }
            disks.insert(host.clone(), start.disk.clone());
            sim.host(host, move || bank_service::run(start.clone()));
        }
        Self {
            sim,
            time,
            random: StdRng::seed_from_u64(plan.seed),
            replicas,
            disks,
            disturbed: BTreeSet::new(),
            max_latency,
        }
    }

    /// Advances the simulation by one tick. Returns whether the auditor has finished.
    fn step(&mut self) -> Result<bool, String> {
        let ended = self.sim.step().map_err(|error| error.to_string())?;
        let now_ms = u64::try_from(self.sim.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.time.0.store(now_ms, Ordering::Relaxed);
        Ok(ended)
    }

    fn apply(&mut self, change: &FaultTransition) {
        tracing::info!(at_ms = change.at_ms, fault_type = ?change.fault_type, is_end = change.is_end, "fault");
        let links = change.fault_type.links();
        if change.is_end {
            self.end(&change.fault_type);
            for link in &links {
                self.disturbed.remove(link);
            }
        } else {
            self.begin(&change.fault_type);
            self.disturbed.extend(links);
        }
    }

    fn begin(&mut self, fault_type: &HostFault) {
        match fault_type {
            HostFault::Kill(host) => self.crash(host),
            HostFault::PowerLoss(host) => {
                // Drop everything that the crashing process sends, including the resets of its connections.
                let quiet: Vec<_> = hosts()
                    .iter()
                    .map(String::as_str)
                    .chain(["client"])
                    .filter(|other| other != host && !self.disturbed.contains(&ordered(host, other)))
                    .map(str::to_owned)
                    .collect();
                for other in &quiet {
                    self.sim.partition(host.as_str(), other.as_str());
                }
                self.crash(host);
                for other in &quiet {
                    self.sim.repair(host.as_str(), other.as_str());
                }
            }
            HostFault::Stop(number) => self.replicas[&replica::host(*number)].stop(),
            HostFault::Partition(a, b) => self.sim.partition(a.as_str(), b.as_str()),
            HostFault::OneWay(from, to) => self.sim.partition_oneway(from.as_str(), to.as_str()),
            HostFault::Isolate(_) => {
                for (a, b) in fault_type.links() {
                    self.sim.partition(a, b);
                }
            }
            HostFault::Hold(a, b) => self.sim.hold(a.as_str(), b.as_str()),
            HostFault::Slow(a, b, latency_ms) => {
                let latency = Duration::from_millis(*latency_ms);
                self.sim
                    .set_link_max_message_latency(a.as_str(), b.as_str(), latency);
            }
        }
    }

    fn end(&mut self, fault_type: &HostFault) {
        match fault_type {
            HostFault::Kill(host) | HostFault::PowerLoss(host) => self.sim.bounce(host.as_str()),
            HostFault::Stop(number) => {
                // Kill the replica if it has not shut down in time.
                let host = replica::host(*number);
                self.crash(&host);
                self.sim.bounce(host);
            }
            HostFault::Partition(a, b) => self.sim.repair(a.as_str(), b.as_str()),
            HostFault::OneWay(from, to) => self.sim.repair_oneway(from.as_str(), to.as_str()),
            HostFault::Isolate(_) => {
                for (a, b) in fault_type.links() {
                    self.sim.repair(a, b);
                }
            }
            HostFault::Hold(a, b) => self.sim.release(a.as_str(), b.as_str()),
            HostFault::Slow(a, b, _) => {
                let latency = self.max_latency;
                self.sim
                    .set_link_max_message_latency(a.as_str(), b.as_str(), latency);
            }
        }
    }

    fn crash(&mut self, host: &str) {
        if let Some(disk) = self.disks.get(host) {
            disk.lose_power(PowerLoss::Lost);
        }
        self.sim.crash(host);
        if let Some(replica) = self.replicas.get(host) {
            let random = &mut self.random;
            replica.crash(|count| random.random_range(0..count));
        }
    }

    /// Stops the services and reads their databases.
    fn read_databases(&mut self) -> Result<[BankContents; 2], String> {
        let mut books = [BankContents::default(), BankContents::default()];
        for (number, book) in (1..).zip(&mut books) {
            let host = bank_service::host(number);
            self.crash(&host);
            let read =
                || BankContents::read(&store::open(&self.disks[&host], self.time.wall(0))?.snapshot()?);
            *book = read().map_err(|error| format!("cannot read the database of {host}: {error}"))?;
        }
        Ok(books)
    }
}

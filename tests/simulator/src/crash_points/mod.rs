//! Exhaustive crash-point testing: crashes each machine at each disk operation, and corrupts each kind of
//! site in each replica's log. The machines run replicas, or services built on the real participant and the
//! real redb resource manager.
//!
//! One scripted run (three replicas, transfers between the accounts of two services, a follower that crashes
//! and catches up, a leader that crashes) is repeated for each operation on each machine's disk, and for each
//! [image](CrashImage) that a crash can leave there. The machine crashes at that operation and restarts. The
//! cluster must then converge without any checker reporting a violation. Further runs add a second crash
//! during recovery from the first, or corrupt a log instead.
//!
//! A [`CrashCase`] determines its run completely. The `crash_points` binary runs all cases.

use crate::actors::service::SharedBankHistory;
use crate::checkers::{Violation, require};
use crate::disk_model::UnsyncedWrite;
use crate::faults::Fault;
use crate::log_disk::CrashPoint;
use crate::log_disk::corruption::CorruptionVerdict;
use crate::log_disk::sites::CorruptionSite;
use crate::panics::catch_panic;
use crate::run::converge_after;
use crate::schedule::Micros;
use crate::threads::{core_count, parallel_map};
use crate::workloads::bank::BankWorkload;
use crate::world::{World, WorldSetup};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use synod_coordinator::log::CrashImage;
use synod_proto::ids::ReplicaId;

/// A scripted run in which one machine crashes or one log is corrupted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CrashCase {
    /// Selects the seed, the log's segment size and the follower that crashes.
    pub variant: u8,
    pub machine: TargetMachine,
    pub fault: CaseFault,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TargetMachine {
    /// A replica's machine, which holds a log.
    Replica(ReplicaId),
    /// A service's machine, which holds a redb file; numbered from 0.
    Service(u32),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CaseFault {
    /// The machine crashes at a disk operation, counted from the start of the script.
    Crash(CrashPoint),
    /// At the end of the script, a replica's machine crashes and its log is corrupted at the site with this
    /// index in [`sites`](crate::log_disk::sites).
    Corruption(usize),
}

/// Measurements of a variant's unmodified run, from which its cases are derived.
#[derive(Clone, Debug)]
pub struct BaselineRun {
    variant: u8,
    /// Number of operations on each machine's disk by the end of the script.
    pub operation_counts: Vec<(TargetMachine, u64)>,
    /// Sites in each log that can be corrupted at the end of the script.
    sites: Vec<(ReplicaId, Vec<CorruptionSite>)>,
}

/// The result of a case that passed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CaseResult {
    /// Number of disk operations during recovery from the crash.
    pub recovery_operation_count: u64,
    pub verdict: Option<CorruptionVerdict>,
}

/// The results of many cases.
#[derive(Debug, Default)]
pub struct SweepResults {
    pub passed: Vec<(CrashCase, CaseResult)>,
    /// Failed cases, each with the checker's or panic's message.
    pub failed: Vec<(CrashCase, String)>,
}

const REPLICA_COUNT: u8 = 3;

/// Number of services with a redb file; one more service has none.
const STORE_COUNT: u32 = 2;

/// Number of transactions that each service begins, and the maximum delay before each.
const TRANSACTIONS: (u64, Micros) = (8, 400_000);

/// The smallest segment holds one batch; the largest never fills up.
const SEGMENT_BYTES: [u64; 3] = [8 << 10, 32 << 10, 128 << 10];

/// By this time there is a leader, and the first transactions have outcomes.
const FOLLOWER_CRASHES_AT: Micros = 1_700_000;
const FOLLOWER_STARTS_AT: Micros = 2_100_000;
const LEADER_CRASHES_AT: Micros = 2_400_000;
const ALL_START_AT: Micros = 2_900_000;
/// By this time a new leader is serving and all replicas have caught up.
const ENDS_AT: Micros = 4_200_000;

/// Downtime after a case's crash, and the time until the machine is running again if it crashes twice.
const DOWN_US: Micros = 150_000;
const RUNS_AGAIN_US: Micros = 400_000;

/// Returns the single-crash cases: every operation of every machine with every image. The operation's index
/// seeds the random images.
pub fn crashes(baseline: &BaselineRun) -> Vec<CrashCase> {
    let mut cases = Vec::new();
    for (machine, count) in &baseline.operation_counts {
        for after in 0..*count {
            cases.extend(images(after).map(|image| CrashCase {
                variant: baseline.variant,
                machine: *machine,
                fault: CaseFault::Crash(CrashPoint {
                    after,
                    image,
                    again: None,
                }),
            }));
        }
    }
    cases
}

fn images(operation: u64) -> [CrashImage; 4] {
    [
        CrashImage::Nothing,
        CrashImage::Everything,
        CrashImage::Subset(operation),
        CrashImage::Torn(operation),
    ]
}

/// Returns the double-crash cases: for every `nth` case in `first`, a second crash at each operation of the
/// recovery. `nth` must be odd because the first crashes cycle through the images. The second crashes cycle
/// through them too.
pub fn second_crashes(first: &[(CrashCase, CaseResult)], nth: usize) -> Vec<CrashCase> {
    let mut cases = Vec::new();
    for (case, outcome) in first.iter().step_by(nth) {
        let CaseFault::Crash(point) = case.fault else {
            continue;
        };
        for after in 0..outcome.recovery_operation_count {
            let image = images(after)[cases.len() % 4];
            let again = Some((after, image));
            let fault = CaseFault::Crash(CrashPoint { again, ..point });
            cases.push(CrashCase { fault, ..*case });
        }
    }
    cases
}

/// Returns the corruption cases: an older and a newer site of each class in each log.
pub fn corruptions(baseline: &BaselineRun) -> Vec<CrashCase> {
    let mut cases = Vec::new();
    for (replica, sites) in &baseline.sites {
        let mut classes: BTreeMap<(&str, usize), Vec<usize>> = BTreeMap::new();
        for (number, site) in sites.iter().enumerate() {
            classes.entry(site.class).or_default().push(number);
        }
        for numbers in classes.values() {
            let indexes = [numbers.len() / 4, numbers.len() * 3 / 4];
            cases.extend(indexes.map(|index| CrashCase {
                variant: baseline.variant,
                machine: TargetMachine::Replica(*replica),
                fault: CaseFault::Corruption(numbers[index]),
            }));
        }
    }
    cases
}

/// Sets up the scripted run. `stop` names the service whose machine crashes, and the crash point.
fn set_up(variant: u8, stop: Option<(u32, CrashPoint)>) -> Result<(World, SharedBankHistory), Violation> {
    let setup = WorldSetup::scripted(u64::from(variant) + 1, REPLICA_COUNT);
    // Retain so little in memory that a lagging peer is immediately served from disk.
    let mut world = World::with_config(setup, |config| config.limits.max_retained_bytes = 300)?;
    world.attach_logs(SEGMENT_BYTES[usize::from(variant) % SEGMENT_BYTES.len()]);
    let bank = BankWorkload::scripted(setup.seed, STORE_COUNT, TRANSACTIONS, stop);
    let history = bank.history();
    world.add_workload(Box::new(bank));
    let follower = ReplicaId(variant % REPLICA_COUNT + 1);
    world.schedule_fault(FOLLOWER_CRASHES_AT, Fault::Crash(follower, UnsyncedWrite::Lost));
    world.schedule_fault(FOLLOWER_STARTS_AT, Fault::Start(follower));
    world.schedule_fault(LEADER_CRASHES_AT, Fault::CrashLeader(UnsyncedWrite::Kept));
    for id in world.replicas() {
        world.schedule_fault(ALL_START_AT, Fault::Start(id));
    }
    Ok((world, history))
}

/// Runs a variant's script without additional faults.
pub fn baseline(variant: u8) -> Result<BaselineRun, Violation> {
    let (mut world, history) = set_up(variant, None)?;
    let count = |world: &World| -> Vec<(TargetMachine, u64)> {
        let logs = world.hosts.values().filter_map(|host| host.log.as_ref());
        logs.map(|log| (TargetMachine::Replica(log.replica), log.operation_count()))
            .collect()
    };
    // Operations before the first possible crash point are not counted.
    let before = count(&world);
    world.run_until(ENDS_AT)?;
    let mut operation_counts = count(&world);
    for ((_, count), (_, before)) in operation_counts.iter_mut().zip(before) {
        *count -= before;
    }
    let of_services = history
        .borrow()
        .disks
        .operation_counts()
        .map(|(_, count)| count)
        .collect::<Vec<_>>();
    operation_counts.extend((0..).map(TargetMachine::Service).zip(of_services));
    let logs = world.hosts.values().filter_map(|host| host.log.as_ref());
    let sites = logs.map(|log| (log.replica, log.sites())).collect();
    converge_after(&mut world, 200_000)?;
    Ok(BaselineRun {
        variant,
        operation_counts,
        sites,
    })
}

pub fn run(case: &CrashCase) -> Result<CaseResult, Violation> {
    let stop = match (case.machine, case.fault) {
        (TargetMachine::Service(number), CaseFault::Crash(point)) => Some((number, point)),
        _ => None,
    };
    let (mut world, history) = set_up(case.variant, stop)?;
    let mut outcome = CaseResult::default();
    let crash_count = match (case.machine, case.fault) {
        (TargetMachine::Replica(id), CaseFault::Crash(point)) => {
            world.on_fault(Fault::CrashAt(id, point, DOWN_US))?;
            world.run_until(ENDS_AT)?;
            let log = world.hosts[&id].log.as_ref().expect("every replica has a log");
            outcome.recovery_operation_count = log.recovery_operation_count;
            log.planned_crash_count.0
        }
        (TargetMachine::Service(_), CaseFault::Crash(_)) => {
            world.run_until(ENDS_AT + RUNS_AGAIN_US)?;
            let history = history.borrow();
            outcome.recovery_operation_count = history.disks.recovery_operation_count();
            history.disks.crash_count()
        }
        (TargetMachine::Replica(id), CaseFault::Corruption(number)) => {
            world.run_until(ENDS_AT)?;
            let log = world.hosts[&id].log.as_ref().expect("every replica has a log");
            let site = log.sites().into_iter().nth(number);
            let site = site.ok_or_else(|| Violation(format!("there is no site {number}")))?;
            outcome.verdict = world.inject_corruption(id, &site.injection, site.closes_log_first)?;
            world.on_fault(Fault::Start(id))?;
            0
        }
        (TargetMachine::Service(_), CaseFault::Corruption(_)) => {
            return Err(Violation("only logs can be corrupted".to_string()));
        }
    };
    let expected_count = match case.fault {
        CaseFault::Crash(point) => 1 + u64::from(point.again.is_some()),
        CaseFault::Corruption(_) => 0,
    };
    require(crash_count == expected_count, || {
        format!("the machine crashed {crash_count} times, expected {expected_count}")
    })?;
    converge_after(&mut world, 200_000)?;
    let mut running = world.hosts.values().filter_map(|host| host.replica());
    let is_whole = running.all(|replica| replica.status().unreadable_count == 0);
    require(is_whole, || "slots were not repaired from peers".to_string())?;
    Ok(outcome)
}

/// Runs cases on all cores. A panic counts as a failure.
pub fn sweep(cases: &[CrashCase]) -> SweepResults {
    let ended = parallel_map(core_count(), |number| {
        let case = *cases.get(usize::try_from(number).ok()?)?;
        Some((case, catch_panic(|| run(&case)).flatten()))
    });
    let mut swept = SweepResults::default();
    for (case, result) in ended {
        match result {
            Ok(outcome) => swept.passed.push((case, outcome)),
            Err(violation) => swept.failed.push((case, violation.0)),
        }
    }
    swept
}

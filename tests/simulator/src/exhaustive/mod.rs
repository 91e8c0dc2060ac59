//! Crashes at every point: stops each machine at each operation of its disk, and damages each kind of place in each
//! replica's log. The machines run replicas, or services over the real participant and the real redb store.
//!
//! One scripted run (three replicas, transfers between the accounts of two services, a follower that crashes and
//! catches up, a leader that crashes) is repeated for each operation of each machine's disk, and for each
//! [image](CrashImage) that a crash may leave there. The machine stops at that operation and starts again. The cluster
//! must then come to rest, and no checker may find anything. More runs add a second crash, at an operation of the
//! repair after the first one; others damage a log instead.
//!
//! A [`Case`] determines its run completely. The program `crash_points` runs all cases.

use crate::actors::service::SharedBooks;
use crate::checkers::{Violation, require};
use crate::faults::Fault;
use crate::log_disk::CrashPoint;
use crate::log_disk::damage::Verdict;
use crate::log_disk::sites::Site;
use crate::panics::caught;
use crate::run::converge_after;
use crate::schedule::Micros;
use crate::store::UnsyncedWrite;
use crate::threads::{core_count, count_up};
use crate::workloads::bank::Bank;
use crate::world::{Setup, World};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use synod_coordinator::log::CrashImage;
use synod_proto::ids::ReplicaId;

/// One scripted run in which one machine crashes, or one log is damaged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Case {
    /// Selects the seed, the length of the log's segments, and the follower that crashes.
    pub variant: u8,
    pub machine: Machine,
    pub act: Act,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Machine {
    /// A replica's, with a log.
    Replica(ReplicaId),
    /// A service's, with a redb file; counted from 0.
    Service(u32),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Act {
    /// The machine stops at an operation of its disk, counted from the beginning of the script.
    Crash(CrashPoint),
    /// At the end of the script the machine of a replica stops, and its log is damaged at the place of this number in
    /// the list of [`sites`](crate::log_disk::sites).
    Damage(usize),
}

/// What a variant shows when nothing is added to the script: its cases follow from that.
#[derive(Clone, Debug)]
pub struct Reference {
    variant: u8,
    /// How many operations each machine's disk has, by the end of the script.
    pub operation_counts: Vec<(Machine, u64)>,
    /// The places in each log that can be damaged at the end of the script.
    sites: Vec<(ReplicaId, Vec<Site>)>,
}

/// The result of a case that passed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Outcome {
    /// How many operations the repair after the crash had.
    pub repair_operation_count: u64,
    pub verdict: Option<Verdict>,
}

/// The results of many cases.
#[derive(Debug, Default)]
pub struct Swept {
    pub passed: Vec<(Case, Outcome)>,
    /// Each with the text of the checker, or of the panic.
    pub failed: Vec<(Case, String)>,
}

const REPLICA_COUNT: u8 = 3;

/// How many services have a redb file; one more has none.
const STORE_COUNT: u32 = 2;

/// How many transactions each service begins, and the longest pause before each.
const TRANSACTIONS: (u64, Micros) = (8, 400_000);

/// The shortest segment holds one batch; the longest is never full.
const SEGMENT_BYTES: [u64; 3] = [8 << 10, 32 << 10, 128 << 10];

/// By then there is a leader, and the first transactions have their outcomes.
const FOLLOWER_CRASHES_AT: Micros = 1_700_000;
const FOLLOWER_STARTS_AT: Micros = 2_100_000;
const LEADER_CRASHES_AT: Micros = 2_400_000;
const ALL_START_AT: Micros = 2_900_000;
/// By then another leader serves, and all replicas have caught up.
const ENDS_AT: Micros = 4_200_000;

/// How long a machine stays down after the crash of a case, and after how long it runs again if it crashes twice.
const DOWN_US: Micros = 150_000;
const RUNS_AGAIN_US: Micros = 400_000;

/// One crash: each operation of each machine with each image. The operation's number seeds the random images.
pub fn crashes(reference: &Reference) -> Vec<Case> {
    let mut cases = Vec::new();
    for (machine, count) in &reference.operation_counts {
        for after in 0..*count {
            cases.extend(images(after).map(|image| Case {
                variant: reference.variant,
                machine: *machine,
                act: Act::Crash(CrashPoint {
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

/// Two crashes: for every `nth` of the cases in `first`, a second crash at each operation of the repair. `nth` is odd,
/// since the images of the first crashes alternate. Those of the second crashes alternate, too.
pub fn second_crashes(first: &[(Case, Outcome)], nth: usize) -> Vec<Case> {
    let mut cases = Vec::new();
    for (case, outcome) in first.iter().step_by(nth) {
        let Act::Crash(point) = case.act else { continue };
        for after in 0..outcome.repair_operation_count {
            let image = images(after)[cases.len() % 4];
            let again = Some((after, image));
            let act = Act::Crash(CrashPoint { again, ..point });
            cases.push(Case { act, ..*case });
        }
    }
    cases
}

/// Damaged logs: of each class of places in each log, an older and a newer one.
pub fn damages(reference: &Reference) -> Vec<Case> {
    let mut cases = Vec::new();
    for (replica, sites) in &reference.sites {
        let mut classes: BTreeMap<(&str, usize), Vec<usize>> = BTreeMap::new();
        for (number, site) in sites.iter().enumerate() {
            classes.entry(site.class).or_default().push(number);
        }
        for numbers in classes.values() {
            let places = [numbers.len() / 4, numbers.len() * 3 / 4];
            cases.extend(places.map(|place| Case {
                variant: reference.variant,
                machine: Machine::Replica(*replica),
                act: Act::Damage(numbers[place]),
            }));
        }
    }
    cases
}

/// Prepares the scripted run. `stop`: the service whose machine crashes, and where.
fn stage(variant: u8, stop: Option<(u32, CrashPoint)>) -> Result<(World, SharedBooks), Violation> {
    let setup = Setup::scripted(u64::from(variant) + 1, REPLICA_COUNT);
    // So little lies in memory that a lagging peer is served from the disk at once.
    let mut world = World::with_config(setup, |config| config.limits.retained_bytes_max = 300)?;
    world.attach_logs(SEGMENT_BYTES[usize::from(variant) % SEGMENT_BYTES.len()]);
    let bank = Bank::scripted(setup.seed, STORE_COUNT, TRANSACTIONS, stop);
    let books = bank.books();
    world.add_workload(Box::new(bank));
    let follower = ReplicaId(variant % REPLICA_COUNT + 1);
    world.plan(FOLLOWER_CRASHES_AT, Fault::Crash(follower, UnsyncedWrite::Lost));
    world.plan(FOLLOWER_STARTS_AT, Fault::Start(follower));
    world.plan(LEADER_CRASHES_AT, Fault::CrashLeader(UnsyncedWrite::Kept));
    for id in world.replicas() {
        world.plan(ALL_START_AT, Fault::Start(id));
    }
    Ok((world, books))
}

/// Runs the script of a variant, and nothing else.
pub fn reference(variant: u8) -> Result<Reference, Violation> {
    let (mut world, books) = stage(variant, None)?;
    let count = |world: &World| -> Vec<(Machine, u64)> {
        let logs = world.hosts.values().filter_map(|host| host.log.as_ref());
        logs.map(|log| (Machine::Replica(log.replica), log.operation_count()))
            .collect()
    };
    // What was done before the first crash can strike is not counted.
    let before = count(&world);
    world.run_until(ENDS_AT)?;
    let mut operation_counts = count(&world);
    for ((_, count), (_, before)) in operation_counts.iter_mut().zip(before) {
        *count -= before;
    }
    let of_services = books
        .borrow()
        .disks
        .operation_counts()
        .map(|(_, count)| count)
        .collect::<Vec<_>>();
    operation_counts.extend((0..).map(Machine::Service).zip(of_services));
    let logs = world.hosts.values().filter_map(|host| host.log.as_ref());
    let sites = logs.map(|log| (log.replica, log.sites())).collect();
    converge_after(&mut world, 200_000)?;
    Ok(Reference {
        variant,
        operation_counts,
        sites,
    })
}

pub fn run(case: &Case) -> Result<Outcome, Violation> {
    let stop = match (case.machine, case.act) {
        (Machine::Service(number), Act::Crash(point)) => Some((number, point)),
        _ => None,
    };
    let (mut world, books) = stage(case.variant, stop)?;
    let mut outcome = Outcome::default();
    let crash_count = match (case.machine, case.act) {
        (Machine::Replica(id), Act::Crash(point)) => {
            world.on_fault(Fault::CrashAt(id, point, DOWN_US))?;
            world.run_until(ENDS_AT)?;
            let log = world.hosts[&id].log.as_ref().expect("a log under every replica");
            outcome.repair_operation_count = log.repair_operation_count;
            log.planned_crash_count.0
        }
        (Machine::Service(_), Act::Crash(_)) => {
            world.run_until(ENDS_AT + RUNS_AGAIN_US)?;
            let books = books.borrow();
            outcome.repair_operation_count = books.disks.repair_operation_count();
            books.disks.stop_count()
        }
        (Machine::Replica(id), Act::Damage(number)) => {
            world.run_until(ENDS_AT)?;
            let log = world.hosts[&id].log.as_ref().expect("a log under every replica");
            let site = log.sites().into_iter().nth(number);
            let site = site.ok_or_else(|| Violation(format!("there is no site {number}")))?;
            outcome.verdict = world.strike(id, &site.strike, site.is_before_close)?;
            world.on_fault(Fault::Start(id))?;
            0
        }
        (Machine::Service(_), Act::Damage(_)) => return Err(Violation("only logs are damaged".to_string())),
    };
    let expected_count = match case.act {
        Act::Crash(point) => 1 + u64::from(point.again.is_some()),
        Act::Damage(_) => 0,
    };
    require(crash_count == expected_count, || {
        format!("the machine stopped {crash_count} times, and not {expected_count}")
    })?;
    converge_after(&mut world, 200_000)?;
    let mut running = world.hosts.values().filter_map(|host| host.replica());
    let is_whole = running.all(|replica| replica.status().unreadable_count == 0);
    require(is_whole, || "slots were not repaired from peers".to_string())?;
    Ok(outcome)
}

/// Runs many cases, on all cores. A panic is a failure like any other.
pub fn sweep(cases: &[Case]) -> Swept {
    let ended = count_up(core_count(), |number| {
        let case = *cases.get(usize::try_from(number).ok()?)?;
        Some((case, caught(|| run(&case)).flatten()))
    });
    let mut swept = Swept::default();
    for (case, result) in ended {
        match result {
            Ok(outcome) => swept.passed.push((case, outcome)),
            Err(violation) => swept.failed.push((case, violation.0)),
        }
    }
    swept
}

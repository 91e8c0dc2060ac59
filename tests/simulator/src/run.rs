//! A seeded run: a fault phase in which no invariant may be violated, followed by healing, after which all
//! work must complete.

use crate::actors::ActorId;
use crate::checkers::directories::DirectoryChecker;
use crate::checkers::{CheckKind, require};
use crate::clocks::true_wall;
use crate::faults::{self, Fault, client_links, closed_links, corruption, members, stalled_links, storm};
use crate::network::NetworkConditions;
use crate::rng::{index_of, pick, random_index, random_u32};
use crate::schedule::Micros;
use crate::script::{self, TestSession};
use crate::trace::TraceDetail;
use crate::workloads::{self, Workload, WorkloadSizes};
use crate::world::{ClientNetwork, DEFAULT_DETECTION_US, DEFAULT_DRIFT_PPM, World, WorldSetup};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use synod_coordinator_core::random::Random;
use synod_coordinator_core::replica::Limits;
use synod_proto::command::Proposal;
use synod_proto::ids::ReplicaId;
use synod_proto::limits::DEFAULT_WATERMARK_LAG_MS;
use synod_proto::session::{Decision, SessionResponse, TransactionFilter};

pub use crate::workloads::scripted::{populate, resource};

/// Time limit for a healed world to converge: the longest deadline, an election and a few rounds of
/// inquiries.
pub const CONVERGENCE_US: Micros = 90_000_000;

/// Minimum time that a healed world runs before it must be quiescent; equal to the window in which ballots
/// are counted.
const OBSERVATION_US: Micros = MINUTE_US;

const MINUTE_US: Micros = 60_000_000;

/// Maximum number of ballots per minute in a healed cluster; more indicates a livelock. About sixteen are
/// legitimate: a restarted replica is excluded for up to 4 s, the others may need a slot that only its log
/// has, and each candidate then times out after 250 ms.
pub const MAX_BALLOTS_PER_MINUTE: usize = 20;

/// One in this many seeds has a long fault phase under continuous load. It exceeds the watermark lag, so the
/// watermark passes finished transactions while others are running.
const LONG_EVERY: u64 = 16;

/// In one of this many long runs, all faults except a service's outage are delayed by more than the watermark
/// lag. A new cluster's watermark takes effect only once one leader has lasted that long.
const STABLE_START_EVERY: u64 = 4;

/// One in this many seeds keeps running while idle until the watermark has passed every transaction.
const AWAIT_WATERMARK_EVERY: u64 = 64;

/// In one of this many seeds, a minority of the replicas stays faulty until the others have converged.
const MAJORITY_HEAL_EVERY: u64 = 4;

/// In one of this many seeds, any wall clocks may be wrong, even those of a majority, which the protocol
/// cannot correct. In the other seeds only a minority is wrong (T14).
const MAJORITY_SKEW_EVERY: u64 = 8;

/// In one of this many seeds an operator changes the membership, using one of these numbers of spare
/// machines.
const MEMBERS_EVERY: u64 = 4;
const SPARE_COUNTS: [u8; 3] = [1, 2, 3];

/// In one of this many seeds the outcome table soon fills up and stays full. Only services that tolerate this
/// take part.
const FULL_TABLE_EVERY: u64 = 16;

/// Typical size of an entry in the log.
const TYPICAL_ENTRY_BYTES: u64 = 4 << 10;

/// Segment sizes that runs choose from.
const SEGMENT_BYTES: [u64; 4] = [8 << 10, 32 << 10, 128 << 10, 512 << 10];

/// Returns an independent random stream per concern, so that changing one concern does not affect the values
/// drawn for the others.
fn stream(seed: u64, concern: &[u8; 6]) -> Random {
    let name = concern
        .iter()
        .fold(0, |number, byte| number << 8 | u64::from(*byte));
    Random::new(seed ^ name)
}

/// In a quarter of the seeds, clocks drift by up to 20%. In a quarter, services detect a dead machine only by
/// timeout, because its sessions are not closed.
const MAX_DRIFT_PPM: u32 = 200_000;
const MAX_NOTICE_US: Micros = 10_000_000;

/// The parameters and fault schedule of a run, generated from a seed.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RunSpec {
    pub setup: WorldSetup,
    /// Duration of the fault phase.
    pub faults_us: Micros,
    #[serde(skip)]
    pub schedule: faults::FaultSchedule,
    /// Number of services with a database.
    pub participant_count: u32,
    /// Number of services that begin transactions.
    pub initiator_count: u32,
    /// Number of transactions per initiator.
    pub transaction_count: u64,
    /// Number of services in the other workloads.
    pub sizes: WorkloadSizes,
    /// Minimum and maximum delay between two transactions of an initiator.
    pub pause_us: (Micros, Micros),
    pub limits: Limits,
    /// Whether the run continues until the watermark has passed every transaction.
    pub awaits_watermark: bool,
    /// Seed that selects the replicas that stay faulty until the others have converged; `None` heals all at
    /// once.
    pub majority_heal_seed: Option<u64>,
}

impl RunSpec {
    /// Generates a run from `seed`. `detail` does not affect the run.
    pub fn new(seed: u64, detail: TraceDetail) -> Self {
        let mut shape = stream(seed, b"shape ");
        let replica_count = if shape.between(0, 3) == 0 { 5 } else { 3 };
        let (participant_count, initiator_count) =
            (random_u32(&mut shape, 1, 4), random_u32(&mut shape, 1, 3));
        let is_long_run = shape.between(1, LONG_EVERY) == 1;
        let faults_us = match is_long_run {
            true => shape.between(12 * 60, 24 * 60) * 1_000_000,
            false => shape.between(5, 40) * 1_000_000,
        };
        let is_lossy = shape.between(0, 1) == 0;
        let awaits_watermark = shape.between(1, AWAIT_WATERMARK_EVERY) == 1;
        let mut spares = stream(seed, b"spares");
        let spare_count = match spares.between(1, MEMBERS_EVERY) {
            1 => pick(&mut spares, &SPARE_COUNTS),
            _ => 0,
        };
        let mut setup = WorldSetup {
            seed,
            replica_count,
            spare_count,
            peer_network: NetworkConditions::HEALTHY,
            client_network: ClientNetwork {
                delay_us: (100, shape.between(200, 30_000)),
                loss_ppm: if is_lossy { 30_000 } else { 0 },
            },
            max_input_delay_us: shape.between(1, 3_000),
            sync_us: shape.between(50, 3_000),
            max_detection_us: DEFAULT_DETECTION_US,
            max_drift_ppm: DEFAULT_DRIFT_PPM,
            detail,
        };
        let mut work = stream(seed, b"work  ");
        let (transaction_count, pause_us) = match is_long_run {
            true => spread(work.between(300, 1_000), faults_us),
            // Either one burst, or the same number spread over the whole phase.
            false if work.between(0, 1) == 0 => (work.between(5, 60), (10_000, 400_000)),
            false => spread(work.between(5, 60), faults_us),
        };
        let mut limits = stream(seed, b"limits");
        let mut table_random = stream(seed, b"crowd\0");
        let is_table_full = table_random.between(1, FULL_TABLE_EVERY) == 1;
        let mut checkpoints = stream(seed, b"state\0");
        let limits = Limits {
            pipeline_depth: 1 + random_index(&mut limits, 12),
            // So little that a lagging peer is immediately served from disk.
            max_retained_bytes: if limits.between(0, 2) == 0 {
                300
            } else {
                Limits::default().max_retained_bytes
            },
            // So few that some requests are rejected as overloaded.
            max_queued_commands: if limits.between(0, 3) == 0 {
                1 + random_index(&mut limits, 3)
            } else {
                Limits::default().max_queued_commands
            },
            max_outcomes: if is_table_full {
                1 + random_index(&mut table_random, 20)
            } else {
                Limits::default().max_outcomes
            },
            // So often that a replica soon falls behind the start of its peers' logs.
            min_checkpoint_bytes: if checkpoints.between(0, 3) == 0 {
                Limits::default().min_checkpoint_bytes
            } else {
                checkpoints.between(2, 100) * TYPICAL_ENTRY_BYTES
            },
            // So little that most runs evict, and some have no capacity for a single entry.
            max_history_bytes: random_index(&mut stream(seed, b"report"), 4_096),
            ..Limits::default()
        };
        let mut sizes = WorkloadSizes::draw(seed);
        if is_table_full {
            (sizes.bank, sizes.has_messages, sizes.has_steps) = (0, false, false);
        }
        let mut machines = stream(seed, b"mach\0\0");
        if machines.between(0, 3) == 0 {
            setup.max_drift_ppm = (MAX_DRIFT_PPM, MAX_DRIFT_PPM);
        }
        if machines.between(0, 3) == 0 {
            setup.max_detection_us = MAX_NOTICE_US;
        }
        let mut heal_random = stream(seed, b"core\0\0");
        let majority_heal_seed =
            (heal_random.between(1, MAJORITY_HEAL_EVERY) == 1).then(|| heal_random.next_u64());
        let mut spec = Self {
            setup,
            faults_us,
            schedule: Vec::new(),
            participant_count,
            initiator_count,
            transaction_count,
            sizes,
            pause_us,
            limits,
            awaits_watermark,
            majority_heal_seed,
        };
        // Every start reads the whole log, so crashes at a short run's rate would dominate a long run.
        spec.schedule = draw_schedule(&spec, if is_long_run { 20_000_000 } else { 3_000_000 });
        spec
    }
}

/// Generates the complete fault schedule of a run, with at most `max_gap_us` between two faults of one kind.
fn draw_schedule(spec: &RunSpec, max_gap_us: Micros) -> faults::FaultSchedule {
    let (seed, faults_us) = (spec.setup.seed, spec.faults_us);
    let pace = (faults_us, max_gap_us);
    let replicas = spec.setup.machines();
    let has_spares = spec.setup.spare_count > 0;
    let scripted_count = spec.participant_count + spec.initiator_count;
    let scripted: Vec<ActorId> = (0..scripted_count).map(ActorId).collect();
    let mut plan = faults::draw(&mut stream(seed, b"faults"), &replicas, &scripted, pace);
    if has_spares {
        // Which replicas may lose records depends on the current voters, so `members` generates such faults.
        plan.retain(|(_, fault)| !fault.loses_records() && !matches!(fault, Fault::CloneReplica(..)));
    }
    // Restoring a data directory requires a fault-free period around it (L10).
    let needs_quiet_period = plan
        .iter()
        .any(|(_, fault)| matches!(fault, Fault::Rollback(_) | Fault::CloneReplica(..)));
    if !needs_quiet_period {
        let storms = storm::draw(&mut stream(seed, b"storm\0"), &replicas, faults_us);
        let stalls = stalled_links::draw(&mut stream(seed, b"clog\0\0"), &replicas, pace);
        let closings = closed_links::draw(&mut stream(seed, b"closed"), &replicas, pace);
        plan.extend(storms.into_iter().chain(stalls).chain(closings));
        plan.sort_by_key(|(at, _)| *at);
    }
    let (mut first, mut machines) = (0, Vec::new());
    let (mut with_databases, mut callers) = (Vec::new(), Vec::new());
    for workload in workloads::for_run(spec) {
        plan.extend(workload.faults(first, faults_us));
        for (group, count) in [
            (&mut machines, workload.machine_count()),
            (&mut with_databases, workload.database_count()),
            (&mut callers, workload.caller_count()),
        ] {
            group.extend((first..first + count).map(ActorId));
        }
        first += workload.actor_count();
    }
    let paused = if needs_quiet_period {
        &BTreeSet::new()
    } else {
        &replicas
    };
    let cuts = client_links::draw(&mut stream(seed, b"line\0\0"), &replicas, &machines, pace);
    let pauses = client_links::draw_pauses(&mut stream(seed, b"pause\0"), paused, &machines, pace);
    let lost_calls = client_links::draw_calls(&mut stream(seed, b"calls\0"), &callers, pace);
    plan.extend([cuts, pauses, lost_calls].concat());
    plan.extend(corruption::draw(
        &mut stream(seed, b"rot\0\0\0"),
        &replicas,
        &plan,
        pace,
    ));
    if has_spares {
        plan.extend(members::draw(&mut stream(seed, b"member"), &replicas, pace));
    }
    plan.sort_by_key(|(at, _)| *at);
    let minority_count = usize::from(spec.setup.replica_count - 1) / 2;
    limit_skew_to_minority(&mut stream(seed, b"clocks"), &replicas, minority_count, &mut plan);
    if !has_spares {
        faults::triggered_faults::draw(&mut stream(seed, b"ambush"), &mut plan, faults_us);
    }
    let mut random = stream(seed, b"absent");
    let outage = client_links::draw_outage(&mut random, &replicas, &with_databases, faults_us);
    if !outage.is_empty() && random.between(1, STABLE_START_EVERY) == 1 {
        for (at, _) in &mut plan {
            *at += client_links::MIN_OUTAGE_US;
        }
        plan.retain(|(at, _)| *at < faults_us);
    }
    plan.extend(outage);
    plan.sort_by_key(|(at, _)| *at);
    plan
}

/// In most seeds, keeps the wall clocks of a majority correct by redirecting their faults to a minority.
fn limit_skew_to_minority(
    random: &mut Random,
    replicas: &BTreeSet<ReplicaId>,
    minority_count: usize,
    plan: &mut faults::FaultSchedule,
) {
    if random.between(1, MAJORITY_SKEW_EVERY) == 1 {
        return;
    }
    let mut correct: Vec<ReplicaId> = replicas.iter().copied().collect();
    let skewed: Vec<ReplicaId> = (0..minority_count)
        .map(|_| correct.remove(random_index(random, correct.len())))
        .collect();
    for (_, fault) in plan {
        if let Fault::WallClock(replica, _) = fault
            && correct.contains(replica)
        {
            *replica = skewed[usize::from(replica.0) % skewed.len()];
        }
    }
}

/// Returns `count` and the range of delays that spreads that many transactions over `length`.
fn spread(count: u64, length: Micros) -> (u64, (Micros, Micros)) {
    (count, (10_000, 2 * length / count))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RunReport {
    /// Hash of the run's event trace.
    pub trace_hash: u64,
    pub event_count: u64,
    /// Virtual time.
    pub length_us: Micros,
    /// Number of outcomes in the log.
    pub outcome_count: usize,
    /// Number of committed branches.
    pub effect_count: usize,
    /// Number of responses and deliveries checked against the log.
    pub response_count: u64,
    /// Maximum number of ballots started in the minute after a healing.
    pub ballots_after_healing: usize,
}

/// Executes a run. Also returns the final world, even after a failure, or `None` if the run could not start.
pub fn simulate(spec: &RunSpec) -> (CheckKind, Option<Box<World>>) {
    simulate_with(spec, workloads::for_run(spec))
}

/// Like [`simulate`], but with the given workloads.
pub fn simulate_with(spec: &RunSpec, workloads: Vec<Box<dyn Workload>>) -> (CheckKind, Option<Box<World>>) {
    let world = World::with_config(spec.setup, |config| config.limits = spec.limits);
    let mut world = match world {
        Ok(world) => Box::new(world),
        Err(violation) => return (Err(violation), None),
    };
    // Small segments, so that a run fills several; the smallest hold little more than one batch.
    world.attach_logs(SEGMENT_BYTES[index_of(spec.setup.seed, SEGMENT_BYTES.len())]);
    for workload in workloads {
        world.add_workload(workload);
    }
    // Faults scheduled after healing are not injected.
    for (at, fault) in spec.schedule.iter().filter(|(at, _)| *at < spec.faults_us) {
        world.schedule_fault(*at, fault.clone());
    }
    let result = world
        .run_until(spec.faults_us)
        .and_then(|()| {
            converge(
                &mut world,
                OBSERVATION_US,
                spec.majority_heal_seed,
                check_accepts_work,
            )
            .map_err(|violation| violation.by("convergence"))
        })
        .and_then(|()| readmit(&mut world).map_err(|violation| violation.by("readmission")))
        .and_then(|()| {
            if spec.awaits_watermark {
                check_watermark_clears_table(&mut world).map_err(|violation| violation.by("watermark"))
            } else {
                Ok(())
            }
        });
    world.collect_coverage();
    (result, Some(world))
}

/// Heals the world, runs it for at least `watch_us` and checks that it converges.
pub fn converge_after(world: &mut World, watch_us: Micros) -> CheckKind {
    converge(world, watch_us, None, |_, _| Ok(()))
}

/// Like [`converge_after`]. With a `core` seed, the minority that it selects stays faulty at first: the
/// others must converge without it, and it must then catch up. `on_converged` runs after each convergence.
fn converge(
    world: &mut World,
    watch_us: Micros,
    core: Option<u64>,
    on_converged: impl Fn(&mut World, u8) -> CheckKind,
) -> CheckKind {
    match core {
        None => world.heal()?,
        Some(seed) => world.heal_majority(seed)?,
    }
    world.quiesce();
    world.run_for(watch_us)?;
    world.confirm_clock_jumps()?;
    await_quiescence(world, "everything is decided, delivered and acknowledged")?;
    on_converged(world, 1)?;
    if world.has_unhealed() {
        check_ballot_rate(world)?;
        world.heal()?;
        world.run_for(watch_us)?;
        await_quiescence(world, "the replicas that were left faulty catch up")?;
        on_converged(world, 2)?;
    }
    check_ballot_rate(world)
}

/// L10: readmits rejected replicas. Every replica then votes, and the world must converge again.
fn readmit(world: &mut World) -> CheckKind {
    // The protocol guarantees nothing if a data directory lost votes and no peer could detect it.
    if world.checkers.directories.has_undetectable_loss() {
        return Ok(());
    }
    world.admit_all()?;
    await_quiescence(world, "readmitted replicas catch up")
}

/// Checks that few ballots followed the last healing.
fn check_ballot_rate(world: &World) -> CheckKind {
    let ballots = world.healings().last().map_or(0, |at| ballots_after(world, *at));
    require(ballots <= MAX_BALLOTS_PER_MINUTE, || {
        format!("{ballots} ballots in the minute after healing")
    })
}

fn await_quiescence(world: &mut World, what: &str) -> CheckKind {
    world.wait_until_idle(CONVERGENCE_US, what, has_converged)?;
    // The world must stay quiescent, except for an idle leader's empty entries, which followers learn
    // slightly later.
    world.run_for(1_000_000)?;
    world.wait_until_idle(1_000_000, "a quiescent world stays quiescent", has_converged)?;
    check_final(world)
}

/// Checks that a healed cluster accepts new work: one transaction commits and is delivered, each service
/// performs one more operation, and the world converges again. A cluster that rejected everything would also
/// have converged.
fn check_accepts_work(world: &mut World, number: u8) -> CheckKind {
    // A full outcome table rejects the commit until the watermark passes older outcomes, and nothing would
    // then abort the branch.
    if is_table_full(world) {
        return Ok(());
    }
    let gtid = script::gtid(world, number, 0);
    // The branch is in the first scripted database. If there is none, the transaction has a single read-only
    // branch.
    let resource = resource(0);
    let has_database = world.databases.cluster_id(resource).is_some();
    let branches = Vec::from_iter(has_database.then(|| script::named(u64::from(number), resource)));
    for named in &branches {
        script::prepare(world, gtid, named);
    }
    let proposal = Proposal::Commit {
        branches,
        read_only_count: u32::from(!has_database),
    };
    let decide = script::propose(world, gtid, proposal);
    let response = TestSession::at_leader(world).decide(world, &decide)?;
    let committed = Decision::Committed;
    let is_committed =
        matches!(&response, SessionResponse::Recorded { decision, .. } if *decision == committed);
    // If a majority of the clocks was wrong, log time may be years ahead of the true time.
    let may_reject = world.checkers.clocks.is_majority_ahead || is_table_full(world);
    require(is_committed || may_reject, || {
        format!("a healed cluster responded to a commit request with {response:?}")
    })?;
    if !may_reject {
        world.probe_services()?;
    }
    await_quiescence(world, "a healed cluster completes new work")
}

/// Returns whether any replica's outcome table is full.
fn is_table_full(world: &World) -> bool {
    let taken = world.checkers.log.reference().outcomes().used_capacity();
    let mut hosts = world.hosts.values();
    hosts.any(|host| host.config.limits.max_outcomes <= taken)
}

/// Returns the number of ballots started in the minute after `at`.
fn ballots_after(world: &World, at: Micros) -> usize {
    world.checkers.ballots.begun_between(at, at + MINUTE_US)
}

/// T9: once the watermark has passed every transaction, an idle world's outcome table is empty.
fn check_watermark_clears_table(world: &mut World) -> CheckKind {
    let rest_began = true_wall(world.now());
    // Under a new leader the watermark initially advances only with elapsed time, on a clock that may be 20%
    // slow.
    world.run_for((DEFAULT_WATERMARK_LAG_MS * 5 / 4 + 30_000) * 1_000)?;
    // Two kinds of records remain: those that an operator settled, which may still be queried (J7), and those
    // whose gtid is later than the start of the idle period, because the service's clock was ahead.
    let left = world
        .checkers
        .log
        .reference()
        .outcomes()
        .page(None, TransactionFilter::All, usize::MAX);
    let unsettled = left
        .iter()
        .find(|(gtid, record)| !record.is_settled() && gtid.began_at() <= rest_began);
    require(unsettled.is_none(), || {
        format!("an outcome remains in an idle world's outcome table: {unsettled:?}")
    })?;
    world
        .healed_members()
        .try_for_each(|host| world.checkers.log.check_final(host))
}

/// Returns whether all healed replicas follow one leader and have applied the same slot, with no unfinished
/// transactions.
pub fn has_converged(world: &World) -> bool {
    let up_to = world.checkers.log.decided_up_to();
    world.serving().is_some()
        && world.healed_members().all(|host| {
            host.replica().is_some_and(|replica| {
                let status = replica.status();
                status.applied_up_to == up_to
                    && status.unfinished_count == 0
                    && status.leader == world.serving()
            })
        })
}

fn check_final(world: &World) -> CheckKind {
    world
        .healed_members()
        .try_for_each(|host| world.checkers.log.check_final(host))
        .map_err(|violation| violation.by("agreement"))?;
    let directories = world.checkers.directories.check_rejected(world.healed_members());
    let directories = directories.and_then(|()| DirectoryChecker::check_intact(world.intact_members()));
    directories.map_err(|violation| violation.by("directories"))?;
    let outcomes = world.checkers.outcomes.check_final(&world.databases);
    outcomes.map_err(|violation| violation.by("outcomes"))?;
    world
        .workloads()
        .try_for_each(|workload| workload.check_final(world))
        .map_err(|violation| violation.by("workloads"))
}

pub fn report(world: &World) -> RunReport {
    let healings = world.healings().iter().map(|at| ballots_after(world, *at));
    RunReport {
        trace_hash: world.trace.hash(),
        event_count: world.event_count(),
        length_us: world.now(),
        outcome_count: world.checkers.outcomes.records().len(),
        effect_count: world.databases.committed_count(),
        response_count: world.checkers.outcomes.response_count(),
        ballots_after_healing: healings.max().unwrap_or(0),
    }
}

#[cfg(test)]
mod tests {
    use super::{MAX_BALLOTS_PER_MINUTE, MINUTE_US, World, WorldSetup, converge};
    use crate::disk_model::UnsyncedWrite;
    use crate::faults::Fault;

    /// A returning replica can disrupt the others long after they were healed.
    #[test]
    fn ballots_are_counted_after_each_healing() {
        let mut world = World::new(WorldSetup::scripted(7, 3)).expect("the world starts");
        world.run_for(5_000_000).expect("a leader is elected");
        let result = converge(&mut world, 200_000, Some(1), |world, number| {
            if number == 1 {
                return world.run_for(MINUTE_US);
            }
            for _ in 0..MAX_BALLOTS_PER_MINUTE + 2 {
                world.on_fault(Fault::CrashLeader(UnsyncedWrite::Kept))?;
                for id in world.replicas() {
                    world.on_fault(Fault::Start(id))?;
                }
                world.wait_until(5_000_000, "a leader", |world| world.serving().is_some())?;
            }
            Ok(())
        });
        let violation = result.expect_err("too many ballots in a minute");
        assert!(
            violation.0.contains("ballots in the minute after healing"),
            "{violation}"
        );
    }
}

//! A seeded run: a phase of faults in which no checker may find anything, then healing, after which all work must end.

use crate::actors::ActorId;
use crate::chance::{pick, place, place_of, small};
use crate::checkers::directories::DirectoryChecker;
use crate::checkers::{Check, Violation, require};
use crate::clocks::true_wall;
use crate::faults::{self, Fault, clog, lines, members, rot, storm};
use crate::network::Weather;
use crate::schedule::Micros;
use crate::script::{self, Desk};
use crate::trace::Detail;
use crate::workloads::{self, Sizes, Workload};
use crate::world::{DRIFT_PPM_USUAL, Lines, NOTICE_US_USUAL, Setup, World};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use synod_coordinator_core::random::Random;
use synod_coordinator_core::replica::Limits;
use synod_proto::command::Proposal;
use synod_proto::ids::ReplicaId;
use synod_proto::limits::WATERMARK_LAG_MS_DEFAULT;
use synod_proto::session::{Decision, Response, Selection};

pub use crate::workloads::scripted::{populate, resource};

/// How long a healed world may take to come to rest: the longest deadline, an election and some rounds of asking.
pub const CONVERGENCE_US: Micros = 90_000_000;

/// How long a healed world runs at least before it must be at rest: as long as its ballots are counted.
const WATCH_US: Micros = MINUTE_US;

const MINUTE_US: Micros = 60_000_000;

/// A healed cluster settles on one leader: more ballots a minute than this is a livelock. Some sixteen are none: while a replica that has
/// started again is kept out, for up to 4 s, the others may need what only its log has, and then each candidate waits for 250 ms in vain.
pub const BALLOTS_PER_MINUTE_MAX: usize = 20;

/// One of so many seeds has a long phase of faults, with work throughout. The phase is longer than the watermark's lag,
/// so that the watermark passes finished transactions while others are running.
const LONG_EVERY: u64 = 16;

/// One of so many seeds goes on at rest until the watermark has passed every transaction.
const OUTLIVED_EVERY: u64 = 64;

/// In one of so many seeds a minority of the replicas stays broken until the others have come to rest.
const CORE_EVERY: u64 = 4;

/// In one of so many seeds any wall clocks may be wrong, also those of a majority, which the protocol cannot mend. In
/// the others, only a minority of them are (T14).
const DISTRUST_EVERY: u64 = 8;

/// In one of so many seeds an operator changes the members, and has this many spare machines.
const MEMBERS_EVERY: u64 = 4;
const SPARE_COUNTS: [u8; 3] = [1, 2, 3];

/// One of so many seeds has a register that is soon full, and stays full. Only services that cope with that take part.
const CROWDED_EVERY: u64 = 16;

/// What most entries take of the log.
const ENTRY_BYTES_USUAL: u64 = 4 << 10;

/// The lengths of the log's segments among which runs differ.
const SEGMENT_BYTES: [u64; 4] = [8 << 10, 32 << 10, 128 << 10, 512 << 10];

/// Each concern draws from its own stream, so that a change to one concern leaves the draws of the others as they were.
fn stream(seed: u64, concern: &[u8; 6]) -> Random {
    let name = concern
        .iter()
        .fold(0, |number, byte| number << 8 | u64::from(*byte));
    Random::new(seed ^ name)
}

/// In a quarter of the seeds, clocks run up to a fifth too fast or too slow. In a quarter, services notice a dead
/// machine only by its silence, since nobody closes its sessions.
const DRIFT_PPM_MAX: u32 = 200_000;
const NOTICE_US_MAX: Micros = 10_000_000;

/// What a seed draws before its run begins.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Draw {
    pub setup: Setup,
    /// How long the phase of faults lasts.
    pub faults_us: Micros,
    #[serde(skip)]
    pub plan: faults::Plan,
    /// How many services have a database.
    pub participant_count: u32,
    /// How many services begin transactions.
    pub initiator_count: u32,
    /// How many transactions each of them begins.
    pub transaction_count: u64,
    /// How many services the other workloads have.
    pub sizes: Sizes,
    /// The shortest and the longest pause of an initiator between two begins.
    pub pause_us: (Micros, Micros),
    pub limits: Limits,
    /// Whether the world is watched until the watermark has passed everything.
    pub is_long: bool,
    /// The seed that picks the replicas that stay broken until the others are at rest; `None`: all are healed at once.
    pub core: Option<u64>,
}

impl Draw {
    /// Draws everything from `seed`. `detail` changes nothing in the run.
    pub fn new(seed: u64, detail: Detail) -> Self {
        let mut shape = stream(seed, b"shape ");
        let replica_count = if shape.between(0, 3) == 0 { 5 } else { 3 };
        let (participant_count, initiator_count) = (small(&mut shape, 1, 4), small(&mut shape, 1, 3));
        let is_long_lasting = shape.between(1, LONG_EVERY) == 1;
        let faults_us = match is_long_lasting {
            true => shape.between(12 * 60, 24 * 60) * 1_000_000,
            false => shape.between(5, 40) * 1_000_000,
        };
        let is_lossy = shape.between(0, 1) == 0;
        let is_long = shape.between(1, OUTLIVED_EVERY) == 1;
        let mut spares = stream(seed, b"spares");
        let spare_count = match spares.between(1, MEMBERS_EVERY) {
            1 => pick(&mut spares, &SPARE_COUNTS),
            _ => 0,
        };
        let mut setup = Setup {
            seed,
            replica_count,
            spare_count,
            weather: Weather::CALM,
            lines: Lines {
                delay_us: (100, shape.between(200, 30_000)),
                loss_ppm: if is_lossy { 30_000 } else { 0 },
            },
            mail_us_max: shape.between(1, 3_000),
            sync_us: shape.between(50, 3_000),
            notice_us_max: NOTICE_US_USUAL,
            drift_ppm_max: DRIFT_PPM_USUAL,
            detail,
        };
        let mut work = stream(seed, b"work  ");
        let (transaction_count, pause_us) = match is_long_lasting {
            true => spread(work.between(300, 1_000), faults_us),
            // Either all in one burst, or the same number spread over the whole time.
            false if work.between(0, 1) == 0 => (work.between(5, 60), (10_000, 400_000)),
            false => spread(work.between(5, 60), faults_us),
        };
        let mut limits = stream(seed, b"limits");
        let mut crowd = stream(seed, b"crowd\0");
        let is_crowded = crowd.between(1, CROWDED_EVERY) == 1;
        let mut checkpoints = stream(seed, b"state\0");
        let limits = Limits {
            pipeline_depth: 1 + place(&mut limits, 12),
            // So little that a lagging peer is served from the disk at once.
            retained_bytes_max: if limits.between(0, 2) == 0 {
                300
            } else {
                Limits::default().retained_bytes_max
            },
            // So few that some are refused as overloaded.
            queue_count_max: if limits.between(0, 3) == 0 {
                1 + place(&mut limits, 3)
            } else {
                Limits::default().queue_count_max
            },
            register_count_max: if is_crowded {
                1 + place(&mut crowd, 20)
            } else {
                Limits::default().register_count_max
            },
            // So often that a replica soon lags behind the logs of its peers.
            checkpoint_bytes_min: if checkpoints.between(0, 3) == 0 {
                Limits::default().checkpoint_bytes_min
            } else {
                checkpoints.between(2, 100) * ENTRY_BYTES_USUAL
            },
            ..Limits::default()
        };
        let mut sizes = Sizes::draw(seed);
        if is_crowded {
            (sizes.bank, sizes.has_messages) = (0, false);
        }
        let mut machines = stream(seed, b"mach\0\0");
        if machines.between(0, 3) == 0 {
            setup.drift_ppm_max = (DRIFT_PPM_MAX, DRIFT_PPM_MAX);
        }
        if machines.between(0, 3) == 0 {
            setup.notice_us_max = NOTICE_US_MAX;
        }
        let mut core = stream(seed, b"core\0\0");
        let core = (core.between(1, CORE_EVERY) == 1).then(|| core.next_u64());
        let mut draw = Self {
            setup,
            faults_us,
            plan: Vec::new(),
            participant_count,
            initiator_count,
            transaction_count,
            sizes,
            pause_us,
            limits,
            is_long,
            core,
        };
        // Each start reads the whole log: with crashes as often as in a short run, a long run would do little else.
        draw.plan = draw_plan(&draw, if is_long_lasting { 20_000_000 } else { 3_000_000 });
        draw
    }
}

/// Everything that goes wrong in a run, with at most `gap_us_max` between two faults of a kind.
fn draw_plan(draw: &Draw, gap_us_max: Micros) -> faults::Plan {
    let (seed, faults_us) = (draw.setup.seed, draw.faults_us);
    let pace = (faults_us, gap_us_max);
    let replicas = draw.setup.machines();
    let has_spares = draw.setup.spare_count > 0;
    let scripted_count = draw.participant_count + draw.initiator_count;
    let scripted: Vec<ActorId> = (0..scripted_count).map(ActorId).collect();
    let mut plan = faults::draw(&mut stream(seed, b"faults"), &replicas, &scripted, pace);
    if has_spares {
        // Which replicas may lose records depends on who votes at that moment: `members` draws such faults.
        plan.retain(|(_, fault)| !fault.costs_records() && !matches!(fault, Fault::Double(..)));
    }
    // A directory that is put back needs calm around it (L10).
    let needs_calm = plan
        .iter()
        .any(|(_, fault)| matches!(fault, Fault::Rollback(_) | Fault::Double(..)));
    if !needs_calm {
        let storms = storm::draw(&mut stream(seed, b"storm\0"), &replicas, faults_us);
        let clogs = clog::draw(&mut stream(seed, b"clog\0\0"), &replicas, pace);
        plan.extend(storms.into_iter().chain(clogs));
        plan.sort_by_key(|(at, _)| *at);
    }
    let (mut first, mut machines) = (0, Vec::new());
    let (mut with_databases, mut callers) = (Vec::new(), Vec::new());
    for workload in workloads::of(draw) {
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
    let paused = if needs_calm { &BTreeSet::new() } else { &replicas };
    let cuts = lines::draw(&mut stream(seed, b"line\0\0"), &replicas, &machines, pace);
    let pauses = lines::draw_pauses(&mut stream(seed, b"pause\0"), paused, &machines, pace);
    let absence = lines::draw_absence(
        &mut stream(seed, b"absent"),
        &replicas,
        &with_databases,
        faults_us,
    );
    let lost_calls = lines::draw_calls(&mut stream(seed, b"calls\0"), &callers, pace);
    plan.extend([cuts, pauses, absence, lost_calls].concat());
    plan.extend(rot::draw(&mut stream(seed, b"rot\0\0\0"), &replicas, &plan, pace));
    if has_spares {
        plan.extend(members::draw(&mut stream(seed, b"member"), &replicas, pace));
    }
    plan.sort_by_key(|(at, _)| *at);
    let minority_count = usize::from(draw.setup.replica_count - 1) / 2;
    keep_clocks_honest(&mut stream(seed, b"clocks"), &replicas, minority_count, &mut plan);
    if !has_spares {
        faults::ambush::draw(&mut stream(seed, b"ambush"), &mut plan, faults_us);
    }
    plan
}

/// Keeps the wall clocks of most replicas right, in most seeds: gives their faults to a minority instead.
fn keep_clocks_honest(
    random: &mut Random,
    replicas: &BTreeSet<ReplicaId>,
    minority_count: usize,
    plan: &mut faults::Plan,
) {
    if random.between(1, DISTRUST_EVERY) == 1 {
        return;
    }
    let mut honest: Vec<ReplicaId> = replicas.iter().copied().collect();
    let lying: Vec<ReplicaId> = (0..minority_count)
        .map(|_| honest.remove(place(random, honest.len())))
        .collect();
    for (_, fault) in plan {
        if let Fault::WallClock(replica, _) = fault
            && honest.contains(replica)
        {
            *replica = lying[usize::from(replica.0) % lying.len()];
        }
    }
}

/// `count` transactions, and the pauses between them that make them last for `length`.
fn spread(count: u64, length: Micros) -> (u64, (Micros, Micros)) {
    (count, (10_000, 2 * length / count))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Report {
    /// Everything that happened, as one number.
    pub trace_hash: u64,
    pub event_count: u64,
    /// Virtual time.
    pub length_us: Micros,
    /// Outcomes in the log.
    pub outcome_count: usize,
    /// Branches that took effect.
    pub effect_count: usize,
    /// Answers and deliveries that were compared with the log.
    pub told_count: u64,
    /// The most ballots that began in the minute after a healing.
    pub ballots_after_healing: usize,
}

/// Runs a draw. Returns the world in its last state, also after a failure; `None` if the run could not begin.
pub fn play(draw: &Draw) -> (Check, Option<Box<World>>) {
    play_with(draw, workloads::of(draw))
}

/// As [`play`], with other workloads.
pub fn play_with(draw: &Draw, workloads: Vec<Box<dyn Workload>>) -> (Check, Option<Box<World>>) {
    let world = World::with_config(draw.setup, |config| config.limits = draw.limits);
    let mut world = match world {
        Ok(world) => Box::new(world),
        Err(violation) => return (Err(violation), None),
    };
    // Short segments, so that a run fills several; the shortest hold hardly more than one batch.
    world.attach_logs(SEGMENT_BYTES[place_of(draw.setup.seed, SEGMENT_BYTES.len())]);
    for workload in workloads {
        world.add_workload(workload);
    }
    // What was planned for later than the healing does not happen.
    for (at, fault) in draw.plan.iter().filter(|(at, _)| *at < draw.faults_us) {
        world.plan(*at, fault.clone());
    }
    let result = world
        .run_until(draw.faults_us)
        .and_then(|()| {
            converge(&mut world, WATCH_US, draw.core, serve).map_err(|violation| violation.by("convergence"))
        })
        .and_then(|()| readmit(&mut world).map_err(|violation| violation.by("readmission")))
        .and_then(|()| {
            if draw.is_long {
                outlive_watermark(&mut world).map_err(|violation| violation.by("watermark"))
            } else {
                Ok(())
            }
        });
    world.take_points();
    (result, Some(world))
}

/// Heals the world, watches it for `watch_us` at least and sees it come to rest.
pub fn converge_after(world: &mut World, watch_us: Micros) -> Check {
    converge(world, watch_us, None, |_, _| Ok(()))
}

/// As [`converge_after`]. With a `core`, a minority of the replicas, drawn from that seed, stays broken at first: the
/// others must come to rest without it, and it must then catch up. `ask` runs each time that the world is at rest.
fn converge(
    world: &mut World,
    watch_us: Micros,
    core: Option<u64>,
    ask: impl Fn(&mut World, u8) -> Check,
) -> Check {
    match core {
        None => world.heal()?,
        Some(seed) => world.heal_core(seed)?,
    }
    world.rest();
    world.run_for(watch_us)?;
    world.confirm_leapt_clocks()?;
    come_to_rest(world, "everything is decided, delivered and acknowledged")?;
    ask(world, 1)?;
    if world.has_left_out() {
        check_calm(world)?;
        world.heal()?;
        world.run_for(watch_us)?;
        come_to_rest(world, "the replicas that were left broken catch up")?;
        ask(world, 2)?;
    }
    check_calm(world)
}

/// L10: refused replicas can take part again. Then every replica votes, and the world comes to rest as before.
fn readmit(world: &mut World) -> Check {
    // If a directory lost votes and no peer could know, the protocol promises nothing.
    if world.checkers.directories.has_forgotten() {
        return Ok(());
    }
    world.admit_all()?;
    come_to_rest(world, "who was readmitted has caught up")
}

/// The last healing was followed by few ballots.
fn check_calm(world: &World) -> Check {
    let ballots = world.healings().last().map_or(0, |at| ballots_after(world, *at));
    require(ballots <= BALLOTS_PER_MINUTE_MAX, || {
        format!("{ballots} ballots in the minute after healing")
    })
}

fn come_to_rest(world: &mut World, what: &str) -> Check {
    let is_at_rest =
        |world: &World| world.is_idle() && world.databases.prepared().next().is_none() && is_settled(world);
    let rest = world.run_while_not(CONVERGENCE_US, what, is_at_rest);
    rest.map_err(|violation| {
        let left: Vec<String> = world
            .unfinished()
            .map(|(actor, what)| format!("service {} has {what}", actor.0))
            .collect();
        Violation(format!("{violation}; {}", left.join(", ")))
    })?;
    // The world must stay at rest, but for the empty entries of an idle leader, which followers learn a moment later.
    world.run_for(1_000_000)?;
    world.run_while_not(1_000_000, "a world at rest stays at rest", is_at_rest)?;
    check_final(world)
}

/// A healed cluster takes new work: one transaction commits and takes effect, then each service does one more piece of
/// work, and the world comes to rest again. A cluster that refused everything would have come to rest as well.
fn serve(world: &mut World, number: u8) -> Check {
    // A full register refuses the commit until the watermark has passed older ones. Nobody would then abort the branch.
    if is_crowded(world) {
        return Ok(());
    }
    let gtid = script::gtid(world, number, 0);
    // The branch is in the first scripted database. Without one, the transaction has a single read-only branch.
    let resource = resource(0);
    let has_database = world.databases.lineage(resource).is_some();
    let branches = Vec::from_iter(has_database.then(|| script::named(u64::from(number), resource)));
    for named in &branches {
        script::prepare(world, gtid, named);
    }
    let proposal = Proposal::Commit {
        branches,
        read_only_count: u32::from(!has_database),
    };
    let decide = script::propose(world, gtid, proposal);
    let answer = Desk::at_leader(world).decide(world, &decide)?;
    let committed = Decision::Committed;
    let is_committed = matches!(&answer, Response::Recorded { decision, .. } if *decision == committed);
    // Where most clocks were wrong, the log's time may be years ahead of the true time.
    let may_refuse = world.checkers.clocks.is_beyond_trust || is_crowded(world);
    require(is_committed || may_refuse, || {
        format!("a healed cluster is asked for a commit and answers {answer:?}")
    })?;
    if !may_refuse {
        world.call_upon_services()?;
    }
    come_to_rest(world, "the work of a healed cluster is done")
}

/// Whether a register has no room for a new outcome.
fn is_crowded(world: &World) -> bool {
    let taken = world.checkers.log.reference().outcomes().room_taken();
    let mut hosts = world.hosts.values();
    hosts.any(|host| host.config.limits.register_count_max <= taken)
}

/// How many ballots began in the minute after a moment.
fn ballots_after(world: &World, at: Micros) -> usize {
    world.checkers.ballots.begun_between(at, at + MINUTE_US)
}

/// T9: once the watermark has passed everything, the register of an idle world is empty.
fn outlive_watermark(world: &mut World) -> Check {
    let rest_began = true_wall(world.now());
    // Under a new leader the watermark at first goes on only as time passes, by a clock that may be slow by a fifth.
    world.run_for((WATERMARK_LAG_MS_DEFAULT * 5 / 4 + 30_000) * 1_000)?;
    // Two kinds of records stay: what an operator has settled, since somebody may ask about it (J7); and what has a
    // later time in its gtid than the beginning of the rest, from a service whose clock was ahead.
    let left = world
        .checkers
        .log
        .reference()
        .outcomes()
        .page(None, Selection::All, usize::MAX);
    let unsettled = left
        .iter()
        .find(|(gtid, record)| !record.is_settled() && gtid.began_at() <= rest_began);
    require(unsettled.is_none(), || {
        format!("an outcome is left in an idle world's register: {unsettled:?}")
    })?;
    world
        .core()
        .try_for_each(|host| world.checkers.log.check_final(host))
}

/// Whether all replicas that were healed stand at the same slot with nothing unfinished, under one leader.
pub fn is_settled(world: &World) -> bool {
    let up_to = world.checkers.log.decided_up_to();
    world.serving().is_some()
        && world.core().all(|host| {
            host.replica().is_some_and(|replica| {
                let status = replica.status();
                status.applied_up_to == up_to
                    && status.unfinished_count == 0
                    && status.leader == world.serving()
            })
        })
}

fn check_final(world: &World) -> Check {
    world
        .core()
        .try_for_each(|host| world.checkers.log.check_final(host))
        .map_err(|violation| violation.by("agreement"))?;
    let directories = world.checkers.directories.check_refused(world.core());
    let directories = directories.and_then(|()| DirectoryChecker::check_whole(world.whole()));
    directories.map_err(|violation| violation.by("directories"))?;
    let outcomes = world.checkers.outcomes.check_final(&world.databases);
    outcomes.map_err(|violation| violation.by("outcomes"))?;
    world
        .workloads()
        .try_for_each(|workload| workload.check_final(world))
        .map_err(|violation| violation.by("workloads"))
}

pub fn report(world: &World) -> Report {
    let healings = world.healings().iter().map(|at| ballots_after(world, *at));
    Report {
        trace_hash: world.trace.hash(),
        event_count: world.event_count(),
        length_us: world.now(),
        outcome_count: world.checkers.outcomes.records().len(),
        effect_count: world.databases.committed_count(),
        told_count: world.checkers.outcomes.told_count(),
        ballots_after_healing: healings.max().unwrap_or(0),
    }
}

#[cfg(test)]
mod tests {
    use super::{BALLOTS_PER_MINUTE_MAX, MINUTE_US, Setup, World, converge};
    use crate::faults::Fault;
    use crate::store::UnsyncedWrite;

    /// A replica that comes back may unsettle the others, long after they were healed.
    #[test]
    fn ballots_are_counted_after_each_healing() {
        let mut world = World::new(Setup::scripted(7, 3)).expect("it begins");
        world.run_for(5_000_000).expect("a leader is elected");
        let calm = converge(&mut world, 200_000, Some(1), |world, number| {
            if number == 1 {
                return world.run_for(MINUTE_US);
            }
            for _ in 0..BALLOTS_PER_MINUTE_MAX + 2 {
                world.on_fault(Fault::CrashLeader(UnsyncedWrite::Kept))?;
                for id in world.replicas() {
                    world.on_fault(Fault::Start(id))?;
                }
                world.run_while_not(5_000_000, "a leader", |world| world.serving().is_some())?;
            }
            Ok(())
        });
        let violation = calm.expect_err("too many leaders in a minute");
        assert!(
            violation.0.contains("ballots in the minute after healing"),
            "{violation}"
        );
    }
}

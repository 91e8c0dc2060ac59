//! Faults as data: a fault schedule is a list of times and faults, generated from a seed or written by hand.

pub mod client_links;
pub mod closed_links;
pub mod corruption;
pub mod members;
pub mod stalled_links;
pub mod storm;
pub mod triggered_faults;

use crate::actors::ActorId;
use crate::actors::service::ServiceFault;
use crate::disk_model::UnsyncedWrite;
use crate::log_disk::corruption::{CorruptionKind, CorruptionTarget};
use crate::log_disk::{CrashPoint, OperationFault};
use crate::network::NetworkConditions;
use crate::rng::{pick, random_index};
use crate::schedule::Micros;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use synod_coordinator::log::CrashImage;
use synod_coordinator_core::random::Random;
use synod_coordinator_core::replica::WriteFailure;
use synod_proto::ids::ReplicaId;

/// An injectable fault. A fault that does not apply (such as crashing a replica that is down) has no effect.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Fault {
    Crash(ReplicaId, UnsyncedWrite),
    CrashLeader(UnsyncedWrite),
    /// Starts a replica's process if it is not running.
    Start(ReplicaId),
    /// A replica steps down and shuts down gracefully.
    Drain(ReplicaId),
    /// Pauses a replica for this long; it then processes its backlog at once.
    Pause(ReplicaId, Micros),
    /// Cuts one direction of the link between two replicas.
    Cut(ReplicaId, ReplicaId),
    /// Stalls one direction of the link between two replicas for this long, then delivers the buffered
    /// messages in order.
    StallLink(ReplicaId, ReplicaId, Micros),
    /// Closes the connection between two running replicas, and keeps it closed for this long.
    CloseLink(ReplicaId, ReplicaId, closed_links::Redial, Micros),
    /// Sets the network topology: exactly these pairs of replicas are connected.
    Topology(BTreeSet<(ReplicaId, ReplicaId)>),
    /// Cuts the candidate or leader with the highest ballot off, in one direction, from the peers that the
    /// number selects. All other links work.
    IsolateLeader(u64),
    /// Sends this many proposals to every replica, at this interval. Each proposes to abort a new
    /// transaction.
    Burst(u64, Micros),
    /// Heals all partitions between replicas.
    Heal,
    Network(NetworkConditions),
    /// Skews a replica's wall clock (T14).
    WallClock(ReplicaId, i64),
    /// Sets a replica's sync latency.
    SlowDisk(ReplicaId, Micros),
    /// A replica's next write fails with an I/O error or a full disk.
    FailDisk(ReplicaId, WriteFailure),
    /// Frees space on a replica's disk if it was full.
    FreeDisk(ReplicaId),
    /// A replica's machine crashes at an operation on its log's disk, and restarts after this long.
    CrashAt(ReplicaId, CrashPoint, Micros),
    /// The operation with this index (counting operations of its kind from now) fails on a replica's disk;
    /// the machine keeps running.
    FailOperation(ReplicaId, OperationFault, u64),
    /// A replica's machine crashes, and synced data is corrupted at a position that the number selects.
    CorruptLog(ReplicaId, CorruptionKind, CorruptionTarget, u64),
    /// Restores the backup and starts the process, provided that peers know enough about the data directory
    /// for the guarantee of L10 to hold.
    RestoreBackup(ReplicaId),
    /// Swaps the data directories of two replicas, or swaps them back. Neither replica starts while they are
    /// swapped.
    Swap(ReplicaId, ReplicaId),
    /// A replica's machine crashes, and one of its synced records (selected by the number) becomes
    /// unreadable.
    CorruptRecord(ReplicaId, u64),
    /// Corrupts one of a running replica's synced records (selected by the number), provided that a quorum of
    /// the other replicas can read their records of that slot.
    BitRot(ReplicaId, u64),
    /// Replaces a replica's data directory with an empty one and starts the process on it.
    Wipe(ReplicaId),
    /// Takes a backup of a replica's data directory.
    Backup(ReplicaId),
    /// Restores the backup and starts the process on it.
    Rollback(ReplicaId),
    /// Runs a clone of a replica's data directory alongside the original for this long, at its own address.
    CloneReplica(ReplicaId, Micros),
    /// An operator takes the next step towards making a replica a voter: adds, promotes or readmits it.
    Admit(ReplicaId),
    /// An operator removes a replica from the cluster.
    Remove(ReplicaId),
    TransferLeadership(ReplicaId),
    /// The link between a service and a replica silently drops messages, in one or both directions, for this
    /// long. A stream that lost a message delivers nothing more, and is detected as broken when the cut ends.
    CutClientLink(ActorId, ReplicaId, client_links::LinkDirection, Micros),
    /// Stalls the link between a service and a replica for this long, then delivers the buffered messages in
    /// order.
    StallClientLink(ActorId, ReplicaId, Micros),
    /// Drops messages from the first service to the second for this long.
    CutCalls(ActorId, ActorId, Micros),
    /// Pauses a service for this long; it then processes its backlog at once.
    PauseActor(ActorId, Micros),
    /// A service's process crashes and restarts.
    CrashActor(ActorId),
    /// A fault on the machine of a service that uses the participant library.
    Service(ActorId, ServiceFault),
    BreakSessions,
    /// A combination of faults that is triggered when the replicas reach a specific state.
    Triggered(triggered_faults::TriggeredFault),
}

impl Fault {
    /// Returns whether the fault can make a replica lose synced data.
    pub(crate) fn loses_records(&self) -> bool {
        matches!(
            self,
            Self::CorruptRecord(..)
                | Self::CorruptLog(..)
                | Self::BitRot(..)
                | Self::Wipe(_)
                | Self::RestoreBackup(_)
                | Self::Rollback(_)
                | Self::Triggered(_)
        )
    }

    /// Returns the service that the fault affects, if any; of two, the one with the higher number.
    pub(crate) fn service(&self) -> Option<ActorId> {
        match self {
            Self::CutClientLink(id, ..)
            | Self::StallClientLink(id, ..)
            | Self::PauseActor(id, _)
            | Self::CrashActor(id)
            | Self::Service(id, _) => Some(*id),
            Self::CutCalls(from, to, _) => Some(*from.max(to)),
            _ => None,
        }
    }
}

/// Time for which clones run alongside their originals. The fault-free period around them is longer.
const CLONE_US: Micros = 3_000_000;

pub type FaultSchedule = Vec<(Micros, Fault)>;

/// Duration of the fault phase, and the maximum interval between two faults of one kind.
pub type FaultPacing = (Micros, Micros);

/// Returns both directions of every pair in `links`.
pub fn topology(links: &[(u8, u8)]) -> BTreeSet<(ReplicaId, ReplicaId)> {
    links
        .iter()
        .flat_map(|(a, b)| [(ReplicaId(*a), ReplicaId(*b)), (ReplicaId(*b), ReplicaId(*a))])
        .collect()
}

/// Generates a fault schedule. Each seed enables its own subset of fault kinds (swarm testing: Groce et al.,
/// ISSTA 2012), because a kind that is always present can mask another. Faults are at most `max_gap_us`
/// apart.
pub fn draw(
    random: &mut Random,
    replicas: &BTreeSet<ReplicaId>,
    actors: &[ActorId],
    (length, max_gap_us): FaultPacing,
) -> FaultSchedule {
    let all: Vec<ReplicaId> = replicas.iter().copied().collect();
    let enabled: Vec<bool> = (0..13).map(|_| random.between(0, 2) > 0).collect();
    // Faults that destroy synced records affect only a minority: no replicated log survives more.
    let victim = pick(random, &all);
    let mut victims = vec![victim];
    while victims.len() < (all.len() - 1) / 2 && random.between(0, 1) == 0 {
        let others: Vec<ReplicaId> = all.iter().copied().filter(|one| !victims.contains(one)).collect();
        victims.push(pick(random, &others));
    }
    let is_destructive = random.between(0, 2) == 0;
    let incident = (random.between(0, 7) == 0).then(|| random.between(3_000_000, length));
    let mut plan = Vec::new();
    let mut at = 500_000;
    loop {
        at += random.between(50_000, max_gap_us);
        if at >= length {
            break;
        }
        let replica = pick(random, &all);
        let unsynced = if random.between(0, 1) == 0 {
            UnsyncedWrite::Kept
        } else {
            UnsyncedWrite::Lost
        };
        let kind = random_index(random, 14);
        if enabled.get(kind) == Some(&false) {
            continue;
        }
        match kind {
            0 => {
                plan.push((at, Fault::Crash(replica, unsynced)));
                plan.push((at + random.between(1_000, 4_000_000), Fault::Start(replica)));
            }
            1 => {
                plan.push((at, Fault::CrashLeader(unsynced)));
                let back = at + random.between(1_000, 2_000_000);
                plan.extend(all.iter().map(|one| (back, Fault::Start(*one))));
            }
            2 if random.between(0, 5) == 0 => {
                // The constrained election of Omni-Paxos: the only replica that reaches all others is
                // lagging.
                let hub = pick(random, &all);
                plan.push((at, Fault::Topology(isolate(&all, hub))));
                let behind_us = random.between(200_000, 2_000_000);
                plan.push((at + behind_us, Fault::Topology(star(&all, hub))));
            }
            2 => plan.push((at, draw_partition(random, &all))),
            3 => plan.push((at, Fault::Heal)),
            4 => plan.push((at, Fault::Pause(replica, random.between(10_000, 1_500_000)))),
            5 => plan.push((at, Fault::Network(draw_network_conditions(random)))),
            6 => plan.push((at, Fault::SlowDisk(replica, random.between(50, 150_000)))),
            7 => plan.push((at, Fault::WallClock(replica, draw_offset(random)))),
            8 => plan.push((at, Fault::CrashActor(pick(random, actors)))),
            9 => plan.push((
                at,
                if random.between(0, 1) == 0 {
                    Fault::BreakSessions
                } else {
                    Fault::Drain(replica)
                },
            )),
            10 => {
                let kind = if random.between(0, 1) == 0 {
                    WriteFailure::Full
                } else {
                    WriteFailure::Broken
                };
                plan.push((at, Fault::FailDisk(replica, kind)));
                let back = at + random.between(100_000, 3_000_000);
                if kind == WriteFailure::Full && back.is_multiple_of(2) {
                    plan.push((back, Fault::FreeDisk(replica)));
                } else {
                    plan.push((back, Fault::Crash(replica, unsynced)));
                    plan.push((back + 1, Fault::Start(replica)));
                }
            }
            11 => {
                let down_us = random.between(1_000, 2_000_000);
                plan.push((at, Fault::CrashAt(replica, draw_crash_point(random), down_us)));
            }
            12 => {
                let fault = pick(
                    random,
                    &[OperationFault::Write, OperationFault::Sync, OperationFault::Full],
                );
                plan.push((at, Fault::FailOperation(replica, fault, random.between(0, 20))));
                // A process that exited restarts from its disk; one that stayed up either continues or is
                // crashed first.
                let back = at + random.between(500_000, 3_000_000);
                if fault == OperationFault::Full {
                    plan.push(match back.is_multiple_of(2) {
                        true => (back, Fault::FreeDisk(replica)),
                        false => (back, Fault::Crash(replica, unsynced)),
                    });
                }
                plan.push((back + 1, Fault::Start(replica)));
            }
            // In runs with an incident, the incident is the only data loss.
            _ if is_destructive && incident.is_none() => {
                let victim = pick(random, &victims);
                add_loss(random, &mut plan, at, victim, &all);
            }
            // Swapped data directories are intact, so their replicas lose no data.
            _ if incident.is_none() && random.between(0, 3) == 0 => {
                let other = pick(random, &all);
                plan.push((at, Fault::Swap(replica, other)));
                let back = at + random.between(500_000, 2_000_000);
                plan.push((back, Fault::Swap(replica, other)));
                plan.extend([replica, other].map(|one| (back + 1, Fault::Start(one))));
            }
            _ => {}
        }
    }
    if let Some(at) = incident {
        let incident = pick(
            random,
            &[
                DataDirIncident::Wiped,
                DataDirIncident::RolledBack,
                DataDirIncident::Cloned,
            ],
        );
        add_directory_incident(&mut plan, at, victim, &all, incident);
    }
    plan.sort_by_key(|(at, _)| *at);
    plan
}

/// Adds a fault that loses synced data: bit rot, a truncated file, a misdirected write, a wiped data
/// directory or a stale backup. Throughout a run, such faults affect the same minority.
fn add_loss(random: &mut Random, plan: &mut FaultSchedule, at: Micros, victim: ReplicaId, all: &[ReplicaId]) {
    let back = at + random.between(1_000, 2_000_000);
    match random.between(0, 9) {
        0 => plan.push((at, Fault::CorruptRecord(victim, random.next_u64()))),
        1..=4 => {
            // Truncation usually makes the data directory unusable, which leaves nothing to corrupt later.
            let kinds = [
                CorruptionKind::Flip,
                CorruptionKind::Flip,
                CorruptionKind::Flip,
                CorruptionKind::Misdirect,
                CorruptionKind::Misdirect,
                CorruptionKind::MisdirectAndZero,
                CorruptionKind::Truncate,
            ];
            let aims = [
                CorruptionTarget::Anywhere,
                CorruptionTarget::AnywhereAfterClose,
                CorruptionTarget::Last,
                CorruptionTarget::LastAfterClose,
            ];
            let (corruption, aim) = (pick(random, &kinds), pick(random, &aims));
            plan.push((at, Fault::CorruptLog(victim, corruption, aim, random.next_u64())));
        }
        5 | 6 => {
            // Corrupts the last slots of a replica that an election needs together with a lagging one. The
            // election must wait, because the replica reports those slots as unreadable.
            let aim = CorruptionTarget::LastAfterClose;
            let lagging = pick(random, all);
            let cut_at = at - random.between(50_000, 400_000);
            for one in all.iter().filter(|one| **one != lagging && lagging != victim) {
                plan.push((cut_at, Fault::Cut(*one, lagging)));
            }
            plan.push((at, Fault::CrashLeader(UnsyncedWrite::Kept)));
            plan.push((at, Fault::Heal));
            plan.push((
                at,
                Fault::CorruptLog(victim, CorruptionKind::Flip, aim, random.next_u64()),
            ));
            plan.push((at + random.between(1_000, 100_000), Fault::Start(victim)));
            plan.extend(all.iter().map(|one| (at + 3_000_000, Fault::Start(*one))));
        }
        7 => {
            // A replica that is catching up loses early slots while messages to it are still in flight.
            let late = NetworkConditions {
                delay_us: (100, 200_000),
                loss_ppm: 0,
                duplicate_ppm: 500_000,
                max_replay_us: 3_000_000,
            };
            plan.push((at, Fault::Crash(victim, UnsyncedWrite::Kept)));
            plan.push((at, Fault::Network(late)));
            plan.push((at + 1_000_000, Fault::Start(victim)));
            let again = at + 1_000_000 + random.between(50_000, 800_000);
            let aim = CorruptionTarget::AnywhereAfterClose;
            plan.push((
                again,
                Fault::CorruptLog(victim, CorruptionKind::Flip, aim, random.next_u64()),
            ));
            plan.push((again + 1_000, Fault::Start(victim)));
            plan.push((again + 2_000_000, Fault::Network(NetworkConditions::HEALTHY)));
        }
        8 => plan.push((at, Fault::Wipe(victim))),
        _ => {
            // Restart the replica in between; otherwise the backup would usually be equivalent to the data
            // directory.
            let restart_at = at + (back - at) / 2;
            plan.push((at, Fault::Backup(victim)));
            plan.push((restart_at, Fault::Crash(victim, UnsyncedWrite::Kept)));
            plan.push((restart_at, Fault::Start(victim)));
            plan.push((back, Fault::RestoreBackup(victim)));
        }
    }
    plan.push((back, Fault::Start(victim)));
    // By then the replica has been rejected, and it may not have caught up when the next fault occurs.
    if random.between(0, 1) == 0 {
        plan.push((back + random.between(50_000, 3_000_000), Fault::Admit(victim)));
    }
}

fn draw_crash_point(random: &mut Random) -> CrashPoint {
    let image = draw_image(random);
    let again = (random.between(0, 2) == 0).then(|| (random.between(0, 4), draw_image(random)));
    CrashPoint {
        after: random.between(0, 40),
        image,
        again,
    }
}

fn draw_image(random: &mut Random) -> CrashImage {
    match random.between(0, 3) {
        0 => CrashImage::Nothing,
        1 => CrashImage::Everything,
        2 => CrashImage::Subset(random.next_u64()),
        _ => CrashImage::Torn(random.next_u64()),
    }
}

/// An operator error that affects a data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DataDirIncident {
    Wiped,
    RolledBack,
    Cloned,
}

/// Wipes a replica's data directory, restores a stale backup, or starts clones of a majority, while all other
/// replicas are up and connected. L10 holds for a copy only if it reaches the peers that can contradict it
/// before they exit. No other fault is therefore injected around that time, and no disk fails in the whole
/// run, since a failed disk cannot record a start.
fn add_directory_incident(
    plan: &mut FaultSchedule,
    at: Micros,
    victim: ReplicaId,
    all: &[ReplicaId],
    incident: DataDirIncident,
) {
    let quiet = at.saturating_sub(4_000_000)..at + 4_000_000;
    plan.retain(|(when, fault)| {
        let fails_disk = matches!(
            fault,
            Fault::FailDisk(..) | Fault::FailOperation(..) | Fault::CrashAt(..)
        );
        !quiet.contains(when) && (incident == DataDirIncident::Wiped || !fails_disk)
    });
    plan.push((quiet.start, Fault::Backup(victim)));
    plan.extend([
        (quiet.start, Fault::Heal),
        (quiet.start, Fault::Network(NetworkConditions::HEALTHY)),
    ]);
    plan.extend(
        all.iter()
            .map(|one| (quiet.start + 1_000_000, Fault::Start(*one))),
    );
    match incident {
        DataDirIncident::Wiped => return plan.push((at, Fault::Wipe(victim))),
        DataDirIncident::Cloned => {
            let copied = all.iter().take(all.len() / 2 + 1);
            return plan.extend(copied.map(|one| (at, Fault::CloneReplica(*one, CLONE_US))));
        }
        DataDirIncident::RolledBack => {}
    }
    // The backup predates the run that the peers have seen, so they can detect that it has lost data.
    plan.push((quiet.start + 1_500_000, Fault::Crash(victim, UnsyncedWrite::Kept)));
    plan.push((quiet.start + 1_700_000, Fault::Start(victim)));
    plan.push((at, Fault::Rollback(victim)));
}

fn draw_offset(random: &mut Random) -> i64 {
    match random.between(0, 4) {
        0 => random.between(0, 4_000) as i64 - 2_000,
        1 => random.between(0, 3_600_000) as i64,
        2 => 100 * 365 * 86_400_000,
        // 1970 or earlier, as on a machine without a clock battery.
        3 => -100 * 365 * 86_400_000,
        _ => -(random.between(0, 3_600_000) as i64),
    }
}

fn draw_network_conditions(random: &mut Random) -> NetworkConditions {
    match random.between(0, 3) {
        0 => NetworkConditions::HEALTHY,
        _ => NetworkConditions {
            delay_us: (100, random.between(200, 80_000)),
            loss_ppm: random.between(0, 200_000),
            duplicate_ppm: random.between(0, 200_000),
            max_replay_us: random.between(0, 4_000_000),
        },
    }
}

type Links = BTreeSet<(ReplicaId, ReplicaId)>;

fn links(all: &[ReplicaId], is_open: impl Fn(ReplicaId, ReplicaId) -> bool) -> Links {
    let pairs = all.iter().flat_map(|from| all.iter().map(move |to| (*from, *to)));
    pairs.filter(|(from, to)| is_open(*from, *to)).collect()
}

/// Isolates one replica; the others stay connected.
fn isolate(all: &[ReplicaId], one: ReplicaId) -> Links {
    links(all, |from, to| from != one && to != one)
}

/// Star topology around `hub`. With five replicas only the hub has a quorum; with three it is a chain.
fn star(all: &[ReplicaId], hub: ReplicaId) -> Links {
    links(all, |from, to| from == hub || to == hub)
}

fn draw_partition(random: &mut Random, all: &[ReplicaId]) -> Fault {
    let hub = pick(random, all);
    match random.between(0, 4) {
        0 => {
            // A replica has no link to itself.
            let from = random_index(random, all.len());
            let to = from + 1 + random_index(random, all.len() - 1);
            Fault::Cut(all[from], all[to % all.len()])
        }
        1 => Fault::Topology(isolate(all, hub)),
        2 => Fault::Topology(star(all, hub)),
        // A chain.
        3 => Fault::Topology(links(all, |from, to| from.0.abs_diff(to.0) == 1)),
        // A two-way partition.
        _ => {
            let side = |one: ReplicaId| one.0 <= hub.0;
            Fault::Topology(links(all, |from, to| side(from) == side(to)))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Fault, draw_partition};
    use std::collections::BTreeSet;
    use synod_coordinator_core::random::Random;
    use synod_proto::ids::ReplicaId;

    #[test]
    fn one_way_cut_covers_every_pair_of_distinct_replicas() {
        let all = [1, 2, 3].map(ReplicaId);
        let mut random = Random::new(1);
        let cuts: BTreeSet<(u8, u8)> = (0..500)
            .filter_map(|_| match draw_partition(&mut random, &all) {
                Fault::Cut(from, to) => Some((from.0, to.0)),
                _ => None,
            })
            .collect();
        assert_eq!(
            Vec::from_iter(cuts),
            [(1, 2), (1, 3), (2, 1), (2, 3), (3, 1), (3, 2)]
        );
    }
}

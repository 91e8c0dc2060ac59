//! What can go wrong, as data: a plan is a list of moments and faults, drawn from a seed or written by hand.

pub mod ambush;
pub mod clog;
pub mod lines;
pub mod members;
pub mod rot;
pub mod storm;

use crate::actors::ActorId;
use crate::actors::service::ServiceFault;
use crate::chance::{pick, place};
use crate::log_disk::damage::{Aim, Damage};
use crate::log_disk::{CrashPoint, OperationFault};
use crate::network::Weather;
use crate::schedule::Micros;
use crate::store::UnsyncedWrite;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use synod_coordinator::log::CrashImage;
use synod_coordinator_core::random::Random;
use synod_coordinator_core::replica::WriteFailure;
use synod_proto::ids::ReplicaId;

/// One fault. A fault that does not apply (the crash of a replica that is down) changes nothing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Fault {
    Crash(ReplicaId, UnsyncedWrite),
    CrashLeader(UnsyncedWrite),
    /// A replica's process starts, if it does not run.
    Start(ReplicaId),
    /// A replica resigns and ends in an orderly way.
    Drain(ReplicaId),
    /// A replica does nothing for a while, and then everything at once.
    Pause(ReplicaId, Micros),
    /// One direction between two replicas is cut.
    Cut(ReplicaId, ReplicaId),
    /// One direction between two replicas holds what it carries for so long, and then delivers all of it in order.
    Clog(ReplicaId, ReplicaId, Micros),
    /// Exactly these pairs of replicas hear each other.
    Topology(BTreeSet<(ReplicaId, ReplicaId)>),
    /// The replica that stands or leads in the highest ballot is cut off in one direction from those peers that the
    /// number picks; all others hear each other.
    Hush(u64),
    /// So many proposals to every replica, with this pause between them. Each proposes the abort of a new transaction.
    Rush(u64, Micros),
    /// Every replica hears every other.
    Mend,
    Weather(Weather),
    /// A replica's wall clock shows another time (T14).
    WallClock(ReplicaId, i64),
    /// A replica's syncs take this long.
    SlowDisk(ReplicaId, Micros),
    /// A replica's next write fails, or finds no room.
    FailDisk(ReplicaId, WriteFailure),
    /// There is room on a replica's disk again, if it was full.
    FreeDisk(ReplicaId),
    /// A replica's machine stops at an operation of its log's disk, and starts again so long after that.
    CrashAt(ReplicaId, CrashPoint, Micros),
    /// The operation of this number (of its kind, from now) fails on a replica's disk, while the machine goes on.
    FailOperation(ReplicaId, OperationFault, u64),
    /// A replica's machine crashes, and what was synced is damaged, at a place that the number picks.
    Damage(ReplicaId, Damage, Aim, u64),
    /// The copy kept aside is put back, if what peers know of the directory suffices for the promise of L10, and the
    /// process starts.
    PutBack(ReplicaId),
    /// The directories of two replicas change places, or back; neither starts meanwhile.
    Swap(ReplicaId, ReplicaId),
    /// A replica's machine crashes, and one of its synced records (picked by the number) cannot be read afterwards.
    Corrupt(ReplicaId, u64),
    /// One of a replica's synced records (picked by the number) rots, while its process goes on, if a quorum of the
    /// others can read what it has of that slot.
    Rot(ReplicaId, u64),
    /// A replica's directory is replaced by an empty one, and its process starts on it.
    Wipe(ReplicaId),
    /// A copy of a replica's directory is kept aside.
    Backup(ReplicaId),
    /// The copy kept aside is put back, and the process starts on it.
    Rollback(ReplicaId),
    /// A copy of a replica's directory runs beside the original for so long, with an address of its own.
    Double(ReplicaId, Micros),
    /// An operator takes a replica's next step towards a vote: adds it, gives it a vote, or readmits it.
    Admit(ReplicaId),
    /// An operator removes a replica from the cluster.
    Remove(ReplicaId),
    Lead(ReplicaId),
    /// The line between a service and a replica silently loses what it carries, in one direction or both, for so long.
    /// A stream that lost something carries nothing more, and is found broken at the end of the cut.
    CutLine(ActorId, ReplicaId, lines::Direction, Micros),
    /// The line between a service and a replica holds what it carries for so long, and then delivers it all in order.
    ClogLine(ActorId, ReplicaId, Micros),
    /// What the first of two services says to the second is lost for so long.
    CutCalls(ActorId, ActorId, Micros),
    /// A service does nothing for a while, and then everything at once.
    PauseActor(ActorId, Micros),
    /// A service's process crashes and starts again.
    CrashActor(ActorId),
    /// Something goes wrong in the machine of a service over the library.
    Service(ActorId, ServiceFault),
    BreakSessions,
    /// Several things go wrong at the moment at which they matter.
    Ambush(ambush::Ambush),
}

impl Fault {
    /// Whether it may cost a replica what was synced there.
    pub(crate) fn costs_records(&self) -> bool {
        matches!(
            self,
            Self::Corrupt(..)
                | Self::Damage(..)
                | Self::Rot(..)
                | Self::Wipe(_)
                | Self::PutBack(_)
                | Self::Rollback(_)
                | Self::Ambush(_)
        )
    }

    /// The service that the fault strikes, if any; of two, the one with the higher number.
    pub(crate) fn service(&self) -> Option<ActorId> {
        match self {
            Self::CutLine(id, ..)
            | Self::ClogLine(id, ..)
            | Self::PauseActor(id, _)
            | Self::CrashActor(id)
            | Self::Service(id, _) => Some(*id),
            Self::CutCalls(from, to, _) => Some(*from.max(to)),
            _ => None,
        }
    }
}

/// How long copies run beside their originals, where a plan has them. The calm around them lasts longer.
const DOUBLE_US: Micros = 3_000_000;

pub type Plan = Vec<(Micros, Fault)>;

/// How long faults strike, and the longest pause between two of a kind.
pub type Pace = (Micros, Micros);

/// Both directions of every pair in `links`.
pub fn topology(links: &[(u8, u8)]) -> BTreeSet<(ReplicaId, ReplicaId)> {
    links
        .iter()
        .flat_map(|(a, b)| [(ReplicaId(*a), ReplicaId(*b)), (ReplicaId(*b), ReplicaId(*a))])
        .collect()
}

/// Draws a plan. Each seed enables its own mix of kinds (swarm testing: Groce et al., ISSTA 2012), since a kind that is
/// always there can keep another from ever mattering. Between two faults lie at most `gap_us_max`.
pub fn draw(
    random: &mut Random,
    replicas: &BTreeSet<ReplicaId>,
    actors: &[ActorId],
    (length, gap_us_max): Pace,
) -> Plan {
    let all: Vec<ReplicaId> = replicas.iter().copied().collect();
    let enabled: Vec<bool> = (0..13).map(|_| random.between(0, 2) > 0).collect();
    // Faults that destroy synced records strike only a minority: no log survives more.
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
        at += random.between(50_000, gap_us_max);
        if at >= length {
            break;
        }
        let replica = pick(random, &all);
        let unsynced = if random.between(0, 1) == 0 {
            UnsyncedWrite::Kept
        } else {
            UnsyncedWrite::Lost
        };
        let kind = place(random, 14);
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
                // Omni-Paxos calls this the constrained election: the only replica that reaches all others lags.
                let hub = pick(random, &all);
                plan.push((at, Fault::Topology(without(&all, hub))));
                let behind_us = random.between(200_000, 2_000_000);
                plan.push((at + behind_us, Fault::Topology(around(&all, hub))));
            }
            2 => plan.push((at, draw_partition(random, &all))),
            3 => plan.push((at, Fault::Mend)),
            4 => plan.push((at, Fault::Pause(replica, random.between(10_000, 1_500_000)))),
            5 => plan.push((at, Fault::Weather(draw_weather(random)))),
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
                // A process that ended starts again on what its disk shows; one that stayed up goes on, or ends first.
                let back = at + random.between(500_000, 3_000_000);
                if fault == OperationFault::Full {
                    plan.push(match back.is_multiple_of(2) {
                        true => (back, Fault::FreeDisk(replica)),
                        false => (back, Fault::Crash(replica, unsynced)),
                    });
                }
                plan.push((back + 1, Fault::Start(replica)));
            }
            // In such runs the incident is the only loss.
            _ if is_destructive && incident.is_none() => {
                let victim = pick(random, &victims);
                add_loss(random, &mut plan, at, victim, &all);
            }
            // Swapped directories are whole: their replicas lose only time.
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
        let incident = pick(random, &[Incident::Wiped, Incident::PutBack, Incident::Copied]);
        add_directory_incident(&mut plan, at, victim, &all, incident);
    }
    plan.sort_by_key(|(at, _)| *at);
    plan
}

/// Adds a fault that loses synced data: rot, a truncated file, a misdirected write, an empty directory, or an old copy.
/// In a whole run, such faults strike only the same minority.
fn add_loss(random: &mut Random, plan: &mut Plan, at: Micros, victim: ReplicaId, all: &[ReplicaId]) {
    let back = at + random.between(1_000, 2_000_000);
    match random.between(0, 9) {
        0 => plan.push((at, Fault::Corrupt(victim, random.next_u64()))),
        1..=4 => {
            // Truncation mostly costs the directory, after which nothing is left to damage.
            let kinds = [
                Damage::Flip,
                Damage::Flip,
                Damage::Flip,
                Damage::Misdirect,
                Damage::Misdirect,
                Damage::MisdirectAway,
                Damage::Truncate,
            ];
            let aims = [
                Aim::Anywhere,
                Aim::AnywhereBeforeClose,
                Aim::Last,
                Aim::LastBeforeClose,
            ];
            let (damage, aim) = (pick(random, &kinds), pick(random, &aims));
            plan.push((at, Fault::Damage(victim, damage, aim, random.next_u64())));
        }
        5 | 6 => {
            // Damages the last slots of a replica that an election needs beside one that lags: the election must wait,
            // since the replica reports those slots as unreadable.
            let aim = Aim::LastBeforeClose;
            let lagging = pick(random, all);
            let cut_at = at - random.between(50_000, 400_000);
            for one in all.iter().filter(|one| **one != lagging && lagging != victim) {
                plan.push((cut_at, Fault::Cut(*one, lagging)));
            }
            plan.push((at, Fault::CrashLeader(UnsyncedWrite::Kept)));
            plan.push((at, Fault::Mend));
            plan.push((at, Fault::Damage(victim, Damage::Flip, aim, random.next_u64())));
            plan.push((at + random.between(1_000, 100_000), Fault::Start(victim)));
            plan.extend(all.iter().map(|one| (at + 3_000_000, Fault::Start(*one))));
        }
        7 => {
            // A replica that is catching up forgets early slots, while what it was sent is still on its way.
            let late = Weather {
                delay_us: (100, 200_000),
                loss_ppm: 0,
                duplicate_ppm: 500_000,
                replay_us_max: 3_000_000,
            };
            plan.push((at, Fault::Crash(victim, UnsyncedWrite::Kept)));
            plan.push((at, Fault::Weather(late)));
            plan.push((at + 1_000_000, Fault::Start(victim)));
            let again = at + 1_000_000 + random.between(50_000, 800_000);
            let aim = Aim::AnywhereBeforeClose;
            plan.push((again, Fault::Damage(victim, Damage::Flip, aim, random.next_u64())));
            plan.push((again + 1_000, Fault::Start(victim)));
            plan.push((again + 2_000_000, Fault::Weather(Weather::CALM)));
        }
        8 => plan.push((at, Fault::Wipe(victim))),
        _ => {
            // Restarts the replica in between: otherwise the copy would mostly be as good as the directory itself.
            let next_life = at + (back - at) / 2;
            plan.push((at, Fault::Backup(victim)));
            plan.push((next_life, Fault::Crash(victim, UnsyncedWrite::Kept)));
            plan.push((next_life, Fault::Start(victim)));
            plan.push((back, Fault::PutBack(victim)));
        }
    }
    plan.push((back, Fault::Start(victim)));
    // By then the replica is refused, and may not have caught up yet when the next fault strikes.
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

/// What somebody does to a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Incident {
    Wiped,
    PutBack,
    Copied,
}

/// Somebody wipes a replica's directory, puts an older copy back, or starts copies beside most originals, while all
/// other replicas are up and hear it. L10 holds for a copy only if it hears the peers that know better before they end.
/// So no other fault strikes around that moment, and no disk fails in the whole run: a failed disk records no start.
fn add_directory_incident(
    plan: &mut Plan,
    at: Micros,
    victim: ReplicaId,
    all: &[ReplicaId],
    incident: Incident,
) {
    let quiet = at.saturating_sub(4_000_000)..at + 4_000_000;
    plan.retain(|(when, fault)| {
        let fails_disk = matches!(
            fault,
            Fault::FailDisk(..) | Fault::FailOperation(..) | Fault::CrashAt(..)
        );
        !quiet.contains(when) && (incident == Incident::Wiped || !fails_disk)
    });
    plan.push((quiet.start, Fault::Backup(victim)));
    plan.extend([
        (quiet.start, Fault::Mend),
        (quiet.start, Fault::Weather(Weather::CALM)),
    ]);
    plan.extend(
        all.iter()
            .map(|one| (quiet.start + 1_000_000, Fault::Start(*one))),
    );
    match incident {
        Incident::Wiped => return plan.push((at, Fault::Wipe(victim))),
        Incident::Copied => {
            let copied = all.iter().take(all.len() / 2 + 1);
            return plan.extend(copied.map(|one| (at, Fault::Double(*one, DOUBLE_US))));
        }
        Incident::PutBack => {}
    }
    // The copy is of an earlier life than the one that the peers have heard: they know that it has lost something.
    plan.push((quiet.start + 1_500_000, Fault::Crash(victim, UnsyncedWrite::Kept)));
    plan.push((quiet.start + 1_700_000, Fault::Start(victim)));
    plan.push((at, Fault::Rollback(victim)));
}

fn draw_offset(random: &mut Random) -> i64 {
    match random.between(0, 4) {
        0 => random.between(0, 4_000) as i64 - 2_000,
        1 => random.between(0, 3_600_000) as i64,
        2 => 100 * 365 * 86_400_000,
        // 1970, or before: a machine without a battery.
        3 => -100 * 365 * 86_400_000,
        _ => -(random.between(0, 3_600_000) as i64),
    }
}

fn draw_weather(random: &mut Random) -> Weather {
    match random.between(0, 3) {
        0 => Weather::CALM,
        _ => Weather {
            delay_us: (100, random.between(200, 80_000)),
            loss_ppm: random.between(0, 200_000),
            duplicate_ppm: random.between(0, 200_000),
            replay_us_max: random.between(0, 4_000_000),
        },
    }
}

type Links = BTreeSet<(ReplicaId, ReplicaId)>;

fn links(all: &[ReplicaId], is_open: impl Fn(ReplicaId, ReplicaId) -> bool) -> Links {
    let pairs = all.iter().flat_map(|from| all.iter().map(move |to| (*from, *to)));
    pairs.filter(|(from, to)| is_open(*from, *to)).collect()
}

/// One replica alone, the others among themselves.
fn without(all: &[ReplicaId], one: ReplicaId) -> Links {
    links(all, |from, to| from != one && to != one)
}

/// Every replica hears the hub, and only the hub hears more: of five, no other has a quorum; of three, it is a chain.
fn around(all: &[ReplicaId], hub: ReplicaId) -> Links {
    links(all, |from, to| from == hub || to == hub)
}

fn draw_partition(random: &mut Random, all: &[ReplicaId]) -> Fault {
    let hub = pick(random, all);
    match random.between(0, 4) {
        0 => {
            // A replica has no line to itself.
            let from = place(random, all.len());
            let to = from + 1 + place(random, all.len() - 1);
            Fault::Cut(all[from], all[to % all.len()])
        }
        1 => Fault::Topology(without(all, hub)),
        2 => Fault::Topology(around(all, hub)),
        // A chain.
        3 => Fault::Topology(links(all, |from, to| from.0.abs_diff(to.0) == 1)),
        // Two sides.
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
    fn a_one_way_cut_lies_between_two_replicas_and_any_two() {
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

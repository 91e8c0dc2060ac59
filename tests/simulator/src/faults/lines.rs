//! Single lines between services and replicas that fail, and machines that stand still for long. A service then hears a
//! follower but not the leader, or is heard and does not hear; a process wakes to a world that has gone on.

use super::{Fault, Pace, Plan};
use crate::actors::ActorId;
use crate::chance::{pick, place};
use crate::schedule::Micros;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use synod_coordinator_core::random::Random;
use synod_proto::ids::ReplicaId;
use synod_proto::limits::WATERMARK_LAG_MS_DEFAULT;

/// Which way of a line between a service and a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Direction {
    /// What the service says.
    ToReplica,
    /// What the replica says.
    ToService,
    Both,
}

impl Direction {
    /// Whether it covers what goes to the replica, or what goes to the service.
    pub fn covers(self, is_to_replica: bool) -> bool {
        match self {
            Self::ToReplica => is_to_replica,
            Self::ToService => !is_to_replica,
            Self::Both => true,
        }
    }
}

/// Longer than any patience with a session.
const CUT_US_MAX: Micros = 8_000_000;
const CLOG_US_MAX: Micros = 5_000_000;
/// Longer than most deadlines of a run, and than every election.
const PAUSE_US_MAX: Micros = 10_000_000;

/// How long a service has to be away at least for the watermark to pass what it leaves open (T9).
const ABSENCE_US_MIN: Micros = (WATERMARK_LAG_MS_DEFAULT + 60_000) * 1_000;

/// Draws what befalls lines: in half of the runs, with at most `gap_us_max` between two.
pub fn draw(
    random: &mut Random,
    replicas: &BTreeSet<ReplicaId>,
    actors: &[ActorId],
    (length, gap_us_max): Pace,
) -> Plan {
    let all: Vec<ReplicaId> = replicas.iter().copied().collect();
    let mut plan = Vec::new();
    if random.between(0, 1) == 0 {
        return plan;
    }
    let has_cuts = random.between(0, 2) > 0;
    let mut at = 500_000;
    loop {
        at += random.between(50_000, gap_us_max);
        if at >= length {
            return plan;
        }
        let (actor, replica) = (pick(random, actors), pick(random, &all));
        let direction = pick(
            random,
            &[Direction::ToReplica, Direction::ToService, Direction::Both],
        );
        let (cut_us, clog_us) = (
            random.between(10_000, CUT_US_MAX),
            random.between(10_000, CLOG_US_MAX),
        );
        match random.between(0, 4) {
            0 | 1 => plan.push((at, Fault::ClogLine(actor, replica, clog_us))),
            _ if !has_cuts => {}
            // The replica goes on among its peers, and no service reaches it, or hears it.
            2 => plan.extend(
                actors
                    .iter()
                    .map(|actor| (at, Fault::CutLine(*actor, replica, direction, cut_us))),
            ),
            _ => plan.push((at, Fault::CutLine(actor, replica, direction, cut_us))),
        }
    }
}

/// Draws cuts between services that call each other, one way or both, in half of the runs. Both still reach the
/// coordinator, so that a call may be lost while its transaction goes on (T2, T4).
pub fn draw_calls(random: &mut Random, actors: &[ActorId], (length, gap_us_max): Pace) -> Plan {
    let mut plan = Vec::new();
    if actors.len() < 2 || random.between(0, 1) == 0 {
        return plan;
    }
    let mut at = 500_000;
    loop {
        at += random.between(50_000, 2 * gap_us_max);
        if at >= length {
            return plan;
        }
        let from = place(random, actors.len());
        let to = (from + 1 + place(random, actors.len() - 1)) % actors.len();
        let cut_us = random.between(10_000, CUT_US_MAX);
        plan.push((at, Fault::CutCalls(actors[from], actors[to], cut_us)));
        if random.between(0, 1) == 0 {
            plan.push((at, Fault::CutCalls(actors[to], actors[from], cut_us)));
        }
    }
}

/// Draws long pauses, of services and, if `replicas` has any, of replicas: in a third of the runs.
pub fn draw_pauses(
    random: &mut Random,
    replicas: &BTreeSet<ReplicaId>,
    actors: &[ActorId],
    (length, gap_us_max): Pace,
) -> Plan {
    let all: Vec<ReplicaId> = replicas.iter().copied().collect();
    let mut plan = Vec::new();
    if random.between(0, 2) > 0 {
        return plan;
    }
    let mut at = 500_000;
    loop {
        at += random.between(500_000, 2 * gap_us_max);
        if at >= length {
            return plan;
        }
        let pause_us = random.between(10_000, PAUSE_US_MAX);
        plan.push(match random.between(0, 2) {
            0 if !all.is_empty() => (at, Fault::Pause(pick(random, &all), pause_us)),
            _ => (at, Fault::PauseActor(pick(random, actors), pause_us)),
        });
    }
}

/// Cuts one of these services off from the coordinator, in a run that lasts long enough. The service still works for
/// the others, who commit what it has prepared. The commit waits for the service while the watermark goes on (T9).
pub fn draw_absence(
    random: &mut Random,
    replicas: &BTreeSet<ReplicaId>,
    actors: &[ActorId],
    length: Micros,
) -> Plan {
    let Some(latest) = length.checked_sub(ABSENCE_US_MIN) else {
        return Vec::new();
    };
    let actor = pick(random, actors);
    let at = random.between(0, latest);
    let away_us = random.between(ABSENCE_US_MIN, length - at);
    let cut = |replica: &ReplicaId| (at, Fault::CutLine(actor, *replica, Direction::Both, away_us));
    replicas.iter().map(cut).collect()
}

//! Failures of individual links between services and replicas, and long process pauses. A service may reach a
//! follower but not the leader, or send without receiving; a paused process resumes with stale state.

use super::{Fault, FaultPacing, FaultSchedule};
use crate::actors::ActorId;
use crate::rng::{pick, random_index};
use crate::schedule::Micros;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use synod_coordinator_core::random::Random;
use synod_proto::ids::ReplicaId;
use synod_proto::limits::DEFAULT_WATERMARK_LAG_MS;

/// Direction of a link between a service and a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LinkDirection {
    /// From the service to the replica.
    ToReplica,
    /// From the replica to the service.
    ToService,
    Both,
}

impl LinkDirection {
    /// Returns whether this includes the direction given by `is_to_replica`.
    pub fn covers(self, is_to_replica: bool) -> bool {
        match self {
            Self::ToReplica => is_to_replica,
            Self::ToService => !is_to_replica,
            Self::Both => true,
        }
    }
}

/// Longer than every session timeout.
const MAX_CUT_US: Micros = 8_000_000;
const MAX_STALL_US: Micros = 5_000_000;
/// Longer than most deadlines in a run, and than every election.
const MAX_PAUSE_US: Micros = 10_000_000;

/// Minimum outage of a service for the watermark to pass its unfinished transactions (T9).
pub const MIN_OUTAGE_US: Micros = (DEFAULT_WATERMARK_LAG_MS + 60_000) * 1_000;

/// Range of the time at which an outage begins: after the service has attached its database, and while the
/// bank still begins transactions.
const OUTAGE_START_US: (Micros, Micros) = (2_000_000, 15_000_000);

/// Generates client link faults for half of the runs, at most `max_gap_us` apart.
pub fn draw(
    random: &mut Random,
    replicas: &BTreeSet<ReplicaId>,
    actors: &[ActorId],
    (length, max_gap_us): FaultPacing,
) -> FaultSchedule {
    let all: Vec<ReplicaId> = replicas.iter().copied().collect();
    let mut plan = Vec::new();
    if random.between(0, 1) == 0 {
        return plan;
    }
    let has_cuts = random.between(0, 2) > 0;
    let mut at = 500_000;
    loop {
        at += random.between(50_000, max_gap_us);
        if at >= length {
            return plan;
        }
        let (actor, replica) = (pick(random, actors), pick(random, &all));
        let direction = pick(
            random,
            &[
                LinkDirection::ToReplica,
                LinkDirection::ToService,
                LinkDirection::Both,
            ],
        );
        let (cut_us, stall_us) = (
            random.between(10_000, MAX_CUT_US),
            random.between(10_000, MAX_STALL_US),
        );
        match random.between(0, 4) {
            0 | 1 => plan.push((at, Fault::StallClientLink(actor, replica, stall_us))),
            _ if !has_cuts => {}
            // The replica stays connected to its peers but is cut off from every service.
            2 => plan.extend(
                actors
                    .iter()
                    .map(|actor| (at, Fault::CutClientLink(*actor, replica, direction, cut_us))),
            ),
            _ => plan.push((at, Fault::CutClientLink(actor, replica, direction, cut_us))),
        }
    }
}

/// Generates one-way or two-way cuts between services that call each other, for half of the runs. Both still
/// reach the coordinator, so a call can be lost while its transaction continues (T2, T4).
pub fn draw_calls(
    random: &mut Random,
    actors: &[ActorId],
    (length, max_gap_us): FaultPacing,
) -> FaultSchedule {
    let mut plan = Vec::new();
    if actors.len() < 2 || random.between(0, 1) == 0 {
        return plan;
    }
    let mut at = 500_000;
    loop {
        at += random.between(50_000, 2 * max_gap_us);
        if at >= length {
            return plan;
        }
        let from = random_index(random, actors.len());
        let to = (from + 1 + random_index(random, actors.len() - 1)) % actors.len();
        let cut_us = random.between(10_000, MAX_CUT_US);
        plan.push((at, Fault::CutCalls(actors[from], actors[to], cut_us)));
        if random.between(0, 1) == 0 {
            plan.push((at, Fault::CutCalls(actors[to], actors[from], cut_us)));
        }
    }
}

/// Generates long pauses of services, and of the given `replicas`, for a third of the runs.
pub fn draw_pauses(
    random: &mut Random,
    replicas: &BTreeSet<ReplicaId>,
    actors: &[ActorId],
    (length, max_gap_us): FaultPacing,
) -> FaultSchedule {
    let all: Vec<ReplicaId> = replicas.iter().copied().collect();
    let mut plan = Vec::new();
    if random.between(0, 2) > 0 {
        return plan;
    }
    let mut at = 500_000;
    loop {
        at += random.between(500_000, 2 * max_gap_us);
        if at >= length {
            return plan;
        }
        let pause_us = random.between(10_000, MAX_PAUSE_US);
        plan.push(match random.between(0, 2) {
            0 if !all.is_empty() => (at, Fault::Pause(pick(random, &all), pause_us)),
            _ => (at, Fault::PauseActor(pick(random, actors), pause_us)),
        });
    }
}

/// Cuts one of these services off from the coordinator, if the run is long enough. The service still handles
/// calls from the others, which commit the branches that it prepares. Those commits stay undelivered while
/// the watermark advances (T9).
pub fn draw_outage(
    random: &mut Random,
    replicas: &BTreeSet<ReplicaId>,
    actors: &[ActorId],
    length: Micros,
) -> FaultSchedule {
    let at = random.between(OUTAGE_START_US.0, OUTAGE_START_US.1);
    if length < at + MIN_OUTAGE_US {
        return Vec::new();
    }
    let actor = pick(random, actors);
    let outage_us = random.between(MIN_OUTAGE_US, length - at);
    let cut = |replica: &ReplicaId| {
        (
            at,
            Fault::CutClientLink(actor, *replica, LinkDirection::Both, outage_us),
        )
    };
    replicas.iter().map(cut).collect()
}

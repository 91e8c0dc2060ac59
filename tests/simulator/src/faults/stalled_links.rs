//! Links that stall and then deliver everything they buffered, as with a full buffer or a route change.
//! Nothing is lost, so nothing is requested again, but leaders and voters receive stale messages.

use super::{Fault, FaultPacing, FaultSchedule};
use crate::rng::pick;
use crate::schedule::Micros;
use std::collections::BTreeSet;
use synod_coordinator_core::random::Random;
use synod_proto::ids::ReplicaId;

/// Longer than an election, so that buffered messages arrive under a new leader.
const MAX_LENGTH_US: Micros = 5_000_000;

/// Generates link stalls for half of the runs, at most `max_gap_us` apart.
pub fn draw(
    random: &mut Random,
    replicas: &BTreeSet<ReplicaId>,
    (length, max_gap_us): FaultPacing,
) -> FaultSchedule {
    let all: Vec<ReplicaId> = replicas.iter().copied().collect();
    let mut plan = Vec::new();
    if random.between(0, 1) == 0 {
        return plan;
    }
    let mut at = 500_000;
    loop {
        at += random.between(50_000, max_gap_us);
        if at >= length {
            return plan;
        }
        let (from, to) = (pick(random, &all), pick(random, &all));
        let stall_us = random.between(10_000, MAX_LENGTH_US);
        let others = all.iter().copied();
        match random.between(0, 3) {
            // All outgoing or all incoming links of one replica.
            0 => plan.extend(others.map(|to| (at, Fault::StallLink(from, to, stall_us)))),
            1 => plan.extend(others.map(|from| (at, Fault::StallLink(from, to, stall_us)))),
            _ => plan.push((at, Fault::StallLink(from, to, stall_us))),
        }
        plan.retain(|(_, fault)| !matches!(fault, Fault::StallLink(from, to, _) if from == to));
    }
}

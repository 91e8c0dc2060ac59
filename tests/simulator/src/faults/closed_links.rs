//! Connections that close although both replicas are running, as when a proxy restarts or a certificate expires.

use super::{Fault, FaultPacing, FaultSchedule};
use crate::rng::pick;
use crate::schedule::Micros;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use synod_coordinator_core::random::Random;
use synod_proto::ids::ReplicaId;

/// Longer than an election timeout.
const MAX_LENGTH_US: Micros = 1_000_000;

/// What happens when a replica dials its peer right after the connection has closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Redial {
    Accepted,
    /// The peer looks like a process that has exited.
    Refused,
}

/// Generates closed connections for a third of the runs, at most `max_gap_us` apart.
pub fn draw(
    random: &mut Random,
    replicas: &BTreeSet<ReplicaId>,
    (length, max_gap_us): FaultPacing,
) -> FaultSchedule {
    let all: Vec<ReplicaId> = replicas.iter().copied().collect();
    let mut plan = Vec::new();
    if random.between(0, 2) > 0 {
        return plan;
    }
    let mut at = 500_000;
    loop {
        at += random.between(50_000, max_gap_us);
        if at >= length {
            return plan;
        }
        let one = pick(random, &all);
        let redial = pick(random, &[Redial::Accepted, Redial::Refused]);
        let closed_us = random.between(1_000, MAX_LENGTH_US);
        let others = all
            .iter()
            .filter(|other| **other != one && random.between(0, 2) > 0);
        plan.extend(others.map(|other| (at, Fault::CloseLink(one, *other, redial, closed_us))));
    }
}

//! Membership changes under load: replicas join on new machines, are promoted, become leader, leave and
//! rejoin, and machines lose their disks. The cluster may reject a command that arrives at the wrong time.

use super::{Fault, FaultPacing, FaultSchedule};
use crate::rng::pick;
use crate::schedule::Micros;
use std::collections::BTreeSet;
use synod_coordinator_core::random::Random;
use synod_proto::ids::ReplicaId;

/// Most clusters have a leader by then.
const BEGIN_US: Micros = 1_500_000;

/// Delay between two commands for a joining replica, which has to catch up in the meantime.
const COMMAND_INTERVAL_US: (Micros, Micros) = (100_000, 1_500_000);

/// Generates the membership changes of a run, at most `max_gap_us` apart.
pub fn draw(
    random: &mut Random,
    replicas: &BTreeSet<ReplicaId>,
    (length, max_gap_us): FaultPacing,
) -> FaultSchedule {
    let all: Vec<ReplicaId> = replicas.iter().copied().collect();
    let mut plan = Vec::new();
    let mut at = BEGIN_US;
    while at < length {
        let id = pick(random, &all);
        match random.between(0, 11) {
            0..=2 => {
                join(random, &mut plan, at, id);
            }
            3 | 4 => plan.push((at, Fault::Remove(id))),
            5..=7 => {
                let joined_at = join(random, &mut plan, at, id);
                plan.push((joined_at, Fault::Remove(pick(random, &all))));
            }
            8 | 9 => plan.push((at, Fault::TransferLeadership(id))),
            _ => {
                plan.push((at, Fault::Wipe(id)));
                join(random, &mut plan, at, id);
            }
        }
        at += random.between(200_000, max_gap_us);
    }
    plan
}

/// Adds and promotes a replica, with one spare command in case another comes too early. Returns the time of
/// the last command.
fn join(random: &mut Random, plan: &mut FaultSchedule, at: Micros, id: ReplicaId) -> Micros {
    plan.push((at, Fault::Start(id)));
    let mut at = at;
    for _ in 0..3 {
        at += random.between(COMMAND_INTERVAL_US.0, COMMAND_INTERVAL_US.1);
        plan.push((at, Fault::Admit(id)));
    }
    at
}

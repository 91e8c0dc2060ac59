//! An operator changes the members while everything else goes on: replicas join on other machines, get a vote, lead,
//! leave and come back, and machines lose their disks. The cluster may refuse a command that comes at a wrong moment.

use super::{Fault, Pace, Plan};
use crate::chance::pick;
use crate::schedule::Micros;
use std::collections::BTreeSet;
use synod_coordinator_core::random::Random;
use synod_proto::ids::ReplicaId;

/// Most clusters have a leader by then.
const BEGIN_US: Micros = 1_500_000;

/// Between two commands about a replica that joins, which has to learn the log meanwhile.
const WORDS_US: (Micros, Micros) = (100_000, 1_500_000);

/// Draws the changes of a run, with at most `gap_us_max` between two.
pub fn draw(random: &mut Random, replicas: &BTreeSet<ReplicaId>, (length, gap_us_max): Pace) -> Plan {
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
            8 | 9 => plan.push((at, Fault::Lead(id))),
            _ => {
                plan.push((at, Fault::Wipe(id)));
                join(random, &mut plan, at, id);
            }
        }
        at += random.between(200_000, gap_us_max);
    }
    plan
}

/// Adds a replica and gives it a vote, with a command to spare, which may come too early. Returns when the last comes.
fn join(random: &mut Random, plan: &mut Plan, at: Micros, id: ReplicaId) -> Micros {
    plan.push((at, Fault::Start(id)));
    let mut at = at;
    for _ in 0..3 {
        at += random.between(WORDS_US.0, WORDS_US.1);
        plan.push((at, Fault::Admit(id)));
    }
    at
}

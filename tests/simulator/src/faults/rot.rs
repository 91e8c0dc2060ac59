//! Rot on all disks at once: small strikes, and restarts that read the damaged records. See `src/world/rot.rs`.

use super::{Fault, Pace, Plan};
use crate::chance::pick;
use crate::store::UnsyncedWrite;
use std::collections::BTreeSet;
use synod_coordinator_core::random::Random;
use synod_proto::ids::ReplicaId;

/// Draws the rot of a run: in half of those in which directories lose nothing otherwise.
pub fn draw(
    random: &mut Random,
    replicas: &BTreeSet<ReplicaId>,
    plan: &Plan,
    (length, gap_us_max): Pace,
) -> Plan {
    let mut rot = Vec::new();
    if random.between(0, 1) > 0 || plan.iter().any(|(_, fault)| fault.costs_records()) {
        return rot;
    }
    // A copy of a directory takes part once its original has ended, as any next process does: so no restarts then.
    let has_copies = plan.iter().any(|(_, fault)| matches!(fault, Fault::Double(..)));
    let all: Vec<ReplicaId> = replicas.iter().copied().collect();
    let mut at = random.between(500_000, 3_000_000);
    while at < length {
        let id = pick(random, &all);
        rot.push((at, Fault::Rot(id, random.next_u64())));
        // Only a start reads the latest records from the disk: a running process holds them in memory.
        if random.between(0, 2) == 0 && !has_copies {
            rot.push((at + 1_000, Fault::Crash(id, UnsyncedWrite::Kept)));
            rot.push((at + random.between(2_000, 500_000), Fault::Start(id)));
        }
        at += random.between(20_000, gap_us_max);
    }
    rot
}

//! Bit rot on all disks at once: small corruptions, and restarts that read the corrupt records. See
//! `src/world/corruption.rs`.

use super::{Fault, FaultPacing, FaultSchedule};
use crate::disk_model::UnsyncedWrite;
use crate::rng::pick;
use std::collections::BTreeSet;
use synod_coordinator_core::random::Random;
use synod_proto::ids::ReplicaId;

/// Generates bit rot for half of the runs that lose no synced data otherwise.
pub fn draw(
    random: &mut Random,
    replicas: &BTreeSet<ReplicaId>,
    plan: &FaultSchedule,
    (length, max_gap_us): FaultPacing,
) -> FaultSchedule {
    let mut bit_rot = Vec::new();
    if random.between(0, 1) > 0 || plan.iter().any(|(_, fault)| fault.loses_records()) {
        return bit_rot;
    }
    // A clone takes part once its original has exited, like any restarted process, so runs with clones get no
    // restarts.
    let has_copies = plan
        .iter()
        .any(|(_, fault)| matches!(fault, Fault::CloneReplica(..)));
    let all: Vec<ReplicaId> = replicas.iter().copied().collect();
    let mut at = random.between(500_000, 3_000_000);
    while at < length {
        let id = pick(random, &all);
        bit_rot.push((at, Fault::BitRot(id, random.next_u64())));
        // The latest records are read from disk only at startup; a running process has them in memory.
        if random.between(0, 2) == 0 && !has_copies {
            bit_rot.push((at + 1_000, Fault::Crash(id, UnsyncedWrite::Kept)));
            bit_rot.push((at + random.between(2_000, 500_000), Fault::Start(id)));
        }
        at += random.between(20_000, max_gap_us);
    }
    bit_rot
}

//! Election storms: each new leader is soon cut off in one direction while it is proposing. One slot then
//! holds different values from several ballots, each on a few replicas, and messages of old ballots arrive
//! during new ones. Randomly timed faults almost never cause this.

use super::{Fault, FaultSchedule};
use crate::disk_model::UnsyncedWrite;
use crate::network::NetworkConditions;
use crate::schedule::Micros;
use std::collections::BTreeSet;
use synod_coordinator_core::random::Random;
use synod_proto::ids::ReplicaId;

/// Services start early in a run, and a storm is harmless while nothing is proposed.
const MAX_BEGIN_US: Micros = 8_000_000;

/// Maximum time by which a burst of proposals precedes a fault, so that the proposals are still in flight.
const MAX_BURST_LEAD_US: Micros = 40_000;

/// Generates one or two storms for half of the runs.
pub fn draw(random: &mut Random, replicas: &BTreeSet<ReplicaId>, length: Micros) -> FaultSchedule {
    let mut plan = Vec::new();
    if random.between(0, 1) > 0 {
        return plan;
    }
    for _ in 0..random.between(1, 2) {
        let mut at = random.between(500_000, MAX_BEGIN_US.min(length));
        if random.between(0, 1) == 0 {
            plan.push((at, Fault::Network(draw_network_conditions(random))));
        }
        let max_pause_us = random.between(300_000, 1_500_000);
        let has_bursts = random.between(0, 3) > 0;
        for _ in 0..random.between(2, 12) {
            if has_bursts && random.between(0, 3) > 0 {
                let begin = at.saturating_sub(random.between(0, MAX_BURST_LEAD_US));
                let (count, gap_us) = (random.between(2, 24), random.between(200, 12_000));
                plan.push((begin, Fault::Burst(count, gap_us)));
            }
            plan.push(match random.between(0, 9) {
                0 => (at, Fault::Heal),
                1 | 2 => (at, Fault::CrashLeader(UnsyncedWrite::Lost)),
                _ => (at, Fault::IsolateLeader(random.next_u64())),
            });
            at += random.between(20_000, max_pause_us);
            plan.extend(replicas.iter().map(|one| (at, Fault::Start(*one))));
        }
        plan.push((at, Fault::Heal));
        plan.push((at, Fault::Network(NetworkConditions::HEALTHY)));
    }
    plan
}

/// Messages are delayed and duplicated but not lost, so that responses to earlier ballots arrive.
fn draw_network_conditions(random: &mut Random) -> NetworkConditions {
    NetworkConditions {
        delay_us: (100, random.between(1_000, 100_000)),
        loss_ppm: 0,
        duplicate_ppm: random.between(0, 600_000),
        max_replay_us: random.between(100_000, 2_000_000),
    }
}

//! The instances workload: several scripted participants attach one database, and an initiator calls all of
//! them. Outcomes go to the instance that voted, and to the others when it fails or omits an acknowledgement.

use super::Workload;
use super::scripted::resource;
use crate::actors::ActorId;
use crate::actors::initiator::{Initiator, InitiatorProfile};
use crate::actors::participant::{ParticipantProfile, ScriptedParticipant};
use crate::rng::random_u32;
use crate::run::RunSpec;
use crate::schedule::Micros;
use crate::world::World;
use synod_coordinator_core::random::Random;

/// One in this many seeds includes the workload.
const DRAWN_EVERY: u64 = 4;

/// Number of the shared database; above those of the scripted workload.
const DATABASE: u32 = 500;

/// The coverage points that any thousand seeds must reach.
pub(super) const REQUIRED: &[&str] = &[
    "commit sent to its voter",
    "abort sent to its voter",
    "commit sent to another instance",
    "abort sent to another instance",
    "unacknowledged commit resent to another instance",
];

pub(super) fn draw_size(seed: u64) -> u32 {
    let mut random = Random::new(seed ^ 0x726f_7574_6500);
    match random.between(1, DRAWN_EVERY) {
        1 => random_u32(&mut random, 2, 3),
        _ => 0,
    }
}

#[derive(Debug)]
pub(super) struct InstancesWorkload {
    instance_count: u32,
    transaction_count: u64,
    pause_us: (Micros, Micros),
}

impl InstancesWorkload {
    pub(super) fn new(spec: &RunSpec) -> Self {
        Self {
            instance_count: spec.sizes.instances,
            transaction_count: spec.transaction_count,
            pause_us: spec.pause_us,
        }
    }
}

impl Workload for InstancesWorkload {
    fn actor_count(&self) -> u32 {
        self.instance_count + 1
    }

    fn database_count(&self) -> u32 {
        self.instance_count
    }

    fn populate(&mut self, world: &mut World) {
        let replicas = world.replicas();
        let instance =
            || ScriptedParticipant::new(resource(DATABASE), replicas.clone(), ParticipantProfile::MIXED);
        let instances: Vec<ActorId> = (0..self.instance_count)
            .map(|_| world.add_actor(instance()))
            .collect();
        let profile = InitiatorProfile {
            pause_us: self.pause_us,
            ..InitiatorProfile::mixed(self.transaction_count)
        };
        world.add_actor(Initiator::new(replicas, instances, profile));
    }
}

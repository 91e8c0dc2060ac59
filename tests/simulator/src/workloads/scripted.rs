//! The scripted workload: participants and initiators that imitate the library. They are cheap to simulate
//! and behave worse than the library: they omit acknowledgements, and their messages are reordered.

use super::Workload;
use crate::actors::ActorId;
use crate::actors::initiator::{self, Initiator};
use crate::actors::participant::{self, ScriptedParticipant};
use crate::run::RunSpec;
use crate::schedule::Micros;
use crate::world::World;
use synod_proto::ids::ResourceId;

#[derive(Clone, Copy, Debug)]
pub struct ScriptedWorkload {
    participant_count: u32,
    initiator_count: u32,
    transaction_count: u64,
    pause_us: (Micros, Micros),
}

impl ScriptedWorkload {
    pub(super) fn new(spec: &RunSpec) -> Self {
        Self {
            participant_count: spec.participant_count,
            initiator_count: spec.initiator_count,
            transaction_count: spec.transaction_count,
            pause_us: spec.pause_us,
        }
    }
}

impl Workload for ScriptedWorkload {
    fn actor_count(&self) -> u32 {
        self.participant_count + self.initiator_count
    }

    fn database_count(&self) -> u32 {
        self.participant_count
    }

    fn populate(&mut self, world: &mut World) {
        let profile = initiator::InitiatorProfile {
            pause_us: self.pause_us,
            ..initiator::InitiatorProfile::mixed(self.transaction_count)
        };
        let participants = (self.participant_count, participant::ParticipantProfile::MIXED);
        populate(world, participants, (self.initiator_count, &profile));
    }
}

/// Adds participants and initiators to a world.
pub fn populate(
    world: &mut World,
    participants: (u32, participant::ParticipantProfile),
    initiators: (u32, &initiator::InitiatorProfile),
) -> (Vec<ActorId>, Vec<ActorId>) {
    let replicas = world.replicas();
    let called: Vec<ActorId> = (0..participants.0)
        .map(|number| {
            world.add_actor(ScriptedParticipant::new(
                resource(number),
                replicas.clone(),
                participants.1,
            ))
        })
        .collect();
    let calling = (0..initiators.0)
        .map(|_| {
            world.add_actor(Initiator::new(
                replicas.clone(),
                called.clone(),
                initiators.1.clone(),
            ))
        })
        .collect();
    (called, calling)
}

/// Returns the id of the `number`-th database.
pub fn resource(number: u32) -> ResourceId {
    ResourceId((0xda7a_0000_u128 + u128::from(number)).to_be_bytes())
}

//! Participants and initiators that imitate the library. They need little time, and behave worse than the library: they
//! forget acknowledgements, and what they send overtakes what they sent before.

use super::Workload;
use crate::actors::ActorId;
use crate::actors::initiator::{self, Initiator};
use crate::actors::participant::{self, Participant};
use crate::run::Draw;
use crate::schedule::Micros;
use crate::world::World;
use synod_proto::ids::ResourceId;

#[derive(Clone, Copy, Debug)]
pub struct Scripted {
    participant_count: u32,
    initiator_count: u32,
    transaction_count: u64,
    pause_us: (Micros, Micros),
}

impl Scripted {
    pub(super) fn new(draw: &Draw) -> Self {
        Self {
            participant_count: draw.participant_count,
            initiator_count: draw.initiator_count,
            transaction_count: draw.transaction_count,
            pause_us: draw.pause_us,
        }
    }
}

impl Workload for Scripted {
    fn actor_count(&self) -> u32 {
        self.participant_count + self.initiator_count
    }

    fn database_count(&self) -> u32 {
        self.participant_count
    }

    fn populate(&mut self, world: &mut World) {
        let habits = initiator::Habits {
            pause_us: self.pause_us,
            ..initiator::Habits::mixed(self.transaction_count)
        };
        let participants = (self.participant_count, participant::Habits::MIXED);
        populate(world, participants, (self.initiator_count, &habits));
    }
}

/// Adds participants and initiators to a world.
pub fn populate(
    world: &mut World,
    participants: (u32, participant::Habits),
    initiators: (u32, &initiator::Habits),
) -> (Vec<ActorId>, Vec<ActorId>) {
    let replicas = world.replicas();
    let called: Vec<ActorId> = (0..participants.0)
        .map(|number| {
            world.add_actor(Participant::new(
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

/// The id of the `number`-th database.
pub fn resource(number: u32) -> ResourceId {
    ResourceId((0xda7a_0000_u128 + u128::from(number)).to_be_bytes())
}

//! The observer workload, present in every run: one actor that queries other services' transactions.

use super::Workload;
use crate::actors::observer::ObserverActor;
use crate::world::World;

#[derive(Clone, Copy, Debug)]
pub struct ObserverWorkload;

impl Workload for ObserverWorkload {
    fn actor_count(&self) -> u32 {
        1
    }

    fn machine_count(&self) -> u32 {
        0
    }

    fn populate(&mut self, world: &mut World) {
        let replicas = world.replicas();
        world.add_actor(ObserverActor::new(replicas));
    }
}

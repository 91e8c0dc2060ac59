//! One stranger, in every run, that asks about the transactions of others.

use super::Workload;
use crate::actors::stranger::Stranger;
use crate::world::World;

#[derive(Clone, Copy, Debug)]
pub struct OneStranger;

impl Workload for OneStranger {
    fn actor_count(&self) -> u32 {
        1
    }

    fn machine_count(&self) -> u32 {
        0
    }

    fn populate(&mut self, world: &mut World) {
        let replicas = world.replicas();
        world.add_actor(Stranger::new(replicas));
    }
}

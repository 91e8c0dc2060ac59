//! An operator of outboxes: has services look at their dead letters, from time to time.

use super::{Actor, ActorId, Scene, Speech, service};
use crate::schedule::Micros;

/// The pauses between two looks.
const LOOK_US: (Micros, Micros) = (500_000, 6_000_000);

#[derive(Debug)]
pub struct LetterOperator {
    services: Vec<ActorId>,
}

impl LetterOperator {
    /// An operator who looks after these services.
    pub fn new(services: Vec<ActorId>) -> Self {
        Self { services }
    }

    fn look_later(scene: &mut Scene<'_>) {
        let pause = scene.random.between(LOOK_US.0, LOOK_US.1);
        scene.wake_after(pause, 1);
    }
}

impl Actor for LetterOperator {
    fn on_start(&mut self, scene: &mut Scene<'_>) {
        Self::look_later(scene);
    }

    fn on_wake(&mut self, scene: &mut Scene<'_>, _token: u64) {
        for service in &self.services {
            scene.say(*service, Speech::Service(Box::new(service::Message::Operate)));
        }
        Self::look_later(scene);
    }
}

//! An outbox operator that periodically makes services process their dead letters.

use super::{Actor, ActorContext, ActorId, ActorMessage, service};
use crate::schedule::Micros;

/// Range of the interval between two inspections.
const POLL_INTERVAL_US: (Micros, Micros) = (500_000, 6_000_000);

#[derive(Debug)]
pub struct DeadLetterOperator {
    services: Vec<ActorId>,
}

impl DeadLetterOperator {
    /// Creates an operator for these services.
    pub fn new(services: Vec<ActorId>) -> Self {
        Self { services }
    }

    fn schedule_poll(context: &mut ActorContext<'_>) {
        let pause = context.random.between(POLL_INTERVAL_US.0, POLL_INTERVAL_US.1);
        context.wake_after(pause, 1);
    }
}

impl Actor for DeadLetterOperator {
    fn on_start(&mut self, context: &mut ActorContext<'_>) {
        Self::schedule_poll(context);
    }

    fn on_wake(&mut self, context: &mut ActorContext<'_>, _token: u64) {
        for service in &self.services {
            context.send(
                *service,
                ActorMessage::Service(Box::new(service::ServiceMessage::ProcessDeadLetters)),
            );
        }
        Self::schedule_poll(context);
    }
}

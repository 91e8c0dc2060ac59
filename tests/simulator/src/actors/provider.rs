//! A model of a provider that can try, confirm and cancel, but not prepare. It records what it receives. Until the
//! faults stop, it also loses, delays and rejects requests.

use super::databases::RowState;
use super::service::{ServiceMessage, SharedStepHistory};
use super::{Actor, ActorContext, ActorId, ActorMessage};
use crate::rng::{index_of, pick};
use crate::schedule::Micros;
use synod_participant_core::step::{Phase, StepId};
use synod_proto::message::{Delivery, SendError, SendErrorKind};

/// Maximum delay of a slow try, which often succeeds, and of one that arrives after most deadlines.
const SLOW_US: Micros = 700_000;
const LATE_US: Micros = 10_000_000;

/// Share of the confirms and cancels that fail, in parts per million.
const FAILURE_PPM: u64 = 100_000;

#[derive(Debug)]
pub struct Provider {
    history: SharedStepHistory,
    /// The tries that were delayed, with their callers. A timer's token is an index.
    delayed: Vec<(ActorId, StepId)>,
    is_quiescing: bool,
}

impl Provider {
    pub fn new(history: SharedStepHistory) -> Self {
        Self {
            history,
            delayed: Vec::new(),
            is_quiescing: false,
        }
    }

    fn on_try(&mut self, context: &mut ActorContext<'_>, from: ActorId, id: StepId) {
        let max_delay_us = match context.random.between(0, 49) {
            _ if self.is_quiescing => return self.perform_try(context, Some(from), id, true),
            0 => return self.history.borrow_mut().count("try lost"),
            1 => return self.perform_try(context, None, id, true),
            2..=4 => return self.perform_try(context, Some(from), id, false),
            5 => LATE_US,
            6..=10 => SLOW_US,
            _ => 1,
        };
        let delay = context.random.between(1, max_delay_us);
        context.wake_after(delay, self.delayed.len() as u64);
        self.delayed.push((from, id));
    }

    /// Without a `caller`, the response is lost.
    fn perform_try(
        &self,
        context: &mut ActorContext<'_>,
        caller: Option<ActorId>,
        id: StepId,
        has_funds: bool,
    ) {
        let mut history = self.history.borrow_mut();
        let is_cancelled = history.step(id).accepted_at(Phase::Cancel).is_some();
        if is_cancelled {
            history.count("try after cancel");
        }
        let is_accepted = has_funds && !is_cancelled;
        history.note_received(id, Phase::Try, is_accepted);
        match caller {
            Some(caller) => send(context, caller, ServiceMessage::Tried { id, is_accepted }),
            None => history.count("response to a try lost"),
        }
    }

    /// Handles a confirm or cancel, and checks what must hold at that moment.
    fn on_delivery(&self, context: &mut ActorContext<'_>, delivery: &Delivery) -> Result<(), SendError> {
        let (phase, id): (Phase, StepId) =
            serde_json::from_slice(&delivery.body).expect("the body is a phase and an id");
        let mut history = self.history.borrow_mut();
        let step = history.step(id).clone();
        let state = context.databases.state(step.resource, step.branch);
        let violation = if delivery.id != id.idempotency_key(phase) {
            Some("has a message whose id is not its idempotency key")
        } else if phase == Phase::Confirm && state != Some(RowState::Committed) {
            Some("was confirmed before its branch committed")
        } else if phase == Phase::Cancel && step.has_succeeded && state == Some(RowState::Prepared) {
            Some("was cancelled although its branch is prepared")
        } else {
            None
        };
        if let Some(text) = violation {
            let text = format!("step {id} {text}: {step:?}");
            context.databases.note_violation(text);
        }

        let fails = !self.is_quiescing && context.happens(FAILURE_PPM);
        history.note_received(id, phase, !fails);
        if fails {
            use SendErrorKind::{Permanent, Rejected, Unavailable};
            let kind = pick(context.random, &[Unavailable, Rejected, Rejected, Permanent]);
            if (phase, kind) == (Phase::Confirm, Permanent) {
                history.count("confirm rejected permanently");
            }
            return Err(SendError::new(kind, "the provider failed"));
        }
        history.count(match phase {
            _ if step.accepted_at(phase).is_some() => "duplicate confirm or cancel",
            Phase::Confirm => "confirm",
            _ if step.received_at(Phase::Try).is_none() => "cancel without try",
            _ if step.has_succeeded => "cancel after a successful try",
            _ => "cancel after a failed try",
        });
        Ok(())
    }
}

fn send(context: &mut ActorContext<'_>, to: ActorId, message: ServiceMessage) {
    context.send(to, ActorMessage::Service(Box::new(message)));
}

impl Actor for Provider {
    fn on_start(&mut self, _context: &mut ActorContext<'_>) {}

    fn on_message(&mut self, context: &mut ActorContext<'_>, from: ActorId, message: ActorMessage) {
        let ActorMessage::Service(message) = message else {
            return;
        };
        match *message {
            ServiceMessage::Try { id } => self.on_try(context, from, id),
            ServiceMessage::Deliver { number, run } => {
                let result = run.iter().enumerate().try_for_each(|(index, delivery)| {
                    let result = self.on_delivery(context, delivery);
                    result.map_err(|error| error.after(index))
                });
                send(context, from, ServiceMessage::Delivered { number, result });
            }
            _ => {}
        }
    }

    fn on_wake(&mut self, context: &mut ActorContext<'_>, token: u64) {
        let (caller, id) = self.delayed[index_of(token, self.delayed.len())];
        self.perform_try(context, Some(caller), id, true);
    }

    fn on_quiesce(&mut self) {
        self.is_quiescing = true;
    }
}

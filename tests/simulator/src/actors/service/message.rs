//! Messages between services.

use super::{CallResponse, CallWork};
use synod_participant_core::call_context::CallContext;
use synod_participant_core::step::StepId;
use synod_proto::message::{Delivery, SendError};

/// A message between services that use the participant library.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ServiceMessage {
    /// A request to perform work in a transaction.
    Request {
        /// The caller's id for this attempt.
        number: u64,
        context: CallContext,
        work: CallWork,
    },
    Response {
        number: u64,
        response: CallResponse,
    },
    /// The caller has stopped waiting for an attempt.
    CallerGone {
        number: u64,
    },
    /// A relay's call to an inbox or the provider. An empty run only checks that the receiver is reachable.
    Deliver {
        /// The relay's id for this call.
        number: u64,
        run: Vec<Delivery>,
    },
    /// The response to [`Deliver`](Self::Deliver).
    Delivered {
        number: u64,
        result: Result<(), SendError>,
    },
    /// Instructs the service to process its dead letters.
    ProcessDeadLetters,
    /// A step's try, sent to the provider.
    Try {
        id: StepId,
    },
    /// The response to [`Try`](Self::Try).
    Tried {
        id: StepId,
        is_accepted: bool,
    },
}

//! Messages between services.

use super::{CallResponse, CallWork, StreamFrame};
use synod_participant_core::call_context::CallContext;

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
    /// A frame on a relay stream.
    Frame {
        /// Stream id, assigned by the relay.
        stream: u64,
        /// Sequence number of the frame in its direction, starting at 0.
        number: u64,
        frame: StreamFrame,
    },
    /// Keep-alive on a relay stream.
    StreamAlive {
        stream: u64,
        /// Number of frames that the sender has sent.
        count: u64,
        /// Whether the recipient is the inbox.
        is_to_inbox: bool,
    },
    /// A relay stream has closed.
    StreamLost {
        stream: u64,
        /// Whether the recipient is the inbox.
        is_to_inbox: bool,
    },
    /// Instructs the service to process its dead letters.
    ProcessDeadLetters,
}

//! What services say to each other.

use super::{Answered, Frame, Work};
use synod_participant_core::arrival::CallContext;

/// What services over the library say to each other.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Message {
    /// Do a piece of work under a transaction.
    Request {
        /// The caller's number for this attempt.
        number: u64,
        context: CallContext,
        work: Work,
    },
    Answer {
        number: u64,
        answered: Answered,
    },
    /// The caller of an attempt waits no longer.
    Gone {
        number: u64,
    },
    /// A frame on a stream of messages.
    Frame {
        /// The stream, as its relay numbers it.
        stream: u64,
        /// The frame's number in its direction, from 0.
        number: u64,
        frame: Frame,
    },
    /// The other end of a stream of messages is there.
    StreamAlive {
        stream: u64,
        /// How many frames it has sent.
        count: u64,
        /// Whether it is the inbox that is told.
        is_to_inbox: bool,
    },
    /// A stream of messages is gone.
    StreamLost {
        stream: u64,
        /// Whether it is the inbox that is told.
        is_to_inbox: bool,
    },
    /// Look at the dead letters.
    Operate,
}

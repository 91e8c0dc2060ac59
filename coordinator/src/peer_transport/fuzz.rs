//! The entry points of a fuzz target in `tests/fuzz`.

use super::frames::{FrameReader, MAX_HANDSHAKE_BYTES};
use super::message::TransportMessage;
use bytes::Bytes;
use futures::FutureExt as _;
use synod_coordinator_core::paxos::PeerMessage;
use synod_proto::codec;

/// Reads a connection's frames up to the first invalid one, and returns the Paxos messages among them.
///
/// # Panics
/// Panics if a message does not round-trip.
pub fn read_frames(bytes: &[u8]) -> Vec<PeerMessage> {
    let mut frames = FrameReader::new(bytes);
    let mut messages = Vec::new();
    while let Some(Ok(Some(message))) = frames.next(MAX_HANDSHAKE_BYTES).now_or_never() {
        assert_eq!(codec::decode(&codec::encode(&message)).as_ref(), Ok(&message));
        if let TransportMessage::Paxos(message) = message {
            messages.push(message);
        }
    }
    messages
}

/// Encodes the contents of a frame.
#[must_use]
pub fn encode_message(message: PeerMessage) -> Bytes {
    codec::encode(&TransportMessage::Paxos(message))
}

//! Helpers that build ids and the expected errors for malformed messages.

use bytes::Bytes;
use synod_proto::ids::{Gtid, UnixMillis};
use synod_proto::wire::{MalformedMessage, MalformedReason};

pub(crate) fn id() -> Bytes {
    Bytes::from_static(&[0x42; 16])
}

pub(crate) fn gtid() -> Bytes {
    Gtid::new(UnixMillis(1_645_557_742_000), [7; 10]).into()
}

pub(crate) fn malformed(field: &'static str, reason: MalformedReason) -> MalformedMessage {
    MalformedMessage { field, reason }
}

pub(crate) fn missing(field: &'static str) -> MalformedMessage {
    malformed(field, MalformedReason::Missing)
}

pub(crate) fn unknown(field: &'static str, value: i64) -> MalformedMessage {
    malformed(field, MalformedReason::Unknown { value })
}

/// Returns the error for an id of the wrong length.
pub(crate) fn length(field: &'static str, actual: usize) -> MalformedMessage {
    let expected = 16;
    malformed(field, MalformedReason::Length { expected, actual })
}

/// Returns the error for exceeding a limit by one.
pub(crate) fn limit(field: &'static str, unit: &'static str, max: usize) -> MalformedMessage {
    let actual = max + 1;
    malformed(field, MalformedReason::Limit { unit, max, actual })
}

//! What malformed messages are refused with, and the ids in them.

use bytes::Bytes;
use synod_proto::ids::{Gtid, UnixMillis};
use synod_proto::wire::{Malformed, Reason};

pub(crate) fn id() -> Bytes {
    Bytes::from_static(&[0x42; 16])
}

pub(crate) fn gtid() -> Bytes {
    Gtid::new(UnixMillis(1_645_557_742_000), [7; 10]).into()
}

pub(crate) fn malformed(field: &'static str, reason: Reason) -> Malformed {
    Malformed { field, reason }
}

pub(crate) fn missing(field: &'static str) -> Malformed {
    malformed(field, Reason::Missing)
}

pub(crate) fn unknown(field: &'static str, value: i64) -> Malformed {
    malformed(field, Reason::Unknown { value })
}

/// An id of another length.
pub(crate) fn length(field: &'static str, actual: usize) -> Malformed {
    let expected = 16;
    malformed(field, Reason::Length { expected, actual })
}

/// One more than there may be.
pub(crate) fn limit(field: &'static str, unit: &'static str, max: usize) -> Malformed {
    let actual = max + 1;
    malformed(field, Reason::Limit { unit, max, actual })
}

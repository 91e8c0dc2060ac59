//! What a client that is not part of the transaction learns about an error.

use super::text::error_message;
use super::{BarrierError, ErrorClass, caused_by};
use crate::random::random_u64;

/// Logs an error under a new reference, and returns a message with only that reference. The error's own text can name hosts,
/// databases and other users' transactions.
pub(crate) fn public_message(error: &(dyn std::error::Error + 'static)) -> String {
    let reference = format!("{:016x}", random_u64());
    tracing::warn!(reference, error = error_message(error), "a request failed");
    format!("the request failed; reference {reference}")
}

/// Returns whether the error describes only the client's own request, such as a missing header or a cancelled step.
pub(crate) fn is_addressed_to_client(error: &(dyn std::error::Error + 'static)) -> bool {
    let is_barriers_refusal =
        |error: &BarrierError| !matches!(error, BarrierError::Resource(_) | BarrierError::Invalid(_));
    ErrorClass::of(error) == ErrorClass::InvalidRequest || caused_by(error).is_some_and(is_barriers_refusal)
}

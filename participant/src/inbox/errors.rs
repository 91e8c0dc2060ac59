//! What a handler's error, or its database's, means for the message.

use std::error::Error;

#[cfg(any(feature = "postgres", feature = "mysql"))]
use crate::error::sql::{is_fault_of_handler, is_rejected_login, read_cause};
use crate::error::text::error_message;
use crate::error::{BoxError, ErrorClass};
use crate::outbox::SendError;
use crate::resource::{ResourceError, RetryAdvice};

/// Determines whether a handler's error counts as an attempt.
#[must_use]
pub fn classify_handler_error(error: BoxError) -> SendError {
    let error = ResourceError::from_driver_error(error).map_or_else(|error| error, BoxError::from);
    if let Some(error) = error.downcast_ref::<SendError>() {
        return error.clone();
    }
    let reason = error_message(&*error);
    #[cfg(any(feature = "postgres", feature = "mysql"))]
    if read_cause(&*error, |cause| {
        cause.as_database_error().is_some_and(is_rejected_login)
    }) == Some(true)
    {
        return SendError::unavailable(format!("the handler cannot log in to a database: {reason}"));
    }
    match is_transient(&*error) {
        true => SendError::unavailable(format!("the handler got a retryable error: {reason}")),
        false => SendError::rejected(reason),
    }
}

pub(super) fn classify_commit_error(error: &ResourceError) -> SendError {
    match is_transient(error) {
        true => database_unavailable(error),
        // The handler violated a deferred constraint, ended the transaction, or ignored an error that had ended it.
        false => SendError::rejected(format!("cannot commit the handler's transaction: {error}")),
    }
}

pub(crate) fn database_unavailable(error: &ResourceError) -> SendError {
    SendError::unavailable(format!("the inbox's database is unavailable: {error}"))
}

/// Returns whether the same work may succeed later: after a lock wait, a conflict or an outage.
fn is_transient(error: &(dyn Error + 'static)) -> bool {
    #[cfg(any(feature = "postgres", feature = "mysql"))]
    if read_cause(error, is_fault_of_handler) == Some(true) {
        return false;
    }
    match crate::error::caused_by::<ResourceError>(error) {
        None => ErrorClass::of(error) == ErrorClass::Transient,
        // `RolledBack` means that the handler ignored an earlier error, or abandoned a query.
        Some(ResourceError::RolledBack { .. }) => false,
        Some(ResourceError::Closed) => true,
        Some(error) => error.retry_advice() != RetryAdvice::Permanent,
    }
}

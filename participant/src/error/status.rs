//! The gRPC status of a resource manager error, for the library's own services and the gRPC adapter.

use std::sync::Arc;

use tonic::{Code, Status};

use super::text::error_message;
use super::{ResourceError, RetryAdvice};

/// Maps a resource manager error to a gRPC code: `ABORTED` if a new transaction may succeed.
pub(crate) fn resource_code(error: &ResourceError) -> Code {
    match (error, error.retry_advice()) {
        (ResourceError::DeadlineExceeded, _) => Code::DeadlineExceeded,
        (_, RetryAdvice::RetryTransaction) => Code::Aborted,
        (ResourceError::Closed, _) | (_, RetryAdvice::RetryCall | RetryAdvice::Reopen) => Code::Unavailable,
        (_, RetryAdvice::Permanent) => Code::FailedPrecondition,
    }
}

pub(crate) fn resource_status(error: ResourceError) -> Status {
    let mut status = Status::new(resource_code(&error), error_message(&error));
    status.set_source(Arc::new(error));
    status
}

//! The errors with which the agent replies.

use std::error::Error;
use std::fmt::Display;

use http::StatusCode;
use serde::Serialize;
use synod_proto::text::truncate_to;

use crate::error::text::error_message;
use crate::error::{ErrorClass, caused_by, http_status};
use crate::resource::ResourceError;
use crate::steps::BarrierError;
use crate::stores::sql::ReplicationError;
use crate::transaction;

/// The limit of an error's message, which may quote a field of the request. None of the agent's own texts reaches it.
const MAX_FAILURE_BYTES: usize = 16 << 10;

/// The error in a reply.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "Failure"))]
pub(super) struct FailureReply {
    pub(super) error: FailureKind,
    /// The HTTP status with which the application should respond.
    pub(super) status: u16,
    pub(super) message: String,
    /// Set if the agent knows the cause better than the application does.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) reason: Option<Reason>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub(super) enum FailureKind {
    Retry,
    Failed,
    InDoubt,
}

/// The causes that a program can test for. The last five are a barrier's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub(super) enum Reason {
    Deadline,
    Overlap,
    Deadlock,
    Sibling,
    Overload,
    Cancelled,
    Confirmed,
    NotTried,
    Mismatch,
    Expired,
}

impl FailureReply {
    pub(super) fn new(status: StatusCode, message: impl Display) -> Self {
        Self {
            error: match status {
                StatusCode::SERVICE_UNAVAILABLE => FailureKind::Retry,
                _ => FailureKind::Failed,
            },
            status: status.as_u16(),
            message: truncate_to(message.to_string(), MAX_FAILURE_BYTES),
            reason: None,
        }
    }

    /// Reports a bug or a wrong configuration.
    pub(super) fn invalid(message: impl Display) -> Self {
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, message)
    }

    pub(super) fn retry(message: impl Display) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, message)
    }

    pub(super) fn because(mut self, reason: Reason) -> Self {
        self.reason = Some(reason);
        self
    }

    /// Unlike a transaction, the request is safe to repeat, and the repetition reports its result.
    pub(super) fn barrier_in_doubt(cause: impl Display) -> Self {
        Self {
            error: FailureKind::InDoubt,
            ..Self::retry(format!(
                "the step's request may have taken effect, so repeat it: {cause}"
            ))
        }
    }

    pub(super) fn of_barrier(error: BarrierError) -> Self {
        let reason = match error {
            BarrierError::Cancelled => Reason::Cancelled,
            BarrierError::Confirmed => Reason::Confirmed,
            BarrierError::NotTried => Reason::NotTried,
            BarrierError::Mismatch => Reason::Mismatch,
            BarrierError::Expired => Reason::Expired,
            BarrierError::Resource(ResourceError::Unavailable(cause)) if cause.is::<ReplicationError>() => {
                return Self::barrier_in_doubt(cause);
            }
            error => return error.into(),
        };
        Self::new(StatusCode::CONFLICT, error).because(reason)
    }
}

impl<E: Error + 'static> From<E> for FailureReply {
    fn from(error: E) -> Self {
        let mut failure = Self::new(
            http_status(&error as &(dyn Error + 'static)),
            error_message(&error),
        );
        match ErrorClass::of(&error) {
            ErrorClass::MayHaveCommitted => failure.error = FailureKind::InDoubt,
            ErrorClass::DeadlineExceeded => failure.reason = Some(Reason::Deadline),
            _ => {}
        }
        match caused_by(&error) {
            Some(transaction::Error::Overlap(_)) => failure.reason = Some(Reason::Overlap),
            Some(transaction::Error::Deadlock(_)) => failure.reason = Some(Reason::Deadlock),
            Some(transaction::Error::SiblingLock) => failure.reason = Some(Reason::Sibling),
            _ => {}
        }
        failure
    }
}

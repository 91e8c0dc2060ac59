//! Conversion of errors to gRPC statuses.

use std::sync::Arc;

use synod_proto::ids::CallId;
use tonic::metadata::{BinaryMetadataValue, MetadataMap};
use tonic::{Code, Status};

use crate::error::status::{resource_code, resource_status};
use crate::error::text::error_message;
use crate::error::{BoxError, ResourceError, caused_by};
use crate::outbox::PublishError;
use crate::transaction::{Error, MayHaveCommitted, Retryable};

/// Metadata key under which the caller's channel stores the call id, for `discard`. It is never sent.
pub(super) const CALL_KEY: &str = "synod-call-bin";

/// Converts an error to a status whose code tells the caller whether to retry:
/// `query.execute(&mut *tx).await.map_err(synod::grpc::status)?`.
///
/// A `Status` is returned unchanged. An error after which a transaction may have committed becomes `UNKNOWN`,
/// and a retryable one `ABORTED` or `UNAVAILABLE`. Other errors get the code of the error that caused them, if
/// it has one, or `FAILED_PRECONDITION`.
pub fn status(error: impl Retryable + Into<BoxError>) -> Status {
    let is_retryable = error.is_retryable();
    let error = match error.into().downcast::<Status>() {
        Ok(status) => return *status,
        Err(error) => error,
    };
    let cause = caused_by(&*error).map(error_code);
    let cause = cause.or_else(|| caused_by(&*error).map(resource_code));
    let cause = cause.or_else(|| caused_by(&*error).map(Status::code));
    let code = match cause {
        _ if caused_by::<MayHaveCommitted>(&*error).is_some() => Code::Unknown,
        Some(code) if is_retryable == matches!(code, Code::Aborted | Code::Unavailable) => code,
        _ if is_retryable => Code::Aborted,
        _ => Code::FailedPrecondition,
    };
    let mut status = Status::new(code, error_message(&*error));
    status.set_source(Arc::from(error));
    status
}

/// See [Status codes](crate::grpc#status-codes).
impl From<Error> for Status {
    fn from(error: Error) -> Self {
        let call = error.call();
        let mut status = status(error);
        if let Some(call) = call {
            write_call(status.metadata_mut(), call);
        }
        status
    }
}

impl From<ResourceError> for Status {
    fn from(error: ResourceError) -> Self {
        resource_status(error)
    }
}

impl From<PublishError> for Status {
    fn from(error: PublishError) -> Self {
        let code = match error {
            PublishError::NoRoute { .. } => Code::FailedPrecondition,
            PublishError::TooLarge { .. } | PublishError::Invalid(_) => Code::InvalidArgument,
            PublishError::Resource(error) => return error.into(),
        };
        let mut status = Self::new(code, error_message(&error));
        status.set_source(Arc::new(error));
        status
    }
}

fn error_code(error: &Error) -> Code {
    match error {
        Error::Resource { source, .. } => resource_code(source),
        Error::Unavailable(_) | Error::Overloaded(_) => Code::Unavailable,
        Error::InvalidContext(_) => Code::InvalidArgument,
        Error::DeadlineExceeded { .. } => Code::DeadlineExceeded,
        Error::Panicked(_) => Code::Internal,
        _ if error.is_retryable() => Code::Aborted,
        _ => Code::FailedPrecondition,
    }
}

pub(super) fn write_call(metadata: &mut MetadataMap, call: CallId) {
    metadata.insert_bin(CALL_KEY, BinaryMetadataValue::from_bytes(&call.0.to_be_bytes()));
}

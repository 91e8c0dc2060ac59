//! Conversion of errors to gRPC statuses.

use std::sync::Arc;

use synod_proto::ids::CallId;
use tonic::metadata::{BinaryMetadataValue, MetadataMap};
use tonic::{Code, Status};

use crate::error::status::{resource_code, resource_status};
use crate::error::text::error_message;
use crate::error::{AsError, BoxError, ErrorClass, PublishError, ResourceError, caused_by};
use crate::transaction::Error;

/// Metadata key under which the caller's channel stores the call id, for `discard`. It is never sent.
pub(super) const CALL_KEY: &str = "synod-call-bin";

/// Converts an error to a status whose code tells the caller whether to retry:
/// `query.execute(&mut *tx).await.map_err(synod::grpc::status)?`.
///
/// A `Status` is returned unchanged. An error after which a transaction may have committed becomes `UNKNOWN`,
/// and a [retryable](crate::is_retryable) one `ABORTED` or `UNAVAILABLE`. Other errors get the code of the error that
/// caused them, if it has one, or `FAILED_PRECONDITION`.
pub fn status<M>(error: impl AsError<M> + Into<BoxError>) -> Status {
    // Before the conversion, which hides the outermost error of an `anyhow::Error`.
    let (class, cause) = (ErrorClass::of(error.as_error()), cause_code(error.as_error()));
    let error = match error.into().downcast::<Status>() {
        Ok(status) => return *status,
        Err(error) => error,
    };
    let is_retryable = class == ErrorClass::Transient;
    let code = match (class, cause) {
        (ErrorClass::MayHaveCommitted, _) => Code::Unknown,
        (_, Some(code)) if is_retryable == matches!(code, Code::Aborted | Code::Unavailable) => code,
        (ErrorClass::Transient, _) => Code::Aborted,
        (ErrorClass::DeadlineExceeded, _) => Code::DeadlineExceeded,
        (ErrorClass::InvalidRequest, _) => Code::InvalidArgument,
        (ErrorClass::Rejected | ErrorClass::Permanent, _) => Code::FailedPrecondition,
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

/// Returns the code of the error's cause, if that is more specific than its class.
fn cause_code(error: &(dyn std::error::Error + 'static)) -> Option<Code> {
    match caused_by(error) {
        Some(Error::Unavailable(_) | Error::Overloaded(_)) => Some(Code::Unavailable),
        Some(Error::Panicked(_) | Error::Overlap(_)) => Some(Code::Internal),
        _ => (caused_by(error).map(resource_code)).or_else(|| caused_by(error).map(Status::code)),
    }
}

pub(super) fn write_call(metadata: &mut MetadataMap, call: CallId) {
    metadata.insert_bin(CALL_KEY, BinaryMetadataValue::from_bytes(&call.0.to_be_bytes()));
}

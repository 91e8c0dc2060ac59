//! Converts branch errors to gRPC statuses.

use std::sync::Arc;

use synod_proto::ids::CallId;
use tonic::Status;
use tonic::metadata::BinaryMetadataValue;

use super::headers::CALL_KEY;
use crate::error::{BranchError, BranchFailure};
use crate::transaction::failure_code;

impl From<BranchFailure> for Status {
    fn from(failure: BranchFailure) -> Self {
        // A status returned by the method is passed to the caller unchanged.
        if let BranchFailure::Rejected(error) = &failure
            && let Some(status) = error.downcast_ref::<Self>()
        {
            return status.clone();
        }
        let mut status = Self::new(failure_code(&failure), failure.reason());
        status.set_source(Arc::new(failure));
        status
    }
}

impl From<BranchError> for Status {
    fn from(error: BranchError) -> Self {
        let mut status = Self::from(error.failure);
        if let Some(call) = error.call {
            write_call(&mut status, call);
        }
        status
    }
}

/// Stores the call id in the status metadata, for `discard`.
pub(crate) fn write_call(status: &mut Status, call: CallId) {
    status
        .metadata_mut()
        .insert_bin(CALL_KEY, BinaryMetadataValue::from_bytes(&call.0.to_be_bytes()));
}

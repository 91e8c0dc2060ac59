//! What the requests for leases, locks and values have in common.

use std::time::Duration;

use synod_proto::locks::{LockCommand, LockName, LockServiceRequest, LockServiceResponse};

use super::LockError;
use crate::session::SessionHandle;

/// Time that a lock request waits for a leader.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Validates a change and submits it to the coordinator.
pub(super) async fn change(
    session: &SessionHandle,
    change: LockCommand,
    timeout: Duration,
) -> Result<LockServiceResponse, LockError> {
    change
        .check()
        .map_err(|text| LockError::Invalid(text.to_owned()))?;
    Ok(session
        .locks(LockServiceRequest::Command(change), timeout)
        .await?)
}

/// Parses a lock or value name.
pub(super) fn name(text: String) -> Result<LockName, LockError> {
    Ok(LockName::try_from(text)?)
}

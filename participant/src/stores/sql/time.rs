//! The local clock, and the time that is left until a branch's deadline.

use std::time::Duration;

use synod_proto::environment::WallClock;
use synod_proto::ids::UnixMillis;

use crate::resource::{BranchContext, ResourceError};

/// Returns the time on the local clock, which is the clock used for deadlines.
pub(in crate::stores) fn now() -> UnixMillis {
    WallClock::system().now()
}

/// Returns the time until a branch's deadline, and at least 1 because 0 disables a server's timeout. Call it
/// after waiting for a connection, since the server counts from the statement.
pub(in crate::stores) fn remaining_ms(context: &BranchContext) -> u64 {
    context.deadline.0.saturating_sub(now().0).max(1)
}

/// Fails work on a branch at its deadline. A statement whose future the application dropped may still be running.
pub(in crate::stores) async fn before_deadline<T>(
    context: &BranchContext,
    work: impl Future<Output = Result<T, ResourceError>>,
) -> Result<T, ResourceError> {
    let left = Duration::from_millis(remaining_ms(context));
    let result = tokio::time::timeout(left, work).await;
    result.unwrap_or(Err(ResourceError::DeadlineExceeded))
}

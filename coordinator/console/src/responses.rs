//! Awaits and decodes the responses of RPCs. Each error is a message for a page.

use std::time::Duration;

use synod_proto::wire::MalformedMessage;
use tokio::time::timeout;
use tonic::{Response, Status};

use crate::text::format_status;

/// Awaits a response, and turns a failure into a message for a page.
pub(crate) async fn response_within<T>(
    limit: Duration,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, String> {
    match timeout(limit, call).await {
        Ok(response) => response
            .map(Response::into_inner)
            .map_err(|status| format_status(&status)),
        Err(_) => Err(format!("no response within {} s", limit.as_secs())),
    }
}

pub(crate) fn decode<T>(message: impl TryInto<T, Error = MalformedMessage>) -> Result<T, String> {
    message.try_into().map_err(|malformed| {
        format!("cannot decode the coordinator's response: {malformed}; use the same version for client and server")
    })
}

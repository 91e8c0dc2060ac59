//! Catches panics and extracts their messages.

use std::panic::AssertUnwindSafe;

use futures::FutureExt as _;
use synod_proto::text::truncate_text;

/// Awaits a future, and returns the message of its panic as an error.
pub(crate) fn catch<T>(future: impl Future<Output = T>) -> impl Future<Output = Result<T, String>> {
    let caught = AssertUnwindSafe(future).catch_unwind();
    caught.map(|result| result.map_err(payload_message))
}

pub(crate) fn panic_message(error: tokio::task::JoinError) -> String {
    let panic = error.try_into_panic();
    panic.map_or_else(|_| "the runtime shut down".to_owned(), payload_message)
}

/// Extracts the message from a panic payload.
fn payload_message(payload: Box<dyn std::any::Any + Send>) -> String {
    match payload.downcast::<String>() {
        Ok(text) => truncate_text(*text),
        Err(payload) => payload
            .downcast_ref::<&str>()
            .map_or_else(|| "no panic message".to_owned(), |text| (*text).to_owned()),
    }
}

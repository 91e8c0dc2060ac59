//! Extracts the message of a caught panic.

use synod_proto::text::truncate_text;

pub(crate) fn panic_message(error: tokio::task::JoinError) -> String {
    let panic = error.try_into_panic();
    panic.map_or_else(|_| "the runtime shut down".to_owned(), payload_message)
}

/// Extracts the message from a panic payload.
pub(crate) fn payload_message(payload: Box<dyn std::any::Any + Send>) -> String {
    match payload.downcast::<String>() {
        Ok(text) => truncate_text(*text),
        Err(payload) => payload
            .downcast_ref::<&str>()
            .map_or_else(|| "no panic message".to_owned(), |text| (*text).to_owned()),
    }
}

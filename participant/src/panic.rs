//! Extracts the message of a caught panic.

use synod_proto::text::clip_text;

pub(crate) fn panic_text(error: tokio::task::JoinError) -> String {
    let panic = error.try_into_panic();
    panic.map_or_else(|_| "the runtime shut down".to_owned(), payload_text)
}

/// The text of a panic.
pub(crate) fn payload_text(payload: Box<dyn std::any::Any + Send>) -> String {
    match payload.downcast::<String>() {
        Ok(text) => clip_text(*text),
        Err(payload) => payload
            .downcast_ref::<&str>()
            .map_or_else(|| "without a text".to_owned(), |text| (*text).to_owned()),
    }
}

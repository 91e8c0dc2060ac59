//! The error of publishing a message.

use super::ResourceError;
use super::text::impl_debug_as_display;

impl_debug_as_display!(PublishError);

/// The reason why a message was not published. Except after [`Resource`](Self::Resource), the local transaction can
/// continue without the message.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum PublishError {
    /// No consumer subscribes to the topic, so the message would be lost.
    #[error(
        "no consumer subscribes to the topic `{topic}`; start one, or run `synod outbox subscribe`; \
         see https://synod.example/blob/main/coordinator/docs/concepts/messages.md#who-receives-a-message"
    )]
    NoRoute {
        /// The topic.
        topic: String,
    },
    /// A part of the message exceeds its limit. Store the content elsewhere, and send a reference to it.
    #[error("{what}: {bytes} bytes, but the limit is {max_bytes}")]
    TooLarge {
        /// The part that is too large.
        what: &'static str,
        /// Its size.
        bytes: usize,
        /// The limit.
        max_bytes: usize,
    },
    /// The message or the call is invalid, which is a bug in the caller.
    #[error("{0}")]
    Invalid(String),
    /// The database returned an error. Roll the local transaction back, and see [`ResourceError::retry_advice`].
    #[error("cannot write the message: {0}")]
    Resource(#[from] ResourceError),
}

//! What can go wrong with an outbox as a whole.

use synod_proto::ids::MessageId;

use crate::error::text::impl_debug_as_display;
use crate::resource::ResourceError;

impl_debug_as_display!(OutboxError);

/// An operation of an [`Outbox`](super::Outbox) that did not happen.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum OutboxError {
    /// This store's outbox is open: clone that handle, or wait until the last one was dropped.
    #[error("the store's outbox is open already: clone its handle")]
    AlreadyOpen,
    /// Another process of the service relays this database's messages, and only that one can change them: ask it. If it
    /// has just ended, this process takes over within seconds.
    #[error("another process of this service relays the messages, and only that one can change them: ask it")]
    RelayedElsewhere,
    /// A configuration or a call to fix.
    #[error("{0}")]
    Invalid(String),
    /// The outbox has no consumer of this name.
    #[error("the outbox has no consumer `{consumer}`; it has: {}", format_names(.known))]
    UnknownConsumer {
        /// The name.
        consumer: String,
        /// The names of the outbox's consumers.
        known: Vec<String>,
    },
    /// There is no such dead letter: it was requeued or discarded already, or is still being tried. See the list.
    #[error("message {id} is no dead letter: it was settled meanwhile, or is still being tried")]
    NotDead {
        /// The message.
        id: MessageId,
    },
    /// No scheduled message has this id: it has gone out, was cancelled before, or its transaction has not committed.
    #[error(
        "message {id} does not wait for its time, and only such a message can be cancelled: it has gone out, was cancelled before, or \
         its transaction has not committed"
    )]
    NotScheduled {
        /// The message.
        id: MessageId,
    },
    /// The resource manager returned an error. See [`ResourceError::retry_advice`].
    #[error(transparent)]
    Resource(#[from] ResourceError),
}

/// Names in a sentence.
fn format_names(names: &[String]) -> String {
    if names.is_empty() {
        return "none".to_owned();
    }
    let names: Vec<_> = names.iter().map(|name| format!("`{name}`")).collect();
    names.join(", ")
}

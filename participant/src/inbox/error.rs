//! What can go wrong with an operator's calls.

use synod_proto::ids::ResourceId;

use crate::error::text::impl_debug_as_display;
use crate::resource::ResourceError;

impl_debug_as_display!(InboxError);

/// An operation of an [`Inbox`](super::Inbox) that did not happen.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum InboxError {
    /// This store has an inbox: clone that one, or wait until its clones, its servers and their streams are gone.
    #[error("the store has an inbox already: clone it, or end its server first")]
    AlreadyOpen,
    /// A call to fix.
    #[error("{0}")]
    Invalid(String),
    /// Nothing is known of this outbox under this name: see [`Inbox::senders`](super::Inbox::senders).
    #[error(
        "the inbox knows nothing of an outbox {outbox} that calls it `{consumer}`: see the list of its senders"
    )]
    UnknownSender {
        /// The database with the outbox.
        outbox: ResourceId,
        /// The outbox's name for this consumer.
        consumer: String,
    },
    /// A stream from this outbox is open: it still runs, or this server has not noticed its end.
    #[error(
        "outbox {outbox} is connected to `{consumer}`: it is not gone; end its relay, or unsubscribe the consumer there, before it is \
         forgotten here. If its machine is gone, this consumer's server has not noticed: it does so by its `http2_keepalive_interval`, \
         or when it is started again"
    )]
    Connected {
        /// The database with the outbox.
        outbox: ResourceId,
        /// The outbox's name for this consumer.
        consumer: String,
    },
    /// A message from this outbox is still being handled, or another operator's `forget` of it still runs: try again.
    #[error(
        "a message from outbox {outbox} for `{consumer}` is still being handled, or another operator's \
         `forget` of that outbox still runs: try again"
    )]
    Busy {
        /// The database with the outbox.
        outbox: ResourceId,
        /// The outbox's name for this consumer.
        consumer: String,
    },
    /// The resource manager returned an error. See [`ResourceError::retry_advice`].
    #[error(transparent)]
    Resource(#[from] ResourceError),
}

//! The error of opening an outbox.

use crate::error::text::impl_debug_as_display;
use crate::resource::ResourceError;

impl_debug_as_display!(OutboxError);

/// The reason why an [`Outbox`](super::Outbox) or a sink could not be created.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum OutboxError {
    /// The configuration is invalid.
    #[error("{0}")]
    Invalid(String),
    /// The database returned an error. See [`ResourceError::retry_advice`].
    #[error(transparent)]
    Resource(#[from] ResourceError),
}

//! The error of opening an outbox.

use crate::error::text::impl_debug_as_display;
use crate::resource::ResourceError;
use crate::transaction::Error;

impl_debug_as_display!(OutboxError);

/// The reason why an [`Outbox`](super::Outbox), a sink or [`Steps`](crate::steps::Steps) could not be created.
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

impl From<OutboxError> for Error {
    fn from(error: OutboxError) -> Self {
        match error {
            OutboxError::Invalid(message) => Self::Invalid(message),
            OutboxError::Resource(source) => source.into(),
        }
    }
}

//! The error of a request to a barrier.

use super::ResourceError;
use super::text::impl_debug_as_display;

impl_debug_as_display!(BarrierError);

/// The reason why a [`Barrier`](crate::steps::Barrier) did not handle a request. Except after
/// [`Resource`](Self::Resource), the request had no effect, and repeating it does not help.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum BarrierError {
    /// A try or confirm arrived after the cancel. For a try that is normal, and its caller has stopped waiting.
    #[error("the step is already cancelled")]
    Cancelled,
    /// A cancel arrived after the confirm. The caller has a bug, or its database has lost data.
    #[error("the step is already confirmed, and cannot be cancelled")]
    Confirmed,
    /// A confirm arrived without a successful try. The caller has a bug, or this database has lost data.
    #[error("the step cannot be confirmed, because no try has succeeded under this id")]
    NotTried,
    /// The same phase of the step has already succeeded with another input. The caller has reused a step id.
    #[error(
        "the step has already received this request with another input; use a new step id for a new request"
    )]
    Mismatch,
    /// The step is older than the [retention](crate::steps::BarrierBuilder::retention), so what became of it is unknown.
    #[error(
        "the step is older than the barrier's retention, so its state is unknown; check its effect, and complete or undo it manually"
    )]
    Expired,
    /// The configuration, the input or the handler is invalid.
    #[error("{0}")]
    Invalid(String),
    /// The database returned an error. The request may have taken effect, and is safe to repeat.
    // Not transparent, so that an inbox handler's boxed error has the `ResourceError` in its chain.
    #[error("{0}")]
    Resource(#[from] ResourceError),
}

//! Classification of errors: whether running the work again in a new transaction may succeed.

use std::error::Error as StdError;
use std::fmt::Display;

use http::StatusCode;
use synod_proto::session::AbortKind;

use super::Error;
use crate::error::text::error_message;
use crate::error::{ResourceError, RetryAdvice, chain};

/// An error that [`retry`](crate::retry) can classify. An error is retryable if it reports a conflict or an
/// outage, so that the same work may succeed in a new transaction.
///
/// Implemented for this library's errors; for `sqlx::Error`, `reqwest::Error`, `tonic::Status` and
/// `anyhow::Error` if the corresponding feature is enabled; and for [`BoxError`](crate::BoxError), where the
/// first error of one of these types in the source chain decides. An application's own error type delegates
/// to them. Do not box it, which loses its implementation:
///
/// ```
/// use synod::Retryable;
///
/// #[derive(Debug, thiserror::Error)]
/// enum AppError {
///     #[error("out of stock")]
///     OutOfStock,
///     #[error("the price changed")]
///     PriceChanged,
///     #[error(transparent)]
///     Transaction(#[from] synod::Error),
/// }
///
/// impl Retryable for AppError {
///     fn is_retryable(&self) -> bool {
///         match self {
///             Self::OutOfStock => false,
///             Self::PriceChanged => true,
///             Self::Transaction(error) => error.is_retryable(),
///         }
///     }
/// }
/// ```
#[diagnostic::on_unimplemented(
    note = "implement `synod::Retryable` for the work's error type; for `anyhow::Error`, enable the feature `anyhow`"
)]
pub trait Retryable: Display {
    /// Returns whether the work may succeed in a new transaction.
    fn is_retryable(&self) -> bool;

    /// Returns the message that the coordinator records as the cause of the abort, and that `synod txn get`
    /// shows. The credentials and queries of URLs in it are removed. Override it if the error's message
    /// contains other data that operators must not see.
    fn abort_reason(&self) -> String {
        self.to_string()
    }
}

/// Never retryable if the transaction may have committed.
impl Retryable for Error {
    fn is_retryable(&self) -> bool {
        match self {
            Self::Resource { source, .. } => source.is_retryable(),
            Self::CallFailed { is_retryable, .. } | Self::RollbackOnly { is_retryable, .. } => *is_retryable,
            Self::Unavailable(_) | Self::Overloaded(_) => true,
            Self::Aborted { cause, .. } => matches!(
                cause.kind,
                AbortKind::Deadline
                    | AbortKind::VotedAbort
                    | AbortKind::RollbackOnly
                    | AbortKind::InitiatorLost
            ),
            Self::DeadlineExceeded { .. }
            | Self::Closed { .. }
            | Self::Panicked(_)
            | Self::InvalidContext(_)
            | Self::Invalid(_)
            | Self::InDoubt(_)
            | Self::Unknown { .. }
            | Self::Mismatch { .. } => false,
        }
    }
}

impl Retryable for ResourceError {
    fn is_retryable(&self) -> bool {
        match self {
            // The same work would take as long again.
            Self::DeadlineExceeded => false,
            // The service is shutting down, and another instance can take over.
            Self::Closed => true,
            error => error.retry_advice() != RetryAdvice::Permanent,
        }
    }
}

/// Serialization failures, deadlocks, lock timeouts, broken connections and server restarts are retryable.
#[cfg(any(feature = "postgres", feature = "mysql"))]
impl Retryable for sqlx::Error {
    fn is_retryable(&self) -> bool {
        crate::error::sql::retry_advice(self) == Some(RetryAdvice::RetryTransaction)
    }
}

/// Broken connections and the statuses 502 and 503 are retryable. Timeouts are not.
#[cfg(feature = "reqwest")]
impl Retryable for reqwest::Error {
    fn is_retryable(&self) -> bool {
        // reqwest reports a connection that breaks during the body as a decoding error.
        let is_broken = self.is_request() || crate::error::caused_by::<hyper::Error>(self).is_some();
        self.status()
            .map_or(is_broken && !self.is_timeout(), is_retryable_http_status)
    }
}

/// Broken connections and the codes `ABORTED` and `UNAVAILABLE` are retryable. Timeouts are not.
#[cfg(feature = "grpc")]
impl Retryable for tonic::Status {
    fn is_retryable(&self) -> bool {
        if matches!(self.code(), tonic::Code::Aborted | tonic::Code::Unavailable) {
            return true;
        }
        // If a service dies during a call, the code is `UNKNOWN`, `INTERNAL` or `CANCELLED`, and only the
        // source identifies a transport error. A protocol error, such as oversized headers, would recur.
        let is_permanent = |error: &(dyn StdError + 'static)| {
            let reason = error.downcast_ref::<h2::Error>().and_then(h2::Error::reason);
            error.is::<tonic::TimeoutExpired>() || reason == Some(h2::Reason::PROTOCOL_ERROR)
        };
        let is_transport = |error: &(dyn StdError + 'static)| {
            error.is::<tonic::transport::Error>() || error.is::<hyper::Error>()
        };
        chain(self).any(is_transport) && !chain(self).any(is_permanent)
    }

    fn abort_reason(&self) -> String {
        error_message(self)
    }
}

#[cfg(feature = "anyhow")]
impl Retryable for anyhow::Error {
    fn is_retryable(&self) -> bool {
        (**self).is_retryable()
    }

    fn abort_reason(&self) -> String {
        (**self).abort_reason()
    }
}

impl<E: Retryable + ?Sized> Retryable for Box<E> {
    fn is_retryable(&self) -> bool {
        (**self).is_retryable()
    }

    fn abort_reason(&self) -> String {
        (**self).abort_reason()
    }
}

impl Retryable for dyn StdError + Send + Sync {
    fn is_retryable(&self) -> bool {
        <dyn StdError>::is_retryable(self)
    }

    fn abort_reason(&self) -> String {
        error_message(self)
    }
}

impl Retryable for dyn StdError {
    fn is_retryable(&self) -> bool {
        chain(self).find_map(classify).unwrap_or(false)
    }

    fn abort_reason(&self) -> String {
        error_message(self)
    }
}

/// Classifies an error if its type is known.
fn classify(error: &(dyn StdError + 'static)) -> Option<bool> {
    fn of<E: Retryable + StdError + 'static>(error: &(dyn StdError + 'static)) -> Option<bool> {
        error.downcast_ref::<E>().map(E::is_retryable)
    }
    let known = [
        of::<Error>,
        of::<ResourceError>,
        #[cfg(any(feature = "postgres", feature = "mysql"))]
        of::<sqlx::Error>,
        #[cfg(feature = "reqwest")]
        of::<reqwest::Error>,
        #[cfg(feature = "grpc")]
        of::<tonic::Status>,
    ];
    known.iter().find_map(|of| of(error))
}

/// Services report conflicts and outages as 503, and proxies report a dead upstream as 502.
pub(crate) fn is_retryable_http_status(status: StatusCode) -> bool {
    matches!(status, StatusCode::BAD_GATEWAY | StatusCode::SERVICE_UNAVAILABLE)
}

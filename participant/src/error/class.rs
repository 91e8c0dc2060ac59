//! Classifies any error by its source chain: whether its work may succeed in a new transaction, and how to report it.

use std::error::Error;
use std::io::{self, ErrorKind};
use std::ops::Deref;

use http::StatusCode;

use super::{CompletionError, OutcomeError, ResourceError, caused_by, chain};

/// What an error means to the caller of the work.
///
/// An application's `#[error(transparent)]` variant removes the wrapped error from the source chain, but not that
/// error's source. So this library's errors have their class as their source.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ErrorClass {
    #[error("a new transaction may succeed")]
    Transient,
    #[error("the transaction may have committed")]
    MayHaveCommitted,
    #[error("the work needs a later deadline")]
    DeadlineExceeded,
    #[error("the transaction cannot commit this work")]
    Rejected,
    #[error("the request is invalid")]
    InvalidRequest,
    #[error("a new transaction would also fail")]
    Permanent,
}

/// Precedes the class of an error whose request must not be repeated by a proxy.
#[derive(Debug, thiserror::Error)]
#[error("a step may have run")]
pub(crate) struct StepMayHaveRun(#[source] pub(crate) ErrorClass);

/// An error whose source chain can be inspected: any [`std::error::Error`], or a pointer to a `dyn Error` such as
/// [`BoxError`](crate::BoxError) or `anyhow::Error`. There is no need to implement it.
///
/// `Marker` keeps the implementations apart, and is always inferred.
#[diagnostic::on_unimplemented(
    note = "derive `thiserror::Error` for `{Self}`, or use `anyhow::Error` or `synod::BoxError`"
)]
pub trait AsError<Marker> {
    /// Returns the start of the source chain.
    fn as_error(&self) -> &(dyn Error + 'static);
}

mod marker {
    pub enum Concrete {}
    pub enum Object {}
    pub enum Pointer {}
}

impl<E: Error + 'static> AsError<marker::Concrete> for E {
    fn as_error(&self) -> &(dyn Error + 'static) {
        self
    }
}

impl AsError<marker::Object> for dyn Error {
    fn as_error(&self) -> &(dyn Error + 'static) {
        self
    }
}

impl AsError<marker::Object> for dyn Error + Send + Sync {
    fn as_error(&self) -> &(dyn Error + 'static) {
        self
    }
}

impl<P: Deref<Target: AsError<marker::Object> + 'static>> AsError<marker::Pointer> for P {
    fn as_error(&self) -> &(dyn Error + 'static) {
        (**self).as_error()
    }
}

/// Returns whether an error reports a conflict or an outage, so that the same work may succeed in a new transaction.
/// Always `false` if an [in-doubt commit](crate::Error::InDoubt) is anywhere in the source chain.
///
/// The first of these errors in the source chain decides. Without one, the error is not retryable.
///
/// | error | retryable |
/// |---|---|
/// | this library's | conflicts, overload, and an unavailable database, service or coordinator |
/// | `sqlx::Error` | serialization failures, deadlocks, lock timeouts, broken connections and server restarts |
/// | those of SeaORM, diesel-async and tokio-postgres, and of their pools | the same; for the last two, once a `DriverDatabase` is open |
/// | `reqwest::Error` | broken connections and the statuses 502 and 503, but not timeouts |
/// | `tonic::Status` | broken connections and the codes `ABORTED` and `UNAVAILABLE`, but not timeouts |
/// | `std::io::Error` | a connection that was refused or broken, or an unexpected end of the data |
///
/// `#[error(transparent)]` hides the wrapped error, and leaves only its source. That is enough except for errors of
/// other libraries that have none: sqlx's `PoolTimedOut` and `Protocol`, Diesel's errors, an `io::Error`, and an HTTP or gRPC status.
/// Converting between `anyhow::Error` and a boxed error has the same effect. Wrap those with `#[error("{0}")]` and
/// `#[from]`. Otherwise [`http_status`] reports 500, and [`Participant::transaction`](crate::Participant::transaction)
/// retries only if the failure was that of a call in the transaction, which it has seen itself.
#[must_use]
pub fn is_retryable<M>(error: &(impl AsError<M> + ?Sized)) -> bool {
    ErrorClass::of(error.as_error()) == ErrorClass::Transient
}

/// Returns the HTTP status with which a service should report an error that is not one of its business rules.
///
/// | status | cause |
/// |---|---|
/// | 400 | the transaction context is missing, malformed, or requires a newer version of the library |
/// | 409 | the transaction is aborted, or cannot accept or commit this work |
/// | 503 | the error [is retryable](is_retryable); the caller should run the whole transaction again |
/// | 504 | the transaction's deadline expired |
/// | 500 | anything else, including a commit whose outcome is unknown, and a failure [after a step](crate::Error::AfterStep) |
#[must_use]
pub fn http_status<M>(error: &(impl AsError<M> + ?Sized)) -> StatusCode {
    match ErrorClass::of(error.as_error()) {
        _ if caused_by::<StepMayHaveRun>(error.as_error()).is_some() => StatusCode::INTERNAL_SERVER_ERROR,
        ErrorClass::InvalidRequest => StatusCode::BAD_REQUEST,
        ErrorClass::Rejected => StatusCode::CONFLICT,
        ErrorClass::Transient => StatusCode::SERVICE_UNAVAILABLE,
        ErrorClass::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        ErrorClass::MayHaveCommitted | ErrorClass::Permanent => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

/// Services report conflicts and outages as 503, and proxies report a dead upstream as 502.
pub(crate) fn is_retryable_http_status(status: StatusCode) -> bool {
    matches!(status, StatusCode::BAD_GATEWAY | StatusCode::SERVICE_UNAVAILABLE)
}

impl ErrorClass {
    pub(crate) fn of(error: &(dyn Error + 'static)) -> Self {
        let may_have_committed = |cause: &(dyn Error + 'static)| {
            cause.downcast_ref() == Some(&Self::MayHaveCommitted)
                || cause.is::<OutcomeError>()
                || cause.is::<CompletionError>()
        };
        if chain(error).any(may_have_committed) {
            return Self::MayHaveCommitted;
        }
        let class = chain(error).find_map(|cause| {
            let own = cause.downcast_ref().copied();
            let own = own.or_else(|| cause.downcast_ref().map(ResourceError::class));
            own.or_else(|| is_transient(cause).map(Self::transient_if))
        });
        class.unwrap_or(Self::Permanent)
    }

    pub(crate) fn transient_if(is_transient: bool) -> Self {
        if is_transient {
            Self::Transient
        } else {
            Self::Permanent
        }
    }

    /// Returns the source for an error of this class. A permanent error needs none.
    pub(crate) fn as_source(self) -> Option<&'static (dyn Error + 'static)> {
        Some(match self {
            Self::Transient => &Self::Transient,
            Self::MayHaveCommitted => &Self::MayHaveCommitted,
            Self::DeadlineExceeded => &Self::DeadlineExceeded,
            Self::Rejected => &Self::Rejected,
            Self::InvalidRequest => &Self::InvalidRequest,
            Self::Permanent => return None,
        })
    }
}

/// Classifies one error of another library, if its type is known.
fn is_transient(error: &(dyn Error + 'static)) -> Option<bool> {
    #[cfg(any(feature = "postgres", feature = "mysql"))]
    if let Some(is_transient) = super::sql::is_transient(error) {
        return Some(is_transient);
    }
    #[cfg(feature = "reqwest")]
    if let Some(error) = error.downcast_ref::<reqwest::Error>() {
        // reqwest reports a connection that breaks during the body as a decoding error.
        let is_broken = error.is_request() || super::caused_by::<hyper::Error>(error).is_some();
        let status = error.status();
        return Some(status.map_or(is_broken && !error.is_timeout(), is_retryable_http_status));
    }
    if let Some(status) = error.downcast_ref::<tonic::Status>() {
        // If a service dies during a call, the code is `UNKNOWN`, `INTERNAL` or `CANCELLED`, and only the source
        // identifies a transport error.
        let has_retryable_code = matches!(status.code(), tonic::Code::Aborted | tonic::Code::Unavailable);
        return Some(has_retryable_code || chain(error).find_map(is_broken_transport) == Some(true));
    }
    is_broken_transport(error).or_else(|| is_broken_connection(error.downcast_ref()?).then_some(true))
}

/// Classifies an error of an HTTP connection. A timeout or a protocol error, such as oversized headers, would recur.
fn is_broken_transport(error: &(dyn Error + 'static)) -> Option<bool> {
    let would_recur = |cause: &(dyn Error + 'static)| {
        let reason = cause.downcast_ref().and_then(h2::Error::reason);
        cause.is::<tonic::TimeoutExpired>() || reason == Some(h2::Reason::PROTOCOL_ERROR)
    };
    let is_transport = error.is::<tonic::transport::Error>() || error.is::<hyper::Error>();
    is_transport.then(|| !chain(error).any(would_recur))
}

fn is_broken_connection(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::ConnectionRefused
            | ErrorKind::HostUnreachable
            | ErrorKind::NetworkUnreachable
            | ErrorKind::ConnectionReset
            | ErrorKind::ConnectionAborted
            | ErrorKind::BrokenPipe
            // sqlx reports a connection that the server has closed in this way.
            | ErrorKind::UnexpectedEof
    )
}

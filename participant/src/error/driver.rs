//! The errors of database libraries other than sqlx.

use std::any::TypeId;
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::error::Error;
use std::io;
use std::sync::{PoisonError, RwLock};

use sqlx::error::{DatabaseError, ErrorKind};

use super::BoxError;

pub(crate) type Classifier = fn(&(dyn Error + 'static)) -> Option<DriverFailure>;

/// One for each kind of driver that this process has opened. [`is_retryable`](crate::is_retryable) gets only an error, and so
/// cannot ask its database.
static CLASSIFIERS: RwLock<BTreeMap<TypeId, Classifier>> = RwLock::new(BTreeMap::new());

/// What an error of a database library or its pool reports.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum DriverFailure {
    /// The server has rejected a statement or a login.
    Rejected(ServerError),
    /// The connection is lost, or none could be had in time.
    Unavailable,
}

/// An error that a database server has sent.
#[derive(Clone, Debug, Default, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct ServerError {
    /// PostgreSQL's SQLSTATE, or the error number of MySQL or MariaDB.
    pub code: String,
    /// The server's message. It may quote the application's data, so a transaction's history omits it.
    pub message: String,
    /// The table that the error concerns, if the server names one.
    pub table: Option<String>,
    /// The violated constraint, if the server names one.
    pub constraint: Option<String>,
}

pub(crate) fn register(driver: TypeId, classifier: Classifier) {
    let mut classifiers = CLASSIFIERS.write().unwrap_or_else(PoisonError::into_inner);
    classifiers.insert(driver, classifier);
}

/// Classifies an error, and ignores its sources.
pub(crate) fn classify(error: &(dyn Error + 'static)) -> Option<DriverFailure> {
    #[cfg(feature = "sea-orm")]
    if error.downcast_ref() == Some(&sea_orm::ConnAcquireErr::Timeout) {
        return Some(DriverFailure::Unavailable);
    }
    let classifiers = CLASSIFIERS.read().unwrap_or_else(PoisonError::into_inner);
    classifiers.values().find_map(|classify| classify(error))
}

/// Returns the sqlx error in one of SeaORM's errors, which omit it from the source chain.
#[cfg(feature = "sea-orm")]
pub(super) fn hidden_by_sea_orm<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a sqlx::Error> {
    use sea_orm::{DbErr, RuntimeErr, TransactionError};

    let runtime_error = match error.downcast_ref::<TransactionError<DbErr>>() {
        Some(TransactionError::Connection(error) | TransactionError::Transaction(error)) => error.source()?,
        None => error,
    };
    match runtime_error.downcast_ref()? {
        RuntimeErr::SqlxError(error) => Some(error),
        _ => None,
    }
}

/// Translates the error of one of the library's scripts, so that it is handled like that of a sqlx connection.
pub(crate) fn into_sqlx(error: BoxError) -> sqlx::Error {
    let failure = super::chain(&*error).find_map(classify);
    match failure {
        Some(DriverFailure::Rejected(error)) => error.into(),
        Some(DriverFailure::Unavailable) => io::Error::other(error).into(),
        None => sqlx::Error::AnyDriverError(error),
    }
}

impl DriverFailure {
    pub(super) fn into_sqlx(self) -> sqlx::Error {
        match self {
            Self::Rejected(error) => error.into(),
            Self::Unavailable => io::Error::from(io::ErrorKind::NotConnected).into(),
        }
    }
}

impl DatabaseError for ServerError {
    fn message(&self) -> &str {
        &self.message
    }

    fn code(&self) -> Option<Cow<'_, str>> {
        Some(Cow::Borrowed(&self.code))
    }

    fn table(&self) -> Option<&str> {
        self.table.as_deref()
    }

    fn constraint(&self) -> Option<&str> {
        self.constraint.as_deref()
    }

    fn kind(&self) -> ErrorKind {
        ErrorKind::Other
    }

    fn as_error(&self) -> &(dyn Error + Send + Sync + 'static) {
        self
    }

    fn as_error_mut(&mut self) -> &mut (dyn Error + Send + Sync + 'static) {
        self
    }

    fn into_error(self: Box<Self>) -> BoxError {
        self
    }
}

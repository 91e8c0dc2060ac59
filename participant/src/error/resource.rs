//! What can go wrong in a store, and what the caller does about it.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use synod_proto::ids::{BranchId, Lineage, UnixMillis};

use super::text::debug_for_people;

debug_for_people!(ResourceError);

/// An operation of a [`ResourceManager`](crate::resource::ResourceManager) that did not happen, or of which the store
/// cannot say whether it did. [`remedy`](Self::remedy) tells the cases apart for a program.
///
/// No error of `prepare`, `commit` or `abort` says anything about the *outcome* of the global transaction: a
/// branch that voted stays in doubt until the coordinator told its outcome, whatever its store answers.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum ResourceError {
    /// The branch is just being prepared or finished elsewhere: call again shortly.
    #[error("branch {branch} is busy: call again")]
    Busy {
        /// The branch.
        branch: BranchId,
    },
    /// A lock was not granted within the configured lock timeout: roll back, retry with a new transaction.
    #[error(
        "`{table}`/{key} stayed locked for {waited:?} by another transaction, which may wait for its outcome: see `synod txn list --in-doubt`"
    )]
    LockTimeout {
        /// The table.
        table: String,
        /// The key, as text where it is text, else in hexadecimal.
        key: String,
        /// How long was waited.
        waited: Duration,
    },
    /// This transaction is the victim of a deadlock. Roll back, retry with a new one.
    #[error("deadlock on `{table}`/{key}; this transaction is the victim")]
    Deadlock {
        /// The table.
        table: String,
        /// The key.
        key: String,
    },
    /// Another branch of the *same* global transaction holds the lock. It is held until the outcome, which waits for this branch: let both calls
    /// share one branch, or touch different rows.
    #[error(
        "`{table}`/{key} is locked by branch {holder} of the same global transaction; use one branch for both, by `open_branch` if they are calls"
    )]
    OwnBranch {
        /// The table.
        table: String,
        /// The key.
        key: String,
        /// The branch that holds the lock.
        holder: BranchId,
    },
    /// An earlier execution of the same call holds the lock: the request was repeated on its way. Retry with a new transaction.
    #[error("`{table}`/{key} is locked by an earlier execution of the same call: the request was repeated")]
    RepeatedCall {
        /// The table.
        table: String,
        /// The key.
        key: String,
    },
    /// Another transaction has changed a row between this one's reading and locking it: writing now would lose that update. Roll back, retry
    /// with a new transaction; read with `get_for_update` what will be written.
    #[error("`{table}`/{key} was changed by another transaction after it was read here")]
    Conflict {
        /// The table.
        table: String,
        /// The key.
        key: String,
    },
    /// The branch's deadline passed before it voted: rolled back. Retry with a new transaction and more time.
    #[error("the branch's deadline passed before it was prepared")]
    DeadlineExceeded,
    /// The transaction began before the watermark, so it is long over. Retry with a new one. If a new transaction gets
    /// this error, check the clocks.
    #[error("the transaction began before the store's watermark, {} ms since 1970: late work is refused", .watermark.0)]
    BelowWatermark {
        /// The watermark.
        watermark: UnixMillis,
    },
    /// The branch was aborted before this work came (*late work*): nothing to do, it can never commit.
    #[error("branch {branch} was aborted already: late work is refused")]
    Aborted {
        /// The branch.
        branch: BranchId,
    },
    /// An earlier error, repeated here, has rolled this local transaction back.
    #[error("the local transaction was rolled back earlier: {cause}")]
    RolledBack {
        /// That error.
        cause: String,
    },
    /// Work or binding under another coordinator's lineage: a copied database or a mistaken coordinator
    /// address. Nothing was changed; fix the configuration.
    #[error("the database belongs to coordinator {found}, not to {expected}")]
    ForeignLineage {
        /// The lineage that the caller came with.
        expected: Lineage,
        /// The lineage in the database.
        found: Lineage,
    },
    /// A statement of the user's own failed in the database's driver. The local transaction is rolled back. What to do: `remedy`.
    #[error("the database answered: {source}")]
    Driver {
        /// What the database's error asks for.
        remedy: Remedy,
        /// What the user's work returned.
        source: Box<dyn Error + Send + Sync>,
    },
    /// Above a documented limit; nothing was written. Change the program.
    #[error("{what}: {bytes} bytes, and at most {bytes_max} are allowed")]
    TooLarge {
        /// What is too large.
        what: &'static str,
        /// Its size.
        bytes: usize,
        /// The limit.
        bytes_max: usize,
    },
    /// The call breaks a rule of the store, or the store cannot take part: a bug or a configuration to fix.
    #[error("{0}")]
    Invalid(String),
    /// Another process, or another handle of this one, has the database open: stop it, or wait for its end.
    #[error("{what} is open already, in another process or under another handle")]
    AlreadyOpen {
        /// The file.
        what: String,
    },
    /// The database could not be opened: see the source.
    #[error("cannot open {what}: {source}")]
    Open {
        /// The file.
        what: String,
        /// Why.
        source: Box<dyn Error + Send + Sync>,
    },
    /// The store could not be reached, or the connection broke: whether the operation took effect is **not
    /// known**. Call again; every operation on a branch is idempotent.
    #[error("the store is unavailable, the operation may or may not have taken effect: {0}")]
    Unavailable(#[source] Box<dyn Error + Send + Sync>),
    /// Writing to the disk failed earlier, and the store closed itself: whether the last
    /// operations took effect is known only after it was reopened. The redb store tries that every second; others may have to be
    /// reopened, or the process restarted.
    #[error("the store closed itself after a failed write, and opens again when the disk works: {0}")]
    Failed(#[source] Arc<dyn Error + Send + Sync>),
    /// The store was closed: a bug, or the process is ending.
    #[error("the store is closed")]
    Closed,
}

/// What the caller of a store does about a [`ResourceError`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Remedy {
    /// Make the same call again, with backoff.
    CallAgain,
    /// Roll back (a vote to abort), and run the work again in a *new* transaction: it may well succeed.
    NewTransaction,
    /// Reopen the store, or restart the process; then call again.
    Reopen,
    /// Calling again cannot help: change the program or the configuration.
    Fix,
}

impl ResourceError {
    /// What to do.
    #[must_use]
    pub fn remedy(&self) -> Remedy {
        match self {
            Self::Driver { remedy, .. } => *remedy,
            Self::Busy { .. } | Self::Unavailable(_) => Remedy::CallAgain,
            Self::LockTimeout { .. }
            | Self::Deadlock { .. }
            | Self::Conflict { .. }
            | Self::RepeatedCall { .. }
            | Self::DeadlineExceeded
            | Self::BelowWatermark { .. }
            | Self::Aborted { .. }
            | Self::RolledBack { .. } => Remedy::NewTransaction,
            Self::Failed(_) => Remedy::Reopen,
            Self::OwnBranch { .. }
            | Self::ForeignLineage { .. }
            | Self::TooLarge { .. }
            | Self::Invalid { .. }
            | Self::AlreadyOpen { .. }
            | Self::Open { .. }
            | Self::Closed => Remedy::Fix,
        }
    }
}

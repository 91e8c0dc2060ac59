//! Global transactions and their branches, independent of the transport that carries calls between participants.
//!
//! | file | contents |
//! |---|---|
//! | `initiator.rs` | [`Transaction`]: begin, commit and abort |
//! | `options.rs` | [`TransactionOptions`] |
//! | `commit.rs` | the two phases of a commit, and their errors |
//! | `committed.rs`, `in_doubt.rs` | [`Committed`] and [`InDoubt`], two results of a commit |
//! | `outcome.rs` | [`TransactionOutcome`]: what an initiator knows, even if its commit was cancelled |
//! | `handle.rs` | [`TransactionHandle`]: the operations that initiators and handlers have in common |
//! | `database.rs` | [`Attached`], an attached database |
//! | `branch.rs` | [`BranchTransaction`], the guard of a local transaction |
//! | `shared_branch.rs` | branches that are shared by several calls and prepared at commit |
//! | `step.rs` | the try of a [step](crate::steps) |
//! | `hooks.rs` | a handler's after-commit hooks |
//! | `savepoint.rs`, `savepoint_tracker.rs` | the work that a savepoint's rollback cannot undo |
//! | `scope.rs` | the calls, branches and votes of one transaction in this process |
//! | `admission.rs` | the begin of a call or a branch |
//! | `expiry.rs` | the rollback at the deadline, or after a decision without this scope |
//! | `ending.rs` | the verdict on a scope whose work has ended |
//! | `pending.rs` | the branches and calls that have begun and not ended |
//! | `prepare.rs` | the prepare phase of a scope's branches |
//! | `proposals.rs` | the commit or abort that an initiator proposes |
//! | `deadlock.rs` | the waits of a scope's branches, and its failure as a victim |
//! | `watched.rs` | the claims and branches whose waits are reported |
//! | `report.rs` | the labels and the timeline for the leader's history |
//! | `redaction.rs` | what a timeline omits |
//! | `retry.rs` | [`Participant::transaction`](crate::Participant::transaction), which runs a transaction again after a transient failure |
//! | `error.rs` | [`Error`] |

mod admission;
mod branch;
mod claims;
mod commit;
mod committed;
mod database;
mod deadlock;
mod ending;
mod error;
mod expiry;
#[cfg(feature = "agent")]
mod external;
mod handle;
mod hooks;
mod in_doubt;
mod initiator;
mod internal_branch;
mod options;
mod outcome;
mod pending;
mod prepare;
mod progress;
mod proposals;
mod redaction;
mod report;
pub(crate) mod retry;
mod savepoint;
#[cfg(any(feature = "postgres", feature = "mysql"))]
mod savepoint_tracker;
mod scope;
mod shared_branch;
mod step;
mod watched;

pub use branch::BranchTransaction;
pub(crate) use branch::IdleTransaction;
pub use committed::Committed;
pub use database::{AsDatabase, Attached};
pub(crate) use ending::WorkFailure;
pub use error::Error;
pub use handle::TransactionHandle;
pub use in_doubt::InDoubt;
#[cfg(feature = "agent")]
pub(crate) use initiator::LOCK_AFTER_SNAPSHOT;
pub use initiator::Transaction;
pub use options::TransactionOptions;
pub use outcome::TransactionOutcome;
pub(crate) use pending::PendingCall;
#[cfg(feature = "agent")]
pub(crate) use report::EarlierAttempts;
pub use retry::RetryOptions;
#[cfg(any(feature = "postgres", feature = "mysql"))]
pub(crate) use savepoint_tracker::SavepointTracker;
pub(crate) use scope::{IdleBranch, Scope};
pub(crate) use step::PendingTry;

//! Global transactions and their branches, independent of the transport that carries calls between participants.
//!
//! | file | contents |
//! |---|---|
//! | `initiator.rs` | [`Transaction`]: begin, commit and abort |
//! | `branch.rs` | [`Resource`], and branches that are prepared when their closure returns |
//! | `shared_branch.rs` | branches that are shared by several calls and prepared at commit |
//! | `scope.rs` | the calls and votes of one transaction in this process |
//! | `retry.rs` | [`retry()`], which runs a transaction again after a transient failure |
//! | `error.rs` | [`CommitError`], and which errors are retryable |

pub(crate) mod branch;
mod error;
mod initiator;
mod retry;
mod scope;
pub(crate) mod shared_branch;

pub use branch::{BranchTransaction, Resource};
pub use error::CommitError;
pub(crate) use error::failure_code;
pub use initiator::{Committed, InDoubt, Transaction, TransactionOptions};
pub use retry::{RetryError, RetryOptions, retry};
pub(crate) use scope::{PendingCall, Scope};

//! Types exchanged with a resource manager. `synod::resource` re-exports them for implementors.
#![warn(missing_docs)]

use alloc::string::String;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};
use synod_proto::ids::{BranchId, ClusterId, Gtid, UnixMillis};
use synod_proto::session::Vote;

/// The data that a resource manager persists with a branch: everything another process needs to finish it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BranchContext {
    /// The branch's id.
    pub branch: BranchId,
    /// Cluster id of the coordinator that decides the outcome.
    pub cluster_id: ClusterId,
    /// Time after which the branch rolls back unless it has voted, in milliseconds since the Unix epoch.
    pub deadline: UnixMillis,
}

/// The result of a successful `prepare`. A branch that cannot commit returns an error instead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PrepareResult {
    /// The branch is durable and can commit despite any crash.
    Durable,
    /// The branch wrote nothing and has ended. No outcome is delivered to it.
    ReadOnly,
}

impl From<PrepareResult> for Vote {
    fn from(prepared: PrepareResult) -> Self {
        match prepared {
            PrepareResult::Durable => Self::Commit,
            PrepareResult::ReadOnly => Self::ReadOnly,
        }
    }
}

/// A prepared branch whose outcome the resource manager does not know.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InDoubtBranch {
    /// The branch's context.
    pub context: BranchContext,
    /// Time of the prepare on the preparing process's clock; `None` if the database does not record it.
    pub prepared_at: Option<UnixMillis>,
}

/// The result of `commit` or `abort`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FinishResult {
    /// The outcome was durably applied by this call.
    Applied,
    /// The outcome was applied earlier, and the database has proof of that.
    AlreadyApplied,
    /// The database has neither the prepared branch nor proof that this outcome was applied. Never treated as
    /// an acknowledgement. The human-readable message describes what was found.
    Unknown(String),
}

/// The bound below which a database may delete commit markers. Sent by the coordinator's leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Watermark {
    /// Transactions that began before this time will never be queried again, except for those in
    /// `unfinished`.
    pub up_to: UnixMillis,
    /// Transactions below the watermark that this database has not acknowledged yet.
    pub unfinished: Vec<Gtid>,
}

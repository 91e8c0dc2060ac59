//! The prepare phase of a branch. The types ensure that only the result of the resource manager's
//! `prepare` can become a vote to commit.
//!
//! ```text
//!   may_prepare --> PendingPrepare --complete(PrepareResult)--> LocalVote
//!   rolled back --to_abort------------------------------------> LocalVote
//! ```
//! [`shared_branch`](crate::shared_branch) does the same for shared branches.

use crate::store::PrepareResult;
use alloc::string::String;
use synod_proto::ids::{BranchId, ResourceId, UnixMillis};
use synod_proto::session::{BranchVote, Vote};

/// Checks whether a branch whose work succeeded may be prepared, and returns `None` if its deadline has passed.
/// This is the last chance to abort unilaterally, because a prepared branch must wait for its outcome.
#[must_use]
pub fn may_prepare(
    branch: BranchId,
    resource: ResourceId,
    deadline: UnixMillis,
    wall: UnixMillis,
) -> Option<PendingPrepare> {
    (wall < deadline).then_some(PendingPrepare { branch, resource })
}

/// A branch whose prepare is in progress.
#[derive(Debug)]
#[must_use]
pub struct PendingPrepare {
    branch: BranchId,
    resource: ResourceId,
}

impl PendingPrepare {
    #[must_use]
    pub const fn branch(&self) -> BranchId {
        self.branch
    }

    #[must_use]
    pub const fn resource(&self) -> ResourceId {
        self.resource
    }

    /// Converts a failed prepare into a vote to abort.
    #[must_use]
    pub fn fail(self, cause: String) -> LocalVote {
        LocalVote::to_abort(self.branch, self.resource, cause)
    }

    /// Converts the resource manager's synced prepare result into a vote.
    #[must_use]
    pub fn complete(self, prepared: PrepareResult) -> LocalVote {
        let Self { branch, resource } = self;
        LocalVote(BranchVote {
            branch,
            resource,
            vote: prepared.into(),
        })
    }
}

#[derive(Clone, Debug)]
pub struct LocalVote(BranchVote);

impl LocalVote {
    /// Creates the abort vote of a branch that was rolled back.
    #[must_use]
    pub const fn to_abort(branch: BranchId, resource: ResourceId, cause: String) -> Self {
        Self(BranchVote {
            branch,
            resource,
            vote: Vote::Abort { cause },
        })
    }

    pub(crate) const fn branch(&self) -> BranchId {
        self.0.branch
    }

    pub(crate) fn into_vote(self) -> BranchVote {
        self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_proto::ids::{CallId, ExecutionId, Gtid};

    const RESOURCE: ResourceId = ResourceId([1; 16]);

    fn branch() -> BranchId {
        BranchId {
            gtid: Gtid::new(UnixMillis(1), [0; 10]),
            call: CallId(1),
            execution: ExecutionId(1),
        }
    }

    /// T14, C1: a branch is not prepared after its deadline has passed.
    #[test]
    fn expired_branch_is_not_prepared() {
        let deadline = UnixMillis(10);
        let is_prepared = |wall| may_prepare(branch(), RESOURCE, deadline, UnixMillis(wall)).is_some();
        assert_eq!([9, 10].map(is_prepared), [true, false]);
    }
}

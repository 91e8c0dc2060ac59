//! The prepare phase of a branch (step 3). The types ensure that only the result of the resource manager's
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

/// The reason that a branch is not prepared although its work succeeded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PrepareRejection {
    /// The caller has disconnected and would not receive the vote.
    Abandoned,
    DeadlinePassed,
}

/// Whether a branch's caller is still waiting for the vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallerStatus {
    Waiting,
    Disconnected,
}

/// Checks whether a branch whose work succeeded may be prepared. This is the last chance to abort
/// unilaterally, because a prepared branch must wait for its outcome.
///
/// # Errors
///
/// Returns [`PrepareRejection`] if the branch must be rolled back.
pub fn may_prepare(
    (branch, resource): (BranchId, ResourceId),
    caller: CallerStatus,
    deadline: UnixMillis,
    wall: UnixMillis,
) -> Result<PendingPrepare, PrepareRejection> {
    if caller == CallerStatus::Disconnected {
        return Err(PrepareRejection::Abandoned);
    }
    if wall >= deadline {
        return Err(PrepareRejection::DeadlinePassed);
    }
    Ok(PendingPrepare { branch, resource })
}

/// A branch whose prepare is in progress.
#[derive(Debug)]
#[must_use]
pub struct PendingPrepare {
    branch: BranchId,
    resource: ResourceId,
}

impl PendingPrepare {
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

    /// T14, C1: a branch is not prepared after its caller has disconnected or its deadline has passed.
    #[test]
    fn abandoned_or_expired_branch_is_not_prepared() {
        let (deadline, before) = (UnixMillis(10), UnixMillis(9));
        let rejection = |caller, wall| may_prepare((branch(), RESOURCE), caller, deadline, wall).err();
        assert_eq!(rejection(CallerStatus::Waiting, before), None);
        assert_eq!(
            rejection(CallerStatus::Waiting, deadline),
            Some(PrepareRejection::DeadlinePassed)
        );
        assert_eq!(
            rejection(CallerStatus::Disconnected, before),
            Some(PrepareRejection::Abandoned)
        );
    }
}

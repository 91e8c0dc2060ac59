//! Conversions for shared branches and their votes.

use super::{EMPTY, MalformedMessage, MalformedReason, instance, limited, malformed, resource, text};
use crate::ids::{CallId, ExecutionId, SharedBranchToken};
use crate::limits::MAX_BRANCHES;
use crate::session::{SharedBranch, Vote};
use crate::text::truncate_text;
use crate::v1;
use crate::v1::branch_vote::Vote as WireVote;

impl From<SharedBranch> for v1::SharedBranch {
    fn from(shared: SharedBranch) -> Self {
        Self {
            call: shared.call.0,
            execution: shared.execution.0,
            resource: shared.resource.into(),
            instance: shared.instance.into(),
            token: shared.token.0,
            call_count: shared.call_count,
        }
    }
}

impl TryFrom<v1::SharedBranch> for SharedBranch {
    type Error = MalformedMessage;

    fn try_from(wire: v1::SharedBranch) -> Result<Self, MalformedMessage> {
        let shared = Self {
            call: CallId(wire.call),
            execution: ExecutionId(wire.execution),
            resource: resource("SharedBranch.resource", &wire.resource)?,
            instance: instance("SharedBranch.instance", &wire.instance)?,
            token: SharedBranchToken(wire.token),
            call_count: wire.call_count,
        };
        if shared.call_count == 0 {
            return Err(malformed("SharedBranch.call_count", MalformedReason::Missing));
        }
        Ok(shared)
    }
}

/// Reads a commit's shared branches: at least one and within the limit, sorted, one per call, each with a
/// nonzero call count.
pub(super) fn shared_branches(
    field: &'static str,
    wire: Vec<v1::SharedBranch>,
) -> Result<Vec<SharedBranch>, MalformedMessage> {
    limited(field, "branches", wire.len(), MAX_BRANCHES)?;
    let mut shared: Vec<SharedBranch> = Vec::with_capacity(wire.len());
    for wire in wire {
        let one = SharedBranch::try_from(wire)?;
        if let Some(last) = shared.last() {
            let (call, execution) = (one.call, one.execution);
            if (last.call, last.execution) == (call, execution) {
                return Err(malformed(field, MalformedReason::Duplicate { call, execution }));
            }
            if last.call == call {
                return Err(malformed(field, MalformedReason::TwoExecutions { call }));
            }
            if last.call > call {
                return Err(malformed(field, MalformedReason::Unsorted));
            }
        }
        shared.push(one);
    }
    if shared.is_empty() {
        return Err(malformed(field, MalformedReason::Missing));
    }
    Ok(shared)
}

impl From<Vote> for WireVote {
    fn from(vote: Vote) -> Self {
        match vote {
            Vote::Commit => Self::Commit(EMPTY),
            Vote::ReadOnly => Self::ReadOnly(EMPTY),
            Vote::Abort { cause } => Self::Abort(truncate_text(cause)),
        }
    }
}

impl TryFrom<WireVote> for Vote {
    type Error = MalformedMessage;

    fn try_from(wire: WireVote) -> Result<Self, MalformedMessage> {
        Ok(match wire {
            WireVote::Commit(_) => Self::Commit,
            WireVote::ReadOnly(_) => Self::ReadOnly,
            WireVote::Abort(cause) => Self::Abort {
                cause: text("BranchVote.abort", cause)?,
            },
        })
    }
}

//! Packed encoding of a session's most frequent messages: commits, deliveries and acknowledgements. As
//! protobuf messages nested three deep, they would cost both sides more than the decision itself.

use super::{MalformedMessage, MalformedReason, malformed, resource, response};
use crate::ids::{BranchId, CallId, ExecutionId, Gtid, ReplicaId, ResourceId};
use crate::session::{Decision, Outcome, SessionResponse};
use crate::v1;
use bytes::Buf as _;

/// Size of a packed branch: gtid, call and execution.
const BRANCH_BYTES: usize = 32;

/// Packs the branches of one message, grouped by database.
#[derive(Debug, Default)]
pub struct BranchPacker {
    /// Searched linearly, because a session has few databases, usually one.
    groups: Vec<(ResourceId, Vec<u8>)>,
}

impl BranchPacker {
    /// Bytes that each branch adds to the message, excluding the overhead per database.
    pub const BRANCH_BYTES: usize = BRANCH_BYTES;

    pub fn push(&mut self, resource: ResourceId, branch: BranchId) {
        let known = self.groups.iter().rposition(|(one, _)| *one == resource);
        let index = known.unwrap_or_else(|| {
            self.groups.push((resource, Vec::new()));
            self.groups.len() - 1
        });
        let mut bytes = [0; BRANCH_BYTES];
        bytes[..16].copy_from_slice(&branch.gtid.to_bytes());
        bytes[16..24].copy_from_slice(&branch.call.0.to_be_bytes());
        bytes[24..].copy_from_slice(&branch.execution.0.to_be_bytes());
        self.groups[index].1.extend_from_slice(&bytes);
    }

    /// Returns the packed groups for the message.
    #[must_use]
    pub fn finish(self) -> Vec<v1::PackedBranches> {
        let packed = |(resource, branches): (ResourceId, Vec<u8>)| v1::PackedBranches {
            resource: resource.into(),
            branches: branches.into(),
        };
        self.groups.into_iter().map(packed).collect()
    }
}

/// Unpacks a database id and its branches.
///
/// # Errors
///
/// Fails if a branch is truncated or an id is invalid.
pub fn unpack_branches(packed: &v1::PackedBranches) -> Result<(ResourceId, Vec<BranchId>), MalformedMessage> {
    let malformed = |reason| malformed("PackedBranches.branches", reason);
    let resource = resource("PackedBranches.resource", &packed.resource)?;
    let (branches, rest) = packed.branches.as_chunks::<BRANCH_BYTES>();
    if !rest.is_empty() {
        return Err(malformed(MalformedReason::Length {
            expected: packed.branches.len() - rest.len(),
            actual: packed.branches.len(),
        }));
    }
    let branch = |bytes: &[u8; BRANCH_BYTES]| {
        let mut bytes = &bytes[..];
        let gtid = Gtid::read(bytes.get_u128().to_be_bytes());
        let gtid = gtid.ok_or_else(|| malformed(MalformedReason::InvalidGtid))?;
        Ok(gtid.branch(CallId(bytes.get_u64()), ExecutionId(bytes.get_u64())))
    };
    let branches = branches.iter().map(branch).collect::<Result<_, _>>()?;
    Ok((resource, branches))
}

/// Encodes a batch of responses. For `address`, see [`response`]. The receiver sees them reordered: committed
/// decisions follow the other responses, and deliveries of commits come last.
#[must_use]
pub fn responses(
    responses: impl IntoIterator<Item = SessionResponse>,
    address: impl Fn(ReplicaId) -> Option<String>,
) -> v1::SessionResponses {
    let mut message = v1::SessionResponses::default();
    let mut delivered = BranchPacker::default();
    for one in responses {
        match one {
            SessionResponse::Recorded {
                request,
                decision: Decision::Committed,
            } => message.committed.push(request.0),
            SessionResponse::Deliver {
                branch,
                resource,
                outcome: Outcome::Committed,
            } => delivered.push(resource, branch),
            other => message.responses.push(response(other, &address)),
        }
    }
    message.delivered = delivered.finish();
    message
}

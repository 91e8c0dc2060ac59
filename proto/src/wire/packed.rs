//! The most frequent messages of a session: commits, deliveries and acknowledgements, packed into few bytes. As nested
//! protobuf messages, three deep, they would cost both sides more than the decision itself.

use super::{Malformed, Reason, malformed, resource, response};
use crate::ids::{BranchId, CallId, ExecutionId, Gtid, ReplicaId, ResourceId};
use crate::session::{Decision, Outcome, Response};
use crate::v1;
use bytes::Buf as _;

/// A branch: gtid, call and execution.
const BRANCH_BYTES: usize = 32;

/// Gathers the branches of one message by their databases.
#[derive(Debug, Default)]
pub struct BranchPacker {
    /// A session has few databases, mostly one.
    groups: Vec<(ResourceId, Vec<u8>)>,
}

impl BranchPacker {
    /// The bytes that a branch adds to the message; its database may add some more.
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

    /// The message's field.
    #[must_use]
    pub fn finish(self) -> Vec<v1::PackedBranches> {
        let packed = |(resource, branches): (ResourceId, Vec<u8>)| v1::PackedBranches {
            resource: resource.into(),
            branches: branches.into(),
        };
        self.groups.into_iter().map(packed).collect()
    }
}

/// The database and its branches.
///
/// # Errors
/// A branch is cut off, or an id is none.
pub fn unpack_branches(packed: &v1::PackedBranches) -> Result<(ResourceId, Vec<BranchId>), Malformed> {
    let malformed = |reason| malformed("PackedBranches.branches", reason);
    let resource = resource("PackedBranches.resource", &packed.resource)?;
    let (branches, rest) = packed.branches.as_chunks::<BRANCH_BYTES>();
    if !rest.is_empty() {
        return Err(malformed(Reason::Length {
            expected: packed.branches.len() - rest.len(),
            actual: packed.branches.len(),
        }));
    }
    let branch = |bytes: &[u8; BRANCH_BYTES]| {
        let mut bytes = &bytes[..];
        let gtid = Gtid::from_bytes(bytes.get_u128().to_be_bytes());
        let gtid = gtid.map_err(|_| malformed(Reason::NotGtid))?;
        Ok(gtid.branch(CallId(bytes.get_u64()), ExecutionId(bytes.get_u64())))
    };
    let branches = branches.iter().map(branch).collect::<Result<_, _>>()?;
    Ok((resource, branches))
}

/// Writes responses that leave together. `address` is that of [`response`]. The reader gets them in another order:
/// committed decisions after the others, deliveries without a proof last.
#[must_use]
pub fn responses(
    responses: impl IntoIterator<Item = Response>,
    address: impl Fn(ReplicaId) -> Option<String>,
) -> v1::SessionResponses {
    let mut message = v1::SessionResponses::default();
    let mut delivered = BranchPacker::default();
    for one in responses {
        match one {
            Response::Recorded {
                request,
                decision: Decision::Committed,
            } => message.committed.push(request.0),
            Response::Deliver {
                branch,
                resource,
                outcome: Outcome::Committed,
                proof: 0,
            } => delivered.push(resource, branch),
            other => message.responses.push(response(other, &address)),
        }
    }
    message.delivered = delivered.finish();
    message
}

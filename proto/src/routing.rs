//! Routing hints: which instance of a service voted for a branch.
//!
//! The leader sends a branch's outcome to that instance first, because it holds the branch's connection or
//! its unprepared work. Hints travel with the votes and beside the proposal, and never enter the replicated
//! log. A missing or wrong hint can delay a delivery, but cannot change an outcome.

use crate::command::BranchRef;
use crate::ids::InstanceId;
use crate::session::SharedBranch;
use alloc::vec::Vec;
use bytes::Bytes;

const INSTANCE_BYTES: usize = 16;

/// Encoding of an unknown instance.
const UNKNOWN: [u8; INSTANCE_BYTES] = [0; INSTANCE_BYTES];

/// A branch and its routing hint.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RoutedBranch {
    pub branch: BranchRef,
    /// The instance that ran the branch, if known.
    pub instance: Option<InstanceId>,
}

impl From<&SharedBranch> for RoutedBranch {
    fn from(shared: &SharedBranch) -> Self {
        let branch = BranchRef {
            call: shared.call,
            execution: shared.execution,
            resource: shared.resource,
        };
        let instance = Some(shared.instance);
        Self { branch, instance }
    }
}

/// The instance of each branch in a proposal, in the proposal's order. Kept in its wire encoding, so that the
/// leader needs no allocation for it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct RoutingHints(pub(crate) Bytes);

impl RoutingHints {
    /// No instance is known.
    pub const NONE: Self = Self(Bytes::new());

    /// Separates branches into a proposal's list and its hints.
    pub fn split(routed: impl IntoIterator<Item = RoutedBranch>) -> (Vec<BranchRef>, Self) {
        let mut branches = Vec::new();
        let instances = routed.into_iter().map(|routed| {
            branches.push(routed.branch);
            routed.instance
        });
        let hints = instances.collect();
        (branches, hints)
    }

    /// Pairs the branches of a proposal with their hints; the inverse of [`split`](Self::split).
    pub fn join(&self, branches: &[BranchRef]) -> impl Iterator<Item = RoutedBranch> {
        let instances = self.0.as_chunks::<INSTANCE_BYTES>().0;
        branches.iter().enumerate().map(|(index, branch)| {
            let instance = instances.get(index).filter(|bytes| **bytes != UNKNOWN);
            RoutedBranch {
                branch: branch.clone(),
                instance: instance.copied().map(InstanceId),
            }
        })
    }
}

impl FromIterator<Option<InstanceId>> for RoutingHints {
    fn from_iter<I: IntoIterator<Item = Option<InstanceId>>>(instances: I) -> Self {
        let encode = |instance: Option<InstanceId>| instance.map_or(UNKNOWN, |instance| instance.0);
        let encoded: Vec<_> = instances.into_iter().map(encode).collect();
        Self(encoded.into_flattened().into())
    }
}

//! The outcome record of one transaction.
//!
//! Once all branches of a commit have acknowledged, the record keeps only a 48-bit digest of each. This
//! identifies a branch that inquires again, for example after its database was restored. Any other execution
//! gets `Aborted`, except for a digest collision with probability 2^-48 (ids are random).

use super::digest::mix;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};
use synod_proto::command::{BranchRef, Proposal};
use synod_proto::ids::{CallId, ExecutionId, ResourceId, UnixMillis};
use synod_proto::limits::MAX_BRANCHES;
use synod_proto::session::{AbortCause, Decision, InquiryResult, SharedBranch};

/// The outcome record of one gtid.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct OutcomeRecord {
    pub verdict: RecordedOutcome,
    /// Timestamp of the entry that created the record.
    pub recorded_at: UnixMillis,
}

/// An outcome, with the data needed to deliver it.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum RecordedOutcome {
    /// Committed, with a branch that is unacknowledged or settled.
    Committed {
        /// The committed branches, ordered by (call, execution).
        branches: Vec<BranchRef>,
        /// Number of further branches that voted read-only.
        read_only_count: u32,
        /// Branches that an operator settled.
        settled: BTreeSet<(CallId, ExecutionId)>,
    },
    Aborted(AbortCause),
    /// Committed, and all branches have acknowledged.
    Delivered {
        /// Digests of the branches, sorted.
        branches: Vec<DeliveredBranch>,
        read_only_count: u32,
    },
}

impl OutcomeRecord {
    /// Creates the record for a winning proposal.
    pub(super) fn new(proposal: Proposal, recorded_at: UnixMillis) -> Self {
        let verdict = match proposal {
            Proposal::Commit {
                branches,
                read_only_count,
            } => RecordedOutcome::Committed {
                branches,
                read_only_count,
                settled: BTreeSet::new(),
            },
            Proposal::Abort { cause, .. } => RecordedOutcome::Aborted(cause),
        };
        let mut record = Self { verdict, recorded_at };
        if record.branch_count() == 0 {
            record.mark_delivered();
        }
        record
    }

    #[must_use]
    pub fn branch_count(&self) -> usize {
        match &self.verdict {
            RecordedOutcome::Committed { branches, .. } => branches.len(),
            RecordedOutcome::Delivered { branches, .. } => branches.len(),
            RecordedOutcome::Aborted(_) => 0,
        }
    }

    #[must_use]
    pub fn is_committed(&self) -> bool {
        !matches!(self.verdict, RecordedOutcome::Aborted(_))
    }

    /// Returns whether a decoded record is a commit with branches to deliver to, as every uncompressed record is.
    pub(super) fn is_valid_uncompressed(&self) -> bool {
        matches!(self.verdict, RecordedOutcome::Committed { .. }) && self.branch_count() <= MAX_BRANCHES
    }

    /// Marks all branches as acknowledged, keeping only their digests.
    pub(super) fn mark_delivered(&mut self) {
        self.mark_delivered_into(Vec::new());
    }

    /// Like [`mark_delivered`](Self::mark_delivered), but reuses this vector for the branches.
    pub(super) fn mark_delivered_into(&mut self, mut delivered: Vec<DeliveredBranch>) {
        let RecordedOutcome::Committed {
            branches,
            read_only_count,
            ..
        } = &self.verdict
        else {
            return;
        };
        delivered.clear();
        delivered.extend(branches.iter().map(DeliveredBranch::from));
        // Sort, so that transactions on the same databases list them in the same order.
        if !delivered.is_sorted() {
            delivered.sort_unstable();
        }
        self.verdict = RecordedOutcome::Delivered {
            branches: delivered,
            read_only_count: *read_only_count,
        };
    }

    /// Returns whether an operator settled one of the branches. Such a record is never dropped.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        matches!(&self.verdict, RecordedOutcome::Committed { settled, .. } if !settled.is_empty())
    }

    /// Returns the response to a proposer: the recorded outcome, regardless of the proposal.
    ///
    /// `shared` lists the shared branches that were still to be prepared. The recorded commit matches the
    /// proposal if it includes every branch that had voted, all its other branches are in `shared`, and the
    /// rest of `shared` voted read-only.
    #[must_use]
    pub fn decision_for(&self, proposal: &Proposal, shared: &[SharedBranch]) -> Decision {
        let is_the_same = match &self.verdict {
            RecordedOutcome::Aborted(cause) => return Decision::Aborted(cause.clone()),
            RecordedOutcome::Committed {
                branches,
                read_only_count,
                ..
            } => {
                let is_shared = |named: &BranchRef, shared_branch: &SharedBranch| {
                    (named.call, named.execution, named.resource)
                        == (
                            shared_branch.call,
                            shared_branch.execution,
                            shared_branch.resource,
                        )
                };
                is_proposed(
                    branches,
                    *read_only_count,
                    proposal,
                    shared,
                    PartialEq::eq,
                    is_shared,
                )
            }
            RecordedOutcome::Delivered {
                branches,
                read_only_count,
            } => is_proposed(
                branches,
                *read_only_count,
                proposal,
                shared,
                |branch, voted| *branch == voted.into(),
                |branch, shared_branch| *branch == shared_branch.into(),
            ),
        };
        if is_the_same {
            Decision::Committed
        } else {
            Decision::Mismatch
        }
    }

    /// Returns the outcome for an inquiring branch: `Committed` only if the record includes it.
    #[must_use]
    pub fn outcome_for_branch(&self, call: CallId, execution: ExecutionId) -> InquiryResult {
        match &self.verdict {
            RecordedOutcome::Committed { branches, .. }
                if branches
                    .iter()
                    .any(|branch| (branch.call, branch.execution) == (call, execution)) =>
            {
                InquiryResult::Committed
            }
            RecordedOutcome::Delivered { branches, .. }
                if branches.iter().any(|branch| branch.is_of(call, execution)) =>
            {
                InquiryResult::Committed
            }
            _ => InquiryResult::Aborted,
        }
    }
}

/// Returns whether the recorded commit matches the proposal. `has_voted` and `is_shared` compare a recorded
/// branch with a voted and a shared branch. An abort proposal matches any commit.
fn is_proposed<B>(
    branches: &[B],
    read_only_count: u32,
    proposal: &Proposal,
    shared: &[SharedBranch],
    has_voted: impl Fn(&B, &BranchRef) -> bool,
    is_shared: impl Fn(&B, &SharedBranch) -> bool,
) -> bool {
    let Proposal::Commit {
        branches: voted,
        read_only_count: voted_count,
    } = proposal
    else {
        return true;
    };
    let is_other = |branch: &&B| !voted.iter().any(|voted| has_voted(branch, voted));
    let others = branches.iter().filter(is_other);
    let prepared_count = others.clone().count();
    branches.len() - prepared_count == voted.len()
        && others
            .clone()
            .all(|branch| shared.iter().any(|one| is_shared(branch, one)))
        && u64::from(read_only_count) + prepared_count as u64 == u64::from(*voted_count) + shared.len() as u64
}

/// Digest of a branch's call and execution.
pub(super) type BranchDigest = [u8; 6];

/// The compact form of an acknowledged branch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct DeliveredBranch {
    pub resource: ResourceId,
    pub(super) digest: BranchDigest,
}

impl DeliveredBranch {
    fn new(call: CallId, execution: ExecutionId, resource: ResourceId) -> Self {
        let digest = digest_of(call, execution);
        Self { resource, digest }
    }

    pub(super) fn is_of(&self, call: CallId, execution: ExecutionId) -> bool {
        self.digest == digest_of(call, execution)
    }
}

impl From<&BranchRef> for DeliveredBranch {
    fn from(named: &BranchRef) -> Self {
        Self::new(named.call, named.execution, named.resource)
    }
}

impl From<&SharedBranch> for DeliveredBranch {
    fn from(shared_branch: &SharedBranch) -> Self {
        Self::new(
            shared_branch.call,
            shared_branch.execution,
            shared_branch.resource,
        )
    }
}

fn digest_of(call: CallId, execution: ExecutionId) -> BranchDigest {
    let mixed = mix(mix(0, call.0), execution.0);
    *mixed
        .to_be_bytes()
        .first_chunk()
        .expect("the digest is shorter than a u64")
}

//! What the log says of one transaction.
//!
//! Once every branch of a commit has acknowledged, the record keeps a digest of 48 bits for each. By it the record
//! recognises a branch that asks again, for example because its database was set back. Any other execution is told
//! Aborted, except for one in 2^48: ids are random, and its digest may be that of a branch.

use super::digest::mix;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};
use synod_proto::command::{NamedBranch, Proposal};
use synod_proto::ids::{CallId, ExecutionId, ResourceId, UnixMillis};
use synod_proto::session::{AbortCause, Answer, Decision, OpenBranch};

/// What the log says of one gtid.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Record {
    pub verdict: Verdict,
    /// The stamp of the entry that made the record.
    pub recorded_at: UnixMillis,
}

/// An outcome, with what its delivery needs.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Verdict {
    /// Committed, with a branch that has not acknowledged, or that an operator settled.
    Committed {
        /// Exactly these branches, in the order of (call, execution).
        branches: Vec<NamedBranch>,
        /// How many more voted read-only.
        read_only_count: u32,
        /// Branches that an operator took as settled.
        settled: BTreeSet<(CallId, ExecutionId)>,
    },
    Aborted(AbortCause),
    /// Committed, and every branch has acknowledged.
    Delivered {
        /// What is left of the branches, in their order.
        branches: Vec<DeliveredBranch>,
        read_only_count: u32,
    },
}

impl Record {
    /// What a proposal leaves in the log if it is the first one.
    pub(super) fn new(proposal: Proposal, recorded_at: UnixMillis) -> Self {
        let verdict = match proposal {
            Proposal::Commit {
                branches,
                read_only_count,
            } => Verdict::Committed {
                branches,
                read_only_count,
                settled: BTreeSet::new(),
            },
            Proposal::Abort { cause, .. } => Verdict::Aborted(cause),
        };
        let mut record = Self { verdict, recorded_at };
        if record.branch_count() == 0 {
            record.deliver();
        }
        record
    }

    #[must_use]
    pub fn branch_count(&self) -> usize {
        match &self.verdict {
            Verdict::Committed { branches, .. } => branches.len(),
            Verdict::Delivered { branches, .. } => branches.len(),
            Verdict::Aborted(_) => 0,
        }
    }

    #[must_use]
    pub fn is_committed(&self) -> bool {
        !matches!(self.verdict, Verdict::Aborted(_))
    }

    /// Every branch has acknowledged: from now on the record only has to recognise them.
    pub(super) fn deliver(&mut self) {
        self.deliver_into(Vec::new());
    }

    /// As [`deliver`](Self::deliver), but reuses this vector for the branches.
    pub(super) fn deliver_into(&mut self, mut delivered: Vec<DeliveredBranch>) {
        let Verdict::Committed {
            branches,
            read_only_count,
            ..
        } = &self.verdict
        else {
            return;
        };
        delivered.clear();
        delivered.extend(branches.iter().map(DeliveredBranch::from));
        // Transactions of the same databases name them in the same order.
        if !delivered.is_sorted() {
            delivered.sort_unstable();
        }
        self.verdict = Verdict::Delivered {
            branches: delivered,
            read_only_count: *read_only_count,
        };
    }

    /// Whether an operator took a branch of it as settled: such a record is never forgotten.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        matches!(&self.verdict, Verdict::Committed { settled, .. } if !settled.is_empty())
    }

    /// What a proposer is told: the log's outcome, whatever was proposed.
    ///
    /// `open`: branches that were still to be prepared. The recorded commit is the proposed one if it names every
    /// branch that had voted, as proposed; if every other branch that it names is an open one; and if the remaining
    /// open ones voted read-only. The proofs of a delivered commit are not compared: an execution has only one.
    #[must_use]
    pub fn decision_for(&self, proposal: &Proposal, open: &[OpenBranch]) -> Decision {
        let is_the_same = match &self.verdict {
            Verdict::Aborted(cause) => return Decision::Aborted(cause.clone()),
            Verdict::Committed {
                branches,
                read_only_count,
                ..
            } => {
                let is_open = |named: &NamedBranch, open: &OpenBranch| {
                    (named.call, named.execution, named.resource)
                        == (open.call, open.execution, open.resource)
                };
                is_proposed(
                    (branches, *read_only_count),
                    proposal,
                    open,
                    PartialEq::eq,
                    is_open,
                )
            }
            Verdict::Delivered {
                branches,
                read_only_count,
            } => is_proposed(
                (branches, *read_only_count),
                proposal,
                open,
                |branch, voted| *branch == voted.into(),
                |branch, open| *branch == open.into(),
            ),
        };
        if is_the_same {
            Decision::Committed
        } else {
            Decision::Mismatch
        }
    }

    /// What an inquiring branch is told: Committed only if the record names it.
    #[must_use]
    pub fn answer_for(&self, call: CallId, execution: ExecutionId) -> Answer {
        match &self.verdict {
            Verdict::Committed { branches, .. }
                if branches
                    .iter()
                    .any(|branch| (branch.call, branch.execution) == (call, execution)) =>
            {
                Answer::Committed
            }
            Verdict::Delivered { branches, .. }
                if branches.iter().any(|branch| branch.is_of(call, execution)) =>
            {
                Answer::Committed
            }
            _ => Answer::Aborted,
        }
    }
}

/// Whether the recorded commit is the proposed one. `has_voted` and `is_open` compare a recorded branch with one that
/// had voted, and with an open one. A proposal to abort goes with any commit.
fn is_proposed<B>(
    (branches, read_only_count): (&[B], u32),
    proposal: &Proposal,
    open: &[OpenBranch],
    has_voted: impl Fn(&B, &NamedBranch) -> bool,
    is_open: impl Fn(&B, &OpenBranch) -> bool,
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
            .all(|branch| open.iter().any(|open| is_open(branch, open)))
        && u64::from(read_only_count) + prepared_count as u64 == u64::from(*voted_count) + open.len() as u64
}

/// A digest of a branch's call and execution.
pub(super) type Digest = [u8; 6];

/// A branch that has acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct DeliveredBranch {
    pub resource: ResourceId,
    pub(super) digest: Digest,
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

impl From<&NamedBranch> for DeliveredBranch {
    fn from(named: &NamedBranch) -> Self {
        Self::new(named.call, named.execution, named.resource)
    }
}

impl From<&OpenBranch> for DeliveredBranch {
    fn from(open: &OpenBranch) -> Self {
        Self::new(open.call, open.execution, open.resource)
    }
}

fn digest_of(call: CallId, execution: ExecutionId) -> Digest {
    let mixed = mix(mix(0, call.0), execution.0);
    *mixed.to_be_bytes().first_chunk().expect("shorter than a number")
}

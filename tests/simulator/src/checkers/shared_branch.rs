//! T3, T5: checks a commit with shared branches against the votes of those branches.

use super::{CheckKind, require};
use std::collections::BTreeMap;
use synod_coordinator_core::state_machine::outcomes::{OutcomeRecord, RecordedOutcome};
use synod_proto::command::Proposal;
use synod_proto::ids::{BranchId, Gtid};
use synod_proto::session::{BranchVote, Decision, SharedBranch, Vote};

/// The votes that shared branches cast when they were asked to prepare.
#[derive(Debug, Default)]
pub struct SharedBranchVotes {
    votes: BTreeMap<BranchId, Vec<Vote>>,
}

impl SharedBranchVotes {
    pub fn on_voted(&mut self, voted: &BranchVote) {
        let votes = self.votes.entry(voted.branch).or_default();
        if !votes.contains(&voted.vote) {
            votes.push(voted.vote.clone());
        }
    }

    /// Checks a commit with shared branches that was reported as committed, given the log's `record`.
    ///
    /// # Errors
    ///
    /// Fails if the record names a branch that did not vote to commit, or omits one that did
    /// not vote read-only.
    pub fn check_committed(&self, gtid: Gtid, record: &OutcomeRecord, shared: &[SharedBranch]) -> CheckKind {
        let RecordedOutcome::Committed { branches, .. } = &record.verdict else {
            return Ok(());
        };
        for one in shared {
            let branch = BranchId {
                gtid,
                call: one.call,
                execution: one.execution,
            };
            let votes = self.votes.get(&branch).map_or(&[][..], Vec::as_slice);
            let named = branches
                .iter()
                .find(|named| (named.call, named.execution) == (one.call, one.execution));
            let is_valid = match named {
                Some(named) => named.resource == one.resource && votes.contains(&Vote::Commit),
                None => votes.contains(&Vote::ReadOnly),
            };
            require(is_valid, || {
                let what = if named.is_some() { "names" } else { "omits" };
                format!("the record {what} the shared branch {branch}, which voted {votes:?}")
            })?;
        }
        Ok(())
    }
}

/// Computes the expected response to a commit with shared branches, independently of the coordinator's code.
/// The record must name the branches that had already voted and the shared ones that voted to commit, and
/// count the others as read-only.
pub fn decision_of(record: &OutcomeRecord, proposal: &Proposal, shared: &[SharedBranch]) -> Decision {
    match (&record.verdict, proposal) {
        (RecordedOutcome::Aborted(cause), _) => Decision::Aborted(cause.clone()),
        (
            RecordedOutcome::Committed {
                branches,
                read_only_count,
                ..
            },
            Proposal::Commit {
                branches: voted,
                read_only_count: voted_count,
            },
        ) => {
            let is_named = |one: &&SharedBranch| {
                let mut ids = branches
                    .iter()
                    .map(|named| (named.call, named.execution, named.resource));
                ids.any(|id| id == (one.call, one.execution, one.resource))
            };
            let named_count = shared.iter().filter(is_named).count();
            let is_same = voted.iter().all(|one| branches.contains(one))
                && branches.len() == voted.len() + named_count
                && *read_only_count as usize == *voted_count as usize + shared.len() - named_count;
            match is_same {
                true => Decision::Committed,
                false => Decision::Mismatch,
            }
        }
        (RecordedOutcome::Committed { .. }, Proposal::Abort { .. }) => Decision::Committed,
        (RecordedOutcome::Delivered { .. }, _) => unreachable!("the checkers keep complete records"),
    }
}

#[cfg(test)]
mod tests {
    use super::{SharedBranchVotes, decision_of};
    use std::collections::BTreeSet;
    use synod_coordinator_core::state_machine::outcomes::{OutcomeRecord, RecordedOutcome};
    use synod_proto::command::{BranchRef, Proposal};
    use synod_proto::ids::{
        BranchId, CallId, ExecutionId, Gtid, InstanceId, ResourceId, SharedBranchToken, UnixMillis,
    };
    use synod_proto::session::{BranchVote, Decision, SharedBranch, Vote};

    const RESOURCE: ResourceId = ResourceId([1; 16]);

    fn gtid() -> Gtid {
        Gtid::new(UnixMillis(1_000), [3; 10])
    }

    fn named(number: u64) -> BranchRef {
        BranchRef {
            call: CallId(number),
            execution: ExecutionId(number),
            resource: RESOURCE,
        }
    }

    fn shared_branch(number: u64) -> SharedBranch {
        SharedBranch {
            call: CallId(number),
            execution: ExecutionId(number),
            resource: RESOURCE,
            instance: InstanceId([1; 16]),
            token: SharedBranchToken(1),
            call_count: 1,
        }
    }

    fn commit(numbers: &[u64], read_only_count: u32) -> Proposal {
        Proposal::Commit {
            branches: numbers.iter().copied().map(named).collect(),
            read_only_count,
        }
    }

    fn record(numbers: &[u64], read_only_count: u32) -> OutcomeRecord {
        let verdict = RecordedOutcome::Committed {
            branches: numbers.iter().copied().map(named).collect(),
            read_only_count,
            settled: BTreeSet::new(),
        };
        OutcomeRecord {
            verdict,
            recorded_at: UnixMillis(2_000),
        }
    }

    fn voted(number: u64, vote: Vote) -> SharedBranchVotes {
        let mut votes = SharedBranchVotes::default();
        let branch = BranchId {
            gtid: gtid(),
            call: CallId(number),
            execution: ExecutionId(number),
        };
        votes.on_voted(&BranchVote {
            branch,
            resource: RESOURCE,
            vote,
        });
        votes
    }

    /// T5: this check detects the mutation `MismatchReportedCommitted` in the rule for shared branches too.
    #[test] // Covers B5.
    fn record_that_differs_from_request_is_a_mismatch() {
        let decision_for = |record: &OutcomeRecord| {
            decision_of(record, &commit(&[1], 0), &[shared_branch(2), shared_branch(3)])
        };
        assert_eq!(decision_for(&record(&[1, 2, 3], 0)), Decision::Committed);
        assert_eq!(decision_for(&record(&[1, 2], 1)), Decision::Committed);
        assert_eq!(decision_for(&record(&[1], 2)), Decision::Committed);
        for another in [
            record(&[1, 2], 0),
            record(&[1, 2], 2),
            record(&[2, 3], 0),
            record(&[1, 2, 3, 4], 0),
            record(&[1, 4], 1),
            record(&[1, 1, 2], 1),
        ] {
            assert_eq!(decision_for(&another), Decision::Mismatch, "{another:?}");
        }
    }

    /// A branch that voted to commit but is omitted from the record would receive `Aborted`, causing a
    /// partial commit.
    #[test] // Covers B5.
    fn omitted_prepared_branch_is_detected() {
        let left_out = voted(2, Vote::Commit).check_committed(gtid(), &record(&[1], 1), &[shared_branch(2)]);
        assert!(left_out.expect_err("found").0.contains("omits"));
        let named = voted(2, Vote::Commit).check_committed(gtid(), &record(&[1, 2], 0), &[shared_branch(2)]);
        assert_eq!(named, Ok(()));
    }

    /// C1: a branch must not be committed unless it voted to commit.
    #[test] // Covers C1.
    fn named_branch_without_commit_vote_is_detected() {
        let abort = Vote::Abort {
            cause: "no".to_string(),
        };
        for votes in [
            SharedBranchVotes::default(),
            voted(2, Vote::ReadOnly),
            voted(2, abort),
        ] {
            let named = votes.check_committed(gtid(), &record(&[1, 2], 0), &[shared_branch(2)]);
            assert!(named.expect_err("found").0.contains("names"));
        }
        let read_only =
            voted(2, Vote::ReadOnly).check_committed(gtid(), &record(&[1], 1), &[shared_branch(2)]);
        assert_eq!(read_only, Ok(()));
    }
}

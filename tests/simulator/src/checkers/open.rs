//! T3, T5: a commit with open branches, against what those branches themselves voted.

use super::{Check, require};
use std::collections::BTreeMap;
use synod_coordinator_core::machine::outcomes::{Record, Verdict};
use synod_proto::command::{NamedBranch, Proposal};
use synod_proto::ids::{BranchId, Gtid};
use synod_proto::session::{BranchVote, Decision, OpenBranch, Vote};

/// What open branches voted when they were asked.
#[derive(Debug, Default)]
pub struct OpenVotes {
    votes: BTreeMap<BranchId, Vec<Vote>>,
}

impl OpenVotes {
    pub fn on_voted(&mut self, voted: &BranchVote) {
        let votes = self.votes.entry(voted.branch).or_default();
        if !votes.contains(&voted.vote) {
            votes.push(voted.vote.clone());
        }
    }

    /// Checks a commit with open branches that was answered Committed; `record` is what the log says.
    ///
    /// # Errors
    /// The record names a branch that did not vote to commit as it stands there, or leaves out one that did not vote
    /// read-only.
    pub fn check_committed(&self, gtid: Gtid, record: &Record, open: &[OpenBranch]) -> Check {
        let Verdict::Committed { branches, .. } = &record.verdict else {
            return Ok(());
        };
        for one in open {
            let branch = BranchId {
                gtid,
                call: one.call,
                execution: one.execution,
            };
            let votes = self.votes.get(&branch).map_or(&[][..], Vec::as_slice);
            let named = branches
                .iter()
                .find(|named| (named.call, named.execution) == (one.call, one.execution));
            let is_so = match named {
                Some(named) => named.resource == one.resource && votes.contains(&vote_of(named)),
                None => votes.contains(&Vote::ReadOnly),
            };
            require(is_so, || {
                let what = if named.is_some() { "names" } else { "leaves out" };
                format!("the record {what} the open branch {branch}, which voted {votes:?}")
            })?;
        }
        Ok(())
    }
}

fn vote_of(named: &NamedBranch) -> Vote {
    Vote::Commit { proof: named.proof }
}

/// The answer to a commit with open branches, by the coordinator's rule, written a second time: the record names the
/// branches that had voted and the open ones that voted to commit, and counts the others as read-only.
pub fn decision_of(record: &Record, proposal: &Proposal, open: &[OpenBranch]) -> Decision {
    match (&record.verdict, proposal) {
        (Verdict::Aborted(cause), _) => Decision::Aborted(cause.clone()),
        (
            Verdict::Committed {
                branches,
                read_only_count,
                ..
            },
            Proposal::Commit {
                branches: voted,
                read_only_count: voted_count,
            },
        ) => {
            let is_named = |one: &&OpenBranch| {
                let mut ids = branches
                    .iter()
                    .map(|named| (named.call, named.execution, named.resource));
                ids.any(|id| id == (one.call, one.execution, one.resource))
            };
            let named_count = open.iter().filter(is_named).count();
            let is_same = voted.iter().all(|one| branches.contains(one))
                && branches.len() == voted.len() + named_count
                && *read_only_count as usize == *voted_count as usize + open.len() - named_count;
            match is_same {
                true => Decision::Committed,
                false => Decision::Mismatch,
            }
        }
        (Verdict::Committed { .. }, Proposal::Abort { .. }) => Decision::Committed,
        (Verdict::Delivered { .. }, _) => unreachable!("the checkers keep every record whole"),
    }
}

#[cfg(test)]
mod tests {
    use super::{OpenVotes, decision_of, vote_of};
    use std::collections::BTreeSet;
    use synod_coordinator_core::machine::outcomes::{Record, Verdict};
    use synod_proto::command::{NamedBranch, Proposal};
    use synod_proto::ids::{
        BranchId, CallId, ExecutionId, Gtid, InstanceId, OpenToken, ResourceId, UnixMillis,
    };
    use synod_proto::session::{BranchVote, Decision, OpenBranch, Vote};

    const RESOURCE: ResourceId = ResourceId([1; 16]);

    fn gtid() -> Gtid {
        Gtid::new(UnixMillis(1_000), [3; 10])
    }

    fn named(number: u64) -> NamedBranch {
        NamedBranch {
            call: CallId(number),
            execution: ExecutionId(number),
            resource: RESOURCE,
            proof: number,
        }
    }

    fn open(number: u64) -> OpenBranch {
        OpenBranch {
            call: CallId(number),
            execution: ExecutionId(number),
            resource: RESOURCE,
            instance: InstanceId([1; 16]),
            token: OpenToken(1),
            call_count: 1,
        }
    }

    fn commit(numbers: &[u64], read_only_count: u32) -> Proposal {
        Proposal::Commit {
            branches: numbers.iter().copied().map(named).collect(),
            read_only_count,
        }
    }

    fn record(numbers: &[u64], read_only_count: u32) -> Record {
        let verdict = Verdict::Committed {
            branches: numbers.iter().copied().map(named).collect(),
            read_only_count,
            settled: BTreeSet::new(),
        };
        Record {
            verdict,
            recorded_at: UnixMillis(2_000),
        }
    }

    fn voted(number: u64, vote: Vote) -> OpenVotes {
        let mut votes = OpenVotes::default();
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

    /// T5: found where `MismatchToldCommitted` is planted in the rule for open branches as well.
    #[test]
    fn b5_another_record_than_the_requests_is_a_mismatch() {
        let asked = |record: &Record| decision_of(record, &commit(&[1], 0), &[open(2), open(3)]);
        assert_eq!(asked(&record(&[1, 2, 3], 0)), Decision::Committed);
        assert_eq!(asked(&record(&[1, 2], 1)), Decision::Committed);
        assert_eq!(asked(&record(&[1], 2)), Decision::Committed);
        for another in [
            record(&[1, 2], 0),
            record(&[1, 2], 2),
            record(&[2, 3], 0),
            record(&[1, 2, 3, 4], 0),
            record(&[1, 4], 1),
            record(&[1, 1, 2], 1),
        ] {
            assert_eq!(asked(&another), Decision::Mismatch, "{another:?}");
        }
    }

    /// A branch that voted to commit, and that the record leaves out, would be told Aborted: half an order commits.
    #[test]
    fn b5_a_prepared_branch_that_is_left_out_is_found() {
        let left_out = voted(2, vote_of(&named(2))).check_committed(gtid(), &record(&[1], 1), &[open(2)]);
        assert!(left_out.expect_err("found").0.contains("leaves out"));
        let named = voted(2, vote_of(&named(2))).check_committed(gtid(), &record(&[1, 2], 0), &[open(2)]);
        assert_eq!(named, Ok(()));
    }

    /// C1: nobody commits a branch that has not said that it can.
    #[test]
    fn c1_a_branch_that_did_not_vote_and_is_named_is_found() {
        let abort = Vote::Abort {
            cause: "no".to_string(),
        };
        for votes in [OpenVotes::default(), voted(2, Vote::ReadOnly), voted(2, abort)] {
            let named = votes.check_committed(gtid(), &record(&[1, 2], 0), &[open(2)]);
            assert!(named.expect_err("found").0.contains("names"));
        }
        let read_only = voted(2, Vote::ReadOnly).check_committed(gtid(), &record(&[1], 1), &[open(2)]);
        assert_eq!(read_only, Ok(()));
    }
}

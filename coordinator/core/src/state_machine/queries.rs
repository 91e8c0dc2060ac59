//! Queries served from a replica's applied state. Any replica may return a recorded outcome, since it never
//! changes. Only the leader returns lists and "expired", because other replicas may lack the latest entries.
//!
//! The log does not record which branches of an unfinished commit have acknowledged. Only the leader knows,
//! and passes it as the `delivery` argument.

use super::StateMachine;
use super::outcomes::{OutcomeRecord, RecordedOutcome};
use alloc::vec::Vec;
use synod_proto::ids::{BranchId, Gtid};
use synod_proto::limits::{DEFAULT_PAGE_SIZE, MAX_PAGE_SIZE};
use synod_proto::session::{
    BranchStatus, CompletionStatus, Decision, InquiryResult, SessionRequest, SessionResponse,
    TransactionFilter, TransactionStatus, TransactionSummary,
};

/// Maximum number of branches in a list page, beyond its first transaction. A page then fits in a 1 MiB
/// message even if every branch has a 512-byte hazard report.
pub(crate) const MAX_LIST_BRANCHES: usize = 1024;

type DeliveryLookup<'a> = &'a dyn Fn(BranchId) -> CompletionStatus;

impl StateMachine {
    /// Serves a request from an outcome record. Returns `None` if there is none.
    pub(crate) fn query(
        &self,
        request: &SessionRequest,
        delivery: DeliveryLookup<'_>,
    ) -> Option<SessionResponse> {
        match request {
            SessionRequest::Outcome { request, gtid } => {
                let record = self.outcomes.record(*gtid)?;
                Some(SessionResponse::Status {
                    request: *request,
                    status: self.status_of(*gtid, &record, delivery),
                })
            }
            SessionRequest::Inquire {
                branch, cluster_id, ..
            } if Some(*cluster_id) == self.cluster_id => {
                self.outcomes.record(branch.gtid)?;
                let result = self.branch_outcome(*branch)?;
                let branch = *branch;
                Some(SessionResponse::InquiryResponse { branch, result })
            }
            _ => None,
        }
    }

    /// Returns a page of transactions that fits in one response.
    pub(crate) fn page(
        &self,
        after: Option<Gtid>,
        selection: TransactionFilter,
        max_count: usize,
        delivery: DeliveryLookup<'_>,
    ) -> Vec<TransactionSummary> {
        let page = self.outcomes.page(after, selection, max_count);
        let mut branch_count = 0;
        let within_limit = page.into_iter().take_while(|(_, record)| {
            let fits = branch_count < MAX_LIST_BRANCHES;
            branch_count += record.branch_count();
            fits
        });
        let transactions = within_limit.map(|(gtid, record)| TransactionSummary {
            gtid,
            status: self.status_of(gtid, &record, delivery),
            recorded_at: record.recorded_at,
        });
        transactions.collect()
    }

    /// Returns the outcome for a branch, or `None` if the log does not determine it yet.
    pub(crate) fn branch_outcome(&self, branch: BranchId) -> Option<InquiryResult> {
        let (gtid, outcomes) = (branch.gtid, &self.outcomes);
        match outcomes.record(gtid) {
            Some(record) => {
                let result = record.outcome_for_branch(branch.call, branch.execution);
                // After a restore, an operator committed only the branches that had inquired by then. The
                // lost record may have included others.
                let is_unknown =
                    result == InquiryResult::Aborted && record.is_committed() && outcomes.may_be_lost(gtid);
                (!is_unknown).then_some(result)
            }
            // A commit that this branch has not acknowledged would still be retained, however old.
            None => outcomes
                .outcome_without_record(gtid)
                .map(|_| InquiryResult::Aborted),
        }
    }

    /// Returns a transaction's status, or `None` if the log does not determine it yet.
    pub(crate) fn status(&self, gtid: Gtid, delivery: DeliveryLookup<'_>) -> Option<TransactionStatus> {
        match self.outcomes.record(gtid) {
            Some(record) => Some(self.status_of(gtid, &record, delivery)),
            None => match self.outcomes.outcome_without_record(gtid)? {
                Decision::Aborted(cause) => Some(TransactionStatus::Aborted(cause)),
                _ => Some(TransactionStatus::Expired),
            },
        }
    }

    pub(crate) fn status_of(
        &self,
        gtid: Gtid,
        record: &OutcomeRecord,
        delivery: DeliveryLookup<'_>,
    ) -> TransactionStatus {
        let (branches, read_only_count) = match &record.verdict {
            RecordedOutcome::Aborted(cause) => return TransactionStatus::Aborted(cause.clone()),
            RecordedOutcome::Committed {
                branches,
                read_only_count,
                settled,
            } => {
                let is_unfinished = self.outcomes.is_unfinished(gtid);
                let branches = branches.iter().map(|named| {
                    BranchStatus::new(
                        Some((named.call, named.execution)),
                        self.databases.get(named.resource),
                        match is_unfinished {
                            _ if settled.contains(&(named.call, named.execution)) => {
                                CompletionStatus::Settled
                            }
                            true => delivery(named.id(gtid)),
                            false => CompletionStatus::Acknowledged,
                        },
                    )
                });
                (branches.collect(), *read_only_count)
            }
            RecordedOutcome::Delivered {
                branches,
                read_only_count,
            } => {
                let branches = branches.iter().map(|branch| {
                    BranchStatus::new(
                        None,
                        self.databases.get(branch.resource),
                        CompletionStatus::Acknowledged,
                    )
                });
                (branches.collect(), *read_only_count)
            }
        };
        TransactionStatus::Committed {
            branches,
            read_only_count,
        }
    }
}

/// Returns the page size for a requested count; 0 selects the default.
#[must_use]
pub fn page_length(max_count: u32) -> usize {
    let max_count = match max_count {
        0 => DEFAULT_PAGE_SIZE,
        max_count => max_count.min(MAX_PAGE_SIZE),
    };
    max_count as usize
}

//! Conversions for the unary RPCs used by operators, scripts and other languages. They produce the same
//! commands and requests as a session.

use super::{
    MalformedMessage, MalformedReason, audit_info, branches, cluster_id, gtid, limited, malformed, present,
    replica, resource, text, transactions, unknown,
};
use crate::command::{BranchRef, Decide, Proposal, RequiredLock};
use crate::history::EncodedReport;
use crate::ids::{CallId, ClusterId, ExecutionId, FencingToken, Gtid, InstanceId, RequestId, UnixMillis};
use crate::limits::{DEFAULT_DEADLINE_MS, MAX_BRANCHES, MAX_PAGE_SIZE, MAX_REQUIRED_LOCKS, MAX_TEXT_BYTES};
use crate::locks::LockName;
use crate::routing::{RoutedBranch, RoutingHints};
use crate::session::{
    AbortCause, AbortKind, MemberAction, OperatorAction, SessionRequest, TransactionFilter,
    TransactionSummary,
};
use crate::v1;
use crate::v1::resolve_request::Action as WireAction;
use bytes::Bytes;

/// Sorts the branches, which may arrive in any order. A duplicate is rejected because its databases may differ.
///
/// A commit without branches must have read-only votes: an empty commit is never a success.
impl TryFrom<v1::CommitRequest> for Decide {
    type Error = MalformedMessage;

    fn try_from(wire: v1::CommitRequest) -> Result<Self, MalformedMessage> {
        const BRANCHES: &str = "CommitRequest.branches";
        let branches = branch_refs(BRANCHES, wire.branches)?;
        if branches.is_empty() && wire.read_only_count == 0 {
            return Err(malformed(BRANCHES, MalformedReason::Missing));
        }
        if let Some(pair) = branches.windows(2).find(|pair| pair[0].call == pair[1].call) {
            return Err(malformed(
                BRANCHES,
                MalformedReason::TwoExecutions { call: pair[0].call },
            ));
        }
        Ok(Self {
            cluster_id: cluster_id("CommitRequest.cluster_id", &wire.cluster_id)?,
            gtid: gtid("CommitRequest.gtid", &wire.gtid)?,
            deadline: UnixMillis(wire.deadline_unix_ms),
            proposal: Proposal::Commit {
                branches,
                read_only_count: wire.read_only_count,
            },
            required_locks: required_locks("CommitRequest.locks", wire.locks)?,
        })
    }
}

fn required_locks(
    field: &'static str,
    wire: Vec<v1::RequiredLock>,
) -> Result<Vec<RequiredLock>, MalformedMessage> {
    limited(field, "locks", wire.len(), MAX_REQUIRED_LOCKS)?;
    let required_locks = wire.into_iter().map(|one| {
        let name =
            LockName::try_from(one.name).map_err(|_| malformed(field, MalformedReason::InvalidName))?;
        let token = FencingToken(one.token);
        Ok(RequiredLock { name, token })
    });
    required_locks.collect()
}

/// Like a commit, except that two executions of one call may be listed, so that both are notified.
impl TryFrom<v1::AbortRequest> for Decide {
    type Error = MalformedMessage;

    fn try_from(wire: v1::AbortRequest) -> Result<Self, MalformedMessage> {
        let text = text("AbortRequest.reason", wire.reason)?;
        Ok(Self {
            cluster_id: cluster_id("AbortRequest.cluster_id", &wire.cluster_id)?,
            gtid: gtid("AbortRequest.gtid", &wire.gtid)?,
            deadline: UnixMillis(wire.deadline_unix_ms),
            proposal: Proposal::Abort {
                cause: AbortCause {
                    kind: AbortKind::Requested,
                    branch: None,
                    text,
                },
                branches: branch_refs("AbortRequest.branches", wire.branches)?,
            },
            required_locks: Vec::new(),
        })
    }
}

impl From<BranchRef> for v1::BranchRef {
    fn from(branch: BranchRef) -> Self {
        Self {
            call: branch.call.0,
            execution: branch.execution.0,
            resource: branch.resource.into(),
            instance: None,
        }
    }
}

impl TryFrom<v1::BranchRef> for BranchRef {
    type Error = MalformedMessage;

    fn try_from(wire: v1::BranchRef) -> Result<Self, MalformedMessage> {
        Ok(Self {
            call: CallId(wire.call),
            execution: ExecutionId(wire.execution),
            resource: resource("BranchRef.resource", &wire.resource)?,
        })
    }
}

impl From<RoutedBranch> for v1::BranchRef {
    fn from(routed: RoutedBranch) -> Self {
        Self {
            instance: routed.instance.map(Into::into),
            ..routed.branch.into()
        }
    }
}

impl TryFrom<v1::BranchRef> for RoutedBranch {
    type Error = MalformedMessage;

    fn try_from(wire: v1::BranchRef) -> Result<Self, MalformedMessage> {
        let instance = hint(&wire);
        let branch = wire.try_into()?;
        Ok(Self { branch, instance })
    }
}

/// Reads the hints of a request's branches, sorted like the branches of its proposal.
impl From<&[v1::BranchRef]> for RoutingHints {
    fn from(wire: &[v1::BranchRef]) -> Self {
        let mut sorted: Vec<_> = wire.iter().take(MAX_BRANCHES).collect();
        sorted.sort_unstable_by_key(|branch| (branch.call, branch.execution));
        sorted.into_iter().map(hint).collect()
    }
}

/// Reads a hint leniently, because an unusable one must not cost a vote.
fn hint(wire: &v1::BranchRef) -> Option<InstanceId> {
    wire.instance.as_deref()?.try_into().ok().map(InstanceId)
}

fn branch_refs(field: &'static str, wire: Vec<v1::BranchRef>) -> Result<Vec<BranchRef>, MalformedMessage> {
    let mut branches: Vec<BranchRef> = branches(field, wire)?;
    branches.sort_unstable_by_key(|branch| (branch.call, branch.execution));
    for pair in branches.windows(2) {
        let (call, execution) = (pair[0].call, pair[0].execution);
        if (call, execution) == (pair[1].call, pair[1].execution) {
            return Err(malformed(field, MalformedReason::Duplicate { call, execution }));
        }
    }
    Ok(branches)
}

impl TryFrom<v1::OutcomeRequest> for Gtid {
    type Error = MalformedMessage;

    fn try_from(wire: v1::OutcomeRequest) -> Result<Self, MalformedMessage> {
        gtid("OutcomeRequest.gtid", &wire.gtid)
    }
}

/// Converts an operator's resolution of a transaction. Only votes can justify a commit, and a commit in
/// another of the transaction's databases proves that all branches voted for it. An abort is proposed under
/// `cluster_id`, the coordinator's own cluster id.
pub fn resolve(
    call: v1::ResolveRequest,
    request: RequestId,
    cluster_id: ClusterId,
) -> Result<SessionRequest, MalformedMessage> {
    let gtid = gtid("ResolveRequest.gtid", &call.gtid)?;
    const AUDIT_FIELDS: [&str; 2] = ["ResolveRequest.author", "ResolveRequest.reason"];
    let audit_info = audit_info(AUDIT_FIELDS, call.author, call.reason)?;
    let action = match present("ResolveRequest.action", call.action)? {
        WireAction::Abort(_) => {
            // An abort record stores author and reason in one string. Neither may be truncated, so reject
            // them if they do not fit.
            let text = format!("{}: {}", audit_info.author, audit_info.reason);
            limited(
                AUDIT_FIELDS[1],
                "bytes (including the author)",
                text.len(),
                MAX_TEXT_BYTES,
            )?;
            let decide = Decide {
                cluster_id,
                gtid,
                // The operator does not know the deadline, and an abort does not depend on it.
                deadline: gtid.began_at().plus(DEFAULT_DEADLINE_MS),
                proposal: Proposal::Abort {
                    cause: AbortCause::new(AbortKind::Operator, text),
                    branches: Vec::new(),
                },
                required_locks: Vec::new(),
            };
            let command = decide.encode();
            return Ok(SessionRequest::Decide {
                request,
                command,
                hints: RoutingHints::NONE,
                report: EncodedReport::NONE,
            });
        }
        WireAction::Commit(_) => OperatorAction::CommitLost(gtid),
        WireAction::Settle(branch) => {
            OperatorAction::Settle(gtid.branch(CallId(branch.call), ExecutionId(branch.execution)))
        }
    };
    Ok(SessionRequest::Intervene {
        request,
        action,
        audit_info,
    })
}

pub fn confirm_clocks(
    call: v1::ConfirmClocksRequest,
    request: RequestId,
) -> Result<SessionRequest, MalformedMessage> {
    const AUDIT_FIELDS: [&str; 2] = ["ConfirmClocksRequest.author", "ConfirmClocksRequest.reason"];
    Ok(SessionRequest::Intervene {
        request,
        action: OperatorAction::ConfirmClocks,
        audit_info: audit_info(AUDIT_FIELDS, call.author, call.reason)?,
    })
}

pub fn end_restore(
    call: v1::EndRestoreRequest,
    request: RequestId,
) -> Result<SessionRequest, MalformedMessage> {
    const AUDIT_FIELDS: [&str; 2] = ["EndRestoreRequest.author", "EndRestoreRequest.reason"];
    Ok(SessionRequest::Intervene {
        request,
        action: OperatorAction::EndRestore,
        audit_info: audit_info(AUDIT_FIELDS, call.author, call.reason)?,
    })
}

pub fn set_owner(call: v1::SetOwnerRequest, request: RequestId) -> Result<SessionRequest, MalformedMessage> {
    const AUDIT_FIELDS: [&str; 2] = ["SetOwnerRequest.author", "SetOwnerRequest.reason"];
    let resource = resource("SetOwnerRequest.resource", &call.resource)?;
    let invalid = |_| malformed("SetOwnerRequest.owner", MalformedReason::InvalidIdentity);
    Ok(SessionRequest::Intervene {
        request,
        action: OperatorAction::SetOwner(resource, call.owner.parse().map_err(invalid)?),
        audit_info: audit_info(AUDIT_FIELDS, call.author, call.reason)?,
    })
}

pub fn change_members(
    call: v1::ChangeMembersRequest,
    request: RequestId,
) -> Result<SessionRequest, MalformedMessage> {
    const REPLICA: &str = "ChangeMembersRequest.replica";
    const AUDIT_FIELDS: [&str; 2] = ["ChangeMembersRequest.author", "ChangeMembersRequest.reason"];
    let action = match v1::MemberAction::try_from(call.action) {
        Ok(v1::MemberAction::Readmit) => MemberAction::Readmit,
        Ok(v1::MemberAction::Add) => MemberAction::Add,
        Ok(v1::MemberAction::Promote) => MemberAction::Promote,
        Ok(v1::MemberAction::Remove) => MemberAction::Remove,
        Ok(v1::MemberAction::Lead) => MemberAction::Lead,
        Ok(v1::MemberAction::Unspecified) | Err(_) => {
            return Err(unknown("ChangeMembersRequest.action", call.action));
        }
    };
    let replica = present(REPLICA, replica(REPLICA, call.replica)?)?;
    Ok(SessionRequest::Intervene {
        request,
        action: OperatorAction::ChangeMember(action, replica),
        audit_info: audit_info(AUDIT_FIELDS, call.author, call.reason)?,
    })
}

pub fn list(call: &v1::ListRequest, request: RequestId) -> Result<SessionRequest, MalformedMessage> {
    Ok(SessionRequest::List {
        request,
        after: after("ListRequest.after", call.after.as_ref())?,
        filter: match v1::TransactionFilter::try_from(call.filter) {
            Ok(v1::TransactionFilter::All) => TransactionFilter::All,
            Ok(v1::TransactionFilter::Aborted) => TransactionFilter::Aborted,
            Ok(v1::TransactionFilter::Unfinished) => TransactionFilter::Unfinished,
            Err(_) => return Err(unknown("ListRequest.filter", call.filter)),
        },
        max_count: page_size("ListRequest.max_count", call.max_count)?,
    })
}

pub fn list_in_doubt(
    call: &v1::ListInDoubtRequest,
    request: RequestId,
) -> Result<SessionRequest, MalformedMessage> {
    Ok(SessionRequest::ListInDoubt {
        request,
        after: after("ListInDoubtRequest.after", call.after.as_ref())?,
        max_count: page_size("ListInDoubtRequest.max_count", call.max_count)?,
    })
}

pub(super) fn after(field: &'static str, wire: Option<&Bytes>) -> Result<Option<Gtid>, MalformedMessage> {
    wire.map(|id| gtid(field, id)).transpose()
}

/// Validates a page size; 0 selects the coordinator's default.
pub(super) fn page_size(field: &'static str, max_count: u32) -> Result<u32, MalformedMessage> {
    let (actual, max) = (max_count as usize, MAX_PAGE_SIZE as usize);
    limited(field, "transactions", actual, max)?;
    Ok(max_count)
}

impl From<Vec<TransactionSummary>> for v1::ListResponse {
    fn from(transactions: Vec<TransactionSummary>) -> Self {
        Self {
            transactions: transactions.into_iter().map(Into::into).collect(),
        }
    }
}

impl TryFrom<v1::ListResponse> for Vec<TransactionSummary> {
    type Error = MalformedMessage;

    fn try_from(wire: v1::ListResponse) -> Result<Self, MalformedMessage> {
        transactions("ListResponse.transactions", wire.transactions)
    }
}

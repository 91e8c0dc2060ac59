//! Conversions for the session stream's requests and responses.

use super::shared_branch::shared_branches;
use super::{
    MalformedMessage, MalformedReason, bytes_limited, cluster_id, database, gtid, gtids, limited, malformed,
    optional_cluster_id, optional_instance, present, read_list, resource, status, text, unknown,
};
use crate::codec;
use crate::history::MAX_DELIVERY_REPORTS;
use crate::ids::{
    BranchId, CallId, ExecutionId, InstanceId, InstanceTag, ReplicaId, RequestId, SharedBranchToken,
    UnixMillis,
};
use crate::limits::{
    MAX_BRANCHES, MAX_COMMAND_BYTES, MAX_PROVE_GTIDS, MAX_RESOURCES, MAX_WATERMARK_UNFINISHED,
};
use crate::routing::RoutingHints;
use crate::session::{BranchVote, InquiryResult, Outcome, SessionRequest, SessionResponse};
use crate::text::truncate_text;
use crate::v1;
use crate::v1::session_request::Request as WireRequest;
use crate::v1::session_response::Response as WireResponse;
use bytes::Bytes;

/// The version of the API `synod.v1` that this binary implements.
const API_VERSION: u32 = 1;

/// Returns a request's id without validating it, so that a malformed request can be rejected individually
/// instead of closing the session. Returns `None` for request types without an id.
#[must_use]
pub fn request_id(wire: &v1::SessionRequest) -> Option<RequestId> {
    match wire.request.as_ref()? {
        WireRequest::Attach(attach) => Some(RequestId(attach.request)),
        WireRequest::Decide(decide) => Some(RequestId(decide.request)),
        WireRequest::Outcome(outcome) => Some(RequestId(outcome.request)),
        WireRequest::AwaitDelivery(delivery) => Some(RequestId(delivery.request)),
        WireRequest::PrepareAndDecide(decide) => Some(RequestId(decide.request)),
        WireRequest::Locks(locks) => Some(RequestId(locks.request)),
        WireRequest::Inquire(_)
        | WireRequest::Acknowledge(_)
        | WireRequest::Hazard(_)
        | WireRequest::Proved(_)
        | WireRequest::Loss(_)
        | WireRequest::Progress(_)
        | WireRequest::MessagesDelivered(_)
        | WireRequest::Voted(_) => None,
    }
}

/// # Panics
///
/// Panics on an operator request, which is never sent on a stream.
impl From<SessionRequest> for v1::SessionRequest {
    fn from(request: SessionRequest) -> Self {
        let request = match request {
            SessionRequest::Attach {
                request,
                cluster_id,
                resources,
                instance,
                for_recovery,
            } => WireRequest::Attach(v1::Attach {
                api_version: API_VERSION,
                for_recovery,
                instance: instance.map(Into::into),
                request: request.0,
                cluster_id: cluster_id.map(Into::into),
                resources: resources.iter().map(|resource| resource.id.into()).collect(),
                names: match resources.iter().all(|resource| resource.name.is_empty()) {
                    true => Vec::new(),
                    false => resources
                        .iter()
                        .map(|resource| resource.name.to_string())
                        .collect(),
                },
            }),
            SessionRequest::Decide {
                request,
                command,
                hints,
                report,
            } => WireRequest::Decide(v1::Decide {
                request: request.0,
                command,
                hints: hints.0,
                report: report.0,
            }),
            SessionRequest::PrepareAndDecide {
                request,
                command,
                shared,
                hints,
                report,
            } => WireRequest::PrepareAndDecide(v1::PrepareAndDecide {
                request: request.0,
                command,
                shared: shared.into_iter().map(Into::into).collect(),
                hints: hints.0,
                report: report.0,
            }),
            SessionRequest::Voted(voted) => WireRequest::Voted(v1::BranchVote {
                branch: Some(voted.branch.into()),
                resource: voted.resource.into(),
                vote: Some(voted.vote.into()),
            }),
            SessionRequest::Inquire {
                branch,
                resource,
                cluster_id,
                deadline,
            } => WireRequest::Inquire(v1::Inquire {
                branch: Some(branch.into()),
                resource: resource.into(),
                cluster_id: cluster_id.into(),
                deadline_unix_ms: deadline.0,
            }),
            SessionRequest::Acknowledge { branch, resource } => WireRequest::Acknowledge(v1::Acknowledge {
                branch: Some(branch.into()),
                resource: resource.into(),
            }),
            SessionRequest::Hazard {
                branch,
                resource,
                text,
            } => WireRequest::Hazard(v1::Hazard {
                branch: Some(branch.into()),
                resource: resource.into(),
                text: truncate_text(text),
            }),
            SessionRequest::Proved { resource, query_id } => WireRequest::Proved(v1::Proved {
                resource: resource.into(),
                query_id,
            }),
            SessionRequest::Loss(report) => WireRequest::Loss(report.into()),
            SessionRequest::Progress(progress) => WireRequest::Progress(progress.into()),
            SessionRequest::Waiting(report) => WireRequest::Progress(report.into()),
            SessionRequest::Claimed(report) => WireRequest::Progress(report.into()),
            SessionRequest::MessagesDelivered { resource, reports } => {
                WireRequest::MessagesDelivered(v1::MessagesDelivered {
                    resource: resource.into(),
                    reports: reports.into_iter().map(Into::into).collect(),
                })
            }
            SessionRequest::Outcome { request, gtid } => WireRequest::Outcome(v1::QueryOutcome {
                request: request.0,
                gtid: gtid.into(),
            }),
            SessionRequest::AwaitDelivery { request, gtid } => {
                WireRequest::AwaitDelivery(v1::AwaitDelivery {
                    request: request.0,
                    gtid: gtid.into(),
                })
            }
            SessionRequest::Locks { request, body } => WireRequest::Locks(v1::LockServiceRequest {
                request: request.0,
                body: codec::encode(&body),
            }),
            SessionRequest::Intervene { .. }
            | SessionRequest::List { .. }
            | SessionRequest::ListInDoubt { .. }
            | SessionRequest::ListHistory { .. } => {
                unreachable!("operator requests use unary RPCs")
            }
        };
        Self {
            request: Some(request),
        }
    }
}

impl TryFrom<v1::SessionRequest> for SessionRequest {
    type Error = MalformedMessage;

    fn try_from(wire: v1::SessionRequest) -> Result<Self, MalformedMessage> {
        Ok(match present("SessionRequest.request", wire.request)? {
            WireRequest::Attach(wire) => {
                const RESOURCES: &str = "Attach.resources";
                if wire.api_version == 0 {
                    return Err(malformed("Attach.api_version", MalformedReason::Unversioned));
                }
                limited(RESOURCES, "resources", wire.resources.len(), MAX_RESOURCES)?;
                limited("Attach.names", "names", wire.names.len(), wire.resources.len())?;
                let names = wire.names.into_iter().chain(core::iter::repeat(String::new()));
                let resources = wire.resources.iter().zip(names);
                let resources = resources.map(|(id, name)| database(RESOURCES, id, name));
                Self::Attach {
                    request: RequestId(wire.request),
                    cluster_id: optional_cluster_id("Attach.cluster_id", wire.cluster_id.as_ref())?,
                    resources: resources.collect::<Result<_, _>>()?,
                    instance: optional_instance("Attach.instance", wire.instance.as_ref())?,
                    for_recovery: wire.for_recovery,
                }
            }
            WireRequest::Decide(wire) => {
                bytes_limited("Decide.command", wire.command.len(), MAX_COMMAND_BYTES)?;
                Self::Decide {
                    request: RequestId(wire.request),
                    command: wire.command,
                    hints: hints("Decide.hints", wire.hints)?,
                    report: wire.report.into(),
                }
            }
            WireRequest::PrepareAndDecide(wire) => {
                const COMMAND: &str = "PrepareAndDecide.command";
                bytes_limited(COMMAND, wire.command.len(), MAX_COMMAND_BYTES)?;
                Self::PrepareAndDecide {
                    request: RequestId(wire.request),
                    command: wire.command,
                    shared: shared_branches("PrepareAndDecide.shared", wire.shared)?,
                    hints: hints("PrepareAndDecide.hints", wire.hints)?,
                    report: wire.report.into(),
                }
            }
            WireRequest::Voted(wire) => Self::Voted(BranchVote {
                branch: branch("BranchVote.branch", wire.branch)?,
                resource: resource("BranchVote.resource", &wire.resource)?,
                vote: present("BranchVote.vote", wire.vote)?.try_into()?,
            }),
            WireRequest::Inquire(wire) => Self::Inquire {
                branch: branch("Inquire.branch", wire.branch)?,
                resource: resource("Inquire.resource", &wire.resource)?,
                cluster_id: cluster_id("Inquire.cluster_id", &wire.cluster_id)?,
                deadline: UnixMillis(wire.deadline_unix_ms),
            },
            WireRequest::Acknowledge(wire) => Self::Acknowledge {
                branch: branch("Acknowledge.branch", wire.branch)?,
                resource: resource("Acknowledge.resource", &wire.resource)?,
            },
            WireRequest::Hazard(wire) => Self::Hazard {
                branch: branch("Hazard.branch", wire.branch)?,
                resource: resource("Hazard.resource", &wire.resource)?,
                text: text("Hazard.text", wire.text)?,
            },
            WireRequest::Proved(wire) => Self::Proved {
                resource: resource("Proved.resource", &wire.resource)?,
                query_id: wire.query_id,
            },
            WireRequest::Loss(wire) => Self::Loss(wire.try_into()?),
            WireRequest::Progress(wire) if wire.wait_report.is_some() => Self::Waiting(wire.try_into()?),
            WireRequest::Progress(wire) if wire.claim_report.is_some() => Self::Claimed(wire.try_into()?),
            WireRequest::Progress(wire) => Self::Progress(wire.try_into()?),
            WireRequest::MessagesDelivered(wire) => Self::MessagesDelivered {
                resource: resource("MessagesDelivered.resource", &wire.resource)?,
                reports: read_list(
                    "MessagesDelivered.reports",
                    "reports",
                    wire.reports,
                    MAX_DELIVERY_REPORTS,
                )?,
            },
            WireRequest::Outcome(wire) => Self::Outcome {
                request: RequestId(wire.request),
                gtid: gtid("QueryOutcome.gtid", &wire.gtid)?,
            },
            WireRequest::AwaitDelivery(wire) => Self::AwaitDelivery {
                request: RequestId(wire.request),
                gtid: gtid("AwaitDelivery.gtid", &wire.gtid)?,
            },
            WireRequest::Locks(wire) => Self::Locks {
                request: RequestId(wire.request),
                body: present("LockServiceRequest.body", codec::decode(&wire.body).ok())?,
            },
        })
    }
}

fn hints(field: &'static str, bytes: Bytes) -> Result<RoutingHints, MalformedMessage> {
    bytes_limited(field, bytes.len(), MAX_BRANCHES * size_of::<InstanceId>())?;
    Ok(RoutingHints(bytes))
}

/// Encodes a response. `address` resolves a replica's host:port, which is needed for leader redirects and for
/// the replica list in `Attached`.
#[must_use]
pub fn response(
    response: SessionResponse,
    address: impl Fn(ReplicaId) -> Option<String>,
) -> v1::SessionResponse {
    let response = match response {
        SessionResponse::Attached {
            request,
            cluster_id,
            restore_count,
            lost_up_to,
            witnesses,
        } => WireResponse::Attached(v1::Attached {
            request: request.0,
            cluster_id: cluster_id.into(),
            restore_count,
            addresses: (1..=u8::MAX).filter_map(|id| address(ReplicaId(id))).collect(),
            lost_up_to_unix_ms: lost_up_to.map(|time| time.0),
            witnesses: witnesses.into_iter().map(Into::into).collect(),
        }),
        SessionResponse::LossVerdicts(verdicts) => WireResponse::LossVerdicts(verdicts.into()),
        SessionResponse::Recorded { request, decision } => WireResponse::Recorded(v1::Recorded {
            request: request.0,
            decision: Some(decision.into()),
        }),
        SessionResponse::InquiryResponse { branch, result } => {
            WireResponse::InquiryResponse(v1::InquiryResponse {
                branch: Some(branch.into()),
                result: v1::InquiryResult::from(result).into(),
            })
        }
        SessionResponse::Deliver {
            branch,
            resource,
            outcome,
        } => WireResponse::Deliver(v1::Deliver {
            branch: Some(branch.into()),
            resource: resource.into(),
            outcome: v1::Outcome::from(outcome).into(),
        }),
        SessionResponse::Prepare {
            branch,
            resource,
            token,
            call_count,
        } => WireResponse::Prepare(v1::PrepareBranch {
            branch: Some(branch.into()),
            resource: resource.into(),
            token: token.0,
            call_count,
        }),
        SessionResponse::Watermark {
            resource,
            up_to: watermark,
            unfinished,
        } => WireResponse::Watermark(v1::Watermark {
            resource: resource.into(),
            up_to_unix_ms: watermark.0,
            unfinished: unfinished.into_iter().map(Into::into).collect(),
        }),
        SessionResponse::Prove {
            resource,
            query_id,
            gtids,
        } => WireResponse::Prove(v1::Prove {
            resource: resource.into(),
            query_id,
            gtids: gtids.into_iter().map(Into::into).collect(),
        }),
        SessionResponse::InitiatorLost { initiator, resources } => {
            WireResponse::InitiatorLost(v1::InitiatorLost {
                initiator: initiator.0,
                resources: resources.into_iter().map(Into::into).collect(),
            })
        }
        SessionResponse::Deadlock { branch, cycle } => WireResponse::Deadlock(v1::Deadlock {
            branch: Some(branch.into()),
            cycle: Some(cycle.into()),
        }),
        SessionResponse::Status { request, status } => WireResponse::Outcome(v1::OutcomeResponse {
            request: request.0,
            status: Some(status.into()),
        }),
        SessionResponse::Delivered { request, gtid } => WireResponse::Delivered(v1::Delivered {
            request: request.0,
            gtid: gtid.into(),
        }),
        SessionResponse::Locks {
            request,
            body: result,
        } => WireResponse::Locks(v1::LockServiceResponse {
            request: request.0,
            body: codec::encode(&result),
        }),
        SessionResponse::Listed { .. }
        | SessionResponse::ListedInDoubt { .. }
        | SessionResponse::ListedHistory { .. }
        | SessionResponse::MembersChanged { .. } => {
            unreachable!("operator responses use unary RPCs")
        }
        SessionResponse::Rejected { request, rejection } => WireResponse::Rejected(v1::Rejected {
            request: request.0,
            rejection: Some(status::rejection(rejection, address)),
        }),
    };
    v1::SessionResponse {
        response: Some(response),
    }
}

/// Converts without replica addresses. A coordinator uses [`response`] instead.
impl From<SessionResponse> for v1::SessionResponse {
    fn from(value: SessionResponse) -> Self {
        response(value, |_| None)
    }
}

impl TryFrom<v1::SessionResponse> for SessionResponse {
    type Error = MalformedMessage;

    fn try_from(wire: v1::SessionResponse) -> Result<Self, MalformedMessage> {
        Ok(match present("SessionResponse.response", wire.response)? {
            WireResponse::Attached(wire) => Self::Attached {
                request: RequestId(wire.request),
                cluster_id: cluster_id("Attached.cluster_id", &wire.cluster_id)?,
                restore_count: wire.restore_count,
                lost_up_to: wire.lost_up_to_unix_ms.map(UnixMillis),
                witnesses: read_list("Attached.witnesses", "witnesses", wire.witnesses, MAX_RESOURCES)?,
            },
            WireResponse::LossVerdicts(wire) => Self::LossVerdicts(wire.try_into()?),
            WireResponse::Recorded(wire) => Self::Recorded {
                request: RequestId(wire.request),
                decision: present("Recorded.decision", wire.decision)?.try_into()?,
            },
            WireResponse::InquiryResponse(wire) => Self::InquiryResponse {
                branch: branch("InquiryResponse.branch", wire.branch)?,
                result: result("InquiryResponse.result", wire.result)?,
            },
            WireResponse::Deliver(wire) => Self::Deliver {
                branch: branch("Deliver.branch", wire.branch)?,
                resource: resource("Deliver.resource", &wire.resource)?,
                outcome: outcome("Deliver.outcome", wire.outcome)?,
            },
            WireResponse::Prepare(wire) => Self::Prepare {
                branch: branch("PrepareBranch.branch", wire.branch)?,
                resource: resource("PrepareBranch.resource", &wire.resource)?,
                token: SharedBranchToken(wire.token),
                call_count: wire.call_count,
            },
            WireResponse::Watermark(wire) => Self::Watermark {
                resource: resource("Watermark.resource", &wire.resource)?,
                up_to: UnixMillis(wire.up_to_unix_ms),
                unfinished: gtids("Watermark.unfinished", &wire.unfinished, MAX_WATERMARK_UNFINISHED)?,
            },
            WireResponse::Prove(wire) => Self::Prove {
                resource: resource("Prove.resource", &wire.resource)?,
                query_id: wire.query_id,
                gtids: gtids("Prove.gtids", &wire.gtids, MAX_PROVE_GTIDS)?,
            },
            WireResponse::InitiatorLost(wire) => {
                let resources = wire
                    .resources
                    .iter()
                    .map(|id| resource("InitiatorLost.resources", id));
                Self::InitiatorLost {
                    initiator: InstanceTag(wire.initiator),
                    resources: resources.collect::<Result<_, _>>()?,
                }
            }
            WireResponse::Deadlock(wire) => Self::Deadlock {
                branch: branch("Deadlock.branch", wire.branch)?,
                cycle: present("Deadlock.cycle", wire.cycle)?.try_into()?,
            },
            WireResponse::Outcome(wire) => Self::Status {
                request: RequestId(wire.request),
                status: present("OutcomeResponse.status", wire.status)?.try_into()?,
            },
            WireResponse::Delivered(wire) => Self::Delivered {
                request: RequestId(wire.request),
                gtid: gtid("Delivered.gtid", &wire.gtid)?,
            },
            WireResponse::Rejected(wire) => Self::Rejected {
                request: RequestId(wire.request),
                rejection: present("Rejected.rejection", wire.rejection)?.try_into()?,
            },
            WireResponse::Locks(wire) => Self::Locks {
                request: RequestId(wire.request),
                body: present("LockServiceResponse.body", codec::decode(&wire.body).ok())?,
            },
        })
    }
}

impl From<BranchId> for v1::BranchId {
    fn from(branch: BranchId) -> Self {
        Self {
            gtid: branch.gtid.into(),
            call: branch.call.0,
            execution: branch.execution.0,
        }
    }
}

impl TryFrom<v1::BranchId> for BranchId {
    type Error = MalformedMessage;

    fn try_from(wire: v1::BranchId) -> Result<Self, MalformedMessage> {
        let gtid = gtid("BranchId.gtid", &wire.gtid)?;
        Ok(gtid.branch(CallId(wire.call), ExecutionId(wire.execution)))
    }
}

pub(super) fn branch(field: &'static str, wire: Option<v1::BranchId>) -> Result<BranchId, MalformedMessage> {
    present(field, wire)?.try_into()
}

impl From<InquiryResult> for v1::InquiryResult {
    fn from(result: InquiryResult) -> Self {
        match result {
            InquiryResult::Committed => Self::Committed,
            InquiryResult::Aborted => Self::Aborted,
            InquiryResult::Undecided => Self::Undecided,
        }
    }
}

// The unspecified value 0 is rejected, because any default would invent an outcome.
fn result(field: &'static str, wire: i32) -> Result<InquiryResult, MalformedMessage> {
    match v1::InquiryResult::try_from(wire) {
        Ok(v1::InquiryResult::Committed) => Ok(InquiryResult::Committed),
        Ok(v1::InquiryResult::Aborted) => Ok(InquiryResult::Aborted),
        Ok(v1::InquiryResult::Undecided) => Ok(InquiryResult::Undecided),
        Ok(v1::InquiryResult::Unspecified) | Err(_) => Err(unknown(field, wire)),
    }
}

impl From<Outcome> for v1::Outcome {
    fn from(outcome: Outcome) -> Self {
        match outcome {
            Outcome::Committed => Self::Committed,
            Outcome::Aborted => Self::Aborted,
        }
    }
}

pub(super) fn outcome(field: &'static str, wire: i32) -> Result<Outcome, MalformedMessage> {
    match v1::Outcome::try_from(wire) {
        Ok(v1::Outcome::Committed) => Ok(Outcome::Committed),
        Ok(v1::Outcome::Aborted) => Ok(Outcome::Aborted),
        Ok(v1::Outcome::Unspecified) | Err(_) => Err(unknown(field, wire)),
    }
}

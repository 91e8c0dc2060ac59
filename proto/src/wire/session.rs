//! The session stream: requests of a participant, responses of the coordinator.

use super::open::open_branches;
use super::{
    Malformed, bytes_limited, database, gtid, gtids, instance, limited, lineage, optional_lineage, present,
    resource, status, text, unknown,
};
use crate::codec;
use crate::ids::{BranchId, CallId, ExecutionId, OpenToken, ReplicaId, RequestId, UnixMillis};
use crate::limits::{COMMAND_BYTES_MAX, PROVE_COUNT_MAX, RESOURCE_COUNT_MAX, WATERMARK_UNFINISHED_COUNT_MAX};
use crate::session::{Answer, BranchVote, Outcome, Request, Response};
use crate::text::clip_text;
use crate::v1;
use crate::v1::session_request::Request as WireRequest;
use crate::v1::session_response::Response as WireResponse;

/// The number under which a request waits for its answer. With it a malformed request can be refused alone, instead of
/// ending the session and every other request on it. `None` for the kinds that have no number.
#[must_use]
pub fn request_number(wire: &v1::SessionRequest) -> Option<RequestId> {
    match wire.request.as_ref()? {
        WireRequest::Attach(attach) => Some(RequestId(attach.request)),
        WireRequest::Decide(decide) => Some(RequestId(decide.request)),
        WireRequest::Outcome(outcome) => Some(RequestId(outcome.request)),
        WireRequest::AwaitDelivery(delivery) => Some(RequestId(delivery.request)),
        WireRequest::PrepareAndDecide(decide) => Some(RequestId(decide.request)),
        WireRequest::Locks(asked) => Some(RequestId(asked.request)),
        WireRequest::Inquire(_)
        | WireRequest::Acknowledge(_)
        | WireRequest::Hazard(_)
        | WireRequest::Introduce(_)
        | WireRequest::Proved(_)
        | WireRequest::Voted(_) => None,
    }
}

/// # Panics
/// The request is an operator's: no stream carries one.
impl From<Request> for v1::SessionRequest {
    fn from(request: Request) -> Self {
        let request = match request {
            Request::Attach {
                request,
                lineage,
                resources,
            } => WireRequest::Attach(v1::Attach {
                request: request.0,
                lineage: lineage.map(Into::into),
                resources: resources.iter().map(|resource| resource.id.into()).collect(),
                names: match resources.iter().all(|resource| resource.name.is_empty()) {
                    true => Vec::new(),
                    false => resources
                        .iter()
                        .map(|resource| resource.name.to_string())
                        .collect(),
                },
            }),
            Request::Decide { request, command } => WireRequest::Decide(v1::Decide {
                request: request.0,
                command,
            }),
            Request::Introduce { instance } => WireRequest::Introduce(v1::Introduce {
                instance: instance.into(),
            }),
            Request::PrepareAndDecide {
                request,
                command,
                open,
            } => WireRequest::PrepareAndDecide(v1::PrepareAndDecide {
                request: request.0,
                command,
                open: open.into_iter().map(Into::into).collect(),
            }),
            Request::Voted(voted) => WireRequest::Voted(v1::Voted {
                branch: Some(voted.branch.into()),
                resource: voted.resource.into(),
                vote: Some(voted.vote.into()),
            }),
            Request::Inquire {
                branch,
                resource,
                lineage,
                deadline,
            } => WireRequest::Inquire(v1::Inquire {
                branch: Some(branch.into()),
                resource: resource.into(),
                lineage: lineage.into(),
                deadline_unix_ms: deadline.0,
            }),
            Request::Acknowledge { branch, resource } => WireRequest::Acknowledge(v1::Acknowledge {
                branch: Some(branch.into()),
                resource: resource.into(),
            }),
            Request::Hazard {
                branch,
                resource,
                text,
            } => WireRequest::Hazard(v1::Hazard {
                branch: Some(branch.into()),
                resource: resource.into(),
                text: clip_text(text),
            }),
            Request::Proved { resource, question } => WireRequest::Proved(v1::Proved {
                resource: resource.into(),
                question,
            }),
            Request::Outcome { request, gtid } => WireRequest::Outcome(v1::QueryOutcome {
                request: request.0,
                gtid: gtid.into(),
            }),
            Request::AwaitDelivery { request, gtid } => WireRequest::AwaitDelivery(v1::AwaitDelivery {
                request: request.0,
                gtid: gtid.into(),
            }),
            Request::Locks { request, ask } => WireRequest::Locks(v1::AskLocks {
                request: request.0,
                ask: codec::encode(&ask),
            }),
            Request::Intervene { .. } | Request::List { .. } | Request::ListInDoubt { .. } => {
                unreachable!("operators ask by single calls")
            }
        };
        Self {
            request: Some(request),
        }
    }
}

impl TryFrom<v1::SessionRequest> for Request {
    type Error = Malformed;

    fn try_from(wire: v1::SessionRequest) -> Result<Self, Malformed> {
        Ok(match present("SessionRequest.request", wire.request)? {
            WireRequest::Attach(wire) => {
                const RESOURCES: &str = "Attach.resources";
                limited(RESOURCES, "resources", wire.resources.len(), RESOURCE_COUNT_MAX)?;
                limited("Attach.names", "names", wire.names.len(), wire.resources.len())?;
                let names = wire.names.into_iter().chain(core::iter::repeat(String::new()));
                let resources = wire.resources.iter().zip(names);
                let resources = resources.map(|(id, name)| database(RESOURCES, id, name));
                Self::Attach {
                    request: RequestId(wire.request),
                    lineage: optional_lineage("Attach.lineage", wire.lineage.as_ref())?,
                    resources: resources.collect::<Result<_, _>>()?,
                }
            }
            WireRequest::Decide(wire) => {
                bytes_limited("Decide.command", wire.command.len(), COMMAND_BYTES_MAX)?;
                Self::Decide {
                    request: RequestId(wire.request),
                    command: wire.command,
                }
            }
            WireRequest::Introduce(wire) => Self::Introduce {
                instance: instance("Introduce.instance", &wire.instance)?,
            },
            WireRequest::PrepareAndDecide(wire) => {
                const COMMAND: &str = "PrepareAndDecide.command";
                bytes_limited(COMMAND, wire.command.len(), COMMAND_BYTES_MAX)?;
                Self::PrepareAndDecide {
                    request: RequestId(wire.request),
                    command: wire.command,
                    open: open_branches("PrepareAndDecide.open", wire.open)?,
                }
            }
            WireRequest::Voted(wire) => Self::Voted(BranchVote {
                branch: branch("Voted.branch", wire.branch)?,
                resource: resource("Voted.resource", &wire.resource)?,
                vote: present("Voted.vote", wire.vote)?.try_into()?,
            }),
            WireRequest::Inquire(wire) => Self::Inquire {
                branch: branch("Inquire.branch", wire.branch)?,
                resource: resource("Inquire.resource", &wire.resource)?,
                lineage: lineage("Inquire.lineage", &wire.lineage)?,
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
                question: wire.question,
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
                ask: present("AskLocks.ask", codec::decode(&wire.ask).ok())?,
            },
        })
    }
}

/// Writes a response. `address` gives the host:port of a replica, for a refusal that sends the client to the leader,
/// and for an attachment, which lists all replicas.
#[must_use]
pub fn response(response: Response, address: impl Fn(ReplicaId) -> Option<String>) -> v1::SessionResponse {
    let response = match response {
        Response::Attached {
            request,
            lineage,
            restore_count,
        } => WireResponse::Attached(v1::Attached {
            request: request.0,
            lineage: lineage.into(),
            restore_count,
            addresses: (1..=u8::MAX).filter_map(|id| address(ReplicaId(id))).collect(),
        }),
        Response::Recorded { request, decision } => WireResponse::Recorded(v1::Recorded {
            request: request.0,
            decision: Some(decision.into()),
        }),
        Response::Answered { branch, answer } => WireResponse::Answered(v1::Answered {
            branch: Some(branch.into()),
            answer: v1::Answer::from(answer).into(),
        }),
        Response::Deliver {
            branch,
            resource,
            outcome,
            proof,
        } => WireResponse::Deliver(v1::Deliver {
            branch: Some(branch.into()),
            resource: resource.into(),
            outcome: v1::Outcome::from(outcome).into(),
            proof,
        }),
        Response::Prepare {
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
        Response::Watermark {
            resource,
            up_to: watermark,
            unfinished,
        } => WireResponse::Watermark(v1::Watermark {
            resource: resource.into(),
            up_to_unix_ms: watermark.0,
            unfinished: unfinished.into_iter().map(Into::into).collect(),
        }),
        Response::Prove {
            resource,
            question,
            gtids,
        } => WireResponse::Prove(v1::Prove {
            resource: resource.into(),
            question,
            gtids: gtids.into_iter().map(Into::into).collect(),
        }),
        Response::Status { request, status } => WireResponse::Outcome(v1::QueriedOutcome {
            request: request.0,
            status: Some(status.into()),
        }),
        Response::Delivered { request, gtid } => WireResponse::Delivered(v1::Delivered {
            request: request.0,
            gtid: gtid.into(),
        }),
        Response::Locks { request, answer } => WireResponse::Locks(v1::AnsweredLocks {
            request: request.0,
            answer: codec::encode(&answer),
        }),
        Response::Listed { .. } | Response::ListedInDoubt { .. } | Response::MembersChanged { .. } => {
            unreachable!("operators are answered by single calls")
        }
        Response::Refused { request, refusal } => WireResponse::Refused(v1::Refused {
            request: request.0,
            refusal: Some(status::refusal(refusal, address)),
        }),
    };
    v1::SessionResponse {
        response: Some(response),
    }
}

/// Without the leader's address: for senders that know none. A coordinator uses [`response`].
impl From<Response> for v1::SessionResponse {
    fn from(value: Response) -> Self {
        response(value, |_| None)
    }
}

impl TryFrom<v1::SessionResponse> for Response {
    type Error = Malformed;

    fn try_from(wire: v1::SessionResponse) -> Result<Self, Malformed> {
        Ok(match present("SessionResponse.response", wire.response)? {
            WireResponse::Attached(wire) => Self::Attached {
                request: RequestId(wire.request),
                lineage: lineage("Attached.lineage", &wire.lineage)?,
                restore_count: wire.restore_count,
            },
            WireResponse::Recorded(wire) => Self::Recorded {
                request: RequestId(wire.request),
                decision: present("Recorded.decision", wire.decision)?.try_into()?,
            },
            WireResponse::Answered(wire) => Self::Answered {
                branch: branch("Answered.branch", wire.branch)?,
                answer: answer("Answered.answer", wire.answer)?,
            },
            WireResponse::Deliver(wire) => Self::Deliver {
                branch: branch("Deliver.branch", wire.branch)?,
                resource: resource("Deliver.resource", &wire.resource)?,
                outcome: outcome("Deliver.outcome", wire.outcome)?,
                proof: wire.proof,
            },
            WireResponse::Prepare(wire) => Self::Prepare {
                branch: branch("PrepareBranch.branch", wire.branch)?,
                resource: resource("PrepareBranch.resource", &wire.resource)?,
                token: OpenToken(wire.token),
                call_count: wire.call_count,
            },
            WireResponse::Watermark(wire) => Self::Watermark {
                resource: resource("Watermark.resource", &wire.resource)?,
                up_to: UnixMillis(wire.up_to_unix_ms),
                unfinished: gtids(
                    "Watermark.unfinished",
                    &wire.unfinished,
                    WATERMARK_UNFINISHED_COUNT_MAX,
                )?,
            },
            WireResponse::Prove(wire) => Self::Prove {
                resource: resource("Prove.resource", &wire.resource)?,
                question: wire.question,
                gtids: gtids("Prove.gtids", &wire.gtids, PROVE_COUNT_MAX)?,
            },
            WireResponse::Outcome(wire) => Self::Status {
                request: RequestId(wire.request),
                status: present("QueriedOutcome.status", wire.status)?.try_into()?,
            },
            WireResponse::Delivered(wire) => Self::Delivered {
                request: RequestId(wire.request),
                gtid: gtid("Delivered.gtid", &wire.gtid)?,
            },
            WireResponse::Refused(wire) => Self::Refused {
                request: RequestId(wire.request),
                refusal: present("Refused.refusal", wire.refusal)?.try_into()?,
            },
            WireResponse::Locks(wire) => Self::Locks {
                request: RequestId(wire.request),
                answer: present("AnsweredLocks.answer", codec::decode(&wire.answer).ok())?,
            },
        })
    }
}

impl From<BranchId> for v1::Branch {
    fn from(branch: BranchId) -> Self {
        Self {
            gtid: branch.gtid.into(),
            call: branch.call.0,
            execution: branch.execution.0,
        }
    }
}

impl TryFrom<v1::Branch> for BranchId {
    type Error = Malformed;

    fn try_from(wire: v1::Branch) -> Result<Self, Malformed> {
        let gtid = gtid("Branch.gtid", &wire.gtid)?;
        Ok(gtid.branch(CallId(wire.call), ExecutionId(wire.execution)))
    }
}

fn branch(field: &'static str, wire: Option<v1::Branch>) -> Result<BranchId, Malformed> {
    present(field, wire)?.try_into()
}

impl From<Answer> for v1::Answer {
    fn from(answer: Answer) -> Self {
        match answer {
            Answer::Committed => Self::Committed,
            Answer::Aborted => Self::Aborted,
            Answer::Undecided => Self::Undecided,
        }
    }
}

// The unspecified value 0 is refused, not guessed: a guess here would be an outcome.
fn answer(field: &'static str, wire: i32) -> Result<Answer, Malformed> {
    match v1::Answer::try_from(wire) {
        Ok(v1::Answer::Committed) => Ok(Answer::Committed),
        Ok(v1::Answer::Aborted) => Ok(Answer::Aborted),
        Ok(v1::Answer::Undecided) => Ok(Answer::Undecided),
        Ok(v1::Answer::Unspecified) | Err(_) => Err(unknown(field, wire)),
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

fn outcome(field: &'static str, wire: i32) -> Result<Outcome, Malformed> {
    match v1::Outcome::try_from(wire) {
        Ok(v1::Outcome::Committed) => Ok(Outcome::Committed),
        Ok(v1::Outcome::Aborted) => Ok(Outcome::Aborted),
        Ok(v1::Outcome::Unspecified) | Err(_) => Err(unknown(field, wire)),
    }
}

//! The two headers of a transactional call, as specified in `call.proto`. All their parsing and validation
//! happens here.

mod accesses;

use base64::Engine as _;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Method};
use prost::Message;
use synod_participant_core::access::MAX_ROUTE_BYTES;
use synod_participant_core::call_context::{CallContext, UpstreamState};
use synod_participant_core::transaction::{CallVotes, SharedBranchCalls};
use synod_participant_core::verdict::PartFailure;
use synod_proto::history::Timeline;
use synod_proto::ids::{CallId, ClusterId, ExecutionId, Gtid, UnixMillis};
use synod_proto::limits::MAX_BRANCHES;
use synod_proto::session::AbortCause;
use synod_proto::text::{truncate_text, truncate_to};
use synod_proto::v1;
use synod_proto::v1::call_votes::Contention;

/// The request header that carries the transaction context.
pub const CONTEXT_HEADER: HeaderName = HeaderName::from_static("synod-context-bin");

/// The response header that carries the votes.
pub const VOTES_HEADER: HeaderName = HeaderName::from_static("synod-votes-bin");

/// The version of `call.proto` that this library implements.
const VERSION: u32 = 2;

/// The encoding of gRPC's binary metadata.
const BASE64: GeneralPurpose = GeneralPurpose::new(
    &base64::alphabet::STANDARD,
    GeneralPurposeConfig::new()
        .with_encode_padding(false)
        .with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

/// Maximum length of the failure message in a vote, in bytes. The response itself has the full message.
const MAX_FAILURE_MESSAGE_BYTES: usize = 120;

/// Maximum size of the votes that this library writes, before base64 encoding.
pub(crate) const MAX_VOTES_BYTES: usize = 9 << 10;

/// Size up to which votes are filled with a timeline, before base64 encoding. A proxy may accept only 4 KiB of
/// response headers, and the timeline must not be what exceeds that.
const MAX_VOTES_WITH_TIMELINE_BYTES: usize = 1 << 10;

/// Maximum size of a timeline that has only the number of its omitted spans.
const EMPTY_TIMELINE_BYTES: usize = 8;

/// The content of [`VOTES_HEADER`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ResponseVotes {
    pub(super) votes: CallVotes,
    /// What the failure in `votes`, if any, means to the caller.
    pub(super) failure: PartFailure,
    pub(super) has_run_step: bool,
    pub(super) route: String,
    pub(super) timeline: Timeline,
}

/// Error returned when a header cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid header `{name}`: {reason}")]
pub(super) struct InvalidHeader {
    name: HeaderName,
    reason: String,
}

pub(super) fn encode_context(context: &CallContext, method: &Method) -> HeaderValue {
    encode(&v1::CallContext {
        min_reader_version: VERSION,
        cluster_id: context.cluster_id.into(),
        gtid: context.gtid.into(),
        call: context.call.0,
        deadline_unix_ms: context.deadline.0,
        method: method.to_string(),
        accesses: accesses::encode(context.upstream.accesses.clone()),
        read_only: context.upstream.is_read_only,
    })
}

/// Reads the transaction context of a request that arrived with `method`. Returns `None` if it has none.
pub(super) fn read_context(
    headers: &HeaderMap,
    method: &Method,
) -> Result<Option<CallContext>, InvalidHeader> {
    read(headers, CONTEXT_HEADER, |wire: v1::CallContext| {
        let context = CallContext {
            cluster_id: ClusterId(accesses::uuid("cluster_id", &wire.cluster_id)?),
            gtid: gtid(&wire.gtid)?,
            call: CallId(wire.call),
            deadline: UnixMillis(wire.deadline_unix_ms),
            upstream: UpstreamState {
                accesses: accesses::decode(wire.accesses)?,
                is_read_only: wire.read_only,
            },
        };
        if wire.method != method.as_str() {
            return Err(format!(
                "it was not sent with a {method} request; a transactional call must not be redirected"
            ));
        }
        Ok(context)
    })
}

pub(super) fn encode_votes(context: &CallContext, response: ResponseVotes) -> HeaderValue {
    let ResponseVotes {
        mut votes,
        failure,
        has_run_step,
        route,
        mut timeline,
    } = response;
    if let Some(cause) = &mut votes.failure {
        cause.text = truncate_to(std::mem::take(&mut cause.text), MAX_FAILURE_MESSAGE_BYTES);
    }
    // Omitted branches learn their outcome through an inquiry.
    votes
        .excluded
        .truncate(MAX_BRANCHES.saturating_sub(votes.branch_count()));
    let read_only = |(call, execution): (CallId, ExecutionId)| v1::ReadOnlyBranch {
        call: call.0,
        execution: execution.0,
    };
    let shared = |calls: SharedBranchCalls| v1::SharedBranchCalls {
        branch: Some(calls.branch.into()),
        count_seen: calls.count_seen,
    };
    let mut wire = v1::CallVotes {
        min_reader_version: VERSION,
        gtid: context.gtid.into(),
        call: context.call.0,
        execution: votes.execution.0,
        prepared: votes.branches.into_iter().map(Into::into).collect(),
        read_only: votes.read_only.into_iter().map(read_only).collect(),
        shared: votes.shared.into_iter().map(shared).collect(),
        excluded: votes.excluded.into_iter().map(Into::into).collect(),
        failure: votes.failure.map(Into::into),
        retryable: failure.is_retryable(),
        timeline: Bytes::new(),
        ran_step: has_run_step,
        route,
        accesses: accesses::encode(votes.accesses),
        overlap: votes.overlap,
        contention: match failure {
            PartFailure::Deadlock(cycle) => Some(Contention::Deadlock(cycle)),
            PartFailure::Overload => Some(Contention::Overload(v1::Empty {})),
            PartFailure::Final | PartFailure::Transient => None,
        },
    };
    // Only the votes of very many branches leave no space for the route or a deadlock's description. The failure stays
    // retryable.
    if wire.encoded_len() > MAX_VOTES_BYTES - EMPTY_TIMELINE_BYTES {
        wire.route.clear();
    }
    if wire.contention.is_some() && wire.encoded_len() > MAX_VOTES_BYTES - EMPTY_TIMELINE_BYTES {
        wire.contention = None;
    }
    timeline.shrink_to(MAX_VOTES_WITH_TIMELINE_BYTES.saturating_sub(wire.encoded_len()));
    wire.timeline = v1::Timeline::from(timeline).encode_to_vec().into();
    encode(&wire)
}

/// Reads the votes in the response to the call that was sent with `context`. Returns `None` if it has none.
pub(super) fn read_votes(
    headers: &HeaderMap,
    context: &CallContext,
) -> Result<Option<ResponseVotes>, InvalidHeader> {
    read(headers, VOTES_HEADER, |wire: v1::CallVotes| {
        let (gtid, call) = (gtid(&wire.gtid)?, CallId(wire.call));
        if (gtid, call) != (context.gtid, context.call) {
            return Err(format!(
                "the vote belongs to call {call} of {gtid}; check for a cache or proxy that reuses responses"
            ));
        }
        let count = wire.prepared.len() + wire.read_only.len() + wire.shared.len() + wire.excluded.len();
        if count > MAX_BRANCHES {
            return Err(format!(
                "it lists {count} branches; the maximum is {MAX_BRANCHES}"
            ));
        }
        let read_only = |branch: v1::ReadOnlyBranch| (CallId(branch.call), ExecutionId(branch.execution));
        let shared = |calls: v1::SharedBranchCalls| {
            Ok::<_, String>(SharedBranchCalls {
                branch: convert(calls.branch.unwrap_or_default())?,
                count_seen: calls.count_seen,
            })
        };
        let votes = CallVotes {
            execution: ExecutionId(wire.execution),
            branches: wire.prepared.into_iter().map(convert).collect::<Result<_, _>>()?,
            read_only: wire.read_only.into_iter().map(read_only).collect(),
            shared: wire.shared.into_iter().map(shared).collect::<Result<_, _>>()?,
            excluded: wire.excluded.into_iter().map(convert).collect::<Result<_, _>>()?,
            failure: wire.failure.map(read_failure).transpose()?,
            accesses: accesses::decode(wire.accesses)?,
            overlap: wire.overlap.map(truncate_text),
        };
        if votes.branch_count() == 0 && votes.failure.is_none() {
            return Err("it has neither a branch nor a failure".to_owned());
        }
        // An unusable timeline must not cost the votes.
        let timeline = v1::Timeline::decode(wire.timeline)
            .ok()
            .and_then(|one| one.try_into().ok());
        Ok(ResponseVotes {
            votes,
            failure: match wire.contention {
                Some(Contention::Deadlock(cycle)) => PartFailure::Deadlock(truncate_text(cycle)),
                Some(Contention::Overload(_)) => PartFailure::Overload,
                None => PartFailure::transient_if(wire.retryable),
            },
            has_run_step: wire.ran_step,
            route: truncate_to(wire.route, MAX_ROUTE_BYTES),
            timeline: timeline.unwrap_or_default(),
        })
    })
}

/// Reads a failure leniently. Rejecting the header would lose `retryable` and the branches to notify.
fn read_failure(mut wire: v1::AbortCause) -> Result<AbortCause, String> {
    use v1::AbortKind::{Dropped, Requested, RollbackOnly, VotedAbort};
    // The initiator proposes this cause, and the coordinator denies a service every other kind.
    if !matches!(wire.kind(), Requested | VotedAbort | Dropped) {
        wire.set_kind(RollbackOnly);
    }
    wire.text = truncate_text(wire.text);
    convert(wire)
}

fn encode(message: &impl Message) -> HeaderValue {
    HeaderValue::try_from(BASE64.encode(message.encode_to_vec())).expect("base64 is a valid header value")
}

fn read<M: Message + Default, T>(
    headers: &HeaderMap,
    name: HeaderName,
    validate: impl FnOnce(M) -> Result<T, String>,
) -> Result<Option<T>, InvalidHeader> {
    let mut values = headers.get_all(&name).iter();
    let content = match (values.next(), values.next()) {
        (None, _) => return Ok(None),
        (Some(value), None) => decode(value).and_then(validate),
        (Some(_), Some(_)) => Err("it occurs more than once".to_owned()),
    };
    content.map(Some).map_err(|reason| InvalidHeader { name, reason })
}

fn decode<M: Message + Default>(value: &HeaderValue) -> Result<M, String> {
    let bytes = Bytes::from(BASE64.decode(value).map_err(|_| "it is not base64")?);
    // The version is checked first, because a newer message may not decode as this version's.
    let version = v1::CallHeaderVersion::decode(bytes.clone()).map_err(|error| error.to_string())?;
    match version.min_reader_version {
        0 => Err("`min_reader_version` is missing".to_owned()),
        1 => Err("it was written by a build that predates the check for overlapping branches; upgrade that service".to_owned()),
        VERSION => M::decode(bytes).map_err(|error| error.to_string()),
        required => Err(format!(
            "it requires version {required} of the protocol, but the service that read it implements version \
             {VERSION}; upgrade that service"
        )),
    }
}

fn convert<W, D: TryFrom<W, Error: ToString>>(wire: W) -> Result<D, String> {
    D::try_from(wire).map_err(|error| error.to_string())
}

fn gtid(bytes: &[u8]) -> Result<Gtid, String> {
    Gtid::from_bytes(accesses::uuid("gtid", bytes)?).map_err(|_| "`gtid` is not a version 7 UUID".to_owned())
}

#[cfg(test)]
mod tests;

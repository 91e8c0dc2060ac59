//! Property tests: every domain value round-trips through protobuf and the log encoding, and no input makes a
//! decoder panic (A20).

use crate::strategies::{
    command, decide, decision, deliver_request, deliver_response, in_doubt_page, rejection, request,
    request_id, response, status, summaries,
};
use bytes::Bytes;
use proptest::prelude::*;
use prost::Message;
use synod_proto::command::{Command, Decide, Proposal, RequiredLock};
use synod_proto::ids::{ClusterId, Gtid, ReplicaId, RequestId};
use synod_proto::locks::LockServiceRequest;
use synod_proto::session::{
    AbortKind, Decision, InDoubtPage, Rejection, SessionRequest, SessionResponse, TransactionStatus,
    TransactionSummary,
};
use synod_proto::text::truncate_text;
use synod_proto::v1;
use synod_proto::wire::{self, DeliverRequest, DeliverResponse, MalformedMessage};

/// Encodes and decodes a protobuf message.
fn over_the_wire<W: Message + Default>(wire: &W) -> W {
    W::decode(&wire.encode_to_vec()[..]).expect("the same version decodes it")
}

/// Round-trips a domain value through its wire encoding.
fn round_trip<W, D>(value: D) -> Result<D, MalformedMessage>
where
    W: Message + Default + From<D>,
    D: TryFrom<W, Error = MalformedMessage>,
{
    D::try_from(over_the_wire(&W::from(value)))
}

/// Checks that decoding returns a value or an error, and that a decoded value round-trips.
fn is_rejected_or_stable<W, D>(bytes: &[u8]) -> Result<(), TestCaseError>
where
    W: Message + Default + From<D>,
    D: TryFrom<W, Error = MalformedMessage> + Clone + PartialEq + std::fmt::Debug,
{
    if let Ok(wire) = W::decode(bytes)
        && let Ok(value) = D::try_from(wire)
    {
        prop_assert_eq!(round_trip::<W, D>(value.clone()), Ok(value));
    }
    Ok(())
}

fn required(lock: &RequiredLock) -> v1::RequiredLock {
    v1::RequiredLock {
        name: lock.name.to_string(),
        token: lock.token.0,
    }
}

/// Corrupts a message by truncating it and then changing one byte.
fn corrupt(mut bytes: Vec<u8>, cut: prop::sample::Index, at: prop::sample::Index, flip: u8) -> Vec<u8> {
    bytes.truncate(cut.index(bytes.len() + 1));
    if !bytes.is_empty() {
        let at = at.index(bytes.len());
        bytes[at] ^= flip;
    }
    bytes
}

/// The log and the wire use the same numbers for abort kinds.
#[test]
fn abort_kinds_match_the_proto_numbers() {
    for number in 0..=8 {
        let ours = AbortKind::from_u8(number).map(|kind| format!("{kind:?}"));
        let wire = v1::AbortKind::try_from(i32::from(number)).map(|kind| format!("{kind:?}"));
        assert_eq!(ours, wire.ok().filter(|name| name != "Unspecified"));
    }
}

proptest! {
    #[test]
    fn requests(request in request()) {
        prop_assert_eq!(round_trip::<v1::SessionRequest, _>(request.clone()), Ok(request));
    }

    #[test]
    fn responses(response in response()) {
        prop_assert_eq!(round_trip::<v1::SessionResponse, _>(response.clone()), Ok(response));
    }

    #[test]
    fn decisions(decision in decision()) {
        prop_assert_eq!(round_trip::<v1::Decision, _>(decision.clone()), Ok(decision));
    }

    #[test]
    fn rejections(rejection in rejection()) {
        prop_assert_eq!(round_trip::<v1::Rejection, _>(rejection.clone()), Ok(rejection));
    }

    #[test]
    fn statuses(status in status()) {
        prop_assert_eq!(round_trip::<v1::TransactionStatus, _>(status.clone()), Ok(status));
    }

    #[test]
    fn pages(page in summaries()) {
        prop_assert_eq!(round_trip::<v1::ListResponse, Vec<TransactionSummary>>(page.clone()), Ok(page));
    }

    #[test]
    fn pages_in_doubt(page in in_doubt_page()) {
        prop_assert_eq!(round_trip::<v1::ListInDoubtResponse, InDoubtPage>(page.clone()), Ok(page));
    }

    #[test]
    fn messages(relay in deliver_request(), inbox in deliver_response()) {
        let max_bytes: usize = relay.runs.iter().flatten().map(wire::max_encoded_bytes).sum();
        let runs = v1::DeliverRequest::from(relay.clone()).runs;
        let unnamed = v1::DeliverRequest { runs, ..v1::DeliverRequest::default() };
        prop_assert!(unnamed.encoded_len() <= max_bytes);
        prop_assert_eq!(round_trip::<v1::DeliverRequest, _>(relay.clone()), Ok(relay));
        prop_assert_eq!(round_trip::<v1::DeliverResponse, _>(inbox.clone()), Ok(inbox));
    }

    /// A rejection carries the leader's address if it is known. The address affects nothing else.
    #[test]
    fn leader_address(rejection in rejection(), number in request_id()) {
        let address = |replica: ReplicaId| Some(format!("replica-{replica}.example:7401"));
        let expected = match &rejection {
            Rejection::NotLeader { leader: Some(replica) } => address(*replica),
            _ => None,
        };
        let wire = over_the_wire(&wire::rejection(rejection.clone(), address));
        prop_assert_eq!(wire::leader_address(&wire), expected.as_deref());
        let anonymous = v1::Rejection::from(rejection.clone());
        prop_assert_eq!(wire::leader_address(&anonymous), None);
        prop_assert_eq!(Rejection::try_from(wire), Ok(rejection.clone()));

        let rejected = SessionResponse::Rejected { request: number, rejection };
        let wire = over_the_wire(&wire::response(rejected.clone(), address));
        prop_assert_eq!(SessionResponse::try_from(wire), Ok(rejected));
    }

    /// A request's id can be read without validation, so that a malformed request can be rejected
    /// individually.
    #[test]
    fn request_ids(request in request()) {
        let expected = request.id();
        prop_assert_eq!(wire::request_id(&request.into()), expected);
    }

    /// A client may list its branches in any order. The proposal equals the one that the library would
    /// encode, so a retry is not a mismatch (T5).
    #[test]
    fn unary_proposals(decide in decide(), rotation in any::<prop::sample::Index>()) {
        let Decide { cluster_id, gtid, deadline, proposal, mut required_locks } = decide;
        let mut branches: Vec<v1::BranchRef> = match &proposal {
            Proposal::Commit { branches, .. } | Proposal::Abort { branches, .. } => {
                branches.iter().cloned().map(Into::into).collect()
            }
        };
        branches.reverse();
        if !branches.is_empty() {
            let by = rotation.index(branches.len());
            branches.rotate_left(by);
        }
        let (gtid_bytes, cluster_id_bytes) = (gtid.to_bytes().to_vec().into(), cluster_id.0.to_vec().into());
        let (read, expected) = match proposal {
            Proposal::Commit { branches: named, read_only_count } => {
                // A commit without branches needs a read-only vote; see the rejection tests.
                let read_only_count = read_only_count.max(u32::from(named.is_empty()));
                let wire = v1::CommitRequest {
                    gtid: gtid_bytes,
                    cluster_id: cluster_id_bytes,
                    deadline_unix_ms: deadline.0,
                    branches,
                    read_only_count,
                    locks: required_locks.iter().map(required).collect(),
                };
                (Decide::try_from(over_the_wire(&wire)), Proposal::Commit { branches: named, read_only_count })
            }
            Proposal::Abort { mut cause, branches: named } => {
                required_locks.clear();
                cause.kind = AbortKind::Requested;
                cause.branch = None;
                let wire = v1::AbortRequest {
                    gtid: gtid_bytes,
                    cluster_id: cluster_id_bytes,
                    deadline_unix_ms: deadline.0,
                    reason: cause.text.clone(),
                    branches,
                };
                (Decide::try_from(over_the_wire(&wire)), Proposal::Abort { cause, branches: named })
            }
        };
        let expected = Decide { cluster_id, gtid, deadline, proposal: expected, required_locks };
        prop_assert_eq!(read.as_ref(), Ok(&expected));
        prop_assert_eq!(Decide::decode(&expected.encode()), Ok(expected));
    }

    /// A20: arbitrary bytes never make a decoder panic.
    #[test]
    fn arbitrary_messages_are_rejected_or_stable(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
        is_rejected_or_stable::<v1::SessionRequest, SessionRequest>(&bytes)?;
        is_rejected_or_stable::<v1::SessionResponse, SessionResponse>(&bytes)?;
        is_rejected_or_stable::<v1::DeliverRequest, DeliverRequest>(&bytes)?;
        is_rejected_or_stable::<v1::DeliverResponse, DeliverResponse>(&bytes)?;
        let _ = v1::CommitRequest::decode(&bytes[..]).map(Decide::try_from);
        let _ = v1::AbortRequest::decode(&bytes[..]).map(Decide::try_from);
        let _ = v1::OutcomeRequest::decode(&bytes[..]).map(Gtid::try_from);
        let number = RequestId(1);
        let _ = v1::ResolveRequest::decode(&bytes[..]).map(|call| wire::resolve(call, number, ClusterId([1; 16])));
        let _ = v1::ChangeMembersRequest::decode(&bytes[..]).map(|call| wire::change_members(call, number));
        let _ = v1::ListRequest::decode(&bytes[..]).map(|call| wire::list(&call, number));
        let _ = v1::GrantRequest::decode(&bytes[..]).map(LockServiceRequest::try_from);
        let _ = v1::LockRequest::decode(&bytes[..]).map(LockServiceRequest::try_from);
        let _ = v1::PutValueRequest::decode(&bytes[..]).map(LockServiceRequest::try_from);
        let _ = v1::ListLeasesRequest::decode(&bytes[..]).map(LockServiceRequest::try_from);
        let _ = v1::ListInDoubtRequest::decode(&bytes[..]).map(|call| wire::list_in_doubt(&call, number));
    }

    /// The same for nearly valid bytes, which reach deeper into the decoders.
    #[test]
    fn corrupt_messages_are_rejected_or_stable(
        request in request(),
        response in response(),
        decision in decision(),
        status in status(),
        page in in_doubt_page(),
        relay in deliver_request(),
        inbox in deliver_response(),
        cut in any::<prop::sample::Index>(),
        at in any::<prop::sample::Index>(),
        flip in 1..=u8::MAX,
    ) {
        let requests = v1::SessionRequest::from(request).encode_to_vec();
        is_rejected_or_stable::<v1::SessionRequest, SessionRequest>(&corrupt(requests, cut, at, flip))?;
        let responses = v1::SessionResponse::from(response).encode_to_vec();
        is_rejected_or_stable::<v1::SessionResponse, SessionResponse>(&corrupt(responses, cut, at, flip))?;
        let decisions = v1::Decision::from(decision).encode_to_vec();
        is_rejected_or_stable::<v1::Decision, Decision>(&corrupt(decisions, cut, at, flip))?;
        let pages = v1::ListInDoubtResponse::from(page).encode_to_vec();
        is_rejected_or_stable::<v1::ListInDoubtResponse, InDoubtPage>(&corrupt(pages, cut, at, flip))?;
        let relays = v1::DeliverRequest::from(relay).encode_to_vec();
        is_rejected_or_stable::<v1::DeliverRequest, DeliverRequest>(&corrupt(relays, cut, at, flip))?;
        let inboxes = v1::DeliverResponse::from(inbox).encode_to_vec();
        is_rejected_or_stable::<v1::DeliverResponse, DeliverResponse>(&corrupt(inboxes, cut, at, flip))?;
        let statuses = v1::TransactionStatus::from(status).encode_to_vec();
        is_rejected_or_stable::<v1::TransactionStatus, TransactionStatus>(&corrupt(statuses, cut, at, flip))?;
    }

    #[test]
    fn commands(command in command()) {
        let bytes = command.encode();
        prop_assert_eq!(Command::decode(&bytes), Ok(command.clone()));
        match command {
            Command::Decide(decide) => prop_assert_eq!(Decide::decode(&bytes), Ok(decide)),
            _ => prop_assert!(Decide::decode(&bytes).is_err()),
        }
    }

    /// The encoding is canonical: changing a byte yields a different command or an error, and whatever
    /// decodes re-encodes to the same bytes. So comparing values (mismatch, T5; replica agreement, A2) is
    /// equivalent to comparing hashes of bytes.
    #[test]
    fn command_encoding_is_canonical(command in command(), at in any::<prop::sample::Index>(), flip in 1..=u8::MAX) {
        let mut bytes = command.encode().to_vec();
        let at = at.index(bytes.len());
        bytes[at] ^= flip;
        let bytes = Bytes::from(bytes);
        if let Ok(other) = Command::decode(&bytes) {
            prop_assert_ne!(&other, &command);
            prop_assert_eq!(other.encode(), bytes);
        }
    }

    #[test]
    fn truncated_or_padded_command_is_rejected(command in command(), cut in any::<prop::sample::Index>(), more in 1..20usize) {
        let bytes = command.encode();
        prop_assert!(Command::decode(&bytes.slice(..cut.index(bytes.len()))).is_err());
        let mut longer = bytes.to_vec();
        longer.resize(bytes.len() + more, 0);
        prop_assert!(Command::decode(&longer).is_err());
    }

    /// A20: no input makes the decoder panic. The first byte is a valid tag, so that most cases get past it.
    #[test]
    fn arbitrary_commands_never_panic(tag in 0..8u8, version in 0..3u8, rest in prop::collection::vec(any::<u8>(), 0..300)) {
        for head in [&[tag][..], &[tag, version][..]] {
            let bytes = Bytes::from([head, &rest[..]].concat());
            if let Ok(command) = Command::decode(&bytes) {
                prop_assert_eq!(command.encode(), bytes);
            }
        }
    }
}

/// Causes are truncated rather than rejected, so that an abort never fails on a long error chain (A20).
#[test]
fn long_cause_is_truncated_in_both_encodings() {
    use synod_proto::ids::{CallId, ExecutionId, UnixMillis};
    use synod_proto::session::AbortCause;

    let branch = Some((CallId(1), ExecutionId(2)));
    // 511 bytes followed by two-byte characters, exceeding the 65,535 bytes that the length field can hold.
    let text = format!("{}{}", "x".repeat(511), "ä".repeat(40_000));
    let mut long = AbortCause::new(AbortKind::VotedAbort, "");
    (long.branch, long.text) = (branch, text.clone());
    let mut cut = long.clone();
    cut.text = truncate_text(text);

    assert_eq!(round_trip::<v1::AbortCause, _>(long.clone()), Ok(cut.clone()));
    let decide = |cause| Decide {
        cluster_id: ClusterId([1; 16]),
        gtid: Gtid::new(UnixMillis(1), [0; 10]),
        deadline: UnixMillis(2),
        proposal: Proposal::Abort {
            cause,
            branches: Vec::new(),
        },
        required_locks: Vec::new(),
    };
    assert_eq!(Decide::decode(&decide(long).encode()), Ok(decide(cut)));
}

/// Request id 0 is valid and must not be confused with a missing id.
#[test]
fn request_id_zero_is_valid() {
    let wire = v1::SessionRequest::from(SessionRequest::Outcome {
        request: RequestId(0),
        gtid: Gtid::new(synod_proto::ids::UnixMillis(1), [0; 10]),
    });
    assert_eq!(wire::request_id(&wire), Some(RequestId(0)));
    assert_eq!(wire::request_id(&v1::SessionRequest::default()), None);
}

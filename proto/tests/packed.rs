//! Tests of the packed encoding of decisions, deliveries and acknowledgements. Its bytes are pinned (J9), and
//! malformed input is rejected with the field's name (A20).

use crate::fixture;
use bytes::Bytes;
use prost::Message as _;
use synod_proto::ids::{BranchId, CallId, ExecutionId, Gtid, RequestId, ResourceId};
use synod_proto::session::{Decision, Outcome, SessionResponse};
use synod_proto::wire::{BranchPacker, MalformedMessage, MalformedReason, responses, unpack_branches};
use synod_proto::{v1, wire};

const RESOURCE: ResourceId = ResourceId([0x22; 16]);
const OTHER: ResourceId = ResourceId([0x33; 16]);

fn branch(call: u64, execution: u64) -> BranchId {
    let gtid: Gtid = "017f22e2-79b0-7cc3-98c4-dc0c0c07398f".parse().expect("a gtid");
    gtid.branch(CallId(call), ExecutionId(execution))
}

fn deliver(resource: ResourceId, branch: BranchId, outcome: Outcome) -> SessionResponse {
    SessionResponse::Deliver {
        branch,
        resource,
        outcome,
    }
}

fn committed(request: u64) -> SessionResponse {
    SessionResponse::Recorded {
        request: RequestId(request),
        decision: Decision::Committed,
    }
}

#[test]
fn packed_messages_encode_to_the_fixtures() {
    let fixtures = fixture::read(include_str!("fixtures/packed.txt"));
    let batch = [
        deliver(RESOURCE, branch(7, 9), Outcome::Committed),
        committed(5),
        deliver(OTHER, branch(7, 10), Outcome::Committed),
        deliver(RESOURCE, branch(8, 9), Outcome::Committed),
        committed(300),
    ];
    let message = responses(batch, |_| None);
    assert_eq!(message.encode_to_vec(), fixtures["responses"]);
    let read = v1::SessionResponses::decode(fixtures["responses"].clone()).expect("readable");
    let delivered: Vec<_> = read.delivered.iter().map(unpack_branches).collect();
    let expected = [
        Ok((RESOURCE, vec![branch(7, 9), branch(8, 9)])),
        Ok((OTHER, vec![branch(7, 10)])),
    ];
    assert_eq!((read.committed, delivered), (vec![5, 300], expected.into()));

    let mut acknowledged = BranchPacker::default();
    acknowledged.push(RESOURCE, branch(7, 9));
    let message = v1::SessionRequests {
        requests: Vec::new(),
        acknowledged: acknowledged.finish(),
    };
    assert_eq!(message.encode_to_vec(), fixtures["requests"]);
}

/// Only commits are packed. Everything else keeps its regular encoding and order.
#[test]
fn infrequent_responses_are_not_packed() {
    let aborted = deliver(RESOURCE, branch(7, 9), Outcome::Aborted);
    let mismatch = SessionResponse::Recorded {
        request: RequestId(6),
        decision: Decision::Mismatch,
    };
    let batch = [aborted.clone(), committed(5), mismatch.clone()];
    let message = responses(batch, |_| None);
    let alone = [aborted, mismatch].map(|response| wire::response(response, |_| None));
    assert_eq!(message.responses, alone);
    assert_eq!((message.committed, message.delivered), (vec![5], vec![]));
}

#[test]
fn malformed_packed_branches_are_rejected() {
    let rejected = |resource: &[u8], branches: &[u8]| {
        unpack_branches(&v1::PackedBranches {
            resource: Bytes::copy_from_slice(resource),
            branches: Bytes::copy_from_slice(branches),
        })
    };
    let malformed = |field, reason| Err(MalformedMessage { field, reason });
    let mut whole = branch(7, 9).gtid.to_bytes().to_vec();
    whole.extend([0; 16]);
    assert!(rejected(&RESOURCE.0, &whole).is_ok());
    assert_eq!(
        rejected(&[], &whole),
        malformed("PackedBranches.resource", MalformedReason::Missing)
    );
    let cut = MalformedReason::Length {
        expected: 32,
        actual: 63,
    };
    let twice = [&whole[..], &whole[1..]].concat();
    assert_eq!(
        rejected(&RESOURCE.0, &twice),
        malformed("PackedBranches.branches", cut)
    );
    whole[6] = 0;
    assert_eq!(
        rejected(&RESOURCE.0, &whole),
        malformed("PackedBranches.branches", MalformedReason::InvalidGtid)
    );
}

//! What a service decodes: the coordinator's responses, the headers of transactional calls, and the messages between a
//! relay and an inbox.

use crate::cluster::Cluster;
use crate::{FuzzTarget, fixture, input, requests};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD as BASE64;
use prost::Message as _;
use synod_coordinator_core::state_machine::StateMachine;
use synod_proto::session::SessionResponse;
use synod_proto::v1;
use synod_proto::wire::{self, DeliverRequest, DeliverResponse};

pub(crate) const RESPONSES: FuzzTarget = FuzzTarget {
    name: "responses",
    run: run_responses,
    seeds: response_seeds,
};

pub(crate) const CALL_HEADERS: FuzzTarget = FuzzTarget {
    name: "call_headers",
    run: run_call_headers,
    seeds: call_header_seeds,
};

pub(crate) const DELIVERIES: FuzzTarget = FuzzTarget {
    name: "deliveries",
    run: run_deliveries,
    seeds: || golden_frames(&["relay", "inbox"]),
};

fn run_responses(input: &[u8]) -> bool {
    let Ok(batch) = v1::SessionResponses::decode(input) else {
        return false;
    };
    let mut is_valid = true;
    for response in batch.responses {
        let response = SessionResponse::try_from(response);
        let response = response.inspect(input::assert_round_trip::<v1::SessionResponse, _>);
        is_valid &= response.is_ok();
    }
    for packed in &batch.delivered {
        let Ok((resource, branches)) = wire::unpack_branches(packed) else {
            return false;
        };
        let mut packer = wire::BranchPacker::default();
        branches
            .into_iter()
            .for_each(|branch| packer.push(resource, branch));
        assert!(packer.finish().iter().all(|again| again == packed));
    }
    is_valid
}

fn response_seeds() -> Vec<Vec<u8>> {
    let mut cluster = Cluster::start(1, &StateMachine::default());
    requests::send_history(&mut cluster);
    let golden = golden_frames(&["response"]).into_iter();
    let golden = golden.filter_map(|bytes| input::decode::<v1::SessionResponse, SessionResponse>(&bytes));
    let responses = golden.chain(cluster.take_session_responses());
    responses
        .map(|response| wire::responses([response], |_| None).encode_to_vec())
        .collect()
}

/// Reads the input as a header's value, and as the protobuf message inside one.
fn run_call_headers(input: &[u8]) -> bool {
    synod::call::fuzz::read_header(input) | synod::call::fuzz::read_header(BASE64.encode(input).as_bytes())
}

fn call_header_seeds() -> Vec<Vec<u8>> {
    let vectors = include_str!("../../../proto/tests/fixtures/call_headers.txt").split("\n[");
    let canonical = vectors.filter(|vector| vector.contains("\nresult: canonical"));
    let values = canonical
        .flat_map(str::lines)
        .filter_map(|line| line.strip_prefix("value: "));
    values
        .map(|value| BASE64.decode(value).expect("base64"))
        .collect()
}

fn run_deliveries(input: &[u8]) -> bool {
    let request = input::decode::<v1::DeliverRequest, DeliverRequest>(input);
    for delivery in request.iter().flat_map(|request| request.runs.iter().flatten()) {
        let encoded_bytes = v1::MessageDelivery::from(delivery.clone()).encoded_len();
        assert!(encoded_bytes <= wire::max_encoded_bytes(delivery));
    }
    request.is_some() | input::decode::<v1::DeliverResponse, DeliverResponse>(input).is_some()
}

/// Returns the golden messages of these kinds.
pub(crate) fn golden_frames(kinds: &[&str]) -> Vec<Vec<u8>> {
    let frames = fixture::read(include_str!("../../../proto/tests/fixtures/frames.txt")).into_iter();
    let selected = frames.filter(|(name, _)| kinds.iter().any(|kind| name.starts_with(kind)));
    selected.map(|(_, bytes)| bytes.into()).collect()
}

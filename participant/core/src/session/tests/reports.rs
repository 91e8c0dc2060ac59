//! Tests of what the session sends for the leader's history.

use super::*;
use synod_proto::history::{DeliveryReport, MessagePurpose, PublishedMessage};
use synod_proto::ids::MessageId;
use synod_proto::session::InquiryResult;

const DEADLINE: UnixMillis = UnixMillis(WALL_AT_START + 500);

fn message(number: u8) -> PublishedMessage {
    PublishedMessage {
        gtid: gtid(number),
        id: MessageId([number; 16]),
        consumer: "shipping".to_string(),
        topic: "orders".to_string(),
        purpose: MessagePurpose::Application,
    }
}

/// Steps the session, and returns the requests that it sends.
fn sent(session: &mut Session, ms: u64, input: SessionInput) -> Vec<SessionRequest> {
    let request = |effect| match effect {
        SessionEffect::Send(request) => Some(request),
        _ => None,
    };
    session
        .step(at(ms), input)
        .into_iter()
        .filter_map(request)
        .collect()
}

fn cancelled(number: u8) -> SessionInput {
    SessionInput::StepCancelled {
        gtid: gtid(number),
        resource: RESOURCE,
        deadline: DEADLINE,
    }
}

#[test]
fn deliveries_are_reported_in_one_request_after_an_interval_or_at_the_shutdown() {
    for (ms, input) in [(260_u32, SessionInput::Tick), (30, SessionInput::Close)] {
        let mut session = serving();
        for number in [10, 20] {
            let delivered = SessionInput::MessagesDelivered {
                resource: RESOURCE,
                messages: vec![message(number)],
            };
            assert_eq!(session.step(at(number.into()), delivered), []);
        }
        let report = |number| DeliveryReport {
            message: message(number),
            age_ms: ms - u32::from(number),
        };
        let expected = SessionRequest::MessagesDelivered {
            resource: RESOURCE,
            reports: vec![report(10), report(20)],
        };
        assert_eq!(sent(&mut session, ms.into(), input), [expected]);
        assert_eq!(sent(&mut session, 1_000, SessionInput::Tick), []);
    }
}

#[test] // Covers T6.
fn cancelled_step_inquires_after_its_deadline_until_there_is_an_outcome() {
    let mut session = serving();
    let branch = gtid(1).placeholder_branch();
    assert_eq!(sent(&mut session, 10, cancelled(1)), []);
    assert_eq!(sent(&mut session, 1_499, SessionInput::Tick), []);
    for (ms, result) in [(1_500, InquiryResult::Undecided), (6_500, InquiryResult::Aborted)] {
        let inquiry = SessionRequest::Inquire {
            branch,
            resource: RESOURCE,
            cluster_id: CLUSTER_ID,
            deadline: DEADLINE,
        };
        assert_eq!(sent(&mut session, ms, SessionInput::Tick), [inquiry]);
        let response = received(1, SessionResponse::InquiryResponse { branch, result });
        assert_eq!(session.step(at(ms), response), []);
    }
    assert_eq!(sent(&mut session, 20_000, SessionInput::Tick), []);
}

#[test]
fn cancelled_step_of_a_decided_transaction_costs_no_request() {
    let mut session = serving();
    session.step(at(10), cancelled(1));
    session.step(
        at(11),
        received(1, deliver_to(RESOURCE, branch(1), Outcome::Aborted)),
    );
    assert_eq!(sent(&mut session, 2_000, SessionInput::Tick), []);
}

//! Property tests: the session is deterministic, and no order of events violates an invariant.

use super::*;
use crate::store::{self, BranchContext, InDoubtBranch};
use proptest::prelude::*;
use std::collections::BTreeMap;
use synod_proto::session::InquiryResult;

fn outcome() -> impl Strategy<Value = Outcome> {
    prop_oneof![Just(Outcome::Committed), Just(Outcome::Aborted)]
}

fn response() -> impl Strategy<Value = SessionResponse> {
    let request = || (1..12u64).prop_map(RequestId);
    let rejection = prop_oneof![
        Just(Rejection::NotLeader { leader: None }),
        Just(Rejection::Overloaded {
            what: "all".to_string()
        }),
        Just(Rejection::ReadOnly {
            text: "disk".to_string()
        }),
        Just(Rejection::Denied {
            text: "no role".to_string()
        }),
    ];
    let result = prop_oneof![
        Just(InquiryResult::Committed),
        Just(InquiryResult::Aborted),
        Just(InquiryResult::Undecided)
    ];
    prop_oneof![
        request().prop_map(|request| attached(request.0, CLUSTER_ID, 0)),
        request().prop_map(|request| SessionResponse::Recorded {
            request,
            decision: Decision::Committed
        }),
        (request(), rejection)
            .prop_map(|(request, rejection)| SessionResponse::Rejected { request, rejection }),
        (0..4u8, result).prop_map(|(number, result)| SessionResponse::InquiryResponse {
            branch: branch(number),
            result
        }),
        (0..4u8, outcome()).prop_map(|(number, outcome)| deliver_to(RESOURCE, branch(number), outcome)),
    ]
}

fn context(number: u8) -> BranchContext {
    BranchContext {
        branch: branch(number),
        cluster_id: CLUSTER_ID,
        deadline: UnixMillis(WALL_AT_START + 30_000),
    }
}

fn input() -> impl Strategy<Value = SessionInput> {
    let finished = prop_oneof![
        Just(Ok(store::FinishResult::Applied)),
        Just(Ok(store::FinishResult::AlreadyApplied)),
        Just(Ok(store::FinishResult::Unknown("none".to_string()))),
        Just(Err("locked".to_string())),
    ];
    let listed = prop::collection::vec(0..4u8, 0..3).prop_map(|numbers| {
        let branches = numbers.into_iter();
        branches
            .map(|number| InDoubtBranch {
                context: context(number),
                prepared_at: None,
            })
            .collect()
    });
    prop_oneof![
        2 => Just(SessionInput::Tick),
        6 => (1..6u64).prop_map(|request| {
            received(1, attached(request, CLUSTER_ID, 0))
        }),
        6 => (1..6u64).prop_map(opened),
        1 => (1..6u64).prop_map(|id| SessionInput::Lost { connection: ConnectionId(id), reason: "broken".to_string() }),
        8 => (1..6u64, response()).prop_map(|(id, response)| received(id, response)),
        2 => (0..4u8, 0..50u64).prop_map(|(number, ticket)| SessionInput::Request {
            ticket: RequestTicket(ticket),
            body: decide(number),
            timeout: Duration::from_secs(3),
        }),
        2 => (0..4u8, 0..50u64).prop_map(|(number, ticket)| SessionInput::Request {
            ticket: RequestTicket(ticket),
            body: CallerRequest::AwaitDelivery { gtid: gtid(number), branch_count: 1 },
            timeout: Duration::from_secs(3),
        }),
        1 => (0..4u8).prop_map(|number| SessionInput::Request {
            ticket: RequestTicket(APPLIED_TICKET + u64::from(number)),
            body: CallerRequest::AwaitApplied(gtid(number)),
            timeout: Duration::from_secs(3),
        }),
        1 => (0..50u64).prop_map(|ticket| SessionInput::Abandon { ticket: RequestTicket(ticket) }),
        1 => (0..4u8).prop_map(|number| SessionInput::Started { branch: branch(number) }),
        2 => (0..4u8).prop_map(|number| SessionInput::Prepared {
            resource: RESOURCE,
            context: context(number),
        }),
        1 => (0..4u8).prop_map(|number| SessionInput::Ended { branch: branch(number) }),
        1 => listed.prop_map(|branches| SessionInput::Listed { resource: RESOURCE, branches: Some(branches) }),
        6 => (0..4u8, outcome(), finished).prop_map(|(number, outcome, finished)| SessionInput::Finished {
            branch: branch(number),
            outcome,
            finished,
        }),
    ]
}

/// Coverage counters over all cases, so that the test cannot pass vacuously.
#[derive(Default)]
struct SessionCoverage {
    acknowledgement_count: usize,
    delivered_count: usize,
    connection_count: usize,
    repeated_proposal_count: usize,
}

/// Returns the branch whose commit this input proves, if any.
fn proven(input: &SessionInput) -> Option<BranchId> {
    match input {
        SessionInput::Finished {
            branch,
            outcome: Outcome::Committed,
            finished: Ok(store::FinishResult::Applied | store::FinishResult::AlreadyApplied),
        } => Some(*branch),
        _ => None,
    }
}

/// The ticket of an `AwaitApplied` request is this plus the number of its transaction.
const APPLIED_TICKET: u64 = 100;

/// The session's current stream, as a driver would track it.
struct CurrentStream {
    connection: ConnectionId,
    attachment: RequestId,
}

impl CurrentStream {
    /// Retargets an input to the current stream. Inputs that are not retargeted simulate late or forged ones.
    fn retarget(&self, input: SessionInput) -> SessionInput {
        match input {
            SessionInput::Opened { .. } => SessionInput::Opened {
                connection: self.connection,
            },
            SessionInput::Lost { reason, .. } => SessionInput::Lost {
                connection: self.connection,
                reason,
            },
            SessionInput::Received {
                response: SessionResponse::Attached { cluster_id, .. },
                leader,
                ..
            } => SessionInput::Received {
                connection: self.connection,
                response: SessionResponse::Attached {
                    request: self.attachment,
                    cluster_id,
                    restore_count: 0,
                    lost_up_to: None,
                    witnesses: Vec::new(),
                },
                leader,
            },
            SessionInput::Received { response, leader, .. } => SessionInput::Received {
                connection: self.connection,
                response,
                leader,
            },
            other => other,
        }
    }
}

/// The same seed and inputs produce the same outputs. T8: an acknowledgement is sent only in the step in
/// which the commit is proven. Each branch has at most one finish in flight. T1: a request id always has the
/// same content.
#[test] // Covers T8.
fn no_order_of_events_breaks_an_invariant() {
    let event = (0..400u64, input(), prop::bool::weighted(0.85));
    let cases = (prop::collection::vec(event, 1..200), any::<u64>());
    let coverage = core::cell::RefCell::new(SessionCoverage::default());
    let mut runner = proptest::test_runner::TestRunner::new(ProptestConfig {
        failure_persistence: None,
        ..ProptestConfig::default()
    });
    let result = runner.run(&cases, |(events, seed)| {
        run(events, seed, &mut coverage.borrow_mut())
    });
    result.unwrap_or_else(|failure| panic!("{failure}"));
    let SessionCoverage {
        acknowledgement_count,
        delivered_count,
        connection_count,
        repeated_proposal_count,
    } = coverage.into_inner();
    assert!(
        acknowledgement_count > 30,
        "{acknowledgement_count} acknowledgements"
    );
    assert!(delivered_count > 3, "{delivered_count} awaited deliveries");
    assert!(connection_count > 30, "{connection_count} connections");
    assert!(
        repeated_proposal_count > 10,
        "{repeated_proposal_count} resent proposals"
    );
}

fn run(
    events: Vec<(u64, SessionInput, bool)>,
    seed: u64,
    coverage: &mut SessionCoverage,
) -> Result<(), TestCaseError> {
    let config = SessionConfig {
        hazard_timeout: Duration::from_millis(100),
        ..SessionConfig::new(addresses())
    };
    let (mut one, mut two) = (
        Session::new(config.clone(), INSTANCE, seed),
        Session::new(config, INSTANCE, seed),
    );
    let mut now_ms = 0;
    let mut in_flight: BTreeMap<BranchId, Outcome> = BTreeMap::new();
    let mut commands: BTreeMap<RequestId, Bytes> = BTreeMap::new();
    let mut current = CurrentStream {
        connection: ConnectionId(0),
        attachment: RequestId(0),
    };
    let attach = (
        0,
        SessionInput::Attach {
            resource: RESOURCE.into(),
            restore_count: 0,
            server: None,
        },
        true,
    );
    for (delay_ms, input, is_retargeted) in core::iter::once(attach).chain(events) {
        now_ms += delay_ms;
        let input = if is_retargeted {
            current.retarget(input)
        } else {
            input
        };
        // A driver reports results only for requested effects.
        let input = match input {
            SessionInput::Finished { finished, .. } => {
                let Some((branch, outcome)) = in_flight.pop_first() else {
                    continue;
                };
                SessionInput::Finished {
                    branch,
                    outcome,
                    finished,
                }
            }
            other => other,
        };
        let effects = one.step(at(now_ms), input.clone());
        prop_assert_eq!(&effects, &two.step(at(now_ms), input.clone()));
        for effect in effects {
            match effect {
                SessionEffect::Connect { connection, .. } => {
                    coverage.connection_count += 1;
                    prop_assert!(connection > current.connection, "a connection id was reused");
                    current.connection = connection;
                }
                SessionEffect::Send(SessionRequest::Attach { request, .. }) => current.attachment = request,
                SessionEffect::Finish { branch, outcome, .. } => {
                    prop_assert!(
                        in_flight.insert(branch, outcome).is_none(),
                        "two concurrent finishes for {}",
                        branch
                    );
                }
                SessionEffect::Send(SessionRequest::Acknowledge {
                    branch: acknowledged, ..
                }) => {
                    coverage.acknowledgement_count += 1;
                    prop_assert_eq!(proven(&input), Some(acknowledged));
                }
                SessionEffect::Reply {
                    ticket,
                    reply: CallerReply::Delivered,
                } if ticket.0 >= APPLIED_TICKET => {
                    let awaited = branch(u8::try_from(ticket.0 - APPLIED_TICKET).unwrap());
                    prop_assert!(
                        !in_flight.contains_key(&awaited),
                        "T16: {} is being applied",
                        awaited
                    );
                }
                // In this test the coordinator never responds to `AwaitDelivery`.
                SessionEffect::Reply {
                    reply: CallerReply::Delivered,
                    ..
                } => {
                    coverage.delivered_count += 1;
                    prop_assert!(proven(&input).is_some(), "delivered by {:?}", input);
                }
                SessionEffect::Send(SessionRequest::Decide { request, command, .. }) => {
                    if let Some(first) = commands.get(&request) {
                        coverage.repeated_proposal_count += 1;
                        prop_assert_eq!(first, &command);
                    }
                    commands.insert(request, command);
                }
                _ => {}
            }
        }
        if let Some(next) = one.next_timeout() {
            prop_assert!(next > at(now_ms).monotonic, "an expired timer was not processed");
        }
    }
    Ok(())
}

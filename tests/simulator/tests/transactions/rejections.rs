//! Invalid requests are rejected immediately, with a specific error and without a log entry (T11, T14, A20).

use super::{decide, fixture, is_invalid, rejection};
use bytes::Bytes;
use synod_proto::command::{Decide, Proposal};
use synod_proto::history::EncodedReport;
use synod_proto::ids::ClusterId;
use synod_proto::routing::RoutingHints;
use synod_proto::session::{Decision, Rejection, SessionRequest, SessionResponse};
use synod_simulator::checkers::CheckKind;
use synod_simulator::run::resource;
use synod_simulator::script::{TestSession, abort, cluster_id, commit, gtid, named, propose, started_with};
use synod_simulator::world::WorldSetup;

/// T11, T14 and the limits of a proposal: each violation gets its own rejection, and nothing is written to
/// the log.
#[test]
fn invalid_requests_are_rejected_and_not_logged() {
    let (mut world, mut client) = fixture(5);
    let ours = gtid(&world, 1, 0);
    let good = commit(&world, ours, vec![named(1, resource(0))]);
    let slots = world.checkers.log.decided_up_to();

    let foreign = Decide {
        cluster_id: ClusterId([7; 16]),
        ..good.clone()
    };
    let expected = cluster_id(&world);
    assert_eq!(
        rejection(&mut world, &mut client, &foreign),
        Rejection::ForeignClusterId { expected }
    );

    let unknown = Decide {
        proposal: commit(&world, ours, vec![named(1, resource(50))]).proposal,
        ..good.clone()
    };
    assert!(is_invalid(
        &rejection(&mut world, &mut client, &unknown),
        "never attached"
    ));

    let empty = commit(&world, ours, vec![]);
    assert!(is_invalid(
        &rejection(&mut world, &mut client, &empty),
        "at least one branch"
    ));

    let endless = Decide {
        deadline: ours.began_at().plus(300_001),
        ..good.clone()
    };
    assert!(is_invalid(
        &rejection(&mut world, &mut client, &endless),
        "deadline"
    ));

    let future = gtid(&world, 2, 11_000);
    let early = commit(&world, future, vec![named(1, resource(0))]);
    assert!(matches!(
        rejection(&mut world, &mut client, &early),
        Rejection::FromFuture {
            ahead_ms: 10_900..=11_000
        }
    ));

    let response = client.call(&mut world, |request| SessionRequest::Decide {
        request,
        command: Bytes::from_static(b"\x02"),
        hints: RoutingHints::NONE,
        report: EncodedReport::NONE,
    });
    assert!(
        matches!(response, Ok(SessionResponse::Rejected { rejection, .. }) if is_invalid(&rejection, "malformed"))
    );

    let response = client.call(&mut world, |request| SessionRequest::Attach {
        request,
        cluster_id: Some(ClusterId([7; 16])),
        instance: None,
        resources: vec![resource(0).into()],
        for_recovery: false,
    });
    assert!(
        matches!(
            response,
            Ok(SessionResponse::Rejected {
                rejection: Rejection::ForeignClusterId { .. },
                ..
            })
        ),
        "{response:?}"
    );
    assert_eq!(
        world.checkers.log.decided_up_to(),
        slots,
        "nothing was written to the log"
    );

    // T5: a commit with only read-only votes is logged with their count.
    let read_only = propose(
        &world,
        ours,
        Proposal::Commit {
            branches: vec![],
            read_only_count: 2,
        },
    );
    assert_eq!(decide(&mut world, &mut client, &read_only), Decision::Committed);
}

/// T14: the outcome table is bounded. When it is full, known transactions are still served, new ones are
/// rejected, and nothing is lost.
#[test] // Covers T14.
fn full_outcome_table_rejects_new_gtids_as_overloaded() -> CheckKind {
    let adapt = |config: &mut synod_coordinator_core::replica::Config| config.limits.max_outcomes = 3;
    let (mut world, _) = started_with(WorldSetup::scripted(6, 3), 1, adapt)?;
    let mut client = TestSession::at_leader(&mut world);
    let proposals: Vec<Decide> = (1..=4)
        .map(|number| abort(&world, gtid(&world, number, 0)))
        .collect();
    for proposal in &proposals[..3] {
        assert!(matches!(
            decide(&mut world, &mut client, proposal),
            Decision::Aborted(_)
        ));
    }
    let beyond = commit(&world, proposals[3].gtid, vec![named(1, resource(0))]);
    assert!(matches!(
        rejection(&mut world, &mut client, &beyond),
        Rejection::Overloaded { .. }
    ));
    assert!(matches!(
        decide(&mut world, &mut client, &proposals[0]),
        Decision::Aborted(_)
    ));
    Ok(())
}

/// A20: with a queue limit and a pipeline depth of one, two of three concurrent requests are rejected
/// immediately.
#[test]
fn a_full_queue_rejects_as_overloaded() -> CheckKind {
    let adapt = |config: &mut synod_coordinator_core::replica::Config| {
        config.limits.max_queued_commands = 1;
        config.limits.pipeline_depth = 1;
    };
    let (mut world, _) = started_with(WorldSetup::scripted(7, 3), 1, adapt)?;
    let mut client = TestSession::at_leader(&mut world);
    for number in 1..=3 {
        let command = abort(&world, gtid(&world, number, 0)).encode();
        let request = client.next_request_id();
        world.send_request(
            client.session,
            SessionRequest::Decide {
                request,
                command,
                hints: RoutingHints::NONE,
                report: EncodedReport::NONE,
            },
        );
    }
    world.run_for(100_000)?;
    let responses = world.take_responses(client.session);
    let rejected = responses.iter().filter(|one| {
        matches!(
            one,
            SessionResponse::Rejected {
                rejection: Rejection::Overloaded { .. },
                ..
            }
        )
    });
    assert_eq!((responses.len(), rejected.count()), (3, 2), "{responses:?}");
    Ok(())
}

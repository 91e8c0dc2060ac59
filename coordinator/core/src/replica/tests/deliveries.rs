//! Outcome delivery: session selection, retries and completion.

use super::*;
use crate::replica::DatabaseStatus;
use synod_proto::database::DatabaseName;
use synod_proto::limits::MAX_BRANCHES;
use synod_proto::session::{BranchStatus, CompletionStatus};

const LATER: SessionId = SessionId(6);
const OTHER_DATABASE: ResourceId = ResourceId([4; 16]);

/// Returns the same response, addressed to another session.
fn at_session(session: SessionId, sent: OutgoingResponse) -> OutgoingResponse {
    sent_to(session, sent.response)
}

fn only_deliveries(sent: Vec<OutgoingResponse>) -> Vec<OutgoingResponse> {
    let is_delivery = |sent: &OutgoingResponse| matches!(sent.response, SessionResponse::Deliver { .. });
    sent.into_iter().filter(is_delivery).collect()
}

/// A session that closes before its `Attach` is applied gets no deliveries, which would be lost but count as
/// sent. (Regression: it stayed among the database's sessions and received every abort and watermark.)
#[test]
fn session_closed_during_attach_receives_nothing() {
    let mut bench = serving();
    let attaching = bench.send_request_as(LATER, attach(9, OTHER_DATABASE));
    bench.step(ReplicaInput::SessionClosed(LATER));
    assert_eq!(bench.sync(&attaching).responses, vec![]);
    let there = BranchRef {
        resource: OTHER_DATABASE,
        ..named(1)
    };
    let sent_on_commit = bench.decide(1, &commit_of(vec![there], 0));
    assert_eq!(sent_on_commit, [committed(1)], "the database has no session");
    let next = SessionId(7);
    let response = SessionResponse::Deliver {
        branch: branch(1),
        resource: OTHER_DATABASE,
        outcome: Outcome::Committed,
    };
    let expected = vec![at_session(next, attached(9)), sent_to(next, response)];
    assert_eq!(
        bench.send_request_as(next, attach(9, OTHER_DATABASE)).responses,
        expected
    );
}

/// A repeated `Attach` causes no duplicate deliveries. A second session of the database immediately receives
/// what the first may have lost (C9: any process that reaches the database can finish the branch).
#[test]
fn only_a_new_session_triggers_redelivery() {
    let mut bench = serving();
    bench.decide(1, &commit(&[1]));
    assert_eq!(
        bench.send_request(attach(9, DATABASE)),
        StepOutput::responses(vec![attached(9)])
    );
    let sent = [attached(9), deliver(1)].map(|sent| at_session(LATER, sent));
    assert_eq!(bench.send_request_as(LATER, attach(9, DATABASE)).responses, sent);
}

/// T11: only the database in the record can acknowledge. A copy of it with another id cannot.
#[test] // Covers T11.
fn acknowledgement_from_another_database_is_ignored() {
    let mut bench = serving();
    bench.decide(1, &commit(&[1]));
    for request in [
        SessionRequest::Acknowledge {
            branch: branch(1),
            resource: OTHER_DATABASE,
        },
        SessionRequest::Hazard {
            branch: branch(1),
            resource: OTHER_DATABASE,
            text: "gone".to_string(),
        },
    ] {
        assert_eq!(bench.send_request(request), StepOutput::default());
        assert_eq!(bench.replica.ignored(), &[IgnoreReason::UnknownDelivery]);
    }
    let status = bench.replica.status();
    assert_eq!((status.unfinished_count, status.hazard_count), (1, 0));
}

/// "A transaction can commit only if ... no RM has entered the aborted state" (CTC, section 2). A failure
/// that a branch reports after the commit is shown as a heuristic hazard, and is neither an abort nor an
/// acknowledgement (T8, B6).
#[test] // Covers B6.
fn a_hazard_after_the_commit_changes_no_outcome() {
    let mut bench = serving();
    bench.decide(1, &commit(&[1, 2]));
    let hazard = hazard(branch(1), "rolled back by hand");
    let notice = Notice::Hazard {
        branch: branch(1),
        text: "rolled back by hand".to_string(),
    };
    assert_eq!(
        bench.send_request(hazard.clone()),
        StepOutput::notices(vec![notice])
    );
    assert_eq!(
        bench.send_request(hazard),
        StepOutput::default(),
        "a duplicate report is not logged"
    );
    let inquiry = inquire(branch(1), WALL.plus(30_000));
    let response = inquiry_response(branch(1), InquiryResult::Committed);
    assert_eq!(bench.send_request(inquiry).responses, vec![response]);
    let status = |call: u64, completion| {
        BranchStatus::new(
            Some((CallId(call), named(call).execution)),
            DATABASE.into(),
            completion,
        )
    };
    let branches = [
        status(1, CompletionStatus::Hazard("rolled back by hand".to_string())),
        status(2, CompletionStatus::Pending),
    ];
    assert_eq!(reported_branches(&bench.send_request(query_outcome(2))), branches);
}

/// J7: the audit log keeps a settled branch's hazard report, author and reason, and every replica logs them.
#[test] // Covers J7.
fn audit_log_keeps_the_hazard_report_of_a_settled_branch() {
    let mut bench = serving();
    bench.decide(1, &commit(&[1]));
    bench.send_request(hazard(branch(1), "rolled back by hand"));
    let mut out = bench.send_request(operator_command(2, OperatorAction::Settle(branch(1))));
    let mut notices = Vec::new();
    while !out.gated.is_empty() {
        out = bench.sync(&out);
        notices.append(&mut out.notices);
    }
    let text = format!(
        "ada marked the delivery to branch {} as settled: why; its database reported: rolled back by \
         hand",
        branch(1)
    );
    let audit_log = bench.replica.machine().audit_log();
    let kept = audit_log
        .page(None)
        .map(|(number, record)| (number, record.text()));
    assert!(kept.eq([(1, text.clone())]));
    let is_logged =
        |notice: &Notice| matches!(notice, Notice::Intervention { text: logged, .. } if *logged == text);
    assert!(notices.iter().any(is_logged), "{notices:?}");
}

/// B19, B20: unresponsive branches fill a database's window, but leave it after a few attempts.
#[test] // Covers B20.
fn stuck_branches_do_not_block_others() {
    let mut bench = serving();
    let calls: Vec<u64> = (1..=MAX_BRANCHES as u64).collect();
    let in_window = 1024 / MAX_BRANCHES;
    for number in 1..=in_window {
        let gtid = Gtid::new(WALL, [u8::try_from(number).expect("small"); 10]);
        assert_eq!(bench.decide(1, &of(gtid, commit(&calls))).len(), MAX_BRANCHES + 1);
    }
    let last = Gtid::new(WALL.plus(1), [1; 10]);
    assert_eq!(bench.decide(2, &of(last, commit(&[1]))), vec![committed(2)]);
    let branch = branch_of(last, 1);
    let deliver = sent(SessionResponse::Deliver {
        branch,
        resource: DATABASE,
        outcome: Outcome::Committed,
    });
    let waited_s = (0..60).find(|_| bench.wait(1_000_000).responses.contains(&deliver));
    assert!(
        waited_s.is_some(),
        "the branch behind the stuck ones was never delivered"
    );
}

/// The transaction manager retransmits its messages, since they may be lost (CTC, section 4). A commit is
/// retried until it is acknowledged; an abort is sent once, and inquiries cover a loss (T6).
#[test] // Covers T6.
fn commit_is_retried_and_abort_is_sent_once() {
    let mut bench = serving();
    let other = at(0, 4);
    let (cause, branches) = (cause(), vec![named(3)]);
    let abort = of(other, propose(Proposal::Abort { cause, branches }));
    let expected = [rolled_back(branch_of(other, 3)), aborted(1)];
    assert_eq!(bench.decide(1, &abort), expected);
    bench.decide(2, &commit(&[1]));
    let mut repeated: Vec<OutgoingResponse> = Vec::new();
    for _ in 0..300 {
        repeated.extend(only_deliveries(bench.wait(1_000_000).responses));
    }
    assert!(repeated.len() >= 10, "at least every 30 s: {}", repeated.len());
    assert!(repeated.iter().all(|sent| *sent == deliver(1)), "{repeated:?}");
    bench.send_request(acknowledge(branch(1)));
    assert_eq!(bench.wait(60_000_000).responses, vec![]);
}

/// Operators see the name with which a service last attached the database. An empty name keeps the previous
/// one.
#[test]
fn a_database_has_the_name_of_its_last_attachment() {
    let mut bench = serving();
    bench.decide(1, &commit(&[1]));
    for (name, is_logged, expected) in [
        ("wallets", true, "wallets"),
        ("wallets", false, "wallets"),
        ("", false, "wallets"),
        ("purses", true, "purses"),
    ] {
        let named = |name| Database {
            id: DATABASE,
            name: DatabaseName::new(name),
        };
        let out = bench.send_request(attach(9, named(name)));
        let sent = if is_logged {
            bench.sync(&out).responses
        } else {
            out.responses
        };
        assert_eq!(sent, vec![attached(9)], "{name}");
        let status = DatabaseStatus {
            owner: None,
            database: named(expected),
            session_count: 1,
            unacknowledged_count: 1,
            hazard_count: 0,
        };
        assert_eq!(bench.replica.databases(), vec![status]);
        let out = bench.send_request(query_outcome(2));
        assert_eq!(reported_branches(&out)[0].resource, named(expected));
    }
}

/// T13: for each watermark, a database is notified once of the bound for deleting commit markers and of its
/// own undelivered commits below it. Other databases' commits are omitted.
#[test] // Covers T13.
fn watermark_lists_unfinished_commits_below_it() {
    let mut bench = serving();
    let attaching = bench.send_request_as(LATER, attach(9, OTHER_DATABASE));
    bench.sync(&attaching);
    bench.decide(1, &commit(&[1]));
    bench.run_for(700);
    let now = bench.now.wall;
    bench.decide(2, &abort_at(now, 5));
    let up_to = bench.replica.status().watermark;
    assert_eq!(
        up_to,
        now.minus(600_000),
        "T14: the watermark trails log time by the lag"
    );
    let watermark = |bench: &mut ReplicaFixture| -> Vec<OutgoingResponse> {
        let is_watermark =
            |sent: &OutgoingResponse| matches!(sent.response, SessionResponse::Watermark { .. });
        let sent = bench.wait(16_000_000).responses;
        sent.into_iter().filter(is_watermark).collect()
    };
    let watermark_for = |resource, unfinished| SessionResponse::Watermark {
        resource,
        up_to,
        unfinished,
    };
    let expected = [
        sent_to(LATER, watermark_for(OTHER_DATABASE, vec![])),
        sent(watermark_for(DATABASE, vec![gtid()])),
    ];
    assert_eq!(watermark(&mut bench), expected);
    assert_eq!(watermark(&mut bench), vec![], "the watermark has not moved");
}

/// B19, B20: a branch that was retried often has a long backoff, unless a new session attaches its database.
#[test] // Covers B19.
fn new_session_receives_stuck_deliveries() {
    let mut bench = serving();
    bench.decide(1, &commit(&[1]));
    let repeats = (0..120)
        .filter(|_| !bench.wait(500_000).responses.is_empty())
        .count();
    assert!(repeats >= 3, "sent {repeats} times in a minute");
    let out = bench.step(ReplicaInput::SessionClosed(SESSION));
    assert_eq!(out.responses, vec![]);
    let out = bench.send_request_as(LATER, attach(9, DATABASE));
    assert_eq!(out.responses.last(), Some(&at_session(LATER, deliver(1))));
}

/// B19: the branches of one transaction are scheduled together, but after one acknowledges, the others are
/// still retried. Sessions awaiting the last acknowledgement are notified in request order, except closed
/// ones.
#[test] // Covers B19.
fn branch_is_retried_after_its_sibling_acknowledges() {
    let mut bench = serving();
    let expected = vec![deliver(1), deliver(2), committed(1)];
    assert_eq!(bench.decide(1, &commit(&[1, 2])), expected);
    assert_eq!(bench.send_request(acknowledge(branch(1))).responses, vec![]);
    let repeats = |bench: &mut ReplicaFixture| -> Vec<OutgoingResponse> {
        let sent = (0..80).flat_map(|_| bench.wait(500_000).responses);
        only_deliveries(sent.collect())
    };
    for _ in 0..3 {
        let repeated = repeats(&mut bench);
        assert!(
            !repeated.is_empty() && repeated.iter().all(|sent| *sent == deliver(2)),
            "{repeated:?}"
        );
    }
    let third = SessionId(7);
    for (session, number) in [(LATER, 21), (third, 22), (SESSION, 23), (LATER, 24)] {
        assert_eq!(
            bench.send_request_as(session, await_delivery(number)).responses,
            vec![]
        );
    }
    bench.step(ReplicaInput::SessionClosed(LATER));
    assert_eq!(
        bench.send_request(acknowledge(branch(2))).responses,
        [at_session(third, delivered(22)), delivered(23)]
    );
    assert_eq!(repeats(&mut bench), vec![], "nothing is left to retry");
}

/// While a database is stuck, callers time out and retry. Their abandoned requests must not fill the session.
#[test]
fn oldest_await_delivery_request_is_rejected_at_the_limit() {
    let mut bench = serving();
    bench.decide(1, &commit(&[1]));
    let send = |bench: &mut ReplicaFixture, request| {
        let (request, gtid) = (RequestId(request), gtid());
        bench
            .send_request(SessionRequest::AwaitDelivery { request, gtid })
            .responses
    };
    for request in 0..8192 {
        assert_eq!(send(&mut bench, request), vec![]);
    }
    let rejected = send(&mut bench, 8192);
    assert!(
        matches!(
            &rejected[..],
            [OutgoingResponse {
                response: SessionResponse::Rejected {
                    request: RequestId(0),
                    ..
                },
                ..
            }]
        ),
        "{rejected:?}"
    );
}

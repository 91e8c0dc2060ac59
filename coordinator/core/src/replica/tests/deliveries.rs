//! Delivery (step 5): which sessions are told, how often, and what ends the delivery.

use super::*;
use crate::replica::DatabaseStatus;
use synod_proto::database::DatabaseName;
use synod_proto::limits::BRANCH_COUNT_MAX;
use synod_proto::session::{BranchStatus, DeliveryStatus};

const LATER: SessionId = SessionId(6);
const OTHER_DATABASE: ResourceId = ResourceId([4; 16]);

/// The same response, told to another session.
fn at_session(session: SessionId, told: Told) -> Told {
    told_to(session, told.response)
}

fn commits_again(told: Vec<Told>) -> Vec<Told> {
    let is_delivery = |told: &Told| matches!(told.response, Response::Deliver { .. });
    told.into_iter().filter(is_delivery).collect()
}

/// A session that closes before its database is in the log gets no deliveries afterwards: what is told to nobody would
/// count as told. (It used to stay among the database's sessions, and got every abort and watermark.)
#[test]
fn a_session_that_closed_during_its_attachment_is_told_nothing() {
    let mut bench = serving();
    let attaching = bench.ask_as(LATER, attach(9, OTHER_DATABASE));
    bench.step(Input::SessionClosed(LATER));
    assert_eq!(bench.sync(&attaching).told, vec![]);
    let there = NamedBranch {
        resource: OTHER_DATABASE,
        ..named(1)
    };
    let told_on_commit = bench.decide(1, &commit_of(vec![there], 0));
    assert_eq!(told_on_commit, [committed(1)], "nobody can deliver to it");
    let next = SessionId(7);
    let response = Response::Deliver {
        branch: branch(1),
        resource: OTHER_DATABASE,
        outcome: Outcome::Committed,
        proof: named(1).proof,
    };
    let expected = vec![at_session(next, attached(9)), told_to(next, response)];
    assert_eq!(bench.ask_as(next, attach(9, OTHER_DATABASE)).told, expected);
}

/// A session that repeats its attachment is told nothing twice; a further session of the database is told at once
/// what the first one may have lost (C9: any process that reaches the database can finish the branch).
#[test]
fn a_repeated_attachment_repeats_nothing_and_a_new_session_is_told_what_is_open() {
    let mut bench = serving();
    bench.decide(1, &commit(&[1]));
    assert_eq!(bench.ask(attach(9, DATABASE)), Out::told(vec![attached(9)]));
    let told = [attached(9), deliver(1)].map(|told| at_session(LATER, told));
    assert_eq!(bench.ask_as(LATER, attach(9, DATABASE)).told, told);
}

/// T11: only the database that the record names can acknowledge. A copy of it under another id cannot.
#[test]
fn t11_another_databases_acknowledgement_counts_for_nothing() {
    let mut bench = serving();
    bench.decide(1, &commit(&[1]));
    for request in [
        Request::Acknowledge {
            branch: branch(1),
            resource: OTHER_DATABASE,
        },
        Request::Hazard {
            branch: branch(1),
            resource: OTHER_DATABASE,
            text: "gone".to_string(),
        },
    ] {
        assert_eq!(bench.ask(request), Out::default());
        assert_eq!(bench.replica.ignored(), &[Ignored::UnknownDelivery]);
    }
    let status = bench.replica.status();
    assert_eq!((status.unfinished_count, status.hazard_count), (1, 0));
}

/// "A transaction can commit only if ... no RM has entered the aborted state" (CTC, section 2): what a branch reports
/// after the commit is a hazard, shown and never an abort, nor an acknowledgement (T8, B6).
#[test]
fn b6_a_hazard_after_the_commit_changes_no_outcome() {
    let mut bench = serving();
    bench.decide(1, &commit(&[1, 2]));
    let hazard = hazard(branch(1), "rolled back by hand");
    let notice = Notice::Hazard {
        branch: branch(1),
        text: "rolled back by hand".to_string(),
    };
    assert_eq!(bench.ask(hazard.clone()), Out::notices(vec![notice]));
    assert_eq!(bench.ask(hazard), Out::default(), "no news");
    let inquiry = inquire(branch(1), WALL.plus(30_000));
    let answered = answered(branch(1), Answer::Committed);
    assert_eq!(bench.ask(inquiry).told, vec![answered]);
    let status = |call: u64, delivery| BranchStatus {
        id: Some((CallId(call), named(call).execution)),
        resource: DATABASE.into(),
        delivery,
    };
    let branches = [
        status(1, DeliveryStatus::Hazard("rolled back by hand".to_string())),
        status(2, DeliveryStatus::Pending),
    ];
    assert_eq!(branches_told(&bench.ask(ask_outcome(2))), branches);
}

/// J7: the log keeps what a settled branch's database had reported, and who settled it and why. Every replica says so.
#[test]
fn j7_what_a_settled_branch_had_reported_is_kept() {
    let mut bench = serving();
    bench.decide(1, &commit(&[1]));
    bench.ask(hazard(branch(1), "rolled back by hand"));
    let mut out = bench.ask(by_hand(2, Intervention::Settle(branch(1))));
    let mut notices = Vec::new();
    while !out.gated.is_empty() {
        out = bench.sync(&out);
        notices.append(&mut out.notices);
    }
    let text = format!(
        "ada took the delivery to branch {} as settled: why; its database had reported: rolled back by hand",
        branch(1)
    );
    let words = bench.replica.machine().audit_log();
    let kept = words.page(None).map(|(number, word)| (number, word.text()));
    assert!(kept.eq([(1, text.clone())]));
    let is_said =
        |notice: &Notice| matches!(notice, Notice::Intervention { text: said, .. } if *said == text);
    assert!(notices.iter().any(is_said), "{notices:?}");
}

/// B19, B20: branches that never answer fill a database's window. After a few attempts they leave it to the others.
#[test]
fn b20_stuck_branches_do_not_hold_up_the_others() {
    let mut bench = serving();
    let calls: Vec<u64> = (1..=BRANCH_COUNT_MAX as u64).collect();
    let in_window = 1024 / BRANCH_COUNT_MAX;
    for number in 1..=in_window {
        let gtid = Gtid::new(WALL, [u8::try_from(number).expect("small"); 10]);
        assert_eq!(
            bench.decide(1, &of(gtid, commit(&calls))).len(),
            BRANCH_COUNT_MAX + 1
        );
    }
    let last = Gtid::new(WALL.plus(1), [1; 10]);
    assert_eq!(bench.decide(2, &of(last, commit(&[1]))), vec![committed(2)]);
    let branch = branch_of(last, 1);
    let deliver = told(Response::Deliver {
        branch,
        resource: DATABASE,
        outcome: Outcome::Committed,
        proof: named(1).proof,
    });
    let waited_s = (0..60).find(|_| bench.wait(1_000_000).told.contains(&deliver));
    assert!(
        waited_s.is_some(),
        "the branch behind the stuck ones was never told"
    );
}

/// Gray and Lamport: the transaction manager repeats its messages, since they may be lost (CTC, section 4). A commit is
/// repeated until it is acknowledged; an abort is told once, and inquiries do the rest (T6).
#[test]
fn t6_a_commit_is_repeated_and_an_abort_is_told_once() {
    let mut bench = serving();
    let other = at(0, 4);
    let (cause, branches) = (cause(), vec![named(3)]);
    let abort = of(other, propose(Proposal::Abort { cause, branches }));
    let expected = [rolled_back(branch_of(other, 3)), aborted(1)];
    assert_eq!(bench.decide(1, &abort), expected);
    bench.decide(2, &commit(&[1]));
    let mut repeated: Vec<Told> = Vec::new();
    for _ in 0..300 {
        repeated.extend(commits_again(bench.wait(1_000_000).told));
    }
    assert!(repeated.len() >= 10, "at least every 30 s: {}", repeated.len());
    assert!(repeated.iter().all(|told| *told == deliver(1)), "{repeated:?}");
    bench.ask(acknowledge(branch(1)));
    assert_eq!(bench.wait(60_000_000).told, vec![]);
}

/// Operators see the name under which a service last attached the database. An attachment without a name keeps it.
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
        let out = bench.ask(attach(9, named(name)));
        let told = if is_logged {
            bench.sync(&out).told
        } else {
            out.told
        };
        assert_eq!(told, vec![attached(9)], "{name}");
        let status = DatabaseStatus {
            database: named(expected),
            session_count: 1,
            unacknowledged_count: 1,
            hazard_count: 0,
        };
        assert_eq!(bench.replica.databases(), vec![status]);
        let out = bench.ask(ask_outcome(2));
        assert_eq!(branches_told(&out)[0].resource, named(expected));
    }
}

/// T13: a database is told up to where it may delete its proofs, and which of its commits below are still to be
/// delivered, once for each watermark. Other databases' commits are not named.
#[test]
fn t13_a_watermark_lists_what_is_unfinished_below_it() {
    let mut bench = serving();
    let attaching = bench.ask_as(LATER, attach(9, OTHER_DATABASE));
    bench.sync(&attaching);
    bench.decide(1, &commit(&[1]));
    bench.run_for(700);
    let now = bench.now.wall;
    bench.decide(2, &abort_at(now, 5));
    let up_to = bench.replica.status().watermark;
    assert_eq!(up_to, now.minus(600_000), "T14: it trails the stamp by the lag");
    let watermark = |bench: &mut Bench| -> Vec<Told> {
        let is_watermark = |told: &Told| matches!(told.response, Response::Watermark { .. });
        let told = bench.wait(16_000_000).told;
        told.into_iter().filter(is_watermark).collect()
    };
    let watermark_for = |resource, unfinished| Response::Watermark {
        resource,
        up_to,
        unfinished,
    };
    let expected = [
        told_to(LATER, watermark_for(OTHER_DATABASE, vec![])),
        told(watermark_for(DATABASE, vec![gtid()])),
    ];
    assert_eq!(watermark(&mut bench), expected);
    assert_eq!(watermark(&mut bench), vec![], "the watermark has not moved");
}

/// B19, B20: a branch that was told often waits long until it is told again, unless a new session attaches its
/// database.
#[test]
fn b19_a_returning_session_is_told_what_was_told_often() {
    let mut bench = serving();
    bench.decide(1, &commit(&[1]));
    let repeats = (0..120).filter(|_| !bench.wait(500_000).told.is_empty()).count();
    assert!(repeats >= 3, "told {repeats} times in a minute");
    let out = bench.step(Input::SessionClosed(SESSION));
    assert_eq!(out.told, vec![]);
    let out = bench.ask_as(LATER, attach(9, DATABASE));
    assert_eq!(out.told.last(), Some(&at_session(LATER, deliver(1))));
}

/// B19: the branches of one transaction are scheduled together, but when one acknowledges, the others are still told
/// again. Sessions that wait for the last acknowledgement are told in the order of asking, without those that closed.
#[test]
fn b19_a_branch_is_repeated_after_its_sibling_has_acknowledged() {
    let mut bench = serving();
    let expected = vec![deliver(1), deliver(2), committed(1)];
    assert_eq!(bench.decide(1, &commit(&[1, 2])), expected);
    assert_eq!(bench.ask(acknowledge(branch(1))).told, vec![]);
    let repeats = |bench: &mut Bench| -> Vec<Told> {
        let told = (0..80).flat_map(|_| bench.wait(500_000).told);
        commits_again(told.collect())
    };
    for _ in 0..3 {
        let repeated = repeats(&mut bench);
        assert!(
            !repeated.is_empty() && repeated.iter().all(|told| *told == deliver(2)),
            "{repeated:?}"
        );
    }
    let third = SessionId(7);
    for (session, number) in [(LATER, 21), (third, 22), (SESSION, 23), (LATER, 24)] {
        assert_eq!(bench.ask_as(session, await_delivery(number)).told, vec![]);
    }
    bench.step(Input::SessionClosed(LATER));
    assert_eq!(
        bench.ask(acknowledge(branch(2))).told,
        [at_session(third, delivered(22)), delivered(23)]
    );
    assert_eq!(repeats(&mut bench), vec![], "nothing is left to repeat");
}

/// While a database is stuck, callers give up and ask again. Requests that they gave up must not fill their session.
#[test]
fn of_too_many_requests_for_deliveries_the_oldest_is_refused() {
    let mut bench = serving();
    bench.decide(1, &commit(&[1]));
    let ask = |bench: &mut Bench, request| {
        let (request, gtid) = (RequestId(request), gtid());
        bench.ask(Request::AwaitDelivery { request, gtid }).told
    };
    for request in 0..8192 {
        assert_eq!(ask(&mut bench, request), vec![]);
    }
    let refused = ask(&mut bench, 8192);
    assert!(
        matches!(
            &refused[..],
            [Told {
                response: Response::Refused {
                    request: RequestId(0),
                    ..
                },
                ..
            }]
        ),
        "{refused:?}"
    );
}

//! A database that is away for long holds up no other (B19, B20): the work that waits for it is done part by part.

use super::*;
use crate::leadership::TAKEN_UP_COUNT;
use synod_proto::session::DeliveryStatus;

/// One of many commits from an hour ago, in the order of their numbers.
fn old(number: usize) -> Gtid {
    Gtid::new(WALL.minus(3_600_000).plus(number as u64), [7; 10])
}

fn old_branch(number: usize) -> BranchId {
    branch_of(old(number), 1)
}

/// The log of a coordinator with so many unfinished commits.
fn log_with(unfinished_count: usize) -> Vec<Accepted> {
    let commits = (0..unfinished_count).map(|number| {
        let gtid = old(number);
        Command::Decide(of(gtid, commit(&[1]))).encode()
    });
    let mut records = log(&[]);
    let commits = entry::encode(UnixMillis(0), UnixMillis(0), &commits.collect::<Vec<_>>());
    records.push(accepted(3, ballot(1, 2), commits));
    records
}

fn delivered(told: &[Told]) -> Vec<Gtid> {
    let delivered = told.iter().filter_map(|one| match &one.response {
        Response::Deliver { branch, .. } => Some(branch.gtid),
        _ => None,
    });
    delivered.collect()
}

/// B20: a database's window is full of branches that a new leader tells again. A new commit is told when the second of
/// them has answered. (It waited until all of them had.)
#[test]
fn b20_a_new_commit_does_not_wait_behind_what_is_told_again() {
    let (mut bench, out) = serving_on(log_with(2_000));
    let window = delivered(&out.told);
    assert_eq!(window.len(), 1024);
    assert_eq!(
        bench.decide(1, &commit(&[1])),
        vec![committed(1)],
        "there is no room"
    );
    let acknowledged = window[..2].iter().map(|gtid| branch_of(*gtid, 1));
    let told: Vec<Told> = acknowledged
        .flat_map(|branch| bench.ask(acknowledge(branch)).told)
        .collect();
    assert_eq!(told.len(), 2);
    assert!(told.contains(&deliver(1)), "{told:?}");
}

/// B20: however many commits are unfinished, a new leader serves at once. It takes up the newest first and the rest
/// part by part. A commit that a request names is taken up out of turn.
#[test]
fn b20_a_new_leader_takes_up_what_is_unfinished_part_by_part() {
    let count = 2 * TAKEN_UP_COUNT + 100;
    let (mut bench, out) = serving_on(log_with(count));
    let taken_up = |bench: &Bench| bench.replica.databases()[0].unacknowledged_count;
    assert_eq!(taken_up(&bench), TAKEN_UP_COUNT);
    assert!(delivered(&out.told).contains(&old(count - 1)));

    let (request, gtid) = (RequestId(2), old(0));
    let out = bench.ask(Request::Outcome { request, gtid });
    assert_eq!(branches_told(&out)[0].delivery, DeliveryStatus::Pending);
    assert_eq!(bench.ask(Request::AwaitDelivery { request, gtid }).told, vec![]);
    assert_eq!(taken_up(&bench), TAKEN_UP_COUNT + 1);
    let out = bench.ask(acknowledge(old_branch(0)));
    assert_eq!(
        bench.settled(out),
        vec![told(Response::Delivered { request, gtid })]
    );
    let settle = by_hand(request.0, Intervention::Settle(old_branch(1)));
    let out = bench.ask(settle);
    assert_eq!(bench.settled(out), vec![decided(2, Decision::Done)]);

    for expected in [2 * TAKEN_UP_COUNT, count - 2, count - 2] {
        bench.wait_and_settle(50_000);
        assert_eq!(taken_up(&bench), expected);
    }
    assert_eq!(bench.replica.status().unfinished_count, count - 2);
}

/// T13: the leader goes through the commits below the watermark part by part. A database that none of them names is
/// told of the watermark all the same. One with more of them than it can be told is not.
#[test]
fn t13_a_watermark_is_told_however_much_is_unfinished_below_it() {
    let mut records = log_with(10_000);
    let watermark = WALL.minus(600_000);
    let later = entry::encode(WALL, watermark, &[Command::Noop.encode()]);
    records.push(accepted(4, ballot(1, 2), later));
    let mut bench = serving_on(records).0;
    let (session, resource) = (SessionId(6), ResourceId([4; 16]));
    let out = bench.ask_as(session, attach(9, resource));
    bench.settled(out);
    let is_watermark = |one: &Told| matches!(one.response, Response::Watermark { .. });
    let mut watermarks = |micros| -> Vec<Told> {
        let told = bench.wait(micros).told;
        told.into_iter().filter(is_watermark).collect()
    };
    assert_eq!(watermarks(16_000_000), vec![], "not all of them are known");
    let response = Response::Watermark {
        resource,
        up_to: watermark,
        unfinished: vec![],
    };
    assert_eq!(watermarks(50_000), vec![told_to(session, response)]);
}

/// T14: a commit that waits for a database takes the memory of twenty others, and the room.
#[test]
fn t14_a_commit_that_waits_takes_the_room_of_twenty() {
    let mut bench = serving();
    bench.replica.config.limits.register_count_max = 21;
    let decide = |bench: &mut Bench, number| {
        let told = bench.decide(1, &of(at(0, number), commit(&[1])));
        told.contains(&committed(1))
    };
    assert!(decide(&mut bench, 1) && decide(&mut bench, 2));
    assert!(!decide(&mut bench, 3));
    for number in [1, 2] {
        bench.ask_and_settle(SESSION, acknowledge(branch_of(at(0, number), 1)));
        bench.wait_and_settle(50_000);
    }
    assert_eq!(bench.replica.status().room_taken, 2);
    assert!(decide(&mut bench, 4));
}

/// T10: that a transaction without a record is over, is no positive fact: an operator may have set the watermark back under another leader. It
/// is told after a quorum round, as "no outcome yet" is. (A deposed leader told branches of a new transaction that it was aborted.)
#[test]
fn t10_that_a_transaction_has_expired_is_told_after_a_quorum_round() {
    let mut records = log(&[]);
    let later = entry::encode(WALL.plus(600_010), WALL.plus(10), &[Command::Noop.encode()]);
    records.push(accepted(3, ballot(1, 2), later));
    let (recovered, values) = disk(records, 3);
    let mut bench = Bench::admitted(3, recovered, values);
    let refusal = Refusal::NotLeader { leader: None };
    assert_eq!(bench.ask(ask_outcome(1)).told, [refused(1, refusal)]);
    assert_eq!(bench.ask(inquire(branch(1), WALL)), Out::default());

    let own = bench.serve_after(3);
    let out = bench.ask(ask_outcome(1));
    let sequence = round_of(&out);
    assert_eq!(out.told, vec![]);
    for request in [
        inquire(branch(1), WALL),
        inquire(branch(2), WALL),
        propose_as(2, &commit(&[1])),
        await_delivery(3),
    ] {
        assert_eq!(bench.ask(request), Out::default(), "they share the next round");
    }
    let mut confirm = |sequence| {
        let answer = heard(own, sequence, bench.now.wall);
        bench.hear(2, answer).told
    };
    assert_eq!(confirm(sequence), [status(1, TransactionStatus::Expired)]);
    let text = format!("no outcome of {} is in the register", gtid());
    let expected = [
        answered(branch(1), Answer::Aborted),
        answered(branch(2), Answer::Aborted),
        decided(2, Decision::Expired),
        refused(3, Refusal::NotFound { text }),
    ];
    assert_eq!(confirm(sequence + 1), expected);
}

//! A database that is unavailable for a long time blocks no other (B19, B20): its backlog is processed in
//! batches.

use super::*;
use crate::leader::RESUME_BATCH_SIZE;
use synod_proto::session::CompletionStatus;

/// Returns the gtid of one of many commits from an hour ago, ordered by number.
fn old(number: usize) -> Gtid {
    Gtid::new(WALL.minus(3_600_000).plus(number as u64), [7; 10])
}

fn old_branch(number: usize) -> BranchId {
    branch_of(old(number), 1)
}

/// Returns a log with this many unfinished commits.
fn log_with(unfinished_count: usize) -> Vec<AcceptedValue> {
    let commits = (0..unfinished_count).map(|number| {
        let gtid = old(number);
        Command::Decide(of(gtid, commit(&[1]))).encode()
    });
    let mut records = log(&[]);
    let commits = entry::encode(UnixMillis(0), UnixMillis(0), &commits.collect::<Vec<_>>());
    records.push(accepted(3, ballot(1, 2), commits));
    records
}

fn delivered(sent: &[OutgoingResponse]) -> Vec<Gtid> {
    let delivered = sent.iter().filter_map(|one| match &one.response {
        SessionResponse::Deliver { branch, .. } => Some(branch.gtid),
        _ => None,
    });
    delivered.collect()
}

/// B20: a database's window is full of a new leader's redeliveries. A new commit is sent once two of them are
/// acknowledged. (Regression: it waited for all of them.)
#[test] // Covers B20.
fn new_commit_does_not_wait_behind_redeliveries() {
    let (mut bench, out) = serving_on(log_with(2_000));
    let window = delivered(&out.responses);
    assert_eq!(window.len(), 1024);
    assert_eq!(
        bench.decide(1, &commit(&[1])),
        vec![committed(1)],
        "the window is full"
    );
    let acknowledged = window[..2].iter().map(|gtid| branch_of(*gtid, 1));
    let sent: Vec<OutgoingResponse> = acknowledged
        .flat_map(|branch| bench.send_request(acknowledge(branch)).responses)
        .collect();
    assert_eq!(sent.len(), 2);
    assert!(sent.contains(&deliver(1)), "{sent:?}");
}

/// B20: a new leader serves immediately, regardless of its backlog. It resumes the newest commits first and
/// the rest in batches. A commit that a request refers to is resumed out of order.
#[test] // Covers B20.
fn new_leader_resumes_the_backlog_in_batches() {
    let count = 2 * RESUME_BATCH_SIZE + 100;
    let (mut bench, out) = serving_on(log_with(count));
    let resumed = |bench: &ReplicaFixture| bench.replica.databases()[0].unacknowledged_count;
    assert_eq!(resumed(&bench), RESUME_BATCH_SIZE);
    assert!(delivered(&out.responses).contains(&old(count - 1)));

    let (request, gtid) = (RequestId(2), old(0));
    let out = bench.send_request(SessionRequest::Outcome { request, gtid });
    assert_eq!(reported_branches(&out)[0].completion, CompletionStatus::Pending);
    assert_eq!(
        bench
            .send_request(SessionRequest::AwaitDelivery { request, gtid })
            .responses,
        vec![]
    );
    assert_eq!(resumed(&bench), RESUME_BATCH_SIZE + 1);
    let out = bench.send_request(acknowledge(old_branch(0)));
    assert_eq!(
        bench.sync_all(out),
        vec![sent(SessionResponse::Delivered { request, gtid })]
    );
    let settle = operator_command(request.0, OperatorAction::Settle(old_branch(1)));
    let out = bench.send_request(settle);
    assert_eq!(bench.sync_all(out), vec![decided(2, Decision::Done)]);

    for expected in [2 * RESUME_BATCH_SIZE, count - 2, count - 2] {
        bench.wait_and_sync(50_000);
        assert_eq!(resumed(&bench), expected);
    }
    assert_eq!(bench.replica.status().unfinished_count, count - 2);
}

/// T13: the leader scans the commits below the watermark in batches. A database in none of them still
/// receives the watermark. One with more than fit in the message does not.
#[test] // Covers T13.
fn watermark_is_sent_despite_a_large_backlog() {
    let mut records = log_with(10_000);
    let watermark = WALL.minus(600_000);
    let later = entry::encode(WALL, watermark, &[Command::Noop.encode()]);
    records.push(accepted(4, ballot(1, 2), later));
    let mut bench = serving_on(records).0;
    let (session, resource) = (SessionId(6), ResourceId([4; 16]));
    let out = bench.send_request_as(session, attach(9, resource));
    bench.sync_all(out);
    let is_watermark = |one: &OutgoingResponse| matches!(one.response, SessionResponse::Watermark { .. });
    let mut watermarks = |micros| -> Vec<OutgoingResponse> {
        let sent = bench.wait(micros).responses;
        sent.into_iter().filter(is_watermark).collect()
    };
    assert_eq!(watermarks(16_000_000), vec![], "the scan is incomplete");
    let response = SessionResponse::Watermark {
        resource,
        up_to: watermark,
        unfinished: vec![],
    };
    assert_eq!(watermarks(50_000), vec![sent_to(session, response)]);
}

/// T14: an unfinished commit uses the memory, and so the capacity, of twenty finished ones.
#[test] // Covers T14.
fn unfinished_commit_counts_as_twenty_outcomes() {
    let mut bench = serving();
    bench.replica.config.limits.max_outcomes = 21;
    let decide = |bench: &mut ReplicaFixture, number| {
        let sent = bench.decide(1, &of(at(0, number), commit(&[1])));
        sent.contains(&committed(1))
    };
    assert!(decide(&mut bench, 1) && decide(&mut bench, 2));
    assert!(!decide(&mut bench, 3));
    for number in [1, 2] {
        bench.request_and_sync(SESSION, acknowledge(branch_of(at(0, number), 1)));
        bench.wait_and_sync(50_000);
    }
    assert_eq!(bench.replica.status().used_capacity, 2);
    assert!(decide(&mut bench, 4));
}

/// T10: expiry without a record is not a stable fact, since an operator may have moved the watermark back
/// under another leader. Like "undecided", it needs a quorum round. (Regression: a deposed leader reported a
/// new transaction as aborted.)
#[test] // Covers T10.
fn expiry_is_reported_after_a_quorum_round() {
    let mut records = log(&[]);
    let later = entry::encode(WALL.plus(600_010), WALL.plus(10), &[Command::Noop.encode()]);
    records.push(accepted(3, ballot(1, 2), later));
    let (recovered, values) = disk(records, 3);
    let mut bench = ReplicaFixture::admitted(3, recovered, values);
    let rejection = Rejection::NotLeader { leader: None };
    assert_eq!(
        bench.send_request(query_outcome(1)).responses,
        [rejected(1, rejection)]
    );
    assert_eq!(
        bench.send_request(inquire(branch(1), WALL)),
        StepOutput::default()
    );

    let own = bench.serve_after(3);
    let out = bench.send_request(query_outcome(1));
    let sequence = round_of(&out);
    assert_eq!(out.responses, vec![]);
    for request in [
        inquire(branch(1), WALL),
        inquire(branch(2), WALL),
        propose_as(2, &commit(&[1])),
        await_delivery(3),
    ] {
        assert_eq!(
            bench.send_request(request),
            StepOutput::default(),
            "they share the next round"
        );
    }
    let mut confirm = |sequence| {
        let response = heartbeat_response(own, sequence, bench.now.wall);
        bench.receive(2, response).responses
    };
    assert_eq!(confirm(sequence), [status(1, TransactionStatus::Expired)]);
    let text = format!("no outcome is recorded for {}", gtid());
    let expected = [
        inquiry_response(branch(1), InquiryResult::Aborted),
        inquiry_response(branch(2), InquiryResult::Aborted),
        decided(2, Decision::Expired),
        rejected(3, Rejection::NotFound { text }),
    ];
    assert_eq!(confirm(sequence + 1), expected);
}

//! The leader's history: what it records, what it evicts, and that a report cannot affect a decision.

use super::voting::{hosted, request as prepare_and_decide, voting};
use super::*;
use synod_proto::auth::{Role, Subject};
use synod_proto::history::{
    Blocker, DeliveryReport, HistoryEventKind, HistoryFilter, HistoryPage, HistoryQuery, HistoryRecord,
    MessagePurpose, PublishedMessage, SLOW_US, SpanKind, TransactionReport,
};
use synod_proto::ids::MessageId;
use synod_proto::session::{Progress, Vote};

fn report(label: &str, previous: Option<Gtid>) -> TransactionReport {
    TransactionReport {
        labels: vec![label.parse().unwrap()],
        attempt: 1 + u32::from(previous.is_some()),
        previous,
        ..TransactionReport::default()
    }
}

fn with_report(mut request: SessionRequest, encoded: EncodedReport) -> SessionRequest {
    if let SessionRequest::Decide { report, .. } | SessionRequest::PrepareAndDecide { report, .. } =
        &mut request
    {
        *report = encoded;
    }
    request
}

fn progress(gtid: Gtid, report: TransactionReport) -> SessionRequest {
    SessionRequest::Progress(Progress {
        gtid,
        report: report.encode(1_000_000),
        lock_wait: None,
    })
}

pub(super) fn lock_wait(gtid: Gtid, blocker: Gtid) -> SessionRequest {
    SessionRequest::Progress(Progress {
        gtid,
        report: EncodedReport::NONE,
        lock_wait: Some((DATABASE, Blocker::Transaction(blocker))),
    })
}

/// Reports deliveries that took place 5 ms ago.
fn deliveries(gtid: Gtid, purpose: MessagePurpose, count: u8) -> SessionRequest {
    let report = |number| DeliveryReport {
        message: PublishedMessage {
            gtid,
            id: MessageId([number; 16]),
            consumer: "shipping".into(),
            topic: "orders".into(),
            purpose,
        },
        age_ms: 5,
    };
    SessionRequest::MessagesDelivered {
        resource: DATABASE,
        reports: (0..count).map(report).collect(),
    }
}

fn gtids(records: &[HistoryRecord]) -> Vec<Gtid> {
    records.iter().map(|record| record.gtid).collect()
}

impl ReplicaFixture {
    fn decide_with(&mut self, decide: &Decide, report: EncodedReport) -> Vec<OutgoingResponse> {
        self.request_and_sync(SESSION, with_report(propose_as(1, decide), report))
    }

    fn report_as(&mut self, name: &str, decide: &Decide, report: TransactionReport) {
        let out = self.step(ReplicaInput::Request {
            session: SESSION,
            principal: Principal::Authenticated(Subject::new(Role::Service, name.parse().unwrap())),
            request: with_report(propose_as(1, decide), report.encode(0)),
        });
        self.sync_all(out);
    }

    fn history(&mut self, query: HistoryQuery) -> HistoryPage {
        let request = RequestId(9);
        let responses = self.request_and_sync(SESSION, SessionRequest::ListHistory { request, query });
        match responses.into_iter().next().map(|sent| sent.response) {
            Some(SessionResponse::ListedHistory { page, .. }) => page,
            other => panic!("{other:?}"),
        }
    }

    pub(super) fn attempts(&mut self, gtid: Gtid) -> Vec<HistoryRecord> {
        self.history(HistoryQuery::Attempts(gtid)).records
    }

    /// Pages through a search.
    fn search(&mut self, labels: &[&str], filter: HistoryFilter) -> Vec<Gtid> {
        let mut found = Vec::new();
        loop {
            let page = self.history(HistoryQuery::Search {
                labels: labels.iter().map(|label| label.parse().unwrap()).collect(),
                filter,
                after: found.last().copied(),
                max_count: 2,
            });
            if page.records.is_empty() {
                return found;
            }
            found.extend(gtids(&page.records));
        }
    }
}

#[test]
fn fast_commits_and_progress_evict_neither_slow_nor_aborted_transactions_nor_retries() {
    const MAX_BYTES: usize = 4 << 10;
    let mut bench = serving();
    bench.replica.config.limits.max_history_bytes = MAX_BYTES;
    let [aborted, retried, slow] = [0, 1, 2].map(|offset_ms| at(offset_ms, 1));
    let retry = TransactionReport {
        earlier_attempts_us: SLOW_US,
        ..report("order=17", Some(aborted))
    };
    bench.decide_with(&of(aborted, abort()), report("order=17", None).encode(5));
    bench.decide_with(&of(retried, commit(&[1])), retry.encode(5));
    bench.decide_with(
        &of(slow, commit(&[1])),
        report("order=18", None).encode(5).delayed_by(SLOW_US),
    );
    for number in 0..200 {
        // The labels differ in length, so that reports wrap around the end of the buffer.
        let label = alloc::format!("fast={number}");
        bench.decide_with(
            &of(at(10 + number, 1), commit(&[1])),
            report(&label, None).encode(5),
        );
        assert!(bench.replica.queues().history_bytes <= MAX_BYTES);
        assert_eq!(bench.search(&[&label], HistoryFilter::All), [at(10 + number, 1)]);
    }

    for number in 0..200 {
        bench.send_request(progress(at(300 + number, 1), report("running=1", None)));
        assert!(bench.replica.queues().history_bytes <= MAX_BYTES);
    }

    assert_eq!(
        bench.search(&["order=17"], HistoryFilter::All),
        [retried],
        "one row for both attempts"
    );
    assert_eq!(bench.search(&["order=17", "order=18"], HistoryFilter::All), []);
    assert_eq!(bench.search(&[], HistoryFilter::Aborted), [aborted]);
    assert!(bench.search(&[], HistoryFilter::Slow).ends_with(&[slow, retried]));
    let attempts = bench.attempts(aborted);
    assert_eq!(attempts, bench.attempts(retried));
    let links: Vec<_> = attempts.iter().map(|one| (one.previous(), one.next)).collect();
    assert_eq!(links, [(None, Some(retried)), (Some(aborted), None)]);
    let evicted = bench.history(HistoryQuery::Attempts(at(10, 1)));
    assert_eq!(evicted.records, []);
    assert_eq!(evicted.coverage.fast_evicted_up_to, Some(bench.now.wall));
    assert_eq!(evicted.coverage.notable_evicted_up_to, None);
}

#[test]
fn report_that_arrives_after_the_leaders_abort_joins_its_record() {
    let mut bench = serving();
    bench.wait_and_sync(2_000_000);
    bench.request_and_sync(SESSION, inquire(branch(1), WALL.plus(1)));
    let [unreported] = bench.attempts(gtid()).try_into().unwrap();
    assert_eq!(unreported.cause.as_ref().unwrap().kind, AbortKind::Deadline);
    assert_eq!(
        (&unreported.databases[..], &unreported.report),
        (&[DATABASE.into()][..], &None)
    );

    let late = report("order=17", None).encode(3_000_000);
    for wait_us in [0, 500, 0] {
        bench.decide_with(&abort(), late.delayed_by(wait_us));
    }
    let [reported] = bench.attempts(gtid()).try_into().unwrap();
    assert_eq!(
        (&reported.cause, &reported.databases),
        (&unreported.cause, &unreported.databases)
    );
    assert_eq!(reported.duration_us, 3_000_500);
    assert_eq!(bench.search(&["order=17"], HistoryFilter::Aborted), [gtid()]);
}

#[test]
fn slow_transaction_is_found_while_it_runs_and_after_its_initiator_has_crashed() {
    let (mut bench, blocker) = (serving(), at(1, 1));
    let machine = bench.replica.machine().clone();
    for request in [
        progress(gtid(), report("order=0", None)),
        lock_wait(gtid(), blocker),
    ] {
        assert_eq!(bench.request_and_sync(SESSION, request), []);
    }
    bench.send_request(progress(gtid(), report("order=17", None)));
    bench.send_request(lock_wait(gtid(), blocker));
    bench.send_request(progress(at(60_000, 1), report("order=17", None)));
    assert_eq!(*bench.replica.machine(), machine);
    assert_eq!(bench.search(&["order=17"], HistoryFilter::All), [gtid()]);
    assert_eq!(bench.search(&["order=17"], HistoryFilter::Aborted), []);
    let [running] = bench.attempts(gtid()).try_into().unwrap();
    let [wait] = &running.lock_waits[..] else {
        panic!("{running:?}")
    };
    assert_eq!(
        (running.outcome(), running.labels()[0].value(), &wait.blocker),
        (None, "17", &Blocker::Transaction(blocker))
    );

    bench.wait_and_sync(2_000_000);
    bench.request_and_sync(SESSION, inquire(branch(1), WALL.plus(1)));
    assert_eq!(bench.search(&["order=17"], HistoryFilter::Aborted), [gtid()]);
    let [aborted] = bench.attempts(gtid()).try_into().unwrap();
    assert_eq!(aborted.cause.as_ref().unwrap().kind, AbortKind::Deadline);
    assert_eq!(
        (&aborted.report, &aborted.lock_waits),
        (&running.report, &running.lock_waits)
    );
}

#[test]
fn follower_gets_each_entry_once_and_can_tell_that_some_were_evicted() {
    let mut bench = serving();
    let mut expected = Vec::new();
    for gtid in (0..200).map(|offset_ms| at(offset_ms, 1)) {
        let decide = if expected.len() % 3 == 0 {
            abort()
        } else {
            commit(&[1])
        };
        bench.send_request(progress(gtid, report("order=17", None)));
        bench.decide_with(&of(gtid, decide), report("order=17", None).encode(5));
        expected.extend([gtid; 2]);
    }
    // A position in another leader's history means nothing.
    let (mut since, mut after, mut followed) = (UnixMillis(1), 77, Vec::new());
    for expected_count in [256, 144, 0] {
        let page = bench.history(HistoryQuery::Follow { since, after });
        followed.extend(gtids(&page.records));
        (since, after) = (page.coverage.since, page.coverage.followed_up_to);
        assert_eq!(
            (page.records.len(), after),
            (expected_count, followed.len() as u64)
        );
    }
    assert_eq!(followed, expected);

    bench.replica.config.limits.max_history_bytes = 0;
    bench.decide_with(&of(at(200, 1), commit(&[1])), EncodedReport::NONE);
    let page = bench.history(HistoryQuery::Follow { since, after });
    assert_eq!((page.records.len(), page.coverage.followed_up_to), (0, after + 1));
}

#[test]
fn only_acknowledged_commits_and_reported_deliveries_become_events() {
    let mut bench = serving();
    bench.decide_with(&commit(&[1, 2]), EncodedReport::NONE);
    let machine = bench.replica.machine().clone();
    for branch in [branch(1), branch(1), branch(3)] {
        bench.request_and_sync(
            SESSION,
            SessionRequest::Acknowledge {
                branch,
                resource: DATABASE,
            },
        );
    }
    for (purpose, count) in [
        (MessagePurpose::Application, 128),
        (MessagePurpose::Confirm, 1),
        (MessagePurpose::Confirm, 1),
    ] {
        assert_eq!(
            bench.request_and_sync(SESSION, deliveries(gtid(), purpose, count)),
            []
        );
    }
    assert_eq!(*bench.replica.machine(), machine);
    let page = bench.history(HistoryQuery::Attempts(gtid()));
    let [first, messages @ .., last] = &page.events[..] else {
        panic!("{page:?}")
    };
    assert_eq!(page.records[0].branch_count, 2);
    assert_eq!(first.kind, HistoryEventKind::BranchCommitted(branch(1)));
    assert_eq!(messages.len(), 100);
    assert_eq!(
        (last.kind.message().unwrap().purpose, last.at),
        (MessagePurpose::Confirm, bench.now.wall.minus(5))
    );
}

#[test]
fn follower_gets_each_event_once_whichever_kind_of_entry_fills_its_page() {
    for events_per_record in [1, 7] {
        let mut bench = serving();
        for gtid in (0..300).map(|offset_ms| at(offset_ms, 1)) {
            bench.send_request(progress(gtid, report("order=17", None)));
            bench.send_request(deliveries(gtid, MessagePurpose::Application, events_per_record));
        }
        let (mut since, mut after) = (UnixMillis(1), 0);
        for _ in 0..3 {
            let page = bench.history(HistoryQuery::Follow { since, after });
            since = page.coverage.since;
            after += (page.records.len() + page.events.len()) as u64;
            assert_eq!(page.coverage.followed_up_to, after);
        }
        assert_eq!(after, 300 * (1 + u64::from(events_per_record)));
    }
}

#[test] // Covers T6.
fn inquiry_without_a_branch_logs_the_abort_after_the_deadline_and_is_never_in_doubt() {
    let mut bench = serving();
    let inquiry = inquire(gtid().placeholder_branch(), WALL.plus(10_000));
    bench.request_and_sync(SESSION, inquiry.clone());
    assert_eq!(bench.attempts(gtid()), []);
    bench.wait_and_sync(11_000_000);
    bench.request_and_sync(SESSION, inquiry);
    let [aborted] = bench.attempts(gtid()).try_into().unwrap();
    assert_eq!(aborted.cause.unwrap().kind, AbortKind::Deadline);
    assert_eq!(aborted.databases, []);
}

#[test]
fn vote_of_a_shared_branch_is_timed_and_attributed_to_its_database() {
    let mut bench = hosted();
    let request = with_report(
        prepare_and_decide(1, &[], &[2]),
        report("order=17", None).encode(7),
    );
    bench.request_and_sync(SESSION, request);
    bench.wait_and_sync(40_000);
    bench.host(voting(
        2,
        Vote::Abort {
            cause: "disk full".into(),
        },
    ));
    let [record] = bench.attempts(gtid()).try_into().unwrap();
    assert_eq!(record.cause_database, Some(DATABASE.into()));
    let [span] = record.report.unwrap().timeline.spans.try_into().unwrap();
    assert_eq!(
        (span.kind, span.start_us, span.duration_us),
        (SpanKind::Decision, 7, 40_000)
    );
}

#[test]
fn forged_report_is_attributed_to_its_sender_and_hides_nothing() {
    let mut bench = serving();
    let [first, second, forged] = [0, 1, 2].map(|offset_ms| at(offset_ms, 1));
    bench.report_as("forger", &of(first, abort()), report("order=0", None));
    bench.report_as("orders", &of(first, abort()), report("order=17", None));
    bench.report_as("orders", &of(second, abort()), report("order=17", Some(first)));
    bench.report_as("forger", &of(forged, abort()), report("order=17", Some(second)));
    let records = bench.attempts(second);
    let shown: Vec<_> = records
        .iter()
        .map(|one| {
            (
                one.gtid,
                one.reporter.as_ref().unwrap().as_str(),
                one.labels()[0].value(),
                one.next,
            )
        })
        .collect();
    let expected = [
        (first, "forger", "0", None),
        (first, "orders", "17", Some(second)),
        (second, "orders", "17", None),
    ];
    assert_eq!(shown, expected);
}

#[test]
fn forged_links_do_not_use_up_the_initiators_attempts() {
    let mut bench = serving();
    let [first, second] = [0, 1].map(|offset_ms| at(offset_ms, 1));
    bench.report_as("orders", &of(first, abort()), report("order=17", None));
    bench.report_as("orders", &of(second, abort()), report("order=17", Some(first)));
    bench.report_as("forger", &of(first, abort()), report("order=0", None));
    for offset_ms in 2..100 {
        let forged = of(at(offset_ms, 1), abort());
        bench.report_as("forger", &forged, report("order=0", Some(first)));
    }
    let mut records = bench.attempts(first);
    records.retain(|one| one.reporter.as_ref().unwrap().as_str() == "orders");
    assert_eq!(gtids(&records), [first, second]);
}

#[test]
fn no_report_changes_the_log_or_the_responses() {
    let decide = |report| {
        let mut bench = serving();
        let out = bench.send_request(with_report(propose_as(1, &commit(&[1])), report));
        let responses = bench.sync_all(out);
        assert_eq!(gtids(&bench.attempts(gtid())), [gtid()]);
        // The state includes a digest of all entries.
        (responses, bench.replica.machine().clone())
    };
    let expected = decide(EncodedReport::NONE);
    let valid = report("order=17", Some(gtid())).encode(u32::MAX);
    let valid = valid.as_bytes();
    let truncated = (1..=valid.len()).map(|length| valid[..length].to_vec());
    let corrupted = (0..valid.len()).map(|index| [&valid[..index], &[0xff], &valid[index + 1..]].concat());
    for bytes in truncated.chain(corrupted).chain([vec![1; 1 << 16]]) {
        assert_eq!(decide(Bytes::from(bytes).into()), expected);
    }
}

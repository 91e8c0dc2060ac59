use synod_proto::history::{HistoryCoverage, HistoryEventKind, TransactionReport};
use synod_proto::ids::{CallId, ExecutionId, ResourceId};
use synod_proto::session::{AbortCause, AbortKind};

use super::*;

const LIMITS: HistoryLimits = HistoryLimits {
    max_age: Duration::from_secs(1_000),
    max_bytes: 16 << 20,
};

pub(crate) fn gtid(unix_ms: u64) -> Gtid {
    Gtid::new(UnixMillis(unix_ms), [0; 10])
}

pub(crate) fn commit(unix_ms: u64, labels: &[&str]) -> HistoryRecord {
    HistoryRecord {
        gtid: gtid(unix_ms),
        is_decided: true,
        branch_count: 2,
        cause: None,
        cause_database: None,
        recorded_at: UnixMillis(unix_ms),
        duration_us: 5,
        databases: Vec::new(),
        next: None,
        report: Some(TransactionReport {
            labels: labels.iter().map(|label| label.parse().unwrap()).collect(),
            ..TransactionReport::default()
        }),
        reporter: None,
        lock_waits: Vec::new(),
        deadlock: None,
    }
}

fn abort(unix_ms: u64, labels: &[&str]) -> HistoryRecord {
    let cause = Some(AbortCause::new(AbortKind::Requested, "no"));
    HistoryRecord {
        cause,
        ..commit(unix_ms, labels)
    }
}

fn retry(previous_ms: u64, mut record: HistoryRecord) -> HistoryRecord {
    record.report.as_mut().unwrap().previous = Some(gtid(previous_ms));
    record
}

/// Appends the next page of the leader that took over at `since`.
fn append(store: &HistoryStore, since: u64, records: Vec<HistoryRecord>, now: u64) {
    let (known, number) = store.coverage().position;
    let coverage = HistoryCoverage {
        since: UnixMillis(since),
        followed_up_to: if known.0 == since { number } else { 0 } + records.len() as u64,
        ..HistoryCoverage::default()
    };
    store
        .append(
            HistoryPage {
                records,
                events: Vec::new(),
                coverage,
            },
            UnixMillis(now),
        )
        .unwrap();
}

fn search(store: &HistoryStore, text: &str, filter: HistoryFilter) -> Vec<u64> {
    run(
        store,
        Search {
            filter,
            ..by_text(store, text)
        },
    )
}

fn by_text(store: &HistoryStore, text: &str) -> Search {
    Search {
        text: (!text.is_empty()).then(|| store.reader().unwrap().text_pattern(text).unwrap()),
        with_message_error: BTreeSet::new(),
        filter: HistoryFilter::All,
        among: None,
        began_in: UnixMillis(0)..=UnixMillis(u64::MAX),
        after: None,
    }
}

/// Pages through a search, and returns the times of the requests' last attempts.
fn run(store: &HistoryStore, mut search: Search) -> Vec<u64> {
    let mut found = Vec::new();
    loop {
        let page = store.reader().unwrap().search(&search, 2).unwrap();
        found.extend(page.iter().map(|request| request.last[0].gtid.began_at().0));
        match page.last() {
            Some(last) => search.after = Some(last.matched.gtid),
            None => return found,
        }
    }
}

#[test]
fn search_combines_a_label_or_a_value_with_a_filter() {
    let store = HistoryStore::in_memory();
    let records = vec![
        abort(1, &["order=7", "shop=a"]),
        commit(2, &["order=70", "shop=a"]),
        abort(3, &["customer=7"]),
        commit(4, &["order=aborted", "shop=a"]),
        commit(5, &["order=7", "customer=7"]),
        abort(6, &["shop=a"]),
    ];
    append(&store, 1, records, 10);
    for (text, filter, expected) in [
        ("", HistoryFilter::All, &[6, 5, 4, 3, 2, 1][..]),
        ("", HistoryFilter::Aborted, &[6, 3, 1]),
        ("", HistoryFilter::Slow, &[]),
        ("order=7", HistoryFilter::All, &[5, 1]),
        ("7", HistoryFilter::All, &[5, 3, 1]),
        ("7", HistoryFilter::Aborted, &[3, 1]),
        ("shop=a", HistoryFilter::Aborted, &[6, 1]),
        ("aborted", HistoryFilter::All, &[4]),
        ("8", HistoryFilter::All, &[]),
        ("7*", HistoryFilter::All, &[5, 3, 2, 1]),
        ("order=7*", HistoryFilter::All, &[5, 2, 1]),
        ("order=", HistoryFilter::Aborted, &[1]),
        ("order=abo", HistoryFilter::All, &[4]),
        ("abo", HistoryFilter::All, &[6, 4, 3, 1]),
        ("Initiator  aborted: NO", HistoryFilter::All, &[6, 3, 1]),
    ] {
        assert_eq!(search(&store, text, filter), expected, "{text} {filter:?}");
    }
}

#[test]
fn time_range_and_list_of_gtids_find_a_request_by_an_earlier_attempt() {
    let store = HistoryStore::in_memory();
    let records = vec![
        commit(1, &["order=6"]),
        abort(2, &["order=7"]),
        retry(2, commit(3, &["order=7"])),
    ];
    append(&store, 1, records, 10);
    for text in ["", "7", "order="] {
        let began_in = UnixMillis(2)..=UnixMillis(2);
        assert_eq!(
            run(
                &store,
                Search {
                    began_in,
                    ..by_text(&store, text)
                }
            ),
            [3]
        );
        let among = Some(BTreeSet::from([gtid(2), gtid(9)]));
        assert_eq!(
            run(
                &store,
                Search {
                    among,
                    ..by_text(&store, text)
                }
            ),
            [3]
        );
    }
}

#[test]
fn event_is_kept_once_even_if_it_precedes_its_record() {
    let store = HistoryStore::in_memory();
    let event = |at| HistoryEvent {
        database: ResourceId([1; 16]).into(),
        at: UnixMillis(at),
        kind: HistoryEventKind::BranchCommitted(gtid(1).branch(CallId(1), ExecutionId(1))),
    };
    for at in [2, 3] {
        let page = HistoryPage {
            events: vec![event(at)],
            ..HistoryPage::default()
        };
        store.append(page, UnixMillis(at)).unwrap();
    }
    assert_eq!(search(&store, "", HistoryFilter::All), [0; 0]);
    append(&store, 1, vec![commit(1, &[])], 4);
    assert_eq!(store.reader().unwrap().events(gtid(1)).unwrap(), [event(2)]);
}

#[test]
fn attempts_are_one_row_in_any_order_of_arrival_and_a_forger_hides_none() {
    let store = HistoryStore::in_memory();
    let forged = HistoryRecord {
        reporter: Some("forger".parse().unwrap()),
        ..retry(3, abort(4, &["order=7"]))
    };
    let records = vec![
        retry(2, commit(3, &["order=7"])),
        abort(1, &["order=7", "only=first"]),
        retry(1, abort(2, &["order=7"])),
        forged,
    ];
    append(&store, 1, records, 10);
    assert_eq!(search(&store, "order=7", HistoryFilter::All), [4, 3]);
    assert_eq!(search(&store, "order=7", HistoryFilter::Aborted), [4]);
    assert_eq!(search(&store, "only=first", HistoryFilter::All), [3]);
    for unix_ms in 1..=3 {
        let attempts = store.reader().unwrap().attempts(gtid(unix_ms)).unwrap();
        assert_eq!(
            Vec::from_iter(attempts.iter().map(|one| one.gtid)),
            [1, 2, 3].map(gtid)
        );
    }
}

#[test]
fn request_is_listed_once_if_only_some_of_its_attempts_match() {
    let store = HistoryStore::in_memory();
    let records = vec![
        abort(1, &["node=a"]),
        retry(1, abort(2, &["node=b"])),
        retry(2, abort(3, &["node=a"])),
        retry(3, abort(4, &["node=b"])),
    ];
    append(&store, 1, records, 10);
    assert_eq!(search(&store, "node=a", HistoryFilter::Aborted), [4]);
}

#[test]
fn forged_retry_does_not_replace_the_outcome_of_a_request() {
    let store = HistoryStore::in_memory();
    let forged = |record| HistoryRecord {
        reporter: Some("forger".parse().unwrap()),
        ..record
    };
    let records = vec![
        forged(abort(1, &[])),
        abort(1, &["order=7"]),
        forged(retry(1, commit(2, &[]))),
    ];
    append(&store, 1, records, 10);
    assert_eq!(search(&store, "order=7", HistoryFilter::Aborted), [1]);
}

#[test]
fn progress_keeps_its_labels_when_another_leader_aborts() {
    let store = HistoryStore::in_memory();
    let running = |label| HistoryRecord {
        is_decided: false,
        ..commit(1, &[label])
    };
    append(&store, 1, vec![running("order=0"), running("order=7")], 2);
    append(
        &store,
        5,
        vec![HistoryRecord {
            report: None,
            ..abort(1, &[])
        }],
        6,
    );
    assert_eq!(search(&store, "order=7", HistoryFilter::Aborted), [1]);
    assert_eq!(search(&store, "order=0", HistoryFilter::All), [0; 0]);
}

#[test]
fn gaps_are_recorded_and_survive_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    let store = HistoryStore::open(directory.path(), LIMITS).unwrap();
    append(&store, 10, vec![commit(11, &["order=7"])], 12);
    append(&store, 10, Vec::new(), 20);
    append(&store, 25, vec![commit(26, &[])], 30);
    assert!(
        HistoryStore::open(directory.path(), LIMITS)
            .unwrap_err()
            .contains("its own writable directory")
    );
    drop(store);

    let store = HistoryStore::open(directory.path(), LIMITS).unwrap();
    append(&store, 25, vec![commit(27, &[])], 90);
    let coverage = HistoryCoverage {
        since: UnixMillis(25),
        fast_evicted_up_to: Some(UnixMillis(60)),
        notable_evicted_up_to: None,
        followed_up_to: 99,
    };
    let records = vec![commit(61, &[])];
    store
        .append(
            HistoryPage {
                records,
                events: Vec::new(),
                coverage,
            },
            UnixMillis(91),
        )
        .unwrap();
    assert_eq!(
        store.coverage().gaps,
        [[20, 25], [27, 60]].map(|gap| gap.map(UnixMillis))
    );
    assert_eq!(search(&store, "7", HistoryFilter::All), [11]);
}

#[test]
fn oldest_transactions_are_deleted_by_size_and_by_age() {
    let directory = tempfile::tempdir().unwrap();
    let store = HistoryStore::open(directory.path(), LIMITS).unwrap();
    let label = |number: u64| format!("order={:0120x}", number.wrapping_mul(0x9e37_79b9_7f4a_7c15));
    for start in (1..30_000).step_by(250) {
        append(
            &store,
            1,
            (start..start + 250)
                .map(|number| commit(number, &[&label(number)]))
                .collect(),
            start,
        );
    }
    let file_bytes = directory.path().join("history.redb").metadata().unwrap().len();
    assert!(file_bytes <= LIMITS.max_bytes, "{file_bytes}");
    let first = store.coverage().begins_at.unwrap().0 + 1;
    assert!((10_000..25_000).contains(&first), "{first}");
    assert_eq!(search(&store, &label(first - 1), HistoryFilter::All), [0; 0]);
    assert_eq!(search(&store, &label(first), HistoryFilter::All), [first]);

    for _ in 0..10 {
        append(&store, 1, vec![commit(2_000_000, &[])], 2_000_000);
    }
    assert_eq!(search(&store, "", HistoryFilter::All), [2_000_000]);
    assert!(store.reader().unwrap().index.first().unwrap().is_none());
}

#[test]
fn commit_that_an_earlier_build_has_stored_with_a_retired_span_is_readable() {
    let mut record = v1::HistoryRecord::from(commit(1, &[]));
    let span = v1::TimelineSpan {
        kind: 10,
        ..Default::default()
    };
    record.report.as_mut().unwrap().timeline = Some(v1::Timeline {
        spans: vec![span],
        omitted_count: 0,
    });
    let mut row = v1::ListHistoryResponse::from(HistoryPage::default());
    row.records.push(record);

    let page = decode(&row.encode_to_vec()).unwrap();
    assert!(page.records[0].is_decided && page.records[0].has_final_report());
}

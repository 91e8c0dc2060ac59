use futures::FutureExt as _;
use synod_proto::history::HistoryEventKind;

use super::*;
use crate::store::tests::{commit, gtid};

const ORDERS: ResourceId = ResourceId([1; 16]);
const KEY: MessageId = MessageId([4; 16]);

/// Returns a commit with one try in the database `ORDERS`.
fn with_try(needs_no_confirm: bool) -> HistoryRecord {
    let mut record = commit(1, &[]);
    let span = TimelineSpan {
        resource: Some(ORDERS),
        try_key: Some(KEY),
        needs_no_confirm,
        ..TimelineSpan::new(SpanKind::Try, 0, 1)
    };
    record.report.as_mut().unwrap().timeline.spans = vec![span, TimelineSpan::new(SpanKind::Decision, 1, 1)];
    record
}

fn delivery(resource: ResourceId, purpose: MessagePurpose) -> HistoryEvent {
    HistoryEvent {
        database: resource.into(),
        at: UnixMillis(2),
        kind: HistoryEventKind::Delivered(Box::new(PublishedMessage {
            gtid: gtid(1),
            id: KEY,
            consumer: "steps".to_owned(),
            topic: "steps:orders:payment".to_owned(),
            purpose,
        })),
    }
}

/// Returns the state of the timeline's try.
fn state(record: &HistoryRecord, events: &[HistoryEvent]) -> String {
    let mut sources = Vec::new();
    let reading = Story::read(&mut sources, record.gtid, record.outcome(), Some(record), events);
    reading.now_or_never().unwrap().steps[0].state_name().to_owned()
}

#[test]
fn step_ends_only_with_a_report_from_its_own_database() {
    let record = with_try(false);
    let other = ResourceId([2; 16]);
    assert_eq!(state(&record, &[]), "unknown");
    assert_eq!(
        state(&record, &[delivery(other, MessagePurpose::Confirm)]),
        "unknown"
    );
    assert_eq!(
        state(&record, &[delivery(ORDERS, MessagePurpose::Confirm)]),
        "confirmed"
    );
    assert_eq!(
        state(&record, &[delivery(ORDERS, MessagePurpose::Cancel)]),
        "cancelled"
    );
}

#[test]
fn saga_step_is_completed_only_by_a_commit_that_is_known_to_include_it() {
    let mut record = with_try(true);
    assert_eq!(state(&record, &[]), "completed");
    // After an earlier report, the call that ran the step may have been discarded.
    record.report.as_mut().unwrap().timeline.spans.pop();
    assert_eq!(state(&record, &[]), "unknown");
}

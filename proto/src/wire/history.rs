//! Conversions for the leader's history, and for the timelines in the responses to calls.

use super::unary::{after, page_size};
use super::{
    MalformedMessage, MalformedReason, database, gtid, malformed, present, read_list, resource, text,
    transactions, unknown,
};
use crate::database::Database;
use crate::history::{
    Blocker, HistoryCoverage, HistoryFilter, HistoryPage, HistoryQuery, HistoryRecord, Label, LockWait,
    MAX_EVENTS, MAX_LABELS, MAX_LOCK_WAITS, SpanKind, Timeline, TimelineSpan, TransactionReport,
};
use crate::ids::{MessageId, ResourceId, UnixMillis};
use crate::limits::MAX_BRANCHES;
use crate::session::Progress;
use crate::text::truncate_text;
use crate::v1;

/// A reserved value of `SpanKind`, which a console may still have in the history that an earlier build has stored.
const RETIRED_COMMIT_SPAN: i32 = 10;

/// Maximum number of spans in a timeline, including those that the leader appends.
const MAX_SPANS: usize = 64;

impl From<HistoryQuery> for v1::ListHistoryRequest {
    fn from(query: HistoryQuery) -> Self {
        match query {
            HistoryQuery::Attempts(gtid) => Self {
                gtid: Some(gtid.into()),
                ..Self::default()
            },
            HistoryQuery::Search {
                labels,
                filter,
                after,
                max_count,
            } => Self {
                gtid: None,
                follow: None,
                labels: labels.into_iter().map(Into::into).collect(),
                filter: i32::from(match filter {
                    HistoryFilter::All => v1::HistoryFilter::All,
                    HistoryFilter::Aborted => v1::HistoryFilter::Aborted,
                    HistoryFilter::Slow => v1::HistoryFilter::Slow,
                }),
                after: after.map(Into::into),
                max_count,
            },
            HistoryQuery::Follow { since, after } => Self {
                follow: Some(v1::HistoryPosition {
                    since_unix_ms: since.0,
                    number: after,
                }),
                ..Self::default()
            },
        }
    }
}

impl TryFrom<v1::ListHistoryRequest> for HistoryQuery {
    type Error = MalformedMessage;

    fn try_from(wire: v1::ListHistoryRequest) -> Result<Self, MalformedMessage> {
        if let Some(position) = wire.follow {
            return Ok(Self::Follow {
                since: UnixMillis(position.since_unix_ms),
                after: position.number,
            });
        }
        if let Some(id) = &wire.gtid {
            return gtid("ListHistoryRequest.gtid", id).map(Self::Attempts);
        }
        Ok(Self::Search {
            labels: read_list("ListHistoryRequest.labels", "labels", wire.labels, MAX_LABELS)?,
            filter: match v1::HistoryFilter::try_from(wire.filter) {
                Ok(v1::HistoryFilter::All) => HistoryFilter::All,
                Ok(v1::HistoryFilter::Aborted) => HistoryFilter::Aborted,
                Ok(v1::HistoryFilter::Slow) => HistoryFilter::Slow,
                Err(_) => return Err(unknown("ListHistoryRequest.filter", wire.filter)),
            },
            after: after("ListHistoryRequest.after", wire.after.as_ref())?,
            max_count: page_size("ListHistoryRequest.max_count", wire.max_count)?,
        })
    }
}

impl From<Label> for v1::Label {
    fn from(label: Label) -> Self {
        Self {
            key: label.key().to_owned(),
            value: label.value().to_owned(),
        }
    }
}

impl TryFrom<v1::Label> for Label {
    type Error = MalformedMessage;

    fn try_from(wire: v1::Label) -> Result<Self, MalformedMessage> {
        Self::new(wire.key, wire.value).ok_or(malformed("Label.key", MalformedReason::InvalidLabelKey))
    }
}

impl From<HistoryPage> for v1::ListHistoryResponse {
    fn from(
        HistoryPage {
            records,
            events,
            coverage,
        }: HistoryPage,
    ) -> Self {
        Self {
            records: records.into_iter().map(Into::into).collect(),
            events: events.into_iter().map(Into::into).collect(),
            coverage: Some(v1::HistoryCoverage {
                since_unix_ms: coverage.since.0,
                fast_evicted_up_to_unix_ms: coverage.fast_evicted_up_to.map(|time| time.0),
                notable_evicted_up_to_unix_ms: coverage.notable_evicted_up_to.map(|time| time.0),
                followed_up_to: coverage.followed_up_to,
            }),
        }
    }
}

impl TryFrom<v1::ListHistoryResponse> for HistoryPage {
    type Error = MalformedMessage;

    fn try_from(wire: v1::ListHistoryResponse) -> Result<Self, MalformedMessage> {
        let coverage = present("ListHistoryResponse.coverage", wire.coverage)?;
        Ok(Self {
            records: transactions("ListHistoryResponse.records", wire.records)?,
            events: read_list("ListHistoryResponse.events", "events", wire.events, MAX_EVENTS)?,
            coverage: HistoryCoverage {
                since: UnixMillis(coverage.since_unix_ms),
                fast_evicted_up_to: coverage.fast_evicted_up_to_unix_ms.map(UnixMillis),
                notable_evicted_up_to: coverage.notable_evicted_up_to_unix_ms.map(UnixMillis),
                followed_up_to: coverage.followed_up_to,
            },
        })
    }
}

impl From<HistoryRecord> for v1::HistoryRecord {
    fn from(record: HistoryRecord) -> Self {
        let reporter = record.reporter.map_or_else(String::new, |one| one.to_string());
        let report = record.report.map(|report| v1::HistoryReport {
            reporter,
            labels: report.labels.into_iter().map(Into::into).collect(),
            attempt: report.attempt,
            previous: report.previous.map(Into::into),
            earlier_attempts_us: report.earlier_attempts_us,
            abort_reason: report.abort_reason,
            timeline: Some(report.timeline.into()),
        });
        Self {
            gtid: record.gtid.into(),
            cause: record.cause.map(Into::into),
            cause_database: record.cause_database.map(Into::into),
            is_decided: record.is_decided,
            branch_count: record.branch_count,
            lock_waits: record.lock_waits.into_iter().map(Into::into).collect(),
            deadlock: record.deadlock.map(Into::into),
            recorded_at_unix_ms: record.recorded_at.0,
            duration_us: record.duration_us,
            databases: record.databases.into_iter().map(Into::into).collect(),
            next: record.next.map(Into::into),
            report,
        }
    }
}

impl TryFrom<v1::HistoryRecord> for HistoryRecord {
    type Error = MalformedMessage;

    fn try_from(wire: v1::HistoryRecord) -> Result<Self, MalformedMessage> {
        let reporter = wire.report.as_ref().map(|report| report.reporter.as_str());
        let reporter = reporter.filter(|text| !text.is_empty()).map(str::parse);
        let invalid = |_| malformed("HistoryReport.reporter", MalformedReason::InvalidIdentity);
        let max_databases = MAX_SPANS + MAX_BRANCHES;
        Ok(Self {
            reporter: reporter.transpose().map_err(invalid)?,
            gtid: gtid("HistoryRecord.gtid", &wire.gtid)?,
            cause: wire.cause.map(TryInto::try_into).transpose()?,
            cause_database: wire.cause_database.map(TryInto::try_into).transpose()?,
            is_decided: wire.is_decided,
            branch_count: wire.branch_count,
            lock_waits: read_list(
                "HistoryRecord.lock_waits",
                "lock waits",
                wire.lock_waits,
                MAX_LOCK_WAITS,
            )?,
            deadlock: wire.deadlock.map(TryInto::try_into).transpose()?,
            recorded_at: UnixMillis(wire.recorded_at_unix_ms),
            duration_us: wire.duration_us,
            databases: read_list(
                "HistoryRecord.databases",
                "databases",
                wire.databases,
                max_databases,
            )?,
            next: wire.next.map(|id| gtid("HistoryRecord.next", &id)).transpose()?,
            report: wire.report.map(TryInto::try_into).transpose()?,
        })
    }
}

impl From<Progress> for v1::Progress {
    fn from(progress: Progress) -> Self {
        Self {
            gtid: progress.gtid.into(),
            report: progress.report.0,
            lock_wait: progress.lock_wait.map(encode_lock_wait),
            ..Self::default()
        }
    }
}

impl TryFrom<v1::Progress> for Progress {
    type Error = MalformedMessage;

    fn try_from(wire: v1::Progress) -> Result<Self, MalformedMessage> {
        Ok(Self {
            gtid: gtid("Progress.gtid", &wire.gtid)?,
            report: wire.report.into(),
            lock_wait: wire.lock_wait.map(decode_lock_wait).transpose()?,
        })
    }
}

impl From<LockWait> for v1::HistoryLockWait {
    fn from(wait: LockWait) -> Self {
        Self {
            wait: Some(encode_lock_wait((wait.database.id, wait.blocker))),
            resource_name: wait.database.name.to_string(),
            seen_at_unix_ms: wait.seen_at.0,
        }
    }
}

impl TryFrom<v1::HistoryLockWait> for LockWait {
    type Error = MalformedMessage;

    fn try_from(wire: v1::HistoryLockWait) -> Result<Self, MalformedMessage> {
        let wait = present("HistoryLockWait.wait", wire.wait)?;
        Ok(Self {
            database: database("LockWait.resource", &wait.resource, wire.resource_name)?,
            blocker: decode_lock_wait(wait)?.1,
            seen_at: UnixMillis(wire.seen_at_unix_ms),
        })
    }
}

fn encode_lock_wait((resource, blocker): (ResourceId, Blocker)) -> v1::LockWait {
    v1::LockWait {
        resource: resource.into(),
        blocker: Some(match blocker {
            Blocker::Transaction(gtid) => v1::lock_wait::Blocker::Transaction(gtid.into()),
            Blocker::Other(text) => v1::lock_wait::Blocker::Other(truncate_text(text)),
        }),
    }
}

fn decode_lock_wait(wire: v1::LockWait) -> Result<(ResourceId, Blocker), MalformedMessage> {
    let blocker = match present("LockWait.blocker", wire.blocker)? {
        v1::lock_wait::Blocker::Transaction(id) => Blocker::Transaction(gtid("LockWait.transaction", &id)?),
        v1::lock_wait::Blocker::Other(other) => Blocker::Other(text("LockWait.other", other)?),
    };
    Ok((resource("LockWait.resource", &wire.resource)?, blocker))
}

impl From<Database> for v1::HistoryDatabase {
    fn from(database: Database) -> Self {
        Self {
            resource: database.id.into(),
            resource_name: database.name.to_string(),
        }
    }
}

impl TryFrom<v1::HistoryDatabase> for Database {
    type Error = MalformedMessage;

    fn try_from(wire: v1::HistoryDatabase) -> Result<Self, MalformedMessage> {
        database("HistoryDatabase.resource", &wire.resource, wire.resource_name)
    }
}

impl TryFrom<v1::HistoryReport> for TransactionReport {
    type Error = MalformedMessage;

    fn try_from(wire: v1::HistoryReport) -> Result<Self, MalformedMessage> {
        let previous = wire.previous.map(|id| gtid("HistoryReport.previous", &id));
        Ok(Self {
            labels: read_list("HistoryReport.labels", "labels", wire.labels, MAX_LABELS)?,
            attempt: wire.attempt,
            previous: previous.transpose()?,
            earlier_attempts_us: wire.earlier_attempts_us,
            abort_reason: text("HistoryReport.abort_reason", wire.abort_reason)?,
            timeline: wire.timeline.unwrap_or_default().try_into()?,
        })
    }
}

impl From<Timeline> for v1::Timeline {
    fn from(timeline: Timeline) -> Self {
        Self {
            spans: timeline.spans.into_iter().map(Into::into).collect(),
            omitted_count: timeline.omitted_count,
        }
    }
}

impl TryFrom<v1::Timeline> for Timeline {
    type Error = MalformedMessage;

    fn try_from(wire: v1::Timeline) -> Result<Self, MalformedMessage> {
        Ok(Self {
            spans: read_list("Timeline.spans", "spans", wire.spans, MAX_SPANS)?,
            omitted_count: wire.omitted_count,
        })
    }
}

impl From<TimelineSpan> for v1::TimelineSpan {
    fn from(span: TimelineSpan) -> Self {
        Self {
            kind: i32::from(match span.kind {
                SpanKind::Branch => v1::SpanKind::Branch,
                SpanKind::SharedBranch => v1::SpanKind::SharedBranch,
                SpanKind::Prepare => v1::SpanKind::Prepare,
                SpanKind::Call => v1::SpanKind::Call,
                SpanKind::LeaderWait => v1::SpanKind::LeaderWait,
                SpanKind::Decision => v1::SpanKind::Decision,
                SpanKind::Try => v1::SpanKind::Try,
                SpanKind::PrepareSteps => v1::SpanKind::PrepareSteps,
                SpanKind::Lock => v1::SpanKind::Lock,
            }),
            resource: span.resource.map(Into::into).unwrap_or_default(),
            name: span.name,
            depth: span.depth.into(),
            start_us: span.start_us,
            duration_us: span.duration_us,
            error: span.error,
            try_key: span.try_key.map(Into::into),
            needs_no_confirm: span.needs_no_confirm,
        }
    }
}

impl TryFrom<v1::TimelineSpan> for TimelineSpan {
    type Error = MalformedMessage;

    fn try_from(wire: v1::TimelineSpan) -> Result<Self, MalformedMessage> {
        let id = (!wire.resource.is_empty()).then(|| resource("TimelineSpan.resource", &wire.resource));
        let error = wire.error.map(|error| text("TimelineSpan.error", error));
        Ok(Self {
            kind: match v1::SpanKind::try_from(wire.kind) {
                Ok(v1::SpanKind::Branch) => SpanKind::Branch,
                Ok(v1::SpanKind::SharedBranch) => SpanKind::SharedBranch,
                Ok(v1::SpanKind::Prepare) => SpanKind::Prepare,
                Ok(v1::SpanKind::Call) => SpanKind::Call,
                Ok(v1::SpanKind::LeaderWait) => SpanKind::LeaderWait,
                Ok(v1::SpanKind::Decision) => SpanKind::Decision,
                Ok(v1::SpanKind::Try) => SpanKind::Try,
                Ok(v1::SpanKind::PrepareSteps) => SpanKind::PrepareSteps,
                Ok(v1::SpanKind::Lock) => SpanKind::Lock,
                Err(_) if wire.kind == RETIRED_COMMIT_SPAN => SpanKind::Decision,
                Ok(v1::SpanKind::Unspecified) | Err(_) => {
                    return Err(unknown("TimelineSpan.kind", wire.kind));
                }
            },
            resource: id.transpose()?,
            name: text("TimelineSpan.name", wire.name)?,
            depth: u8::try_from(wire.depth).unwrap_or(u8::MAX),
            start_us: wire.start_us,
            duration_us: wire.duration_us,
            error: error.transpose()?,
            try_key: wire
                .try_key
                .and_then(|key| key[..].try_into().ok())
                .map(MessageId),
            needs_no_confirm: wire.needs_no_confirm,
        })
    }
}

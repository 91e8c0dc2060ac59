//! The leader's history: `synod txn list --label` and `--slow`, and the attempts that `synod txn get` shows.

use super::{AbortCauseRow, cause, unreadable, with_text};
use crate::client::{self, ClientArgs};
use crate::databases::{DatabaseLabel, DatabaseNames};
use crate::exit::{CliError, ExitKind};
use crate::output::{Listing, age, join, now_unix_ms, printable, table};
use serde::Serialize;
use serde_json::json;
use std::collections::BTreeMap;
use synod_console::text::TRUNCATED_LABEL_WARNING;
use synod_coordinator::stderr;
use synod_proto::history::{
    Blocker, HistoryCoverage, HistoryEvent, HistoryFilter, HistoryPage, HistoryQuery, HistoryRecord, Label,
    LockWait, MAX_ATTEMPTS, NO_REPORT, TimelineSpan,
};
use synod_proto::ids::{Gtid, UnixMillis};
use synod_proto::session::Outcome;
use synod_proto::v1;

/// Width of a timeline's bars, in characters.
const BAR_WIDTH: u64 = 20;

/// The attempts of the request that a transaction belongs to.
#[derive(Debug, Default)]
pub(super) struct Attempts {
    /// Oldest first.
    pub(super) records: Vec<HistoryRecord>,
    pub(super) events: Vec<HistoryEvent>,
    /// The labels of the transactions that have blocked them.
    blockers: BTreeMap<Gtid, String>,
    /// Why the transaction or an earlier attempt is missing.
    pub(super) note: Option<String>,
}

#[derive(Serialize)]
pub(super) struct HistoryRow {
    gtid: Gtid,
    status: String,
    began_at_unix_ms: u64,
    decided_at_unix_ms: Option<u64>,
    duration_us: u64,
    total_us: u64,
    cause: Option<AbortCauseRow>,
    cause_database: Option<DatabaseLabel>,
    databases: Vec<DatabaseLabel>,
    next: Option<Gtid>,
    report: Option<ReportRow>,
    root_cause: Option<SpanRow>,
    lock_waits: Vec<LockWaitRow>,
    deadlock: Option<String>,
}

#[derive(Serialize)]
struct LockWaitRow {
    database: DatabaseLabel,
    blocker: String,
    blocker_gtid: Option<Gtid>,
    seen_at_unix_ms: u64,
}

#[derive(Serialize)]
struct ReportRow {
    reporter: Option<String>,
    labels: BTreeMap<String, String>,
    attempt: u32,
    previous: Option<Gtid>,
    abort_reason: Option<String>,
    timeline: Vec<SpanRow>,
    omitted_span_count: u32,
}

#[derive(Serialize)]
struct SpanRow {
    kind: String,
    name: String,
    resource: Option<String>,
    depth: u8,
    start_us: u32,
    duration_us: u32,
    error: Option<String>,
}

pub(super) fn list(
    labels: &[Label],
    filter: HistoryFilter,
    after: Option<Gtid>,
    count: usize,
    client_args: &ClientArgs,
) -> Result<ExitKind, CliError> {
    let mut coverage = HistoryCoverage::default();
    let page = async |after, max_count| {
        let search = HistoryQuery::Search {
            labels: labels.to_vec(),
            filter,
            after,
            max_count,
        };
        let mut page = query(search, client_args).await?;
        coverage = page.coverage;
        let next = page.records.last().map(|last| Some(last.gtid));
        // A later attempt would be listed instead if it had aborted too.
        page.records
            .retain(|record| filter != HistoryFilter::Aborted || record.next.is_none());
        Ok((page.records, next))
    };
    let listed = client::block_on(Listing::collect(count, after, page))?;
    let now_unix_ms = now_unix_ms();
    let note = coverage.explain_search(filter, |time| time_and_age(now_unix_ms, time));
    let text = match listed.rows.is_empty() {
        true => format!("no transaction in the history matches: {note}\n"),
        false => render_list(&listed.rows, now_unix_ms),
    };
    if !listed.rows.is_empty() && labels.iter().any(Label::is_truncated) {
        stderr::write_line(&format!("synod: warning: {TRUNCATED_LABEL_WARNING}"));
    }
    let rows: Vec<_> = listed.rows.iter().cloned().map(HistoryRow::from).collect();
    let found = json!({ "transactions": rows, "history_note": format!("the history is incomplete: {note}") });
    listed.show(client_args.json, found, &text, |last| Some(last.gtid.to_string()))
}

async fn query(query: HistoryQuery, client_args: &ClientArgs) -> Result<HistoryPage, CliError> {
    let request = v1::ListHistoryRequest::from(query);
    let reply = client::call_leader(&client_args.endpoints, async |client| {
        client.admin.list_history(request.clone()).await
    });
    reply.await?.try_into().map_err(unreadable)
}

impl Attempts {
    /// Queries the leader. A failure becomes the note, because the outcome is useful without the history: it needs
    /// neither a leader nor an operator's role.
    pub(super) fn of(gtid: Gtid, outcome: Option<Outcome>, client_args: &ClientArgs) -> Self {
        match client::block_on(query(HistoryQuery::Attempts(gtid), client_args)) {
            Ok(page) => Self::from_page(gtid, outcome, page, now_unix_ms()).with_blockers(client_args),
            Err(error) => Self {
                note: Some(format!("the history is unavailable: {}", error.message)),
                ..Self::default()
            },
        }
    }

    fn with_blockers(mut self, client_args: &ClientArgs) -> Self {
        for wait in self.records.iter().flat_map(|record| &record.lock_waits) {
            let Blocker::Transaction(gtid) = wait.blocker else {
                continue;
            };
            self.blockers.entry(gtid).or_insert_with(|| {
                let page = client::block_on(query(HistoryQuery::Attempts(gtid), client_args));
                let record = page
                    .into_iter()
                    .flat_map(|page| page.records)
                    .find(|record| record.gtid == gtid);
                join(
                    record
                        .iter()
                        .flat_map(HistoryRecord::labels)
                        .map(ToString::to_string),
                )
            });
        }
        self
    }

    fn from_page(gtid: Gtid, outcome: Option<Outcome>, page: HistoryPage, now_unix_ms: u64) -> Self {
        let note = page.explain_gaps(gtid, outcome, |time| time_and_age(now_unix_ms, time));
        Self {
            records: page.records,
            events: page.events,
            blockers: BTreeMap::new(),
            note,
        }
    }

    pub(super) fn rows(&self) -> Vec<HistoryRow> {
        self.records.iter().cloned().map(HistoryRow::from).collect()
    }

    /// Returns the line that gives the request's outcome, if this transaction is not its last attempt.
    pub(super) fn render_retry(&self, gtid: Gtid) -> String {
        let find = |gtid| self.records.iter().find(|record| record.gtid == gtid);
        let chain = std::iter::successors(find(gtid), |record| find(record.next?));
        let last = chain.take(MAX_ATTEMPTS).skip(1).last();
        last.map_or_else(String::new, |last| {
            format!(
                "retried: the request's last attempt is {}: {}\n",
                last.gtid,
                status(last)
            )
        })
    }

    pub(super) fn render(&self, now_unix_ms: u64) -> String {
        let mut text = String::new();
        if let Some(last) = self.records.last().filter(|last| last.previous().is_some()) {
            let (count, total) = (attempt(last), precise_duration(last.total_us()));
            text.push_str(&format!("{count} attempts took {total} in total\n"));
        }
        for record in &self.records {
            text.push_str(&format!(
                "\n{}",
                render_attempt(record, &self.blockers, now_unix_ms)
            ));
        }
        if let Some(note) = &self.note {
            text.push_str(&format!("\n{}\n", printable(note)));
        }
        text
    }
}

fn render_list(records: &[HistoryRecord], now_unix_ms: u64) -> String {
    let row = |record: &HistoryRecord| {
        let mut took = precise_duration(record.duration_us);
        if record.total_us() > record.duration_us {
            took.push_str(&format!(" of {}", precise_duration(record.total_us())));
        }
        let bottlenecks = record.bottlenecks().into_iter();
        let cause = record.cause.as_ref();
        vec![
            record.gtid.to_string(),
            record
                .next
                .map_or_else(|| status(record), |_| "retried".to_owned()),
            age(now_unix_ms, record.gtid.began_at().0),
            attempt(record),
            took,
            join(bottlenecks.map(ToString::to_string)),
            join(record.labels().iter().map(ToString::to_string)),
            root_cause(record)
                .or(cause.map(|cause| with_text(&cause.kind, &cause.text)))
                .unwrap_or_default(),
        ]
    };
    let header = [
        "GTID",
        "STATUS",
        "BEGAN",
        "ATTEMPT",
        "TOOK",
        "BOTTLENECK",
        "LABELS",
        "CAUSE",
    ];
    table(&header, records.iter().map(row))
}

fn render_attempt(record: &HistoryRecord, blockers: &BTreeMap<Gtid, String>, now_unix_ms: u64) -> String {
    let databases: Vec<DatabaseLabel> = record.databases.iter().cloned().map(Into::into).collect();
    let names = DatabaseNames::of(&databases);
    let cause = record
        .cause
        .as_ref()
        .map(|cause| match record.cause_database.clone() {
            Some(database) => with_text(
                &format!("{} by {}", cause.kind, names.label(&database.into())),
                &cause.text,
            ),
            None => with_text(&cause.kind, &cause.text),
        });
    let report = record.report.as_ref();
    let differs_from_cause =
        |reason: &String| record.cause.as_ref().is_none_or(|cause| cause.text != *reason);
    let fields = [
        ("began", Some(time_and_age(now_unix_ms, record.gtid.began_at()))),
        (
            "labels",
            Some(join(record.labels().iter().map(ToString::to_string))),
        ),
        ("root cause", root_cause(record)),
        ("cause", cause),
        (
            "initiator's reason",
            report
                .map(|one| one.abort_reason.clone())
                .filter(differs_from_cause),
        ),
        (
            "databases",
            Some(join(databases.iter().map(|one| names.label(one)))),
        ),
        ("reported by", record.reporter.as_ref().map(ToString::to_string)),
        ("deadlock", deadlock(record)),
    ];
    let mut lines = String::new();
    for (name, value) in fields {
        if let Some(value) = value.filter(|value| !value.is_empty()) {
            lines.push_str(&format!("{name}: {}\n", printable(&value)));
        }
    }
    for LockWait {
        database, blocker, ..
    } in &record.lock_waits
    {
        let labels = match blocker {
            Blocker::Transaction(gtid) => blockers.get(gtid).map_or("", String::as_str),
            Blocker::Other(_) => "",
        };
        let wait = format!(
            "lock wait: in {}, behind {blocker} {labels}",
            database.name_or_id()
        );
        lines.push_str(&format!("{}\n", printable(wait.trim_end())));
    }
    match record.timeline() {
        Some(timeline) => {
            let rows = timeline
                .spans
                .iter()
                .map(|span| span_cells(span, record.duration_us));
            lines.push_str(&table(&["START", "TOOK", "TIMELINE", "SPAN", "ERROR"], rows));
            if timeline.omitted_count > 0 {
                lines.push_str(&format!("omitted spans: {}\n", timeline.omitted_count));
            }
        }
        None => lines.push_str(&format!("{NO_REPORT}\n")),
    }
    let (number, took) = (attempt(record), precise_duration(record.duration_us));
    let heading = format!(
        "attempt {number}: {} {} after {took}\n",
        record.gtid,
        status(record)
    );
    lines
        .lines()
        .fold(heading, |text, line| text + "  " + line + "\n")
}

fn span_cells(span: &TimelineSpan, total_us: u64) -> Vec<String> {
    let (start_us, duration_us) = (u64::from(span.start_us), u64::from(span.duration_us));
    let column = |time_us: u64| time_us * BAR_WIDTH / total_us.max(1);
    let first = column(start_us).min(BAR_WIDTH - 1);
    let covered = first..=column(start_us + duration_us).max(first);
    let bar = (0..BAR_WIDTH).map(|column| if covered.contains(&column) { '#' } else { '.' });
    vec![
        precise_duration(start_us),
        precise_duration(duration_us),
        bar.collect(),
        format!("{}{span}", "  ".repeat(usize::from(span.depth))),
        span.error.clone().unwrap_or_default(),
    ]
}

fn status(record: &HistoryRecord) -> String {
    record
        .outcome()
        .map_or_else(|| "undecided".to_owned(), |outcome| outcome.to_string())
}

pub(super) fn root_cause(record: &HistoryRecord) -> Option<String> {
    let span = record.root_cause()?;
    Some(format!("{span}: {}", span.error.as_ref()?))
}

/// Formats the attempt's number, which only its report has.
fn attempt(record: &HistoryRecord) -> String {
    let report = record.report.as_ref();
    report.map_or_else(|| "?".to_owned(), |report| report.attempt.to_string())
}

fn precise_duration(duration_us: u64) -> String {
    match duration_us {
        ..10_000 => format!("{}.{}ms", duration_us / 1_000, duration_us / 100 % 10),
        10_000..1_000_000 => format!("{}ms", duration_us / 1_000),
        _ => format!("{}.{:02}s", duration_us / 1_000_000, duration_us / 10_000 % 100),
    }
}

/// Formats a time as in `14:03:27 UTC (2m 5s ago)`.
fn time_and_age(now_unix_ms: u64, time: UnixMillis) -> String {
    let seconds = time.0 / 1000;
    let (hour, minute, second) = (seconds / 3600 % 24, seconds / 60 % 60, seconds % 60);
    format!(
        "{hour:02}:{minute:02}:{second:02} UTC ({})",
        age(now_unix_ms, time.0)
    )
}

fn deadlock(record: &HistoryRecord) -> Option<String> {
    Some(record.deadlock.as_ref()?.describe(record.gtid).to_string())
}

impl From<HistoryRecord> for HistoryRow {
    fn from(record: HistoryRecord) -> Self {
        let (status, total_us) = (status(&record), record.total_us());
        let root_cause = record.root_cause().cloned().map(Into::into);
        let deadlock = deadlock(&record);
        let lock_wait = |wait: LockWait| LockWaitRow {
            database: wait.database.into(),
            blocker: wait.blocker.to_string(),
            blocker_gtid: match wait.blocker {
                Blocker::Transaction(gtid) => Some(gtid),
                Blocker::Other(_) => None,
            },
            seen_at_unix_ms: wait.seen_at.0,
        };
        let pair = |label: &Label| (label.key().to_owned(), label.value().to_owned());
        let report = record.report.map(|report| ReportRow {
            reporter: record.reporter.as_ref().map(ToString::to_string),
            labels: report.labels.iter().map(pair).collect(),
            attempt: report.attempt,
            previous: report.previous,
            abort_reason: Some(report.abort_reason).filter(|reason| !reason.is_empty()),
            timeline: report.timeline.spans.into_iter().map(Into::into).collect(),
            omitted_span_count: report.timeline.omitted_count,
        });
        Self {
            gtid: record.gtid,
            status,
            began_at_unix_ms: record.gtid.began_at().0,
            decided_at_unix_ms: record.is_decided.then_some(record.recorded_at.0),
            root_cause,
            deadlock,
            lock_waits: record.lock_waits.into_iter().map(lock_wait).collect(),
            duration_us: record.duration_us,
            total_us,
            cause: record.cause.map(cause),
            cause_database: record.cause_database.map(Into::into),
            databases: record.databases.into_iter().map(Into::into).collect(),
            next: record.next,
            report,
        }
    }
}

impl From<TimelineSpan> for SpanRow {
    fn from(span: TimelineSpan) -> Self {
        Self {
            kind: span.kind.to_string(),
            name: span.name,
            resource: span.resource.map(|id| id.to_string()),
            depth: span.depth,
            start_us: span.start_us,
            duration_us: span.duration_us,
            error: span.error,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_proto::history::{SpanKind, Timeline, TransactionReport};
    use synod_proto::session::{AbortCause, AbortKind};

    /// Every string comes from a service and may contain user input.
    #[test]
    fn attempt_is_rendered_without_control_characters() {
        let [previous, gtid] = [1_000, 61_000].map(|time| Gtid::new(UnixMillis(time), [0; 10]));
        let call = TimelineSpan {
            name: "/re\u{1b}serve".to_owned(),
            error: Some("timed\nout".to_owned()),
            ..TimelineSpan::new(SpanKind::Call, 2_500, 2_990_000)
        };
        let report = TransactionReport {
            labels: vec!["order=o\r17".parse().unwrap()],
            attempt: 2,
            previous: Some(previous),
            earlier_attempts_us: 60_000_000,
            abort_reason: "gave\u{9b}up".to_owned(),
            timeline: Timeline {
                spans: vec![call],
                omitted_count: 0,
            },
        };
        let record = HistoryRecord {
            gtid,
            cause: Some(AbortCause::new(AbortKind::Operator, "ada:\tstuck")),
            cause_database: None,
            is_decided: true,
            branch_count: 0,
            lock_waits: Vec::new(),
            deadlock: None,
            recorded_at: UnixMillis(67_000),
            duration_us: 6_000_000,
            databases: Vec::new(),
            next: None,
            report: Some(report),
            reporter: None,
        };
        assert!(!render_list(std::slice::from_ref(&record), 0).contains(['\u{1b}', '\r', '\t']));
        let coverage = HistoryCoverage {
            since: UnixMillis(60_000),
            ..HistoryCoverage::default()
        };
        let records = vec![record];
        let attempts = Attempts::from_page(
            gtid,
            None,
            HistoryPage {
                records,
                events: Vec::new(),
                coverage,
            },
            70_000,
        );
        let expected = format!(
            "\
2 attempts took 66.00s in total

attempt 2: {gtid} aborted after 6.00s
  began: 00:01:01 UTC (9s ago)
  labels: order=o�17
  cause: operator: ada:�stuck
  initiator's reason: gave�up
  START  TOOK   TIMELINE              SPAN            ERROR
  2.5ms  2.99s  ##########..........  call /re�serve  timed�out

the earlier attempt {previous} is not in the history: a change of leader clears it, and the \
current leader took over at 00:01:00 UTC (10s ago)
"
        );
        assert_eq!(attempts.render(70_000), expected);
    }
}

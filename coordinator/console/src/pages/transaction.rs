//! The page of one transaction: its outcome and cause, where its time went, and what it is waiting for.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use maud::{Html, html};
use synod_proto::history::{HistoryEvent, HistoryRecord, Label};
use synod_proto::ids::Gtid;
use synod_proto::session::{BranchStatus, CompletionStatus, Outcome, TransactionStatus};

use super::history::{self, Blockers};
use super::undecided::{Inquiries, unknown};
use super::{respond, story, timeline};
use crate::causes::{abort_line, abort_summary};
use crate::commands::{ConnectionFlags, action};
use crate::health::is_stalled;
use crate::layout;
use crate::poller::ClusterView;
use crate::state::ConsoleState;
use crate::store::{HistoryReader, StoreResult};
use crate::story::{Story, is_branch_of_steps};
use crate::widgets::{Column, Row, Tone, badge, card, counted, failure, is_blank, notice, table, time};

#[derive(Default)]
struct Details {
    labels: Vec<Label>,
    /// Follow the title.
    badges: Html,
    body: Html,
}

/// What the history has on a transaction's request.
struct RequestHistory {
    /// There is one record for each attempt and reporter.
    attempts: Vec<HistoryRecord>,
    /// The last attempt, if it is a later one.
    last_retry: Option<HistoryRecord>,
    events: Vec<HistoryEvent>,
    blockers: Blockers,
}

pub(crate) async fn page(State(console): State<Arc<ConsoleState>>, Path(id): Path<String>) -> Response {
    let cluster = console.poller.cluster().await;
    let Ok(gtid) = id.parse::<Gtid>() else {
        let body = unknown(&id, &console.history.coverage());
        let content = html! { header { h1 { code { (id) } } } (body) };
        let page = layout::TRANSACTIONS.document(&cluster, "Unknown transaction", &content);
        return (StatusCode::NOT_FOUND, respond(page)).into_response();
    };
    let details = details(&console, &cluster, gtid).await;
    let Details { labels, badges, body } = details.unwrap_or_else(|error| Details {
        body: failure("the transaction", &error),
        ..Details::default()
    });
    let content = html! {
        header {
            p { a href="/transactions" { "Transactions" } " / " @if !labels.is_empty() { code { (gtid.to_string()) } } }
            div.title { h1 { (history::title(gtid, &labels)) } (badges) }
        }
        (body)
    };
    let title = labels
        .first()
        .map_or_else(|| format!("Transaction {gtid}"), Label::to_string);
    respond(layout::TRANSACTIONS.document(&cluster, &title, &content))
}

impl RequestHistory {
    fn read(reader: &HistoryReader, gtid: Gtid) -> StoreResult<Self> {
        let last_retry = reader
            .retries(gtid)?
            .pop()
            .and_then(|records| records.into_iter().next());
        let mut attempts = reader.attempts(gtid)?;
        if let (true, Some(last)) = (attempts.is_empty(), &last_retry) {
            attempts = reader.attempts(last.gtid)?;
        }
        let mut events = Vec::new();
        for gtid in BTreeSet::from_iter(attempts.iter().map(|record| record.gtid).chain([gtid])) {
            events.extend(reader.events(gtid)?);
        }
        Ok(Self {
            blockers: Blockers::of(reader, attempts.iter())?,
            attempts,
            last_retry,
            events,
        })
    }
}

async fn details(console: &ConsoleState, cluster: &ClusterView, gtid: Gtid) -> Result<Details, String> {
    // The history is shown even while the coordinator is unavailable.
    let current = history::status(cluster, gtid).await;
    let status = current.as_ref().ok();
    let reading = console.read_history(move |reader| RequestHistory::read(reader, gtid));
    let RequestHistory {
        attempts,
        last_retry,
        events,
        blockers,
    } = reading.await?;
    let coverage = console.history.coverage();
    // There is one record for each identity that has reported on the transaction.
    let records: Vec<_> = attempts.iter().filter(|record| record.gtid == gtid).collect();
    let record = records.first().copied();
    let outcome = history::outcome(status, record);
    let inquiries = match (status, outcome) {
        (Some(_), None) => Inquiries::of(cluster, gtid).await,
        _ => Ok(Inquiries::default()),
    };
    let stories = Story::read_request(&console.outboxes, gtid, outcome, &attempts, &events).await;
    let failures = html! {
        @if let Err(error) = &current { (failure("the transaction's current state", error)) }
        @if let Err(error) = &inquiries { (failure("the prepared branches", error)) }
        (story::unreadable_databases(&stories))
    };
    let inquiries = inquiries.unwrap_or_default();
    let gaps = history::gaps(&coverage, gtid.began_at()..=gtid.began_at());
    let own_story = &stories[0].1;
    let is_in_history = !attempts.is_empty() || !events.is_empty();
    let is_in_database =
        !inquiries.waiting.is_empty() || !own_story.steps.is_empty() || !own_story.messages.is_empty();
    if outcome.is_none() && !is_in_history && !is_in_database {
        return Ok(Details {
            labels: Vec::new(),
            badges: badge(Tone::Neutral, "Unknown"),
            body: html! { (failures) (unknown(&gtid.to_string(), &coverage)) (gaps) },
        });
    }
    let messages = Vec::from_iter(stories.iter().flat_map(|(_, story)| story.all_messages()));
    let mut flags = BTreeSet::from_iter(stories.iter().flat_map(|(_, story)| story.flags()));
    // A database that cannot be read now keeps the flags of its last check.
    if stories.iter().any(|(_, story)| story.notes().next().is_some()) {
        let gtids = Vec::from_iter(stories.iter().map(|(gtid, _)| *gtid));
        flags.extend(cluster.outboxes.flags_of(&gtids));
    }
    let own_events = Vec::from_iter(events.iter().filter(|event| event.kind.gtid() == gtid));
    let own_events = timeline::events(record, &own_events, own_story);
    let progress = match status {
        Some(TransactionStatus::Committed {
            branches,
            read_only_count,
        }) => deliveries(cluster, &console.flags, gtid, record, branches, *read_only_count),
        // The history may already have an outcome, in which case the card's advice to abort would mislead.
        Some(TransactionStatus::Undecided) if outcome.is_none() => {
            inquiries.card(&console.flags, gtid, record)
        }
        _ => html! {},
    };
    let is_missing = |gtid| attempts.iter().all(|record| record.gtid != gtid);
    let missing = |title| html! { div.empty { h3 { (title) } p { (history::limits(&coverage)) } } };
    // The title has the request's outcome, which is that of its last attempt.
    let request_badge = match &last_retry {
        Some(last) => history::status_badge(
            history::status(cluster, last.gtid).await.ok().as_ref(),
            Some(last),
        ),
        None => history::status_badge(status, record),
    };
    let is_retried = last_retry.is_some();
    let body = html! {
        @if let Some(last) = &last_retry { (retry_notice(last, &request_badge)) }
        (failures)
        @if records.len() > 1 {
            (notice(Tone::Warning, &html! {
                strong { "Several identities reported on this transaction" }
                p { "Only one of them began it. Each report follows, with its sender's name on the timeline." }
            }))
        }
        @for warning in messages.into_iter().filter_map(story::warning) { (warning) }
        @for (index, record) in records.iter().enumerate() {
            @let reporter = record.reporter.as_ref().map_or("", |reporter| reporter.as_str());
            (explanation(status, Some(record), is_retried, &lock_waits(&attempts, gtid, &blockers)))
            section.card id={ "facts-" (index) } { (facts(gtid, status, Some(record))) }
            (card(&format!("timeline-{index}"), "Timeline", reporter, &timeline::spans(record, &own_events)))
        }
        @if records.is_empty() {
            (explanation(status, None, is_retried, &html! {}))
            section.card id="facts" { (facts(gtid, status, None)) }
            @if status != Some(&TransactionStatus::Undecided) {
                (card("timeline", "Timeline", "", &html! { (missing("This transaction is not in the history")) (own_events) }))
            }
        }
        @if record.is_none_or(|record| !record.is_decided) { (gaps) }
        (story::cards(console, &stories, &attempts, outcome == Some(Outcome::Committed)).await)
        @if attempts.iter().any(|attempt| attempt.gtid != gtid) {
            (card("attempts", "Attempts", "Each attempt is a transaction of its own", &timeline::attempts(&attempts, gtid)))
        }
        @if attempts.iter().filter_map(HistoryRecord::previous).any(is_missing) {
            (card("earlier", "Earlier attempts", "", &missing("An earlier attempt is not in the history")))
        }
        (progress)
    };
    let badges = html! {
        (request_badge)
        @for flag in flags { (flag) }
    };
    let labels = record
        .or(last_retry.as_ref())
        .map_or_else(Vec::new, |record| record.labels().to_vec());
    Ok(Details { labels, badges, body })
}

/// Tells the reader of an earlier attempt's page how the request has ended.
fn retry_notice(last: &HistoryRecord, request_badge: &Html) -> Html {
    let body = html! {
        strong { "The request was retried" }
        p {
            a href={ "/transactions/" (last.gtid.to_string()) } { "Its last attempt" } ": " (request_badge)
            @if let Some(cause) = &last.cause { " " (abort_line(cause, Some(last))) }
        }
        p.muted { "This page shows an earlier attempt, and the steps of all attempts." }
    };
    html! { div id="retried" { (notice(Tone::Accent, &body)) } }
}

/// Names each blocker of the request once, with the latest attempt that it blocked.
fn lock_waits(attempts: &[HistoryRecord], current: Gtid, blockers: &Blockers) -> Html {
    let waits = attempts
        .iter()
        .flat_map(|record| record.lock_waits.iter().map(move |wait| (record, wait)));
    let mut seen = BTreeSet::new();
    let waits = Vec::from_iter(
        waits
            .rev()
            .filter(|(_, wait)| seen.insert((wait.database.id, &wait.blocker))),
    );
    let (tone, title) = match waits
        .iter()
        .any(|(record, wait)| history::is_waiting(record, wait))
    {
        true => (Tone::Warning, "Blocked by a lock"),
        false => (Tone::Neutral, "Earlier lock waits"),
    };
    html! {
        @if !waits.is_empty() {
            div id="lock-waits" { (notice(tone, &html! {
                strong { (title) }
                @for (record, wait) in waits {
                    p {
                        @if let Some(report) = record.report.as_ref().filter(|_| record.gtid != current) {
                            span.muted { "Attempt " (report.attempt) ": " }
                        }
                        (blockers.explain(record, wait))
                    }
                }
            })) }
        }
    }
}

/// Shows the cycle of waits, if the transaction was the victim of a deadlock.
fn deadlock(record: &HistoryRecord) -> Option<Html> {
    let waits = &record.deadlock.as_ref()?.0;
    let waiters = std::iter::once(record.gtid).chain(waits.iter().map(|one| one.blocker));
    let content = html! {
        strong { "This transaction was chosen as the victim of a deadlock" }
        @for (waiter, one) in waiters.zip(waits) {
            p {
                @if waiter == record.gtid { "This transaction" } @else { (history::link(waiter)) }
                " waited for " (one.target) ", behind "
                @if one.blocker == record.gtid { "this transaction" } @else { (history::link(one.blocker)) }
                "."
            }
        }
    };
    Some(notice(Tone::Warning, &content))
}

/// Says why the transaction aborted, and why it was slow.
fn explanation(
    status: Option<&TransactionStatus>,
    record: Option<&HistoryRecord>,
    is_retried: bool,
    lock_waits: &Html,
) -> Html {
    let reason = record
        .and_then(|record| record.report.as_ref())
        .map_or("", |report| report.abort_reason.as_str());
    html! {
        @if let Some(cause) = history::abort_cause(status, record) {
            @let (title, message) = abort_summary(cause, record);
            (notice(if is_retried { Tone::Neutral } else { Tone::Critical }, &html! {
                strong { (title) @if is_retried { " (in this attempt)" } }
                @if !message.is_empty() { p { (message) } }
                @if !message.contains(reason) { p.muted { "The initiator reported: " (reason) } }
            }))
        }
        @if let Some(deadlock) = record.and_then(deadlock) { (deadlock) }
        (lock_waits)
        @if let Some(bottleneck) = record.filter(|one| one.has_final_report() && one.lock_waits.is_empty()).and_then(timeline::bottleneck) {
            (notice(Tone::Warning, &html! { strong { "This transaction was slow" } p { (bottleneck) "." } }))
        }
        @if status == Some(&TransactionStatus::Expired) && history::outcome(status, record).is_none() {
            (notice(Tone::Neutral, &html! {
                strong { "The outcome is no longer known" }
                p { "The coordinator keeps an outcome for ten minutes by default, or until every database has acknowledged it." }
            }))
        }
    }
}

fn facts(gtid: Gtid, status: Option<&TransactionStatus>, record: Option<&HistoryRecord>) -> Html {
    let report = record.and_then(|record| record.report.as_ref());
    let retried = record.filter(|record| {
        report.is_some_and(|report| report.attempt > 1) && record.total_us() > record.duration_us
    });
    let facts = [
        ("Began", time(gtid.began_at())),
        (
            "Duration",
            html! { @if let Some(record) = record { (history::duration(record, record.duration_us)) } },
        ),
        (
            "Attempt",
            html! { @if let Some(report) = report { (report.attempt) } },
        ),
        (
            "With earlier attempts",
            html! { @if let Some(record) = retried { (history::duration(record, record.total_us())) } },
        ),
        ("Databases", html! { (history::databases(status, record)) }),
        (
            "Labels",
            history::labels(record.map_or(&[], HistoryRecord::labels)),
        ),
    ];
    html! {
        dl.facts { @for (name, value) in &facts { @if !is_blank(value) { div { dt { (name) } dd { (value) } } } } }
    }
}

/// Renders the delivery of a commit to each branch.
fn deliveries(
    cluster: &ClusterView,
    flags: &ConnectionFlags,
    gtid: Gtid,
    record: Option<&HistoryRecord>,
    branches: &[BranchStatus],
    read_only_count: u32,
) -> Html {
    let row = |(index, branch): (usize, &BranchStatus)| Row {
        id: format!("branch-{index}"),
        cells: [
            html! {
                strong { (branch.resource.name_or_id()) }
                @if is_branch_of_steps(branches, index, record) { span.muted { " · the steps' own branch" } }
            },
            html! { code.muted { (branch.resource.id.to_string()) } },
            match branch.completion {
                CompletionStatus::Pending => badge(Tone::Warning, "Pending"),
                CompletionStatus::Acknowledged => badge(Tone::Good, "Acknowledged"),
                CompletionStatus::Hazard(_) => badge(Tone::Critical, "Hazard"),
                CompletionStatus::Settled => badge(Tone::Neutral, "Settled by an operator"),
            },
        ],
        detail: html! {
            @if let (Some(reason), Some((call, execution))) = (waiting_reason(cluster, branch), branch.id) {
                @let id = format!("{:016x}/{:016x}", call.0, execution.0);
                p.muted { (reason) }
                details {
                    summary { "Settle" }
                    (action(
                        "Stops delivering the commit to this branch. Check the database first: a branch that is still \
                         prepared would hold its locks forever.",
                        &flags.action("txn resolve", &gtid.to_string(), &[("settle", Some(id.as_str()))]),
                    ))
                }
            }
        },
    };
    let caption = match read_only_count {
        0 => String::new(),
        count => format!(
            "Besides {}: calls without a branch, or steps that another branch confirms",
            counted(count.into(), "read-only vote")
        ),
    };
    let columns = [
        Column::Text("Database"),
        Column::Short("Database id"),
        Column::Number("Delivery"),
    ];
    match branches.is_empty() {
        true => html! {},
        false => card(
            "branches",
            "Branches",
            &caption,
            &table(columns, branches.iter().enumerate().map(row)),
        ),
    }
}

/// Explains why a committed branch is unfinished, if it is.
pub(super) fn waiting_reason(cluster: &ClusterView, branch: &BranchStatus) -> Option<String> {
    let name = branch.resource.name_or_id();
    let (_, leader) = cluster.leader().ok()?;
    let database = leader
        .databases
        .iter()
        .find(|one| one.resource[..] == branch.resource.id.0);
    match &branch.completion {
        CompletionStatus::Hazard(text) => {
            Some(format!("The database {name} reported a heuristic hazard: {text}"))
        }
        CompletionStatus::Pending if database.is_some_and(is_stalled) => Some(format!(
            "No service is connected to the database {name}. The commit is delivered when one starts."
        )),
        CompletionStatus::Pending => Some(format!(
            "The database {name} has not acknowledged the commit yet."
        )),
        CompletionStatus::Acknowledged | CompletionStatus::Settled => None,
    }
}

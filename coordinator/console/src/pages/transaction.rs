//! The page of one transaction: its outcome and cause, where its time went, and what it is waiting for.

use std::sync::Arc;

use axum::extract::{Path, State};
use axum::response::Response;
use maud::{Markup, html};
use synod_proto::history::{HistoryQuery, HistoryRecord};
use synod_proto::ids::Gtid;
use synod_proto::session::{BranchStatus, CompletionStatus, InDoubtState, TransactionStatus};

use super::{history, not_found, respond, timeline};
use crate::commands::{ConnectionFlags, action};
use crate::health::is_stalled;
use crate::poller::ClusterView;
use crate::widgets::{Column, Row, Tone, ago, badge, card, counted, elapsed, failure, notice, table};
use crate::{ConsoleState, layout};

/// Number of in-doubt transactions that are searched for an undecided one. It is the RPC's largest page.
const IN_DOUBT_SEARCH_COUNT: u32 = 1000;

pub(crate) async fn page(State(console): State<Arc<ConsoleState>>, Path(gtid): Path<String>) -> Response {
    let Ok(gtid) = gtid.parse::<Gtid>() else {
        return not_found(State(console)).await;
    };
    let cluster = console.poller.cluster().await;
    let details = details(&cluster, &console.flags, gtid).await;
    let (status, body) = details.unwrap_or_else(|error| (html! {}, failure("the transaction", &error)));
    let content = html! {
        header {
            p { a href="/transactions" { "Transactions" } " /" }
            div.title { h1 { code { (gtid.to_string()) } } (status) }
        }
        (body)
    };
    respond(layout::TRANSACTIONS.document(&cluster, &format!("Transaction {gtid}"), &content))
}

/// Returns the badge for the title, and the rest of the page.
async fn details(
    cluster: &ClusterView,
    flags: &ConnectionFlags,
    gtid: Gtid,
) -> Result<(Markup, Markup), String> {
    let status = history::status(cluster, gtid).await?;
    let page = history::query(cluster, HistoryQuery::Attempts(gtid)).await?;
    // There is one record for each identity that has reported on the transaction.
    let records: Vec<_> = page.records.iter().filter(|record| record.gtid == gtid).collect();
    let record = records.first().copied();
    let progress = match &status {
        TransactionStatus::Committed {
            branches,
            read_only_count,
        } => deliveries(cluster, flags, gtid, branches, *read_only_count),
        TransactionStatus::Undecided => undecided(cluster, flags, gtid).await?,
        TransactionStatus::Aborted(_) | TransactionStatus::Expired => html! {},
    };
    let is_missing = |gtid| page.records.iter().all(|record| record.gtid != gtid);
    let missing = |title| html! { div.empty { h3 { (title) } p { (history::limits(&page.coverage)) } } };
    let body = html! {
        @if records.len() > 1 {
            (notice(Tone::Warning, &html! {
                strong { "Several identities reported on this transaction" }
                p { "Only one of them began it. Each report follows, with its sender's name on the timeline." }
            }))
        }
        @for (index, record) in records.iter().enumerate() {
            @let reporter = record.reporter.as_ref().map_or("", |reporter| reporter.as_str());
            (explanation(&status, Some(record)))
            section.card id={ "facts-" (index) } { (facts(gtid, &status, Some(record))) }
            (card(&format!("timeline-{index}"), "Timeline", reporter, &timeline::spans(record)))
        }
        @if records.is_empty() {
            (explanation(&status, None))
            section.card id="facts" { (facts(gtid, &status, None)) }
            @if status != TransactionStatus::Undecided {
                (card("timeline", "Timeline", "", &missing("This transaction is not in the history")))
            }
        }
        @if page.records.len() > records.len() {
            (card("attempts", "Attempts", "Each attempt is a transaction of its own", &timeline::attempts(&page.records, gtid)))
        }
        @if page.records.iter().filter_map(HistoryRecord::previous).any(is_missing) {
            (card("earlier", "Earlier attempts", "", &missing("An earlier attempt is not in the history")))
        }
        (progress)
    };
    Ok((history::status_badge(Some(&status), record), body))
}

/// Says why the transaction aborted, and why it was slow.
fn explanation(status: &TransactionStatus, record: Option<&HistoryRecord>) -> Markup {
    let reason = record
        .and_then(|record| record.report.as_ref())
        .map_or("", |report| report.abort_reason.as_str());
    html! {
        @if let Some(cause) = history::abort_cause(Some(status), record) {
            (notice(Tone::Critical, &html! {
                strong { (history::abort_summary(cause, record)) }
                @if !cause.text.is_empty() { p { (cause.text) } }
                @if !cause.text.contains(reason) { p { "The initiator reported: " (reason) } }
            }))
        }
        @if let Some(bottleneck) = record.and_then(timeline::bottleneck) {
            (notice(Tone::Warning, &html! { strong { "This transaction was slow" } p { (bottleneck) "." } }))
        }
        @if *status == TransactionStatus::Expired && record.is_none() {
            (notice(Tone::Neutral, &html! {
                strong { "The outcome is no longer known" }
                p { "The coordinator keeps an outcome for ten minutes by default, or until every database has acknowledged it." }
            }))
        }
    }
}

fn facts(gtid: Gtid, status: &TransactionStatus, record: Option<&HistoryRecord>) -> Markup {
    let report = record.and_then(|record| record.report.as_ref());
    let retried = record.filter(|record| record.total_us() > record.duration_us);
    let facts = [
        ("Began", ago(gtid.began_at().0)),
        (
            "Duration",
            html! { @if let Some(record) = record { (elapsed(record.duration_us)) } },
        ),
        (
            "Attempt",
            html! { @if let Some(report) = report { (report.attempt) } },
        ),
        (
            "With earlier attempts",
            html! { @if let Some(record) = retried { (elapsed(record.total_us())) } },
        ),
        ("Databases", html! { (history::databases(Some(status), record)) }),
        ("Labels", record.map_or_else(|| html! {}, history::labels)),
    ];
    html! {
        dl.facts { @for (name, value) in &facts { @if !value.0.is_empty() { div { dt { (name) } dd { (value) } } } } }
    }
}

/// Renders the delivery of a commit to each branch.
fn deliveries(
    cluster: &ClusterView,
    flags: &ConnectionFlags,
    gtid: Gtid,
    branches: &[BranchStatus],
    read_only_count: u32,
) -> Markup {
    let row = |(index, branch): (usize, &BranchStatus)| Row {
        id: format!("branch-{index}"),
        cells: [
            html! { strong { (branch.resource.name_or_id()) } },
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
        count => format!("Besides {}", counted(count.into(), "read-only vote")),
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

async fn undecided(cluster: &ClusterView, flags: &ConnectionFlags, gtid: Gtid) -> Result<Markup, String> {
    // The list is in gtid order, which is the order of the begin.
    let earlier = Gtid::new(gtid.began_at().minus(1), [0xff; 10]);
    let page = history::in_doubt(cluster, Some(earlier), IN_DOUBT_SEARCH_COUNT).await?;
    let state = page
        .transactions
        .iter()
        .find(|one| one.gtid == gtid)
        .map(|one| &one.state);
    let waiting: Vec<_> = match state {
        Some(InDoubtState::Undecided { branches, .. }) => branches
            .iter()
            .map(|branch| branch.resource.name_or_id())
            .collect(),
        _ => Vec::new(),
    };
    let body = html! {
        div.actions {
            @if waiting.is_empty() {
                p { "The transaction may still be running, or it never reached the coordinator." }
            } @else {
                p { "Prepared branches are waiting for the outcome in " strong { (waiting.join(", ")) } "." }
            }
            @if page.restore.is_some() {
                (action(
                    "The cluster was restored from a backup, and may have lost this outcome. Check before deciding.",
                    &flags.complete("synod restore check"),
                ))
            } @else {
                (action(
                    "Aborts the transaction before its deadline. If it has committed meanwhile, it stays committed.",
                    &flags.action("txn resolve", &gtid.to_string(), &[("abort", None)]),
                ))
            }
        }
    };
    Ok(card("undecided", "No outcome yet", "", &body))
}

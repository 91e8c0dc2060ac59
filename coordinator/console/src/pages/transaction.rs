//! The page of one transaction: its outcome and cause, where its time went, and what it is waiting for.

use std::sync::Arc;

use axum::extract::{Path, State};
use axum::response::Response;
use maud::{Markup, html};
use synod_proto::database::Database;
use synod_proto::history::SLOW_US;
use synod_proto::ids::Gtid;
use synod_proto::session::{BranchStatus, DeliveryStatus, InDoubtPage, InDoubtState, TransactionStatus};
use synod_proto::v1;

use super::history::{self, decode};
use super::{not_found, respond, timeline};
use crate::commands::{ConnectionFlags, action};
use crate::health::is_stalled;
use crate::monitor::{ClusterView, leader_response};
use crate::widgets::{
    Column, Row, Tone, ago, badge, card, counted, database_name, elapsed, failure, notice, table,
};
use crate::{Context, layout};

/// Number of in-doubt transactions that are searched for an undecided one. It is the RPC's largest page.
const IN_DOUBT_SEARCH_COUNT: u32 = 1000;

pub(crate) async fn page(State(context): State<Arc<Context>>, Path(gtid): Path<String>) -> Response {
    let Ok(gtid) = gtid.parse::<Gtid>() else {
        return not_found(State(context)).await;
    };
    let cluster = context.monitor.cluster().await;
    let details = details(&cluster, &context.flags, gtid).await;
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
    let request = v1::OutcomeRequest { gtid: gtid.into() };
    let status: TransactionStatus = decode(leader_response(cluster.coordinator()?.outcome(request)).await?)?;
    let request = v1::ListHistoryRequest {
        gtid: Some(gtid.into()),
        ..v1::ListHistoryRequest::default()
    };
    let history = leader_response(cluster.admin()?.list_history(request)).await?;
    let attempts = history::with_gtids(history.records);
    // There is one record for each identity that has reported on the transaction.
    let records: Vec<_> = attempts
        .iter()
        .filter(|(one, _)| *one == gtid)
        .map(|(_, record)| record)
        .collect();
    let record = records.first().copied();
    let progress = match &status {
        TransactionStatus::Committed {
            branches,
            read_only_count,
        } => deliveries(cluster, flags, gtid, branches, *read_only_count),
        TransactionStatus::Undecided => undecided(cluster, flags, gtid).await?,
        TransactionStatus::Aborted(_) | TransactionStatus::Expired => html! {},
    };
    let body = html! {
        (explanation(&status, record))
        section.card id="facts" { (facts(gtid, &status, record)) }
        @for (index, record) in records.iter().enumerate() {
            @let reporter = record.report.as_ref().map_or("", |report| report.reporter.as_str());
            (card(&format!("timeline-{index}"), "Timeline", reporter, &timeline::spans(record)))
        }
        @if records.is_empty() && status != TransactionStatus::Undecided {
            (card("timeline", "Timeline", "", &html! {
                div.empty { h3 { "This transaction is not in the history" } p { (history::limits(history.coverage.as_ref())) } }
            }))
        }
        @if attempts.len() > records.len() {
            (card("attempts", "Attempts", "Each attempt is a transaction of its own", &timeline::attempts(&attempts, gtid)))
        }
        (progress)
    };
    Ok((history::status_badge(Some(&status), record), body))
}

/// Says why the transaction aborted, and why it was slow.
fn explanation(status: &TransactionStatus, record: Option<&v1::HistoryRecord>) -> Markup {
    let slow = record.filter(|record| timeline::total_us(record) >= SLOW_US);
    let reason = record
        .and_then(|record| record.report.as_ref())
        .map_or("", |report| report.abort_reason.as_str());
    html! {
        @if let Some(cause) = history::abort_cause(Some(status), record) {
            (notice(Tone::Critical, &html! {
                strong { (history::abort_summary(&cause, record)) }
                @if !cause.text.is_empty() { p { (cause.text) } }
                @if !cause.text.contains(reason) { p { "The initiator reported: " (reason) } }
            }))
        }
        @if let Some(bottleneck) = slow.and_then(timeline::bottleneck) {
            (notice(Tone::Warning, &html! { strong { "This transaction was slow" } p { (bottleneck) "." } }))
        }
        @if *status == TransactionStatus::Expired && record.is_none() {
            (notice(Tone::Neutral, &html! {
                strong { "The outcome is no longer known" }
                p { "The coordinator keeps an outcome for ten minutes, or until every database has acknowledged it." }
            }))
        }
    }
}

fn facts(gtid: Gtid, status: &TransactionStatus, record: Option<&v1::HistoryRecord>) -> Markup {
    let report = record.and_then(|record| record.report.as_ref());
    let retried = record.filter(|record| timeline::total_us(record) > record.duration_us);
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
            html! { @if let Some(record) = retried { (elapsed(timeline::total_us(record))) } },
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
            html! { strong { (name(&branch.resource)) } },
            html! { code.muted { (branch.resource.id.to_string()) } },
            match branch.delivery {
                DeliveryStatus::Pending => badge(Tone::Warning, "Pending"),
                DeliveryStatus::Acknowledged => badge(Tone::Good, "Acknowledged"),
                DeliveryStatus::Hazard(_) => badge(Tone::Critical, "Hazard"),
                DeliveryStatus::Settled => badge(Tone::Neutral, "Settled by an operator"),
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
    let name = name(&branch.resource);
    let (_, leader) = cluster.leader().ok()?;
    let database = leader
        .databases
        .iter()
        .find(|one| one.resource[..] == branch.resource.id.0);
    match &branch.delivery {
        DeliveryStatus::Hazard(text) => {
            Some(format!("The database {name} reported a heuristic hazard: {text}"))
        }
        DeliveryStatus::Pending if database.is_some_and(is_stalled) => Some(format!(
            "No service is connected to the database {name}. The commit is delivered when one starts."
        )),
        DeliveryStatus::Pending => Some(format!(
            "The database {name} has not acknowledged the commit yet."
        )),
        DeliveryStatus::Acknowledged | DeliveryStatus::Settled => None,
    }
}

async fn undecided(cluster: &ClusterView, flags: &ConnectionFlags, gtid: Gtid) -> Result<Markup, String> {
    let request = v1::ListInDoubtRequest {
        after: None,
        max_count: IN_DOUBT_SEARCH_COUNT,
    };
    let page: InDoubtPage = decode(leader_response(cluster.admin()?.list_in_doubt(request)).await?)?;
    let state = page
        .transactions
        .iter()
        .find(|one| one.gtid == gtid)
        .map(|one| &one.state);
    let waiting: Vec<_> = match state {
        Some(InDoubtState::Undecided { branches, .. }) => {
            branches.iter().map(|branch| name(&branch.resource)).collect()
        }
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

fn name(database: &Database) -> String {
    database_name(&database.id.0, database.name.as_str())
}

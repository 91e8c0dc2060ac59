//! The list of transactions, with its search and filters.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::extract::{Query, State};
use axum::response::{IntoResponse as _, Redirect, Response};
use futures::future::try_join_all;
use maud::{Markup, html};
use synod_proto::history::{HistoryFilter, HistoryQuery, HistoryRecord, Label, SLOW_US};
use synod_proto::ids::Gtid;
use synod_proto::session::{InDoubtState, InDoubtTransaction, TransactionStatus, TransactionSummary};
use synod_proto::v1;

use super::history::{self, decode};
use super::transaction::waiting_reason;
use super::{PAGE_SIZE, respond, timeline};
use crate::poller::{ClusterView, leader_response};
use crate::widgets::{
    Column, Row, Tone, ago, badge, counted, elapsed, empty, failure, icon, query_value, table,
};
use crate::{ConsoleState, layout};

#[derive(Clone, Default, serde::Deserialize)]
#[serde(default)]
pub(crate) struct Selection {
    /// A gtid, or a label as `KEY=VALUE`.
    search: String,
    filter: Filter,
    /// The last gtid of the previous page.
    after: String,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, serde::Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Filter {
    #[default]
    All,
    Aborted,
    Slow,
    InDoubt,
}

/// What the outcome table and the history know of a transaction. Either may have dropped it.
#[derive(Default)]
struct TransactionView {
    status: Option<TransactionStatus>,
    /// One for each identity that has reported on the transaction.
    records: Vec<HistoryRecord>,
}

impl TransactionView {
    /// Looks up a commit that was found only in the history, which does not know whether it has been delivered.
    async fn load_delivery(&mut self, cluster: &ClusterView, gtid: Gtid) -> Result<(), String> {
        if self.status.is_none() && self.records.iter().any(|record| record.cause.is_none()) {
            self.status = Some(history::status(cluster, gtid).await?);
        }
        Ok(())
    }
}

impl Filter {
    /// Returns the value of the query parameter, and the title.
    fn names(self) -> (&'static str, &'static str) {
        match self {
            Self::All => ("all", "All"),
            Self::Aborted => ("aborted", "Aborted"),
            Self::Slow => ("slow", "Slow"),
            Self::InDoubt => ("in-doubt", "In doubt"),
        }
    }
}

impl Selection {
    /// Returns the address of the first page with this filter. In-doubt transactions cannot be searched by label.
    fn url(&self, filter: Filter) -> String {
        let url = format!("/transactions?filter={}", filter.names().0);
        match self.search.is_empty() || filter == Filter::InDoubt {
            true => url,
            false => format!("{url}&search={}", query_value(&self.search)),
        }
    }

    fn next_page(&self, last: Gtid) -> Markup {
        html! { a href={ (self.url(self.filter)) "&after=" (last.to_string()) } { "Next page" } }
    }
}

pub(crate) async fn page(
    State(console): State<Arc<ConsoleState>>,
    Query(selection): Query<Selection>,
) -> Response {
    let search = selection.search.trim();
    if let Ok(gtid) = search.parse::<Gtid>() {
        return Redirect::to(&format!("/transactions/{gtid}")).into_response();
    }
    let cluster = console.poller.cluster().await;
    let results = match search.parse().ok() {
        _ if selection.filter == Filter::InDoubt => in_doubt(&cluster, &selection).await,
        None if !search.is_empty() => Ok(empty(
            "This is neither a gtid nor a label",
            "Enter a whole gtid, or a label with its key, such as `order=o-17`.",
        )),
        label => decided(&cluster, &selection, label).await,
    };
    let body = html! {
        (toolbar(&selection))
        @match results {
            Ok(results) => { section.card id="results" { (results) } }
            Err(error) => { (failure("the transactions", &error)) }
        }
    };
    let description = match selection.filter {
        Filter::All => "Recent transactions, newest first.",
        Filter::Aborted => "Recent aborts and their causes, newest first.",
        Filter::Slow => "Transactions that took at least 1 s with their earlier attempts, newest first.",
        Filter::InDoubt => "Transactions that a database has prepared and not finished, oldest first.",
    };
    respond(layout::TRANSACTIONS.page(&cluster, description, &body))
}

fn toolbar(selection: &Selection) -> Markup {
    html! {
        div.toolbar id="toolbar" {
            nav aria-label="Filters" {
                @for filter in [Filter::All, Filter::Aborted, Filter::Slow, Filter::InDoubt] {
                    a href=(selection.url(filter)) aria-current=[(filter == selection.filter).then_some("true")] {
                        (filter.names().1)
                    }
                }
            }
            form action="/transactions" role="search" {
                (icon("M7 2.5a4.5 4.5 0 1 0 0 9 4.5 4.5 0 0 0 0-9M10.3 10.3l3.2 3.2"))
                input id="search" type="search" name="search" value=(selection.search) aria-label="Search by gtid or label"
                    placeholder="Gtid or label, such as order=o-17" autocomplete="off" spellcheck="false";
                @if selection.filter != Filter::InDoubt {
                    input type="hidden" name="filter" value=(selection.filter.names().0);
                }
            }
        }
    }
}

/// Merges the history with the outcome table, which has no labels or timings but survives a leader change.
async fn decided(
    cluster: &ClusterView,
    selection: &Selection,
    label: Option<Label>,
) -> Result<Markup, String> {
    let after = selection.after.parse::<Gtid>().ok();
    let (history_filter, table_filter) = match selection.filter {
        Filter::Slow => (HistoryFilter::Slow, None),
        Filter::Aborted => (HistoryFilter::Aborted, Some(v1::TransactionFilter::Aborted)),
        Filter::All | Filter::InDoubt => (HistoryFilter::All, Some(v1::TransactionFilter::All)),
    };
    let mut found: BTreeMap<Gtid, TransactionView> = BTreeMap::new();
    if let (Some(filter), None) = (table_filter, &label) {
        let request = v1::ListRequest {
            after: after.map(Into::into),
            filter: filter.into(),
            max_count: PAGE_SIZE,
        };
        let summaries: Vec<TransactionSummary> =
            decode(leader_response(cluster.admin()?.list(request)).await?)?;
        for summary in summaries {
            found.entry(summary.gtid).or_default().status = Some(summary.status);
        }
    }
    let search = HistoryQuery::Search {
        labels: label.iter().cloned().collect(),
        filter: history_filter,
        after,
        max_count: PAGE_SIZE,
    };
    let page = history::query(cluster, search).await?;
    for record in page.records {
        found.entry(record.gtid).or_default().records.push(record);
    }
    let limits = history::limits(&page.coverage);
    let mut shown: Vec<_> = found.into_iter().rev().take(PAGE_SIZE as usize).collect();
    try_join_all(
        shown
            .iter_mut()
            .map(|(gtid, view)| view.load_delivery(cluster, *gtid)),
    )
    .await?;
    let Some((last, _)) = shown.last() else {
        let title = match selection.filter {
            _ if after.is_some() => "No more transactions",
            _ if label.is_some() => "The history has no such transaction",
            Filter::Slow => "The history has no slow transactions",
            Filter::Aborted => "No recent aborts",
            Filter::All | Filter::InDoubt => "No recent transactions",
        };
        return Ok(
            html! { div.empty { h3 { (title) } p { "Outcomes are kept for ten minutes by default. " (limits) } } },
        );
    };
    let columns = [
        Column::Short("Transaction"),
        Column::Short("Outcome"),
        Column::Text("Labels"),
        Column::Text("Databases"),
        Column::Number("Duration"),
        Column::Number("Began"),
    ];
    Ok(html! {
        (table(columns, shown.iter().map(|(gtid, view)| decided_row(*gtid, view))))
        p.footnote { @if shown.len() == PAGE_SIZE as usize { (selection.next_page(*last)) " · " } (limits) }
    })
}

fn decided_row(gtid: Gtid, view: &TransactionView) -> Row<6> {
    let (status, record) = (view.status.as_ref(), view.records.first());
    let slow = record.filter(|record| record.total_us() >= SLOW_US);
    Row {
        id: format!("txn-{gtid}"),
        cells: [
            link(gtid),
            history::status_badge(status, record),
            record.map_or_else(|| html! {}, history::labels),
            html! { (history::databases(status, record)) },
            html! { @if let Some(record) = record { span class=[slow.map(|_| "toned warning")] { (elapsed(record.total_us())) } } },
            html! { span.muted { (ago(gtid.began_at().0)) } },
        ],
        detail: html! {
            @if let Some(cause) = history::abort_cause(status, record) {
                p.muted { (history::abort_summary(cause, record)) @if !cause.text.is_empty() { ": " (cause.text) } }
            } @else if let Some(bottleneck) = slow.and_then(timeline::bottleneck) {
                p.muted { (bottleneck) }
            }
            @if view.records.len() > 1 {
                p.muted { "Several identities reported on this transaction, and this row shows only one report." }
            }
        },
    }
}

async fn in_doubt(cluster: &ClusterView, selection: &Selection) -> Result<Markup, String> {
    let page = history::in_doubt(cluster, selection.after.parse().ok(), PAGE_SIZE).await?;
    let limits = html! {
        "An undecided transaction is listed only if one of its branches has inquired since this leader took over, "
        (ago(page.inquiries_since.0)) "."
        @if page.inquiries_dropped_count > 0 {
            " For lack of capacity, the leader has dropped " (counted(page.inquiries_dropped_count, "inquiry request")) "."
        }
    };
    let Some(last) = page.transactions.last() else {
        return Ok(html! {
            div.empty { h3 { "Nothing is in doubt" } p { "Every database has acknowledged its commits. " (limits) } }
        });
    };
    let next = history::in_doubt(cluster, Some(last.gtid), 1).await?;
    let columns = [
        Column::Short("Transaction"),
        Column::Short("State"),
        Column::Text("Databases"),
        Column::Number("Since"),
    ];
    Ok(html! {
        (table(columns, page.transactions.iter().map(|transaction| in_doubt_row(cluster, transaction))))
        p.footnote { @if !next.transactions.is_empty() { (selection.next_page(last.gtid)) " · " } (limits) }
    })
}

fn in_doubt_row(cluster: &ClusterView, transaction: &InDoubtTransaction) -> Row<4> {
    let (state, since, databases, detail): (_, _, Vec<_>, _) = match &transaction.state {
        InDoubtState::Unfinished {
            recorded_at,
            branches,
        } => (
            history::delivery_badge(branches),
            recorded_at,
            branches.iter().map(|branch| &branch.resource).collect(),
            html! { @for reason in branches.iter().filter_map(|branch| waiting_reason(cluster, branch)) { p.muted { (reason) } } },
        ),
        InDoubtState::Undecided {
            inquired_since,
            branches,
            ..
        } => (
            badge(Tone::Warning, "Undecided"),
            inquired_since,
            branches.iter().map(|branch| &branch.resource).collect(),
            html! { p.muted { "Prepared branches hold their locks until the initiator decides or the deadline passes." } },
        ),
    };
    let names: Vec<_> = databases.iter().map(|one| one.name_or_id()).collect();
    Row {
        id: format!("txn-{}", transaction.gtid),
        cells: [
            link(transaction.gtid),
            state,
            html! { (names.join(", ")) },
            ago(since.0),
        ],
        detail,
    }
}

fn link(gtid: Gtid) -> Markup {
    let gtid = gtid.to_string();
    html! { a href={ "/transactions/" (gtid) } { code { (gtid) } } }
}

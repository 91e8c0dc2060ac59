//! The list of transactions, with its search and filters.

use std::sync::Arc;

use axum::extract::{Query, State};
use axum::response::{IntoResponse as _, Redirect, Response};
use futures::future::join_all;
use maud::{Markup, html};
use synod_proto::history::{HistoryFilter, HistoryRecord, Label};
use synod_proto::ids::{Gtid, UnixMillis};
use synod_proto::session::{InDoubtState, InDoubtTransaction, TransactionStatus};

use super::history::{self, Blockers, link};
use super::transaction::waiting_reason;
use super::{PAGE_SIZE, respond, timeline};
use crate::poller::ClusterView;
use crate::store::{Search, StoreResult};
use crate::widgets::{Column, Row, Tone, ago, badge, counted, failure, icon, query_value, table};
use crate::{ConsoleState, layout};

#[derive(Clone, Default, serde::Deserialize)]
#[serde(default)]
pub(crate) struct Selection {
    /// A gtid, a label as `KEY=VALUE`, or the value of any label.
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
    if let Ok(gtid) = Gtid::parse_any(search) {
        // An order's id may be a UUID of the same version.
        let by_label = Search {
            label: Some((search.to_owned(), None)),
            filter: HistoryFilter::All,
            after: None,
        };
        let found = console
            .read_history(move |reader| reader.search(&by_label, 1))
            .await;
        if found.is_ok_and(|found| found.is_empty()) {
            return Redirect::to(&format!("/transactions/{gtid}")).into_response();
        }
    }
    let cluster = console.poller.cluster().await;
    let results = match selection.filter {
        Filter::InDoubt => in_doubt(&cluster, &selection)
            .await
            .map(|results| (results, html! {})),
        Filter::All => recorded(&console, &cluster, &selection, HistoryFilter::All).await,
        Filter::Aborted => recorded(&console, &cluster, &selection, HistoryFilter::Aborted).await,
        Filter::Slow => recorded(&console, &cluster, &selection, HistoryFilter::Slow).await,
    };
    let body = html! {
        (toolbar(&selection))
        @match results {
            Ok((results, gaps)) => { section.card id="results" { (results) } (gaps) }
            Err(error) => { (failure("the transactions", &error)) }
        }
    };
    let description = match selection.filter {
        Filter::All => "One row for each request, with its last attempt, newest first.",
        Filter::Aborted => "Aborts and their causes, newest first.",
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
            (search_form(selection))
        }
    }
}

pub(super) fn search_form(selection: &Selection) -> Markup {
    html! {
        form action="/transactions" role="search" {
            (icon("M7 2.5a4.5 4.5 0 1 0 0 9 4.5 4.5 0 0 0 0-9M10.3 10.3l3.2 3.2"))
            input id="search" type="search" name="search" value=(selection.search) aria-label="Search by label or gtid"
                placeholder="Find a transaction: o-17, order=o-17 or a gtid" autocomplete="off" spellcheck="false";
            @if selection.filter != Filter::InDoubt {
                input type="hidden" name="filter" value=(selection.filter.names().0);
            }
        }
    }
}

/// Returns a page of the history with one row for each request, and its gaps.
async fn recorded(
    console: &ConsoleState,
    cluster: &ClusterView,
    selection: &Selection,
    filter: HistoryFilter,
) -> Result<(Markup, Markup), String> {
    let (text, after) = (
        selection.search.trim().to_owned(),
        selection.after.parse::<Gtid>().ok(),
    );
    let is_search = !text.is_empty();
    let reading = console.read_history(move |reader| {
        let search = |label| reader.search(&Search { label, filter, after }, PAGE_SIZE as usize);
        let mut found = match text.parse::<Label>() {
            Ok(label) => search(Some((
                label.value().trim().to_owned(),
                Some(label.key().to_owned()),
            )))?,
            Err(_) => Vec::new(),
        };
        // A bare value may contain `=` too.
        if found.is_empty() {
            found = search(
                Label::new("any", text)
                    .filter(|_| is_search)
                    .map(|label| (label.value().to_owned(), None)),
            )?;
        }
        let attempts = found.iter().map(|records| {
            let attempts = reader.attempts(records[0].gtid)?;
            Ok(Vec::from_iter(attempts.iter().map(|one| one.gtid)))
        });
        let attempts = attempts.collect::<StoreResult<Vec<_>>>()?;
        Ok((Blockers::of(reader, found.iter().flatten())?, found, attempts))
    });
    let ((blockers, found, attempts), coverage) = (reading.await?, console.history.coverage());
    let last = found.get(PAGE_SIZE as usize - 1).map(|records| records[0].gtid);
    let period =
        last.map_or(UnixMillis(0), Gtid::began_at)..=after.map_or(UnixMillis(u64::MAX), Gtid::began_at);
    let (limits, gaps) = (history::limits(&coverage), history::gaps(&coverage, period));
    if found.is_empty() {
        let title = match filter {
            _ if after.is_some() => "No more transactions",
            _ if is_search => "The history has no such transaction",
            HistoryFilter::Slow => "The history has no slow transactions",
            HistoryFilter::Aborted => "No recent aborts",
            HistoryFilter::All => "No recent transactions",
        };
        return Ok((html! { div.empty { h3 { (title) } p { (limits) } } }, gaps));
    }
    // The history does not know whether a commit has been delivered, or what was decided in a gap.
    let statuses = join_all(found.iter().map(async |records| match records[0].cause {
        Some(_) => None,
        None if records[0].is_one_phase => None,
        None => history::status(cluster, records[0].gtid).await.ok(),
    }));
    let rows = found
        .iter()
        .zip(statuses.await)
        .zip(attempts)
        .map(|((records, status), attempts)| {
            let has_dead_letter = attempts
                .iter()
                .any(|gtid| cluster.outboxes.has_dead_letter(*gtid));
            recorded_row(records, status.as_ref(), has_dead_letter, &blockers)
        });
    let columns = [
        Column::Short("Transaction"),
        Column::Short("Outcome"),
        Column::Text("Labels"),
        Column::Text("Databases"),
        Column::Number("Duration"),
        Column::Number("Began"),
    ];
    let results = html! {
        (table(columns, rows))
        p.footnote { @if let Some(last) = last { (selection.next_page(last)) " · " } (limits) }
    };
    Ok((results, gaps))
}

/// There is one record for each identity that has reported on the transaction.
fn recorded_row(
    records: &[HistoryRecord],
    status: Option<&TransactionStatus>,
    has_dead_letter: bool,
    blockers: &Blockers,
) -> Row<6> {
    let record = &records[0];
    let attempt = record.report.as_ref().map_or(1, |report| report.attempt);
    Row {
        id: format!("txn-{}", record.gtid),
        cells: [
            link(record.display_gtid()),
            html! {
                (history::status_badge(status, Some(record)))
                @if has_dead_letter { " " (badge(Tone::Critical, "Dead letter")) }
                @if attempt > 1 { span.muted { " attempt " (attempt) } }
            },
            history::labels(record),
            html! { (history::databases(status, Some(record))) },
            html! { span class=[record.is_slow().then_some("toned warning")] { (history::duration(record, record.total_us())) } },
            html! { span.muted { (ago(record.gtid.began_at().0)) } },
        ],
        detail: html! {
            @if let Some(cause) = history::abort_cause(status, Some(record)) {
                p.muted { (history::abort_line(cause, Some(record))) }
            } @else if let Some(bottleneck) = timeline::bottleneck(record).filter(|_| record.lock_waits.is_empty()) {
                p.muted { (bottleneck) }
            }
            @if let Some(wait) = record.lock_waits.last() { p.muted { (blockers.explain(record, wait)) } }
            @if records.len() > 1 {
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

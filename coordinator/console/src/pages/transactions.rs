//! The list of transactions, with its search and filters.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::extract::{Query, State};
use axum::response::{IntoResponse as _, Redirect, Response};
use futures::future::join_all;
use maud::{Html, html};
use synod_proto::history::HistoryFilter;
use synod_proto::ids::Gtid;
use synod_proto::limits::MAX_PAGE_SIZE;
use synod_proto::session::{InDoubtState, InDoubtTransaction, TransactionStatus};

use super::history::{self, Blockers, link};
use super::pager::{Pager, cut_to_page};
use super::selection::{Filter, Selection};
use super::transaction::waiting_reason;
use super::{PAGE_SIZE, respond, timeline};
use crate::causes::{ErrorPattern, abort_line};
use crate::commands::{ConnectionFlags, action};
use crate::health::Health;
use crate::layout;
use crate::outbox::is_overdue;
use crate::poller::ClusterView;
use crate::state::ConsoleState;
use crate::store::{FoundRequest, HistoryReader, Search, StoreResult, TextPattern};
use crate::story::MessageFlag;
use crate::widgets::{
    Column, Row, Tone, badge, card, counted, empty, failure, notice, prose, sentence, table, time,
};

/// A page of the history.
struct SearchResult {
    rows: Vec<FoundRequest>,
    /// The cursor of the next page, if there is one.
    next: Option<Gtid>,
    /// For each row, all attempts of its request.
    attempts: Vec<Vec<Gtid>>,
    blockers: Blockers,
    /// Those of the oldest transactions in [`Search::among`] that the history lacks.
    unrecorded: Vec<Gtid>,
}

pub(crate) async fn page(
    State(console): State<Arc<ConsoleState>>,
    Query(selection): Query<Selection>,
    Query(pager): Query<Pager>,
) -> Response {
    let text = selection.text().to_owned();
    let pattern = console
        .read_history(move |reader| (!text.is_empty()).then(|| reader.text_pattern(&text)).transpose())
        .await;
    // An order's id may be a UUID of the same version as a gtid.
    if let (Ok(gtid), Ok(Some(TextPattern::Partial(_)))) = (selection.text().parse::<Gtid>(), &pattern) {
        return Redirect::to(&format!("/transactions/{gtid}")).into_response();
    }
    let cluster = console.poller.cluster().await;
    let results = match selection.filter {
        Filter::InDoubt => in_doubt(&cluster, &console.flags, &pager)
            .await
            .map(|results| (results, html! {})),
        _ => async { recorded(&console, &cluster, &selection, &pager, pattern?).await }.await,
    };
    let body = html! {
        (selection.toolbar())
        @if selection.filter == Filter::Attention { (health_notice(&cluster)) }
        @match results {
            Ok((results, remarks)) => { section.card id="results" { (results) } (remarks) }
            Err(error) => { (failure("the transactions", &error)) }
        }
    };
    respond(layout::TRANSACTIONS.page(&cluster, selection.filter.description(), &body))
}

/// Repeats the overview's statements, which include the databases that the console cannot vouch for.
fn health_notice(cluster: &ClusterView) -> Html {
    let Health { tone, statements } = Health::of(cluster);
    notice(
        tone,
        &html! { @for statement in &statements { p { (prose(&sentence(&statement.text))) } } },
    )
}

async fn needing_attention(cluster: &ClusterView) -> Result<BTreeSet<Gtid>, String> {
    let mut gtids = cluster.outboxes.needing_attention();
    // The page reports a missing leader, and the databases' problems remain worth listing.
    if cluster.leader().is_ok() {
        let page = history::in_doubt(cluster, None, MAX_PAGE_SIZE).await?;
        let in_doubt = page.transactions.iter().map(|transaction| transaction.gtid);
        gtids.extend(in_doubt.filter(|gtid| is_overdue(gtid.began_at().0)));
    }
    Ok(gtids)
}

impl SearchResult {
    fn read(reader: &HistoryReader, search: &Search) -> StoreResult<Self> {
        let mut rows = reader.search(search, PAGE_SIZE as usize + 1)?;
        let next = cut_to_page(&mut rows).map(|last| last.matched.gtid);
        let mut attempts = Vec::new();
        for row in &rows {
            attempts.push(Vec::from_iter(
                reader.attempts(row.matched.gtid)?.iter().map(|one| one.gtid),
            ));
        }
        let mut unrecorded = Vec::new();
        let candidates = search
            .among
            .iter()
            .flatten()
            .filter(|gtid| search.began_in.contains(&gtid.began_at()));
        for &gtid in candidates.take(MAX_PAGE_SIZE as usize) {
            if reader.get(gtid)?.is_empty() {
                unrecorded.push(gtid);
            }
        }
        unrecorded.truncate(PAGE_SIZE as usize);
        Ok(Self {
            blockers: Blockers::of(reader, rows.iter().flat_map(|row| &row.last))?,
            rows,
            next,
            attempts,
            unrecorded,
        })
    }
}

/// Returns a page of the history with one row for each request, and remarks on what it lacks.
async fn recorded(
    console: &ConsoleState,
    cluster: &ClusterView,
    selection: &Selection,
    pager: &Pager,
    pattern: Option<TextPattern>,
) -> Result<(Html, Html), String> {
    let pattern_remark = selection.explain(pattern.as_ref());
    let began_in = match selection.period() {
        Ok(period) => period,
        Err(mistake) => return Ok((empty("Correct the time range", &sentence(&mistake)), html! {})),
    };
    let after = gtid_cursor(pager);
    let search = Search {
        with_message_error: match &pattern {
            Some(TextPattern::Partial(text)) => cluster.outboxes.with_error(&ErrorPattern::new(text)),
            _ => BTreeSet::new(),
        },
        text: pattern,
        filter: match selection.filter {
            Filter::Aborted => HistoryFilter::Aborted,
            Filter::Slow => HistoryFilter::Slow,
            _ => HistoryFilter::All,
        },
        among: match selection.filter {
            Filter::Attention => Some(needing_attention(cluster).await?),
            _ => None,
        },
        began_in: began_in.clone(),
        after,
    };
    let found = console
        .read_history(move |reader| SearchResult::read(reader, &search))
        .await?;
    let coverage = console.history.coverage();
    let period =
        found.next.map_or(*began_in.start(), Gtid::began_at)..=after.map_or(*began_in.end(), Gtid::began_at);
    let links = pager.links(&selection.first_page(), found.next.map(|gtid| gtid.to_string()));
    let limits = history::limits(&coverage);
    let remarks = html! { (unrecorded(cluster, &found.unrecorded)) (history::gaps(&coverage, period)) };
    if found.rows.is_empty() {
        return Ok((
            html! { div.empty { (selection.explain_empty(after.is_none())) p { (limits) } } (links) },
            remarks,
        ));
    }
    // The history does not know whether a commit is still being delivered, or what was decided in a gap.
    let statuses = join_all(found.rows.iter().map(async |row| match row.last[0].cause {
        Some(_) => None,
        None => history::status(cluster, row.last[0].gtid).await.ok(),
    }))
    .await;
    let rows = found
        .rows
        .iter()
        .zip(statuses)
        .zip(&found.attempts)
        .map(|((request, status), attempts)| {
            recorded_row(
                request,
                status.as_ref(),
                &cluster.outboxes.flags_of(attempts),
                &found.blockers,
            )
        });
    let columns = [
        Column::Short("Transaction"),
        Column::Text("Outcome"),
        Column::Text("Databases"),
        Column::Number("Duration"),
        Column::Number("Began"),
    ];
    let results = html! {
        (pattern_remark)
        (table(columns, rows))
        (links)
        p.footnote { (limits) }
    };
    Ok((results, remarks))
}

fn gtid_cursor(pager: &Pager) -> Option<Gtid> {
    pager.cursor()?.parse().ok()
}

fn unrecorded(cluster: &ClusterView, gtids: &[Gtid]) -> Html {
    let row = |&gtid: &Gtid| Row {
        id: format!("txn-{gtid}"),
        cells: [
            link(gtid),
            html! { @for flag in cluster.outboxes.flags_of(&[gtid]) { (flag) " " } },
            time(gtid.began_at()),
        ],
        detail: html! {},
    };
    let columns = [
        Column::Short("Transaction"),
        Column::Short("Messages"),
        Column::Number("Began"),
    ];
    html! { @if !gtids.is_empty() {
        (card("unrecorded", "Not in the history", "The oldest that need attention; their labels are unknown", &table(columns, gtids.iter().map(row))))
    } }
}

/// Renders a request as its last attempt, whose `status` this is.
fn recorded_row(
    FoundRequest { matched, last }: &FoundRequest,
    status: Option<&TransactionStatus>,
    flags: &BTreeSet<MessageFlag>,
    blockers: &Blockers,
) -> Row<5> {
    let record = &last[0];
    let gtid = record.gtid;
    let has_current_timeline = record.has_final_report() || history::is_running(record);
    let attempt = record.report.as_ref().map_or(1, |report| report.attempt);
    Row {
        id: format!("txn-{}", record.gtid),
        cells: [
            html! {
                a href={ "/transactions/" (gtid.to_string()) } { strong { (history::title(gtid, record.labels())) } }
                @if !record.labels().is_empty() { br; code.muted { (gtid.to_string()) } }
            },
            html! {
                (history::status_badge(status, Some(record)))
                @for flag in flags { " " (flag) }
                @if attempt > 1 { span.muted { " attempt " (attempt) } }
            },
            html! { (history::databases(status, Some(record))) },
            html! { span class=[record.is_slow().then_some("toned warning")] { (history::duration(record, record.total_us())) } },
            html! { span.muted { (time(gtid.began_at())) } },
        ],
        detail: html! {
            @if let Some(cause) = history::abort_cause(status, Some(record)) {
                p.muted { (abort_line(cause, Some(record))) }
            } @else if let Some(bottleneck) = timeline::bottleneck(record).filter(|_| has_current_timeline && record.lock_waits.is_empty()) {
                p.muted { (bottleneck) }
            }
            @if let Some(wait) = record.lock_waits.last() { p.muted { (blockers.explain(record, wait)) } }
            @if matched.gtid != gtid {
                p.muted {
                    "Found by " a href={ "/transactions/" (matched.gtid.to_string()) } { "an earlier attempt" }
                    @if matched.labels() != record.labels() { " " (history::labels(matched.labels())) }
                    @if let Some(cause) = &matched.cause { ". " (abort_line(cause, Some(matched))) }
                }
            }
            @if last.len() > 1 {
                p.muted { "Several identities reported on this transaction, and this row shows only one report." }
            }
        },
    }
}

async fn in_doubt(cluster: &ClusterView, flags: &ConnectionFlags, pager: &Pager) -> Result<Html, String> {
    let first_page = "/transactions?filter=in-doubt";
    let page = history::in_doubt(cluster, gtid_cursor(pager), PAGE_SIZE).await?;
    let limits = html! {
        "An undecided transaction is listed only if one of its branches has inquired since this leader took over at "
        (time(page.inquiries_since)) "."
        @if page.inquiries_dropped_count > 0 {
            " For lack of capacity, the leader has dropped " (counted(page.inquiries_dropped_count, "inquiry request")) "."
        }
    };
    let Some(last) = page.transactions.last() else {
        return Ok(html! {
            div.empty { @match pager.cursor() {
                Some(_) => { h3 { "No more transactions" } }
                None => { h3 { "Nothing is in doubt" } p { "Every database has acknowledged its commits. " (limits) } }
            } }
            (pager.links(first_page, None))
        });
    };
    let rest = history::in_doubt(cluster, Some(last.gtid), 1).await?;
    let next = (!rest.transactions.is_empty()).then(|| last.gtid.to_string());
    let columns = [
        Column::Short("Transaction"),
        Column::Short("State"),
        Column::Text("Databases"),
        Column::Number("Since"),
    ];
    Ok(html! {
        (table(columns, page.transactions.iter().map(|transaction| in_doubt_row(cluster, flags, transaction))))
        (pager.links(first_page, next))
        p.footnote { (limits) }
    })
}

fn in_doubt_row(cluster: &ClusterView, flags: &ConnectionFlags, transaction: &InDoubtTransaction) -> Row<4> {
    let (state, since, databases, detail): (_, _, Vec<_>, _) = match &transaction.state {
        InDoubtState::Unfinished {
            recorded_at,
            branches,
        } => (
            history::delivery_badge(branches),
            *recorded_at,
            branches.iter().map(|branch| &branch.resource).collect(),
            html! { @for reason in branches.iter().filter_map(|branch| waiting_reason(cluster, branch)) { p.muted { (reason) } } },
        ),
        InDoubtState::Undecided {
            inquired_since,
            branches,
            ..
        } => (
            badge(Tone::Warning, "Undecided"),
            *inquired_since,
            branches.iter().map(|branch| &branch.resource).collect(),
            html! { p.muted { "Prepared branches hold their locks until the initiator decides or the deadline passes." } },
        ),
        InDoubtState::Held { branches, .. } => (
            badge(Tone::Critical, "Held"),
            transaction.gtid.began_at(),
            branches.iter().map(|branch| &branch.resource).collect(),
            action(
                "Its database has lost commits, so it waits for an operator. Check before deciding.",
                &flags.complete("synod restore check"),
            ),
        ),
    };
    let names: Vec<_> = databases.iter().map(|one| one.name_or_id()).collect();
    Row {
        id: format!("txn-{}", transaction.gtid),
        cells: [
            link(transaction.gtid),
            state,
            html! { (names.join(", ")) },
            time(since),
        ],
        detail,
    }
}

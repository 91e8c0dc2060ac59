//! The audit logs of the coordinator and of the services' databases.

use std::sync::Arc;

use axum::extract::{Query, State};
use axum::response::Response;
use futures::future::join_all;
use maud::{Html, html};
use synod_proto::history::PublishedMessage;
use synod_proto::ids::UnixMillis;
use synod_proto::v1;

use super::pager::{Pager, cut_to_page};
use super::{PAGE_SIZE, history, respond};
use crate::layout;
use crate::poller::{ClusterView, leader_response};
use crate::responses::decode;
use crate::state::ConsoleState;
use crate::story::{MessageFlag, message_title};
use crate::widgets::{Column, Row, card, empty, failure, prose, table, time};

/// Selects the log that a later page continues. The first page shows all.
#[derive(Default, serde::Deserialize)]
#[serde(default)]
pub(crate) struct LogSelection {
    /// 0 for the coordinator, which the databases follow.
    log: usize,
}

pub(crate) async fn page(
    State(console): State<Arc<ConsoleState>>,
    Query(selection): Query<LogSelection>,
    Query(pager): Query<Pager>,
) -> Response {
    let cluster = console.poller.cluster().await;
    let logs = (0..=console.outboxes.len()).filter(|log| pager.cursor().is_none() || *log == selection.log);
    let reading = Vec::from_iter(logs.map(|log| log_card(&console, &cluster, log, &pager)));
    let cards = Vec::from_iter(join_all(reading).await.into_iter().flatten());
    let body = html! {
        @for card in &cards { (card) }
        @if cards.is_empty() {
            section.card { (empty(
                "No operator actions",
                "An action such as aborting a transaction, discarding a message or adding a member is recorded here, \
                 with its author and reason.",
            )) }
        }
        p.footnote { (prose("The actions in a database are unknown unless it is named with `--database` or `--service`.")) }
    };
    let description = "Operator actions on the coordinator and on the services' databases, newest first.";
    respond(layout::AUDIT.page(&cluster, description, &body))
}

/// Returns `None` if the log is empty.
async fn log_card(console: &ConsoleState, cluster: &ClusterView, log: usize, pager: &Pager) -> Option<Html> {
    let request = v1::ListAuditRecordsRequest {
        before: pager.cursor().and_then(|cursor| cursor.parse().ok()),
        max_count: PAGE_SIZE + 1,
        gtid: None,
    };
    let (name, page) = match log.checked_sub(1).map(|index| &console.outboxes[index]) {
        Some(source) => (
            format!("the database {}", source.name),
            source.audit_log(request).await,
        ),
        None => {
            let reading = async { leader_response(cluster.admin()?.list_audit_records(request)).await };
            ("the coordinator".to_owned(), reading.await)
        }
    };
    let mut records = match page {
        Ok(page) if page.records.is_empty() && pager.cursor().is_none() => return None,
        Ok(page) => page.records,
        Err(error) => return Some(failure(&format!("the audit log of {name}"), &error)),
    };
    let next = cut_to_page(&mut records).map(|last| last.number.to_string());
    let columns = [
        Column::Text("Action"),
        Column::Number("Recorded"),
        Column::Number("Number"),
    ];
    let body = html! {
        (table(columns, records.into_iter().map(|record| row(log, record))))
        (pager.links(&format!("/audit?log={log}"), next))
    };
    Some(card(&format!("log-{log}"), &format!("On {name}"), "", &body))
}

fn row(log: usize, record: v1::AuditRecord) -> Row<3> {
    let deleted = record
        .deleted
        .into_iter()
        .filter_map(|message| decode::<PublishedMessage>(message).ok());
    Row {
        id: format!("record-{log}-{}", record.number),
        cells: [
            html! { (record.text) },
            time(UnixMillis(record.recorded_at_unix_ms)),
            html! { span.muted { (record.number) } },
        ],
        detail: html! { @for message in deleted {
            p { (MessageFlag::Discarded) " " (message_title(&message)) ", from the transaction " (history::link(message.gtid)) }
        } },
    }
}

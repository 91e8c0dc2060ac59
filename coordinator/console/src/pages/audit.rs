//! The coordinator's audit log.

use std::sync::Arc;

use axum::extract::{Query, State};
use axum::response::Response;
use maud::{Markup, html};
use synod_proto::v1;

use super::{PAGE_SIZE, respond};
use crate::poller::{ClusterView, leader_response};
use crate::widgets::{Column, Row, ago, empty, failure, table};
use crate::{ConsoleState, layout};

#[derive(serde::Deserialize)]
pub(crate) struct AuditCursor {
    before: Option<u64>,
}

pub(crate) async fn page(
    State(console): State<Arc<ConsoleState>>,
    Query(cursor): Query<AuditCursor>,
) -> Response {
    let cluster = console.poller.cluster().await;
    let body = records(&cluster, cursor.before).await;
    let body = body.unwrap_or_else(|error| failure("the audit log", &error));
    respond(layout::AUDIT.page(
        &cluster,
        "Operator actions on the coordinator, newest first.",
        &body,
    ))
}

async fn records(cluster: &ClusterView, before: Option<u64>) -> Result<Markup, String> {
    let request = v1::ListAuditRecordsRequest {
        before,
        max_count: PAGE_SIZE,
    };
    let page = leader_response(cluster.admin()?.list_audit_records(request)).await?;
    let row = |record: &v1::AuditRecord| Row {
        id: format!("record-{}", record.number),
        cells: [
            html! { (record.text) },
            ago(record.recorded_at_unix_ms),
            html! { span.muted { (record.number) } },
        ],
        detail: html! {},
    };
    let columns = [
        Column::Text("Action"),
        Column::Number("Recorded"),
        Column::Number("Number"),
    ];
    Ok(html! {
        section.card {
            @if page.records.is_empty() {
                (empty(
                    "No operator actions",
                    "Commands such as `synod txn resolve`, `synod lock release` and `synod member add` are recorded \
                     here, with their author and reason.",
                ))
            } @else {
                (table(columns, page.records.iter().map(row)))
            }
            @if let Some(before) = page.next_before {
                p.footnote { a href={ "/audit?before=" (before) } { "Older records" } }
            }
        }
    })
}

//! `synod audit`, `synod outbox audit` and `synod inbox audit`: the audit log of operator actions.

use super::client::{self, ClientArgs};
use super::exit::{CliError, ExitKind};
use super::output::{Listing, age, now_unix_ms, table};
use serde_json::{Value, json};
use synod_proto::v1;

#[derive(Debug, clap::Args)]
pub(super) struct AuditArgs {
    /// Show at most N rows.
    #[arg(long, value_name = "N", default_value_t = 100)]
    count: usize,
    #[command(flatten)]
    client: ClientArgs,
}

pub(super) fn run(args: &AuditArgs) -> Result<ExitKind, CliError> {
    let page = async |request: v1::ListAuditRecordsRequest| {
        client::call_leader(&args.client.endpoints, async |client| {
            client.admin.list_audit_records(request.clone()).await
        })
        .await
    };
    client::block_on(show(args.count, args.client.json, page))
}

/// Prints the newest audit records, fetching them with `page`.
pub(super) async fn show(
    count: usize,
    is_json: bool,
    mut page: impl AsyncFnMut(v1::ListAuditRecordsRequest) -> Result<v1::ListAuditRecordsResponse, CliError>,
) -> Result<ExitKind, CliError> {
    let listed = Listing::collect(count, None, async |before, max_count| {
        let reply = page(v1::ListAuditRecordsRequest {
            before,
            max_count,
            gtid: None,
        })
        .await?;
        Ok((reply.records, reply.next_before.map(Some)))
    })
    .await?;
    let record = |record: &v1::AuditRecord| {
        json!({
            "number": record.number,
            "recorded_at_unix_ms": record.recorded_at_unix_ms,
            "text": record.text,
        })
    };
    let now = now_unix_ms();
    let row = |record: &v1::AuditRecord| {
        vec![
            record.number.to_string(),
            age(now, record.recorded_at_unix_ms),
            record.text.clone(),
        ]
    };
    let found = json!({ "records": listed.rows.iter().map(record).collect::<Value>() });
    let text = table(&["NUMBER", "RECORDED", "TEXT"], listed.rows.iter().map(row));
    listed.show(is_json, found, &text, |_| None)
}

//! `synod records`, `synod outbox records` and `synod inbox records`: what operators did, and why.

use super::client::{self, Asked};
use super::exit::{Exit, Failure};
use super::output::{Listed, age, now_unix_ms, table};
use super::service::Service;
use serde_json::{Value, json};
use synod_proto::v1;

#[derive(Debug, clap::Args)]
pub(super) struct Records {
    /// Show at most N rows.
    #[arg(long, value_name = "N", default_value_t = 100)]
    pub(super) count: usize,
    #[command(flatten)]
    pub(super) service: Service,
}

#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Show at most N rows.
    #[arg(long, value_name = "N", default_value_t = 100)]
    count: usize,
    #[command(flatten)]
    asked: Asked,
}

pub(super) fn run(args: &Args) -> Result<Exit, Failure> {
    let page = async |request: v1::RecordsRequest| {
        client::at_leader(&args.asked.endpoints, async |client| {
            client.coordinator.records(request).await
        })
        .await
    };
    client::block_on(show(args.count, args.asked.json, page))
}

/// Shows the latest records, which `page` returns page by page.
pub(super) async fn show(
    count: usize,
    is_json: bool,
    mut page: impl AsyncFnMut(v1::RecordsRequest) -> Result<v1::RecordsReply, Failure>,
) -> Result<Exit, Failure> {
    let listed = Listed::collect(count, None, async |before, count_max| {
        let reply = page(v1::RecordsRequest { before, count_max }).await?;
        Ok((reply.records, reply.next_before.map(Some)))
    })
    .await?;
    let record = |record: &v1::OperatorRecord| {
        json!({
            "number": record.number,
            "recorded_at_unix_ms": record.recorded_at_unix_ms,
            "text": record.text,
        })
    };
    let now = now_unix_ms();
    let row = |record: &v1::OperatorRecord| {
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

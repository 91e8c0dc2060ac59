//! `synod outbox status`: prints the size of a service's outbox and the progress of each consumer.

use super::super::exit::{CliError, ExitKind};
use super::super::output::{present, show, table};
use super::super::service::{ServiceEndpointArgs, uuid};
use super::call_admin;
use serde_json::{Value, json};
use synod_proto::v1;

pub(super) fn run(service: &ServiceEndpointArgs) -> Result<ExitKind, CliError> {
    let status = call_admin(service, async |client| {
        client.status(v1::OutboxStatusRequest {}).await
    })?;
    let consumer = |one: &v1::ConsumerStatus| {
        json!({
            "consumer": one.consumer,
            // Null if the service no longer configures this consumer.
            "endpoint": present(&one.endpoint),
            "topics": one.topics,
            "watermark": one.watermark,
            "undelivered_count": one.undelivered_count,
            "dead_count": one.dead_count,
            "last_error": present(&one.last_error),
        })
    };
    let found = json!({
        "source": uuid(&status.source),
        "source_name": present(&status.source_name),
        "next_position": status.next_position,
        "stored_count": status.stored_count,
        "scheduled_count": status.scheduled_count,
        "consumers": status.consumers.iter().map(consumer).collect::<Value>(),
    });
    show(service.json, &found, &render_text(&status))
}

fn render_text(status: &v1::OutboxStatusResponse) -> String {
    let or_dash = |text: &str| present(text).unwrap_or("-").to_owned();
    let row = |one: &v1::ConsumerStatus| {
        vec![
            one.consumer.clone(),
            or_dash(&one.endpoint),
            or_dash(&one.topics.join(", ")),
            one.watermark.to_string(),
            one.undelivered_count.to_string(),
            one.dead_count.to_string(),
            or_dash(&one.last_error),
        ]
    };
    let header = [
        "CONSUMER",
        "ENDPOINT",
        "TOPICS",
        "WATERMARK",
        "UNDELIVERED",
        "DEAD",
        "LAST ERROR",
    ];
    format!(
        "outbox {}: {} messages stored (once for each consumer), {} scheduled, next position {}\n{}",
        present(&status.source_name).map_or_else(|| uuid(&status.source), str::to_owned),
        status.stored_count,
        status.scheduled_count,
        status.next_position,
        table(&header, status.consumers.iter().map(row))
    )
}

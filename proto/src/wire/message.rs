//! Conversions for the delivery protocol between a relay and an inbox.

use super::{MalformedMessage, MalformedReason, bytes_limited, limited, malformed, read_list, text, unknown};
use crate::ids::UnixMillis;
use crate::limits::{
    MAX_DELIVERIES_PER_REQUEST, MAX_HEADER_BYTES, MAX_HEADERS, MAX_MESSAGE_BODY_BYTES, MAX_MESSAGE_ID_BYTES,
    MAX_MESSAGE_KEY_BYTES, MAX_MESSAGE_TIME_MS, MAX_TOPIC_BYTES,
};
use crate::message::{Delivery, SendError, SendErrorKind, header_bytes};
use crate::text::truncate_text;
use crate::v1;

/// Runs of one topic, addressed to an inbox.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeliverRequest {
    /// The name that the inbox must have.
    pub inbox: String,
    /// The topic of every message.
    pub topic: String,
    /// Each run has at least one message, and all its messages have the same key.
    pub runs: Vec<Vec<Delivery>>,
}

/// The results of some runs of a [`DeliverRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeliverResponse {
    pub results: Vec<RunResult>,
}

/// The result of one run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RunResult {
    /// Index into [`DeliverRequest::runs`]. The receiver must check its range, and that of the delivered count.
    pub index: usize,
    pub result: Result<(), SendError>,
}

/// Checks a message against the limits. A sender calls it so that one message cannot invalidate a whole request.
///
/// # Errors
/// Names the first field that an inbox would reject.
pub fn check_delivery(delivery: &Delivery) -> Result<(), MalformedMessage> {
    const HEADERS: &str = "MessageDelivery.headers";
    check_name("MessageDelivery.source", &delivery.source, MAX_MESSAGE_ID_BYTES)?;
    check_name("MessageDelivery.id", &delivery.id, MAX_MESSAGE_ID_BYTES)?;
    bytes_limited("MessageRun.key", delivery.key.len(), MAX_MESSAGE_KEY_BYTES)?;
    limited(HEADERS, "headers", delivery.headers.len(), MAX_HEADERS)?;
    bytes_limited(HEADERS, header_bytes(&delivery.headers), MAX_HEADER_BYTES)?;
    bytes_limited(
        "MessageDelivery.body",
        delivery.body.len(),
        MAX_MESSAGE_BODY_BYTES,
    )?;
    match delivery.time {
        Some(UnixMillis(time)) if time > MAX_MESSAGE_TIME_MS => {
            let time = i64::try_from(time).unwrap_or(i64::MAX);
            Err(unknown("MessageDelivery.time_unix_ms", time))
        }
        _ => Ok(()),
    }
}

/// Returns an upper bound on the bytes that a message adds to an encoded request.
#[must_use]
pub fn max_encoded_bytes(delivery: &Delivery) -> usize {
    // Tags, lengths and numbers, including those of a run.
    delivery.byte_count() + 64 + 16 * delivery.headers.len()
}

fn check_name(field: &'static str, name: &str, max_bytes: usize) -> Result<(), MalformedMessage> {
    if name.is_empty() {
        return Err(malformed(field, MalformedReason::Missing));
    }
    // PostgreSQL cannot store NUL in text.
    if name.contains('\0') {
        return Err(malformed(field, MalformedReason::InvalidName));
    }
    bytes_limited(field, name.len(), max_bytes)
}

impl TryFrom<v1::DeliverRequest> for DeliverRequest {
    type Error = MalformedMessage;

    fn try_from(wire: v1::DeliverRequest) -> Result<Self, MalformedMessage> {
        let v1::DeliverRequest { inbox, topic, runs } = wire;
        check_name("DeliverRequest.inbox", &inbox, MAX_TOPIC_BYTES)?;
        check_name("DeliverRequest.topic", &topic, MAX_TOPIC_BYTES)?;
        let count = runs.iter().map(|run| run.messages.len()).sum();
        limited(
            "DeliverRequest.runs",
            "messages",
            count,
            MAX_DELIVERIES_PER_REQUEST,
        )?;
        let runs = runs.into_iter().map(|run| read_run(&topic, run));
        let runs = runs.collect::<Result<_, _>>()?;
        Ok(Self { inbox, topic, runs })
    }
}

fn read_run(topic: &str, run: v1::MessageRun) -> Result<Vec<Delivery>, MalformedMessage> {
    if run.messages.is_empty() {
        return Err(malformed("MessageRun.messages", MalformedReason::Missing));
    }
    let read = |wire: v1::MessageDelivery| {
        let delivery = Delivery {
            source: wire.source,
            id: wire.id,
            topic: topic.to_owned(),
            key: run.key.clone(),
            headers: wire.headers.into_iter().collect(),
            body: wire.body,
            time: wire.time_unix_ms.map(UnixMillis),
            attempt: wire.attempt,
            is_forced: wire.is_forced,
            is_id_trusted: false,
        };
        check_delivery(&delivery)?;
        Ok(delivery)
    };
    run.messages.into_iter().map(read).collect()
}

impl From<DeliverRequest> for v1::DeliverRequest {
    fn from(request: DeliverRequest) -> Self {
        let write_run = |run: Vec<Delivery>| v1::MessageRun {
            key: run.first().map(|first| first.key.clone()).unwrap_or_default(),
            messages: run.into_iter().map(Into::into).collect(),
        };
        Self {
            inbox: request.inbox,
            topic: request.topic,
            runs: request.runs.into_iter().map(write_run).collect(),
        }
    }
}

impl From<Delivery> for v1::MessageDelivery {
    fn from(delivery: Delivery) -> Self {
        Self {
            source: delivery.source,
            id: delivery.id,
            headers: delivery.headers.into_iter().collect(),
            body: delivery.body,
            time_unix_ms: delivery.time.map(|time| time.0),
            attempt: delivery.attempt,
            is_forced: delivery.is_forced,
        }
    }
}

impl TryFrom<v1::DeliverResponse> for DeliverResponse {
    type Error = MalformedMessage;

    fn try_from(wire: v1::DeliverResponse) -> Result<Self, MalformedMessage> {
        const FIELD: &str = "DeliverResponse.results";
        let results = read_list(FIELD, "results", wire.results, MAX_DELIVERIES_PER_REQUEST)?;
        Ok(Self { results })
    }
}

impl TryFrom<v1::RunResult> for RunResult {
    type Error = MalformedMessage;

    fn try_from(wire: v1::RunResult) -> Result<Self, MalformedMessage> {
        let result = match wire.error {
            None => Ok(()),
            Some(error) => Err(read_error(error)?),
        };
        let index = wire.index as usize;
        Ok(Self { index, result })
    }
}

fn read_error(wire: v1::RunError) -> Result<SendError, MalformedMessage> {
    let kind = match wire.kind() {
        v1::RunErrorKind::Unspecified => return Err(unknown("RunError.kind", wire.kind)),
        v1::RunErrorKind::Unavailable => SendErrorKind::Unavailable,
        v1::RunErrorKind::Interrupted => SendErrorKind::Interrupted,
        v1::RunErrorKind::Rejected => SendErrorKind::Rejected,
        v1::RunErrorKind::Permanent => SendErrorKind::Permanent,
    };
    Ok(SendError {
        max_backoff: None,
        is_timeout: wire.is_timeout,
        delivered_count: wire.delivered_count as usize,
        kind,
        reason: text("RunError.reason", wire.reason)?,
    })
}

impl From<DeliverResponse> for v1::DeliverResponse {
    fn from(response: DeliverResponse) -> Self {
        let write = |run: RunResult| v1::RunResult {
            index: u32::try_from(run.index).unwrap_or(u32::MAX),
            error: run.result.err().map(Into::into),
        };
        let results = response.results.into_iter().map(write).collect();
        Self { results }
    }
}

impl From<SendError> for v1::RunError {
    fn from(error: SendError) -> Self {
        let kind = match error.kind {
            SendErrorKind::Unavailable => v1::RunErrorKind::Unavailable,
            SendErrorKind::Interrupted => v1::RunErrorKind::Interrupted,
            SendErrorKind::Rejected => v1::RunErrorKind::Rejected,
            SendErrorKind::Permanent => v1::RunErrorKind::Permanent,
        };
        Self {
            delivered_count: u32::try_from(error.delivered_count).unwrap_or(u32::MAX),
            kind: kind.into(),
            is_timeout: error.is_timeout,
            reason: truncate_text(error.reason),
        }
    }
}

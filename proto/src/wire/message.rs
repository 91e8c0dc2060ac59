//! Conversions for relay and inbox frames.

use super::{
    MalformedMessage, MalformedReason, bytes_limited, limited, malformed, optional_cluster_id, present,
    read_list, resource, text, unknown, uuid_bytes,
};
use crate::ids::{MessageId, Position, SendId, Sequence, UnixMillis};
use crate::limits::{
    MAX_DELIVERIES_PER_FRAME, MAX_HEADER_BYTES, MAX_HEADERS, MAX_MESSAGE_BODY_BYTES, MAX_MESSAGE_KEY_BYTES,
    MAX_TOPIC_BYTES, MAX_UNSETTLED,
};
use crate::message::{
    DeliveryResponse, DeliveryResult, InboxFrame, InboxWelcome, MessageDelivery, OutboxWatermark, RelayFrame,
    RelayHello,
};
use crate::text::truncate_text;
use crate::v1;
use crate::v1::delivery_response::Result as WireResult;
use crate::v1::inbox_frame::Frame as FromInbox;
use crate::v1::relay_frame::Frame as FromRelay;

const EMPTY_RESULT: v1::EmptyResult = v1::EmptyResult {};

fn name(field: &'static str, value: String) -> Result<String, MalformedMessage> {
    if value.is_empty() {
        return Err(malformed(field, MalformedReason::Missing));
    }
    bytes_limited(field, value.len(), MAX_TOPIC_BYTES)?;
    Ok(value)
}

/// Reads a position; positions start at 1.
fn position(field: &'static str, value: u64) -> Result<Position, MalformedMessage> {
    if value == 0 {
        return Err(unknown(field, 0));
    }
    Ok(Position(value))
}

impl TryFrom<v1::RelayFrame> for RelayFrame {
    type Error = MalformedMessage;

    fn try_from(wire: v1::RelayFrame) -> Result<Self, MalformedMessage> {
        Ok(match present("RelayFrame.frame", wire.frame)? {
            FromRelay::Hello(hello) => Self::Hello(RelayHello {
                source: resource("RelayHello.source", &hello.source)?,
                cluster_id: optional_cluster_id("RelayHello.cluster_id", hello.cluster_id.as_ref())?,
                consumer: name("RelayHello.consumer", hello.consumer)?,
            }),
            FromRelay::Batch(batch) => {
                const FIELD: &str = "DeliveryBatch.deliveries";
                Self::Deliver(read_list(
                    FIELD,
                    "deliveries",
                    batch.deliveries,
                    MAX_DELIVERIES_PER_FRAME,
                )?)
            }
            FromRelay::Watermark(watermark) => {
                const FIELD: &str = "OutboxWatermark.unsettled";
                limited(FIELD, "positions", watermark.unsettled.len(), MAX_UNSETTLED)?;
                let mut unsettled: Vec<_> = watermark.unsettled.into_iter().map(Position).collect();
                // The list is binary-searched, and the sender may not have sorted it.
                unsettled.sort_unstable();
                Self::Watermark(OutboxWatermark {
                    up_to: position("OutboxWatermark.up_to", watermark.up_to)?,
                    unsettled,
                })
            }
        })
    }
}

impl TryFrom<v1::MessageDelivery> for MessageDelivery {
    type Error = MalformedMessage;

    fn try_from(wire: v1::MessageDelivery) -> Result<Self, MalformedMessage> {
        const HEADERS: &str = "MessageDelivery.headers";
        bytes_limited("MessageDelivery.key", wire.key.len(), MAX_MESSAGE_KEY_BYTES)?;
        bytes_limited("MessageDelivery.body", wire.body.len(), MAX_MESSAGE_BODY_BYTES)?;
        limited(HEADERS, "headers", wire.headers.len(), MAX_HEADERS)?;
        let header_bytes = wire
            .headers
            .iter()
            .map(|(name, value)| name.len() + value.len())
            .sum();
        bytes_limited(HEADERS, header_bytes, MAX_HEADER_BYTES)?;
        Ok(Self {
            id: MessageId(uuid_bytes("MessageDelivery.id", &wire.id)?),
            position: position("MessageDelivery.position", wire.position)?,
            send_id: SendId(wire.send_id),
            attempt: wire.attempt,
            previous: match wire.previous {
                None => None,
                Some(previous) => Some(position("MessageDelivery.previous", previous)?),
            },
            topic: name("MessageDelivery.topic", wire.topic)?,
            key: wire.key,
            sequence: Sequence(wire.sequence),
            headers: wire.headers.into_iter().collect(),
            body: wire.body,
            published_at: UnixMillis(wire.published_at_unix_ms),
        })
    }
}

impl From<RelayFrame> for v1::RelayFrame {
    fn from(frame: RelayFrame) -> Self {
        let frame = match frame {
            RelayFrame::Hello(hello) => FromRelay::Hello(v1::RelayHello {
                source: hello.source.into(),
                cluster_id: hello.cluster_id.map(Into::into),
                consumer: hello.consumer,
            }),
            RelayFrame::Deliver(deliveries) => FromRelay::Batch(v1::DeliveryBatch {
                deliveries: deliveries.into_iter().map(Into::into).collect(),
            }),
            RelayFrame::Watermark(watermark) => FromRelay::Watermark(v1::OutboxWatermark {
                up_to: watermark.up_to.0,
                unsettled: watermark
                    .unsettled
                    .into_iter()
                    .map(|position| position.0)
                    .collect(),
            }),
        };
        Self { frame: Some(frame) }
    }
}

impl From<MessageDelivery> for v1::MessageDelivery {
    fn from(delivery: MessageDelivery) -> Self {
        Self {
            id: delivery.id.into(),
            position: delivery.position.0,
            send_id: delivery.send_id.0,
            attempt: delivery.attempt,
            previous: delivery.previous.map(|position| position.0),
            topic: delivery.topic,
            key: delivery.key,
            sequence: delivery.sequence.0,
            headers: delivery.headers.into_iter().collect(),
            body: delivery.body,
            published_at_unix_ms: delivery.published_at.0,
        }
    }
}

impl TryFrom<v1::InboxFrame> for InboxFrame {
    type Error = MalformedMessage;

    fn try_from(wire: v1::InboxFrame) -> Result<Self, MalformedMessage> {
        Ok(match present("InboxFrame.frame", wire.frame)? {
            FromInbox::Welcome(welcome) => Self::Welcome(InboxWelcome {
                resource: resource("InboxWelcome.resource", &welcome.resource)?,
                watermark: Position(welcome.watermark),
                highest_applied: Position(welcome.highest_applied),
            }),
            FromInbox::Responses(responses) => {
                const FIELD: &str = "DeliveryResponses.responses";
                Self::Responses(read_list(
                    FIELD,
                    "responses",
                    responses.responses,
                    MAX_DELIVERIES_PER_FRAME,
                )?)
            }
            FromInbox::WatermarkAcked(up_to) => Self::WatermarkAcked(Position(up_to)),
        })
    }
}

impl TryFrom<v1::DeliveryResponse> for DeliveryResponse {
    type Error = MalformedMessage;

    fn try_from(wire: v1::DeliveryResponse) -> Result<Self, MalformedMessage> {
        Ok(Self {
            position: position("DeliveryResponse.position", wire.position)?,
            send_id: SendId(wire.send_id),
            result: match present("DeliveryResponse.result", wire.result)? {
                WireResult::Applied(_) => DeliveryResult::Applied,
                WireResult::Duplicate(_) => DeliveryResult::Duplicate,
                WireResult::Failed(failed) => DeliveryResult::Failed {
                    text: text("DeliveryResponse.failed", failed)?,
                },
                WireResult::Gap(missing) => DeliveryResult::Gap {
                    missing: position("DeliveryResponse.gap", missing)?,
                },
                WireResult::Stale(_) => DeliveryResult::Stale,
                WireResult::Busy(busy) => DeliveryResult::Busy {
                    text: text("DeliveryResponse.busy", busy)?,
                },
            },
        })
    }
}

impl From<InboxFrame> for v1::InboxFrame {
    fn from(frame: InboxFrame) -> Self {
        let frame = match frame {
            InboxFrame::Welcome(welcome) => FromInbox::Welcome(v1::InboxWelcome {
                resource: welcome.resource.into(),
                watermark: welcome.watermark.0,
                highest_applied: welcome.highest_applied.0,
            }),
            InboxFrame::Responses(responses) => FromInbox::Responses(v1::DeliveryResponses {
                responses: responses.into_iter().map(Into::into).collect(),
            }),
            InboxFrame::WatermarkAcked(watermark) => FromInbox::WatermarkAcked(watermark.0),
        };
        Self { frame: Some(frame) }
    }
}

impl From<DeliveryResponse> for v1::DeliveryResponse {
    fn from(response: DeliveryResponse) -> Self {
        let result = match response.result {
            DeliveryResult::Applied => WireResult::Applied(EMPTY_RESULT),
            DeliveryResult::Duplicate => WireResult::Duplicate(EMPTY_RESULT),
            DeliveryResult::Failed { text } => WireResult::Failed(truncate_text(text)),
            DeliveryResult::Gap { missing } => WireResult::Gap(missing.0),
            DeliveryResult::Stale => WireResult::Stale(EMPTY_RESULT),
            DeliveryResult::Busy { text } => WireResult::Busy(truncate_text(text)),
        };
        Self {
            position: response.position.0,
            send_id: response.send_id.0,
            result: Some(result),
        }
    }
}

//! What relays and inboxes say, from the wire and back.

use super::{
    Malformed, Reason, bytes_limited, limited, malformed, optional_lineage, present, read_list, resource,
    sixteen, text, unknown,
};
use crate::ids::{Fence, MessageId, Position, Sequence, UnixMillis};
use crate::limits::{
    DELIVERY_COUNT_MAX, HEADER_BYTES_MAX, HEADER_COUNT_MAX, MESSAGE_BODY_BYTES_MAX, MESSAGE_KEY_BYTES_MAX,
    TOPIC_BYTES_MAX, UNSETTLED_COUNT_MAX,
};
use crate::message::{Answer, Answered, Delivery, Hello, InboxFrame, RelayFrame, Watermark, Welcome};
use crate::text::clip_text;
use crate::v1;
use crate::v1::delivery_answer::Answer as WireAnswer;
use crate::v1::inbox_frame::Frame as FromInbox;
use crate::v1::relay_frame::Frame as FromRelay;

const NOTHING: v1::Nothing = v1::Nothing {};

fn name(field: &'static str, value: String) -> Result<String, Malformed> {
    if value.is_empty() {
        return Err(malformed(field, Reason::Missing));
    }
    bytes_limited(field, value.len(), TOPIC_BYTES_MAX)?;
    Ok(value)
}

/// Positions count from 1.
fn position(field: &'static str, value: u64) -> Result<Position, Malformed> {
    if value == 0 {
        return Err(unknown(field, 0));
    }
    Ok(Position(value))
}

impl TryFrom<v1::RelayFrame> for RelayFrame {
    type Error = Malformed;

    fn try_from(wire: v1::RelayFrame) -> Result<Self, Malformed> {
        Ok(match present("RelayFrame.frame", wire.frame)? {
            FromRelay::Hello(hello) => Self::Hello(Hello {
                source: resource("RelayHello.source", &hello.source)?,
                lineage: optional_lineage("RelayHello.lineage", hello.lineage.as_ref())?,
                consumer: name("RelayHello.consumer", hello.consumer)?,
            }),
            FromRelay::Batch(batch) => {
                const FIELD: &str = "DeliveryBatch.deliveries";
                Self::Deliver(read_list(
                    FIELD,
                    "deliveries",
                    batch.deliveries,
                    DELIVERY_COUNT_MAX,
                )?)
            }
            FromRelay::Watermark(watermark) => {
                const FIELD: &str = "OutboxWatermark.unsettled";
                limited(FIELD, "positions", watermark.unsettled.len(), UNSETTLED_COUNT_MAX)?;
                let mut unsettled: Vec<_> = watermark.unsettled.into_iter().map(Position).collect();
                // The list is searched by its order, which the sender may have got wrong.
                unsettled.sort_unstable();
                Self::Watermark(Watermark {
                    up_to: position("OutboxWatermark.up_to", watermark.up_to)?,
                    unsettled,
                })
            }
        })
    }
}

impl TryFrom<v1::MessageDelivery> for Delivery {
    type Error = Malformed;

    fn try_from(wire: v1::MessageDelivery) -> Result<Self, Malformed> {
        const HEADERS: &str = "MessageDelivery.headers";
        bytes_limited("MessageDelivery.key", wire.key.len(), MESSAGE_KEY_BYTES_MAX)?;
        bytes_limited("MessageDelivery.body", wire.body.len(), MESSAGE_BODY_BYTES_MAX)?;
        limited(HEADERS, "headers", wire.headers.len(), HEADER_COUNT_MAX)?;
        let header_bytes = wire
            .headers
            .iter()
            .map(|(name, value)| name.len() + value.len())
            .sum();
        bytes_limited(HEADERS, header_bytes, HEADER_BYTES_MAX)?;
        Ok(Self {
            id: MessageId(sixteen("MessageDelivery.id", &wire.id)?),
            position: position("MessageDelivery.position", wire.position)?,
            fence: Fence(wire.fence),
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
                lineage: hello.lineage.map(Into::into),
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

impl From<Delivery> for v1::MessageDelivery {
    fn from(delivery: Delivery) -> Self {
        Self {
            id: delivery.id.into(),
            position: delivery.position.0,
            fence: delivery.fence.0,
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
    type Error = Malformed;

    fn try_from(wire: v1::InboxFrame) -> Result<Self, Malformed> {
        Ok(match present("InboxFrame.frame", wire.frame)? {
            FromInbox::Welcome(welcome) => Self::Welcome(Welcome {
                resource: resource("InboxWelcome.resource", &welcome.resource)?,
                watermark: Position(welcome.watermark),
                highest_applied: Position(welcome.highest_applied),
            }),
            FromInbox::Answers(answers) => {
                const FIELD: &str = "DeliveryAnswers.answers";
                Self::Answers(read_list(FIELD, "answers", answers.answers, DELIVERY_COUNT_MAX)?)
            }
            FromInbox::WatermarkReached(up_to) => Self::WatermarkReached(Position(up_to)),
        })
    }
}

impl TryFrom<v1::DeliveryAnswer> for Answered {
    type Error = Malformed;

    fn try_from(wire: v1::DeliveryAnswer) -> Result<Self, Malformed> {
        Ok(Self {
            position: position("DeliveryAnswer.position", wire.position)?,
            fence: Fence(wire.fence),
            answer: match present("DeliveryAnswer.answer", wire.answer)? {
                WireAnswer::Applied(_) => Answer::Applied,
                WireAnswer::Duplicate(_) => Answer::Duplicate,
                WireAnswer::Failed(failed) => Answer::Failed {
                    text: text("DeliveryAnswer.failed", failed)?,
                },
                WireAnswer::Gap(missing) => Answer::Gap {
                    missing: position("DeliveryAnswer.gap", missing)?,
                },
                WireAnswer::Stale(_) => Answer::Stale,
                WireAnswer::Busy(busy) => Answer::Busy {
                    text: text("DeliveryAnswer.busy", busy)?,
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
            InboxFrame::Answers(answers) => FromInbox::Answers(v1::DeliveryAnswers {
                answers: answers.into_iter().map(Into::into).collect(),
            }),
            InboxFrame::WatermarkReached(watermark) => FromInbox::WatermarkReached(watermark.0),
        };
        Self { frame: Some(frame) }
    }
}

impl From<Answered> for v1::DeliveryAnswer {
    fn from(answered: Answered) -> Self {
        let answer = match answered.answer {
            Answer::Applied => WireAnswer::Applied(NOTHING),
            Answer::Duplicate => WireAnswer::Duplicate(NOTHING),
            Answer::Failed { text } => WireAnswer::Failed(clip_text(text)),
            Answer::Gap { missing } => WireAnswer::Gap(missing.0),
            Answer::Stale => WireAnswer::Stale(NOTHING),
            Answer::Busy { text } => WireAnswer::Busy(clip_text(text)),
        };
        Self {
            position: answered.position.0,
            fence: answered.fence.0,
            answer: Some(answer),
        }
    }
}

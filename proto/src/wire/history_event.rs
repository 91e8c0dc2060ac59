//! Conversions for the events that follow a transaction's outcome.

use super::{MalformedMessage, bytes_limited, gtid, present, unknown, uuid_bytes};
use crate::history::{DeliveryReport, HistoryEvent, HistoryEventKind, MessagePurpose, PublishedMessage};
use crate::ids::{MessageId, UnixMillis};
use crate::limits::MAX_TOPIC_BYTES;
use crate::v1;
use crate::v1::history_event::Kind as WireKind;

impl From<HistoryEvent> for v1::HistoryEvent {
    fn from(event: HistoryEvent) -> Self {
        Self {
            database: Some(event.database.into()),
            at_unix_ms: event.at.0,
            kind: Some(match event.kind {
                HistoryEventKind::BranchCommitted(branch) => WireKind::BranchCommitted(branch.into()),
                HistoryEventKind::Delivered(message) => WireKind::Delivered((*message).into()),
            }),
        }
    }
}

impl TryFrom<v1::HistoryEvent> for HistoryEvent {
    type Error = MalformedMessage;

    fn try_from(wire: v1::HistoryEvent) -> Result<Self, MalformedMessage> {
        Ok(Self {
            database: present("HistoryEvent.database", wire.database)?.try_into()?,
            at: UnixMillis(wire.at_unix_ms),
            kind: match present("HistoryEvent.kind", wire.kind)? {
                WireKind::BranchCommitted(branch) => HistoryEventKind::BranchCommitted(branch.try_into()?),
                WireKind::Delivered(message) => HistoryEventKind::Delivered(Box::new(message.try_into()?)),
            },
        })
    }
}

impl From<DeliveryReport> for v1::DeliveryReport {
    fn from(report: DeliveryReport) -> Self {
        Self {
            message: Some(report.message.into()),
            age_ms: report.age_ms,
        }
    }
}

impl TryFrom<v1::DeliveryReport> for DeliveryReport {
    type Error = MalformedMessage;

    fn try_from(wire: v1::DeliveryReport) -> Result<Self, MalformedMessage> {
        Ok(Self {
            message: present("DeliveryReport.message", wire.message)?.try_into()?,
            age_ms: wire.age_ms,
        })
    }
}

impl From<PublishedMessage> for v1::PublishedMessage {
    fn from(message: PublishedMessage) -> Self {
        Self {
            gtid: message.gtid.into(),
            id: message.id.into(),
            consumer: message.consumer,
            topic: message.topic,
            purpose: i32::from(match message.purpose {
                MessagePurpose::Application => v1::MessagePurpose::Application,
                MessagePurpose::Confirm => v1::MessagePurpose::Confirm,
                MessagePurpose::Cancel => v1::MessagePurpose::Cancel,
            }),
        }
    }
}

impl TryFrom<v1::PublishedMessage> for PublishedMessage {
    type Error = MalformedMessage;

    fn try_from(wire: v1::PublishedMessage) -> Result<Self, MalformedMessage> {
        bytes_limited("PublishedMessage.consumer", wire.consumer.len(), MAX_TOPIC_BYTES)?;
        bytes_limited("PublishedMessage.topic", wire.topic.len(), MAX_TOPIC_BYTES)?;
        Ok(Self {
            gtid: gtid("PublishedMessage.gtid", &wire.gtid)?,
            id: MessageId(uuid_bytes("PublishedMessage.id", &wire.id)?),
            consumer: wire.consumer,
            topic: wire.topic,
            purpose: match v1::MessagePurpose::try_from(wire.purpose) {
                Ok(v1::MessagePurpose::Application) => MessagePurpose::Application,
                Ok(v1::MessagePurpose::Confirm) => MessagePurpose::Confirm,
                Ok(v1::MessagePurpose::Cancel) => MessagePurpose::Cancel,
                Err(_) => return Err(unknown("PublishedMessage.purpose", wire.purpose)),
            },
        })
    }
}

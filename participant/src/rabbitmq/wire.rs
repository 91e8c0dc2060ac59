//! Converts between deliveries and AMQP messages.

use lapin::BasicProperties;
use lapin::message::Delivery as AmqpMessage;
use lapin::types::{AMQPValue, FieldTable, ShortString};

use super::connection::short_string;
use crate::cloudevents::SourceOptions;
use crate::cloudevents::wire::{self, BrokerMessage, CONTENT_TYPE};
use crate::outbox::Delivery;
use crate::random::random_id;

const ATTRIBUTE_PREFIX: &str = "ce-";

/// The delivery mode of a message that is written to disk.
const PERSISTENT: u8 = 2;

/// Returns the properties of a message. Its body is unchanged.
pub(super) fn encode(message: &Delivery) -> lapin::Result<BasicProperties> {
    let mut properties = BasicProperties::default()
        .with_delivery_mode(PERSISTENT)
        .with_message_id(short_string(&message.id)?);
    if let Ok(event_type) = short_string(message.event_type()) {
        properties = properties.with_type(event_type);
    }
    let mut headers = FieldTable::default();
    let mut encoded = Vec::new();
    wire::encode(ATTRIBUTE_PREFIX, message, |name, value| {
        encoded.push((name.to_owned(), value.to_owned()));
    });
    for (name, value) in encoded {
        if name == CONTENT_TYPE && lapin::types::is_sendable_short_string(&value) {
            properties = properties.with_content_type(value.into());
        } else {
            headers.insert(short_string(&name)?, AMQPValue::LongString(value.into()));
        }
    }
    Ok(properties.with_headers(headers))
}

/// Converts a message from any producer.
pub(super) fn decode(message: AmqpMessage, queue: &str, options: &SourceOptions) -> Delivery {
    let properties = &message.properties;
    let text_properties = [
        (CONTENT_TYPE, properties.content_type()),
        ("content-encoding", properties.content_encoding()),
        ("correlation-id", properties.correlation_id()),
        ("reply-to", properties.reply_to()),
        ("user-id", properties.user_id()),
        ("app-id", properties.app_id()),
        ("type", properties.kind()),
    ];
    let text_properties = (text_properties.into_iter())
        .filter_map(|(name, value)| Some((name.to_owned(), value.as_ref()?.as_str().into())));
    let headers = properties.headers().iter().flatten();
    let headers = headers.map(|(name, value)| (name.to_string(), header_value(value)));
    let routing_key = ("routing-key".to_owned(), message.routing_key.as_str().into());
    let mut headers: Vec<(String, Vec<u8>)> = headers.chain(text_properties).chain([routing_key]).collect();
    // A message from an outbox repeats two attributes, and should arrive with the headers that it was published with.
    for (repetition, attribute) in [("type", "ce-type"), ("routing-key", "ce-synodtopic")] {
        let original = headers.iter().find(|(name, _)| name == attribute).cloned();
        headers.retain(|(name, value)| {
            name != repetition || original.as_ref().is_none_or(|(_, original)| original != value)
        });
    }
    let message = BrokerMessage {
        origin: queue.to_owned(),
        headers,
        message_id: properties.message_id().as_ref().map(ShortString::to_string),
        // A message has no position in its queue.
        placeholder_id: format!("unidentified-{:032x}", u128::from_be_bytes(random_id())),
        body: Some(message.data.into()),
        ..BrokerMessage::default()
    };
    wire::decode(message, options)
}

/// Returns the number of earlier deliveries, which only a quorum queue counts.
pub(super) fn delivery_count(message: &AmqpMessage) -> i64 {
    let headers = message.properties.headers().as_ref();
    let count = headers.and_then(|headers| headers.inner().get("x-delivery-count"));
    count.and_then(AMQPValue::as_long_long_int).unwrap_or(0)
}

fn header_value(value: &AMQPValue) -> Vec<u8> {
    match value {
        AMQPValue::LongString(text) => text.as_bytes().to_vec(),
        AMQPValue::ByteArray(bytes) => bytes.as_slice().to_vec(),
        AMQPValue::Void => Vec::new(),
        other => format_value(other).into_bytes(),
    }
}

/// Formats a value in a JSON-like notation.
fn format_value(value: &AMQPValue) -> String {
    match value {
        AMQPValue::Boolean(value) => value.to_string(),
        AMQPValue::ShortShortInt(number) => number.to_string(),
        AMQPValue::ShortShortUInt(number) => number.to_string(),
        AMQPValue::ShortInt(number) => number.to_string(),
        AMQPValue::ShortUInt(number) => number.to_string(),
        AMQPValue::LongInt(number) => number.to_string(),
        AMQPValue::LongUInt(number) => number.to_string(),
        AMQPValue::LongLongInt(number) => number.to_string(),
        AMQPValue::Timestamp(seconds) => seconds.to_string(),
        AMQPValue::Float(number) => number.to_string(),
        AMQPValue::Double(number) => number.to_string(),
        AMQPValue::DecimalValue(number) => format!("{}e-{}", number.value, number.scale),
        AMQPValue::ShortString(text) => format!("{:?}", text.as_str()),
        AMQPValue::LongString(text) => format!("{:?}", text.to_string()),
        AMQPValue::ByteArray(bytes) => format!("{:?}", bytes.as_slice()),
        AMQPValue::FieldArray(items) => {
            let items: Vec<_> = items.into_iter().map(format_value).collect();
            format!("[{}]", items.join(", "))
        }
        AMQPValue::FieldTable(fields) => {
            let format_field =
                |(name, value): (&ShortString, _)| format!("{:?}: {}", name.as_str(), format_value(value));
            let fields: Vec<_> = fields.into_iter().map(format_field).collect();
            format!("{{{}}}", fields.join(", "))
        }
        AMQPValue::Void => "null".into(),
    }
}

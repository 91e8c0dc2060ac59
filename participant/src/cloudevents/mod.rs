//! Messages as CloudEvents 1.0 in binary mode: the attributes are string headers, and the body is unchanged.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use jiff::Timestamp;
use synod_proto::ids::UnixMillis;
use synod_proto::limits::{MAX_MESSAGE_ID_BYTES, MAX_MESSAGE_KEY_BYTES, MAX_TOPIC_BYTES};
use synod_proto::message::{Delivery, SOURCE_PREFIX};
use synod_proto::text::truncate_to;

use crate::inbox::DEFECT_HEADER;
use crate::trace::headers::{TRACEPARENT, TRACESTATE};

/// Marks a message whose body is null, as opposed to empty.
const TOMBSTONE_HEADER: &str = "synod-tombstone";

/// Holds a key that is too long for [`Delivery::key`].
const KEY_HEADER: &str = "synod-key";

/// Appended to the name of a header whose value is not UTF-8 and is therefore given in base64, as in gRPC.
const BINARY_SUFFIX: &str = "-bin";

/// The extension attribute that replaces `partitionkey` for a key that is not text.
const BASE64_KEY_ATTRIBUTE: &str = "partitionkeybase64";

/// The attributes of the distributed tracing extension. They repeat the headers of the same names, which brokers' own
/// instrumentation reads.
const TRACE_ATTRIBUTES: [&str; 2] = [TRACEPARENT, TRACESTATE];

/// A message as a broker delivered it, from any producer.
#[derive(Debug, Default)]
pub(crate) struct BrokerMessage {
    /// The Kafka topic or the RabbitMQ queue.
    pub(crate) origin: String,
    /// Of several headers with the same name, the last one counts.
    pub(crate) headers: Vec<(String, Vec<u8>)>,
    /// The broker's own key, which takes precedence over the attribute.
    pub(crate) key: Option<Bytes>,
    /// `None` is a tombstone.
    pub(crate) body: Option<Bytes>,
    /// The broker's own property for the id, used if no header has one.
    pub(crate) fallback_id: Option<String>,
    /// Identifies the dead letter if the message has no usable id. No other message of the origin may have it.
    pub(crate) placeholder_id: String,
    /// A defect that the broker's adapter has found.
    pub(crate) defect: Option<String>,
}

/// Returns the attributes of a delivery as headers whose names start with `prefix`. The delivery's own headers are not
/// included.
pub(crate) fn encode(prefix: &str, delivery: &Delivery) -> Vec<(String, String)> {
    let mut headers = Vec::with_capacity(6);
    let mut add = |attribute, value: String| headers.push(([prefix, attribute].concat(), value));
    add("specversion", "1.0".into());
    add("id", delivery.id.clone());
    add("source", delivery.source.clone());
    add("type", delivery.topic.clone());
    if let Some(time) = delivery.time.and_then(format_time) {
        add("time", time);
    }
    match str::from_utf8(&delivery.key) {
        Ok("") => {}
        // CloudEvents forbids control characters in a string.
        Ok(key) if !key.contains(char::is_control) => add("partitionkey", key.into()),
        _ => add(BASE64_KEY_ATTRIBUTE, BASE64.encode(&delivery.key)),
    }
    for attribute in TRACE_ATTRIBUTES {
        let value = delivery.headers.get(attribute);
        if let Some(value) = value.filter(|value| !value.is_empty() && !value.contains(char::is_control)) {
            add(attribute, value.clone());
        }
    }
    headers
}

/// Converts a broker's message without losing any of its content. A message that the inbox cannot deduplicate or order
/// gets a [`DEFECT_HEADER`].
///
/// An attribute's header is removed only if a field of the delivery holds its value.
pub(crate) fn decode(prefix: &str, message: BrokerMessage, has_handler: impl Fn(&str) -> bool) -> Delivery {
    let name = |attribute| [prefix, attribute].concat();
    let mut headers: BTreeMap<_, _> = (message.headers.into_iter())
        .map(|(name, value)| (foreign_header_name(name), value))
        .collect();
    let present = |name: &str| {
        headers
            .get(name)
            .map(Vec::as_slice)
            .filter(|value| !value.is_empty())
    };
    let text = |name: &str| str::from_utf8(present(name)?).ok();
    let origin = truncate_to(message.origin.replace('\0', "\u{fffd}"), MAX_TOPIC_BYTES);
    let mut defect = message.defect;

    let fallback_id = message.fallback_id.as_deref().filter(|id| !id.is_empty());
    let id = (present(&name("id")).or_else(|| present("id"))).or(fallback_id.map(str::as_bytes));
    let source = present(&name("source")).unwrap_or(origin.as_bytes());
    let identity = match id {
        Some(id) => {
            check_identifier("source", source).and_then(|source| Ok((source, check_identifier("id", id)?)))
        }
        None => Err(format!(
            "the message has no id, so a duplicate cannot be detected; its producer must set the header `{prefix}id` or `id`"
        )),
    };
    // A truncated id or source could equal another message's, which would then be dropped as a duplicate.
    let (source, id) = identity.unwrap_or_else(|cause| {
        defect.get_or_insert(cause);
        (origin.clone(), message.placeholder_id)
    });

    // An outbox orders messages per topic and key, so its topics can have separate handlers. Other producers rely on the
    // order of a partition or queue across types, which only a common handler keeps.
    let event_type = text(&name("type")).filter(|_| source.starts_with(SOURCE_PREFIX));
    let topic =
        match event_type.filter(|name| (1..=MAX_TOPIC_BYTES).contains(&name.len()) && !name.contains('\0')) {
            Some(event_type) if has_handler(event_type) || !has_handler(&origin) => event_type.to_owned(),
            _ => origin,
        };

    let time = text(&name("time")).and_then(parse_time);
    let base64_key = present(&name(BASE64_KEY_ATTRIBUTE)).and_then(|key| BASE64.decode(key).ok());
    let mut key = (message.key)
        .or_else(|| base64_key.clone().map(Bytes::from))
        .or_else(|| present(&name("partitionkey")).map(Bytes::copy_from_slice))
        .unwrap_or_default();
    if key.len() > MAX_MESSAGE_KEY_BYTES {
        defect.get_or_insert(format!(
            "the message's key has {} bytes, but the limit is {MAX_MESSAGE_KEY_BYTES}; the header `{KEY_HEADER}` has all of it",
            key.len()
        ));
        headers.insert(KEY_HEADER.into(), key.to_vec());
        key.truncate(MAX_MESSAGE_KEY_BYTES);
    }

    for (name, value) in [
        (name("specversion"), &b"1.0"[..]),
        (name("id"), id.as_bytes()),
        ("id".to_owned(), id.as_bytes()),
        (name("source"), source.as_bytes()),
        (name("type"), topic.as_bytes()),
        (name("partitionkey"), &key[..]),
    ] {
        if headers.get(&name).is_some_and(|found| found == value) {
            headers.remove(&name);
        }
    }
    if time.is_some() {
        headers.remove(&name("time"));
    }
    if base64_key.is_some_and(|decoded| decoded == key) {
        headers.remove(&name(BASE64_KEY_ATTRIBUTE));
    }
    // A different header was set by a later hop, and takes precedence.
    let traceparent = headers.get(TRACEPARENT);
    if traceparent.is_none() || traceparent == headers.get(&name(TRACEPARENT)) {
        for attribute in TRACE_ATTRIBUTES {
            if let Some(value) = headers.get(&name(attribute)).cloned()
                && *headers.entry(attribute.into()).or_insert_with(|| value.clone()) == value
            {
                headers.remove(&name(attribute));
            }
        }
    }
    let mut headers: BTreeMap<_, _> = headers.into_iter().map(text_header).collect();
    headers.extend(defect.map(|cause| (DEFECT_HEADER.into(), cause)));
    if message.body.is_none() {
        headers.insert(TOMBSTONE_HEADER.into(), "true".into());
    }
    Delivery::new(source, id, topic)
        .with_key(key)
        .with_headers(headers)
        .with_body(message.body.unwrap_or_default())
        .with_time(time)
}

/// Renames a header that would pass for one of Synod's own, and replaces NUL, which PostgreSQL cannot store in text.
fn foreign_header_name(name: String) -> String {
    let is_reserved = name
        .get(..6)
        .is_some_and(|start| start.eq_ignore_ascii_case("synod-"));
    let name = if is_reserved { format!("x-{name}") } else { name };
    name.replace('\0', "\u{fffd}")
}

fn text_header((name, value): (String, Vec<u8>)) -> (String, String) {
    match String::from_utf8(value) {
        Ok(text) => (name, text),
        Err(error) => (name + BINARY_SUFFIX, BASE64.encode(error.as_bytes())),
    }
}

/// Checks that an id or a source fits the inbox's primary key.
fn check_identifier(what: &str, value: &[u8]) -> Result<String, String> {
    match str::from_utf8(value) {
        _ if value.len() > MAX_MESSAGE_ID_BYTES => Err(format!(
            "the message's {what} has {} bytes, but the limit is {MAX_MESSAGE_ID_BYTES}",
            value.len()
        )),
        Ok(text) if !text.contains('\0') => Ok(text.to_owned()),
        _ => Err(format!("the message's {what} is not UTF-8 text without NUL")),
    }
}

fn format_time(time: UnixMillis) -> Option<String> {
    let time = Timestamp::from_millisecond(time.0.try_into().ok()?).ok()?;
    Some(format!("{time:.3}"))
}

/// Returns `None` for a time before 1970, which is more likely a zero value than the time of an event.
fn parse_time(text: &str) -> Option<UnixMillis> {
    let millis = text.parse::<Timestamp>().ok()?.as_millisecond();
    millis.try_into().ok().map(UnixMillis)
}

#[cfg(test)]
mod tests;

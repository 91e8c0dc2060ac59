//! Converts between deliveries and CloudEvents, independently of the transport.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use jiff::Timestamp;
use serde_json::value::RawValue;
use synod_proto::ids::UnixMillis;
use synod_proto::limits::{MAX_MESSAGE_ID_BYTES, MAX_MESSAGE_KEY_BYTES};
use synod_proto::message::{Delivery, EVENT_TYPE_HEADER, SOURCE_PREFIX, SUBJECT_HEADER};

use super::SourceOptions;
use crate::inbox::DEFECT_HEADER;
use crate::outbox::check_name;
use crate::trace::headers::{TRACEPARENT, TRACESTATE};

pub(crate) const CONTENT_TYPE: &str = "content-type";

/// The spellings of an attribute's prefix. A [`Delivery`] has the first.
const PREFIXES: [&str; 4] = ["ce-", "ce_", "cloudevents_", "cloudevents:"];

/// The extension attribute that holds the message's topic.
const TOPIC_ATTRIBUTE: &str = "synodtopic";

/// Marks a message whose body is null, as opposed to empty.
const TOMBSTONE_HEADER: &str = "synod-tombstone";

/// Holds a key that is too long for [`Delivery::key`].
pub(super) const KEY_HEADER: &str = "synod-key";

/// Appended to the name of a header whose value is not UTF-8 and is therefore given in base64, as in gRPC.
const BINARY_SUFFIX: &str = "-bin";

/// The extension attribute that replaces `partitionkey` for a key that some transports would change.
const BASE64_KEY_ATTRIBUTE: &str = "partitionkeybase64";

/// The attributes of the distributed tracing extension. They repeat the headers of the same names, which brokers' own
/// instrumentation reads.
const TRACE_ATTRIBUTES: [&str; 2] = [TRACEPARENT, TRACESTATE];

/// A message as a broker delivered it, from any producer.
#[derive(Debug, Default)]
pub(crate) struct BrokerMessage {
    /// The Kafka topic, RabbitMQ queue or HTTP route. It is a valid topic name.
    pub(crate) origin: String,
    /// Of several headers with the same name, the last one counts.
    pub(crate) headers: Vec<(String, Vec<u8>)>,
    /// The broker's own key, which takes precedence over the attribute.
    pub(crate) key: Option<Bytes>,
    /// `None` is a tombstone.
    pub(crate) body: Option<Bytes>,
    /// The broker's own property for the id, which outranks the header `id`.
    pub(crate) message_id: Option<String>,
    /// Identifies the dead letter if the message has no usable id. No other message of the origin may have it.
    pub(crate) placeholder_id: String,
    /// A defect that the broker's adapter has found.
    pub(crate) defect: Option<String>,
}

/// Passes the name and value of each header of a delivery in binary mode to `put`. The names of the attributes start with
/// `prefix`.
#[cfg_attr(
    not(any(test, feature = "http", feature = "kafka", feature = "rabbitmq")),
    expect(dead_code, reason = "an inbox's route only decodes")
)]
pub(crate) fn encode(prefix: &str, delivery: &Delivery, mut put: impl FnMut(&str, &str)) {
    let is_attribute = |name: &str| [EVENT_TYPE_HEADER, SUBJECT_HEADER].contains(&name);
    let mut content_type = None;
    for (name, value) in delivery.headers.iter().filter(|(name, _)| !is_attribute(name)) {
        match name.eq_ignore_ascii_case(CONTENT_TYPE) {
            true if value.is_empty() => {}
            // A spelling with capitals comes first, and overrides the one that `Message::json` has set.
            true => content_type = content_type.or(Some(&**value)),
            false => put(name, value),
        }
    }
    put(CONTENT_TYPE, content_type.unwrap_or("application/octet-stream"));
    let mut name = String::with_capacity(prefix.len() + BASE64_KEY_ATTRIBUTE.len());
    let mut add = |attribute, value: &str| {
        name.clear();
        name.extend([prefix, attribute]);
        put(&name, value);
    };
    add("specversion", "1.0");
    add("id", &delivery.id);
    add("source", &delivery.source);
    add("type", delivery.event_type());
    add(TOPIC_ATTRIBUTE, &delivery.topic);
    if let Some(subject) = delivery.subject() {
        add("subject", subject);
    }
    if let Some(time) = delivery.time.and_then(format_time) {
        add("time", &time);
    }
    match str::from_utf8(&delivery.key) {
        Ok("") => {}
        Ok(key) if key.bytes().all(is_plain) => add("partitionkey", key),
        _ => add(BASE64_KEY_ATTRIBUTE, &BASE64.encode(&delivery.key)),
    }
    for attribute in TRACE_ATTRIBUTES {
        let value = delivery.headers.get(attribute);
        if let Some(value) = value.filter(|value| !value.is_empty() && !value.contains(char::is_control)) {
            add(attribute, value);
        }
    }
}

/// Converts a broker's message without losing any of its content. A message that the inbox cannot deduplicate or order
/// gets a [`DEFECT_HEADER`].
///
/// An attribute's header is removed only if a field of the delivery holds its value.
pub(crate) fn decode(mut message: BrokerMessage, options: &SourceOptions) -> Delivery {
    let name = |attribute| [PREFIXES[0], attribute].concat();
    let mut headers: BTreeMap<_, _> = (message.headers.into_iter())
        .map(|(name, value)| (header_name(name), value))
        .collect();
    let (origin, mut defect) = (message.origin, message.defect);
    let content_type = String::from_utf8_lossy(headers.get(CONTENT_TYPE).map_or(&[][..], |value| value));
    let is_structured = media_type(&content_type).starts_with("application/cloudevents");
    if is_structured {
        match unwrap_structured(&mut headers, message.body.as_deref().unwrap_or_default()) {
            Ok(data) => message.body = Some(data),
            Err(cause) => {
                _ = defect.get_or_insert(format!("the message is not a CloudEvent in JSON: {cause}"));
            }
        }
    }
    let present = |name: &str| {
        headers
            .get(name)
            .map(Vec::as_slice)
            .filter(|value| !value.is_empty())
    };
    let text = |name: &str| str::from_utf8(present(name)?).ok();

    let message_id = message
        .message_id
        .as_deref()
        .filter(|id| !id.is_empty())
        .map(str::as_bytes);
    let id = match &options.id_header {
        _ if is_structured => present(&name("id")).filter(|_| defect.is_none()),
        Some(header) => {
            let header = header_name(header.clone());
            let spelling = headers.keys().find(|name| name.eq_ignore_ascii_case(&header));
            (spelling.and_then(|name| present(name)).or(present(&name("id")))).or(message_id)
        }
        None => present(&name("id")).or(message_id).or(present("id")),
    };
    let source = present(&name("source")).unwrap_or(origin.as_bytes());
    let identity = match id {
        Some(id) => {
            check_identifier("source", source).and_then(|source| Ok((source, check_identifier("id", id)?)))
        }
        None => Err("the message has no id, so a duplicate cannot be detected; its producer must set CloudEvents' `id`, \
                     or the source its option `id_header`"
            .to_owned()),
    };
    // A truncated id or source could equal another message's, which would then be dropped as a duplicate.
    let (source, id) = identity.unwrap_or_else(|cause| {
        defect.get_or_insert(cause);
        (origin.clone(), message.placeholder_id)
    });

    let published_topic = text(&name(TOPIC_ATTRIBUTE)).filter(|topic| {
        options.routes_by_message_topic
            && source.starts_with(SOURCE_PREFIX)
            && check_name("topic", topic).is_ok()
    });
    let topic = published_topic.map_or(origin, str::to_owned);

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
        (name(TOPIC_ATTRIBUTE), topic.as_bytes()),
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

/// Returns whether a byte needs no percent-encoding in an HTTP header. Most SDKs do not decode it.
fn is_plain(byte: u8) -> bool {
    byte.is_ascii_graphic() && !b"\"%".contains(&byte)
}

/// Decodes the value of an attribute's HTTP header. An older sender may have made it a quoted string, which is undone before the
/// percent-encoding (CloudEvents HTTP protocol binding, section 3.1.3.2).
#[cfg(feature = "inbox-route")]
pub(super) fn decode_header_value(value: &[u8]) -> Vec<u8> {
    let [b'"', quoted @ .., b'"'] = value else {
        return percent_encoding::percent_decode(value).collect();
    };
    let (mut bytes, mut unquoted) = (quoted.iter(), Vec::new());
    while let Some(byte) = bytes.next() {
        unquoted.extend(if *byte == b'\\' { bytes.next() } else { Some(byte) });
    }
    percent_encoding::percent_decode(&unquoted).collect()
}

/// Replaces the attributes among the headers by those of an event in structured mode, and returns its data. The headers'
/// own may be stale: Kafka Streams copies them from its input.
fn unwrap_structured(headers: &mut BTreeMap<String, Vec<u8>>, body: &[u8]) -> Result<Bytes, String> {
    let mut members: BTreeMap<String, &RawValue> =
        serde_json::from_slice(body).map_err(|error| error.to_string())?;
    let string = |value: &RawValue| serde_json::from_str::<String>(value.get()).ok();
    let text = |value: &RawValue| string(value).unwrap_or_else(|| value.get().to_owned());
    let data = members.remove("data");
    members.retain(|_, value| value.get() != "null");
    let content_type = members.remove("datacontenttype").map(text);
    let (data, default_type) = match (members.remove("data_base64"), data) {
        (Some(encoded), _) => {
            let data = BASE64.decode(text(encoded));
            (
                data.map_err(|error| format!("invalid `data_base64`: {error}"))?,
                "application/octet-stream",
            )
        }
        (None, data) => {
            // Go's SDK wraps the JSON of a vendor type in a string.
            let is_wrapped =
                |data| string(data).is_some_and(|inner| serde_json::from_str::<&RawValue>(&inner).is_ok());
            let data = data.map(|data| match content_type.as_deref().map(media_type).as_deref() {
                None | Some("application/json" | "text/json") => data.get().to_owned(),
                Some(vendor) if vendor.ends_with("+json") && !is_wrapped(data) => data.get().to_owned(),
                Some(_) => text(data),
            });
            (data.unwrap_or_default().into(), "application/json")
        }
    };
    headers.retain(|name, _| !name.starts_with(PREFIXES[0]));
    headers.insert(
        CONTENT_TYPE.into(),
        content_type.unwrap_or_else(|| default_type.into()).into(),
    );
    for (name, value) in members {
        headers.insert(header_name([PREFIXES[0], &name].concat()), text(value).into());
    }
    Ok(data.into())
}

/// Returns a content type in lower case, without its parameters.
pub(super) fn media_type(content_type: &str) -> String {
    content_type
        .split(';')
        .next()
        .unwrap_or_default()
        .trim()
        .to_ascii_lowercase()
}

/// Gives an attribute's header its usual spelling, renames a header that would pass for one of Synod's own, and replaces
/// NUL, which PostgreSQL cannot store in text.
fn header_name(name: String) -> String {
    let lower = name.to_ascii_lowercase();
    let name = match PREFIXES.iter().find_map(|prefix| lower.strip_prefix(prefix)) {
        Some(attribute) => [PREFIXES[0], attribute].concat(),
        None if lower.starts_with("synod-") => format!("x-{name}"),
        None if lower == CONTENT_TYPE => lower,
        None => name,
    };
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

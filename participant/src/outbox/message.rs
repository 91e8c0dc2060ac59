//! A message before it is published, and its validation.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use synod_proto::ids::{Gtid, UnixMillis};
use synod_proto::limits::{
    MAX_HEADER_BYTES, MAX_HEADERS, MAX_MESSAGE_BODY_BYTES, MAX_MESSAGE_KEY_BYTES, MAX_TOPIC_BYTES,
};
use synod_proto::message::{EVENT_TYPE_HEADER, SUBJECT_HEADER, header_bytes};

use crate::error::PublishError;

/// How much of an invalid name its error repeats. The SQL routines use the same number.
const MAX_QUOTED_CHARS: usize = 512;

/// The end of the year 9998. SQL timestamps and RFC 3339 end a year later.
const MAX_DUE_TIME: UnixMillis = UnixMillis(253_370_764_799_999);

/// Keeps the due time below [`MAX_DUE_TIME`] without reading a clock.
const MAX_DELAY: Duration = Duration::from_secs(1000 * 365 * 24 * 60 * 60);

/// The limit of AMQP 0-9-1, in bytes.
const MAX_HEADER_NAME_BYTES: usize = 255;

/// A message to be published. Its topic selects the consumers, and its key determines its order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    pub(crate) topic: String,
    /// Empty if the message has no key.
    pub(crate) key: Bytes,
    pub(crate) body: Bytes,
    pub(crate) headers: BTreeMap<String, String>,
    pub(crate) due: Option<DueTime>,
    /// The global transaction of a message that is not published in one of its branches.
    pub(crate) gtid: Option<Gtid>,
}

/// When a scheduled message is due, by the database's clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DueTime {
    After(Duration),
    At(UnixMillis),
}

impl Message {
    /// Creates a message without a [key](Self::key).
    #[must_use]
    pub fn new(topic: impl Into<String>, body: impl Into<Bytes>) -> Self {
        Self {
            topic: topic.into(),
            key: Bytes::new(),
            body: body.into(),
            headers: BTreeMap::new(),
            due: None,
            gtid: None,
        }
    }

    /// Creates a message whose body is `value` as JSON, with the `content-type` `application/json`.
    ///
    /// # Errors
    /// [`PublishError::Invalid`] if the value cannot be encoded.
    pub fn json(topic: impl Into<String>, value: &(impl Serialize + ?Sized)) -> Result<Self, PublishError> {
        let invalid = |error| PublishError::Invalid(format!("cannot encode the message as JSON: {error}"));
        let body = serde_json::to_vec(value).map_err(invalid)?;
        Ok(Self::new(topic, body).header("content-type", "application/json"))
    }

    /// Sets the key. Messages with the same topic and key are delivered in the order of their transactions' commits. A
    /// message without a key, or with an empty one, has no order, and publishing it takes no lock.
    #[must_use]
    pub fn key(mut self, key: impl AsRef<[u8]>) -> Self {
        self.key = Bytes::copy_from_slice(key.as_ref());
        self
    }

    /// Sets the [event type](super::Delivery::event_type). Events of different types keep their order if they have the
    /// same topic and key. It is stored as the header `ce-type`.
    #[must_use]
    pub fn event_type(self, event_type: impl Into<String>) -> Self {
        self.header(EVENT_TYPE_HEADER, event_type)
    }

    /// Sets the [subject](super::Delivery::subject). It is stored as the header `ce-subject`.
    #[must_use]
    pub fn subject(self, subject: impl Into<String>) -> Self {
        self.header(SUBJECT_HEADER, subject)
    }

    /// Sets a header, such as `content-type`. These names are reserved for brokers and for Synod, in any letter case:
    /// `id`, `cc`, `bcc`, and those that start with `ce_`, `ce-` or `synod-`.
    #[must_use]
    pub fn header(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.headers.insert(name.into(), value.into());
        self
    }

    /// Schedules the message for this long after its publication. See [`deliver_at`](Self::deliver_at).
    #[must_use]
    pub fn delay(mut self, delay: Duration) -> Self {
        self.due = Some(DueTime::After(delay));
        self
    }

    /// Schedules the message for this time, by the database's clock. It joins its key's order when it is due, so other
    /// messages of the key do not wait for it. Scheduled messages of one key are delivered in order of due time, and
    /// then of publication.
    #[must_use]
    pub fn deliver_at(mut self, at: UnixMillis) -> Self {
        self.due = Some(DueTime::At(at));
        self
    }

    pub(super) fn check(&self) -> Result<(), PublishError> {
        check_name("topic", &self.topic).map_err(PublishError::Invalid)?;
        check_size("the message's key", self.key.len(), MAX_MESSAGE_KEY_BYTES)?;
        check_size("the message's body", self.body.len(), MAX_MESSAGE_BODY_BYTES)?;
        let invalid = |text| Err(PublishError::Invalid(text));
        if self.headers.len() > MAX_HEADERS {
            return invalid(format!("a message can have at most {MAX_HEADERS} headers"));
        }
        check_size(
            "the message's headers",
            header_bytes(&self.headers),
            MAX_HEADER_BYTES,
        )?;
        for (name, value) in &self.headers {
            if name.is_empty() || name.len() > MAX_HEADER_NAME_BYTES || name.contains('\0') {
                return invalid(format!(
                    "invalid header name {name:?}; it must be 1 to {MAX_HEADER_NAME_BYTES} bytes long, without NUL"
                ));
            }
            if [EVENT_TYPE_HEADER, SUBJECT_HEADER].contains(&&**name) {
                if value.is_empty() || value.contains(char::is_control) {
                    return invalid(format!(
                        "the header `{name}` must be text without control characters, and not empty"
                    ));
                }
            } else if is_reserved_header(name) {
                return invalid(format!("the header `{name}` is reserved; use another name"));
            }
        }
        match self.due {
            Some(DueTime::After(delay)) if delay > MAX_DELAY => {
                invalid("the delay exceeds 1,000 years".into())
            }
            Some(DueTime::At(at)) if at > MAX_DUE_TIME => invalid(format!(
                "the due time {} is after the year 9998; it must be in milliseconds since the Unix epoch",
                at.0
            )),
            _ => Ok(()),
        }
    }
}

fn check_size(what: &'static str, bytes: usize, max_bytes: usize) -> Result<(), PublishError> {
    match bytes > max_bytes {
        true => Err(PublishError::TooLarge {
            what,
            bytes,
            max_bytes,
        }),
        false => Ok(()),
    }
}

/// The CloudEvents attributes and `id` carry the message's identity. RabbitMQ routes by `CC` and `BCC`, and closes the
/// channel if they are strings.
fn is_reserved_header(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    ["id", "cc", "bcc"].contains(&&*name)
        || ["ce_", "ce-", "synod-"]
            .iter()
            .any(|prefix| name.starts_with(prefix))
}

/// Validates the name of a topic, a consumer or an inbox.
pub(crate) fn check_name(what: &str, name: &str) -> Result<(), String> {
    // PostgreSQL cannot store NUL in text.
    if name.is_empty() || name.len() > MAX_TOPIC_BYTES || name.contains('\0') {
        let name = String::from_iter(name.chars().take(MAX_QUOTED_CHARS));
        return Err(format!(
            "invalid {what} name {name:?}; it must be 1 to {MAX_TOPIC_BYTES} bytes long, without NUL"
        ));
    }
    Ok(())
}

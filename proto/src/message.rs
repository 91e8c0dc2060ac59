//! What an outbox relay passes to a sink, and what the sink reports.

use alloc::collections::BTreeMap;
use alloc::string::{String, ToString};
use bytes::Bytes;
use core::fmt;

use crate::ids::UnixMillis;
use crate::text::{redact_urls, truncate_text};

/// Starts the [`Delivery::source`] of every message from an outbox.
pub const SOURCE_PREFIX: &str = "urn:synod:";

/// The header that holds [`Delivery::event_type`].
pub const EVENT_TYPE_HEADER: &str = "ce-type";
/// The header that holds [`Delivery::subject`].
pub const SUBJECT_HEADER: &str = "ce-subject";

/// A message in flight to a sink or a handler. Within a topic, `source` and `id` identify it, as in CloudEvents.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Delivery {
    /// The producer. For an outbox, `urn:synod:` followed by the resource id of its database.
    pub source: String,
    /// Unique within the source, and the same in every redelivery. Use it as an idempotency key.
    pub id: String,
    /// Selects the consumers and the handler.
    pub topic: String,
    /// Messages with the same topic and key are delivered in order. An empty key means no order.
    pub key: Bytes,
    /// The headers as published.
    pub headers: BTreeMap<String, String>,
    /// The body as published.
    pub body: Bytes,
    /// The later of the publication time and the due time, by the clock of the producer's database. It never
    /// changes, because the inbox prunes by it. `None` only for a message from another producer.
    pub time: Option<UnixMillis>,
    /// The number of this attempt, starting at 1. Attempts that ended in a crash may be missing.
    pub attempt: u32,
    /// An operator has accepted that the message may be applied twice (`requeue --force`).
    pub is_forced: bool,
    /// A repeated id marks a duplicate, whatever its key and body. The receiver sets this; it is neither stored nor sent.
    #[doc(hidden)]
    pub is_id_trusted: bool,
}

impl Delivery {
    /// Creates the first attempt of an empty message without a key or a time.
    #[must_use]
    pub fn new(source: impl Into<String>, id: impl Into<String>, topic: impl Into<String>) -> Self {
        Self {
            source: source.into(),
            id: id.into(),
            topic: topic.into(),
            attempt: 1,
            ..Self::default()
        }
    }

    /// Sets [`key`](Self::key).
    #[must_use]
    pub fn with_key(mut self, key: impl Into<Bytes>) -> Self {
        self.key = key.into();
        self
    }

    /// Sets [`headers`](Self::headers).
    #[must_use]
    pub fn with_headers(mut self, headers: BTreeMap<String, String>) -> Self {
        self.headers = headers;
        self
    }

    /// Sets [`body`](Self::body).
    #[must_use]
    pub fn with_body(mut self, body: impl Into<Bytes>) -> Self {
        self.body = body.into();
        self
    }

    /// Sets [`time`](Self::time).
    #[must_use]
    pub fn with_time(mut self, time: Option<UnixMillis>) -> Self {
        self.time = time;
        self
    }

    /// Sets [`attempt`](Self::attempt).
    #[must_use]
    pub fn with_attempt(mut self, attempt: u32) -> Self {
        self.attempt = attempt;
        self
    }

    /// Sets [`is_forced`](Self::is_forced).
    #[must_use]
    pub fn with_forced(mut self, is_forced: bool) -> Self {
        self.is_forced = is_forced;
        self
    }

    /// Returns the kind of event, such as `booking.cancelled`: CloudEvents' `type`. Defaults to the topic.
    #[must_use]
    pub fn event_type(&self) -> &str {
        self.headers.get(EVENT_TYPE_HEADER).unwrap_or(&self.topic)
    }

    /// Returns what the event is about, such as the id of a booking: CloudEvents' `subject`.
    #[must_use]
    pub fn subject(&self) -> Option<&str> {
        self.headers.get(SUBJECT_HEADER).map(String::as_str)
    }

    /// Returns the total size of the variable-length fields, in bytes.
    #[must_use]
    pub fn byte_count(&self) -> usize {
        let names = self.source.len() + self.id.len() + self.topic.len();
        names + self.key.len() + header_bytes(&self.headers) + self.body.len()
    }
}

/// Returns the total size of the header names and values, in bytes.
#[must_use]
pub fn header_bytes(headers: &BTreeMap<String, String>) -> usize {
    headers.iter().map(|(name, value)| name.len() + value.len()).sum()
}

/// The reason why a sink stopped before the end of a run. It concerns the first undelivered message, which may have
/// taken effect nevertheless. The messages after it must not have been sent.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SendError {
    /// Length of the prefix of the run that was delivered.
    pub delivered_count: usize,
    /// Determines whether the attempt counts towards a dead letter.
    pub kind: SendErrorKind,
    /// Stored with the message and shown to operators. At most [`MAX_TEXT_BYTES`](crate::limits::MAX_TEXT_BYTES).
    pub reason: String,
    /// Limits the backoff before the next attempt. It applies only within the relay's process, and is not transmitted.
    #[doc(hidden)]
    pub max_backoff: Option<core::time::Duration>,
    /// Whether a rejection is the handler's [timeout](Self::timed_out).
    pub is_timeout: bool,
}

/// The effect of a [`SendError`] on its message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SendErrorKind {
    /// The destination cannot take the message now. It is retried after a backoff, without limit.
    Unavailable,
    /// The connection broke while the message was in flight, possibly because the message crashed the destination.
    /// The relay isolates the cause by sending fewer messages at a time.
    Interrupted,
    /// The destination rejected the message. It is retried after a backoff, and becomes a dead letter when it has
    /// used all its attempts. A rejection costs none while several keys fail and none succeeds, unless it is a timeout.
    Rejected,
    /// No retry can succeed. The message becomes a dead letter immediately.
    Permanent,
}

impl SendError {
    /// Creates an error for the first message of a run. URLs in the reason lose their credentials and queries.
    #[must_use]
    pub fn new(kind: SendErrorKind, reason: impl fmt::Display) -> Self {
        Self {
            delivered_count: 0,
            max_backoff: None,
            is_timeout: false,
            kind,
            reason: truncate_text(redact_urls(&reason.to_string())),
        }
    }

    /// Creates a [`SendErrorKind::Unavailable`] error.
    #[must_use]
    pub fn unavailable(reason: impl fmt::Display) -> Self {
        Self::new(SendErrorKind::Unavailable, reason)
    }

    /// Creates a [`SendErrorKind::Rejected`] error.
    #[must_use]
    pub fn rejected(reason: impl fmt::Display) -> Self {
        Self::new(SendErrorKind::Rejected, reason)
    }

    /// Creates a [`SendErrorKind::Rejected`] error that always costs an attempt, because the message has made its handler
    /// run for too long.
    #[must_use]
    pub fn timed_out(reason: impl fmt::Display) -> Self {
        Self {
            is_timeout: true,
            ..Self::rejected(reason)
        }
    }

    /// Creates a [`SendErrorKind::Permanent`] error.
    #[must_use]
    pub fn permanent(reason: impl fmt::Display) -> Self {
        Self::new(SendErrorKind::Permanent, reason)
    }

    /// Records that `count` further messages were delivered before the one that failed.
    #[must_use]
    pub fn after(mut self, count: usize) -> Self {
        self.delivered_count += count;
        self
    }
}

impl fmt::Display for SendError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.reason)
    }
}

impl core::error::Error for SendError {}

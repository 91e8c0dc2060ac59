//! A message before it is published, and what can be wrong with it.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use synod_proto::ids::UnixMillis;
use synod_proto::limits::{
    MAX_HEADER_BYTES, MAX_HEADERS, MAX_MESSAGE_BODY_BYTES, MAX_MESSAGE_KEY_BYTES, MAX_TOPIC_BYTES,
};

use super::store::header_bytes;
use crate::error::text::impl_debug_as_display;
use crate::resource::ResourceError;

/// A message to be published: a topic, which decides who gets it; a key, by which it is ordered; and a body.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    pub(crate) topic: String,
    pub(crate) key: Bytes,
    pub(crate) body: Bytes,
    pub(crate) headers: BTreeMap<String, String>,
    pub(crate) time: DeliveryTime,
}

/// When a message goes out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DeliveryTime {
    Now,
    After(Duration),
    At(UnixMillis),
}

impl DeliveryTime {
    /// Milliseconds, and whether they count from now and not from 1970. 0 since 1970 for a message without a time.
    pub(crate) fn parts(self) -> (u64, bool) {
        match self {
            Self::Now => (0, false),
            Self::After(delay) => (u64::try_from(delay.as_millis()).unwrap_or(u64::MAX), true),
            Self::At(at) => (at.0, false),
        }
    }
}

impl Message {
    /// A message that goes out as soon as it is visible. Messages of one topic and key are delivered in the order in
    /// which they were published; others are independent of each other.
    #[must_use]
    pub fn new(topic: impl Into<String>, key: impl AsRef<[u8]>, body: impl Into<Bytes>) -> Self {
        Self {
            topic: topic.into(),
            key: Bytes::copy_from_slice(key.as_ref()),
            body: body.into(),
            headers: BTreeMap::new(),
            time: DeliveryTime::Now,
        }
    }

    /// Adds a header, or replaces the one of this name.
    #[must_use]
    pub fn header(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.headers.insert(name.into(), value.into());
        self
    }

    /// Holds the message back for this long after it was published, by the database's clock. It takes its place in its
    /// key's order when its time has come; the key's other messages do not wait for it. Those with the same delay keep
    /// the order in which they were published, unless the clock is set back between them.
    #[must_use]
    pub fn delay(mut self, delay: Duration) -> Self {
        self.time = DeliveryTime::After(delay);
        self
    }

    /// Holds the message back until this instant, in UTC by the database's clock; otherwise like
    /// [`delay`](Self::delay). A key's messages of the same instant keep the order of publishing, whatever the clock
    /// does.
    #[must_use]
    pub fn deliver_at(mut self, at: UnixMillis) -> Self {
        self.time = DeliveryTime::At(at);
        self
    }

    pub(super) fn check(&self) -> Result<(), PublishError> {
        check_name("topic", &self.topic)?;
        for (what, bytes, max_bytes) in [
            ("the message's key", self.key.len(), MAX_MESSAGE_KEY_BYTES),
            ("the message's body", self.body.len(), MAX_MESSAGE_BODY_BYTES),
            (
                "the message's headers",
                header_bytes(&self.headers),
                MAX_HEADER_BYTES,
            ),
        ] {
            if bytes > max_bytes {
                return Err(PublishError::TooLarge {
                    what,
                    bytes,
                    max_bytes,
                });
            }
        }
        if self.headers.len() > MAX_HEADERS {
            let text = format!("a message has at most {MAX_HEADERS} headers");
            return Err(PublishError::Invalid(text));
        }
        Ok(())
    }
}

pub(super) fn check_name(what: &'static str, name: &str) -> Result<(), PublishError> {
    if name.is_empty() || name.len() > MAX_TOPIC_BYTES {
        let text = format!(
            "the name of a {what} has 1 to {MAX_TOPIC_BYTES} bytes, and `{name}` has {}",
            name.len()
        );
        return Err(PublishError::Invalid(text));
    }
    // PostgreSQL has no such character in a text.
    if name.contains('\0') {
        let text = format!("the name of a {what} must not contain a zero character, and {name:?} does");
        return Err(PublishError::Invalid(text));
    }
    Ok(())
}

impl_debug_as_display!(PublishError);

/// A message that was not published. Unless it says otherwise the local transaction is as it was: roll it back, or go
/// on without the message.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum PublishError {
    /// No consumer is subscribed to this topic, so the message would be lost. Add a consumer where the outbox is
    /// opened, or correct the topic's name.
    #[error("no consumer takes the topic `{topic}`: add one where the outbox is opened")]
    NoRoute {
        /// The topic.
        topic: String,
    },
    /// Above a documented limit: store the content elsewhere, and send a reference to it.
    #[error("{what}: {bytes} bytes, and at most {max_bytes} are allowed")]
    TooLarge {
        /// What is too large.
        what: &'static str,
        /// Its size.
        bytes: usize,
        /// The limit.
        max_bytes: usize,
    },
    /// The call breaks a rule: a bug to fix.
    #[error("{0}")]
    Invalid(String),
    /// The store rejected it, and the local transaction is rolled back. See [`ResourceError::retry_advice`].
    #[error("the message could not be written: {0}")]
    Resource(#[from] ResourceError),
}

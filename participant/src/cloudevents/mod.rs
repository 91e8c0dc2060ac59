//! [CloudEvents 1.0](https://cloudevents.io), the format of messages on Kafka, RabbitMQ and HTTP.
//!
//! # Attributes
//! Sinks write binary mode: the body is unchanged, and each attribute is a header that starts with `ce_` on Kafka, and
//! with `ce-` elsewhere. Sources read both spellings in any letter case, and also structured mode in JSON, where only the
//! attributes in the body count.
//!
//! | attribute | a sink writes | if a source does not find it |
//! |---|---|---|
//! | `id` | the message id | it uses AMQP's `message_id`, then the header `id`; without any, the message is a dead letter |
//! | `source` | [`Delivery::source`] | it uses the name of the Kafka topic, queue or route |
//! | `type`, `subject` | [`Delivery::event_type`] and [`Delivery::subject`] | the type is the topic |
//! | `synodtopic` | the message's topic | see [`SourceOptions::route_by_message_topic`] |
//! | `time` | [`Delivery::time`] | the deduplication row is kept forever by default |
//! | `partitionkey` | the key; as `partitionkeybase64` unless it is ASCII without spaces, `"` and `%` | the message has no order, unless it has a Kafka key, which takes precedence |
//! | `traceparent`, `tracestate` | copies of the headers of these names, if any | those headers take precedence anyway |
//! | `specversion` | `1.0` | |
//!
//! A sink always sends a `content-type`, by default `application/octet-stream`. Other headers pass unchanged. A handler
//! finds other attributes as headers `ce-NAME`, and a value that is not UTF-8 in base64 under the name `NAME-bin`.
//!
//! The Python SDK cannot read a Kafka record whose key is not UTF-8. The Go and Java SDKs forward an empty body as a
//! tombstone.
//!
//! # HTTP
//! With the feature `http`, `HttpSink` posts an outbox's messages to a webhook, and `InboxRoute` passes those of any
//! producer to an inbox.

#[cfg(feature = "inbox-route")]
mod route;
#[cfg(feature = "http")]
mod sink;
#[cfg(test)]
mod tests;
pub(crate) mod wire;

#[cfg(doc)]
use crate::inbox::Delivery;
use crate::inbox::{Inbox, InboxError};
#[cfg(feature = "http")]
pub use sink::HttpSink;
#[cfg(feature = "inbox-route")]
pub use {crate::access::HttpAccess, route::InboxRoute};

/// How a source reads messages. All processes of a consumer must use the same options, because they determine which
/// messages are duplicates.
#[derive(Clone, Debug, Default)]
pub struct SourceOptions {
    id_header: Option<String>,
    routes_by_message_topic: bool,
}

impl SourceOptions {
    /// Takes the id from this header, in any letter case, such as CAP's `cap-msg-id` or Watermill's
    /// `_watermill_message_uuid`. It outranks the other ids of binary mode, and the header `id` is not used.
    #[must_use]
    pub fn id_header(mut self, name: impl Into<String>) -> Self {
        self.id_header = Some(name.into());
        self
    }

    /// Passes a message from a Synod outbox to the handler for the topic under which it was published.
    ///
    /// By default, and for other producers, a message's topic is the name of the Kafka topic, queue or route that it came
    /// through. Do not use this option for messages that are derived from others: Kafka Streams, for example, copies the
    /// topic of its input.
    #[must_use]
    pub fn route_by_message_topic(mut self) -> Self {
        self.routes_by_message_topic = true;
        self
    }

    /// Fails if every message from `origin` would wait for a handler.
    pub(crate) fn check_handler(&self, inbox: &Inbox, origin: &str) -> Result<(), InboxError> {
        if self.routes_by_message_topic || inbox.has_handler(origin) {
            return Ok(());
        }
        Err(InboxError::Invalid(format!(
            "the inbox `{}` has no handler for `{origin}`; add one, or use `SourceOptions::route_by_message_topic`",
            inbox.name()
        )))
    }
}

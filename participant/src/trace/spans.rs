//! The name and the fields of each span. A span's parent is the current span, unless its function says otherwise.
//!
//! The fields `otel.*` set the name, kind and status in `tracing-opentelemetry`, and `messaging.*` follow
//! OpenTelemetry's semantic conventions. No field holds a header, a query string, or a message's key or body.

use std::fmt::Display;

use synod_participant_core::step::{Phase, StepId};
use synod_proto::ids::{Gtid, MessageId};
use synod_proto::message::Delivery;
use synod_proto::session::Outcome;
use tracing::Span;
use tracing::field::{self, Empty};

use super::{TraceContext, headers};

/// Creates a span at the level `DEBUG`, so that it is neither recorded nor shown in log lines by default.
macro_rules! span {
    ($name:literal, $($fields:tt)+) => {
        tracing::debug_span!(
            target: "synod::trace",
            $name,
            $($fields)+,
            otel.status_code = Empty,
            otel.status_description = Empty
        )
    };
}

/// With `Participant::transaction`, the gtid is that of the last attempt, and is recorded at the end.
pub(crate) fn transaction(gtid: Option<Gtid>) -> Span {
    span!("transaction", gtid = gtid.map(field::display))
}

/// Continues the trace of an application that uses the agent.
#[cfg(feature = "agent")]
pub(crate) fn agent(caller: Option<&TraceContext>) -> Span {
    adopted(span!("agent", otel.kind = "server"), caller)
}

pub(super) fn attempt(gtid: Gtid, attempt: u32) -> Span {
    span!("attempt", %gtid, attempt = i64::from(attempt))
}

/// `method` is an HTTP method or the path of a gRPC method.
pub(crate) fn outgoing_call(gtid: Gtid, method: &str, callee: &str) -> Span {
    span!("call", %gtid, callee, otel.name = format_args!("call {method}"), otel.kind = "client")
}

/// Continues the trace of `caller`.
pub(crate) fn incoming_call(gtid: Gtid, method: &str, caller: Option<&TraceContext>) -> Span {
    let span = span!("call", %gtid, otel.name = format_args!("serve {method}"), otel.kind = "server");
    adopted(span, caller)
}

pub(crate) fn branch(gtid: Gtid, database: &impl Display) -> Span {
    span!("branch", %gtid, %database, otel.name = format_args!("branch {database}"))
}

pub(crate) fn shared_branch(gtid: Gtid, database: &impl Display) -> Span {
    span!("shared_branch", %gtid, %database, otel.name = format_args!("shared branch {database}"))
}

pub(crate) fn step(id: StepId, step: &str, phase: Phase) -> Span {
    let phase = match phase {
        Phase::Try => "try",
        Phase::Confirm => "confirm",
        Phase::Cancel => "cancel",
    };
    span!("step", gtid = %id.branch.gtid, step, phase, otel.name = format_args!("{phase} {step}"))
}

pub(crate) fn prepare(gtid: Gtid, database: &impl Display) -> Span {
    span!("prepare", %gtid, %database, otel.name = format_args!("prepare {database}"), otel.kind = "client")
}

pub(crate) fn commit(gtid: Gtid) -> Span {
    span!("commit", %gtid)
}

pub(crate) fn resolve(gtid: Gtid) -> Span {
    span!("resolve", %gtid)
}

pub(super) fn delivery(gtid: Gtid, database: &impl Display, outcome: Outcome) -> Span {
    span!(
        "delivery",
        %gtid,
        %database,
        %outcome,
        otel.name = format_args!("delivery {database}"),
        otel.kind = "client"
    )
}

pub(crate) fn publish(topic: &str, id: MessageId) -> Span {
    span!(
        "message",
        messaging.operation.name = "publish",
        messaging.destination.name = topic,
        messaging.message.id = %id,
        otel.name = format_args!("publish {topic}"),
        otel.kind = "producer"
    )
}

/// Continues the trace in which the message was published.
pub(crate) fn send(consumer: &str, message: &Delivery) -> Span {
    published_message("send", "client", consumer, message)
}

/// Continues the trace in which the message was published.
pub(crate) fn process(inbox: &str, message: &Delivery) -> Span {
    published_message("process", "consumer", inbox, message)
}

fn published_message(operation: &str, kind: &str, consumer: &str, message: &Delivery) -> Span {
    let span = span!(
        "message",
        messaging.operation.name = operation,
        messaging.destination.name = message.topic.as_str(),
        messaging.message.id = message.id.as_str(),
        messaging.consumer.group.name = consumer,
        attempt = i64::from(message.attempt),
        otel.name = format_args!("{operation} {}", message.topic),
        otel.kind = kind
    );
    match span.is_disabled() {
        true => span,
        false => adopted(span, headers::read_from_message(&message.headers).as_ref()),
    }
}

pub(super) fn adopted(span: Span, parent: Option<&TraceContext>) -> Span {
    if let Some(parent) = parent {
        parent.adopt(&span);
    }
    span
}

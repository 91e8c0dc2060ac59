//! The replies of the protocol, which `participant/sdk/protocol.md` specifies.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use serde::Serialize;
use synod_proto::ids::Gtid;

use super::failure::FailureReply;
use super::protocol::Headers;
use crate::inbox::Delivery;
use crate::steps::{Phase, StepId};
use crate::stores::sql::scripts::Scripts;

/// The reply to a request that has succeeded. On the wire it has only its fields, because the client knows what it asked.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(untagged)]
pub(super) enum Reply {
    // With braces, because a variant without them would be encoded as `null`.
    Empty {},
    Hello {
        version: u32,
        /// Set if the client must authenticate.
        #[serde(skip_serializing_if = "Option::is_none")]
        nonce: Option<String>,
    },
    Authenticated {
        proof: String,
    },
    /// Opens the scope of an initiator or a callee. Only a transactional consumer's has a job.
    Transaction {
        #[serde(flatten)]
        job: Option<JobDescription>,
        #[cfg_attr(test, schemars(with = "String"))]
        gtid: Gtid,
        timeout_ms: u64,
        /// Limits the wait for a connection.
        lock_timeout_ms: u64,
        branches: BTreeMap<String, Option<ScriptSet>>,
        /// The databases on which a branch is known to fail.
        #[serde(skip_serializing_if = "Vec::is_empty")]
        rejected: Vec<String>,
    },
    /// The scope has a key now.
    Independent {
        #[serde(skip_serializing_if = "Vec::is_empty")]
        rejected: Vec<String>,
    },
    /// A callee that has after-commit hooks has voted to commit.
    Ticket {
        ticket: String,
        /// The time after which the hooks expire.
        timeout_ms: u64,
    },
    /// Opens the scope of a handler. A barrier's has no job.
    Handler {
        #[serde(flatten)]
        job: Option<JobDescription>,
        timeout_ms: u64,
        /// Limits a barrier's wait for a connection. Its caller may hold locks, whereas nothing waits for a job.
        #[serde(skip_serializing_if = "Option::is_none")]
        lock_timeout_ms: Option<u64>,
        /// For messages: the scripts for their database.
        #[serde(skip_serializing_if = "Option::is_none")]
        branches: Option<BTreeMap<String, Option<ScriptSet>>>,
    },
    Branch(ScriptSet),
    /// Replaces the `end` script of a barrier's handler.
    EndScript {
        end: Vec<String>,
    },
    Call {
        call: String,
        headers: Headers,
        timeout_ms: u64,
    },
    Try {
        #[cfg_attr(test, schemars(with = "String"))]
        id: StepId,
        key: String,
    },
    Lock {
        token: String,
    },
    Committed {
        visible: bool,
    },
    Resolved {
        outcome: ResolvedOutcome,
    },
    /// The work may run again after this delay, or `pool_wait` may be repeated.
    Retry {
        delay_ms: u64,
    },
    /// A barrier's request has been handled, now or earlier.
    BarrierDone {
        output: String,
    },
}

/// What an SDK needs to run a local transaction.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(super) struct ScriptSet {
    pub(super) database: String,
    pub(super) engine: &'static str,
    pub(super) compound: bool,
    #[serde(flatten)]
    pub(super) scripts: Scripts,
    /// The query for the receipt of a branch, or of a handler of messages.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) receipt: Option<String>,
}

#[derive(Clone, Copy, Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub(super) enum ResolvedOutcome {
    Committed,
    Aborted,
}

/// The messages, confirm or cancel that a worker is to handle.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub(super) enum JobDescription {
    Messages(Vec<MessageDescription>),
    Step {
        #[cfg_attr(test, schemars(with = "String"))]
        id: StepId,
        #[cfg_attr(test, schemars(schema_with = "super::protocol::phase_schema"))]
        phase: Phase,
        /// The idempotency key of this phase.
        key: String,
        input: String,
        output: String,
        headers: Headers,
    },
}

#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(super) struct MessageDescription {
    source: String,
    id: String,
    topic: String,
    /// In base64.
    key: String,
    /// The size of the body, which follows the reply's line.
    body_bytes: usize,
    #[serde(skip)]
    body: Bytes,
    headers: Headers,
    time_ms: Option<u64>,
    attempt: u32,
}

impl From<&Delivery> for MessageDescription {
    fn from(delivery: &Delivery) -> Self {
        Self {
            source: delivery.source.clone(),
            id: delivery.id.clone(),
            topic: delivery.topic.clone(),
            key: BASE64.encode(&delivery.key),
            body_bytes: delivery.body.len(),
            body: delivery.body.clone(),
            headers: delivery.headers.clone(),
            time_ms: delivery.time.map(|time| time.0),
            attempt: delivery.attempt,
        }
    }
}

/// The fields that the reply to a transaction's `end` has, whether it reports a success or an error.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(super) struct ScopeReport {
    /// Whether a step may have run.
    pub(super) ran_step: bool,
    /// The headers of a callee's response.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) headers: Option<Headers>,
}

/// Returns the reply to the request with this number as one line of JSON, followed by the bodies of its messages.
pub(super) fn encode(
    seq: u64,
    result: &Result<Reply, FailureReply>,
    report: Option<&ScopeReport>,
) -> Vec<u8> {
    #[derive(Serialize)]
    struct Line<'a> {
        seq: u64,
        #[serde(flatten)]
        reply: Option<&'a Reply>,
        #[serde(flatten)]
        failure: Option<&'a FailureReply>,
        #[serde(flatten)]
        report: Option<&'a ScopeReport>,
    }

    let line = Line {
        seq,
        reply: result.as_ref().ok(),
        failure: result.as_ref().err(),
        report,
    };
    let mut encoded = serde_json::to_vec(&line).expect("every reply is an object with strings as keys");
    encoded.push(b'\n');
    if let Ok(Reply::Handler { job, .. } | Reply::Transaction { job, .. }) = result
        && let Some(JobDescription::Messages(messages)) = job
    {
        for message in messages {
            encoded.extend_from_slice(&message.body);
        }
    }
    encoded
}

/// Converts a duration for a field that ends in `_ms`.
pub(super) fn millis(duration: std::time::Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

//! The requests of the protocol, which `participant/sdk/protocol.md` specifies.

use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::time::Duration;

use serde::Deserialize;

use super::app_error::AppError;
use super::failure::FailureReply;
use crate::call::RouteMode;
use crate::steps::{Phase, StepId};
use crate::transaction::TransactionHandle;

/// The version of the protocol. `participant/sdk/protocol.md` says when it changes.
pub const VERSION: u32 = 6;

/// An SDK's timer can fire this much before the agent's, because both round to milliseconds.
pub(super) const TIMER_SLACK: Duration = Duration::from_millis(5);

pub(super) type Headers = BTreeMap<String, String>;

/// A line that an SDK sends.
#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(super) struct NumberedRequest {
    /// 1 for a connection's first request, and then one more for each. The reply echoes it.
    pub(super) seq: u64,
    #[serde(flatten)]
    pub(super) request: Request,
}

#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(tag = "op", rename_all = "snake_case")]
pub(super) enum Request {
    Hello {
        version: u32,
        #[serde(default)]
        nonce: String,
    },
    Authenticate {
        proof: String,
    },

    // Outside a scope.
    Begin(Begin),
    Join {
        method: String,
        headers: Headers,
        #[serde(flatten)]
        route: RouteFields,
    },
    Resolve {
        gtid: String,
    },
    Retry(RetryRequest),
    AwaitCommit {
        ticket: String,
    },
    HookFailed {
        expired: bool,
    },
    Subscribe(Subscribe),
    Next,
    Published {
        database: Option<String>,
        topics: Vec<String>,
    },
    Barrier(BarrierRequest),

    // In a scope.
    Independent {
        key: String,
    },
    Branch {
        database: Option<String>,
    },
    PoolWait {
        database: Option<String>,
        /// The gtids of the transactions that hold the pool's connections.
        holders: Vec<String>,
    },
    Call {
        method: String,
        target: String,
        branches: Option<BranchReports>,
    },
    Result {
        call: String,
        status: Option<u16>,
        votes: Option<String>,
        error: Option<AppError>,
    },
    Discard {
        call: String,
    },
    Try {
        database: Option<String>,
        step: String,
        input: String,
    },
    Tried {
        #[cfg_attr(test, schemars(with = "String"))]
        id: StepId,
        output: Option<String>,
        error: Option<AppError>,
    },
    Lock {
        name: String,
        branches: Option<BranchReports>,
    },
    Output {
        output: String,
    },
    End {
        error: Option<AppError>,
        branches: Option<BranchReports>,
        undone: Option<UndoneWork>,
        /// Whether a callee has after-commit hooks.
        hooks: Option<bool>,
        /// Whether a worker asks for its next job.
        next: Option<bool>,
    },
}

/// What the route or initiator that runs in a scope declares.
#[derive(Debug, Default, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(super) struct RouteFields {
    /// Its name in error messages.
    route: Option<String>,
    mode: Option<ModeName>,
    /// The key by which it is independent.
    key: Option<String>,
    /// Whether a read-only route accepts data without the transaction's writes.
    stale_reads: Option<bool>,
}

#[derive(Clone, Copy, Debug, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
enum ModeName {
    Required,
    Optional,
    ReadOnly,
}

impl RouteFields {
    pub(super) fn mode(&self) -> RouteMode {
        match self.mode {
            None | Some(ModeName::Required) => RouteMode::Required,
            Some(ModeName::Optional) => RouteMode::Optional,
            Some(ModeName::ReadOnly) => RouteMode::ReadOnly,
        }
    }

    pub(super) fn apply_to(&self, txn: &TransactionHandle) -> Result<(), FailureReply> {
        if let Some(route) = self.route.as_deref().filter(|route| !route.is_empty()) {
            txn.scope().set_route_name(route);
        }
        if self.mode() == RouteMode::ReadOnly {
            txn.scope().set_read_only();
        }
        if let Some(key) = &self.key {
            txn.independent_by(key)?;
        }
        if self.stale_reads == Some(true) {
            txn.accept_stale_reads()?;
        }
        Ok(())
    }
}

/// The branches that an SDK has begun, by the name of their database.
pub(super) type BranchReports = BTreeMap<String, BranchReport>;

#[derive(Debug, Default, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub(super) struct BranchReport {
    /// Counted from the reply that opened the scope.
    pub(super) start_us: u64,
    pub(super) receipt: Option<String>,
    /// Whether the application has started a statement on it.
    pub(super) has_statements: Option<bool>,
}

/// The content of the savepoints that the application has rolled back, beside the statements on their own databases.
#[derive(Debug, Default, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub(super) struct UndoneWork {
    pub(super) calls: Vec<String>,
    #[cfg_attr(test, schemars(with = "Vec<String>"))]
    pub(super) steps: Vec<StepId>,
    pub(super) databases: Vec<String>,
}

#[derive(Debug, Default, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub(super) struct Begin {
    /// The time for this attempt.
    pub(super) deadline_ms: Option<u64>,
    /// The time for all attempts.
    pub(super) timeout_ms: Option<u64>,
    pub(super) labels: BTreeMap<String, String>,
    pub(super) headers: Headers,
    /// The number of earlier attempts.
    pub(super) retries: u32,
    /// The last of the earlier attempts.
    pub(super) previous: Option<String>,
    /// The time since the application asked for the transaction.
    pub(super) elapsed_ms: u64,
    /// Makes the commit return at the decision.
    pub(super) skip_visibility_wait: Option<bool>,
    /// The id under which a read-only route has run without its agent.
    pub(super) gtid: Option<String>,
    #[serde(flatten)]
    pub(super) route: RouteFields,
}

#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(super) struct RetryRequest {
    /// The number of times that the work has run.
    pub(super) attempts: NonZeroU32,
    pub(super) max_attempts: u64,
    pub(super) timeout_ms: Option<u64>,
    pub(super) elapsed_ms: u64,
    /// Whether any of the attempts has run a step.
    pub(super) ran_step: bool,
    /// Whether the last attempt has ended with the reason `overload`.
    #[serde(default)]
    pub(super) overloaded: bool,
}

#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(super) struct BarrierRequest {
    pub(super) database: Option<String>,
    #[cfg_attr(test, schemars(with = "String"))]
    pub(super) id: StepId,
    #[cfg_attr(test, schemars(schema_with = "phase_schema"))]
    pub(super) phase: Phase,
    pub(super) input: String,
    pub(super) timeout_ms: Option<u64>,
}

/// What a worker handles.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub(super) enum Subject {
    Topic(String),
    /// Its confirms and cancels.
    Step(String),
}

#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(super) struct Subscribe {
    pub(super) database: Option<String>,
    #[serde(flatten)]
    pub(super) subject: Subject,
    pub(super) timeout_ms: Option<u64>,
    /// Whether the handler of a topic takes several messages at once.
    pub(super) batch: Option<bool>,
    /// The handler is the initiator of a global transaction.
    pub(super) transactional: Option<bool>,
}

/// The schema of [`Phase`], whose crate does not depend on `schemars`.
#[cfg(test)]
pub(super) fn phase_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
    schemars::json_schema!({ "enum": [Phase::Try, Phase::Confirm, Phase::Cancel] })
}

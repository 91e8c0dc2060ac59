//! The requests and errors of the protocol, which `participant/sdk/protocol.md` specifies.

use std::collections::BTreeMap;
use std::error::Error;
use std::fmt::Display;
use std::num::NonZeroU32;
use std::time::Duration;

use http::StatusCode;
use serde::{Deserialize, Serialize};
use synod_proto::text::{redact_urls, truncate_text, truncate_to};

use crate::call::RouteMode;
use crate::error::sql::{is_outage_before_work, is_transient_code};
use crate::error::text::{database_label, error_message};
use crate::error::{ErrorClass, caused_by, http_status};
use crate::resource::ResourceError;
use crate::steps::{BarrierError, Phase, StepId};
use crate::stores::mysql::READ_ONLY_SERVER;
use crate::stores::postgres::{DROPPED_LOGIN, NOT_PRIMARY};
use crate::stores::sql::ReplicationError;
use crate::transaction::{self, TransactionHandle};

/// The version of the protocol. `participant/sdk/protocol.md` says when it changes.
pub const VERSION: u32 = 6;

/// A database that had less time than this to begin a transaction may only be busy.
const MIN_ENLIST_TIMEOUT_MS: u64 = 2000;

/// An SDK's timer can fire this much before the agent's, because both round to milliseconds.
pub(super) const TIMER_SLACK: Duration = Duration::from_millis(5);

/// The limit of an error's message, which may quote a field of the request. None of the agent's own texts reaches it.
const MAX_FAILURE_BYTES: usize = 16 << 10;

pub(super) type Headers = BTreeMap<String, String>;

/// A line that an SDK sends.
#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(super) struct NumberedRequest {
    /// 1 for a connection's first request, and then one more for each. The reply echoes it.
    // Optional here, so that the `hello` of an older SDK gets an explanation.
    #[cfg_attr(test, schemars(required))]
    pub(super) seq: Option<u64>,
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

    pub(super) fn apply_to(&self, txn: &TransactionHandle) -> Result<(), Failure> {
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
    #[cfg_attr(test, schemars(schema_with = "super::schema::phase"))]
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

/// An error in the application.
#[derive(Debug, Default, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub(super) struct AppError {
    pub(super) message: String,
    /// A database's SQLSTATE (PostgreSQL) or error number (MySQL).
    pub(super) code: Option<String>,
    pub(super) table: Option<Box<str>>,
    pub(super) constraint: Option<Box<str>>,
    /// The application's own words around a database's error.
    pub(super) own_message: Option<Box<str>>,
    /// The SDK knows it to be a conflict or an outage, such as a broken connection.
    pub(super) retryable: bool,
    /// The pool has refused a connection, because its queue is too long.
    pub(super) overloaded: bool,
    /// The message or step needs an operator.
    pub(super) permanent: bool,
    /// The handler has run for too long, now or in an attempt that has not ended.
    pub(super) timed_out: bool,
    /// Set if it occurred while the SDK was getting a connection or running a `begin` script: the time that was left for that.
    pub(super) enlist_timeout_ms: Option<u64>,
    /// The request of a call has not left the application.
    pub(super) unsent: bool,
}

impl AppError {
    pub(super) fn new(message: impl Display) -> Self {
        let message = message.to_string();
        Self {
            message,
            ..Self::default()
        }
    }

    pub(super) fn timeout(limit: Duration) -> Self {
        Self {
            timed_out: true,
            ..Self::new(format!(
                "the handler timed out after {limit:?}; if it needs longer, raise its timeout"
            ))
        }
    }

    /// Returns the error of a scope that the agent ends because it is about to exit.
    pub(super) fn shutdown() -> Self {
        Self {
            retryable: true,
            ..Self::new(
                "the agent shut down before the work had finished, and rolled it back; see its `drain_timeout_ms`",
            )
        }
    }

    /// Describes the expiry of a scope that [has waited for its database](Self::has_waited_for_database).
    pub(super) fn as_unreachable(&self) -> Self {
        Self {
            retryable: true,
            enlist_timeout_ms: self.enlist_timeout_ms,
            ..Self::new(format!(
                "the application's database did not begin the transaction in time: {self}"
            ))
        }
    }

    /// Marks the message of a database's error, so that timelines omit it, and keep only the application's own words before the mark.
    /// An error of a `begin` script has no parameters.
    pub(super) fn labelled(mut self) -> Self {
        if let Some(code) = self.code.as_deref().filter(|_| !self.precedes_work()) {
            let label = database_label(code, self.table.as_deref(), self.constraint.as_deref());
            self.message.insert_str(0, &label);
            let own_message = self.own_message.as_deref().unwrap_or_default();
            let own_message = own_message.trim_end_matches([':', ' ']);
            if !own_message.is_empty() {
                self.message.insert_str(0, &format!("{own_message}: "));
            }
        }
        self
    }

    /// Returns whether a new transaction may succeed.
    pub(super) fn is_transient(&self) -> bool {
        // MySQL reports this for each statement after a deadlock that the application has caught.
        let follows_deadlock = self.code.as_deref() == Some("1399") && self.message.contains("ROLLBACK ONLY");
        let code = self.code.as_deref().unwrap_or_default();
        let is_stale_connection = [READ_ONLY_SERVER, NOT_PRIMARY, DROPPED_LOGIN]
            .iter()
            .any(|text| self.message.contains(text));
        let cannot_begin = self.precedes_work() && (is_outage_before_work(code) || is_stale_connection);
        self.retryable || follows_deadlock || cannot_begin || is_transient_code(code)
    }

    /// Returns whether the error is transient, and cannot be the fault of the work.
    pub(super) fn is_outage(&self) -> bool {
        // PostgreSQL rejects logins with this code while it starts or stops.
        (self.precedes_work() && self.is_transient()) || self.code.as_deref() == Some("57P03")
    }

    pub(super) fn precedes_work(&self) -> bool {
        self.enlist_timeout_ms.is_some()
    }

    /// In a scope that has expired, returns whether a silent database used up the time, and not the work.
    pub(super) fn has_waited_for_database(&self) -> bool {
        self.enlist_timeout_ms
            .is_some_and(|timeout_ms| timeout_ms >= MIN_ENLIST_TIMEOUT_MS)
    }

    pub(super) fn is_rejected_write(&self) -> bool {
        !self.precedes_work() && matches!(self.code.as_deref(), Some("25006" | "1792"))
    }

    pub(super) fn is_lock_timeout(&self) -> bool {
        matches!(self.code.as_deref(), Some("55P03" | "1205"))
    }
}

impl Display for AppError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&truncate_text(redact_urls(&self.message)))
    }
}

impl Error for AppError {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        ErrorClass::transient_if(self.is_transient()).as_source()
    }
}

/// The error in a reply.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(super) struct Failure {
    pub(super) error: FailureKind,
    /// The HTTP status with which the application should respond.
    pub(super) status: u16,
    pub(super) message: String,
    /// Set if the agent knows the cause better than the application does.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) reason: Option<&'static str>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub(super) enum FailureKind {
    Retry,
    Failed,
    InDoubt,
}

impl Failure {
    pub(super) fn new(status: StatusCode, message: impl Display) -> Self {
        Self {
            error: match status {
                StatusCode::SERVICE_UNAVAILABLE => FailureKind::Retry,
                _ => FailureKind::Failed,
            },
            status: status.as_u16(),
            message: truncate_to(message.to_string(), MAX_FAILURE_BYTES),
            reason: None,
        }
    }

    /// Reports a bug or a wrong configuration.
    pub(super) fn invalid(message: impl Display) -> Self {
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, message)
    }

    pub(super) fn retry(message: impl Display) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, message)
    }

    /// See [`TransactionHandle::response_status`].
    pub(super) fn with_status_for(mut self, txn: &TransactionHandle) -> Self {
        let status = StatusCode::from_u16(self.status).expect("it was a valid status");
        self.status = txn.response_status(status).as_u16();
        self
    }

    pub(super) fn because(mut self, reason: &'static str) -> Self {
        self.reason = Some(reason);
        self
    }

    /// Unlike a transaction, the request is safe to repeat, and the repetition reports its result.
    pub(super) fn barrier_in_doubt(cause: impl Display) -> Self {
        Self {
            error: FailureKind::InDoubt,
            ..Self::retry(format!(
                "the step's request may have taken effect, so repeat it: {cause}"
            ))
        }
    }

    pub(super) fn of_barrier(error: BarrierError) -> Self {
        let reason = match error {
            BarrierError::Cancelled => "cancelled",
            BarrierError::Confirmed => "confirmed",
            BarrierError::NotTried => "not_tried",
            BarrierError::Mismatch => "mismatch",
            BarrierError::Expired => "expired",
            BarrierError::Resource(ResourceError::Unavailable(cause)) if cause.is::<ReplicationError>() => {
                return Self::barrier_in_doubt(cause);
            }
            error => return error.into(),
        };
        Self::new(StatusCode::CONFLICT, error).because(reason)
    }
}

impl<E: Error + 'static> From<E> for Failure {
    fn from(error: E) -> Self {
        let mut failure = Self::new(
            http_status(&error as &(dyn Error + 'static)),
            error_message(&error),
        );
        match ErrorClass::of(&error) {
            ErrorClass::MayHaveCommitted => failure.error = FailureKind::InDoubt,
            ErrorClass::DeadlineExceeded => failure.reason = Some("deadline"),
            _ => {}
        }
        match caused_by(&error) {
            Some(transaction::Error::Overlap(_)) => failure.reason = Some("overlap"),
            Some(transaction::Error::Deadlock(_)) => failure.reason = Some("deadlock"),
            Some(transaction::Error::SiblingLock) => failure.reason = Some("sibling"),
            _ => {}
        }
        failure
    }
}

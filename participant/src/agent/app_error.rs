//! The errors that an application reports to its agent, and their classification.

use std::error::Error;
use std::fmt::Display;
use std::time::Duration;

use serde::Deserialize;
use synod_participant_core::verdict::WorkResult;
use synod_proto::text::{redact_urls, truncate_text};

use crate::error::ErrorClass;
use crate::error::sql::{is_outage_before_work, is_transient_code};
use crate::error::text::database_label;
use crate::stores::mysql::READ_ONLY_SERVER;
use crate::stores::postgres::{DROPPED_LOGIN, NOT_PRIMARY};

/// A database that had less time than this to begin a transaction may only be busy.
const MIN_ENLIST_TIMEOUT_MS: u64 = 2000;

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
    /// The program has misused the SDK, so no retry helps.
    pub(super) misuse: bool,
    /// An independent transaction that the work has run may have committed, so no retry may follow.
    pub(super) in_doubt: bool,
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

    pub(super) fn work_result(&self) -> WorkResult {
        if self.in_doubt {
            WorkResult::InDoubt
        } else if self.misuse || self.permanent {
            WorkResult::Permanent
        } else if self.overloaded {
            WorkResult::Overloaded
        } else if self.is_transient() {
            WorkResult::Transient
        } else {
            WorkResult::Failed
        }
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

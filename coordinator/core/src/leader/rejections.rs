//! The rejections that several kinds of request share.

use alloc::format;
use alloc::string::{String, ToString};

use synod_proto::ids::Gtid;
use synod_proto::session::{AbortCause, Rejection};
use synod_proto::text::{AuditInfo, truncate_text};

/// Checks that an operator command has an author and a reason, and truncates them for the log.
pub(crate) fn validate_audit_info(audit_info: AuditInfo) -> Result<AuditInfo, Rejection> {
    let AuditInfo { author, reason } = audit_info;
    if author.trim().is_empty() || reason.trim().is_empty() {
        return Err(missing_audit_info());
    }
    Ok(AuditInfo::new(truncate_text(author), truncate_text(reason)))
}

pub(super) fn missing_audit_info() -> Rejection {
    invalid("an operator command requires an author and a reason")
}

/// Returns the rejection for an invalid request.
pub(super) fn invalid(text: impl Into<String>) -> Rejection {
    Rejection::Invalid { text: text.into() }
}

pub(super) fn overloaded(what: &str) -> Rejection {
    Rejection::Overloaded {
        what: what.to_string(),
    }
}

pub(super) fn not_delivered(gtid: Gtid, cause: &AbortCause) -> Rejection {
    invalid(format!(
        "{gtid} was aborted ({cause}), so there is nothing to deliver"
    ))
}

pub(super) fn not_found(gtid: Gtid) -> Rejection {
    Rejection::NotFound {
        text: format!("no outcome is recorded for {gtid}"),
    }
}

pub(super) fn maybe_lost() -> Rejection {
    let text = "the coordinator was restored from a backup and this transaction's outcome may be lost; an \
         operator must resolve it";
    Rejection::ReadOnly { text: text.into() }
}

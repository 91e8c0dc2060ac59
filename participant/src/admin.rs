//! Validation shared by the operator actions on the outbox, the inbox and the stores.

use synod_proto::limits::MAX_TEXT_BYTES;

/// Validates the author and reason that are written to the audit log with an operator's action.
pub(crate) fn check_audit_info(author: &str, reason: &str) -> Result<(), String> {
    for (what, text) in [("author", author), ("reason", reason)] {
        if text.trim().is_empty() || text.len() > MAX_TEXT_BYTES {
            return Err(format!(
                "the {what} must be 1 to {MAX_TEXT_BYTES} bytes long; it is written to the audit log"
            ));
        }
    }
    Ok(())
}

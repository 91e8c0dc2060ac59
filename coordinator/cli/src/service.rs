//! Arguments and formatting shared by several subcommands.

use synod_proto::ids::ResourceId;
use synod_proto::limits::MAX_TEXT_BYTES;

/// The author and reason of an operator action.
#[derive(Debug, clap::Args)]
pub(super) struct AuditInfoArgs {
    /// Your name, for the audit log.
    #[arg(long, value_parser = audit_text)]
    pub(super) author: String,
    /// The reason, for the audit log.
    #[arg(long, value_parser = audit_text)]
    pub(super) reason: String,
}

/// Checks an author or a reason here, because the server's error would name a protocol field.
pub(super) fn audit_text(text: &str) -> Result<String, String> {
    match text.trim().is_empty() || text.len() > MAX_TEXT_BYTES {
        true => Err(format!(
            "the audit log requires a text of 1 to {MAX_TEXT_BYTES} bytes"
        )),
        false => Ok(text.to_owned()),
    }
}

pub(super) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Formats an id as a UUID.
pub(super) fn uuid(bytes: &[u8]) -> String {
    <[u8; 16]>::try_from(bytes).map_or_else(|_| hex(bytes), |id| ResourceId(id).to_string())
}

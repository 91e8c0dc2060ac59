//! Arguments and formatting shared by several subcommands.

use crate::exit::{CliError, ExitKind};
use synod_proto::limits::MAX_TEXT_BYTES;

pub(super) use synod_console::text::{hex, uuid};

/// The words that stand for an author or a reason in the commands that Synod and its documentation suggest.
const PLACEHOLDERS: [&str; 4] = ["WHO", "WHY", "NAME", "TEXT"];

/// The author and reason of an operator action.
#[derive(Debug, clap::Args)]
pub(super) struct AuditInfoArgs {
    /// Your name, for the audit log. Required unless a TLS certificate identifies you to the server.
    #[arg(long, value_parser = audit_text)]
    pub(super) author: Option<String>,
    /// The reason, for the audit log.
    #[arg(long, value_parser = audit_text)]
    pub(super) reason: String,
}

impl AuditInfoArgs {
    /// Returns the author for a request. It is empty if the server records an authenticated identity instead.
    pub(super) fn author(&self, is_authenticated: bool) -> Result<String, CliError> {
        let text = match (&self.author, is_authenticated) {
            (Some(author), false) => return Ok(author.clone()),
            (None, true) => return Ok(String::new()),
            (Some(_), true) => {
                "with TLS, the audit log records the identity in your certificate; omit --author"
            }
            (None, false) => "no TLS certificate identifies you here, so the audit log needs --author NAME",
        };
        Err(CliError::new(ExitKind::Usage, text))
    }
}

/// Checks an author or a reason here, because the server's error would name a protocol field.
pub(super) fn audit_text(text: &str) -> Result<String, String> {
    if PLACEHOLDERS.contains(&text) {
        return Err(format!(
            "replace the placeholder {text}; the audit log records who acted and why"
        ));
    }
    match text.trim().is_empty() || text.len() > MAX_TEXT_BYTES {
        true => Err(format!(
            "the audit log requires a text of 1 to {MAX_TEXT_BYTES} bytes"
        )),
        false => Ok(text.to_owned()),
    }
}

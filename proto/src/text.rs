//! Human-readable strings such as causes and reasons. They come from other processes, so their length is
//! limited wherever they are stored, sent or logged.

use crate::limits::MAX_TEXT_BYTES;
use alloc::string::String;
use serde::{Deserialize, Serialize};

/// The author and reason of an operator action, recorded in the audit log.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct AuditInfo {
    /// The operator's name: 1 to [`MAX_TEXT_BYTES`] bytes.
    pub author: String,
    /// The reason for the action: 1 to [`MAX_TEXT_BYTES`] bytes.
    pub reason: String,
}

impl AuditInfo {
    #[must_use]
    pub fn new(author: impl Into<String>, reason: impl Into<String>) -> Self {
        Self {
            author: author.into(),
            reason: reason.into(),
        }
    }

    /// Returns whether both strings are within the log's length limit.
    #[must_use]
    pub fn is_within_limits(&self) -> bool {
        self.author.len().max(self.reason.len()) <= MAX_TEXT_BYTES
    }
}

/// Suffix that marks a truncated string.
pub(crate) const TRUNCATION_SUFFIX: &str = "… [cut]";

/// Truncates a string to [`MAX_TEXT_BYTES`] bytes; see [`truncate_to`].
#[must_use]
pub fn truncate_text(text: String) -> String {
    truncate_to(text, MAX_TEXT_BYTES)
}

/// Truncates a string at a character boundary to at most `max_bytes` bytes, including a suffix that marks the
/// truncation.
#[must_use]
pub fn truncate_to(mut text: String, max_bytes: usize) -> String {
    if text.len() > max_bytes {
        text.truncate(text.floor_char_boundary(max_bytes.saturating_sub(TRUNCATION_SUFFIX.len())));
        text.push_str(TRUNCATION_SUFFIX);
    }
    text
}

/// Removes the credentials, query and fragment of each URL in a message that leaves the process. It works on
/// the message because reqwest's errors print their URL, whichever type or service wraps them.
///
/// A link to a heading of a Markdown page keeps that heading, because Synod's own errors end with such links.
#[must_use]
pub fn redact_urls(message: &str) -> String {
    let is_url_end = |c: char| c.is_whitespace() || c == '"';
    let mut redacted = String::new();
    let mut rest = message;
    while let Some((before, url)) = rest.split_once("://") {
        let authority = prefix_before(url, |c| c.is_whitespace() || "/?#".contains(c));
        let url = &url[authority.rfind('@').map_or(0, |at| at + 1)..];
        // The next URL may follow without a space, as in a list of brokers.
        let before_next = url.split("://").next().unwrap_or_default();
        let path = prefix_before(before_next, |c| is_url_end(c) || "?#".contains(c));
        redacted.extend([before, "://", path]);
        rest = &url[path.len()..];
        if rest.starts_with(['?', '#']) {
            let query = prefix_before(rest, is_url_end).trim_end_matches([')', ',', ':', ';']);
            if is_link_to_heading(path, query) {
                redacted.push_str(query);
            }
            rest = &rest[query.len()..];
        }
    }
    redacted + rest
}

fn is_link_to_heading(path: &str, suffix: &str) -> bool {
    let is_markdown = path.rsplit('.').next() == Some("md");
    let is_heading = |anchor: &str| anchor.bytes().all(|c| c.is_ascii_lowercase() || c == b'-');
    is_markdown && suffix.strip_prefix('#').is_some_and(is_heading)
}

fn prefix_before(text: &str, is_end: impl Fn(char) -> bool) -> &str {
    text.split(is_end).next().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_url_is_redacted_and_the_text_around_it_is_kept() {
        for (message, expected) in [
            ("why? ask ada@bank", "why? ask ada@bank"),
            (
                "url (http://ada:pw@bank/pay?key=1): 503",
                "url (http://bank/pay): 503",
            ),
            (
                "amqp://a/,amqp://ada:pw@b,amqp://ada:pw@c",
                "amqp://a/,amqp://b,amqp://c",
            ),
            ("http://a/?next=http://b/key failed", "http://a/ failed"),
            ("http://a/callback#secret failed", "http://a/callback failed"),
            ("http://a/calls.md#key=1 failed", "http://a/calls.md failed"),
            ("see http://a/calls.md#no-vote", "see http://a/calls.md#no-vote"),
            (
                r#"{"type":"http://a/x","url":"http://ada:pw@b/?id=1","error":"declined"}"#,
                r#"{"type":"http://a/x","url":"http://b/","error":"declined"}"#,
            ),
        ] {
            assert_eq!(redact_urls(message), expected);
        }
    }

    #[test]
    fn truncation_respects_char_boundaries_and_adds_a_suffix() {
        assert_eq!(truncate_to("5 €".into(), 5), "5 €");
        assert_eq!(truncate_to("€€€€€€".into(), 16), "€€… [cut]");
        let cut = truncate_text("é".repeat(MAX_TEXT_BYTES));
        assert_eq!(cut.len(), MAX_TEXT_BYTES - 1);
        assert_eq!(truncate_text(cut.clone()), cut, "truncation is idempotent");
    }
}

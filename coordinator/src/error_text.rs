//! Formats errors for messages and log output.

/// Formats an error and its chain of sources on one line.
pub(crate) fn format_error(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        text.push_str(": ");
        text.push_str(&cause.to_string());
        source = cause.source();
    }
    text
}

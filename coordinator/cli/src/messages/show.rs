//! `show`: prints the headers and body of one message.

use super::MessageIdArgs;
use super::target::{Target, call};
use crate::exit::{CliError, ExitKind};
use crate::output::printable;
use crate::service::hex;
use serde_json::json;
use std::collections::BTreeMap;
use synod_proto::v1;

pub(super) async fn run(target: &Target, message: &MessageIdArgs) -> Result<ExitKind, CliError> {
    let v1::MessageContent { headers, body } = call!(target, get_content, message.selector(target))?;
    let headers: BTreeMap<_, _> = headers.into_iter().collect();
    let found = json!({
        "id": message.id,
        "headers": headers,
        // Invalid UTF-8 is replaced here; `body_hex` has the exact bytes.
        "body": String::from_utf8_lossy(&body),
        "body_hex": hex(&body),
    });
    target.show(&found, &render_text(&headers, &body))
}

/// Renders one line per header, a blank line, and the body: as text if it is UTF-8, otherwise in hex.
fn render_text(headers: &BTreeMap<String, String>, body: &[u8]) -> String {
    let mut text: String = headers
        .iter()
        .map(|(name, value)| format!("{}: {}\n", printable(name), printable(value)))
        .collect();
    if !headers.is_empty() {
        text.push('\n');
    }
    match std::str::from_utf8(body) {
        // Preserve newlines and tabs.
        Ok(body) => text.extend(body.chars().map(|character| match character {
            '\n' | '\t' => character,
            character if character.is_control() => char::REPLACEMENT_CHARACTER,
            character => character,
        })),
        Err(_) => text.push_str(&hex(body)),
    }
    if !text.ends_with('\n') {
        text.push('\n');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_body_is_text_or_hex() {
        let none = BTreeMap::new();
        assert_eq!(render_text(&none, b"{\n\t\"a\": 1\n}"), "{\n\t\"a\": 1\n}\n");
        assert_eq!(render_text(&none, b"a\x1b[2Jb\n"), "a\u{fffd}[2Jb\n");
        assert_eq!(render_text(&none, &[0x0a, 0xff]), "0aff\n");
        let headers = BTreeMap::from([("type".to_owned(), "a\nb".to_owned())]);
        assert_eq!(render_text(&headers, b"x"), "type: a\u{fffd}b\n\nx\n");
    }
}

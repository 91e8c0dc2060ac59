//! `synod outbox show`: prints the headers and body of one message.

use super::super::exit::{CliError, ExitKind};
use super::super::output::{printable, show};
use super::super::service::{ServiceEndpointArgs, hex};
use super::call_admin;
use serde_json::json;
use std::collections::BTreeMap;
use synod_proto::ids::MessageId;
use synod_proto::v1;

#[derive(Debug, clap::Args)]
pub(in super::super) struct ShowArgs {
    /// The message id, as shown by `synod outbox dead`, `list` or `scheduled`.
    id: MessageId,
    #[command(flatten)]
    service: ServiceEndpointArgs,
}

pub(super) fn run(ShowArgs { id, service }: &ShowArgs) -> Result<ExitKind, CliError> {
    let request = v1::OutboxContentRequest { id: (*id).into() };
    let v1::OutboxContentResponse { headers, body } =
        call_admin(service, async |client| client.get_content(request).await)?;
    let headers: BTreeMap<_, _> = headers.into_iter().collect();
    let found = json!({
        "id": id,
        "headers": headers,
        // Invalid UTF-8 is replaced here; `body_hex` has the exact bytes.
        "body": String::from_utf8_lossy(&body),
        "body_hex": hex(&body),
    });
    show(service.json, &found, &render_text(&headers, &body))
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

//! Removes the values in a request's path and in a database's error from the text of a timeline. Every operator can read a
//! timeline, and the console stores it. The application's own words stay.

use std::collections::BTreeSet;

use synod_proto::text::redact_urls;

use crate::error::text::{DATABASE_ERROR, DATABASE_ERROR_CODE};

const OMITTED_PATH: &str = "/…";

/// The target of a call, such as `POST http://cards:8080/cards/4111/holds`.
pub(super) struct CallTarget<'a> {
    /// Up to the end of the host.
    pub(super) origin: &'a str,
    /// Empty for a target without a URL, such as a gRPC method.
    pub(super) path: &'a str,
}

impl<'a> CallTarget<'a> {
    pub(super) fn parse(target: &'a str) -> Self {
        let host_start = match target.find("://") {
            Some(scheme_end) => Some(scheme_end + "://".len()),
            None => target.find(" /"),
        };
        let path_start = host_start.and_then(|start| Some(start + target[start..].find('/')?));
        let (origin, path) = target.split_at(path_start.unwrap_or(target.len()));
        Self { origin, path }
    }
}

/// Names a call by its origin and the callee's `route`, which is a pattern such as `POST /cards/{number}/holds`, or else the
/// name of a handler.
pub(super) fn call_name(origin: &str, route: &str) -> String {
    match route.find('/') {
        Some(start) => format!("{origin}{}", &route[start..]),
        None => format!("{} ({route})", origin.trim_end()),
    }
}

/// Returns the text without the paths of its HTTP URLs, without the `paths` of the scope's calls, which some clients quote
/// alone, and without a database's own message.
pub(super) fn redact(text: &str, paths: &BTreeSet<&str>) -> String {
    let text = redact_urls(without_database_message(text));
    let words = text.split_inclusive(char::is_whitespace);
    words.map(|word| redact_word(word, paths)).collect()
}

/// The end of the message cannot be recognized, so the text after it is removed too.
fn without_database_message(text: &str) -> &str {
    let Some((before, message)) = text.split_once(DATABASE_ERROR) else {
        return text;
    };
    let start = before.len() + DATABASE_ERROR.len();
    match message
        .find(']')
        .filter(|_| message.starts_with(DATABASE_ERROR_CODE))
    {
        Some(end) => &text[..=start + end],
        None => text[..start].trim_end_matches([':', ' ']),
    }
}

fn redact_word(word: &str, paths: &BTreeSet<&str>) -> String {
    let content = word.trim_end_matches(|c: char| c.is_whitespace() || "\"'`),.:;>]".contains(c));
    let suffix = &word[content.len()..];
    let is_url = content.contains("http://") || content.contains("https://");
    let is_link_to_manual = content.contains("://synod.example/");
    let path_start = match is_url {
        true => Some(CallTarget::parse(content).origin.len()).filter(|&end| end < content.len()),
        false => content.find('/').filter(|&start| {
            let path = content[start..].split('?').next().unwrap_or_default();
            paths.contains(path)
        }),
    };
    match path_start.filter(|_| !is_link_to_manual) {
        Some(start) => format!("{}{OMITTED_PATH}{suffix}", &content[..start]),
        None => word.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_removed_and_the_applications_words_stay() {
        for (text, expected) in [
            (
                "card declined: 1/2 of the limit",
                "card declined: 1/2 of the limit",
            ),
            (
                "POST http://ada:pw@cards:80/cards/4111?cvc=1 failed: card declined",
                "POST http://cards:80/… failed: card declined",
            ),
            (
                r#"Post "https://cards/4111": refused"#,
                r#"Post "https://cards/…": refused"#,
            ),
            (
                "retries exceeded with url: /cards/4111?cvc=1 (refused)",
                "retries exceeded with url: /… (refused)",
            ),
            ("`POST /cards` overlaps", "`POST /cards` overlaps"),
            (
                "see https://synod.example/blob/main/README.md#limitations",
                "see https://synod.example/blob/main/README.md#limitations",
            ),
            (
                "no hold: error returned from database: [code 23505, table holds] duplicate '4111' [x]",
                "no hold: error returned from database: [code 23505, table holds]",
            ),
            (
                "error returned from database: [4111] is no integer",
                "error returned from database",
            ),
        ] {
            assert_eq!(redact(text, &["/cards/4111"].into()), expected);
        }
    }

    #[test]
    fn call_is_named_by_its_origin_and_the_callees_route() {
        for (target, route, expected) in [
            (
                "POST http://a:1/cards/4111",
                "POST /cards/{number}",
                "POST http://a:1/cards/{number}",
            ),
            (
                "POST http://a:1/cards/4111",
                "hold_card",
                "POST http://a:1 (hold_card)",
            ),
            ("POST /cards/4111", "POST /cards/:number", "POST /cards/:number"),
        ] {
            assert_eq!(call_name(CallTarget::parse(target).origin, route), expected);
        }
        assert_eq!(CallTarget::parse("/bank.v1.Bank/Move").path, "");
    }
}

//! The `synod` commands that pages offer for copying.
//!
//! A command is pasted into another shell than the console's, so it depends on no working directory and no variable. A value
//! that only the operator knows is a placeholder, which the page explains and the `synod` binary rejects.

use maud::{Html, html};

use crate::text::shell_word;

/// Each placeholder with the word that precedes it, and the value that it stands for.
const PLACEHOLDERS: [(&str, &str, &str); 5] = [
    ("--reason", "WHY", "your reason"),
    ("--author", "WHO", "your name"),
    ("--database", "URL", "the database's URL"),
    ("recover", "URL", "the database's URL"),
    ("--tls-dir", "DIR", "the directory of your operator certificate"),
];

/// The flags with which a `synod` command reaches a coordinator, a service or a database.
#[derive(Clone, Debug, Default)]
pub struct ConnectionFlags {
    /// The flags, quoted for a shell, each preceded by a space. Pages show them, so they must contain no password.
    pub text: String,
    /// Whether the server knows the operator's identity. If not, an action needs `--author`.
    pub is_authenticated: bool,
}

impl ConnectionFlags {
    /// Returns the flags for a server at `address`, which `flag` names. They never have the console's own certificate: its
    /// role may be read-only, and the audit log would name the console instead of the operator.
    #[must_use]
    pub fn server(flag: &str, address: &str, uses_tls: bool) -> Self {
        let certificate = if uses_tls { " --tls-dir DIR" } else { "" };
        Self {
            text: format!(" {flag} {}{certificate}", shell_word(address)),
            is_authenticated: uses_tls,
        }
    }

    /// Builds an audited command with one operand. Services choose operands and the values of options, so these are
    /// quoted, and never parsed as flags.
    pub(crate) fn action(&self, subcommand: &str, operand: &str, options: &[(&str, Option<&str>)]) -> String {
        let option = |&(name, value): &(&str, Option<&str>)| match value {
            Some(value) if value.starts_with('-') => format!(" --{name}={}", shell_word(value)),
            Some(value) => format!(" --{name} {}", shell_word(value)),
            None => format!(" --{name}"),
        };
        let options: String = options.iter().map(option).collect();
        let flags = self.complete(&format!("{options} --reason WHY"));
        match operand.starts_with('-') {
            true => format!("synod {subcommand}{flags} -- {}", shell_word(operand)),
            false => format!("synod {subcommand} {}{flags}", shell_word(operand)),
        }
    }

    /// Appends the flags to a command.
    pub(crate) fn complete(&self, command: &str) -> String {
        match command.contains("--reason") && !self.is_authenticated {
            true => format!("{command} --author WHO{}", self.text),
            false => format!("{command}{}", self.text),
        }
    }
}

/// Renders a command with a button that copies it, and asks for the values of its placeholders.
pub(crate) fn command(line: &str) -> Html {
    let words = Vec::from_iter(line.split(' '));
    let meaning_at = |index: usize| {
        let is_here = |(before, name, _): &&(&str, &str, &str)| words[..=index].ends_with(&[before, name]);
        PLACEHOLDERS.iter().find(is_here).map(|(.., meaning)| *meaning)
    };
    let missing =
        Vec::from_iter((0..words.len()).filter_map(|index| Some((words[index], meaning_at(index)?))));
    html! {
        div.command {
            code { @for (index, word) in words.iter().enumerate() {
                @if index > 0 { " " }
                @if meaning_at(index).is_some() {
                    var { (word) }
                } @else if word.starts_with("--") {
                    // A browser would break a line after a flag's hyphens.
                    span.flag { (word) }
                } @else {
                    (word)
                }
            } }
            button type="button" aria-live="polite" { "Copy" }
        }
        @if !missing.is_empty() {
            p.footnote {
                "Before you run it, replace "
                @for (index, (name, meaning)) in missing.iter().enumerate() {
                    @if index > 0 { ", " }
                    var { (name) } " with " (meaning)
                }
                "."
            }
        }
    }
}

/// Renders a command below a description of its effect.
pub(crate) fn action(effect: &str, line: &str) -> Html {
    html! { div.action { p { (effect) } (command(line)) } }
}

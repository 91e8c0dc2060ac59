//! The `synod` commands that pages offer for copying.

use maud::{Html, html};

use crate::text::shell_word;

/// The flags with which a `synod` command reaches a coordinator, a service or a database.
#[derive(Clone, Debug, Default)]
pub struct ConnectionFlags {
    /// The flags, quoted for a shell, each preceded by a space. Pages show them, so they must contain no password.
    pub text: String,
    /// Whether the server knows the operator's identity. If not, an action needs `--author`.
    pub is_authenticated: bool,
}

impl ConnectionFlags {
    /// Returns the flags for a coordinator without TLS.
    #[must_use]
    pub fn plaintext(endpoints: &[String]) -> Self {
        Self {
            text: format!(" --endpoints {}", shell_word(&endpoints.join(","))),
            is_authenticated: false,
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

/// Renders a command with a button that copies it.
pub(crate) fn command(line: &str) -> Html {
    html! {
        div.command {
            // A browser would break a line after a flag's hyphens.
            code { @for (index, word) in line.split(' ').enumerate() {
                @if index > 0 { " " }
                @if word.starts_with("--") { span.flag { (word) } } @else { (word) }
            } }
            button type="button" aria-live="polite" { "Copy" }
        }
    }
}

/// Renders a command below a description of its effect.
pub(crate) fn action(effect: &str, line: &str) -> Html {
    html! { div.action { p { (effect) } (command(line)) } }
}

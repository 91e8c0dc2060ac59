//! Snapshot assertions for error messages and command output, on top of [`insta`].
//!
//! A function has one snapshot, `snapshots/FUNCTION.snap` next to its source file, which every call must match.
//! `INSTA_UPDATE=always ./tests/run` rewrites the snapshots that differ. It would accept a wrong error too, so tests
//! assert exit codes and error variants themselves.
//!
//! Do not record text that depends on timing or on a database server's version; match a phrase of it instead.

use std::fmt::Display;
use std::process::Output;
use std::sync::{LazyLock, Mutex};

use regex_lite::Regex;

#[doc(hidden)]
pub use insta;

/// The parts of a text that differ between runs or machines, and their replacements, in order of application.
const REDACTIONS: &[(&str, &str)] = &[
    // Log lines, which concurrent tasks write.
    (r"(?m)^(2> )?\d{4}-\d\d-\d\dT.*\n", ""),
    (r"[^\s`'=(]*/\.tmp\w{6}", "[tmp]"),
    // Ports that the kernel assigns have five digits.
    (r"127\.\d+\.\d+\.\d+:\d{5}", "[address]"),
    (r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", "[uuid]"),
    (r"\b([0-9a-f]{16}){1,2}\b", "[id]"),
    (r"\b\d{13}\b", "[time]"),
    (r"\b\d+ ms\b", "[n] ms"),
    (r"\b(\d+[smh] ago|in \d+s)\b", "[age]"),
    (r"\bpid \d+", "pid [n]"),
    (r"\bsynod_[0-9a-f]{16}_\w+", "[xid]"),
    (r"[A-Z][a-z ]+ \(os error \d+\)", "[os error]"),
    // The width of a table's column depends on the values above.
    (r"(\w|\]|-) {3,}", "$1  "),
];

/// Asserts that a value, displayed and redacted, matches the snapshot of the enclosing function.
#[macro_export]
macro_rules! assert_snapshot {
    ($value:expr) => {
        $crate::compare(&$value, |text| $crate::insta::assert_snapshot!(text))
    };
}

/// Starts the [`Transcript`] of the enclosing function.
#[macro_export]
macro_rules! transcript {
    () => {
        $crate::Transcript::new(|text| $crate::assert_snapshot!(text))
    };
}

/// The messages and commands of one test. Dropping it asserts that they match the snapshot.
pub struct Transcript {
    entries: Mutex<Vec<String>>,
    assert: fn(&str),
}

impl Transcript {
    #[doc(hidden)]
    pub fn new(assert: fn(&str)) -> Self {
        let entries = Mutex::default();
        Self { entries, assert }
    }

    /// Records the message of a case. A case that is repeated with the same message is recorded once.
    pub fn add(&self, case: impl Display, message: impl Display) {
        let entry = redact(&format!("# {case}\n{}\n", message.to_string().trim_end()));
        let mut entries = self.entries.lock().unwrap();
        if !entries.contains(&entry) {
            entries.push(entry);
        }
    }

    /// Asserts a command's exit code, and records its command line, stdout and stderr.
    #[track_caller]
    pub fn command(&self, line: &str, output: &Output, code: i32) {
        let mut entry = format!("$ {}\n", line.trim());
        for (prefix, stream) in [("", &output.stdout), ("2> ", &output.stderr)] {
            for line in String::from_utf8_lossy(stream).lines() {
                entry = entry + format!("{prefix}{line}").trim_end() + "\n";
            }
        }
        assert_eq!(output.status.code(), Some(code), "{entry}");
        let entry = format!("{entry}[exit code {code}]\n");
        self.entries.lock().unwrap().push(entry);
    }
}

impl Drop for Transcript {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            (self.assert)(&self.entries.get_mut().unwrap().join("\n"));
        }
    }
}

/// Redacts every number, for a message that counts something or names the winner of an election.
pub fn without_numbers(message: impl Display) -> String {
    let number = Regex::new(r"\d+").unwrap();
    number.replace_all(&redact(&message.to_string()), "[n]").into()
}

fn redact(text: &str) -> String {
    static RULES: LazyLock<Vec<(Regex, &str)>> = LazyLock::new(|| {
        let compile = |&(pattern, replacement)| (Regex::new(pattern).unwrap(), replacement);
        REDACTIONS.iter().map(compile).collect()
    });
    RULES
        .iter()
        .fold(text.to_owned(), |text, (pattern, replacement)| {
            pattern.replace_all(&text, *replacement).into()
        })
}

#[doc(hidden)]
pub fn compare(value: &dyn Display, assert: fn(&str)) {
    let text = redact(&value.to_string());
    insta::with_settings!({ prepend_module_to_snapshot => false, omit_expression => true }, {
        insta::allow_duplicates!(assert(&text));
    });
}

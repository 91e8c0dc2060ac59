//! Helpers for reading the repository's Markdown and Rust files.

use std::fs;
use std::path::{Path, PathBuf};

pub(crate) fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// Reads a file. A relative path starts at the root of the repository.
pub(crate) fn read(path: impl AsRef<Path>) -> String {
    let path = path.as_ref();
    fs::read_to_string(root().join(path)).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// Returns the files with this extension in a directory and its subdirectories.
pub(crate) fn files(directory: &Path, extension: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory).expect("the directory is readable") {
        let path = entry.expect("the directory entry is readable").path();
        if path.is_dir() {
            found.extend(files(&path, extension));
        } else if path.extension().is_some_and(|actual| actual == extension) {
            found.push(path);
        }
    }
    found
}

/// Returns the names of the functions in Rust source code that have a test attribute and belong to a tier.
/// Tests that a macro generates are not found.
pub(crate) fn test_names(source: &str) -> Vec<&str> {
    let mut names = Vec::new();
    let (mut is_test, mut is_ignored) = (false, false);
    for line in source.lines().map(str::trim) {
        if line.starts_with("#[") || line.starts_with("//") {
            is_test |= line.starts_with("#[test]") || line.starts_with("#[tokio::test");
            // Any other reason names a tier, or `./tests/run` rejects it.
            is_ignored |= line.starts_with("#[ignore = \"run by");
            continue;
        }
        if is_test && !is_ignored {
            let signature = line.split_once("fn ").map(|(_, signature)| signature);
            names.extend(signature.and_then(|signature| signature.split(['(', '<']).next()));
        }
        (is_test, is_ignored) = (false, false);
    }
    names
}

/// Returns the body of a second-level Markdown section, including its subsections.
pub(crate) fn section<'text>(text: &'text str, heading: &str) -> &'text str {
    let (_, rest) = text
        .split_once(&format!("\n## {heading}\n"))
        .unwrap_or_else(|| panic!("no section `{heading}`"));
    rest.split_once("\n## ").map_or(rest, |(section, _)| section)
}

/// Returns the cells of every row of every Markdown table, except for the header rows.
pub(crate) fn table_rows(text: &str) -> Vec<Vec<&str>> {
    let mut rows = Vec::new();
    for line in text.lines().filter(|line| line.starts_with('|')) {
        if line.starts_with("|--") {
            rows.pop();
        } else {
            rows.push(line.trim_matches('|').split('|').map(str::trim).collect());
        }
    }
    rows
}

/// Fails with all errors at once, one per line.
#[track_caller]
pub(crate) fn assert_no_errors(errors: &[String]) {
    assert!(errors.is_empty(), "{}", errors.join("\n"));
}

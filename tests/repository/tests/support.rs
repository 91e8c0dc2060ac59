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

pub(crate) struct TestFunction<'source> {
    pub(crate) name: &'source str,
    /// The ids in the comment after its attribute: `#[test] // Covers C3, T9.`
    pub(crate) covered_ids: Vec<&'source str>,
}

/// Returns the functions in Rust source code that have a test attribute and belong to a tier. Tests that a macro generates are
/// not found.
pub(crate) fn test_functions(source: &str) -> Vec<TestFunction<'_>> {
    let mut tests = Vec::new();
    let (mut attribute, mut is_ignored) = (None, false);
    for line in source.lines().map(str::trim) {
        if line.starts_with("#[test]") || line.starts_with("#[tokio::test") {
            attribute = Some(line);
        } else if line.starts_with("#[") || line.starts_with("//") {
            // Any other reason names a tier, or `./tests/run` rejects it.
            is_ignored |= line.starts_with("#[ignore = \"run by");
        } else if let (Some(attribute), false) = (attribute.take(), std::mem::take(&mut is_ignored))
            && let Some((_, signature)) = line.split_once("fn ")
        {
            let ids = attribute.split("// Covers ").skip(1);
            tests.push(TestFunction {
                name: signature.split(['(', '<']).next().expect("a name"),
                covered_ids: ids
                    .flat_map(|ids| ids.trim_end_matches('.').split(", "))
                    .collect(),
            });
        }
    }
    tests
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

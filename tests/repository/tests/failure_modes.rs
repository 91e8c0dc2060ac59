//! Checks that tests cover the failure modes in `tests/FAILURE_MODES.md` and the rules in
//! `coordinator/docs/protocol.md`.
//!
//! A test names the ids that it covers after its attribute: `#[test] // Covers D2, D3.` A failure mode without a test must be
//! marked as a limit, and listed in `tests/README.md`.

use crate::support::{assert_no_errors, files, read, root, section, table_rows, test_functions};
use std::collections::BTreeSet;

/// The letter of each group of failure modes, and the number of ids in it.
const FAILURE_MODES: [(char, usize); 10] = [
    ('A', 21),
    ('B', 24),
    ('C', 17),
    ('D', 11),
    ('E', 9),
    ('F', 5),
    ('G', 6),
    ('H', 22),
    ('I', 14),
    ('J', 10),
];

/// The letter of each group of protocol rules, and the number of ids in it.
const RULES: [(char, usize); 2] = [('T', 24), ('L', 11)];

/// The directories that are searched for tests.
const SOURCE_DIRECTORIES: [&str; 5] = ["coordinator", "examples", "participant", "proto", "tests"];

/// A row of `tests/FAILURE_MODES.md`.
struct FailureMode {
    /// One id (`A7`) or a range of ids (`G1-G6`).
    label: String,
    coverage: Coverage,
}

enum Coverage {
    Test,
    Limit,
}

#[test]
fn every_failure_mode_has_one_row() {
    let ids: Vec<String> = failure_modes().iter().flat_map(FailureMode::ids).collect();
    assert_each_occurs_once(&FAILURE_MODES, &ids, "tests/FAILURE_MODES.md");
}

#[test]
fn every_failure_mode_has_a_test_or_is_listed_in_the_readme() {
    let tested = tested_ids();
    let readme = read("tests/README.md");
    let untested = section(&readme, "Known failure modes");
    let mut errors = Vec::new();
    for row in failure_modes() {
        let label = &row.label;
        let is_listed = untested
            .split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '-')
            .any(|word| word == label);
        match &row.coverage {
            Coverage::Test if !row.ids().iter().all(|id| tested.contains(id)) => {
                errors.push(format!("{label}: no test covers this id"));
            }
            Coverage::Limit if !is_listed => {
                errors.push(format!("{label}: this limit is not listed in tests/README.md"));
            }
            _ => {}
        }
    }
    assert_no_errors(&errors);
}

/// `documents.rs` checks that the source files exist.
#[test]
fn every_rule_has_one_section_a_source_file_and_a_test() {
    let tested = tested_ids();
    let protocol = read("coordinator/docs/protocol.md");
    let (mut ids, mut errors) = (Vec::new(), Vec::new());
    for rule in protocol.split("\n### ").skip(1) {
        let (id, text) = rule
            .split_once(". ")
            .expect("a rule's heading starts with its id");
        let code = text.split_once("*Code:*").map(|(_, code)| code.trim_start());
        if !code.is_some_and(|code| {
            SOURCE_DIRECTORIES
                .iter()
                .any(|top| code.starts_with(&format!("`{top}/")))
        }) {
            errors.push(format!("{id}: names no source file"));
        }
        if !tested.contains(id) {
            errors.push(format!("{id}: no test covers this id"));
        }
        ids.push(id.to_owned());
    }
    assert_each_occurs_once(&RULES, &ids, "coordinator/docs/protocol.md");
    assert_no_errors(&errors);
}

#[test]
fn only_tests_that_run_cover_an_id() {
    let source = [
        "#[test] // Covers X1, X12.\nfn two_ids() {}",
        "#[tokio::test(flavor = \"multi_thread\")] // Covers X4.\n// A comment.\nasync fn asynchronous() {}",
        "#[test] // Covers X5.\n#[ignore = \"run by `asynchronous`\"]\nfn ignored() {}",
        "// Covers X6.\nfn helper() {}",
    ]
    .join("\n");
    assert_eq!(Vec::from_iter(covered_ids(&source)), ["X1", "X12", "X4"]);
}

impl FailureMode {
    fn ids(&self) -> Vec<String> {
        let label = self.label.as_str();
        let (first, last) = label.split_once('-').unwrap_or((label, label));
        match (parse_id(first), parse_id(last)) {
            (Some((letter, first)), Some((last_letter, last))) if letter == last_letter => {
                (first..=last).map(|number| format!("{letter}{number}")).collect()
            }
            _ => panic!("`{label}` is neither an id nor a range of ids"),
        }
    }
}

fn failure_modes() -> Vec<FailureMode> {
    let parse = |cells: Vec<&str>| {
        let [label, _, _, coverage] = cells[..] else {
            panic!("expected four cells: {cells:?}");
        };
        let coverage = match coverage {
            "test" => Coverage::Test,
            "limit" => Coverage::Limit,
            _ => panic!("{label}: expected `test` or `limit`, found `{coverage}`"),
        };
        let label = label.to_owned();
        FailureMode { label, coverage }
    };
    table_rows(&read("tests/FAILURE_MODES.md"))
        .into_iter()
        .map(parse)
        .collect()
}

/// Returns every id that a test covers.
fn tested_ids() -> BTreeSet<String> {
    let mut ids = BTreeSet::new();
    for directory in SOURCE_DIRECTORIES {
        for path in files(&root().join(directory), "rs") {
            ids.extend(covered_ids(&read(path)).map(str::to_owned));
        }
    }
    ids
}

fn covered_ids(source: &str) -> impl Iterator<Item = &str> {
    test_functions(source)
        .into_iter()
        .flat_map(|test| test.covered_ids)
}

/// Splits an id such as `A7` into its letter and number.
fn parse_id(id: &str) -> Option<(char, usize)> {
    let number = id.strip_prefix(|letter: char| letter.is_ascii_alphabetic())?;
    Some((id.chars().next()?, number.parse().ok()?))
}

/// Asserts that `found` contains every id of `groups`, and no id twice.
fn assert_each_occurs_once(groups: &[(char, usize)], found: &[String], document: &str) {
    let mut seen = BTreeSet::new();
    let duplicated: Vec<&String> = found.iter().filter(|id| !seen.insert(*id)).collect();
    assert!(duplicated.is_empty(), "duplicated in {document}: {duplicated:?}");
    let missing: Vec<String> = groups
        .iter()
        .flat_map(|(letter, count)| (1..=*count).map(move |number| format!("{letter}{number}")))
        .filter(|id| !seen.contains(id))
        .collect();
    assert!(missing.is_empty(), "missing from {document}: {missing:?}");
}

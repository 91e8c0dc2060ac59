//! Checks that tests cover the failure modes in `tests/FAILURE_MODES.md` and the rules in
//! `coordinator/docs/protocol.md`.
//!
//! A test covers an id by having it as a prefix of its name: `d2_d3_prepared_branch_survives…` covers D2 and
//! D3. A failure mode without a test must be marked as such, and listed in `tests/README.md`.

use crate::support::{assert_no_errors, files, read, root, section, table_rows, test_names};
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
    /// The failure mode belongs to this feature, which does not exist yet.
    Future(String),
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
    // Line breaks may fall inside the name of a feature.
    let words: Vec<&str> = section(&readme, "Known failure modes")
        .split_whitespace()
        .collect();
    let untested = words.join(" ");
    let mut errors = Vec::new();
    for row in failure_modes() {
        let label = &row.label;
        let is_listed = untested
            .split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '-')
            .any(|word| word == label);
        match &row.coverage {
            Coverage::Test if !row.ids().iter().all(|id| tested.contains(id)) => {
                errors.push(format!("{label}: no test has this id as a prefix"));
            }
            Coverage::Limit if !is_listed => {
                errors.push(format!("{label}: this limit is not listed in tests/README.md"));
            }
            Coverage::Future(feature) if !is_listed || !untested.contains(feature) => {
                errors.push(format!(
                    "{label}: not listed with \"{feature}\" in tests/README.md"
                ));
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
            errors.push(format!("{id}: no test has this id as a prefix"));
        }
        ids.push(id.to_owned());
    }
    assert_each_occurs_once(&RULES, &ids, "coordinator/docs/protocol.md");
    assert_no_errors(&errors);
}

#[test]
fn only_prefixes_of_tests_that_run_count() {
    let source = [
        "#[test]\nfn a1_b12_two_prefixes_and_c3_in_the_middle() {}",
        "#[tokio::test(flavor = \"multi_thread\")]\n// A comment.\nasync fn d4_asynchronous() {}",
        "#[test]\n#[ignore = \"run by `d4_asynchronous`\"]\nfn e5_ignored() {}",
        "fn f5_helper() {}",
    ]
    .join("\n");
    let ids: Vec<String> = test_names(&source).into_iter().flat_map(prefixes).collect();
    assert_eq!(ids, ["A1", "B12", "D4"]);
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
        let coverage = match (coverage, coverage.strip_prefix("future: ")) {
            ("test", _) => Coverage::Test,
            ("limit", _) => Coverage::Limit,
            (_, Some(feature)) => Coverage::Future(feature.to_owned()),
            _ => panic!("{label}: expected `test`, `limit` or `future: FEATURE`, found `{coverage}`"),
        };
        let label = label.to_owned();
        FailureMode { label, coverage }
    };
    table_rows(&read("tests/FAILURE_MODES.md"))
        .into_iter()
        .map(parse)
        .collect()
}

/// Returns every id that is a prefix of a test that runs.
fn tested_ids() -> BTreeSet<String> {
    let mut ids = BTreeSet::new();
    for directory in SOURCE_DIRECTORIES {
        for path in files(&root().join(directory), "rs") {
            ids.extend(test_names(&read(path)).into_iter().flat_map(prefixes));
        }
    }
    ids
}

/// Returns the ids at the start of a test's name, in upper case.
fn prefixes(name: &str) -> impl Iterator<Item = String> {
    let ids = name.split('_').take_while(|word| parse_id(word).is_some());
    ids.map(str::to_uppercase)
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

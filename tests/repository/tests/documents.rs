//! Checks that the tests and source paths that the documents name exist, and that their lists match the code.

use crate::support::{assert_no_errors, files, read, root, section, table_rows, test_functions};

/// Inline code that starts with one of these is a path from the root of the repository.
const PATH_PREFIXES: [&str; 5] = ["coordinator/", "examples/", "participant/", "proto/", "tests/"];

#[test]
fn every_guarantee_has_conditions_and_tests_that_run() {
    let (page, readme) = (read("coordinator/docs/guarantees.md"), read("tests/README.md"));
    let (guarantees, _) = page.split_once("\n## Assumptions\n").expect("a section");
    let mut rows = table_rows(guarantees);
    let tests = table_rows(section(&readme, "Guarantees"));
    assert!(rows.len() >= 15, "parsed only {} guarantees", rows.len());
    assert_eq!(rows.len(), tests.len(), "both pages list the same guarantees");
    for (row, tests) in rows.iter_mut().zip(tests) {
        let name = format!("**{}.**", tests[0]);
        assert!(row[0].starts_with(&name), "expected {name}, found {}", row[0]);
        row.push(tests[1]);
    }
    assert_no_errors(&check_rows(&rows));
}

#[test]
fn every_error_code_is_documented() {
    let page = read("coordinator/docs/errors.md");
    let mut errors = Vec::new();
    for (heading, path, name) in [
        ("Rust", "participant/src/transaction/error.rs", "Error"),
        ("Abort causes", "proto/src/session.rs", "AbortKind"),
        ("Coordinator", "proto/src/session.rs", "Rejection"),
    ] {
        let source = read(path);
        let rows = table_rows(section(&page, heading));
        let documented = rows.iter().flat_map(|row| row[0].split(", "));
        let mut documented: Vec<String> = documented.map(letters).collect();
        let mut variants: Vec<String> = variants(&source, name).map(letters).collect();
        documented.sort();
        variants.sort();
        if documented != variants {
            errors.push(format!("{name} has {variants:?}, not {documented:?}"));
        }
    }
    let source = read("participant/src/error/codes.rs");
    let literals = source.split('"').skip(1).step_by(2);
    let codes: Vec<&str> = literals.collect();
    assert!(codes.len() > 25, "parsed only {codes:?}");
    for code in codes {
        if !section(&page, "Databases").contains(&format!("`{code}`")) {
            errors.push(format!("the retryable code {code} is not documented"));
        }
    }
    assert_no_errors(&errors);
}

/// A reader searches that page for the text of an error, so its quotations must follow the messages.
#[test]
fn troubleshooting_quotes_messages_that_exist() {
    let page = read("coordinator/docs/operate/troubleshooting.md");
    let headings = page.lines().filter_map(|line| line.strip_prefix("### "));
    let quotations = Vec::from_iter(headings.flat_map(|heading| heading.split('"').skip(1).step_by(2)));
    assert!(quotations.len() > 15, "parsed only {quotations:?}");
    let directories = [
        "coordinator/core/src",
        "participant/core/src",
        "participant/src",
        "proto",
    ];
    let sources = directories.map(|path| files(&root().join(path), "rs"));
    let mut source = String::from_iter(sources.iter().flatten().map(read));
    source.extend(
        [
            "participant/sdk/go/commit.go",
            "participant/sdk/go/errors.go",
            "participant/sdk/python/src/synod/_agent.py",
            "participant/src/stores/postgres/migrations/0001_initial.sql",
        ]
        .map(read),
    );
    // PostgreSQL's own message.
    source += "maximum number of prepared transactions reached";
    let missing = Vec::from_iter(quotations.into_iter().filter(|text| !source.contains(text)));
    assert!(missing.is_empty(), "no message contains {missing:?}");
}

/// `./tests/run --long` runs the command.
#[test]
fn every_quickstart_gives_the_installation_command() {
    let page = read("coordinator/docs/start/installation.md");
    let command = page.lines().find(|line| line.starts_with("cargo install "));
    let command = command.expect("a command");
    let languages = ["rust", "go", "java", "python", "typescript"];
    let pages = languages.map(|language| format!("coordinator/docs/develop/{language}/quickstart.md"));
    for path in pages.iter().map(String::as_str).chain(["tests/run"]) {
        assert!(read(path).contains(command), "{path} lacks `{command}`");
    }
}

#[test]
fn sdks_and_image_tags_have_the_version_of_the_workspace() {
    let mut check = std::process::Command::new(root().join(".ci/set-version"));
    assert!(check.arg("--check").status().expect("bash runs").success());
}

#[test]
fn compatibility_table_has_the_protocol_version_of_the_agent_and_of_each_sdk() {
    let page = read("coordinator/docs/compatibility.md");
    let (_, table) = page.split_once("\n## SDKs and agents\n").expect("a section");
    let version = table_rows(table).last().expect("a row")[1];
    for path in [
        "src/agent/protocol.rs",
        "sdk/go/agent.go",
        "sdk/java/core/src/main/java/example/synod/Agent.java",
        "sdk/python/src/synod/_agent.py",
        "sdk/typescript/src/agent.ts",
    ] {
        let source = read(format!("participant/{path}")).to_lowercase();
        let mut definitions = source.lines().filter_map(|line| line.split_once(" = "));
        let (_, value) = definitions
            .find(|(name, _)| name.contains("version"))
            .expect(path);
        assert_eq!(value.trim_end_matches(';'), version, "{path}");
    }
}

#[test]
fn every_server_behavior_that_the_library_relies_on_has_tests_that_run() {
    let stores = read("tests/STORES.md");
    let rows = table_rows(&stores);
    assert!(rows.len() > 25, "parsed only {} server behaviors", rows.len());
    assert_no_errors(&check_rows(&rows));
}

#[test]
fn source_paths_in_the_coordinator_docs_exist() {
    let mut errors = Vec::new();
    let mut path_count = 0;
    for document in files(&root().join("coordinator/docs"), "md") {
        for path in source_paths(&read(&document)) {
            path_count += 1;
            if !root().join(path).exists() {
                errors.push(format!("{}: `{path}` does not exist", document.display()));
            }
        }
    }
    assert_no_errors(&errors);
    assert!(path_count > 25, "parsed only {path_count} paths");
}

/// The drivers would add much to the first build. Without `-p`, cargo enables the features that the `synod`
/// binary needs.
#[test]
fn first_readme_command_compiles_no_database_driver() {
    let readme = read("README.md");
    let (_, command) = readme.split_once("\ncargo run ").expect("a command");
    let (packages, _) = command.split_once("--bin ").expect("a binary");
    let mut tree = std::process::Command::new(env!("CARGO"));
    tree.current_dir(root())
        .args(["tree", "--frozen", "--edges", "no-dev"]);
    let output = tree
        .args(packages.split_whitespace())
        .output()
        .expect("cargo runs");
    assert!(output.status.success(), "{output:?}");
    let tree = String::from_utf8_lossy(&output.stdout);
    assert!(
        tree.contains("synod-participant") && !tree.contains("sqlx"),
        "{tree}"
    );
}

/// Checks that each row has three cells, none of them empty, and that the last one links to tests that run.
/// Link targets are relative to `tests/`.
fn check_rows(rows: &[Vec<&str>]) -> Vec<String> {
    let mut errors = Vec::new();
    for row in rows {
        let [subject, details, tests] = row[..] else {
            errors.push(format!("expected three cells: {row:?}"));
            continue;
        };
        if subject.is_empty() || details.is_empty() {
            errors.push(format!("empty cell; write `–` if nothing applies: {row:?}"));
        }
        if links(tests).next().is_none() {
            errors.push(format!("no test: {subject}"));
        }
        for (name, path) in links(tests) {
            let source = read(format!("tests/{path}"));
            if !test_functions(&source)
                .iter()
                .any(|test| test.name == name.trim_matches('`'))
            {
                errors.push(format!("{path} has no test {name} that runs: {subject}"));
            }
        }
    }
    errors
}

/// Returns the names of an enum's variants.
fn variants<'source>(source: &'source str, name: &str) -> impl Iterator<Item = &'source str> + use<'source> {
    let (_, rest) = source.split_once(&format!("pub enum {name} {{")).expect(name);
    let (body, _) = rest.split_once("\n}").expect("the enum ends");
    let lines = body.lines().filter_map(|line| line.strip_prefix("    "));
    let words = lines.filter_map(|line| line.split(|letter: char| !letter.is_alphanumeric()).next());
    words.filter(|word| !word.is_empty())
}

/// Makes `VotedAbort` and `voted-abort` equal.
fn letters(name: &str) -> String {
    name.replace(['`', '-'], "").to_lowercase()
}

/// Returns the text and target of each Markdown link.
fn links(text: &str) -> impl Iterator<Item = (&str, &str)> {
    text.split('[')
        .skip(1)
        .filter_map(|link| link.split_once(')')?.0.split_once("]("))
}

/// Returns the inline code spans that are paths in the repository.
fn source_paths(text: &str) -> impl Iterator<Item = &str> {
    let spans = text.split('`').skip(1).step_by(2);
    spans.filter(|span| {
        PATH_PREFIXES.iter().any(|prefix| span.starts_with(prefix)) && !span.contains(char::is_whitespace)
    })
}

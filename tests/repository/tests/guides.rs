//! Checks that the guides of all languages have the same tasks, and only code that a test runs.
//! `tests/sdk/src/tutorial.rs` and `tests/databases/tests/tutorial.rs` run it.

use crate::support::{read, section};

const TASKS: [&str; 8] = [
    "Beginning a transaction",
    "Joining a transaction",
    "Running a step",
    "Publishing a message",
    "Consuming messages",
    "Taking a lock",
    "Testing",
    "Shutting down",
];

/// Each guide's directory, and the blocks that its test runs: a file's path, or the language of other blocks.
const GUIDES: [(&str, &str); 5] = [
    (
        ".",
        "console sql src/bin/inventory.rs src/bin/orders.rs src/lib.rs toml",
    ),
    ("sdk/go", "console first/main.go main.go main_test.go sh"),
    (
        "sdk/java",
        "console diff pom.xml sh src/main/java/shop/Orders.java src/main/java/shop/Shop.java \
         src/main/resources/application.properties src/test/java/shop/ShopTest.java",
    ),
    (
        "sdk/python",
        "console inventory.py mysite/settings.py mysite/urls.py order.py sh shop.py stock/apps.py \
         stock/models.py stock/views.py test_shop.py",
    ),
    (
        "sdk/typescript",
        "console sh inventory.mts order.mts shop.mts shop.test.mts",
    ),
];

/// Any other block must be an excerpt from one of these, which tests run.
const QUOTED: [&str; 4] = [
    "examples/order_inventory/services/inventory.rs",
    "examples/order_inventory/workload.rs",
    "tests/databases/tests/tutorial.rs",
    "tests/sdk/typescript/nest/app.ts",
];

#[test]
fn every_guide_has_code_for_the_same_tasks_in_the_same_order() {
    for (directory, _) in GUIDES {
        let guide = read(format!("participant/{directory}/README.md"));
        let headings = guide.lines().filter_map(|line| line.strip_prefix("## "));
        let tasks = Vec::from_iter(headings.filter(|heading| TASKS.contains(heading)));
        assert_eq!(tasks, TASKS, "{directory}");
        for task in TASKS {
            assert!(
                section(&guide, task).contains("```"),
                "{directory}: no code for `{task}`"
            );
        }
    }
}

#[test]
fn every_sdk_guide_runs_two_services_within_60_lines_of_code() {
    for (directory, _) in GUIDES.iter().filter(|guide| guide.0.starts_with("sdk/")) {
        let guide = read(format!("participant/{directory}/README.md"));
        let (first_part, _) = guide.split_once("```console").unwrap();
        let mut line_count = 0;
        for block in first_part.split("```").skip(1).step_by(2) {
            let (language, code) = block.split_once('\n').unwrap();
            if ["go", "java", "python", "ts"].contains(&language) {
                // The first line names the file.
                line_count += code.lines().skip(1).filter(|line| !line.is_empty()).count();
            }
        }
        assert!((1..=60).contains(&line_count), "{directory}: {line_count} lines");
    }
}

#[test]
fn every_code_block_of_a_guide_is_run_or_quotes_code_that_is() {
    let unindent = |code: &str| Vec::from_iter(code.lines().map(str::trim)).join("\n");
    let quoted = QUOTED.map(|path| unindent(&read(path)));
    for (directory, run) in GUIDES {
        let guide = read(format!("participant/{directory}/README.md"));
        for block in guide.split("```").skip(1).step_by(2) {
            let (language, code) = block.split_once('\n').unwrap();
            let name = match Vec::from_iter(code.lines().next().unwrap().split(' '))[..] {
                ["//" | "#", path] | ["<!--", path, "-->"] => path,
                _ => language,
            };
            let is_run = run.split(' ').any(|known| known == name);
            assert!(
                is_run || quoted.iter().any(|source| source.contains(&unindent(code))),
                "{directory}: no test runs this block:\n{code}"
            );
        }
    }
}

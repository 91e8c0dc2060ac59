//! The patches in `tests/mutations` still fit the tree. `./tests/mutations/run --all` proves that their bugs are found.

use std::fs;
use std::path::Path;
use std::process::Command;

const PATCHES: [&str; 2] = [
    "tests/mutations/coordinator.patch",
    "tests/mutations/participant.patch",
];

#[test]
fn the_patches_with_planted_bugs_still_apply() {
    let output = Command::new("git")
        .current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("../.."))
        .args(["apply", "--check"])
        .args(PATCHES)
        .output()
        .expect("git runs");
    assert!(
        output.status.success(),
        "{}`./tests/mutations/run --list` makes a copy of the tree and says what to put in by hand there; then `./tests/mutations/run --write` writes the patches anew",
        String::from_utf8_lossy(&output.stderr)
    );
}

#[test]
fn every_planted_bug_is_in_a_patch_and_in_the_table() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let read =
        |path: &str| fs::read_to_string(root.join(path)).unwrap_or_else(|error| panic!("{path}: {error}"));
    let (bugs, table) = (read("tests/mutations/bugs.rs"), read("tests/mutations/README.md"));
    let patches = PATCHES.map(read).concat();
    let names = bugs.lines().filter_map(|line| {
        let (name, rest) = line.strip_prefix("    ")?.split_once(": \"")?;
        rest.ends_with(';').then_some(name)
    });
    let names: Vec<&str> = names.collect();
    assert!(names.len() >= 50, "{names:?}");
    for name in names {
        assert!(
            patches.contains(&format!("planted!({name})")),
            "{name}: no patch plants it"
        );
        assert!(
            table.contains(&format!("| {name} |")),
            "{name}: `./tests/mutations/run --all` prints the table anew"
        );
    }
}

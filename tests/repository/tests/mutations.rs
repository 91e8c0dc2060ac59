//! Checks that the patches in `tests/mutations` still apply. `./tests/mutations/run --all` verifies that
//! their mutations are detected.

use std::fs;
use std::path::Path;
use std::process::Command;

const PATCHES: [&str; 2] = [
    "tests/mutations/coordinator.patch",
    "tests/mutations/participant.patch",
];

#[test]
fn mutation_patches_apply() {
    let output = Command::new("git")
        .current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("../.."))
        .args(["apply", "--check"])
        .args(PATCHES)
        .output()
        .expect("git runs");
    assert!(
        output.status.success(),
        "{}`./tests/mutations/run --list` copies the tree and lists the changes to apply there by \
         hand; then `./tests/mutations/run --write` regenerates the patches",
        String::from_utf8_lossy(&output.stderr)
    );
}

#[test]
fn every_mutation_is_in_a_patch_and_in_the_table() {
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
            patches.contains(&format!("mutation!({name})")),
            "{name}: not in any patch"
        );
        assert!(
            table.contains(&format!("| {name} |")),
            "{name}: missing from the table; regenerate it with `./tests/mutations/run --all`"
        );
    }
}

//! Test files are modules of a few test binaries. Cargo does not discover them, so a file that no binary
//! declares never runs.

use std::fs;
use std::path::Path;

use crate::support::{files, read, root};

#[test]
fn hosted_workflow_runs_every_member_of_the_integration_tier() {
    let (script, workflow) = (read("tests/run"), read(".github/workflows/ci.yml"));
    let (_, others) = script
        .split_once("\nmembers_without_binary=(")
        .expect("the members without a binary");
    let (others, _) = others.split_once(')').expect("the list ends");
    let entries = fs::read_dir(root().join("tests/integration/tests")).expect("a directory");
    let names = entries
        .flatten()
        .map(|entry| entry.file_name().to_string_lossy().replace(".rs", ""));
    let mut members: Vec<String> = names.chain(others.split(' ').map(str::to_owned)).collect();
    members.sort();

    let (_, matrix) = workflow.split_once("member:\n").expect("a matrix");
    let listed = matrix.lines().map_while(|line| line.trim().strip_prefix("- "));
    assert_eq!(Vec::from_iter(listed), members);
}

#[test]
fn every_test_file_belongs_to_a_test_binary() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let mut forgotten = Vec::new();
    let mut found = 0;
    for package in [
        "coordinator",
        "coordinator/cli",
        "examples",
        "participant",
        "proto",
        "tests/databases",
        "tests/integration",
        "tests/processes",
        "tests/repository",
        "tests/sdk",
        "tests/simulator",
    ] {
        let manifest = fs::read_to_string(root.join(package).join("Cargo.toml")).expect("a package");
        let binaries: Vec<&str> = manifest
            .lines()
            .filter_map(|line| line.strip_prefix("path = \"tests/")?.strip_suffix('"'))
            .collect();
        assert!(!binaries.is_empty(), "{package} declares no test binaries");
        let directory = root.join(package).join("tests");
        let texts = binaries.iter().map(|binary| {
            fs::read_to_string(directory.join(binary)).unwrap_or_else(|error| panic!("{binary}: {error}"))
        });
        let texts = texts.collect::<String>();
        // The folder of the tests that run against several databases is included by the module of each.
        let entries = fs::read_dir(&directory).expect("a directory").flatten();
        let submodules = entries.filter_map(|entry| fs::read_to_string(entry.path().join("mod.rs")).ok());
        let submodules = submodules.collect::<String>();
        for entry in fs::read_dir(&directory).expect("a directory") {
            let name = entry.expect("the directory entry is readable").file_name();
            let name = name.to_str().expect("the file name is valid UTF-8").to_owned();
            let is_binary = binaries
                .iter()
                .any(|binary| *binary == name || binary.starts_with(&format!("{name}/")));
            let module = format!("mod {};", name.trim_end_matches(".rs"));
            found += 1;
            let is_data = name == "fixtures" || name == "snapshots";
            let is_included = submodules.contains(&format!("#[path = \"../{name}/mod.rs\"]"));
            if !is_data && !is_binary && !is_included && !texts.lines().any(|line| line == module) {
                forgotten.push(format!("{package}/tests/{name}"));
            }
        }
    }
    assert!(forgotten.is_empty(), "no test binary declares {forgotten:?}");
    assert!(found > 60, "{found} files");
}

/// A test that is renamed, moved or deleted leaves its snapshot behind.
#[test]
fn every_snapshot_belongs_to_a_function() {
    let packages = ["coordinator", "examples", "participant", "proto", "tests"];
    for snapshot in packages.iter().flat_map(|name| files(&root().join(name), "snap")) {
        let function = format!("fn {}", snapshot.file_stem().unwrap().display());
        let sources = files(snapshot.ancestors().nth(2).unwrap(), "rs");
        let is_used = sources.iter().map(read).any(|source| {
            ["(", "<"]
                .iter()
                .any(|next| source.contains(&format!("{function}{next}")))
        });
        assert!(is_used, "delete {}", snapshot.display());
    }
}

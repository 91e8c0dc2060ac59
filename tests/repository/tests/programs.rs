//! Test files are modules of a few programs. Cargo does not look for them: a file that no program names never runs.

use std::fs;
use std::path::Path;

#[test]
fn every_test_file_is_a_part_of_a_program() {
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
        "tests/processes",
        "tests/repository",
        "tests/simulator",
    ] {
        let manifest = fs::read_to_string(root.join(package).join("Cargo.toml")).expect("a package");
        let programs: Vec<&str> = manifest
            .lines()
            .filter_map(|line| line.strip_prefix("path = \"tests/")?.strip_suffix('"'))
            .collect();
        assert!(!programs.is_empty(), "{package} names its test programs");
        let directory = root.join(package).join("tests");
        let texts = programs.iter().map(|program| {
            fs::read_to_string(directory.join(program)).unwrap_or_else(|error| panic!("{program}: {error}"))
        });
        let texts = texts.collect::<String>();
        for entry in fs::read_dir(&directory).expect("a directory") {
            let name = entry.expect("an entry").file_name();
            let name = name.to_str().expect("a name of letters").to_owned();
            let is_program = programs
                .iter()
                .any(|program| *program == name || program.starts_with(&format!("{name}/")));
            let module = format!("mod {};", name.trim_end_matches(".rs"));
            found += 1;
            let is_data = name == "fixtures";
            if !is_data && !is_program && !texts.lines().any(|line| line == module) {
                forgotten.push(format!("{package}/tests/{name}"));
            }
        }
    }
    assert!(forgotten.is_empty(), "no program names {forgotten:?}");
    assert!(found > 60, "{found} files");
}

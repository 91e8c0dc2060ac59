//! Cargo builds a package's binary for its tests only if the package has an integration test. The unit test in
//! `initiator_kill.rs` runs that binary as the initiator.

use std::process::Command;

#[test]
fn initiator_subcommand_exists() {
    let mut compare = Command::new(env!("CARGO_BIN_EXE_compare"));
    let output = compare.args(["initiator", "--help"]).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

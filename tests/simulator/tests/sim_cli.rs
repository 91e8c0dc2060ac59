//! Command-line tests of `cargo sim`: what it runs, prints and writes, and its exit codes.

use std::fs;
use std::path::Path;
use std::process::Command;
use synod_proto::ids::ReplicaId;
use synod_simulator::faults::Fault;
use synod_simulator::plan::Plan;

/// Runs the simulator and returns its exit code, standard output and standard error.
fn sim(directory: &Path, arguments: &[&str]) -> (Option<i32>, String, String) {
    let output = Command::new(env!("CARGO_BIN_EXE_sim"))
        .args(arguments)
        .current_dir(directory)
        .output()
        .expect("the simulator starts");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    (output.status.code(), text(&output.stdout), text(&output.stderr))
}

/// The same seed produces a byte-identical run, also in another process.
#[test]
fn commit_hash_is_a_deterministic_seed() {
    let directory = tempfile::tempdir().expect("a folder");
    let commit = "91b2889657131c2e67e8c042d2e5f03fc24c9c33";
    let first = sim(directory.path(), &["--seed", commit, "--trace", "100000"]);
    assert_eq!(first.0, Some(0), "{}", first.2);
    assert!(first.2.contains("trace hash "), "{}", first.2);
    // The first sixteen digits are the seed.
    let as_number = 0x91b2_8896_5713_1c2e_u64.to_string();
    assert_eq!(
        sim(directory.path(), &["--seed", &as_number, "--trace", "100000"]),
        first
    );
}

#[test]
fn seed_search_prints_stats() {
    let directory = tempfile::tempdir().expect("a folder");
    let (code, stats, progress) = sim(directory.path(), &["--seeds", "3"]);
    assert_eq!(code, Some(0), "{progress}");
    for expected in ["simulated hours", "3  runs", "0  failed", "sent: paxos prepare"] {
        assert!(stats.contains(expected), "{expected}: {stats}");
    }
}

#[test]
fn failure_prints_replay_command_and_saves_shrunk_plan() {
    let directory = tempfile::tempdir().expect("a folder");
    let mut plan = Plan::from_seed(26);
    (plan.spec.setup.replica_count, plan.spec.setup.spare_count) = (3, 0);
    plan.spec.faults_us = 5_000_000;
    plan.spec.awaits_watermark = false;
    // No protocol survives wiping two of three data directories (L10).
    plan.spec.schedule = vec![
        (500_000, Fault::BreakSessions),
        (1_000_000, Fault::Wipe(ReplicaId(1))),
        (1_000_000, Fault::Wipe(ReplicaId(2))),
    ];
    fs::write(directory.path().join("lost.plan"), plan.to_text()).expect("a plan is written");
    let (code, printed, _) = sim(directory.path(), &["--plan", "lost.plan", "--shrink"]);
    assert_eq!(code, Some(1), "{printed}");
    assert!(printed.contains("\ncargo sim --plan lost.plan"), "{printed}");
    let shrunk = "target/sim/seed-26.shrunk.plan";
    assert!(printed.contains(&format!("{shrunk} # 2 faults")), "{printed}");
    assert_eq!(sim(directory.path(), &["--plan", shrunk]).0, Some(1));
}

#[test]
fn invalid_arguments_are_rejected_with_reason() {
    let directory = tempfile::tempdir().expect("a folder");
    for (arguments, reason) in [
        (["--seed", "main"], "expected a number or a commit hash"),
        (["--plan", "none.plan"], "No such file"),
    ] {
        let (code, _, text) = sim(directory.path(), &arguments);
        assert_eq!(code, Some(2), "{arguments:?}");
        assert!(text.contains(reason), "{arguments:?}: {text}");
    }
}

//! `cargo sim` as people use it: what it runs, prints, writes and exits with.

use std::fs;
use std::path::Path;
use std::process::Command;
use synod_proto::ids::ReplicaId;
use synod_simulator::faults::Fault;
use synod_simulator::plan::Plan;

/// The exit code, what was printed, and what stands on standard error.
fn sim(directory: &Path, arguments: &[&str]) -> (Option<i32>, String, String) {
    let output = Command::new(env!("CARGO_BIN_EXE_sim"))
        .args(arguments)
        .current_dir(directory)
        .output()
        .expect("the simulator starts");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    (output.status.code(), text(&output.stdout), text(&output.stderr))
}

/// A seed is a bug report: the same one does the same, to the byte, in another process as well.
#[test]
fn a_commit_hash_is_a_seed_and_the_same_one_leaves_the_same_trace() {
    let folder = tempfile::tempdir().expect("a folder");
    let commit = "91b2889657131c2e67e8c042d2e5f03fc24c9c33";
    let first = sim(folder.path(), &["--seed", commit, "--trace", "100000"]);
    assert_eq!(first.0, Some(0), "{}", first.2);
    assert!(first.2.contains("trace hash "), "{}", first.2);
    // The first sixteen digits are the seed.
    let as_number = 0x91b2_8896_5713_1c2e_u64.to_string();
    assert_eq!(
        sim(folder.path(), &["--seed", &as_number, "--trace", "100000"]),
        first
    );
}

#[test]
fn a_hunt_prints_its_figures() {
    let folder = tempfile::tempdir().expect("a folder");
    let (code, figures, progress) = sim(folder.path(), &["--seeds", "3"]);
    assert_eq!(code, Some(0), "{progress}");
    for figure in ["simulated hours", "3  runs", "0  failed", "sent: paxos prepare"] {
        assert!(figures.contains(figure), "{figure}: {figures}");
    }
}

#[test]
fn a_failure_prints_the_line_that_replays_it_and_leaves_a_smaller_plan() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut plan = Plan::of_seed(26);
    (plan.draw.setup.replica_count, plan.draw.setup.spare_count) = (3, 0);
    plan.draw.faults_us = 5_000_000;
    plan.draw.is_long = false;
    // No protocol survives that two of three directories are wiped (L10).
    plan.draw.plan = vec![
        (500_000, Fault::BreakSessions),
        (1_000_000, Fault::Wipe(ReplicaId(1))),
        (1_000_000, Fault::Wipe(ReplicaId(2))),
    ];
    fs::write(folder.path().join("lost.plan"), plan.to_text()).expect("a plan is written");
    let (code, printed, _) = sim(folder.path(), &["--plan", "lost.plan", "--shrink"]);
    assert_eq!(code, Some(1), "{printed}");
    assert!(printed.contains("\ncargo sim --plan lost.plan"), "{printed}");
    let shrunk = "target/sim/seed-26.shrunk.plan";
    assert!(printed.contains(&format!("{shrunk} # 2 faults")), "{printed}");
    assert_eq!(sim(folder.path(), &["--plan", shrunk]).0, Some(1));
}

#[test]
fn what_cannot_be_run_is_refused_with_its_reason() {
    let folder = tempfile::tempdir().expect("a folder");
    for (arguments, reason) in [
        (["--seed", "main"], "neither a number nor a commit hash"),
        (["--plan", "none.plan"], "No such file"),
    ] {
        let (code, _, text) = sim(folder.path(), &arguments);
        assert_eq!(code, Some(2), "{arguments:?}");
        assert!(text.contains(reason), "{arguments:?}: {text}");
    }
}

//! Long operations show their progress on a terminal, which `script` from util-linux provides.

use crate::cli::{STEP_TIMEOUT, dev, directory, run};
use std::path::Path;
use std::process::Stdio;
use tokio::io::AsyncReadExt as _;
use tokio::process::{Child, Command};
use tokio::time::timeout;

/// Starts `synod` on a terminal, and waits until it has drawn `expected`.
async fn draw(directory: &Path, addresses: &str, arguments: &str, expected: &str) -> Child {
    let mut script = Command::new("script")
        .args(["--quiet", "--return", "--command"])
        .args([&format!("exec \"$SYNOD\" {arguments}"), "/dev/null"])
        .envs([
            ("SYNOD", env!("CARGO_BIN_EXE_synod")),
            ("SYNOD_ENDPOINTS", addresses),
        ])
        .envs([("SHELL", "/bin/sh"), ("TERM", "xterm")])
        .current_dir(directory)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .expect("`script` is installed");
    let (terminal, mut screen) = (script.stdout.as_mut().expect("piped"), Vec::new());
    while !String::from_utf8_lossy(&screen).contains(expected) {
        let read = timeout(STEP_TIMEOUT, terminal.read_buf(&mut screen)).await;
        let screen = String::from_utf8_lossy(&screen);
        assert!(matches!(read, Ok(Ok(1..))), "{arguments}: {screen}");
    }
    script
}

#[tokio::test]
async fn long_operations_show_progress_only_on_a_terminal() {
    let (data, work) = (directory(), directory());
    let (_cluster, addresses) = dev(data.path()).await;
    let restore = "restore directory --from backup --cluster dev --replica 1 --data restored --peer 1=a:1";
    for (arguments, expected) in [
        ("backup --to backup", "downloading the backup"),
        (restore, "writing the data directory"),
        (
            "bench --in-flight 1 --seconds 0.3 --warm-up 0",
            "running the benchmark",
        ),
    ] {
        let script = draw(work.path(), &addresses, arguments, expected).await;
        let ended = timeout(STEP_TIMEOUT, wait(script)).await;
        assert_eq!(ended, Ok(true), "{arguments}");
    }
    // Only a progress line continues with the elapsed time. The command is killed, since replica 4 never starts.
    let replace = "member replace 3 4 --reason test --author ada";
    draw(work.path(), &addresses, replace, "request to join (").await;

    let file = work.path().join("second");
    let output = run(&[
        "backup",
        "--to",
        file.to_str().expect("UTF-8"),
        "--endpoints",
        &addresses,
    ])
    .await;
    assert_eq!((output.status.code(), &output.stderr[..]), (Some(0), &b""[..]));
}

/// Returns whether the command succeeded. Keeps its input open, since `script` would pass on the end of it.
async fn wait(mut script: Child) -> bool {
    let _input = script.stdin.take();
    script
        .wait_with_output()
        .await
        .is_ok_and(|output| output.status.success())
}

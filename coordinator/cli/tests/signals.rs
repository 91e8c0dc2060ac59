//! Signals that a subcommand inherits as ignored, and the files of one that is interrupted.

use crate::cli::{dev, directory};
use crate::shell::Shell;
use std::fs;
use synod_rigs::eventually;
use synod_rigs::process::{ReservedPort, Signal};

/// The command signals itself, the supervisor and the holder, which must all ignore it.
#[tokio::test]
async fn ignored_signals_stay_ignored_under_a_lock() {
    let (data, shell) = (directory(), Shell::new());
    let (_cluster, addresses) = dev(data.path()).await;
    let script = "for signal in HUP INT; do kill -$signal $$ $PPID $(cat holder); done; exit 7";
    for subcommand in ["lock", "elect"] {
        let run = format!("synod {subcommand} job --endpoints {addresses} -- sh -c '{script}'");
        shell
            .expect(&format!("echo $$ >holder; trap '' INT; exec nohup {run}"), 7, "")
            .await;
    }
}

/// A server that took SIGINT for its first signal would take SIGTERM for the second, and exit with 1.
#[tokio::test]
async fn server_ignores_an_ignored_signal_and_cleans_up_after_any_other() {
    let shell = Shell::new();
    fs::create_dir(shell.path("tmp")).unwrap();
    for signal in [Signal::TERM, Signal::HUP] {
        let dev = "env --default-signal=HUP --ignore-signal=INT TMPDIR=tmp synod dev --ports 0,0,0";
        let (mut cluster, _) = shell.start(dev).await;
        cluster.signal(Signal::INT);
        cluster.line("metrics ").await;
        cluster.line("export ").await;
        cluster.line("ready ").await;
        cluster.signal(signal);
        assert_eq!(cluster.wait().await, Some(0), "{signal:?}");
        assert_eq!(fs::read_dir(shell.path("tmp")).unwrap().count(), 0, "{signal:?}");
    }
}

#[tokio::test]
async fn interrupted_backup_leaves_no_file() {
    let (shell, down) = (Shell::new(), ReservedPort::take());
    let down = down.address();
    fs::create_dir(shell.path("backups")).unwrap();
    let file_count = || fs::read_dir(shell.path("backups")).unwrap().count();
    for signal in [Signal::INT, Signal::TERM, Signal::HUP] {
        let mut backup = shell.spawn(&format!(
            "env --default-signal synod backup --to backups/state --timeout-ms 600000 --endpoints {down}"
        ));
        eventually("the backup has started", async || file_count() == 1).await;
        backup.signal(signal);
        assert_eq!(
            (backup.wait().await, file_count()),
            (Some(128 + signal.as_raw()), 0)
        );
    }
}

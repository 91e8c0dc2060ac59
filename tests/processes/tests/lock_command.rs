//! `synod lock` and `synod elect`: no descendant of the command outlives the lock (I15), and a waiter survives
//! upgrades and outages.

use std::path::Path;
use std::time::Duration;

use serde_json::json;
use synod_rigs::cluster::{Cluster, REPLICAS};
use synod_rigs::eventually;
use synod_rigs::process::{ChildProcess, Signal, binary, command, run, send_signal};
use tempfile::TempDir;
use tokio::process::Command;

/// Starts a daemon that ignores SIGTERM and SIGHUP and has neither the script's process group nor its
/// parentage. Prints the ids of the daemon and of the script's parent, and then runs its argument.
const SCRIPT: &str = r#"
daemon=$(setsid sh -c 'trap "" TERM HUP; echo $$; exec sleep 90 >&-' </dev/null 2>/dev/null &)
echo started $daemon $PPID
eval "$1"
"#;

struct LockFixture {
    cluster: Cluster,
    directory: TempDir,
}

impl LockFixture {
    async fn start() -> Self {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("script.sh"), SCRIPT).unwrap();
        let cluster = Cluster::start("commands", directory.path()).await;
        cluster.leader().await;
        Self { cluster, directory }
    }

    /// Returns a shell command that runs [`SCRIPT`] under the lock, followed by `then`.
    fn lock(&self, then: &str) -> String {
        let (synod, addresses) = (binary("synod"), self.cluster.addresses());
        let synod = synod.display();
        format!("'{synod}' lock job --endpoints {addresses} -- sh script.sh '{then}'")
    }

    /// Starts a shell command, and returns it with the ids that [`SCRIPT`] prints.
    async fn spawn(&self, line: &str) -> (ChildProcess, u32, u32) {
        let mut shell = Command::new("sh");
        shell
            .args(["-c", &format!("exec {line}")])
            .current_dir(&self.directory);
        let mut process = ChildProcess::start("holder", shell, self.directory.path());
        let ids = process.line("started").await;
        let (daemon, parent) = ids.trim().split_once(' ').unwrap();
        assert!(is_running(daemon.parse().unwrap()));
        (process, daemon.parse().unwrap(), parent.parse().unwrap())
    }

    async fn revoke(&self) {
        let release = [
            "lock", "release", "job", "--force", "--author", "ann", "--reason", "a test",
        ];
        assert_eq!(self.cluster.cli(&release).await.0, Some(0));
    }

    /// Starts a candidate whose command prints `elected`.
    fn elect(&self, synod: &Path) -> ChildProcess {
        let mut elect = Command::new(binary("test_service"));
        elect.args(["guard", "--"]).arg(synod);
        elect.args(["elect", "job", "--ttl", "3", "--timeout-ms", "1000"]);
        elect.args(["--endpoints", &self.cluster.addresses(), "--", "echo", "elected"]);
        ChildProcess::start("candidate", elect, self.directory.path())
    }

    async fn wait_for_a_waiter(&self) {
        eventually("the candidate is queued", async || {
            let lock = self.cluster.cli(&["lock", "get", "job"]).await.1;
            lock["waiting_count"].as_u64() > Some(0)
        })
        .await;
    }
}

/// Zombies do not count, since init may not reap them.
fn is_running(id: u32) -> bool {
    std::fs::read_to_string(format!("/proc/{id}/stat")).is_ok_and(|stat| !stat.contains(") Z "))
}

async fn wait_for_exit(id: u32) {
    eventually("the daemon exits", async || !is_running(id)).await;
}

#[tokio::test] // Covers I15.
async fn tree_ends_when_the_holder_is_killed() {
    let fixture = LockFixture::start().await;
    let (holder, daemon, _) = fixture.spawn(&fixture.lock("sleep 90")).await;
    holder.kill().await;
    wait_for_exit(daemon).await;
}

#[tokio::test] // Covers I15.
async fn tree_ends_when_the_supervisor_is_killed() {
    let fixture = LockFixture::start().await;
    let (mut holder, daemon, supervisor) = fixture.spawn(&fixture.lock("sleep 90")).await;
    send_signal(supervisor, Signal::KILL);
    assert_eq!((holder.wait().await, is_running(daemon)), (Some(128 + 9), false));
}

#[tokio::test] // Covers I15.
async fn tree_ends_before_the_lock_is_released() {
    let fixture = LockFixture::start().await;
    let (mut holder, daemon, _) = fixture.spawn(&fixture.lock("read line; exit 7")).await;
    let mut next = command("synod");
    next.args(["lock", "job", "--endpoints", &fixture.cluster.addresses()]);
    next.args(["--", "test", "!", "-e", &format!("/proc/{daemon}")]);
    let mut next = ChildProcess::start("next", next, fixture.directory.path());
    fixture.wait_for_a_waiter().await;
    holder.write_line("").await;
    assert_eq!((holder.wait().await, next.wait().await), (Some(7), Some(0)));
}

/// When its time expires, `timeout` signals its child and then its whole process group.
#[tokio::test] // Covers I15.
async fn tree_ends_under_timeout() {
    for signal in ["TERM", "KILL"] {
        let fixture = LockFixture::start().await;
        let line = format!("timeout --signal {signal} 90 {}", fixture.lock("sleep 90"));
        let (timeout, daemon, _) = fixture.spawn(&line).await;
        timeout.signal(Signal::ALARM);
        wait_for_exit(daemon).await;
    }
}

#[tokio::test] // Covers I15.
async fn tree_ends_when_the_lock_is_lost_at_a_terminal() {
    let fixture = LockFixture::start().await;
    let lock = fixture.lock("read line </dev/tty; echo got $line; sleep 90");
    std::fs::write(fixture.directory.path().join("lock.sh"), lock).unwrap();
    let (mut terminal, daemon, _) = fixture
        .spawn("script --quiet --return --command 'sh lock.sh' /dev/null")
        .await;
    terminal.write_line("input").await;
    terminal.line("input").await;
    terminal.line("got input").await;
    fixture.revoke().await;
    assert_eq!((terminal.wait().await, is_running(daemon)), (Some(120), false));
}

#[tokio::test]
async fn waiting_candidate_survives_an_upgrade_of_its_binary() {
    let fixture = LockFixture::start().await;
    let participant = fixture.cluster.participant().await;
    let lease = participant.lease(Duration::from_secs(60)).await.unwrap();
    let lock = lease.lock("job").await.unwrap();
    // A hard link is much cheaper than a copy, but must be on the same file system.
    let installed = tempfile::tempdir_in(binary("synod").parent().unwrap()).unwrap();
    let synod = installed.path().join("synod");
    std::fs::hard_link(binary("synod"), &synod).unwrap();
    let mut candidate = fixture.elect(&synod);
    fixture.wait_for_a_waiter().await;
    std::fs::remove_file(&synod).unwrap();
    std::fs::write(&synod, "another version").unwrap();
    lock.release().await.unwrap();
    candidate.line("elected").await;
}

#[tokio::test]
async fn candidates_keep_waiting_through_an_outage() {
    let mut fixture = LockFixture::start().await;
    let participant = fixture.cluster.participant().await;
    let lease = participant.lease(Duration::from_secs(600)).await.unwrap();
    let _lock = lease.lock("job").await.unwrap();
    let early = fixture.elect(&binary("synod"));
    fixture.wait_for_a_waiter().await;
    for id in REPLICAS {
        fixture.cluster.kill(id).await;
    }
    let late = fixture.elect(&binary("synod"));
    // Both write to one log.
    eventually("both candidates report the outage", async || {
        early.log_output().matches("synod: ").count() >= 2
    })
    .await;
    for id in REPLICAS {
        fixture.cluster.start_replica(id).await;
    }
    fixture.revoke().await;
    for mut candidate in [early, late] {
        candidate.line("elected").await;
    }
}

#[tokio::test]
async fn candidate_that_does_not_wait_exits_if_another_is_elected() {
    let fixture = LockFixture::start().await;
    let (synod, addresses) = (binary("synod"), fixture.cluster.addresses());
    let elect = ["elect", "job", "--within", "0", "--endpoints", &addresses, "--"];
    let mut nested = command("synod");
    nested.args(elect).arg(synod).args(elect).arg("true");
    assert_eq!(run(nested).await.status.code(), Some(121));
    assert_eq!(
        fixture.cluster.cli(&["lock", "list"]).await.1,
        json!({ "locks": [] })
    );
    eventually("both leases end", async || {
        fixture.cluster.cli(&["lease", "list"]).await.1 == json!({ "leases": [] })
    })
    .await;
}

#[tokio::test]
async fn help_states_the_limit_of_supervision() {
    for subcommand in ["lock", "elect"] {
        let mut help = command("synod");
        help.args([subcommand, "--help"]);
        let help = String::from_utf8(run(help).await.stdout).unwrap();
        assert!(help.contains("If the supervisor is killed too"), "{help}");
    }
}

//! End-to-end tests of the `order_inventory` binary: its exit code, stdout, stderr and the files it leaves.
//! Every run has a timeout.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Output;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use synod_rigs::process::{ChildProcess, Signal, send_signal};
use synod_snapshots::transcript;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader};
use tokio::process::{ChildStderr, Command};

use crate::support;

/// Timeout for one run, with margin for a machine that is busy compiling.
const RUN_TIMEOUT: Duration = Duration::from_secs(120);

const STOCK: &str = "sku,quantity\nMUG,6\nCUP,100\n";
const HEADER: &str = "order_id,customer,sku,quantity\n";

fn command(args: &[&str]) -> Command {
    support::command(env!("CARGO_BIN_EXE_order_inventory"), args)
}

async fn run(args: &[&str]) -> Output {
    support::finish(command(args), RUN_TIMEOUT).await
}

fn text(bytes: &[u8]) -> &str {
    std::str::from_utf8(bytes).unwrap()
}

fn write(directory: &Path, name: &str, content: impl AsRef<[u8]>) -> String {
    let path = directory.join(name);
    std::fs::write(&path, content).unwrap();
    path.display().to_string()
}

/// Forty orders for cups, which are well stocked, and ten single-mug orders, with only six mugs in stock.
fn forty_and_ten() -> String {
    let line = |index: usize| {
        format!(
            "SO-{index},Ada,{},1\n",
            if usize::is_multiple_of(index, 5) {
                "MUG"
            } else {
                "CUP"
            }
        )
    };
    HEADER.to_owned() + &(0..50).map(line).collect::<String>()
}

/// Removes the statistics that vary between runs, after checking that they are plausible.
fn without_stats(mut summary: Value) -> Value {
    let object = summary.as_object_mut().unwrap();
    for field in ["elapsed_ms", "orders_per_second", "drained_ms", "longest_gap_ms"] {
        assert!(
            object
                .remove(field)
                .and_then(|value| value.as_f64())
                .expect(field)
                > 0.0,
            "{field}"
        );
    }
    let latency = object.remove("latency_ms").unwrap();
    let latency: Vec<_> = ["p50", "p99", "max"]
        .iter()
        .map(|field| latency[field].as_f64().unwrap())
        .collect();
    assert!(latency[0] > 0.0 && latency.is_sorted(), "{latency:?}");
    let transactions = object
        .remove("transactions")
        .and_then(|value| value.as_u64())
        .unwrap();
    let orders = object["orders"].as_u64().unwrap();
    assert!(transactions >= orders, "{transactions} transactions");
    summary
}

/// Runs the whole example on a small input: the leader, a participant and the relay are killed, and all
/// checks pass. All orders belong to one customer, so the messages are totally ordered.
#[tokio::test]
async fn survives_leader_participant_and_relay_kills() {
    let directory = tempfile::tempdir().unwrap();
    let orders = write(directory.path(), "orders.csv", forty_and_ten());
    let stock = write(directory.path(), "stock.csv", STOCK);
    let keep = directory.path().join("kept").display().to_string();
    let output = run(&[
        "--orders",
        &orders,
        "--stock",
        &stock,
        "--keep",
        &keep,
        "--in-flight",
        "8",
        "--json",
    ])
    .await;
    assert_eq!(output.status.code(), Some(0), "{}", text(&output.stderr));

    let mut summary: Value = serde_json::from_slice(&output.stdout).unwrap();
    let kills = summary.as_object_mut().unwrap().remove("kills").unwrap();
    let kill = &kills[0];
    let leader = kill["new_leader"].as_u64().unwrap();
    assert!((1..=3).contains(&leader), "{kill}");
    assert_ne!(kill["process"], format!("replica {leader}"));
    assert!(
        (13..=50).contains(&kill["after_orders"].as_u64().unwrap()),
        "{kill}"
    );
    assert_eq!(kill["caught_up"], true);
    let victims: Vec<_> = kills
        .as_array()
        .unwrap()
        .iter()
        .map(|kill| {
            for field in ["commit_stall_ms", "downtime_ms"] {
                let millis = kill[field].as_f64().expect(field);
                assert!((0.1..30_000.0).contains(&millis), "{field}: {kill}");
            }
            // The relay is killed with unacknowledged messages. Other kills report no message count.
            let unconfirmed = kill["unacknowledged_messages"].as_u64();
            assert_eq!(unconfirmed.is_some(), kill["victim"] == "relay", "{kill}");
            assert_ne!(unconfirmed, Some(0), "{kill}");
            kill["victim"].as_str().unwrap()
        })
        .collect();
    assert_eq!(victims, ["leader", "inventory", "relay"]);
    let expected = json!({
        "consistent": true, "problems": [], "orders": 50, "placed": 46, "rejected": 4, "delivered": 46,
        "in_flight": 8, "order_rows": 46, "stock_before": 106, "stock_after": 60, "items_ordered": 46,
        "notifications": 46, "invoices": 46, "owed_cents": 46 * 450, "in_doubt": 0, "unfinished": 0, "data": keep,
    });
    assert_eq!(without_stats(summary), expected);

    let kept = |name: &str| Path::new(&keep).join(name).exists();
    for name in [
        "orders.redb",
        "inventory.redb",
        "notifications.redb",
        "billing.redb",
        "replica-1",
        "replica-2",
        "replica-3",
        "logs/initiator.txt",
    ] {
        assert!(kept(name), "{name} is kept");
    }
    let again = run(&["--keep", &keep]).await;
    assert_eq!(
        again.status.code(),
        Some(2),
        "a non-empty directory is not reused"
    );
    assert!(
        text(&again.stderr).ends_with("the directory must be new or empty\n"),
        "{}",
        text(&again.stderr)
    );
}

#[tokio::test]
async fn messages_apply_exactly_once_across_relay_and_consumer_kills() {
    let directory = tempfile::tempdir().unwrap();
    let orders = write(directory.path(), "orders.csv", forty_and_ten());
    let stock = write(directory.path(), "stock.csv", STOCK);
    let victims = ["billing", "relay", "billing"];
    let output = run(&[
        "--orders",
        &orders,
        "--stock",
        &stock,
        "--in-flight",
        "8",
        "--kill",
        &victims.join(","),
        "--json",
    ])
    .await;
    assert_eq!(output.status.code(), Some(0), "{}", text(&output.stderr));
    let summary: Value = serde_json::from_slice(&output.stdout).unwrap();
    let kills = summary["kills"].as_array().unwrap();
    let killed: Vec<_> = kills
        .iter()
        .map(|kill| kill["victim"].as_str().unwrap())
        .collect();
    assert_eq!(killed, victims);
    assert_eq!(summary["consistent"], true, "{summary}");
    assert_eq!(
        (&summary["invoices"], &summary["owed_cents"]),
        (&json!(46), &json!(46 * 450))
    );
}

#[tokio::test]
async fn stderr_on_a_full_disk_does_not_fail_the_run() {
    let directory = tempfile::tempdir().unwrap();
    let orders = write(directory.path(), "orders.csv", format!("{HEADER}A,Ada,MUG,2\n"));
    let stock = write(directory.path(), "stock.csv", STOCK);
    let mut command = command(&["--orders", &orders, "--stock", &stock, "--no-kill"]);
    let full = std::fs::File::options().write(true).open("/dev/full").unwrap();
    command.stderr(full);
    let output = support::finish(command, RUN_TIMEOUT).await;
    assert_eq!(output.status.code(), Some(0), "{}", text(&output.stdout));
}

#[tokio::test]
async fn table_has_no_kill_rows_with_no_kill() {
    let directory = tempfile::tempdir().unwrap();
    let orders = write(
        directory.path(),
        "orders.csv",
        format!("\u{feff}{HEADER}A,\"Ada\nLovelace\",MUG,2\r\nB,Eve,MUG,9\r\n"),
    );
    let stock = write(directory.path(), "stock.csv", STOCK);
    let output = run(&[
        "--orders",
        &orders,
        "--stock",
        &stock,
        "--no-kill",
        "--in-flight",
        "1",
    ])
    .await;
    let (table, stderr) = (text(&output.stdout), text(&output.stderr));
    assert_eq!(output.status.code(), Some(0), "{stderr}");
    let rows: BTreeMap<_, _> = table
        .lines()
        .filter_map(|line| line.trim().split_once("  "))
        .map(|(name, rest)| (name, rest.split_whitespace().collect::<Vec<_>>().join(" ")))
        .collect();
    assert_eq!(rows["orders"], "2");
    assert_eq!(rows["notifications"], "1 exactly once, ordered per customer");
    assert!(rows["invoices"].ends_with("; 9.00 owed"), "{table}");
    assert_eq!(rows["placed"], "1 1 delivered to orders and inventory");
    assert_eq!(rows["rejected"], "1 out of stock");
    assert_eq!(rows["items in stock"], "104 106 before, 2 ordered");
    assert!(!rows.contains_key("leader killed"), "{table}");
    assert!(table.contains("All checks passed: "), "{table}");
}

/// No process is started, no file is written, and stdout stays empty.
#[tokio::test]
async fn invalid_input_is_rejected_before_startup() {
    let transcript = transcript!();
    let directory = tempfile::tempdir().unwrap();
    let stock = write(directory.path(), "stock.csv", STOCK);
    let keep = directory.path().join("kept");
    for lines in [
        "A,Ada,MUG,1\nA,Ada,MUG,1\n",
        "B,Ada,PEN,1\n",
        "B,Ada,MUG,0\n",
        "A,Ada,MUG,1\nC,Ada\n",
        "A,Ada,MUG,-1\n",
    ] {
        let orders = write(directory.path(), "orders.csv", format!("{HEADER}{lines}"));
        let keep = keep.to_str().unwrap();
        let output = run(&["--orders", &orders, "--stock", &stock, "--keep", keep]).await;
        let stderr = text(&output.stderr);
        assert_eq!(
            (output.status.code(), text(&output.stdout)),
            (Some(2), ""),
            "{stderr}"
        );
        transcript.add(lines.escape_debug(), stderr);
    }
    assert!(!keep.exists());
}

#[tokio::test]
async fn a_bad_command_line_is_rejected() {
    for args in [
        &["--in-flight", "0"][..],
        &["--in-flight", "1025"],
        &["--in-flight", "many"],
        &["--no-such-flag"],
        &["--kill", "everybody"],
        &["--kill", "leader", "--no-kill"],
        &["--kill", "postgres"],
        &["--orders-db", "postgres://127.0.0.1/shop"],
        &["orders.csv"],
    ] {
        let output = run(args).await;
        assert_eq!(
            (output.status.code(), text(&output.stdout)),
            (Some(2), ""),
            "{args:?}"
        );
    }
    let missing = run(&["--stock", "/no/such/stock.csv"]).await;
    assert_eq!(missing.status.code(), Some(2));
    assert!(
        text(&missing.stderr).starts_with("error: /no/such/stock.csv: No such file"),
        "{}",
        text(&missing.stderr)
    );
    let help = run(&["-h"]).await;
    assert_eq!(help.status.code(), Some(0));
    assert!(
        text(&help.stdout).contains("Examples (with cargo: ")
            && !text(&help.stdout).contains("orders-service"),
        "{}",
        text(&help.stdout)
    );
}

/// A running example whose three replicas and four services have started and which is placing orders.
struct RunningExample {
    driver: ChildProcess,
    stderr: BufReader<ChildStderr>,
    /// Name and process id of each child, in the order printed.
    processes: Vec<(String, u32)>,
}

/// Starts the example with one order at a time, which leaves time to inject a fault.
async fn start_example(temporary: &Path) -> RunningExample {
    let mut command = command(&["--no-kill", "--in-flight", "1"]);
    command.env("TMPDIR", temporary);
    let mut driver = ChildProcess::spawn("order_inventory", command);
    let mut stderr = driver.take_stderr();
    let mut processes = Vec::new();
    let mut line = String::new();
    while processes.len() < 7 && stderr.read_line(&mut line).await.unwrap() > 0 {
        if let Some((name, rest)) = line.split_once("  ") {
            let id = rest
                .trim()
                .strip_prefix("process ")
                .and_then(|rest| rest.split(' ').next());
            processes.extend(id.and_then(|id| id.parse().ok()).map(|id| (name.to_owned(), id)));
        }
        line.clear();
    }
    let names: Vec<_> = processes.iter().map(|(name, _)| name.as_str()).collect();
    assert_eq!(
        names,
        [
            "replica 1",
            "replica 2",
            "replica 3",
            "orders",
            "inventory",
            "notifications",
            "billing"
        ]
    );
    RunningExample {
        driver,
        stderr,
        processes,
    }
}

impl RunningExample {
    /// Waits for all processes to exit. Returns the driver's exit code and stderr output.
    async fn wait(mut self) -> (Option<i32>, String) {
        let started = Instant::now();
        let status = self.driver.output(RUN_TIMEOUT).await.status;
        while let Some((name, _)) = self.processes.iter().find(|(_, id)| is_example(*id)) {
            assert!(started.elapsed() < RUN_TIMEOUT, "{name} outlived the driver");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        let mut stderr_text = String::new();
        self.stderr.read_to_string(&mut stderr_text).await.unwrap();
        (status.code(), stderr_text)
    }
}

/// Returns whether `id` is a live process of the example. The id may have been reused, and a zombie has an
/// empty command line. Always false without /proc.
fn is_example(id: u32) -> bool {
    std::fs::read(format!("/proc/{id}/cmdline")).is_ok_and(|line| text(&line).contains("order_inventory"))
}

/// SIGKILL prevents the initiator from stopping its children. They exit when their stdin pipes close.
#[tokio::test]
async fn no_process_outlives_a_killed_initiator() {
    let temporary = tempfile::tempdir().unwrap();
    let example = start_example(temporary.path()).await;
    example.driver.signal(Signal::KILL);
    assert_eq!(example.wait().await.0, None, "terminated by the signal");
}

#[tokio::test]
async fn an_interrupted_run_cleans_up() {
    for signal in [Signal::INT, Signal::TERM] {
        let temporary = tempfile::tempdir().unwrap();
        let example = start_example(temporary.path()).await;
        example.driver.signal(signal);
        let (code, stderr_text) = example.wait().await;
        assert_eq!(
            (code, stderr_text.as_str()),
            (Some(130), "error: interrupted\n"),
            "{signal:?}"
        );
        let left = std::fs::read_dir(temporary.path())
            .expect("read the directory")
            .count();
        assert_eq!(left, 0, "no temporary files are left");
    }
}

#[tokio::test]
async fn service_crash_fails_the_run_and_shows_its_log() {
    let temporary = tempfile::tempdir().unwrap();
    let example = start_example(temporary.path()).await;
    send_signal(example.processes[4].1, Signal::KILL);
    let (code, stderr_text) = example.wait().await;
    assert_eq!(code, Some(1), "{stderr_text}");
    assert!(
        stderr_text.starts_with("error: inventory exited unexpectedly: signal 9\n  last lines of "),
        "{stderr_text}"
    );
}

//! `order_inventory` as a user runs it: the binary, its exit code, its two streams, and what it leaves behind. Every run has
//! a deadline.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Output;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use synod_processes::program::{Program, Signal, send_signal};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader};
use tokio::process::{ChildStderr, Command};

use crate::support;

/// For one run, on a machine that is busy building.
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

/// Forty orders for cups, of which there are enough, and ten for one mug each, of which there are six.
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

/// Removes the figures that differ from run to run, and checks that they are plausible.
fn without_figures(mut summary: Value) -> Value {
    let object = summary.as_object_mut().unwrap();
    for field in ["elapsed_ms", "orders_per_second", "settled_ms", "longest_gap_ms"] {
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

/// The whole example on a small file: the leader, a participant and the relay die, and everything adds up. All orders
/// are of one customer, so that all messages have one order.
#[tokio::test]
async fn leader_participant_and_relay_are_killed_and_nothing_is_lost_or_doubled() {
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
            for field in ["commits_stood_still_ms", "away_ms"] {
                let millis = kill[field].as_f64().expect(field);
                assert!((0.1..30_000.0).contains(&millis), "{field}: {kill}");
            }
            // The relay is killed while messages are unconfirmed; other kills do not count messages.
            let unconfirmed = kill["unconfirmed_messages"].as_u64();
            assert_eq!(unconfirmed.is_some(), kill["victim"] == "relay", "{kill}");
            assert_ne!(unconfirmed, Some(0), "{kill}");
            kill["victim"].as_str().unwrap()
        })
        .collect();
    assert_eq!(victims, ["leader", "inventory", "relay"]);
    let expected = json!({
        "adds_up": true, "problems": [], "orders": 50, "placed": 46, "refused": 4, "delivered": 46,
        "in_flight": 8, "order_rows": 46, "stock_before": 106, "stock_after": 60, "items_ordered": 46,
        "notifications": 46, "invoices": 46, "owed_cents": 46 * 450, "in_doubt": 0, "unfinished": 0, "data": keep,
    });
    assert_eq!(without_figures(summary), expected);

    let kept = |name: &str| Path::new(&keep).join(name).exists();
    for name in [
        "orders.redb",
        "inventory.redb",
        "notifications.redb",
        "billing.redb",
        "replica-1",
        "replica-2",
        "replica-3",
        "traces/initiator.txt",
    ] {
        assert!(kept(name), "{name} is kept");
    }
    let again = run(&["--keep", &keep]).await;
    assert_eq!(
        again.status.code(),
        Some(2),
        "a directory with data is not used again"
    );
    assert!(
        text(&again.stderr).ends_with("the directory must be new or empty\n"),
        "{}",
        text(&again.stderr)
    );
}

#[tokio::test]
async fn both_ends_of_the_messages_are_killed_and_each_takes_effect_once() {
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
    assert_eq!(summary["adds_up"], true, "{summary}");
    assert_eq!(
        (&summary["invoices"], &summary["owed_cents"]),
        (&json!(46), &json!(46 * 450))
    );
}

#[tokio::test]
async fn a_full_disk_behind_stderr_ends_no_program() {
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
async fn without_a_kill_the_table_says_so() {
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
    assert_eq!(rows["notifications"], "1 each once, in order for each customer");
    assert!(rows["invoices"].ends_with("; 9.00 owed"), "{table}");
    assert_eq!(rows["placed"], "1 1 delivered to orders and inventory");
    assert_eq!(rows["refused"], "1 out of stock");
    assert_eq!(rows["items left in inventory"], "104 106 before, 2 ordered");
    assert!(!rows.contains_key("leader killed"), "{table}");
    assert!(table.contains("Everything adds up: "), "{table}");
}

/// Nothing is started, nothing is written, and stdout stays empty.
#[tokio::test]
async fn bad_input_is_refused_before_anything_ran() {
    let directory = tempfile::tempdir().unwrap();
    let stock = write(directory.path(), "stock.csv", STOCK);
    let keep = directory.path().join("kept");
    for (lines, expected) in [
        ("A,Ada,MUG,1\nA,Ada,MUG,1\n", "two orders have the id `A`"),
        ("B,Ada,PEN,1\n", "order `B`: there is no sku `PEN` in stock"),
        ("B,Ada,MUG,0\n", "order `B` takes nothing"),
        ("A,Ada,MUG,1\nC,Ada\n", "line: 3"),
        ("A,Ada,MUG,-1\n", "line: 2"),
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
        assert!(stderr.contains(expected), "{stderr}");
    }
    assert!(!keep.exists());
}

#[tokio::test]
async fn a_bad_command_line_is_refused() {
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

/// The example on its way: its three replicas and four services have introduced themselves, and orders are being placed.
struct Underway {
    driver: Program,
    stderr: BufReader<ChildStderr>,
    /// Name and process id, in the order of their introduction.
    processes: Vec<(String, u32)>,
}

/// Starts the example with one order at a time, which leaves time to disturb it.
async fn underway(temporary: &Path) -> Underway {
    let mut command = command(&["--no-kill", "--in-flight", "1"]);
    command.env("TMPDIR", temporary);
    let mut driver = Program::spawn("order_inventory", command);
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
    Underway {
        driver,
        stderr,
        processes,
    }
}

impl Underway {
    /// Waits until all processes have ended. Returns the driver's exit code and what it wrote to stderr.
    async fn end(mut self) -> (Option<i32>, String) {
        let started = Instant::now();
        let status = self.driver.output(RUN_TIMEOUT).await.status;
        while let Some((name, _)) = self.processes.iter().find(|(_, id)| is_example(*id)) {
            assert!(started.elapsed() < RUN_TIMEOUT, "{name} outlived the driver");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        let mut said = String::new();
        self.stderr.read_to_string(&mut said).await.unwrap();
        (status.code(), said)
    }
}

/// Whether a process of the example has this id. Another program may have the id by now, and a process that has ended
/// but was not waited for has no command line. Without /proc this finds none.
fn is_example(id: u32) -> bool {
    std::fs::read(format!("/proc/{id}/cmdline")).is_ok_and(|line| text(&line).contains("order_inventory"))
}

/// SIGKILL gives the initiator no chance to stop the other processes: they see their pipes close, and end.
#[tokio::test]
async fn no_process_outlives_a_killed_initiator() {
    let temporary = tempfile::tempdir().unwrap();
    let underway = underway(temporary.path()).await;
    underway.driver.signal(Signal::KILL);
    assert_eq!(underway.end().await.0, None, "ended by the signal");
}

#[tokio::test]
async fn an_interrupted_run_cleans_up() {
    for signal in [Signal::INT, Signal::TERM] {
        let temporary = tempfile::tempdir().unwrap();
        let underway = underway(temporary.path()).await;
        underway.driver.signal(signal);
        let (code, said) = underway.end().await;
        assert_eq!(
            (code, said.as_str()),
            (Some(130), "error: interrupted\n"),
            "{signal:?}"
        );
        let left = std::fs::read_dir(temporary.path())
            .expect("the directory")
            .count();
        assert_eq!(left, 0, "no temporary files are left");
    }
}

#[tokio::test]
async fn a_service_that_dies_fails_the_run_and_shows_its_trace() {
    let temporary = tempfile::tempdir().unwrap();
    let underway = underway(temporary.path()).await;
    send_signal(underway.processes[4].1, Signal::KILL);
    let (code, said) = underway.end().await;
    assert_eq!(code, Some(1), "{said}");
    assert!(
        said.starts_with("error: inventory ended unexpectedly: signal 9\n  its trace, "),
        "{said}"
    );
}

//! Collects the commands from every page, and pastes them into a shell that has neither the console's directory nor its variables.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::time::Duration;

use synod::locks::LeaseOptions;
use synod_conformance::PrivateServer;
use synod_rigs::certificates::{Certificates, OPERATOR, tls_dir};
use synod_rigs::clock::FakeWallClock;
use synod_rigs::cluster::{Cluster, REPLICAS};
use synod_rigs::console::{ConsoleProcess, PAGE_TIMEOUT, between, unescape, without_tags};
use synod_rigs::message_service::start_message_services;
use synod_rigs::process::{ChildProcess, binary, command, command_in_path, run};
use synod_rigs::{eventually, eventually_within};
use tokio::process::Command;

use super::{PAGE_SIZE, complete_page, publish_dead_letters};
use crate::database_cli::{Deployment, LONG};

/// Names that a shell would split, expand or run, or that `synod` would take for a flag.
const LOCK_NAMES: [&str; 3] = ["it's $(>x) `>y` *", "--force", "a\\  \"b\" <i>&amp;!"];

/// The beginning of each command that the crawled pages offer, in an order in which none leaves a later one with nothing to do.
const SUBCOMMANDS: [&str; 12] = [
    "txn resolve",
    "txn forget",
    "database recover",
    "outbox list",
    "outbox requeue",
    "outbox discard",
    "lock release",
    "lease list",
    "member add",
    "restore check",
    "restore release",
    "console",
];

/// What an operator types for each placeholder.
type Values<'a> = BTreeMap<&'a str, &'a str>;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_offered_command_asks_for_its_missing_values_and_then_runs() {
    let server = PrivateServer::postgres().unwrap();
    let mut subcommands = paste_during_incidents(&server).await;
    subcommands.extend(paste_after_a_restore_with_tls(server.url()).await);
    assert_eq!(subcommands, BTreeSet::from(SUBCOMMANDS));
}

/// Only the overview is read, because the other pages would list the ten thousand transactions.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_for_a_new_disk_a_full_outcome_table_and_a_clock_jump_run() {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::new("troubled", directory.path()).with_stable_leader();
    let clock = FakeWallClock::new(directory.path());
    for id in REPLICAS {
        let mut start = clock.apply_to(cluster.command(id));
        start.env("SYNOD_MAX_OUTCOMES", "10000");
        cluster.start_with(id, start).await;
    }
    let follower = cluster.leader().await % 3 + 1;
    eventually("the follower is admitted", async || {
        cluster
            .status(follower)
            .await
            .is_some_and(|status| status.admission == "admitted")
    })
    .await;
    let console = ConsoleProcess::start(&cluster, None, &[]).await;

    let mut bench = command("synod");
    bench.args(["bench", "--seconds", "3600", "--endpoints", &cluster.addresses()]);
    let load = ChildProcess::start("load", bench, directory.path());
    paste_from_the_overview(&console, "txn list").await;
    drop(load);

    clock.set_ahead(1);
    paste_from_the_overview(&console, "clock confirm").await;

    cluster.kill(follower).await;
    fs::remove_dir_all(cluster.data(follower)).unwrap();
    cluster
        .start_with(follower, clock.apply_to(cluster.command(follower)))
        .await;
    paste_from_the_overview(&console, "member readmit").await;
}

async fn paste_from_the_overview(console: &ConsoleProcess, subcommand: &str) {
    let markup = eventually_within(PAGE_TIMEOUT, subcommand, async || {
        let page = complete_page(console, "/").await;
        let mut commands = between(&page, "<code>", "</code>");
        let offered = commands.find(|markup| markup.starts_with(&format!("synod {subcommand}")));
        offered.map(str::to_owned)
    })
    .await;
    let values = Values::from([("WHO", "ada"), ("WHY", "pasted")]);
    paste(subcommand, &markup, &values).await;
}

/// The console has its databases as a relative file, as a URL and as a service.
async fn paste_during_incidents(server: &PrivateServer) -> BTreeSet<&'static str> {
    let mut deployment = Deployment::start(server).await;
    let committed = deployment.deposit("ada", LONG).await;
    let undecided = deployment.deposit("bob", LONG).await;
    let transactions = [committed.gtid(), undecided.gtid()].map(|gtid| format!("/transactions/{gtid}"));
    undecided.label("customer", "bob");
    deployment.service.kill().await;
    committed.commit().await.unwrap();

    let orders = server.create_database("orders").unwrap();
    fs::write(deployment.cluster.directory().join("it's orders.url"), &orders).unwrap();
    publish_dead_letters(&orders, PAGE_SIZE + 1).await;
    publish_dead_letters(&deployment.url, 1).await;
    let (_directory, _receiver, [sender]) = start_message_services(["sender"], 1).await;
    sender.send("key", "poison").await;

    let mut leases = Vec::new();
    for _ in 0..=PAGE_SIZE {
        let options = LeaseOptions::new(Duration::from_secs(60));
        leases.push(deployment.initiator.lease_with(options).await.unwrap());
    }
    let mut locks = Vec::new();
    for name in LOCK_NAMES {
        locks.push(leases[0].lock(name).await.unwrap());
    }
    deployment.cluster.expand(&[4]).await;

    let flags = [
        "--database=@it's orders.url",
        &format!("--database={}", deployment.url),
        &format!("--service={}", sender.address()),
    ];
    let console = ConsoleProcess::start(&deployment.cluster, None, &flags).await;
    console
        .wait_for_page("/", &["member add", "database recover"])
        .await;
    console.wait_for_page(&transactions[0], &["--settle"]).await;
    console.wait_for_page(&transactions[1], &["--abort"]).await;
    console
        .wait_for_page("/outboxes", &["orders.url", "--database URL", "--service"])
        .await;

    let values = Values::from([("WHO", "ada"), ("WHY", "pasted"), ("URL", &deployment.url)]);
    let subcommands = paste_all(&console, &values).await;
    console
        .wait_for_page(&transactions[0], &["Settled by an operator"])
        .await;
    console
        .wait_for_page(&transactions[1], &["An operator aborted"])
        .await;
    console.wait_for_page("/locks", &["No lock is held"]).await;
    let logs = [
        "On the coordinator",
        "/orders",
        "/bank",
        &sender.address(),
        "ada discarded",
        "pasted",
    ];
    let audit = console.wait_for_page("/audit", &logs).await;
    assert!(!audit.contains("WHO") && !audit.contains("WHY"), "{audit}");
    subcommands
}

/// The console's own certificate is read-only, and the audit log must name the operator's.
async fn paste_after_a_restore_with_tls(database_url: &str) -> BTreeSet<&'static str> {
    let directory = tempfile::tempdir().unwrap();
    let certificates = Certificates::create(directory.path());
    certificates.issue_replicas(&[1]);
    certificates.issue("read-only/console", &[]);
    let mut cluster = Cluster::with_tls("restored", directory.path(), &[1]);
    cluster.start_all().await;
    let backup = directory.path().join("backup");
    assert_eq!(
        cluster.cli(&["backup", "--to", backup.to_str().unwrap()]).await.0,
        Some(0)
    );
    cluster.kill(1).await;
    fs::remove_dir_all(cluster.data(1)).unwrap();
    let restored = run(cluster.restore_command(1, &backup)).await;
    assert!(restored.status.success(), "{restored:?}");
    cluster.start_all().await;

    let console = ConsoleProcess::start(&cluster, Some("read-only/console"), &[]).await;
    console.wait_for_page("/", &["restored from a backup"]).await;
    let certificate = tls_dir(directory.path(), OPERATOR);
    let values = Values::from([
        ("WHY", "pasted"),
        ("URL", database_url),
        ("DIR", certificate.to_str().unwrap()),
    ]);
    let subcommands = paste_all(&console, &values).await;
    console.wait_for_page("/audit", &[OPERATOR, "pasted"]).await;
    subcommands
}

/// Returns the subcommands that the pages have offered.
async fn paste_all(console: &ConsoleProcess, values: &Values<'_>) -> BTreeSet<&'static str> {
    let mut subcommands = BTreeSet::new();
    for ((position, _), markup) in offered_commands(console).await {
        paste(SUBCOMMANDS[position], &markup, values).await;
        subcommands.insert(SUBCOMMANDS[position]);
    }
    subcommands
}

/// Runs a command without each of its values, and then with all.
async fn paste(subcommand: &str, markup: &str, values: &Values<'_>) {
    let elsewhere = tempfile::tempdir().unwrap();
    for placeholder in between(markup, "<var>", "</var>") {
        let mut others = values.clone();
        others.remove(placeholder);
        let line = fill(markup, &others);
        let output = run(shell(&line, elsewhere.path())).await;
        let request = format!("replace the placeholder {placeholder}");
        let asks = String::from_utf8_lossy(&output.stderr).contains(&request);
        assert!(asks && output.status.code() == Some(2), "{line}: {output:?}");
    }
    run_complete(subcommand, &fill(markup, values), elsewhere.path()).await;
    let file_count = fs::read_dir(elsewhere.path()).unwrap().count();
    assert_eq!(file_count, 0, "a name was run as a command");
}

async fn run_complete(subcommand: &str, line: &str, directory: &Path) {
    if subcommand == "console" {
        let mut another = ChildProcess::spawn("console", shell(&format!("{line} --port 0"), directory));
        another.line("console http://").await;
        return;
    }
    let output = eventually("a new leader has waited for the services' reports", async || {
        let output = run(shell(line, directory)).await;
        let is_early = String::from_utf8_lossy(&output.stderr).contains("was just elected");
        // The leader may learn of a new disk later than the console.
        let is_unknown_to_leader = subcommand == "member readmit" && !output.status.success();
        (!is_early && !is_unknown_to_leader).then_some(output)
    })
    .await;
    // Without `--yes`, it only counts.
    let code = i32::from(subcommand == "txn forget");
    assert_eq!(output.status.code(), Some(code), "{line}: {output:?}");
}

/// Follows every link from the overview, and returns the markup of the commands by their position in [`SUBCOMMANDS`]. Of those
/// that differ only in their ids, it has one.
async fn offered_commands(console: &ConsoleProcess) -> BTreeMap<(usize, String), String> {
    let (mut unread, mut seen) = (vec!["/".to_owned()], BTreeSet::new());
    let mut commands = BTreeMap::new();
    while let Some(path) = unread.pop() {
        let page = complete_page(console, &path).await;
        let links =
            between(&page, "href=\"", "\"").filter(|link| link.starts_with('/') && !link.contains("search="));
        unread.extend(links.map(unescape).filter(|link| seen.insert(link.clone())));
        for markup in between(&page, "<code>", "</code>").filter(|code| code.starts_with("synod ")) {
            assert!(
                page.contains(&format!("{markup}</code><button")),
                "{path} has `{markup}` only in its text"
            );
            for placeholder in between(markup, "<var>", "</var>") {
                assert!(
                    without_tags(&page).contains(&format!("{placeholder} with ")),
                    "{path}: {placeholder}"
                );
            }
            let position = SUBCOMMANDS
                .iter()
                .position(|known| markup["synod ".len()..].starts_with(known));
            let without_ids = markup.replace(|one: char| one.is_ascii_hexdigit(), "");
            commands.insert((position.expect(markup), without_ids), markup.to_owned());
        }
    }
    commands
}

/// Returns the text that the button copies, with these placeholders replaced.
fn fill(markup: &str, values: &Values<'_>) -> String {
    let mut markup = format!("<code>{markup}");
    for (placeholder, value) in values {
        markup = markup.replace(&format!("<var>{placeholder}</var>"), &format!("'{value}'"));
    }
    let texts = markup.split('<').filter_map(|part| Some(part.split_once('>')?.1));
    unescape(&String::from_iter(texts))
}

fn shell(line: &str, directory: &Path) -> Command {
    let mut bash = command_in_path("bash");
    bash.args(["-c", line]).current_dir(directory);
    bash.env("PATH", binary("synod").parent().unwrap());
    bash
}

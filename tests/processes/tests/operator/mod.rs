//! Tests of the effects and output of `synod outbox` and `synod inbox` against real services. `--database` is tested
//! in `tests/databases`.

mod consumers;
mod dead_letters;

use std::collections::BTreeSet;

use serde_json::{Value, json};
use synod_rigs::message_service::start_message_services;
use synod_rigs::process::{Signal, command, run};
use synod_snapshots::{Transcript, transcript};

/// Runs a subcommand of `synod outbox` or `synod inbox` and returns its exit code, stdout and stderr.
pub(crate) async fn synod(
    group: &str,
    subcommand: &str,
    service: &str,
    arguments: &[&str],
) -> (Option<i32>, String, String) {
    let mut synod = command("synod");
    synod
        .args([group, subcommand, "--service", service])
        .args(arguments);
    let output = run(synod).await;
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (output.status.code(), text(output.stdout), text(output.stderr))
}

pub(crate) async fn outbox(
    subcommand: &str,
    service: &str,
    arguments: &[&str],
) -> (Option<i32>, String, String) {
    synod("outbox", subcommand, service, arguments).await
}

/// Asserts that a subcommand of `synod outbox` fails without a result, and records its error.
pub(crate) async fn reject(
    transcript: &Transcript,
    subcommand: &str,
    service: &str,
    arguments: &[&str],
    code: i32,
) {
    let mut synod = command("synod");
    synod
        .args(["outbox", subcommand, "--service", service])
        .args(arguments);
    let (line, output) = (
        format!("synod outbox {subcommand} {}", arguments.join(" ")),
        run(synod).await,
    );
    assert!(output.stdout.is_empty(), "{line}: {output:?}");
    transcript.command(&line, &output, code);
}

pub(crate) async fn json_of(subcommand: &str, service: &str, arguments: &[&str]) -> Value {
    let arguments = [arguments, &["--json"]].concat();
    let (code, stdout, stderr) = outbox(subcommand, service, &arguments).await;
    assert_eq!(
        (code, stderr.as_str()),
        (Some(0), ""),
        "{subcommand} {arguments:?}: {stdout}"
    );
    serde_json::from_str(&stdout).unwrap_or_else(|error| panic!("{subcommand}: {error}: {stdout}"))
}

/// Runs a listing subcommand and returns all its rows.
pub(crate) async fn rows_of(subcommand: &str, service: &str, arguments: &[&str]) -> Value {
    let mut listed = json_of(subcommand, service, arguments).await;
    assert_eq!(listed["more"], json!(false), "{listed}");
    let name = match subcommand {
        "audit" => "records",
        _ => "messages",
    };
    listed[name].take()
}

pub(crate) fn fields(value: &Value) -> BTreeSet<&str> {
    let fields = value.as_object().unwrap().keys();
    fields.map(String::as_str).collect()
}

/// Splits each line of a table at whitespace.
pub(crate) fn split_table(table: &str) -> Vec<Vec<&str>> {
    let lines = table.lines();
    lines.map(|line| line.split_whitespace().collect()).collect()
}

pub(crate) const AUDIT_ARGS: [&str; 4] = ["--author", "ada", "--reason", "looked at it"];

/// A paused service accepts connections, but does not respond.
#[tokio::test]
async fn unresponsive_service_is_reported() {
    let transcript = transcript!();
    let (_directory, _receiver, [mut sender]) = start_message_services(["orders"], 1).await;
    sender.signal(Signal::STOP);
    reject(
        &transcript,
        "list",
        &sender.address(),
        &["--timeout-ms", "3000"],
        6,
    )
    .await;
    sender.signal(Signal::CONT);
    assert_eq!(rows_of("list", &sender.address(), &[]).await, json!([]));
}

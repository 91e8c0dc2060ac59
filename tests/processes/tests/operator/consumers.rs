//! Operator commands that cancel scheduled messages and remove retired consumers.

use std::collections::BTreeSet;

use serde_json::json;
use synod_rigs::eventually;
use synod_rigs::message_service::{RECEIVER, TOPIC, start_message_services};
use synod_snapshots::transcript;

use super::{AUDIT_ARGS, fields, json_of, outbox, reject, rows_of, split_table, synod};

const SCHEDULED: [&str; 2] = ["--state", "scheduled"];

/// J7: a scheduled message that an operator cancels is never sent. A message already queued for delivery
/// cannot be cancelled.
#[tokio::test]
async fn operator_cancels_scheduled_message() {
    let transcript = transcript!();
    let (_directory, mut receiver, [sender]) = start_message_services(["orders"], 1).await;
    receiver.kill().await;
    for text in ["1", "late-2", "3"] {
        sender.send("a", text).await;
    }
    let service = sender.address();
    check_status(&service).await;
    let listed = rows_of("list", &service, &SCHEDULED).await;
    let id = listed[0]["id"].as_str().unwrap().to_owned();
    let arguments = [&[id.as_str()], &AUDIT_ARGS[..]].concat();
    let (code, stdout, stderr) = outbox("cancel", &service, &arguments).await;
    let expected_stdout = format!("cancelled message {id}\n");
    assert_eq!((code, stdout, stderr.as_str()), (Some(0), expected_stdout, ""));
    assert_eq!(rows_of("list", &service, &SCHEDULED).await, json!([]));
    let stored = rows_of("list", &service, &[]).await;
    let pending = stored[0]["id"].as_str().unwrap();
    for id in [&id, pending] {
        reject(
            &transcript,
            "cancel",
            &service,
            &[&[id], &AUDIT_ARGS[..]].concat(),
            1,
        )
        .await;
    }

    let records = rows_of("audit", &service, &[]).await;
    assert_eq!(
        fields(&records[0]),
        BTreeSet::from(["number", "recorded_at_unix_ms", "text"])
    );
    let text = records[0]["text"].as_str().unwrap();
    assert_eq!(
        text,
        format!("ada cancelled message {id} (scheduled for `receiver`): looked at it")
    );
    assert!(records[0]["recorded_at_unix_ms"].as_u64() >= stored[0]["time_unix_ms"].as_u64());
    sender.send("a", "late-4").await;
    let listed = rows_of("list", &service, &SCHEDULED).await;
    let other = listed[0]["id"].as_str().unwrap().to_owned();
    let cancelled = json_of("cancel", &service, &[&[other.as_str()], &AUDIT_ARGS[..]].concat()).await;
    assert_eq!(
        cancelled,
        json!({ "action": "cancelled", "id": other, "consumer": null, "count": 1 })
    );
    // The output without `--json`.
    let (code, stdout, stderr) = outbox("audit", &service, &["--count", "1"]).await;
    assert_eq!(code, Some(0), "{stderr}");
    transcript.add("a truncated list", stderr);
    let lines = split_table(&stdout);
    assert_eq!(
        (lines.len(), &lines[0][..]),
        (2, &["NUMBER", "RECORDED", "TEXT"][..]),
        "{stdout}"
    );
    assert_eq!(
        (lines[1][0], &lines[1][3..6]),
        ("2", &["ada", "cancelled", "message"][..]),
        "{stdout}"
    );
    receiver.start().await;
    sender.wait_until_drained().await;
    receiver.wait_for_texts(&sender, "a", "1 3").await;
}

/// J7: an operator drops the messages of a consumer that the application no longer configures, after `synod`
/// has reported their number. The command is rejected for a consumer that has a relay or is unknown.
#[tokio::test]
async fn operator_unsubscribes_retired_consumer() {
    let transcript = transcript!();
    let (_directory, mut receiver, [mut sender]) = start_message_services(["orders"], 1).await;
    receiver.kill().await;
    for (key, text) in [("a", "1"), ("a", "2"), ("b", "1")] {
        sender.send(key, text).await;
    }
    let service = sender.address();
    let assert_rejected = async |arguments: &[&str]| {
        let arguments = [arguments, &AUDIT_ARGS].concat();
        reject(&transcript, "unsubscribe", &service, &arguments, 1).await;
    };
    wait_for_relay(&service, RECEIVER, true).await;
    assert_rejected(&[RECEIVER, "--yes"]).await;
    assert_rejected(&[RECEIVER, "--topic", "none"]).await;
    assert_rejected(&["nobody", "--yes"]).await;
    let (code, _, stderr) = outbox("unsubscribe", &service, &[RECEIVER, "--yes"]).await;
    assert_eq!(code, Some(2), "the author and reason are required: {stderr}");

    sender.terminate().await;
    sender.rename_consumer("archive");
    sender.start().await;
    sender.send("a", "3").await;
    // New messages are also retained for the old consumer until an operator drops them.
    wait_for_relay(&service, RECEIVER, false).await;
    assert_rejected(&[RECEIVER]).await;
    let (code, stdout, stderr) = outbox("unsubscribe", &service, &[RECEIVER, "--json"]).await;
    assert_eq!((code, stderr.as_str()), (Some(1), ""));
    let response: serde_json::Value = serde_json::from_str(&stdout).unwrap();
    assert_eq!(
        response,
        json!({ "action": null, "consumer": RECEIVER, "topic": null, "count": 4 })
    );
    assert_eq!(
        rows_of("list", &service, &[]).await.as_array().unwrap().len(),
        5,
        "no message was dropped"
    );
    let unsubscribed = json_of(
        "unsubscribe",
        &service,
        &[&[RECEIVER, "--yes"], &AUDIT_ARGS[..]].concat(),
    )
    .await;
    assert_eq!(
        unsubscribed,
        json!({ "action": "unsubscribed", "consumer": RECEIVER, "topic": null, "count": 4 })
    );
    assert_rejected(&[RECEIVER, "--yes"]).await;

    receiver.start().await;
    receiver.wait_for_texts(&sender, "a", "3").await;
    sender.wait_until_drained().await;
    // The output without `--json`, for a consumer that has received all messages.
    sender.terminate().await;
    sender.rename_consumer(RECEIVER);
    sender.start().await;
    wait_for_relay(&service, "archive", false).await;
    let arguments = [&["archive", "--topic", TOPIC, "--yes"], &AUDIT_ARGS[..]].concat();
    let (code, stdout, stderr) = outbox("unsubscribe", &service, &arguments).await;
    let expected_stdout = "unsubscribed `archive` from `texts`, and deleted 0 messages\n";
    assert_eq!(
        (code, stdout.as_str(), stderr.as_str()),
        (Some(0), expected_stdout, "")
    );

    let arguments = [&["archive", "--topic", TOPIC], &AUDIT_ARGS[..]].concat();
    for count in [1, 0] {
        assert_eq!(
            json_of("subscribe", &service, &arguments).await,
            json!({ "action": "subscribed", "consumer": "archive", "topic": TOPIC, "count": count })
        );
    }
}

async fn wait_for_relay(service: &str, consumer: &str, has_relay: bool) {
    eventually("the lease is acquired or released", async || {
        let status = json_of("status", service, &[]).await;
        let mut queues = status["queues"].as_array().unwrap().iter();
        let queue = queues.find(|queue| queue["consumer"] == consumer).unwrap();
        queue["relay"].is_string() == has_relay
    })
    .await;
}

/// Checks the status of an outbox that has two messages for an unavailable consumer and one scheduled
/// message.
async fn check_status(service: &str) {
    let mut status = eventually("the relay reports an error", async || {
        let status = json_of("status", service, &[]).await;
        status["queues"][0]["relay_error"].is_string().then_some(status)
    })
    .await;
    let queue = &mut status["queues"][0];
    assert!(queue["relay"].take().is_string(), "{queue}");
    assert!(queue["oldest_pending_age_ms"].take().is_u64(), "{queue}");
    queue["relay_error"].take();
    // Present only if the relay sent a message before it noticed the outage.
    queue["first_failure"].take();
    let expected = json!({
        "consumer": RECEIVER,
        "topic": TOPIC,
        "subscribed": true,
        "relay": null,
        "pending_count": 2,
        "scheduled_count": 1,
        "dead_count": 0,
        "oldest_pending_age_ms": null,
        "relay_error": null,
        "first_failure": null,
    });
    assert_eq!(status, json!({ "queues": [expected] }));
    let (code, stdout, stderr) = outbox("status", service, &[]).await;
    assert_eq!((code, stderr.as_str()), (Some(0), ""), "{stdout}");
    assert_eq!(split_table(&stdout)[1][..3], [RECEIVER, TOPIC, "2"], "{stdout}");
    assert!(stdout.contains("relay error: "), "{stdout}");

    let (code, stdout, _) = synod("inbox", "list", service, &[]).await;
    assert_eq!(
        (code, stdout.lines().count()),
        (Some(0), 1),
        "no message is parked: {stdout}"
    );
}

//! Operator commands that cancel scheduled messages and remove retired consumers and senders.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use synod_processes::eventually;
use synod_processes::message_service::{MessageService, RECEIVER, TOPIC, start_message_services};
use synod_processes::process::Signal;

use super::{AUDIT_ARGS, fields, json_of, outbox, rows_of, split_table, synod};

/// J7: a scheduled message that an operator cancels is never sent. A message already queued for delivery
/// cannot be cancelled.
#[tokio::test]
async fn operator_cancels_scheduled_message() {
    let (_directory, mut receiver, [sender]) = start_message_services(["orders"], 1).await;
    receiver.kill().await;
    for text in ["1", "late-2", "3"] {
        sender.send("a", text).await;
    }
    let service = sender.address();
    status(&service, &receiver).await;
    let listed = rows_of("scheduled", &service, &[]).await;
    let id = listed[0]["id"].as_str().unwrap().to_owned();
    let arguments = [&[id.as_str()], &AUDIT_ARGS[..]].concat();
    let (code, stdout, stderr) = outbox("cancel", &service, &arguments).await;
    let expected_stdout = format!("{id}: cancelled\n");
    assert_eq!((code, stdout, stderr.as_str()), (Some(0), expected_stdout, ""));
    assert_eq!(rows_of("scheduled", &service, &[]).await, json!([]));
    let stored = rows_of("list", &service, &[]).await;
    for id in [&id, stored[0]["id"].as_str().unwrap()] {
        let (code, _, stderr) = outbox("cancel", &service, &[&[id], &AUDIT_ARGS[..]].concat()).await;
        let expected_error = "only such a message can be cancelled";
        assert_eq!(
            (code, stderr.contains(expected_error)),
            (Some(1), true),
            "{stderr}"
        );
    }

    let records = rows_of("audit", &service, &[]).await;
    assert_eq!(
        fields(&records[0]),
        BTreeSet::from(["number", "recorded_at_unix_ms", "text"])
    );
    let text = records[0]["text"].as_str().unwrap();
    assert!(text.starts_with(&format!("ada cancelled message {id}")), "{text}");
    assert!(records[0]["recorded_at_unix_ms"].as_u64() >= listed[0]["published_at_unix_ms"].as_u64());
    sender.send("a", "late-4").await;
    let listed = rows_of("scheduled", &service, &[]).await;
    let other = listed[0]["id"].as_str().unwrap().to_owned();
    let cancelled = json_of("cancel", &service, &[&[other.as_str()], &AUDIT_ARGS[..]].concat()).await;
    assert_eq!(cancelled, json!({ "id": other, "action": "cancelled" }));
    // The output without `--json`.
    let (code, stdout, stderr) = outbox("audit", &service, &["--count", "1"]).await;
    assert_eq!(
        (code, stderr.contains("the list is truncated")),
        (Some(0), true),
        "{stderr}"
    );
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
/// has reported their number. The command is rejected for a consumer that is still configured or is unknown.
#[tokio::test]
async fn operator_unsubscribes_retired_consumer() {
    let (_directory, mut receiver, [mut sender]) = start_message_services(["orders"], 1).await;
    receiver.kill().await;
    for (key, text) in [("a", "1"), ("a", "2"), ("b", "1")] {
        sender.send(key, text).await;
    }
    let service = sender.address();
    let assert_rejected = async |arguments: &[&str], expected_error: &str| {
        let arguments = [arguments, &AUDIT_ARGS].concat();
        let (code, stdout, stderr) = outbox("unsubscribe", &service, &arguments).await;
        assert_eq!((code, stdout.as_str()), (Some(1), ""), "{arguments:?}: {stderr}");
        assert!(stderr.contains(expected_error), "{arguments:?}: {stderr}");
    };
    assert_rejected(
        &[RECEIVER, "--yes"],
        "is named where the outbox is opened: take it away there first",
    )
    .await;
    assert_rejected(&["nobody", "--yes"], "it has: `receiver`").await;
    let (code, _, stderr) = outbox("unsubscribe", &service, &[RECEIVER, "--yes"]).await;
    assert_eq!(code, Some(2), "the author and reason are required: {stderr}");

    sender.terminate().await;
    sender.rename_consumer("archive");
    sender.start().await;
    sender.send("a", "3").await;
    // New messages are also retained for the old consumer until an operator drops them.
    assert_rejected(
        &[RECEIVER],
        "4 messages not yet delivered to `receiver` would be dropped permanently, as would scheduled messages and \
         those awaiting their transaction's outcome, unless their topic has another consumer",
    )
    .await;
    let (code, stdout, stderr) = outbox("unsubscribe", &service, &[RECEIVER, "--json"]).await;
    assert_eq!((code, stderr.as_str()), (Some(1), ""));
    let response: serde_json::Value = serde_json::from_str(&stdout).unwrap();
    assert_eq!(
        response,
        json!({ "action": null, "consumer": RECEIVER, "topic": null, "count": 4 })
    );
    assert_eq!(
        sender.outbox().await.unwrap().stored_count,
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
    assert_rejected(&[RECEIVER, "--yes"], "it has: `archive`").await;

    receiver.start().await;
    receiver.wait_for_texts(&sender, "a", "3").await;
    sender.wait_until_drained().await;
    // The output without `--json`, for a consumer that has received all messages.
    sender.terminate().await;
    sender.rename_consumer(RECEIVER);
    sender.start().await;
    let arguments = [&["archive", "--yes"], &AUDIT_ARGS[..]].concat();
    let (code, stdout, stderr) = outbox("unsubscribe", &service, &arguments).await;
    let expected_stdout = "archive: unsubscribed; 0 undelivered messages were dropped\n";
    assert_eq!(
        (code, stdout.as_str(), stderr.as_str()),
        (Some(0), expected_stdout, "")
    );
}

/// J7: an operator makes a receiver forget a retired sender. The command is rejected while the sender is
/// connected. The receiver detects automatically that a sender's machine is gone.
#[tokio::test]
async fn operator_forgets_retired_sender() {
    let (_directory, receiver, [mut sender]) = start_message_services(["orders"], 1).await;
    sender.send("a", "1").await;
    receiver.wait_for_texts(&sender, "a", "1").await;
    let service = receiver.address();
    let origins = async || {
        let (code, stdout, stderr) = synod("inbox", "senders", &service, &["--json"]).await;
        assert_eq!((code, stderr.as_str()), (Some(0), ""), "{stdout}");
        serde_json::from_str::<Value>(&stdout).unwrap()
    };
    let listed = eventually("the sender's watermark has passed the message", async || {
        let listed = origins().await;
        (listed[0]["watermark"] == json!(2)).then_some(listed)
    })
    .await;
    let source = listed[0]["source"].as_str().unwrap().to_owned();
    let origin = json!({
        "source": source,
        "consumer": RECEIVER,
        "watermark": 2,
        "row_count": 0,
        "highest_applied": 1,
        "connected": true,
    });
    assert_eq!(listed, json!([origin]));
    let (_, stdout, _) = synod("inbox", "senders", &service, &[]).await;
    let header = [
        "SOURCE",
        "CONSUMER",
        "WATERMARK",
        "ROWS",
        "HIGHEST",
        "APPLIED",
        "CONNECTED",
    ];
    assert_eq!(
        split_table(&stdout),
        [&header[..], &[&source, RECEIVER, "2", "0", "1", "yes"]]
    );
    let (code, _, stderr) = synod("inbox", "senders", &sender.address(), &[]).await;
    let expected_error = "does not expose its inbox's admin service";
    assert_eq!(
        (code, stderr.contains(expected_error)),
        (Some(1), true),
        "{stderr}"
    );

    let arguments = [&[source.as_str(), "--consumer", RECEIVER], &AUDIT_ARGS[..]].concat();
    let (code, _, stderr) = synod("inbox", "forget", &service, &arguments).await;
    assert_eq!(
        (code, stderr.contains("it is not gone")),
        (Some(1), true),
        "{stderr}"
    );
    // A paused process behaves like a lost machine: its connections are never closed.
    sender.signal(Signal::STOP);
    eventually("the receiver detects the disconnect", async || {
        (origins().await[0]["connected"] == json!(false)).then_some(())
    })
    .await;
    let with_json = [&arguments[..], &["--json"]].concat();
    let (code, stdout, stderr) = synod("inbox", "forget", &service, &with_json).await;
    assert_eq!((code, stderr.as_str()), (Some(0), ""));
    let response: Value = serde_json::from_str(&stdout).unwrap();
    assert_eq!(
        response,
        json!({ "action": "forgotten", "source": source, "consumer": RECEIVER, "count": 0 })
    );
    assert_eq!(origins().await, json!([]));
    let (code, _, stderr) = synod("inbox", "forget", &service, &arguments).await;
    assert_eq!(
        (code, stderr.contains("knows nothing of")),
        (Some(1), true),
        "{stderr}"
    );
    let (code, stdout, _) = synod("inbox", "audit", &service, &[]).await;
    let audit_text = format!("from outbox {source} for consumer {RECEIVER}: looked at it");
    assert_eq!((code, stdout.contains(&audit_text)), (Some(0), true), "{stdout}");
}

/// Checks the status of an outbox that has two messages for an unavailable consumer and one scheduled
/// message.
async fn status(service: &str, receiver: &MessageService) {
    let mut status = eventually("the relay reports a delivery error", async || {
        let mut status = json_of("status", service, &[]).await;
        let last_error = status["consumers"][0]["last_error"].take();
        last_error.is_string().then_some(status)
    })
    .await;
    assert!(
        status["source"].take().is_string(),
        "the source is an id: {status}"
    );
    let consumer = json!({
        "consumer": RECEIVER,
        "endpoint": format!("http://{}", receiver.address()),
        "topics": [TOPIC],
        "watermark": 1,
        "undelivered_count": 2,
        "dead_count": 0,
        "last_error": null,
    });
    let expected = json!({
        "source": null,
        "source_name": "orders",
        "next_position": 4,
        "stored_count": 2,
        "scheduled_count": 1,
        "consumers": [consumer],
    });
    assert_eq!(status, expected);
    let (code, stdout, stderr) = outbox("status", service, &[]).await;
    assert_eq!((code, stderr.as_str()), (Some(0), ""), "{stdout}");
    let first = "outbox orders: 2 messages stored (once for each consumer), 1 scheduled, next position 4\n";
    assert!(stdout.starts_with(first), "{stdout}");
    let lines = split_table(&stdout);
    let header = [
        "CONSUMER",
        "ENDPOINT",
        "TOPICS",
        "WATERMARK",
        "UNDELIVERED",
        "DEAD",
        "LAST",
        "ERROR",
    ];
    assert_eq!((lines.len(), &lines[1][..]), (3, &header[..]), "{stdout}");
    let endpoint = format!("http://{}", receiver.address());
    let row = [RECEIVER, &endpoint, TOPIC, "1", "2", "0"];
    assert_eq!(lines[2][..6], row, "{stdout}");
    assert!(
        lines[2].len() > 7,
        "the last error is shown as a message: {stdout}"
    );
}

//! Operators cancel scheduled messages, and remove consumers and senders that are gone.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use synod_processes::eventually;
use synod_processes::program::Signal;
use synod_processes::station::{RECEIVER, Station, TOPIC, stations};

use super::{BY, fields, json_of, outbox, rows_of, synod, words};

/// J7: an operator cancels a scheduled message, and it is never sent. A stored message cannot be cancelled.
#[tokio::test]
async fn an_operator_cancels_a_scheduled_message() {
    let (_directory, mut receiver, [sender]) = stations(["orders"], 1).await;
    receiver.kill().await;
    for text in ["1", "late-2", "3"] {
        sender.send("a", text).await;
    }
    let service = sender.address();
    status(&service, &receiver).await;
    let listed = rows_of("scheduled", &service, &[]).await;
    let id = listed[0]["id"].as_str().unwrap().to_owned();
    let arguments = [&[id.as_str()], &BY[..]].concat();
    let (code, stdout, stderr) = outbox("cancel", &service, &arguments).await;
    let said = format!("{id}: cancelled\n");
    assert_eq!((code, stdout, stderr.as_str()), (Some(0), said, ""));
    assert_eq!(rows_of("scheduled", &service, &[]).await, json!([]));
    let stored = rows_of("list", &service, &[]).await;
    for id in [&id, stored[0]["id"].as_str().unwrap()] {
        let (code, _, stderr) = outbox("cancel", &service, &[&[id], &BY[..]].concat()).await;
        let says = "only such a message can be cancelled";
        assert_eq!((code, stderr.contains(says)), (Some(1), true), "{stderr}");
    }

    let records = rows_of("records", &service, &[]).await;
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
    let cancelled = json_of("cancel", &service, &[&[other.as_str()], &BY[..]].concat()).await;
    assert_eq!(cancelled, json!({ "id": other, "action": "cancelled" }));
    // The output without `--json`.
    let (code, stdout, stderr) = outbox("records", &service, &["--count", "1"]).await;
    assert_eq!(
        (code, stderr.contains("there are more than these")),
        (Some(0), true),
        "{stderr}"
    );
    let lines = words(&stdout);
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
    sender.is_through().await;
    receiver.has(&sender, "a", "1 3").await;
}

/// J7: an operator drops the messages for a consumer that the program no longer names, after `synod` has said how many
/// they are. A consumer that is still named, or never was, is refused.
#[tokio::test]
async fn an_operator_unsubscribes_a_consumer_that_is_gone() {
    let (_directory, mut receiver, [mut sender]) = stations(["orders"], 1).await;
    receiver.kill().await;
    for (key, text) in [("a", "1"), ("a", "2"), ("b", "1")] {
        sender.send(key, text).await;
    }
    let service = sender.address();
    let refused = async |arguments: &[&str], says: &str| {
        let arguments = [arguments, &BY].concat();
        let (code, stdout, stderr) = outbox("unsubscribe", &service, &arguments).await;
        assert_eq!((code, stdout.as_str()), (Some(1), ""), "{arguments:?}: {stderr}");
        assert!(stderr.contains(says), "{arguments:?}: {stderr}");
    };
    refused(
        &[RECEIVER, "--yes"],
        "is named where the outbox is opened: take it away there first",
    )
    .await;
    refused(&["nobody", "--yes"], "it has: `receiver`").await;
    let (code, _, stderr) = outbox("unsubscribe", &service, &[RECEIVER, "--yes"]).await;
    assert_eq!(code, Some(2), "on whose word? {stderr}");

    sender.terminate().await;
    sender.rename_consumer("archive");
    sender.start().await;
    sender.send("a", "3").await;
    // Later messages are kept for the old consumer as well, until an operator drops them.
    refused(
        &[RECEIVER],
        "4 messages that `receiver` has not got would be dropped for good, and so would messages that still wait for their time or \
         their transaction's outcome, if no other consumer takes their topic",
    )
    .await;
    let (code, stdout, stderr) = outbox("unsubscribe", &service, &[RECEIVER, "--json"]).await;
    assert_eq!((code, stderr.as_str()), (Some(1), ""));
    let told: serde_json::Value = serde_json::from_str(&stdout).unwrap();
    assert_eq!(
        told,
        json!({ "action": null, "consumer": RECEIVER, "topic": null, "count": 4 })
    );
    assert_eq!(sender.outbox().await.unwrap().stored_count, 5, "nothing was done");
    let unsubscribed = json_of("unsubscribe", &service, &[&[RECEIVER, "--yes"], &BY[..]].concat()).await;
    assert_eq!(
        unsubscribed,
        json!({ "action": "unsubscribed", "consumer": RECEIVER, "topic": null, "count": 4 })
    );
    refused(&[RECEIVER, "--yes"], "it has: `archive`").await;

    receiver.start().await;
    receiver.has(&sender, "a", "3").await;
    sender.is_through().await;
    // The output without `--json`, for a consumer that has got all messages.
    sender.terminate().await;
    sender.rename_consumer(RECEIVER);
    sender.start().await;
    let arguments = [&["archive", "--yes"], &BY[..]].concat();
    let (code, stdout, stderr) = outbox("unsubscribe", &service, &arguments).await;
    let said = "archive: unsubscribed, and 0 messages that it had not got were dropped\n";
    assert_eq!((code, stdout.as_str(), stderr.as_str()), (Some(0), said, ""));
}

/// J7: an operator makes a receiver forget a sender that is gone. While the sender is connected this is refused. The
/// receiver notices by itself that a sender's machine is gone.
#[tokio::test]
async fn an_operator_has_a_retired_sender_forgotten() {
    let (_directory, receiver, [mut sender]) = stations(["orders"], 1).await;
    sender.send("a", "1").await;
    receiver.has(&sender, "a", "1").await;
    let service = receiver.address();
    let origins = async || {
        let (code, stdout, stderr) = synod("inbox", "origins", &service, &["--json"]).await;
        assert_eq!((code, stderr.as_str()), (Some(0), ""), "{stdout}");
        serde_json::from_str::<Value>(&stdout).unwrap()
    };
    let listed = eventually("the sender has said that it is done with it", async || {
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
    let (_, stdout, _) = synod("inbox", "origins", &service, &[]).await;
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
        words(&stdout),
        [&header[..], &[&source, RECEIVER, "2", "0", "1", "yes"]]
    );
    let (code, _, stderr) = synod("inbox", "origins", &sender.address(), &[]).await;
    let says = "does not serve its inbox's admin service";
    assert_eq!((code, stderr.contains(says)), (Some(1), true), "{stderr}");

    let arguments = [&[source.as_str(), "--consumer", RECEIVER], &BY[..]].concat();
    let (code, _, stderr) = synod("inbox", "forget", &service, &arguments).await;
    assert_eq!(
        (code, stderr.contains("it is not gone")),
        (Some(1), true),
        "{stderr}"
    );
    // A stopped process is like a lost machine: nobody closes its connections.
    sender.signal(Signal::STOP);
    eventually("the receiver has noticed", async || {
        (origins().await[0]["connected"] == json!(false)).then_some(())
    })
    .await;
    let with_json = [&arguments[..], &["--json"]].concat();
    let (code, stdout, stderr) = synod("inbox", "forget", &service, &with_json).await;
    assert_eq!((code, stderr.as_str()), (Some(0), ""));
    let told: Value = serde_json::from_str(&stdout).unwrap();
    assert_eq!(
        told,
        json!({ "action": "forgotten", "source": source, "consumer": RECEIVER, "count": 0 })
    );
    assert_eq!(origins().await, json!([]));
    let (code, _, stderr) = synod("inbox", "forget", &service, &arguments).await;
    assert_eq!(
        (code, stderr.contains("knows nothing of")),
        (Some(1), true),
        "{stderr}"
    );
    let (code, stdout, _) = synod("inbox", "records", &service, &[]).await;
    let word = format!("from outbox {source} for consumer {RECEIVER}: looked at it");
    assert_eq!((code, stdout.contains(&word)), (Some(0), true), "{stdout}");
}

/// The status of an outbox with two messages for a consumer that is away, and a scheduled one.
async fn status(service: &str, receiver: &Station) {
    let mut status = eventually("the relay has noticed that it is away", async || {
        let mut status = json_of("status", service, &[]).await;
        let last_error = status["consumers"][0]["last_error"].take();
        last_error.is_string().then_some(status)
    })
    .await;
    assert!(status["source"].take().is_string(), "an id: {status}");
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
    let lines = words(&stdout);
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
    assert!(lines[2].len() > 7, "the last error is told in words: {stdout}");
}

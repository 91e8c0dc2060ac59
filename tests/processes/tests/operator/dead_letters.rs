//! Poison messages, and the operator commands that requeue or discard them.

use serde_json::{Value, json};
use synod_rigs::eventually;
use synod_rigs::message_service::{ATTEMPTS, MessageService, RECEIVER, start_message_services};
use synod_snapshots::{Transcript, transcript};

use super::{AUDIT_ARGS, json_of, outbox, reject, rows_of, split_table};

const DEAD: [&str; 2] = ["--state", "dead"];

/// Waits for a dead letter and checks that it is the only one.
async fn dead_letter(sender: &MessageService) -> Value {
    eventually("a dead letter", async || {
        let letters = rows_of("list", &sender.address(), &DEAD).await;
        let letters = letters.as_array().unwrap();
        assert!(letters.len() < 2, "{letters:?}");
        letters.first().cloned()
    })
    .await
}

/// H9, J7: a poison message is dead-lettered when its attempts are exhausted, and blocks only its own key. It
/// stays visible to the operator after the service crashes. If requeued, it is delivered in its original
/// order. If discarded, its key continues without it.
#[tokio::test]
async fn operator_requeues_and_discards_dead_letters() {
    let transcript = transcript!();
    let (_directory, receiver, [mut sender]) = start_message_services(["orders"], 1).await;
    let service = sender.address();
    for (key, text) in [("a", "1"), ("a", "poison-2"), ("b", "1"), ("a", "3"), ("b", "2")] {
        sender.send(key, text).await;
    }
    let letter = dead_letter(&sender).await;
    receiver.wait_for_texts(&sender, "b", "1 2").await;
    receiver.wait_for_texts(&sender, "a", "1").await;
    let expected = json!({
        "sequence": letter["sequence"].as_u64().unwrap(),
        "source": letter["source"].as_str().unwrap(),
        "id": letter["id"].as_str().unwrap(),
        "gtid": null,
        "step": null,
        "consumer": RECEIVER,
        "topic": "texts",
        "key": "a",
        "key_hex": "61",
        "time_unix_ms": letter["time_unix_ms"].as_u64().unwrap(),
        "body_bytes": 8,
        "state": "dead",
        "attempt_count": ATTEMPTS,
        "reason": "poison-2 cannot be read",
    });
    assert_eq!(letter, expected);
    let sequence = letter["sequence"].to_string();
    let id = letter["id"].as_str().unwrap().to_owned();

    sender.kill().await;
    reject(&transcript, "list", &service, &DEAD, 6).await;
    sender.start().await;
    assert_eq!(
        dead_letter(&sender).await,
        letter,
        "the dead letter survives a restart"
    );

    // Only the dead letter and the message queued behind it remain.
    let listed = eventually("the other key's messages are delivered", async || {
        let listed = rows_of("list", &service, &[]).await;
        (listed.as_array().map(Vec::len) == Some(2)).then_some(listed)
    })
    .await;
    assert_eq!(listed[0], letter);
    assert_eq!(
        ["consumer", "state", "attempt_count", "reason"].map(|field| listed[1][field].clone()),
        [json!(RECEIVER), json!("pending"), json!(0), Value::Null]
    );
    let one = rows_of(
        "list",
        &service,
        &["--consumer", RECEIVER, "--count", "1", "--after", &sequence],
    )
    .await;
    assert_eq!((&one[0], one.as_array().map(Vec::len)), (&listed[1], Some(1)));
    assert_eq!(rows_of("list", &service, &["--after", "1000"]).await, json!([]));
    reject(&transcript, "list", &service, &["--consumer", "nobody"], 1).await;

    check_table(&service, &sequence, &id).await;
    let shown = outbox("show", &service, &[&id]).await;
    assert_eq!(
        shown,
        (Some(0), "sender: orders\n\npoison-2\n".to_owned(), String::new())
    );
    let shown = json_of("show", &service, &[&id]).await;
    let expected = json!({ "id": id, "headers": { "sender": "orders" }, "body": "poison-2", "body_hex": "706f69736f6e2d32" });
    assert_eq!(shown, expected);
    check_rejections(&transcript, &service, &id, listed[1]["id"].as_str().unwrap()).await;

    receiver.accept_poison(true).await;
    let requeued = json_of("requeue", &service, &[&[id.as_str()], &AUDIT_ARGS[..]].concat()).await;
    assert_eq!(
        requeued,
        json!({ "action": "requeued", "id": id, "consumer": null, "count": 1 })
    );
    receiver.wait_for_texts(&sender, "a", "1 poison-2 3").await;

    receiver.accept_poison(false).await;
    sender.send("a", "poison-4").await;
    sender.send("a", "5").await;
    let id = dead_letter(&sender).await["id"].as_str().unwrap().to_owned();
    let arguments = [&[id.as_str(), "--consumer", RECEIVER], &AUDIT_ARGS[..]].concat();
    let (code, stdout, stderr) = outbox("discard", &service, &arguments).await;
    let expected_stdout = format!("discarded message {id}\n");
    assert_eq!((code, stdout, stderr.as_str()), (Some(0), expected_stdout, ""));
    receiver.wait_for_texts(&sender, "a", "1 poison-2 3 5").await;
    check_bulk_commands(&service, &receiver, &mut sender).await;
    sender.wait_until_drained().await;
    assert_eq!(rows_of("list", &service, &DEAD).await, json!([]));
    let (code, _, stderr) = outbox("discard", &service, &arguments).await;
    assert_eq!(code, Some(1), "the message is no longer a dead letter: {stderr}");
}

/// Requeues all dead letters at once.
async fn check_bulk_commands(service: &str, receiver: &MessageService, sender: &mut MessageService) {
    for key in ["c", "d"] {
        // Two keys that fail at the same time would look like an outage.
        sender.send(key, &format!("poison-{key}")).await;
        eventually("another dead letter", async || {
            let letters = rows_of("list", service, &DEAD).await;
            let mut letters = letters.as_array()?.iter();
            letters.any(|letter| letter["key"] == key).then_some(())
        })
        .await;
    }
    let (code, _, stderr) = outbox("requeue", service, &[&["--all"], &AUDIT_ARGS[..]].concat()).await;
    assert_eq!(code, Some(2), "the consumer is required: {stderr}");
    receiver.accept_poison(true).await;
    let all = ["--all", "--consumer", RECEIVER];
    let other = json_of(
        "requeue",
        service,
        &[&all[..], &["--topic", "none"], &AUDIT_ARGS].concat(),
    )
    .await;
    assert_eq!(other["count"], json!(0));
    let requeued = json_of("requeue", service, &[&all[..], &AUDIT_ARGS].concat()).await;
    assert_eq!(
        requeued,
        json!({ "action": "requeued", "id": null, "consumer": RECEIVER, "count": 2 })
    );
    for key in ["c", "d"] {
        receiver
            .wait_for_texts(sender, key, &format!("poison-{key}"))
            .await;
    }
}

/// Checks the table that is printed without `--json`.
async fn check_table(service: &str, sequence: &str, id: &str) {
    let (code, stdout, stderr) = outbox("list", service, &[]).await;
    assert_eq!((code, stderr.as_str()), (Some(0), ""), "{stdout}");
    let lines = split_table(&stdout);
    let header = [
        "SEQUENCE", "ID", "CONSUMER", "TOPIC", "KEY", "TIME", "STATE", "ATTEMPTS", "REASON",
    ];
    assert_eq!((lines.len(), &lines[0][..]), (3, &header[..]), "{stdout}");
    assert_eq!(lines[1][..5], [sequence, id, RECEIVER, "texts", "a"]);
    assert!(
        lines[1].join(" ").ends_with("ago dead 3 poison-2 cannot be read"),
        "{stdout}"
    );
    assert!(lines[2].ends_with(&["pending", "0"]), "{stdout}");
}

/// Checks the exit codes of rejected commands, which change nothing.
async fn check_rejections(transcript: &Transcript, service: &str, id: &str, pending: &str) {
    let unknown = "00000000-0000-0000-0000-000000000001";
    let blank = ["--author", "ada", "--reason", " "];
    let elsewhere = ["--consumer", "nobody"];
    for (arguments, code) in [
        ([&[id], &blank[..]].concat(), 2),
        ([&[unknown], &AUDIT_ARGS[..]].concat(), 1),
        ([&[id], &AUDIT_ARGS[..], &elsewhere[..]].concat(), 1),
        ([&[pending], &AUDIT_ARGS[..]].concat(), 1),
        (vec![id, "--author", "ada"], 2),
    ] {
        for subcommand in ["requeue", "discard"] {
            reject(transcript, subcommand, service, &arguments, code).await;
        }
    }
    reject(transcript, "list", "not an address", &[], 2).await;
}

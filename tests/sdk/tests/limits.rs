//! Input far beyond a limit gets that limit's error, and leaves the agent working.

use serde_json::{Map, json};
use synod::testing::Coordinator;
use synod_conformance::PrivateServer;
use synod_rigs::STEP_TIMEOUT;
use synod_rigs::process::{self, ChildProcess, command};
use synod_sdk_tests::wire::Wire;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL"]
async fn requests_and_events_beyond_the_limits_are_rejected() {
    let (server, directory) = (PrivateServer::postgres().unwrap(), tempfile::tempdir().unwrap());
    let (coordinator, socket) = (
        Coordinator::start().await.unwrap(),
        directory.path().join("socket"),
    );
    let mut agent = command("synod");
    agent
        .args(["agent", "--name=orders", "--endpoints", coordinator.address()])
        .args(["--database", &server.create_database("shop").unwrap()])
        .env("SYNOD_LISTEN", &socket)
        .env("SYNOD_SOURCES__WEB__URL", "http://127.0.0.1:0")
        .env("SYNOD_SOURCES__WEB__TOPICS", "placed");
    let mut agent = ChildProcess::start("agent", agent, directory.path());
    let source = agent.line("source web").await;
    agent.line("listening").await;

    let mut wire = Wire::connect(&socket).await.unwrap();
    let labels = Map::from_iter((0..5_000).map(|number| (format!("key{number}"), "".into())));
    wire.request(&json!({ "op": "begin", "labels": labels }))
        .await
        .unwrap();
    let nested = |depth| "[".repeat(depth) + &"]".repeat(depth);
    let try_with = |step: &str, depth| json!({ "op": "try", "step": step, "input": nested(depth) });
    let accepted = wire.request(&try_with("pay", 128)).await.unwrap();
    for request in [
        json!({ "op": "tried", "id": accepted["id"], "output": nested(100_000) }),
        try_with("pay", 129),
        try_with("pay", 100_000),
    ] {
        assert_eq!(
            wire.request(&request).await.unwrap()["message"],
            "cannot store the input or output of the step `pay` as JSON: it is nested more than 128 levels deep"
        );
    }
    let rejected = wire.request(&try_with(&"x".repeat(1 << 20), 1)).await.unwrap();
    let message = rejected["message"].as_str().unwrap();
    assert!(message.starts_with("invalid step name") && message.len() <= 16 << 10);

    let rejected = wire.request(&try_with(&"x".repeat(16 << 20), 1)).await.unwrap();
    assert_eq!(rejected["message"], "a request has at most 2097152 bytes");

    // The response does not wait for the body.
    let mut sender = TcpStream::connect(source).await.unwrap();
    let head = "POST /placed HTTP/1.1\r\nhost: orders\r\nce-id: 1\r\ncontent-length: 1000000000000\r\n\r\n";
    sender.write_all(head.as_bytes()).await.unwrap();
    let mut lines = BufReader::new(sender).lines();
    let status = tokio::time::timeout(STEP_TIMEOUT, lines.next_line()).await;
    assert_eq!(
        status.unwrap().unwrap().unwrap(),
        "HTTP/1.1 413 Payload Too Large"
    );

    let warning_count = agent.log_output().matches("ignoring a label").count();
    assert!(warning_count <= 64, "{warning_count} warnings");
}

#[tokio::test]
async fn configuration_that_is_huge_or_in_utf_16_is_rejected() {
    let utf16 = tempfile::NamedTempFile::new().unwrap();
    let huge = tempfile::NamedTempFile::new().unwrap();
    huge.as_file().set_len(1 << 36).unwrap();
    let units = "\u{feff}name = 'orders'".encode_utf16();
    std::fs::write(&utf16, Vec::from_iter(units.flat_map(u16::to_le_bytes))).unwrap();
    for (file, cause) in [
        (
            huge.path().to_str().unwrap(),
            "the file has more than 16777216 bytes",
        ),
        (utf16.path().to_str().unwrap(), "the file is not in UTF-8"),
    ] {
        for subcommand in ["agent", "start"] {
            let mut synod = command("synod");
            synod.args([subcommand, "--config", file]);
            let stderr = String::from_utf8(process::run(synod).await.stderr).unwrap();
            let expected = format!("{file}: cannot read the configuration: {cause}");
            assert!(stderr.contains(&expected), "{stderr}");
        }
    }
}

//! The agent's export of its own spans.

use serde_json::json;
use synod::testing::Coordinator;
use synod_conformance::PrivateServer;
use synod_processes::eventually;
use synod_processes::process::{ChildProcess, command};
use synod_sdk_tests::wire::Wire;

use crate::receiver::Receiver;

#[tokio::test(flavor = "multi_thread")]
async fn agent_exports_its_spans_in_the_trace_of_the_application() {
    let (server, directory) = (PrivateServer::postgres().unwrap(), tempfile::tempdir().unwrap());
    let coordinator = Coordinator::start().await.unwrap();
    let (receiver, endpoint) = Receiver::start();
    let socket = directory.path().join("socket");
    let mut agent = command("synod");
    agent
        .args(["agent", "--name=orders", "--endpoints", coordinator.address()])
        .args(["--database", &server.create_database("shop").unwrap()])
        .arg("--listen")
        .arg(&socket)
        .env("OTEL_EXPORTER_OTLP_ENDPOINT", endpoint)
        .env("OTEL_SERVICE_NAME", "orders-agent");
    let mut agent = ChildProcess::start("agent", agent, directory.path());
    agent.line("listening").await;

    let headers = json!({ "traceparent": format!("00-{}-{}-01", "07".repeat(16), "08".repeat(8)) });
    let mut wire = Wire::connect(&socket).await.unwrap();
    for request in [
        json!({ "op": "begin", "headers": headers }),
        json!({ "op": "end" }),
    ] {
        wire.request(&request).await.unwrap();
    }
    let (service, span) = eventually("the agent's span arrives", async || {
        let spans = receiver.0.lock().unwrap();
        spans.iter().find(|(_, span)| span.name == "agent").cloned()
    })
    .await;
    assert_eq!(
        (&*service, span.trace_id, span.parent_span_id),
        ("orders-agent", vec![7; 16], vec![8; 8])
    );
}

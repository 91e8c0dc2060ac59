//! The agent's export of its own spans.

use serde_json::json;
use synod::testing::Coordinator;
use synod_conformance::PrivateServer;
use synod_integration::trace_receiver::Receiver;
use synod_rigs::eventually;
use synod_rigs::process::{ChildProcess, command, command_in_path, run};
use synod_sdk_tests::wire::Wire;
use tonic::transport::{Certificate, Identity, Server, ServerTlsConfig};

#[tokio::test(flavor = "multi_thread")]
async fn agent_exports_its_spans_in_the_trace_of_the_application() {
    let (receiver, endpoint) = Receiver::start();
    check_export(&receiver, &[("OTEL_EXPORTER_OTLP_ENDPOINT", &endpoint)]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn agent_exports_with_tls() {
    let directory = tempfile::tempdir().unwrap();
    let mut openssl = command_in_path("openssl");
    let arguments = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -keyout key.pem \
        -out certificate.pem -subj /CN=test -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE";
    openssl.args(arguments.split(' ')).current_dir(&directory);
    let output = run(openssl).await;
    assert!(output.status.success(), "{output:?}");
    let [certificate, key] =
        ["certificate.pem", "key.pem"].map(|name| format!("{}/{name}", directory.path().display()));
    let read = |file: &str| std::fs::read(file).unwrap();
    let tls = ServerTlsConfig::new().identity(Identity::from_pem(read(&certificate), read(&key)));
    let serve = |tls| Receiver::serve("https", Server::builder().tls_config(tls).unwrap());

    // The system's CAs, and an env file with CRLF.
    let (receiver, endpoint) = serve(tls.clone());
    let variables = [
        ("OTEL_EXPORTER_OTLP_ENDPOINT", &*format!("{endpoint}\r")),
        ("SSL_CERT_FILE", &certificate),
    ];
    check_export(&receiver, &variables).await;

    // A private CA and mutual TLS. An endpoint without a scheme uses TLS too.
    let (receiver, endpoint) = serve(tls.client_ca_root(Certificate::from_pem(read(&certificate))));
    let variables = [
        (
            "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT",
            endpoint.trim_start_matches("https://"),
        ),
        ("OTEL_EXPORTER_OTLP_CERTIFICATE", &certificate),
        ("OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE", &certificate),
        ("OTEL_EXPORTER_OTLP_CLIENT_KEY", &key),
    ];
    check_export(&receiver, &variables).await;
}

async fn check_export(receiver: &Receiver, variables: &[(&str, &str)]) {
    let (server, directory) = (PrivateServer::postgres().unwrap(), tempfile::tempdir().unwrap());
    let coordinator = Coordinator::start().await.unwrap();
    let socket = directory.path().join("socket");
    let mut agent = command("synod");
    agent
        .args(["agent", "--name=orders", "--endpoints", coordinator.address()])
        .args(["--database", &server.create_database("shop").unwrap()])
        .arg("--listen")
        .arg(&socket)
        .envs(variables.iter().copied())
        .env("OTEL_BSP_SCHEDULE_DELAY", "100")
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

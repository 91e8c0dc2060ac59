//! The shop in Java, Go, TypeScript and Python passes the tests of the one in Rust.

use std::collections::BTreeSet;
use std::process::Stdio;
use std::time::Duration;

use synod_conformance::PrivateServer;
use synod_integration::trace_receiver::{self, Receiver};
use synod_rigs::process::{ChildProcess, binary, command};
use synod_rigs::shop::deployment::ShopDeployment;
use synod_rigs::shop::{kills, transcript};
use synod_rigs::{eventually, wait_for_listener};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shop_adds_up_after_every_process_is_killed() {
    kills::run(
        ShopDeployment::start(true, PrivateServer::mariadb().unwrap()).await,
        1,
    )
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn launcher_matches_the_transcript_and_an_order_is_one_trace() {
    let ((receiver, endpoint), host) = (Receiver::start(), transcript::host());
    let mut launcher = command("shop");
    launcher
        .args(["--mixed", "--host", &host])
        .env("SYNOD_BINARY", binary("synod"));
    launcher.envs([
        ("OTEL_EXPORTER_OTLP_ENDPOINT", &*endpoint),
        ("OTEL_BSP_SCHEDULE_DELAY", "100"),
    ]);
    let mut launcher = ChildProcess::spawn("shop", launcher);
    wait_for_listener(&mut launcher, &format!("{host}:7483")).await;
    launcher.line("The shop is running.").await;
    transcript::follow(&mut launcher).await;

    trace_receiver::order(&host, 1, 201).await;
    eventually("the spans of all services descend from one request", async || {
        let spans = receiver.0.lock().unwrap();
        let root_of = |mut index: usize| {
            while let Some(parent) = spans
                .iter()
                .position(|(_, span)| span.span_id == spans[index].1.parent_span_id)
            {
                index = parent;
            }
            index
        };
        let request = root_of(spans.iter().rposition(|(service, _)| service == "shipping")?);
        let connected = (0..spans.len()).filter(|index| root_of(*index) == request);
        let names =
            BTreeSet::from_iter(connected.map(|index| format!("{} {}", spans[index].0, spans[index].1.name)));
        let expected = [
            "orders http post /orders",
            "payments POST /authorize",
            "inventory POST /reservations",
            "payments POST /capture",
            "shipping process orders.placed",
        ];
        expected.iter().all(|name| names.contains(*name)).then_some(())
    })
    .await;
    transcript::stop(launcher).await;
}

#[tokio::test]
async fn launcher_names_each_missing_toolchain() {
    let tools = tempfile::tempdir().unwrap();
    for name in ["bash", "dirname", "mkdir"] {
        std::os::unix::fs::symlink(format!("/bin/{name}"), tools.path().join(name)).unwrap();
    }
    let mut launcher = command("shop");
    launcher
        .arg("--mixed")
        .env("PATH", tools.path())
        .stderr(Stdio::piped());
    let output = ChildProcess::spawn("shop", launcher)
        .output(Duration::from_secs(30))
        .await;
    let errors = String::from_utf8_lossy(&output.stderr);
    for name in ["JDK 25", "Maven 3.10", "Go 1.27", "Node.js 26", "Python 3.15"] {
        assert!(
            errors.contains(&format!("The mixed shop needs {name}")),
            "{errors}"
        );
    }
    assert!(!output.status.success());
}

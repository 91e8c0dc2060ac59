//! Tests of `examples/shop`: its README, and its consistency under kills.

mod deployment;
mod kills;

use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use synod_processes::STEP_TIMEOUT;
use synod_processes::process::{ChildProcess, Signal, command};
use tokio::net::TcpStream;

use crate::tutorial::{blocks, build, curl};

const README: &str = include_str!("../../../../examples/shop/README.md");

#[tokio::test]
async fn launcher_matches_the_transcript_and_stops_on_ctrl_c() {
    // The ports are fixed, so the address is unique to this process.
    let [_, high, middle, low] = std::process::id().to_be_bytes();
    let host = Ipv4Addr::new(127, 128 | high, middle, low).to_string();
    let page = README.replace("127.0.0.1", &host);
    // The launcher uses this server, and starts PostgreSQL itself.
    let mysql = crate::start_mysql().unwrap();
    let mut launcher = command("shop");
    launcher.args(["--host", &host, "--mysql", mysql.url()]);
    let mut launcher = ChildProcess::spawn("shop", launcher);
    launcher.line("The shop is running.").await;
    for _ in 0..5 {
        let suggestion = format!("$ curl {}\n", launcher.line("  curl").await);
        assert!(page.contains(&suggestion), "the README lacks {suggestion}");
    }

    let lines: Vec<_> = blocks(&page, "console").flat_map(str::lines).collect();
    assert!(lines.len() > 20, "parsed only {lines:?}");
    for exchange in lines.chunks(2) {
        let (request, expected, since) = (exchange[0], exchange[1], Instant::now());
        let mut response = curl(request).await;
        // Captures, voids and shipments follow the outcome asynchronously.
        while response != expected && !request.contains("--json") && since.elapsed() < STEP_TIMEOUT {
            tokio::time::sleep(Duration::from_millis(50)).await;
            response = curl(request).await;
        }
        assert_eq!(response, expected, "{request}");
    }

    launcher.signal(Signal::INT);
    assert_eq!(launcher.wait().await, Some(0));
    for port in 7480..=7483 {
        assert!(TcpStream::connect((&*host, port)).await.is_err(), "{port}");
    }
}

#[tokio::test]
#[ignore = "long"]
async fn shop_services_build_alone_with_the_documented_dependencies() {
    let sources = [
        (
            "bin/inventory.rs",
            include_str!("../../../../examples/shop/services/inventory.rs"),
        ),
        (
            "bin/orders.rs",
            include_str!("../../../../examples/shop/services/orders.rs"),
        ),
        (
            "bin/payments.rs",
            include_str!("../../../../examples/shop/services/payments.rs"),
        ),
        (
            "bin/shipping.rs",
            include_str!("../../../../examples/shop/services/shipping.rs"),
        ),
    ];
    build("shop", blocks(README, "toml").next().unwrap(), sources).await;
}

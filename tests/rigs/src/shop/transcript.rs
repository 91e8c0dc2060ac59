//! Follows the shop's README.

use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use crate::STEP_TIMEOUT;
use crate::process::{ChildProcess, Signal};
use tokio::net::TcpStream;

use crate::markdown::{blocks, curl};

pub const README: &str = include_str!("../../../../examples/shop/README.md");

/// The ports are fixed, so the address is unique to this process.
pub fn host() -> String {
    let [_, high, middle, low] = std::process::id().to_be_bytes();
    Ipv4Addr::new(127, 128 | high, middle, low).to_string()
}

/// Takes a launcher that has announced the shop at [`host`].
pub async fn follow(launcher: &mut ChildProcess) {
    let page = README.replace("127.0.0.1", &host());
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
}

pub async fn stop(mut launcher: ChildProcess) {
    launcher.signal(Signal::INT);
    assert_eq!(launcher.wait().await, Some(0));
    for port in 7480..=7487 {
        assert!(TcpStream::connect((&*host(), port)).await.is_err(), "{port}");
    }
}

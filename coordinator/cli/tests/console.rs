//! Tests of the web console over plain HTTP.

use crate::cli::{dev, directory, spawn};
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;
use synod_console::text::shell_word;
use synod_rigs::cluster::Cluster;
use synod_rigs::console::{ConsoleProcess, ConsoleUrl};
use synod_rigs::eventually;
use synod_rigs::process::{ChildProcess, ReservedPort, command, run};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

/// Sends a request such as `GET /`, and returns the whole response.
async fn request(address: &str, host: &str, line: &str) -> String {
    let mut stream = TcpStream::connect(address).await.unwrap();
    let request = format!("{line} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    response
}

async fn await_text(url: &ConsoleUrl, path: &str, text: &str) {
    eventually(&format!("{path} shows `{text}`"), async || {
        let page = request(&url.address, &url.address, &format!("GET {}", url.target(path))).await;
        page.contains(text)
    })
    .await;
}

#[tokio::test]
async fn dev_console_explains_empty_pages_and_escapes_input() {
    let data = directory();
    let (mut daemon, _) = dev(data.path()).await;
    let url = ConsoleUrl::read(&mut daemon).await;
    for (path, text) in [
        ("/", "The cluster is healthy, with 3 replicas up"),
        ("/transactions", "No recent transactions"),
        (
            "/transactions?search=order%3Do-17",
            "The history has no such transaction",
        ),
        (
            "/transactions?search=%22%3E%3Cb%3E",
            "value=\"&quot;&gt;&lt;b&gt;\"",
        ),
        (
            "/transactions?search=%3Do-17",
            "The history has no such transaction",
        ),
        (
            "/transactions?from=2020-01-02&to=2020-01-01",
            "Correct the time range",
        ),
        ("/transactions?from=yesterday", "Correct the time range"),
        ("/transactions?filter=in-doubt", "Nothing is in doubt"),
        (
            "/transactions/01932f5e-7a3b-7000-8000-000000000001",
            "No transaction with this id is known",
        ),
        ("/transactions/x", "404 Not Found"),
        ("/locks", "No lock is held"),
        ("/outboxes", "No database was named"),
        ("/audit", "Operator actions on the coordinator"),
    ] {
        await_text(&url, path, text).await;
    }
}

#[tokio::test]
async fn console_reports_outages_and_rejects_other_hosts_and_methods() {
    let closed = ReservedPort::take();
    let target = closed.address();
    let mut console = spawn(&[
        "console",
        "--port",
        "0",
        "--endpoints",
        &target,
        "--service",
        &target,
    ]);
    let url = ConsoleUrl::read(&mut console).await;
    for path in ["/", "/transactions?filter=in-doubt", "/locks", "/audit"] {
        await_text(&url, path, "No replica responded").await;
    }
    await_text(&url, "/transactions", "has not reached a leader").await;
    await_text(&url, "/outboxes", "Cannot load the messages").await;
    for (host, line, status) in [
        ("localhost:9", "GET /", 200),
        ("[::1]:7400", "GET /console.js", 200),
        ("example.com", "GET /", 403),
        ("127.0.0.1.example.com", "GET /console.js", 403),
        (
            "localhost\r\nsec-fetch-site: cross-site\r\nsec-fetch-dest: image",
            "GET /",
            403,
        ),
        (
            "localhost\r\nsec-fetch-site: cross-site\r\nsec-fetch-dest: document",
            "GET /",
            200,
        ),
        ("localhost", "POST /", 405),
    ] {
        let response = request(&url.address, host, &url.target(line)).await;
        assert!(
            response.starts_with(&format!("HTTP/1.1 {status} ")),
            "{host}: {response}"
        );
        assert!(
            response.contains("content-security-policy: default-src 'none'"),
            "{response}"
        );
    }
    assert_eq!(console.terminate().await, Some(0));
}

#[tokio::test]
async fn other_local_users_can_read_neither_the_pages_nor_the_history() {
    let (closed, data) = (ReservedPort::take(), directory());
    let file = data.path().join("history.redb");
    std::fs::write(&file, "").unwrap();
    std::fs::set_permissions(&file, Permissions::from_mode(0o644)).unwrap();
    let data_flag = format!("--data={}", data.path().display());
    let mut console = spawn(&[
        "console",
        "--port=0",
        "--endpoints",
        &closed.address(),
        &data_flag,
    ]);
    let url = ConsoleUrl::read(&mut console).await;
    assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600);

    let first = request(&url.address, "localhost", &url.target("GET /")).await;
    let cookie = first
        .lines()
        .find_map(|line| line.strip_prefix("set-cookie: "))
        .unwrap();
    let (cookie, attributes) = cookie.split_once("; ").unwrap();
    assert_eq!(attributes, "Path=/; HttpOnly; SameSite=Lax");
    let truncated = &cookie[..cookie.len() - 1];
    for (cookies, line, status) in [
        ("", "GET /", 403),
        ("", "GET /transactions?token=", 403),
        (truncated, "GET /locks", 403),
        (cookie, "GET /locks", 200),
        (&format!("theme=dünkel; {cookie}"), "GET /console.js", 200),
    ] {
        let response = request(&url.address, &format!("localhost\r\ncookie: {cookies}"), line).await;
        assert!(
            response.starts_with(&format!("HTTP/1.1 {status} ")),
            "{cookies} {line}: {response}"
        );
        assert_eq!(response.contains("set-cookie"), status == 200);
    }
}

#[tokio::test]
async fn history_of_another_cluster_is_rejected() {
    let (history, clusters) = (directory(), [directory(), directory()]);
    let console = |endpoints: &str| {
        let mut console = command("synod");
        console
            .args(["console", "--port=0", "--endpoints", endpoints, "--data"])
            .arg(history.path());
        console
    };
    let (_first, endpoints) = dev(clusters[0].path()).await;
    let mut running = ChildProcess::spawn("console", console(&endpoints));
    await_text(
        &ConsoleUrl::read(&mut running).await,
        "/transactions",
        "The history begins",
    )
    .await;
    assert_eq!(running.terminate().await, Some(0));

    let (_second, endpoints) = dev(clusters[1].path()).await;
    let output = run(console(&endpoints)).await;
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.code() == Some(3) && error.contains("belongs to the cluster"),
        "{output:?}"
    );
}

#[tokio::test]
async fn console_is_shared_only_with_a_public_url_and_a_secret() {
    let (url, secret) = ("--public-url=https://ops.example.com/synod/", "0123456789abcdef");
    let start = |flag: &str, secret: Option<&str>| {
        let mut console = command("synod");
        console
            .args(["console", "--port=0", flag])
            .envs(secret.map(|secret| ("SYNOD_CONSOLE_SECRET", secret)));
        console
    };
    for (flag, secret) in [
        ("--host=0.0.0.0", None),
        ("--host=0.0.0.0", Some(secret)),
        (url, None),
        (url, Some("short")),
        ("--public-url=ops.example.com", Some(secret)),
        (
            "--public-url=https://ops.example.com//other.example.com",
            Some(secret),
        ),
    ] {
        assert_eq!(
            run(start(flag, secret)).await.status.code(),
            Some(2),
            "{flag} {secret:?}"
        );
    }
    let mut console = ChildProcess::spawn("console", start(url, Some(secret)));
    let address = console.line("console http://").await;
    let proxy = format!("ops.example.com\r\nsynod-console-secret: {secret}");
    let by_gtid = "GET /transactions?search=01932f5e-7a3b-7000-8000-000000000001";
    for (host, line, expected) in [
        ("localhost", "GET /", " 403 "),
        ("localhost", "GET /synod/console.js", " 403 "),
        (&proxy[..proxy.len() - 1], "GET /synod", " 403 "),
        (&proxy, "POST /synod/", " 405 "),
        (&proxy, "GET /synod", "src=\"/synod/console.js\""),
        (&proxy, "GET /synod/locks", "href=\"/synod/locks\" aria-current"),
        (
            &proxy,
            "GET /transactions?search=/a",
            "action=\"/synod/transactions\"",
        ),
        (&proxy, "GET /transactions?search=/a", "value=\"/a\""),
        (&proxy, by_gtid, "location: /synod/transactions/01932f5e"),
    ] {
        let response = request(&address, host, line).await;
        assert!(response.contains(expected), "{line}: {response}");
    }
}

#[tokio::test]
async fn endpoint_of_a_removed_replica_does_not_degrade_the_cluster() {
    let data = directory();
    let mut cluster = Cluster::start("shrunk", data.path()).await;
    let running = ConsoleProcess::start(&cluster, None, &[]).await;
    running.wait_for_page("/", &["The cluster is healthy"]).await;
    cluster.kill(3).await;
    running.wait_for_page("/", &["Replica 3 is unreachable"]).await;
    cluster.expand(&[4]).await;
    let replace = [
        "member", "replace", "3", "4", "--author", "ada", "--reason", "a test",
    ];
    eventually("replica 4 replaces replica 3", async || {
        cluster.cli(&replace).await.0 == Some(0)
    })
    .await;
    // A console that starts now never learns which replica was at that address.
    for console in [running, ConsoleProcess::start(&cluster, None, &[]).await] {
        console
            .wait_for_page(
                "/",
                &["The cluster is healthy, with 3 replicas up", "Not a member"],
            )
            .await;
    }
}

/// The commands on a page contain names that services supply, and operators paste them into a shell.
#[test]
fn quoted_word_reaches_a_command_unchanged() {
    for word in ["", "a b", "it's", "$HOME `id` *", r"a\'b\", "tab\tescape\u{1b}"] {
        let quoted = shell_word(word);
        assert!(!quoted.contains(char::is_control), "{quoted:?}");
        let script = format!("printf '<%s>' {quoted}");
        let output = Command::new("bash").args(["-c", &script]).output().unwrap();
        assert_eq!(String::from_utf8(output.stdout).unwrap(), format!("<{word}>"));
    }
}

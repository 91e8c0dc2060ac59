//! The agent, the CLI and the console follow rotated secrets and a new primary.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use axum::Router;
use axum::http::HeaderMap;
use axum::routing::post;
use hmac::{Hmac, KeyInit as _, Mac as _};
use serde_json::{Value, json};
use sha2::Sha256;
use synod_conformance::PrivateServer;
use synod_rigs::console::PAGE_TIMEOUT;
use synod_rigs::metrics::get;
use synod_rigs::process::{self, ChildProcess, command};
use synod_rigs::proxy::Proxy;
use synod_rigs::{STEP_TIMEOUT, eventually, eventually_within};
use synod_sdk_tests::sql::Sql;
use synod_sdk_tests::wire::VERSION;
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;

/// An agent that relays to a webhook with one attempt per message, and has all its secrets in files.
struct Relay {
    agent: ChildProcess,
    metrics: String,
    /// The header `Authorization` and the body of each request.
    received: mpsc::UnboundedReceiver<String>,
    directory: TempDir,
}

impl Relay {
    /// Starts the agent before its files exist.
    async fn start(database_url: &str, pgpass: &str) -> Self {
        let (sender, received) = mpsc::unbounded_channel();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let hook = format!("http://{}/", listener.local_addr().unwrap());
        let record = async move |headers: HeaderMap, body: String| {
            _ = sender.send(format!("{} {body}", headers["authorization"].to_str().unwrap()));
        };
        tokio::spawn(axum::serve(listener, Router::new().route("/", post(record))).into_future());

        let directory = tempfile::tempdir().unwrap();
        let config = "database_url = '@./url'\nlisten = './socket'\nmetrics_listen = '127.0.0.1:0'
            consumers.hook = { url = '@./hook', topics = ['placed'], token = '@./token', max_attempts = 1 }
            sources.web = { url = 'http://127.0.0.1:0', topics = ['paid'], token = '@./token' }";
        fs::write(directory.path().join("agent.toml"), config).unwrap();
        let mut agent = command("synod");
        agent
            .args(["agent", "--config=agent.toml"])
            .current_dir(&directory);
        agent.envs([("SYNOD_NAME", "orders"), ("PGPASSFILE", "pgpass")]);
        let mut agent = ChildProcess::start("agent", agent, directory.path());
        let metrics = agent.line("metrics").await;
        let relay = Self {
            agent,
            metrics,
            received,
            directory,
        };
        relay.wait_for_log("cannot read a URL from ./hook").await;
        relay.write("hook", &hook);
        relay.write("token", "one");
        relay.wait_for_log("cannot read the URL from ./url").await;
        relay.write("pgpass", pgpass);
        relay.write("url", database_url);
        relay.wait_for_readiness(200).await;
        relay
    }

    fn write(&self, name: &str, contents: &str) {
        let new = self.directory.path().join("new");
        // As Windows saves a file. libpq's password file is not Synod's to read.
        let mark = if name == "pgpass" { "" } else { "\u{feff}" };
        fs::write(&new, format!("{mark}{contents}\r\n")).unwrap();
        fs::set_permissions(&new, fs::Permissions::from_mode(0o600)).unwrap();
        fs::rename(new, self.directory.path().join(name)).unwrap();
    }

    async fn wait_for_log(&self, text: &str) {
        eventually(text, async || self.agent.log_output().contains(text)).await;
    }

    async fn wait_for_readiness(&self, status: u16) {
        let has_status = async || {
            get(&self.metrics, "/readyz")
                .await
                .filter(|(found, _)| *found == status)
        };
        eventually(&format!("/readyz responds with {status}"), has_status).await;
    }

    /// Skips the duplicates of earlier messages.
    async fn wait_for_request(&mut self, expected: &str) {
        let arriving = async { while self.received.recv().await.unwrap() != expected {} };
        let arrived = tokio::time::timeout(2 * STEP_TIMEOUT, arriving).await;
        assert!(arrived.is_ok(), "no `{expected}`: {}", self.agent.log_output());
    }
}

async fn run(server: &PrivateServer, script: &str) {
    let mut admin = Sql::connect(&format!("{}/orders", server.url())).await.unwrap();
    admin.run(script).await.unwrap();
}

async fn start_postgres() -> PrivateServer {
    let server = PrivateServer::postgres().unwrap();
    server.require_passwords().unwrap();
    server.create_database("orders").unwrap();
    run(
        &server,
        "CREATE ROLE shop LOGIN PASSWORD 'hunter1'; GRANT ALL ON DATABASE orders TO shop",
    )
    .await;
    server
}

#[tokio::test(flavor = "multi_thread")] // Covers T25.
#[ignore = "harness"]
async fn agent_is_not_ready_while_it_cannot_see_a_new_synchronous_standby() {
    let server = start_postgres().await;
    let relay = Relay::start(
        &format!("postgres://shop:hunter1@{}/orders", server.address()),
        "",
    )
    .await;
    synod_sdk_tests::standby::set_names(&server, "*");
    relay.wait_for_readiness(503).await;
    relay.wait_for_log("GRANT pg_read_all_stats TO shop").await;
    synod_sdk_tests::standby::set_names(&server, "");
    relay.wait_for_readiness(200).await;
}

#[tokio::test(flavor = "multi_thread")] // Covers D15.
#[ignore = "harness"]
async fn agent_follows_rotated_secrets_and_is_not_ready_while_logins_fail() {
    let server = start_postgres().await;
    let url = |login| format!("postgres://{login}@{}/orders", server.address());
    let mut relay = Relay::start(&url("shop"), "*:*:*:shop:hunter1").await;
    let source = format!("http://{}/paid", relay.agent.line("source web").await);
    let knock = async |token| {
        let request = reqwest::Client::new().request(reqwest::Method::OPTIONS, &source);
        request.bearer_auth(token).send().await.unwrap().status().as_u16()
    };

    for (password, file, contents) in [
        ("hunter2", "pgpass", "*:*:*:shop:hunter2"),
        ("hunter3", "url", &url("shop:hunter3")),
    ] {
        // The existing connections still work.
        run(&server, &format!("ALTER ROLE shop PASSWORD '{password}'")).await;
        relay.wait_for_readiness(503).await;
        run(
            &server,
            "SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity WHERE usename = 'shop'",
        )
        .await;
        run(&server, &format!("SELECT synod.publish('placed', '{file}')")).await;
        relay.write(file, contents);
        relay.wait_for_request(&format!("Bearer one {file}")).await;
        relay.wait_for_readiness(200).await;
    }

    assert_eq!([knock("one").await, knock("two").await], [204, 401]);
    relay.write("token", "");
    run(&server, "SELECT synod.publish('placed', 'token')").await;
    relay
        .wait_for_log("cannot read the bearer token from ./token: the file is empty")
        .await;
    assert_eq!([knock("one").await, knock("").await], [503, 503]);
    relay.write("token", "two");
    relay.wait_for_request("Bearer two token").await;
    assert_eq!([knock("one").await, knock("two").await], [401, 204]);
    let log = relay.agent.log_output();
    assert!(
        log.contains("password authentication failed") && !log.contains("hunter"),
        "{log}"
    );
}

#[tokio::test(flavor = "multi_thread")] // Covers D13.
#[ignore = "harness"]
async fn agent_and_cli_follow_switchovers_past_a_silent_host() {
    let first = start_postgres().await;
    let second = first.start_standby().unwrap();
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let network = Proxy::to(first.url()).await;
    let hosts = format!(
        "{},{},{}",
        silent.local_addr().unwrap(),
        network.address,
        second.address()
    );
    let url = format!("postgres://shop:hunter1@{hosts}/orders?target_session_attrs=read-write");
    let mut relay = Relay::start(&url, "").await;
    for (old, new, body) in [
        (&first, &second, "forth"),
        (&second, &first, "back"),
        (&first, &second, "cut off"),
    ] {
        network.stall(move |_| body == "cut off");
        old.switch_over_to(new).unwrap();
        run(new, &format!("SELECT synod.publish('placed', '{body}')")).await;
        relay.wait_for_request(&format!("Bearer one {body}")).await;
        relay.wait_for_readiness(200).await;
        let mut cli = command("synod");
        cli.args(["outbox", "status", "--database=@url"])
            .current_dir(&relay.directory);
        let output = process::run(cli).await;
        assert!(output.status.success(), "{output:?}");
    }
}

#[tokio::test] // Covers D15.
#[ignore = "harness"]
async fn agent_reads_its_token_for_each_client() {
    let (server, directory) = (PrivateServer::postgres().unwrap(), tempfile::tempdir().unwrap());
    let (file, old, new) = (
        directory.path().join("token"),
        "0123456789abcdef",
        "fedcba9876543210",
    );
    fs::write(&file, old).unwrap();
    let mut agent = command("synod");
    agent.args(["agent", "--listen=127.0.0.1:0", "--database", server.url()]);
    agent
        .envs([("SYNOD_NAME", "orders"), ("SYNOD_TOKEN", "@token")])
        .current_dir(&directory);
    let mut agent = ChildProcess::start("agent", agent, directory.path());
    let address = agent.line("listening tcp://").await;
    for (stored, sent, is_admitted) in [
        (old, old, true),
        ("fed", "fed", false),
        (new, old, false),
        (new, new, true),
    ] {
        fs::write(&file, stored).unwrap();
        assert_eq!(
            authenticate(&address, sent).await.is_some(),
            is_admitted,
            "{stored} {sent}"
        );
    }
}

/// Returns the agent's proof, if it admits a client with this token.
async fn authenticate(address: &str, token: &str) -> Option<Value> {
    let mut stream = BufReader::new(TcpStream::connect(address).await.unwrap());
    let mut request = async |request: Value| {
        stream.write_all(format!("{request}\n").as_bytes()).await.ok()?;
        let mut line = String::new();
        stream.read_line(&mut line).await.ok()?;
        serde_json::from_str::<Value>(&line).ok()
    };
    let hello = request(json!({ "seq": 1, "op": "hello", "version": VERSION, "nonce": "1" })).await?;
    let mut mac = Hmac::<Sha256>::new_from_slice(token.as_bytes()).unwrap();
    mac.update(format!("sdk:1:{}", hello["nonce"].as_str()?).as_bytes());
    let proof = hex::encode(mac.finalize().into_bytes());
    request(json!({ "seq": 2, "op": "authenticate", "proof": proof }))
        .await?
        .get("proof")
        .cloned()
}

#[tokio::test(flavor = "multi_thread")] // Covers D15.
#[ignore = "harness"]
async fn console_follows_a_rotated_password_and_secret() {
    let server = start_postgres().await;
    let url = |password| {
        format!(
            "postgres://shop:{password}@127.0.0.1:1,{}/orders",
            server.address()
        )
    };
    let relay = Relay::start(&url("hunter1"), "").await;
    let secrets = ["0123456789abcdef", "fedcba9876543210"];
    relay.write("secret", secrets[0]);
    let mut console = command("synod");
    console.args([
        "console",
        "--port=0",
        "--database=@url",
        "--public-url=https://example.com",
    ]);
    console
        .env("SYNOD_CONSOLE_SECRET", "@secret")
        .current_dir(&relay.directory);
    let mut console = ChildProcess::start("console", console, relay.directory.path());
    let page = format!("{}/outboxes", console.line("console").await);
    let fetch = async |secret| {
        let request = reqwest::Client::new()
            .get(&page)
            .header("synod-console-secret", secret);
        request.send().await.unwrap()
    };
    let wait_for_text = async |secret, text| {
        eventually_within(PAGE_TIMEOUT, text, async || {
            fetch(secret).await.text().await.unwrap().contains(text)
        })
        .await;
    };
    wait_for_text(secrets[0], "placed").await;

    relay.write("secret", "fed");
    assert_eq!(fetch("fed").await.status(), 503);
    relay.write("secret", secrets[1]);
    assert_eq!(fetch(secrets[0]).await.status(), 403);
    run(&server, "ALTER ROLE shop PASSWORD 'hunter2'").await;
    server.start().unwrap();
    run(
        &server,
        "UPDATE synod.synod_outbox_subscription SET topic = 'renamed' WHERE topic = 'placed'",
    )
    .await;
    relay.write("url", &url("hunter2"));
    wait_for_text(secrets[1], "renamed").await;
}

#[tokio::test(flavor = "multi_thread")] // Covers D13.
#[ignore = "harness"]
async fn agent_hands_out_no_message_while_postgres_is_read_only() {
    let server = start_postgres().await;
    check_read_only(&server, async |value| {
        run(
            &server,
            &format!("ALTER SYSTEM SET default_transaction_read_only = {value}"),
        )
        .await;
        run(&server, "SELECT pg_reload_conf()").await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")] // Covers D13.
#[ignore = "needs MariaDB"]
async fn agent_hands_out_no_message_while_read_only_on_mysql() {
    let server = match crate::mysql() {
        synod_sdk_tests::Engine::MySql => PrivateServer::mysql().unwrap(),
        _ => PrivateServer::mariadb().unwrap(),
    };
    server.create_database("orders").unwrap();
    check_read_only(&server, async |value| {
        run(&server, &format!("SET GLOBAL read_only = {value}")).await;
    })
    .await;
}

async fn check_read_only(server: &PrivateServer, set_read_only: impl AsyncFn(bool)) {
    let mut relay = Relay::start(&format!("{}/orders", server.url()), "").await;
    let source = format!("http://{}/paid", relay.agent.line("source web").await);
    set_read_only(true).await;
    relay.wait_for_readiness(503).await;
    eventually("the message is turned away", async || {
        let event = json!({ "specversion": "1.0", "id": "1", "source": "bank", "type": "paid" });
        let request = reqwest::Client::new().post(&source).bearer_auth("one");
        let request = request.header("content-type", "application/cloudevents+json");
        let response = request.body(event.to_string()).send().await.unwrap();
        assert_eq!(response.status(), 503);
        response.text().await.unwrap().contains("read-only")
    })
    .await;
    set_read_only(false).await;
    relay.wait_for_readiness(200).await;
}

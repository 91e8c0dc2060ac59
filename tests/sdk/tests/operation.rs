//! Configuring and running the agent.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::routing::post;
use futures::future::join_all;
use serde_json::json;
use synod_conformance::PrivateServer;
use synod_rigs::eventually;
use synod_rigs::process::{self, ChildProcess, command};
use synod_sdk_tests::sql::{Sql, join_script};
use synod_sdk_tests::wire::Wire;
use synod_sdk_tests::{Engine, World};
use tokio::net::TcpListener;
use tokio::sync::mpsc;

#[tokio::test]
async fn unsafe_or_wrong_configuration_is_rejected() {
    let directory = tempfile::tempdir().unwrap();
    let (file, socket) = (
        directory.path().join("agent.toml"),
        directory.path().join("socket"),
    );
    let database = "database_url = 'postgres://secret:secret@127.0.0.1:1/a'\n";
    for (text, variables, expected) in [
        (
            "",
            &[][..],
            "give either one database with --database or SYNOD_DATABASE_URL, or a table `databases`",
        ),
        (
            database,
            &[("SYNOD_LOG", "warning")],
            "SYNOD_LOG or `log`: invalid log filter `warning`: `warning` is none of the levels",
        ),
        (
            database,
            &[("SYNOD_NAME", "orders\r")],
            "the variable SYNOD_NAME ends with a carriage return",
        ),
        (
            database,
            &[("\u{feff}SYNOD_ENDPOINTS", "127.0.0.1:1")],
            "the variable SYNOD_ENDPOINTS begins with a byte order mark",
        ),
        (
            database,
            &[("SYNOD_LISTEN", "tcp://secret@127.0.0.1:7404")],
            "without `tcp://`; write `127.0.0.1:7404`",
        ),
        (
            "databases.order-db.url = 'postgres://127.0.0.1:1/a'",
            &[("SYNOD_DATABASES__ORDER_DB__URL", "oracle://127.0.0.1:1/a")],
            "the database `order-db`: `url` must start with",
        ),
        (
            "\nlisten = 1",
            &[],
            "agent.toml:2: invalid type: integer `1`, expected a string",
        ),
        (
            "",
            &[("SYNOD_DATABASES__A__MAX_CONNECTIONS", "x")],
            "SYNOD_DATABASES__A__MAX_CONNECTIONS: invalid digit",
        ),
        (
            "",
            &[("SYNOD_DATABASES__A__URI", "x")],
            "SYNOD_DATABASES__A__URI: unknown field `uri`",
        ),
        (
            database,
            &[("SYNOD_LISTEN", "127.0.0.1:0")],
            "on TCP the agent needs mutual TLS",
        ),
        (
            database,
            &[("SYNOD_LISTEN", "0.0.0.0:0"), ("SYNOD_TOKEN", "0123456789abcdef")],
            "or on loopback a token",
        ),
        (
            database,
            &[("SYNOD_CONSUMERS__HOOK__URL", "http://localhost")],
            "the consumer `hook`: `topics` is missing",
        ),
        (
            database,
            &[("SYNOD_CONSUMERS__LOG__URL", "kafka://localhost:1?ssl=secret")],
            "for TLS `security.protocol = ssl`",
        ),
        (
            "database_url = 'mysql://secret:secret@127.0.0.1:1/a?tls=true'",
            &[],
            "unknown parameter `tls`; for TLS, use `ssl-mode=verify_identity`",
        ),
        (
            database,
            &[("PGSSLMODE", "required")],
            "unknown TLS mode `required` in PGSSLMODE",
        ),
        (
            database,
            &[("SYNOD_CONSUMERS__ORDERS__URL", "http://localhost")],
            "has the service's own name",
        ),
        (
            database,
            &[("SYNOD_CONSUMERS__HOOK__TRUST_ID", "true")],
            "apply only to a source",
        ),
    ] {
        std::fs::write(&file, text).unwrap();
        let mut agent = command("synod");
        agent
            .args(["agent", "--name=orders"])
            .env("SYNOD_CONFIG", &file)
            .env("SYNOD_LISTEN", &socket)
            .envs(variables.iter().copied());
        let output = process::run(agent).await;
        let stderr = String::from_utf8(output.stderr).unwrap();
        assert!(
            stderr.contains(expected) && !stderr.contains("secret"),
            "{stderr}"
        );
        assert_eq!(output.status.code(), Some(3));
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn http_source_listens_beyond_loopback_only_if_it_is_declared_insecure() {
    let server = synod_conformance::PrivateServer::postgres().unwrap();
    let (url, directory) = (server.create_database("a").unwrap(), tempfile::tempdir().unwrap());
    let agent = |is_insecure: &str| {
        let mut agent = command("synod");
        agent
            .args(["agent", "--name=orders", "--database", &url])
            .env("SYNOD_LISTEN", directory.path().join("agent.sock"))
            .env("SYNOD_SOURCES__WEB__URL", "http://0.0.0.0:0")
            .env("SYNOD_SOURCES__WEB__TOPICS", "placed")
            .env("SYNOD_SOURCES__WEB__TOKEN", "a-token-of-this-test")
            .env("SYNOD_SOURCES__WEB__INSECURE", is_insecure);
        agent
    };
    let refused = process::run(agent("false")).await;
    let stderr = String::from_utf8(refused.stderr).unwrap();
    assert!(
        refused.status.code() == Some(3) && stderr.contains("`insecure = true`"),
        "{stderr}"
    );

    let mut running = process::ChildProcess::start("agent", agent("true"), directory.path());
    assert!(running.line("source web").await.starts_with("0.0.0.0:"));
}

/// With a default, two services on one database would share their messages and steps.
#[tokio::test]
async fn agent_does_not_start_without_a_name() {
    let mut agent = command("synod");
    agent.args(["agent", "--database=postgres://127.0.0.1:1/a"]);
    let output = process::run(agent).await;
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert!(stderr.contains("set --name, SYNOD_NAME or `name`"), "{stderr}");
    assert_eq!(output.status.code(), Some(3));
}

#[tokio::test] // Covers H6.
#[ignore = "needs PostgreSQL"]
async fn declared_subscription_keeps_messages_until_its_consumer_starts() {
    let (server, directory) = (PrivateServer::postgres().unwrap(), tempfile::tempdir().unwrap());
    let url = server.create_database("shop").unwrap();
    let start = async |name: &str, variables: &[(&str, &str)]| {
        let mut agent = command("synod");
        agent
            .args(["agent", "--database", &url, "--listen"])
            .arg(directory.path().join(name));
        agent.env("SYNOD_NAME", name).envs(variables.iter().copied());
        let mut agent = ChildProcess::start(name, agent, directory.path());
        agent.line("listening").await;
        agent
    };
    let _orders = start(
        "orders",
        &[("SYNOD_SUBSCRIPTIONS__BILLING__TOPICS", "paid,placed")],
    )
    .await;
    let mut sql = Sql::connect(&url).await.unwrap();
    sql.run("SELECT synod.publish('placed', 'order 17')")
        .await
        .unwrap();

    let _billing = start("billing", &[]).await;
    let mut worker = Wire::connect(&directory.path().join("billing")).await.unwrap();
    worker
        .request(&json!({ "op": "subscribe", "topic": "placed" }))
        .await
        .unwrap();
    let message = eventually("the message arrives", async || {
        let reply = worker.request(&json!({ "op": "next" })).await.unwrap();
        reply["messages"].get(0).cloned()
    });
    assert_eq!(message.await["body"], "b3JkZXIgMTc=");
}

/// The agent reads the URL several times before it parses the parameters.
#[tokio::test]
async fn secret_can_come_from_a_pipe() {
    let mut shell = process::command_in_path("sh");
    let script = "echo 'postgres://127.0.0.1:1/a?color=red' | $0 agent --name=a --database=@/dev/stdin --listen=127.0.0.1:0";
    shell
        .args(["-c", script])
        .arg(process::binary("synod"))
        .env("SYNOD_TOKEN", "0123456789abcdef");
    let stderr = String::from_utf8(process::run(shell).await.stderr).unwrap();
    assert!(stderr.contains("unknown parameter `color`"), "{stderr}");
}

/// One agent relays from SQL to a webhook and to a second agent, without a coordinator. Both start before the database.
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn standalone_agents_relay_over_http() {
    let (server, directory) = (PrivateServer::postgres().unwrap(), tempfile::tempdir().unwrap());
    let [orders, billing] = ["orders", "billing"].map(|name| server.create_database(name).unwrap());
    let (socket, (sender, mut received)) = (directory.path().join("socket"), mpsc::unbounded_channel());
    let (listener, sender) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), Arc::new(sender));
    let hook = format!("http://{}/hook", listener.local_addr().unwrap());
    let routes = Router::new().route(
        "/hook",
        post(async move |body: String| sender.send(body).unwrap()),
    );
    tokio::spawn(axum::serve(listener, routes).into_future());
    let start = |name, text: String| {
        let (file, mut agent) = (directory.path().join(name), command("synod"));
        std::fs::write(&file, text).unwrap();
        agent.args(["agent", "--name", name, "--config"]).arg(file);
        ChildProcess::start(name, agent, directory.path())
    };

    server.stop().unwrap();
    let source = "[sources.web]\nurl = 'http://127.0.0.1:0'\ntopics = ['placed']\ntoken = 't'";
    let settings = format!(
        "database_url = '{billing}'\nlisten = {socket:?}\nmetrics_listen = '127.0.0.1:0'\nmax_clients = 1"
    );
    let mut receiver = start("billing", format!("{settings}\n{source}"));
    let metrics = receiver.line("metrics").await;
    let get = async |path| {
        reqwest::get(format!("http://{metrics}/{path}"))
            .await
            .unwrap()
            .text()
            .await
            .unwrap()
    };
    assert_eq!(
        [get("livez").await, get("readyz").await],
        ["ok\n", "starting: opening the databases\n"]
    );
    server.start().unwrap();
    let address = receiver.line("source web").await;
    receiver.line("listening").await;
    let mut relay = start(
        "orders",
        format!(
            "database_url = '{orders}'\n[consumers]\nhook = {{ url = '{hook}', topics = ['placed'] }}\n\
             billing = {{ url = 'http://{address}/{{topic}}', topics = ['placed'], token = 't' }}"
        ),
    );
    relay.line("relaying").await;
    Sql::connect(&orders)
        .await
        .unwrap()
        .run("SELECT synod.publish('placed', 'order 17')")
        .await
        .unwrap();
    assert_eq!(received.recv().await.unwrap(), "order 17");

    let mut worker = Wire::connect(&socket).await.unwrap();
    worker
        .request(&json!({ "op": "subscribe", "topic": "placed" }))
        .await
        .unwrap();
    while worker.request(&json!({ "op": "next" })).await.unwrap()["messages"][0]["body"] != "b3JkZXIgMTc=" {}
    let refused = Wire::connect(&socket)
        .await
        .unwrap()
        .request(&json!({ "op": "begin" }))
        .await
        .unwrap();
    assert_eq!(
        refused["message"],
        "the agent has 1 connections already; raise its `max_clients`"
    );
    assert!(get("metrics").await.contains("\nsynod_agent_scopes 1\n"));
    assert_eq!(relay.terminate().await, Some(0));
}

/// The intents of steps and their branches use the agent's own connections. Its `max_connections` defaults to 9.
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn agent_under_load_stays_within_its_default_connections() {
    let mut world = World::without_apps(crate::adapter(Engine::Postgres)).await;
    world.agents[1].take().unwrap().kill().await;
    let mut observer = Sql::connect(&world.database_url("a")).await.unwrap();
    let client = async |_| {
        let mut wire = Wire::connect(&world.socket(0)).await.unwrap();
        for _ in 0..3 {
            let mut request = async |request| wire.request(&request).await.unwrap();
            request(json!({ "op": "begin" })).await;
            let step =
                request(json!({ "op": "try", "database": "a", "step": "payment", "input": "1" })).await;
            request(json!({ "op": "tried", "id": step["id"], "output": "2" })).await;
            let ended = request(json!({ "op": "end" })).await;
            assert!(ended.get("error").is_none_or(|kind| kind == "retry"), "{ended}");
        }
    };
    let watch = async {
        loop {
            let count = "SELECT count(*)::text FROM pg_stat_activity \
                         WHERE datname = 'a' AND backend_type = 'client backend' AND pid <> pg_backend_pid()";
            let count: u32 = observer.run(count).await.unwrap()[0].parse().unwrap();
            assert!(count <= 9, "{count} connections");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    eventually("the other agent's connections have ended", async || {
        let count = "SELECT count(*)::text FROM pg_stat_activity WHERE datname = 'a' AND backend_type = 'client backend'";
        world.query("b", count).await[0].parse::<u32>().unwrap() <= 9
    })
    .await;
    tokio::select! {
        _ = join_all((0..40).map(client)) => {}
        () = watch => {}
    }
}

#[tokio::test] // Covers T16.
#[ignore = "needs PostgreSQL"]
async fn visibility_timeout_lets_a_commit_wait_for_a_slow_database() {
    let mut world = World::without_apps(crate::adapter(Engine::Postgres)).await;
    let variables = [("SYNOD_VISIBILITY_TIMEOUT_MS", "60000")];
    let proxy = world.proxy_first_agent_with(&variables).await;

    let (mut wire, scripts) = eventually("a branch begins", async || {
        let mut wire = Wire::connect(&world.socket(0)).await.unwrap();
        wire.request(&json!({ "op": "begin" })).await.unwrap();
        let scripts = wire
            .request(&json!({ "op": "branch", "database": "a" }))
            .await
            .ok()?;
        scripts["error"].is_null().then_some((wire, scripts))
    })
    .await;
    let mut sql = Sql::connect(&world.login_url(0, "a")).await.unwrap();
    let begin = join_script(&scripts, &scripts["begin"], false);
    sql.run(&format!("BEGIN; {begin}; INSERT INTO ledger VALUES ('slow')"))
        .await
        .unwrap();
    let receipt = sql
        .run(&join_script(&scripts, &scripts["end"], true))
        .await
        .unwrap()
        .pop();

    proxy.delay_responses(Duration::from_millis(1200));
    let end = json!({ "op": "end", "branches": { "a": { "receipt": receipt } } });
    let reply = wire.request(&end).await.unwrap();
    assert_eq!(reply["visible"], true, "{reply}");
}

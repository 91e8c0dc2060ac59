//! The agent of `synod dev`, and its temporary PostgreSQL server.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Stdio;

use serde_json::json;
use synod_conformance::PrivateServer;
use synod_rigs::console::{ConsoleUrl, PAGE_TIMEOUT};
use synod_rigs::dev::{DevCluster, DevOutput};
use synod_rigs::process::{self, ChildProcess, ReservedPort, Signal, binary, command, command_in_path};
use synod_rigs::{STARTUP_TIMEOUT, eventually, eventually_within};
use synod_sdk_tests::Engine;
use synod_sdk_tests::sql::Sql;
use synod_sdk_tests::tutorial;
use synod_sdk_tests::wire::Wire;
use synod_sdk_tests::worker::Worker;
use tokio::net::TcpStream;

/// The second cluster has new data, and must still be able to use the database.
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn dev_agent_serves_the_same_database_twice() {
    let (server, directory) = (PrivateServer::postgres().unwrap(), tempfile::tempdir().unwrap());
    let (url, socket) = (
        server.create_database("shop").unwrap(),
        directory.path().join("socket"),
    );
    for _ in 0..2 {
        let mut dev = command("synod");
        dev.args(["dev", "--ports=0,0,0", "--database", &url, "--listen"])
            .arg(&socket);
        let mut dev = ChildProcess::start("dev", dev, directory.path());
        let printed = DevOutput::read(&mut dev, &[]).await;
        assert_eq!(
            printed.variables["SYNOD_AGENT"],
            format!("unix://{}", socket.display())
        );
        wait_until_a_branch_begins(&socket).await;
        assert_eq!(dev.terminate().await, Some(0));
    }
}

/// The SDKs' test helpers wait until `synod dev` is ready or exits.
#[tokio::test]
#[ignore = "harness"]
async fn dev_exits_if_its_database_stays_unreachable() {
    let closed = ReservedPort::take();
    let mut dev = command("synod");
    dev.args(["dev", "--ports=0,0,0", "--listen=127.0.0.1:0"])
        .arg(format!(
            "--database=shop=postgres://app@{}/shop",
            closed.address()
        ))
        .stderr(Stdio::piped());
    let output = ChildProcess::spawn("dev", dev).output(STARTUP_TIMEOUT).await;
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(
        errors.contains("synod: cannot open the database `shop` after 60 s"),
        "{errors}"
    );
    assert_eq!(output.status.code(), Some(6));
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn only_dev_accepts_a_server_that_is_not_durable_on_postgres() {
    let server = PrivateServer::postgres().unwrap();
    let settings = [
        ("fsync", "off"),
        ("full_page_writes", "off"),
        ("synchronous_commit", "off"),
    ];
    server.start_with(&settings).unwrap();
    check_only_dev_accepts(&server, &["`fsync` is off"]).await;
}

#[tokio::test]
#[ignore = "needs MariaDB"]
async fn only_dev_accepts_a_server_that_is_not_durable_on_mysql() {
    let server = match crate::mysql() {
        Engine::MySql => PrivateServer::mysql().unwrap(),
        _ => PrivateServer::mariadb().unwrap(),
    };
    let settings = [
        ("innodb_flush_log_at_trx_commit", "0"),
        ("innodb_doublewrite", "OFF"),
        ("log_bin", "binlog"),
        ("sync_binlog", "0"),
    ];
    server.start_with(&settings).unwrap();
    let problems = [
        "`innodb_flush_log_at_trx_commit` is not 1",
        "`sync_binlog` is not 1",
    ];
    check_only_dev_accepts(&server, &problems).await;
}

/// `synod dev` must warn about each problem, and both its agent and its console must use the database. `synod agent` must
/// reject the first problem.
async fn check_only_dev_accepts(server: &PrivateServer, problems: &[&str]) {
    let url = server.create_database("shop").unwrap();
    let directory = tempfile::tempdir().unwrap();
    let socket = directory.path().join("socket");

    let mut dev = command("synod");
    dev.args(["dev", "--ports=0,0,0", "--database", &url, "--listen"])
        .arg(&socket);
    let mut dev = ChildProcess::start("dev", dev, directory.path());
    let console_url = DevOutput::read(&mut dev, &[]).await.console_url;
    wait_until_a_branch_begins(&socket).await;
    let outboxes = ConsoleUrl::parse(&console_url).page("/outboxes");
    eventually_within(PAGE_TIMEOUT, "the console reads the database", async || {
        let page = reqwest::get(&outboxes).await.unwrap().text().await.unwrap();
        page.contains("No queues")
    })
    .await;
    for problem in problems {
        let warning = format!("`synod agent` would reject this server: {problem}");
        assert!(dev.log_output().contains(&warning), "{}", dev.log_output());
    }
    assert_eq!(dev.terminate().await, Some(0));

    let mut agent = command("synod");
    agent
        .args(["agent", "--name=app", "--database", &url, "--listen"])
        .arg(&socket);
    agent.env("SYNOD_ALLOWS_DATA_LOSS", "true");
    let output = process::run(agent).await;
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(errors.contains(&format!("synod: {}", problems[0])), "{errors}");
    assert_eq!(output.status.code(), Some(3));
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn temporary_postgres_can_prepare_needs_its_password_and_leaves_nothing_behind() {
    let (logs, temporary) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    // Under root, the server runs as another user.
    fs::set_permissions(&temporary, Permissions::from_mode(0o1777)).unwrap();
    for (signal, exit_code) in [(Signal::TERM, Some(0)), (Signal::KILL, None)] {
        let mut dev = command_in_path("sh");
        dev.args([
            "-c",
            "umask 077; exec $0 dev --postgres --ports=0,0,0 --listen=127.0.0.1:0",
        ])
        .arg(binary("synod"))
        .env("TMPDIR", temporary.path())
        .env("PGSSLMODE", "require")
        .envs(["PGDATA", "PGDATABASE", "PGPASSWORD", "PGSERVICE"].map(|name| (name, "other")));
        let mut dev = ChildProcess::start("dev", dev, logs.path());
        let exports = DevOutput::read(&mut dev, &[]).await.variables;
        let url = &exports["DATABASE_URL"];
        let prepare = "BEGIN; CREATE TABLE orders (); PREPARE TRANSACTION 'a'";
        Sql::connect(url).await.unwrap().run(prepare).await.unwrap();

        let parsed = reqwest::Url::parse(url).unwrap();
        let password = parsed.password().unwrap();
        let address = format!("127.0.0.1:{}", parsed.port().unwrap());
        assert_eq!(
            exports["JDBC_DATABASE_URL"],
            format!("'jdbc:postgresql://{address}/app?user=postgres&password={password}'")
        );
        let rejection = Sql::connect(&url.replace(password, "wrong")).await.unwrap_err();
        assert!(rejection.to_string().contains("password"), "{rejection}");

        dev.signal(signal);
        assert_eq!(dev.wait().await, exit_code);
        eventually("the server and its data are gone", async || {
            let is_stopped = TcpStream::connect(&address).await.is_err();
            is_stopped && !has_server_directory(temporary.path())
        })
        .await;
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn each_named_service_gets_a_database_and_an_agent() {
    let logs = tempfile::tempdir().unwrap();
    let dev = DevCluster::start(logs.path(), &["order", "gift-cards"]).await;
    let exports = &dev.output.variables;
    assert_eq!(exports["SYNOD_AGENT"], exports["ORDER_SYNOD_AGENT"]);
    assert_ne!(exports["SYNOD_AGENT"], exports["GIFT_CARDS_SYNOD_AGENT"]);
    for (prefix, name) in [("", "order"), ("ORDER_", "order"), ("GIFT_CARDS_", "gift_cards")] {
        let mut database = Sql::connect(&exports[&format!("{prefix}DATABASE_URL")])
            .await
            .unwrap();
        let with_tables = "SELECT current_database() FROM pg_namespace WHERE nspname = 'synod'";
        assert_eq!(database.run(with_tables).await.unwrap(), [name]);
    }
}

/// Follows the page's recipe for a laptop, with other ports.
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn documented_agents_of_dev_deliver_a_message_to_another_service() {
    let (temporary, source_port) = (tempfile::tempdir().unwrap(), ReservedPort::take());
    let directory = temporary.path();
    let page = include_str!("../../../coordinator/docs/develop/delivering-messages.md")
        .replace("127.0.0.1:8081", &source_port.address());
    for (path, contents) in tutorial::files(&page) {
        fs::write(directory.join(path), contents).unwrap();
    }
    let socket = directory.join("shipping.sock");
    // Only the first service can have a socket.
    let recipe = tutorial::code(&page, "sh").replace("orders shipping", "shipping orders");
    let mut dev = command("synod");
    dev.args(recipe.split_whitespace().skip(1)).current_dir(directory);
    dev.args(["--ports=0,0,0", "--listen"]).arg(&socket);
    let mut dev = ChildProcess::start("dev", dev, directory);
    let exports = DevOutput::read(&mut dev, &["shipping", "orders"]).await.variables;

    let mut orders = Sql::connect(&exports["ORDERS_DATABASE_URL"]).await.unwrap();
    let publish = "SELECT synod.publish('orders.placed', 'A1')";
    orders.run(publish).await.unwrap();
    let mut worker = Worker::subscribe(&socket, json!({ "topic": "orders.placed" })).await;
    assert_eq!(worker.next().await, "A1");
    worker.commit(&exports["SHIPPING_DATABASE_URL"]).await;
    assert_eq!(dev.terminate().await, Some(0));
}

/// A `postgres` in `PATH` hides Debian's, and this one has no `initdb` beside it.
#[tokio::test]
async fn missing_postgres_program_is_reported_with_its_package() {
    let directory = tempfile::tempdir().unwrap();
    let postgres = directory.path().join("postgres");
    fs::write(&postgres, "").unwrap();
    fs::set_permissions(postgres, Permissions::from_mode(0o755)).unwrap();
    let mut dev = command("synod");
    dev.args(["dev", "--postgres", "--ports=0,0,0"])
        .env("PATH", directory.path());
    let output = process::run(dev).await;
    let expected = "synod: cannot start a temporary PostgreSQL server: `initdb` is not installed; put its directory in \
                    PATH, or on Debian and Ubuntu run `apt-get install postgresql`, or on macOS \
                    `brew install postgresql@18`\n";
    assert_eq!(String::from_utf8_lossy(&output.stderr), expected);
    assert_eq!(output.status.code(), Some(3));
}

async fn wait_until_a_branch_begins(socket: &Path) {
    eventually("a branch begins", async || {
        let mut wire = Wire::connect(socket).await.unwrap();
        wire.request(&json!({ "op": "begin" })).await.unwrap();
        let reply = wire.request(&json!({ "op": "branch" })).await.unwrap();
        reply.get("end").map(drop)
    })
    .await;
}

fn has_server_directory(parent: &Path) -> bool {
    let mut entries = fs::read_dir(parent).unwrap().flatten();
    entries.any(|entry| entry.file_name().to_string_lossy().starts_with("synod-"))
}

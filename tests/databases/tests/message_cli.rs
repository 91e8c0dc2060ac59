//! `synod outbox` and `synod inbox` with `--database`. The output that does not depend on the database is tested
//! in `tests/processes`.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use serde_json::{Value, json};
use synod::inbox::store::{InboxStore, Retention};
use synod::inbox::{Delivery, Inbox};
use synod::outbox::{Consumer, Message, Outbox, SendError, Sink, sink_fn};
use synod::stores::mysql::MySqlOptions;
use synod::stores::postgres::PostgresOptions;
use synod::{BoxError, UnixMillis};
use synod_conformance::PrivateServer;
use synod_rigs::eventually;
use synod_rigs::process::{command, run};
use synod_snapshots::{assert_snapshot, transcript};

const TOPIC: &str = "orders";

/// Runs `synod` on one database.
struct Cli<'a> {
    url: &'a str,
    options: &'a [&'a str],
}

impl Cli<'_> {
    /// Asserts the exit code, and returns stdout and stderr. `line` is split at spaces.
    async fn run(&self, line: &str, code: i32) -> (String, String) {
        let mut synod = command("synod");
        synod
            .args(line.split(' '))
            .args(["--database", self.url])
            .args(self.options);
        // The flag takes precedence.
        synod.env("SYNOD_SERVICE", "127.0.0.1:1");
        let output = run(synod).await;
        let [stdout, stderr] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
        assert_eq!(output.status.code(), Some(code), "{line}: {stdout}{stderr}");
        (stdout, stderr)
    }

    async fn change(&self, line: &str, code: i32) -> (String, String) {
        self.run(&format!("{line} --author ann --reason checked"), code)
            .await
    }

    /// Returns the named array of a command's JSON output.
    async fn rows(&self, line: &str, name: &str) -> Vec<Value> {
        let (stdout, _) = self.run(&format!("{line} --json"), 0).await;
        let output: Value = serde_json::from_str(&stdout).unwrap();
        output[name].as_array().unwrap().clone()
    }

    /// Returns the text of the newest audit record.
    async fn last_audit_record(&self) -> Value {
        self.rows("inbox audit --count 1", "records").await[0]["text"].take()
    }
}

struct UnreachableSink;

impl Sink for UnreachableSink {
    async fn send(&self, _: Vec<Delivery>) -> Result<(), SendError> {
        unreachable!("the sink is never ready")
    }

    async fn ready(&self, _: &str) -> Result<(), BoxError> {
        Err("wrong password".into())
    }
}

/// J7: three services share a database. The status shows each queue as it is, whichever process relays it.
async fn check_outbox<S: InboxStore>(
    cli: &Cli<'_>,
    store: &S,
    publish: impl AsyncFn(&Outbox<S>, Message) -> String,
) {
    let transcript = transcript!();
    let open = async |consumer: Consumer| {
        let builder = Outbox::builder(store).consumer(consumer.topic(TOPIC));
        builder.open_without_relay().await.unwrap()
    };
    let accepting = || sink_fn(async |_| Ok(()));
    let failing = open(Consumer::new("billing", UnreachableSink)).await;
    let healthy = open(Consumer::new("mail", accepting())).await;
    // This consumer has never started.
    for expected in [
        "subscribed `search` to `orders`\n",
        "`search` already subscribes to `orders`\n",
    ] {
        assert_eq!(
            cli.change("outbox subscribe search --topic orders", 0).await.0,
            expected
        );
    }
    assert_eq!(
        cli.last_audit_record().await,
        "ann subscribed search to orders: checked"
    );
    cli.change("outbox subscribe inbox:search --topic orders", 1)
        .await;
    // One of the two relays of `mail` stands by.
    let relays = [&failing, &healthy, &healthy].map(|outbox| tokio::spawn(outbox.run_relay()));
    let waiting = publish(&healthy, Message::new(TOPIC, "now").key("a")).await;
    let later = Message::new(TOPIC, "later")
        .key("a")
        .delay(Duration::from_secs(3600));
    let later = publish(&healthy, later).await;

    let expected = [
        json!(["billing", true, 1, 1, "wrong password"]),
        json!(["mail", true, 0, 1, null]),
        json!(["search", false, 1, 1, null]),
    ];
    eventually("the status shows all three queues", async || {
        let queues = cli.rows("outbox status", "queues").await;
        let summaries = queues.iter().map(|queue| {
            let counts = ["pending_count", "scheduled_count"].map(|field| &queue[field]);
            json!([
                queue["consumer"],
                queue["relay"].is_string(),
                counts[0],
                counts[1],
                queue["relay_error"]
            ])
        });
        summaries.eq(expected.clone())
    })
    .await;
    let (status, _) = cli.run("outbox status", 0).await;
    assert_eq!(
        status.lines().skip(4).collect::<Vec<_>>(),
        [
            "billing, orders: relay error: wrong password",
            "search, orders: no relay is running; the messages are kept until one starts",
        ]
    );

    assert_eq!(cli.run(&format!("outbox show {waiting}"), 0).await.0, "now\n");
    let (_, error) = cli.change(&format!("outbox discard {waiting}"), 1).await;
    transcript.add("discard a message with two consumers", error);
    cli.change(&format!("outbox discard {waiting} --consumer billing"), 0)
        .await;
    let (cancelled, _) = cli.change(&format!("outbox cancel {later}"), 0).await;
    assert_eq!(cancelled, format!("cancelled message {later} for 3 consumers\n"));
    let (_, error) = cli.change("outbox unsubscribe mail --yes", 1).await;
    transcript.add("unsubscribe a consumer with a relay", error);
    let (unsubscribed, _) = cli.change("outbox unsubscribe search --yes", 0).await;
    assert_eq!(
        unsubscribed,
        "unsubscribed `search` from all its topics, and deleted 1 message\n"
    );
    assert_eq!(cli.rows("outbox list", "messages").await, [Value::Null; 0]);
    for relay in relays {
        relay.abort();
    }
}

/// T13: messages from before the horizon are parked as dead letters, and applied only by force. Two of them
/// have the same id.
async fn check_inbox<S: InboxStore>(cli: &Cli<'_>, store: &S) {
    let transcript = transcript!();
    let applied_count = Arc::new(AtomicU32::new(0));
    let counter = applied_count.clone();
    let builder = Inbox::builder(store, "ledger").handle(TOPIC, move |_, _| {
        counter.fetch_add(1, Ordering::SeqCst);
        async { Ok(()) }
    });
    let inbox = builder.open().await.unwrap();
    let intake = inbox.intake().await.unwrap();
    let message = |source: &str, time| Delivery::new(source, "7", TOPIC).with_time(Some(UnixMillis(time)));
    // On a slow database, the intake would also park a copy, which the pruning would turn into a third dead letter.
    inbox.send(vec![message("first", 2_000)]).await.unwrap();
    let retention = Retention {
        timed: Duration::ZERO,
        untimed: None,
    };
    tokio::time::sleep(Duration::from_millis(5)).await;
    store.prune("ledger", retention).await.unwrap();
    for source in ["shop", "warehouse"] {
        intake.accept(vec![message(source, 1_000)]).await;
    }
    let dead_letters = async || {
        cli.rows("inbox list --state dead --consumer ledger", "messages")
            .await
    };
    // On a slow database, they are parked first, and become dead letters at their next attempt.
    let dead = eventually("both are dead letters", async || {
        Some(dead_letters().await).filter(|dead| dead.len() >= 2)
    })
    .await;
    assert_eq!(dead.len(), 2, "{dead:?}");
    assert_eq!(dead[0]["consumer"], "ledger");
    transcript.add("the dead letter's reason", dead[0]["reason"].as_str().unwrap());
    let queues = cli.rows("inbox status", "queues").await;
    assert_eq!((queues.len(), &queues[0]["dead_count"]), (1, &json!(2)));
    assert_eq!(cli.rows("outbox list", "messages").await, [Value::Null; 0]);

    for line in ["inbox discard 7", "inbox requeue 7 --force"] {
        transcript.add(line, cli.change(line, 1).await.1);
    }
    let (_, warning) = cli.change("inbox requeue --all --consumer ledger", 0).await;
    assert_eq!(warning, "");
    eventually("both are dead letters again", async || {
        dead_letters().await.len() == 2
    })
    .await;

    let force = format!("inbox requeue 7 --force --sequence {}", dead[1]["sequence"]);
    transcript.add("a forced requeue", cli.change(&force, 0).await.1);
    assert_eq!(
        cli.last_audit_record().await,
        "ann force-requeued message 7 from warehouse (dead for inbox `ledger`): checked"
    );
    eventually("the forced message is applied", async || {
        cli.rows("inbox list", "messages").await.len() == 1
    })
    .await;
    assert_eq!(cli.change("inbox discard 7", 0).await.0, "discarded message 7\n");

    for source in ["north", "south"] {
        intake.accept(vec![message(source, 1_000)]).await;
    }
    eventually("there are two more dead letters", async || {
        dead_letters().await.len() == 2
    })
    .await;
    cli.change("inbox discard --all", 2).await;
    let (discarded, _) = cli.change("inbox discard --all --consumer ledger", 0).await;
    assert!(discarded.starts_with("discarded 2 "), "{discarded}");
    assert_eq!(cli.rows("inbox list", "messages").await, [Value::Null; 0]);
    assert_eq!(applied_count.load(Ordering::SeqCst), 2);
}

/// A consumer can be declared before any service has started, but a wrong URL alone creates no tables.
async fn check_first_deployment(server: &PrivateServer) {
    let url = &server.create_database("unopened").unwrap();
    let cli = Cli { url, options: &[] };
    let subscribe = "outbox subscribe search --topic orders";
    cli.change(subscribe, 1).await;
    cli.change(&format!("{subscribe} --initialize"), 0).await;
    assert_eq!(
        cli.change(subscribe, 0).await.0,
        "`search` already subscribes to `orders`\n"
    );
}

macro_rules! check_both_sides {
    ($cli:expr, $store:expr) => {
        check_outbox(&$cli, &$store, async |outbox, message| {
            let mut tx = $store.pool().begin().await.unwrap();
            let id = outbox.publish(&mut tx, message).await.unwrap();
            tx.commit().await.unwrap();
            id.to_string()
        })
        .await;
        check_inbox(&$cli, &$store).await;
    };
}

/// The server has no two-phase commit settings, and the tables have their own schema.
#[tokio::test] // Covers J7.
async fn operator_manages_messages_in_postgres() {
    let server = PrivateServer::postgres().unwrap();
    server.stop().unwrap();
    server.start_with(&[("max_prepared_transactions", "0")]).unwrap();
    let url = &server.create_database("shop").unwrap();
    crate::database_cli::sql(url, "CREATE SCHEMA messages").await;
    let store = PostgresOptions::default()
        .schema("messages")
        .open(url)
        .await
        .unwrap();
    check_first_deployment(&server).await;
    let (_, error) = Cli { url, options: &[] }.run("outbox status", 1).await;
    assert_snapshot!(error);
    let cli = Cli {
        url,
        options: &["--schema", "messages"],
    };
    check_both_sides!(cli, store);
}

#[tokio::test] // Covers J7.
async fn operator_manages_messages_in_mysql() {
    let server = crate::start_mysql().unwrap();
    let url = &server.create_database("shop").unwrap();
    let store = MySqlOptions::default().open(url).await.unwrap();
    check_first_deployment(&server).await;
    let cli = Cli { url, options: &[] };
    check_both_sides!(cli, store);
}

//! Outbox and inbox tests between two databases of one server, over loopback gRPC. Each test runs against
//! both PostgreSQL and MariaDB.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use sqlx::{Connection, Row};
use synod::inbox::store::InboxStore as _;
use synod::inbox::{Inbox, InboxTransaction};
use synod::locks::FencingToken;
use synod::outbox::{Consumer, Message, Outbox, OutboxError, Relay};
use synod::resource::ResourceManager;
use synod::stores::mariadb::MariaDbResource;
use synod::stores::postgres::PostgresResource;
use synod::{BoxError, Participant, Position};
use synod_conformance::PrivateServer;
use synod_participant_core::inbox::Origin;
use synod_processes::cluster::Cluster;
use synod_proto::ids::ResourceId;
use synod_proto::message::OutboxWatermark;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::TcpListenerStream;

use crate::{CLUSTER_ID, branch};

const TOPIC: &str = "orders.placed";

/// Returns the PostgreSQL server shared by these tests.
fn postgres() -> &'static PrivateServer {
    static SERVER: OnceLock<PrivateServer> = OnceLock::new();
    SERVER.get_or_init(|| PrivateServer::postgres().unwrap())
}

/// Returns the MariaDB server shared by these tests.
fn mariadb() -> &'static PrivateServer {
    static SERVER: OnceLock<PrivateServer> = OnceLock::new();
    SERVER.get_or_init(|| PrivateServer::mariadb().unwrap())
}

/// Polls until the condition holds.
async fn eventually(what: &str, mut is_reached: impl AsyncFnMut() -> bool) {
    let reached = async {
        while !is_reached().await {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(Duration::from_secs(60), reached)
        .await
        .unwrap_or_else(|_| panic!("timed out waiting for: {what}"));
}

/// A task that is aborted on drop.
struct AbortOnDropTask(JoinHandle<()>);

impl Drop for AbortOnDropTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl AbortOnDropTask {
    fn relay(relay: Relay) -> Self {
        Self(tokio::spawn(async move { match relay.run().await {} }))
    }

    async fn kill(mut self) {
        self.0.abort();
        let _ = (&mut self.0).await;
    }
}

async fn serve(inbox: &Inbox) -> (AbortOnDropTask, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let router = tonic::transport::Server::builder().add_service(inbox.server());
    let serving = router.serve_with_incoming(TcpListenerStream::new(listener));
    let task = tokio::spawn(async move { serving.await.unwrap() });
    (AbortOnDropTask(task), url)
}

fn consumer(url: &str) -> Consumer {
    let consumer = Consumer::new("billing", url).topic(TOPIC).max_attempts(3);
    consumer.backoff(Duration::from_millis(5), Duration::from_millis(50))
}

pub(crate) async fn coordinator(name: &str) -> (tempfile::TempDir, Cluster, Participant) {
    let directory = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(name, directory.path()).await;
    let addresses = cluster.addresses();
    let addresses = addresses.split(',').map(|address| format!("http://{address}"));
    let participant = Participant::builder().coordinators(addresses).connect().await;
    (directory, cluster, participant.unwrap())
}

/// Defines the tests for one database. The two variants differ only in types and some SQL.
macro_rules! tests {
    ($database:ident, $resource:ident, $connection:ty, $serial:literal, $conflict:literal, $rights:literal) => {
        mod $database {
            use super::*;

            type Connected = $connection;

            struct Store {
                url: String,
                resource: $resource,
            }

            impl Store {
                async fn new(name: &str) -> Self {
                    let url = $database().create_database(name).unwrap();
                    let mut connection = Connected::connect(&url).await.unwrap();
                    for table in ["sent", "effects"] {
                        let text = format!(
                            "CREATE TABLE {table} (number {}, name VARCHAR(40), body VARCHAR(40))",
                            $serial
                        );
                        run(&mut connection, text).await.unwrap();
                    }
                    // From here on, the tests use a role that has only the documented privileges.
                    let maker = $resource::open(&url).await.unwrap();
                    maker.identity(Some(CLUSTER_ID)).await.unwrap();
                    let rights = sqlx::raw_sql(sqlx::AssertSqlSafe($rights.replace("DATABASE", name)));
                    rights.execute(&mut connection).await.unwrap();
                    let (start, address) = url.split_once('@').unwrap();
                    let scheme = start.split_once("//").unwrap().0;
                    let url = format!("{scheme}//clerk@{address}");
                    let resource = $resource::open(&url).await.unwrap();
                    Self { url, resource }
                }

                async fn connect(&self) -> Connected {
                    Connected::connect(&self.url).await.unwrap()
                }

                async fn open(&self, url: &str) -> Outbox<$resource> {
                    let builder = Outbox::builder(&self.resource).consumer(consumer(url));
                    builder.open().await.unwrap()
                }

                /// Returns the bodies stored under `name` in a table, in insertion order.
                async fn list(&self, table: &str, name: &str) -> String {
                    let select = format!("SELECT body FROM {table} WHERE name = '{name}' ORDER BY number");
                    let mut connection = self.connect().await;
                    let rows = sqlx::query(sqlx::AssertSqlSafe(select))
                        .fetch_all(&mut connection)
                        .await;
                    let bodies = rows.unwrap().into_iter().map(|row| row.get::<String, _>(0));
                    bodies.collect::<Vec<_>>().join(" ")
                }

                async fn count(&self, table: &str) -> i64 {
                    let select = format!("SELECT count(*) FROM {table}");
                    let mut connection = self.connect().await;
                    let row = sqlx::query(sqlx::AssertSqlSafe(select))
                        .fetch_one(&mut connection)
                        .await;
                    row.unwrap().get(0)
                }
            }

            /// Creates a sender's database and a consumer's database.
            async fn pair(name: &str) -> (Store, Store) {
                let [orders, billing] = ["orders", "billing"].map(|part| format!("{part}_{name}"));
                (Store::new(&orders).await, Store::new(&billing).await)
            }

            async fn run(connection: &mut Connected, text: String) -> Result<(), sqlx::Error> {
                sqlx::query(sqlx::AssertSqlSafe(text))
                    .execute(connection)
                    .await
                    .map(drop)
            }

            async fn add(
                connection: &mut Connected,
                table: &str,
                name: &str,
                body: &str,
            ) -> Result<(), sqlx::Error> {
                run(
                    connection,
                    format!("INSERT INTO {table} (name, body) VALUES ('{name}', '{body}')"),
                )
                .await
            }

            /// Publishes a message in a local transaction that also inserts its body into the `sent` table.
            async fn send(outbox: &Outbox<$resource>, connection: &mut Connected, name: &str, body: &str) {
                let mut tx = connection.begin().await.unwrap();
                add(&mut tx, "sent", name, body).await.unwrap();
                let message = Message::new(TOPIC, name, body.to_owned());
                outbox.publish(&mut tx, message).await.unwrap();
                tx.commit().await.unwrap();
            }

            async fn append(
                delivery: &synod::inbox::Delivery,
                tx: &mut InboxTransaction<$resource>,
            ) -> Result<(), BoxError> {
                let (name, body) = (
                    String::from_utf8_lossy(&delivery.key),
                    String::from_utf8_lossy(&delivery.body),
                );
                Ok(add(tx, "effects", &name, &body).await?)
            }

            fn appending_inbox(store: &Store) -> Inbox {
                let inbox = Inbox::builder(&store.resource).handle(TOPIC, async |delivery, mut tx| {
                    append(&delivery, &mut tx).await
                });
                inbox.build().unwrap()
            }

            async fn stored(outbox: &Outbox<$resource>) -> (u64, u64, u64) {
                let status = outbox.status().await.unwrap();
                (
                    status.stored_count,
                    status.scheduled_count,
                    status.consumers[0].dead_count,
                )
            }

            /// During a rolling upgrade, an older process must not remove topics or consumers that a newer
            /// one has added.
            #[tokio::test]
            async fn processes_of_two_versions_keep_each_others_consumers() {
                let (orders, _) = pair("versions").await;
                let nowhere = "http://127.0.0.1:1";
                let (cancelled, other) = ("orders.cancelled", $resource::open(&orders.url).await.unwrap());
                let audit = Consumer::new("audit", nowhere).topic(TOPIC).topic(cancelled);
                let newer = Outbox::builder(&orders.resource).consumer(audit);
                let newer = newer.consumer(consumer(nowhere).topic(cancelled)).open().await.unwrap();
                let _older = Outbox::builder(&other).consumer(consumer(nowhere)).open().await.unwrap();
                let status = newer.status().await.unwrap();
                let topics = status.consumers.iter().map(|one| (&*one.consumer, one.topics.len()));
                assert_eq!(topics.collect::<Vec<_>>(), [("audit", 2), ("billing", 2)]);
            }

            /// H1, H2, H3, H4: both local transactions and branches can publish. An in-doubt branch blocks
            /// only its own key, and its messages are sent when it commits. Each message is applied exactly
            /// once, and no row remains in the outbox or the inbox.
            #[tokio::test]
            async fn h2_messages_follow_their_transactions() {
                let (orders, billing) = pair("follow").await;
                let (_server, url) = serve(&appending_inbox(&billing)).await;
                let outbox = orders.open(&url).await;
                let _relay = AbortOnDropTask::relay(outbox.relay());
                let mut connection = orders.connect().await;
                send(&outbox, &mut connection, "a", "1").await;
                let mut tx = connection.begin().await.unwrap();
                outbox.publish(&mut tx, Message::new(TOPIC, "a", "never")).await.unwrap();
                tx.rollback().await.unwrap();

                let in_doubt = branch(Duration::from_secs(60));
                let mut tx = orders.resource.begin(&in_doubt).await.unwrap();
                outbox.publish(&mut tx, Message::new(TOPIC, "a", "2")).await.unwrap();
                orders.resource.prepare(&in_doubt, tx).await.unwrap();
                for number in 1..=20 {
                    send(&outbox, &mut connection, "b", &number.to_string()).await;
                }
                let later = async {
                    let mut connection = orders.connect().await;
                    send(&outbox, &mut connection, "a", "3").await;
                };
                let decided = async {
                    eventually("the other key's messages are applied", async || {
                        billing.list("effects", "b").await.ends_with("20")
                    }).await;
                    assert_eq!(billing.list("effects", "a").await, "1");
                    orders.resource.commit(&in_doubt.branch, 0).await.unwrap();
                };
                tokio::join!(later, decided);
                eventually("all messages of the key are applied", async || {
                    billing.list("effects", "a").await == "1 2 3"
                }).await;
                eventually("the outbox and the inbox are empty", async || {
                    stored(&outbox).await == (0, 0, 0) && billing.count("synod_inbox").await == 0
                }).await;
                assert_eq!(orders.count("synod_outbox_new").await, 0);
            }

            /// H9, H14, J7: an operator requeues, discards and cancels messages, and removes a consumer.
            #[tokio::test]
            async fn h9_operators_requeue_discard_cancel_and_unsubscribe() {
                let (orders, billing) = pair("operated").await;
                let is_repaired = Arc::new(AtomicBool::new(false));
                let fixed = is_repaired.clone();
                let inbox = Inbox::builder(&billing.resource).handle(TOPIC, move |delivery, mut tx| {
                    let is_repaired = fixed.load(Ordering::SeqCst);
                    async move {
                        append(&delivery, &mut tx).await?;
                        match delivery.body.starts_with(b"poison") && !is_repaired {
                            // PostgreSQL does not allow NUL in text values.
                            true => Err("not\0that".into()),
                            false => Ok(()),
                        }
                    }
                });
                let (_server, url) = serve(&inbox.build().unwrap()).await;
                let outbox = orders.open(&url).await;
                let relay = AbortOnDropTask::relay(outbox.relay());
                let mut connection = orders.connect().await;
                for (name, body) in [
                    ("a", "poison"),
                    ("a", "1"),
                    ("b", "poison"),
                    ("b", "2"),
                    ("c", "3"),
                ] {
                    send(&outbox, &mut connection, name, body).await;
                }
                eventually("two messages are dead-lettered", async || stored(&outbox).await == (4, 0, 2)).await;
                let letters = outbox.dead_letters(None, Position(0), 10).await.unwrap();
                assert_eq!(letters[0].reason, "not?that");
                let content = outbox.content(letters[0].message.id).await.unwrap().unwrap();
                assert_eq!(&content.body[..], b"poison");
                is_repaired.store(true, Ordering::SeqCst);
                outbox.requeue(letters[0].message.id, None, "ops", "repaired").await.unwrap();
                outbox.discard(letters[1].message.id, None, "ops", "no need").await.unwrap();
                eventually("delivery resumes for both keys", async || {
                    billing.list("effects", "a").await == "poison 1"
                        && billing.list("effects", "b").await == "2"
                }).await;
                let again = outbox.discard(letters[1].message.id, None, "ops", "no need").await;
                assert!(
                    matches!(again, Err(OutboxError::NotDead { .. })),
                    "{again:?}"
                );

                let mut ids = Vec::new();
                for seconds in [1, 3600] {
                    let mut tx = connection.begin().await.unwrap();
                    let later =
                        Message::new(TOPIC, "later", seconds.to_string()).delay(Duration::from_secs(seconds));
                    ids.push(outbox.publish(&mut tx, later).await.unwrap());
                    tx.commit().await.unwrap();
                }
                assert_eq!(outbox.scheduled(None, 10).await.unwrap().len(), 2);
                outbox.cancel(ids[1], "ops", "no need").await.unwrap();
                eventually("the scheduled message is delivered", async || {
                    billing.list("effects", "later").await == "1"
                }).await;
                eventually("the outbox is empty", async || stored(&outbox).await == (0, 0, 0)).await;
                let records = outbox.audit_log(10).await.unwrap();
                assert_eq!(records.len(), 3, "{records:?}");
                assert!(
                    records[0].contains(" ms: ops cancelled message"),
                    "{records:?}"
                );

                relay.kill().await;
                drop(outbox);
                let other = Consumer::new("mail", "http://127.0.0.1:1").topic(TOPIC);
                let outbox = Outbox::builder(&orders.resource)
                    .consumer(other)
                    .open()
                    .await
                    .unwrap();
                send(&outbox, &mut connection, "a", "9").await;
                eventually("the message is queued for both consumers", async || stored(&outbox).await.0 == 2).await;
                eventually("this outbox becomes the active relay", async || {
                    outbox
                        .unsubscribe("billing", None, "ops", "moved")
                        .await
                        .is_ok_and(|count| count == 1)
                }).await;
                assert_eq!(outbox.status().await.unwrap().consumers.len(), 1);
            }

            /// H9: a deadlock in a handler's own statement never counts as a failed attempt, however often it
            /// occurs.
            #[tokio::test]
            async fn h9_a_conflict_of_the_moment_makes_no_dead_letter() {
                let (orders, billing) = pair("conflict").await;
                let inbox = Inbox::builder(&billing.resource).handle(TOPIC, async |delivery, mut tx| {
                    append(&delivery, &mut tx).await?;
                    if delivery.attempt < 6 {
                        run(&mut tx, $conflict.to_owned()).await?;
                    }
                    Ok(())
                });
                let (_server, url) = serve(&inbox.build().unwrap()).await;
                let outbox = orders.open(&url).await;
                let _relay = AbortOnDropTask::relay(outbox.relay());
                let mut connection = orders.connect().await;
                send(&outbox, &mut connection, "a", "1").await;
                eventually("the message is applied", async || {
                    billing.list("effects", "a").await == "1"
                }).await;
            }

            /// H1: fast handlers share a local transaction. Even if one of them ends it, every message is
            /// applied exactly once.
            #[tokio::test]
            async fn h1_a_handler_that_ends_its_transaction_harms_no_other_message() {
                const COUNT: i64 = 60;
                let (orders, billing) = pair("ended").await;
                let inbox = Inbox::builder(&billing.resource).handle(TOPIC, async |delivery, mut tx| {
                    let statement = String::from_utf8_lossy(&delivery.body).into_owned();
                    let is_disturbed = delivery.attempt == 1 && statement != "1";
                    let is_error = statement.starts_with("SELECT");
                    // The handler ignores the server's errors.
                    if is_disturbed && !is_error {
                        let _ = run(&mut tx, statement.clone()).await;
                    }
                    append(&delivery, &mut tx).await?;
                    if is_disturbed && is_error {
                        let _ = run(&mut tx, statement).await;
                    }
                    Ok(())
                });
                let (_server, url) = serve(&inbox.build().unwrap()).await;
                let outbox = orders.open(&url).await;
                let _relay = AbortOnDropTask::relay(outbox.relay());
                let mut connection = orders.connect().await;
                // After the first round, the inbox classifies the topic as fast.
                for round in 1..=2 {
                    let mut tx = connection.begin().await.unwrap();
                    for number in 0..COUNT {
                        let body = match (round, number) {
                            (2, 20) => "COMMIT",
                            (2, 30) => "ROLLBACK",
                            (2, 40) => "TRUNCATE sent",
                            (2, 50) => "SELECT nowhere",
                            _ => "1",
                        };
                        let message = Message::new(TOPIC, format!("{round}.{number}"), body);
                        outbox.publish(&mut tx, message).await.unwrap();
                    }
                    tx.commit().await.unwrap();
                    eventually("the outbox is empty", async || stored(&outbox).await == (0, 0, 0)).await;
                    let names = "(SELECT DISTINCT name FROM effects) AS names";
                    let found = (billing.count("effects").await, billing.count(names).await);
                    assert_eq!(found, (round * COUNT, round * COUNT));
                }
            }

            /// Several processes open the same outbox. All can publish, only one relays, and another takes
            /// over when it exits.
            #[tokio::test]
            async fn one_process_relays_and_others_publish() {
                let (orders, billing) = pair("shared").await;
                let (_server, url) = serve(&appending_inbox(&billing)).await;
                let first = orders.open(&url).await;
                let relay = AbortOnDropTask::relay(first.relay());
                let other = Store {
                    url: orders.url.clone(),
                    resource: $resource::open(&orders.url).await.unwrap(),
                };
                let second = other.open(&url).await;
                let _other_relay = AbortOnDropTask::relay(second.relay());
                let mut connection = orders.connect().await;
                send(&second, &mut connection, "a", "1").await;
                eventually("the first process relays the message", async || {
                    billing.list("effects", "a").await == "1"
                }).await;
                let rejected = second.requeue_all("billing", None, "ops", "repaired").await;
                assert!(
                    matches!(rejected, Err(OutboxError::RelayedElsewhere)),
                    "{rejected:?}"
                );
                relay.kill().await;
                drop(first);
                send(&second, &mut connection, "a", "2").await;
                eventually("the second process takes over", async || {
                    billing.list("effects", "a").await == "1 2"
                }).await;
                second.requeue_all("billing", None, "ops", "repaired").await.unwrap();
            }

            /// A hung relay may keep its database connection. The elected relay terminates that connection.
            #[tokio::test]
            async fn elected_relay_replaces_stalled_relay() {
                let (orders, billing) = pair("elected").await;
                let (_server, url) = serve(&appending_inbox(&billing)).await;
                let _stalled = orders.open(&url).await;
                let (_directory, _cluster, participant) = coordinator("elected").await;
                let other = $resource::open(&orders.url).await.unwrap();
                let second = Outbox::builder(&other)
                    .consumer(consumer(&url))
                    .elected_by(&participant);
                let second = second.open().await.unwrap();
                let _relay = AbortOnDropTask::relay(second.relay());
                let mut connection = orders.connect().await;
                send(&second, &mut connection, "a", "1").await;
                eventually("the elected relay delivers the message", async || {
                    billing.list("effects", "a").await == "1"
                }).await;
            }

            /// I1: a database rejects fencing tokens lower than one it has seen in a committed transaction.
            #[tokio::test]
            async fn i1_a_stale_token_is_rejected() {
                let (_directory, _cluster, participant) = coordinator("fenced").await;
                let url = $database().create_database("fenced").unwrap();
                let resource = $resource::open(&url).await.unwrap();
                let resource = participant.attach(resource).await.unwrap();
                let mut connection = Connected::connect(&url).await.unwrap();
                let raw = [
                    (3, "COMMIT"),
                    (7, "ROLLBACK"),
                    (5, "COMMIT"),
                    (5, "COMMIT"),
                    (4, "ROLLBACK"),
                    (6, "COMMIT"),
                ];
                let mut rejected = Vec::new();
                for (token, end) in raw {
                    run(&mut connection, "BEGIN".to_owned()).await.unwrap();
                    let fenced = resource
                        .fence(&mut connection, "stock", FencingToken(token))
                        .await;
                    rejected.extend(fenced.is_err().then_some(token));
                    run(&mut connection, end.to_owned()).await.unwrap();
                }
                assert_eq!(rejected, [4], "tokens of rolled-back transactions are ignored");
                participant.shutdown().await;
            }

            /// H8: the table has many rows and no planner statistics yet, as after an hour-long consumer
            /// outage.
            #[tokio::test]
            async fn h8_what_is_settled_is_deleted_in_parts() {
                let store = Store::new("sweep").await;
                let inbox = store.resource.inbox().expect("the inbox is not open yet");
                // 140 × 140 rows, because MariaDB limits recursion to 1000 iterations.
                let many = "INSERT INTO synod_inbox (source, consumer, position, id) WITH RECURSIVE n (n) AS (SELECT 1 UNION ALL \
                            SELECT n + 1 FROM n WHERE n < 140) SELECT 'the other outbox', 'billing', 140 * a.n + b.n - 140, \
                            'sixteen bytes id' FROM n AS a CROSS JOIN n AS b";
                run(&mut store.connect().await, many.to_owned()).await.unwrap();
                let origin = Origin {
                    source: ResourceId(*b"the other outbox"),
                    consumer: "billing".to_owned(),
                };
                let watermark = OutboxWatermark {
                    up_to: Position(18_601),
                    unsettled: vec![Position(3), Position(5000)],
                };
                let mut count = 1;
                while inbox.raise_watermark(&origin, &watermark).await.unwrap() {
                    count += 1;
                }
                assert_eq!((count, store.count("synod_inbox").await), (5, 1002));
            }

            /// H1, H2, H4, H5, H7: writers run transactions of up to two seconds, some with two-phase commit,
            /// while the relay is killed repeatedly. Each committed message is applied exactly once, in
            /// per-key order.
            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn h1_many_writers_while_the_relay_is_killed_again_and_again() {
                const WRITER_COUNT: u64 = 32;
                const SENT_COUNT: u64 = 12;
                let (orders, billing) = pair("many").await;
                let (_server, url) = serve(&appending_inbox(&billing)).await;
                let outbox = orders.open(&url).await;
                let is_over = AtomicBool::new(false);
                let failed_count = AtomicU64::new(0);
                let write = async |writer: u64| {
                    let mut connection = orders.connect().await;
                    for number in 0..SENT_COUNT {
                        // A fixed mix of short and long transactions.
                        let kind = (writer * 7 + number * 13) % 40;
                        let pause = Duration::from_millis(if kind < 4 { kind * 600 } else { kind });
                        let (name, body) = (
                            format!("key-{}", (writer + number * 5) % 20),
                            format!("{writer}.{number}"),
                        );
                        let sent = if kind % 4 == 1 {
                            let context = branch(Duration::from_secs(60));
                            async {
                                let mut tx = orders.resource.begin(&context).await?;
                                outbox.publish(&mut tx, Message::new(TOPIC, &name, body.clone())).await?;
                                add(&mut tx, "sent", &name, &body).await?;
                                sleep(pause).await;
                                orders.resource.prepare(&context, tx).await?;
                                sleep(pause).await;
                                orders.resource.commit(&context.branch, 0).await?;
                                Ok::<_, BoxError>(())
                            }
                            .await
                        } else {
                            async {
                                let mut tx = connection.begin().await?;
                                outbox.publish(&mut tx, Message::new(TOPIC, &name, body.clone())).await?;
                                add(&mut tx, "sent", &name, &body).await?;
                                sleep(pause).await;
                                Ok::<_, BoxError>(tx.commit().await?)
                            }
                            .await
                        };
                        // Some writers time out on a key that another transaction has locked.
                        failed_count.fetch_add(u64::from(sent.is_err()), Ordering::SeqCst);
                    }
                };
                let writing = async {
                    futures::future::join_all((0..WRITER_COUNT).map(&write)).await;
                    is_over.store(true, Ordering::SeqCst);
                };
                let killing = async {
                    while !is_over.load(Ordering::SeqCst) {
                        let relay = AbortOnDropTask::relay(outbox.relay());
                        sleep(Duration::from_millis(700)).await;
                        relay.kill().await;
                    }
                };
                tokio::join!(writing, killing);
                let _relay = AbortOnDropTask::relay(outbox.relay());
                eventually("the outbox is empty", async || {
                    stored(&outbox).await == (0, 0, 0) && orders.count("synod_outbox_new").await == 0
                }).await;
                let sent_count = orders.count("sent").await;
                assert!(
                    sent_count > i64::try_from(WRITER_COUNT * SENT_COUNT / 2).unwrap(),
                    "{failed_count:?} transactions failed"
                );
                assert_eq!(billing.count("effects").await, sent_count);
                for key in 0..20 {
                    let name = format!("key-{key}");
                    assert_eq!(
                        billing.list("effects", &name).await,
                        orders.list("sent", &name).await,
                        "{name}"
                    );
                }
            }
        }
    };
}

tests!(
    postgres,
    PostgresResource,
    sqlx::PgConnection,
    "SERIAL",
    "DO $$ BEGIN RAISE EXCEPTION USING ERRCODE = '40P01'; END $$",
    "DO $$ BEGIN CREATE ROLE clerk LOGIN; EXCEPTION WHEN duplicate_object OR unique_violation THEN END $$; \
     GRANT USAGE ON SCHEMA public TO clerk; GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO clerk; \
     GRANT USAGE ON ALL SEQUENCES IN SCHEMA public TO clerk"
);
tests!(
    mariadb,
    MariaDbResource,
    sqlx::MySqlConnection,
    "BIGINT AUTO_INCREMENT PRIMARY KEY",
    "SIGNAL SQLSTATE '40001' SET MYSQL_ERRNO = 1213",
    "CREATE USER IF NOT EXISTS clerk; GRANT SELECT, INSERT, UPDATE, DELETE ON DATABASE.* TO clerk"
);

//! Publishing from SQL, compared with the library.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::ops::Range;
use std::time::{Duration, Instant};

use base64::Engine as _;
use serde_json::{Value, json};
use sqlx::Connection as _;
use synod::outbox::{Admin, Message, MessageFilter, Outbox, sink_fn};
use synod::{MessageId, UnixMillis};
use tokio::time::sleep;

use super::fixture::{Database, connect, insert, run};
use super::{CREATE_TRIGGER, Connection, INSERT_MANY_KEYS, LOCK_TOPIC, PUBLISH, PUBLISH_MANY, SERVER, Store};
use crate::messages::{TOPIC, consumer};

#[derive(Clone, Debug, Default)]
struct Case {
    topic: String,
    key: String,
    body: Vec<u8>,
    headers: BTreeMap<String, String>,
    due_ms: Option<u64>,
}

impl Case {
    fn keyed(topic: &str, key: impl Display, body: impl Display) -> Self {
        Self {
            topic: topic.into(),
            key: key.to_string(),
            body: body.to_string().into(),
            ..Self::default()
        }
    }

    fn message(&self) -> Message {
        let message = Message::new(&self.topic, self.body.clone()).key(&self.key);
        let message = self
            .headers
            .iter()
            .fold(message, |message, (name, value)| message.header(name, value));
        self.due_ms
            .into_iter()
            .fold(message, |message, ms| message.deliver_at(UnixMillis(ms)))
    }

    /// Returns its element in the argument of `publish_many`.
    fn element(&self) -> Value {
        let body = base64::engine::general_purpose::STANDARD.encode(&self.body);
        let mut element =
            json!({ "topic": self.topic, "key": self.key, "body": body, "headers": self.headers });
        match self.due_ms {
            None => {}
            Some(LAST_DUE_MS) => element["deliver_at"] = "9998-12-31 23:59:59.999000".into(),
            Some(_) => element["deliver_at"] = "9999-01-01 00:00:00.000000".into(),
        }
        element
    }
}

const LAST_DUE_MS: u64 = 253_370_764_799_999;

/// The ways to publish.
#[derive(Clone, Copy, Debug)]
enum Interface {
    Sql,
    SqlMany,
    LibraryMany,
}

fn cases() -> Vec<Case> {
    let case = |change: &dyn Fn(&mut Case)| {
        let mut case = Case {
            topic: TOPIC.into(),
            ..Case::default()
        };
        change(&mut case);
        case
    };
    let mut cases = Vec::new();
    for topic in ["", "Orders.placed", "orders.placed ", "␀0 ü"] {
        cases.push(case(&|case| case.topic = topic.into()));
    }
    for extra in [0, 1] {
        cases.extend([
            case(&|case| case.topic = "t".repeat(249 + extra)),
            case(&|case| case.key = "ü".repeat(256) + &"k".repeat(extra)),
            case(&|case| case.body = vec![0xff; (512 << 10) + extra]),
            case(&|case| case.headers = [("n".repeat(255 + extra), String::new())].into()),
            case(&|case| case.headers = [("n".into(), "ü".repeat(4095) + &"v".repeat(1 + extra))].into()),
            case(&|case| {
                case.headers = (0..64 + extra)
                    .map(|name| (name.to_string(), String::new()))
                    .collect();
            }),
            case(&|case| case.due_ms = Some(LAST_DUE_MS + extra as u64)),
        ]);
    }
    for name in [
        "",
        "ID",
        "idea",
        "bcc",
        "CE_x",
        "ce-id",
        "Ce-Type",
        "ce-type",
        "ce-subject",
        "synod-a",
        "a \"b\".*",
    ] {
        for value in ["", "a\n", "␀0 \\ \" 🦀"] {
            cases.push(case(&|case| case.headers = [(name.into(), value.into())].into()));
        }
    }
    cases
}

pub(crate) async fn open() -> (Database, Outbox<Store>, String) {
    let orders = Database::new().await;
    let outbox = ["billing", "mail"]
        .into_iter()
        .fold(Outbox::builder(&orders.store), |outbox, name| {
            outbox.consumer(consumer(name, sink_fn(async |_| Ok(()))).topic("␀0 ü"))
        });
    let owner_url = format!("{}/{}", SERVER.url(), orders.name);
    (orders, outbox.open_without_relay().await.unwrap(), owner_url)
}

impl Interface {
    /// Returns the error's message.
    async fn publish(
        self,
        outbox: &Outbox<Store>,
        tx: &mut Connection,
        cases: &[Case],
    ) -> Result<(), String> {
        let published = match self {
            Self::Sql => publish_in_sql(tx, &cases[0]).await,
            Self::SqlMany => {
                let messages = Value::from_iter(cases.iter().map(Case::element)).to_string();
                sqlx::query(PUBLISH_MANY)
                    .bind(messages)
                    .execute(tx)
                    .await
                    .map(drop)
            }
            Self::LibraryMany => {
                let published = outbox.publish_many(tx, cases.iter().map(Case::message)).await;
                return published.map(drop).map_err(|error| error.to_string());
            }
        };
        published.map_err(|error| error.as_database_error().unwrap().message().to_owned())
    }
}

async fn publish_in_sql(tx: &mut Connection, case: &Case) -> Result<(), sqlx::Error> {
    let query = sqlx::query(PUBLISH)
        .bind(&case.topic)
        .bind(&case.body)
        .bind(&case.key);
    let query = query.bind(serde_json::to_string(&case.headers).unwrap());
    query
        .bind(case.due_ms.map(u64::cast_signed))
        .execute(tx)
        .await
        .map(drop)
}

#[tokio::test]
async fn sql_and_the_library_store_the_same_messages_and_raise_the_same_errors() {
    let (orders, outbox, owner_url) = open().await;
    let (admin, mut connection) = (Admin::outbox(&orders.store), connect(&owner_url).await);
    let mut filter = MessageFilter::default();
    let interfaces = [Interface::Sql, Interface::SqlMany, Interface::LibraryMany];
    for (case, interface) in cases()
        .iter()
        .flat_map(|case| interfaces.map(|interface| (case, interface)))
    {
        let mut tx = connection.begin().await.unwrap();
        let results = (
            outbox.publish(&mut tx, case.message()).await,
            interface
                .publish(&outbox, &mut tx, std::slice::from_ref(case))
                .await,
        );
        match results {
            (Ok(_), Ok(())) => tx.commit().await.unwrap(),
            (Err(expected), Err(found)) => {
                // MySQL cuts a message to 128 characters, and only the library has a time in milliseconds.
                let is_same = expected.to_string().starts_with(&found) || found.starts_with("the due time");
                assert!(is_same, "{interface:?}: {expected} / {found}");
                continue;
            }
            results => panic!(
                "{interface:?}: {results:?} for {:?} {:?}",
                case.topic, case.headers
            ),
        }
        let rows = admin.list(&filter).await.unwrap();
        assert_eq!((rows.len(), rows[0].state), (4, rows[3].state));
        filter.after = rows[3].sequence;
        let [library, mut sql] = [admin.content(&rows[0].id).await, admin.content(&rows[3].id).await]
            .map(|found| found.unwrap().unwrap());
        assert_eq!(sql.id.parse::<MessageId>().unwrap().to_string(), sql.id);
        assert!(sql.time.unwrap().0.abs_diff(library.time.unwrap().0) < 60_000);
        (sql.id, sql.time) = (library.id.clone(), library.time);
        assert_eq!(sql, library);
    }
}

/// On MySQL, rejecting 8,000 headers once took 30 s.
#[tokio::test]
async fn message_far_beyond_a_limit_is_rejected_quickly_with_the_same_error() {
    let (_orders, outbox, owner_url) = open().await;
    let mut connection = connect(&owner_url).await;
    let with_headers = |count: usize, value_len: usize| Case {
        headers: (0..count)
            .map(|name| (name.to_string(), "v".repeat(value_len)))
            .collect(),
        ..Case::keyed(TOPIC, "", "")
    };
    let large = "x".repeat(4 << 20);
    let cases = [
        (with_headers(8_000, 1), "at most 64 headers"),
        (with_headers(64, 15_000), "but the limit is 8192"),
        (with_headers(64, 100_000), "but the limit is 8192"),
        (Case::keyed(&large, "", ""), "invalid topic name"),
        (Case::keyed(TOPIC, &large, ""), "but the limit is 512"),
        (Case::keyed(TOPIC, "", &large), "but the limit is 524288"),
    ];
    for (case, expected) in &cases {
        for interface in [Interface::Sql, Interface::SqlMany, Interface::LibraryMany] {
            let mut tx = connection.begin().await.unwrap();
            let began_at = Instant::now();
            let published = interface.publish(&outbox, &mut tx, std::slice::from_ref(case));
            let error = published.await.unwrap_err();
            let elapsed = began_at.elapsed();
            assert!(
                error.contains(expected) && error.len() < 1000,
                "{interface:?}: {error:.200}"
            );
            assert!(
                elapsed < Duration::from_secs(10),
                "{interface:?}, {expected}: {elapsed:?}"
            );
        }
    }
}

#[tokio::test]
async fn many_messages_are_published_in_order_or_not_at_all() {
    let (orders, outbox, owner_url) = open().await;
    let (admin, mut connection) = (Admin::outbox(&orders.store), connect(&owner_url).await);
    let mut filter = MessageFilter::default().consumer("mail").max_count(1000);
    for interface in [Interface::SqlMany, Interface::LibraryMany] {
        for key_count in [3, 600] {
            let topic_of = |number: usize| [TOPIC, "␀0 ü"][usize::from(number.is_multiple_of(20))];
            let case = |number| Case::keyed(topic_of(number), number % key_count, "x".repeat(number));
            let mut cases = Vec::from_iter((0..700).map(case));
            let mut tx = connection.begin().await.unwrap();
            interface.publish(&outbox, &mut tx, &cases).await.unwrap();
            tx.commit().await.unwrap();

            cases.push(Case::keyed("unrouted", "", ""));
            let mut tx = connection.begin().await.unwrap();
            let error = interface.publish(&outbox, &mut tx, &cases).await.unwrap_err();
            assert!(
                error.contains("no consumer subscribes to the topic `unrouted`"),
                "{error}"
            );
            tx.commit().await.unwrap();

            let rows = admin.list(&filter).await.unwrap();
            filter.after = rows.last().unwrap().sequence;
            assert_eq!(BTreeSet::from_iter(rows.iter().map(|row| &row.id)).len(), 700);
            for topic in [TOPIC, "␀0 ü"] {
                let stored = rows
                    .iter()
                    .filter(|row| row.queue.topic == topic)
                    .map(|row| row.body_bytes);
                let expected = (0..700)
                    .filter(|number| topic_of(*number) == topic)
                    .map(|number| number as u64);
                assert!(stored.eq(expected), "{interface:?} with {key_count} keys");
            }
        }
    }
}

/// Each key is locked against a single publish, and two calls with the keys in opposite orders do not deadlock.
#[tokio::test(flavor = "multi_thread")] // Covers H4.
async fn publishing_many_messages_locks_their_keys() {
    let (_orders, outbox, owner_url) = open().await;
    for interface in [Interface::SqlMany, Interface::LibraryMany] {
        for key_count in [20, 600] {
            let cases = Vec::from_iter((0..key_count).map(|key| Case::keyed(TOPIC, key, "")));
            let (mut first, mut second) = (connect(&owner_url).await, connect(&owner_url).await);
            let mut tx = first.begin().await.unwrap();
            interface.publish(&outbox, &mut tx, &cases).await.unwrap();
            let mut waiting = second.begin().await.unwrap();
            let commit = async {
                sleep(Duration::from_millis(100)).await;
                let began_at = Instant::now();
                tx.commit().await.unwrap();
                began_at
            };
            let publish = async {
                publish_in_sql(&mut waiting, &cases[7]).await.unwrap();
                Instant::now()
            };
            let (commit_began_at, published_at) = tokio::join!(commit, publish);
            assert!(
                published_at > commit_began_at,
                "{interface:?} with {key_count} keys"
            );
            waiting.commit().await.unwrap();

            let reversed = Vec::from_iter(cases.iter().rev().cloned());
            let publish = async |connection: &mut Connection, cases| {
                let mut tx = connection.begin().await.unwrap();
                interface.publish(&outbox, &mut tx, cases).await.unwrap();
                tx.commit().await.unwrap();
            };
            tokio::join!(publish(&mut first, &cases), publish(&mut second, &reversed));
        }
    }
}

/// H4: also after so many keys that PostgreSQL locks the topic instead.
#[tokio::test] // Covers H4.
async fn trigger_takes_the_same_key_lock_as_the_library() {
    let (orders, outbox, owner_url) = open().await;
    let (admin, mut first, mut second) = (
        Admin::outbox(&orders.store),
        connect(&owner_url).await,
        connect(&orders.url).await,
    );
    run(&mut first, CREATE_TRIGGER).await.unwrap();
    for (key, before) in [("few", "SELECT 1"), ("many", INSERT_MANY_KEYS)] {
        let mut tx = first.begin().await.unwrap();
        run(&mut tx, before).await.unwrap();
        insert(&mut tx, "sent", key, "1").await.unwrap();
        let mut waiting = second.begin().await.unwrap();
        let mut publishing = Box::pin(outbox.publish(&mut waiting, Message::new(TOPIC, "2").key(key)));
        tokio::select! {
            published = &mut publishing => panic!("it did not wait: {published:?}"),
            () = sleep(Duration::from_millis(300)) => tx.commit().await.unwrap(),
        }
        let id = publishing.await.unwrap().to_string();
        waiting.commit().await.unwrap();
        assert_eq!(admin.content(&id).await.unwrap().unwrap().body, "2");
    }
}

/// Without the topic's lock, each job would hold key locks that the other needs for its second half.
#[tokio::test]
async fn bulk_jobs_that_lock_the_topic_wait_for_each_other() {
    let (orders, _, owner_url) = open().await;
    let mut connection = connect(&owner_url).await;
    run(&mut connection, CREATE_TRIGGER).await.unwrap();
    let job = async |halves: [Range<u32>; 2]| {
        let mut connection = connect(&owner_url).await;
        run(&mut connection, &format!("BEGIN; {LOCK_TOPIC}('{TOPIC}')")).await?;
        for half in halves {
            let rows = Vec::from_iter(half.map(|number| format!("('{number}', '')"))).join(", ");
            run(
                &mut connection,
                &format!("INSERT INTO sent (name, body) VALUES {rows}"),
            )
            .await?;
            sleep(Duration::from_millis(100)).await;
        }
        run(&mut connection, "COMMIT").await
    };
    tokio::try_join!(job([0..300, 300..600]), job([300..600, 0..300])).unwrap();
    assert_eq!(orders.count("sent").await, 1200);

    let autocommit = run(&mut connection, &format!("{LOCK_TOPIC}('{TOPIC}')")).await;
    assert!(
        autocommit
            .unwrap_err()
            .to_string()
            .contains("needs a transaction")
    );

    let misspelled = run(&mut connection, &format!("BEGIN; {LOCK_TOPIC}('order')")).await;
    assert!(
        misspelled
            .unwrap_err()
            .to_string()
            .contains("no consumer subscribes")
    );
}

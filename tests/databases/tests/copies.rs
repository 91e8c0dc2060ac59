//! T11: a copy of a database cannot take its original's place.

use std::time::Duration;

use synod::outbox::OutboxStore;
use synod::outbox::{Consumer, Message, Outbox, Queue, sink_fn};
use synod::resource::{BranchContext, CoordinatorLink, ResourceManager};
use synod::stores::mysql::MySqlDatabase;
use synod::stores::postgres::PostgresDatabase;
use synod::stores::redb::RedbDatabase;
use synod::{MessageId, Participant};
use synod_conformance::PrivateServer;
use synod_rigs::{STEP_TIMEOUT, eventually};
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::database_cli::{database, sql};
use crate::messages::coordinator;
use crate::{CLUSTER_ID, branch};

/// Returns the participant of a new process. No coordinator takes part in detecting a copy.
fn process() -> Participant {
    Participant::builder()
        .coordinators(["127.0.0.1:9"])
        .connect_lazy()
        .unwrap()
}

async fn assert_rejected(participant: &Participant, store: impl ResourceManager, option: &str) {
    let error = participant
        .attach(store)
        .await
        .expect_err("it is a copy")
        .to_string();
    assert!(
        error.contains(&format!("`synod database identify DATABASE {option}")),
        "{error}"
    );
}

async fn identify(location: &str, options: &[&str], code: i32) {
    let command = [
        "identify", location, "--author", "ann", "--reason", "a test", "--as",
    ];
    database(&[&command, options].concat(), code).await;
}

/// Leaves one undelivered message, and one branch in doubt.
async fn use_database(store: &impl OutboxStore) -> BranchContext {
    store.identity(Some(CLUSTER_ID)).await.unwrap();
    let queue = Queue {
        consumer: "billing".into(),
        topic: "sold".into(),
    };
    store.outbox_tables().subscribe(&[queue]).await.unwrap();
    let [committed, in_doubt] = [(); 2].map(|()| branch(Duration::from_secs(240)));
    for (number, context) in [(1, &committed), (2, &in_doubt)] {
        let mut tx = store.begin(context).await.unwrap();
        store
            .publish(&mut tx, MessageId([number; 16]), Message::new("sold", ""))
            .await
            .unwrap();
        store.prepare(context, tx).await.unwrap();
    }
    store.commit(&committed.branch).await.unwrap();
    in_doubt
}

/// `original` has passed through [`use_database`], and `open` opens its copy at `location`.
async fn check_copy<S: OutboxStore>(original: &S, location: &str, open: impl AsyncFn() -> S) {
    let participant = process();
    let first = participant.attach(original.clone()).await.unwrap();
    assert_rejected(&participant, open().await, "--as copy").await;
    assert_rejected(&process(), open().await, "--as copy").await;
    let error = Outbox::builder(&open().await)
        .open()
        .await
        .unwrap_err()
        .to_string();
    assert!(error.contains("--as copy"), "{error}");
    identify(location, &["copy"], 0).await;
    let copy = participant.attach(open().await).await.unwrap();
    assert_ne!(copy.id(), first.id());
    assert_eq!(copy.identity(None).await.unwrap().cluster_id, None);
    assert_eq!(copy.in_doubt().await.unwrap(), []);
    for (store, count) in [(&*copy, 0), (original, 1)] {
        assert_eq!(
            store.outbox_tables().status().await.unwrap()[0].pending_count,
            count
        );
    }
}

/// Creates the tables of the database at `url` in the database `to`, and returns their names.
pub(crate) async fn copy_mysql_tables(url: &str, to: &str) -> Vec<String> {
    let tables = sql(url, "SHOW TABLES").await;
    for table in &tables {
        sql(url, &format!("CREATE TABLE {to}.{table} LIKE {table}")).await;
    }
    tables
}

#[tokio::test(flavor = "multi_thread")] // Covers T11.
async fn copied_file_is_rejected_and_a_moved_one_is_not() {
    let directory = tempfile::tempdir().unwrap();
    let [first, copy, moved] = ["first", "copy", "moved"].map(|name| directory.path().join(name));
    let original = RedbDatabase::open(&first).unwrap();
    use_database(&original).await;
    original.close().await.unwrap();
    std::fs::rename(&first, &moved).unwrap();
    identify(moved.to_str().unwrap(), &["copy"], 1).await;
    // Neither that inspection nor a hard link has made the file a copy.
    std::fs::copy(&moved, &first).unwrap();
    RedbDatabase::open(&first).unwrap().location().await.unwrap();
    std::fs::remove_file(&first).unwrap();
    std::fs::hard_link(&moved, &first).unwrap();
    let original = RedbDatabase::open(&moved).unwrap();
    original.location().await.unwrap();
    std::fs::copy(&moved, &copy).unwrap();
    check_copy(&original, copy.to_str().unwrap(), async || {
        RedbDatabase::open(&copy).unwrap()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")] // Covers T11.
async fn postgres_template_copy_is_rejected_and_a_renamed_or_restored_database_is_not() {
    let server = &crate::postgres::SERVER;
    let url = |name: &str| format!("{}/{name}", server.url());
    let open = async |name: &str| PostgresDatabase::open(&url(name)).await.unwrap();
    server.create_database("copied").unwrap();
    let store = open("copied").await;
    let in_doubt = use_database(&store).await;
    store.abort(&in_doubt.branch).await.unwrap();
    drop(store);
    for statement in [
        "CREATE DATABASE copied_1 TEMPLATE copied",
        "CREATE DATABASE copied_2 TEMPLATE copied",
        "ALTER DATABASE copied RENAME TO renamed",
        "CREATE DATABASE copied TEMPLATE renamed",
    ] {
        sql(server.url(), statement).await;
    }
    check_copy(&open("renamed").await, &url("copied_1"), async || {
        open("copied_1").await
    })
    .await;
    process().attach(open("copied").await).await.unwrap();
    identify(&url("copied_2"), &["original"], 0).await;
    let participant = process();
    for _ in 0..2 {
        participant.attach(open("copied_2").await).await.unwrap();
    }
    assert_rejected(&participant, open("copied").await, "--as copy --force").await;
}

#[tokio::test(flavor = "multi_thread")] // Covers T11.
async fn postgres_copy_cannot_take_the_previous_name_of_an_attached_database() {
    let server = &crate::postgres::SERVER;
    let url = |name: &str| format!("{}/{name}", server.url());
    let open = async |name: &str| PostgresDatabase::open(&url(name)).await.unwrap();
    server.create_database("before").unwrap();
    drop(open("before").await);
    sql(server.url(), "ALTER DATABASE before RENAME TO after").await;
    open("after").await.location().await.unwrap();
    sql(server.url(), "CREATE DATABASE before TEMPLATE after").await;
    assert_rejected(&process(), open("before").await, "--as copy").await;
}

#[tokio::test(flavor = "multi_thread")] // Covers T11.
async fn mysql_dump_is_rejected_and_leaves_the_branches_of_its_original_alone() {
    let server = &crate::mysql::SERVER;
    let [url, copy] = ["copied", "copied_1"].map(|name| server.create_database(name).unwrap());
    let original = MySqlDatabase::open(&url).await.unwrap();
    let in_doubt = use_database(&original).await;
    // The outbox has generated columns, which cannot be inserted.
    for table in copy_mysql_tables(&url, "copied_1")
        .await
        .iter()
        .filter(|table| *table != "synod_outbox")
    {
        let isolation = "SET TRANSACTION ISOLATION LEVEL READ COMMITTED";
        sql(
            &url,
            &format!("{isolation}; INSERT INTO copied_1.{table} SELECT * FROM {table}"),
        )
        .await;
    }
    check_copy(&original, &copy, async || {
        MySqlDatabase::open(&copy).await.unwrap()
    })
    .await;
    assert_eq!(original.in_doubt().await.unwrap()[0].context, in_doubt);
    original.abort(&in_doubt.branch).await.unwrap();
}

/// The second database could be a promoted replica.
#[tokio::test(flavor = "multi_thread")] // Covers T11.
async fn mysql_copy_on_another_server_is_rejected_only_beside_its_original() {
    let other = crate::start_mysql().unwrap();
    let servers: [&PrivateServer; 2] = [&crate::mysql::SERVER, &other];
    let [url, copy] = servers.map(|server| server.create_database("cloned").unwrap());
    let open = async |url: &str| MySqlDatabase::open(url).await.unwrap();
    let participant = process();
    let id = u128::from_be_bytes(participant.attach(open(&url).await).await.unwrap().id().0);
    participant.attach(open(&url).await).await.unwrap();
    open(&copy).await;
    sql(&copy, &format!("UPDATE synod_resource SET id = x'{id:032x}'")).await;
    assert_rejected(&participant, open(&copy).await, "--as copy --force").await;
    identify(&copy, &["copy"], 1).await;
    identify(&copy, &["copy", "--force"], 0).await;
    participant.attach(open(&copy).await).await.unwrap();
}

/// Publishes a message, and returns whether a process with these addresses delivers it within `limit`.
async fn delivers(database: impl OutboxStore, addresses: &str, limit: Duration) -> bool {
    let (sender, mut received) = mpsc::unbounded_channel();
    let sink = sink_fn(move |_| {
        _ = sender.send(());
        async { Ok(()) }
    });
    let builder = Participant::builder().coordinators(addresses.split(','));
    let participant = builder.connect_lazy().unwrap();
    // This fails if another coordinator has responded already, and the application may ignore that.
    _ = participant.attach(database.clone()).await;
    // The branch below stands for a local transaction, whose API differs between the stores.
    database.set_coordinator_link(CoordinatorLink::always_complete());
    let outbox = Outbox::builder(&database).consumer(Consumer::new("billing", sink).topic("sold"));
    let outbox = outbox.open().await.unwrap();
    let context = BranchContext {
        cluster_id: database.identity(None).await.unwrap().cluster_id.unwrap(),
        ..branch(Duration::from_secs(240))
    };
    let mut tx = database.begin(&context).await.unwrap();
    outbox.publish(&mut tx, Message::new("sold", "")).await.unwrap();
    database.prepare(&context, tx).await.unwrap();
    database.commit(&context.branch).await.unwrap();
    timeout(limit, received.recv()).await.is_ok()
}

/// Nothing tells a clone of a whole server from its original, so one database stands for both.
async fn check_clone<S: OutboxStore>(open: impl AsyncFn() -> S) {
    let (_directory, mut production, participant) = coordinator("production").await;
    let (_other_directory, staging, _) = coordinator("staging").await;
    let original = participant.attach(open().await).await.unwrap();
    eventually("the addresses are recorded", async || {
        original.ledger().unwrap().addresses().await.unwrap()
    })
    .await;
    participant.shutdown().await;
    for replica in 1..=3 {
        production.kill(replica).await;
    }

    let reordered = Vec::from_iter([3, 1, 2].map(|replica| production.address(replica))).join(",");
    for (addresses, is_original) in [
        (&*staging.addresses(), false),
        ("127.0.0.1:9", false),
        (&*reordered, true),
    ] {
        let limit = if is_original {
            STEP_TIMEOUT
        } else {
            Duration::from_secs(2)
        };
        assert_eq!(
            delivers(open().await, addresses, limit).await,
            is_original,
            "{addresses}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")] // Covers T33.
async fn clone_on_postgres_delivers_nothing_and_the_original_needs_no_coordinator() {
    let url = crate::postgres::SERVER.create_database("gated").unwrap();
    check_clone(async || PostgresDatabase::open(&url).await.unwrap()).await;
}

#[tokio::test(flavor = "multi_thread")] // Covers T33.
async fn clone_on_mysql_delivers_nothing_and_the_original_needs_no_coordinator() {
    let url = crate::mysql::SERVER.create_database("gated").unwrap();
    check_clone(async || MySqlDatabase::open(&url).await.unwrap()).await;
}

#[tokio::test(flavor = "multi_thread")] // Covers T33.
async fn clone_of_a_file_delivers_nothing_and_the_original_needs_no_coordinator() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("orders.redb");
    let previous = tokio::sync::Mutex::new(None::<RedbDatabase>);
    check_clone(async || {
        let mut previous = previous.lock().await;
        if let Some(store) = previous.take() {
            store.close().await.unwrap();
        }
        previous.insert(RedbDatabase::open(&file).unwrap()).clone()
    })
    .await;
}

//! The first start on a server with unusual defaults, and on tables that come from a dump of the schema alone.

use std::time::Duration;

use futures::future::join_all;
use synod::inbox::InboxStore;
use synod::outbox::{Message, Queue};
use synod::resource::{FinishResult, ResourceError, Watermark};
use synod::stores::mysql::MySqlDatabase;
use synod::stores::postgres::PostgresDatabase;
use synod::{MessageId, ResourceId};

use crate::copies::copy_mysql_tables;
use crate::database_cli::sql;
use crate::message_tables::delivery;
use crate::{CLUSTER_ID, branch, retry_until_ok};

const PATIENCE: Duration = Duration::from_secs(60);

/// Starts instances concurrently, and uses branches, the outbox and the inbox. Returns the database's id.
async fn check_service<S: InboxStore>(open: impl AsyncFn() -> Result<S, ResourceError>) -> ResourceId {
    let stores = join_all([(); 3].map(async |()| {
        let store = open().await.unwrap();
        store.identity(Some(CLUSTER_ID)).await.unwrap();
        store
    }))
    .await;
    let (store, tables) = (&stores[0], stores[0].outbox_tables());
    let queues = ["billing", "mail"].map(|consumer| Queue {
        consumer: consumer.into(),
        topic: "sold".into(),
    });
    tables.subscribe(&queues).await.unwrap();
    let context = branch(PATIENCE);
    let mut tx = store.begin(&context).await.unwrap();
    let message = Message::new("sold", "").key("bolt");
    store.publish(&mut tx, MessageId([1; 16]), message).await.unwrap();
    store.prepare(&context, tx).await.unwrap();
    let committed = retry_until_ok(async || stores[1].commit(&context.branch).await).await;
    assert_eq!(committed, FinishResult::Applied);
    assert_eq!(
        store.committed(&[context.branch.gtid]).await.unwrap(),
        [context.branch]
    );
    let watermark = Watermark {
        up_to: context.deadline,
        unfinished: vec![],
    };
    assert_eq!(store.forget(&watermark).await.unwrap(), 1);
    let status = tables.status().await.unwrap();
    assert_eq!(
        Vec::from_iter(status.iter().map(|queue| queue.pending_count)),
        [1, 1]
    );

    let deliveries = ["1", "2"].map(|id| delivery(id, None));
    for is_new in [true, false] {
        let begun = store
            .begin_deliveries("billing", &deliveries.each_ref(), PATIENCE)
            .await;
        let (mut tx, found) = begun.unwrap();
        assert_eq!(found.is_new, [is_new; 2]);
        if is_new {
            S::between_deliveries(&mut tx).await.unwrap();
        }
        S::commit_local(tx).await.unwrap();
    }
    store.identity(None).await.unwrap().resource
}

#[tokio::test(flavor = "multi_thread")]
async fn mysql_works_with_unusual_defaults() {
    let server = crate::start_mysql().unwrap();
    let settings = [
        "autocommit = 0",
        "completion_type = 'CHAIN'",
        "completion_type = 'RELEASE', sql_safe_updates = 1, sql_select_limit = 1, max_join_size = 1, \
         innodb_default_row_format = 'COMPACT', sql_mode = 'ANSI,TRADITIONAL,NO_BACKSLASH_ESCAPES'",
        "TRANSACTION ISOLATION LEVEL SERIALIZABLE",
    ];
    for (number, setting) in settings.into_iter().enumerate() {
        let url = server.create_database(&format!("shop_{number}")).unwrap();
        sql(&url, &format!("SET GLOBAL {setting}")).await;
        println!("with {setting}");
        check_service(async || MySqlDatabase::open(&url).await).await;
    }

    let url = server.create_database("rejected").unwrap();
    sql(&url, "SET GLOBAL TRANSACTION READ ONLY").await;
    let error = MySqlDatabase::open(&url).await.unwrap_err().to_string();
    assert!(error.contains("read-only by default"), "{error}");
    if crate::is_mariadb() {
        sql(&url, "SET GLOBAL sql_mode = 'EMPTY_STRING_IS_NULL'").await;
        let error = MySqlDatabase::open(&url).await.unwrap_err().to_string();
        assert!(error.contains("EMPTY_STRING_IS_NULL"), "{error}");
    }
}

/// E2: the marker of a prepared branch is no proof of commit.
#[tokio::test(flavor = "multi_thread")] // Covers E2.
async fn mysql_connection_that_reads_uncommitted_rows_sees_no_commit() {
    use synod::resource::{BranchState, ResourceManager as _};

    let url = crate::mysql::SERVER.create_database("uncommitted").unwrap();
    let options = synod::stores::mysql::MySqlOptions::default().after_connect(|connection| {
        let set = sqlx::raw_sql("SET SESSION TRANSACTION ISOLATION LEVEL READ UNCOMMITTED");
        Box::pin(async move { sqlx::Executor::execute(connection, set).await.map(drop) })
    });
    let (store, other) = (
        MySqlDatabase::open(&url).await.unwrap(),
        options.open(&url).await.unwrap(),
    );
    for store in [&store, &other] {
        store.identity(Some(CLUSTER_ID)).await.unwrap();
    }
    let context = branch(PATIENCE);
    let tx = store.begin(&context).await.unwrap();
    store.prepare(&context, tx).await.unwrap();
    assert_eq!(
        other.status(&context.branch).await.unwrap(),
        BranchState::Prepared
    );
    store.abort(&context.branch).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn postgres_works_with_unusual_defaults() {
    let url = crate::postgres::SERVER.create_database("defaults").unwrap();
    // PostgreSQL 19 no longer allows nonstandard strings.
    let is_conforming = "SELECT (current_setting('server_version_num')::int >= 190000)::text";
    let strings = format!(
        "standard_conforming_strings = {}",
        sql(&url, is_conforming).await[0]
    );
    let settings = [
        "default_transaction_isolation = serializable",
        "bytea_output = escape",
        &strings,
        "search_path = missing, shop",
        "intervalstyle = sql_standard",
    ];
    let set = settings.map(|setting| format!("ALTER DATABASE defaults SET {setting};"));
    sql(&url, &format!("CREATE SCHEMA shop; {}", set.concat())).await;
    check_service(async || PostgresDatabase::open(&url).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn mysql_schema_without_rows_is_a_new_database() {
    let server = &crate::mysql::SERVER;
    let [url, dump] = ["dumped", "schema_only"].map(|name| server.create_database(name).unwrap());
    let original = check_service(async || MySqlDatabase::open(&url).await).await;
    copy_mysql_tables(&url, "schema_only").await;
    assert_ne!(
        check_service(async || MySqlDatabase::open(&dump).await).await,
        original
    );
    let slots = sql(&dump, "SELECT CAST(count(*) AS CHAR) FROM synod_outbox_lock").await;
    assert_eq!(slots, ["16385"]);
}

/// Emptying the tables leaves what `pg_dump --schema-only` restores.
#[tokio::test(flavor = "multi_thread")]
async fn postgres_schema_without_rows_is_a_new_database() {
    let url = crate::postgres::SERVER.create_database("schema_only").unwrap();
    let original = check_service(async || PostgresDatabase::open(&url).await).await;
    let tables = sql(
        &url,
        "SELECT schemaname || '.' || tablename FROM pg_tables WHERE schemaname IN ('public', 'synod')",
    )
    .await;
    sql(&url, &format!("TRUNCATE {}", tables.join(", "))).await;
    assert_ne!(
        check_service(async || PostgresDatabase::open(&url).await).await,
        original
    );
}

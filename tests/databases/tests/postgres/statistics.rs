//! Synod adds no more entries to `pg_stat_statements` than bare two-phase commit. Entries that differ only in an id or a
//! timeout would evict those of the application's queries.

use std::time::Duration;

use sqlx::PgConnection;
use synod::BoxError;
use synod::inbox::{Delivery, HandlerTransaction, Inbox};
use synod::outbox::Sink as _;
use synod::resource::{Continuation, ResourceManager as _};
use synod::steps::{Barrier, StepId};
use synod::stores::postgres::PostgresDatabase;
use synod_conformance::PrivateServer;
use synod_rigs::{STEP_TIMEOUT, eventually};

use super::agent::{InProcessAgent, ScopeKind, ScriptedScope, TOPIC};
use super::{connect, open, run, text};
use crate::branch;

const RUN_COUNT: i64 = 12;

/// A constant's type depends on its size, so even a normalized statement can have a few entries.
const MAX_ENTRIES_PER_STATEMENT: i64 = 4;

/// Groups the entries by their text without strings and numbers, and lists the groups that are larger than the parameter.
/// The total would depend on which background tasks have run.
const REPEATED_ENTRIES: &str = "SELECT min(query), count(*) FROM pg_stat_statements \
     GROUP BY regexp_replace(query, $$'[^']*'|[-0-9a-f]$$, '', 'g') HAVING count(*) > $1";

/// A server that also tracks the statements inside functions.
struct TrackingServer {
    url: String,
    admin: PgConnection,
    /// The entries that bare two-phase commit adds for each transaction.
    bare_entry_count: i64,
    _server: PrivateServer,
}

impl TrackingServer {
    async fn start(tracks_utility: bool) -> Self {
        let server = PrivateServer::postgres().unwrap();
        server.stop().unwrap();
        let settings = [
            ("shared_preload_libraries", "pg_stat_statements"),
            ("pg_stat_statements.track", "all"),
            ("pg_stat_statements.track_utility", &tracks_utility.to_string()),
        ];
        server.start_with(&settings).unwrap();
        let url = server.create_database("shop").unwrap();
        let mut admin = connect(&url).await;
        run(&mut admin, "CREATE EXTENSION pg_stat_statements")
            .await
            .unwrap();
        let ignores_gids =
            text(&mut admin, "current_setting('server_version_num')::int >= 170000").await == "true";
        let mut tracking = Self {
            url,
            admin,
            bare_entry_count: if tracks_utility && !ignores_gids { 2 } else { 0 },
            _server: server,
        };

        let mut connection = connect(&tracking.url).await;
        let bare = async |number| {
            run(&mut connection, &format!("BEGIN; PREPARE TRANSACTION '{number}'"))
                .await
                .unwrap();
            run(&mut connection, &format!("COMMIT PREPARED '{number}'"))
                .await
                .unwrap();
        };
        tracking
            .assert_adds(tracking.bare_entry_count, "bare two-phase commit", bare)
            .await;
        tracking
    }

    /// Checks how many entries each run of a transaction adds.
    async fn assert_adds(&mut self, expected: i64, name: &str, mut transaction: impl AsyncFnMut(u64)) {
        run(&mut self.admin, "SELECT pg_stat_statements_reset()")
            .await
            .unwrap();
        for number in 0..RUN_COUNT {
            transaction(number.unsigned_abs()).await;
        }
        // The server adds an entry after the statement has taken effect.
        for pending in [
            "SELECT count(*) FROM pg_prepared_xacts",
            "SELECT count(*) FROM pg_stat_activity WHERE state = 'active' AND query LIKE 'COMMIT PREPARED%'",
        ] {
            eventually("phase 2 has ended", async || {
                text(&mut self.admin, pending).await == "0"
            })
            .await;
        }
        let select = sqlx::query_as(REPEATED_ENTRIES).bind(MAX_ENTRIES_PER_STATEMENT);
        let repeated: Vec<(String, i64)> = select.fetch_all(&mut self.admin).await.unwrap();
        let added: i64 = repeated.iter().map(|(_, count)| count).sum();
        assert_eq!(added, expected * RUN_COUNT, "{name}: {repeated:#?}");
    }
}

/// Gives each run timeouts of its own.
fn deadline_ms(number: u64) -> u64 {
    30_000 + 1000 * number
}

fn delivery(id: String) -> Delivery {
    Delivery::new("test".to_owned(), id, TOPIC.to_owned())
}

#[tokio::test]
async fn agents_scripts_add_as_many_entries_as_bare_two_phase_commit() {
    check_agent(TrackingServer::start(true).await).await;
}

#[tokio::test]
async fn agents_scripts_add_no_entries_without_track_utility() {
    check_agent(TrackingServer::start(false).await).await;
}

async fn check_agent(mut server: TrackingServer) {
    let agent = InProcessAgent::start(&server.url).await;
    let mut connection = connect(&server.url).await;
    for kind in ScopeKind::ALL {
        let expected = match kind {
            ScopeKind::Branch => server.bare_entry_count,
            ScopeKind::ReadOnlyRoute | ScopeKind::Barrier => 0,
        };
        let transaction = async |number| {
            let scope = agent.open(kind, deadline_ms(number)).await;
            scope.run_begin(&mut connection).await.unwrap();
            scope.commit(&mut connection).await;
        };
        server
            .assert_adds(expected, &format!("{kind:?}"), transaction)
            .await;
    }

    let mut worker = Some(agent.subscribe().await);
    let message = async |number: u64| {
        let handling = async {
            let scope = ScriptedScope::of_next_message(worker.take().unwrap()).await;
            scope.run_begin(&mut connection).await.unwrap();
            worker = Some(scope.commit(&mut connection).await);
        };
        let (sent, ()) = tokio::join!(agent.inbox.send(vec![delivery(number.to_string())]), handling);
        sent.unwrap();
    };
    server.assert_adds(0, "a message", message).await;
}

#[tokio::test]
async fn library_adds_as_many_entries_as_bare_two_phase_commit() {
    let mut server = TrackingServer::start(true).await;
    let store = open(&server.url).await.unwrap();
    let new_branch = |number| branch(Duration::from_millis(deadline_ms(number)));

    let shared_branch = async |number| {
        let context = new_branch(number);
        let mut tx = store.begin(&context).await.unwrap();
        store
            .continue_branch(&store, &mut tx, Continuation::OtherCall)
            .await
            .unwrap();
        store.prepare(&context, tx).await.unwrap();
        store.commit(&context.branch).await.unwrap();
    };
    server
        .assert_adds(server.bare_entry_count, "a branch with two calls", shared_branch)
        .await;

    let read_only_route = async |number| {
        let context = new_branch(number);
        let tx = store.begin_read_only(&context).await.unwrap();
        store.end_read_only(&context, tx).await.unwrap();
    };
    server.assert_adds(0, "a read-only route", read_only_route).await;

    let inbox = Inbox::builder(&store, "shop").handle(TOPIC, |_, _| async { Ok::<_, BoxError>(()) });
    let inbox = inbox.open().await.unwrap();
    let batch = async |number| {
        let deliveries = (0..4).map(|index| delivery(format!("{number}.{index}")));
        inbox.send(deliveries.collect()).await.unwrap();
    };
    server.assert_adds(0, "a batch of messages", batch).await;

    let barrier = Barrier::builder(&store, "shop").open().await.unwrap();
    let step = async |_| {
        let branch = branch(STEP_TIMEOUT).branch;
        let handler = async |_: HandlerTransaction<PostgresDatabase>| Ok::<_, BoxError>(());
        barrier
            .on_try(StepId { branch, number: 1 }, &(), handler)
            .await
            .unwrap();
    };
    server.assert_adds(0, "a barrier", step).await;
}

/// A connection never reuses a savepoint's name, and PostgreSQL 15 has entries for each name.
#[tokio::test]
async fn nested_transactions_use_a_limited_set_of_savepoint_names() {
    const NESTED_PER_BRANCH: usize = 130;
    let mut server = TrackingServer::start(true).await;
    let store = open(&server.url).await.unwrap();
    let count_names = "SELECT count(*) FROM pg_stat_statements WHERE query LIKE 'SAVEPOINT%'";
    let mut counts = Vec::new();
    for _ in 0..4 {
        let context = branch(STEP_TIMEOUT);
        let mut tx = store.begin(&context).await.unwrap();
        for _ in 0..NESTED_PER_BRANCH {
            tx.begin().await.unwrap().commit().await.unwrap();
        }
        store.prepare(&context, tx).await.unwrap();
        store.commit(&context.branch).await.unwrap();
        counts.push(text(&mut server.admin, count_names).await);
    }
    assert_eq!(counts.first(), counts.last());
}

//! The guards of the agent's scripts, against a faulty SDK and against the settings of the application's session (T24).

use sqlx::PgConnection;

use super::agent::{InProcessAgent, ScopeKind};
use super::{SERVER, connect, run, text};

const DEADLINE_MS: u64 = 50_000;

/// Work after which the scripts must still recognize their own transaction, and no other.
const SESSION_CHANGES: [&str; 6] = [
    "SELECT 1",
    "RESET ALL",
    "SET application_name = 'monthly report'",
    "SELECT pg_advisory_unlock_all(); RESET ALL",
    "SAVEPOINT a; ROLLBACK TO a; RESET ALL; SAVEPOINT b",
    "RESET ALL; SET ROLE pg_monitor; SET search_path = ''; SET standard_conforming_strings = off",
];

async fn start_agent(database: &str) -> (InProcessAgent, String) {
    let url = SERVER.create_database(database).unwrap();
    (InProcessAgent::start(&url).await, url)
}

#[tokio::test] // Covers T24.
async fn end_script_succeeds_only_on_the_connection_of_its_begin_script() {
    let (agent, url) = start_agent("swapped_scripts").await;
    for kind in ScopeKind::ALL {
        for work in SESSION_CHANGES {
            let begin_and_work = async || {
                let scope = agent.open(kind, DEADLINE_MS).await;
                let mut connection = connect(&url).await;
                scope.run_begin(&mut connection).await.unwrap();
                run(&mut connection, work).await.unwrap();
                (scope, connection)
            };
            let (scope, mut own_connection) = begin_and_work().await;
            let (_other_scope, mut other_connection) = begin_and_work().await;

            let error = scope.run_end(&mut other_connection).await.expect_err(work);
            assert!(
                error.to_string().contains("belongs to another scope"),
                "{kind:?}, {work}: {error}"
            );
            scope.commit(&mut own_connection).await;
        }
    }
}

#[tokio::test] // Covers T24.
async fn end_script_fails_in_a_later_transaction_of_its_connection() {
    let (agent, url) = start_agent("late_scripts").await;
    for kind in ScopeKind::ALL {
        let mut connection = connect(&url).await;
        let earlier = agent.open(kind, DEADLINE_MS).await;
        earlier.run_begin(&mut connection).await.unwrap();
        run(&mut connection, "ROLLBACK; BEGIN").await.unwrap();
        let error = earlier.run_end(&mut connection).await.unwrap_err();
        assert!(
            error.to_string().contains("\"synod_open\" does not exist"),
            "{error}"
        );

        run(&mut connection, "ROLLBACK").await.unwrap();
        let later = agent.open(kind, DEADLINE_MS).await;
        later.run_begin(&mut connection).await.unwrap();
        let error = earlier.run_end(&mut connection).await.unwrap_err();
        assert!(error.to_string().contains("belongs to another scope"), "{error}");
    }
}

#[tokio::test] // Covers T24.
async fn two_scopes_cannot_begin_in_one_local_transaction() {
    let (agent, url) = start_agent("shared_connection").await;
    let mut connection = connect(&url).await;
    let first = agent.open(ScopeKind::Branch, DEADLINE_MS).await;
    let second = agent.open(ScopeKind::Branch, DEADLINE_MS).await;
    first.run_begin(&mut connection).await.unwrap();
    let error = second.run_begin(&mut connection).await.unwrap_err();
    assert!(
        error.to_string().contains("\"synod_open\" already exists"),
        "{error}"
    );
}

/// The session's role has no access to Synod's schema.
#[tokio::test] // Covers T24.
async fn scripts_set_their_limits_for_one_transaction_and_keep_the_other_settings() {
    const KEPT: [&str; 4] = [
        "role",
        "search_path",
        "transaction_isolation",
        "synchronous_commit",
    ];
    const LIMITS: [&str; 4] = [
        "application_name",
        "lock_timeout",
        "idle_in_transaction_session_timeout",
        "tcp_user_timeout",
    ];
    let (agent, url) = start_agent("script_settings").await;
    let mut connection = connect(&url).await;
    let setup = "SET ROLE pg_monitor; SET search_path = tenant; SET default_transaction_isolation = 'repeatable read'; \
                 SET synchronous_commit = off";
    run(&mut connection, setup).await.unwrap();
    let kept = settings(&mut connection, KEPT).await;
    let own_limits = settings(&mut connection, LIMITS).await;

    for kind in [ScopeKind::Branch, ScopeKind::ReadOnlyRoute] {
        let scope = agent.open(kind, DEADLINE_MS).await;
        scope.run_begin(&mut connection).await.unwrap();
        assert_eq!(settings(&mut connection, KEPT).await, kept);
        let [name, lock_ms, idle_ms, tcp_ms] = settings(&mut connection, LIMITS).await;
        assert!(name.starts_with(&format!("synod:{idle_ms}ms/")), "{name}");
        assert_eq!(lock_ms, "5000");
        assert_eq!(tcp_ms, idle_ms);

        scope.commit(&mut connection).await;
        assert_eq!(settings(&mut connection, KEPT).await, kept);
        assert_eq!(settings(&mut connection, LIMITS).await, own_limits);
        let own_locks =
            "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()";
        assert_eq!(text(&mut connection, own_locks).await, "0");
    }
}

async fn settings<const N: usize>(connection: &mut PgConnection, names: [&str; N]) -> [String; N] {
    let mut values = [const { String::new() }; N];
    for (name, value) in names.into_iter().zip(&mut values) {
        // The view has numbers without a unit, but omits the role.
        let query = format!(
            "coalesce((SELECT setting FROM pg_settings WHERE name = '{name}'), current_setting('{name}'))"
        );
        *value = text(connection, &query).await;
    }
    values
}

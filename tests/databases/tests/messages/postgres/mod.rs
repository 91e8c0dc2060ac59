//! The types and SQL with which the message tests run against PostgreSQL.

mod failover;
mod other_roles;
mod sequences;
#[allow(clippy::duplicate_mod, reason = "compiled once for each database")]
#[path = "../shared/mod.rs"]
mod shared;
mod topic_lock;

use std::sync::LazyLock;

use sqlx::PgConnection as Connection;
use synod::stores::postgres::PostgresDatabase as Store;
use synod_conformance::PrivateServer;

use shared::fixture::{connect, run};

static SERVER: LazyLock<PrivateServer> = LazyLock::new(|| PrivateServer::postgres().unwrap());

/// Qualifies the name of one of Synod's tables.
const SCHEMA: &str = "synod.";

const PUBLISH: &str = "SELECT synod.publish($1, $2, $3, $4::jsonb, to_timestamp($5::bigint / 1000.0))";

const PUBLISH_MANY: &str = "SELECT synod.publish_many($1::text::jsonb)";

const LOCK_TOPIC: &str = "SELECT synod.lock_topic";

/// Publishes every new row of `sent`.
const CREATE_TRIGGER: &str = "CREATE FUNCTION announce() RETURNS trigger LANGUAGE plpgsql AS \
    $$ BEGIN PERFORM synod.publish('orders.placed', NEW.body, key => NEW.name); RETURN NEW; END $$; \
    CREATE TRIGGER announce AFTER INSERT ON sent FOR EACH ROW EXECUTE FUNCTION announce()";

/// More keys than the server's lock table holds.
const INSERT_MANY_KEYS: &str =
    "INSERT INTO sent (name, body) SELECT n, '' FROM generate_series(1, 30000) AS n";

/// Fails in every attempt, with an error that an outage could also cause.
const KILL_OWN_CONNECTION: &str = "SELECT pg_terminate_backend(pg_backend_pid())";

const SERIAL: &str = "SERIAL";

const RAISE_DEADLOCK: &str = "DO $$ BEGIN RAISE EXCEPTION USING ERRCODE = '40P01'; END $$";

const EXCEED_STATEMENT_TIMEOUT: &str = "SET LOCAL statement_timeout = 20; SELECT pg_sleep(10)";

/// Gives the role `clerk` the documented privileges.
const GRANT: &str = "DO $$ BEGIN CREATE ROLE clerk LOGIN; EXCEPTION WHEN duplicate_object OR unique_violation THEN END $$; \
     GRANT USAGE ON SCHEMA synod TO clerk; GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public, synod TO clerk; \
     GRANT USAGE ON ALL SEQUENCES IN SCHEMA public, synod TO clerk";

/// Copies a database's tables and sequences to the new database `dump`.
async fn dump(database: &str, dump: &str) {
    let mut admin = connect(SERVER.url()).await;
    for statement in [
        format!("ALTER DATABASE {database} ALLOW_CONNECTIONS false"),
        format!("SELECT pg_terminate_backend(pid, 30000) FROM pg_stat_activity WHERE datname = '{database}'"),
        format!("CREATE DATABASE {dump} TEMPLATE {database}"),
        format!("ALTER DATABASE {database} ALLOW_CONNECTIONS true"),
    ] {
        run(&mut admin, &statement).await.unwrap();
    }
}

/// Replaces a database with its [`dump`], which is used up.
async fn restore(database: &str, dump: &str) {
    let mut admin = connect(SERVER.url()).await;
    for statement in [
        format!("DROP DATABASE {database} WITH (FORCE)"),
        format!("ALTER DATABASE {dump} RENAME TO {database}"),
    ] {
        run(&mut admin, &statement).await.unwrap();
    }
}

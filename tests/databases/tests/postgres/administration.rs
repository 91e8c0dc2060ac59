//! The administrative commands with which `connections.rs` runs against PostgreSQL.

use sqlx::PgConnection;
pub(super) use sqlx::PgPool as Pool;
use synod_conformance::PrivateServer;

use super::{run, text};

pub(super) const UNSAFE_SETTING: (&str, &str) = ("max_prepared_transactions", "0");

pub(super) const SET_TENANT: &str = "SET shop.tenant = 7";
pub(super) const GET_TENANT: &str = "SELECT current_setting('shop.tenant')::bigint";

/// Makes each prepare take 8 s.
pub(super) const SLOW_PREPARE: &str = "CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(8); RETURN NULL; END'; \
     CREATE CONSTRAINT TRIGGER slow AFTER UPDATE ON items INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION slow()";

/// Qualifies the name of one of Synod's tables.
pub(super) const SCHEMA: &str = "synod.";

pub(super) fn start_server() -> PrivateServer {
    PrivateServer::postgres().unwrap()
}

pub(super) fn create_role(name: &str) -> String {
    format!(
        "CREATE ROLE {name} LOGIN PASSWORD 'first'; GRANT ALL ON ALL TABLES IN SCHEMA public, synod TO {name}; \
         GRANT ALL ON ALL SEQUENCES IN SCHEMA public, synod TO {name}; GRANT USAGE ON SCHEMA synod TO {name}"
    )
}

pub(super) fn limit_connections(role: &str) -> String {
    format!("ALTER ROLE {role} CONNECTION LIMIT 10")
}

/// Changes the role's password to `second`, and ends its connections.
pub(super) async fn change_password(admin: &mut PgConnection, role: &str) {
    let rules = text(admin, "current_setting('hba_file')").await;
    let change = format!(
        "ALTER ROLE {role} PASSWORD 'second'; \
         COPY (VALUES ('host all postgres all trust'), ('host all all all password')) TO '{rules}'; \
         SELECT pg_reload_conf(), pg_sleep(0.5)"
    );
    run(admin, &change).await.unwrap();
    let end =
        format!("SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity WHERE usename = '{role}'");
    run(admin, &end).await.unwrap();
}

pub(super) async fn restart_as_standby(server: &PrivateServer, admin: &mut PgConnection) {
    let directory = text(admin, "current_setting('data_directory')").await;
    let signal = format!("COPY (SELECT 1) TO '{directory}/standby.signal'");
    run(admin, &signal).await.unwrap();
    server.stop().unwrap();
    server.start().unwrap();
}

pub(super) async fn make_read_only(admin: &mut PgConnection) {
    let set = "ALTER SYSTEM SET default_transaction_read_only = on";
    run(admin, set).await.unwrap();
    run(admin, "SELECT pg_reload_conf(), pg_sleep(0.5)")
        .await
        .unwrap();
}

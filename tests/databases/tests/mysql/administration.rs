//! The administrative commands with which `connections.rs` runs against MySQL and MariaDB.

use sqlx::MySqlConnection;
pub(super) use sqlx::MySqlPool as Pool;
use synod_conformance::PrivateServer;

use super::run;

pub(super) const UNSAFE_SETTING: (&str, &str) = ("innodb_flush_log_at_trx_commit", "2");

pub(super) const SET_TENANT: &str = "SET @tenant = 7";
pub(super) const GET_TENANT: &str = "SELECT CAST(@tenant AS SIGNED)";

/// Makes each prepare take 8 s.
pub(super) const SLOW_PREPARE: &str =
    "CREATE TRIGGER slow BEFORE INSERT ON synod_branch FOR EACH ROW SET @slept = SLEEP(8)";

/// Qualifies the name of one of Synod's tables.
pub(super) const SCHEMA: &str = "";

pub(super) fn start_server() -> PrivateServer {
    crate::start_mysql().unwrap()
}

pub(super) fn create_role(name: &str) -> String {
    format!(
        "CREATE USER {name} IDENTIFIED BY 'first'; {}",
        crate::mysql_grant(name, "*")
    )
}

pub(super) fn limit_connections(role: &str) -> String {
    format!("ALTER USER {role} WITH MAX_USER_CONNECTIONS 10")
}

/// Changes the role's password to `second`, and ends its connections.
pub(super) async fn change_password(admin: &mut MySqlConnection, role: &str) {
    run(admin, &format!("ALTER USER {role} IDENTIFIED BY 'second'"))
        .await
        .unwrap();
    for id in crate::mysql_connections(admin, "User", role).await.unwrap() {
        // The connection may have closed already.
        let _ = run(admin, &format!("KILL {id}")).await;
    }
}

#[allow(clippy::unused_async, reason = "same signature as for PostgreSQL")]
pub(super) async fn restart_as_standby(server: &PrivateServer, _admin: &mut MySqlConnection) {
    server.stop().unwrap();
    server.start_with(&[("read_only", "1")]).unwrap();
}

pub(super) async fn make_read_only(admin: &mut MySqlConnection) {
    run(admin, "SET GLOBAL read_only = 1").await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn c14_every_start_checks_the_database_although_it_is_already_bound() {
    let coordinator = synod::testing::Coordinator::start().await.unwrap();
    let url = super::SERVER.create_database("checked_again").unwrap();
    let start = async || {
        let participant = coordinator.participant().await.unwrap();
        participant.attach(MySqlDatabase::open(&url).await.unwrap()).await
    };
    start().await.unwrap();
    crate::query(&url, ["CREATE TABLE notes (id INT) ENGINE = MyISAM"])
        .await
        .unwrap();
    let error = start().await.unwrap_err().to_string();
    assert!(error.contains("non-transactional engine"), "{error}");
}

//! The [risks](crate::risk) of a MySQL or MariaDB server (T36).

use futures::future::BoxFuture;
use sqlx::{MySqlConnection, Row as _};

use super::error_number;
use super::server::NEEDS_PRIVILEGE;
use crate::risk::{Finding, Risk};
use crate::stores::sql::{SqlConnection as _, SqlValue};

/// A shorter wait for a replica can run out during an ordinary outage, after which replication is asynchronous.
const MIN_SEMI_SYNC_TIMEOUT_MS: u64 = 24 * 60 * 60 * 1000;

type Inspection<'a> = BoxFuture<'a, Result<Vec<Finding>, sqlx::Error>>;

/// Returns MySQL's risks for two-phase commit.
pub(super) fn inspect_mysql(connection: &mut MySqlConnection) -> Inspection<'_> {
    Box::pin(async move {
        let settings = "SHOW GLOBAL VARIABLES WHERE Variable_name LIKE 'rpl_semi_sync_source%' \
                        OR Variable_name LIKE 'rpl_semi_sync_master%'";
        let settings: Vec<[_; 2]> = connection
            .run_script(settings.to_owned())
            .await?
            .into_arrays()
            .collect();
        // The plugin has two variants, which differ only in that word.
        let setting = |suffix: &str| {
            let found = settings.iter().find(|[name, _]| name.text().ends_with(suffix));
            found.map_or("", |[_, value]| value.text())
        };
        let timeout_ms: u64 = setting("_timeout").parse().unwrap_or_default();
        let can_lose = match setting("_enabled") {
            "ON" => timeout_ms < MIN_SEMI_SYNC_TIMEOUT_MS || setting("_wait_point") != "AFTER_SYNC",
            _ => has_visible_replicas(connection).await?,
        };
        Ok(Vec::from_iter(can_lose.then(|| Finding {
            risk: Risk::AsyncStandby,
            problem: "commits do not always wait for a replica, so a failover can lose one half of a transaction; use \
                      semi-synchronous replication with `rpl_semi_sync_source_timeout = 4294967295` and \
                      `rpl_semi_sync_source_wait_point = AFTER_SYNC`"
                .into(),
        })))
    })
}

/// Only a login with `REPLICATION SLAVE` can list the replicas. One with `PROCESS` sees all readers of the binary log, and
/// cannot tell which of them are replicas. Any other login sees none.
async fn has_visible_replicas(connection: &mut MySqlConnection) -> Result<bool, sqlx::Error> {
    match sqlx::raw_sql("SHOW REPLICAS").fetch_all(&mut *connection).await {
        Err(error) if error_number(&error) == Some(NEEDS_PRIVILEGE) => {}
        replicas => return Ok(!replicas?.is_empty()),
    }
    for process in sqlx::raw_sql("SHOW PROCESSLIST").fetch_all(connection).await? {
        if process
            .try_get_unchecked::<&str, _>("Command")?
            .starts_with("Binlog Dump")
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns MariaDB's risks for two-phase commit.
pub(super) fn inspect_mariadb(connection: &mut MySqlConnection) -> Inspection<'_> {
    Box::pin(async move {
        let mut findings = inspect_mariadb_replicas(connection).await?;
        findings.extend(find_online_alter(connection).await?);
        Ok(findings)
    })
}

/// Returns MariaDB's risks for any XA transaction, even one that commits in one phase.
pub(super) fn inspect_mariadb_replicas(connection: &mut MySqlConnection) -> Inspection<'_> {
    Box::pin(async move {
        let show = "SHOW GLOBAL STATUS LIKE 'Slaves_connected'";
        let mut status = connection.run_script(show.to_owned()).await?.into_arrays();
        let has_replicas = status.any(|[_name, count]| count.text() != "0");
        Ok(Vec::from_iter(has_replicas.then(|| Finding {
            risk: Risk::MariaDbReplicas,
            problem: "this MariaDB server has replicas, which after a crash can disagree with it about the XA transactions \
                      of branches and of an SDK's handlers; use messages with handlers in Rust"
                .into(),
        })))
    })
}

/// Since MariaDB 11.2, a copying `ALTER TABLE` allows concurrent writes, and misses those of a detached branch (E11). No
/// lock prevents this: a branch loses its metadata locks when it detaches, and another connection's end with its process.
async fn find_online_alter(connection: &mut MySqlConnection) -> Result<Option<Finding>, sqlx::Error> {
    let select = "SELECT FALSE /*M!110200 OR NOT FIND_IN_SET('LOCK_ALTER_TABLE_COPY', @@GLOBAL.old_mode) */";
    let is_online = connection.run_script(select.to_owned()).await?.value() == Some(&SqlValue::Integer(1));
    Ok(is_online.then(|| Finding {
        risk: Risk::OnlineAlter,
        problem: "on this version of MariaDB, an `ALTER TABLE` without `LOCK=SHARED` can silently undo committed branches; \
                  run `SET GLOBAL old_mode = CONCAT_WS(',', NULLIF(@@GLOBAL.old_mode, ''), 'LOCK_ALTER_TABLE_COPY')` and \
                  set it in the server's configuration"
            .into(),
    }))
}

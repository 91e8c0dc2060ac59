//! The [risks](crate::risk) of a PostgreSQL server (T36).

use std::sync::atomic::{AtomicBool, Ordering};

use futures::future::BoxFuture;
use sqlx::PgConnection;

use crate::resource::ResourceError;
use crate::risk::{Finding, Risk};
use crate::stores::sql::{
    DataLossPolicy, SELECT_ACCEPTANCES, SqlConnection, SqlValue, SystemTables, decode_acceptances,
};

/// Returns 1 if the server has physical standbys, of which none is synchronous.
///
/// A logical subscriber is connected to a database, and a backup replays nothing. A role without `pg_read_all_stats` sees only
/// the former, so it recognizes a backup by its program's name. Every role calls these functions by default, and their views
/// would need further privileges on a hardened server.
const HAS_ONLY_ASYNC_STANDBYS: &str = "SELECT coalesce(NOT bool_or(coalesce(sender.sync_state IN ('sync', 'quorum'), \
     current_setting('synchronous_standby_names') <> '')), FALSE)::int::bigint \
     FROM pg_stat_get_wal_senders() AS sender, pg_stat_get_activity(sender.pid) AS activity \
     WHERE activity.datid IS NULL AND CASE WHEN sender.state IS NULL \
     THEN activity.application_name !~ '^(pg_basebackup|pg_receivewal|barman_)' ELSE sender.replay_lsn IS NOT NULL END";

/// Returns the risks for two-phase commit.
pub(super) fn inspect(connection: &mut PgConnection) -> BoxFuture<'_, Result<Vec<Finding>, sqlx::Error>> {
    Box::pin(async move {
        let found = connection.run_script(HAS_ONLY_ASYNC_STANDBYS.to_owned()).await?;
        let finding = (found.value().map(SqlValue::integer) == Some(1)).then(|| Finding {
            risk: Risk::AsyncStandby,
            problem: "none of the server's standbys is synchronous, so a failover can lose one half of a transaction; set \
                      `synchronous_standby_names` (Patroni: `synchronous_mode`)"
                .into(),
        });
        Ok(Vec::from_iter(finding))
    })
}

/// Decides on a server with `fsync = off`. Neon has that by design, so an operator can accept it.
pub(super) struct FsyncCheck {
    tables: SystemTables,
    policy: DataLossPolicy,
    is_accepted: AtomicBool,
}

impl FsyncCheck {
    pub(super) fn new(tables: &SystemTables, policy: DataLossPolicy) -> Self {
        Self {
            tables: tables.clone(),
            policy,
            is_accepted: AtomicBool::new(false),
        }
    }

    /// Handles the finding that `fsync` is off. Synod's tables need not exist.
    pub(super) async fn on_disabled(&self, connection: &mut dyn SqlConnection) -> Result<(), ResourceError> {
        if self.policy == DataLossPolicy::Ignore || self.is_accepted(connection).await? {
            return Ok(());
        }
        let remedy = advise(connection, "fsync", "on").await?;
        let problem =
            format!("`fsync` is off, so a crash could lose prepared branches and messages; {remedy}");
        if self.policy != DataLossPolicy::Reject {
            return self.policy.check(false, &problem);
        }
        let risk = Risk::FsyncOff;
        Err(ResourceError::Invalid(Finding { risk, problem }.to_string()))
    }

    async fn is_accepted(&self, connection: &mut dyn SqlConnection) -> Result<bool, sqlx::Error> {
        if !self.is_accepted.load(Ordering::Relaxed)
            && !self
                .tables
                .existing(connection, &["synod_acceptance"])
                .await?
                .is_empty()
        {
            let rows = connection.run_script(self.tables.sql(SELECT_ACCEPTANCES)).await?;
            let is_accepted = decode_acceptances(rows).is_accepted(&Risk::FsyncOff);
            self.is_accepted.store(is_accepted, Ordering::Relaxed);
        }
        Ok(self.is_accepted.load(Ordering::Relaxed))
    }
}

/// Says how to change a setting. `ALTER SYSTEM` succeeds, but has no effect, for one that is on the server's command line.
pub(super) async fn advise(
    connection: &mut dyn SqlConnection,
    name: &str,
    value: &str,
) -> Result<String, sqlx::Error> {
    let select = format!("SELECT source, context FROM pg_settings WHERE name = '{name}'");
    let found = connection.run_script(select).await?.into_arrays().next();
    let [source, context] = found.map(|row| row.map(SqlValue::into_text)).unwrap_or_default();
    Ok(match (&*source, &*context) {
        ("command line", _) => format!(
            "it is set on the server's command line, so change it there to `{value}`, under Patroni with `patronictl \
             edit-config`, and restart the server"
        ),
        (_, "postmaster") => format!("run `ALTER SYSTEM SET {name} = {value};` and restart the server"),
        _ => format!("run `ALTER SYSTEM SET {name} = {value}; SELECT pg_reload_conf();`"),
    })
}

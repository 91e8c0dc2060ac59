//! Checks of the server's role and settings. They run at startup, on new connections, and before prepared branches
//! are listed.

use sqlx::mysql::MySqlRow;
use sqlx::{MySqlConnection, Row as _};

use super::error_number;
use super::flavor::Flavor;
use crate::resource::ResourceError::{self, Invalid};
use crate::stores::sql::{CheckSettings, DataLossPolicy, ServerAccess, SqlConnection as _};

/// An expression that is 1 if the server rejects writes, and otherwise 0. In MariaDB 12, `read_only` is a word such as `ON`, whose
/// numeric value is 0. An Aurora reader sets only `innodb_read_only`.
pub(super) const IS_READ_ONLY: &str =
    "(CONCAT(@@GLOBAL.read_only) NOT IN ('0', 'OFF') OR @@GLOBAL.innodb_read_only)";

/// The session variables that limit a wait for a lock: InnoDB's row locks, and metadata and table locks. None applies to
/// `GET_LOCK`, which takes its timeout as an argument.
pub(super) const LOCK_TIMEOUTS: [&str; 2] = ["innodb_lock_wait_timeout", "lock_wait_timeout"];

/// Returns the assignments that limit each wait for a lock to this many seconds.
pub(super) fn set_lock_timeouts(seconds: u64) -> String {
    LOCK_TIMEOUTS.map(|name| format!("{name} = {seconds}")).join(", ")
}

/// What a database is used for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Usage {
    /// An operator's reads and changes of Synod's tables.
    Administration,
    /// An outbox, an inbox or a barrier.
    Messages,
    /// Finishing existing branches. Repairing a setting may take a restart, so it must be possible to do this first.
    Recovery,
    Branches,
}

impl Usage {
    /// Returns the use that applies until the database is attached.
    fn before_attaching(self) -> Self {
        match self.runs_work() {
            true => Self::Messages,
            false => Self::Administration,
        }
    }

    /// Returns whether the application's SQL runs.
    fn runs_work(self) -> bool {
        matches!(self, Self::Messages | Self::Branches)
    }

    fn is_two_phase(self) -> bool {
        matches!(self, Self::Recovery | Self::Branches)
    }
}

/// The properties of a suitable server.
pub(super) struct ServerReport {
    pub(super) flavor: Flavor,
    pub(super) access: ServerAccess,
    /// Whether the server has `innodb_native_foreign_keys`, and the use requires it.
    pub(super) has_foreign_key_setting: bool,
    /// The value of the expression that was given to [`check`].
    value: u64,
    rolls_back_on_timeout: bool,
}

impl ServerReport {
    pub(super) fn log(&self) {
        if !self.rolls_back_on_timeout {
            tracing::info!(
                "`innodb_rollback_on_timeout` is off: a branch that ignores a lock timeout commits without \
                 the failed statement; enable it in the server's configuration to reject such branches"
            );
        }
    }
}

/// Returns the checks that are repeated while the service runs. `usage` applies once the database is attached.
pub(super) fn recheck(
    flavor: Flavor,
    usage: Usage,
    data_loss: DataLossPolicy,
) -> CheckSettings<MySqlConnection> {
    Box::new(move |connection, is_attached, expression| {
        Box::pin(async move {
            let usage = if is_attached {
                usage
            } else {
                usage.before_attaching()
            };
            let report = check(connection, usage, data_loss.for_recheck(), expression).await?;
            if report.flavor != flavor {
                let text = "the server has changed between MySQL and MariaDB; restart the service";
                return Err(Invalid(text.into()));
            }
            Ok((report.access, report.value))
        })
    })
}

pub(super) async fn check(
    connection: &mut MySqlConnection,
    usage: Usage,
    data_loss: DataLossPolicy,
    expression: &str,
) -> Result<ServerReport, ResourceError> {
    let text = "@@GLOBAL.innodb_rollback_on_timeout, \
                @@GLOBAL.log_bin AND @@GLOBAL.sync_binlog <> 1, @@GLOBAL.log_bin AND NOT @@SESSION.sql_log_bin, \
                FIND_IN_SET('EMPTY_STRING_IS_NULL', @@SESSION.sql_mode), FALSE /*!90600 OR TRUE */";
    let result = connection
        .run_script(format!(
            "SELECT VERSION(), @@GLOBAL.innodb_flush_log_at_trx_commit, {IS_READ_ONLY}, {text}, {expression}"
        ))
        .await?;
    let Some(
        [
            version,
            flush,
            is_read_only,
            rolls_back,
            loses_log,
            skips_log,
            empty_is_null,
            is_9_6_or_later,
            value,
        ],
    ) = result.rows.first().map(Vec::as_slice)
    else {
        return Err(Invalid(
            "the server did not report its version and settings".into(),
        ));
    };
    let flavor = Flavor::of(version.text())?;
    data_loss.check(
        flush.integer() == 1,
        "`innodb_flush_log_at_trx_commit` is not 1, so a crash could lose prepared branches and messages; run \
         `SET GLOBAL innodb_flush_log_at_trx_commit = 1` and set it in the server's configuration",
    )?;
    // With the binary log enabled, crash recovery uses it to determine which transactions committed.
    data_loss.check(
        loses_log.integer() == 0,
        "`sync_binlog` is not 1, so a machine crash could lose commits; run `SET GLOBAL sync_binlog = 1` and set it \
         in the server's configuration",
    )?;
    require(
        skips_log.integer() == 0,
        "`sql_log_bin` is off for this connection, so a restart or a failover could lose its writes; do not change it in \
         `init_connect` or `after_connect`",
    )?;
    require(
        empty_is_null.integer() == 0,
        "`sql_mode` contains EMPTY_STRING_IS_NULL, which changes the library's statements; remove it from the \
         server's configuration, or in `after_connect`",
    )?;
    // `SHOW VARIABLES` reads all variables, which takes the server a millisecond or two.
    let may_have_setting = flavor == Flavor::MySql && is_9_6_or_later.integer() == 1;
    let has_foreign_key_setting =
        may_have_setting && usage.runs_work() && check_foreign_keys(connection).await?;
    match flavor {
        Flavor::MySql => check_mysql_replication(connection, usage).await?,
        Flavor::MariaDb => check_mariadb_replication(connection, usage).await?,
    }
    let access = match is_read_only.integer() {
        1 if usage.is_two_phase() && flavor.finishes_while_read_only() => {
            return Err(ResourceError::Unavailable(READ_ONLY_MESSAGE.into()));
        }
        1 => ServerAccess::ReadOnly,
        _ => ServerAccess::ReadWrite,
    };
    Ok(ServerReport {
        flavor,
        access,
        has_foreign_key_setting,
        value: value.integer(),
        rolls_back_on_timeout: rolls_back.integer() != 0,
    })
}

/// Fails if the server replicates from another.
pub(super) async fn reject_replica(connection: &mut MySqlConnection) -> Result<(), ResourceError> {
    let version = sqlx::raw_sql("SELECT VERSION() AS version LIMIT 1")
        .fetch_one(&mut *connection)
        .await?;
    match Flavor::of(text(&version, "version")?)? {
        Flavor::MySql => check_mysql_replication(connection, Usage::Messages).await,
        Flavor::MariaDb => check_mariadb_replication(connection, Usage::Messages).await,
    }
}

pub(super) const READ_ONLY_MESSAGE: &str =
    "the server is read-only; if no switchover is in progress, connect to the primary";

/// A replica lists its primary's branches, but finishing one there would break replication.
const REPLICA_MESSAGE: &str = "this server is a replica; connect to the primary";

/// Requires that InnoDB enforces foreign keys, which is optional since MySQL 9.6 (E10). Returns whether the setting exists.
async fn check_foreign_keys(connection: &mut MySqlConnection) -> Result<bool, ResourceError> {
    let show = "SHOW GLOBAL VARIABLES LIKE 'innodb_native_foreign_keys'";
    let Some([_name, value]) = connection.run_script(show.to_owned()).await?.into_arrays().next() else {
        return Ok(false);
    };
    require(
        value.text() == "ON",
        "`innodb_native_foreign_keys` is off, so the server hides lock errors in a foreign key's cascade, and a \
         transaction could commit in part; set `innodb_native_foreign_keys = ON` in the server's configuration, and \
         restart it",
    )?;
    Ok(true)
}

async fn check_mariadb_replication(
    connection: &mut MySqlConnection,
    usage: Usage,
) -> Result<(), ResourceError> {
    let text = "SHOW GLOBAL STATUS WHERE Variable_name IN ('Slaves_running', 'wsrep_cluster_size')";
    let status = connection.run_script(text.to_owned()).await?;
    let is_positive = |wanted: &str| {
        let mut rows = status.rows.iter();
        rows.any(|row| matches!(&row[..], [name, count] if name.text().eq_ignore_ascii_case(wanted) && count.text() != "0"))
    };
    require(!is_positive("slaves_running"), REPLICA_MESSAGE)?;
    require(
        !usage.is_two_phase() || !is_positive("wsrep_cluster_size"),
        "this server is part of a Galera cluster, which does not support XA transactions; use the outbox",
    )
}

/// Error code for "you need the privilege for this operation".
pub(super) const NEEDS_PRIVILEGE: u16 = 1227;

/// Returns the error for a role that lacks one of the global privileges that MySQL requires.
pub(super) fn missing_privilege(purpose: &str) -> ResourceError {
    Invalid(format!(
        "the role is not allowed to {purpose}; run `GRANT XA_RECOVER_ADMIN, REPLICATION CLIENT ON *.* TO …`"
    ))
}

async fn check_mysql_replication(
    connection: &mut MySqlConnection,
    usage: Usage,
) -> Result<(), ResourceError> {
    let channels = match sqlx::raw_sql("SHOW REPLICA STATUS")
        .fetch_all(&mut *connection)
        .await
    {
        Err(error) if error_number(&error) == Some(NEEDS_PRIVILEGE) => match usage {
            // An outbox relies on `read_only` alone, so that it needs no global privilege.
            Usage::Administration | Usage::Messages => return Ok(()),
            _ => {
                return Err(missing_privilege(
                    "read the server's replication status and binary log filters",
                ));
            }
        },
        channels => channels?,
    };
    for channel in &channels {
        let is_stopped = |thread| Ok::<_, sqlx::Error>(text(channel, thread)? == "No");
        require(
            is_stopped("Replica_IO_Running")? && is_stopped("Replica_SQL_Running")?,
            REPLICA_MESSAGE,
        )?;
    }
    if usage != Usage::Branches {
        return Ok(());
    }

    let settings = "SHOW SESSION VARIABLES WHERE Variable_name IN ('group_replication_group_name', \
                    'xa_detach_on_prepare', 'log_bin', 'log_replica_updates')";
    let settings = connection.run_script(settings.to_owned()).await?;
    let settings: Vec<[_; 2]> = settings.into_arrays().collect();
    let setting = |wanted: &str| {
        let found = settings.iter().find(|[name, _]| name.text() == wanted);
        found.map_or("", |[_, value]| value.text())
    };
    require(
        setting("group_replication_group_name").is_empty(),
        "this server is configured for Group Replication, which does not survive the recovery of a prepared \
         branch; use the outbox, or semi-synchronous replication",
    )?;
    require(
        setting("xa_detach_on_prepare") == "ON",
        "`xa_detach_on_prepare` is off, so `XA COMMIT` can report success without committing; run \
         `SET PERSIST xa_detach_on_prepare = ON`",
    )?;
    if setting("log_bin") == "OFF" {
        return Ok(());
    }

    // Every restart, even a clean one, rolls back the prepared branches that are missing from the binary log.
    require(
        setting("log_replica_updates") == "ON",
        "`log_replica_updates` is off, so a restart would roll back the prepared branches that this server received \
         as a replica; finish them with `synod database recover`, then enable the setting and restart the server",
    )?;
    let log = sqlx::raw_sql("SHOW BINARY LOG STATUS")
        .fetch_one(connection)
        .await?;
    for (column, option) in [
        ("Binlog_Do_DB", "binlog-do-db"),
        ("Binlog_Ignore_DB", "binlog-ignore-db"),
    ] {
        let databases = text(&log, column)?;
        if !databases.is_empty() {
            return Err(Invalid(format!(
                "the binary log is filtered (`{option} = {databases}`), and a restart rolls back the prepared \
                 branches that it omits; remove the option from the server's configuration"
            )));
        }
    }
    Ok(())
}

fn text<'row>(row: &'row MySqlRow, column: &str) -> Result<&'row str, sqlx::Error> {
    row.try_get_unchecked(column)
}

fn require(condition: bool, message: &str) -> Result<(), ResourceError> {
    condition.then_some(()).ok_or_else(|| Invalid(message.to_owned()))
}

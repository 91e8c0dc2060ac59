//! The SQL that begins and ends a local transaction around the application's work, for the library (T23) and for the
//! agent (T24). The folder `snapshots` has the resulting scripts.
//!
//! Every piece is empty or ends with a semicolon.
//!
//! A value that differs between transactions belongs in a query or in the arguments of `EXECUTE`. In a statement such as `SET`,
//! `CALL` or `DECLARE`, each value would get its own entry in `pg_stat_statements`, and evict one of the application's.

use synod_proto::ids::{BranchId, Gtid};

use super::role;
use super::termination::{DeadlineSettings, published_name};
use crate::stores::sql::ConnectionOwner::{self, Application, Library};
use crate::stores::sql::{
    BranchName, Isolation, SAVEPOINT, SqlConnection, SqlValue, SystemTables, release_sql,
    termination_delay_ms,
};

/// Keeps a connection of the library read-only outside its transactions, so that if the work rolls one back, further writes
/// fail. A startup parameter would hide that the server itself has become read-only, and poolers reject it.
const FORBID_OTHER_WRITES: &str = "SET default_transaction_read_only = on;";

/// Follows the begin script of a read-only route. The work cannot undo it, because that script has run a query.
pub(super) const FORBID_WRITES: &str = "SET TRANSACTION READ ONLY;";

/// Undoes [`forbid_commit`]. It fails if a statement has failed or the transaction has ended.
const PERMIT_COMMIT: &str = "CLOSE synod_open;";

/// An expression for whether the server is read-only, whatever the session has set.
pub(super) const IS_SERVER_READ_ONLY: &str = "set_config('default_transaction_read_only', NULL, true)";

/// Restores the login role, which `RESET ALL` does not do.
pub(super) const RESET_ROLE: &str = "RESET SESSION AUTHORIZATION; RESET ROLE;";

/// An expression for a new connection's [`restore_sql`](crate::stores::sql::PooledConnection::restore_sql). That
/// restores the login role, which may write the library's tables and must own a prepared branch, but first fires the
/// deferred triggers under the work's role. If the role is unchanged they are left to the commit, where a trigger's own
/// writes stay deferred too.
pub(super) const RESTORE_SQL: &str = "format('DO %L; RESET SESSION AUTHORIZATION; RESET ROLE;', \
     format('BEGIN IF current_user <> %L THEN SET CONSTRAINTS ALL IMMEDIATE; END IF; END', current_user))";

/// Gives each constraint its initial mode again, for which there is no statement. A name stands for all constraints of a
/// schema that have it, so this fails if their modes differ.
pub(super) const RESTORE_CONSTRAINTS: &str = "SET CONSTRAINTS ALL DEFERRED; DO $$ DECLARE one record; BEGIN \
     FOR one IN SELECT format('%s.%I', connamespace::regnamespace, conname) AS name, bool_or(condeferred) AS is_mixed \
     FROM pg_constraint WHERE condeferrable AND NOT pg_is_other_temp_schema(connamespace) \
     GROUP BY connamespace, conname HAVING NOT bool_and(condeferred) LOOP \
     IF one.is_mixed THEN RAISE 'a shared branch cannot continue, because only some deferrable constraints named % are \
     initially deferred; rename the others', one.name; END IF; \
     EXECUTE format('SET CONSTRAINTS %s IMMEDIATE', one.name); END LOOP; END $$;";

/// Runs the deferred constraints and triggers, so that they see the work's role and settings.
pub(super) const RUN_DEFERRED_CHECKS: &str = "SET CONSTRAINTS ALL IMMEDIATE;";

/// An expression that identifies a running server.
pub(super) const SERVER_FINGERPRINT: &str = "(date_part('epoch', pg_postmaster_start_time()) * 1000)::bigint";

/// The message by which the agent recognizes a failure of [`require_primary`].
pub(crate) const NOT_PRIMARY: &str = "the application is not connected to the writable primary that its agent uses, or that has just restarted";

/// Part of the error that `session_user` raises once the role has been dropped.
#[cfg(feature = "driver")]
pub(crate) const DROPPED_LOGIN: &str = "invalid role OID";

/// How long a changed setting lasts.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SettingScope {
    Transaction,
    Session,
}

/// The settings of a database from which its scripts are built.
pub(super) struct TransactionSql {
    pub(super) tables: SystemTables,
    /// The [role] that the logins share.
    pub(super) role: Option<String>,
    pub(super) deadline_settings: DeadlineSettings,
    /// See [`read_startup_settings`].
    pub(super) startup_settings: String,
    pub(super) lock_timeout_ms: u64,
    /// Whether the library's connections have settings from an `after_connect` callback.
    pub(super) has_custom_settings: bool,
}

impl TransactionSql {
    /// Begins a transaction that the work can neither commit, nor continue after a rollback.
    pub(super) fn begin(&self, owner: ConnectionOwner, left_ms: u64, gtid: Option<Gtid>) -> String {
        match owner {
            Library(isolation) => self.begin_on_own_connection(isolation, left_ms, gtid),
            // The driver has sent `BEGIN`. A session's setting would not work behind a pooler in transaction mode, so
            // the SDK forbids other writes, for example by making the driver's transactions read-only.
            //
            // This calls no routine of Synod's, because the session may have a role without access to them.
            Application(enlistment) => {
                let server = enlistment.fingerprint.server;
                let mut setup = vec![
                    self.set_time_limits(owner, left_ms, gtid),
                    lock_tag(enlistment.tag),
                ];
                setup.extend(gtid.map(|_| publish_snapshot(enlistment.tag)));
                format!(
                    "SET TRANSACTION READ WRITE; {} {}",
                    require_primary(server, &setup.join(", ")),
                    forbid_commit(owner)
                )
            }
        }
    }

    /// Returns whether the server is read-only.
    fn begin_on_own_connection(&self, isolation: Isolation, left_ms: u64, gtid: Option<Gtid>) -> String {
        // Without the commit, a `ROLLBACK` by the work would return to the shared role.
        let leave_role = if self.role.is_some() {
            "RESET ROLE; COMMIT AND CHAIN;"
        } else {
            ""
        };
        format!(
            "BEGIN ISOLATION LEVEL {}, READ WRITE; {leave_role} EXECUTE synod_begin ('{}', '{}', '{}'); {}",
            isolation.sql(),
            left_ms.min(self.lock_timeout_ms),
            published_name(left_ms, gtid, &self.deadline_settings.application_name),
            termination_delay_ms(left_ms),
            forbid_commit(Library(isolation))
        )
    }

    /// Sets the server's timeouts, and publishes the deadline.
    pub(super) fn limit_time(&self, owner: ConnectionOwner, left_ms: u64, gtid: Option<Gtid>) -> String {
        format!(
            "SELECT 1 WHERE concat({}) = '';",
            self.set_time_limits(owner, left_ms, gtid)
        )
    }

    /// Returns [`limit_time`](Self::limit_time) as a list of expressions.
    fn set_time_limits(&self, owner: ConnectionOwner, left_ms: u64, gtid: Option<Gtid>) -> String {
        let name = match owner {
            Library(_) => &self.deadline_settings.application_name,
            // The agent does not know the connection's id, and finds it by the tag.
            Application(enlistment) => &format!("{:x}", enlistment.tag),
        };
        let delay_ms = format!("'{}'", termination_delay_ms(left_ms));
        format!(
            "set_config('lock_timeout', '{}', true), set_config('application_name', '{}', true), {}",
            left_ms.min(self.lock_timeout_ms),
            published_name(left_ms, gtid, name),
            self.deadline_settings.set_timeouts(&delay_ms)
        )
    }

    /// Checks the last work, and permits the commit. It fails if a statement has failed or the transaction has ended, in
    /// which cases `COMMIT` and `PREPARE TRANSACTION` would report success.
    pub(super) fn end_work(
        &self,
        owner: ConnectionOwner,
        has_savepoint: bool,
        branch: Option<BranchId>,
    ) -> String {
        let check = format!("{} {PERMIT_COMMIT}", release_sql(has_savepoint));
        match owner {
            // The pool has checked the connection's login and server. The role is restored only if it has changed, and
            // the commit marker is a prepared statement of the session.
            Library(_) => check,
            // A script has no prepared statements, so it always sets the role. The function checks the tag and the
            // login, inserts a branch's commit marker, and raises `synchronous_commit`.
            Application(enlistment) => {
                let login = enlistment.fingerprint.login;
                let role = self
                    .role
                    .as_deref()
                    .map_or_else(|| "DEFAULT".to_owned(), role::quoted);
                let schema = self.tables.quoted_schema();
                let marker = branch.map_or_else(String::new, |branch| format!(", {}", marker_values(branch)));
                format!(
                    "{check} {RUN_DEFERRED_CHECKS} SET LOCAL role = {role}; \
                     SELECT 1 WHERE NOT {schema}.synod_finish_work({}, {login}{marker});",
                    enlistment.tag
                )
            }
        }
    }

    /// Returns a branch of the library to the login role. [`run_deferred_checks`](Self::run_deferred_checks) must follow.
    pub(super) fn leave_work_role(&self) -> String {
        match self.role {
            // The prepare would run the deferred triggers under the shared role.
            Some(_) => format!("{RUN_DEFERRED_CHECKS} {RESET_ROLE}"),
            None => "EXECUTE synod_leave_role;".to_owned(),
        }
    }

    /// Returns an expression that runs the deferred checks under the role that the work has left, if it had one. Otherwise
    /// they are left to the commit, where a trigger's own writes stay deferred too.
    fn run_deferred_checks(&self) -> String {
        self.tables.sql(
            "CASE WHEN current_setting('synod.work_role', true) <> '' THEN synod_run_deferred_checks() ELSE FALSE END",
        )
    }

    /// Inserts the commit marker on a connection of the library, runs the deferred checks of another role, raises
    /// `synchronous_commit`, and returns the nonce. That is a prepared statement, because parsing and planning it takes
    /// longer than running it.
    ///
    /// A connection's first branch defines the statement, which locks the table. Doing so on connect would
    /// make phase 2 wait for a `VACUUM FULL` that itself waits for a prepared branch.
    pub(super) fn insert_marker(&self, branch: BranchId, has_marker_statement: bool, nonce: u64) -> String {
        let definition = match has_marker_statement {
            true => String::new(),
            false => {
                let table = self.tables.sql("synod_branch");
                format!(
                    "PREPARE synod_marker AS INSERT INTO {table} VALUES ($1, $2, $3) RETURNING {}, \
                     {}, $4::bigint; ",
                    self.run_deferred_checks(),
                    set_durability(SettingScope::Transaction)
                )
            }
        };
        format!(
            "{definition}EXECUTE synod_marker ({}, {nonce});",
            marker_values(branch)
        )
    }

    /// Prepares a branch, after [`end_work`](Self::end_work) and its commit marker.
    pub(super) fn prepare(&self, owner: ConnectionOwner, name: &BranchName) -> String {
        let prepare = format!("PREPARE TRANSACTION '{}';", gid(name));
        match owner {
            Library(_) => {
                let set_role = self.set_role();
                format!(
                    "{set_role} {prepare} {} EXECUTE synod_reset; {set_role}",
                    self.reset_settings()
                )
            }
            Application(_) => prepare,
        }
    }

    /// Commits a handler's transaction, after [`end_work`](Self::end_work).
    pub(super) fn commit(&self, owner: ConnectionOwner) -> String {
        match owner {
            // Nothing after the commit may fail, as a statement would that the work has deallocated.
            Library(_) => format!(
                "{} COMMIT; {RESET_ROLE} {} {} {FORBID_OTHER_WRITES} {}",
                raise_durability(SettingScope::Transaction),
                self.reset_settings(),
                raise_durability(SettingScope::Session),
                self.set_role()
            ),
            Application(_) => "COMMIT;".to_owned(),
        }
    }

    /// Rolls back on a connection of the library. A rollback alone would not undo what the work set after its own
    /// `ROLLBACK`.
    pub(super) fn rollback(&self) -> String {
        format!(
            "ROLLBACK; {} EXECUTE synod_reset; {}",
            self.reset_settings(),
            self.set_role()
        )
    }

    fn set_role(&self) -> String {
        role::set_sql(self.role.as_deref())
    }

    /// Resets the settings after a transaction. A `SET` outlives even a branch that is rolled back after its vote.
    fn reset_settings(&self) -> String {
        // `RESET ALL` would undo the callback's settings.
        match self.has_custom_settings {
            true => String::new(),
            false => format!("RESET ALL;{}", self.startup_settings),
        }
    }
}

/// Returns the statements that must follow `RESET ALL` to restore the driver's startup parameters. There are none on a direct
/// connection. But PgBouncer applies those parameters with `SET`, so a reset would return to the server's time zone.
pub(super) async fn read_startup_settings(
    connection: &mut impl SqlConnection,
) -> Result<String, sqlx::Error> {
    let query = "SELECT coalesce(string_agg(format('SET %I = %L;', name, setting), ' '), '') FROM pg_settings \
                 WHERE name IN ('application_name', 'client_encoding', 'DateStyle', 'TimeZone') AND source = 'session'";
    let found = connection.run_script(query.to_owned()).await?;
    Ok(found.value().map_or("", SqlValue::text).to_owned())
}

/// Makes a new connection of the library read-only, and defines statements that each do the work of several:
/// - `synod_begin` is [`TransactionSql::limit_time`], and returns whether the server is read-only.
/// - `synod_leave_role` notes a role that the work has set, and restores the login's. It cannot run the deferred checks
///   itself, since that role may have no access to Synod's schema.
/// - `synod_reset` makes the session read-only and durable again, and restores the login role if it has changed. After
///   `DEALLOCATE ALL` it fails, and the connection is closed. Otherwise the driver's cached statements would keep failing.
pub(super) fn set_up_session(deadline_settings: &DeadlineSettings) -> String {
    let timeouts = deadline_settings.set_timeouts("$3");
    let durability = set_durability(SettingScope::Session);
    let has_other_role = "(current_user <> %1$L OR session_user <> %2$L)";
    let reset_role =
        "concat(set_config('session_authorization', NULL, false), set_config('role', NULL, false))";
    format!(
        "{FORBID_OTHER_WRITES} PREPARE synod_begin (text, text, text) AS SELECT {IS_SERVER_READ_ONLY}, \
         concat(set_config('lock_timeout', $1, true), set_config('application_name', $2, true), {timeouts}); \
         DO $do$ BEGIN \
         EXECUTE format($$PREPARE synod_leave_role AS SELECT set_config('synod.work_user', session_user, true), \
         set_config('synod.work_role', current_user, true), {reset_role} WHERE {has_other_role}$$, \
         current_user, session_user); \
         EXECUTE format($$PREPARE synod_reset AS SELECT 1 WHERE concat(set_config('default_transaction_read_only', 'on', \
         false), {durability}, CASE WHEN {has_other_role} THEN {reset_role} END) = ''$$, current_user, session_user); END $do$;"
    )
}

/// Returns an expression that makes commits wait for the disk and the synchronous standbys, whatever the URL, the role or the
/// work has set (T25). It keeps `remote_apply` if that is the current value or the session's default.
fn set_durability(scope: SettingScope) -> String {
    let is_local = scope == SettingScope::Transaction;
    format!(
        "set_config('synchronous_commit', CASE WHEN current_setting('synchronous_commit') = 'remote_apply' \
         OR set_config('synchronous_commit', NULL, true) = 'remote_apply' THEN 'remote_apply' ELSE 'on' END, {is_local})"
    )
}

/// Returns [`set_durability`] as a statement without rows.
pub(super) fn raise_durability(scope: SettingScope) -> String {
    format!("SELECT 1 WHERE {} = '';", set_durability(scope))
}

/// Checks the work so far, and protects it from the next guard or handler. With `setup`, that is another handler: the
/// deferred checks run, the role and the settings are reset, and then `setup` runs.
pub(super) fn next_work(has_savepoint: bool, setup: Option<&str>) -> String {
    let reset = setup.map_or_else(String::new, |setup| {
        format!("{RUN_DEFERRED_CHECKS} {RESET_ROLE} RESET ALL; {setup}")
    });
    format!("{} {reset} {SAVEPOINT}", release_sql(has_savepoint))
}

/// Returns the name under which the server lists a prepared branch.
pub(super) fn gid(name: &BranchName) -> String {
    format!("{}_{}", name.global, name.branch)
}

/// Declares a cursor whose query fails. `COMMIT` runs that query, so the work cannot commit while the cursor is open.
pub(super) fn forbid_commit(owner: ConnectionOwner) -> String {
    let remedy = match owner {
        Library(_) => "a nested `begin`",
        Application(_) => "a savepoint",
    };
    format!(
        "DECLARE synod_open CURSOR WITH HOLD FOR \
         SELECT current_setting('synod: the work may not end its local transaction, use {remedy}');"
    )
}

/// Returns an expression that marks the transaction with a tag, so that the `end` script of another scope fails in it.
/// `application_name` has the tag too, and is faster to check, but only the lock survives a `RESET ALL` by the work.
fn lock_tag(tag: u64) -> String {
    format!("pg_try_advisory_xact_lock_shared({tag})")
}

/// Returns an expression that locks the negative of a branch's tag if the branch has a snapshot for all its reads.
fn publish_snapshot(tag: u64) -> String {
    format!(
        "CASE WHEN current_setting('transaction_isolation') IN ('repeatable read', 'serializable') \
         THEN pg_try_advisory_xact_lock_shared(-{tag}) END"
    )
}

/// Returns a query that has a row if the branch has run [`publish_snapshot`] with effect.
#[cfg(feature = "driver")]
pub(super) fn find_snapshot(tag: u64) -> String {
    format!(
        "SELECT 1 FROM pg_catalog.pg_lock_status() WHERE locktype = 'advisory' \
         AND (classid::bigint << 32 | objid::bigint) = -{tag}"
    )
}

/// Checks the work of an application's read-only route. It repeats the check of the tag in `synod_finish_work`, because such
/// a route needs no access to Synod's routines.
#[cfg(feature = "driver")]
pub(super) fn end_read_only_work(tag: u64) -> String {
    format!(
        "{PERMIT_COMMIT} SELECT current_setting('synod: this connection belongs to another scope, run the end script where \
         its begin script ran') WHERE CASE WHEN split_part(current_setting('application_name'), ' ', 2) <> '{tag:x}' \
         THEN NOT EXISTS (SELECT FROM pg_catalog.pg_lock_status() WHERE pid = pg_backend_pid() AND locktype = 'advisory' \
         AND (classid::bigint << 32 | objid::bigint) = {tag}) END;"
    )
}

fn marker_values(branch: BranchId) -> String {
    let gtid = u128::from_be_bytes(branch.gtid.to_bytes());
    let call = branch.call.0.cast_signed();
    let execution = branch.execution.0.cast_signed();
    // An `E` string means the same whatever the branch has set `standard_conforming_strings` to.
    format!("E'\\\\x{gtid:032x}', {call}, {execution}")
}

/// Fails on a former primary that is still running. Work there would read stale rows, and its writes would be lost.
///
/// `READ WRITE` overrides `default_transaction_read_only`. The SDK may have turned that on for its session, so this reads
/// the server's value by resetting it for the transaction.
///
/// Also fails, with `DROPPED_LOGIN`, in a session that has outlived its login. That has lost its privileges, and its pool
/// would keep it.
///
/// Otherwise it evaluates the expressions in `setup`, which saves a statement.
fn require_primary(server: i64, setup: &str) -> String {
    format!(
        "SELECT current_setting('synod: {NOT_PRIMARY}') WHERE {SERVER_FINGERPRINT} <> {server} \
         OR set_config('default_transaction_read_only', NULL, true)::bool OR session_user IS NULL \
         OR concat({setup}) = '';"
    )
}

#[cfg(all(test, feature = "agent"))]
mod tests {
    use synod_snapshots::assert_snapshot;

    use super::super::dialect::DIALECT;
    use super::*;
    use crate::stores::sql::script_samples::{ENLISTMENT, LEFT_MS, branch, branch_name, list, list_scripts};

    fn sample() -> TransactionSql {
        let timeouts = [
            "idle_in_transaction_session_timeout",
            "tcp_user_timeout",
            "transaction_timeout",
        ];
        TransactionSql {
            tables: SystemTables::new(&DIALECT, "synod", "synod"),
            deadline_settings: DeadlineSettings {
                timeouts: timeouts.map(|name| (name.to_owned(), 0)).into(),
                application_name: "shop".to_owned(),
            },
            role: None,
            startup_settings: String::new(),
            lock_timeout_ms: 5000,
            has_custom_settings: false,
        }
    }

    #[test]
    fn agent_scripts_on_postgres() {
        let sql = sample();
        let read_only = sql.read_only_scripts(ENLISTMENT, branch());
        let branch = sql.branch_scripts(ENLISTMENT, branch(), &branch_name());
        let listing = list_scripts(branch, read_only, |record| {
            sql.handler_scripts(ENLISTMENT, record)
        });
        assert_snapshot!(listing);
    }

    #[test]
    fn library_scripts_on_postgres() {
        let sql = sample();
        let owner = Library(Isolation::ReadCommitted);
        let prepare = [
            sql.end_work(owner, false, Some(branch())),
            sql.leave_work_role(),
            sql.insert_marker(branch(), false, 3333),
            sql.prepare(owner, &branch_name()),
        ];
        let timeouts = sql.limit_time(owner, LEFT_MS, None);
        let listing = [
            list("A new connection", &[set_up_session(&sql.deadline_settings)]),
            list(
                "A branch: before the work",
                &[sql.begin(owner, LEFT_MS, Some(branch().gtid))],
            ),
            list("A branch: after the work", &[prepare.concat()]),
            list(
                "A handler: before its record and its work",
                &[sql.begin(owner, LEFT_MS, None)],
            ),
            list(
                "Between two handlers of a batch",
                &[next_work(true, Some(&timeouts))],
            ),
            list(
                "A handler: after the work",
                &[sql.end_work(owner, false, None), sql.commit(owner)],
            ),
            list("After a failure", &[sql.rollback()]),
        ];
        assert_snapshot!(listing.concat());
    }
}

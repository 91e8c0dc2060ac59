//! The SQL that begins and ends a local transaction around the application's work, for the library (T23) and for the
//! agent (T24). The folder `snapshots` has the resulting scripts.
//!
//! An SDK may have to send the statements one at a time, because drivers reject several by default. The library joins
//! them with [`script`].

use synod_proto::ids::BranchId;

use super::dialect::DIALECT;
use super::flavor::Flavor;
use super::server::{IS_READ_ONLY, LOCK_TIMEOUTS, set_lock_timeouts};
use super::{termination, xid};
use crate::stores::sql::ConnectionOwner::{self, Application, Library};
use crate::stores::sql::{
    BranchName, Enlistment, Fingerprint, SAVEPOINT, SystemTables, insert_marker_if_sql, insert_marker_sql,
    release_sql,
};

/// The messages by which the agent recognizes two failed checks, since all checks have the same error number.
pub(crate) const READ_ONLY_SERVER: &str =
    "the application is connected to a read-only server; connect to the primary";
pub(crate) const OTHER_SERVER: &str =
    "the application and its agent are connected to different servers; give both the same";

/// Holds during all work. If the server rolls a transaction back without reporting it, the later statements would
/// otherwise commit on their own (E10). In an XA transaction, the server rejects turning autocommit on.
///
/// A read-only session is no substitute: MySQL 9.6 still commits the first statement after such a rollback.
const NO_AUTOCOMMIT: &str = "autocommit = 0";

/// Undoes [`NO_AUTOCOMMIT`]. Otherwise the next query would begin a transaction that is never ended.
pub(super) const AUTOCOMMIT: &str = "SET autocommit = 1";

/// Begins a handler's transaction in a session that is otherwise read-only. A deadlock rolls the transaction back, and
/// sqlx may begin and commit one of its own. Neither that nor the handler's later statements can then write.
const FORBID_OTHER_WRITES: &str = "SET SESSION TRANSACTION READ ONLY; START TRANSACTION READ WRITE";

/// Undoes [`NO_AUTOCOMMIT`] and [`FORBID_OTHER_WRITES`].
const ALLOW_OTHER_WRITES: &str = "SET autocommit = 1; SET SESSION TRANSACTION READ WRITE";

/// The session variables that change what a statement does, by the type of their value. The server has no statement that
/// resets them all.
const TEXT_VARIABLES: [&str; 7] = [
    "sql_mode",
    "time_zone",
    "character_set_client",
    "character_set_results",
    "collation_connection",
    "lc_time_names",
    "completion_type",
];
const NUMBER_VARIABLES: [&str; 10] = [
    "sql_safe_updates",
    "sql_select_limit",
    "max_join_size",
    "max_sort_length",
    "default_week_format",
    "sql_auto_is_null",
    "auto_increment_increment",
    "auto_increment_offset",
    "div_precision_increment",
    "group_concat_max_len",
];

/// An expression for the number that identifies the login. Like `KILL`, it ignores the client's host.
pub(super) const LOGIN_FINGERPRINT: &str = "CAST(CRC32(SUBSTRING_INDEX(USER(), '@', 1)) AS SIGNED)";

/// The settings of a database from which its scripts are built.
pub(super) struct TransactionSql {
    pub(super) flavor: Flavor,
    /// Whether the server had `innodb_native_foreign_keys` when the database was opened.
    pub(super) has_foreign_key_setting: bool,
    pub(super) tables: SystemTables,
    /// Whether this process can kill the connections of other logins.
    pub(super) is_role_shared: bool,
    /// In seconds, the server's unit.
    pub(super) lock_timeout: u64,
}

/// A condition without which a script must fail.
pub(super) struct SessionCheck {
    condition: String,
    /// The error's message, which must not have a comma.
    problem: &'static str,
}

impl SessionCheck {
    fn new(condition: impl Into<String>, problem: &'static str) -> Self {
        let condition = condition.into();
        Self { condition, problem }
    }
}

impl TransactionSql {
    /// Begins an XA transaction, in which the server rejects `COMMIT`, `ROLLBACK`, DDL, and every statement after a
    /// deadlock.
    pub(super) fn begin_branch(
        &self,
        owner: ConnectionOwner,
        left_ms: u64,
        branch: BranchId,
        name: &BranchName,
    ) -> Vec<String> {
        let mut statements = self.set_up_session(owner, left_ms, Some(branch));
        statements.push(format!("XA START {}", xid(name)));
        statements
    }

    /// Like [`begin_branch`](Self::begin_branch), for a read-only route. The server also rejects writes.
    pub(super) fn begin_read_only(
        &self,
        owner: ConnectionOwner,
        left_ms: u64,
        branch: BranchId,
        name: &BranchName,
    ) -> Vec<String> {
        let mut statements = self.set_up_session(owner, left_ms, Some(branch));
        // This applies only to the next transaction.
        statements.push("SET TRANSACTION READ ONLY".to_owned());
        statements.push(format!("XA START {}", xid(name)));
        statements
    }

    /// Begins the transaction of a message's or a barrier's handler.
    pub(super) fn begin_handler(&self, owner: ConnectionOwner, left_ms: u64) -> Vec<String> {
        let mut statements = self.set_up_session(owner, left_ms, None);
        match owner {
            // The server does not reject statements that commit, but the savepoint reveals them.
            Library(_) => statements.extend([FORBID_OTHER_WRITES.to_owned(), SAVEPOINT.to_owned()]),
            // Drivers and ORMs send `COMMIT` on their own, so the server must reject it. On MariaDB, this
            // needs `recover_handlers`.
            Application(enlistment) => statements.push(format!("XA START {}", handler_xid(enlistment.tag))),
        }
        statements
    }

    /// Sets the timeouts, turns autocommit off, and publishes the deadline.
    fn set_up_session(&self, owner: ConnectionOwner, left_ms: u64, branch: Option<BranchId>) -> Vec<String> {
        let deadline = termination::publish_deadline_sql(self.flavor, owner, left_ms, branch);
        match owner {
            // The pool has checked the connection's server and settings, and has given it an id.
            Library(isolation) => vec![
                format!("{}, {NO_AUTOCOMMIT}, {deadline}", self.reset_settings(left_ms)),
                format!(
                    "SET SESSION TRANSACTION ISOLATION LEVEL {}, READ WRITE",
                    isolation.sql()
                ),
            ],
            Application(enlistment) => {
                let assignments = [
                    require(&self.session_checks(enlistment, branch.is_some())),
                    format!("@synod.id = {}", enlistment.tag),
                    self.assign_changed_variables(|name| format!("@synod.{name} = @@{name}")),
                    format!("@synod.server = {}", enlistment.fingerprint.server),
                ];
                // This follows the deadline, which releases all earlier locks.
                let isolation = branch.map_or_else(String::new, |_| self.publish_isolation(enlistment.tag));
                // If one of the checks fails, nothing is assigned.
                vec![format!(
                    "SET {}, {}, {NO_AUTOCOMMIT}, {deadline}{isolation}",
                    assignments.join(", "),
                    self.limit_lock_waits(left_ms)
                )]
            }
        }
    }

    /// Returns one assignment for each variable that [`set_up_session`](Self::set_up_session) changes. An application's
    /// connection gets its own values back afterwards.
    fn assign_changed_variables(&self, assignment: fn(&str) -> String) -> String {
        let others = ["autocommit", "net_write_timeout"];
        let names = [&LOCK_TIMEOUTS, &others, self.flavor.idle_timeouts()].concat();
        Vec::from_iter(names.into_iter().map(assignment)).join(", ")
    }

    /// Returns a further assignment, which takes the [`snapshot_lock`] if the session's level is above `READ COMMITTED`.
    fn publish_isolation(&self, tag: u64) -> String {
        let level = match self.flavor {
            Flavor::MySql => "@@transaction_isolation",
            // That name exists only since 11.1.
            Flavor::MariaDb => "@@tx_isolation",
        };
        format!(
            ", @synod.unused = IF({level} IN ('REPEATABLE-READ', 'SERIALIZABLE'), GET_LOCK('{}', 0), 0)",
            snapshot_lock(tag)
        )
    }

    fn session_checks(&self, enlistment: Enlistment, is_branch: bool) -> Vec<SessionCheck> {
        let Fingerprint { login, server } = enlistment.fingerprint;
        let mut checks = vec![writable_server(), same_server(server), logged_session()];
        if !self.is_role_shared {
            checks.push(same_login(login));
        }
        match self.flavor {
            Flavor::MariaDb => checks.push(undo_records()),
            Flavor::MySql if is_branch => checks.push(durable_branch()),
            Flavor::MySql => {}
        }
        checks.extend(self.has_foreign_key_setting.then(native_foreign_keys));
        checks
    }

    /// Sets the default database, the lock timeouts and the constraint checks on a connection of the library, where earlier
    /// work may have changed them. Further assignments may follow.
    pub(super) fn reset_settings(&self, left_ms: u64) -> String {
        // On MySQL, assigning `DEFAULT` would turn a check off.
        format!(
            "USE {}; SET SESSION {}, foreign_key_checks = @@GLOBAL.foreign_key_checks, unique_checks = 1",
            self.tables.quoted_schema(),
            self.limit_lock_waits(left_ms)
        )
    }

    fn limit_lock_waits(&self, left_ms: u64) -> String {
        set_lock_timeouts(self.lock_timeout.min(left_ms.div_ceil(1000)))
    }

    /// Fails if the work's savepoint is gone, or if the server may have undone some of its writes.
    pub(super) fn check_work(&self, has_savepoint: bool) -> Vec<String> {
        let mut statements = Vec::new();
        if has_savepoint {
            statements.push(release_sql(true).to_owned());
        }
        if self.flavor == Flavor::MariaDb {
            statements.push(format!("SET {}", require(&[undo_records()])));
        }
        statements
    }

    fn insert_marker(&self, owner: ConnectionOwner, marker: BranchId) -> String {
        self.tables.sql(&match owner {
            Library(_) => insert_marker_sql(&DIALECT, marker),
            // In any other session, such as one that a driver has reopened, the marker would commit on its own.
            Application(enlistment) => {
                insert_marker_if_sql(&DIALECT, marker, &format!("@synod.id = {}", enlistment.tag))
            }
        })
    }

    /// Inserts the commit marker and prepares a branch, after [`check_work`](Self::check_work).
    pub(super) fn prepare(&self, owner: ConnectionOwner, branch: BranchId, name: &BranchName) -> Vec<String> {
        let marker = self.insert_marker(owner, branch);
        let end = format!("XA END {}", xid(name));
        let prepare = format!("XA PREPARE {}", xid(name));
        let withdraw = self.withdraw_deadline(owner);
        match (owner, self.flavor) {
            // The deadline is withdrawn after the marker, because the branch stays open if its insertion fails.
            //
            // A warning means that the branch has modified an Aria table, which cannot be rolled back. Neither server
            // warns about other non-transactional engines, so those are checked when the database is opened.
            (Library(_), flavor) => {
                let mut statements = vec![marker, withdraw, end, prepare, "SHOW WARNINGS".to_owned()];
                // On MariaDB, the library keeps the connection for phase 2.
                statements.extend(flavor.detaches_on_prepare().then(|| AUTOCOMMIT.to_owned()));
                statements
            }
            (Application(_), Flavor::MySql) => vec![marker, end, prepare, withdraw],
            // MariaDB detaches the branch only in the mode for replaying a binary log. Closing the connection instead can
            // lose the branch, because its commit would race with that. `ROLLBACK` fails if it is still attached.
            (Application(_), Flavor::MariaDb) => vec![
                marker,
                end,
                format!("SET STATEMENT pseudo_slave_mode = 1 FOR {prepare}"),
                "ROLLBACK AND NO CHAIN NO RELEASE".to_owned(),
                withdraw,
            ],
        }
    }

    /// Commits a handler's transaction, after [`check_work`](Self::check_work) and [`record_handler`].
    pub(super) fn commit(&self, owner: ConnectionOwner) -> Vec<String> {
        match owner {
            Library(_) => vec![
                "COMMIT".to_owned(),
                ALLOW_OTHER_WRITES.to_owned(),
                self.withdraw_deadline(owner),
            ],
            Application(enlistment) => {
                let xid = handler_xid(enlistment.tag);
                vec![
                    format!("XA END {xid}"),
                    format!("XA COMMIT {xid} ONE PHASE"),
                    self.withdraw_deadline(owner),
                ]
            }
        }
    }

    /// Rolls back a branch or a handler on a connection of the library.
    pub(super) fn rollback(&self, branch: Option<&BranchName>) -> String {
        let rollback = match branch {
            // `XA END` fails after a deadlock. The connection is then closed, which rolls back too.
            Some(name) => format!("XA END {}; {}", xid(name), rollback_ended_branch(name)),
            None => format!("ROLLBACK; {ALLOW_OTHER_WRITES};"),
        };
        format!("{rollback} {};", termination::withdraw_sql(self.flavor))
    }

    /// After this statement, the connection is no longer terminated for its transaction.
    pub(super) fn withdraw_deadline(&self, owner: ConnectionOwner) -> String {
        match owner {
            Library(_) => termination::withdraw_sql(self.flavor),
            Application(_) => format!(
                "SET SESSION {}, @synod.id = NULL, @synod.gtid = _binary '', @synod.unused = RELEASE_ALL_LOCKS()",
                self.assign_changed_variables(|name| format!("{name} = @synod.{name}"))
            ),
        }
    }
}

/// Returns the name of the lock that an application's branch holds if its first read takes a snapshot for all later ones.
pub(super) fn snapshot_lock(tag: u64) -> String {
    format!("synod.snapshot.{tag}")
}

/// Rolls back a branch after `XA END` or `XA PREPARE`.
pub(super) fn rollback_ended_branch(name: &BranchName) -> String {
    format!("XA ROLLBACK {}; {AUTOCOMMIT};", xid(name))
}

/// Runs the update that records a handler as applied, and fails unless it counts this many rows. They were written before
/// the work, so they show that the earlier writes still exist.
pub(super) fn record_handler(update: String, row_count: usize) -> [String; 2] {
    let has_row = SessionCheck::new(
        format!("ROW_COUNT() >= {row_count}"),
        "the earlier writes of this handler were undone; keep unique_checks on and delete no row of Synod",
    );
    [update, format!("SET {}", require(&[has_row]))]
}

/// Joins statements for one round trip. The result is empty or ends with a semicolon.
pub(super) fn script(statements: &[String]) -> String {
    let terminate = |statement: &String| format!("{};", statement.trim_end_matches(';'));
    Vec::from_iter(statements.iter().map(terminate)).join(" ")
}

/// Returns an expression for a new connection's [`restore_sql`](crate::stores::sql::PooledConnection::restore_sql),
/// which restores its role and its variables. MariaDB executes the comments that start with `M!`, and MySQL the others.
///
/// It also enables both constraint checks. Without them, InnoDB loads an empty table without undo records.
pub(super) fn restore_sql() -> String {
    let texts = TEXT_VARIABLES.map(|name| format!("', {name} = ', QUOTE(@@{name}), "));
    let numbers = NUMBER_VARIABLES.map(|name| format!("', {name} = ', @@{name}, "));
    format!(
        "CONCAT('SET timestamp = DEFAULT, foreign_key_checks = 1, unique_checks = 1', {}{} \
         /*M! ', check_constraint_checks = ', @@check_constraint_checks, ', max_statement_time = ', @@max_statement_time, \
         '; SET ROLE ', COALESCE(CONCAT('`', REPLACE(CURRENT_ROLE(), '`', '``'), '`'), 'NONE'), */ \
         /*!80400 ', max_execution_time = ', @@max_execution_time, '; SET ROLE ', CURRENT_ROLE(), */ ';')",
        texts.concat(),
        numbers.concat()
    )
}

/// Returns an expression for the number that identifies the server.
pub(super) fn server_fingerprint() -> String {
    format!(
        "CAST(CONV(LEFT(SHA2({}, 256), 15), 16, 10) AS SIGNED)",
        DIALECT.server
    )
}

pub(super) fn handler_xid(tag: u64) -> String {
    format!("'synod_{tag:x}'")
}

/// `XA START` succeeds on a read-only server, and an administrator's login could even write there.
fn writable_server() -> SessionCheck {
    SessionCheck::new(format!("NOT {IS_READ_ONLY}"), READ_ONLY_SERVER)
}

/// No agent would look for a branch that is prepared in a copy of the database (T11). A session computes the fingerprint
/// only until it has passed this check.
fn same_server(fingerprint: i64) -> SessionCheck {
    SessionCheck::new(
        format!(
            "@synod.server <=> {fingerprint} OR {} = {fingerprint}",
            server_fingerprint()
        ),
        OTHER_SERVER,
    )
}

/// The agent could not kill the connection of another login (T24).
fn same_login(fingerprint: i64) -> SessionCheck {
    SessionCheck::new(
        format!("{LOGIN_FINGERPRINT} = {fingerprint}"),
        "the application and its agent have different logins; give both the same or give the agent a shared role (SYNOD_ROLE)",
    )
}

/// No replica would receive the session's writes, and a restart of MySQL would roll back its prepared branches. Only an
/// administrator could override the setting.
fn logged_session() -> SessionCheck {
    SessionCheck::new(
        "@@sql_log_bin OR NOT @@log_bin",
        "a restart or a failover could lose the writes of this session; turn on sql_log_bin",
    )
}

/// Without this setting, MySQL could lose a prepared branch.
fn durable_branch() -> SessionCheck {
    SessionCheck::new(
        "@@xa_detach_on_prepare",
        "this session could lose a prepared branch; turn on xa_detach_on_prepare",
    )
}

/// The server may have restarted since the agent checked it (E10). After a failover, it may also be older than 9.6.
fn native_foreign_keys() -> SessionCheck {
    SessionCheck::new(
        "TRUE /*!90600 AND @@innodb_native_foreign_keys */",
        "this server hides lock errors in cascades; restart it with innodb_native_foreign_keys = ON",
    )
}

/// With both constraint checks off, MariaDB loads an empty table without undo records. A duplicate key then silently undoes
/// all earlier writes, even with `INSERT IGNORE`.
fn undo_records() -> SessionCheck {
    SessionCheck::new(
        "@@unique_checks OR @@foreign_key_checks",
        "MariaDB can silently undo writes while both unique_checks and foreign_key_checks are off; turn one on",
    )
}

/// Returns an assignment that has no effect if all conditions hold. Otherwise it fails with error 1231, and the server
/// quotes the first problem. The checks share it, because MariaDB runs each assignment in a compound statement separately.
fn require(checks: &[SessionCheck]) -> String {
    let failures = Vec::from_iter(checks.iter().map(|SessionCheck { condition, problem }| {
        format!("WHEN ({condition}) IS NOT TRUE THEN 'synod: {problem}'")
    }));
    format!("sql_mode = CASE {} ELSE @@sql_mode END", failures.join(" "))
}

#[cfg(all(test, feature = "agent"))]
mod tests {
    use synod_snapshots::assert_snapshot;

    use super::*;
    use crate::stores::sql::Isolation;
    use crate::stores::sql::script_samples::{ENLISTMENT, LEFT_MS, branch, branch_name, list, list_scripts};

    #[test]
    fn agent_scripts_on_mysql() {
        assert_snapshot!(agent_scripts(Flavor::MySql));
    }

    #[test]
    fn agent_scripts_on_mariadb() {
        assert_snapshot!(agent_scripts(Flavor::MariaDb));
    }

    #[test]
    fn library_scripts_on_mysql() {
        assert_snapshot!(library_scripts(Flavor::MySql));
    }

    #[test]
    fn library_scripts_on_mariadb() {
        assert_snapshot!(library_scripts(Flavor::MariaDb));
    }

    fn sample(flavor: Flavor) -> TransactionSql {
        TransactionSql {
            flavor,
            has_foreign_key_setting: flavor == Flavor::MySql,
            tables: SystemTables::new(&DIALECT, "shop", "`shop`"),
            is_role_shared: false,
            lock_timeout: 5,
        }
    }

    fn agent_scripts(flavor: Flavor) -> String {
        let sql = sample(flavor);
        let read_only = sql.read_only_scripts(ENLISTMENT, branch(), &branch_name());
        let branch = sql.branch_scripts(ENLISTMENT, branch(), &branch_name());
        list_scripts(branch, read_only, |record| {
            sql.handler_scripts(ENLISTMENT, record)
        })
    }

    fn library_scripts(flavor: Flavor) -> String {
        let sql = sample(flavor);
        let owner = Library(Isolation::ReadCommitted);
        let name = branch_name();
        let restore = "/* Restores the role and the variables that the new connection had */;";
        let check = |has_savepoint| script(&sql.check_work(has_savepoint)) + restore;
        let record = script(&record_handler(
            "/* Updates the row in synod_inbox or synod_barrier */".to_owned(),
            1,
        ));
        let listing = [
            list(
                "A branch: before the work",
                &[script(&sql.begin_branch(owner, LEFT_MS, branch(), &name))],
            ),
            list(
                "A branch: after the work",
                &[check(false), script(&sql.prepare(owner, branch(), &name))],
            ),
            list("A branch: after a failure", &[sql.rollback(Some(&name))]),
            list(
                "A handler: before its record and its work",
                &[script(&sql.begin_handler(owner, LEFT_MS))],
            ),
            list(
                "A handler: after the work",
                &[check(true) + &record, script(&sql.commit(owner))],
            ),
            list("A handler: after a failure", &[sql.rollback(None)]),
        ];
        listing.concat()
    }
}

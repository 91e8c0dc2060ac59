//! The [agent's scripts](crate::stores::sql::scripts) on MySQL and MariaDB. Each string is one statement, because drivers
//! reject several by default. They change the session, so the application closes its connection after any error.

use synod_proto::ids::{BranchId, UnixMillis};

use super::messages::DIALECT;
use super::{MySqlDatabase, termination, xid};
use crate::inbox::Delivery;
use crate::resource::{BranchContext, ResourceError};
use crate::stores::sql::scripts::{Enlistment, Record, RecordSql, ScriptStore, Scripts};
use crate::stores::sql::{BranchName, DEDUP_TIME_COLUMNS, SqlValue, insert_marker_sql};

/// The session settings without which MySQL could lose a prepared branch.
const KEEPS_BRANCH: &str = "TRUE /*!80400 AND @@xa_detach_on_prepare AND (@@sql_log_bin OR NOT @@log_bin) */";

fn name(text: &str) -> SqlValue {
    text.as_bytes().into()
}

fn server_sql() -> String {
    format!(
        "CAST(CONV(LEFT(SHA2({}, 256), 15), 16, 10) AS SIGNED)",
        DIALECT.server
    )
}

/// Returns an assignment that has no effect if the condition holds. Otherwise it fails, and the server quotes `problem`,
/// which must not have a comma.
fn require(condition: &str, problem: &str) -> String {
    format!("sql_mode = IF({condition}, @@sql_mode, 'synod: {problem}')")
}

/// See `REQUIRE_CHECKS` of the library's own transactions.
fn require_checks() -> String {
    require(
        "TRUE /*M! AND (@@unique_checks OR @@foreign_key_checks) */",
        "MariaDB can silently undo writes while both unique_checks and foreign_key_checks are off; turn one on",
    )
}

impl MySqlDatabase {
    fn begin_sql(
        &self,
        Enlistment {
            tag,
            fingerprint,
            left_ms,
        }: Enlistment,
        branch: Option<BranchId>,
    ) -> Vec<String> {
        let is_same_server = require(
            &format!("{} = {}", server_sql(), fingerprint[1]),
            "the application and its agent are connected to different servers",
        );
        vec![
            format!(
                "SET {is_same_server}, {}, @synod.id = {tag}, @synod.lock_timeout = @@innodb_lock_wait_timeout",
                require_checks()
            ),
            format!(
                "SET SESSION innodb_lock_wait_timeout = {}, {}",
                self.inner.lock_timeout.min(left_ms.div_ceil(1000)),
                termination::publish_deadline_sql(self.inner.flavor, left_ms, branch)
            ),
        ]
    }

    /// Returns the statement that restores the session. The connection can no longer be terminated by its tag.
    fn restore_sql(&self) -> String {
        format!(
            "SET SESSION innodb_lock_wait_timeout = @synod.lock_timeout, {}, net_write_timeout = DEFAULT, \
             @synod.gtid = _binary '', @synod.unused = RELEASE_ALL_LOCKS()",
            self.inner.flavor.clear_idle_timeout_sql()
        )
    }
}

#[tonic::async_trait]
impl ScriptStore for MySqlDatabase {
    fn engine(&self) -> &'static str {
        "mysql"
    }

    /// The login does not matter: the scripts name the agent's database, and any role can finish a branch.
    async fn fingerprint(&self) -> Result<[i64; 2], ResourceError> {
        self.inner
            .sql_store
            .read_fingerprint(format!("SELECT 0, {}", server_sql()))
            .await
    }

    fn branch_scripts(
        &self,
        enlistment: Enlistment,
        context: &BranchContext,
    ) -> Result<Scripts, ResourceError> {
        let store = &self.inner.sql_store;
        store.admit(context)?;
        let mut name = BranchName::new(store.identity().resource, context);
        name.branch = format!("{}_{:x}", name.branch, enlistment.tag);
        let (xid, mut begin) = (xid(&name), self.begin_sql(enlistment, Some(context.branch)));
        begin[0] += &format!(
            ", {}",
            require(KEEPS_BRANCH, "turn on xa_detach_on_prepare and sql_log_bin")
        );
        begin.push(format!("XA START {xid}"));
        let marker = store.tables.sql(&insert_marker_sql(&DIALECT, context.branch));
        let (end, prepare) = (format!("XA END {xid}"), format!("XA PREPARE {xid}"));
        let end = match self.inner.flavor.detaches_on_prepare() {
            true => vec![marker, end, prepare, self.restore_sql()],
            // MariaDB detaches the branch only in the mode for replaying a binary log. Closing the connection instead can
            // lose the branch, because its commit would race with that. `ROLLBACK` fails if it is still attached.
            false => vec![
                format!("SET STATEMENT foreign_key_checks = 1, unique_checks = 1 FOR {marker}"),
                end,
                format!("SET {}, pseudo_slave_mode = 1", require_checks()),
                prepare,
                "ROLLBACK AND NO CHAIN NO RELEASE".to_owned(),
                format!("{}, pseudo_slave_mode = 0", self.restore_sql()),
            ],
        };
        Ok(Scripts { begin, end })
    }

    /// XA with one phase, because it rejects `COMMIT` and DDL, and every statement after a deadlock.
    fn handler_scripts(&self, enlistment: Enlistment, record: Record<'_>) -> Scripts {
        let tables = &self.inner.sql_store.tables;
        let RecordSql {
            insert,
            is_row,
            mut condition,
            update,
            ..
        } = self.inner.sql_store.record_sql(record, name);
        let (replaced, update) = match update {
            Some(update) => ("state = state".to_owned(), update),
            None => {
                condition =
                    format!("NOT (SELECT is_applied FROM synod_inbox WHERE {is_row}) AND {condition}");
                let columns = ["digest"].into_iter().chain(DEDUP_TIME_COLUMNS.split(", "));
                let replaced = Vec::from_iter(columns.map(|column| format!("{column} = VALUES({column})")));
                (
                    replaced.join(", "),
                    format!("UPDATE synod_inbox SET is_applied = TRUE WHERE {is_row}"),
                )
            }
        };
        let (xid, mut begin) = (
            format!("'synod_{:x}'", enlistment.tag),
            self.begin_sql(enlistment, None),
        );
        begin.extend([
            format!("XA START {xid}"),
            tables.sql(&format!("{insert} ON DUPLICATE KEY UPDATE {replaced}")),
            // Fails with error 1242. The agent then finds the reason in the row.
            tables.sql(&format!("SELECT IF({condition}, 0, (SELECT 1 UNION SELECT 2))")),
        ]);
        let has_row = require(
            "ROW_COUNT() > 0",
            "the server has undone the earlier writes of this handler",
        );
        let end = vec![
            tables.sql(&update),
            format!("SET {has_row}, {}", require_checks()),
            format!("XA END {xid}"),
            format!("XA COMMIT {xid} ONE PHASE"),
            self.restore_sql(),
        ];
        Scripts { begin, end }
    }

    async fn find_applied(
        &self,
        inbox: &str,
        delivery: &Delivery,
    ) -> Result<(Option<u64>, UnixMillis), ResourceError> {
        let store = &self.inner.sql_store;
        store
            .find_applied(
                store.record_sql(Record::Message(inbox, delivery), name),
                "is_applied",
            )
            .await
    }

    async fn terminate(&self, tag: u64) -> Result<bool, ResourceError> {
        let kill = format!("{}; SELECT 1", termination::kill_sql(tag));
        Ok(!self.inner.sql_store.run_check(kill).await?.rows.is_empty())
    }
}

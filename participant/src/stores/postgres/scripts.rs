//! The [scripts](crate::stores::sql::scripts) on PostgreSQL. Nothing outlives the transaction, so they
//! also work behind a pooler in transaction mode.

use std::collections::BTreeMap;
use std::time::Duration;

use synod_proto::ids::{BranchId, MessageId};

use super::dialect::DIALECT;
use super::standbys::HAS_STANDBYS;
use super::transaction_sql::{
    DROPPED_LOGIN, FORBID_WRITES, NOT_PRIMARY, SERVER_FINGERPRINT, TransactionSql, end_read_only_work,
    find_snapshot, forbid_commit, gid,
};
use super::{Isolation, PostgresDatabase, termination};
use crate::inbox::Delivery;
use crate::inbox::store::digest;
use crate::outbox::{Message, PublishError};
use crate::resource::{BranchContext, ResourceError};
use crate::stores::sql::scripts::{
    AppliedMessages, BarrierSql, JoinedScripts, MessageIdentity, Record, ScriptStore, Scripts, oldest_time,
};
use crate::stores::sql::{
    BranchName, BranchPhase, ConnectionOwner, Enlistment, Fingerprint, Replication as _, ReplicationError,
    SqlConnection as _, SqlValue, Statement, in_lock_order, shared_methods, statement, termination_delay_ms,
    time_value, with_timeout,
};

/// Returns the query for the expressions that `synod_end_work` and the `begin` script evaluate.
fn fingerprint_sql(is_role_shared: bool) -> String {
    let login = if is_role_shared { "" } else { "session_user," };
    format!(
        "SELECT hashtextextended(concat_ws('/', current_database(), {login} current_user), 0), {SERVER_FINGERPRINT}"
    )
}

fn unterminated(sql: &str) -> String {
    sql.trim().trim_end_matches(';').to_owned()
}

/// Returns an expression for a text. It is a plain literal, which the server parses fastest, if none of its characters means
/// anything in a string, whatever the session's settings and the application's driver.
fn text_literal(text: &str) -> String {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b" \",-./:_{}".contains(&byte);
    // Synod's own names are qualified with the schema wherever they occur in a statement.
    match text.bytes().all(is_plain) && !text.contains("synod_") {
        true => format!("'{text}'"),
        false => DIALECT.fill("?", &[(DIALECT.name)(text)]),
    }
}

/// Returns an expression for an array. Unlike `ARRAY[…]`, it is one constant for `pg_stat_statements`, whatever its length.
fn text_array(elements: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    let mut list = String::new();
    for element in elements {
        list.push_str(if list.is_empty() { "\"" } else { ",\"" });
        for character in element.as_ref().chars() {
            if matches!(character, '"' | '\\') {
                list.push('\\');
            }
            list.push(character);
        }
        list.push('"');
    }
    text_literal(&format!("{{{list}}}")) + "::text[]"
}

fn bigint_array(elements: impl Iterator<Item = i64>) -> String {
    let elements = Vec::from_iter(elements.map(|element| element.to_string()));
    format!("'{{{}}}'::bigint[]", elements.join(","))
}

impl TransactionSql {
    pub(super) fn branch_scripts(
        &self,
        enlistment: Enlistment,
        branch: BranchId,
        name: &BranchName,
    ) -> Scripts {
        let application = ConnectionOwner::Application(enlistment);
        let end_work = self.end_work(application, false, Some(branch));
        let begin = self.begin(application, enlistment.left_ms, Some(branch.gtid));
        Scripts {
            begin: vec![unterminated(&begin)],
            end: vec![
                unterminated(&end_work),
                unterminated(&self.prepare(application, name)),
            ],
            rollback: Vec::new(),
        }
    }

    pub(super) fn read_only_scripts(&self, enlistment: Enlistment, branch: BranchId) -> Scripts {
        let application = ConnectionOwner::Application(enlistment);
        let begin = self.begin(application, enlistment.left_ms, Some(branch.gtid));
        Scripts {
            begin: vec![unterminated(&format!("{begin} {FORBID_WRITES}"))],
            end: vec![
                unterminated(&end_read_only_work(enlistment.tag)),
                "ROLLBACK".to_owned(),
            ],
            rollback: Vec::new(),
        }
    }

    pub(super) fn handler_scripts(&self, enlistment: Enlistment, record: Record<'_>) -> Scripts {
        let application = ConnectionOwner::Application(enlistment);
        let (begin, update) = match record {
            Record::Messages(inbox, deliveries) => {
                (self.begin_messages(enlistment, inbox, deliveries), String::new())
            }
            Record::Barrier(barrier, id, row) => {
                let BarrierSql {
                    insert,
                    condition,
                    update,
                } = BarrierSql::new(&DIALECT, barrier, id, row);
                let owner = text_literal(barrier);
                // See `read_horizon` for the second insert.
                let lock = self.tables.sql(&format!(
                    "{insert} ON CONFLICT (barrier, id) DO UPDATE SET id = excluded.id; \
                     INSERT INTO synod_inbox_horizon SELECT {owner}, 'epoch' \
                     WHERE current_setting('transaction_isolation') <> 'read committed' ON CONFLICT DO NOTHING; \
                     SELECT current_setting('synod: this message or step needs no handler any more') WHERE NOT ({condition})"
                ));
                let begin = self.begin(application, enlistment.left_ms, None);
                (format!("{begin} {lock}"), self.tables.sql(&format!("{update};")))
            }
        };
        let end_work = self.end_work(application, false, None);
        Scripts {
            begin: vec![begin],
            end: vec![unterminated(&format!(
                "{end_work} {update} {}",
                self.commit(application)
            ))],
            rollback: Vec::new(),
        }
    }

    /// Does the work of [`begin`](Self::begin) and inserts the deduplication rows, in a function whose plans are cached.
    fn begin_messages(&self, enlistment: Enlistment, inbox: &str, deliveries: &[Delivery]) -> String {
        let Enlistment {
            tag,
            fingerprint: Fingerprint { server, .. },
            left_ms,
        } = enlistment;
        let mut settings = vec![
            "lock_timeout".to_owned(),
            left_ms.min(self.lock_timeout_ms).to_string(),
            "application_name".to_owned(),
            termination::published_name(left_ms, None, &format!("{tag:x}")),
        ];
        settings.extend(self.deadline_settings.assignments(termination_delay_ms(left_ms)));
        let rows = in_lock_order(deliveries);
        let oldest = oldest_time(deliveries).map(|time| time_value(Some(time)).to_string());
        let arguments = [
            server.to_string(),
            tag.to_string(),
            text_array(settings),
            text_literal(inbox),
            text_literal(&deliveries[0].topic),
            text_array(rows.iter().map(|row| &row.source)),
            text_array(rows.iter().map(|row| &row.id)),
            bigint_array(rows.iter().map(|row| digest(row).cast_signed())),
            bigint_array(rows.iter().map(|row| time_value(row.time))),
            oldest.unwrap_or_else(|| "NULL".to_owned()),
        ];
        // In a session that has outlived its login, `session_user` fails with an error that the agent recognizes. The call
        // would only report a missing privilege.
        unterminated(&format!(
            "SET TRANSACTION READ WRITE; SELECT 1 WHERE session_user IS NULL; \
             SELECT 1 WHERE NOT {}.synod_begin_handler({}); {}",
            self.tables.quoted_schema(),
            arguments.join(", "),
            forbid_commit(ConnectionOwner::Application(enlistment))
        ))
    }
}

impl PostgresDatabase {
    fn branch_name(&self, _: Enlistment, context: &BranchContext) -> BranchName {
        BranchName::new(self.inner.sql_store.identity().resource, context)
    }
}

#[tonic::async_trait]
impl ScriptStore for PostgresDatabase {
    shared_methods!(ScriptStore);

    fn engine(&self) -> &'static str {
        "postgres"
    }

    async fn fingerprint(&self) -> Result<Fingerprint, ResourceError> {
        let store = &self.inner.sql_store;
        let select = fingerprint_sql(store.options.role.is_some());
        store.read_fingerprint(select).await
    }

    fn read_only_scripts(&self, enlistment: Enlistment, context: &BranchContext) -> Scripts {
        let sql = &self.inner.transaction_sql;
        sql.read_only_scripts(enlistment, context.branch)
    }

    /// Drivers do not show whether the work has ended its transaction. So the session is read-only between the two scripts, and
    /// only the transaction itself can write. That setting is committed first, or a rollback would undo it.
    fn join(&self, scripts: Scripts) -> JoinedScripts {
        let reset = "RESET default_transaction_read_only";
        JoinedScripts {
            begin: format!(
                "BEGIN; SET default_transaction_read_only = on; COMMIT; BEGIN ISOLATION LEVEL {}; {}",
                self.isolation.sql(),
                scripts.begin.join("; ")
            ),
            end: format!("{}; {reset}", scripts.end.join("; ")),
            before_rollback: None,
            rollback: format!("ROLLBACK; {reset}"),
            needs_receipt: false,
        }
    }

    fn is_stale_connection(&self, message: &str) -> bool {
        message.contains(NOT_PRIMARY) || message.contains(DROPPED_LOGIN)
    }

    async fn publish_script(&self, messages: &[(MessageId, Message)]) -> Result<String, PublishError> {
        let store = &self.inner.sql_store;
        let mut keys = BTreeMap::<_, Vec<Statement>>::new();
        for (_, message) in messages.iter().filter(|(_, message)| !message.key.is_empty()) {
            keys.entry(&*message.topic)
                .or_default()
                .push(message.key[..].into());
        }
        let lock_timeout_ms = self.inner.transaction_sql.lock_timeout_ms;
        let lock = |(topic, keys): (&str, Vec<Statement>)| {
            statement!(
                format!("SELECT synod_lock_keys(?, ARRAY[?], '{lock_timeout_ms}')"),
                topic,
                Statement::join(", ", keys)
            )
        };
        let insert = store.insert_for_consumers(messages).await?;
        let mut script = Statement::join("; ", keys.into_iter().map(lock).chain([insert]));
        for value in &mut script.values {
            if let SqlValue::Text(text) = value {
                *value = (DIALECT.name)(text);
            }
        }
        Ok(store.tables.sql(&DIALECT.literal_sql(&script)))
    }

    fn needs_confirmation_after(&self, elapsed: Duration) -> bool {
        self.inner.standbys.needs_confirmation_after(elapsed)
    }

    fn needs_confirmation_sql(&self) -> &'static str {
        HAS_STANDBYS
    }

    async fn confirm_prepare(&self, enlistment: Enlistment) -> Result<(), ResourceError> {
        let server = enlistment.fingerprint.server;
        let mut connection = self.inner.sql_store.connections.acquire_reserved().await?;
        let found = with_timeout(connection.run_script(format!("SELECT {SERVER_FINGERPRINT}"))).await?;
        if found.value() != Some(&SqlValue::Integer(server)) {
            let text = "the server has restarted or failed over since the branch began";
            return Err(ReplicationError(text.to_owned()).into());
        }
        self.inner.standbys.confirm(&mut connection).await?;
        connection.recycle();
        Ok(())
    }

    async fn prepared_branches(&self) -> Result<Vec<BranchId>, ResourceError> {
        let listed = self.inner.list().await?;
        Ok(listed.into_iter().map(|listed| listed.context.branch).collect())
    }

    fn remember_prepared(&self, enlistment: Enlistment, context: &BranchContext) {
        let prepared = BranchPhase::Prepared(gid(&self.branch_name(enlistment, context)));
        self.inner.branches.set(context.branch, prepared);
    }

    async fn find_applied(
        &self,
        inbox: &str,
        topic: &str,
        messages: &[MessageIdentity],
    ) -> Result<AppliedMessages, ResourceError> {
        // The limit keeps the subquery from becoming a join, and `|| ''` the planner from reading all rows of the inbox.
        let select_rows = format!(
            "SELECT position - 1, digest FROM unnest({}, {}) WITH ORDINALITY AS given (id, source, position), \
             LATERAL (SELECT digest FROM synod_inbox WHERE id = given.id AND source = given.source \
             AND topic = {} AND consumer || '' = {} LIMIT 1) AS applied",
            text_array(messages.iter().map(|message| &message.id)),
            text_array(messages.iter().map(|message| &message.source)),
            text_literal(topic),
            text_literal(inbox)
        );
        let store = &self.inner.sql_store;
        store.find_applied(inbox, messages.len(), &select_rows).await
    }

    /// The `begin` script itself takes the snapshot.
    async fn may_have_snapshot(&self, tag: u64, _has_statements: bool) -> Result<bool, ResourceError> {
        let found = self.inner.sql_store.run_check(find_snapshot(tag)).await?;
        Ok(!found.rows.is_empty())
    }

    async fn terminate(&self, tag: u64) -> Result<bool, ResourceError> {
        let terminate = termination::terminate_sql(
            &self.inner.sql_store.options,
            &format!("application_name LIKE 'synod:% {tag:x}'"),
        );
        Ok(!self.inner.sql_store.run_check(terminate).await?.rows.is_empty())
    }
}

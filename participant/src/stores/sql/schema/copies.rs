//! Detects that an SQL database is a copy, and gives a copy its own identity.

use super::audit_log;
use super::rebind::check_no_other_connections;
use crate::random::random_id;
use crate::resource::{ResourceError, ResourceManager};
use crate::stores::copies::copy_error;
use crate::stores::sql::connection::{QueryResult, SqlValue, SqlxConnection};
use crate::stores::sql::database::{SqlStore, SystemDatabase};
use crate::stores::sql::statement::statement;
use crate::stores::{Identify, Provenance, RESTORE_COUNT_KEY};

/// Where a database got its identity, and where it is now. See [`Dialect::home`](crate::stores::sql::Dialect::home).
struct DatabaseLocation {
    home: String,
    here: String,
    server: String,
}

impl DatabaseLocation {
    /// Returns the name of the original if the database is a copy.
    fn original(&self) -> Option<&str> {
        let mut lines = self.home.lines().zip(self.here.lines());
        self.home
            .lines()
            .next()
            .filter(|_| lines.all(|(then, now)| then != now))
    }
}

impl<C: SqlxConnection> SqlStore<C> {
    /// See [`ResourceManager::location`]. Records a rename or a restore, since a later copy could take the previous name.
    pub(in crate::stores) async fn location(&self) -> Result<String, ResourceError> {
        let found = self.locate().await?;
        if let Some(original) = found.original() {
            return Err(copy_error(original));
        }
        // A read-only database must still be attached, so that its branches are finished.
        if found.home != found.here
            && let Err(error) = self.change(&[self.set_home_sql()]).await
        {
            tracing::warn!(%error, "cannot record that the database has been renamed or restored");
        }
        Ok(format!("{}\n{}", found.here, found.server))
    }

    async fn locate(&self) -> Result<DatabaseLocation, ResourceError> {
        let (here, server) = (self.tables.home_sql(), self.dialect().server);
        let select = format!("SELECT home, {here}, {server} FROM synod_resource");
        let Some(row) = self.change(&[select]).await?.into_arrays().next() else {
            let text = "the table `synod_resource` has been emptied; restart the service";
            return Err(ResourceError::Invalid(text.into()));
        };
        let [home, here, server] = row.map(SqlValue::into_text);
        Ok(DatabaseLocation { home, here, server })
    }

    fn set_home_sql(&self) -> String {
        format!("UPDATE synod_resource SET home = {}", self.tables.home_sql())
    }

    /// See [`Identify`]. `store` is the resource manager that owns `self`.
    pub(in crate::stores) async fn identify(
        &self,
        store: &impl ResourceManager,
        identify: &Identify,
    ) -> Result<(), ResourceError> {
        let is_known_copy = self.locate().await?.original().is_some();
        let audit = identify.check(is_known_copy)?;
        let mut statements = vec![statement!(self.set_home_sql())];
        if identify.provenance != Provenance::Original {
            check_no_other_connections(self).await?;
            // Only a clone of the whole server has branches of its own. Beside its original, a copy on MySQL lists
            // the original's.
            if !is_known_copy {
                for one in store.in_doubt().await? {
                    store.abort(&one.context.branch).await?;
                }
            }
            statements.extend([
                statement!(
                    "UPDATE synod_resource SET id = ?, cluster_id = ''",
                    &random_id()[..]
                ),
                statement!(
                    "DELETE FROM synod_branch; DELETE FROM synod_outbox; DELETE FROM synod_step_intent"
                ),
                statement!("DELETE FROM synod_fence"),
            ]);
        }
        let dialect = self.dialect();
        statements.extend(audit_log::append_sql(dialect.messages, &audit, &[]));
        let statements = Vec::from_iter(statements.iter().map(|one| dialect.literal_sql(one)));
        let script = format!("{}; {}; COMMIT", dialect.begin, statements.join("; "));
        // These connections are exempt from MySQL's `sql_safe_updates`.
        self.run_messaging(vec![statement!(script)]).await.map(drop)
    }
}

/// Raises the restore count, which is stored in the fencing token table, and returns the highest count.
pub(in crate::stores) async fn record_restore_count(
    database: &dyn SystemDatabase,
    count: u32,
) -> Result<u32, ResourceError> {
    let (dialect, count) = (database.dialect(), u64::from(count));
    let name = || SqlValue::from(RESTORE_COUNT_KEY.as_bytes());
    let find = dialect.fill("SELECT token FROM synod_fence WHERE name = ?", &[name()]);
    let number = |result: &QueryResult| result.value().map_or(0, SqlValue::integer);
    let mut known = number(&database.change(std::slice::from_ref(&find)).await?);
    if known < count {
        let insert = (dialect.insert_if_absent)("synod_fence (name, token) VALUES (?, 0)");
        let raise = "UPDATE synod_fence SET token = ? WHERE name = ? AND token < ?";
        let statements = [
            dialect.fill(&insert, &[name()]),
            dialect.fill(raise, &[count.into(), name(), count.into()]),
            find,
        ];
        known = number(&database.change(&statements).await?);
    }
    Ok(u32::try_from(known).unwrap_or(u32::MAX))
}

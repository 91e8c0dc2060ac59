//! Detects that an SQL database is a copy, and gives a copy its own identity.

use sqlx::Connection;

use super::rebind::check_no_other_connections;
use super::{SqlConnection, SqlStore, SystemDatabase as _, audit_log, statement};
use crate::random::random_id;
use crate::resource::{ResourceError, ResourceManager};
use crate::stores::copies::copy_error;
use crate::stores::{Identify, Provenance};

impl<C: Connection + SqlConnection + Sync + 'static> SqlStore<C>
where
    C::Options: Sync,
{
    /// See [`ResourceManager::location`].
    pub(in crate::stores) async fn location(&self) -> Result<String, ResourceError> {
        self.locate().await?.map_err(|home| copy_error(&home))
    }

    /// Returns the database's location or, for a copy, the name of its original.
    async fn locate(&self) -> Result<Result<String, String>, ResourceError> {
        let (here, server) = (self.tables.home_sql(), self.dialect().server);
        let select = format!("SELECT home, {here}, {server} FROM synod_resource");
        let Some([home, here, server]) = self.change(&[select]).await?.into_arrays().next() else {
            let text = "the table `synod_resource` has been emptied; restart the service";
            return Err(ResourceError::Invalid(text.into()));
        };
        let (home, here) = (home.text(), here.text());
        Ok(match home.lines().next() {
            Some(name) if home.lines().zip(here.lines()).all(|(then, now)| then != now) => {
                Err(name.to_owned())
            }
            _ => Ok(format!("{here}\n{}", server.text())),
        })
    }

    /// See [`Identify`]. `store` is the resource manager that owns `self`.
    pub(in crate::stores) async fn identify(
        &self,
        store: &impl ResourceManager,
        identify: &Identify,
    ) -> Result<(), ResourceError> {
        let is_known_copy = self.locate().await?.is_err();
        let audit = identify.check(is_known_copy)?;
        let home = self.tables.home_sql();
        let mut statements = vec![statement!(format!("UPDATE synod_resource SET home = {home}"))];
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
        statements.extend(audit_log::append_sql(dialect.messages, &audit));
        let statements = Vec::from_iter(statements.iter().map(|one| dialect.fill(&one.sql, &one.values)));
        let script = format!("{}; {}; COMMIT", dialect.begin, statements.join("; "));
        // These connections are exempt from MySQL's `sql_safe_updates`.
        self.run_messaging(vec![statement!(script)]).await.map(drop)
    }
}

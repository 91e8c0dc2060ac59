//! Synod's own tables: their names, their version, and the row with the database's identity.

use synod_proto::ids::{Lineage, ResourceId};

use super::{Database, SqlConnection, Value};
use crate::random::random_id;
use crate::resource::{Identity, ResourceError};
use crate::stores::RESTORES;

/// Synod's tables in one schema. Statements say `synod_…`; the schema's name is put before that when they are run, since the user's transaction
/// may have another search path.
#[derive(Clone, Debug)]
pub(crate) struct Tables {
    schema: String,
    /// For example `public.synod_`.
    prefix: String,
}

impl Tables {
    /// `quoted` is the schema's name as it stands in statements.
    pub(crate) fn new(schema: &str, quoted: &str) -> Self {
        Self {
            schema: schema.to_owned(),
            prefix: format!("{quoted}.synod_"),
        }
    }

    pub(crate) fn sql(&self, statement: &str) -> String {
        statement.replace("synod_", &self.prefix)
    }

    pub(crate) async fn run(
        &self,
        connection: &mut dyn SqlConnection,
        statement: &str,
        values: Vec<Value>,
    ) -> Result<super::Answer, sqlx::Error> {
        connection.run(self.sql(statement), values).await
    }

    /// Brings the tables up to date. The caller holds a lock that other processes wait for.
    ///
    /// # Errors
    /// The tables are of a newer version than this program knows; the role may not make them.
    pub(crate) async fn migrate(
        &self,
        connection: &mut dyn SqlConnection,
        migrations: &[&str],
    ) -> Result<(), ResourceError> {
        let unmade = |error: sqlx::Error| {
            ResourceError::Open {
            what: "the tables `synod_…` (the first start makes them, as a role that may create tables; if they are there, this role has no rights on them)".into(),
            source: error.into(),
        }
        };
        let (found, known) = (
            self.version(connection).await.map_err(unmade)?,
            migrations.len() as u64,
        );
        if found > known {
            return Err(ResourceError::Invalid(format!(
                "the tables `synod_…` have version {found}, and this program knows {known}: update the program"
            )));
        }
        for (version, migration) in (1u64..).zip(migrations).filter(|(version, _)| *version > found) {
            let text = format!("{migration}\nUPDATE synod_resource SET version = {version};");
            connection.run_text(self.sql(&text)).await.map_err(unmade)?;
        }
        Ok(())
    }

    /// The version of the tables that are there; 0 if there are none.
    pub(crate) async fn version(&self, connection: &mut dyn SqlConnection) -> Result<u64, sqlx::Error> {
        let is_there =
            "SELECT count(*) FROM information_schema.tables WHERE table_schema = ? AND table_name = ?";
        let values = vec![(&*self.schema).into(), "synod_resource".into()];
        let found = connection.run(is_there.to_owned(), values).await?;
        if found.value().map_or(0, Value::integer) == 0 {
            return Ok(0);
        }
        let found = self
            .run(connection, "SELECT version FROM synod_resource", vec![])
            .await?;
        Ok(found.value().map_or(0, Value::integer))
    }

    /// The database's identity. A new database gets its id here.
    pub(crate) async fn identity(&self, connection: &mut dyn SqlConnection) -> Result<Identity, sqlx::Error> {
        let find = "SELECT id, lineage FROM synod_resource WHERE id <> ?";
        let mut found = self.run(connection, find, vec![[][..].into()]).await?;
        if found.rows.is_empty() {
            let id = random_id();
            let set = "UPDATE synod_resource SET id = ? WHERE id = ?";
            self.run(connection, set, vec![id[..].into(), [][..].into()])
                .await?;
            found = self.run(connection, find, vec![[][..].into()]).await?;
        }
        let column = |at: usize| -> Option<[u8; 16]> { found.rows.first()?.get(at)?.bytes().try_into().ok() };
        Ok(Identity {
            resource: ResourceId(column(0).unwrap_or_default()),
            lineage: column(1).map(Lineage),
        })
    }

    /// Binds a database that belongs to no coordinator yet.
    pub(crate) async fn bind(
        &self,
        connection: &mut dyn SqlConnection,
        lineage: Lineage,
    ) -> Result<Identity, sqlx::Error> {
        let bind = "UPDATE synod_resource SET lineage = ? WHERE lineage = ?";
        self.run(connection, bind, vec![lineage.0[..].into(), [][..].into()])
            .await?;
        self.identity(connection).await
    }
}

/// Stores the number if it is the highest so far, beside the tokens of locks.
pub(in crate::stores) async fn note_restore(
    database: &dyn Database,
    count: u32,
) -> Result<u32, ResourceError> {
    let (dialect, count) = (database.dialect(), u64::from(count));
    let name = || Value::from(RESTORES.as_bytes());
    let find = dialect.fill("SELECT token FROM synod_fence WHERE name = ?", &[name()]);
    let number = |answer: &super::Answer| answer.value().map_or(0, Value::integer);
    let mut known = number(&database.change(std::slice::from_ref(&find)).await?);
    if known < count {
        let (insert, if_new) = dialect.insert_new;
        let insert = format!("{insert} synod_fence (name, token) VALUES (?, 0) {if_new}");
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

//! The server's list of connections. A role without the `PROCESS` privilege sees only its own.
//!
//! It is read with `SHOW PROCESSLIST`. On MySQL 9, a query on `information_schema.processlist` fails while any listed
//! statement contains binary data, and `performance_schema.processlist` may be disabled.

use sqlx::{MySqlConnection, Row as _};

use crate::stores::sql::{QueryFuture, SqlConnection as _};

struct Process {
    /// The server's id for the connection.
    id: u64,
    user: String,
    schema: Option<String>,
    is_idle: bool,
}

async fn list(connection: &mut MySqlConnection) -> Result<Vec<Process>, sqlx::Error> {
    let rows = sqlx::Executor::fetch_all(connection, "SHOW PROCESSLIST").await?;
    // The column with the statement is never decoded, because it need not be valid UTF-8.
    let processes = rows.iter().map(|row| {
        Ok(Process {
            id: row.try_get_unchecked("Id")?,
            user: String::from_utf8_lossy(row.try_get_unchecked("User").unwrap_or_default()).into_owned(),
            schema: row.try_get_unchecked("db")?,
            is_idle: row.try_get_unchecked::<&str, _>("Command")? == "Sleep",
        })
    });
    processes.collect()
}

/// Returns the server's ids of the other connections that use the same schema as this one.
pub(super) fn other_connections(connection: &mut MySqlConnection) -> QueryFuture<'_, Vec<u64>> {
    Box::pin(async move {
        let own = sqlx::Executor::fetch_one(&mut *connection, "SELECT CONNECTION_ID(), DATABASE()").await?;
        let (own_id, schema): (u64, Option<String>) = (own.try_get_unchecked(0)?, own.try_get_unchecked(1)?);
        let processes = list(connection).await?.into_iter();
        let others = processes.filter(|process| process.id != own_id && process.schema == schema);
        Ok(others.map(|process| process.id).collect())
    })
}

/// Returns a connection's user, and the program that its client has named. Each is empty if it is unknown.
pub(super) fn client_of(connection: &mut MySqlConnection, id: u64) -> QueryFuture<'_, (String, String)> {
    Box::pin(async move {
        let process = list(connection)
            .await?
            .into_iter()
            .find(|process| process.id == id);
        let select = format!(
            "SELECT coalesce(attr_value, '') FROM performance_schema.session_connect_attrs \
             WHERE processlist_id = {id} AND attr_name = 'program_name'"
        );
        let program = match connection.run_script(select).await {
            Ok(found) => found.value().map(|name| name.text().to_owned()),
            // The privilege to read that table is optional.
            Err(sqlx::Error::Database(_)) => None,
            Err(error) => return Err(error),
        };
        let user = process.map(|process| process.user);
        Ok((user.unwrap_or_default(), program.unwrap_or_default()))
    })
}

/// Returns whether each connection exists and is not waiting for its client.
pub(super) fn are_running<'a>(
    connection: &'a mut MySqlConnection,
    ids: &'a [u64],
) -> QueryFuture<'a, Vec<bool>> {
    Box::pin(async move {
        let processes = list(connection).await?;
        let is_running = |id: &u64| match processes
            .iter()
            .find(|process| process.id == id & u64::from(u32::MAX))
        {
            Some(process) => u8::from(!process.is_idle).to_string(),
            // While it runs a trigger or routine of another definer, the list hides it from its own role.
            None => format!("IS_USED_LOCK('synod.connection.{id}') IS NOT NULL"),
        };
        let columns: Vec<String> = ids.iter().map(is_running).collect();
        let result = connection
            .run_script(format!("SELECT {}", columns.join(", ")))
            .await?;
        Ok(result.integers().map(|flag| flag == 1).collect())
    })
}

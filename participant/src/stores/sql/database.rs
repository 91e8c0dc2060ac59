//! Statements on Synod's own tables outside of the user's transactions.

use std::fmt::Write as _;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use sqlx::Connection;
use synod_proto::ids::Lineage;

use super::{Answer, Connections, Lent, Mailbox, SqlConnection, Tables, Value, in_time, now};
use crate::resource::{BranchContext, Identity, ResourceError};
use crate::stores::check_lineage;

/// How often a connection that holds a lock is checked.
const LOCK_INTERVAL: Duration = Duration::from_secs(2);

/// Where the databases' SQL differs.
#[derive(Debug)]
pub(in crate::stores) struct Dialect {
    /// Begins a local transaction, each of whose statements sees what was committed before it.
    pub(in crate::stores) begin: &'static str,
    /// Milliseconds since 1970, by the server's clock.
    pub(in crate::stores) now: &'static str,
    /// What stands before and behind the hexadecimal digits of bytes.
    pub(in crate::stores) bytes: (&'static str, &'static str),
    /// The same of a text in UTF-8.
    pub(in crate::stores) text: (&'static str, &'static str),
    /// Takes the lock with this name. Returns 1 if this connection holds the lock now.
    pub(in crate::stores) lock: &'static str,
    /// Returns the number of the connection that holds the lock with this name.
    pub(in crate::stores) lock_holder: &'static str,
    /// Returns the number of other connections to the database.
    pub(in crate::stores) others: &'static str,
    /// A statement that deletes several rows by their keys waits for locks of their neighbours, too.
    pub(in crate::stores) deletes_lock_neighbours: bool,
    /// The beginning of a statement that must not wait for locks as long as the user's work may.
    pub(in crate::stores) briefly: &'static str,
    /// The beginning and the end of an `INSERT` that does nothing if the row exists.
    pub(in crate::stores) insert_new: (&'static str, &'static str),
}

impl Dialect {
    /// Puts the values into a statement. That is safe, since texts and bytes are written as hexadecimal digits.
    pub(in crate::stores) fn fill(&self, statement: &str, values: &[Value]) -> String {
        let mut parts = statement.split('?');
        let mut filled = parts.next().unwrap_or_default().to_owned();
        for (part, value) in parts.zip(values) {
            let (bytes, (before, behind)) = match value {
                Value::Integer(number) => {
                    let _ = write!(filled, "{number}{part}");
                    continue;
                }
                Value::Text(text) => (text.as_bytes(), self.text),
                Value::Bytes(bytes) => (&bytes[..], self.bytes),
            };
            filled.push_str(before);
            for byte in bytes {
                // PostgreSQL allows no NUL in a text. The error text of a handler may contain one.
                let byte = if matches!((value, byte), (Value::Text(_), 0)) {
                    &b'?'
                } else {
                    byte
                };
                let _ = write!(filled, "{byte:02x}");
            }
            filled.push_str(behind);
            filled.push_str(part);
        }
        filled
    }
}

/// The tables `synod_*` of one database. Each call has a connection of the resource's own.
#[tonic::async_trait]
pub(in crate::stores) trait Database: Send + Sync {
    fn dialect(&self) -> &'static Dialect;

    /// Runs one statement, with a `?` for each value.
    async fn run(&self, statement: &str, values: Vec<Value>) -> Result<Answer, ResourceError>;

    /// Runs statements without placeholders, in one local transaction and one round trip.
    async fn change(&self, statements: &[String]) -> Result<Answer, ResourceError>;

    /// Takes a lock until the returned value is dropped; `None` while another connection holds the lock.
    async fn lock(&self, name: &str) -> Result<Option<Box<dyn Lock>>, ResourceError>;

    /// Ends the connection that holds this lock, if there is one.
    async fn end_holder(&self, name: &str) -> Result<(), ResourceError>;
}

/// A lock that a connection holds until it ends.
#[tonic::async_trait]
pub(in crate::stores) trait Lock: Send {
    /// Returns when the connection is lost.
    async fn lost(&mut self);
}

#[tonic::async_trait]
impl<C: Connection + SqlConnection + Sync + 'static> Lock for Lent<C>
where
    C::Options: Sync,
{
    async fn lost(&mut self) {
        while in_time(self.run_text("SELECT 1".to_owned())).await.is_ok() {
            tokio::time::sleep(LOCK_INTERVAL).await;
        }
    }
}

/// What the stores of all SQL databases have in common.
pub(in crate::stores) struct Ours<C: Connection> {
    pub(in crate::stores) connections: Arc<Connections<C>>,
    pub(in crate::stores) tables: Tables,
    pub(in crate::stores) mailbox: Arc<Mailbox>,
    dialect: &'static Dialect,
    identity: Mutex<Identity>,
}

impl<C: Connection + SqlConnection + Sync + 'static> Ours<C>
where
    C::Options: Sync,
{
    pub(in crate::stores) fn new(
        connections: Arc<Connections<C>>,
        tables: Tables,
        dialect: &'static Dialect,
        identity: Identity,
    ) -> Arc<Self> {
        Arc::new(Self {
            connections,
            tables,
            mailbox: Arc::default(),
            dialect,
            identity: Mutex::new(identity),
        })
    }

    async fn take(&self) -> Result<Lent<C>, ResourceError> {
        Ok(self.connections.take_to_finish().await?)
    }

    fn known_identity(&self) -> MutexGuard<'_, Identity> {
        self.identity.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(in crate::stores) fn identity(&self) -> Identity {
        self.known_identity().clone()
    }

    /// See [`ResourceManager::identity`](crate::resource::ResourceManager::identity).
    pub(in crate::stores) async fn bind(&self, bind: Option<Lineage>) -> Result<Identity, ResourceError> {
        let known = self.identity();
        let Some(lineage) = bind.filter(|lineage| known.lineage != Some(*lineage)) else {
            return Ok(known);
        };
        let mut connection = self.take().await?;
        let bound = self.tables.bind(&mut *connection, lineage).await?;
        connection.give_back();
        *self.known_identity() = bound.clone();
        check_lineage(bound.lineage, lineage)?;
        Ok(bound)
    }

    /// Refuses a branch of another coordinator, or one whose deadline has passed. Returns the milliseconds that are left.
    pub(in crate::stores) fn admit(&self, context: &BranchContext) -> Result<u64, ResourceError> {
        check_lineage(self.known_identity().lineage, context.lineage)?;
        match context.deadline.0.saturating_sub(now().0) {
            0 => Err(ResourceError::DeadlineExceeded),
            left_ms => Ok(left_ms),
        }
    }
}

#[tonic::async_trait]
impl<C: Connection + SqlConnection + Sync + 'static> Database for Ours<C>
where
    C::Options: Sync,
{
    fn dialect(&self) -> &'static Dialect {
        self.dialect
    }

    async fn run(&self, statement: &str, values: Vec<Value>) -> Result<Answer, ResourceError> {
        let mut connection = self.take().await?;
        let answer = in_time(connection.run(self.tables.sql(statement), values)).await;
        Ok(connection.end(answer)?)
    }

    async fn change(&self, statements: &[String]) -> Result<Answer, ResourceError> {
        let text = self.tables.sql(&statements.join(";\n"));
        let mut connection = self.take().await?;
        let text = format!("{};\n{text};\nCOMMIT", self.dialect.begin);
        // After an error the connection is closed, and the server rolls back.
        let answer = in_time(connection.run_text(text)).await;
        Ok(connection.end(answer)?)
    }

    async fn lock(&self, name: &str) -> Result<Option<Box<dyn Lock>>, ResourceError> {
        let mut connection = self.take().await?;
        let lock = self
            .dialect
            .fill(self.dialect.lock, &[self.tables.sql(name)[..].into()]);
        let answer = in_time(connection.run_text(lock)).await?;
        if answer.value().map_or(0, Value::integer) != 1 {
            connection.give_back();
            return Ok(None);
        }
        connection.pin();
        Ok(Some(Box::new(connection)))
    }

    async fn end_holder(&self, name: &str) -> Result<(), ResourceError> {
        let mut connection = self.take().await?;
        let holder = self
            .dialect
            .fill(self.dialect.lock_holder, &[self.tables.sql(name)[..].into()]);
        let answer = in_time(connection.run_text(holder)).await?;
        if let Some(Value::Integer(holder)) = answer.value() {
            let kill = self.connections.kill(holder.unsigned_abs());
            in_time(connection.run_text(kill)).await?;
        }
        connection.give_back();
        Ok(())
    }
}

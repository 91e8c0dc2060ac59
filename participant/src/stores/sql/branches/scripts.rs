//! The SQL that runs on an application's own connection (T24). The agent hands it out to an SDK, and the library passes it to
//! a [driver](crate::stores::driver).
//!
//! Each check is a statement that fails. The agent does not take the application's word that a script has run: it requires
//! a receipt, or looks for the prepared branch or the committed row itself.

use std::collections::BTreeSet;
use std::time::Duration;

use synod_participant_core::step::StepId;
use synod_participant_core::step::barrier::StepState;
use synod_proto::ids::{BranchId, MessageId, UnixMillis};

use super::barrier::state_name;
use crate::inbox::Delivery;
use crate::outbox::store::Side;
use crate::outbox::{Message, PublishError};
use crate::resource::{BranchContext, ResourceError};
use crate::steps::barrier_store::BarrierRow;
use crate::stores::sql::connection::SqlxConnection;
use crate::stores::sql::database::{SqlStore, SystemDatabase as _};
use crate::stores::sql::dialect::Dialect;
#[cfg(feature = "agent")]
pub(crate) use crate::stores::sql::health::HealthCheck;
use crate::stores::sql::isolation::Isolation;
use crate::stores::sql::messages::inbox::horizon_sql;
use crate::stores::sql::messages::outbox_rows::is_on_side;
use crate::stores::sql::messages::routes::Routes;
use crate::stores::sql::pool::work::{Enlistment, Fingerprint};
use crate::stores::sql::statement::{Statement, statement};

/// The strings to run before and after the application's work, until the first error. None ends with a semicolon.
#[derive(Debug, serde::Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Scripts {
    pub(crate) begin: Vec<String>,
    pub(crate) end: Vec<String>,
    /// Replaces `end` after a failure. Its first statement may fail. Empty if a plain `ROLLBACK` does.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) rollback: Vec<String>,
}

/// [`Scripts`] for a driver, which sends each of them in one round trip.
pub(crate) struct JoinedScripts {
    pub(in crate::stores) begin: String,
    pub(in crate::stores) end: String,
    /// Precedes `rollback`, and may fail.
    pub(in crate::stores) before_rollback: Option<String>,
    pub(in crate::stores) rollback: String,
    /// Whether a driver can take one statement's response for another's, so that `end` and `rollback` need a receipt.
    pub(in crate::stores) needs_receipt: bool,
}

/// The rows that commit with the work of a handler.
#[derive(Clone, Copy)]
pub(crate) enum Record<'a> {
    /// The name of the inbox, and one or more messages of one topic with distinct identities.
    Messages(&'a str, &'a [Delivery]),
    /// The stored name of the barrier, and the step's next row.
    Barrier(&'a str, StepId, &'a BarrierRow),
}

/// What identifies a message within its topic.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct MessageIdentity {
    pub(crate) id: String,
    pub(crate) source: String,
}

impl MessageIdentity {
    pub(crate) fn of(delivery: &Delivery) -> Self {
        Self {
            id: delivery.id.clone(),
            source: delivery.source.clone(),
        }
    }
}

/// The result of [`ScriptStore::find_applied`], from one snapshot.
pub(crate) struct AppliedMessages {
    /// For each identity, the [digest](crate::inbox::store::digest) of the message that was applied under it, if any.
    pub(crate) digests: Vec<Option<u64>>,
    pub(crate) horizon: UnixMillis,
}

#[cfg_attr(
    not(feature = "agent"),
    expect(dead_code, reason = "drivers need only a part")
)]
#[tonic::async_trait]
pub(crate) trait ScriptStore: Send + Sync {
    /// Returns `postgres` or `mysql`.
    fn engine(&self) -> &'static str;

    /// Returns whether the server accepts a script as one compound statement.
    fn has_compound_statements(&self) -> bool {
        false
    }

    /// Reads the fingerprint of the store's login and of the running server.
    async fn fingerprint(&self) -> Result<Fingerprint, ResourceError>;

    /// Returns the check that decides whether the agent reports the database as available.
    #[cfg(feature = "agent")]
    fn health_check(&self) -> Box<dyn HealthCheck>;

    /// Returns the scripts of a branch. `end` prepares it.
    fn branch_scripts(
        &self,
        enlistment: Enlistment,
        context: &BranchContext,
    ) -> Result<Scripts, ResourceError>;

    /// Returns the scripts of a read-only route. `end` rolls back.
    fn read_only_scripts(&self, enlistment: Enlistment, context: &BranchContext) -> Scripts;

    /// Joins scripts for a driver, and gives their transaction this handle's isolation level.
    fn join(&self, scripts: Scripts) -> JoinedScripts;

    fn isolation_level(&self) -> Isolation;

    /// Returns how long a transaction may wait for a connection.
    fn acquire_timeout(&self) -> Duration;

    /// Returns whether a `begin` script has failed with this message because its connection must be replaced.
    fn is_stale_connection(&self, message: &str) -> bool;

    /// Returns a script that publishes one or more messages in the transaction in which it runs.
    async fn publish_script(&self, messages: &[(MessageId, Message)]) -> Result<String, PublishError>;

    /// Converts the error of that script.
    fn explain_publish_error(&self, error: ResourceError) -> PublishError {
        error.into()
    }

    /// Returns whether a prepare or a commit that took this long needs [confirmation](Self::confirm_prepare).
    fn needs_confirmation_after(&self, _elapsed: Duration) -> bool {
        false
    }

    /// Returns an expression that is 1 if a prepare needs [confirmation](Self::confirm_prepare), and otherwise 0.
    fn needs_confirmation_sql(&self) -> &'static str {
        "0"
    }

    /// Returns once a branch that the application has prepared will survive a failover, if the server can tell (T25).
    async fn confirm_prepare(&self, _enlistment: Enlistment) -> Result<(), ResourceError> {
        Ok(())
    }

    /// Lists the prepared branches, for a vote. Unlike recovery, it relies on the pool's periodic check of the server.
    async fn prepared_branches(&self) -> Result<Vec<BranchId>, ResourceError>;

    /// Records the name of a branch that the application has prepared, so that phase 2 need not look it up.
    fn remember_prepared(&self, enlistment: Enlistment, context: &BranchContext);

    /// Fails if the server has a risk for an SDK's handlers, and the database has never been used for them (T36).
    async fn admit_handlers(&self) -> Result<(), ResourceError> {
        Ok(())
    }

    /// Returns the scripts of a handler's transaction. `begin` fails if another one has written any of the rows, and `end`
    /// commits.
    fn handler_scripts(&self, enlistment: Enlistment, record: Record<'_>) -> Scripts;

    /// Completes the commits of handlers that a crash of the server has interrupted, where the server does not.
    async fn recover_handlers(&self) -> Result<(), ResourceError> {
        Ok(())
    }

    /// Looks up one or more messages of a topic in an inbox. A row counts only once it will survive a failover (T25).
    async fn find_applied(
        &self,
        inbox: &str,
        topic: &str,
        messages: &[MessageIdentity],
    ) -> Result<AppliedMessages, ResourceError>;

    /// Returns whether the branch with this tag runs above `READ COMMITTED`, and may have taken its snapshot. The application
    /// chooses the level, so the `begin` script publishes it in a lock.
    async fn may_have_snapshot(&self, tag: u64, has_statements: bool) -> Result<bool, ResourceError>;

    /// Terminates the connection on which the transaction with this tag is open. Returns whether there was one.
    async fn terminate(&self, tag: u64) -> Result<bool, ResourceError>;
}

/// Returns the earliest time that the inbox's horizon must not have passed, if any of the messages has one (T13).
pub(in crate::stores) fn oldest_time(deliveries: &[Delivery]) -> Option<UnixMillis> {
    let unforced = deliveries.iter().filter(|delivery| !delivery.is_forced);
    unforced.filter_map(|delivery| delivery.time).min()
}

/// The parts of the statements on a barrier's row that all databases share. They have no placeholders.
pub(in crate::stores) struct BarrierSql {
    /// Inserts the row, up to its `ON CONFLICT` clause.
    pub(in crate::stores) insert: String,
    /// Must hold once the row is locked.
    pub(in crate::stores) condition: String,
    /// Writes the row after the work.
    pub(in crate::stores) update: String,
}

impl BarrierSql {
    pub(in crate::stores) fn new(dialect: &Dialect, barrier: &str, id: StepId, row: &BarrierRow) -> Self {
        let (sql, name) = (dialect.messages, dialect.name);
        let (owner, key) = (name(barrier), name(&id.to_string()));
        let is_row = statement!("barrier = ? AND id = ?", owner.clone(), key.clone());
        let state = statement!("(SELECT state FROM synod_barrier WHERE ?)", is_row.clone());
        let condition = match row.state {
            StepState::Tried => {
                let horizon = horizon_sql(sql, owner.clone().into());
                statement!("? = '' AND ? <= ?", state, horizon, id.branch.gtid.began_at().0)
            }
            StepState::Confirmed | StepState::Cancelled => statement!("? = 'tried'", state),
        };
        Self {
            insert: dialect.literal_sql(&statement!(
                "INSERT INTO synod_barrier (barrier, id, state, output) VALUES (?, ?, '', '')",
                owner,
                key
            )),
            condition: dialect.literal_sql(&condition),
            update: dialect.literal_sql(&statement!(
                "UPDATE synod_barrier SET state = ?, output = ?, try_digest = ?, end_digest = ? WHERE ?",
                name(state_name(row.state)),
                &row.output[..],
                &row.try_digest[..],
                &row.end_digest[..],
                is_row
            )),
        }
    }
}

impl<C: SqlxConnection> SqlStore<C> {
    /// See [`ScriptStore::find_applied`]. `select_rows` has no placeholders, and returns the index and the digest of each of
    /// the `count` messages that has been applied.
    pub(in crate::stores) async fn find_applied(
        &self,
        inbox: &str,
        count: usize,
        select_rows: &str,
    ) -> Result<AppliedMessages, ResourceError> {
        self.require_writes().await?;
        let dialect = self.dialect();
        let horizon = horizon_sql(dialect.messages, (dialect.name)(inbox).into());
        let horizon = dialect.literal_sql(&horizon);
        let select = format!("SELECT -1, {horizon} UNION ALL {select_rows}");
        let found = self.find_commit(&select, |found| found.rows.len() > 1).await?;
        let mut applied = AppliedMessages {
            digests: vec![None; count],
            horizon: UnixMillis(0),
        };
        for [index, value] in found.into_arrays() {
            match usize::try_from(index.integer().cast_signed()) {
                Ok(index) => applied.digests[index] = Some(value.integer()),
                Err(_) => applied.horizon = UnixMillis(value.integer()),
            }
        }
        Ok(applied)
    }

    /// Returns the statement that inserts each message once for each consumer of its topic. A script cannot return the consumers,
    /// so they are read on one of the store's connections.
    pub(in crate::stores) async fn insert_for_consumers(
        &self,
        messages: &[(MessageId, Message)],
    ) -> Result<Statement, PublishError> {
        let dialect = self.dialect();
        let topics = BTreeSet::from_iter(messages.iter().map(|(_, message)| &*message.topic));
        let topics = topics.into_iter().map(|topic| (dialect.name)(topic).into());
        let select = statement!(
            "SELECT topic, consumer FROM synod_outbox_subscription WHERE topic IN (?) AND ? ORDER BY topic, consumer",
            Statement::join(", ", topics),
            is_on_side(Side::Outbox)
        );
        let select = self.tables.sql(&dialect.literal_sql(&select));
        let found = self.run_check(select).await.map_err(ResourceError::from)?;
        Routes::decode(&found).insert_sql(self, messages, |message| message.body[..].into())
    }

    /// Fails if the pool's last check found the server read-only, so that the application is given no work for it.
    async fn require_writes(&self) -> Result<(), ResourceError> {
        let connection = self.connections.acquire_reserved().await?;
        let access = connection.access;
        connection.recycle();
        access.require_writes()
    }

    /// Runs a query for the two numbers of a [fingerprint](ScriptStore::fingerprint).
    pub(in crate::stores) async fn read_fingerprint(
        &self,
        query: String,
    ) -> Result<Fingerprint, ResourceError> {
        self.require_writes().await?;
        let found = self.run_check(query).await?.into_arrays().next();
        let [login, server] = found
            .ok_or(sqlx::Error::RowNotFound)?
            .map(|value| value.integer().cast_signed());
        Ok(Fingerprint { login, server })
    }
}

//! Code shared by the SQL resource managers. Statements on Synod's system tables are written once for all
//! databases, with `?` placeholders.

mod branches;
mod connection;
mod database;
mod delete_by_key;
mod dialect;
mod messages;
mod pool;
mod schema;
mod statement;

pub(super) use branches::barrier::{barrier_row, prune_barrier, state_name};
pub(super) use branches::branch_name::BranchName;
pub(super) use branches::commit_marker::{committed, forget, has_commit_marker, select_marker_sql};
#[cfg(feature = "mysql")]
pub(super) use branches::commit_marker::{insert_marker_if_sql, insert_marker_sql};
#[cfg(feature = "driver")]
pub(crate) use branches::enlistment;
pub(super) use branches::foreign_branches::ForeignBranches;
pub(crate) use branches::lock_waits::BranchTag;
pub(super) use branches::lock_waits::{LockOwner, LockPoller, LockViews, ServerWait, local_session};
pub(super) use branches::replication::Replication;
#[cfg(feature = "postgres")]
pub(crate) use branches::replication::ReplicationError;
pub use branches::savepoint::Savepoint;
#[cfg(all(test, feature = "agent"))]
pub(super) use branches::script_samples;
#[cfg(feature = "driver")]
pub(crate) use branches::scripts;
pub(super) use branches::steps::{insert_intent, list_intents, take_intent};
pub(super) use branches::termination::termination_delay_ms;
#[cfg(any(feature = "postgres", feature = "driver"))]
pub(super) use branches::work::error_code;
#[cfg(feature = "postgres")]
pub(super) use branches::work::is_deallocated;
pub(super) use branches::work::{ConnectionOwner, SAVEPOINT, release_sql, work_error};
#[cfg(any(feature = "mysql", feature = "driver"))]
pub(crate) use branches::work::{Enlistment, Fingerprint};
#[cfg(feature = "postgres")]
pub(super) use connection::escape_nul;
pub(crate) use connection::{QueryResult, SqlConnection, SqlValue};
pub(crate) use database::AgentLimits;
pub(super) use database::{MESSAGING_CONNECTIONS, SqlStore, SystemDatabase};
pub(super) use dialect::Dialect;
pub(super) use messages::inbox::{
    DEDUP_TIME_COLUMNS, dedup_times_sql, horizon_sql, in_lock_order, prune, transaction_of,
};
pub(super) use messages::outbox::SqlOutboxTables;
#[cfg(feature = "postgres")]
pub(super) use messages::outbox_rows::encode_headers;
pub(super) use messages::outbox_rows::{MESSAGE_COLUMNS, in_queue, is_on_side, published_values};
#[cfg(feature = "postgres")]
pub(super) use messages::read_bound::MAX_BLOCKERS;
pub(super) use messages::read_bound::{BoundUse, ServerBound};
pub(crate) use pool::DEFAULT_LOCK_TIMEOUT;
pub(super) use pool::connection_cell::ConnectionCell;
#[cfg(feature = "sea-orm")]
pub(super) use pool::connection_cell::SharedConnection;
pub(super) use pool::connector::{AfterConnect, DatabaseConnector};
pub(super) use pool::hint_connection::HINT_CHECK_INTERVAL;
pub(super) use pool::server_check::{CheckSettings, DataLossPolicy, ServerAccess};
#[cfg(feature = "driver")]
pub(super) use pool::slots::PoolSlot;
pub(super) use pool::slots::Slots;
pub(super) use pool::timeouts::{timeout_error, with_timeout};
pub(super) use pool::url::{LoginProtocol, Parameters, TARGET_SESSION_ATTRS, TlsLevel};
pub(super) use pool::{
    ConnectionPool, DEFAULT_ACQUIRE_TIMEOUT, PooledConnection, QueryFuture, Quota, SessionSql,
};
pub(super) use schema::rebind::rebind;
#[cfg(feature = "postgres")]
pub(super) use schema::risks::{SELECT_ACCEPTANCES, decode_acceptances};
pub(crate) use schema::tables::SystemTables;
pub(super) use schema::tables::record_restore_count;
#[cfg(feature = "mysql")]
pub(super) use schema::with_checksum;
pub(super) use schema::{Migrations, Migrator, OpenMode, SchemaVersion};
#[cfg(feature = "postgres")]
pub(super) use statement::unindexed;
pub(super) use statement::{MessageSql, Statement, duration_value, statement, time_value};

use synod_proto::environment::WallClock;
use synod_proto::ids::{Gtid, UnixMillis};

use crate::resource::ResourceError;

/// Transaction isolation level of a branch, ordered from the weakest to the strictest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Isolation {
    /// Each statement sees the data committed before it began.
    #[default]
    ReadCommitted,
    /// All statements see the data committed before the first one. A row modified since then cannot be
    /// written.
    RepeatableRead,
    /// Transactions in this database behave as if they ran one at a time. An in-doubt branch can cause other
    /// transactions to fail until its outcome is known.
    Serializable,
}

impl Isolation {
    pub(super) fn check_continuation(self, begun_with: Self) -> Result<(), ResourceError> {
        match self <= begun_with {
            true => Ok(()),
            false => Err(ResourceError::Invalid(format!(
                "the branch on this database runs at {}, and cannot continue at {}; set the level at the first `begin`",
                begun_with.sql(),
                self.sql()
            ))),
        }
    }

    pub(super) fn sql(self) -> &'static str {
        match self {
            Self::ReadCommitted => "READ COMMITTED",
            Self::RepeatableRead => "REPEATABLE READ",
            Self::Serializable => "SERIALIZABLE",
        }
    }
}

/// Formats a gtid as 32 hexadecimal digits, as connections publish it and the outbox stores it.
pub(super) fn gtid_hex(gtid: Gtid) -> String {
    format!("{:032x}", u128::from_be_bytes(gtid.to_bytes()))
}

/// Returns the time on the local clock, which is the clock used for deadlines.
pub(super) fn now() -> UnixMillis {
    WallClock::system().now()
}

/// Returns the time until a branch's deadline, and at least 1 because 0 disables a server's timeout. Call it
/// after waiting for a connection, since the server counts from the statement.
pub(super) fn remaining_ms(context: &crate::resource::BranchContext) -> u64 {
    context.deadline.0.saturating_sub(now().0).max(1)
}

/// Fails work on a branch at its deadline. A statement whose future the application dropped may still be running.
pub(super) async fn before_deadline(
    context: &crate::resource::BranchContext,
    work: impl Future<Output = Result<(), ResourceError>>,
) -> Result<(), ResourceError> {
    let left = std::time::Duration::from_millis(remaining_ms(context));
    let result = tokio::time::timeout(left, work).await;
    result.unwrap_or(Err(ResourceError::DeadlineExceeded))
}

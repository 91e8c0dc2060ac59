//! Code shared by the SQL resource managers. Statements on Synod's system tables are written once for all
//! databases, with `?` placeholders.

mod audit_log;
mod barrier;
mod branch_name;
mod checkout;
mod commit_marker;
mod connection;
mod connection_cell;
mod connector;
mod copies;
mod database;
mod delete_by_key;
mod dialect;
#[cfg(feature = "driver")]
pub(crate) mod enlistment;
mod foreign_branches;
#[cfg(feature = "agent")]
mod health;
mod hint_connection;
mod inbox;
mod leases;
mod ledger;
mod lock_waits;
mod outbox;
mod outbox_rows;
mod polls;
mod pool;
mod primary;
mod probe;
mod read_bound;
mod rebind;
mod replication;
mod risks;
mod savepoint;
mod schema;
#[cfg(all(test, feature = "agent"))]
pub(super) mod script_samples;
#[cfg(feature = "driver")]
pub(crate) mod scripts;
mod server_check;
mod slots;
mod statement;
mod steps;
mod tables;
mod termination;
mod timeouts;
mod url;
mod waiting_rows;
mod work;

pub(super) use barrier::{barrier_row, prune_barrier, state_name};
pub(super) use branch_name::BranchName;
pub(super) use commit_marker::{committed, forget, has_commit_marker, select_marker_sql};
#[cfg(feature = "mysql")]
pub(super) use commit_marker::{insert_marker_if_sql, insert_marker_sql};
#[cfg(feature = "postgres")]
pub(super) use connection::escape_nul;
pub(crate) use connection::{QueryResult, SqlConnection, SqlValue};
pub(super) use connection_cell::ConnectionCell;
#[cfg(feature = "sea-orm")]
pub(super) use connection_cell::SharedConnection;
pub(super) use connector::{AfterConnect, Connector};
pub(crate) use database::AgentLimits;
pub(super) use database::{MESSAGING_CONNECTIONS, SqlStore, SystemDatabase};
pub(super) use dialect::Dialect;
pub(super) use foreign_branches::ForeignBranches;
pub(super) use hint_connection::HINT_CHECK_INTERVAL;
pub(super) use inbox::{
    DEDUP_TIME_COLUMNS, dedup_times_sql, horizon_sql, in_lock_order, prune, transaction_of,
};
pub(crate) use lock_waits::BranchTag;
pub(super) use lock_waits::{LockOwner, LockPoller, LockViews, ServerWait, local_session};
pub(super) use outbox::SqlOutboxTables;
#[cfg(feature = "postgres")]
pub(super) use outbox_rows::encode_headers;
pub(super) use outbox_rows::{MESSAGE_COLUMNS, in_queue, is_on_side, published_values};
pub(crate) use pool::DEFAULT_LOCK_TIMEOUT;
pub(super) use pool::{
    ConnectionPool, DEFAULT_ACQUIRE_TIMEOUT, PooledConnection, QueryFuture, Quota, SessionSql,
};
#[cfg(feature = "postgres")]
pub(super) use read_bound::MAX_BLOCKERS;
pub(super) use read_bound::{BoundUse, ServerBound};
pub(super) use rebind::rebind;
pub(super) use replication::Replication;
#[cfg(feature = "postgres")]
pub(crate) use replication::ReplicationError;
#[cfg(feature = "postgres")]
pub(super) use risks::{SELECT_ACCEPTANCES, decode_acceptances};
pub use savepoint::Savepoint;
#[cfg(feature = "mysql")]
pub(super) use schema::with_checksum;
pub(super) use schema::{Migrations, Migrator, OpenMode, SchemaVersion};
pub(super) use server_check::{CheckSettings, DataLossPolicy, ServerAccess};
#[cfg(feature = "driver")]
pub(super) use slots::Slot;
pub(super) use slots::Slots;
#[cfg(feature = "postgres")]
pub(super) use statement::unindexed;
pub(super) use statement::{MessageSql, Statement, duration_value, statement, time_value};
pub(super) use steps::{insert_intent, list_intents, take_intent};
pub(crate) use tables::SystemTables;
pub(super) use tables::record_restore_count;
pub(super) use termination::termination_delay_ms;
pub(super) use timeouts::{timeout_error, with_timeout};
pub(super) use url::{Driver, Parameters, TARGET_SESSION_ATTRS, TlsLevel};
#[cfg(any(feature = "mysql", feature = "driver"))]
pub(crate) use work::Enlistment;
#[cfg(any(feature = "postgres", feature = "driver"))]
pub(super) use work::error_code;
#[cfg(feature = "postgres")]
pub(super) use work::is_deallocated;
pub(super) use work::{ConnectionOwner, SAVEPOINT, release_sql, work_error};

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

//! Code shared by the SQL resource managers. Statements on Synod's system tables are written once for all
//! databases, with `?` placeholders.
//!
//! The folders depend on each other in this order, lowest first: `pool`, `schema`, `messages`, `branches`. All but the first
//! build on [`SqlStore`]. Inside this module, import an item from the file that defines it.

mod branches;
mod connection;
mod database;
mod delete_by_key;
mod dialect;
#[cfg(feature = "agent")]
mod health;
mod isolation;
mod leases;
mod messages;
mod options;
mod pool;
mod read_bound;
mod replication;
mod schema;
mod shared_methods;
pub(super) mod statement;
mod tables;
mod time;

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
pub(super) use branches::phases::{BranchPhase, BranchPhases};
pub use branches::savepoint::Savepoint;
#[cfg(all(test, feature = "agent"))]
pub(super) use branches::script_samples;
#[cfg(feature = "driver")]
pub(crate) use branches::scripts;
pub(super) use branches::termination::termination_delay_ms;
#[cfg(feature = "postgres")]
pub(super) use connection::escape_nul;
pub(crate) use connection::{QueryResult, SqlConnection, SqlValue};
pub(super) use database::{SqlStore, SystemDatabase};
pub(super) use dialect::Dialect;
pub use isolation::Isolation;
pub(super) use messages::hint_connection::HINT_CHECK_INTERVAL;
pub(super) use messages::inbox::{
    DEDUP_TIME_COLUMNS, dedup_times_sql, horizon_sql, in_lock_order, prune, transaction_of,
};
pub(super) use messages::outbox::SqlOutboxTables;
pub(super) use messages::outbox_rows::{MESSAGE_COLUMNS, in_queue, is_on_side};
#[cfg(feature = "postgres")]
pub(super) use messages::outbox_rows::{encode_headers, published_values};
#[cfg(feature = "mysql")]
pub(super) use messages::routes::Routes;
pub(super) use messages::steps::{insert_intent, list_intents, take_intent};
#[cfg(feature = "agent")]
pub(crate) use options::AgentLimits;
pub(super) use options::SqlOptions;
#[cfg(any(feature = "mysql", feature = "agent"))]
pub(crate) use pool::DEFAULT_LOCK_TIMEOUT;
pub(super) use pool::connection_cell::ConnectionCell;
#[cfg(feature = "sea-orm")]
pub(super) use pool::connection_cell::SharedConnection;
pub(super) use pool::connector::{AfterConnect, DatabaseConnector};
pub(super) use pool::server_check::{CheckSettings, DataLossPolicy, ServerAccess};
#[cfg(feature = "driver")]
pub(super) use pool::slots::PoolSlot;
pub(super) use pool::slots::Slots;
pub(super) use pool::timeouts::{timeout_error, with_timeout};
pub(super) use pool::url::{LoginProtocol, Parameters, TARGET_SESSION_ATTRS, TlsLevel};
#[cfg(any(feature = "postgres", feature = "driver"))]
pub(super) use pool::work::error_code;
#[cfg(feature = "postgres")]
pub(super) use pool::work::is_deallocated;
pub(super) use pool::work::{ConnectionOwner, SAVEPOINT, release_sql, work_error};
#[cfg(any(feature = "mysql", feature = "driver"))]
pub(crate) use pool::work::{Enlistment, Fingerprint};
pub(super) use pool::{ConnectionPool, PooledConnection, QueryFuture, Quota, SessionSql};
#[cfg(feature = "postgres")]
pub(super) use read_bound::MAX_BLOCKERS;
pub(super) use read_bound::{BoundUse, ServerBound};
#[cfg(feature = "postgres")]
pub(super) use replication::Replication;
#[cfg(feature = "postgres")]
pub(crate) use replication::ReplicationError;
pub(super) use schema::copies::record_restore_count;
pub(super) use schema::rebind::rebind;
#[cfg(feature = "postgres")]
pub(super) use schema::risks::{SELECT_ACCEPTANCES, decode_acceptances};
#[cfg(feature = "mysql")]
pub(super) use schema::with_checksum;
pub(super) use schema::{Migrations, Migrator, SchemaVersion};
pub(super) use shared_methods::shared_methods;
#[cfg(feature = "postgres")]
pub(super) use statement::unindexed;
pub(super) use statement::{MessageSql, Statement, duration_value, gtid_hex, statement, time_value};
pub(super) use tables::OpenMode;
pub(crate) use tables::SystemTables;
#[cfg(feature = "mysql")]
pub(super) use time::now;
pub(super) use time::{before_deadline, remaining_ms};

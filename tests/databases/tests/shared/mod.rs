//! Tests that run against each database. This is a submodule of both `postgres` and `mysql`, which define the types and the SQL.

pub(super) mod blocking;
pub(super) mod connections;
pub(super) mod deadlock_durations;
pub(super) mod deadlocks;
pub(super) mod guards;
pub(super) mod instances;
pub(super) mod lock_waits;
pub(super) mod steps;

#[allow(
    clippy::wildcard_imports,
    reason = "passes the database's items on to the submodules"
)]
use super::*;

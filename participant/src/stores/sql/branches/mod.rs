//! A branch in an SQL database: its name, its statements, its marker and its waits, and the rows of steps.

pub(super) mod barrier;
pub(super) mod branch_name;
pub(super) mod commit_marker;
#[cfg(feature = "driver")]
pub(crate) mod enlistment;
pub(super) mod foreign_branches;
mod ledger;
pub(super) mod lock_waits;
pub(super) mod phases;
pub(super) mod savepoint;
#[cfg(all(test, feature = "agent"))]
pub(in crate::stores) mod script_samples;
#[cfg(feature = "driver")]
pub(crate) mod scripts;
pub(super) mod termination;

//! The message tests that run against each database. This is a submodule of both `postgres` and `mysql`.

pub(super) mod attempts;
pub(super) mod clocks;
pub(super) mod delivery;
pub(super) mod faults;
pub(super) mod fixture;
pub(super) mod held;
pub(super) mod publishing;
pub(super) mod transactional;

#[allow(
    clippy::wildcard_imports,
    reason = "passes the database's items on to the submodules"
)]
use super::*;

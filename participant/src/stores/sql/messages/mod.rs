//! The outbox and the inbox in an SQL database.

pub(super) mod hint_connection;
pub(super) mod inbox;
pub(super) mod outbox;
pub(super) mod outbox_rows;
mod polls;
#[cfg(any(feature = "mysql", feature = "driver"))]
pub(super) mod routes;
pub(super) mod steps;
pub(super) mod waiting_rows;

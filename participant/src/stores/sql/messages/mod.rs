//! The outbox and the inbox in an SQL database.

pub(super) mod inbox;
pub(super) mod leases;
pub(super) mod outbox;
pub(super) mod outbox_rows;
mod polls;
pub(super) mod read_bound;
mod waiting_rows;

//! The outbox's tables and leases, on which [`outbox_store`](super::outbox_store) implements the storage contract.

pub(super) mod leases;
mod read;
pub(super) mod tables;
pub(super) mod write;

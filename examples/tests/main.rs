//! End-to-end tests of the examples, in one test binary.

mod order_inventory;
#[cfg(feature = "databases")]
mod order_inventory_databases;
mod single_runner;
mod support;

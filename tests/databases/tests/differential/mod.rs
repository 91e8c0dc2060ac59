//! A differential test of the boundary between the application's SQL and the library. Each generated program runs in a
//! plain sqlx transaction, and as a branch, a call of a shared branch, an inbox handler and a barrier's handler. It also runs
//! between the agent's scripts, in every form but the shared branch, unless it drops a future, which only Rust can do.
//!
//! - If Synod reports success, the data equals that of the plain transaction, whatever ran beside the program.
//! - A reported failure leaves nothing, except in the library what a MySQL handler committed itself, and what a PostgreSQL
//!   program wrote after it had ended its transaction and then run `RESET ALL`. An unknown result is atomic.
//! - A program that succeeds in a plain transaction must succeed, unless it has a forbidden construct: its own
//!   `COMMIT` or `ROLLBACK`, a dropped future, a failed nested `begin`, or a savepoint that spans guards.
//!
//! `SYNOD_TEST_SEED=N` runs only the programs of the seed that a failure names.

mod mysql;
mod postgres;

/// The number of programs per seed. They share the inbox's transactions, and in pairs a shared branch.
const GROUP_LEN: usize = 8;

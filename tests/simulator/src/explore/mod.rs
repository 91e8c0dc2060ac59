//! Explicit-state model checking of the real cores.
//!
//! Seeded runs sample the state space; this module enumerates it. A model is small (three replicas and two
//! values, or one transaction) and has few faults, but its events occur in every possible order. [`search`]
//! explores the states breadth-first and prints a shortest trace to the first violated invariant. Time is
//! abstract: any timer may fire at any point.
//!
//! | file | contents |
//! |---|---|
//! | [`search`] | the search: visited set, traces, statistics |
//! | [`pool`] | interned states and events; the cores run once for each pair |
//! | [`fingerprint`] | state fingerprints |
//! | [`paxos`] | the Paxos model: agreement |
//! | [`transaction`] | the transaction model: one transaction |
//! | [`models`] | the explored configurations and their bounds |
//!
//! `cargo run --profile search --bin explore` explores them all.

pub mod fingerprint;
pub mod models;
pub mod paxos;
pub mod pool;
pub mod search;
pub mod transaction;

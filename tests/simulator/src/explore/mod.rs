//! Exhaustive exploration of small worlds over the real cores.
//!
//! Seeded runs are samples; here everything is enumerated. A world is small (three replicas and two values, or one
//! transaction) and has few faults, but its events happen in every possible order: [`search`] walks the states breadth
//! first and prints a shortest trace to the first broken invariant. Time has no numbers in here: any timer may fire.
//!
//! | file | holds |
//! |---|---|
//! | [`search`] | the walk: visited set, trace, counts |
//! | [`pool`] | states and events by number; the cores run once for each pair of them |
//! | [`fingerprint`] | what a state is known by |
//! | [`paxos`] | the first world: agreement |
//! | [`transaction`] | the second world: one transaction |
//! | [`worlds`] | what is explored, within which bounds |
//!
//! `cargo run --profile test --bin explore` explores them all.

pub mod fingerprint;
pub mod paxos;
pub mod pool;
pub mod search;
pub mod transaction;
pub mod worlds;

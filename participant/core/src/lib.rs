//! The library's *core*: it makes the decisions of a participant (a service with Synod's library), and does no IO. Its
//! *drivers*, in `participant/src`, call it with each input and do what it returns.
//!
//! | module | step of the transaction, as on the repository's first page | owns |
//! |---|---|---|
//! | [`transaction`] | 1 begin, 2 work, 4 outcome | one transaction's ledger: calls, votes, failures, hand-over to the coordinator |
//! | [`arrival`] | 2 work | a call that arrives: whether work is done for it |
//! | [`part`] | 2 work, 3 prepare | one process's part of a transaction: its calls, its branches, its reply |
//! | [`branch`] | 3 prepare | from a branch's work to its vote |
//! | [`open`] | 2 work, 3 prepare | branches that several calls share, prepared when the commit is asked for |
//! | [`session`] | 4 outcome, 5 delivery | the session with the coordinator: requests, inquiries, acknowledgements |
//! | [`store`] | 3 prepare, 5 delivery | what a database answers about its branches |
//! | [`relay`] | 6 relay | which message of an outbox is sent to a consumer when |
//! | [`inbox`] | 7 inbox | which of the deliveries that arrive are run, and which are duplicates |
//!
//! Time and chance are arguments: [`Now`] comes in with every step, `next_timeout` says when to step again, and a seed
//! is given at construction. The same seed and the same inputs give the same outputs.
//!
//! Ids such as T11 in tests: see `tests/FAILURE_MODES.md`.
#![no_std]
#![forbid(unsafe_code)]

extern crate alloc;
#[cfg(test)]
extern crate std;

pub mod arrival;
pub mod branch;
pub mod inbox;
pub mod open;
pub mod part;
pub mod relay;
pub mod session;
pub mod store;
pub mod transaction;

pub use synod_proto::time::{Now, Timestamp};

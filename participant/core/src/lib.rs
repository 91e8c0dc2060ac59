//! The sans-I/O core of the participant library. It contains the protocol logic of a participant (a service
//! that embeds Synod's library). The drivers in `participant/src` feed it inputs and execute the effects that
//! it returns.
//!
//! | module | transaction step (see the README) | responsibility |
//! |---|---|---|
//! | [`transaction`] | 1 begin, 2 work, 4 outcome | tracks one transaction's calls, votes and failures, and builds its commit request |
//! | [`call_context`] | 2 work | admission checks for an incoming call |
//! | [`scope`] | 2 work, 3 prepare | one process's scope in a transaction: its calls, its branch on each database, and its reply |
//! | [`access`] | 2 work | rejects branches that could miss each other's writes |
//! | [`slots`] | 2 work | decides which transaction gets a pool's next connection, and which is refused |
//! | [`branch`] | 3 prepare | turns a branch's prepare result into a vote |
//! | [`shared_branch`] | 2 work, 3 prepare | branches shared by several calls and prepared at commit |
//! | [`step`] | 2 work, 5 delivery | TCC and saga steps: their ids, and which to cancel |
//! | [`verdict`] | 2 work, 3 prepare | decides how a scope ends: its vote, its cause, a retry, and its response |
//! | [`session`] | 4 outcome, 5 delivery | the coordinator session: requests, inquiries, acknowledgements |
//! | [`store`] | 3 prepare, 5 delivery | the results that a resource manager returns |
//! | [`loss`] | 5 delivery | decides whether a database's server has lost acknowledged commits |
//! | [`relay`] | 6 relay | decides which outbox messages are read, sent and retried, and by which process |
//! | [`inbox`] | 7 inbox | groups deliveries into transactions, and checks them against the horizon |
//! | [`risk`] | before 1 | rejects the first use of an unsafe server or topic |
//!
//! The core is deterministic: every step receives [`Now`], `next_timeout` returns when to step again, and
//! randomness comes from a seed given at construction. The same seed and inputs produce the same outputs.
//!
//! Rule ids such as T11 in tests refer to `tests/FAILURE_MODES.md`.
#![no_std]
#![forbid(unsafe_code)]

extern crate alloc;
#[cfg(test)]
extern crate std;

pub mod access;
pub mod branch;
pub mod call_context;
pub mod gate;
pub mod inbox;
pub mod loss;
pub mod relay;
pub mod risk;
pub mod scope;
pub mod session;
pub mod shared_branch;
pub mod slots;
pub mod step;
pub mod store;
pub mod transaction;
pub mod verdict;

pub use synod_proto::time::{Now, Timestamp};

/// Reads one of the files that drive the tests of all five languages. `participant/sdk/vectors/README.md` describes them.
#[cfg(test)]
fn shared_vectors(name: &str) -> serde_json::Value {
    let path = alloc::format!("{}/../sdk/vectors/{name}.json", env!("CARGO_MANIFEST_DIR"));
    serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap()
}

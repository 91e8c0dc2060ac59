//! The sans-I/O core of the coordinator: Multi-Paxos, the replicated state machine and the leader's side of
//! two-phase commit. The *driver*, `coordinator/src/driver/mod.rs`, feeds it inputs and executes its effects.
//!
//! [`Replica::step`](replica::Replica::step) takes the current time and one input, and returns
//! [`Effects`](effects::Effects): records to write, messages to send and responses to clients. It uses no
//! clock, file or thread, and all randomness comes from a seed. `no_std` lets the compiler enforce this.
//!
//! The phases of a transaction are begin, work, prepare, decision and completion. *Prepare* and *vote* refer
//! to two-phase commit; the Paxos messages are in [`paxos`].
//!
//! # Module map
//!
//! Each module mostly depends on those below it.
//!
//! | module | contents |
//! |---|---|
//! | [`replica`] | a replica's step function, its Paxos roles, and admission of data directories |
//! | `leader` | the leader role, with one submodule per responsibility |
//! | [`authorization`] | the permission table: which roles may send which requests |
//! | [`state_machine`] | the replicated state machine and its components |
//! | [`effects`] | the outputs of a step, and persist-before-send |
//! | [`paxos`] | the replicated log: slots, ballots, membership and opaque values |
//!
//! `clocks`, `config`, `entry`, `ignored` and `peers` define small shared types, and [`stats`] the counters
//! for monitoring.
//!
//! `coordinator/docs/architecture.md` says where a new command or setting goes.
//!
//! # Driver contract
//!
//! 1. Recover the log: call [`Replica::new`](replica::Replica::new), [`load`](replica::Replica::load) every
//!    readable slot in ascending order, then call [`start`](replica::Replica::start).
//! 2. Call [`step`](replica::Replica::step) for every input, and with a timer input at
//!    [`next_timeout`](replica::Replica::next_timeout). `now` must be monotonic.
//!    [`step_many`](replica::Replica::step_many) takes all available inputs, and may defer work to a further
//!    step after the write.
//! 3. Send a step's early messages and session responses. Pass the remaining effects to
//!    [`GroupCommit`](effects::GroupCommit). Write and sync its batches one at a time, in order, and report
//!    each sync. Then run the fetches and checkpoint tasks that it returns and send the gated messages,
//!    passing those addressed to this replica to `step`.
//! 4. Report a failed write or sync as an input. Never retry it, unless it failed for lack of disk space.
//!
//! Messages between replicas may be lost, duplicated, delayed and reordered.
//!
//! Ids such as T11 in tests refer to `coordinator/docs/protocol.md` and `tests/FAILURE_MODES.md`. P2c is a
//! condition in Lamport's *Paxos Made Simple*.
#![no_std]
#![forbid(unsafe_code)]

extern crate alloc;

pub mod authorization;
mod clocks;
mod config;
pub mod effects;
pub mod entry;
mod ignored;
mod leader;
pub mod paxos;
mod peers;
pub mod replica;
pub mod state_machine;
pub mod stats;

pub use paxos::durable;
pub use synod_proto::{random, time};

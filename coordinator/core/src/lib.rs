//! The coordinator's *core*: it makes all decisions, and does no IO. Its *driver*, `coordinator/src/driver/mod.rs`, calls
//! it with each input and does what it returns.
//!
//! [`Replica::step`](replica::Replica::step) takes the time and one input and returns [`Effects`](effects::Effects):
//! what to write, what to send, what to tell. It reads no clock, opens no file, starts no thread and draws no random
//! number that a seed did not give it. `no_std` makes the compiler check that.
//!
//! Where a document names a step from 1 to 7, it is one of the steps of a transaction in the picture of the first
//! `README.md`. *Prepare* and *vote* are a branch's; those of Paxos are in [`paxos`].
//!
//! # Where to find what
//!
//! Each module mostly uses the modules below it.
//!
//! | module | holds |
//! |---|---|
//! | [`replica`] | one replica and its steps: its role in the log, which directories may take part |
//! | `leadership` | all that only the leader does, in a part for each kind of work |
//! | [`machine`] | the replicated state, which is a sum of machines |
//! | [`effects`] | what a step asks the driver to do, and which of it waits for the disk |
//! | [`paxos`] | the log: slots, ballots, members and opaque values |
//!
//! `clocks`, `config`, `entry`, `ignored` and `peers` are small values that several of them use.
//!
//! # Where something new goes
//!
//! The compiler and the tests find nearly every place that this list leaves out.
//!
//! - **A command of the log**: a variant of [`Command`](synod_proto::command::Command) with its bytes, a line in
//!   `Machine::apply_command`, and a method `apply_…` of the machine whose state it changes. Add an arm to `on_applied`
//!   in `leadership/applied.rs`: without it, the session that proposed the command gets no answer.
//! - **The same for operators**: follow `EndRestore` from the command line inwards:
//!   `coordinator/cli/src/restore/check.rs`, `proto/proto/synod/v1/coordinator.proto` (`tests/repository/tests/generated.rs` says
//!   how to generate the code), `coordinator/src/service/mod.rs`, `proto/src/wire/unary.rs`, `Intervention` in
//!   `proto/src/session.rs`, and `on_intervention` in `leadership/requests.rs`. Add an arm to `AuditRecord::text` in
//!   `machine/audit.rs`, for `synod records`; `coordinator/cli/src/dump/entry.rs` is for `synod dump`.
//! - **A verb of `synod`**: `Verb` in `coordinator/cli/src/main.rs`. Follow `clock.rs`.
//! - **A setting of a replica**: `Settings` in `coordinator/src/config.rs`, `Draft` in `coordinator/cli/src/config.rs`,
//!   and `load` in `coordinator/src/server.rs`, which hands it to the core. Then the table in
//!   `coordinator/README.md`.
//! - **A kind of lock**: [`Mode`](synod_proto::locks::Mode), and `is_open_to` in `machine/locks.rs`; the simulator has
//!   the rule a second time, in `tests/simulator/src/checkers/locks.rs`. Services ask for it by `participant/src/locks/lock.rs`,
//!   scripts by `proto/proto/synod/v1/locks.proto`. The compiler does not find two places that make a `Mode` of flags:
//!   `proto/src/wire/locks.rs` and `coordinator/cli/src/locks.rs`.
//! - **A change of members**: a method `apply_…` of [`Members`](paxos::members::Members), which alone defines quorums,
//!   with the barrier around its entry in the log. `leadership/members.rs` says which changes an operator may ask for.
//! - **A part of the state**: a field of [`Machine`](machine::Machine); `machine/checkpoint.rs` encodes it.
//!
//! Until the first release, these formats change in place. After it, a new command, a new variant within one (such as a
//! kind of lock), a new peer message and a new part of the state belong to the next protocol
//! [version](synod_proto::version), because older binaries cannot decode them. `Command::since` names that version, and
//! checkpoints keep the previous encoding until the log reaches it.
//!
//! # The contract with a driver
//!
//! 1. Recover the log: [`Replica::new`](replica::Replica::new), then [`load`](replica::Replica::load) every readable
//!    slot in ascending order, then [`start`](replica::Replica::start).
//! 2. Call [`step`](replica::Replica::step) for every input, and at [`next_timeout`](replica::Replica::next_timeout)
//!    with the time alone. `now` never goes back. [`step_many`](replica::Replica::step_many) takes all inputs that have
//!    arrived, and may leave work for a further step, to be done after the write.
//! 3. Send the early messages of a step and tell the sessions. Give the other effects to
//!    [`GroupCommit`](effects::GroupCommit). Write and sync its batches, one at a time and in order, and report each
//!    sync. Then do the fetches and checkpoint tasks that it returns, and send the gated messages, or give them to `step` if
//!    they are to this replica.
//! 4. A write or sync that fails is reported as an input and never tried again, except one that found no room.
//!
//! Messages between replicas may be lost, repeated, delayed and reordered.
//!
//! Ids such as T11 in tests: see `tests/FAILURE_MODES.md`. P2c is a condition in Lamport's *Paxos Made Simple*.
#![no_std]
#![forbid(unsafe_code)]

extern crate alloc;

mod clocks;
mod config;
pub mod effects;
pub mod entry;
mod ignored;
mod leadership;
pub mod machine;
pub mod paxos;
mod peers;
pub mod replica;

pub use paxos::durable;
pub use synod_proto::{random, time};

//! The simulator: it runs a whole cluster in one thread and in virtual time, with the real core of the coordinator.
//!
//! A [`World`](world::World) owns replicas ([`host`]) with a disk each ([`store`]) and a clock each ([`clocks`]), a
//! network that loses, repeats, delays and reorders envelopes ([`network`]), and services that use the coordinator
//! ([`actors`]). The same seed gives the same run, to the byte, and a test checks that.
//!
//! The [`checkers`] check what must hold. They know nothing of how the system works inside: they see what is decided,
//! what a replica sends, what is on its disk, and what services are told.
//!
//! The package `synod-processes` tests the real programs on real sockets and disks, and shares no code with this one.
//!
//! | to add | touch |
//! |---|---|
//! | a workload | a new file in [`workloads`], with its [`Actor`](actors::Actor)s, checker and faults, and its place in [`workloads::of`] |
//! | a kind of fault | [`Fault`](faults::Fault), and where it takes hold in [`World`](world::World) |
//! | a property | a new file in [`checkers`], and its calls in [`Checkers`](checkers::Checkers) |
//! | faults that matter only together | a script in [`scenarios`]; in drawn runs, an [`Ambush`](faults::ambush::Ambush) |
//!
//! Ids such as T11 in tests: see `tests/FAILURE_MODES.md`.
#![forbid(unsafe_code)]

pub mod actors;
mod chance;
pub mod checkers;
pub mod clocks;
pub mod exhaustive;
pub mod explore;
pub mod faults;
pub mod host;
pub mod log_disk;
pub mod network;
pub mod panics;
pub mod plan;
pub mod run;
pub mod scenarios;
pub mod schedule;
pub mod script;
pub mod store;
pub mod threads;
pub mod trace;
pub mod workloads;
pub mod world;

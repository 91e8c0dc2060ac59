//! Deterministic simulator: runs a whole cluster on one thread in virtual time, using the real coordinator
//! core.
//!
//! A [`World`](world::World) owns replicas ([`host`]), each with a disk ([`disk_model`]) and clocks ([`clocks`]),
//! a network that drops, duplicates, delays and reorders messages ([`network`]), and services that use the
//! coordinator ([`actors`]). The same seed produces a byte-identical run, which a test verifies.
//!
//! The [`checkers`] verify the invariants. They treat the system as a black box and observe only the decided
//! values, the messages that replicas send, the contents of their disks and the responses that services
//! receive.
//!
//! The package `synod-processes` tests the real binaries on real sockets and disks, and shares no code with
//! this one.
//!
//! | to add | change |
//! |---|---|
//! | a workload | a new file in [`workloads`] with its [`Actor`](actors::Actor)s, checker and faults, and an entry in [`workloads::for_run`] |
//! | a kind of fault | [`Fault`](faults::Fault), and its handler in [`World`](world::World) |
//! | an invariant | a new file in [`checkers`], and its calls in [`Checkers`](checkers::Checkers) |
//! | faults that matter only in combination | a script in [`scenarios`]; for randomized runs, a [`TriggeredFault`](faults::triggered_faults::TriggeredFault) |
//!
//! For ids such as T11 in test names, see `tests/FAILURE_MODES.md`.
#![forbid(unsafe_code)]

pub mod actors;
pub mod checkers;
pub mod clocks;
pub mod crash_points;
pub mod disk_model;
pub mod explore;
pub mod faults;
pub mod host;
pub mod identities;
pub mod log_disk;
pub mod network;
pub mod panics;
pub mod plan;
mod rng;
pub mod run;
pub mod scenarios;
pub mod schedule;
pub mod script;
pub mod threads;
pub mod trace;
pub mod workloads;
pub mod world;

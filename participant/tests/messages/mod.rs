//! Tests of the outbox and the inbox on redb, with in-process sinks.
//!
//! Most run on tokio's paused clock and on inline stores, so that waiting is free and machine load has no effect.

mod admin;
mod dead_letters;
mod duplicates;
mod handlers;
mod horizon;
mod intake;
mod names;
mod power_loss;
mod publishing;
mod relays;
mod scheduling;
mod sinks;
mod slowness;
pub(crate) mod support;
mod webhook;

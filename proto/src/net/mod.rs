//! Networking shared by replicas, participants and tools. A [`Connector`] resolves host names and opens outgoing
//! connections. Servers bound the [`handshakes`] of incoming ones, and report the clients that they deny in a
//! [`DenialLog`].
#![warn(missing_docs)]

mod connector;
mod denials;
pub mod handshakes;
mod resolver;

pub use connector::{Connector, Io};
pub use denials::DenialLog;

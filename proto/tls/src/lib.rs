//! Mutual TLS 1.3 for Synod's coordinator, library and CLI, built on rustls.
//!
//! [`Tls`] holds a process's certificate, key and CA bundle, and opens and accepts connections with them.
//! [`Roles`] maps the identities in a [`Certificate`] to roles. Both reload their files when these change.
//! The `issue` feature adds a certificate authority. `coordinator/docs/operate/security.md` has the threat model.
//!
//! This is a separate crate so that applications without TLS do not compile it.
#![warn(missing_docs)]

mod certificate;
mod client;
mod connection;
mod credentials;
mod error;
#[cfg(feature = "issue")]
pub mod issue;
mod reload;
mod renewal;
mod renewal_dialer;
mod roles;
mod server;
mod stream;
#[cfg(test)]
mod tests;
mod verify;

pub use certificate::Certificate;
pub use credentials::{Tls, TlsFiles};
pub use error::TlsError;
pub use roles::Roles;
pub use server::reject_requests;
pub use stream::{RemoteInfo, TlsStream};

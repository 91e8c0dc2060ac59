//! The version of the protocol: one number for what replicas say to each other, write into the log, and keep as state.
//!
//! **Until the first release, every format has version 1 and changes in place**: peer messages, log commands and
//! segments, checkpoints, the data directory, call headers, the `.proto` files, and the redb and SQL schemas. Update
//! the golden bytes and fixtures with the change, and keep no reader for the previous encoding. Version 2 exists only
//! in tests of the upgrade mechanism, which configure it as a replica's newest version.
//!
//! The rest of this page applies from the first release on.
//!
//! While a cluster is upgraded, replica after replica, two programs run in it, and each may replace the other. So a new
//! version only adds:
//!
//! - **A kind of message or command** says since which version it exists. Its bytes stay for ever: a change is a new
//!   kind.
//! - **The effect of a command** may change only after the entry that raises the log to the new version. Otherwise
//!   replicas would come to different states.
//! - **A new part of the state** is empty up to that entry, and a checkpoint from before it has the former form.
//!
//! A link speaks the newest version that both its programs know. The leader raises the log's version once all members
//! know the next one. From then on no replica can go back. Until then no command and no state of the new version is
//! written.

use serde::{Deserialize, Serialize};

/// A higher version includes all that a lower one has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ProtocolVersion(pub u32);

impl ProtocolVersion {
    /// The version of a log that names no other.
    pub const FIRST: Self = Self(1);
    /// The oldest one that this program speaks with others.
    pub const OLDEST: Self = Self::FIRST;
    /// The newest one that this program knows.
    pub const NEWEST: Self = Self(1);

    #[must_use]
    pub const fn before(self) -> Self {
        Self(self.0.saturating_sub(1))
    }
}

impl Default for ProtocolVersion {
    fn default() -> Self {
        Self::FIRST
    }
}

impl core::fmt::Display for ProtocolVersion {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        self.0.fmt(f)
    }
}

//! The protocol version: a single number that covers peer messages, log commands and persisted state.
//!
//! Version 1 is that of early builds, which are rejected. Version 3 adds the detection of a database's lost commits. Tests of the
//! upgrade mechanism configure a further one as a replica's newest version.
//!
//! During a rolling upgrade two binaries run in one cluster, and either may replace the other. A new version
//! is therefore purely additive:
//!
//! - **Each message or command type** declares the version that introduced it. Its encoding never changes; a
//!   change requires a new type.
//! - **The effect of a command** may change only after the entry that raises the log to the new version.
//!   Otherwise replicas would diverge.
//! - **New state** is empty until that entry, and earlier checkpoints use the previous format.
//!
//! A peer connection uses the newest version that both sides support. The leader raises the log's version
//! once all members support the next one, after which no replica can be downgraded. Until then, no command or
//! state of the new version is written.

use serde::{Deserialize, Serialize};

/// A protocol version. Each version includes everything in the lower ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ProtocolVersion(pub u32);

impl ProtocolVersion {
    /// The version of a log that has never been raised.
    pub const FIRST: Self = Self(2);
    /// The oldest version that this binary can use with its peers.
    pub const OLDEST: Self = Self::FIRST;
    /// The version that adds the [`loss`](crate::loss) commands and their state.
    pub const LOSSES: Self = Self(3);
    /// The newest version that this binary supports.
    pub const NEWEST: Self = Self::LOSSES;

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

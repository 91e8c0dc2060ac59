//! How a replica is set up: who its peers are, its timers and its bounds.

use crate::paxos::acceptor::PIPELINE_DEPTH_MAX;
use crate::paxos::election::Timing;
use alloc::collections::BTreeSet;
use synod_proto::ids::{Incarnation, ReplicaId};
use synod_proto::limits;
use synod_proto::version::ProtocolVersion;

/// How a replica is set up. The replicated state does not depend on it.
#[derive(Clone, Debug)]
pub struct Config {
    pub replica: ReplicaId,
    /// The replicas that this directory was made for, this one included. They vote until the log names others.
    pub founders: BTreeSet<ReplicaId>,
    pub incarnation: Incarnation,
    pub timing: Timing,
    pub limits: Limits,
    /// How far the watermark trails the stamps, in milliseconds.
    pub watermark_lag_ms: u64,
    /// The newest protocol version that this replica supports. Tests raise it to simulate a newer binary.
    pub newest_version: ProtocolVersion,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Limits {
    /// Entries in flight. Two or more keep the disks busy while answers travel.
    pub pipeline_depth: usize,
    /// Bytes of commands in one entry, unless a single command is larger.
    pub entry_bytes_max: usize,
    /// Commands that wait to enter the log; more are refused as overloaded.
    pub queue_count_max: usize,
    /// Bytes of commands that wait to enter the log.
    pub queue_bytes_max: usize,
    /// The most outcomes in the register. Beyond them, new gtids are refused as overloaded. A commit that waits for a
    /// database counts as [`WHOLE_ROOM`](crate::machine::outcomes::WHOLE_ROOM) outcomes.
    pub register_count_max: usize,
    /// Attached databases.
    pub resource_count_max: usize,
    /// Bytes of decided values held in memory for replicas that lag; older ones are read from disk.
    pub retained_bytes_max: usize,
    /// The least growth of the log between two checkpoints, in bytes; the size of the last checkpoint, if that is
    /// larger. So the log stays in proportion to the state, as does the time of a start, and a checkpoint costs no more
    /// than the log that it replaces.
    pub checkpoint_bytes_min: u64,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            pipeline_depth: 8,
            entry_bytes_max: 256 << 10,
            queue_count_max: 65_536,
            queue_bytes_max: 64 << 20,
            register_count_max: 72_000_000,
            resource_count_max: 100_000,
            retained_bytes_max: 8 << 20,
            checkpoint_bytes_min: 64 << 20,
        }
    }
}

impl Config {
    #[must_use]
    pub fn new(replica: ReplicaId, founders: BTreeSet<ReplicaId>, incarnation: Incarnation) -> Self {
        Self {
            replica,
            founders,
            incarnation,
            timing: Timing::default(),
            limits: Limits::default(),
            watermark_lag_ms: limits::WATERMARK_LAG_MS_DEFAULT,
            newest_version: ProtocolVersion::NEWEST,
        }
    }

    pub(crate) fn check(&self) {
        assert!(
            self.founders.contains(&self.replica),
            "a directory is made for its own replica, too"
        );
        assert!(
            self.timing.heartbeat_us * 3 <= self.timing.election_timeout_us_min,
            "two heartbeats may be lost"
        );
        assert!(
            self.timing.election_timeout_us_min < self.timing.election_timeout_us_max,
            "timeouts must differ"
        );
        assert!(
            (1..=PIPELINE_DEPTH_MAX).contains(&self.limits.pipeline_depth),
            "the pipeline is bounded"
        );
        assert!(
            self.watermark_lag_ms >= 2 * limits::DEADLINE_MS_MAX,
            "the lag is twice the longest deadline"
        );
    }
}

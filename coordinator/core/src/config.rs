//! Replica configuration: peers, timers and limits.

use crate::paxos::acceptor::MAX_PIPELINE_DEPTH;
use crate::paxos::election::Timing;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use synod_proto::ids::{Incarnation, ReplicaId};
use synod_proto::limits;
use synod_proto::version::ProtocolVersion;

/// Configuration of a replica. The replicated state does not depend on it.
#[derive(Clone, Debug)]
pub struct Config {
    pub replica: ReplicaId,
    /// The initial members that this data directory was created for, including this replica. They are the
    /// voters until the log changes the membership.
    pub initial_members: BTreeSet<ReplicaId>,
    /// The addresses that the operator has configured. A membership change that this replica proposes records them.
    pub addresses: BTreeMap<ReplicaId, String>,
    pub incarnation: Incarnation,
    pub timing: Timing,
    pub limits: Limits,
    /// Lag of the watermark behind log time, in milliseconds.
    pub watermark_lag_ms: u64,
    /// The newest protocol version that this replica supports. Tests raise it to simulate a newer binary.
    pub newest_version: ProtocolVersion,
    /// The id that this replica gives a new cluster, instead of a random one.
    pub cluster_id: Option<synod_proto::ids::ClusterId>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Limits {
    /// Maximum number of entries in flight. Two or more keep the disks busy while responses are in transit.
    pub pipeline_depth: usize,
    /// Maximum bytes of commands per entry, unless a single command is larger.
    pub max_entry_bytes: usize,
    /// Maximum number of commands queued for the log. Further commands are rejected as overloaded.
    pub max_queued_commands: usize,
    /// Maximum bytes of commands queued for the log. A command's report for the history is not counted; it adds at
    /// most 4 KiB.
    pub max_queue_bytes: usize,
    /// Maximum number of outcomes in the outcome table. Beyond it, new gtids are rejected as overloaded. A
    /// commit that is waiting for a database counts as
    /// [`UNCOMPRESSED_WEIGHT`](crate::state_machine::outcomes::UNCOMPRESSED_WEIGHT) outcomes.
    pub max_outcomes: usize,
    /// Maximum number of attached databases.
    pub max_resources: usize,
    /// Maximum bytes of decided values cached for lagging replicas. Older values are read from disk.
    pub max_retained_bytes: usize,
    /// Minimum log growth between two checkpoints, in bytes. The size of the last checkpoint applies if it is
    /// larger. This keeps log size and startup time proportional to the state, and a checkpoint costs no more
    /// than the log that it replaces.
    pub min_checkpoint_bytes: u64,
    /// Maximum size of the leader's history, in bytes. A query scans all of it, and delays decisions for that long.
    /// A replica also keeps the history of its previous leadership.
    pub max_history_bytes: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            pipeline_depth: 8,
            max_entry_bytes: 256 << 10,
            max_queued_commands: 65_536,
            max_queue_bytes: 64 << 20,
            max_outcomes: 72_000_000,
            max_resources: 100_000,
            max_retained_bytes: 8 << 20,
            min_checkpoint_bytes: 64 << 20,
            max_history_bytes: 20 << 20,
        }
    }
}

impl Config {
    #[must_use]
    pub fn new(replica: ReplicaId, initial_members: BTreeSet<ReplicaId>, incarnation: Incarnation) -> Self {
        Self {
            replica,
            initial_members,
            addresses: BTreeMap::new(),
            incarnation,
            timing: Timing::default(),
            limits: Limits::default(),
            watermark_lag_ms: limits::DEFAULT_WATERMARK_LAG_MS,
            cluster_id: None,
            newest_version: ProtocolVersion::NEWEST,
        }
    }

    pub(crate) fn check(&self) {
        assert!(
            self.initial_members.contains(&self.replica),
            "the initial members must include this replica"
        );
        assert!(
            self.timing.heartbeat_us * 3 <= self.timing.min_election_timeout_us,
            "the election timeout must tolerate two lost heartbeats"
        );
        assert!(
            self.timing.min_election_timeout_us < self.timing.max_election_timeout_us,
            "the minimum election timeout must be below the maximum"
        );
        assert!(
            (1..=MAX_PIPELINE_DEPTH).contains(&self.limits.pipeline_depth),
            "the pipeline depth is out of range"
        );
        assert!(
            self.watermark_lag_ms >= 2 * limits::MAX_DEADLINE_MS,
            "the watermark lag must be at least twice the maximum deadline"
        );
    }
}

//! Replica settings and their defaults. The `synod` binary reads and validates them in
//! `coordinator/cli/src/config/mod.rs`.

use crate::log::LogOptions;
use std::collections::BTreeMap;
use std::path::PathBuf;
use synod_proto::ids::{ClusterName, ReplicaId};
use synod_proto::limits::DEFAULT_WATERMARK_LAG_MS;

pub const HEARTBEAT_MS_DEFAULT: u64 = 50;
/// Default minimum election timeout: five heartbeats, so that one lost packet does not trigger an election.
pub const DEFAULT_MIN_ELECTION_TIMEOUT_MS: u64 = 250;
/// Default maximum election timeout. Randomizing between the two bounds avoids competing candidates.
pub const DEFAULT_MAX_ELECTION_TIMEOUT_MS: u64 = 500;
pub const SEGMENT_BYTES_DEFAULT: u64 = 16 << 20;
/// Default capacity of the outcome table. An outcome is retained for `watermark_lag_ms` after its transaction
/// began, so this allows a sustained load of slightly more than 100,000 transactions per second. A delivered
/// outcome uses 15 bytes of memory on every replica, plus 6 per branch: up to 2 GB in total, and only under
/// such a load.
pub const DEFAULT_MAX_OUTCOMES: u64 = 72_000_000;

const _: () = assert!(HEARTBEAT_MS_DEFAULT * 3 <= DEFAULT_MIN_ELECTION_TIMEOUT_MS);
const _: () = assert!(DEFAULT_MIN_ELECTION_TIMEOUT_MS < DEFAULT_MAX_ELECTION_TIMEOUT_MS);

/// The settings of one replica. The `synod` binary validates them; tests construct them directly.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaSettings {
    pub cluster: ClusterName,
    pub replica: ReplicaId,
    /// The advertised `host:port` of each replica, including this one.
    pub peers: BTreeMap<ReplicaId, String>,
    /// This replica's data directory.
    pub data: PathBuf,
    pub listen: String,
    pub heartbeat_ms: u64,
    pub min_election_timeout_ms: u64,
    pub max_election_timeout_ms: u64,
    pub segment_bytes: u64,
    pub watermark_lag_ms: u64,
    pub max_outcomes: u64,
    /// The id of a new cluster, instead of a random one. Only for development.
    pub cluster_id: Option<synod_proto::ids::ClusterId>,
}

impl ReplicaSettings {
    /// Returns the default settings for a replica. `peers` must contain `replica`.
    #[must_use]
    pub fn new(
        cluster: ClusterName,
        replica: ReplicaId,
        peers: BTreeMap<ReplicaId, String>,
        data: PathBuf,
    ) -> Self {
        let listen = peers.get(&replica).cloned().unwrap_or_default();
        Self {
            cluster,
            replica,
            peers,
            data,
            listen,
            heartbeat_ms: HEARTBEAT_MS_DEFAULT,
            min_election_timeout_ms: DEFAULT_MIN_ELECTION_TIMEOUT_MS,
            max_election_timeout_ms: DEFAULT_MAX_ELECTION_TIMEOUT_MS,
            segment_bytes: SEGMENT_BYTES_DEFAULT,
            watermark_lag_ms: DEFAULT_WATERMARK_LAG_MS,
            max_outcomes: DEFAULT_MAX_OUTCOMES,
            cluster_id: None,
        }
    }

    pub(crate) fn log_options(&self) -> LogOptions {
        LogOptions {
            segment_bytes: self.segment_bytes,
            ..LogOptions::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::DEFAULT_MAX_OUTCOMES;
    use synod_coordinator_core::replica::Limits;

    #[test]
    fn default_capacity_matches_the_core() {
        assert_eq!(Limits::default().max_outcomes as u64, DEFAULT_MAX_OUTCOMES);
    }
}

//! The settings of a replica, and their defaults. The program `synod` reads them from a file and from flags, and checks
//! them: `coordinator/cli/src/config.rs`.

use crate::log::Options;
use std::collections::BTreeMap;
use std::path::PathBuf;
use synod_proto::ids::{ClusterId, ReplicaId};
use synod_proto::limits::WATERMARK_LAG_MS_DEFAULT;

pub const HEARTBEAT_MS_DEFAULT: u64 = 50;
/// The shortest wait for a leader: five heartbeats, so that one lost packet elects nobody.
pub const ELECTION_TIMEOUT_MS_MIN_DEFAULT: u64 = 250;
/// The longest wait for a leader. The spread keeps two candidates apart.
pub const ELECTION_TIMEOUT_MS_MAX_DEFAULT: u64 = 500;
pub const SEGMENT_BYTES_DEFAULT: u64 = 16 << 20;
/// The register keeps each outcome for `watermark_lag_ms` from its transaction's begin, so this number allows a steady
/// load of somewhat more than 100,000 transactions a second. A delivered outcome takes 15 bytes of memory at every
/// replica, and 6 more for each branch: up to 2 GB in all, and only under such a load.
pub const OUTCOME_COUNT_MAX_DEFAULT: u64 = 72_000_000;

const _: () = assert!(HEARTBEAT_MS_DEFAULT * 3 <= ELECTION_TIMEOUT_MS_MIN_DEFAULT);
const _: () = assert!(ELECTION_TIMEOUT_MS_MIN_DEFAULT < ELECTION_TIMEOUT_MS_MAX_DEFAULT);

/// The settings of one replica. The program `synod` checks them first; tests set them by hand.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    pub cluster: ClusterId,
    pub replica: ReplicaId,
    /// The address at which others reach each replica, this one included: `host:port`.
    pub peers: BTreeMap<ReplicaId, String>,
    /// This replica's directory.
    pub data: PathBuf,
    pub listen: String,
    pub heartbeat_ms: u64,
    pub election_timeout_ms_min: u64,
    pub election_timeout_ms_max: u64,
    pub segment_bytes: u64,
    pub watermark_lag_ms: u64,
    pub outcome_count_max: u64,
}

impl Settings {
    /// A replica with every default. `peers` must hold `replica`.
    #[must_use]
    pub fn new(
        cluster: ClusterId,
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
            election_timeout_ms_min: ELECTION_TIMEOUT_MS_MIN_DEFAULT,
            election_timeout_ms_max: ELECTION_TIMEOUT_MS_MAX_DEFAULT,
            segment_bytes: SEGMENT_BYTES_DEFAULT,
            watermark_lag_ms: WATERMARK_LAG_MS_DEFAULT,
            outcome_count_max: OUTCOME_COUNT_MAX_DEFAULT,
        }
    }

    pub(crate) fn log_options(&self) -> Options {
        Options {
            segment_bytes: self.segment_bytes,
            ..Options::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::OUTCOME_COUNT_MAX_DEFAULT;
    use synod_coordinator_core::replica::Limits;

    #[test]
    fn the_core_has_the_same_bound() {
        assert_eq!(
            Limits::default().register_count_max as u64,
            OUTCOME_COUNT_MAX_DEFAULT
        );
    }
}

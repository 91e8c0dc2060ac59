//! The liveness and readiness probes. Their reasons are fixed strings, since the port is unauthenticated.

use std::sync::Arc;
use std::time::Duration;
use synod_coordinator::monitor::MonitorSnapshot;
use synod_coordinator_core::replica::AdmissionState;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// A replica whose latest snapshot is older than this is stuck, and should be restarted. It is generous, because
/// a follower's driver waits for its disk, and a restart does not make a slow disk faster.
const LIVENESS_TIMEOUT: Duration = Duration::from_secs(30);

/// A replica whose latest snapshot is older than this is not ready.
const READINESS_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum apply lag of a ready replica, in entries: one catch-up response. With a lower limit, a single lost
/// message would make a follower unready under load.
const MAX_READY_LAG: u64 = 1_024;

const UNRESPONSIVE: &str = "the replica's event loop does not respond; check whether its disk hangs";

/// Derives a replica's health from its latest snapshot.
#[derive(Clone, Debug)]
pub(super) struct HealthProbes {
    pub(super) latest: watch::Receiver<Option<Arc<MonitorSnapshot>>>,
    pub(super) shutdown: CancellationToken,
}

impl HealthProbes {
    /// Returns the latest snapshot, unless the replica is starting or stuck.
    pub(super) fn snapshot(&self) -> Option<Arc<MonitorSnapshot>> {
        self.latest.borrow().clone().filter(|_| self.check_live().is_ok())
    }

    /// Fails only if a restart could help. It never depends on peers: restarting the survivors of an outage
    /// would prolong it.
    pub(super) fn check_live(&self) -> Result<(), &'static str> {
        let taken_at = self.latest.borrow().as_ref().map(|snapshot| snapshot.taken_at);
        match taken_at {
            Some(taken_at) if taken_at.elapsed() > LIVENESS_TIMEOUT => Err(UNRESPONSIVE),
            _ => Ok(()),
        }
    }

    /// Succeeds if the replica has a leader, takes part in replication, and has caught up.
    pub(super) fn check_ready(&self) -> Result<(), &'static str> {
        let snapshot = self.latest.borrow().clone().ok_or("starting: reading the log")?;
        let status = &snapshot.status.core;
        if self.shutdown.is_cancelled() {
            Err("shutting down")
        } else if snapshot.taken_at.elapsed() > READINESS_TIMEOUT {
            Err(UNRESPONSIVE)
        } else if status.admission != AdmissionState::Admitted {
            Err("not admitted; see `synod status`")
        } else if status.failure.is_some() {
            Err("read-only; see `synod status`")
        } else if !status.has_leader() {
            Err("no leader")
        } else if status.apply_lag > MAX_READY_LAG {
            Err("catching up with the leader")
        } else {
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_coordinator::status::{DriverStats, ReplicaStatus};
    use synod_coordinator_core::durable::RecoveredState;
    use synod_coordinator_core::replica::{Config, Replica};
    use synod_proto::ids::{Incarnation, ProcessNonce, ReplicaId};
    use tokio::time::Instant;

    /// Returns the snapshot of a follower with this apply lag.
    fn follower(apply_lag: u64, age: Duration) -> Option<Arc<MonitorSnapshot>> {
        let config = Config::new(ReplicaId(1), [ReplicaId(1)].into(), Incarnation([1; 16]));
        let replica = Replica::new(config, RecoveredState::default(), ProcessNonce(1), 1);
        let mut status = ReplicaStatus::new(&replica, DriverStats::default());
        status.core.admission = AdmissionState::Admitted;
        status.core.leader = Some(ReplicaId(2));
        status.core.apply_lag = apply_lag;
        Some(Arc::new(MonitorSnapshot {
            taken_at: Instant::now() - age,
            status,
            warning_count: 0,
            denied_connection_count: 0,
            denied_request_count: 0,
        }))
    }

    #[test]
    fn only_a_stuck_replica_is_not_live() {
        let check = |snapshot, shutdown: &CancellationToken| {
            let (latest, shutdown) = (watch::channel(snapshot).1, shutdown.clone());
            let probes = HealthProbes { latest, shutdown };
            (probes.check_live(), probes.check_ready())
        };
        let (shutdown, fresh) = (CancellationToken::new(), Duration::ZERO);
        assert_eq!(check(None, &shutdown), (Ok(()), Err("starting: reading the log")));
        assert_eq!(check(follower(MAX_READY_LAG, fresh), &shutdown), (Ok(()), Ok(())));
        assert_eq!(
            check(follower(MAX_READY_LAG + 1, fresh), &shutdown),
            (Ok(()), Err("catching up with the leader"))
        );
        assert_eq!(
            check(follower(0, READINESS_TIMEOUT * 2), &shutdown),
            (Ok(()), Err(UNRESPONSIVE))
        );
        assert_eq!(
            check(follower(0, LIVENESS_TIMEOUT * 2), &shutdown),
            (Err(UNRESPONSIVE), Err(UNRESPONSIVE))
        );
        shutdown.cancel();
        assert_eq!(
            check(follower(0, fresh), &shutdown),
            (Ok(()), Err("shutting down"))
        );
    }
}

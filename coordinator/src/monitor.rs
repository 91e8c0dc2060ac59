//! Periodic snapshots of a running replica, for metrics and health probes.
//!
//! The replica publishes at a fixed rate, and readers see only the latest snapshot. No number of readers can
//! therefore load or block the driver, and a driver that is stuck shows as a snapshot that grows old.

use crate::security::Security;
use crate::sessions::SessionEvent;
use crate::status::ReplicaStatus;
use std::sync::Arc;
use std::time::Duration;
use synod_proto::net::DenialLog;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep};

/// Time between two snapshots.
pub const SNAPSHOT_INTERVAL: Duration = Duration::from_millis(500);

/// Publishes a replica's latest snapshot, which is `None` until the replica has read its log and runs.
pub type SnapshotSender = watch::Sender<Option<Arc<MonitorSnapshot>>>;

/// A replica's status and counters at one time.
#[derive(Debug)]
pub struct MonitorSnapshot {
    pub taken_at: Instant,
    pub status: ReplicaStatus,
    /// Number of warnings in the replica's `StatusResponse`.
    pub warning_count: usize,
    /// Number of connections denied since startup: for their certificate, its role, or as peers.
    pub denied_connection_count: u64,
    /// Number of requests denied since startup, by the gRPC services or by the core.
    pub denied_request_count: u64,
}

/// The task that takes a replica's snapshots.
pub(crate) struct Monitor {
    pub(crate) events: mpsc::Sender<SessionEvent>,
    pub(crate) security: Security,
    pub(crate) connection_denials: DenialLog,
    pub(crate) service_denials: DenialLog,
}

impl Monitor {
    /// Runs until the driver stops.
    pub(crate) async fn run(self, snapshots: SnapshotSender) {
        while let Some(snapshot) = self.snapshot().await {
            snapshots.send_replace(Some(Arc::new(snapshot)));
            sleep(SNAPSHOT_INTERVAL).await;
        }
    }

    async fn snapshot(&self) -> Option<MonitorSnapshot> {
        let (responder, response) = oneshot::channel();
        self.events.send(SessionEvent::Status(responder)).await.ok()?;
        let status = response.await.ok()?;
        Some(MonitorSnapshot {
            taken_at: Instant::now(),
            warning_count: status.warning_count() + self.security.warnings().len(),
            denied_connection_count: self.connection_denials.count() + self.security.denied_handshake_count(),
            denied_request_count: self.service_denials.count() + status.driver.denial_count,
            status,
        })
    }
}

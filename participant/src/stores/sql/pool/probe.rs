//! Detects connections that have gone silent, for example because a firewall has dropped their state.
//!
//! A timeout cannot tell such a connection from a slow statement. While a statement is pending, the probe
//! therefore asks the server on a new connection whether it is running that statement.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::ConnectionPool;
use super::checkout::Purpose;
use crate::error::sql::is_connection_limit;
use crate::spawn_on_drop::spawn_on_drop;
use crate::stores::sql::connection::SqlxConnection;

/// Age at which a statement is first probed, and the minimum time between two probes of one pool.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// Time after which a probe is inconclusive.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// Number of consecutive probes that must find a statement not running. After a single one, the request or its
/// response may just be in flight.
const SILENT_PROBE_COUNT: usize = 3;

/// One probe serves all pending statements of a pool.
#[derive(Default)]
pub(super) struct ProbeState {
    /// The connections that the next probe asks about.
    suspects: Mutex<BTreeSet<u64>>,
    latest: tokio::sync::Mutex<Option<Arc<ProbeResult>>>,
}

impl ProbeState {
    fn suspects(&self) -> MutexGuard<'_, BTreeSet<u64>> {
        self.suspects.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

struct ProbeResult {
    started_at: Instant,
    /// Whether each suspect is running a statement. Empty if the server did not respond.
    is_running: BTreeMap<u64, bool>,
}

impl<C: SqlxConnection> ConnectionPool<C> {
    /// Awaits a statement on the connection with the given id. Returns `None` if the connection is silent, in
    /// which case the statement may or may not have run.
    pub(super) async fn unless_silent<T>(
        self: &Arc<Self>,
        id: u64,
        statement: impl Future<Output = T>,
    ) -> Option<T> {
        let silent = async {
            sleep(PROBE_INTERVAL).await;
            // Boxed, so that the statements that are never probed stay small.
            Box::pin(self.wait_for_silence(id)).await;
        };
        tokio::select! {
            biased;
            result = statement => Some(result),
            () = silent => None,
        }
    }

    /// Never completes while the server is unreachable: the statement may be healthy, and a retry would not get
    /// through either.
    async fn wait_for_silence(self: &Arc<Self>, id: u64) {
        let (mut after, mut count) = (Instant::now(), 0);
        while count < SILENT_PROBE_COUNT {
            self.probe.suspects().insert(id);
            // An abandoned login would count against MySQL's `max_connect_errors`.
            let result = spawn_on_drop(self.clone().probe_after(after)).await;
            after = result.started_at;
            match result.is_running.get(&id) {
                Some(true) => count = 0,
                Some(false) => count += 1,
                None => {}
            }
        }
    }

    /// Returns the result of a probe that started after the given time.
    async fn probe_after(self: Arc<Self>, after: Instant) -> Arc<ProbeResult> {
        let mut latest = self.probe.latest.lock().await;
        match &*latest {
            Some(result) if result.started_at > after => return result.clone(),
            Some(result) => sleep_until(result.started_at + PROBE_INTERVAL).await,
            None => {}
        }
        let started_at = Instant::now();
        let suspects = Vec::from_iter(std::mem::take(&mut *self.probe.suspects()));
        let mut is_running = BTreeMap::new();
        if !suspects.is_empty()
            && let Ok(Ok(values)) = timeout(PROBE_TIMEOUT, self.ask_server(&suspects)).await
        {
            is_running.extend(suspects.into_iter().zip(values));
        }
        latest
            .insert(Arc::new(ProbeResult {
                started_at,
                is_running,
            }))
            .clone()
    }

    /// Waits until no probe runs, and holds off the next one. The agent's limit has one connection for probes and test logins.
    #[cfg(feature = "agent")]
    pub(in crate::stores) async fn pause_probes(&self) -> impl Drop {
        self.probe.latest.lock().await
    }

    async fn ask_server(self: &Arc<Self>, suspects: &[u64]) -> Result<Vec<bool>, sqlx::Error> {
        let are_running = self.session_sql.are_running;
        match self.connector.log_in(PROBE_TIMEOUT).await {
            Ok(mut connection) => {
                let listed = are_running(&mut connection, suspects).await;
                let _is_closed = connection.close().await;
                listed
            }
            Err(error) if is_connection_limit(&error) => {
                let mut connection = self.take_idle(Purpose::Finishing).ok_or(error)?;
                // Directly on the driver's connection, because a probe must not wait for a probe.
                let listed = are_running(&mut connection, suspects).await;
                connection.finish(listed)
            }
            Err(error) => Err(error),
        }
    }
}

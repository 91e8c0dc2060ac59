//! The [fingerprint](ScriptStore::fingerprint) of a database's current server. While the application uses the database,
//! it is kept fresh in the background, so that opening a scope needs no query.

use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep, timeout};

use crate::resource::{ResourceError, TaskLease};
use crate::stores::sql::scripts::ScriptStore;

/// After a restart or failover of the server, the application's transactions fail for at most this long.
const MAX_AGE: Duration = Duration::from_secs(1);

const REFRESH_INTERVAL: Duration = Duration::from_millis(800);

/// Time for which an agent keeps the fingerprint fresh after it was last needed.
const KEEP_FRESH: Duration = Duration::from_secs(10);

/// For this long after the agent has moved to another server, an application on a different one is not misconfigured.
const SWITCHOVER_PERIOD: Duration = Duration::from_secs(60);

pub(super) struct Fingerprints<S> {
    store: S,
    latest: watch::Sender<Option<KnownFingerprint>>,
    used_at: std::sync::Mutex<Instant>,
    /// Held during a query, so that those who wait for it need none of their own.
    reading: Mutex<()>,
}

#[derive(Clone, Copy)]
struct KnownFingerprint {
    value: [i64; 2],
    read_at: Instant,
    changed_at: Option<Instant>,
}

impl<S: ScriptStore> Fingerprints<S> {
    pub(super) fn new(store: S) -> Self {
        Self {
            store,
            latest: watch::Sender::default(),
            used_at: Instant::now().into(),
            reading: Mutex::default(),
        }
    }

    /// Runs until it is dropped. One agent continues while all are idle, because reading also recovers the handlers that a
    /// crash of the server has left with their locks.
    pub(super) async fn refresh(self: Arc<Self>, lease: TaskLease) {
        loop {
            let is_used = self.used_at().elapsed() < KEEP_FRESH;
            if is_used || lease.is_due().await {
                match self.read(Duration::ZERO).await {
                    Ok(known) if !is_used => lease.renew(known.read_at),
                    Ok(_) => {}
                    Err(error) => tracing::debug!(%error, "cannot identify the database's server; retrying"),
                }
            }
            sleep(REFRESH_INTERVAL).await;
        }
    }

    pub(super) fn mark_used(&self) {
        *self.used_at() = Instant::now();
    }

    fn used_at(&self) -> MutexGuard<'_, Instant> {
        self.used_at.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the fingerprint, unless the server has not confirmed it recently.
    pub(super) fn recent(&self) -> Option<[i64; 2]> {
        self.known(MAX_AGE).map(|known| known.value)
    }

    pub(super) async fn get(&self) -> Result<[i64; 2], ResourceError> {
        self.mark_used();
        match self.recent() {
            Some(value) => Ok(value),
            None => Ok(self.read(MAX_AGE).await?.value),
        }
    }

    /// Returns whether the agent has recently moved to another server, or is still looking for the new primary.
    pub(super) async fn is_switching_over(&self) -> bool {
        match timeout(MAX_AGE, self.read(Duration::ZERO)).await {
            Ok(Ok(known)) => known
                .changed_at
                .is_some_and(|at| at.elapsed() < SWITCHOVER_PERIOD),
            _ => true,
        }
    }

    fn known(&self, max_age: Duration) -> Option<KnownFingerprint> {
        self.latest
            .borrow()
            .filter(|known| known.read_at.elapsed() < max_age)
    }

    async fn read(&self, max_age: Duration) -> Result<KnownFingerprint, ResourceError> {
        let _reading = self.reading.lock().await;
        if let Some(recent) = self.known(max_age) {
            return Ok(recent);
        }
        let read_at = Instant::now();
        // If the server has restarted, new work must see the writes of the handlers before it.
        self.store.recover_handlers().await?;
        let value = self.store.fingerprint().await?;
        let changed_at = self
            .latest
            .borrow()
            .and_then(|previous| match previous.value == value {
                true => previous.changed_at,
                false => Some(read_at),
            });
        let known = KnownFingerprint {
            value,
            read_at,
            changed_at,
        };
        self.latest.send_replace(Some(known));
        Ok(known)
    }
}

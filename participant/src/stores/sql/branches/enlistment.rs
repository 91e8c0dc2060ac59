//! Begins and abandons transactions on the application's own connections, for the agent and for the library's
//! [drivers](crate::stores::driver).
//!
//! Their scripts contain the [fingerprint](ScriptStore::fingerprint) of the database's current server. While the application
//! uses the database, that is kept fresh in the background, so that a transaction needs no query for it.

use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::Duration;

use synod_proto::ids::BranchId;
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use super::lock_waits::BranchTag;
use super::scripts::ScriptStore;
use crate::random::random_u64;
use crate::resource::{ResourceError, ResourceManager, TaskLease};
use crate::stores::sql::pool::work::{Enlistment, Fingerprint};
use crate::task_lease::SHORT_TTL;

/// After a restart or failover of the server, the application's transactions fail for at most this long.
const MAX_AGE: Duration = Duration::from_secs(1);

const REFRESH_INTERVAL: Duration = Duration::from_millis(800);

/// Time for which an agent keeps the fingerprint fresh after it was last needed.
const KEEP_FRESH: Duration = Duration::from_secs(10);

/// For this long after the agent has moved to another server, an application on a different one is not misconfigured.
#[cfg(feature = "agent")]
const SWITCHOVER_PERIOD: Duration = Duration::from_secs(60);

/// How often, and at what interval, a rollback waits for a terminated connection to end.
const EXIT_POLL_COUNT: u32 = 100;
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(10);

impl Enlistment {
    /// Draws a tag for a transaction that has this much time left.
    pub(crate) fn new(fingerprint: Fingerprint, left: Duration) -> Self {
        Self {
            // 15 hexadecimal digits fit in PostgreSQL's `application_name`, beside the deadline and the gtid.
            tag: random_u64() >> 4,
            fingerprint,
            // A server takes 0 for no limit.
            left_ms: u64::try_from(left.as_millis()).unwrap_or(u64::MAX).max(1),
        }
    }

    /// Replaces the tag by the one under which the deadlock detector looks for a branch.
    pub(crate) fn of_branch(self, branch: BranchId) -> Self {
        let BranchTag(tag) = BranchTag::of(branch);
        Self { tag, ..self }
    }
}

/// Frees the locks of a branch that has not voted, whatever its connection is doing.
pub(crate) async fn roll_back_branch(
    store: &(impl ScriptStore + ResourceManager),
    branch: BranchId,
) -> Result<(), ResourceError> {
    // A prepare that is under way must end before the rollback can find it.
    for _ in 0..EXIT_POLL_COUNT {
        if !store.terminate(BranchTag::of(branch).0).await? {
            match store.abort(&branch).await {
                Err(ResourceError::Busy { .. }) => {}
                aborted => return aborted.map(drop),
            }
        }
        sleep(EXIT_POLL_INTERVAL).await;
    }
    Err(ResourceError::Busy { branch })
}

pub(crate) struct Fingerprints<S> {
    store: S,
    latest: watch::Sender<Option<KnownFingerprint>>,
    used_at: std::sync::Mutex<Instant>,
    /// Held during a query, so that those who wait for it need none of their own.
    reading: Mutex<()>,
}

#[derive(Clone, Copy)]
struct KnownFingerprint {
    value: Fingerprint,
    read_at: Instant,
    changed_at: Option<Instant>,
}

impl<S: ScriptStore + ResourceManager> Fingerprints<S> {
    /// Also returns the task that keeps them fresh.
    pub(crate) fn start(store: S) -> (Arc<Self>, AbortOnDropHandle<()>) {
        let lease = store.task_lease("identify the server", SHORT_TTL);
        let fingerprints = Arc::new(Self {
            store,
            latest: watch::Sender::default(),
            used_at: Instant::now().into(),
            reading: Mutex::default(),
        });
        let refreshing = tokio::spawn(fingerprints.clone().refresh(lease));
        (fingerprints, AbortOnDropHandle::new(refreshing))
    }

    /// Runs until it is dropped. One process continues while all are idle, because reading also recovers the handlers that a
    /// crash of the server has left with their locks.
    async fn refresh(self: Arc<Self>, lease: TaskLease) {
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

    pub(crate) fn mark_used(&self) {
        *self.used_at() = Instant::now();
    }

    fn used_at(&self) -> MutexGuard<'_, Instant> {
        self.used_at.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the fingerprint, unless the server has not confirmed it recently.
    pub(crate) fn recent(&self) -> Option<Fingerprint> {
        self.known(MAX_AGE).map(|known| known.value)
    }

    pub(crate) async fn get(&self) -> Result<Fingerprint, ResourceError> {
        self.mark_used();
        match self.recent() {
            Some(value) => Ok(value),
            None => Ok(self.read(MAX_AGE).await?.value),
        }
    }

    /// Returns whether the agent has recently moved to another server, or is still looking for the new primary.
    #[cfg(feature = "agent")]
    pub(crate) async fn is_switching_over(&self) -> bool {
        match tokio::time::timeout(MAX_AGE, self.read(Duration::ZERO)).await {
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

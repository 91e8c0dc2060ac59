//! Leases and their keep-alive task.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::time::Duration;

use synod_proto::environment::uptime;
use synod_proto::ids::{ClaimId, LeaseId};
use synod_proto::locks::{LeaseClock, LeaseGrant, LockCommand, LockServiceRequest, LockServiceResponse};
use synod_proto::text::truncate_text;
use synod_proto::time::Timestamp;
use tokio_util::sync::CancellationToken;

use super::error::unexpected;
use super::requests::{REQUEST_TIMEOUT, change};
use super::{LockError, LockLost};
use crate::random::random_id;
use crate::session::{Participant, SessionHandle};

/// Interval between clock checks. Timers alone fire late after the machine was suspended.
const CLOCK_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Options for [`Participant::lease_with`].
#[derive(Clone, Debug)]
pub struct LeaseOptions {
    ttl: Duration,
    lock_delay: Duration,
    holder: String,
}

impl LeaseOptions {
    /// Creates options with the given time to live (TTL), from 1 second to 24 hours.
    ///
    /// If the holder crashes, its locks remain held for the TTL. The holder can be partitioned from the
    /// coordinator for seven eighths of the TTL without losing them. With a TTL below 3 s, a failure of the
    /// leader's machine can also cause their loss, because electing the next leader can take 1 s.
    #[must_use]
    pub fn new(ttl: Duration) -> Self {
        Self {
            ttl,
            lock_delay: Duration::ZERO,
            holder: format!("process {}", std::process::id()),
        }
    }

    /// Sets how long the locks remain unavailable after the lease expires. Defaults to zero.
    ///
    /// Use this for resources that cannot check fencing tokens. The delay must exceed the longest time that a
    /// holder works without checking that it still holds the lock.
    #[must_use]
    pub fn lock_delay(mut self, delay: Duration) -> Self {
        self.lock_delay = delay;
        self
    }

    /// Sets the human-readable holder name shown by `synod lock list`. Defaults to the process id.
    #[must_use]
    pub fn holder(mut self, holder: impl Into<String>) -> Self {
        self.holder = truncate_text(holder.into());
        self
    }
}

/// A lease under which locks are acquired. Its locks are valid only as long as the lease is.
///
/// A background task keeps the lease alive until its last clone and last lock are dropped. The lease then
/// ends immediately.
#[derive(Clone, Debug)]
pub struct Lease {
    pub(super) inner: Arc<LeaseInner>,
}

pub(super) struct LeaseInner {
    pub(super) session: SessionHandle,
    pub(super) id: LeaseId,
    clock: Mutex<LeaseClock>,
    claim_count: AtomicU64,
    pub(super) lost: CancellationToken,
    reason: OnceLock<String>,
    /// Cancellation token of each claim, cancelled if an operator revokes the claim's locks.
    claims: Mutex<BTreeMap<ClaimId, CancellationToken>>,
    /// Released claims that the coordinator has not yet acknowledged.
    releasing: Mutex<BTreeSet<ClaimId>>,
}

impl std::fmt::Debug for LeaseInner {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Lease")
            .field("id", &self.id)
            .finish_non_exhaustive()
    }
}

impl Participant {
    /// Acquires a lease with the given time to live, from 1 second to 24 hours. See [`locks`](crate::locks).
    ///
    /// # Errors
    /// Returns [`LockError::Invalid`], [`LockError::Denied`], [`LockError::Overloaded`] or
    /// [`LockError::Unavailable`].
    ///
    /// # Panics
    /// Panics if called outside a tokio runtime.
    pub async fn lease(&self, ttl: Duration) -> Result<Lease, LockError> {
        self.lease_with(LeaseOptions::new(ttl)).await
    }

    /// Acquires a lease with the given options.
    ///
    /// # Errors
    /// Same as [`lease`](Self::lease).
    ///
    /// # Panics
    /// Panics if called outside a tokio runtime.
    pub async fn lease_with(&self, options: LeaseOptions) -> Result<Lease, LockError> {
        let LeaseOptions {
            ttl,
            lock_delay,
            holder,
        } = options;
        let id = LeaseId(random_id());
        let in_ms = |time: Duration| u32::try_from(time.as_millis()).unwrap_or(u32::MAX);
        let grant = LockCommand::Grant(LeaseGrant {
            lease: id,
            ttl_ms: in_ms(ttl),
            lock_delay_ms: in_ms(lock_delay),
            holder,
            owner: None,
        });
        let session = self.session().clone();
        let requested_at = uptime();
        match change(&session, grant, REQUEST_TIMEOUT).await? {
            LockServiceResponse::Done => {}
            other => return Err(unexpected(other)),
        }
        let inner = Arc::new(LeaseInner {
            session,
            id,
            clock: Mutex::new(LeaseClock::new(ttl, requested_at)),
            claim_count: AtomicU64::new(0),
            lost: CancellationToken::new(),
            reason: OnceLock::new(),
            claims: Mutex::default(),
            releasing: Mutex::default(),
        });
        tokio::spawn(keep_alive(Arc::downgrade(&inner)));
        Ok(Lease { inner })
    }
}

impl Lease {
    /// Returns whether the lease is still valid according to the local clock.
    #[must_use]
    pub fn is_alive(&self) -> bool {
        self.inner.is_alive()
    }

    /// Completes when the lease is lost, because the coordinator did not renew it in time or this process was
    /// paused. Stop the work that its locks protect; an eighth of the TTL is reserved for that.
    pub async fn lost(&self) -> LockLost {
        self.inner.lost.cancelled().await;
        self.inner.lost_error()
    }
}

impl LeaseInner {
    fn clock(&self) -> MutexGuard<'_, LeaseClock> {
        self.clock.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn claims(&self) -> MutexGuard<'_, BTreeMap<ClaimId, CancellationToken>> {
        self.claims.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn is_alive(&self) -> bool {
        !self.lost.is_cancelled() && uptime() < self.clock().expires_at()
    }

    pub(super) fn lost_error(&self) -> LockLost {
        let reason = self.reason.get().cloned();
        LockLost(reason.unwrap_or_else(|| "an operator revoked it, or its lease has ended".to_owned()))
    }

    fn mark_lost(&self, reason: &str) {
        let _ = self.reason.set(reason.to_owned());
        self.lost.cancel();
    }

    /// Allocates a claim id and a token that is cancelled when the claim is lost.
    pub(super) fn claim(&self) -> (ClaimId, CancellationToken) {
        let id = ClaimId(self.claim_count.fetch_add(1, Ordering::Relaxed));
        let lost = self.lost.child_token();
        self.claims().insert(id, lost.clone());
        (id, lost)
    }

    fn releasing(&self) -> MutexGuard<'_, BTreeSet<ClaimId>> {
        self.releasing.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Stops tracking a claim that neither holds nor waits for a lock.
    pub(super) fn forget(&self, claim: ClaimId) {
        self.claims().remove(&claim);
    }

    fn begin_release(&self, claim: ClaimId) -> LockServiceRequest {
        self.forget(claim);
        self.releasing().insert(claim);
        LockServiceRequest::Command(LockCommand::Release(self.id, claim))
    }

    /// Releases the claim in the background, retrying until the coordinator acknowledges it.
    pub(super) fn release(&self, claim: ClaimId) {
        let release = self.begin_release(claim);
        self.session.locks_in_background(release, REQUEST_TIMEOUT);
    }

    /// Like [`release`](Self::release), but waits for the acknowledgement.
    pub(super) async fn release_and_wait(&self, claim: ClaimId) -> Result<(), LockError> {
        let release = self.begin_release(claim);
        self.session.locks(release, REQUEST_TIMEOUT).await?;
        self.releasing().remove(&claim);
        Ok(())
    }
}

impl Drop for LeaseInner {
    fn drop(&mut self) {
        self.session.locks_in_background(
            LockServiceRequest::Command(LockCommand::Revoke(self.id)),
            REQUEST_TIMEOUT,
        );
    }
}

/// Sleeps until `moment` on the clock that keeps running while the machine is suspended.
async fn sleep_until(moment: Timestamp) {
    loop {
        let left = moment.duration_since(uptime());
        if left.is_zero() {
            return;
        }
        tokio::time::sleep(left.min(CLOCK_POLL_INTERVAL)).await;
    }
}

/// Sends keep-alives until the lease is dropped or the coordinator fails to renew it in time.
async fn keep_alive(lease: Weak<LeaseInner>) {
    let mut last = String::from("this process was paused");
    loop {
        let Some(inner) = lease.upgrade() else { return };
        let clock = *inner.clock();
        let now = uptime();
        if now >= clock.expires_at() {
            return inner.mark_lost(&last);
        }
        if now < clock.next_renewal_at() {
            drop(inner);
            tokio::time::sleep(
                clock
                    .next_renewal_at()
                    .duration_since(now)
                    .min(CLOCK_POLL_INTERVAL),
            )
            .await;
            continue;
        }
        let (session, id) = (inner.session.clone(), inner.id);
        // Do not hold the lease while waiting: dropping the last lock must end it immediately.
        drop(inner);
        let timeout = clock.expires_at().duration_since(now);
        let response = tokio::select! {
            response = session.locks(LockServiceRequest::KeepAlive(id), timeout) => response,
            () = sleep_until(clock.expires_at()) => {
                last = format!("no leader renewed its lease in time ({})", session.last_seen());
                continue;
            }
        };
        let Some(inner) = lease.upgrade() else { return };
        match response {
            Ok(LockServiceResponse::Renewed { force_released }) => {
                inner.clock().confirm(now);
                let again = std::mem::take(&mut *inner.releasing());
                if !again.is_empty() {
                    tokio::spawn(retry_releases(lease.clone(), again));
                }
                let claims = inner.claims();
                force_released
                    .iter()
                    .filter_map(|claim| claims.get(claim))
                    .for_each(CancellationToken::cancel);
            }
            Ok(_) => return inner.mark_lost("its lease has ended because it was not renewed in time"),
            Err(failure) => {
                last = failure.to_string();
                drop(inner);
                tokio::time::sleep(CLOCK_POLL_INTERVAL).await;
            }
        }
    }
}

/// Resends the release of each claim. Failed releases are queued for another retry.
async fn retry_releases(lease: Weak<LeaseInner>, claims: BTreeSet<ClaimId>) {
    for claim in claims {
        let Some(inner) = lease.upgrade() else { return };
        let (session, id) = (inner.session.clone(), inner.id);
        drop(inner);
        let released = session
            .locks(
                LockServiceRequest::Command(LockCommand::Release(id, claim)),
                REQUEST_TIMEOUT,
            )
            .await;
        if released.is_err()
            && let Some(inner) = lease.upgrade()
        {
            inner.releasing().insert(claim);
        }
    }
}

//! Lock requests, granted locks and elections.

use std::future::IntoFuture;
use std::ops::Deref;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::BoxFuture;
use synod_proto::command::RequiredLock;
use synod_proto::ids::{FencingToken, Version};
use synod_proto::locks::{LockClaim, LockCommand, LockMode, LockName, LockServiceResponse};
use tokio_util::sync::CancellationToken;

use super::error::unexpected;
use super::lease::LeaseInner;
use super::requests::{REQUEST_TIMEOUT, change, name};
use super::values::put;
use super::{Lease, LockError, LockLost};
use crate::session::ClaimStatus;

/// Timeout of a blocking lock request; effectively infinite.
const UNBOUNDED_WAIT: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

/// A lock request. Await it to acquire the lock.
///
/// Dropping the future cancels the wait, and releases the lock if it was just granted.
///
/// In the work of [`transaction`](crate::Participant::transaction) or of a callee, the wait belongs to that transaction. The work
/// is cancelled if it is still waiting at the deadline, or if it becomes the victim of a [deadlock](crate::Error::Deadlock).
#[derive(Clone, Debug)]
#[must_use = "a claim is made when it is awaited"]
pub struct LockAcquisition<'a> {
    lease: &'a Lease,
    names: Vec<String>,
    mode: LockMode,
    value: Option<Bytes>,
}

impl<'a> LockAcquisition<'a> {
    /// Adds another lock to the request. All locks are acquired atomically, so such requests cannot deadlock
    /// each other. A request can have at most 16 names.
    pub fn and(mut self, name: impl Into<String>) -> Self {
        self.names.push(name.into());
        self
    }

    /// Requests the lock in shared mode, like the read side of a reader-writer lock.
    pub fn shared(mut self) -> Self {
        self.mode = LockMode::Shared;
        self
    }

    /// Requests one permit of a semaphore that allows at most `of` concurrent holders.
    pub fn permit_of(mut self, of: u32) -> Self {
        self.mode = LockMode::Permit { of };
        self
    }

    /// Acquires the lock if it is free and has no waiters. Otherwise returns `None` without waiting.
    ///
    /// # Errors
    /// Same as awaiting the request.
    pub async fn try_acquire(self) -> Result<Option<Lock>, LockError> {
        let waits = false;
        self.claim(waits).await
    }

    async fn claim(self, waits: bool) -> Result<Option<Lock>, LockError> {
        let lease = &self.lease.inner;
        let names = self.names.into_iter().map(name);
        let mut names = names.collect::<Result<Vec<LockName>, _>>()?;
        names.sort_unstable();
        names.dedup();
        let (claim, lost) = lease.claim();
        let mut held = ClaimGuard {
            lease: lease.clone(),
            status: ClaimStatus::begin(lease.id, claim),
            names: names.clone(),
            token: FencingToken(0),
            granted_at: Instant::now(),
            lost,
            is_released: false,
        };
        let claimed = LockCommand::Claim(LockClaim {
            lease: lease.id,
            id: claim,
            names,
            mode: self.mode,
            waits,
            value: self.value,
        });
        let timeout = if waits { UNBOUNDED_WAIT } else { REQUEST_TIMEOUT };
        let response = tokio::select! {
            response = change(&lease.session, claimed, timeout) => response?,
            () = held.lost.cancelled() => return Err(lease.lost_error().into()),
        };
        match response {
            LockServiceResponse::Acquired(token) => {
                held.status.on_granted();
                held.token = token;
                held.granted_at = Instant::now();
                Ok(Some(Lock { held: Arc::new(held) }))
            }
            LockServiceResponse::Busy if !waits => {
                lease.forget(claim);
                held.is_released = true;
                Ok(None)
            }
            other => Err(unexpected(other)),
        }
    }
}

impl<'a> IntoFuture for LockAcquisition<'a> {
    type Output = Result<Lock, LockError>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let waits = true;
            let lock = self.claim(waits).await?;
            lock.ok_or_else(|| unexpected(LockServiceResponse::Busy))
        })
    }
}

/// Guard that releases a pending or granted claim when dropped.
struct ClaimGuard {
    lease: Arc<LeaseInner>,
    status: Arc<ClaimStatus>,
    names: Vec<LockName>,
    token: FencingToken,
    granted_at: Instant,
    lost: CancellationToken,
    is_released: bool,
}

impl Drop for ClaimGuard {
    fn drop(&mut self) {
        if !self.is_released {
            self.lease.release(self.status.id);
        }
    }
}

/// A granted lock. Dropping it releases the lock in the background.
///
/// The lock can be lost at any time, so the protected resource must check the [fencing token](Self::token).
/// See [`locks`](super).
#[must_use = "dropping a lock frees it"]
pub struct Lock {
    held: Arc<ClaimGuard>,
}

impl std::fmt::Debug for Lock {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Lock")
            .field("names", &self.held.names)
            .field("token", &self.held.token)
            .finish_non_exhaustive()
    }
}

impl Lock {
    /// Returns the fencing token, which is higher than that of every previous holder of these names. The
    /// protected resource should check it.
    #[must_use]
    pub fn token(&self) -> FencingToken {
        self.held.token
    }

    pub(crate) fn status(&self) -> &Arc<ClaimStatus> {
        &self.held.status
    }

    pub(crate) fn granted_at(&self) -> Instant {
        self.held.granted_at
    }

    /// Returns the lock's name, or the first in sort order if there are several.
    #[must_use]
    pub fn name(&self) -> &str {
        self.held.names[0].as_str()
    }

    /// Returns whether the lock is still held according to the local clock. The result can become stale at
    /// any moment.
    #[must_use]
    pub fn is_held(&self) -> bool {
        !self.held.lost.is_cancelled() && self.held.lease.is_alive()
    }

    /// Completes when the lock is lost, because its lease was lost or an operator revoked it.
    pub async fn lost(&self) -> LockLost {
        self.held.lost.cancelled().await;
        self.held.lease.lost_error()
    }

    /// Returns another handle to this lock, which is released when all handles are dropped. Locks are not
    /// reentrant: calling [`Lease::lock`] again would wait for this lock.
    pub fn clone_handle(&self) -> Self {
        Self {
            held: self.held.clone(),
        }
    }

    /// Releases the lock and waits for the coordinator's acknowledgement. If other handles from
    /// [`clone_handle`](Self::clone_handle) exist, only the last one releases it.
    ///
    /// # Errors
    /// Returns [`LockError::Unavailable`] if the coordinator does not respond. The lock is then released at
    /// the latest when its lease ends.
    pub async fn release(self) -> Result<(), LockError> {
        match Arc::try_unwrap(self.held) {
            Ok(mut held) => {
                held.is_released = true;
                held.lease.release_and_wait(held.status.id).await
            }
            Err(_still_shared) => Ok(()),
        }
    }

    /// Returns the reason the lock was lost.
    pub(crate) fn lost_error(&self) -> LockLost {
        self.held.lease.lost_error()
    }

    /// Returns the names and tokens that a commit request must carry to require this lock.
    pub(crate) fn required_locks(&self) -> impl Iterator<Item = RequiredLock> + '_ {
        let token = self.held.token;
        let names = self.held.names.iter().cloned();
        names.map(move |name| RequiredLock { name, token })
    }
}

impl Lease {
    /// Creates a request for the named lock, exclusive by default. Await the request to acquire the lock. The
    /// name must be 1 to 1024 bytes long.
    pub fn lock(&self, name: impl Into<String>) -> LockAcquisition<'_> {
        LockAcquisition {
            lease: self,
            names: vec![name.into()],
            mode: LockMode::Exclusive,
            value: None,
        }
    }

    /// Campaigns in the election `name`, and completes when this process is elected.
    ///
    /// While this process is the lease holder, others can read `value`, such as its address, with
    /// [`Values::observe`](super::Values::observe). It replaces any value previously
    /// [set](super::Values::set) under that name.
    ///
    /// # Errors
    /// Same as [`lock`](Self::lock).
    pub async fn campaign(
        &self,
        name: impl Into<String>,
        value: impl Into<Bytes>,
    ) -> Result<ElectionGuard, LockError> {
        let claim = LockAcquisition {
            value: Some(value.into()),
            ..self.lock(name)
        };
        Ok(ElectionGuard { lock: claim.await? })
    }

    /// Like [`campaign`](Self::campaign), but returns `None` without waiting if there is another candidate.
    ///
    /// # Errors
    /// Same as [`lock`](Self::lock).
    pub async fn try_campaign(
        &self,
        name: impl Into<String>,
        value: impl Into<Bytes>,
    ) -> Result<Option<ElectionGuard>, LockError> {
        let claim = LockAcquisition {
            value: Some(value.into()),
            ..self.lock(name)
        };
        Ok(claim.try_acquire().await?.map(|lock| ElectionGuard { lock }))
    }
}

/// Leadership won in an election: a [`Lock`] with an associated value.
#[derive(Debug)]
#[must_use = "dropping it resigns"]
pub struct ElectionGuard {
    lock: Lock,
}

impl Deref for ElectionGuard {
    type Target = Lock;

    fn deref(&self) -> &Lock {
        &self.lock
    }
}

impl ElectionGuard {
    /// Updates the value that observers see.
    ///
    /// # Errors
    /// Returns [`LockError::Conflict`] if another process has been elected since.
    pub async fn proclaim(&self, value: impl Into<Bytes>) -> Result<Version, LockError> {
        let held = &self.lock.held;
        let (name, value) = (held.names[0].clone(), Some(value.into()));
        put(&held.lease.session, name, value, None, Some(held.token)).await
    }

    /// Gives up leadership so that the next candidate can be elected.
    ///
    /// # Errors
    /// Same as [`Lock::release`].
    pub async fn resign(self) -> Result<(), LockError> {
        self.lock.release().await
    }
}

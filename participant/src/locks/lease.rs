//! A lease of this process, and the task that keeps it alive.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::time::Duration;

use synod_proto::environment::uptime;
use synod_proto::ids::{ClaimId, LeaseId};
use synod_proto::locks::{Answer, Ask, Change, Grant, LeaseClock, Name};
use synod_proto::text::clip_text;
use synod_proto::time::Timestamp;
use tokio_util::sync::CancellationToken;

use super::error::unexpected;
use super::{LockError, Locking, Lost};
use crate::random::random_id;
use crate::session::{Participant, SessionHandle};

/// How long a question about locks waits for a leader.
pub(super) const PATIENCE: Duration = Duration::from_secs(10);

/// How often the clock is checked: timers fire late after the machine was suspended.
const LOOK: Duration = Duration::from_millis(100);

/// The options of a lease.
#[derive(Clone, Debug)]
pub struct LeaseOptions {
    ttl: Duration,
    lock_delay: Duration,
    holder: String,
}

impl LeaseOptions {
    /// The time to live: from 1 second to 24 hours. After the holder's death its locks stay closed for this time. The
    /// holder may be cut off from the coordinator for seven eighths of it without losing them. Below 5 seconds the
    /// failure of the leader's machine may lose them too, since that is noticed after 3 seconds.
    #[must_use]
    pub fn new(ttl: Duration) -> Self {
        Self {
            ttl,
            lock_delay: Duration::ZERO,
            holder: format!("process {}", std::process::id()),
        }
    }

    /// How much longer its locks stay closed if the lease expires; zero by default. For resources that cannot check
    /// tokens: it must be longer than anything that a holder does without checking that it still holds the lock.
    #[must_use]
    pub fn lock_delay(mut self, delay: Duration) -> Self {
        self.lock_delay = delay;
        self
    }

    /// Who holds it, for people: `synod lock list` shows this. By default the number of the process.
    #[must_use]
    pub fn holder(mut self, holder: impl Into<String>) -> Self {
        self.holder = clip_text(holder.into());
        self
    }
}

/// A lease: locks are claimed under it, and live as long as it does. It is kept alive in the background, until the last
/// clone and the last lock are dropped; then its locks are free at once.
#[derive(Clone, Debug)]
pub struct Lease {
    pub(super) inner: Arc<Inner>,
}

pub(super) struct Inner {
    pub(super) session: SessionHandle,
    pub(super) id: LeaseId,
    clock: Mutex<LeaseClock>,
    claim_count: AtomicU64,
    pub(super) lost: CancellationToken,
    reason: OnceLock<String>,
    /// What is cancelled if an operator takes the locks of a claim away.
    claims: Mutex<BTreeMap<ClaimId, CancellationToken>>,
    /// Claims that have ended, without the coordinator's confirmation yet.
    releasing: Mutex<BTreeSet<ClaimId>>,
}

impl std::fmt::Debug for Inner {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Lease")
            .field("id", &self.id)
            .finish_non_exhaustive()
    }
}

impl Participant {
    /// A lease with this time to live: from 1 second to 24 hours. See [`locks`](crate::locks).
    ///
    /// # Errors
    /// [`LockError::Invalid`], [`LockError::Overloaded`], [`LockError::Unavailable`].
    ///
    /// # Panics
    /// Outside of a tokio runtime.
    pub async fn lease(&self, ttl: Duration) -> Result<Lease, LockError> {
        self.lease_with(LeaseOptions::new(ttl)).await
    }

    /// A lease with options.
    ///
    /// # Errors
    /// As for [`lease`](Self::lease).
    ///
    /// # Panics
    /// Outside of a tokio runtime.
    pub async fn lease_with(&self, options: LeaseOptions) -> Result<Lease, LockError> {
        let LeaseOptions {
            ttl,
            lock_delay,
            holder,
        } = options;
        let id = LeaseId(random_id());
        let in_ms = |time: Duration| u32::try_from(time.as_millis()).unwrap_or(u32::MAX);
        let grant = Change::Grant(Grant {
            lease: id,
            ttl_ms: in_ms(ttl),
            lock_delay_ms: in_ms(lock_delay),
            holder,
        });
        let session = self.session().clone();
        let asked_at = uptime();
        match change(&session, grant, PATIENCE).await? {
            Answer::Done => {}
            other => return Err(unexpected(other)),
        }
        let inner = Arc::new(Inner {
            session,
            id,
            clock: Mutex::new(LeaseClock::new(ttl, asked_at)),
            claim_count: AtomicU64::new(0),
            lost: CancellationToken::new(),
            reason: OnceLock::new(),
            claims: Mutex::default(),
            releasing: Mutex::default(),
        });
        tokio::spawn(keep(Arc::downgrade(&inner)));
        Ok(Lease { inner })
    }
}

impl Lease {
    /// Claims the lock of a name, by default exclusively: await what this returns. The name has 1 to 1024 bytes.
    pub fn lock(&self, name: impl Into<String>) -> Locking<'_> {
        Locking::new(self, name.into())
    }

    /// Whether the lease still holds, by this machine's clock.
    #[must_use]
    pub fn is_alive(&self) -> bool {
        self.inner.is_alive()
    }

    /// Returns when the lease is lost: the coordinator has not confirmed it in time, or this process was paused. Stop
    /// what its locks protect; an eighth of the time to live is left for that.
    pub async fn lost(&self) -> Lost {
        self.inner.lost.cancelled().await;
        self.inner.why()
    }
}

impl Inner {
    fn clock(&self) -> MutexGuard<'_, LeaseClock> {
        self.clock.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn claims(&self) -> MutexGuard<'_, BTreeMap<ClaimId, CancellationToken>> {
        self.claims.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn is_alive(&self) -> bool {
        !self.lost.is_cancelled() && uptime() < self.clock().ends_at()
    }

    pub(super) fn why(&self) -> Lost {
        let reason = self.reason.get().cloned();
        Lost(reason.unwrap_or_else(|| "an operator has taken it, or its lease is over".to_owned()))
    }

    fn lose(&self, reason: &str) {
        let _ = self.reason.set(reason.to_owned());
        self.lost.cancel();
    }

    /// A new claim, with a token that is cancelled when it is lost.
    pub(super) fn claim(&self) -> (ClaimId, CancellationToken) {
        let id = ClaimId(self.claim_count.fetch_add(1, Ordering::Relaxed));
        let lost = self.lost.child_token();
        self.claims().insert(id, lost.clone());
        (id, lost)
    }

    fn releasing(&self) -> MutexGuard<'_, BTreeSet<ClaimId>> {
        self.releasing.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The claim holds no lock and waits for none.
    pub(super) fn forget(&self, claim: ClaimId) {
        self.claims().remove(&claim);
    }

    fn begin_release(&self, claim: ClaimId) -> Ask {
        self.forget(claim);
        self.releasing().insert(claim);
        Ask::Change(Change::Release(self.id, claim))
    }

    /// Ends the claim in the background. Until the coordinator confirms that, it is repeated.
    pub(super) fn release(&self, claim: ClaimId) {
        let release = self.begin_release(claim);
        self.session.locks_in_background(release, PATIENCE);
    }

    /// As [`release`](Self::release), and waits for the confirmation.
    pub(super) async fn release_and_wait(&self, claim: ClaimId) -> Result<(), LockError> {
        let release = self.begin_release(claim);
        self.session.locks(release, PATIENCE).await?;
        self.releasing().remove(&claim);
        Ok(())
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.session
            .locks_in_background(Ask::Change(Change::End(self.id)), PATIENCE);
    }
}

/// Sleeps until a moment of the clock that counts while the machine is suspended.
async fn sleep_until(moment: Timestamp) {
    loop {
        let left = moment.duration_since(uptime());
        if left.is_zero() {
            return;
        }
        tokio::time::sleep(left.min(LOOK)).await;
    }
}

/// Keeps the lease alive until it is dropped, or until the coordinator has not confirmed it in time.
async fn keep(lease: Weak<Inner>) {
    let mut last = String::from("this process did not run");
    loop {
        let Some(inner) = lease.upgrade() else { return };
        let clock = *inner.clock();
        let now = uptime();
        if now >= clock.ends_at() {
            return inner.lose(&last);
        }
        if now < clock.speaks_at() {
            drop(inner);
            tokio::time::sleep(clock.speaks_at().duration_since(now).min(LOOK)).await;
            continue;
        }
        let (session, id) = (inner.session.clone(), inner.id);
        // Not held while this sleeps: dropping the last lock must end the lease at once.
        drop(inner);
        let patience = clock.ends_at().duration_since(now);
        let answer = tokio::select! {
            answer = session.locks(Ask::KeepAlive(id), patience) => answer,
            () = sleep_until(clock.ends_at()) => {
                last = format!("no leader has confirmed its lease in time ({})", session.last_seen());
                continue;
            }
        };
        let Some(inner) = lease.upgrade() else { return };
        match answer {
            Ok(Answer::Kept { taken }) => {
                inner.clock().confirm(now);
                let again = std::mem::take(&mut *inner.releasing());
                if !again.is_empty() {
                    tokio::spawn(release_again(lease.clone(), again));
                }
                let claims = inner.claims();
                taken
                    .iter()
                    .filter_map(|claim| claims.get(claim))
                    .for_each(CancellationToken::cancel);
            }
            Ok(_) => return inner.lose("its lease is over: it was not kept alive in time"),
            Err(failure) => {
                last = failure.to_string();
                drop(inner);
                tokio::time::sleep(LOOK).await;
            }
        }
    }
}

/// Tells the coordinator again that these claims have ended, until that is confirmed.
async fn release_again(lease: Weak<Inner>, claims: BTreeSet<ClaimId>) {
    for claim in claims {
        let Some(inner) = lease.upgrade() else { return };
        let (session, id) = (inner.session.clone(), inner.id);
        drop(inner);
        let released = session
            .locks(Ask::Change(Change::Release(id, claim)), PATIENCE)
            .await;
        if released.is_err()
            && let Some(inner) = lease.upgrade()
        {
            inner.releasing().insert(claim);
        }
    }
}

/// Has the coordinator make a change, if that is within its limits.
pub(super) async fn change(
    session: &SessionHandle,
    change: Change,
    patience: Duration,
) -> Result<Answer, LockError> {
    change
        .check()
        .map_err(|text| LockError::Invalid(text.to_owned()))?;
    Ok(session.locks(Ask::Change(change), patience).await?)
}

/// Reads a name.
pub(super) fn name(text: String) -> Result<Name, LockError> {
    Ok(Name::try_from(text)?)
}

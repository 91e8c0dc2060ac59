//! Polls a server's lock waits, for the deadlock detector (T28) and the leader's history.
//!
//! All branches of a process share one poll, and there is none unless a branch asks for it. Polls become rarer while they
//! find nothing new or are slow, so that many processes add little load to a struggling server.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use synod_proto::deadlock::WAIT_TTL;
use synod_proto::history::Blocker;
use synod_proto::ids::{BranchId, Gtid};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use crate::resource::{LockHolder, ResourceError, WaitSource};
use crate::stores::sql::pool::slots::Slots;

/// The time between two polls. It doubles after each one that finds the same waits as the previous one.
const MIN_INTERVAL: Duration = Duration::from_millis(50);
const MAX_INTERVAL: Duration = Duration::from_millis(200);

/// The pause after a poll is at least this multiple of its duration, up to a limit.
const SLOW_POLL_FACTOR: u32 = 4;
const MAX_SLOW_POLL_PAUSE: Duration = Duration::from_secs(5);

/// The pause after an error, each of which costs a connection.
const ERROR_PAUSE: Duration = Duration::from_secs(2);

/// The database-specific part of a [`WaitSource`].
pub(in crate::stores) trait LockViews: Send + Sync + 'static {
    fn poller(&self) -> &LockPoller;

    fn slots(&self) -> &Arc<Slots>;

    fn list_waits(&self) -> impl Future<Output = Result<Vec<ServerWait>, ResourceError>> + Send;

    /// Cancels the statement of a branch. `connection` is the id of its connection, unless that is an application's.
    fn cancel_statement(
        &self,
        branch: BranchId,
        connection: Option<u64>,
    ) -> impl Future<Output = Result<(), sqlx::Error>> + Send;
}

/// A local transaction that is waiting for another one.
#[derive(Clone, Debug)]
pub(in crate::stores) struct ServerWait {
    /// The server's ids of the two, in any numbering.
    pub(in crate::stores) waiter_id: u64,
    pub(in crate::stores) blocker_id: u64,
    pub(in crate::stores) waiter: LockOwner,
    /// `None` if it is only ahead in the lock's queue. It may still get the lock after the waiter.
    pub(in crate::stores) blocker: Option<LockOwner>,
}

/// A local transaction that holds or requests a lock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::stores) enum LockOwner {
    Branch {
        gtid: Gtid,
        /// `None` if the server does not show which of the transaction's branches it is.
        tag: Option<BranchTag>,
        is_prepared: bool,
    },
    /// With a phrase for operators.
    Other(String),
}

/// Abbreviates a branch's call and execution to 60 bits, which fit in PostgreSQL's `application_name`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct BranchTag(pub(crate) u64);

impl BranchTag {
    const CALL_BITS: u32 = 16;
    const EXECUTION_BITS: u32 = 44;

    pub(crate) fn of(branch: BranchId) -> Self {
        let call = branch.call.0 % (1 << Self::CALL_BITS);
        let execution = branch.execution.0 % (1 << Self::EXECUTION_BITS);
        Self(call << Self::EXECUTION_BITS | execution)
    }

    fn is_other_call_than(self, other: Self) -> bool {
        self.0 >> Self::EXECUTION_BITS != other.0 >> Self::EXECUTION_BITS
    }
}

impl LockOwner {
    pub(in crate::stores) fn of_branch(branch: BranchId, is_prepared: bool) -> Self {
        Self::Branch {
            gtid: branch.gtid,
            tag: Some(BranchTag::of(branch)),
            is_prepared,
        }
    }
}

#[derive(Default)]
pub(in crate::stores) struct LockPoller {
    /// Set once the startup checks have found the server's lock views usable.
    is_enabled: AtomicBool,
    is_running: AtomicBool,
    latest: watch::Sender<Option<LockPoll>>,
}

struct LockPoll {
    /// The holder that each branch is waiting for, or `None` after an error.
    holders: Option<BTreeMap<(Gtid, BranchTag), LockHolder>>,
    ended_at: Instant,
    interval: Duration,
    next_at: Instant,
}

impl LockPoller {
    pub(in crate::stores) fn enable(&self) {
        self.is_enabled.store(true, Ordering::Relaxed);
    }

    pub(in crate::stores) fn is_enabled(&self) -> bool {
        self.is_enabled.load(Ordering::Relaxed)
    }

    /// Answers [`blocker`](crate::resource::ResourceManager::blocker) from the next poll.
    pub(in crate::stores) async fn blocker(views: &Arc<impl LockViews>, branch: BranchId) -> Option<Blocker> {
        if !views.poller().is_enabled() {
            return None;
        }
        views.clone().poll_locks().await;
        Some(match views.lock_holder(branch)? {
            LockHolder::Transaction(gtid) => Blocker::Transaction(gtid),
            LockHolder::Sibling { .. } => Blocker::Transaction(branch.gtid),
            LockHolder::Other(text) => Blocker::Other(text),
        })
    }

    fn publish(&self, listed: Result<Vec<ServerWait>, ResourceError>, duration: Duration) {
        self.latest.send_modify(|latest| {
            if let Err(error) = &listed
                && latest.as_ref().is_none_or(|previous| previous.holders.is_some())
            {
                tracing::info!(%error, "cannot list lock waits for now, so only timeouts end deadlocks");
            }
            let holders = listed.ok().map(|waits| holders_of(&waits));
            let interval = match latest {
                _ if holders.is_none() => ERROR_PAUSE,
                Some(previous) if previous.holders == holders => (2 * previous.interval).min(MAX_INTERVAL),
                _ => MIN_INTERVAL,
            };
            let ended_at = Instant::now();
            *latest = Some(LockPoll {
                holders,
                ended_at,
                interval,
                next_at: ended_at + (SLOW_POLL_FACTOR * duration).clamp(interval, MAX_SLOW_POLL_PAUSE),
            });
            self.is_running.store(false, Ordering::Release);
        });
    }
}

impl<V: LockViews> WaitSource for V {
    fn poll_locks(self: Arc<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let poller = self.poller();
            let mut latest = poller.latest.subscribe();
            let next_at = latest.borrow().as_ref().map(|poll| poll.next_at);
            if let Some(next_at) = next_at {
                sleep_until(next_at).await;
            }
            let is_due = poller.is_enabled() && !latest.borrow().has_changed();
            if is_due && !poller.is_running.swap(true, Ordering::Acquire) {
                // A separate task, because dropping a query would close its connection.
                let views = self.clone();
                tokio::spawn(async move {
                    let began_at = Instant::now();
                    let listed = views.list_waits().await;
                    views.poller().publish(listed, began_at.elapsed());
                });
            }
            _ = latest.changed().await;
        })
    }

    fn lock_holder(&self, branch: BranchId) -> Option<LockHolder> {
        let latest = self.poller().latest.borrow();
        let recent = latest
            .as_ref()
            .filter(|poll| poll.ended_at.elapsed() < WAIT_TTL)?;
        recent
            .holders
            .as_ref()?
            .get(&(branch.gtid, BranchTag::of(branch)))
            .cloned()
    }

    fn pool_holders(&self, branch: BranchId) -> Option<Vec<Gtid>> {
        self.slots().holders_ahead_of(branch)
    }

    fn reserve_for_callees(&self) {
        self.slots().reserve_for_callees();
    }

    fn cancel(&self, branch: BranchId) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let connection = self.slots().set_cancel_pending(branch, true);
            match self.cancel_statement(branch, connection).await {
                Ok(()) => _ = self.slots().set_cancel_pending(branch, false),
                Err(error) => {
                    tracing::info!(%branch, %error, "cannot cancel the statement of a deadlock's victim");
                }
            }
        })
    }
}

/// Finds the holder that each branch is waiting for. Of several, it takes the first that the server has listed.
fn holders_of(waits: &[ServerWait]) -> BTreeMap<(Gtid, BranchTag), LockHolder> {
    let mut by_waiter = BTreeMap::new();
    for wait in waits {
        let chosen = by_waiter.entry(wait.waiter_id).or_insert(wait);
        if chosen.blocker.is_none() && wait.blocker.is_some() {
            *chosen = wait;
        }
    }
    let mut holders = BTreeMap::new();
    for &first in by_waiter.values() {
        if let LockOwner::Branch {
            gtid, tag: Some(tag), ..
        } = first.waiter
        {
            // The limit ends a cycle of local transactions.
            let chain = std::iter::successors(Some(first), |wait| by_waiter.get(&wait.blocker_id).copied());
            let holder = first_holder(gtid, tag, chain.take(by_waiter.len()));
            holders.extend(holder.map(|holder| ((gtid, tag), holder)));
        }
    }
    holders
}

/// Follows a chain of waits to the first branch that holds a lock. That branch reports its own wait, whereas local
/// transactions report none.
fn first_holder<'a>(
    own_gtid: Gtid,
    own_tag: BranchTag,
    chain: impl Iterator<Item = &'a ServerWait>,
) -> Option<LockHolder> {
    let mut local_holder = None;
    for (index, wait) in chain.enumerate() {
        match wait.blocker {
            None => {}
            Some(LockOwner::Other(ref text)) => local_holder = Some(LockHolder::Other(text.clone())),
            Some(LockOwner::Branch { gtid, .. }) if gtid != own_gtid => {
                return Some(LockHolder::Transaction(gtid));
            }
            Some(LockOwner::Branch { tag, is_prepared, .. }) => {
                // With another transaction in between, the two branches may need no conflicting locks at all.
                let is_sibling = index == 0 && tag.is_some_and(|tag| tag.is_other_call_than(own_tag));
                return Some(match (is_sibling, is_prepared) {
                    (true, _) => LockHolder::Sibling { is_prepared },
                    (false, true) => LockHolder::Transaction(own_gtid),
                    (false, false) => LockHolder::Other("an open branch of the same transaction".to_owned()),
                });
            }
        }
    }
    local_holder
}

/// Names a session that runs no global transaction. The server may know neither its user nor its application.
pub(in crate::stores) fn local_session(id: u64, user: &str, application: &str) -> String {
    let details = [("user", user), ("application", application)].into_iter();
    let known = details.filter(|(_, value)| !value.is_empty());
    let known = Vec::from_iter(known.map(|(name, value)| format!("{name} {value}")));
    match known.is_empty() {
        true => format!("the local session {id}"),
        false => format!("the local session {id} ({})", known.join(", ")),
    }
}

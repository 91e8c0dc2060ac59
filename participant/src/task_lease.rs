//! Leases that let one of a service's processes run a database's periodic task, such as a scan, for all of them.
//!
//! A lease records that its holder has recently *completed* the task. A process renews it only after a round that has
//! succeeded, and every process runs the task while no lease is valid. So a holder that is killed, paused, cut off or
//! unable to do the work is replaced within the lease's TTL, by whichever process can. Two holders are harmless, and so is a
//! database that cannot store leases: they only save work. The exception is a RabbitMQ source, which waits for its lease.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use sha2::{Digest as _, Sha256};
use tokio::time::{Instant, timeout};

use crate::error::BoxError;
use crate::random::random_u64;
use crate::spawn_on_drop::spawn_on_drop;

/// The TTL of the tasks that run every second or two. Locks must be freed within 10 s of a deadline, which leaves time for
/// the termination's grace period and for the next process's round.
pub(crate) const SHORT_TTL: Duration = Duration::from_secs(5);

/// A task does not wait longer than this for the leases. It then runs as if it had none.
const READ_TIMEOUT: Duration = Duration::from_secs(1);

/// Limits the reads for a task that no process has a lease on.
const MIN_READ_INTERVAL: Duration = Duration::from_millis(500);

/// The oldest list of leases from which [`TaskLease::other_holder`] is answered.
const MAX_HOLDER_AGE: Duration = Duration::from_secs(2);

/// A lease is written again once this fraction of its TTL has passed.
const RENEWAL_DIVISOR: u32 = 4;

/// Time after which an expired lease is deleted. Some tasks are named after a login, and never run again.
const RETENTION: Duration = Duration::from_secs(3600);

/// A row of the database's leases.
#[derive(Clone, Debug)]
pub(crate) struct StoredLease {
    pub(crate) holder: String,
    /// What the holder has found, if the other processes need it.
    pub(crate) result: String,
    /// The time until it expires, by the database's clock. It is negative afterwards.
    pub(crate) left_ms: i64,
}

/// The leases of a database, by task.
pub(crate) type StoredLeases = BTreeMap<String, StoredLease>;

/// A change of a task's lease.
#[cfg_attr(not(any(feature = "postgres", feature = "mysql")), expect(dead_code))]
pub(crate) enum LeaseChange {
    /// Adds the row, unless it exists.
    Insert(StoredLease),
    /// Replaces the row if it has the same holder, has expired, or lasts longer than `max_ttl`.
    Update {
        lease: StoredLease,
        max_ttl: Duration,
    },
    Delete,
}

/// Where a database stores its leases.
#[tonic::async_trait]
pub(crate) trait LeaseTable: Send + Sync {
    /// Applies the changes, and returns all leases. It need not be durable.
    async fn exchange(&self, changes: BTreeMap<String, LeaseChange>) -> Result<StoredLeases, BoxError>;
}

/// A process's view of the leases in one database. Its tasks share each read and each write.
pub(crate) struct TaskLeases {
    table: Arc<dyn LeaseTable>,
    state: Mutex<LeaseState>,
    reading: tokio::sync::Mutex<()>,
    /// At most one write is in flight, because a backup's lock can block it for long.
    writing: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct LeaseState {
    stored: StoredLeases,
    /// The start of the statement that returned `stored`. An expiry that is counted from it is never too late.
    read_at: Option<Instant>,
    pending: BTreeMap<String, Renewal>,
}

struct Renewal {
    holder: String,
    result: String,
    expires_at: Instant,
    max_ttl: Duration,
}

/// A process's claim on one periodic task. The default has no database, so its task is always due.
#[derive(Default)]
pub struct TaskLease {
    leases: Option<Arc<TaskLeases>>,
    /// A digest, because a name may be long or contain any character.
    task: String,
    holder: String,
    ttl: Duration,
}

/// An unexpired lease.
pub(crate) struct ValidLease {
    pub(crate) holder: String,
    pub(crate) result: String,
    pub(crate) expires_at: Instant,
}

impl fmt::Debug for TaskLease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TaskLease").finish_non_exhaustive()
    }
}

/// Returns a name for the holder of a lease that no other has, in at most 64 bytes of ASCII.
pub(crate) fn new_holder_name() -> String {
    format!("pid {} ({:016x})", std::process::id(), random_u64())
}

impl TaskLease {
    pub(crate) fn held_as(self, holder: &str) -> Self {
        let holder = holder.to_owned();
        Self { holder, ..self }
    }

    /// Returns whether this process must run the task now.
    pub(crate) async fn is_due(&self) -> bool {
        if self.known().is_none() {
            self.refresh(MIN_READ_INTERVAL).await;
        }
        self.known().is_none_or(|lease| lease.holder == self.holder)
    }

    /// Returns the lease if another process has it. Unlike [`is_due`](Self::is_due), it sees recent renewals.
    pub(crate) async fn other_holder(&self) -> Option<ValidLease> {
        self.refresh(MAX_HOLDER_AGE).await;
        match self.is_due().await {
            true => None,
            false => self.known(),
        }
    }

    /// Takes or renews the lease before the work, and returns whether this process now holds it. It does not if another one
    /// does, or if the database is unavailable.
    #[cfg(feature = "rabbitmq")]
    pub(crate) async fn acquire(&self) -> bool {
        let Some(leases) = &self.leases else { return true };
        if !self.is_due().await {
            return false;
        }
        self.publish(Instant::now() + self.ttl, String::new());
        // This write includes the renewal or follows it, and reads the result.
        spawn_on_drop(leases.clone().write()).await;
        self.known().is_some_and(|lease| lease.holder == self.holder)
    }

    /// Returns whether any process is known to hold the lease.
    #[cfg(feature = "rabbitmq")]
    pub(crate) fn is_valid(&self) -> bool {
        self.leases.is_none() || self.known().is_some()
    }

    /// Records that a round of the task has succeeded. The lease lasts for its TTL from the round's start.
    pub(crate) fn renew(&self, began_at: Instant) {
        self.renew_with(began_at, String::new());
    }

    /// Like [`renew`](Self::renew), with the round's result. A round soon after the previous renewal is not recorded.
    pub(crate) fn renew_with(&self, began_at: Instant, result: String) {
        let expires_at = began_at + self.ttl;
        let is_recent = |known: ValidLease| expires_at < known.expires_at + self.ttl / RENEWAL_DIVISOR;
        if !self.known().is_some_and(is_recent) {
            self.publish(expires_at, result);
        }
    }

    /// Renews the lease in the background, with the round's result. `expires_at` is at most the TTL ahead.
    pub(crate) fn publish(&self, expires_at: Instant, result: String) {
        let Some(leases) = &self.leases else { return };
        let renewal = Renewal {
            holder: self.holder.clone(),
            result,
            expires_at,
            max_ttl: self.ttl,
        };
        let mut state = leases.state();
        if state.pending.is_empty() {
            tokio::spawn(leases.clone().write());
        }
        state.pending.insert(self.task.clone(), renewal);
    }

    async fn refresh(&self, max_age: Duration) {
        let Some(leases) = self.leases.clone() else { return };
        let reading = async {
            let _reading = leases.reading.lock().await;
            if leases.state().read_at.is_none_or(|at| at.elapsed() >= max_age) {
                // A statement that is dropped would close its connection.
                spawn_on_drop(leases.clone().read()).await;
            }
        };
        _ = timeout(READ_TIMEOUT, reading).await;
    }

    fn known(&self) -> Option<ValidLease> {
        let state = self.leases.as_ref()?.state();
        let stored = state.stored.get(&self.task)?;
        let left = Duration::from_millis(stored.left_ms.try_into().ok()?);
        let expires_at = state.read_at? + left;
        // A lease that outlasts its TTL was written before the database's clock was set back.
        (left <= self.ttl && Instant::now() < expires_at).then(|| ValidLease {
            holder: stored.holder.clone(),
            result: stored.result.clone(),
            expires_at,
        })
    }
}

#[cfg_attr(not(any(feature = "postgres", feature = "mysql")), expect(dead_code))]
impl TaskLeases {
    pub(crate) fn new(table: Arc<dyn LeaseTable>) -> Arc<Self> {
        Arc::new(Self {
            table,
            state: Mutex::default(),
            reading: tokio::sync::Mutex::default(),
            writing: tokio::sync::Mutex::default(),
        })
    }

    /// Returns a new claim on a task. Processes can replace each other if and only if they use the same name.
    pub(crate) fn lease(self: &Arc<Self>, task: &str, ttl: Duration) -> TaskLease {
        TaskLease {
            leases: Some(self.clone()),
            task: hex::encode(Sha256::digest(task)),
            holder: new_holder_name(),
            ttl,
        }
    }
}

impl TaskLeases {
    async fn read(self: Arc<Self>) {
        self.exchange(BTreeMap::new()).await;
    }

    async fn write(self: Arc<Self>) {
        let _writing = self.writing.lock().await;
        let changes = self.state().take_changes();
        self.exchange(changes).await;
    }

    async fn exchange(&self, changes: BTreeMap<String, LeaseChange>) {
        let began_at = Instant::now();
        match self.table.exchange(changes).await {
            Ok(stored) => {
                let mut state = self.state();
                if state.read_at <= Some(began_at) {
                    (state.stored, state.read_at) = (stored, Some(began_at));
                }
            }
            Err(error) => tracing::debug!(%error, "cannot read or renew the leases of periodic tasks"),
        }
    }

    fn state(&self) -> MutexGuard<'_, LeaseState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl LeaseState {
    fn take_changes(&mut self) -> BTreeMap<String, LeaseChange> {
        let millis = |duration: Duration| i64::try_from(duration.as_millis()).unwrap_or(i64::MAX);
        let abandoned = self
            .stored
            .iter()
            .filter(|(_, lease)| lease.left_ms < -millis(RETENTION));
        let mut changes = BTreeMap::from_iter(abandoned.map(|(task, _)| (task.clone(), LeaseChange::Delete)));
        for (task, renewal) in std::mem::take(&mut self.pending) {
            let lease = StoredLease {
                holder: renewal.holder,
                result: renewal.result,
                left_ms: millis(renewal.expires_at.saturating_duration_since(Instant::now())),
            };
            let max_ttl = renewal.max_ttl;
            let change = match self.stored.contains_key(&task) {
                true => LeaseChange::Update { lease, max_ttl },
                false => LeaseChange::Insert(lease),
            };
            changes.insert(task, change);
        }
        changes
    }
}

//! What all connections of an agent share.

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::database::{AgentDatabase, TERMINATION_GRACE};
use super::databases::{DatabaseList, Databases};
use super::failure::FailureReply;
use super::served::ServedDatabase;
use crate::locks::{Lease, LeaseOptions, LockError};
use crate::outbox::check_name;
use crate::session::Participant;
use crate::stores::sql::DEFAULT_LOCK_TIMEOUT;
use crate::transaction::TransactionOptions;

/// The time for which the locks of a killed agent remain held.
const LEASE_TTL: Duration = Duration::from_secs(5);

/// A hint that names no database is ignored by an agent with more, because it would make each of them poll.
const MAX_HINTED_DATABASES: usize = 8;

pub(super) struct Service {
    /// Names the inbox, the steps and the barrier.
    pub(super) name: String,
    pub(super) participant: Option<Participant>,
    pub(super) databases: Databases,
    /// The options of every transaction, except for its deadline.
    pub(super) transaction_options: TransactionOptions,
    /// Limits each of the application's waits for a lock or a connection.
    pub(super) lock_timeout: Duration,
    /// Whether a server may have settings such as `fsync = off`.
    pub(super) allows_data_loss: bool,
    pub(super) shutdown: CancellationToken,
    /// Cancelled when a shutdown waits no longer for open scopes.
    pub(super) drain_ended: CancellationToken,
    /// Cancelled when the agent is dropped, which ends the tasks of its databases.
    pub(super) exited: CancellationToken,
    pub(super) scope_count: Gauge,
    /// Whether anything reads the metrics. Otherwise the messages are not sampled, which scans them all.
    pub(super) has_metrics: AtomicBool,
    /// Tracks the initiators and callees that have begun since a database was last removed.
    transactions: std::sync::Mutex<TaskTracker>,
    lease: Mutex<Option<Lease>>,
}

/// Decrements a gauge when it is dropped.
pub(super) struct GaugeGuard(Gauge);

impl GaugeGuard {
    pub(super) fn new(gauge: &Gauge) -> Self {
        gauge.inc();
        Self(gauge.clone())
    }
}

impl Drop for GaugeGuard {
    fn drop(&mut self) {
        self.0.dec();
    }
}

impl Service {
    pub(super) fn new(name: &str, participant: Option<Participant>, shutdown: CancellationToken) -> Self {
        Self {
            name: name.to_owned(),
            participant,
            databases: Databases::default(),
            transaction_options: TransactionOptions::default(),
            lock_timeout: DEFAULT_LOCK_TIMEOUT,
            allows_data_loss: false,
            shutdown,
            drain_ended: CancellationToken::new(),
            exited: CancellationToken::new(),
            scope_count: Gauge::default(),
            has_metrics: AtomicBool::new(false),
            transactions: std::sync::Mutex::default(),
            lease: Mutex::default(),
        }
    }

    pub(super) fn open_scope(&self) -> GaugeGuard {
        GaugeGuard::new(&self.scope_count)
    }

    /// Returns when a shutdown gives up on a scope with this deadline.
    pub(super) async fn drained(&self, deadline: Instant) {
        self.shutdown.cancelled().await;
        self.drain_ended
            .run_until_cancelled(sleep_until(deadline + TERMINATION_GRACE))
            .await;
    }

    /// Counts a transaction as open until the result is dropped.
    pub(super) fn track_transaction(&self) -> TaskTrackerToken {
        self.transactions
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .token()
    }

    /// Waits for the transactions that are open now, any of which may still prepare a branch in a removed database.
    pub(super) async fn wait_for_open_transactions(&self) {
        let (open, _token_for_later_waits) = {
            let mut current = self.transactions.lock().unwrap_or_else(PoisonError::into_inner);
            (std::mem::take(&mut *current), current.token())
        };
        open.close();
        open.wait().await;
    }

    pub(super) fn participant(&self) -> Result<&Participant, FailureReply> {
        let text = "the agent has no coordinator, so it runs no global transactions; set its SYNOD_ENDPOINTS";
        self.participant
            .as_ref()
            .ok_or_else(|| FailureReply::invalid(text))
    }

    pub(super) fn databases(&self) -> Arc<DatabaseList> {
        self.databases.list.borrow().clone()
    }

    /// Without a name, returns the only database.
    pub(super) fn database(&self, name: Option<&str>) -> Result<Arc<ServedDatabase>, FailureReply> {
        self.databases().find(name)
    }

    /// Serves `published`.
    pub(super) fn on_published(&self, database: Option<&str>, topics: &[String]) -> Result<(), FailureReply> {
        for topic in topics {
            check_name("topic", topic).map_err(FailureReply::invalid)?;
        }
        let wake =
            |database: &dyn AgentDatabase| topics.iter().for_each(|topic| database.on_published(topic));
        let databases = self.databases();
        if database.is_some() {
            wake(&*databases.find(database)?.database);
        } else if databases.entries().count() <= MAX_HINTED_DATABASES {
            databases
                .open()
                .into_iter()
                .for_each(|database| wake(&**database));
        }
        Ok(())
    }

    pub(super) async fn lease(&self, participant: &Participant) -> Result<Lease, LockError> {
        let mut known = self.lease.lock().await;
        if let Some(lease) = known.as_ref().filter(|lease| lease.is_alive()) {
            return Ok(lease.clone());
        }
        let options = LeaseOptions::new(LEASE_TTL).holder(format!("the agent of {}", self.name));
        Ok(known.insert(participant.lease_with(options).await?).clone())
    }
}

//! The provider's side of a step: runs each phase at most once, and only in a legal order.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use synod_participant_core::step::barrier::{Action, Rejection, StepState, admit};
use synod_participant_core::step::{Phase, StepId};
use synod_proto::ids::UnixMillis;
use tokio_util::task::AbortOnDropHandle;

use super::barrier_store::{BarrierRow, BarrierStore};
use super::json;
use crate::confinement::{WorkKind, confine};
use crate::error::BarrierError;
#[cfg(any(feature = "postgres", feature = "mysql"))]
use crate::error::sql::{is_conflict, read_cause};
use crate::inbox::{
    DEFAULT_HANDLER_TIMEOUT, DEFAULT_RETENTION, HandlerTransaction, KEPT_TRANSACTION, MAX_DURATION,
};
use crate::outbox::check_name;
use crate::pruning::Pruner;
use crate::resource::ResourceError;
use crate::transaction::AsDatabase;

/// Maximum number of attempts to lock a step. Each conflict means that another request has made progress.
#[cfg(any(feature = "postgres", feature = "mysql"))]
const MAX_LOCK_ATTEMPTS: u32 = 8;

/// Protects a service that offers try, confirm and cancel from [duplicated, missing and late
/// requests](super#what-the-provider-must-handle). It needs only the service's database, and no coordinator. Cheap to
/// clone.
///
/// ```
/// use synod::steps::{Barrier, BarrierError, StepId};
/// use synod::{BoxError, stores::redb::RedbDatabase};
///
/// async fn reserve(barrier: &Barrier<RedbDatabase>, id: StepId, seats: u64) -> Result<u64, BoxError> {
///     barrier.on_try(id, &seats, async |mut tx| {
///         let free = tx.get_u64_for_update("seats", "free").await?.unwrap_or(100);
///         let left = free.checked_sub(seats).ok_or("sold out")?;
///         tx.put_u64("seats", "free", left).await?;
///         Ok(left)
///     }).await
/// }
///
/// async fn release(barrier: &Barrier<RedbDatabase>, id: StepId, seats: u64) -> Result<(), BoxError> {
///     barrier.on_cancel(id, &seats, async |mut tx| {
///         let free = tx.get_u64_for_update("seats", "free").await?.unwrap_or(100);
///         Ok(tx.put_u64("seats", "free", free + seats).await?)
///     }).await
/// }
///
/// # #[tokio::main]
/// # async fn main() -> Result<(), BoxError> {
/// # let directory = tempfile::tempdir()?;
/// # let db = RedbDatabase::open(directory.path().join("seats.redb"))?;
/// # let id: StepId = "01234567-89ab-7000-8000-000000000000/1/1/1".parse()?;
/// let barrier = Barrier::builder(&db, "seats").open().await?;
/// assert_eq!(reserve(&barrier, id, 2).await?, 98);
/// assert_eq!(reserve(&barrier, id, 2).await?, 98); // A duplicate.
/// let other = reserve(&barrier, id, 3).await.unwrap_err();
/// assert!(matches!(other.downcast_ref(), Some(BarrierError::Mismatch)));
/// release(&barrier, id, 2).await?;
/// let late = reserve(&barrier, id, 2).await.unwrap_err();
/// assert!(matches!(late.downcast_ref(), Some(BarrierError::Cancelled)));
/// # Ok(())
/// # }
/// ```
///
/// # Guarantees
/// | the step is | try | confirm | cancel |
/// |---|---|---|---|
/// | unknown | **runs** | [`NotTried`](BarrierError::NotTried) | succeeds, and is recorded |
/// | tried | returns the first result | **runs** | **runs** |
/// | confirmed | returns the first result | succeeds | [`Confirmed`](BarrierError::Confirmed) |
/// | cancelled | [`Cancelled`](BarrierError::Cancelled) | `Cancelled` | succeeds |
///
/// - **Only a duplicate gets the first result.** Each request has an `input`: everything besides the id that its handler
///   takes from the request, or `&()`. Its digest is stored, and a repeated phase with another input fails with
///   [`Mismatch`](BarrierError::Mismatch). An input must decode from JSON to an equal value.
/// - **Atomic.** A handler's writes and the step's new state commit in one local transaction. If the handler fails or
///   panics, or the future is dropped before the commit, both are rolled back, and a later request runs it again.
/// - **One request per step at a time**, across processes and at every isolation level. Others wait up to the store's
///   lock timeout.
/// - **No dependence on timing.** A step is forgotten after the [retention](BarrierBuilder::retention), and all its
///   requests then fail with [`Expired`](BarrierError::Expired).
///
/// # Limitations
/// - Only effects in the barrier's database are covered. If a try calls another system and then fails, the cancel does
///   not run.
/// - A handler must not end its transaction; the request then fails. PostgreSQL rolls its writes back. MySQL and MariaDB
///   keep what it has committed, also implicitly with a statement such as `TRUNCATE`, and the step's state is unchanged.
/// - Inputs are compared by their JSON. The order of a map does not matter, but that of a sequence does: with a `HashSet`,
///   a duplicate can fail with `Mismatch`. Use a `BTreeSet`.
/// - The input of a confirm or cancel is not compared with the try's. Unless the caller is trusted to send the same
///   amount, read it from what the try has written.
/// - The barrier does not authenticate the caller.
#[derive(Clone)]
#[must_use]
pub struct Barrier<S: BarrierStore> {
    store: S,
    /// `barrier:NAME`, because the table of horizons is shared with inboxes.
    pub(super) name: Arc<str>,
    handler_timeout: Duration,
    #[cfg_attr(
        not(feature = "prometheus"),
        expect(dead_code, reason = "only metrics read it")
    )]
    pruner: Arc<Pruner>,
    _pruning: Arc<AbortOnDropHandle<()>>,
}

impl<S: BarrierStore> std::fmt::Debug for Barrier<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Barrier")
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

/// Configures a [`Barrier`].
#[derive(Debug)]
#[must_use = "call `open` to create the barrier"]
pub struct BarrierBuilder<S: BarrierStore> {
    store: S,
    name: String,
    handler_timeout: Duration,
    retention: Duration,
}

impl<S: BarrierStore> BarrierBuilder<S> {
    /// Sets how long a step is remembered after its transaction began. Defaults to 30 days. It should exceed the longest
    /// delay of a confirm or cancel, including its time as a dead letter. Steps that were only tried are forgotten too,
    /// since that is how the step of a committed saga ends.
    pub fn retention(mut self, retention: Duration) -> Self {
        self.retention = retention.min(MAX_DURATION);
        self
    }

    /// Sets how long a request may hold its locks. Defaults to 20 s. In an SQL database, its transaction is terminated a
    /// few seconds later, even if the process is paused. In redb it lasts until the future is dropped.
    pub fn handler_timeout(mut self, timeout: Duration) -> Self {
        self.handler_timeout = timeout.min(MAX_DURATION);
        self
    }

    /// Creates the barrier, and prunes its rows in the background until its last clone is dropped.
    ///
    /// # Errors
    /// [`BarrierError::Invalid`] if the name is invalid.
    #[allow(clippy::unused_async, reason = "ensures that it is called in a runtime")]
    pub async fn open(self) -> Result<Barrier<S>, BarrierError> {
        let name = Arc::<str>::from(format!("barrier:{}", self.name));
        for name in [&*self.name, &*name] {
            check_name("barrier", name).map_err(BarrierError::Invalid)?;
        }
        self.store.enforce_deadlines();
        let pruner = Arc::<Pruner>::default();
        let pruning = tokio::spawn(prune(
            pruner.clone(),
            self.store.clone(),
            name.clone(),
            self.retention,
        ));
        Ok(Barrier {
            store: self.store,
            name,
            handler_timeout: self.handler_timeout,
            pruner,
            _pruning: Arc::new(AbortOnDropHandle::new(pruning)),
        })
    }
}

async fn prune<S: BarrierStore>(pruner: Arc<Pruner>, store: S, name: Arc<str>, retention: Duration) {
    let lease = |ttl| store.task_lease(&format!("prune {name} {retention:?}"), ttl);
    pruner
        .run_forever(&name, retention, lease, || store.prune_steps(&name, retention))
        .await;
}

impl<S: BarrierStore> Barrier<S> {
    #[cfg(feature = "prometheus")]
    pub(crate) fn pruner(&self) -> (String, Arc<Pruner>) {
        (self.name.to_string(), self.pruner.clone())
    }

    /// Starts configuring a barrier. Steps are recorded under `name`, so all processes of a service must use the same
    /// one, and it must never change. A database can hold several barriers.
    pub fn builder(database: &impl AsDatabase<Database = S>, name: impl Into<String>) -> BarrierBuilder<S> {
        BarrierBuilder {
            store: database.as_database().clone(),
            name: name.into(),
            handler_timeout: DEFAULT_HANDLER_TIMEOUT,
            retention: DEFAULT_RETENTION,
        }
    }

    /// Handles a try. The handler's result is stored as JSON, and is returned to duplicates. If it does not decode to an
    /// equal value, the try is rolled back and fails. The handler's error is not stored.
    ///
    /// # Errors
    /// The handler's error, or a [`BarrierError`]: `Cancelled` if the cancel came first.
    pub async fn on_try<T, E, Fut>(
        &self,
        id: StepId,
        input: &(impl Serialize + DeserializeOwned + PartialEq),
        handler: impl FnOnce(HandlerTransaction<S>) -> Fut,
    ) -> Result<T, E>
    where
        T: Serialize + DeserializeOwned + PartialEq,
        E: From<BarrierError>,
        Fut: Future<Output = Result<T, E>>,
    {
        let invalid = |error| {
            BarrierError::Invalid(format!(
                "cannot store or load the result of step {id} as JSON: {error}"
            ))
        };
        let (tx, action, mut row) = self.begin(id, Phase::Try, digest(id, input)?).await?;
        let Action::Run(_) = action else {
            return Ok(serde_json::from_slice(&row.output).map_err(invalid)?);
        };
        let (value, tx) = run(&self.store, tx, handler).await?;
        row.output = json::encode(&value, |decoded: T| decoded == value)
            .map_err(invalid)?
            .into();
        self.commit(tx, id, row).await?;
        Ok(value)
    }

    /// Handles a confirm. The provider of a saga step has none.
    ///
    /// # Errors
    /// The handler's error, or a [`BarrierError`]: `NotTried` or `Cancelled` if there is nothing to confirm.
    pub async fn on_confirm<E, Fut>(
        &self,
        id: StepId,
        input: &(impl Serialize + DeserializeOwned + PartialEq),
        handler: impl FnOnce(HandlerTransaction<S>) -> Fut,
    ) -> Result<(), E>
    where
        E: From<BarrierError>,
        Fut: Future<Output = Result<(), E>>,
    {
        self.finish(id, Phase::Confirm, input, handler).await
    }

    /// Handles a cancel. The handler runs only if the try has taken effect.
    ///
    /// # Errors
    /// The handler's error, or a [`BarrierError`]: `Confirmed` if the confirm came first.
    pub async fn on_cancel<E, Fut>(
        &self,
        id: StepId,
        input: &(impl Serialize + DeserializeOwned + PartialEq),
        handler: impl FnOnce(HandlerTransaction<S>) -> Fut,
    ) -> Result<(), E>
    where
        E: From<BarrierError>,
        Fut: Future<Output = Result<(), E>>,
    {
        self.finish(id, Phase::Cancel, input, handler).await
    }

    async fn finish<E: From<BarrierError>, Fut: Future<Output = Result<(), E>>>(
        &self,
        id: StepId,
        phase: Phase,
        input: &(impl Serialize + DeserializeOwned + PartialEq),
        handler: impl FnOnce(HandlerTransaction<S>) -> Fut,
    ) -> Result<(), E> {
        let (tx, action, row) = self.begin(id, phase, digest(id, input)?).await?;
        let ((), tx) = match action {
            Action::Run(_) => run(&self.store, tx, handler).await?,
            Action::Record(_) => ((), tx),
            Action::Repeat => return Ok(()),
        };
        Ok(self.commit(tx, id, row).await?)
    }

    /// Locks the step, and returns what to do and the row that records it.
    pub(super) async fn begin(
        &self,
        id: StepId,
        phase: Phase,
        digest: Bytes,
    ) -> Result<(S::Local, Action, BarrierRow), BarrierError> {
        let (tx, row, horizon) = self.lock(id).await?;
        let state = row.as_ref().map(|row| row.state);
        let mut row = row.unwrap_or_else(|| BarrierRow {
            state: StepState::Tried,
            output: Bytes::new(),
            try_digest: Bytes::new(),
            end_digest: Bytes::new(),
        });
        let stored = match phase {
            Phase::Try => &mut row.try_digest,
            Phase::Confirm | Phase::Cancel => &mut row.end_digest,
        };
        let action = admit(id, phase, state, *stored == digest, horizon).map_err(BarrierError::of);
        if let Ok(Action::Run(state) | Action::Record(state)) = action {
            (*stored, row.state) = (digest, state);
        }
        // A late try is normal, but a confirm or cancel must never fail (G3).
        if let (Err(error), Phase::Confirm | Phase::Cancel) = (&action, phase) {
            tracing::error!(name = &*self.name, step = %id, ?phase, %error, "cannot finish a step");
        }
        Ok((tx, action?, row))
    }

    async fn lock(&self, id: StepId) -> Result<(S::Local, Option<BarrierRow>, UnixMillis), ResourceError> {
        let lock = || self.store.lock_step(&self.name, id, self.handler_timeout);
        // Waiting for another request can end in a conflict: in PostgreSQL and MariaDB 11.8 above `READ COMMITTED` if that
        // one commits, and in InnoDB if it rolls back its insert while two are waiting.
        #[cfg(any(feature = "postgres", feature = "mysql"))]
        for _ in 1..MAX_LOCK_ATTEMPTS {
            match lock().await {
                Err(error) if read_cause(&error, is_conflict) == Some(true) => {}
                result => return result,
            }
        }
        lock().await
    }

    pub(super) async fn commit(&self, tx: S::Local, id: StepId, row: BarrierRow) -> Result<(), BarrierError> {
        Ok(self.store.commit_step(tx, &self.name, id, row).await?)
    }
}

fn digest(
    id: StepId,
    input: &(impl Serialize + DeserializeOwned + PartialEq),
) -> Result<Bytes, BarrierError> {
    json::digest(id, input).map_err(|error| {
        BarrierError::Invalid(format!("cannot encode the input of step {id} as JSON: {error}"))
    })
}

async fn run<S: BarrierStore, T, E: From<BarrierError>, Fut: Future<Output = Result<T, E>>>(
    store: &S,
    tx: S::Local,
    handler: impl FnOnce(HandlerTransaction<S>) -> Fut,
) -> Result<(T, S::Local), E> {
    let confined = |tx| confine(WorkKind::Handler, async { handler(tx).await });
    let (result, tx) = HandlerTransaction::lend(store, tx, confined).await;
    Ok((
        result.map_err(|error| BarrierError::Invalid(error.to_string()))??,
        tx.ok_or_else(|| BarrierError::Invalid(KEPT_TRANSACTION.into()))?,
    ))
}

impl BarrierError {
    fn of(rejection: Rejection) -> Self {
        match rejection {
            Rejection::NotTried => Self::NotTried,
            Rejection::Confirmed => Self::Confirmed,
            Rejection::Cancelled => Self::Cancelled,
            Rejection::Mismatch => Self::Mismatch,
            Rejection::Expired => Self::Expired,
        }
    }
}

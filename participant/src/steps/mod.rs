//! Try-confirm-cancel (TCC) and saga steps: work that cannot be prepared, such as a call to a payment provider, as part
//! of a global transaction.
//!
//! A [`Step`]'s *try* runs inside the transaction. If the transaction commits, its *confirm* follows; otherwise its
//! *cancel*. A saga step has no confirm: its try does the work, and its cancel is the compensation.
//!
//! Implement [`Step`], register it with [`Steps::builder`], and call [`Steps::run`] in a transaction. In the repository,
//! `coordinator/docs/develop/steps.md` has an example.
//!
//! # Guarantees
//! - **Exactly one of confirm and cancel** follows a try, at least once, whatever crashes. It is the confirm if and only
//!   if the try succeeded and its work is part of a committed transaction. An *intent* row is committed before the try,
//!   and is then replaced either by a branch of the transaction or by the cancellation, never by both.
//! - **A try that fails** or outlasts the deadline prevents the commit, and is cancelled, since it may have taken effect.
//! - **Retries.** Confirm and cancel are [outbox](crate::outbox) messages of the consumer `steps`, which `synod outbox`
//!   shows and manages. A confirm that is rejected permanently becomes a dead letter, and never a cancel.
//! - **Isolation.** Each step has its own topic, `steps:NAME:STEP`, so a slow provider delays no other step of another
//!   transaction.
//! - **Rolling upgrades.** A process delivers only the steps that it has registered. If it cannot decode a message, it
//!   offers the step to other processes; the attempts count only once the message is an hour old.
//! - **Reverse order.** The steps of one transaction and one [`Steps`] name are cancelled latest first, also across
//!   processes, and each only after the previous cancel has succeeded. Confirms have no order, and neither have the steps
//!   of different services.
//!
//! A cancel starts within a fraction of a second of the rollback. If the process that ran the try has died, it starts
//! within about 2 s of the transaction's deadline. While the transaction is in doubt, neither confirm nor cancel runs.
//! Because of the reverse order, the cancel of an optional step or a discarded call may also wait for the outcome of
//! later steps.
//!
//! # What the provider must handle
//! | anomaly | cause | required behavior |
//! |---|---|---|
//! | duplicate | a confirm or cancel is delivered again, possibly at the same time | return the first result |
//! | cancel without try | the try was lost, failed, or never started | succeed without an effect |
//! | try after cancel | a try that timed out arrives late | reject it |
//!
//! If the provider is your own service, a [`Barrier`] in its database handles all three.
//!
//! An [idempotency key](StepContext::idempotency_key) solves only the first. **The last cannot be solved by the caller**:
//! the provider must remember the cancel, or let reservations expire. If it cancels only by an id that the try returns,
//! repeat the try in [`on_cancel`](Step::on_cancel) with the [try's key](StepId::idempotency_key), and cancel the result.
//! A late try is then a duplicate, for as long as the provider keeps its keys.
//!
//! # Limitations
//! - On PostgreSQL, a step's input and output can be part of the SQL text that prepares the application's branch, in
//!   hexadecimal. The server logs that text if it fails, and sqlx if it is slow, so pass references instead of secrets.
//! - **A step is atomic, but not isolated.** Others see the effect of a try before the outcome, and a confirm or cancel
//!   takes effect after the transaction has ended. [`Committed::completed`](crate::Committed::completed) does not wait
//!   for it. Prefer a reservation, which others can tell from a final change, to a compensation.
//! - **The next attempt of [`transaction`](crate::Participant::transaction) does not wait for the previous one's
//!   cancel.** A cancel must therefore undo only the try with its own id, never "the reservation of this order". And a
//!   try can be rejected because the previous attempt still holds the last seat or the card's limit. So after a step,
//!   `Participant::transaction` makes at most 3 attempts by default, at least 1 s apart. A call that returns no votes
//!   counts as a step, because only they say whether the callee ran one.
//! - A try must end by the transaction's deadline, at most 5 minutes. This is not a workflow engine.
//! - The guarantees depend on the database that holds the intents. A failover to a lagging replica, or a restore from a
//!   backup, can lose a step, so that neither confirm nor cancel runs. It can also bring back an intent without its
//!   branch, so that a step is cancelled despite a commit. Use synchronous replication. A copy of the database cancels
//!   the intents that it contains, unless `synod database identify` has given it its own identity.
//! - The steps of one call or initiator add one branch per database to the transaction, which can have 64.

mod barrier;
#[doc(hidden)]
pub mod barrier_store;
mod branch;
mod canceller;
mod dispatch;
#[cfg(feature = "agent")]
pub(crate) mod external;
#[cfg_attr(
    not(feature = "simulation"),
    allow(unreachable_pub, reason = "`simulation` exports it")
)]
pub(crate) mod intents;
mod json;
#[doc(hidden)]
pub mod store;

/// The transactions that end an intent, without tasks and timers, for the simulator. Not part of the public API.
#[cfg(feature = "simulation")]
#[doc(hidden)]
pub mod simulation {
    pub use crate::steps::intents::{cancel, confirm, remove_waiting};
}

use std::any::Any;
use std::convert::Infallible;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use synod_participant_core::step::Intent;
use tokio::sync::Notify;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;
use tracing::Instrument as _;

use crate::error::text::error_message;
use crate::error::{AsError, BoxError};
use crate::inbox::InboxStore;
use crate::outbox::store::STEPS_CONSUMER;
use crate::outbox::{Consumer, Message, Outbox, OutboxError, check_name};
use crate::resource::BranchContext;
use crate::trace::{PendingSpan, spans};
use crate::transaction::{Attached, Error, PendingTry, TransactionHandle};
use branch::StepBranch;
use canceller::{Canceller, StepGuard};
use dispatch::{RegisteredStep, Registry};
use intents::step_topic;

pub use crate::error::BarrierError;
pub use barrier::{Barrier, BarrierBuilder};
pub use barrier_store::BarrierStore;
pub use store::StepStore;
pub use synod_participant_core::step::{ParseStepIdError, Phase, StepId};

/// An operation that cannot be prepared. See the [module documentation](self) for its guarantees.
///
/// # Errors of confirm and cancel
/// A confirm or cancel that fails or exceeds its [timeout](Consumer::timeout) is retried without limit, and
/// `synod outbox status` shows the reason. If the provider's rejection is final, return
/// [`SendError::permanent`](crate::outbox::SendError::permanent), which makes the message a dead letter for an operator
/// to handle. A panic or `SendError::rejected` does so after [several attempts](Consumer::max_attempts).
pub trait Step: Send + Sync + 'static {
    /// Identifies the step in stored messages and in errors. It must not change while any of them is undelivered.
    const NAME: &str;

    /// The argument of all three phases. It is stored as JSON, which operators can read and a later version of the
    /// service must be able to decode. With the output it is limited to 512 KiB. A value that does not decode to an equal
    /// one, such as NaN, `Some(None)` or one with a skipped field, fails the step before its try.
    type Input: Serialize + DeserializeOwned + PartialEq + Send + Sync;

    /// The result of the try, such as the id of an authorization. It is stored for the confirm. A value that does not
    /// decode to an equal one fails the step, which is cancelled.
    type Output: Serialize + DeserializeOwned + PartialEq + Send;

    /// The error of the try, usually the application's error type. It is classified like
    /// [that of a transaction](crate::Participant::transaction).
    type Error: From<Error> + Send;

    /// Makes the reservation, or in a saga does the work. Called at most once per [`StepId`], and dropped at the
    /// transaction's deadline.
    fn on_try(
        &self,
        step: StepContext,
        input: &Self::Input,
    ) -> impl Future<Output = Result<Self::Output, Self::Error>> + Send;

    /// Completes the work after the commit, in any process of the service. Must be idempotent. A saga step omits it, and
    /// then writes no message when its transaction commits.
    fn on_confirm(
        &self,
        step: StepContext,
        input: Self::Input,
        output: Self::Output,
    ) -> impl Future<Output = Result<(), BoxError>> + Send {
        let _ = (step, input, output);
        dispatch::NoConfirm::<Self>(std::marker::PhantomData)
    }

    /// Undoes the try, in any process of the service. Must be idempotent, and must succeed if the try had no effect. It
    /// gets no output, because the try's result may be unknown.
    fn on_cancel(
        &self,
        step: StepContext,
        input: Self::Input,
    ) -> impl Future<Output = Result<(), BoxError>> + Send;
}

/// Identifies a try, confirm or cancel to its provider.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct StepContext {
    /// The same in all three phases.
    pub id: StepId,
    /// A UUID that differs between the phases, and is the same in every delivery of one phase.
    pub idempotency_key: String,
}

impl StepContext {
    fn new(id: StepId, phase: Phase) -> Self {
        let idempotency_key = id.idempotency_key(phase);
        Self { id, idempotency_key }
    }
}

/// Runs a service's [steps](Step), and confirms or cancels them in the background until its last clone is dropped. Open
/// it in every process of the service. Cheap to clone.
#[derive(Clone)]
#[must_use]
pub struct Steps<S: StepStore> {
    registry: Arc<Registry>,
    canceller: Arc<Canceller<S>>,
    _background: (Outbox<S>, Arc<AbortOnDropHandle<Infallible>>),
}

impl<S: StepStore> std::fmt::Debug for Steps<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Steps")
            .field("topic", &self.canceller.topic)
            .field("steps", &self.registry.keys())
            .finish_non_exhaustive()
    }
}

/// Configures [`Steps`].
#[must_use = "call `open` to start confirming and cancelling steps"]
pub struct StepsBuilder<S: StepStore> {
    database: Attached<S>,
    name: String,
    registry: Registry,
    duplicate: Option<&'static str>,
    configure: Box<dyn FnOnce(Consumer) -> Consumer + Send>,
}

impl<S: StepStore> std::fmt::Debug for StepsBuilder<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StepsBuilder")
            .field("name", &self.name)
            .field("steps", &self.registry.keys())
            .finish_non_exhaustive()
    }
}

impl<S: StepStore> StepsBuilder<S> {
    /// Registers a step. Keep it registered until all its confirms and cancels are delivered; they wait otherwise.
    pub fn step<T: Step<Error: AsError<M>>, M>(mut self, step: T) -> Self {
        let as_error = T::Error::as_error;
        let step = RegisteredStep { step, as_error };
        if self.registry.insert(T::NAME, Arc::new(step)).is_some() {
            self.duplicate = Some(T::NAME);
        }
        self
    }

    /// Changes how confirms and cancels are retried, as in `.delivery(|consumer| consumer.max_attempts(50))`.
    pub fn delivery(mut self, configure: impl FnOnce(Consumer) -> Consumer + Send + 'static) -> Self {
        self.configure = Box::new(configure);
        self
    }

    /// Starts confirming and cancelling steps, including those that earlier processes left behind.
    ///
    /// # Errors
    /// [`OutboxError::Invalid`] if the name is invalid, or two steps have the same name.
    pub async fn open(self) -> Result<Steps<S>, OutboxError> {
        check_name("steps", &self.name).map_err(OutboxError::Invalid)?;
        if let Some(name) = self.duplicate {
            return Err(OutboxError::Invalid(format!("two steps have the name `{name}`")));
        }
        if self.name.contains(':') {
            return Err(OutboxError::Invalid(format!(
                "invalid steps name {:?}; it must not contain `:`",
                self.name
            )));
        }
        let (topic, registry) = (canceller::intent_topic(&self.name), Arc::new(self.registry));
        let consumer = Consumer::new(STEPS_CONSUMER, dispatch::sink(registry.clone())).reserve_runs();
        let consumer = (self.configure)(consumer);
        let policy = consumer.options.policy;
        let mut outbox = Outbox::builder(&self.database);
        if !registry.is_empty() {
            let topics = registry.keys().map(|step| step_topic(&topic, step));
            outbox = outbox.consumer(topics.fold(consumer, Consumer::topic));
        }
        let outbox = outbox.open().await?;
        let canceller = Arc::new(Canceller {
            database: self.database.with(S::for_steps),
            topic,
            policy,
            relay: outbox.relay().clone(),
            on_release: Notify::new(),
            released: Mutex::default(),
        });
        let running = canceller.clone();
        let background = tokio::spawn(async move { running.run().await });
        Ok(Steps {
            registry,
            canceller,
            _background: (outbox, Arc::new(AbortOnDropHandle::new(background))),
        })
    }
}

impl<S: StepStore> Steps<S> {
    /// Starts configuring the steps of a service, which are recorded in `database`. They are stored under `name`, so all
    /// processes of the service must use the same one, and services that share a database different ones.
    pub fn builder(
        database: &Attached<impl InboxStore<Base = S>>,
        name: impl Into<String>,
    ) -> StepsBuilder<S> {
        StepsBuilder {
            database: database.map(|store| store.base().clone()),
            name: name.into(),
            registry: Registry::new(),
            duplicate: None,
            configure: Box::new(|consumer| consumer),
        }
    }

    /// Runs the try of the step `T` as part of the transaction, and returns its output. Steps can run concurrently with
    /// each other and with branches.
    ///
    /// # Errors
    /// Returns the try's error, or an [`Error`] if the step is not registered, its input or output cannot be stored, or
    /// the transaction has ended. After any error, or if this future is dropped, the transaction cannot commit, and a try
    /// that may have started is cancelled.
    pub async fn run<T: Step>(
        &self,
        txn: &TransactionHandle,
        input: &T::Input,
    ) -> Result<T::Output, T::Error> {
        self.run_step::<T>(txn, input, true).await
    }

    /// Like [`run`](Self::run), but after an error the step is cancelled and the transaction can commit without it, for
    /// example with another payment method.
    ///
    /// # Errors
    /// Same as `run`.
    pub async fn run_optional<T: Step>(
        &self,
        txn: &TransactionHandle,
        input: &T::Input,
    ) -> Result<T::Output, T::Error> {
        self.run_step::<T>(txn, input, false).await
    }

    async fn run_step<T: Step>(
        &self,
        txn: &TransactionHandle,
        input: &T::Input,
        is_required: bool,
    ) -> Result<T::Output, T::Error> {
        let mut pending = PendingTry::begin(txn.scope(), &self.canceller.database, T::NAME, is_required)?;
        let span = txn
            .scope()
            .span()
            .child(|| spans::step(pending.id(), T::NAME, Phase::Try));
        let mut span = PendingSpan::new(span);
        let RegisteredStep { step, as_error } = match self.find::<T>() {
            Ok(registered) => registered,
            Err(error) => {
                span.fail(&error);
                pending.fail(&error);
                return Err(error.into());
            }
        };
        let trying = self.run_try(step, &mut pending, input);
        let result = trying.instrument(span.span().clone()).await;
        match result.as_ref().map_err(as_error) {
            Ok(_) => span.succeed(),
            Err(error) => {
                span.fail(&error_message(error));
                pending.fail(error);
            }
        }
        result
    }

    async fn run_try<T: Step>(
        &self,
        step: &T,
        pending: &mut PendingTry,
        input: &T::Input,
    ) -> Result<T::Output, T::Error> {
        let id = pending.id();
        let cancel = dispatch::encode_cancel::<T>(id, input)?;
        let intent = self.begin_try(pending, cancel).await?;
        let trying =
            crate::confinement::outside(async { step.on_try(StepContext::new(id, Phase::Try), input).await });
        let output = timeout(pending.scope().remaining(), trying)
            .await
            .map_err(|_| Error::DeadlineExceeded { gtid: id.branch.gtid })??;
        let confirm = dispatch::has_confirm::<T>().then(|| dispatch::encode_confirm::<T>(id, input, &output));
        intent.complete(pending, T::NAME, confirm.transpose()?)?;
        Ok(output)
    }

    /// Commits a step's intent, after which its try may start.
    async fn begin_try(&self, pending: &mut PendingTry, cancel: Bytes) -> Result<StoredIntent<S>, Error> {
        let Canceller { database, topic, .. } = &*self.canceller;
        let (id, deadline) = (pending.id(), pending.admit(database)?.deadline);
        let guard = StepGuard {
            canceller: self.canceller.clone(),
            id,
        };
        let inserting = database.insert_intent(topic, Intent { id, deadline }, cancel);
        timeout(pending.scope().remaining(), inserting)
            .await
            .map_err(|_| Error::DeadlineExceeded { gtid: id.branch.gtid })??;
        // After the deadline, another process may already have cancelled the step.
        let context = pending.admit(database)?;
        pending.scope().record_step();
        Ok(StoredIntent { guard, context })
    }

    fn find<T: Step>(&self) -> Result<&RegisteredStep<T>, Error> {
        let step = self.registry.get(T::NAME);
        step.and_then(|step| (&**step as &dyn Any).downcast_ref())
            .ok_or_else(|| {
                Error::Invalid(format!(
                    "the step `{}` is not registered; add it with `StepsBuilder::step`",
                    T::NAME
                ))
            })
    }
}

/// The intent of a try that is running.
struct StoredIntent<S: StepStore> {
    guard: StepGuard<S>,
    context: BranchContext,
}

impl<S: StepStore> StoredIntent<S> {
    /// Hands a step whose try has succeeded to its branch. `confirm` is the body of its message, if it needs one.
    fn complete(self, pending: &mut PendingTry, name: &str, confirm: Option<Bytes>) -> Result<(), Error> {
        let Self { guard, context } = self;
        let canceller = guard.canceller.clone();
        let confirm =
            confirm.map(|body| dispatch::with_headers(Message::new(canceller.topic_of(name), body)));
        let new_branch = |work| StepBranch {
            database: canceller.database.clone(),
            context,
            work,
            steps: Vec::new(),
            guards: Vec::new(),
            is_delegated: false,
        };
        pending.complete(confirm.is_some(), new_branch, |branch| {
            branch.steps.push((guard.id, confirm));
            branch.guards.push(guard);
        })
    }
}

//! Keeps the work of a transaction or a handler from using a database's pool, or beginning a second transaction. Either would
//! commit on its own (T30).
//!
//! Such work is *confined*: while it is polled, a task-local variable says so. sqlx discards the error of a pool's hook, and
//! tries another connection. So the hook notes the violation and never returns, and the work is then cancelled.

use std::cell::Cell;
use std::future::poll_fn;
use std::task::Poll;

tokio::task_local! {
    /// `None` in [`outside`].
    static CONFINEMENT: Option<Confinement>;
}

struct Confinement {
    kind: WorkKind,
    escape: Cell<Option<EscapeError>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WorkKind {
    Initiator,
    Callee,
    /// The handler of an inbox or a barrier.
    Handler,
}

#[derive(Clone, Copy, Debug, thiserror::Error)]
pub(crate) enum EscapeError {
    #[cfg(any(feature = "postgres", feature = "mysql"))]
    #[error(
        "the work used the database's pool, where a statement commits on its own; use the connection from `txn.begin` or the \
         handler's `tx`, or wrap intended side work in `synod::outside`; \
         see https://synod.example/blob/main/coordinator/docs/develop/rust/mistakes.md#writing-through-the-pool"
    )]
    Pool,
    #[error(
        "the work began a second transaction, which would commit on its own, and again in each retry; pass the first one's \
         `&TransactionHandle` on, or wrap an independent transaction in `synod::outside`"
    )]
    NestedTransaction,
    #[error(
        "the handler began a transaction, which would commit on its own, and again after a crash; register an inbox's handler \
         with `handle_in_transaction`, or wrap an independent transaction in `synod::outside`"
    )]
    TransactionInHandler,
}

/// Runs side work that is not part of the surrounding transaction or handler, and may therefore use a database's pool or begin
/// another transaction. Its statements commit at once, and remain after an abort. A retry repeats them.
///
/// The work has a connection of its own. So it does not see the transaction's writes, and must not touch a row that the
/// transaction has locked. The try of a [step](crate::steps), after-commit hooks and spawned tasks are outside already.
///
/// ```
/// # async fn record_attempt(order: &str) {}
/// # async fn example(participant: &synod::Participant) -> Result<(), synod::Error> {
/// participant.transaction(async |_txn| {
///     synod::outside(record_attempt("o-17")).await;
///     Ok(())
/// }).await
/// # }
/// ```
pub fn outside<T>(work: impl Future<Output = T>) -> impl Future<Output = T> {
    CONFINEMENT.scope(None, work)
}

/// Runs the work, and cancels it before it gets a connection from a database's pool, or commits a second transaction.
pub(crate) fn confine<T>(
    kind: WorkKind,
    work: impl Future<Output = T>,
) -> impl Future<Output = Result<T, EscapeError>> {
    let confinement = Confinement {
        kind,
        escape: Cell::new(None),
    };
    // Each async function around it would hold another copy of a future that can be large.
    let mut work = Box::pin(work);
    let watched = poll_fn(move |cx| {
        let polled = work.as_mut().poll(cx);
        match with_current(|current| current.escape.get()).flatten() {
            Some(escape) => Poll::Ready(Err(escape)),
            None => polled.map(Ok),
        }
    });
    CONFINEMENT.scope(Some(confinement), watched)
}

/// Returns the kind of the confined work that is running.
pub(crate) fn current_work() -> Option<WorkKind> {
    with_current(|current| current.kind)
}

#[cfg(any(feature = "postgres", feature = "mysql"))]
pub(crate) fn is_confined() -> bool {
    with_current(|_| ()).is_some()
}

/// Returns at once, unless the caller is the work of a transaction or a handler. That work is then cancelled, and fails.
///
/// A pool's hook awaits this, in the caller's task, before the pool hands out a connection.
#[cfg(any(feature = "postgres", feature = "mysql"))]
#[cfg_attr(
    not(feature = "driver"),
    expect(unreachable_pub, reason = "`driver` exports it")
)]
pub async fn guard_pool() {
    with_current(|current| current.escape.set(Some(EscapeError::Pool)));
    stop_if_escaping().await;
}

/// Notes that the caller begins a transaction.
pub(crate) fn on_begin() {
    with_current(|current| {
        current.escape.set(Some(match current.kind {
            WorkKind::Initiator | WorkKind::Callee => EscapeError::NestedTransaction,
            WorkKind::Handler => EscapeError::TransactionInHandler,
        }));
    });
}

/// Never returns if the caller is about to be cancelled. That happens only when it next yields.
pub(crate) async fn stop_if_escaping() {
    if with_current(|current| current.escape.get()).flatten().is_some() {
        std::future::pending::<()>().await;
    }
}

fn with_current<T>(read: impl FnOnce(&Confinement) -> T) -> Option<T> {
    CONFINEMENT.try_with(|current| current.as_ref().map(read)).ok()?
}

//! Resource managers: how a database takes part in global transactions (steps 2, 3 and 5).
//!
//! A new kind of store implements [`ResourceManager`]. That trait's documentation is the contract, and the package
//! `synod-conformance` tests whether a store keeps it. [`redb`](crate::stores::redb) is the embedded store that needs no server; `postgres` and `mariadb` are
//! there with the features `postgres` and `mysql`.
//!
//! The trait is enough for transactions. Only the stores of this crate also have tables for messages: see
//! [outbox](crate::outbox) and [inbox](crate::inbox).

use std::error::Error;
use std::future::Future;
use std::ops::{Deref, DerefMut};

use synod_proto::ids::{BranchId, FencingToken, Gtid, Lineage, ResourceId};

pub use crate::error::{Remedy, ResourceError};
pub use synod_participant_core::store::{BranchContext, Effect, InDoubtBranch, Prepared, Watermark};
pub use synod_proto::session::Outcome;

/// What a database says of itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The database's random id, made with its tables.
    pub resource: ResourceId,
    /// The coordinator that it belongs to; `None` before it first met one.
    pub lineage: Option<Lineage>,
}

/// What a store knows of one branch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BranchState {
    /// Its local transaction is open, or just being prepared.
    Working,
    /// Durable, waiting for the outcome.
    Prepared,
    /// Its local transaction has committed: proven.
    Committed,
    /// Rolled back: proven.
    Aborted,
    /// The store has no row about the branch. The branch may never have been here, may have been rolled back while
    /// working, or lies below the watermark. A store that keeps no rows about outcomes may say so of every branch that
    /// is over.
    Unknown,
}

/// A database that takes part in global transactions. One value stands for one database; it is shared by all
/// tasks of the process.
///
/// # The contract
/// An implementation that breaks one of these breaks atomicity for every transaction that it takes part in. *Durable*
/// means: still there after the power failed. If several processes may have the database open at once, the rules about
/// locks, `abort` and the watermark MUST hold across all of them, so a process's own memory is not enough. A store that
/// cannot do that admits one process at a time ([`ResourceError::AlreadyOpen`]).
///
/// **Work**
/// 1. Nothing that a [`Transaction`](Self::Transaction) writes MUST be visible to others, or durable, before
///    `commit`. Dropping a transaction MUST roll it back and release its locks, also in a panic.
/// 2. `begin` and `prepare` MUST refuse a context of another lineage than the database's
///    ([`ResourceError::ForeignLineage`]), one whose deadline has passed
///    ([`ResourceError::DeadlineExceeded`]), and, where `forget` deletes rows about aborts, a transaction that began below the
///    watermark ([`ResourceError::BelowWatermark`]); `prepare` MUST check the watermark in the local transaction that
///    it makes durable, not before.
/// 3. Waiting for a lock MUST end: at the context's deadline at the latest, and with an error.
///
/// **Prepare**
/// 4. When `prepare` returns [`Prepared::Durable`], the branch MUST be durable together with its context, and
///    `commit` MUST succeed from then on whatever crashes (constraints checked, space taken, locks held). The
///    locks MUST survive a restart: they are held again before new work begins.
/// 5. A prepared branch MUST be neither committed nor rolled back by the store's own decision, at no age.
/// 6. [`Prepared::ReadOnly`] MUST be returned only if nothing was written and no locking read was made. The branch is over then.
/// 7. An error of `prepare` is a vote to abort: the branch MUST NOT be prepared. After [`abort`](Self::abort) of a
///    branch, its `prepare` MUST fail ([`ResourceError::Aborted`]). Where the store cannot know (a broken connection,
///    no row about the abort), `in_doubt` lists the branch: then the participant asks for the outcome, and is told
///    Aborted. An execution runs once: a second `prepare` under the id of a prepared branch MUST fail, and so MUST one
///    under the id of a committed branch, where the store keeps a row about it.
///
/// **Finish**
/// 8. `commit` MUST apply the whole branch and record its proof in one local transaction, durable before it
///    returns [`Effect::Applied`].
/// 9. `commit` and `abort` MUST be idempotent, at any later time, from any process that reaches the database,
///    and while another call for the same branch runs. A repeated commit answers
///    [`Effect::AlreadyApplied`], from proof: a marker row of the branch's own local transaction, or the
///    database's status of the transaction that the number `proof` names. "No such prepared transaction" is **not** proof:
///    without any, answer [`Effect::Unknown`]. A repeated abort may answer [`Effect::Applied`] each time.
/// 10. While the branch's `prepare` still runs, `commit` MUST wait for it or answer [`ResourceError::Busy`], never
///     `Unknown`. Both calls MUST NOT wait for anything that working branches hold, such as the last connection: those
///     branches may wait for the lock that this very outcome frees. `abort` may answer `Busy` while the branch works in
///     another process.
/// 11. Proof MUST be kept until `forget` allows its deletion; never deleted by age.
/// 12. `in_doubt` MUST list every prepared branch of this database, each with its proof, and only those with an id that
///     Synod made; if the list would be partial, it MUST return an error.
///
/// **Identity**
/// 13. The id in `identity` MUST lie in the database itself, be random, and be the same for ever.
///     `identity(Some(lineage))` MUST bind an unbound database durably, and MUST refuse to change an existing binding.
///
/// **Futures**
/// 14. Dropping the future of `prepare`, `commit` or `abort` MUST leave the operation either not begun or
///     running to its end: hand the work to a task or thread of its own.
///
/// **After a restore of the coordinator from a backup**
/// 15. `committed` MUST name only branches of which the store has proof that they have committed. It may leave out any.
/// 16. The number that `note_restore` stores MUST be durable when it returns, and never become lower. A store may store none.
///
/// # Example: a store of one's own
/// A file that is replaced as a whole, with one lock for all its rows. Slow, but it keeps every MUST
/// above, which is what makes it a resource manager. The package `synod-conformance` tests that of
/// any store; the library's own tests run it on this one, too.
///
/// ```
#[doc = include_str!("../doctest/file_store.rs")]
/// ```
pub trait ResourceManager: Send + Sync + 'static {
    /// An open local transaction. Users work with what it dereferences to: for an SQL database, the driver's own connection. Where that is
    /// a type of the store's own, a `Box` of it will do. Rolled back when dropped.
    type Transaction: DerefMut<Target: Send> + Send + 'static;

    /// Opens a local transaction for a branch.
    ///
    /// # Errors
    /// Contract 2; the store is unavailable. Nothing was begun.
    fn begin(
        &self,
        context: &BranchContext,
    ) -> impl Future<Output = Result<Self::Transaction, ResourceError>> + Send;

    /// Makes the branch durable and able to commit.
    ///
    /// # Errors
    /// The branch votes to abort, and is rolled back (contract 7).
    fn prepare(
        &self,
        context: &BranchContext,
        tx: Self::Transaction,
    ) -> impl Future<Output = Result<Prepared, ResourceError>> + Send;

    /// Commits a prepared branch; durable when it returns. `proof` is the number that `prepare` answered, in whichever process.
    ///
    /// # Errors
    /// Not known whether it took effect: call again.
    fn commit(
        &self,
        branch: &BranchId,
        proof: u64,
    ) -> impl Future<Output = Result<Effect, ResourceError>> + Send;

    /// Rolls a branch back, prepared or still working. (A dropped transaction is rolled back by itself and needs no
    /// call.) After a crash a prepared branch may be there again, as with MariaDB: then it is [in
    /// doubt](Self::in_doubt), and is rolled back once more. [`Effect::Unknown`] means that the store has proof of a
    /// commit.
    ///
    /// # Errors
    /// Not known whether it took effect: call again.
    fn abort(&self, branch: &BranchId) -> impl Future<Output = Result<Effect, ResourceError>> + Send;

    /// What the store knows of a branch.
    ///
    /// # Errors
    /// The store is unavailable.
    fn status(&self, branch: &BranchId) -> impl Future<Output = Result<BranchState, ResourceError>> + Send;

    /// Every prepared branch, in the order of their ids.
    ///
    /// # Errors
    /// The store is unavailable, or the list would be partial.
    fn in_doubt(&self) -> impl Future<Output = Result<Vec<InDoubtBranch>, ResourceError>> + Send;

    /// The database's identity. With a lineage: binds a database that has none yet, durably.
    ///
    /// # Errors
    /// [`ResourceError::ForeignLineage`] when it is bound to another one.
    fn identity(&self, bind: Option<Lineage>)
    -> impl Future<Output = Result<Identity, ResourceError>> + Send;

    /// The database's name in the coordinator's lists and in errors: at most 64 bytes. It identifies nothing, and may change at the next start.
    /// Without a name the id is shown.
    fn name(&self) -> String {
        String::new()
    }

    /// What to do about an error of the database's own driver that the user's work returned: [`Remedy::Fix`] if the database would refuse the
    /// same work again, such as a row that exists already. `None`, the default, for other errors.
    fn remedy(&self, error: &(dyn Error + 'static)) -> Option<Remedy> {
        let _ = error;
        None
    }

    /// Records the watermark and deletes proof below it, except for what is listed. From then on new work below the watermark is refused. A watermark
    /// below the recorded one is not recorded, and may still delete. Returns how many rows were deleted; a store may leave some to the next
    /// call.
    ///
    /// # Errors
    /// The store is unavailable.
    fn forget(&self, watermark: &Watermark) -> impl Future<Output = Result<u64, ResourceError>> + Send;

    /// The branches of these transactions that are proven to have committed here. A coordinator that was restored from a backup has lost these
    /// outcomes, and other databases wait for them. The default returns none.
    ///
    /// # Errors
    /// The store is unavailable.
    fn committed(&self, gtids: &[Gtid]) -> impl Future<Output = Result<Vec<BranchId>, ResourceError>> + Send {
        let _ = gtids;
        async { Ok(Vec::new()) }
    }

    /// Stores how often the coordinator was restored from a backup, if that is higher than the stored number, and
    /// returns the highest. With this number a service refuses replicas from before the restore, also after its own
    /// restart. The default stores nothing.
    ///
    /// # Errors
    /// Not known whether it is stored: call again.
    fn note_restore(&self, count: u32) -> impl Future<Output = Result<u32, ResourceError>> + Send {
        async move { Ok(count) }
    }
}

/// A database that can refuse a holder who has lost a [lock](crate::locks).
pub trait FencingStore: ResourceManager {
    /// Stores the token of the lock `name`, in the local transaction that the lock's holder changes this database with. Returns the highest
    /// token that was stored for this lock: a holder with a lower one has lost it. Another transaction that stores a token of the same lock MUST
    /// wait for the end of this one.
    ///
    /// # Errors
    /// The store refused: roll back.
    fn note_token(
        &self,
        tx: &mut Connection<Self>,
        name: &str,
        token: FencingToken,
    ) -> impl Future<Output = Result<FencingToken, ResourceError>> + Send;
}

/// What a store's local transactions dereference to: for an SQL database, the driver's own connection.
pub type Connection<S> = <<S as ResourceManager>::Transaction as Deref>::Target;

/// The remedy for the first error of the database's driver, in this error or among its causes; `None` if there is none.
pub(crate) fn driver_remedy<R: ResourceManager>(
    manager: &R,
    error: &(dyn Error + 'static),
) -> Option<Remedy> {
    let mut next = Some(error);
    while let Some(error) = next {
        let found = manager.remedy(error);
        if found.is_some() {
            return found;
        }
        next = error.source();
    }
    None
}

impl ResourceError {
    /// Turns an error of the user's work into one of the database, if it came from there and may pass. Otherwise returns it as `Err`.
    pub(crate) fn of_driver<R: ResourceManager>(
        manager: &R,
        source: Box<dyn Error + Send + Sync>,
    ) -> Result<Self, Box<dyn Error + Send + Sync>> {
        match driver_remedy(manager, source.as_ref()) {
            None | Some(Remedy::Fix) => Err(source),
            Some(remedy) => Ok(Self::Driver { remedy, source }),
        }
    }
}

//! A database that is attached to the participant.

use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

use synod_proto::database::{Database, DatabaseName};
use synod_proto::ids::{FencingToken, ResourceId};

use crate::error::AttachError;
use crate::locks::FenceError;
use crate::resource::{
    BranchContext, Connection, FencingStore, PrepareResult, ResourceError, ResourceManager,
};
use crate::session::{AttachOptions, Participant};
use crate::trace::{PendingSpan, spans};

/// A database that is [attached](Participant::attach) to the participant, so that branches can
/// [begin](crate::TransactionHandle::begin) on it. Cheap to clone.
///
/// It is the only handle that a service needs. It dereferences to the database, as in `db.pool()`, and the builders of
/// the outbox, the inbox, steps and the barrier all take it.
pub struct Attached<R: ResourceManager> {
    participant: Participant,
    manager: Arc<R>,
    id: ResourceId,
    /// Names this database's branches in error messages.
    label: Arc<str>,
}

/// A database, whether or not it is [attached](Attached). An outbox, an inbox and a barrier take either, since they
/// need no coordinator.
pub trait AsDatabase {
    /// The kind of database.
    type Database: ResourceManager;

    /// Returns the database.
    fn as_database(&self) -> &Self::Database;

    /// Returns the handle through which it takes part in transactions, if this is one.
    #[doc(hidden)]
    fn as_attached(&self) -> Option<&Attached<Self::Database>> {
        None
    }
}

impl<R: ResourceManager> AsDatabase for R {
    type Database = R;

    fn as_database(&self) -> &R {
        self
    }
}

impl<R: ResourceManager> AsDatabase for Attached<R> {
    type Database = R;

    fn as_database(&self) -> &R {
        self
    }

    fn as_attached(&self) -> Option<&Self> {
        Some(self)
    }
}

impl<R: ResourceManager> Deref for Attached<R> {
    type Target = R;

    fn deref(&self) -> &R {
        &self.manager
    }
}

impl<R: ResourceManager> Clone for Attached<R> {
    fn clone(&self) -> Self {
        Self {
            participant: self.participant.clone(),
            manager: self.manager.clone(),
            id: self.id,
            label: self.label.clone(),
        }
    }
}

impl<R: ResourceManager> std::fmt::Debug for Attached<R> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Attached")
            .field("id", &self.id)
            .finish_non_exhaustive()
    }
}

impl Participant {
    /// Attaches a database so that it can take part in transactions.
    ///
    /// A new database is bound to this participant's coordinator, and only an operator can
    /// [rebind](crate::stores::Rebind) it. The participant then recovers all in-doubt branches in the
    /// database, including those prepared by other processes. The coordinator lists the database under its
    /// [name](ResourceManager::name).
    ///
    /// With TLS, the database belongs to the identity that first attached it. If an operator assigns it to another
    /// one, new branches on it fail and its prepared branches are left to the new owner. The participant's other
    /// databases are unaffected, and it resumes if the database is assigned back.
    ///
    /// If no leader is reached within 3 s of [`connect_lazy`](crate::ParticipantBuilder::connect_lazy), this returns, and
    /// the attachment completes in the background.
    ///
    /// # Errors
    /// Returns [`AttachError::ForeignClusterId`] if the database belongs to a different coordinator. This
    /// cannot be detected before the process has reached a leader; in that case transactional calls are
    /// rejected later and the reason is logged. Returns [`AttachError::Resource`] for a
    /// [copy](crate::stores::Identify) that still has its original's identity, and for a new database whose server has a
    /// [risk](crate::stores::Risk) that no operator has accepted. See [`AttachError`] for other errors.
    pub async fn attach<R: ResourceManager>(&self, database: R) -> Result<Attached<R>, AttachError> {
        self.attach_with(database, AttachOptions::default()).await
    }

    pub(crate) async fn attach_with<R: ResourceManager>(
        &self,
        database: R,
        options: AttachOptions,
    ) -> Result<Attached<R>, AttachError> {
        let manager = Arc::new(database);
        let id = self.session().attach(manager.clone(), options).await?;
        manager.enforce_deadlines();
        self.session().recorder().set_risks(id, &manager.risk_monitor());
        manager.set_coordinator_link(self.session().coordinator_link(id));
        let name = DatabaseName::new(&manager.name());
        let label = match name.is_empty() {
            true => format!("the branch on database {}", Database { id, name }),
            false => format!("the branch on {name}"),
        };
        Ok(Attached {
            participant: self.clone(),
            manager,
            id,
            label: label.into(),
        })
    }
}

impl<R: ResourceManager> Attached<R> {
    pub(crate) fn participant(&self) -> &Participant {
        &self.participant
    }

    /// Returns the resource id, which is stored in the database itself.
    #[must_use]
    pub fn id(&self) -> ResourceId {
        self.id
    }

    pub(super) fn manager(&self) -> Arc<R> {
        self.manager.clone()
    }

    pub(super) fn label(&self) -> &Arc<str> {
        &self.label
    }

    /// Returns the database's name, which is read only if it is displayed.
    pub(super) fn display_name(&self) -> impl fmt::Display {
        fmt::from_fn(|f| write!(f, "{}", DatabaseName::new(&self.manager.name())))
    }

    /// Prepares a branch, and hands it to the session, which obtains its outcome.
    pub(crate) async fn prepare(
        &self,
        context: &BranchContext,
        tx: R::Transaction,
    ) -> Result<PrepareResult, ResourceError> {
        self.prepare_with(context, self.manager.prepare(context, tx))
            .await
    }

    /// Like [`prepare`](Self::prepare), for a branch that `preparing` prepares, or finds prepared.
    pub(crate) async fn prepare_with(
        &self,
        context: &BranchContext,
        preparing: impl Future<Output = Result<PrepareResult, ResourceError>>,
    ) -> Result<PrepareResult, ResourceError> {
        if self.participant.session().is_closing() {
            let cause = "this process has shut down its session".to_owned();
            return Err(ResourceError::RolledBack { cause });
        }
        let span = spans::prepare(context.branch.gtid, &self.display_name());
        let prepared = PendingSpan::new(span.clone()).run(preparing).await?;
        if let PrepareResult::Durable = prepared {
            let session = self.participant.session();
            session.prepare_spans().insert(context.branch, &span);
            session.branch_prepared(context, self.id);
        }
        Ok(prepared)
    }

    /// Validates a lock's fencing token in the local transaction that modifies the protected data, inside or
    /// outside a branch. The database then rejects lower tokens for that lock, which fences off all previous
    /// holders. Use it only with exclusive locks, because holders of a shared lock have different tokens.
    ///
    /// The call waits for other transactions that have fenced the same lock. In PostgreSQL, MySQL and MariaDB, it
    /// terminates the connection of one that has a lower token, uses the same database role and has blocked it for
    /// 300 ms, so a paused holder cannot block its successor. A prepared branch is never ended: the call waits for
    /// its outcome, up to the lock timeout.
    ///
    /// # Errors
    /// Returns [`FenceError::Stale`] if the lock was lost. The local transaction must then be rolled back: drop
    /// it.
    pub async fn fence(
        &self,
        tx: &mut Connection<R>,
        name: &str,
        token: FencingToken,
    ) -> Result<(), FenceError>
    where
        R: FencingStore,
    {
        let seen = self.manager.record_token(tx, name, token).await?;
        if seen <= token {
            return Ok(());
        }
        let name = name.to_owned();
        Err(FenceError::Stale { name, token, seen })
    }

    /// Returns a handle to the same database whose branches use modified options. A branch keeps the options
    /// of the handle that began it.
    #[must_use]
    pub fn with(&self, change: impl FnOnce(R) -> R) -> Self
    where
        R: Clone,
    {
        self.map(|manager| change(manager.clone()))
    }

    /// Returns a handle to the same database through another resource manager.
    pub(crate) fn map<T: ResourceManager>(&self, manager: impl FnOnce(&R) -> T) -> Attached<T> {
        Attached {
            participant: self.participant.clone(),
            manager: Arc::new(manager(&self.manager)),
            id: self.id,
            label: self.label.clone(),
        }
    }
}

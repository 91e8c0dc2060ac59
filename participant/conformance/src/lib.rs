//! Conformance suite for the [`ResourceManager`] contract. To test your own resource manager, add this crate
//! to its `dev-dependencies`.
//!
//! The suite needs a [`Harness`]: about 50 lines that create, open and crash a database and perform one
//! update in it. [`run`] then executes every [`Check`], each on its own database. The report lists each
//! violated MUST of the contract with the failing step, the expected result and the actual result.
//!
//! The checks do not inject disk faults or measure throughput, and they simulate power loss only if the
//! harness's [`crash`](Harness::crash) discards unsynced data. A resource manager that writes to disk
//! directly needs its own tests for those; for redb, use [`MemoryDisk`]. For a database server,
//! [`PrivateServer`] starts a PostgreSQL, MySQL or MariaDB instance that can be killed.
//!
//! # Example
//!
//! A harness's *work* is a small update to an *item* on which branches contend, such as incrementing a
//! counter or booking a seat. Its *effect* is the number of times that the update has been committed. The
//! suite assumes nothing else, so it also applies to non-relational databases.
//!
//! ```
//! use synod::BoxError;
//! use synod::resource::ResourceError;
//! use synod::stores::redb::{RedbDatabase, RedbTransaction};
//! use synod_conformance::{Check, Claims, Harness, ImageDirectory, InstanceSupport, run_check};
//!
//! struct Redb;
//!
//! impl Harness for Redb {
//!     type Store = RedbDatabase;
//!     type Database = ImageDirectory;
//!
//!     fn claims(&self) -> Claims {
//!         Claims {
//!             items_are_independent: true,
//!             repeatable_reads: true,
//!             plain_reads_vote_read_only: true,
//!             remembers_outcomes: true,
//!             instances: InstanceSupport::One,
//!         }
//!     }
//!
//!     async fn create(&self, _check: &str) -> Result<ImageDirectory, BoxError> {
//!         Ok(ImageDirectory::new()?)
//!     }
//!
//!     async fn open(&self, database: &ImageDirectory) -> Result<RedbDatabase, ResourceError> {
//!         RedbDatabase::open(database.path().join("store.redb"))
//!     }
//!
//!     async fn crash(&self, database: &ImageDirectory) -> Result<(), BoxError> {
//!         Ok(database.crash()?)
//!     }
//!
//!     async fn work(&self, tx: &mut RedbTransaction, item: &str) -> Result<(), ResourceError> {
//!         let count = tx.get_u64_for_update("items", item).await?.unwrap_or(0);
//!         tx.put_u64("items", item, count + 1).await
//!     }
//!
//!     async fn read(&self, tx: &mut RedbTransaction, item: &str) -> Result<u64, ResourceError> {
//!         Ok(tx.get_u64("items", item).await?.unwrap_or(0))
//!     }
//!
//!     async fn lock(&self, tx: &mut RedbTransaction, item: &str) -> Result<Option<u64>, ResourceError> {
//!         Ok(Some(tx.get_u64_for_update("items", item).await?.unwrap_or(0)))
//!     }
//!
//!     async fn fail(&self, tx: &mut RedbTransaction) -> Option<Result<(), ResourceError>> {
//!         // An empty table name is invalid.
//!         Some(tx.put("", "key", "value").await)
//!     }
//!
//!     async fn effect(&self, store: &RedbDatabase, item: &str) -> Result<u64, BoxError> {
//!         let row = store.snapshot()?.get("items", item)?;
//!         Ok(row.map_or(Ok([0; 8]), |row| row[..].try_into()).map(u64::from_be_bytes)?)
//!     }
//! }
//!
//! # tokio::runtime::Runtime::new().unwrap().block_on(async {
//! // In a `#[tokio::test]`. This example runs only two checks to save time.
//! for check in [Check::LateWorkIsRejected, Check::CrashAtEveryStep] {
//!     run_check(&Redb, check).await.assert_passed();
//! }
//! // To run all checks: synod_conformance::run(&Redb).await.assert_passed();
//! # });
//! ```
// Ids such as T11 in tests refer to `tests/FAILURE_MODES.md`.
#![forbid(unsafe_code)]

mod checks;
mod fixture;
mod image;
mod memory_disk;
mod report;
mod verdict;

use std::fmt;
use std::future::Future;
use std::ops::Deref;

use synod::BoxError;
use synod::resource::{ResourceError, ResourceManager};

pub use checks::Check;
pub use image::ImageDirectory;
pub use memory_disk::{MemoryDisk, MemoryDiskBackend, PowerLoss};
pub use report::{CheckReport, ConformanceReport};
pub use synod_servers::PrivateServer;
pub use verdict::{CheckVerdict, ContractRule, ContractViolation};

/// The local transaction type that the harness's resource manager exposes to applications.
pub type TransactionOf<H> = <OpenTransaction<H> as Deref>::Target;

type OpenTransaction<H> = <<H as Harness>::Store as ResourceManager>::Transaction;

/// Operations that the suite needs in addition to the [`ResourceManager`] trait.
///
/// The suite runs in a single task on a tokio runtime with timers enabled. It opens one handle at a time,
/// except in multi-instance checks.
pub trait Harness {
    /// The resource manager under test.
    type Store: ResourceManager;
    /// A database, such as a directory or a schema on a server. Dropping it may delete it.
    type Database;

    /// Returns the guarantees that the resource manager offers beyond the contract.
    fn claims(&self) -> Claims;

    /// Creates an empty database that is not yet bound to a coordinator. `check` is the name of the check,
    /// which may be used in the database's name.
    ///
    /// # Errors
    ///
    /// An error fails the check.
    fn create(&self, check: &str) -> impl Future<Output = Result<Self::Database, BoxError>>;

    /// Opens the database, as a process does at startup.
    ///
    /// # Errors
    ///
    /// Returns the resource manager's error.
    fn open(&self, database: &Self::Database) -> impl Future<Output = Result<Self::Store, ResourceError>>;

    /// Simulates a crash of the process that has the database open. In-memory data is lost. Data already
    /// passed to the operating system or the server survives (only synced data, if the harness simulates
    /// power loss). Handles and local transactions are still alive during this call and are dropped
    /// afterwards; none of their later operations may reach the database. For files, use [`ImageDirectory`].
    /// For a server, terminate the connections.
    ///
    /// # Errors
    ///
    /// An error means that the harness itself failed, and fails the check.
    fn crash(&self, database: &Self::Database) -> impl Future<Output = Result<(), BoxError>>;

    /// Arms a crash during the next step. The next [`crash`](Self::crash) restores the database to its state
    /// after `write_count` further writes (0 means before the next write) and disarms the trigger. The
    /// default returns `None`, meaning unsupported, which skips one check.
    fn crash_after_writes(&self, database: &Self::Database, write_count: u64) -> Option<CrashTrigger> {
        let _ = (database, write_count);
        None
    }

    /// Increments an item, creating it if necessary. It must lock the item as an application would (read for
    /// update, then write), so that no concurrent update is lost.
    ///
    /// # Errors
    ///
    /// Returns the resource manager's error. The local transaction is rolled back immediately or when it is
    /// dropped.
    fn work(
        &self,
        tx: &mut TransactionOf<Self>,
        item: &str,
    ) -> impl Future<Output = Result<(), ResourceError>>;

    /// Returns the number of updates to an item that the transaction sees, including its own. Uses a
    /// non-locking read if the database has one.
    ///
    /// # Errors
    ///
    /// Returns the resource manager's error.
    fn read(
        &self,
        tx: &mut TransactionOf<Self>,
        item: &str,
    ) -> impl Future<Output = Result<u64, ResourceError>>;

    /// Locks and reads an item without modifying it. The default returns `None`, meaning unsupported.
    ///
    /// # Errors
    ///
    /// As for [`work`](Self::work).
    fn lock(
        &self,
        tx: &mut TransactionOf<Self>,
        item: &str,
    ) -> impl Future<Output = Result<Option<u64>, ResourceError>> {
        let _ = (tx, item);
        async { Ok(None) }
    }

    /// Provokes a database error in the transaction, such as a duplicate key or an oversized value. The check
    /// then continues the branch as an application that ignores errors would. The default returns `None`,
    /// meaning unsupported, which skips one check. Implement it for database servers, where such an error can
    /// silently invalidate a vote.
    fn fail(&self, tx: &mut TransactionOf<Self>) -> impl Future<Output = Option<Result<(), ResourceError>>> {
        let _ = tx;
        async { None }
    }

    /// Returns the number of committed updates to an item, as seen outside any transaction.
    ///
    /// # Errors
    ///
    /// An error fails the check.
    fn effect(&self, store: &Self::Store, item: &str) -> impl Future<Output = Result<u64, BoxError>>;
}

/// Guarantees that a resource manager offers beyond the contract. The suite verifies each one that is
/// claimed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Claims {
    /// Branches on different items do not block each other. False if a single lock covers the whole database.
    pub items_are_independent: bool,
    /// Within a transaction, [`Harness::read`] returns the same value again even if another transaction has
    /// changed the item.
    pub repeatable_reads: bool,
    /// A branch that performed only [non-locking reads](Harness::read) always votes read-only. Without this
    /// claim, either vote is allowed.
    pub plain_reads_vote_read_only: bool,
    /// The resource manager keeps a record of each outcome until it is forgotten. PostgreSQL does not: it
    /// proves a commit by transaction id, and a branch that is prepared after its abort stays in doubt until
    /// the abort is delivered again.
    pub remembers_outcomes: bool,
    /// Whether several processes may open the database concurrently.
    pub instances: InstanceSupport,
}

/// Whether several processes may open a database concurrently.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InstanceSupport {
    /// Any number may, as with a database server. Each instance can finish branches that another one
    /// prepared.
    Many,
    /// Only one may. A second open fails with [`ResourceError::AlreadyOpen`].
    One,
    /// The harness cannot open a database twice, so these checks are skipped.
    NotTested,
}

/// Reports whether an [armed](Harness::crash_after_writes) crash point has been reached.
pub struct CrashTrigger(Box<dyn Fn() -> bool>);

impl CrashTrigger {
    /// Creates a trigger from a function that returns whether the crash point has been reached.
    pub fn new(has_fired: impl Fn() -> bool + 'static) -> Self {
        Self(Box::new(has_fired))
    }

    /// Returns whether the crash point has been reached.
    #[must_use]
    pub fn has_fired(&self) -> bool {
        (self.0)()
    }
}

impl fmt::Debug for CrashTrigger {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("CrashTrigger").field(&self.has_fired()).finish()
    }
}

/// Runs every check, each on its own database, in the order of a branch's lifecycle.
pub async fn run<H: Harness>(harness: &H) -> ConformanceReport {
    let mut entries = Vec::new();
    for check in Check::ALL {
        entries.push(run_check(harness, check).await);
    }
    ConformanceReport(entries)
}

/// Runs one check. A panic or a hang in the resource manager counts as a failure.
pub async fn run_check<H: Harness>(harness: &H, check: Check) -> CheckReport {
    CheckReport {
        check,
        verdict: checks::verdict(harness, check).await,
    }
}

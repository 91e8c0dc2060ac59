//! Tests whether a database keeps the contract of [`ResourceManager`]. If you write a resource manager, add this
//! package to its `dev-dependencies`.
//!
//! The tests need a [`Harness`]: about fifty lines that say how to make a database, open it, kill it, and do one piece
//! of work in it. [`run`] then walks through every [`Check`], each on a database of its own. Its report names each MUST
//! of the contract that does not hold, with the step, what was expected there, and what was found.
//!
//! The checks simulate no failures of the disk, and a power failure only if the harness's [`crash`](Harness::crash)
//! drops what was not synced. They measure no rates. A store that writes to a disk by itself needs its own tests for
//! these; for redb there is [`MemoryDisk`]. For a store on a server, [`PrivateServer`] starts a PostgreSQL or a MariaDB
//! that can be killed.
//!
//! # In a test of your own
//! The *work* of a harness is a small change to an *item* for which branches compete: add one to a counter, or book one
//! more seat. Its *effect* is how often that change has been committed. The kit needs to know no more, so it also fits
//! a store without rows.
//!
//! ```
//! use synod::BoxError;
//! use synod::resource::ResourceError;
//! use synod::stores::redb::{RedbResource, RedbTransaction};
//! use synod_conformance::{Check, Claims, Harness, ImageDirectory, Instances, run_check};
//!
//! struct Redb;
//!
//! impl Harness for Redb {
//!     type Store = RedbResource;
//!     type Database = ImageDirectory;
//!
//!     fn claims(&self) -> Claims {
//!         Claims {
//!             items_are_independent: true,
//!             reads_repeat: true,
//!             looking_is_read_only: true,
//!             remembers_outcomes: true,
//!             instances: Instances::One,
//!         }
//!     }
//!
//!     async fn create(&self, _check: &str) -> Result<ImageDirectory, BoxError> {
//!         Ok(ImageDirectory::new()?)
//!     }
//!
//!     async fn open(&self, database: &ImageDirectory) -> Result<RedbResource, ResourceError> {
//!         RedbResource::open(database.path().join("store.redb"))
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
//!     async fn look(&self, tx: &mut RedbTransaction, item: &str) -> Result<u64, ResourceError> {
//!         Ok(tx.get_u64("items", item).await?.unwrap_or(0))
//!     }
//!
//!     async fn lock(&self, tx: &mut RedbTransaction, item: &str) -> Result<Option<u64>, ResourceError> {
//!         Ok(Some(tx.get_u64_for_update("items", item).await?.unwrap_or(0)))
//!     }
//!
//!     async fn fail(&self, tx: &mut RedbTransaction) -> Option<Result<(), ResourceError>> {
//!         // A table has a name.
//!         Some(tx.put("", "key", "value").await)
//!     }
//!
//!     async fn effect(&self, store: &RedbResource, item: &str) -> Result<u64, BoxError> {
//!         let row = store.snapshot()?.get("items", item)?;
//!         Ok(row.map_or(Ok([0; 8]), |row| row[..].try_into()).map(u64::from_be_bytes)?)
//!     }
//! }
//!
//! # tokio::runtime::Runtime::new().unwrap().block_on(async {
//! // In a `#[tokio::test]`. Only two checks, to save time.
//! for check in [Check::LateWorkIsRefused, Check::CrashAtEveryStep] {
//!     run_check(&Redb, check).await.assert_passed();
//! }
//! // All of them: synod_conformance::run(&Redb).await.assert_passed();
//! # });
//! ```
// Ids such as T11 in tests: see `tests/FAILURE_MODES.md`.
#![forbid(unsafe_code)]

mod checks;
mod image;
mod memory_disk;
mod report;
mod servers;
mod trial;

use std::fmt;
use std::future::Future;
use std::ops::Deref;

use synod::BoxError;
use synod::resource::{ResourceError, ResourceManager};

pub use checks::Check;
pub use image::ImageDirectory;
pub use memory_disk::{MemoryDisk, MemoryDiskBackend, PowerLoss};
pub use report::{Entry, Failure, Report, Rule, Verdict};
pub use servers::PrivateServer;

/// What users of a harness's store work with.
pub type TransactionOf<H> = <OpenTransaction<H> as Deref>::Target;

type OpenTransaction<H> = <<H as Harness>::Store as ResourceManager>::Transaction;

/// What the kit must know of a store, beside the trait that it implements.
///
/// The kit runs in one task of a tokio runtime with timers, and opens one handle at a time except where a check
/// is about two.
pub trait Harness {
    /// The store under test.
    type Store: ResourceManager;
    /// One database: a directory, a schema on a server. Dropping it may delete it.
    type Database;

    /// What the store promises beside the contract.
    fn claims(&self) -> Claims;

    /// Makes a new, empty database, bound to no coordinator yet. `check` is the check's name, which may become a part
    /// of the database's name.
    ///
    /// # Errors
    /// Why it could not be made: the check fails with it.
    fn create(&self, check: &str) -> impl Future<Output = Result<Self::Database, BoxError>>;

    /// Opens the database as a starting process does.
    ///
    /// # Errors
    /// What the store says.
    fn open(&self, database: &Self::Database) -> impl Future<Output = Result<Self::Store, ResourceError>>;

    /// Kills the process that has the database open. Data that was only in its memory is lost. Data that it had handed
    /// to the operating system or the server stays (or only what it had synced, if the harness can simulate a power
    /// failure). Handles and local transactions still live at this moment, and are dropped next; nothing that they do
    /// from now on may reach the database. For files, [`ImageDirectory`] does that. For a server: end the connections.
    ///
    /// # Errors
    /// The harness itself failed: the check fails with it.
    fn crash(&self, database: &Self::Database) -> impl Future<Output = Result<(), BoxError>>;

    /// Arms a crash in the middle of the next step. The next [`crash`](Self::crash) then leaves the database as it was
    /// after `write_count` more writes, where 0 is before the next one, and disarms this. `None`, the default, means
    /// that the harness cannot do that, and skips one check.
    fn crash_after_writes(&self, database: &Self::Database, write_count: u64) -> Option<Fuse> {
        let _ = (database, write_count);
        None
    }

    /// Does one piece of work to an item, which need not exist before: one more. It must lock the item as
    /// real work does (read for update, then write), so that no concurrent work on the same item is lost.
    ///
    /// # Errors
    /// What the store says: the local transaction is rolled back, or will be when it is dropped.
    fn work(
        &self,
        tx: &mut TransactionOf<Self>,
        item: &str,
    ) -> impl Future<Output = Result<(), ResourceError>>;

    /// How many pieces of work the transaction sees on an item, its own included, by the store's plain read:
    /// the one that takes no lock, if there is one.
    ///
    /// # Errors
    /// What the store says.
    fn look(
        &self,
        tx: &mut TransactionOf<Self>,
        item: &str,
    ) -> impl Future<Output = Result<u64, ResourceError>>;

    /// Locks an item without changing it, and reads it. `None`, the default, if the store cannot.
    ///
    /// # Errors
    /// As for [`work`](Self::work).
    fn lock(
        &self,
        tx: &mut TransactionOf<Self>,
        item: &str,
    ) -> impl Future<Output = Result<Option<u64>, ResourceError>> {
        let _ = (tx, item);
        async { Ok(None) }
    }

    /// Does something in the transaction that the store itself answers with an error: a duplicate key, a value that is
    /// too long. The branch then goes on as if nothing had happened, as careless work does. `None`, the default, means
    /// that the harness knows of no such thing, and skips one check. Write it for a server: there such an error can
    /// lose a vote silently.
    fn fail(&self, tx: &mut TransactionOf<Self>) -> impl Future<Output = Option<Result<(), ResourceError>>> {
        let _ = tx;
        async { None }
    }

    /// How many pieces of work on an item have been committed, as somebody outside every transaction sees it.
    ///
    /// # Errors
    /// It cannot be read: the check fails with it.
    fn effect(&self, store: &Self::Store, item: &str) -> impl Future<Output = Result<u64, BoxError>>;
}

/// What a store promises beside the contract; the kit checks what is claimed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Claims {
    /// Branches on different items do not wait for each other. Not so where one lock guards the database.
    pub items_are_independent: bool,
    /// Within a transaction, [`Harness::look`] at an item that others changed meanwhile sees what it saw before.
    pub reads_repeat: bool,
    /// A branch that only [looked](Harness::look) votes read-only. Without this claim it may.
    pub looking_is_read_only: bool,
    /// The store keeps a row of each outcome until it is forgotten. PostgreSQL does not: it proves a commit by the transaction's id, and
    /// a branch that is prepared after its abort is in doubt, until it hears of the abort again.
    pub remembers_outcomes: bool,
    /// Which processes may open a database that is open.
    pub instances: Instances,
}

/// Which processes may open a database that is open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Instances {
    /// Anybody, as with a server: each instance finishes what another one prepared.
    Many,
    /// Nobody: the second one is refused with [`ResourceError::AlreadyOpen`].
    One,
    /// The harness's database cannot be opened twice, and nothing is checked.
    NotTested,
}

/// Tells whether a crash that was [armed](Harness::crash_after_writes) has come.
pub struct Fuse(Box<dyn Fn() -> bool>);

impl Fuse {
    /// `is_burnt` tells whether the fuse has burnt.
    pub fn new(is_burnt: impl Fn() -> bool + 'static) -> Self {
        Self(Box::new(is_burnt))
    }

    /// Whether it has.
    #[must_use]
    pub fn is_burnt(&self) -> bool {
        (self.0)()
    }
}

impl fmt::Debug for Fuse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Fuse").field(&self.is_burnt()).finish()
    }
}

/// Runs every check, each on a database of its own, in the order of a branch's life.
pub async fn run<H: Harness>(harness: &H) -> Report {
    let mut entries = Vec::new();
    for check in Check::ALL {
        entries.push(run_check(harness, check).await);
    }
    Report(entries)
}

/// Runs one check. A panic of the store and a hang are failures, too.
pub async fn run_check<H: Harness>(harness: &H, check: Check) -> Entry {
    Entry {
        check,
        verdict: checks::verdict(harness, check).await,
    }
}

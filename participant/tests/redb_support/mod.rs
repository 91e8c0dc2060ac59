//! What the tests of resource managers share: ids, and redb for the conformance kit.
#![allow(unreachable_pub, reason = "each test file uses a part of it")]

pub mod broken;
pub mod conformance;

use std::future::ready;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream;
use synod::resource::{BranchContext, ResourceError, ResourceManager};
use synod::stores::redb::{RedbOptions, RedbResource};
use synod::{BranchId, CallId, ExecutionId, Gtid, Lineage, UnixMillis};
use synod_conformance::{MemoryDisk, PowerLoss};

pub const LINEAGE: Lineage = Lineage([7; 16]);

/// The tests' clock stands still here, unless a test says otherwise.
pub const NOW: UnixMillis = UnixMillis(1_000_000);

/// The branch with this number: each of a transaction of its own, in the order of the numbers.
pub fn branch(number: u64) -> BranchId {
    branch_of(number, number)
}

pub fn branch_of(transaction: u64, call: u64) -> BranchId {
    let gtid = Gtid::new(UnixMillis(NOW.0 + transaction), [0; 10]);
    BranchId {
        gtid,
        call: CallId(call),
        execution: ExecutionId(call + 100),
    }
}

/// How many operations are tried at the same time. Each run mostly waits.
const TOGETHER_COUNT: usize = 8;

/// Runs a test for each operation of a disk, from the first on, until a run returns that its disk did not reach the
/// operation. There must be more than `count_min` operations.
pub async fn at_every_operation(count_min: u64, test: impl AsyncFn(u64) -> bool) {
    let run = |operation| {
        let test = &test;
        async move {
            let ended = tokio::time::timeout(Duration::from_secs(60), test(operation)).await;
            let has_failed = ended.unwrap_or_else(|_| panic!("operation {operation}: hangs"));
            (operation, has_failed)
        }
    };
    let runs = stream::iter(1..).map(run).buffered(TOGETHER_COUNT);
    let over = runs.skip_while(|(_, has_failed)| ready(*has_failed));
    let (operation, _) = pin!(over).next().await.expect("a script has an end");
    assert!(operation > count_min, "the script is too short: {operation}");
}

/// If the disk has failed at this operation, its power is lost; otherwise it is mended. Returns whether it has failed.
/// The changes that survive differ from one operation to the next.
pub fn lose_power_if_failed(disk: &MemoryDisk, operation: u64) -> bool {
    let has_failed = disk.has_failed();
    if has_failed {
        disk.lose_power(match operation % 3 {
            0 => PowerLoss::Lost,
            1 => PowerLoss::Kept,
            _ => PowerLoss::Subset(operation),
        });
    } else {
        disk.mend();
    }
    has_failed
}

/// A context whose deadline no clock passes.
pub fn context(branch: BranchId) -> BranchContext {
    BranchContext {
        branch,
        lineage: LINEAGE,
        deadline: UnixMillis(u64::MAX),
    }
}

/// A store in memory, bound to [`LINEAGE`].
pub async fn store() -> RedbResource {
    bound(in_memory(options())).await
}

pub fn in_memory(options: RedbOptions) -> RedbResource {
    let backend = redb::backends::InMemoryBackend::new;
    options.open_backend(backend).unwrap()
}

pub fn on_disk(disk: &MemoryDisk, options: RedbOptions) -> Result<RedbResource, ResourceError> {
    let disk = disk.clone();
    options.open_backend(move || disk.backend())
}

/// A clock that stands still until the test sets it.
pub fn clocked(options: RedbOptions, clock: &Arc<AtomicU64>) -> RedbOptions {
    let clock = clock.clone();
    options.clock(move || UnixMillis(clock.load(Ordering::SeqCst)))
}

/// A disk with an empty redb file. (That a new file comes into being as a whole is not redb's doing: see
/// `a_crash_while_the_file_is_made_leaves_none`.)
pub fn formatted() -> MemoryDisk {
    let disk = MemoryDisk::default();
    drop(
        redb::Database::builder()
            .create_with_backend(disk.backend())
            .unwrap(),
    );
    disk
}

pub fn options() -> RedbOptions {
    RedbOptions::default().clock(|| NOW)
}

pub async fn bound(store: RedbResource) -> RedbResource {
    store.identity(Some(LINEAGE)).await.unwrap();
    store
}

pub async fn load(store: &RedbResource, table: &str, key: &str, value: &str) {
    let mut tx = store.begin_local().unwrap();
    tx.put(table, key, value).await.unwrap();
    tx.commit().await.unwrap();
}

pub async fn prepare_put(store: &RedbResource, branch: BranchId, table: &str, key: &str, value: &str) {
    let context = context(branch);
    let mut tx = store.begin(&context).await.unwrap();
    tx.put(table, key, value).await.unwrap();
    store.prepare(&context, tx).await.unwrap();
}

pub fn row(store: &RedbResource, table: &str, key: &str) -> Option<String> {
    let value = store.snapshot().unwrap().get(table, key).unwrap();
    value.map(|value| String::from_utf8(value.into()).unwrap())
}

/// Waits until this many transactions wait for a lock.
pub async fn until_waiting(store: &RedbResource, count: usize) {
    while store.lock_counts().1 != count {
        tokio::task::yield_now().await;
    }
}

//! Shared helpers for resource manager tests: ids, and redb harnesses for the conformance kit.
#![allow(unreachable_pub, reason = "each test file uses only some of the helpers")]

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
use synod::stores::redb::{RedbDatabase, RedbOptions};
use synod::{BranchId, CallId, ClusterId, ExecutionId, Gtid, UnixMillis};
use synod_conformance::{MemoryDisk, PowerLoss};

pub const CLUSTER_ID: ClusterId = ClusterId([7; 16]);

/// Fixed time of the test clock, unless a test overrides it.
pub const NOW: UnixMillis = UnixMillis(1_000_000);

/// Returns the branch with this number. Each belongs to its own transaction, and they sort by number.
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

/// Number of failure points tested concurrently. Each run mostly waits.
const CONCURRENT_RUNS: usize = 8;

/// Runs `test` for each disk operation, starting with the first, until a run reports that its disk never
/// reached that operation. Asserts that there are more than `min_count` operations.
pub async fn at_every_operation(min_count: u64, test: impl AsyncFn(u64) -> bool) {
    let run = |operation| {
        let test = &test;
        async move {
            let ended = tokio::time::timeout(Duration::from_secs(60), test(operation)).await;
            let has_failed = ended.unwrap_or_else(|_| panic!("the run for operation {operation} timed out"));
            (operation, has_failed)
        }
    };
    let runs = stream::iter(1..).map(run).buffered(CONCURRENT_RUNS);
    let over = runs.skip_while(|(_, has_failed)| ready(*has_failed));
    let (operation, _) = pin!(over).next().await.expect("the script is finite");
    assert!(operation > min_count, "the script is too short: {operation}");
}

/// Cuts the power if the disk failed at this operation, and otherwise clears the pending fault. Returns
/// whether it failed. The surviving writes vary with `operation`.
pub fn lose_power_if_failed(disk: &MemoryDisk, operation: u64) -> bool {
    let has_failed = disk.has_failed();
    if has_failed {
        disk.lose_power(match operation % 3 {
            0 => PowerLoss::Lost,
            1 => PowerLoss::Kept,
            _ => PowerLoss::Subset(operation),
        });
    } else {
        disk.repair();
    }
    has_failed
}

/// Returns a context whose deadline never passes.
pub fn context(branch: BranchId) -> BranchContext {
    BranchContext {
        branch,
        cluster_id: CLUSTER_ID,
        deadline: UnixMillis(u64::MAX),
    }
}

/// Returns an in-memory store bound to [`CLUSTER_ID`].
pub async fn store() -> RedbDatabase {
    bound(in_memory(options())).await
}

pub fn in_memory(options: RedbOptions) -> RedbDatabase {
    let backend = redb::backends::InMemoryBackend::new;
    options.open_backend(backend).unwrap()
}

pub fn on_disk(disk: &MemoryDisk, options: RedbOptions) -> Result<RedbDatabase, ResourceError> {
    let disk = disk.clone();
    options.open_backend(move || disk.backend())
}

/// Configures a manual clock, which only advances when the test sets it.
pub fn with_manual_clock(options: RedbOptions, clock: &Arc<AtomicU64>) -> RedbOptions {
    let clock = clock.clone();
    options.clock(move || UnixMillis(clock.load(Ordering::SeqCst)))
}

/// Returns a disk that holds an empty redb file. redb itself does not create files atomically; see
/// `file_creation_is_atomic`.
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

pub async fn bound(store: RedbDatabase) -> RedbDatabase {
    store.identity(Some(CLUSTER_ID)).await.unwrap();
    store
}

pub async fn load(store: &RedbDatabase, table: &str, key: &str, value: &str) {
    let mut tx = store.begin_local().unwrap();
    tx.put(table, key, value).await.unwrap();
    tx.commit().await.unwrap();
}

pub async fn prepare_put(store: &RedbDatabase, branch: BranchId, table: &str, key: &str, value: &str) {
    let context = context(branch);
    let mut tx = store.begin(&context).await.unwrap();
    tx.put(table, key, value).await.unwrap();
    store.prepare(&context, tx).await.unwrap();
}

pub fn row(store: &RedbDatabase, table: &str, key: &str) -> Option<String> {
    let value = store.snapshot().unwrap().get(table, key).unwrap();
    value.map(|value| String::from_utf8(value.into()).unwrap())
}

pub fn row_count(store: &RedbDatabase, table: &str) -> usize {
    store.snapshot().unwrap().scan(table, "").unwrap().len()
}

/// Waits until `count` transactions are waiting for a lock.
pub async fn until_waiting(store: &RedbDatabase, count: usize) {
    while store.lock_counts().1 != count {
        tokio::task::yield_now().await;
    }
}

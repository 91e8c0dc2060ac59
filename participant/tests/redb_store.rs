//! Edge cases of the redb store: file handling, limits, system tables and invalid input.

use std::sync::Arc;

use crate::redb_support::{
    CLUSTER_ID, NOW, bound, branch, branch_of, context, load, options, prepare_put, row, store,
};
use redb::Database;
use synod::resource::{BranchState, FinishResult, InDoubtBranch, ResourceError, ResourceManager, Watermark};
use synod::stores::redb::{
    MAX_BRANCH_BYTES, MAX_KEY_BYTES, MAX_LOCKS, MAX_TABLE_BYTES, MAX_VALUE_BYTES, RedbDatabase, RedbFile,
};
use synod::{ResourceId, UnixMillis};
use synod_conformance::{MemoryDisk, PowerLoss};
use tempfile::TempDir;

#[tokio::test]
async fn second_open_is_rejected_with_the_path() {
    let directory = TempDir::new().unwrap();
    let path = directory.path().join("store.redb");
    let store = bound(options().open(&path).unwrap()).await;
    for rejected in [
        RedbDatabase::open(&path).map(drop),
        RedbFile::open(&path).map(drop),
    ] {
        assert_eq!(
            rejected.unwrap_err().to_string(),
            format!(
                "{} is already open in another process or through another handle",
                path.display()
            )
        );
    }
    // The file is released immediately, whether it is closed explicitly or its last handle is dropped.
    store.close().await.unwrap();
    assert!(matches!(
        store.status(&branch(1)).await,
        Err(ResourceError::Closed)
    ));
    assert!(matches!(store.reopen().await, Err(ResourceError::Closed)));
    for _ in 0..20 {
        drop(RedbDatabase::open(&path).unwrap());
    }
}

/// Failure mode C14: an unusable database is rejected when it is opened, not at the first transaction.
#[tokio::test] // Covers C14.
async fn invalid_file_is_rejected_and_left_unchanged() {
    let directory = TempDir::new().unwrap();
    let missing = directory.path().join("missing/store.redb");
    assert!(matches!(
        RedbDatabase::open(&missing),
        Err(ResourceError::Open { .. })
    ));
    assert!(matches!(
        RedbFile::open(directory.path().join("none.redb")),
        Err(ResourceError::Open { .. })
    ));
    let text = directory.path().join("letter.txt");
    std::fs::write(&text, "Dear Ada, this is not a database.".repeat(400)).unwrap();
    assert!(matches!(
        RedbDatabase::open(&text),
        Err(ResourceError::Open { .. })
    ));
    assert!(std::fs::read_to_string(&text).unwrap().starts_with("Dear Ada"));
    // Failure mode J9: an unknown format version is rejected.
    let other = directory.path().join("other.redb");
    drop(RedbDatabase::open(&other).unwrap());
    for (version, advice) in [
        (5u32, "upgrade the application"),
        (
            3,
            "finish its branches and messages with the version that wrote it, then start with a new file",
        ),
    ] {
        {
            let database = Database::open(&other).unwrap();
            let tx = database.begin_write().unwrap();
            let identity = redb::TableDefinition::<&str, &[u8]>::new("synod:identity");
            tx.open_table(identity)
                .unwrap()
                .insert("format", &version.to_be_bytes()[..])
                .unwrap();
            tx.commit().unwrap();
        }
        let rejected = RedbDatabase::open(&other).unwrap_err();
        assert_eq!(
            rejected.to_string(),
            format!("the database has format {version}, but this build supports only format 4; {advice}")
        );
    }
}

/// The file of a killed process can be inspected without modifying it.
#[tokio::test]
async fn file_can_be_read_after_its_process_exits() {
    let directory = TempDir::new().unwrap();
    let path = directory.path().join("store.redb");
    let store = bound(options().open(&path).unwrap()).await;
    load(&store, "stock", "bolt", "10").await;
    load(&store, "stock", "nut", "20").await;
    prepare_put(&store, branch(1), "orders", "o1", "open").await;
    prepare_put(&store, branch(2), "orders", "o2", "done").await;
    store.commit(&branch(2)).await.unwrap();
    let identity = store.identity(None).await.unwrap();
    // Copying the file while the store is open gives the state that a kill would leave.
    let copy = directory.path().join("copy.redb");
    std::fs::copy(&path, &copy).unwrap();
    drop(store);
    let other_reader = RedbFile::open(&path).unwrap();
    assert!(matches!(
        RedbDatabase::open(&path),
        Err(ResourceError::AlreadyOpen { .. })
    ));
    for path in [&path, &copy] {
        let before = std::fs::read(path).unwrap();
        let file = RedbFile::open(path).unwrap();
        let snapshot = file.snapshot().unwrap();
        assert_eq!(
            snapshot.scan("stock", "").unwrap(),
            [("bolt".into(), "10".into()), ("nut".into(), "20".into())]
        );
        assert_eq!(
            snapshot.scan("orders", "").unwrap(),
            [("o2".into(), "done".into())]
        );
        assert_eq!(
            snapshot.scan_page("stock", "", Some(b"bolt"), 5).unwrap(),
            [("nut".into(), "20".into())]
        );
        assert_eq!(snapshot.get("nothing", "x").unwrap(), None);
        assert_eq!(
            snapshot.in_doubt().unwrap(),
            [InDoubtBranch {
                context: context(branch(1)),
                prepared_at: Some(NOW),
            }]
        );
        assert_eq!(snapshot.identity().unwrap(), identity);
        let states = [1, 2, 3].map(|number| snapshot.status(&branch(number)).unwrap());
        assert_eq!(
            states,
            [
                BranchState::Prepared,
                BranchState::Committed,
                BranchState::Unknown
            ]
        );
        drop((snapshot, file));
        assert!(std::fs::read(path).unwrap() == before, "reading changed the file");
    }
    drop(other_reader);
    drop(RedbDatabase::open(&path).unwrap());
    // A redb file that Synod did not create.
    let foreign = directory.path().join("foreign.redb");
    drop(Database::create(&foreign).unwrap());
    assert!(matches!(
        RedbFile::open(&foreign).unwrap().snapshot(),
        Err(ResourceError::Invalid { .. })
    ));
}

/// redb invalidates read transactions when their database is dropped. A snapshot therefore keeps the database
/// alive, so that a reader needs to hold only the snapshot.
#[tokio::test]
async fn snapshot_outlives_its_file_handle() {
    let directory = TempDir::new().unwrap();
    let path = directory.path().join("store.redb");
    let store = bound(options().open(&path).unwrap()).await;
    for number in 0..200 {
        load(&store, "stock", &format!("sku-{number:03}"), &"x".repeat(500)).await;
    }
    store.close().await.unwrap();
    let snapshot = RedbFile::open(&path).unwrap().snapshot().unwrap();
    assert_eq!(snapshot.scan("stock", "").unwrap().len(), 200);
    assert_eq!(snapshot.clone().in_doubt().unwrap(), []);
}

/// A temporary file left by a crash during creation does not block the next start and is not mistaken for a
/// store.
#[tokio::test]
async fn file_creation_is_atomic() {
    let directory = TempDir::new().unwrap();
    let path = directory.path().join("store.redb");
    std::fs::write(
        directory.path().join("store.redb.0123456789abcdef.new"),
        [0; 8192],
    )
    .unwrap();
    let openings = (0..8).map(|_| {
        let path = path.clone();
        std::thread::spawn(move || RedbDatabase::open(path))
    });
    let opened: Vec<_> = openings
        .collect::<Vec<_>>()
        .into_iter()
        .map(|opening| opening.join().unwrap())
        .collect();
    // When several processes start at once, one creates the file and the others find it already open.
    assert_eq!(
        opened.iter().filter(|opened| opened.is_ok()).count(),
        1,
        "{opened:?}"
    );
    let errors = opened.iter().filter_map(|opened| opened.as_ref().err());
    assert!(
        errors
            .into_iter()
            .all(|error| matches!(error, ResourceError::AlreadyOpen { .. })),
        "{opened:?}"
    );
    drop(opened);
    let mut names: Vec<_> = std::fs::read_dir(&directory)
        .unwrap()
        .map(|entry| entry.unwrap().file_name())
        .collect();
    names.sort();
    assert_eq!(names, ["store.redb", "store.redb.0123456789abcdef.new"]);
}

/// A pre-existing table with other key or value types is rejected before the branch can vote, and the store
/// remains usable.
#[tokio::test]
async fn a_table_of_other_types_is_rejected() {
    let disk = MemoryDisk::default();
    let database = Database::builder().create_with_backend(disk.backend()).unwrap();
    let own = redb::TableDefinition::<u64, u64>::new("their own");
    let tx = database.begin_write().unwrap();
    tx.open_table(own).unwrap().insert(1, 2).unwrap();
    tx.commit().unwrap();
    drop(database);
    let store = options().open_backend(move || disk.backend()).unwrap();
    let mut tx = store.begin_local().unwrap();
    assert!(matches!(
        tx.put("their own", "k", "v").await,
        Err(ResourceError::Invalid { .. })
    ));
    drop(tx);
    load(&store, "t", "k", "v").await;
    assert_eq!(row(&store, "t", "k"), Some("v".into()));
}

/// Failure mode C8: an oversized value is rejected before anything is written, and is never truncated.
#[tokio::test] // Covers C8.
async fn limits_are_errors_and_roll_back() {
    let store = store().await;
    let begin = || store.begin_local().unwrap();
    let too_large = |result: Result<(), ResourceError>, max: usize| {
        let Err(ResourceError::TooLarge { max_bytes, .. }) = result else {
            return false;
        };
        max_bytes == max
    };
    let value = vec![1; MAX_VALUE_BYTES];
    assert!(too_large(
        begin().put("t", "k", [&value[..], b"1"].concat()).await,
        MAX_VALUE_BYTES
    ));
    assert!(too_large(
        begin().put("t", vec![1; MAX_KEY_BYTES + 1], "v").await,
        MAX_KEY_BYTES
    ));
    let invalid = |result: Result<(), ResourceError>| matches!(result, Err(ResourceError::Invalid { .. }));
    let long = "t".repeat(MAX_TABLE_BYTES + 1);
    for table in ["", "synod:prepared", "synod:anything", &long] {
        assert!(invalid(begin().put(table, "k", "v").await), "{table}");
        assert!(invalid(begin().get(table, "k").await.map(drop)), "{table}");
        assert!(invalid(begin().scan(table, "k").await.map(drop)), "{table}");
    }
    // A branch of the maximum size is accepted, prepared and committed.
    let largest = context(branch(1));
    let mut tx = store.begin(&largest).await.unwrap();
    for at in 0..MAX_BRANCH_BYTES / MAX_VALUE_BYTES {
        tx.put(&long[1..], vec![u8::try_from(at).unwrap(); MAX_KEY_BYTES], &value)
            .await
            .unwrap();
    }
    // An overwritten value counts only once.
    tx.put(&long[1..], vec![0; MAX_KEY_BYTES], &value).await.unwrap();
    store.prepare(&largest, tx).await.unwrap();
    assert_eq!(
        store.commit(&largest.branch).await.unwrap(),
        FinishResult::Applied
    );
    assert_eq!(
        store
            .snapshot()
            .unwrap()
            .get(&long[1..], vec![1; MAX_KEY_BYTES])
            .unwrap()
            .unwrap(),
        value
    );
    let mut tx = begin();
    for at in 0..MAX_BRANCH_BYTES / MAX_VALUE_BYTES {
        tx.put("t", [u8::try_from(at).unwrap()], &value).await.unwrap();
    }
    assert!(too_large(tx.put("t", "one more", "1").await, MAX_BRANCH_BYTES));
    assert!(matches!(tx.commit().await, Err(ResourceError::RolledBack { .. })));
    let mut tx = begin();
    for at in 0..MAX_LOCKS {
        tx.get_for_update("t", at.to_be_bytes()).await.unwrap();
    }
    assert!(invalid(tx.put("t", "one more", "1").await));
    assert_eq!(store.lock_counts(), (0, 0));
}

#[tokio::test]
async fn contract_violations_are_reported() {
    let store = store().await;
    let (first, second) = (context(branch(1)), context(branch(2)));
    let tx = store.begin(&first).await.unwrap();
    // T2: an execution runs once.
    assert!(matches!(
        store.begin(&first).await.map(drop),
        Err(ResourceError::Invalid { .. })
    ));
    assert!(matches!(
        store.prepare(&second, tx).await.map(drop),
        Err(ResourceError::Invalid { .. })
    ));
    // The rejected transaction was rolled back: its id is free and it left no state.
    assert_eq!(store.status(&first.branch).await.unwrap(), BranchState::Unknown);
    let other = self::store().await;
    let tx = other.begin(&first).await.unwrap();
    assert!(matches!(
        store.prepare(&first, tx).await.map(drop),
        Err(ResourceError::Invalid { .. })
    ));
}

/// Contract rule 10 (C5): an active branch that has not voted is not *unknown*.
#[tokio::test]
async fn a_working_branch_is_busy() {
    let store = store().await;
    let working = context(branch(1));
    let tx = store.begin(&working).await.unwrap();
    let busy = |result| matches!(result, Err(ResourceError::Busy { branch: busy }) if busy == branch(1));
    assert!(busy(store.commit(&branch(1)).await));
    drop(tx);
    assert!(matches!(
        store.commit(&branch(1)).await,
        Ok(FinishResult::Unknown { .. })
    ));
}

/// T13: commit markers below the watermark are deleted in bounded batches, so that other writes are not
/// starved.
#[tokio::test]
async fn long_history_is_forgotten_in_batches() {
    let store = store().await;
    // Each empty abort leaves a row.
    let aborts = (0..10_300).map(|number| {
        let store = &store;
        async move { store.abort(&branch_of(number % 7, number)).await.unwrap() }
    });
    assert!(
        futures::future::join_all(aborts)
            .await
            .iter()
            .all(|effect| *effect == FinishResult::Applied)
    );
    let watermark = Watermark {
        up_to: UnixMillis(NOW.0 + 7),
        unfinished: vec![],
    };
    assert_eq!(store.forget(&watermark).await.unwrap(), 10_300);
    // Below the watermark, late work is rejected without a marker row.
    assert_eq!(
        store.abort(&branch(1)).await.unwrap(),
        FinishResult::AlreadyApplied
    );
    assert_eq!(store.forget(&watermark).await.unwrap(), 0);
}

/// T8: a prepared branch is never forgotten, however old it is.
#[tokio::test]
async fn a_prepared_branch_outlives_the_watermark() {
    let store = store().await;
    prepare_put(&store, branch(1), "t", "k", "v").await;
    store
        .forget(&Watermark {
            up_to: UnixMillis(NOW.0 + 1_000),
            unfinished: vec![],
        })
        .await
        .unwrap();
    assert_eq!(store.in_doubt().await.unwrap().len(), 1);
    assert_eq!(store.commit(&branch(1)).await.unwrap(), FinishResult::Applied);
    assert_eq!(
        store.commit(&branch(1)).await.unwrap(),
        FinishResult::AlreadyApplied
    );
    assert_eq!(row(&store, "t", "k"), Some("v".into()));
}

/// An inline store needs no thread, runtime or system clock: every operation completes on its first poll, and
/// lock waits time out through the supplied timer.
#[test]
fn an_inline_store_needs_neither_thread_nor_runtime() {
    use futures::FutureExt;
    use std::sync::atomic::{AtomicBool, Ordering};
    let is_over = Arc::new(AtomicBool::new(false));
    let timer_is_over = is_over.clone();
    let disk = MemoryDisk::default();
    let store = options()
        .inline()
        .random(|bytes| {
            bytes.fill(9);
            Ok(())
        })
        .timer(move |_| {
            let is_over = timer_is_over.clone();
            Box::pin(futures::future::poll_fn(move |_| {
                if is_over.load(Ordering::Relaxed) {
                    std::task::Poll::Ready(())
                } else {
                    std::task::Poll::Pending
                }
            }))
        })
        .open_backend(move || disk.backend())
        .unwrap();
    let now = |future: futures::future::BoxFuture<'_, ()>| {
        future.now_or_never().expect("completes on the first poll");
    };
    now(Box::pin(async {
        store.identity(Some(CLUSTER_ID)).await.unwrap();
        assert_eq!(store.identity(None).await.unwrap().resource, ResourceId([9; 16]));
        prepare_put(&store, branch(1), "rows", "a", "1").await;
        assert_eq!(store.read(|rows| rows.get("rows", "a")).await.unwrap(), None);
    }));
    let context = context(branch(2));
    let mut tx = store.begin(&context).now_or_never().unwrap().unwrap();
    {
        let mut waiting = Box::pin(tx.put("rows", "a", "2"));
        assert!(waiting.as_mut().now_or_never().is_none(), "the row is locked");
        is_over.store(true, Ordering::Relaxed);
        let error = waiting
            .now_or_never()
            .expect("the timer has expired")
            .unwrap_err();
        assert!(matches!(error, ResourceError::LockTimeout { .. }), "{error}");
    }
    now(Box::pin(async {
        assert_eq!(store.commit(&branch(1)).await.unwrap(), FinishResult::Applied);
        assert_eq!(row(&store, "rows", "a").as_deref(), Some("1"));
        store.close().await.unwrap();
        assert!(matches!(store.close().await, Err(ResourceError::Closed)));
    }));
}

/// Writes issued after a power loss do not reach the disk. The next process opens only what was synced.
#[test]
fn a_dead_process_writes_no_more() {
    let disk = MemoryDisk::default();
    let open = |disk: MemoryDisk| options().inline().open_backend(move || disk.backend()).unwrap();
    let store = open(disk.clone());
    disk.lose_power(PowerLoss::Lost);
    let operations = disk.operation_count();
    drop(store);
    assert_eq!(disk.operation_count(), operations, "closing wrote nothing");
    drop(open(disk));
}

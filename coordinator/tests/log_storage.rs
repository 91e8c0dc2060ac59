//! Tests of the storage thread: it responds only after the sync, never leaves a caller waiting forever, and
//! has exited when it reports so (L2, L9, A18).

use crate::log_support::{BLOCK, LogContents, assert_holds, batch, identity, one, segment, segments_of};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use synod_coordinator::config::ReplicaSettings;
use synod_coordinator::data_dir::{DataDir, DataDirError};
use synod_coordinator::log::{Disk, DiskFile, Log, LogError, MemoryDisk, ReadError, Storage};
use synod_coordinator_core::durable::WriteBatch;
use synod_coordinator_core::effects::CheckpointTask;
use synod_coordinator_core::entry;
use synod_coordinator_core::paxos::{AcceptedValue, Slot};
use synod_coordinator_core::replica::ReplicaInput;
use synod_coordinator_core::state_machine::StateMachine;
use synod_proto::ids::ReplicaId;
use tokio::time::timeout;

const DEADLINE: Duration = Duration::from_secs(30);

async fn in_time<T>(future: impl Future<Output = T>) -> T {
    timeout(DEADLINE, future)
        .await
        .expect("the storage thread responds")
}

fn next(slot: u64) -> WriteBatch {
    one(slot, format!("value {slot}"))
}

async fn append(storage: &Storage, slot: u64) -> Result<(), LogError> {
    in_time(storage.append(Arc::new(next(slot)))).await.map(drop)
}

/// Starts a storage thread on a new log.
fn start(disk: impl Disk, blocks: u64) -> Storage {
    let disk = Arc::new(disk);
    Log::create(&disk, &identity(), segments_of(blocks)).expect("creates");
    let opened = Log::open(disk, identity(), segments_of(blocks)).expect("opens");
    Storage::start(opened.log).expect("a thread")
}

async fn read(storage: &Storage, first: u64, up_to: u64) -> Vec<AcceptedValue> {
    let read = storage.read_range(Slot(first)..=Slot(up_to), usize::MAX, false);
    in_time(read).await.expect("readable")
}

#[tokio::test]
async fn acknowledged_append_is_durable_and_readable() {
    let disk = MemoryDisk::default();
    let storage = start(disk.clone(), 4);
    let batches: Vec<WriteBatch> = (1..=40).map(next).collect();
    for (count, batch) in batches.iter().enumerate() {
        in_time(storage.append(Arc::new(batch.clone())))
            .await
            .expect("the disk is healthy");
        assert_holds(&disk.crash(|_| 0), segments_of(4), &batches[..=count]);
        let slot = batch.accepted[0].slot.0;
        assert_eq!(read(&storage, slot, slot).await, batch.accepted);
    }
    let all: Vec<_> = batches.iter().flat_map(|batch| batch.accepted.clone()).collect();
    assert_eq!(read(&storage, 1, 99).await, all);
    in_time(storage.stop()).await.expect("graceful stop");
    assert_holds(&disk, segments_of(4), &batches);
}

/// L2: a write on the caller's thread is synced when it returns, and interleaves with the storage thread's
/// writes. It is deferred to that thread if it would have to wait for a queued write or the next segment.
#[tokio::test]
async fn append_on_the_callers_thread_is_durable() {
    let disk = MemoryDisk::default();
    let storage = start(disk.clone(), 4);
    let batches: Vec<WriteBatch> = (1..=40).map(next).collect();
    let mut handed_over_count = 0;
    for (count, batch) in batches.iter().enumerate() {
        match storage.append_now(batch) {
            Some(result) => result.map(drop).expect("the disk is healthy"),
            None => {
                handed_over_count += 1;
                in_time(storage.append(Arc::new(batch.clone())))
                    .await
                    .expect("the disk is healthy");
            }
        }
        assert_holds(&disk.crash(|_| 0), segments_of(4), &batches[..=count]);
    }
    // Four batches fill a segment, so every fourth one rolls. A batch also goes to the storage thread while
    // that is busy.
    assert!(
        (9..40).contains(&handed_over_count),
        "{handed_over_count} batches went to the thread"
    );
    in_time(storage.stop()).await.expect("graceful stop");
    assert_holds(&disk, segments_of(4), &batches);
}

/// L9: nothing is acknowledged after a failed write on the caller's thread either.
#[tokio::test]
async fn failed_write_on_the_callers_thread_fails_all_later_writes() {
    let disk = MemoryDisk::default();
    let storage = start(disk.clone(), 64);
    let now = |slot| storage.append_now(&next(slot)).expect("the thread is idle");
    now(1).expect("appends");
    disk.fail(1, io::ErrorKind::Other);
    for _ in 0..2 {
        assert!(matches!(now(2), Err(LogError::Io { .. })));
    }
    let handed_over = append(&storage, 2).await;
    assert!(matches!(handed_over, Err(LogError::Io { .. })));
}

/// A stalling disk blocks the caller only once; subsequent writes go to the storage thread.
#[tokio::test]
async fn writes_go_to_the_storage_thread_after_a_slow_write() {
    let storage = start(StallingDisk(MemoryDisk::default()), 64);
    let stalled = one(1, "stall");
    storage.append_now(&stalled).expect("idle").expect("appends");
    assert!(storage.append_now(&next(2)).is_none());
    append(&storage, 2).await.expect("appends");
    in_time(storage.stop()).await.expect("stops");
}

/// The next segment is preallocated on another thread while the current one fills.
#[tokio::test]
async fn the_next_segment_is_ready_before_this_one_is_full() {
    let disk = MemoryDisk::default();
    let storage = start(disk.clone(), 8);
    for slot in 1..=2 {
        append(&storage, slot).await.expect("appends");
    }
    let deadline = std::time::Instant::now() + DEADLINE;
    while disk.contents(&segment(2)).is_none() {
        assert!(std::time::Instant::now() < deadline, "no second segment");
        tokio::task::yield_now().await;
    }
    in_time(storage.stop()).await.expect("stops");
    assert_holds(&disk, segments_of(8), &[next(1), next(2)]);
}

#[tokio::test]
async fn queued_batches_are_written_in_order_even_if_not_awaited() {
    let disk = MemoryDisk::default();
    let storage = start(disk.clone(), 4);
    let mut last = None;
    for slot in 1..=20 {
        last = Some(storage.append(Arc::new(next(slot))));
    }
    in_time(last.expect("a write was submitted"))
        .await
        .expect("appends");
    in_time(storage.stop()).await.expect("stops");
    assert_holds(&disk, segments_of(4), &(1..=20).map(next).collect::<Vec<_>>());
}

/// L9: after a failure, nothing is acknowledged, reads continue, and `stop` returns the error.
#[tokio::test]
async fn failed_write_fails_all_later_writes() {
    let disk = MemoryDisk::default();
    // Use a segment large enough that no preallocation runs and consumes the injected fault.
    let storage = start(disk.clone(), 64);
    append(&storage, 1).await.expect("appends");
    disk.fail(1, io::ErrorKind::Other);
    for _ in 0..3 {
        let error = append(&storage, 2).await.expect_err("the disk failed");
        assert!(matches!(error, LogError::Io { .. }));
    }
    assert_eq!(read(&storage, 1, 9).await, next(1).accepted);
    assert!(matches!(in_time(storage.stop()).await, Err(LogError::Io { .. })));
}

#[tokio::test]
async fn full_disk_is_reported_and_the_batch_can_be_retried() {
    let disk = MemoryDisk::default();
    let storage = start(disk.clone(), 4);
    disk.limit(Some(5 * BLOCK as u64));
    for slot in 1..=4 {
        append(&storage, slot).await.expect("the segment has space");
    }
    let fifth = Arc::new(next(5));
    for _ in 0..2 {
        let rejected = in_time(storage.append_after(Duration::ZERO, fifth.clone())).await;
        assert!(rejected.expect_err("no next segment").is_full());
    }
    assert_eq!(read(&storage, 1, 9).await.len(), 4);
    disk.limit(None);
    in_time(storage.append_after(Duration::ZERO, fifth))
        .await
        .expect("there is space again");
    in_time(storage.stop()).await.expect("stops");
    let all: Vec<WriteBatch> = (1..=5).map(next).collect();
    assert_holds(&disk, segments_of(4), &all);
}

#[tokio::test]
async fn space_freed_after_a_failed_preallocation_is_used() {
    let disk = MemoryDisk::default();
    let storage = start(disk.clone(), 4);
    disk.limit(Some(5 * BLOCK as u64));
    // Preallocating the next segment fails.
    for slot in 1..=4 {
        append(&storage, slot).await.expect("the segment has space");
    }
    disk.limit(None);
    append(&storage, 5)
        .await
        .expect("there is space for the next segment");
    in_time(storage.stop()).await.expect("stops");
}

/// A disk that is slow to write a batch containing "stall", and blocks opening checkpoints while a file named
/// `wait` exists.
#[derive(Debug)]
struct StallingDisk(MemoryDisk);

#[derive(Debug)]
struct StallingFile<F>(F);

impl Disk for StallingDisk {
    type File = StallingFile<<MemoryDisk as Disk>::File>;

    fn list(&self) -> io::Result<Vec<String>> {
        self.0.list()
    }

    fn open(&self, name: &str) -> io::Result<Self::File> {
        while name.starts_with("checkpoint-") && self.0.contents("wait").is_some() {
            std::thread::sleep(Duration::from_millis(1));
        }
        self.0.open(name).map(StallingFile)
    }

    fn create(&self, name: &str, length: u64) -> io::Result<Self::File> {
        self.0.create(name, length).map(StallingFile)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.0.rename(from, to)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.0.remove(name)
    }

    fn sync_directory(&self) -> io::Result<()> {
        self.0.sync_directory()
    }
}

impl<F: DiskFile> DiskFile for StallingFile<F> {
    fn length(&self) -> io::Result<u64> {
        self.0.length()
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.0.read_at(buffer, offset)
    }

    fn write_at(&self, data: &[u8], offset: u64) -> io::Result<()> {
        if data.windows(5).any(|window| window == b"stall") {
            std::thread::sleep(2 * Storage::SLOW_WRITE);
        }
        self.0.write_at(data, offset)
    }

    fn append(&self, data: &[u8]) -> io::Result<()> {
        self.0.append(data)
    }

    fn sync(&self) -> io::Result<()> {
        self.0.sync()
    }
}

#[tokio::test]
async fn a_panic_of_the_storage_thread_is_a_failed_write() {
    let storage = start(MemoryDisk::default(), 4);
    let lowers_the_promise = batch(0, 0, 0, vec![]);
    append(&storage, 1).await.expect("appends");
    let failed = storage.append(Arc::new(lowers_the_promise));
    assert!(matches!(in_time(failed).await, Err(LogError::Stopped)));
    assert!(matches!(append(&storage, 2).await, Err(LogError::Stopped)));
    let read = storage.read_range(Slot(1)..=Slot(1), 1, false);
    assert!(matches!(in_time(read).await, Err(ReadError::Stopped)));
    assert!(matches!(in_time(storage.stop()).await, Err(LogError::Stopped)));
}

/// Verifying large checkpoints takes minutes. Under load, a new one must be written meanwhile, or the log
/// would keep growing.
#[tokio::test]
async fn new_checkpoint_does_not_wait_for_verification() {
    let disk = MemoryDisk::default();
    let storage = start(StallingDisk(disk.clone()), 4);
    let mut machine = StateMachine::default();
    let mut checkpoint = async |slot| {
        machine.apply(Slot(slot), &entry::noop()).expect("a valid entry");
        let written = storage.run_checkpoint_task(CheckpointTask::Checkpoint(Box::new(machine.clone())));
        let written = in_time(written).await;
        assert!(
            matches!(written, Some(ReplicaInput::Checkpointed(Ok(_)))),
            "{written:?}"
        );
    };
    checkpoint(1).await;
    disk.create("wait", 0).expect("a new file");
    let verified = storage.run_checkpoint_task(CheckpointTask::Verify);
    checkpoint(2).await;
    // The core repeats the request after a full disk. This neither starts a second verification nor waits for
    // the first.
    let again = in_time(storage.run_checkpoint_task(CheckpointTask::Verify)).await;
    assert_eq!(again, Some(ReplicaInput::Verified(true)));
    checkpoint(3).await;
    disk.remove("wait").expect("the file exists");
    assert_eq!(in_time(verified).await, Some(ReplicaInput::Verified(true)));
    in_time(storage.stop()).await.expect("stops");
}

/// A18: once the old storage has stopped, its directory is unlocked and contains its last write.
#[tokio::test] // Covers A18.
async fn stopped_storage_releases_its_directory() {
    let temporary = tempfile::tempdir().expect("a temporary directory");
    let path = temporary.path().join("data");
    let replica = ReplicaId(1);
    let peers = [(replica, "a:1".to_owned())].into();
    let mut settings = ReplicaSettings::new(
        "test".parse().expect("a valid cluster name"),
        replica,
        peers,
        path,
    );
    settings.segment_bytes = 5 * BLOCK as u64;
    let mut batches = Vec::new();
    for slot in 1..=12 {
        let directory = DataDir::open(&settings).expect("the directory is unlocked");
        let opened = directory.open_log().expect("opens");
        drop(directory);
        assert_eq!(LogContents::of(&opened), LogContents::after(&batches));
        let storage = Storage::start(opened.log).expect("a thread");
        assert!(matches!(DataDir::open(&settings), Err(DataDirError::Locked)));
        // The write completes although its future is dropped.
        drop(storage.append(Arc::new(next(slot))));
        batches.push(next(slot));
        if slot % 2 == 0 {
            drop(storage);
        } else {
            in_time(storage.stop()).await.expect("stops");
        }
    }
}

/// Inline storage writes a batch when it is awaited, after the latency in virtual time. A batch that is never
/// awaited is lost, as in a crash. Nothing is written after `stop`.
#[tokio::test(start_paused = true)]
async fn inline_storage_writes_what_is_awaited() {
    let disk = MemoryDisk::default();
    let shared = Arc::new(disk.clone());
    Log::create(&shared, &identity(), segments_of(8)).expect("creates");
    let opened = Log::open(shared, identity(), segments_of(8)).expect("opens");
    let latency = Duration::from_millis(7);
    let storage = Storage::inline(opened.log, latency);
    let started = tokio::time::Instant::now();
    drop(storage.append(Arc::new(next(1))));
    let operation_count = disk.operation_count();
    append(&storage, 2).await.expect("written");
    assert_eq!(started.elapsed(), latency);
    assert!(disk.operation_count() > operation_count);
    assert_eq!(read(&storage, 1, 2).await, next(2).accepted);
    let late = storage.append(Arc::new(next(3)));
    in_time(storage.stop()).await.expect("closes");
    assert!(matches!(in_time(late).await, Err(LogError::Stopped)));
}

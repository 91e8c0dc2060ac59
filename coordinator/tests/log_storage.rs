//! The storage thread: answers only after the sync, lets nobody wait for ever, and is gone when it says so (L2, L9,
//! A18).

use crate::log_support::{BLOCK, State, assert_holds, batch, identity, one, segment, segments_of};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use synod_coordinator::config::Settings;
use synod_coordinator::data_dir::{Directory, DirectoryError};
use synod_coordinator::log::{Disk, DiskFile, Log, LogError, MemoryDisk, ReadError, Storage};
use synod_coordinator_core::durable::Batch;
use synod_coordinator_core::effects::CheckpointTask;
use synod_coordinator_core::entry;
use synod_coordinator_core::machine::Machine;
use synod_coordinator_core::paxos::{Accepted, Slot};
use synod_coordinator_core::replica::Input;
use synod_proto::ids::ReplicaId;
use tokio::time::timeout;

const DEADLINE: Duration = Duration::from_secs(30);

async fn in_time<T>(future: impl Future<Output = T>) -> T {
    timeout(DEADLINE, future)
        .await
        .expect("the storage thread answers")
}

fn next(slot: u64) -> Batch {
    one(slot, format!("value {slot}"))
}

async fn append(storage: &Storage, slot: u64) -> Result<(), LogError> {
    in_time(storage.append(Arc::new(next(slot)))).await
}

/// Starts on a new log.
fn start(disk: impl Disk, blocks: u64) -> Storage {
    let disk = Arc::new(disk);
    Log::create(&disk, &identity(), segments_of(blocks)).expect("creates");
    let opened = Log::open(disk, identity(), segments_of(blocks)).expect("opens");
    Storage::start(opened.log).expect("a thread")
}

async fn read(storage: &Storage, first: u64, up_to: u64) -> Vec<Accepted> {
    let read = storage.read_range(Slot(first)..=Slot(up_to), usize::MAX, false);
    in_time(read).await.expect("readable")
}

#[tokio::test]
async fn an_answered_append_outlives_a_power_cut_and_can_be_read() {
    let disk = MemoryDisk::default();
    let storage = start(disk.clone(), 4);
    let batches: Vec<Batch> = (1..=40).map(next).collect();
    for (count, batch) in batches.iter().enumerate() {
        in_time(storage.append(Arc::new(batch.clone())))
            .await
            .expect("a sound disk");
        assert_holds(&disk.crash(|_| 0), segments_of(4), &batches[..=count]);
        let slot = batch.accepted[0].slot.0;
        assert_eq!(read(&storage, slot, slot).await, batch.accepted);
    }
    let all: Vec<_> = batches.iter().flat_map(|batch| batch.accepted.clone()).collect();
    assert_eq!(read(&storage, 1, 99).await, all);
    in_time(storage.stop()).await.expect("an orderly stop");
    assert_holds(&disk, segments_of(4), &batches);
}

/// L2: a write in the caller's thread is synced when it returns, and mixes with the storage thread's writes. It is left
/// to that thread if it had to wait for a queued write or for the next segment.
#[tokio::test]
async fn an_append_in_the_callers_thread_is_as_durable() {
    let disk = MemoryDisk::default();
    let storage = start(disk.clone(), 4);
    let batches: Vec<Batch> = (1..=40).map(next).collect();
    let mut handed_over_count = 0;
    for (count, batch) in batches.iter().enumerate() {
        match storage.append_now(batch) {
            Some(result) => result.expect("a sound disk"),
            None => {
                handed_over_count += 1;
                in_time(storage.append(Arc::new(batch.clone())))
                    .await
                    .expect("a sound disk");
            }
        }
        assert_holds(&disk.crash(|_| 0), segments_of(4), &batches[..=count]);
    }
    // Four batches fill a segment, so every fourth one rolls; a batch also goes to the thread while that is busy.
    assert!(
        (9..40).contains(&handed_over_count),
        "{handed_over_count} batches went to the thread"
    );
    in_time(storage.stop()).await.expect("an orderly stop");
    assert_holds(&disk, segments_of(4), &batches);
}

/// L9: after a write that failed in the caller's thread, nothing is acknowledged either.
#[tokio::test]
async fn a_failed_write_in_the_callers_thread_is_answered_as_such_for_ever() {
    let disk = MemoryDisk::default();
    let storage = start(disk.clone(), 64);
    let now = |slot| storage.append_now(&next(slot)).expect("the thread is idle");
    now(1).expect("appends");
    disk.fail(1, io::ErrorKind::Other);
    for _ in 0..2 {
        assert!(matches!(now(2), Err(LogError::Broken { .. })));
    }
    let handed_over = append(&storage, 2).await;
    assert!(matches!(handed_over, Err(LogError::Broken { .. })));
}

/// A disk that stalls holds up its caller once: the next writes go to the storage thread.
#[tokio::test]
async fn after_a_slow_write_the_caller_hands_over() {
    let storage = start(Odd(MemoryDisk::default()), 64);
    let stalled = one(1, "stall");
    storage.append_now(&stalled).expect("idle").expect("appends");
    assert!(storage.append_now(&next(2)).is_none());
    append(&storage, 2).await.expect("appends");
    in_time(storage.stop()).await.expect("stops");
}

/// The next segment is made while this one fills, on another thread.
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
async fn batches_asked_for_together_are_written_in_order_though_nobody_waits() {
    let disk = MemoryDisk::default();
    let storage = start(disk.clone(), 4);
    let mut last = None;
    for slot in 1..=20 {
        last = Some(storage.append(Arc::new(next(slot))));
    }
    in_time(last.expect("asked")).await.expect("appends");
    in_time(storage.stop()).await.expect("stops");
    assert_holds(&disk, segments_of(4), &(1..=20).map(next).collect::<Vec<_>>());
}

/// L9: nothing is acknowledged after a failure, reads go on, and the stop says what happened.
#[tokio::test]
async fn a_failed_write_is_answered_as_such_for_ever() {
    let disk = MemoryDisk::default();
    // Long enough that no segment is prepared meanwhile, which would meet the fault instead.
    let storage = start(disk.clone(), 64);
    append(&storage, 1).await.expect("appends");
    disk.fail(1, io::ErrorKind::Other);
    for _ in 0..3 {
        let error = append(&storage, 2).await.expect_err("the disk failed");
        assert!(matches!(error, LogError::Broken { .. }));
    }
    assert_eq!(read(&storage, 1, 9).await, next(1).accepted);
    assert!(matches!(
        in_time(storage.stop()).await,
        Err(LogError::Broken { .. })
    ));
}

#[tokio::test]
async fn a_full_disk_is_answered_as_such_and_the_log_goes_on_with_the_same_batch() {
    let disk = MemoryDisk::default();
    let storage = start(disk.clone(), 4);
    disk.limit(Some(5 * BLOCK as u64));
    for slot in 1..=4 {
        append(&storage, slot)
            .await
            .expect("there is room in the segment");
    }
    let fifth = Arc::new(next(5));
    for _ in 0..2 {
        let refused = in_time(storage.append_after(Duration::ZERO, fifth.clone())).await;
        assert!(refused.expect_err("no next segment").is_full());
    }
    assert_eq!(read(&storage, 1, 9).await.len(), 4);
    disk.limit(None);
    in_time(storage.append_after(Duration::ZERO, fifth))
        .await
        .expect("there is room again");
    in_time(storage.stop()).await.expect("stops");
    let all: Vec<Batch> = (1..=5).map(next).collect();
    assert_holds(&disk, segments_of(4), &all);
}

#[tokio::test]
async fn space_that_is_freed_before_it_is_needed_is_taken() {
    let disk = MemoryDisk::default();
    let storage = start(disk.clone(), 4);
    disk.limit(Some(5 * BLOCK as u64));
    // The next segment is prepared in vain.
    for slot in 1..=4 {
        append(&storage, slot)
            .await
            .expect("there is room in the segment");
    }
    disk.limit(None);
    append(&storage, 5).await.expect("there is room for the next");
    in_time(storage.stop()).await.expect("stops");
}

/// A disk that is slow to write a batch which contains "stall", and opens no checkpoint while there is a file `wait`.
#[derive(Debug)]
struct Odd(MemoryDisk);

#[derive(Debug)]
struct OddFile<F>(F);

impl Disk for Odd {
    type File = OddFile<<MemoryDisk as Disk>::File>;

    fn list(&self) -> io::Result<Vec<String>> {
        self.0.list()
    }

    fn open(&self, name: &str) -> io::Result<Self::File> {
        while name.starts_with("checkpoint-") && self.0.contents("wait").is_some() {
            std::thread::sleep(Duration::from_millis(1));
        }
        self.0.open(name).map(OddFile)
    }

    fn create(&self, name: &str, length: u64) -> io::Result<Self::File> {
        self.0.create(name, length).map(OddFile)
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

impl<F: DiskFile> DiskFile for OddFile<F> {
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
    let takes_a_promise_back = batch(0, 0, 0, vec![]);
    append(&storage, 1).await.expect("appends");
    let failed = storage.append(Arc::new(takes_a_promise_back));
    assert!(matches!(in_time(failed).await, Err(LogError::Stopped)));
    assert!(matches!(append(&storage, 2).await, Err(LogError::Stopped)));
    let read = storage.read_range(Slot(1)..=Slot(1), 1, false);
    assert!(matches!(in_time(read).await, Err(ReadError::Stopped)));
    assert!(matches!(in_time(storage.stop()).await, Err(LogError::Stopped)));
}

/// Large checkpoints take minutes to verify. Under load a new one must be written meanwhile, or the log would grow.
#[tokio::test]
async fn a_new_checkpoint_does_not_wait_until_the_old_ones_are_looked_at() {
    let disk = MemoryDisk::default();
    let storage = start(Odd(disk.clone()), 4);
    let mut machine = Machine::default();
    let mut checkpoint = async |slot| {
        machine.apply(Slot(slot), &entry::noop()).expect("an entry");
        let written = storage.run_checkpoint_task(CheckpointTask::Checkpoint(Box::new(machine.clone())));
        let written = in_time(written).await;
        assert!(matches!(written, Some(Input::Checkpointed(Ok(_)))), "{written:?}");
    };
    checkpoint(1).await;
    disk.create("wait", 0).expect("a new file");
    let looked = storage.run_checkpoint_task(CheckpointTask::Verify);
    checkpoint(2).await;
    // The core asks again after a full disk: this starts no second check, and does not wait for the first.
    let again = in_time(storage.run_checkpoint_task(CheckpointTask::Verify)).await;
    assert_eq!(again, Some(Input::Verified(true)));
    checkpoint(3).await;
    disk.remove("wait").expect("it is there");
    assert_eq!(in_time(looked).await, Some(Input::Verified(true)));
    in_time(storage.stop()).await.expect("stops");
}

/// Traps A18: whoever starts a replica again on the same directory finds it free once the old one is gone, and the old
/// one's last write in it.
#[tokio::test]
async fn when_the_storage_is_gone_its_directory_is_free() {
    let temporary = tempfile::tempdir().expect("a temporary directory");
    let path = temporary.path().join("data");
    let replica = ReplicaId(1);
    let peers = [(replica, "a:1".to_owned())].into();
    let mut settings = Settings::new("test".parse().expect("a cluster id"), replica, peers, path);
    settings.segment_bytes = 5 * BLOCK as u64;
    let mut batches = Vec::new();
    for slot in 1..=12 {
        let directory = Directory::open(&settings).expect("the directory is free");
        let opened = directory.open_log().expect("opens");
        drop(directory);
        assert_eq!(State::of(&opened), State::after(&batches));
        let storage = Storage::start(opened.log).expect("a thread");
        assert!(matches!(Directory::open(&settings), Err(DirectoryError::Locked)));
        // Nobody waits for the write; it is finished all the same.
        drop(storage.append(Arc::new(next(slot))));
        batches.push(next(slot));
        if slot % 2 == 0 {
            drop(storage);
        } else {
            in_time(storage.stop()).await.expect("stops");
        }
    }
}

/// Without a thread, a batch is written when it is awaited, after the latency in virtual time. A batch that nobody
/// awaits is lost, as by a crash. After the stop nothing is written.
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

//! The real log on a simulated faulty disk, checked against the reference model in [`disk_model`](crate::disk_model).
//! Whichever written sectors survive a crash, the log must recover the batch in flight either completely or
//! not at all, everything that was synced earlier, and nothing else (L3, L7, A10).
//!
//! | fault | where |
//! |---|---|
//! | a crash at any disk operation, with any [image](CrashImage); a second crash during recovery | this module |
//! | a failed operation, a full disk | this module |
//! | synced data is corrupted, truncated or overwritten | [`corruption`], [`sites`] |

pub mod corruption;
pub mod sites;

use crate::checkers::{CheckKind, Violation, require};
use crate::disk_model::{BatchUndo, DiskModel, UnsyncedWrite};
use crate::rng::{index_of, random_index};
use crate::world::TEST_VERSION;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::io::ErrorKind;
use std::ops::Range;
use std::sync::Arc;
use synod_coordinator::log::{
    CheckpointTasks, CrashImage, Disk as _, DiskOperation, Log, LogError, LogIdentity, LogOptions,
    MemoryDisk, OpenedLog, SECTOR_BYTES,
};
use synod_coordinator_core::durable::{RecoveredState, WriteBatch};
use synod_coordinator_core::effects::{CheckpointTask, Fetch};
use synod_coordinator_core::paxos::{AcceptedValue, Slot};
use synod_coordinator_core::random::Random;
use synod_coordinator_core::replica::{ReplicaInput, StoreChunkResult, WriteFailure};
use synod_coordinator_core::state_machine::StateMachine;
use synod_proto::ids::{Incarnation, ReplicaId};

/// Upper bound on the disk operations of an append or of recovery at open; after this many, the write in
/// flight is complete.
const OPERATION_COUNT: u64 = 7;

/// The disk operation at which a machine crashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CrashPoint {
    /// Index of the interrupted operation, counted from 0 when the crash is planned. An operation is a write,
    /// a sync, a file creation or removal, or a directory sync. Crashes in between do not reset the count.
    pub after: u64,
    /// The unsynced data that survives the crash.
    pub image: CrashImage,
    /// A second crash with this image, at this operation of the subsequent recovery (or at a later operation
    /// if recovery has fewer).
    pub again: Option<(u64, CrashImage)>,
}

/// The way in which a process terminates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Termination {
    /// The machine crashes, and the write in flight is lost or kept.
    Crash(UnsyncedWrite),
    /// The machine has crashed at the planned crash point.
    Planned,
    /// Only the process exits; the page cache survives.
    Exit,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteResult {
    Synced,
    /// The machine crashed during the write.
    Crashed,
    /// The disk failed, in the operation described.
    Failed(WriteFailure, &'static str),
}

/// The result of a checkpoint task.
#[derive(Debug)]
pub enum CheckpointTaskResult {
    /// An input to post to the replica.
    Input(ReplicaInput),
    Nothing,
    /// The machine crashed during the task.
    Crashed,
}

/// Chunk size for checkpoint transfers, chosen so that even a small state needs several chunks.
const CHUNK_BYTES: usize = 700;

/// Error kind of a failed sync. The log treats all errors alike, but a run counts failed syncs and failed
/// writes separately.
const SYNC_FAILED: ErrorKind = ErrorKind::TimedOut;

/// Failure of a single disk operation that does not crash the machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OperationFault {
    Write,
    /// A sync fails, leaving the data only in the page cache (A11).
    Sync,
    /// There is no space for another segment.
    Full,
}

#[derive(Clone, Debug)]
struct BatchLocation {
    file: String,
    /// Byte range of the whole batch, including padding.
    range: Range<usize>,
    header_bytes: usize,
    /// Byte ranges of the values, in batch order.
    values: Vec<(Slot, Range<usize>)>,
    undo: BatchUndo,
}

/// A replica's log and its simulated disk.
#[derive(Debug)]
pub struct LogDisk {
    /// The replica that owns the disk.
    pub replica: ReplicaId,
    incarnation: Incarnation,
    options: LogOptions,
    random: Random,
    disk: Arc<MemoryDisk>,
    /// `None` between a crash and the next start.
    log: Option<Log<MemoryDisk>>,
    checkpoint_tasks: Option<CheckpointTasks<MemoryDisk>>,
    /// A checkpoint that was being written at a crash and may be on disk: its slot, and whether this replica
    /// created it.
    interrupted_checkpoint: Option<(Slot, bool)>,
    batch_locations: Vec<BatchLocation>,
    /// Corruption was injected since the last batch was written.
    is_corrupted: bool,
    /// Whether segments are preallocated, as the storage thread does, instead of created on demand.
    preallocates: bool,
    /// Number of disk operations before the last crash.
    previous_operation_count: u64,
    /// The machine crashed after syncing a batch but before reporting it, so the batch must be on disk.
    synced_before_crash: bool,
    planned: Option<CrashPoint>,
    /// Number of crashes at planned crash points, and how many of those occurred while opening the log.
    pub planned_crash_count: (u64, u64),
    /// Number of disk operations when the log was last opened.
    open_operation_count: u64,
    /// Number of disk operations when the log was opened after the last planned crash.
    pub recovery_operation_count: u64,
}

impl LogDisk {
    /// Creates an empty log with this segment size.
    pub fn new(replica: ReplicaId, incarnation: Incarnation, segment_bytes: u64, seed: u64) -> Self {
        let mut own = Self {
            replica,
            incarnation,
            options: LogOptions {
                segment_bytes,
                newest_version: TEST_VERSION,
            },
            random: Random::new(seed),
            disk: Arc::new(MemoryDisk::default()),
            log: None,
            checkpoint_tasks: None,
            interrupted_checkpoint: None,
            batch_locations: Vec::new(),
            is_corrupted: false,
            preallocates: seed.is_multiple_of(2),
            previous_operation_count: 0,
            synced_before_crash: false,
            planned: None,
            planned_crash_count: (0, 0),
            open_operation_count: 0,
            recovery_operation_count: 0,
        };
        Log::create(&own.disk, &own.identity(), own.options).expect("cannot create a log on a healthy disk");
        let log = own.open().expect("cannot open an empty log").log;
        own.checkpoint_tasks = Some(CheckpointTasks::with_chunk_size(&log, CHUNK_BYTES));
        own.log = Some(log);
        own
    }

    /// Returns an empty log in a new data directory, on the same kind of disk.
    pub fn fresh(&self, incarnation: Incarnation) -> Self {
        let seed = self.random.clone().next_u64();
        Self::new(self.replica, incarnation, self.options.segment_bytes, seed)
    }

    /// Returns a copy of the data directory, as taken while no process is running.
    pub fn copy(&self) -> Self {
        self.with_disk(self.disk.fork())
    }

    /// Returns a backup of the data directory, which can be taken at any time, and the model of its contents.
    /// A write that was reported as failed may still be in the page cache; the backup then contains it,
    /// whatever happens to the original.
    pub fn backup(&self, store: &DiskModel) -> Result<(DiskModel, Self), Violation> {
        let (mut held, mut copy) = (store.clone(), self.copy());
        // Inspect a second copy: opening performs recovery, and the first copy must be restored unmodified.
        let mut seen = copy.copy();
        seen.crash(&mut held, Termination::Exit)?;
        (copy.batch_locations, copy.is_corrupted) = (seen.batch_locations, seen.is_corrupted);
        Ok((held, copy))
    }

    fn with_disk(&self, disk: MemoryDisk) -> Self {
        Self {
            replica: self.replica,
            incarnation: self.incarnation,
            options: self.options,
            random: self.random.clone(),
            disk: Arc::new(disk),
            log: None,
            checkpoint_tasks: None,
            interrupted_checkpoint: None,
            batch_locations: self.batch_locations.clone(),
            is_corrupted: self.is_corrupted,
            preallocates: self.preallocates,
            previous_operation_count: self.operation_count(),
            synced_before_crash: false,
            planned: None,
            planned_crash_count: self.planned_crash_count,
            open_operation_count: self.open_operation_count,
            recovery_operation_count: self.recovery_operation_count,
        }
    }

    /// Returns the number of mutating disk operations attempted, across all crashes.
    pub fn operation_count(&self) -> u64 {
        self.previous_operation_count + self.disk.operation_count()
    }

    pub fn plan_crash(&mut self, point: CrashPoint) {
        let after = self.operation_count() + point.after;
        self.planned = Some(CrashPoint { after, ..point });
        self.arm();
    }

    /// Makes the `after`-th operation of a kind fail, or leaves no space for another segment.
    pub fn plan_fault(&self, fault: OperationFault, after: u64) {
        match fault {
            OperationFault::Write => self.disk.fail_of(DiskOperation::Write, after, ErrorKind::Other),
            OperationFault::Sync => self.disk.fail_of(DiskOperation::Sync, after, SYNC_FAILED),
            OperationFault::Full => self.disk.limit(Some(self.disk.used())),
        }
    }

    /// Fails the disk partway through a write, without reporting how much was written.
    pub fn fail(&mut self, batch: &WriteBatch) {
        let after = self.random.between(0, 1);
        self.disk.fail(after, ErrorKind::Other);
        // The append may succeed if it has nothing left to do; the process sees a failure either way.
        let _ = self.log.as_mut().map(|log| log.append(batch));
    }

    /// Returns whether a crash or disk failure is still pending.
    pub fn has_pending_faults(&self) -> bool {
        self.planned.is_some() || self.disk.has_faults()
    }

    /// Frees disk space for more segments.
    pub fn free(&self) {
        self.disk.limit(None);
    }

    /// Cancels all pending crashes and failures, and frees disk space.
    pub fn repair(&mut self) {
        self.planned = None;
        self.disk.clear_faults();
    }

    /// Writes and syncs a batch; `store` does not hold it yet.
    pub fn append(&mut self, batch: &WriteBatch, store: &DiskModel) -> Result<WriteResult, Violation> {
        let log = self.log.as_mut().expect("a running process has its log open");
        let failed_before = self.disk.failed_count();
        let appended = log.append(batch);
        match appended {
            Ok(()) => {
                self.record_location(batch, store.undo_of(batch));
                // As in the storage thread, a preallocation failure matters only when the segment is needed.
                let log = self.log.as_mut().expect("the log is open");
                if self.preallocates && log.preallocate_next_segment().is_err() && self.has_halted() {
                    self.synced_before_crash = true;
                    return Ok(WriteResult::Crashed);
                }
                Ok(WriteResult::Synced)
            }
            Err(_) if self.has_halted() => Ok(WriteResult::Crashed),
            Err(error) => {
                require(self.disk.failed_count() > failed_before, || {
                    format!("append failed on a healthy disk: {error}")
                })?;
                Ok(match error {
                    LogError::Full { .. } => WriteResult::Failed(WriteFailure::Full, "the disk is full"),
                    LogError::Io { source, .. } if source.kind() == SYNC_FAILED => {
                        WriteResult::Failed(WriteFailure::Broken, "a sync failed")
                    }
                    _ => WriteResult::Failed(WriteFailure::Broken, "a write failed"),
                })
            }
        }
    }

    /// Terminates the process with at most one write in flight, any part of which may be on disk. Opens the
    /// log to determine whether that write survived.
    ///
    /// # Errors
    ///
    /// Fails if the log recovers neither the state before that write nor the state after it.
    pub fn crash(&mut self, store: &mut DiskModel, end: Termination) -> CheckKind {
        let in_flight = store.in_flight().cloned();
        let undo = in_flight.as_ref().map(|batch| store.undo_of(batch));
        if let (Termination::Crash(unsynced), Some(batch), Some(log)) = (end, &in_flight, &mut self.log) {
            if unsynced == UnsyncedWrite::Lost {
                self.disk.halt(self.random.between(0, OPERATION_COUNT));
            }
            let _ = log.append(batch);
        }
        let last_write = self.disk.last_write();
        let is_none_kept =
            end == Termination::Planned && self.planned.is_some_and(|one| one.image == CrashImage::Nothing);
        (self.log, self.checkpoint_tasks) = (None, None);
        match end {
            Termination::Crash(_) => self.lose_power(),
            Termination::Planned => self.lose_power_as_planned(),
            // Pending faults and the page cache survive.
            Termination::Exit => {}
        }
        if matches!(end, Termination::Crash(_)) && self.random.between(0, 3) == 0 {
            // The machine crashes again during log recovery.
            self.disk.halt(self.random.between(0, OPERATION_COUNT));
            let _ = self.open();
            self.lose_power();
        }
        if end == Termination::Exit {
            self.disk.clear_faults();
            self.arm();
        }
        let opened = self.open_with_retries()?;
        if end == Termination::Planned {
            self.recovery_operation_count = self.open_operation_count;
        }
        if let (Some((slot, is_own)), Some(machine)) = (self.interrupted_checkpoint.take(), &opened.machine)
            && machine.applied_up_to() == slot
        {
            store.add_checkpoint(machine.clone(), is_own);
        }
        let found = opened.recovered;
        let must_be_kept = std::mem::take(&mut self.synced_before_crash);
        let before = store.recover().0;
        let is_lost = in_flight.is_none() || !self.is_repeated(&found, store, last_write.as_ref());
        if matches_model(&found, store) && !must_be_kept && is_lost {
            store.crash(UnsyncedWrite::Lost);
            return Ok(());
        }
        store.crash(UnsyncedWrite::Kept);
        let may_be_kept = must_be_kept || !is_none_kept;
        require(matches_model(&found, store) && may_be_kept, || {
            let (before, after) = (
                difference(&found, &before),
                difference(&found, &store.recover().0),
            );
            format!(
                "replica {}: after {end:?}, the log matches neither the state before the write in \
                 flight ({before}) nor, where permitted, the state after it ({after})",
                self.replica
            )
        })?;
        if let (Some(batch), Some(undo), false) = (&in_flight, undo, must_be_kept) {
            self.record_location_at(batch, undo, last_write);
        }
        Ok(())
    }

    /// Returns whether the batch in flight is on disk without changing the recovered state. This happens when
    /// it repeats records, which then become the latest copies.
    fn is_repeated(
        &self,
        found: &RecoveredState,
        store: &DiskModel,
        write: Option<&(String, Range<usize>)>,
    ) -> bool {
        let Some((file, range)) = write else { return false };
        let is_placed = |one: &BatchLocation| one.file == *file && one.range == *range;
        // A torn batch has been zeroed by now, and a segment starts with its own header.
        let first = self.disk.contents_in(file, range.start..range.start + 1);
        let is_there = range.start > 0 && first.is_some_and(|byte| byte != [0]);
        if !is_there || self.batch_locations.last().is_some_and(is_placed) {
            return false;
        }
        let mut kept = store.clone();
        kept.crash(UnsyncedWrite::Kept);
        matches_model(found, &kept)
    }

    /// Opens the log for a starting process and compares every recovered value with the model.
    pub fn start(&mut self, store: &DiskModel) -> Result<(RecoveredState, Vec<AcceptedValue>), Violation> {
        let opened = self.open_with_retries()?;
        require(opened.machine.as_ref() == store.machine(), || {
            let slot = |machine: Option<&StateMachine>| machine.map(StateMachine::applied_up_to);
            format!(
                "replica {}: recovered the checkpoint of slot {:?}, but the one written was of slot \
                 {:?}",
                self.replica,
                slot(opened.machine.as_ref()),
                slot(store.machine())
            )
        })?;
        let mut values = Vec::new();
        let state_at = store.machine().map_or(Slot::ZERO, StateMachine::applied_up_to);
        opened
            .log
            .load(state_at, |accepted| values.push(accepted))
            .map_err(|error| Violation(format!("load: {error}")))?;
        let (recovered, expected) = store.recover();
        require(opened.recovered == recovered && values == expected, || {
            let first = values.iter().zip(&expected).find(|(one, other)| one != other);
            format!(
                "replica {}: the loaded log differs from the disk model: {}, {first:?}",
                self.replica,
                difference(&opened.recovered, &recovered)
            )
        })?;
        self.checkpoint_tasks = Some(CheckpointTasks::with_chunk_size(&opened.log, CHUNK_BYTES));
        self.log = Some(opened.log);
        Ok((recovered, values))
    }

    /// Runs a checkpoint task, as the real background threads do. Here it runs between two writes.
    pub fn run_checkpoint_task(
        &mut self,
        task: CheckpointTask,
        store: &mut DiskModel,
    ) -> Result<CheckpointTaskResult, Violation> {
        let (Some(log), Some(checkpoint_tasks)) = (&mut self.log, &mut self.checkpoint_tasks) else {
            return Ok(CheckpointTaskResult::Nothing);
        };
        let own = match &task {
            CheckpointTask::Checkpoint(machine) => Some((**machine).clone()),
            CheckpointTask::Read { .. }
            | CheckpointTask::Store(_)
            | CheckpointTask::Compact
            | CheckpointTask::Verify => None,
        };
        let (compacts, reads) = (task == CheckpointTask::Compact, task == CheckpointTask::Verify);
        let interrupted_checkpoint = match &task {
            CheckpointTask::Checkpoint(machine) => Some((machine.applied_up_to(), true)),
            CheckpointTask::Store(chunk) => Some((chunk.at.slot, false)),
            CheckpointTask::Read { .. } | CheckpointTask::Compact | CheckpointTask::Verify => None,
        };
        let failed_before = self.disk.failed_count();
        let result = checkpoint_tasks.run(task, log);
        if self.has_halted() {
            self.interrupted_checkpoint = interrupted_checkpoint;
            return Ok(CheckpointTaskResult::Crashed);
        }
        let is_rejected = matches!(result, Some(ReplicaInput::Checkpointed(Err(_))));
        require(!is_rejected || self.disk.failed_count() > failed_before, || {
            format!(
                "replica {}: a checkpoint failed on a healthy disk: {interrupted_checkpoint:?}",
                self.replica
            )
        })?;
        if reads {
            store.read_checkpoints();
        }
        if compacts {
            store.compact();
            let segments = self.segments();
            self.batch_locations.retain(|one| segments.contains(&one.file));
        }
        match (&result, own) {
            (Some(ReplicaInput::Checkpointed(Ok(_))), Some(machine)) => store.add_checkpoint(machine, true),
            (Some(ReplicaInput::ChunkStored(StoreChunkResult::Complete(machine))), _) => {
                store.add_checkpoint((**machine).clone(), false);
            }
            _ => {}
        }
        Ok(result.map_or(CheckpointTaskResult::Nothing, CheckpointTaskResult::Input))
    }

    /// Corrupts the checkpoint taken after this slot, whether or not a process is running.
    pub fn corrupt_checkpoint(&mut self, slot: Slot, pick: u64) {
        let part = format!("-{:016}-", slot.0);
        let names = self.disk.list().unwrap_or_default();
        // A checkpoint's file name contains its sequence number, then its slot.
        let is_it = |name: &&String| {
            name.strip_prefix("checkpoint-").and_then(|rest| rest.get(10..27)) == Some(&part[..17])
        };
        for name in names.iter().filter(is_it) {
            let length = self.disk.contents(name).map_or(0, |bytes| bytes.len());
            self.disk.flip(name, index_of(pick, length), 0);
        }
    }

    /// Returns the names of the log's segment files.
    fn segments(&self) -> Vec<String> {
        let mut names = self.disk.list().unwrap_or_default();
        names.retain(|name| name.starts_with("segment-"));
        names
    }

    /// Checks that another replica rejects this data directory (L10).
    pub fn check_rejected_by(&self, other: ReplicaId) -> CheckKind {
        let identity = LogIdentity {
            replica: other,
            ..self.identity()
        };
        let opened = Log::open(Arc::new(self.disk.fork()), identity, self.options);
        require(matches!(opened, Err(LogError::ForeignSegment { .. })), || {
            let what = opened.map(|opened| opened.recovered);
            format!(
                "replica {other} opened the data directory of replica {}: {what:?}",
                self.replica
            )
        })
    }

    /// Reads slots for a lagging peer, as the driver does.
    pub fn fetch(&self, fetch: Fetch, store: &DiskModel) -> Result<Option<Vec<Bytes>>, Violation> {
        let log = self.log.as_ref().expect("a running process has its log open");
        let mut left = Some(fetch);
        let mut found = None;
        while let Some(range) = left.take() {
            match log.read_range(range.first..=range.up_to, usize::MAX) {
                Ok(read) => found = range.contiguous_values(read),
                Err(error) => left = error.slot().and_then(|slot| range.before(slot)),
            }
        }
        let expected = store.fetch(fetch);
        require(found == expected, || {
            format!(
                "replica {}: {fetch:?} read {found:?}, the disk holds {expected:?}",
                self.replica
            )
        })?;
        Ok(found)
    }

    fn record_location(&mut self, batch: &WriteBatch, undo: BatchUndo) {
        let last_write = self.disk.last_write();
        self.record_location_at(batch, undo, last_write);
    }

    /// Records a batch's position, so that corruption can target it and its effect can be predicted.
    fn record_location_at(
        &mut self,
        batch: &WriteBatch,
        undo: BatchUndo,
        write: Option<(String, Range<usize>)>,
    ) {
        let (file, range) = write.expect("a batch has been written");
        // Batch format: magic, header length, length.
        let at = range.start + 8;
        let field = self
            .disk
            .contents_in(&file, at..at + 4)
            .expect("the file exists and contains the batch");
        let header_bytes = u32::from_le_bytes(field.try_into().expect("four bytes")) as usize;
        let mut at = range.start + header_bytes;
        let values = batch.accepted.iter().map(|accepted| {
            let start = at;
            at += accepted.value.len();
            (accepted.slot, start..at)
        });
        self.batch_locations.push(BatchLocation {
            values: values.collect(),
            file,
            range,
            header_bytes,
            undo,
        });
        self.is_corrupted = false;
    }

    fn has_halted(&self) -> bool {
        self.disk.halted_in().is_some()
    }

    fn arm(&self) {
        if let Some(point) = self.planned {
            // A crashing machine may already have attempted later operations; it then crashes at the next
            // one.
            self.disk.halt(point.after.saturating_sub(self.operation_count()));
        }
    }

    fn replace_disk(&mut self, disk: MemoryDisk) {
        self.previous_operation_count = self.operation_count();
        self.disk = Arc::new(disk);
        self.arm();
    }

    fn lose_power(&mut self) {
        let random = &mut self.random;
        let disk = self.disk.crash(|count| random_index(random, count));
        self.replace_disk(disk);
    }

    fn lose_power_as_planned(&mut self) {
        let point = self.planned.take().expect("a crash was planned");
        self.planned_crash_count.0 += 1;
        self.planned = point.again.map(|(after, image)| CrashPoint {
            after: self.operation_count() + after,
            image,
            again: None,
        });
        self.replace_disk(self.disk.crash_to(point.image));
    }

    /// Opens the log, retrying after every planned crash and failure.
    fn open_with_retries(&mut self) -> Result<OpenedLog<MemoryDisk>, Violation> {
        loop {
            let (before, failed_before) = (self.operation_count(), self.disk.failed_count());
            let opened = self.open();
            if opened.is_err() && !self.has_halted() && self.disk.failed_count() > failed_before {
                // L9: the disk failed during recovery, so the process did not start. An operator repairs the
                // disk and restarts it.
                self.disk.clear_faults();
                self.arm();
                continue;
            }
            if opened.is_err() && self.has_halted() {
                self.planned_crash_count.1 += 1;
                self.lose_power_as_planned();
                continue;
            }
            self.open_operation_count = self.operation_count() - before;
            return opened.map_err(|error| {
                Violation(format!("replica {}: cannot open the log: {error}", self.replica))
            });
        }
    }

    fn open(&self) -> Result<OpenedLog<MemoryDisk>, LogError> {
        Log::open(Arc::clone(&self.disk), self.identity(), self.options)
    }

    fn identity(&self) -> LogIdentity {
        let cluster = "simulated".parse().expect("a cluster's name");
        LogIdentity {
            cluster,
            replica: self.replica,
            incarnation: self.incarnation,
        }
    }
}

/// Describes the differences between two recovered states.
fn difference(found: &RecoveredState, expected: &RecoveredState) -> String {
    if found.meta != expected.meta {
        return format!("found {:?}, expected {:?}", found.meta, expected.meta);
    }
    let of = |one: &RecoveredState, other: &RecoveredState| -> Vec<Slot> {
        let is_other = |slot: &Slot| one.readable.get(slot) != other.readable.get(slot);
        one.readable.keys().copied().filter(is_other).collect()
    };
    format!(
        "readable slots {:?}, expected {:?}; unreadable {:?}, expected {:?}",
        of(found, expected),
        of(expected, found),
        found.unreadable,
        expected.unreadable
    )
}

/// Returns whether the recovered state equals the model's.
fn matches_model(found: &RecoveredState, store: &DiskModel) -> bool {
    store.recover().0 == *found
}

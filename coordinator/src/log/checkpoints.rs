//! Checkpoint files: snapshots of the state machine that replace a prefix of the log. They are written
//! locally or installed from a peer.
//!
//! `checkpoint-NUMBER-SLOT-ABOVE-SEGMENT.state` holds the state after SLOT. The log retains all records above
//! slot ABOVE, starting in segment SEGMENT. These values are in the name so that they are known even if the
//! file is unreadable. The highest NUMBER is current. A file is renamed to its final name once it is complete
//! and synced. Older files are removed later, incrementally and in any order, when the core no longer needs
//! them. The next startup removes their remains without reading them.
//!
//! ABOVE is the SLOT of the previous checkpoint, which is retained: if the newer one is corrupted, the older
//! one and the log suffice for recovery.

use super::disk::{BLOCK_BYTES, Disk, DiskFile};
use super::format::segment_name;
use super::{IndexEntry, Log, LogError};
use crate::checkpoint::{CheckpointDecoder, encode};
use crate::error_text::format_error;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Instant;
use synod_coordinator_core::effects::CheckpointTask;
use synod_coordinator_core::paxos::learner::MAX_CATCH_UP_BYTES;
use synod_coordinator_core::paxos::{CheckpointChunk, CheckpointPosition, Slot};
use synod_coordinator_core::replica::{ReplicaInput, StoreChunkResult, WrittenCheckpoint};
use synod_coordinator_core::state_machine::StateMachine;
use synod_proto::ids::ClusterName;
use synod_proto::version::ProtocolVersion;

const PREFIX: &str = "checkpoint-";
const SUFFIX: &str = ".state";
/// File name suffix of a checkpoint that is still being written.
const UNFINISHED_SUFFIX: &str = ".new";
/// File name of a snapshot being received from a peer.
const INCOMING: &str = "checkpoint-incoming.new";

/// Size of one read, in bytes.
const READ_CHUNK_BYTES: usize = 1 << 20;

/// Size of one write, in bytes. A log batch may have to wait for one such write from each replica that shares
/// the disk.
const WRITE_CHUNK_BYTES: usize = 256 << 10;

/// Number of transfer chunks by which an obsolete file is truncated per step. Freeing a gigabyte at once
/// blocks log writes for 0.1 s, while too many steps take minutes.
const TRUNCATE_STEP_CHUNKS: usize = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct CheckpointFile {
    /// Sequence number, which increases with each checkpoint. The slot may decrease: after corruption, a
    /// peer's snapshot may be older than the lost state.
    pub(crate) number: u64,
    /// The last slot applied to the checkpointed state.
    pub(crate) slot: Slot,
    /// The log retains every record above this slot.
    pub(crate) retained_above: Slot,
    /// The first segment that contains those records.
    pub(crate) first_segment: u64,
}

impl CheckpointFile {
    /// Placeholder for the initial state, before the first checkpoint.
    pub(crate) const NONE: Self = Self {
        number: 0,
        slot: Slot::ZERO,
        retained_above: Slot::ZERO,
        first_segment: 1,
    };

    /// Returns the file name. Sixteen digits suffice for every slot that a value's version can refer to.
    pub(crate) fn name(&self) -> String {
        let Self {
            number,
            slot,
            retained_above,
            first_segment,
        } = self;
        format!(
            "{PREFIX}{number:010}-{:016}-{:016}-{first_segment:010}{SUFFIX}",
            slot.0, retained_above.0
        )
    }

    pub(crate) fn parse(name: &str) -> Option<Self> {
        let numbers = name.strip_prefix(PREFIX)?.strip_suffix(SUFFIX)?;
        let mut numbers = numbers.split('-').map(|number| number.parse().ok());
        let parsed = Self {
            number: numbers.next()??,
            slot: Slot(numbers.next()??),
            retained_above: Slot(numbers.next()??),
            first_segment: numbers.next()??,
        };
        (parsed.name() == name).then_some(parsed)
    }

    /// Returns whether `old` must be retained when `self` is the newest checkpoint. That holds for `self` and
    /// for the older checkpoint at slot `retained_above`, where the log continues.
    pub(crate) fn retains(&self, old: &Self) -> bool {
        old == self || (old.slot == self.retained_above && old.slot < self.slot)
    }

    /// Returns the checkpoints among these file names, oldest first.
    pub(crate) fn from_names(names: &[String]) -> Vec<Self> {
        let mut all: Vec<_> = names.iter().filter_map(|name| Self::parse(name)).collect();
        all.sort_unstable();
        all
    }
}

/// Returns whether the name is that of a complete or partial checkpoint.
pub(crate) fn is_checkpoint(name: &str) -> bool {
    is_unfinished(name) || CheckpointFile::parse(name).is_some()
}

/// Returns whether the name is that of a partially written checkpoint.
pub(crate) fn is_unfinished(name: &str) -> bool {
    name.starts_with(PREFIX) && name.ends_with(UNFINISHED_SUFFIX)
}

/// Reads the state from a checkpoint file.
///
/// # Errors
///
/// Fails if the file is unreadable, is corrupt, or belongs to another cluster.
pub(crate) fn read(
    disk: &impl Disk,
    name: &str,
    cluster: &ClusterName,
    newest_version: ProtocolVersion,
    should_continue: &dyn Fn() -> bool,
) -> io::Result<StateMachine> {
    let decoder = CheckpointDecoder::default().with_newest_version(newest_version);
    let decoder = decode(disk, name, decoder, should_continue)?;
    let (found, machine) = decoder.finish().map_err(io::Error::other)?;
    match found == *cluster {
        true => Ok(machine),
        false => Err(io::Error::other(format!("it belongs to cluster `{found}`"))),
    }
}

fn decode(
    disk: &impl Disk,
    name: &str,
    mut decoder: CheckpointDecoder,
    should_continue: &dyn Fn() -> bool,
) -> io::Result<CheckpointDecoder> {
    let file = disk.open(name)?;
    let length = file.length()?;
    let mut chunk = vec![0; READ_CHUNK_BYTES];
    let mut offset = 0;
    while offset < length {
        if !should_continue() {
            return Err(io::ErrorKind::Interrupted.into());
        }
        let count =
            usize::try_from(length - offset).map_or(READ_CHUNK_BYTES, |left| left.min(READ_CHUNK_BYTES));
        file.read_at(&mut chunk[..count], offset)?;
        decoder.feed(&chunk[..count]).map_err(io::Error::other)?;
        offset += count as u64;
    }
    Ok(decoder)
}

/// Writes the first checkpoint of a directory restored from a backup. The directory's empty log starts after
/// this state.
///
/// # Errors
///
/// Fails if the file cannot be written.
pub(crate) fn write_first(disk: &impl Disk, cluster: &ClusterName, machine: &StateMachine) -> io::Result<()> {
    let slot = machine.applied_up_to();
    let first = CheckpointFile {
        number: 1,
        slot,
        retained_above: slot,
        first_segment: 1,
    };
    write(disk, cluster, &first, machine, &|| true).map(drop)
}

/// Writes the state to a temporary file, syncs it and renames it. Returns its length.
fn write<D: Disk>(
    disk: &D,
    cluster: &ClusterName,
    checkpoint: &CheckpointFile,
    machine: &StateMachine,
    should_continue: &dyn Fn() -> bool,
) -> io::Result<u64> {
    let name = checkpoint.name();
    let unfinished = format!("{name}{UNFINISHED_SUFFIX}");
    let fill = || -> io::Result<u64> {
        let file = disk.create(&unfinished, 0)?;
        let mut length = 0;
        let mut encoded = Vec::with_capacity(2 * WRITE_CHUNK_BYTES);
        let mut parts = encode(cluster, machine).peekable();
        while let Some(part) = parts.next() {
            encoded.extend_from_slice(&part);
            let count = match parts.peek() {
                Some(_) if encoded.len() < WRITE_CHUNK_BYTES => continue,
                Some(_) => encoded.len() / BLOCK_BYTES * BLOCK_BYTES,
                None => encoded.len(),
            };
            if !should_continue() {
                return Err(io::ErrorKind::Interrupted.into());
            }
            file.append(&encoded[..count])?;
            encoded.drain(..count);
            length += count as u64;
        }
        file.sync()?;
        disk.rename(&unfinished, &name)?;
        Ok(length)
    };
    // If cleanup fails, the next startup removes the file, or uses it if it is a complete checkpoint.
    let length = fill().inspect_err(|_| drop(disk.remove(&unfinished)))?;
    disk.sync_directory().inspect_err(|_| drop(disk.remove(&name)))?;
    Ok(length)
}

impl<D: Disk> Log<D> {
    /// Plans a checkpoint of the state after `slot`. It allows compacting the log up to the previous
    /// checkpoint, or up to `slot` if the state comes from a peer.
    fn plan_checkpoint(&self, slot: Slot, is_own: bool) -> Result<CheckpointFile, LogError> {
        if let Some(error) = &self.failed {
            return Err(error.clone());
        }
        let newest = self.checkpoints.last().copied().unwrap_or(CheckpointFile::NONE);
        if is_own && slot < newest.retained_above {
            return Err(LogError::io(
                "write a checkpoint",
                io::Error::other("the log is compacted beyond the state's last slot"),
            ));
        }
        let retained_above = match is_own {
            true => self.state_at.max(newest.retained_above),
            false => slot.max(newest.retained_above),
        };
        // The current segment is always retained, since it holds the latest promise.
        let mut sealed = self.sealed.iter();
        let first = sealed.find(|(_, accepted_up_to)| **accepted_up_to > retained_above);
        Ok(CheckpointFile {
            number: newest.number + 1,
            slot,
            retained_above,
            first_segment: first.map_or(self.current.number, |(segment, _)| *segment),
        })
    }

    /// Registers a checkpoint that is durable under its final name.
    fn register_checkpoint(&mut self, new: CheckpointFile) {
        self.checkpoints.push(new);
        self.state_at = new.slot;
    }

    /// Marks checkpoints as corrupt, so that the next one does not rely on them as its fallback.
    fn mark_corrupt(&mut self, corrupt: &[Slot]) {
        let newest = self.checkpoints.last().copied().unwrap_or(CheckpointFile::NONE);
        if corrupt.contains(&self.state_at) {
            let mut intact = self.checkpoints.iter().rev().map(|one| one.slot);
            let intact = intact.find(|slot| *slot >= newest.retained_above && !corrupt.contains(slot));
            self.state_at = intact.unwrap_or(newest.retained_above);
        }
    }

    /// Drops the records and files that the newest checkpoint makes obsolete, and returns them for removal.
    pub(super) fn compact(&mut self) -> ObsoleteFiles {
        let Some(newest) = self.checkpoints.last().copied() else {
            return ObsoleteFiles::default();
        };
        let first_kept = newest.retained_above.next();
        let kept = self.index.split_off(&first_kept);
        let index = std::mem::replace(&mut self.index, kept);
        self.unreadable = self.unreadable.split_off(&first_kept);
        let kept = self.sealed.split_off(&newest.first_segment);
        let mut names: Vec<_> = std::mem::replace(&mut self.sealed, kept)
            .into_keys()
            .map(segment_name)
            .collect();
        let is_obsolete = |old: &mut CheckpointFile| !newest.retains(old);
        names.extend(self.checkpoints.extract_if(.., is_obsolete).map(|old| old.name()));
        ObsoleteFiles { names, _index: index }
    }

    /// Seals the full current segment, recording the highest slot accepted up to its end.
    pub(super) fn seal(&mut self) {
        self.sealed.insert(self.current.number, self.meta.accepted_up_to);
    }
}

/// Files and index entries that a checkpoint has made obsolete.
#[derive(Debug, Default)]
pub(super) struct ObsoleteFiles {
    /// Names of the obsolete files.
    names: Vec<String>,
    /// Dropped on another thread, so that deallocation does not delay the log.
    _index: BTreeMap<Slot, IndexEntry>,
}

/// For each sealed segment, the highest slot accepted up to its end.
pub(crate) type SealedSegments = BTreeMap<u64, Slot>;

/// Gives short, exclusive access to the log.
pub(crate) trait LogAccess<D: Disk> {
    /// Calls `f` with the log. Returns `None` if the log is closed.
    fn with_log<R>(&self, f: impl FnOnce(&mut Log<D>) -> R) -> Option<R>;
}

impl<D: Disk> LogAccess<D> for RefCell<&mut Log<D>> {
    fn with_log<R>(&self, f: impl FnOnce(&mut Log<D>) -> R) -> Option<R> {
        Some(f(&mut self.borrow_mut()))
    }
}

/// Executes the core's checkpoint tasks, which are slow, concurrently with log writes.
#[derive(Debug)]
pub struct CheckpointTasks<D: Disk> {
    disk: Arc<D>,
    cluster: ClusterName,
    newest_version: ProtocolVersion,
    /// The file that receives a peer's snapshot, and the position of the next chunk.
    incoming: Option<(D::File, CheckpointPosition)>,
    /// Size of the chunks sent to a peer, in bytes.
    chunk_bytes: usize,
}

impl<D: Disk> CheckpointTasks<D> {
    #[must_use]
    pub fn new(log: &Log<D>) -> Self {
        Self::with_chunk_size(log, MAX_CATCH_UP_BYTES)
    }

    /// Like [`new`](Self::new), with a custom size in bytes for the chunks sent to peers.
    #[must_use]
    pub fn with_chunk_size(log: &Log<D>, chunk_bytes: usize) -> Self {
        Self {
            disk: Arc::clone(&log.disk),
            cluster: log.identity.cluster.clone(),
            newest_version: log.options.newest_version,
            incoming: None,
            chunk_bytes,
        }
    }

    /// Runs a checkpoint task and returns the resulting input for the core. For callers that own the log.
    pub fn run(&mut self, task: CheckpointTask, log: &mut Log<D>) -> Option<ReplicaInput> {
        self.run_concurrently(task, &RefCell::new(log), &|| true)
    }

    pub(super) fn remove(&self, obsolete: ObsoleteFiles, should_continue: &dyn Fn() -> bool) {
        for name in obsolete.names {
            // If truncation fails, the removal frees the whole file at once.
            self.shrink(&name, should_continue).ok();
            remove_all(&*self.disk, vec![name]);
        }
    }

    /// Like [`run`](Self::run), while another thread writes to the log. Aborts without effect once
    /// `should_continue` returns `false`.
    pub(crate) fn run_concurrently(
        &mut self,
        task: CheckpointTask,
        log: &impl LogAccess<D>,
        should_continue: &dyn Fn() -> bool,
    ) -> Option<ReplicaInput> {
        match task {
            CheckpointTask::Checkpoint(machine) => {
                let started_at = Instant::now();
                let written = self.checkpoint(&machine, log, should_continue);
                let (slot, seconds) = (machine.applied_up_to(), started_at.elapsed().as_secs());
                let written = match written {
                    Ok(written) => {
                        tracing::info!(%slot, bytes = written.bytes, seconds, "wrote a checkpoint");
                        Ok(written)
                    }
                    Err(error) => {
                        let error = format_error(&error);
                        tracing::warn!(%slot, error, "cannot write a checkpoint; the log keeps growing until the next attempt");
                        Err(error)
                    }
                };
                Some(ReplicaInput::Checkpointed(written))
            }
            CheckpointTask::Compact => {
                self.remove(log.with_log(Log::compact).unwrap_or_default(), should_continue);
                None
            }
            CheckpointTask::Verify => {
                let checkpoints = log.with_log(|log| log.checkpoints.clone())?;
                let is_corrupt = |one: &CheckpointFile| {
                    // Read from the disk, not from the page cache.
                    self.disk.open(&one.name()).iter().for_each(DiskFile::drop_cached);
                    let decoder = CheckpointDecoder::checking().with_newest_version(self.newest_version);
                    let read = decode(&*self.disk, &one.name(), decoder, should_continue)
                        .and_then(|decoder| decoder.check().map_err(io::Error::other));
                    // A checkpoint that became obsolete meanwhile may be removed or truncated, which is not
                    // corruption.
                    read.is_err_and(|error| error.kind() != io::ErrorKind::Interrupted)
                        && log.with_log(|log| log.checkpoints.contains(one)) == Some(true)
                };
                let corrupt: Vec<Slot> = checkpoints
                    .iter()
                    .filter(|one| is_corrupt(one))
                    .map(|one| one.slot)
                    .collect();
                log.with_log(|log| log.mark_corrupt(&corrupt));
                Some(ReplicaInput::Verified(corrupt.is_empty()))
            }
            CheckpointTask::Read { to, from } => match self.read_chunk(from, log) {
                Ok(chunk) => Some(ReplicaInput::ChunkRead { to, chunk }),
                Err(error) => {
                    tracing::warn!(peer = %to, error = format_error(&error), "cannot read a checkpoint for a peer");
                    None
                }
            },
            CheckpointTask::Store(chunk) => match self.receive_chunk(&chunk, log, should_continue) {
                Ok(kept) => Some(ReplicaInput::ChunkStored(kept)),
                Err(error) => {
                    self.incoming = None;
                    // The partial file may have used the last free space.
                    drop(self.disk.remove(INCOMING));
                    tracing::warn!(
                        error = format_error(&error),
                        "cannot install a peer's snapshot; retrying"
                    );
                    Some(ReplicaInput::ChunkStored(StoreChunkResult::Failed))
                }
            },
        }
    }

    fn checkpoint(
        &self,
        machine: &StateMachine,
        log: &impl LogAccess<D>,
        should_continue: &dyn Fn() -> bool,
    ) -> io::Result<WrittenCheckpoint> {
        let slot = machine.applied_up_to();
        let planned = plan(log, slot, true)?;
        let bytes = write(&*self.disk, &self.cluster, &planned, machine, should_continue)?;
        log.with_log(|log| log.register_checkpoint(planned));
        Ok(WrittenCheckpoint {
            bytes,
            compacted_up_to: planned.retained_above,
        })
    }

    /// Truncates an obsolete file in steps, until one step's worth is left.
    fn shrink(&self, name: &str, should_continue: &dyn Fn() -> bool) -> io::Result<()> {
        let file = self.disk.open(name)?;
        let (mut length, step) = (file.length()?, TRUNCATE_STEP_CHUNKS * self.chunk_bytes);
        while should_continue() && length > step as u64 {
            length -= step as u64;
            file.shrink(length)?;
        }
        Ok(())
    }

    /// Reads the chunk at `from`, or the first chunk of the newest checkpoint if the requested one no longer
    /// exists.
    fn read_chunk(
        &self,
        from: Option<CheckpointPosition>,
        log: &impl LogAccess<D>,
    ) -> io::Result<CheckpointChunk> {
        let checkpoints = log.with_log(|log| log.checkpoints.clone()).unwrap_or_default();
        let requested = from.and_then(|at| Some((checkpoints.iter().find(|one| one.slot == at.slot)?, at)));
        let newest = || {
            let newest = checkpoints.last()?;
            let (slot, offset) = (newest.slot, 0);
            Some((newest, CheckpointPosition { slot, offset }))
        };
        let (checkpoint, at) = requested.or_else(newest).ok_or(io::ErrorKind::NotFound)?;
        let file = self.disk.open(&checkpoint.name())?;
        let length = file.length()?;
        let left = usize::try_from(length.saturating_sub(at.offset)).unwrap_or(usize::MAX);
        let mut bytes = vec![0; left.min(self.chunk_bytes)];
        file.read_at(&mut bytes, at.offset)?;
        Ok(CheckpointChunk {
            at,
            length,
            bytes: bytes.into(),
        })
    }

    /// Appends a chunk to the incoming snapshot. After the last chunk, decodes the whole file and renames it
    /// to its final name.
    fn receive_chunk(
        &mut self,
        chunk: &CheckpointChunk,
        log: &impl LogAccess<D>,
        should_continue: &dyn Fn() -> bool,
    ) -> io::Result<StoreChunkResult> {
        if chunk.at.offset == 0 {
            self.incoming = None;
            match self.disk.remove(INCOMING) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => self.incoming = Some((self.disk.create(INCOMING, 0)?, chunk.at)),
            }
        }
        let incoming = self.incoming.as_mut().filter(|(_, at)| *at == chunk.at);
        let (file, at) = incoming.ok_or_else(|| io::Error::other("a chunk is missing"))?;
        file.append(&chunk.bytes)?;
        file.sync()?;
        if let Some(next) = chunk.next() {
            *at = next;
            return Ok(StoreChunkResult::Partial);
        }
        self.incoming = None;
        let machine = read(
            &*self.disk,
            INCOMING,
            &self.cluster,
            self.newest_version,
            should_continue,
        )?;
        let slot = machine.applied_up_to();
        let planned = plan(log, slot, false)?;
        self.disk.rename(INCOMING, &planned.name())?;
        self.disk.sync_directory()?;
        log.with_log(|log| log.register_checkpoint(planned));
        Ok(StoreChunkResult::Complete(Box::new(machine)))
    }
}

fn plan<D: Disk>(log: &impl LogAccess<D>, slot: Slot, is_own: bool) -> io::Result<CheckpointFile> {
    let planned = log.with_log(|log| log.plan_checkpoint(slot, is_own));
    planned
        .ok_or(LogError::Stopped)
        .flatten()
        .map_err(io::Error::other)
}

/// Removes obsolete files. The removal is not synced: if a file reappears after a crash, the next startup
/// removes it.
pub(super) fn remove_all(disk: &impl Disk, names: Vec<String>) {
    for name in names {
        if let Err(error) = disk.remove(&name)
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(name, %error, "cannot remove an obsolete file");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::CheckpointFile;
    use synod_coordinator_core::paxos::Slot;

    #[test]
    fn file_name_encodes_the_retained_log_range() {
        let checkpoint = CheckpointFile {
            number: 5,
            slot: Slot(700),
            retained_above: Slot(300),
            first_segment: 12,
        };
        let name = "checkpoint-0000000005-0000000000000700-0000000000000300-0000000012.state";
        assert_eq!(
            (checkpoint.name().as_str(), CheckpointFile::parse(name)),
            (name, Some(checkpoint))
        );
        for other in ["checkpoint-5-700-300-12.state", "segment-0000000001.log"] {
            assert_eq!(CheckpointFile::parse(other), None);
        }
    }
}

//! Checkpoints: files that hold the state and replace the beginning of the log, written here or taken over from a peer.
//!
//! `checkpoint-NUMBER-SLOT-ABOVE-SEGMENT.state` holds the state after SLOT. The log still has all records above slot
//! ABOVE, from segment SEGMENT on. This is in the name, so that it is known even if the file cannot be read. The
//! highest NUMBER counts. A file gets its name once it is whole and synced. Older files are removed later, in pieces
//! and in any order, when the core needs them no more. The next start removes what is left of them, unread.
//!
//! ABOVE is the SLOT of the checkpoint before, which is kept: if the newer one rots, the older one and the log suffice.

use super::disk::{BLOCK_BYTES, Disk, DiskFile};
use super::format::segment_name;
use super::{Log, LogError, Record};
use crate::checkpoint::{Decoder, encode};
use crate::error_text::chain;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Instant;
use synod_coordinator_core::effects::CheckpointTask;
use synod_coordinator_core::machine::Machine;
use synod_coordinator_core::paxos::learner::CATCH_UP_BYTES_MAX;
use synod_coordinator_core::paxos::{Piece, Place, Slot};
use synod_coordinator_core::replica::{Checkpointed, Input, Kept};
use synod_proto::ids::ClusterId;
use synod_proto::version::ProtocolVersion;

const PREFIX: &str = "checkpoint-";
const SUFFIX: &str = ".state";
/// What a file's name ends in until it is whole.
const UNFINISHED_SUFFIX: &str = ".new";
/// The checkpoint that a peer is sending.
const INCOMING: &str = "checkpoint-incoming.new";

/// How many bytes are read at once.
const CHUNK_BYTES: usize = 1 << 20;

/// How many bytes are written at once. A batch of the log may wait for one such piece of each replica on the disk.
const PIECE_BYTES: usize = 256 << 10;

/// How many pieces, each as long as one that is sent to a peer, a useless file loses in one step. To free a gigabyte at
/// once takes a tenth of a second, in which the log can write nothing; in too many steps it takes minutes.
const REMOVED_PIECE_COUNT: usize = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Checkpoint {
    /// Rises with each checkpoint. The slot may fall: after damage, a state from a peer may be older than the lost one.
    pub(crate) number: u64,
    /// It holds the state after this slot.
    pub(crate) slot: Slot,
    /// The log has every record above this slot.
    pub(crate) whole_above: Slot,
    /// The segment in which these records begin.
    pub(crate) first_segment: u64,
}

impl Checkpoint {
    /// Stands for the beginning, before there is a checkpoint.
    pub(crate) const NONE: Self = Self {
        number: 0,
        slot: Slot::ZERO,
        whole_above: Slot::ZERO,
        first_segment: 1,
    };

    /// Sixteen digits hold every slot that a version of a value can name.
    pub(crate) fn name(&self) -> String {
        let Self {
            number,
            slot,
            whole_above,
            first_segment,
        } = self;
        format!(
            "{PREFIX}{number:010}-{:016}-{:016}-{first_segment:010}{SUFFIX}",
            slot.0, whole_above.0
        )
    }

    pub(crate) fn parse(name: &str) -> Option<Self> {
        let numbers = name.strip_prefix(PREFIX)?.strip_suffix(SUFFIX)?;
        let mut numbers = numbers.split('-').map(|number| number.parse().ok());
        let parsed = Self {
            number: numbers.next()??,
            slot: Slot(numbers.next()??),
            whole_above: Slot(numbers.next()??),
            first_segment: numbers.next()??,
        };
        (parsed.name() == name).then_some(parsed)
    }

    /// Whether `old` is still needed if `self` is the newest. Only `self` is, and the older one at slot `whole_above`,
    /// from which the log leads on.
    pub(crate) fn keeps(&self, old: &Self) -> bool {
        old == self || (old.slot == self.whole_above && old.slot < self.slot)
    }

    /// The checkpoints among these files, the newest last.
    pub(crate) fn among(names: &[String]) -> Vec<Self> {
        let mut all: Vec<_> = names.iter().filter_map(|name| Self::parse(name)).collect();
        all.sort_unstable();
        all
    }
}

/// Whether a file of this name is a checkpoint, whole or not.
pub(crate) fn is_checkpoint(name: &str) -> bool {
    is_unfinished(name) || Checkpoint::parse(name).is_some()
}

/// Whether a file of this name is a checkpoint that was being written.
pub(crate) fn is_unfinished(name: &str) -> bool {
    name.starts_with(PREFIX) && name.ends_with(UNFINISHED_SUFFIX)
}

/// Reads the state that a file holds.
///
/// # Errors
/// It cannot be read, is damaged, or is another cluster's.
pub(crate) fn read(
    disk: &impl Disk,
    name: &str,
    cluster: &ClusterId,
    newest_version: ProtocolVersion,
    may_go_on: &dyn Fn() -> bool,
) -> io::Result<Machine> {
    let decoder = Decoder::default().with_newest_version(newest_version);
    let decoder = decode(disk, name, decoder, may_go_on)?;
    let (found, machine) = decoder.finish().map_err(io::Error::other)?;
    match found == *cluster {
        true => Ok(machine),
        false => Err(io::Error::other(format!("it belongs to cluster `{found}`"))),
    }
}

fn decode(
    disk: &impl Disk,
    name: &str,
    mut decoder: Decoder,
    may_go_on: &dyn Fn() -> bool,
) -> io::Result<Decoder> {
    let file = disk.open(name)?;
    let length = file.length()?;
    let mut chunk = vec![0; CHUNK_BYTES];
    let mut offset = 0;
    while offset < length {
        if !may_go_on() {
            return Err(io::ErrorKind::Interrupted.into());
        }
        let count = usize::try_from(length - offset).map_or(CHUNK_BYTES, |left| left.min(CHUNK_BYTES));
        file.read_at(&mut chunk[..count], offset)?;
        decoder.take(&chunk[..count]).map_err(io::Error::other)?;
        offset += count as u64;
    }
    Ok(decoder)
}

/// Writes the first checkpoint of a directory that is made from a backup: its empty log begins after this state.
///
/// # Errors
/// It cannot be written.
pub(crate) fn write_first(disk: &impl Disk, cluster: &ClusterId, machine: &Machine) -> io::Result<()> {
    let slot = machine.applied_up_to();
    let first = Checkpoint {
        number: 1,
        slot,
        whole_above: slot,
        first_segment: 1,
    };
    write(disk, cluster, &first, machine, &|| true).map(drop)
}

/// Writes the state under an unfinished name, and then gives it its own. Returns its length.
fn write<D: Disk>(
    disk: &D,
    cluster: &ClusterId,
    checkpoint: &Checkpoint,
    machine: &Machine,
    may_go_on: &dyn Fn() -> bool,
) -> io::Result<u64> {
    let name = checkpoint.name();
    let unfinished = format!("{name}{UNFINISHED_SUFFIX}");
    let fill = || -> io::Result<u64> {
        let file = disk.create(&unfinished, 0)?;
        let mut length = 0;
        let mut encoded = Vec::with_capacity(2 * PIECE_BYTES);
        let mut parts = encode(cluster, machine).peekable();
        while let Some(part) = parts.next() {
            encoded.extend_from_slice(&part);
            let count = match parts.peek() {
                Some(_) if encoded.len() < PIECE_BYTES => continue,
                Some(_) => encoded.len() / BLOCK_BYTES * BLOCK_BYTES,
                None => encoded.len(),
            };
            if !may_go_on() {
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
    // If a file is left over, the next start removes it, or uses it as a sound checkpoint.
    let length = fill().inspect_err(|_| drop(disk.remove(&unfinished)))?;
    disk.sync_directory().inspect_err(|_| drop(disk.remove(&name)))?;
    Ok(length)
}

impl<D: Disk> Log<D> {
    /// Plans a checkpoint of the state after `slot`. It lets the log give up the records up to the checkpoint before
    /// it, or up to `slot` if the state comes from a peer.
    fn plan_checkpoint(&self, slot: Slot, is_own: bool) -> Result<Checkpoint, LogError> {
        if let Some(error) = &self.failed {
            return Err(error.clone());
        }
        let newest = self.checkpoints.last().copied().unwrap_or(Checkpoint::NONE);
        if is_own && slot < newest.whole_above {
            return Err(LogError::broken(
                "write a checkpoint",
                io::Error::other("the log has given up more than the state holds"),
            ));
        }
        let whole_above = match is_own {
            true => self.state_at.max(newest.whole_above),
            false => slot.max(newest.whole_above),
        };
        // The present segment stays, since it holds the last promise.
        let mut sealed = self.sealed.iter();
        let first = sealed.find(|(_, accepted_up_to)| **accepted_up_to > whole_above);
        Ok(Checkpoint {
            number: newest.number + 1,
            slot,
            whole_above,
            first_segment: first.map_or(self.current.number, |(segment, _)| *segment),
        })
    }

    /// Takes note of a checkpoint that has its name.
    fn stand_on(&mut self, new: Checkpoint) {
        self.checkpoints.push(new);
        self.state_at = new.slot;
    }

    /// These checkpoints cannot be read: the next one must not rest on them.
    fn mistrust(&mut self, damaged: &[Slot]) {
        let newest = self.checkpoints.last().copied().unwrap_or(Checkpoint::NONE);
        if damaged.contains(&self.state_at) {
            let mut sound = self.checkpoints.iter().rev().map(|one| one.slot);
            let sound = sound.find(|slot| *slot >= newest.whole_above && !damaged.contains(slot));
            self.state_at = sound.unwrap_or(newest.whole_above);
        }
    }

    /// Forgets what the newest checkpoint makes useless.
    pub(super) fn give_up(&mut self) -> Useless {
        let Some(newest) = self.checkpoints.last().copied() else {
            return Useless::default();
        };
        let first_kept = newest.whole_above.next();
        let kept = self.index.split_off(&first_kept);
        let index = std::mem::replace(&mut self.index, kept);
        self.unreadable = self.unreadable.split_off(&first_kept);
        let kept = self.sealed.split_off(&newest.first_segment);
        let mut names: Vec<_> = std::mem::replace(&mut self.sealed, kept)
            .into_keys()
            .map(segment_name)
            .collect();
        let is_useless = |old: &mut Checkpoint| !newest.keeps(old);
        names.extend(self.checkpoints.extract_if(.., is_useless).map(|old| old.name()));
        Useless { names, _index: index }
    }

    /// Notes the highest slot that was accepted up to the end of the current segment, which is full.
    pub(super) fn seal(&mut self) {
        self.sealed.insert(self.current.number, self.meta.accepted_up_to);
    }
}

/// What a checkpoint has made useless.
#[derive(Debug, Default)]
pub(super) struct Useless {
    /// The names of useless files.
    names: Vec<String>,
    /// Dropped by another thread, so that the log does not wait for that.
    _index: BTreeMap<Slot, Record>,
}

/// What segments hold: for each, the highest slot that was accepted up to its end.
pub(crate) type Sealed = BTreeMap<u64, Slot>;

/// The owner of the log, who lends it for a moment.
pub(crate) trait Lender<D: Disk> {
    /// `None` if the log is closed.
    fn lend<R>(&self, look: impl FnOnce(&mut Log<D>) -> R) -> Option<R>;
}

impl<D: Disk> Lender<D> for RefCell<&mut Log<D>> {
    fn lend<R>(&self, look: impl FnOnce(&mut Log<D>) -> R) -> Option<R> {
        Some(look(&mut self.borrow_mut()))
    }
}

/// Runs the core's checkpoint tasks: slow work on checkpoints, while the log goes on writing.
#[derive(Debug)]
pub struct CheckpointTasks<D: Disk> {
    disk: Arc<D>,
    cluster: ClusterId,
    newest_version: ProtocolVersion,
    /// The file for a peer's checkpoint, and the place of the next piece.
    incoming: Option<(D::File, Place)>,
    /// How much is sent to a peer at once.
    piece_bytes: usize,
}

impl<D: Disk> CheckpointTasks<D> {
    #[must_use]
    pub fn new(log: &Log<D>) -> Self {
        Self::with_pieces(log, CATCH_UP_BYTES_MAX)
    }

    /// Sends checkpoints in pieces of this length, in bytes.
    #[must_use]
    pub fn with_pieces(log: &Log<D>, piece_bytes: usize) -> Self {
        Self {
            disk: Arc::clone(&log.disk),
            cluster: log.identity.cluster.clone(),
            newest_version: log.options.newest_version,
            incoming: None,
            piece_bytes,
        }
    }

    /// Runs a checkpoint task, and returns the input that the core gets from it. For a caller that owns the log.
    pub fn run(&mut self, task: CheckpointTask, log: &mut Log<D>) -> Option<Input> {
        self.run_beside(task, &RefCell::new(log), &|| true)
    }

    pub(super) fn remove(&self, useless: Useless, may_go_on: &dyn Fn() -> bool) {
        for name in useless.names {
            // If that fails, the removal frees the whole file at once.
            self.shrink(&name, may_go_on).ok();
            remove_all(&*self.disk, vec![name]);
        }
    }

    /// As [`run`](Self::run), while another thread writes to the log. Stops, without effect, if `may_go_on` says so.
    pub(crate) fn run_beside(
        &mut self,
        task: CheckpointTask,
        log: &impl Lender<D>,
        may_go_on: &dyn Fn() -> bool,
    ) -> Option<Input> {
        match task {
            CheckpointTask::Checkpoint(machine) => {
                let begun = Instant::now();
                let written = self.checkpoint(&machine, log, may_go_on);
                let (slot, seconds) = (machine.applied_up_to(), begun.elapsed().as_secs());
                let written = match written {
                    Ok(written) => {
                        tracing::info!(%slot, bytes = written.bytes, seconds, "wrote a checkpoint");
                        Ok(written)
                    }
                    Err(error) => {
                        let error = chain(&error);
                        tracing::warn!(%slot, error, "a checkpoint cannot be written; the log keeps growing until the next try");
                        Err(error)
                    }
                };
                Some(Input::Checkpointed(written))
            }
            CheckpointTask::Forget => {
                self.remove(log.lend(Log::give_up).unwrap_or_default(), may_go_on);
                None
            }
            CheckpointTask::Verify => {
                let checkpoints = log.lend(|log| log.checkpoints.clone())?;
                let is_damaged = |one: &Checkpoint| {
                    // Otherwise the page cache would answer, and not the disk.
                    self.disk.open(&one.name()).iter().for_each(DiskFile::drop_cached);
                    let decoder = Decoder::checking().with_newest_version(self.newest_version);
                    let read = decode(&*self.disk, &one.name(), decoder, may_go_on)
                        .and_then(|decoder| decoder.check().map_err(io::Error::other));
                    // A checkpoint that was given up meanwhile may be gone, or cut: that is no damage.
                    read.is_err_and(|error| error.kind() != io::ErrorKind::Interrupted)
                        && log.lend(|log| log.checkpoints.contains(one)) == Some(true)
                };
                let damaged: Vec<Slot> = checkpoints
                    .iter()
                    .filter(|one| is_damaged(one))
                    .map(|one| one.slot)
                    .collect();
                log.lend(|log| log.mistrust(&damaged));
                Some(Input::Verified(damaged.is_empty()))
            }
            CheckpointTask::Read { to, from } => match self.piece(from, log) {
                Ok(piece) => Some(Input::PieceRead { to, piece }),
                Err(error) => {
                    tracing::warn!(peer = %to, error = chain(&error), "cannot read a checkpoint for a peer");
                    None
                }
            },
            CheckpointTask::Keep(piece) => match self.keep(&piece, log, may_go_on) {
                Ok(kept) => Some(Input::Kept(kept)),
                Err(error) => {
                    self.incoming = None;
                    // The unfinished file may have taken the last free space.
                    drop(self.disk.remove(INCOMING));
                    tracing::warn!(
                        error = chain(&error),
                        "a peer's checkpoint cannot be taken over; trying again"
                    );
                    Some(Input::Kept(Kept::Nothing))
                }
            },
        }
    }

    fn checkpoint(
        &self,
        machine: &Machine,
        log: &impl Lender<D>,
        may_go_on: &dyn Fn() -> bool,
    ) -> io::Result<Checkpointed> {
        let slot = machine.applied_up_to();
        let planned = plan(log, slot, true)?;
        let bytes = write(&*self.disk, &self.cluster, &planned, machine, may_go_on)?;
        log.lend(|log| log.stand_on(planned));
        Ok(Checkpointed {
            bytes,
            forgotten_up_to: planned.whole_above,
        })
    }

    /// Frees a useless file piece by piece, except for the last piece.
    fn shrink(&self, name: &str, may_go_on: &dyn Fn() -> bool) -> io::Result<()> {
        let file = self.disk.open(name)?;
        let (mut length, step) = (file.length()?, REMOVED_PIECE_COUNT * self.piece_bytes);
        while may_go_on() && length > step as u64 {
            length -= step as u64;
            file.shrink(length)?;
        }
        Ok(())
    }

    /// Reads the piece at `from`; or the beginning of the newest checkpoint, if the one that `from` names is gone.
    fn piece(&self, from: Option<Place>, log: &impl Lender<D>) -> io::Result<Piece> {
        let checkpoints = log.lend(|log| log.checkpoints.clone()).unwrap_or_default();
        let asked = from.and_then(|at| Some((checkpoints.iter().find(|one| one.slot == at.slot)?, at)));
        let newest = || {
            let newest = checkpoints.last()?;
            let (slot, offset) = (newest.slot, 0);
            Some((newest, Place { slot, offset }))
        };
        let (checkpoint, at) = asked.or_else(newest).ok_or(io::ErrorKind::NotFound)?;
        let file = self.disk.open(&checkpoint.name())?;
        let length = file.length()?;
        let left = usize::try_from(length.saturating_sub(at.offset)).unwrap_or(usize::MAX);
        let mut bytes = vec![0; left.min(self.piece_bytes)];
        file.read_at(&mut bytes, at.offset)?;
        Ok(Piece {
            at,
            length,
            bytes: bytes.into(),
        })
    }

    /// Adds a piece to the peer's checkpoint. After the last piece, reads the whole file and gives it its name.
    fn keep(
        &mut self,
        piece: &Piece,
        log: &impl Lender<D>,
        may_go_on: &dyn Fn() -> bool,
    ) -> io::Result<Kept> {
        if piece.at.offset == 0 {
            self.incoming = None;
            match self.disk.remove(INCOMING) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => self.incoming = Some((self.disk.create(INCOMING, 0)?, piece.at)),
            }
        }
        let incoming = self.incoming.as_mut().filter(|(_, at)| *at == piece.at);
        let (file, at) = incoming.ok_or_else(|| io::Error::other("a piece is missing"))?;
        file.append(&piece.bytes)?;
        file.sync()?;
        if let Some(next) = piece.next() {
            *at = next;
            return Ok(Kept::Piece);
        }
        self.incoming = None;
        let machine = read(
            &*self.disk,
            INCOMING,
            &self.cluster,
            self.newest_version,
            may_go_on,
        )?;
        let slot = machine.applied_up_to();
        let planned = plan(log, slot, false)?;
        self.disk.rename(INCOMING, &planned.name())?;
        self.disk.sync_directory()?;
        log.lend(|log| log.stand_on(planned));
        Ok(Kept::Whole(Box::new(machine)))
    }
}

fn plan<D: Disk>(log: &impl Lender<D>, slot: Slot, is_own: bool) -> io::Result<Checkpoint> {
    let planned = log.lend(|log| log.plan_checkpoint(slot, is_own));
    planned
        .ok_or(LogError::Stopped)
        .flatten()
        .map_err(io::Error::other)
}

/// Removes files that are of no use. Not synced: should one come back, the next start removes it.
pub(super) fn remove_all(disk: &impl Disk, names: Vec<String>) {
    for name in names {
        if let Err(error) = disk.remove(&name)
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(name, %error, "cannot remove a file that is of no use any more");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Checkpoint;
    use synod_coordinator_core::paxos::Slot;

    #[test]
    fn a_name_says_what_the_log_is_left_with() {
        let checkpoint = Checkpoint {
            number: 5,
            slot: Slot(700),
            whole_above: Slot(300),
            first_segment: 12,
        };
        let name = "checkpoint-0000000005-0000000000000700-0000000000000300-0000000012.state";
        assert_eq!(
            (checkpoint.name().as_str(), Checkpoint::parse(name)),
            (name, Some(checkpoint))
        );
        for other in ["checkpoint-5-700-300-12.state", "segment-0000000001.log"] {
            assert_eq!(Checkpoint::parse(other), None);
        }
    }
}

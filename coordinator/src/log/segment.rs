//! Segment preallocation.
//!
//! A segment's file gets its final name only once it is complete. A file with such a name that is too short
//! or has no header is therefore corrupt, and may have held acknowledged records.
//!
//! | crash after | leaves | next startup |
//! |---|---|---|
//! | nothing, or creating the file | nothing, or `….log.new` of any length | removes it |
//! | writing the header | `….log.new`, with or without the header | removes it |
//! | syncing the header | a complete `….log.new` | removes it |
//! | the rename | a complete `….log.new` or `….log`, both or neither | removes the first, uses the second |
//! | syncing the directory | a complete `….log` | uses it |

use super::disk::{AlignedBuffer, BLOCK_BYTES, Disk, DiskFile, round_up};
use super::format::{encode_segment_header, segment_name, unfinished_name};
use super::{LogError, LogIdentity, LogOptions};
use std::io;
use std::sync::Arc;

/// A segment that batches can be written to.
#[derive(Debug)]
pub(crate) struct Segment<F> {
    pub(crate) number: u64,
    pub(crate) length: u64,
    pub(crate) file: F,
}

/// A job that creates one segment. The storage thread runs it on another thread; a simulator runs it inline.
#[derive(Debug)]
pub(crate) struct Preallocation<D> {
    disk: Arc<D>,
    identity: LogIdentity,
    number: u64,
    length: u64,
}

impl<D: Disk> Preallocation<D> {
    pub(crate) fn new(disk: &Arc<D>, identity: &LogIdentity, number: u64, length: u64) -> Self {
        let length = round_up(length.max(LogOptions::MIN_SEGMENT_BYTES));
        Self {
            disk: Arc::clone(disk),
            identity: identity.clone(),
            number,
            length,
        }
    }

    /// Allocates and zero-fills the file, writes its header, renames it and syncs the directory, in that
    /// order. The final name thus implies a complete file, and no batch is written to a file that a crash
    /// could remove.
    pub(crate) fn run(self) -> Result<Segment<D::File>, LogError> {
        let (unfinished, name) = (unfinished_name(self.number), segment_name(self.number));
        let creating = |error| LogError::from_create_error(self.number, error);
        let file = self.create(&unfinished).map_err(creating)?;
        let mut buffer = AlignedBuffer::default();
        let block = buffer.take(BLOCK_BYTES);
        encode_segment_header(&self.identity, self.number, self.length, block);
        let named = file
            .write_synced_at(block, 0)
            .and_then(|()| self.disk.rename(&unfinished, &name));
        // On failure, the file has never held a batch. If its removal fails too, the next startup removes or
        // uses it.
        named.map_err(|error| {
            self.disk.remove(&unfinished).ok();
            creating(error)
        })?;
        self.disk.sync_directory().map_err(|error| {
            self.disk.remove(&name).ok();
            creating(error)
        })?;
        Ok(Segment {
            number: self.number,
            length: self.length,
            file,
        })
    }

    /// Creates the file, replacing one that a failed earlier attempt may have left.
    fn create(&self, unfinished: &str) -> io::Result<D::File> {
        match self.disk.create(unfinished, self.length) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                self.disk.remove(unfinished)?;
                self.disk.create(unfinished, self.length)
            }
            created => created,
        }
    }
}

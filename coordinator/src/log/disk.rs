//! The log's storage interface: named files in one directory.
//!
//! The log runs on [`FileDisk`](super::FileDisk) in production and on `MemoryDisk` for fault injection. Both
//! satisfy this contract:
//!
//! - Written bytes are durable once [`DiskFile::sync`] has returned `Ok`. After a crash before that, any
//!   subset of the written sectors may have persisted.
//! - The creation, renaming or removal of a file is durable once [`Disk::sync_directory`] has returned `Ok`.
//!   After a crash before that, each affected name may or may not exist, regardless of the file's contents.
//! - After a failed sync, the state of everything written since the last successful one is unknown, even if a
//!   later sync returns `Ok`: the kernel may drop dirty pages and report the error only once.

use std::fmt::Debug;
use std::io;

/// The log's write unit, in bytes: the largest physical sector size in common use. A synced block is never
/// rewritten with different contents, so a torn write cannot corrupt acknowledged data.
pub const BLOCK_BYTES: usize = 4096;

/// Rounds up to a multiple of [`BLOCK_BYTES`].
pub(crate) const fn round_up(bytes: u64) -> u64 {
    bytes.next_multiple_of(BLOCK_BYTES as u64)
}

/// A directory of files, shared by the writer thread and the threads that read or preallocate segments.
pub trait Disk: Debug + Send + Sync + 'static {
    type File: DiskFile;

    /// Returns the file names in sorted order.
    ///
    /// # Errors
    ///
    /// Fails if the directory cannot be read.
    fn list(&self) -> io::Result<Vec<String>>;

    /// Opens a file for reading and writing.
    ///
    /// # Errors
    ///
    /// Fails if the file does not exist or cannot be opened.
    fn open(&self, name: &str) -> io::Result<Self::File>;

    /// Creates a file of `length` zero bytes, fully allocated and synced, so that later writes need no space
    /// and change no metadata. Leaves no file behind on failure.
    ///
    /// # Errors
    ///
    /// Fails if the file exists, if the disk is full ([`io::ErrorKind::StorageFull`]), or on an I/O error.
    fn create(&self, name: &str, length: u64) -> io::Result<Self::File>;

    /// Renames a file. Its open handles stay valid.
    ///
    /// # Errors
    ///
    /// Fails if the source does not exist, if the target exists ([`io::ErrorKind::AlreadyExists`]; it is left
    /// unchanged), or on an I/O error.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    /// Removes a file.
    ///
    /// # Errors
    ///
    /// Fails if the file does not exist or cannot be removed.
    fn remove(&self, name: &str) -> io::Result<()>;

    /// Makes all creations, renames and removals durable.
    ///
    /// # Errors
    ///
    /// After an error, they may not be durable.
    fn sync_directory(&self) -> io::Result<()>;
}

pub trait DiskFile: Debug + Send + Sync + 'static {
    /// Returns the file's length in bytes.
    ///
    /// # Errors
    ///
    /// Fails on an I/O error.
    fn length(&self) -> io::Result<u64>;

    /// Fills `buffer` with the bytes at `offset`.
    ///
    /// # Errors
    ///
    /// Fails if the file is too short ([`io::ErrorKind::UnexpectedEof`]) or on an I/O error.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;

    /// Evicts the file from the page cache on a best-effort basis, so that subsequent reads come from the
    /// disk.
    fn drop_cached(&self) {}

    /// Writes all of `data` at `offset`, within the file's length.
    ///
    /// # Errors
    ///
    /// Fails on an I/O error, in which case part of `data` may have been written.
    fn write_at(&self, data: &[u8], offset: u64) -> io::Result<()>;

    /// Appends all of `data`, extending the file. Leaves little dirty data for a later [`sync`](Self::sync),
    /// so that syncs of other files are not delayed.
    ///
    /// # Errors
    ///
    /// Fails if the disk is full ([`io::ErrorKind::StorageFull`]) or on an I/O error. Part of `data` may have
    /// been written.
    fn append(&self, data: &[u8]) -> io::Result<()>;

    /// Truncates an obsolete file, so that its removal has less to free at once. After a crash the file may
    /// have any length.
    ///
    /// # Errors
    ///
    /// Fails on an I/O error.
    fn shrink(&self, _length: u64) -> io::Result<()> {
        Ok(())
    }

    /// Makes all written data durable.
    ///
    /// # Errors
    ///
    /// After an error, the state of everything written since the last successful sync is unknown. Never retry
    /// a failed sync.
    fn sync(&self) -> io::Result<()>;

    /// Writes and syncs, in a single request if the disk supports it.
    ///
    /// # Errors
    ///
    /// The same as for [`write_at`](Self::write_at) and [`sync`](Self::sync).
    fn write_synced_at(&self, data: &[u8], offset: u64) -> io::Result<()> {
        self.write_at(data, offset)?;
        self.sync()
    }
}

/// A reusable buffer aligned to [`BLOCK_BYTES`], as direct I/O requires.
#[derive(Debug, Default)]
pub(crate) struct AlignedBuffer {
    bytes: Vec<u8>,
}

impl AlignedBuffer {
    /// Returns `length` bytes with unspecified contents: zeros, or data from an earlier use.
    pub(crate) fn take(&mut self, length: usize) -> &mut [u8] {
        let needed = length + BLOCK_BYTES;
        if self.bytes.len() < needed {
            // Not `resize`: the old contents need not be copied.
            self.bytes = vec![0; needed.next_power_of_two()];
        }
        // `align_offset` may fail. The buffer is then unaligned, and the writer falls back to buffered I/O.
        let start = self.bytes.as_ptr().align_offset(BLOCK_BYTES).min(BLOCK_BYTES);
        &mut self.bytes[start..start + length]
    }
}

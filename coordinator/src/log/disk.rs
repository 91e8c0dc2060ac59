//! The log's interface to a disk: files by name in one directory.
//!
//! The log runs over [`FileDisk`](super::FileDisk) in production and over `MemoryDisk` where
//! faults are injected. Both keep this contract:
//!
//! - Bytes written are on disk once [`DiskFile::sync`] has returned `Ok`; before that, after a crash, any subset of the
//!   sectors written may have arrived.
//! - A created, changed or removed name stays so after a crash once [`Disk::sync_directory`] has returned `Ok`. Before
//!   that, after a crash, each name may be there or not, whatever has become of the file's content.
//! - After a failed sync nothing is known of what was written since the last good one, and a later `Ok` does not change
//!   that (the kernel may drop dirty pages and report the error once).

use std::fmt::Debug;
use std::io;

/// The unit in which the log writes: the largest physical sector in common use. A synced block is never written again
/// with other content, so that a torn write cannot reach what a replica has acknowledged.
pub const BLOCK_BYTES: usize = 4096;

/// The next multiple of [`BLOCK_BYTES`].
pub(crate) const fn round_up(bytes: u64) -> u64 {
    bytes.next_multiple_of(BLOCK_BYTES as u64)
}

/// One directory of files. Shared by the thread that writes and the ones that read or prepare segments.
pub trait Disk: Debug + Send + Sync + 'static {
    type File: DiskFile;

    /// The names of the files, sorted.
    ///
    /// # Errors
    /// The directory cannot be read.
    fn list(&self) -> io::Result<Vec<String>>;

    /// Opens a file to read and write it.
    ///
    /// # Errors
    /// There is no file of this name, or it cannot be opened.
    fn open(&self, name: &str) -> io::Result<Self::File>;

    /// Creates a file of `length` zero bytes, all allocated and synced, so that later writes need no space and change
    /// no metadata. Leaves no file behind if it fails.
    ///
    /// # Errors
    /// A file of this name exists already; or there is no space ([`io::ErrorKind::StorageFull`]); or the disk failed.
    fn create(&self, name: &str, length: u64) -> io::Result<Self::File>;

    /// Renames a file. Its open handles stay valid.
    ///
    /// # Errors
    /// There is no file of the old name; or there is one of the new name ([`io::ErrorKind::AlreadyExists`]), which
    /// stays; or the disk failed.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    /// Removes a file.
    ///
    /// # Errors
    /// There is no file of this name, or it cannot be removed.
    fn remove(&self, name: &str) -> io::Result<()>;

    /// Makes the names as they are now durable: creations, changes and removals.
    ///
    /// # Errors
    /// They may not be durable.
    fn sync_directory(&self) -> io::Result<()>;
}

pub trait DiskFile: Debug + Send + Sync + 'static {
    /// Its length in bytes.
    ///
    /// # Errors
    /// The disk failed.
    fn length(&self) -> io::Result<u64>;

    /// Fills `buffer` from `offset` on.
    ///
    /// # Errors
    /// The file ends before ([`io::ErrorKind::UnexpectedEof`]), or the disk failed.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;

    /// Drops the file's cached pages as far as possible, so that the next reads come from the disk.
    fn drop_cached(&self) {}

    /// Writes all of `data` at `offset`, within the file's length.
    ///
    /// # Errors
    /// The disk failed; part of `data` may be written.
    fn write_at(&self, data: &[u8], offset: u64) -> io::Result<()>;

    /// Writes all of `data` behind the last byte, which lengthens the file. Leaves little to do for a later
    /// [`sync`](Self::sync), so that syncs of other files do not wait for it.
    ///
    /// # Errors
    /// There is no space ([`io::ErrorKind::StorageFull`]), or the disk failed; part of `data` may be written.
    fn append(&self, data: &[u8]) -> io::Result<()>;

    /// Frees the bytes behind this length, of a useless file: its removal then has less to free at once. After a crash
    /// the file may have any length.
    ///
    /// # Errors
    /// The disk failed.
    fn shrink(&self, _length: u64) -> io::Result<()> {
        Ok(())
    }

    /// Makes what was written durable.
    ///
    /// # Errors
    /// Nothing is known of what was written since the last good sync. Never try again.
    fn sync(&self) -> io::Result<()>;

    /// Writes and syncs, in one request where the disk can.
    ///
    /// # Errors
    /// As [`write_at`](Self::write_at) and [`sync`](Self::sync).
    fn write_synced_at(&self, data: &[u8], offset: u64) -> io::Result<()> {
        self.write_at(data, offset)?;
        self.sync()
    }
}

/// A reusable buffer that begins at a multiple of [`BLOCK_BYTES`] in memory, as direct IO asks.
#[derive(Debug, Default)]
pub(crate) struct AlignedBuffer {
    bytes: Vec<u8>,
}

impl AlignedBuffer {
    /// `length` bytes of unspecified content (what an earlier use left, or zeros).
    pub(crate) fn take(&mut self, length: usize) -> &mut [u8] {
        let needed = length + BLOCK_BYTES;
        if self.bytes.len() < needed {
            // Not `resize`: the old content need not be copied.
            self.bytes = vec![0; needed.next_power_of_two()];
        }
        // `align_offset` may decline; then the buffer is merely unaligned, and a direct writer falls back.
        let start = self.bytes.as_ptr().align_offset(BLOCK_BYTES).min(BLOCK_BYTES);
        &mut self.bytes[start..start + length]
    }
}

//! The production disk: a directory on a file system.
//!
//! Where the file system supports it, a batch bypasses the page cache and is made durable by the same request
//! (`O_DIRECT` with `RWF_DSYNC`). This takes one system call per batch, and leaves no dirty page that could
//! be mistaken for durable data after a failed sync. Otherwise a batch takes a write and an `fdatasync`.

use super::disk::{AlignedBuffer, BLOCK_BYTES, Disk, DiskFile};
use std::fs::{self, File, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::FileExt;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

/// Size of each write that zero-fills a new file. A batch may have to wait for one such write from each
/// replica that shares the disk: with 1 MiB, at 280 MB/s from each of three replicas, 1% of the requests took
/// 12 ms.
const ZERO_BYTES: usize = 64 << 10;

/// A directory on a file system. Clones share it.
#[derive(Clone, Debug)]
pub struct FileDisk {
    path: PathBuf,
    /// Held while any handle can reach the files, so that a second process stays locked out until the last
    /// thread has finished.
    _lock: Option<Arc<DirectoryLock>>,
    is_read_only: bool,
}

/// A file lock. It is released explicitly on drop, since closing the file would not release it while a newly
/// forked child still has a copy of the descriptor.
#[derive(Debug)]
pub(crate) struct DirectoryLock(File);

impl DirectoryLock {
    /// Acquires an exclusive lock on `file`, or fails if it is already locked.
    pub(crate) fn exclusive(file: File) -> Result<Self, TryLockError> {
        file.try_lock()?;
        Ok(Self(file))
    }

    /// Acquires a shared lock on `file`, which excludes callers of [`exclusive`](Self::exclusive).
    pub(crate) fn shared(file: File) -> Result<Self, TryLockError> {
        file.try_lock_shared()?;
        Ok(Self(file))
    }
}

impl Drop for DirectoryLock {
    fn drop(&mut self) {
        self.0.unlock().ok();
    }
}

#[derive(Debug)]
pub struct OpenFile {
    /// The path by which the file was opened. A new file gets its direct handle before it is renamed.
    path: PathBuf,
    file: File,
    /// The direct I/O handle, opened at the first direct write. Contains `None` if direct I/O is unsupported.
    direct: OnceLock<Option<File>>,
    /// Set if the file system supports direct reads but rejects direct writes.
    is_direct_rejected: AtomicBool,
}

impl FileDisk {
    /// Creates a disk for the existing directory at `path`. Does not lock it; see
    /// [`DataDir`](crate::data_dir::DataDir).
    #[must_use]
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self {
            path: path.into(),
            _lock: None,
            is_read_only: false,
        }
    }

    /// Like [`new`](Self::new), but holds `lock` until the disk and all its clones are dropped.
    pub(crate) fn locked(path: PathBuf, lock: DirectoryLock) -> Self {
        Self {
            _lock: Some(Arc::new(lock)),
            ..Self::new(path)
        }
    }

    /// Like [`locked`](Self::locked), but every operation that would modify a file or the directory fails.
    pub(crate) fn read_only(path: PathBuf, lock: Option<DirectoryLock>) -> Self {
        Self {
            _lock: lock.map(Arc::new),
            is_read_only: true,
            ..Self::new(path)
        }
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    fn check_writable(&self) -> io::Result<()> {
        match self.is_read_only {
            true => Err(io::ErrorKind::ReadOnlyFilesystem.into()),
            false => Ok(()),
        }
    }

    fn open_file(path: PathBuf, options: &mut OpenOptions) -> io::Result<OpenFile> {
        let file = options.read(true).open(&path)?;
        Ok(OpenFile {
            path,
            file,
            direct: OnceLock::new(),
            is_direct_rejected: AtomicBool::new(false),
        })
    }
}

impl Disk for FileDisk {
    type File = OpenFile;

    fn list(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(&self.path)? {
            // Skip names that are not UTF-8; Synod creates none.
            names.extend(entry?.file_name().into_string());
        }
        names.sort_unstable();
        Ok(names)
    }

    fn open(&self, name: &str) -> io::Result<OpenFile> {
        let mut options = OpenOptions::new();
        Self::open_file(self.path.join(name), options.write(!self.is_read_only))
    }

    fn create(&self, name: &str, length: u64) -> io::Result<OpenFile> {
        self.check_writable()?;
        let path = self.path.join(name);
        // The directory may be a mounted volume that other users can read.
        let open = Self::open_file(
            path.clone(),
            OpenOptions::new().write(true).create_new(true).mode(0o600),
        )?;
        let fill = || {
            reserve(&open.file, length)?;
            open.write_zeros(length)?;
            open.file.sync_all()
        };
        match fill() {
            Ok(()) => Ok(open),
            Err(error) => {
                // On a full disk, a partial segment would occupy the space that is needed.
                fs::remove_file(path).ok();
                Err(error)
            }
        }
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.check_writable()?;
        let to = self.path.join(to);
        // The check cannot race, since no other process creates files while the directory is locked.
        match fs::symlink_metadata(&to) {
            Ok(_) => Err(io::ErrorKind::AlreadyExists.into()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => fs::rename(self.path.join(from), to),
            Err(error) => Err(error),
        }
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.check_writable()?;
        fs::remove_file(self.path.join(name))
    }

    fn sync_directory(&self) -> io::Result<()> {
        File::open(&self.path)?.sync_all()
    }
}

impl OpenFile {
    fn write_zeros(&self, length: u64) -> io::Result<()> {
        let mut buffer = AlignedBuffer::default();
        let zeros = buffer.take(ZERO_BYTES);
        let mut offset = 0;
        while offset < length {
            let count = usize::try_from(length - offset).map_or(ZERO_BYTES, |rest| rest.min(ZERO_BYTES));
            // Use the same handle as the batches, so that no zero pages stay cached for later writes to
            // invalidate.
            let zeros = &zeros[..count];
            if !self.try_write_direct(zeros, offset, |direct| direct.write_all_at(zeros, offset))? {
                self.file.write_all_at(zeros, offset)?;
            }
            offset += count as u64;
        }
        Ok(())
    }

    /// Writes with direct I/O. Returns `false` if that is unsupported, in which case the caller must write
    /// all of `data` another way.
    fn try_write_direct(
        &self,
        data: &[u8],
        offset: u64,
        write: impl FnOnce(&File) -> io::Result<()>,
    ) -> io::Result<bool> {
        let Some(direct) = self.direct().filter(|_| is_aligned(data, offset)) else {
            return Ok(false);
        };
        match write(direct) {
            // The file system does not support this request; the disk has not failed.
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::InvalidInput | io::ErrorKind::Unsupported
                ) =>
            {
                self.is_direct_rejected.store(true, Ordering::Relaxed);
                Ok(false)
            }
            result => result.map(|()| true),
        }
    }

    fn direct(&self) -> Option<&File> {
        let direct = self.direct.get_or_init(|| open_direct(&self.path)).as_ref();
        direct.filter(|_| !self.is_direct_rejected.load(Ordering::Relaxed))
    }
}

impl DiskFile for OpenFile {
    fn length(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_exact_at(buffer, offset)
    }

    #[cfg(target_os = "linux")]
    fn drop_cached(&self) {
        // Only a hint: if the kernel rejects it, subsequent reads may come from the cache.
        rustix::fs::fadvise(&self.file, 0, None, rustix::fs::Advice::DontNeed).ok();
    }

    fn write_at(&self, data: &[u8], offset: u64) -> io::Result<()> {
        self.file.write_all_at(data, offset)
    }

    fn append(&self, data: &[u8]) -> io::Result<()> {
        let offset = self.length()?;
        let mut buffer = AlignedBuffer::default();
        let aligned = buffer.take(data.len());
        aligned.copy_from_slice(data);
        if self.try_write_direct(aligned, offset, |direct| direct.write_all_at(aligned, offset))? {
            return Ok(());
        }
        self.file.write_all_at(data, offset)?;
        self.sync()
    }

    fn shrink(&self, length: u64) -> io::Result<()> {
        self.file.set_len(length)
    }

    fn sync(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn write_synced_at(&self, data: &[u8], offset: u64) -> io::Result<()> {
        if self.try_write_direct(data, offset, |direct| write_direct(direct, data, offset))? {
            return Ok(());
        }
        self.write_at(data, offset)?;
        self.sync()
    }
}

fn is_aligned(data: &[u8], offset: u64) -> bool {
    data.as_ptr().addr().is_multiple_of(BLOCK_BYTES)
        && data.len().is_multiple_of(BLOCK_BYTES)
        && offset.is_multiple_of(BLOCK_BYTES as u64)
}

/// Allocates the space before zero-filling, so that a full disk is reported immediately.
#[cfg(target_os = "linux")]
fn reserve(file: &File, length: u64) -> io::Result<()> {
    use rustix::io::Errno;
    if length == 0 {
        return Ok(());
    }
    match rustix::fs::fallocate(file, rustix::fs::FallocateFlags::empty(), 0, length) {
        // Without `fallocate`, zero-filling allocates the space.
        Ok(()) | Err(Errno::OPNOTSUPP | Errno::NOSYS) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

#[cfg(not(target_os = "linux"))]
fn reserve(_: &File, _: u64) -> io::Result<()> {
    Ok(())
}

/// Opens `path` for direct I/O, if a test read succeeds. Some file systems accept the flag but reject the
/// I/O, or have sectors larger than a block.
#[cfg(target_os = "linux")]
fn open_direct(path: &Path) -> Option<File> {
    let flag = i32::try_from(rustix::fs::OFlags::DIRECT.bits()).ok()?;
    let file = OpenOptions::new()
        .read(true)
        .write(true)
        .custom_flags(flag)
        .open(path)
        .ok()?;
    let mut buffer = AlignedBuffer::default();
    let block = buffer.take(BLOCK_BYTES);
    if !is_aligned(block, 0) {
        return None;
    }
    file.read_at(block, 0).is_ok().then_some(file)
}

#[cfg(not(target_os = "linux"))]
fn open_direct(_: &Path) -> Option<File> {
    None
}

#[cfg(target_os = "linux")]
fn write_direct(file: &File, data: &[u8], offset: u64) -> io::Result<()> {
    use rustix::io::{Errno, ReadWriteFlags, pwritev2};
    let mut done = 0;
    while done < data.len() {
        let slices = [io::IoSlice::new(&data[done..])];
        match pwritev2(file, &slices, offset + done as u64, ReadWriteFlags::DSYNC) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(count) => done += count,
            Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

#[cfg(not(target_os = "linux"))]
fn write_direct(file: &File, data: &[u8], offset: u64) -> io::Result<()> {
    file.write_all_at(data, offset)?;
    file.sync_data()
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    /// Detecting corruption requires reading from the disk, not from the page cache.
    #[test]
    fn drop_cached_evicts_the_page_cache() {
        use rustix::io::{Errno, ReadWriteFlags, preadv2};
        let folder = tempfile::tempdir().expect("a temporary directory");
        let disk = FileDisk::new(folder.path());
        let file = disk.create("checkpoint", 0).expect("a new file");
        file.append(&[7; 3 * BLOCK_BYTES]).expect("written");
        file.sync().expect("synced");
        let from_memory = || {
            let mut block = [0; BLOCK_BYTES];
            let slices = &mut [io::IoSliceMut::new(&mut block)];
            preadv2(&file.file, slices, BLOCK_BYTES as u64, ReadWriteFlags::NOWAIT)
        };
        let before = from_memory();
        // Some file systems cannot report what is cached, and an in-memory one has only the cache.
        let reports_cache_state = before == Ok(BLOCK_BYTES) && !folder.path().starts_with("/dev/shm");
        if reports_cache_state {
            // The kernel skips a page that is in use, and a read that misses the cache starts to fill it.
            let is_evicted = |_| {
                file.drop_cached();
                let result = from_memory();
                std::thread::sleep(std::time::Duration::from_millis(10));
                result == Err(Errno::AGAIN)
            };
            assert!((0..100).any(is_evicted));
        }
        let mut block = [0; BLOCK_BYTES];
        file.read_at(&mut block, 0).expect("readable");
        assert_eq!(block, [7; BLOCK_BYTES]);
    }

    /// Direct I/O may be unavailable at open, or fail at the first write.
    #[test]
    fn rejected_direct_writes_fall_back_to_write_and_sync() {
        let folder = tempfile::tempdir().expect("a temporary directory");
        // This file rejects writes with flags, and accepts only a number.
        let rejecting = || {
            OpenOptions::new()
                .write(true)
                .open("/proc/self/coredump_filter")
                .expect("the file exists")
        };
        for (name, direct) in [("none", None), ("rejecting", Some(rejecting()))] {
            let disk = FileDisk::new(folder.path());
            let plain = File::create(folder.path().join(name)).expect("a new file");
            plain
                .set_len(4 * BLOCK_BYTES as u64)
                .expect("there is disk space");
            let mut file = disk.open(name).expect("the file exists");
            file.direct = OnceLock::from(direct);
            let mut buffer = AlignedBuffer::default();
            for (block, byte) in [(1, 7), (2, 8)] {
                let batch = buffer.take(BLOCK_BYTES);
                batch.fill(byte);
                file.write_synced_at(batch, (block * BLOCK_BYTES) as u64)
                    .expect("the write succeeds");
                assert!(file.direct().is_none(), "{name}: direct I/O is not retried");
            }
            let bytes = fs::read(folder.path().join(name)).expect("readable");
            let first_of = |block: usize| bytes[block * BLOCK_BYTES];
            assert_eq!([0, 1, 2, 3].map(first_of), [0, 7, 8, 0], "{name}");
        }
    }
}

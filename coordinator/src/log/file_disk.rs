//! The real disk: a directory of files.
//!
//! Where the file system allows, batches are written past the page cache and made durable in the same request
//! (`O_DIRECT` with `RWF_DSYNC`): one system call a batch, and no dirty page that could be read back as if it were
//! durable after a failed sync. Elsewhere: a write and `fdatasync`.

use super::disk::{AlignedBuffer, BLOCK_BYTES, Disk, DiskFile};
use std::fs::{self, File, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

/// How many zeros are written at once to a new file. A batch may wait for one such piece of each replica on the disk:
/// with 1 MiB, at 280 MB/s from each of three replicas, one request in a hundred took 12 ms.
const ZERO_BYTES: usize = 64 << 10;

/// A directory on a file system. Clones share it.
#[derive(Clone, Debug)]
pub struct FileDisk {
    path: PathBuf,
    /// Held for as long as anything can reach the files, so that a second process stays locked out until the last
    /// thread has let go.
    _lock: Option<Arc<DirectoryLock>>,
    is_read_only: bool,
}

/// A locked file. Dropping it unlocks it explicitly: closing the file would not unlock it while a child process that is
/// just being started has a copy of the handle.
#[derive(Debug)]
pub(crate) struct DirectoryLock(File);

impl DirectoryLock {
    /// Locks `file`, or says that somebody else has.
    pub(crate) fn take(file: File) -> Result<Self, TryLockError> {
        file.try_lock()?;
        Ok(Self(file))
    }

    /// Shares `file` with others that call this, and keeps out those that call [`take`](Self::take).
    pub(crate) fn share(file: File) -> Result<Self, TryLockError> {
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
    /// The path by which the file was opened. A new file has its direct handle before it is renamed.
    path: PathBuf,
    file: File,
    /// Opened at the first write past the cache; `None` inside if direct IO does not work.
    direct: OnceLock<Option<File>>,
    /// The file system opens and reads files with direct I/O, but does not write them.
    is_direct_refused: AtomicBool,
}

impl FileDisk {
    /// The files of the directory at `path`, which must exist. Does not lock it: see
    /// [`Directory`](crate::data_dir::Directory).
    #[must_use]
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self {
            path: path.into(),
            _lock: None,
            is_read_only: false,
        }
    }

    /// As [`new`](Self::new), and keeps `lock` open for as long as the disk or a clone of it lives.
    pub(crate) fn locked(path: PathBuf, lock: DirectoryLock) -> Self {
        Self {
            _lock: Some(Arc::new(lock)),
            ..Self::new(path)
        }
    }

    /// As [`locked`](Self::locked), and every operation that would change a file or a name answers an error.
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

    fn may_change(&self) -> io::Result<()> {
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
            is_direct_refused: AtomicBool::new(false),
        })
    }
}

impl Disk for FileDisk {
    type File = OpenFile;

    fn list(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(&self.path)? {
            // A name that is not UTF-8 is none of ours.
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
        self.may_change()?;
        let path = self.path.join(name);
        let open = Self::open_file(path.clone(), OpenOptions::new().write(true).create_new(true))?;
        let fill = || {
            reserve(&open.file, length)?;
            open.write_zeros(length)?;
            open.file.sync_all()
        };
        match fill() {
            Ok(()) => Ok(open),
            Err(error) => {
                // On a full disk a half-made segment would hold the very space that is missing.
                fs::remove_file(path).ok();
                Err(error)
            }
        }
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.may_change()?;
        let to = self.path.join(to);
        // Nobody else makes names here while the directory is locked, so nothing comes in between.
        match fs::symlink_metadata(&to) {
            Ok(_) => Err(io::ErrorKind::AlreadyExists.into()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => fs::rename(self.path.join(from), to),
            Err(error) => Err(error),
        }
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.may_change()?;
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
            // Through the same handle that the batches will use: no page of zeros is left in the cache to be thrown out
            // by every later write.
            let zeros = &zeros[..count];
            if !self.write_past_cache(zeros, offset, |direct| direct.write_all_at(zeros, offset))? {
                self.file.write_all_at(zeros, offset)?;
            }
            offset += count as u64;
        }
        Ok(())
    }

    /// Returns `false` if direct IO does not work here: the caller then writes all of `data` in another way.
    fn write_past_cache(
        &self,
        data: &[u8],
        offset: u64,
        write: impl FnOnce(&File) -> io::Result<()>,
    ) -> io::Result<bool> {
        let Some(direct) = self.direct().filter(|_| is_aligned(data, offset)) else {
            return Ok(false);
        };
        match write(direct) {
            // The file system does not support such a request; the disk has not failed.
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::InvalidInput | io::ErrorKind::Unsupported
                ) =>
            {
                self.is_direct_refused.store(true, Ordering::Relaxed);
                Ok(false)
            }
            result => result.map(|()| true),
        }
    }

    fn direct(&self) -> Option<&File> {
        let direct = self.direct.get_or_init(|| open_direct(&self.path)).as_ref();
        direct.filter(|_| !self.is_direct_refused.load(Ordering::Relaxed))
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
        // Only a hint: if the kernel refuses it, the next reads may come from memory.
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
        if self.write_past_cache(aligned, offset, |direct| direct.write_all_at(aligned, offset))? {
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
        if self.write_past_cache(data, offset, |direct| write_direct(direct, data, offset))? {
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

/// Takes the space before the zeros are written, so that a full disk says so at once and with nothing to clean up.
#[cfg(target_os = "linux")]
fn reserve(file: &File, length: u64) -> io::Result<()> {
    use rustix::io::Errno;
    if length == 0 {
        return Ok(());
    }
    match rustix::fs::fallocate(file, rustix::fs::FallocateFlags::empty(), 0, length) {
        // Not every file system can; writing the zeros then takes the space.
        Ok(()) | Err(Errno::OPNOTSUPP | Errno::NOSYS) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

#[cfg(not(target_os = "linux"))]
fn reserve(_: &File, _: u64) -> io::Result<()> {
    Ok(())
}

/// Opens `path` for direct IO, if a block can be read that way: some file systems take the flag and refuse the IO, or
/// have larger sectors than a block.
#[cfg(target_os = "linux")]
fn open_direct(path: &Path) -> Option<File> {
    use std::os::unix::fs::OpenOptionsExt;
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

    /// Rot is on the disk, and not in the copy that lies in memory since the file was written.
    #[test]
    fn what_is_dropped_is_read_from_the_disk_again() {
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
        file.drop_cached();
        // Some file systems cannot tell what is cached, and one in memory has nothing but the cache.
        let is_told = before == Ok(BLOCK_BYTES) && !folder.path().starts_with("/dev/shm");
        if is_told {
            assert_eq!(from_memory(), Err(Errno::AGAIN));
        }
        let mut block = [0; BLOCK_BYTES];
        file.read_at(&mut block, 0).expect("readable");
        assert_eq!(block, [7; BLOCK_BYTES]);
    }

    /// Direct IO may be impossible from the start, or fail at the first write.
    #[test]
    fn where_direct_writes_are_refused_batches_are_written_and_synced() {
        let folder = tempfile::tempdir().expect("a temporary directory");
        // It takes no write with flags, nor anything but a number.
        let refusing = || {
            OpenOptions::new()
                .write(true)
                .open("/proc/self/coredump_filter")
                .expect("this process has one")
        };
        for (name, direct) in [("none", None), ("refusing", Some(refusing()))] {
            let disk = FileDisk::new(folder.path());
            let plain = File::create(folder.path().join(name)).expect("a new file");
            plain.set_len(4 * BLOCK_BYTES as u64).expect("has room");
            let mut file = disk.open(name).expect("it is there");
            file.direct = OnceLock::from(direct);
            let mut buffer = AlignedBuffer::default();
            for (block, byte) in [(1, 7), (2, 8)] {
                let batch = buffer.take(BLOCK_BYTES);
                batch.fill(byte);
                file.write_synced_at(batch, (block * BLOCK_BYTES) as u64)
                    .expect("it is written");
                assert!(file.direct().is_none(), "{name}: it is not tried again");
            }
            let bytes = fs::read(folder.path().join(name)).expect("readable");
            let first_of = |block: usize| bytes[block * BLOCK_BYTES];
            assert_eq!([0, 1, 2, 3].map(first_of), [0, 7, 8, 0], "{name}");
        }
    }
}

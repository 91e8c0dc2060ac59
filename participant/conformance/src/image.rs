//! Process crash simulation for file-based resource managers.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use tempfile::TempDir;

/// A temporary directory that simulates SIGKILL: the next open sees the files as they were at the moment of
/// the crash. A resource manager that still has the directory open keeps using the old files, which are never
/// read again.
///
/// Files are copied one at a time, so the resource manager must not write during the crash. The suite ensures
/// this, except with [`crash_after_writes`](super::Harness::crash_after_writes).
#[derive(Debug)]
pub struct ImageDirectory {
    root: TempDir,
    crash_count: Mutex<u64>,
}

impl ImageDirectory {
    /// Creates an empty directory under the system's temporary directory. It is deleted on drop.
    ///
    /// # Errors
    ///
    /// Returns an error if the directory cannot be created.
    pub fn new() -> io::Result<Self> {
        let image = Self {
            root: tempfile::tempdir()?,
            crash_count: Mutex::new(0),
        };
        std::fs::create_dir_all(image.path())?;
        Ok(image)
    }

    /// Returns the location of the files. The path changes with each crash.
    #[must_use]
    pub fn path(&self) -> PathBuf {
        let crash_count = self.crash_count.lock().unwrap_or_else(PoisonError::into_inner);
        self.root.path().join(crash_count.to_string())
    }

    /// Simulates a crash: [`path`](Self::path) now points to a copy of the current files.
    ///
    /// # Errors
    ///
    /// Returns an error if the files cannot be copied.
    pub fn crash(&self) -> io::Result<()> {
        let mut crash_count = self.crash_count.lock().unwrap_or_else(PoisonError::into_inner);
        let old = self.root.path().join(crash_count.to_string());
        copy(&old, &self.root.path().join((*crash_count + 1).to_string()))?;
        *crash_count += 1;
        Ok(())
    }
}

fn copy(from: &Path, to: &Path) -> io::Result<()> {
    std::fs::create_dir_all(to)?;
    for entry in std::fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy(&entry.path(), &target)?;
        } else {
            std::fs::copy(entry.path(), target)?;
        }
    }
    Ok(())
}

//! Options for opening the redb store.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use ::redb::{Database, StorageBackend, WriteTransaction};
use futures::future::BoxFuture;
use synod_proto::environment::WallClock;

use super::RedbDatabase;
use super::file::{self, open_error};
use crate::resource::ResourceError;

/// Options for opening a [`RedbDatabase`].
#[derive(Clone)]
pub struct RedbOptions {
    pub(super) name: Option<String>,
    /// Set by [`open`](Self::open).
    pub(super) path: Option<PathBuf>,
    pub(super) lock_timeout: Duration,
    cache_bytes: usize,
    pub(super) quick_repair: bool,
    pub(super) clock: WallClock,
    pub(super) timer: TimerFn,
    pub(super) random: RandomSource,
    pub(super) is_inline: bool,
}

type TimerFn = Arc<dyn Fn(Duration) -> BoxFuture<'static, ()> + Send + Sync>;
type RandomSource = Arc<dyn Fn(&mut [u8]) -> std::io::Result<()> + Send + Sync>;

impl Default for RedbOptions {
    fn default() -> Self {
        Self {
            name: None,
            path: None,
            lock_timeout: Duration::from_secs(5),
            cache_bytes: 64 << 20,
            quick_repair: true,
            clock: WallClock::system(),
            timer: Arc::new(|length| Box::pin(tokio::time::sleep(length))),
            random: Arc::new(|bytes| {
                getrandom::fill(bytes).map_err(|error| std::io::Error::other(error.to_string()))
            }),
            is_inline: false,
        }
    }
}

impl std::fmt::Debug for RedbOptions {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RedbOptions")
            .field("name", &self.name)
            .field("lock_timeout", &self.lock_timeout)
            .field("cache_bytes", &self.cache_bytes)
            .field("quick_repair", &self.quick_repair)
            .field("is_inline", &self.is_inline)
            .finish_non_exhaustive()
    }
}

impl RedbOptions {
    /// Sets the database's [display name](crate::resource::ResourceManager::name). Defaults to the file stem, such as
    /// `wallets` for `wallets.redb`.
    #[must_use]
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.name = Some(name.into());
        self
    }

    /// Sets the maximum wait for a single lock. Defaults to 5 s. The branch's deadline also limits the wait.
    #[must_use]
    pub fn lock_timeout(mut self, lock_timeout: Duration) -> Self {
        self.lock_timeout = lock_timeout;
        self
    }

    /// Sets the size of redb's page cache in bytes. Defaults to 64 MiB.
    #[must_use]
    pub fn cache_bytes(mut self, cache_bytes: usize) -> Self {
        self.cache_bytes = cache_bytes;
        self
    }

    /// Sets whether every commit also saves redb's allocator state, which makes opening after a crash
    /// immediate. Enabled by default.
    ///
    /// Each commit then writes an extra 1/16,000 or so of the file's size. Disable this for files of many
    /// gigabytes; opening after a crash then reads the whole file.
    #[must_use]
    pub fn quick_repair(mut self, quick_repair: bool) -> Self {
        self.quick_repair = quick_repair;
        self
    }

    /// Sets the wall clock used for deadlines. Defaults to the system clock.
    #[cfg(feature = "simulation")]
    #[doc(hidden)]
    #[must_use]
    pub fn clock(mut self, clock: impl Fn() -> synod_proto::ids::UnixMillis + Send + Sync + 'static) -> Self {
        self.clock = WallClock::new(clock);
        self
    }

    /// Sets the timer for lock timeouts: a function whose future completes after the given duration. Defaults
    /// to tokio's timer.
    #[cfg(feature = "simulation")]
    #[doc(hidden)]
    #[must_use]
    pub fn timer(
        mut self,
        timer: impl Fn(Duration) -> BoxFuture<'static, ()> + Send + Sync + 'static,
    ) -> Self {
        self.timer = Arc::new(timer);
        self
    }

    /// Sets the source of randomness for a new file's resource id. Defaults to the operating system. Use this
    /// only in deterministic simulations: two databases must never have the same id.
    #[cfg(feature = "simulation")]
    #[doc(hidden)]
    #[must_use]
    pub fn random(
        mut self,
        random: impl Fn(&mut [u8]) -> std::io::Result<()> + Send + Sync + 'static,
    ) -> Self {
        self.random = Arc::new(random);
        self
    }

    /// Runs all operations on the caller's thread. Every future completes on its first poll, unless it waits
    /// for a lock. No tokio runtime is needed if [`timer`](Self::timer) is set. This blocks on disk I/O and
    /// disables group commit, so it is meant for simulations and tools, not servers.
    #[cfg(feature = "simulation")]
    #[doc(hidden)]
    #[must_use]
    pub fn inline(mut self) -> Self {
        self.is_inline = true;
        self
    }

    /// Opens the store at `path`, creating the file if it does not exist. Blocks while redb recovers a file
    /// after a crash.
    ///
    /// # Errors
    /// - [`ResourceError::AlreadyOpen`] if another process or handle has the file open.
    /// - [`ResourceError::Open`] if the file cannot be opened or is not a redb database.
    pub fn open(mut self, path: impl AsRef<Path>) -> Result<RedbDatabase, ResourceError> {
        let path = path.as_ref().to_owned();
        if self.name.is_none() {
            self.name = path.file_stem().map(|stem| stem.to_string_lossy().into_owned());
        }
        self.path = Some(path.clone());
        let cache_bytes = self.cache_bytes;
        RedbDatabase::start(self, move || {
            let mut builder = Database::builder();
            builder.set_cache_size(cache_bytes);
            file::open(&builder, &path)
        })
    }

    /// Opens the store on a custom storage backend, such as a simulated disk. [`RedbDatabase::reopen`] calls
    /// `backend` again, and it must return the same storage.
    ///
    /// # Errors
    /// Same as [`open`](Self::open).
    pub fn open_backend<B: StorageBackend>(
        self,
        backend: impl Fn() -> B + Send + Sync + 'static,
    ) -> Result<RedbDatabase, ResourceError> {
        let cache_bytes = self.cache_bytes;
        RedbDatabase::start(self, move || {
            let mut builder = Database::builder();
            builder.set_cache_size(cache_bytes);
            builder
                .create_with_backend(backend())
                .map_err(|error| open_error("the storage backend", error))
        })
    }

    /// Returns the canonical path of the open file, or `None` for a custom backend.
    pub(super) fn home(&self) -> Option<String> {
        let path = self.path.as_ref()?.canonicalize().ok()?;
        Some(path.to_string_lossy().into_owned())
    }

    /// Begins a write transaction whose commit is atomic and immediately durable.
    pub(super) fn begin_write(&self, database: &Database) -> Result<WriteTransaction, ::redb::Error> {
        let mut tx = database.begin_write()?;
        tx.set_durability(::redb::Durability::Immediate)?;
        tx.set_two_phase_commit(true);
        tx.set_quick_repair(self.quick_repair);
        Ok(tx)
    }
}

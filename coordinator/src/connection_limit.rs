//! The client connection limit, which reserves file descriptors for the log and for peers.
//!
//! Each client connection holds a [permit](ConnectionLimiter). If none is available, the connection is closed
//! immediately rather than queued.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::sync::{Arc, LazyLock, Mutex, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// File descriptors reserved for the log, the peers and the process itself. A replica uses about 20.
const RESERVED_DESCRIPTORS: usize = 32;

/// Maximum number of connections that have not completed their handshake; see [`synod_proto::net::handshakes`].
const MAX_HANDSHAKES: usize = 1_024;

/// Minimum interval between two log messages of the same kind.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The highest soft limit on open files that every version of macOS accepts (`OPEN_MAX`). Its default is only 256.
const FALLBACK_FILE_LIMIT: u64 = 10_240;

/// Raises the process's soft limit on open files to the hard limit. If that is rejected, as an unlimited one can be on
/// macOS, raises it to 10,240. If both fail, fewer clients can connect.
pub fn raise_limit() {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let set = |current| setrlimit(Resource::Nofile, Rlimit { current, maximum });
    if set(maximum).is_err() && current.is_some_and(|current| current < FALLBACK_FILE_LIMIT) {
        let _ = set(Some(FALLBACK_FILE_LIMIT));
    }
}

/// Limits the number of client connections. Clones share the limit.
#[derive(Clone, Debug)]
pub struct ConnectionLimiter {
    free: Arc<Semaphore>,
    max_handshakes: usize,
    exhaustion_log: LogThrottle,
    eviction_log: LogThrottle,
}

/// Rate limiter for one kind of log message.
#[derive(Clone, Debug, Default)]
struct LogThrottle(Arc<Mutex<Option<Instant>>>);

impl LogThrottle {
    /// Returns `true` at most once per [`LOG_INTERVAL`].
    fn should_log(&self) -> bool {
        let mut logged_at = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let is_due = logged_at.is_none_or(|at| at.elapsed() >= LOG_INTERVAL);
        if is_due {
            *logged_at = Some(Instant::now());
        }
        is_due
    }
}

/// A permit for one connection, released on drop.
#[derive(Debug)]
pub(crate) struct ConnectionPermit(
    #[expect(dead_code, reason = "held only to be dropped")] OwnedSemaphorePermit,
);

impl ConnectionLimiter {
    /// Returns the process-wide limiter, sized on the first call from the limit on open files.
    #[must_use]
    pub fn global() -> Self {
        static LIMITER: LazyLock<ConnectionLimiter> = LazyLock::new(|| {
            let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
            ConnectionLimiter::with_file_limit(usize::try_from(limit).unwrap_or(usize::MAX))
        });
        LIMITER.clone()
    }

    /// Creates a limiter for a process that may have `limit` open files.
    #[must_use]
    pub fn with_file_limit(limit: usize) -> Self {
        let max_handshakes = (limit / 8).clamp(1, MAX_HANDSHAKES);
        let count = limit.saturating_sub(RESERVED_DESCRIPTORS + max_handshakes);
        Self {
            free: Arc::new(Semaphore::new(count.clamp(1, Semaphore::MAX_PERMITS))),
            max_handshakes,
            exhaustion_log: LogThrottle::default(),
            eviction_log: LogThrottle::default(),
        }
    }

    /// Takes descriptors away from the clients for a metrics port, and returns how many connections it may
    /// have: 32 if the limit on open files is 1,024, and at most 256.
    #[must_use]
    pub fn reserve_for_metrics(&self) -> usize {
        let spare_count = self.free.available_permits().saturating_sub(1);
        self.free
            .forget_permits(spare_count.min(self.max_handshakes / 4))
            .max(1)
    }

    /// Returns the maximum number of connections that have not completed their handshake.
    pub(crate) fn max_handshakes(&self) -> usize {
        self.max_handshakes
    }

    pub(crate) fn try_acquire(&self) -> Option<ConnectionPermit> {
        self.free.clone().try_acquire_owned().ok().map(ConnectionPermit)
    }

    /// Logs that stalled handshakes are being closed, at most once per minute.
    pub(crate) fn log_eviction(&self) {
        if self.eviction_log.should_log() {
            tracing::warn!(
                count = self.max_handshakes,
                "closing connections that have not completed a handshake, to keep file descriptors available; \
                 find the process that opens so many"
            );
        }
    }

    /// Logs that file descriptors are exhausted, at most once per minute.
    pub(crate) fn log_exhaustion(&self) {
        if !self.exhaustion_log.should_log() {
            return;
        }
        let limit = getrlimit(Resource::Nofile).current;
        tracing::error!(
            limit,
            "out of file descriptors: new client connections are rejected until others close; raise \
             the limit on open files (`ulimit -Hn`, or `LimitNOFILE=` in the systemd unit), or find \
             the process that opens so many connections"
        );
    }
}

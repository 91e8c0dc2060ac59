//! Limits how many file descriptors clients may use: a replica needs some for its log and its peers.
//!
//! A client's connection takes a [place](Places). If none is free, it is closed at once: waiting would not help.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::sync::{Arc, LazyLock, Mutex, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The descriptors that a process keeps for its log, its peers and itself. A replica uses about 20.
const OWN_COUNT: usize = 32;

/// The most connections whose first bytes have not arrived yet. With so many, they are closed to make room.
const SILENT_COUNT_MAX: usize = 1_024;

/// The shortest time between two reports of the same kind.
const TELL_PAUSE: Duration = Duration::from_secs(60);

/// Lets this process open as many files as the system allows. If the system refuses, there are fewer places.
pub fn raise_limit() {
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    let all = Rlimit {
        current: maximum,
        maximum,
    };
    let _ = setrlimit(Resource::Nofile, all);
}

/// Room for connections of clients. Clones share it.
#[derive(Clone, Debug)]
pub struct Places {
    free: Arc<Semaphore>,
    silent_count_max: usize,
    shortage: Report,
    silence: Report,
}

/// When something was last reported.
#[derive(Clone, Debug, Default)]
struct Report(Arc<Mutex<Option<Instant>>>);

impl Report {
    /// `true` at most once in [`TELL_PAUSE`].
    fn take_turn(&self) -> bool {
        let mut told_at = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let is_due = told_at.is_none_or(|at| at.elapsed() >= TELL_PAUSE);
        if is_due {
            *told_at = Some(Instant::now());
        }
        is_due
    }
}

/// Room for one connection, until it is dropped.
#[derive(Debug)]
pub(crate) struct Place(#[expect(dead_code, reason = "held, not read")] OwnedSemaphorePermit);

impl Places {
    /// The places of this process, counted from its limit of open files at the first call.
    #[must_use]
    pub fn of_process() -> Self {
        static PLACES: LazyLock<Places> = LazyLock::new(|| {
            let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
            Places::under(usize::try_from(limit).unwrap_or(usize::MAX))
        });
        PLACES.clone()
    }

    /// The places of a process that may have `limit` files open.
    #[must_use]
    pub fn under(limit: usize) -> Self {
        let silent_count_max = (limit / 8).clamp(1, SILENT_COUNT_MAX);
        let count = limit.saturating_sub(OWN_COUNT + silent_count_max);
        Self {
            free: Arc::new(Semaphore::new(count.clamp(1, Semaphore::MAX_PERMITS))),
            silent_count_max,
            shortage: Report::default(),
            silence: Report::default(),
        }
    }

    /// How many connections may be silent at a time.
    pub(crate) fn silent_count_max(&self) -> usize {
        self.silent_count_max
    }

    pub(crate) fn take(&self) -> Option<Place> {
        self.free.clone().try_acquire_owned().ok().map(Place)
    }

    /// Reports that silent connections are closed, at most once a minute.
    pub(crate) fn tell_silence(&self) {
        if self.silence.take_turn() {
            tracing::warn!(
                count = self.silent_count_max,
                "many connections have sent nothing, and are closed so that file descriptors are left for others: find out who opens them"
            );
        }
    }

    /// Reports that descriptors have run out, at most once a minute.
    pub(crate) fn tell_shortage(&self) {
        if !self.shortage.take_turn() {
            return;
        }
        let limit = getrlimit(Resource::Nofile).current;
        tracing::error!(
            limit,
            "no file descriptors are left for more clients: their connections are refused until others close. Let this process \
             open more files (`ulimit -Hn`, or `LimitNOFILE=` in its systemd unit), or find out who opens so many connections"
        );
    }
}

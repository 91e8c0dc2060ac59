//! What a process reads from its environment: the clocks, and Synod's variables. A simulation replaces
//! the wall clock. The drivers' timers use tokio and follow its virtual time.
#![warn(missing_docs)]

use crate::ids::UnixMillis;
use crate::time::{Now, Timestamp};
use rustix::time::{ClockId, clock_gettime};
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::time::Instant;

/// The environment variables that configure TLS: the directory, the certificate, the key and the CA bundle.
pub const TLS_VARIABLES: [&str; 4] = ["SYNOD_TLS_DIR", "SYNOD_TLS_CERT", "SYNOD_TLS_KEY", "SYNOD_TLS_CA"];

/// Checks Synod's variables for the invisible characters that an env file leaves if it was saved on Windows. With one of them,
/// `SYNOD_NAME` would name another service.
///
/// # Errors
/// Names the variable and the cause, without the value.
pub fn check_variables() -> Result<(), String> {
    const BYTE_ORDER_MARK: char = '\u{feff}';
    for (name, value) in std::env::vars_os() {
        let (name, value) = (name.to_string_lossy(), value.to_string_lossy());
        let plain_name = name.trim_start_matches(BYTE_ORDER_MARK);
        let problem = if !plain_name.starts_with("SYNOD_") {
            continue;
        } else if plain_name != name || value.starts_with(BYTE_ORDER_MARK) {
            "begins with a byte order mark; save the file that sets it as UTF-8 without one"
        } else if value.ends_with('\r') {
            "ends with a carriage return; save the file that sets it with LF line endings, not CRLF"
        } else {
            continue;
        };
        return Err(format!("the variable {plain_name} {problem}"));
    }
    Ok(())
}

/// A wall clock, for deadlines and timestamps that are compared across machines. Cheap to clone.
#[derive(Clone)]
pub struct WallClock(Arc<dyn Fn() -> UnixMillis + Send + Sync>);

impl WallClock {
    /// Returns the system clock. Times before 1970 read as 0.
    #[must_use]
    pub fn system() -> Self {
        Self::new(|| {
            let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
            UnixMillis(u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX))
        })
    }

    /// Creates a clock backed by `now`, which is called frequently and from any thread.
    #[must_use]
    pub fn new(now: impl Fn() -> UnixMillis + Send + Sync + 'static) -> Self {
        Self(Arc::new(now))
    }

    /// Returns the current time.
    #[must_use]
    pub fn now(&self) -> UnixMillis {
        (self.0)()
    }
}

impl Default for WallClock {
    fn default() -> Self {
        Self::system()
    }
}

impl fmt::Debug for WallClock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "WallClock({})", self.now().0)
    }
}

/// The monotonic and wall clocks that a driver reads for its core.
#[derive(Debug)]
pub struct Clocks {
    base: Instant,
    wall: WallClock,
}

impl Clocks {
    /// Creates the clocks, with monotonic time starting at zero.
    #[must_use]
    pub fn new(wall: WallClock) -> Self {
        let base = Instant::now();
        Self { base, wall }
    }

    /// Reads both clocks.
    #[must_use]
    pub fn now(&self) -> Now {
        Now {
            monotonic: Timestamp::default().plus_duration(self.base.elapsed()),
            wall: self.wall.now(),
        }
    }

    /// Converts a monotonic timestamp to an `Instant`.
    #[must_use]
    pub fn instant(&self, timestamp: Timestamp) -> Instant {
        self.base + Duration::from_micros(timestamp.0)
    }
}

/// Returns the system uptime, including time spent suspended. Leases are measured with it, so that a machine
/// that resumes does not rely on a lease that expired in the meantime.
#[must_use]
pub fn uptime() -> Timestamp {
    #[cfg(target_os = "linux")]
    const CLOCK: ClockId = ClockId::Boottime;
    #[cfg(not(target_os = "linux"))]
    const CLOCK: ClockId = ClockId::Monotonic;
    let time = clock_gettime(CLOCK);
    Timestamp(time.tv_sec.cast_unsigned() * 1_000_000 + time.tv_nsec.cast_unsigned() / 1_000)
}

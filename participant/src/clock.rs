//! The monotonic time that the relay and the inbox pass to their cores.

use synod_proto::time::Timestamp;
use tokio::time::Instant;

pub(crate) struct Clock {
    start: Instant,
}

impl Clock {
    pub(crate) fn start() -> Self {
        Self {
            start: Instant::now(),
        }
    }

    pub(crate) fn now(&self) -> Timestamp {
        Timestamp::default().plus_duration(self.start.elapsed())
    }

    /// Sleeps forever if `at` is `None`.
    pub(crate) async fn sleep_until(&self, at: Option<Timestamp>) {
        match at {
            Some(at) => tokio::time::sleep_until(self.start + at.duration_since(Timestamp::default())).await,
            None => std::future::pending().await,
        }
    }
}

//! Runs the deletion of expired rows, and tracks how far it has fallen behind.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::resource::ResourceError;
use crate::task_lease::{SHORT_TTL, TaskLease};

/// Bounds on the interval between two rounds, which is otherwise half the retention.
const MIN_INTERVAL: Duration = Duration::from_millis(50);
const MAX_INTERVAL: Duration = Duration::from_secs(60);

/// A piece with fewer rows ends its round. Under load some rows have always just expired, so waiting for an empty piece
/// would be a busy loop.
const MIN_PIECE_ROWS: u64 = 64;

/// The pruning of one table by this process.
#[derive(Debug, Default)]
pub(crate) struct Pruner {
    running: tokio::sync::Mutex<()>,
    /// The start of the first round since the last one that succeeded.
    behind_since: Mutex<Option<Instant>>,
}

impl Pruner {
    /// Runs a round that deletes all expired rows, and returns its result. Returns `None` if one is running already.
    pub(crate) async fn run<T>(
        &self,
        round: impl Future<Output = Result<T, ResourceError>>,
    ) -> Option<Result<T, ResourceError>> {
        let _running = self.running.try_lock().ok()?;
        self.behind_since().get_or_insert_with(Instant::now);
        Some(round.await.inspect(|_| *self.behind_since() = None))
    }

    /// Periodically calls `prune`, which deletes a piece, until it has caught up. `lease` returns the claim on
    /// this work for a TTL.
    pub(crate) async fn run_forever<Fut: Future<Output = Result<u64, ResourceError>>>(
        &self,
        name: &str,
        retention: Duration,
        lease: impl FnOnce(Duration) -> TaskLease,
        prune: impl Fn() -> Fut,
    ) {
        let interval = (retention / 2).clamp(MIN_INTERVAL, MAX_INTERVAL);
        let lease = lease(2 * interval + SHORT_TTL);
        loop {
            sleep(interval).await;
            if !lease.is_due().await {
                *self.behind_since() = None;
                continue;
            }
            // Without a pause between the pieces, which would limit the rate to less than the table can be filled at.
            let round = async {
                loop {
                    let count = prune().await?;
                    lease.renew(Instant::now());
                    if count < MIN_PIECE_ROWS {
                        return Ok(());
                    }
                }
            };
            if let Some(Err(error)) = self.run(round).await {
                tracing::warn!(name, %error, "cannot prune deduplication rows; retrying later");
            }
        }
    }

    /// Returns how long pruning has been running or failing without reaching the end.
    #[cfg(feature = "prometheus")]
    pub(crate) fn lag(&self) -> Duration {
        self.behind_since()
            .map_or(Duration::ZERO, |since| since.elapsed())
    }

    fn behind_since(&self) -> std::sync::MutexGuard<'_, Option<Instant>> {
        self.behind_since.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(all(test, feature = "prometheus"))]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;

    /// A million rows, of which a piece deletes 1,000 in a millisecond. The database fails for the first 150 s.
    #[tokio::test(start_paused = true)]
    async fn lag_grows_until_a_round_has_deleted_everything_without_pausing() {
        let (pruner, left_count, started_at) = (Pruner::default(), AtomicU64::new(1_000_000), Instant::now());
        let prune = || async {
            if started_at.elapsed() < Duration::from_secs(150) {
                return Err(ResourceError::Closed);
            }
            sleep(Duration::from_millis(1)).await;
            let count = left_count.load(Ordering::Relaxed).min(1_000);
            left_count.fetch_sub(count, Ordering::Relaxed);
            Ok(count)
        };
        let observe = async {
            let mut observed = Vec::new();
            for at_ms in [59_000, 170_000, 180_500, 183_000] {
                tokio::time::sleep_until(started_at + Duration::from_millis(at_ms)).await;
                observed.push((pruner.lag().as_secs(), left_count.load(Ordering::Relaxed) == 0));
            }
            observed
        };
        tokio::select! {
            () = pruner.run_forever("test", Duration::MAX, |_| TaskLease::default(), prune) => unreachable!(),
            observed = observe => assert_eq!(observed, [(0, false), (110, false), (120, false), (0, true)]),
        }
    }
}

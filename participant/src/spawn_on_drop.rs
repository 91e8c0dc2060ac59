//! Cancellation safety: dropping the wrapped future moves it to a background task, where it completes.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures::future::BoxFuture;
use tokio::runtime::Handle;

/// A future that continues in a spawned task if it is dropped after its first poll. Until then it runs
/// inline, because a task switch would cost more than most of the wrapped work.
///
/// Like any future, it makes progress only while it is polled. Do not leave it unpolled while it holds locks.
pub(crate) struct SpawnOnDrop<T: Send + 'static> {
    work: Option<BoxFuture<'static, T>>,
    was_polled: bool,
}

/// Wraps `work` in a [`SpawnOnDrop`]. Nothing runs before the first poll.
pub(crate) fn spawn_on_drop<T: Send + 'static>(
    work: impl Future<Output = T> + Send + 'static,
) -> SpawnOnDrop<T> {
    SpawnOnDrop {
        work: Some(Box::pin(work)),
        was_polled: false,
    }
}

impl<T: Send + 'static> Future for SpawnOnDrop<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        self.was_polled = true;
        let work = self.work.as_mut().expect("not polled after completion");
        let polled = work.as_mut().poll(cx);
        if polled.is_ready() {
            self.work = None;
        }
        polled
    }
}

impl<T: Send + 'static> Drop for SpawnOnDrop<T> {
    fn drop(&mut self) {
        // A future that has panicked cannot be resumed.
        if let Some(work) = self.work.take()
            && self.was_polled
            && !std::thread::panicking()
            && let Ok(runtime) = Handle::try_current()
        {
            runtime.spawn(work);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::spawn_on_drop;
    use std::time::Duration;
    use tokio::sync::oneshot;
    use tokio::time::timeout;

    const SOON: Duration = Duration::from_millis(10);
    const LATE: Duration = Duration::from_secs(10);

    /// C13.
    #[tokio::test]
    async fn polled_future_continues_after_drop() {
        let (resume, waits) = oneshot::channel::<()>();
        let (done, is_done) = oneshot::channel();
        let work = spawn_on_drop(async move {
            let _ = waits.await;
            let _ = done.send(());
        });
        assert!(timeout(SOON, work).await.is_err());
        resume.send(()).expect("the work is waiting");
        timeout(LATE, is_done)
            .await
            .expect("the work continues")
            .expect("ends");
    }

    #[tokio::test]
    async fn unpolled_future_is_never_started() {
        let (done, is_done) = oneshot::channel();
        drop(spawn_on_drop(async move { done.send(()) }));
        timeout(LATE, is_done)
            .await
            .expect("dropped")
            .expect_err("not started");
    }
}

//! Work that goes on when its caller goes away.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures::future::BoxFuture;
use tokio::runtime::Handle;

/// A future that continues in a task of its own when it is dropped after its first poll. It gets no task before that, because switching tasks
/// would cost more than most of this work.
///
/// Like any future it makes no progress while nobody polls it. So do not keep it unpolled while it holds locks.
pub(crate) struct ToItsEnd<T: Send + 'static> {
    work: Option<BoxFuture<'static, T>>,
    has_begun: bool,
}

/// Nothing is done before the first poll.
pub(crate) fn to_its_end<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> ToItsEnd<T> {
    ToItsEnd {
        work: Some(Box::pin(work)),
        has_begun: false,
    }
}

impl<T: Send + 'static> Future for ToItsEnd<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        self.has_begun = true;
        let work = self.work.as_mut().expect("polled until it is ready");
        let polled = work.as_mut().poll(cx);
        if polled.is_ready() {
            self.work = None;
        }
        polled
    }
}

impl<T: Send + 'static> Drop for ToItsEnd<T> {
    fn drop(&mut self) {
        // Work that has panicked cannot go on.
        if let Some(work) = self.work.take()
            && self.has_begun
            && !std::thread::panicking()
            && let Ok(runtime) = Handle::try_current()
        {
            runtime.spawn(work);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::to_its_end;
    use std::time::Duration;
    use tokio::sync::oneshot;
    use tokio::time::timeout;

    const SOON: Duration = Duration::from_millis(10);
    const LATE: Duration = Duration::from_secs(10);

    /// C13.
    #[tokio::test]
    async fn work_that_has_begun_goes_on_without_its_caller() {
        let (go_on, waits) = oneshot::channel::<()>();
        let (done, is_done) = oneshot::channel();
        let work = to_its_end(async move {
            let _ = waits.await;
            let _ = done.send(());
        });
        assert!(timeout(SOON, work).await.is_err());
        go_on.send(()).expect("the work waits");
        timeout(LATE, is_done).await.expect("goes on").expect("ends");
    }

    #[tokio::test]
    async fn work_that_nobody_asked_for_is_not_begun() {
        let (done, is_done) = oneshot::channel();
        drop(to_its_end(async move { done.send(()) }));
        timeout(LATE, is_done)
            .await
            .expect("dropped")
            .expect_err("not begun");
    }
}

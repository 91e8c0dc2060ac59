//! A single-threaded executor in virtual time. Woken tasks are polled immediately, in the order in which they
//! were spawned.

use crate::actors::ActorContext;
use crate::schedule::Micros;
use std::collections::BTreeMap;
use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Wake, Waker};
use synod_proto::ids::UnixMillis;

/// The clocks of one process and its sleeping tasks. It is `Send` because the resource manager's timer must
/// be.
#[derive(Clone, Debug, Default)]
pub(super) struct VirtualClock(Arc<Mutex<VirtualClockState>>);

#[derive(Debug, Default)]
struct VirtualClockState {
    now: Micros,
    wall: UnixMillis,
    true_wall: UnixMillis,
    next: u64,
    sleepers: BTreeMap<(Micros, u64), Waker>,
}

impl VirtualClock {
    fn time(&self) -> MutexGuard<'_, VirtualClockState> {
        self.0.lock().expect("the clock's mutex is not poisoned")
    }

    pub(super) fn now(&self) -> Micros {
        self.time().now
    }

    pub(super) fn wall(&self) -> UnixMillis {
        self.time().wall
    }

    pub(super) fn true_wall(&self) -> UnixMillis {
        self.time().true_wall
    }

    /// Advances time and wakes the tasks whose sleep has expired.
    pub(super) fn set(&self, ctx: &ActorContext<'_>) {
        let mut time = self.time();
        (time.now, time.wall, time.true_wall) = (ctx.now, ctx.wall, ctx.true_wall);
        let later = time.sleepers.split_off(&(ctx.now + 1, 0));
        let due = std::mem::replace(&mut time.sleepers, later);
        drop(time);
        due.into_values().for_each(Waker::wake);
    }

    pub(super) fn next_wake(&self) -> Option<Micros> {
        self.time().sleepers.first_key_value().map(|((at, _), _)| *at)
    }

    /// Returns a future that completes after `length`.
    pub(super) fn sleep(&self, length: Micros) -> Sleep {
        let due = self.time().now.saturating_add(length.max(1));
        Sleep {
            clock: self.clone(),
            due,
            timer_id: None,
        }
    }
}

/// Future returned by [`VirtualClock::sleep`].
#[derive(Debug)]
pub(super) struct Sleep {
    clock: VirtualClock,
    due: Micros,
    timer_id: Option<u64>,
}

impl Future for Sleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let mut time = self.clock.time();
        if time.now >= self.due {
            return Poll::Ready(());
        }
        let timer_id = self.timer_id.unwrap_or_else(|| {
            time.next += 1;
            time.next
        });
        time.sleepers
            .insert((self.due, timer_id), context.waker().clone());
        drop(time);
        self.timer_id = Some(timer_id);
        Poll::Pending
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        if let Some(timer_id) = self.timer_id {
            self.clock.time().sleepers.remove(&(self.due, timer_id));
        }
    }
}

struct WakeFlag(AtomicBool);

impl Wake for WakeFlag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

struct Task {
    future: Pin<Box<dyn Future<Output = ()>>>,
    flag: Arc<WakeFlag>,
}

#[derive(Default)]
pub(super) struct SimExecutor {
    next: u64,
    tasks: BTreeMap<u64, Task>,
}

impl fmt::Debug for SimExecutor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SimExecutor")
            .field("count", &self.tasks.len())
            .finish_non_exhaustive()
    }
}

impl SimExecutor {
    pub(super) fn len(&self) -> usize {
        self.tasks.len()
    }

    pub(super) fn spawn(&mut self, future: Pin<Box<dyn Future<Output = ()>>>) {
        self.next += 1;
        let flag = Arc::new(WakeFlag(AtomicBool::new(true)));
        self.tasks.insert(self.next, Task { future, flag });
    }

    /// Polls each woken task once. Returns whether there was any.
    pub(super) fn poll(&mut self) -> bool {
        let mut has_run = false;
        let mut over = Vec::new();
        for (number, task) in &mut self.tasks {
            if !task.flag.0.swap(false, Ordering::Relaxed) {
                continue;
            }
            has_run = true;
            let waker = Waker::from(task.flag.clone());
            if task
                .future
                .as_mut()
                .poll(&mut Context::from_waker(&waker))
                .is_ready()
            {
                over.push(*number);
            }
        }
        for number in over {
            self.tasks.remove(&number);
        }
        has_run
    }
}

/// Runs a future that completes without waiting.
pub(super) fn poll_ready<T>(future: impl Future<Output = T>) -> T {
    let mut future = std::pin::pin!(future);
    match future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(value) => value,
        Poll::Pending => panic!("an inline database operation returned Pending"),
    }
}

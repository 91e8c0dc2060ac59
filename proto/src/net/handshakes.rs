//! Bounds the number and duration of the handshakes of incoming connections.

use futures::future::{AbortHandle, abortable};
use futures::stream::{self, FuturesUnordered, Stream, StreamExt as _};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// Timeout for a handshake.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Time that every handshake gets even at the limit, during which new connections wait in the listen backlog.
/// It is enough for a TLS handshake within a region.
const MIN_DURATION: Duration = Duration::from_millis(100);

/// Number of handshakes that are admitted, evicted or finished between two pauses. A flood of connections would
/// otherwise keep the thread from its other tasks, and a replica would miss heartbeats. Yielding is not enough: each
/// step wakes this task again, and tokio then repeats it up to 61 times before it polls timers and sockets.
const STEPS_PER_PAUSE: u32 = 128;
const PAUSE: Duration = Duration::from_millis(1);

/// Runs `handshakes` concurrently, each with its client's address, and yields the results of those that return
/// one within 5 s.
///
/// At most `max_pending` run at a time, which bounds memory and file descriptors. At this limit, the oldest
/// handshake of the IP address with the most is dropped to admit the next, and `on_evict` is called. A host that
/// stalls its handshakes therefore evicts only its own.
pub fn run_bounded<T>(
    handshakes: impl Stream<Item = (Option<SocketAddr>, impl Future<Output = Option<T>>)>,
    max_pending: usize,
    on_evict: impl Fn(),
) -> impl Stream<Item = T> {
    let state = (
        Box::pin(handshakes.fuse()),
        FuturesUnordered::new(),
        PendingHandshakes::default(),
        on_evict,
        0,
    );
    stream::unfold(state, move |mut state| async move {
        let (handshakes, running, pending, on_evict, step_count) = &mut state;
        loop {
            *step_count = (*step_count + 1) % STEPS_PER_PAUSE;
            if *step_count == 0 {
                sleep(PAUSE).await;
            }
            let is_full = pending.count >= max_pending;
            // A handshake that can finish does so before it is evicted, even after this task was delayed.
            tokio::select! {
                biased;
                Some((id, result)) = running.next() => {
                    pending.remove(id);
                    if let Ok(Ok(Some(connection))) = result {
                        return Some((connection, state));
                    }
                }
                Some((address, handshake)) = handshakes.next(), if !is_full => {
                    let (handshake, handle) = abortable(timeout(TIMEOUT, handshake));
                    let id = pending.insert(address.map(|address| address.ip()), handle);
                    running.push(async move { (id, handshake.await) });
                }
                () = pending.evict(), if is_full => on_evict(),
                else => return None,
            }
        }
    })
}

/// A handshake's source address and arrival number.
type HandshakeId = (Option<IpAddr>, u64);

/// The running handshakes.
#[derive(Default)]
struct PendingHandshakes {
    /// The start time and handle of each, by source and arrival number. No inner map is empty.
    sources: BTreeMap<Option<IpAddr>, BTreeMap<u64, (Instant, AbortHandle)>>,
    count: usize,
    last_number: u64,
}

impl PendingHandshakes {
    fn insert(&mut self, source: Option<IpAddr>, handle: AbortHandle) -> HandshakeId {
        self.last_number += 1;
        self.count += 1;
        let handshakes = self.sources.entry(source).or_default();
        handshakes.insert(self.last_number, (Instant::now(), handle));
        (source, self.last_number)
    }

    /// Removes a handshake, and aborts it if it is still running.
    fn remove(&mut self, (source, number): HandshakeId) {
        let Some(handshakes) = self.sources.get_mut(&source) else {
            return;
        };
        if let Some((_, handle)) = handshakes.remove(&number) {
            handle.abort();
            self.count -= 1;
        }
        if handshakes.is_empty() {
            self.sources.remove(&source);
        }
    }

    /// Removes the oldest handshake of the source with the most, once it has had its minimum duration.
    async fn evict(&mut self) {
        let oldest = self.sources.iter().filter_map(|(source, handshakes)| {
            let (number, (started_at, _)) = handshakes.first_key_value()?;
            Some((Reverse(handshakes.len()), *number, *source, *started_at))
        });
        if let Some((_, number, source, started_at)) = oldest.min() {
            sleep_until(started_at + MIN_DURATION).await;
            self.remove((source, number));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    #[tokio::test(start_paused = true)]
    async fn flood_of_connections_does_not_delay_other_timers() {
        let admitted_count = Cell::new(0);
        let flood = stream::iter(0..1_000).map(|_| {
            admitted_count.set(admitted_count.get() + 1);
            (None, std::future::pending::<Option<()>>())
        });
        let _ = timeout(PAUSE, run_bounded(flood, 1_000, || {}).count()).await;
        assert!(admitted_count.get() <= 2 * STEPS_PER_PAUSE, "{admitted_count:?}");
    }

    /// Slow clients survive the stalled handshakes that arrived before them, and those that keep arriving from
    /// another host.
    #[tokio::test(start_paused = true)]
    async fn stalled_handshakes_evict_those_of_their_own_host() {
        let stalled = [(1, 3_600); 100];
        let arrivals = [&stalled[..], &[(2, 2)], &stalled, &[(1, 3)]].concat();
        let handshakes = stream::iter(arrivals).map(|(host, seconds)| {
            let handshake = async move {
                sleep(Duration::from_secs(seconds)).await;
                Some(host)
            };
            (Some(SocketAddr::from(([10, 0, 0, host], 1))), handshake)
        });
        let evicted_count = Cell::new(0);
        let finished = run_bounded(handshakes, 10, || evicted_count.set(evicted_count.get() + 1));
        assert_eq!(finished.collect::<Vec<_>>().await, [2, 1]);
        assert_eq!(evicted_count.get(), 193);
    }
}

//! Messages with a due time.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use synod::UnixMillis;
use synod::outbox::{AdminError, Message};
use tokio::time::sleep;

use super::support::{Counts, RecordingSink, SECOND, Sender, consumer, message, numbers, options};
use crate::redb_support::{in_memory, with_manual_clock};

/// A sender whose database has a manual clock.
struct Fixture {
    orders: Sender,
    sink: RecordingSink,
    clock: Arc<AtomicU64>,
}

impl Fixture {
    async fn at(time: u64) -> Self {
        let (sink, clock) = (RecordingSink::accepting(), Arc::new(AtomicU64::new(time)));
        let store = in_memory(with_manual_clock(options(), &clock));
        let orders = Sender::open(&store, &[consumer("billing", sink.clone())]).await;
        Self { orders, sink, clock }
    }

    /// Sets the clock, runs a relay for a while, and returns all that was delivered for the key `a`.
    async fn relay_at(&self, time: u64) -> String {
        self.clock.store(time, Ordering::SeqCst);
        let relay = self.orders.relay();
        sleep(SECOND).await;
        relay.kill().await;
        self.sink.delivered("a")
    }
}

fn scheduled(body: impl std::fmt::Display, at: u64) -> Message {
    message("a", body).deliver_at(UnixMillis(at))
}

/// H14: its key does not wait for it. Its time is the later of its publication and its due time.
#[tokio::test(start_paused = true)] // Covers H14.
async fn scheduled_message_waits_for_the_databases_clock() {
    let fixture = Fixture::at(1_000).await;
    let messages = vec![
        scheduled(4, 3_000),
        message("a", 3).delay(SECOND),
        message("a", 1),
        scheduled(2, 10),
        scheduled("cancelled", 2_500),
    ];
    let ids = fixture.orders.publish_all(messages).await;
    assert_eq!(fixture.relay_at(1_999).await, "1 2");
    let admin = &fixture.orders.admin;
    let counts = Counts::of(admin).await.unwrap();
    assert_eq!((counts.pending, counts.scheduled), (0, 3));
    assert_eq!(admin.cancel(&ids[4], "ops", "a mistake").await.unwrap(), 1);
    assert_eq!(fixture.relay_at(2_000).await, "1 2 3");
    assert_eq!(fixture.relay_at(60_000).await, "1 2 3 4");
    let too_late = admin.cancel(&ids[0], "ops", "a mistake").await;
    assert!(matches!(too_late, Err(AdminError::NotFound(_))), "{too_late:?}");
    let times = fixture
        .sink
        .attempts()
        .into_iter()
        .map(|(message, _)| message.time.unwrap().0);
    assert_eq!(Vec::from_iter(times), [1_000, 1_000, 2_000, 3_000]);
    fixture.orders.wait_until_empty().await;
}

/// H4, H14: a message that is already due when it is published does not overtake one that has not been released yet.
#[tokio::test(start_paused = true)] // Covers H14.
async fn due_messages_are_ordered_by_due_time_and_then_by_publication() {
    let fixture = Fixture::at(1_000).await;
    fixture
        .orders
        .publish_all((3..=10).map(|n| scheduled(n, 2_000)).collect())
        .await;
    fixture.clock.store(5_000, Ordering::SeqCst);
    for message in [
        scheduled(11, 2_000),
        scheduled(12, 3_000),
        scheduled(2, 1_500),
        message("a", 1),
    ] {
        fixture.orders.publish_all(vec![message]).await;
    }
    assert_eq!(fixture.relay_at(5_000).await, numbers(12));
}

/// H14: more messages are due than one transaction releases.
#[tokio::test(start_paused = true)] // Covers H14.
async fn many_messages_come_due_at_once() {
    const COUNT: usize = 1_100;
    let fixture = Fixture::at(1_000).await;
    let messages = (1..=COUNT)
        .rev()
        .map(|number| scheduled(number, 2_000 + number as u64));
    fixture.orders.publish_all(messages.collect()).await;
    assert_eq!(fixture.relay_at(60_000).await, numbers(COUNT));
}

/// H14.
#[tokio::test(start_paused = true)] // Covers H14.
async fn clock_regression_delays_but_loses_nothing() {
    let fixture = Fixture::at(100_000).await;
    fixture.orders.publish_all(vec![scheduled(3, 101_000)]).await;
    fixture.clock.store(50_000, Ordering::SeqCst);
    fixture
        .orders
        .publish_all(vec![message("a", 2).delay(10 * SECOND), message("a", 1)])
        .await;
    assert_eq!(fixture.relay_at(50_000).await, "1");
    assert_eq!(fixture.relay_at(70_000).await, "1 2");
    assert_eq!(fixture.relay_at(200_000).await, "1 2 3");
    fixture.orders.publish("a", "4").await;
    assert_eq!(fixture.relay_at(50_000).await, "1 2 3 4");
}

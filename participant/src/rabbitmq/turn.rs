//! Lets one source at a time consume a queue, whether or not it has `x-single-active-consumer`.
//!
//! A queue deals its messages to all its consumers, which would apply those of one key concurrently. So a source subscribes only
//! when the queue has no consumer. The previous one's unacknowledged messages are then back at its head. A lease alone would not
//! ensure that, because a process that is paused keeps its messages until its connection times out.
//!
//! RabbitMQ's count of consumers has four weaknesses:
//!
//! - Several sources can find the queue unused at the same time. Only the one that gets the *entry* lease subscribes.
//! - A quorum queue whose leader is slow or missing reports neither consumers nor messages. A subscription that waits for the leader
//!   could then overtake the return of the previous consumer's messages. So a source waits until the queue reports a message.
//! - Between a node's restart and its election, a quorum queue reports an earlier state, which may lack the latest consumer. So a
//!   source waits before its first check on a new connection.
//! - A quorum queue counts the consumers of a failed node until that node is back. A source that has subscribed therefore renews the
//!   *presence* lease. A consumer that has lacked it for longer than a silent connection can last is ignored.
//!
//! Both leases are in the inbox's database. Their names have no host, because the instances of a service may connect to different nodes.

use std::io;
use std::time::Duration;

use lapin::options::QueueDeclareOptions;
use lapin::types::FieldTable;
use lapin::{Channel, Queue};
use tokio::time::{Instant, sleep};

use super::connection::{ConnectOptions, short_string, with_timeout};
use crate::inbox::Inbox;
use crate::task_lease::{SHORT_TTL, TaskLease};

/// The time between a waiting source's checks, and between the active one's renewals.
const INTERVAL: Duration = Duration::from_secs(1);

/// Several times as long as an election takes after a restart.
const SETTLING_TIME: Duration = Duration::from_secs(2);

/// The time that a source has to check the queue and subscribe. It must finish the check in the first half.
const ENTRY_TTL: Duration = Duration::from_secs(3);

/// A source's claim to be the only consumer of its queue.
pub(super) struct Turn {
    queue: String,
    entry: TaskLease,
    presence: TaskLease,
    /// How long a source can remain subscribed after the presence lease has expired.
    max_absence: Duration,
}

impl Turn {
    pub(super) fn new(options: &ConnectOptions, inbox: &Inbox, queue: &str) -> Self {
        let lease = |action, ttl| {
            let task = format!("{action} the queue {queue} in {}", options.virtual_host());
            inbox.task_lease(&task, ttl)
        };
        Self {
            queue: queue.to_owned(),
            entry: lease("subscribe to", ENTRY_TTL),
            presence: lease("consume", SHORT_TTL),
            max_absence: options.max_silence(),
        }
    }

    /// Returns when this source may subscribe, which it must do at once.
    pub(super) async fn wait(&self, channel: &Channel) -> lapin::Result<()> {
        sleep(SETTLING_TIME).await;
        let mut explained_at = Instant::now();
        if self.try_enter(channel, &mut explained_at).await? {
            return Ok(());
        }
        tracing::info!(
            queue = self.queue,
            "standing by until the queue has messages but no consumer, and the database is available"
        );
        loop {
            sleep(INTERVAL).await;
            if self.try_enter(channel, &mut explained_at).await? {
                tracing::info!(queue = self.queue, "taking over the queue");
                return Ok(());
            }
        }
    }

    /// Renews the presence lease. Returns why this source must unsubscribe. A short outage of the database is no reason.
    pub(super) async fn hold(&self, channel: &Channel) -> lapin::Error {
        let mut present_at = Instant::now();
        let reason = loop {
            self.presence.renew(Instant::now());
            sleep(INTERVAL).await;
            if self.presence.is_valid() {
                present_at = Instant::now();
            } else if present_at.elapsed() > self.max_absence / 2 {
                break "cannot renew the queue's lease in the database";
            }
            // This source may have been paused just before it subscribed.
            if !self.presence.is_due().await {
                match with_timeout(inspect(channel, &self.queue)).await {
                    Ok(queue) if queue.consumer_count() > 1 => {
                        break "another instance has taken over the queue";
                    }
                    Ok(_) => {}
                    Err(error) => return error,
                }
            }
        };
        io::Error::other(reason).into()
    }

    async fn try_enter(&self, channel: &Channel, explained_at: &mut Instant) -> lapin::Result<bool> {
        if !self.needs_consumer(channel, explained_at).await? {
            return Ok(false);
        }
        let began_at = Instant::now();
        // The lease's previous holder may have subscribed since the first check.
        let has_entered = self.entry.acquire().await && self.needs_consumer(channel, explained_at).await?;
        Ok(has_entered && began_at.elapsed() < ENTRY_TTL / 2)
    }

    /// `explained_at` is the latest time at which the queue reported no consumer, or another source had the presence lease.
    async fn needs_consumer(&self, channel: &Channel, explained_at: &mut Instant) -> lapin::Result<bool> {
        let queue = with_timeout(inspect(channel, &self.queue)).await?;
        if queue.consumer_count() == 0 || !self.presence.is_due().await {
            *explained_at = Instant::now();
        }
        let is_unused = queue.consumer_count() == 0 && queue.message_count() > 0;
        Ok(is_unused || explained_at.elapsed() > self.max_absence)
    }
}

/// Returns a queue's counts. Fails if it is missing.
pub(super) async fn inspect(channel: &Channel, queue: &str) -> lapin::Result<Queue> {
    let passive = QueueDeclareOptions {
        passive: true,
        ..QueueDeclareOptions::default()
    };
    channel
        .queue_declare(short_string(queue)?, passive, FieldTable::default())
        .await
}

//! Fault injection: kills and restarts the selected processes one at a time while orders are being placed.

use std::time::{Duration, Instant};

use tokio::sync::watch;

use crate::backlog::OutboxMonitor;
use crate::cli::KillTarget;
use crate::services::Services;
use synod_examples::cluster::{Cluster, ClusterError};
use synod_examples::process::ProcessError;

/// Synchronizes kills with the workload, so that orders are in flight whenever a process is down.
#[derive(Debug)]
pub(crate) struct KillSchedule {
    order_count: usize,
    kill_count: usize,
    completed_count: watch::Sender<usize>,
    killed_count: watch::Sender<usize>,
}

impl KillSchedule {
    pub(crate) fn new(order_count: usize, kill_count: usize) -> Self {
        Self {
            order_count,
            kill_count,
            completed_count: watch::Sender::new(0),
            killed_count: watch::Sender::new(0),
        }
    }

    /// Returns the number of orders that must complete before kill `index`. The kills divide the orders into
    /// equal intervals.
    fn due(&self, index: usize) -> usize {
        self.order_count - self.order_count * (self.kill_count - index) / (self.kill_count + 1)
    }

    /// Returns the first order that waits for kill `index`: half an interval after [`due`](Self::due).
    fn gate(&self, index: usize) -> usize {
        let halves = 2 * (self.kill_count - index) - 1;
        self.order_count - self.order_count * halves / (2 * (self.kill_count + 1))
    }

    /// Waits until order `index` may start. Some orders wait for each kill, so that even a short run places
    /// orders while the process is down. In a long run, few orders wait.
    pub(crate) async fn wait_for_order_start(&self, index: usize) {
        let awaited = (0..self.kill_count)
            .filter(|&kill| self.gate(kill) <= index)
            .count();
        // `self` owns the sender, so the wait cannot fail.
        let _ = self
            .killed_count
            .subscribe()
            .wait_for(|&killed| killed >= awaited)
            .await;
    }

    /// Records that an order was placed or rejected.
    pub(crate) fn record_completion(&self) {
        self.completed_count.send_modify(|decided| *decided += 1);
    }

    /// Waits until kill `index` is due and more than `before` orders have completed, where `before` is the
    /// count at the end of the previous kill. Otherwise two stalls would be measured as one. Orders that wait
    /// for this kill do not delay it.
    async fn wait_until_due(&self, index: usize, before: usize) {
        let (due, gate) = (self.due(index), self.gate(index));
        let is_due = |&decided: &usize| decided >= due && (decided > before || decided >= gate);
        let _ = self.completed_count.subscribe().wait_for(is_due).await;
    }

    /// Waits until every order is placed or rejected.
    async fn wait_for_all_orders(&self) {
        let is_over = |&decided: &usize| decided == self.order_count;
        let _ = self.completed_count.subscribe().wait_for(is_over).await;
    }
}

/// Record of one kill and the subsequent recovery.
#[derive(Clone, Debug)]
pub(crate) struct KillRecord {
    pub(crate) victim: KillTarget,
    /// Name of the killed process.
    pub(crate) process: String,
    pub(crate) killed_at: Instant,
    /// Number of orders completed at the time of the kill.
    pub(crate) after_orders: usize,
    /// For the relay, the number of messages not yet acknowledged by both consumers.
    pub(crate) unacknowledged_messages: Option<u64>,
    /// Time from the kill until the process was listening again.
    pub(crate) downtime: Duration,
    pub(crate) failover: Option<Failover>,
}

/// Leader change caused by killing the leader.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Failover {
    pub(crate) replica: u8,
    pub(crate) new_leader: u8,
}

/// Error returned when a kill or restart fails, or a process exits unexpectedly.
#[derive(Debug, thiserror::Error)]
pub(crate) enum KillError {
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    #[error(transparent)]
    Process(#[from] ProcessError),
    #[error("database server: {0}")]
    Database(#[from] std::io::Error),
}

/// Kills and restarts each target in turn, then waits for all orders to complete. Fails if a service exits
/// unexpectedly.
pub(crate) async fn run(
    schedule: &KillSchedule,
    victims: &[KillTarget],
    cluster: &mut Cluster,
    services: &mut Services,
    outbox: &OutboxMonitor,
) -> Result<Vec<KillRecord>, KillError> {
    let mut kills = Vec::new();
    let mut before = 0;
    for (index, &victim) in victims.iter().enumerate() {
        tokio::select! {
            () = schedule.wait_until_due(index, before) => {}
            error = services.unexpected_exit() => return Err(error.into()),
        }
        kills.push(kill(schedule, victim, cluster, services, outbox).await?);
        before = *schedule.completed_count.borrow();
    }
    tokio::select! {
        () = schedule.wait_for_all_orders() => Ok(kills),
        error = services.unexpected_exit() => Err(error.into()),
    }
}

async fn kill(
    schedule: &KillSchedule,
    victim: KillTarget,
    cluster: &mut Cluster,
    services: &mut Services,
    outbox: &OutboxMonitor,
) -> Result<KillRecord, KillError> {
    // Called right after the signal. Releases the orders that wait for this kill.
    let on_killed = |process: &str, what: &str| {
        let after_orders = *schedule.completed_count.borrow();
        schedule.killed_count.send_modify(|killed| *killed += 1);
        synod_examples::progress!("sent SIGKILL to {process} ({what}) after {after_orders} orders");
        after_orders
    };
    let (process, killed_at, after_orders, failover);
    let mut unacknowledged_messages = None;
    match victim {
        KillTarget::Leader => {
            let (replica, at) = cluster.kill_leader().await?;
            (process, killed_at) = (format!("replica {replica}"), at);
            after_orders = on_killed(&process, "the leader");
            let (new_leader, _) = cluster.await_leader(Some(replica)).await?;
            synod_examples::progress!("replica {new_leader} is the new leader");
            cluster.restart(replica).await?;
            failover = Some(Failover { replica, new_leader });
        }
        KillTarget::Inventory => {
            (process, killed_at) = (services.inventory.name.clone(), Instant::now());
            services.inventory.send_kill()?;
            after_orders = on_killed(&process, "a participant");
            services.restart_inventory().await?;
            failover = None;
        }
        KillTarget::Relay => {
            // Kill the relay while it has work pending.
            let unconfirmed = tokio::select! {
                count = outbox.await_unacknowledged() => count,
                error = services.unexpected_exit() => return Err(error.into()),
            };
            (process, killed_at) = (services.orders.name.clone(), Instant::now());
            services.orders.send_kill()?;
            let what = format!("the outbox relay, {unconfirmed} message(s) unacknowledged");
            after_orders = on_killed(&process, &what);
            unacknowledged_messages = Some(unconfirmed);
            services.restart_orders().await?;
            failover = None;
        }
        KillTarget::Billing => {
            (process, killed_at) = (services.billing.name.clone(), Instant::now());
            services.billing.send_kill()?;
            after_orders = on_killed(&process, "a message consumer");
            services.restart_billing().await?;
            failover = None;
        }
        KillTarget::Postgres | KillTarget::Mariadb => {
            let databases = services.databases().expect("validated by `Run::check`");
            let (name, what) = match victim {
                KillTarget::Postgres => ("PostgreSQL", "the orders database"),
                _ => ("MariaDB", "the inventory database"),
            };
            (process, killed_at) = (name.to_owned(), Instant::now());
            databases.kill(victim).await?;
            after_orders = on_killed(&process, what);
            databases.restart(victim).await?;
            failover = None;
        }
    }
    let downtime = killed_at.elapsed();
    synod_examples::progress!("restarted {process}");
    Ok(KillRecord {
        victim,
        process,
        killed_at,
        after_orders,
        unacknowledged_messages,
        downtime,
        failover,
    })
}

#[cfg(test)]
mod tests {
    use super::KillSchedule;
    use std::time::Duration;

    async fn is_waiting(wait: impl Future<Output = ()>) -> bool {
        tokio::time::timeout(Duration::ZERO, wait).await.is_err()
    }

    /// Even in a short run, at least one order remains for after the kill, and half of the orders never wait
    /// for it.
    #[tokio::test]
    async fn last_quarter_of_orders_waits_for_a_single_kill() {
        for (order_count, free_count) in [(1, 1), (4, 3), (7, 6), (8, 6), (400, 300)] {
            let schedule = KillSchedule::new(order_count, 1);
            for index in 0..order_count {
                assert_eq!(
                    is_waiting(schedule.wait_for_order_start(index)).await,
                    index >= free_count,
                    "order {index} of {order_count}"
                );
            }
            schedule.killed_count.send_replace(1);
            assert!(!is_waiting(schedule.wait_for_order_start(order_count - 1)).await);
        }
        assert!(
            !is_waiting(KillSchedule::new(4, 0).wait_for_order_start(3)).await,
            "no kills are scheduled"
        );
    }

    #[tokio::test]
    async fn kills_and_orders_never_deadlock() {
        for kill_count in 1..=5 {
            for order_count in 1..=50 {
                let schedule = KillSchedule::new(order_count, kill_count);
                for kill in 0..kill_count {
                    // All orders that do not wait for this kill have completed, and the previous kill has
                    // just finished.
                    let decided = (0..order_count)
                        .filter(|&index| schedule.gate(kill) > index)
                        .count();
                    schedule.completed_count.send_replace(decided);
                    assert!(
                        !is_waiting(schedule.wait_until_due(kill, decided)).await,
                        "kill {kill} of {kill_count}, {order_count} orders"
                    );
                }
            }
        }
    }

    #[tokio::test]
    async fn kill_waits_for_an_order_after_the_previous_kill() {
        let schedule = KillSchedule::new(400, 3);
        schedule.completed_count.send_replace(220);
        assert!(is_waiting(schedule.wait_until_due(1, 220)).await);
        schedule.record_completion();
        assert!(!is_waiting(schedule.wait_until_due(1, 220)).await);
        assert!(
            is_waiting(schedule.wait_until_due(2, 220)).await,
            "the third kill is not due before three quarters of the orders"
        );
    }
}

//! Termination of unprepared transactions that block others. The process that runs such a transaction may be
//! paused or cut off, so no limit can depend on it.
//!
//! Each connection publishes on the server what it holds, and the statement that terminates a connection checks
//! this first. If the transaction ends in the microseconds between check and signal, the connection's next
//! transaction fails with a retryable error. Losing a connection never finishes a prepared branch.

use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::time::Instant;

use crate::stores::sql::connection::{QueryResult, SqlxConnection};
use crate::stores::sql::database::{SqlStore, SystemDatabase as _};
use crate::stores::sql::pool::QueryFuture;
use crate::stores::sql::pool::timeouts::timeout_error;
use crate::stores::sql::pool::work::error_code;
use crate::task_lease::{SHORT_TTL, new_holder_name};

/// Time after the deadline in which a running process can still roll back, and keep its connection.
const GRACE_MS: u64 = 2_000;

const DEADLINE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How long `fence` waits before it ends an older holder's transaction. Well below the shortest lock timeout of
/// MySQL and MariaDB, which is 1 s.
const FENCE_CHECK_INTERVAL: Duration = Duration::from_millis(300);

/// A check is idempotent and takes no locks, so a slow one is repeated on another connection.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the milliseconds after which a transaction with `left_ms` until its deadline is terminated. The
/// result is at most 24 days, the limit of PostgreSQL's timeouts.
pub(in crate::stores) fn termination_delay_ms(left_ms: u64) -> u64 {
    left_ms
        .saturating_add(GRACE_MS)
        .min(i32::MAX.unsigned_abs().into())
}

/// The error number with which a `KILL` on MySQL fails if there is no such connection.
const UNKNOWN_CONNECTION: &str = "1094";

impl<C: SqlxConnection> SqlStore<C> {
    /// Runs queries that look for connections or terminate them, on a reserved connection.
    pub(in crate::stores) async fn check<T>(
        &self,
        queries: impl FnOnce(&mut C) -> QueryFuture<'_, T>,
    ) -> Result<T, sqlx::Error> {
        let mut connection = self.connections.acquire_reserved().await?;
        match tokio::time::timeout(CHECK_TIMEOUT, connection.query(queries)).await {
            Ok(result) => connection.finish(result),
            Err(_) => Err(timeout_error("the server did not respond in time")),
        }
    }

    /// Like [`check`](Self::check), for a script. Returns no rows if its `KILL` found no connection.
    pub(in crate::stores) async fn run_check(&self, script: String) -> Result<QueryResult, sqlx::Error> {
        self.check(|connection| {
            Box::pin(async move {
                match connection.run_script(script).await {
                    Err(error) if error_code(&error).as_deref() == Some(UNKNOWN_CONNECTION) => {
                        Ok(QueryResult::default())
                    }
                    result => result,
                }
            })
        })
        .await
    }

    /// Starts a task that calls `terminate_overdue` periodically until `owner` is dropped, unless it already
    /// runs. One process per login does so for all. `terminate_overdue` returns a row with the id of each connection
    /// that it terminated.
    pub(in crate::stores) fn enforce_deadlines<T, Fut>(
        self: &Arc<Self>,

        owner: Weak<T>,
        terminate_overdue: fn(Arc<T>) -> Fut,
    ) where
        T: Send + Sync + 'static,
        Fut: Future<Output = Result<QueryResult, sqlx::Error>> + Send + 'static,
    {
        self.connections.keep_reserve();
        let (database, store) = (self.name.clone(), Arc::downgrade(self));
        let holder = new_holder_name();
        let enforcing = async move {
            loop {
                tokio::time::sleep(DEADLINE_CHECK_INTERVAL).await;
                let (Some(owner), Some(store)) = (owner.upgrade(), store.upgrade()) else {
                    return;
                };
                // Another login may be unable to see or terminate this one's connections.
                let task = format!("terminate as {}", store.connector().user_name());
                let lease = store.task_lease(&task, SHORT_TTL).held_as(&holder);
                if !lease.is_due().await {
                    continue;
                }
                let began_at = Instant::now();
                match terminate_overdue(owner).await {
                    Ok(terminated) => {
                        lease.renew(began_at);
                        for connection in connection_ids(&terminated) {
                            tracing::warn!(
                                database,
                                connection,
                                "terminated the connection of an unprepared transaction that outlived its \
                                 deadline; its process may be paused or unreachable"
                            );
                        }
                    }
                    Err(error) => tracing::debug!(database, %error, "cannot check for overdue transactions"),
                }
            }
        };
        self.deadline_task
            .call_once(|| drop(self.runtime.spawn(enforcing)));
    }

    /// Awaits the statement that records a fencing token. While it is blocked, periodically runs the script from
    /// `terminate_older`, which returns the id of each connection that it terminated.
    pub(in crate::stores) async fn await_fence<T>(
        self: &Arc<Self>,
        name: &str,
        recording: impl Future<Output = T>,
        terminate_older: impl Fn() -> String,
    ) -> T {
        let mut recording = pin!(recording);
        loop {
            if let Ok(recorded) = tokio::time::timeout(FENCE_CHECK_INTERVAL, &mut recording).await {
                return recorded;
            }
            // Spawned, because a successful check unblocks the statement before it can log its warning.
            let (store, lock, script) = (self.clone(), name.to_owned(), terminate_older());
            let checking = tokio::spawn(async move {
                match store.run_check(script).await {
                    Ok(terminated) => {
                        for connection in connection_ids(&terminated) {
                            tracing::warn!(
                                lock,
                                connection,
                                "terminated the connection of an unprepared transaction with an older \
                                 fencing token"
                            );
                        }
                    }
                    Err(error) => tracing::debug!(lock, %error, "cannot check for older lock holders"),
                }
            });
            tokio::select! {
                recorded = &mut recording => return recorded,
                _ = checking => {}
            }
        }
    }
}

fn connection_ids(result: &QueryResult) -> impl Iterator<Item = u64> {
    result.rows.iter().filter_map(|row| Some(row.first()?.integer()))
}
